//! The state of the model of faulty disks, and its steps.

use std::hash::{Hash, Hasher};

use super::device::{Disk, Faulty};
use super::holder::{Cause, Holder};
use super::memory::Vm;
use super::promises::{Harm, Watch};
use super::rules::Rule;
use super::search::Scope;
use crate::model::fingerprint::Fingerprint;
use crate::model::state::Set;

/// All devices.
pub(super) const ALL: Set = Set(0b111);
/// The device with the faulty disk.
pub(super) const A: u8 = 0;

/// Writes are numbered in the order in which holders issue them, which is the order of their versions `(g, s)`. Zero
/// means that a replica has nothing.
pub(super) type Version = u8;
/// The version that the block has at the start.
pub(super) const FIRST: Version = 1;
/// The data of a write, named by a number below eight, so that a set of contents fits into a byte. Each write of the
/// guest has a new content, and a write-back repeats an earlier one.
pub(super) type Content = u8;

/// One transition of the model. A `u8` argument is the number of a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// The holder dies, and the next one is granted.
    Attach,
    /// The holder seals a device, which joins the group.
    Join(u8),
    /// The holder loses its connection to a device.
    Leave(u8),
    /// The guest starts a write.
    Write,
    /// The holder writes the newest intact content over a damaged version (rule FD6).
    WriteBack,
    /// The open write reaches a device.
    Store(u8, Power),
    /// A repair or resync copy reaches a device.
    Copy(u8, Power),
    ReadEarly,
    /// A read from a member of a served group.
    Read(u8),
    FailRead,
    Serve,
    /// A served group has no source for the block, and its members are compared again.
    Compare,
    Eject(u8),
    Admit(u8),
    /// The holder finds that a joining member has writes that the group has lost (rule FD9).
    KeepNewer(u8),
    /// The comparison finds that these members are behind another's watermark, and they are marked (rule FD14).
    Distrust(Set),
    Settle(u8),
    /// The stable watermark reaches the checkpoints of these devices.
    Watermark(Set),
    /// A wait ends because its devices have been away for too long.
    TimeOut(Cause),
    /// An operator ends a wait.
    AcceptLoss(Cause),
    /// The block is corrupted on `a`.
    Corrupt,
    /// `a` crashes, and the record page of its last batch is corrupted.
    CorruptPage,
    /// The current state of `a`'s disk is saved, so that a later `Revert` can return to it.
    SnapshotDisk,
    /// `a` restarts from the saved earlier state of its disk. Meta's record of the device's commit count lags behind,
    /// so the reverted count may or may not be below it.
    Revert {
        is_below_meta: bool,
    },
    /// The holder's VM is saved with its memory, and with the disk of `a` if that device runs in it too.
    SnapshotVm {
        has_device: bool,
    },
    /// The holder's VM returns to its snapshot. Its connections to other hosts break.
    RevertVm,
    /// `a` crashes and recovers. The other devices need no such step, because for them a crash is the same as `Leave`.
    Restart,
    /// `a` registers, and meta finds that it has lost commits. The node then marks its replicas and confirms the loss
    /// to meta. If it is interrupted, it does only the first of the two.
    Register {
        is_interrupted: bool,
    },
}

/// Whether a device loses power while it writes a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Power {
    Stays,
    Fails,
}

/// The state of the devices, meta, the holder and the observer.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub(super) without: Option<Rule>,
    pub(super) disks: [Disk; 3],
    pub(super) faulty: Faulty,
    /// The in-sync members. Any other device counts as a joining member while the holder is connected to it.
    pub(super) in_sync: Set,
    /// The devices whose watermark must be ignored, because it dates from before meta ended a wait (rules FD8 and 72).
    pub(super) rewritten: Set,
    /// The last version of the generations before the one in which meta last ended a wait. The group may have given up
    /// such a write on purpose, so its absence proves nothing (rule FD14).
    pub(super) given_up: Version,
    pub(super) holder: Holder,
    pub(super) vm: Vm,
    /// Whether the holder records its own watermark, which multiplies the states.
    pub(super) tracks_stable: bool,
    /// The last version that was issued.
    pub(super) issued: Version,
    /// The last version that the scope allows. A write-back of rule FD6 may exceed it by one.
    pub(super) issued_max: Version,
    /// Whether a new watermark may reach only some of the members.
    pub(super) splits_watermarks: bool,
    pub(super) watch: Watch,
}

