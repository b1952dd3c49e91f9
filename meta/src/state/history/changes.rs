//! Tracks whether a volume was written between snapshots, so that a guest that only reads does not make a schedule
//! replace its snapshots.
//!
//! Each snapshot cut uses one write number. So if two cuts have consecutive numbers, the holder wrote nothing between
//! them. A release reports the number that the next cut would have. Whenever the metadata service lacks this
//! information, it assumes a change.

use cairn_proto::ids::{Generation, Layer};

use crate::state::codec::record;

record! {
    /// The metadata service's knowledge of whether a volume's contents have changed.
    #[derive(Copy, Default)]
    pub struct Changes {
        /// Counter that increases whenever the contents may have changed. Equal counts imply equal contents.
        pub count: u64,
        /// Set while a guest may have made writes that `count` does not reflect: the guest's generation, and the last
        /// write number that `count` covers.
        pub open: Option<(Generation, u64)>,
    }
}

impl Changes {
    /// Returns the value to use after a metadata recovery, with a `count` above that of every earlier snapshot.
    /// `last_number` must be above the layers of those snapshots.
    pub(in crate::state) fn after_recovery(last_number: Layer) -> Changes {
        Changes {
            count: u64::from(last_number.0) << 32,
            open: Some((Generation::NONE, 0)),
        }
    }

    /// Records the start of a new attachment. If the previous one ended without a release, counts that as a change.
    pub(super) fn begin(&mut self, generation: Generation, is_repair_worker: bool) {
        self.count += u64::from(self.open.is_some());
        self.open = (!is_repair_worker).then_some((generation, 0));
    }

    /// Records that a guest's holder has cut a snapshot at write number `number`.
    pub(super) fn cut(&mut self, generation: Generation, number: u64) {
        self.end(generation, Some(number));
        self.open = Some((generation, number));
    }

    /// Records that a guest's holder has released the volume. Counts a change unless `next_write` proves that nothing
    /// was written.
    pub(in crate::state) fn end(&mut self, generation: Generation, next_write: Option<u64>) {
        let last = next_write.and_then(|next| Some((generation, next.checked_sub(1)?)));
        let open = self.open.take();
        self.count += u64::from(last.is_none() || last != open);
    }
}
