//! What a device stores, how it recovers from a crash (rule FD1), and the faults of the disk of `a` (rule FD2).

use super::rules::Rule;
use super::search::Scope;
use super::world::{A, Content, FIRST, Power, Step, Version, World};
use crate::model::state::Set;

/// The state of the model's single block on one device. A loss marker (rule 37) is modelled as a damaged block.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) struct Block {
    pub(super) version: Version,
    pub(super) is_damaged: bool,
    /// The data. Holders and devices compare only versions, and rely on rule 1 for the data to be equal too.
    pub(super) content: Content,
}

impl Block {
    pub(super) fn intact(version: Version, content: Content) -> Block {
        Block {
            version,
            is_damaged: false,
            content,
        }
    }

    pub(super) fn damaged(self) -> Block {
        Block {
            is_damaged: true,
            ..self
        }
    }

    /// Returns true if this block and `other` are equal, apart from their data.
    pub(super) fn looks_like(self, other: Block) -> bool {
        (self.version, self.is_damaged) == (other.version, other.is_damaged)
    }

    /// Returns true if a device that has `other` applies a write or repair copy of this block (rules 13 and 36).
    pub(super) fn supersedes(self, other: Block) -> bool {
        (self.version, !self.is_damaged) > (other.version, !other.is_damaged)
    }
}

/// The durable state of a device. The default is a spare.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) struct Disk {
    pub(super) has_replica: bool,
    pub(super) block: Block,
    pub(super) watermark: Version,
    /// The highest version that is in doubt, or zero. A write is in doubt if recovery from a crash has skipped it,
    /// although it may have been acknowledged (rule FD1). With only one block, lower doubts make no difference.
    pub(super) doubt: Version,
    /// The replica is marked as having lost commits.
    pub(super) is_marked: bool,
    /// Whether the device has ever lost commits. If so, it also marks a replica that it recreates.
    pub(super) has_lost_commits: bool,
}

impl Disk {
    pub(super) fn filled() -> Disk {
        Disk {
            has_replica: true,
            block: Block::intact(FIRST, FIRST),
            watermark: FIRST,
            ..Disk::default()
        }
    }
}

/// The state that only the faulty device needs.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Faulty {
    corruptions_left: u8,
    reverts_left: u8,
    /// The block as it was before the last committed batch, if that batch has written data. Recovery falls back to it
    /// if the batch is damaged.
    before_last_batch: Option<Block>,
    /// The state to which the disk may revert.
    pub(super) earlier: Option<Disk>,
    /// Whether meta can detect that the device has lost commits: the device has started, since meta last checked it,
    /// with a lower commit count than meta has recorded. The holder's grant carries the same recorded count. A count
    /// that meta has learnt after the grant is treated as unknown.
    pub(super) is_below_meta: bool,
}

impl Faulty {
    pub(super) fn new(scope: Scope) -> Faulty {
        Faulty {
            corruptions_left: scope.corruptions,
            reverts_left: scope.reverts,
            before_last_batch: None,
            earlier: None,
            is_below_meta: false,
        }
    }
}

impl World {
    pub(super) fn fault_steps(&self, steps: &mut Vec<Step>) {
        let (faulty, disk) = (&self.faulty, self.disk(A));
        if faulty.corruptions_left > 0 && disk.block.version > 0 && !disk.block.is_damaged {
            steps.push(Step::Corrupt);
            steps.extend(faulty.before_last_batch.map(|_| Step::CorruptPage));
        }
        match faulty.earlier {
            _ if faulty.reverts_left == 0 => {}
            None => steps.push(Step::SnapshotDisk),
            Some(_) => steps.extend([true, false].map(|is_below_meta| Step::Revert { is_below_meta })),
        }
        if faulty.is_below_meta {
            steps.extend([false, true].map(|is_interrupted| Step::Register { is_interrupted }));
        }
        steps.push(Step::Restart);
    }

    /// Writes `block` to a device, and returns true if the device responds. A resync copy also replaces a higher
    /// version of an earlier generation (rule 21).
    pub(super) fn store(&mut self, device: u8, block: Block, is_resync: bool, power: Power) -> bool {
        let old = self.disk(device).block;
        let is_undone =
            is_resync && !block.is_damaged && old.version > block.version && !self.holder.has_issued(old.version);
        if block.supersedes(old) || is_undone {
            self.note_commit(device, (!block.is_damaged).then_some(old));
            let disk = self.disk_mut(device);
            disk.block = block;
            if power == Power::Fails && !block.is_damaged {
                self.skip_last_write(device, old);
            } else if disk.doubt <= block.version {
                disk.doubt = 0;
            }
        }
        if power == Power::Fails {
            self.leave(device);
        }
        power == Power::Stays
    }

