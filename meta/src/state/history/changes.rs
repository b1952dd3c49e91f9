//! Whether a volume was written. A guest that only reads must not make a schedule replace its snapshots.
//!
//! Each cut takes one write number. So a holder has written nothing between two cuts if their numbers follow each
//! other. A release names the cut that would come next. Whatever meta is not told counts as a change.

use cairn_proto::ids::{Generation, Layer};

use crate::state::codec::record;

record! {
    /// What meta knows of the writes to a volume.
    #[derive(Copy, Default)]
    pub struct Changes {
        /// Grows when the content may have changed. Equal counts mean equal content.
        pub count: u64,
        /// While a guest may have written since: its grant, and the write number that `count` includes.
        pub open: Option<(Generation, u64)>,
    }
}

impl Changes {
    /// A count above all that snapshots from before the recovery have. `last_number` is above their layers.
    pub(in crate::state) fn after_recovery(last_number: Layer) -> Changes {
        Changes {
            count: u64::from(last_number.0) << 32,
            open: Some((Generation::NONE, 0)),
        }
    }

    /// A grant begins. The one before it may have ended without a word.
    pub(super) fn begin(&mut self, generation: Generation, is_repair_worker: bool) {
        self.count += u64::from(self.open.is_some());
        self.open = (!is_repair_worker).then_some((generation, 0));
    }

    /// A guest's holder has closed the head at this write number.
    pub(super) fn cut(&mut self, generation: Generation, number: u64) {
        self.end(generation, Some(number));
        self.open = Some((generation, number));
    }

    /// A guest's holder has released the volume.
    pub(in crate::state) fn end(&mut self, generation: Generation, next_write: Option<u64>) {
        let last = next_write.and_then(|next| Some((generation, next.checked_sub(1)?)));
        let open = self.open.take();
        self.count += u64::from(last.is_none() || last != open);
    }
}