impl World {
    /// Returns the state in which all members have the first version, and a holder has just been granted.
    pub(super) fn new(scope: Scope, without: Option<Rule>) -> World {
        let mut disks = [Disk::filled(); 3];
        let mut in_sync = ALL;
        if scope.starts_as_spare {
            (disks[usize::from(A)], in_sync) = (Disk::default(), ALL.without(A));
        }
        World {
            without,
            disks,
            faulty: Faulty::new(scope),
            in_sync,
            rewritten: Set::NONE,
            given_up: 0,
            holder: Holder::after(FIRST),
            vm: Vm::new(scope.reverts_vm),
            tracks_stable: scope.reverts_vm,
            issued: FIRST,
            issued_max: FIRST + scope.writes,
            splits_watermarks: scope.splits_watermarks,
            watch: Watch::new(),
        }
    }

    pub(super) fn obeys(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    pub(super) fn disk(&self, device: u8) -> &Disk {
        &self.disks[usize::from(device)]
    }

    pub(super) fn disk_mut(&mut self, device: u8) -> &mut Disk {
        &mut self.disks[usize::from(device)]
    }

    /// Replaces the content of `steps` with all that can happen next.
    pub(super) fn steps(&self, steps: &mut Vec<Step>) {
        steps.clear();
        self.holder_steps(steps);
        self.fault_steps(steps);
        self.vm_steps(steps);
        steps.push(Step::Attach);
    }

    /// Returns the state after `step`, which must be one of [`steps`](Self::steps), or the promise that it breaks.
    pub(super) fn after(&self, step: Step) -> Result<World, Harm> {
        let mut next = *self;
        let relies_on_base = matches!(step, Step::Copy(..) | Step::Admit(_) | Step::Eject(_));
        if relies_on_base && self.base().is_some_and(|base| base.is_damaged) {
            // The model assumes that `a` has committed another batch by the time the holder acts on a lost block. In
            // production even an idle device commits one after 100 ms.
            next.confirm_last_batch();
        }
        match step {
            Step::Attach => next.attach(),
            Step::Join(device) => next.join(device),
            Step::Leave(device) => next.leave(device),
            Step::Write => next.write(),
            Step::WriteBack => next.write_back(),
            Step::Store(device, power) => next.store_open_write(device, power),
            Step::Copy(device, power) => next.copy(device, power),
            Step::ReadEarly => next.read_early()?,
            Step::Read(device) => next.watch.returned(self.disk(device).block.content)?,
            Step::FailRead => self.check_failed_read()?,
            Step::Serve => next.serve(),
            Step::Compare => next.compare_again(),
            Step::Eject(device) => next.eject(device),
            Step::Admit(device) => next.admit(device)?,
            Step::KeepNewer(device) => next.keep_newer(device),
            Step::Distrust(devices) => next.distrust(devices),
            Step::Settle(device) => next.settle(device),
            Step::Watermark(devices) => next.store_watermark(devices),
            Step::TimeOut(cause) => next.time_out(cause),
            Step::AcceptLoss(cause) => next.accept_loss(cause)?,
            Step::Corrupt => next.corrupt(),
            Step::CorruptPage => next.corrupt_page(),
            Step::SnapshotDisk => next.remember(),
            Step::Revert { is_below_meta } => next.revert(is_below_meta),
            Step::SnapshotVm { has_device } => next.snapshot_vm(has_device),
            Step::RevertVm => next.revert_vm(),
            Step::Restart => next.restart(),
            Step::Register { is_interrupted } => next.register(is_interrupted),
        }
        next.acknowledge()?;
        next.advance_stable();
        next.review_record(self);
        if next.in_sync != self.in_sync {
            next.drop_snapshot_with_device();
        }
        if let Step::Store(device, _) | Step::Copy(device, _) = step {
            self.check_overwrite(&next, device)?;
        }
        next.forget_unusable();
        Ok(next)
    }

    /// Returns a hash that is the same for two states that differ only by the names of `b` and `c`.
    pub(super) fn fingerprint(&self) -> u64 {
        let hash = |world: &World| {
            let mut hasher = Fingerprint::new();
            world.hash(&mut hasher);
            hasher.finish()
        };
        if self.disks[1] < self.disks[2] {
            return hash(self);
        }
        let mut renamed = *self;
        renamed.disks.swap(1, 2);
        let saved = renamed.vm.snapshot.as_mut().map(|snapshot| &mut snapshot.holder);
        let holders = saved.into_iter().chain([&mut renamed.holder]);
        let sets = holders.flat_map(|holder| [&mut holder.joined, &mut holder.complete, &mut holder.durable]);
        for set in sets.chain([&mut renamed.in_sync, &mut renamed.rewritten, &mut renamed.vm.ahead]) {
            *set = Set(set.0 & 1 | (set.0 & 2) << 1 | (set.0 & 4) >> 1);
        }
        match self.disks[1] == self.disks[2] {
            true => hash(self).min(hash(&renamed)),
            false => hash(&renamed),
        }
    }
}