    /// Recovers from a last batch whose data does not match its checksums (rule FD1).
    fn skip_last_write(&mut self, device: u8, old: Block) {
        let version = self.disk(device).block.version;
        let keeps_old = self.obeys(Rule::KeepOld);
        let records_doubt = self.obeys(Rule::RecordDoubt);
        self.note_commit(device, None);
        let disk = self.disk_mut(device);
        disk.block = if keeps_old { old } else { disk.block.damaged() };
        if records_doubt && keeps_old {
            disk.doubt = disk.doubt.max(version);
        }
    }

    /// Records that a device has committed a batch. `replaced` is the block that the batch's data has replaced.
    fn note_commit(&mut self, device: u8, replaced: Option<Block>) {
        if device == A {
            self.faulty.before_last_batch = replaced;
            self.note_response(A);
        }
    }

    /// Records that `device` has reported its commit count to the holder. If it is the faulty device and later reverts
    /// to its saved state, the holder can notice the lower count (rule 27).
    pub(super) fn note_response(&mut self, device: u8) {
        self.holder.has_seen_commits |= device == A && self.faulty.earlier.is_some();
    }

    /// Commits a batch without data on `a`, after which a crash puts no earlier write in doubt.
    pub(super) fn confirm_last_batch(&mut self) {
        self.faulty.before_last_batch = None;
    }

    pub(super) fn store_watermark(&mut self, devices: Set) {
        for device in devices.iter() {
            self.disk_mut(device).watermark = self.issued;
            self.rewritten = self.rewritten.without(device);
            self.note_commit(device, None);
        }
    }

    pub(super) fn corrupt(&mut self) {
        self.faulty.corruptions_left -= 1;
        self.disk_mut(A).block.is_damaged = true;
        self.watch.has_fault = true;
        self.holder.ended = 0;
    }

    pub(super) fn corrupt_page(&mut self) {
        self.faulty.corruptions_left -= 1;
        self.watch.has_fault = true;
        self.disk_mut(A).block = self.faulty.before_last_batch.take().expect("the last batch is a write");
        if self.obeys(Rule::CorruptPage) {
            self.mark_lost_commits();
        }
        self.leave(A);
    }

    pub(super) fn remember(&mut self) {
        self.faulty.earlier = Some(*self.disk(A));
    }

    pub(super) fn revert(&mut self, is_below_meta: bool) {
        self.faulty.reverts_left -= 1;
        self.restore_disk(is_below_meta);
    }

    pub(super) fn restore_disk(&mut self, is_below_meta: bool) {
        *self.disk_mut(A) = self.faulty.earlier.take().expect("a state is remembered");
        self.faulty.before_last_batch = None;
        self.faulty.is_below_meta |= is_below_meta;
        self.holder.sees_loss |= std::mem::take(&mut self.holder.has_seen_commits);
        self.watch.reverted(
            self.faulty.is_below_meta,
            self.holder.sees_loss,
            self.is_loss_on_record(),
        );
        self.leave(A);
    }

    pub(super) fn restart(&mut self) {
        if !self.obeys(Rule::DurableDoubt) {
            self.disk_mut(A).doubt = 0;
        }
        if let Some(old) = self.faulty.before_last_batch.take()
            && self.disk(A).block.is_damaged
        {
            self.skip_last_write(A, old);
        }
        // Model that commits for other volumes have raised the device's count above meta's since the last start. The
        // loss then stays detectable only because the device reports its lowest count (rule FD2).
        self.faulty.is_below_meta &= self.obeys(Rule::LowestCount);
        self.leave(A);
    }

    /// Handles meta's finding that `a` has lost commits (rule FD2). The node first marks its replicas, and then
    /// confirms the loss, so that meta resets its commit count. If `is_interrupted`, the node crashes between the two.
    pub(super) fn register(&mut self, is_interrupted: bool) {
        let marks_first = self.obeys(Rule::MarkFirst);
        if self.obeys(Rule::MarkReplicas) && (marks_first || !is_interrupted) {
            self.mark_lost_commits();
        }
        self.faulty.is_below_meta = marks_first && is_interrupted;
        self.leave(A);
    }

    fn mark_lost_commits(&mut self) {
        let disk = self.disk_mut(A);
        (disk.has_lost_commits, disk.is_marked) = (true, disk.has_replica);
    }

    /// Clears state that no later step can use, so that the search has fewer distinct states to visit.
    pub(super) fn forget_unusable(&mut self) {
        if self.faulty.corruptions_left == 0 && !self.disk(A).block.is_damaged {
            self.faulty.before_last_batch = None;
        }
        let disk = self.disk_mut(A);
        disk.has_lost_commits &= !disk.has_replica;
    }
}
