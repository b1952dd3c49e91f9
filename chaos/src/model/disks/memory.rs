//! A holder whose VM returns to a snapshot with memory, and so uses its write numbers again (rule FD15).
//!
//! The VM may also contain the device `a`. The snapshot is dropped when the next holder is granted, because a holder of
//! an older generation is fenced like any other (rule 3). A snapshot that contains `a` is also dropped when the members
//! change: the model has no outdated configurations, so the holder would count `a` for writes that it has not got.

use super::holder::Holder;
use super::rules::Rule;
use super::world::{A, ALL, Step, Version, World};
use crate::model::state::Set;

/// The snapshot of the holder's VM, and what the holder has forgotten by returning to it. Rule FD15 reads none of this.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Vm {
    /// Whether the VM may still be saved. It is reverted at most once.
    may_be_saved: bool,
    pub(super) snapshot: Option<Snapshot>,
    /// Whether the current holder has returned to the snapshot.
    pub(super) is_reverted: bool,
    /// The last version that was issued before the revert.
    last_forgotten: Version,
    /// The number of writes that the holder has forgotten.
    pub(super) forgotten_writes: u8,
    /// The devices that have a forgotten write. Empty once one of them has joined the reverted holder.
    pub(super) ahead: Set,
}

/// The memory of the holder and of its guest.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Snapshot {
    pub(super) holder: Holder,
    issued: Version,
    /// The contents that the guest expects from its next read.
    allowed: u8,
    /// Whether the device `a` runs in the VM too.
    has_device: bool,
}

impl Vm {
    pub(super) fn new(may_be_saved: bool) -> Vm {
        Vm {
            may_be_saved,
            ..Vm::default()
        }
    }
}

impl World {
    /// Adds the steps of the VM, and removes those that a reverted holder does not take.
    pub(super) fn vm_steps(&self, steps: &mut Vec<Step>) {
        if self.vm.may_be_saved {
            steps.extend([false, true].map(|has_device| Step::SnapshotVm { has_device }));
        }
        steps.extend(self.vm.snapshot.map(|_| Step::RevertVm));
        if self.vm.is_reverted {
            steps.retain(|step| !self.is_undetectable(*step));
        }
    }

    /// Returns true if `step` of a reverted holder leads into a case that is published as undetectable.
    fn is_undetectable(&self, step: Step) -> bool {
        match step {
            // The limit of rule FD15: new writes use up the forgotten numbers, and no member has a newer watermark.
            Step::Write | Step::WriteBack | Step::ReadEarly => {
                self.issued + 1 == self.vm.last_forgotten && !ALL.iter().any(|it| self.has_newer_watermark(it))
            }
            // The same limit, for a member that has received only some of the forgotten writes.
            Step::Join(device) if self.vm.ahead.has(device) => {
                self.disk(device).block.version <= self.issued && !self.has_newer_watermark(device)
            }
            // Its other limit: the holder changes something before it reaches a member with the forgotten writes.
            Step::Store(..) | Step::Copy(..) | Step::Eject(_) | Step::Admit(_) | Step::Settle(_) => {
                !self.vm.ahead.is_empty()
            }
            _ => false,
        }
    }

    /// Returns true if the open write was already open in the snapshot, and forgotten writes have followed it.
    pub(super) fn repeats_earlier_write(&self) -> bool {
        let vm = &self.vm;
        vm.is_reverted && vm.forgotten_writes > 0 && self.issued + vm.forgotten_writes == vm.last_forgotten
    }

    fn has_newer_watermark(&self, device: u8) -> bool {
        let watermark = self.disk(device).watermark;
        self.holder.has_issued(watermark) && watermark > self.holder.stable
    }

    /// Returns true if the response of `device` to a join shows that the holder had got further than it remembers, like
    /// production's `has_forgotten_writes`.
    pub(super) fn has_forgotten_writes(&self, device: u8) -> bool {
        let has_newer_write = self.disk(device).block.version > self.issued;
        let has_newer_watermark = self.tracks_stable && self.has_newer_watermark(device);
        self.obeys(Rule::StopForgetful)
            && (has_newer_write || (has_newer_watermark && self.obeys(Rule::ForgottenWatermark)))
    }

    /// Raises the holder's own watermark if all members have every write (rule 30).
    pub(super) fn advance_stable(&mut self) {
        let holder = &mut self.holder;
        if self.tracks_stable && holder.is_served && holder.open.is_none() && holder.complete == self.in_sync {
            holder.stable = self.issued;
        }
    }

    pub(super) fn snapshot_vm(&mut self, has_device: bool) {
        self.vm.may_be_saved = false;
        self.vm.snapshot = Some(Snapshot {
            holder: self.holder,
            issued: self.issued,
            allowed: self.watch.allowed,
            has_device,
        });
        if has_device {
            self.faulty.earlier = Some(*self.disk(A));
        }
    }

    pub(super) fn revert_vm(&mut self) {
        let snapshot = self.vm.snapshot.take().expect("the VM was saved");
        let mut connected = Set::NONE;
        if snapshot.has_device {
            // Meta knows a higher count, and marks `a` when its node registers. The holder's grant is too old for that.
            self.restore_disk(true);
            connected = Set::one(A);
        }
        self.vm.is_reverted = true;
        self.vm.last_forgotten = self.issued;
        self.vm.forgotten_writes = self.issued - snapshot.issued;
        self.vm.ahead = ALL.filter(|device| self.disk(device).block.version > snapshot.issued);
        self.issued_max -= self.vm.forgotten_writes;
        self.watch.guest_reverted(snapshot.allowed);
        (self.holder, self.issued) = (snapshot.holder, snapshot.issued);
        // The holder learns of changes of the members at once, because the main model covers an outdated configuration.
        self.holder.complete = self.holder.complete.and(self.in_sync);
        for device in self.holder.joined.minus(connected).iter() {
            self.leave(device);
        }
    }

    /// Drops the snapshot of the VM if it contains `a`.
    pub(super) fn drop_snapshot_with_device(&mut self) {
        if self.vm.snapshot.take_if(|snapshot| snapshot.has_device).is_some() {
            self.faulty.earlier = None;
        }
    }

    /// Ends the holder's VM. The next generation is above all versions of this one, including the forgotten ones.
    pub(super) fn drop_vm(&mut self) {
        self.drop_snapshot_with_device();
        self.vm.snapshot = None;
        self.issued = self.issued.max(std::mem::take(&mut self.vm.last_forgotten));
        (self.vm.is_reverted, self.vm.ahead) = (false, Set::NONE);
    }
}
