//! Tracks whether a volume was written between snapshots, so that a schedule does not replace older snapshots with
//! identical new ones while the guest only reads.
//!
//! A holder numbers its writes, and taking a snapshot (a cut) uses up one write number too. So if two cuts have
//! consecutive numbers, the holder wrote nothing between them. When a holder releases the volume, it reports the number
//! that the next cut would have. Whenever the metadata service lacks this information, it assumes a change.

use std::collections::BTreeSet;

use cairn_proto::ids::{Generation, Layer, VolumeId};

use crate::state::State;
use crate::state::codec::record;

record! {
    /// The metadata service's knowledge of whether a volume's contents have changed.
    #[derive(Copy, Default)]
    pub struct Changes {
        /// Counter that increases whenever the contents may have changed. Equal counts imply equal contents.
        pub count: u64,
        /// Set while a client may have made writes that the change counter `count` does not reflect yet: that client's
        /// fencing number, and the sequence number of its last write that `count` covers.
        pub open: Option<(Generation, u64)>,
    }
}

impl Changes {
    /// Returns the change-tracking state to use after a metadata recovery. Its change count is above that of every
    /// earlier snapshot, so that the volume is not mistaken as unchanged. The count is derived from `last_number`,
    /// which must be above the numbers of those snapshots.
    pub(in crate::state) fn after_recovery(last_number: Layer) -> Changes {
        Changes {
            count: u64::from(last_number.0) << 32,
            open: Some((Generation::NONE, 0)),
        }
    }

    /// Records that a client has attached the volume. If the previous writer did not detach cleanly, increments the
    /// volume's change count, because it is unknown whether that writer changed anything.
    pub(super) fn begin(&mut self, generation: Generation, is_repair_worker: bool) {
        self.count += u64::from(self.open.is_some());
        self.open = (!is_repair_worker).then_some((generation, 0));
    }

    /// Records that the client writing the volume has taken a snapshot, which used up the write sequence number
    /// `number`. Increments the volume's change count, unless that number shows that nothing was written since the
    /// previous snapshot or since the client attached.
    pub(super) fn cut(&mut self, generation: Generation, number: u64) {
        self.end(generation, Some(number));
        self.open = Some((generation, number));
    }

    /// Records that the client writing the volume has detached. Increments the volume's change count, unless
    /// `next_write`, the sequence number that the client's next write would have had, proves that nothing was written
    /// since the last snapshot or since the client attached.
    pub(in crate::state) fn end(&mut self, generation: Generation, next_write: Option<u64>) {
        let last = next_write.and_then(|next| Some((generation, next.checked_sub(1)?)));
        let open = self.open.take();
        self.count += u64::from(last.is_none() || last != open);
    }
}

impl State {
    /// Records that blocks of volume `id` and of its snapshots may have returned to older contents without a write. No
    /// list of changes has such blocks, so the existing snapshots and bookmarks stop being bases for these lists. The
    /// next backup and the next round of a mirror then compare hashes (rules BK5 and MR14).
    ///
    /// The volume's clones lose their bases too, because they read from its snapshots.
    pub(in crate::state) fn note_reverted(&mut self, id: VolumeId) {
        let (mut pending, mut visited) = (vec![id], BTreeSet::new());
        while let Some(id) = pending.pop() {
            let Some(volume) = self.volumes.get_mut(&id).filter(|_| visited.insert(id)) else {
                continue;
            };
            // A schedule would otherwise skip the volume as unchanged.
            volume.history.changes.count += 1;
            for snapshot in volume.history.snapshots.values_mut() {
                snapshot.view = None;
                pending.extend(snapshot.clones.iter().copied());
            }
            self.abandon_incoming_point(id);
        }
    }
}
