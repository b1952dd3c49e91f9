//! The invariants (*promises*) of the model of faulty disks, their documented exceptions, and the observer that checks
//! them. No protocol rule reads the observer's state.

use std::fmt;

use super::holder::{Cause, Holder};
use super::world::{ALL, Content, FIRST, Power, Step, World};
use crate::model::promises::device_name;

/// Steps within which a holder must complete a read, if nothing else goes wrong.
const RECOVERY_STEPS_MAX: usize = 24;

/// A broken promise.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Harm {
    /// A read has returned data from before an acknowledged write, or other data than an earlier read.
    WrongData,
    /// A read has failed although a device has the block.
    NeedlessError,
    /// The last intact copy of the block was overwritten.
    Destroyed,
    /// A member was admitted with other data than the group has.
    Unequal,
    /// Only an operator can end a wait, although no disk is faulty.
    NeedsOperator,
    /// A holder completes no read, although at most one device is away.
    Stuck {
        /// The device that never returns.
        away: Option<u8>,
    },
}

impl fmt::Display for Harm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Harm::WrongData => "the read takes back what was acknowledged or read before",
            Harm::NeedlessError => "the read fails although a device has the block",
            Harm::Destroyed => "the last intact copy is destroyed",
            Harm::Unequal => "the members are in sync, but have different data",
            Harm::NeedsOperator => "an operator is needed although no disk is faulty",
            Harm::Stuck { away: None } => "no read completes although all devices are back",
            Harm::Stuck { away: Some(device) } => {
                return write!(f, "no read ever completes without {}", device_name(*device));
            }
        })
    }
}

/// The observer's record of which results the guest's next read may have.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Watch {
    /// A bit for each content that a read may return: what was last acknowledged or read, and the writes since.
    pub(super) allowed: u8,
    /// A bit for each content that a guest expects which was reverted together with its holder. That guest knows of no
    /// later write, so it may read these too.
    remembered: u8,
    /// Whether a read may return an error, because a wait for a missing device has timed out or an operator has
    /// accepted a loss.
    may_fail: bool,
    pub(super) has_fault: bool,
    /// Whether only the current holder can notice that the disk has reverted, and has not reconnected to the device
    /// yet. If the holder dies now, the revert stays unnoticed.
    depends_on_holder: bool,
    /// Whether meta can't notice that the disk has reverted, but the other members' watermarks show it (rule FD14).
    pub(super) depends_on_watermark: bool,
    /// Whether the disk has reverted, and neither meta, a holder nor the watermarks can show that. From then on only
    /// rule FD9 protects data.
    is_revert_unnoticed: bool,
    /// A holder has reported that the group has lost writes.
    pub(super) is_loss_reported: bool,
}

/// The value of [`Watch::allowed`] that lets a read return any content. It applies after a loss that the guarantees
/// permit, until the next read or acknowledged write.
const ANYTHING: u8 = u8::MAX;

impl Watch {
    pub(super) fn new() -> Watch {
        Watch {
            allowed: 1 << FIRST,
            remembered: 0,
            may_fail: false,
            has_fault: false,
            depends_on_holder: false,
            depends_on_watermark: false,
            is_revert_unnoticed: false,
            is_loss_reported: false,
        }
    }

    fn allows(&self, content: Content) -> bool {
        self.allowed & 1 << content != 0
    }

    pub(super) fn started_write(&mut self, content: Content) {
        self.allowed |= 1 << content;
    }

    pub(super) fn acknowledged(&mut self, content: Content) {
        (self.allowed, self.remembered, self.may_fail) = (1 << content, 0, false);
    }

    pub(super) fn returned(&mut self, content: Content) -> Result<(), Harm> {
        if !self.is_revert_unnoticed && self.remembered & 1 << content == 0 {
            ensure(self.allows(content), Harm::WrongData)?;
            self.acknowledged(content);
        }
        Ok(())
    }

    /// Relaxes the checks after a wait has timed out, but only if the disk has had a fault. After a wait for damaged
    /// blocks a read may fail. After a wait for undecided writes it may also return any content.
    pub(super) fn timed_out(&mut self, cause: Cause) {
        match cause {
            Cause::DamagedBlocks if self.has_fault => self.may_fail = true,
            Cause::UndecidedWrites if self.has_fault => (self.allowed, self.may_fail) = (ANYTHING, true),
            _ => {}
        }
    }

    /// Relaxes the checks after an operator has accepted a loss: the next read may fail, or return any content. Needing
    /// an operator is itself a violation if the disk has had no fault.
    pub(super) fn accepted_loss(&mut self) -> Result<(), Harm> {
        (self.allowed, self.may_fail) = (ANYTHING, true);
        ensure(self.has_fault, Harm::NeedsOperator)
    }

    /// Records that the faulty disk has reverted to an earlier state. The checks are relaxed if nobody can notice that,
    /// because neither meta nor the holder has seen a higher commit count, and the watermarks show no loss.
    pub(super) fn reverted(&mut self, is_below_meta: bool, is_below_holder: bool, is_on_record: bool) {
        self.has_fault = true;
        self.depends_on_holder = !is_below_meta && is_below_holder;
        self.depends_on_watermark = !is_below_meta && is_on_record;
        self.is_revert_unnoticed |= !is_below_meta && !is_below_holder && !is_on_record;
    }

    /// Records that the guest has returned, together with its holder, to a state in which it expected the contents
    /// `expected`. It has forgotten which of them has prevailed, unless a later write has replaced them all.
    pub(super) fn guest_reverted(&mut self, expected: u8) {
        self.remembered = expected;
        if self.allowed & expected != 0 {
            self.allowed |= expected;
        }
    }

    /// Records that the watermarks can't show the revert any more.
    pub(super) fn record_vanished(&mut self) {
        self.is_revert_unnoticed |= std::mem::take(&mut self.depends_on_watermark) && !self.depends_on_holder;
    }

    pub(super) fn faulty_device_joined(&mut self) {
        self.depends_on_holder = false;
    }

    pub(super) fn holder_died(&mut self) {
        self.is_revert_unnoticed |= std::mem::take(&mut self.depends_on_holder) && !self.depends_on_watermark;
        self.remembered = 0;
    }

    /// Checks the admission of a member whose data differs from the group's. That is a violation, except for a known
    /// limit of rule 72: after an unnoticed revert, the watermarks may pass the lost write before any holder has
    /// compared the returning member.
    pub(super) fn admitted_unequal(&self) -> Result<(), Harm> {
        ensure(self.is_revert_unnoticed && !self.is_loss_reported, Harm::Unequal)
    }
}

fn ensure(is_kept: bool, harm: Harm) -> Result<(), Harm> {
    if is_kept { Ok(()) } else { Err(harm) }
}

impl World {
    fn has_intact_copy(&self) -> bool {
        let mut blocks = self.disks.iter().map(|disk| disk.block);
        blocks.any(|block| !block.is_damaged && self.watch.allows(block.content))
    }

    pub(super) fn check_failed_read(&self) -> Result<(), Harm> {
        let is_excused = self.watch.may_fail || self.watch.is_revert_unnoticed;
        ensure(is_excused || !self.has_intact_copy(), Harm::NeedlessError)
    }

    /// Checks a write or copy to `device` that has led to the state `next`.
    pub(super) fn check_overwrite(&self, next: &World, device: u8) -> Result<(), Harm> {
        let old = self.disk(device);
        let is_stable = old.block.version <= old.watermark && !self.rewritten.has(device);
        let is_proven = is_stable && next.disk(device).block.version < old.block.version;
        let is_excused = self.watch.allowed == ANYTHING || (self.watch.is_revert_unnoticed && !is_proven);
        ensure(
            is_excused || next.has_intact_copy() || !self.has_intact_copy(),
            Harm::Destroyed,
        )
    }

    /// Checks that the holder can serve the group and complete a read, with all devices present and with each single
    /// device away. With all present, that must work without a timeout or an operator, unless a revert was unnoticed.
    /// An error includes the steps that were taken, each with the state before it.
    ///
    /// To save time, this is checked only if the holder has just started, or if `last` has brought an incomplete member
    /// back to an idle served group. A holder may start after any step, so that covers all durable states.
    pub(super) fn check_progress(&self, last: Step) -> Result<(), (Harm, Vec<(World, Step)>)> {
        let holder = &self.holder;
        let is_idle = holder.is_served && holder.open.is_none();
        match last {
            // A reverted holder is meant to stop (rule FD15).
            _ if self.vm.is_reverted => return Ok(()),
            _ if *holder == Holder::after(self.issued) => {}
            Step::Join(device) if is_idle && self.in_sync.minus(holder.complete).has(device) => {}
            _ => return Ok(()),
        }
        let mut taken = Vec::new();
        for away in [None].into_iter().chain(ALL.iter().map(Some)) {
            taken.clear();
            if let Err(harm) = self.complete_read(away, &mut taken) {
                return Err((harm, taken));
            }
        }
        Ok(())
    }

    fn complete_read(&self, away: Option<u8>, taken: &mut Vec<(World, Step)>) -> Result<(), Harm> {
        let mut world = *self;
        world.issued_max = self.issued;
        let may_end_waits = away.is_some() || self.watch.is_revert_unnoticed;
        let rank = |step: Step, must_renew: bool| match step {
            Step::Join(device) if Some(device) != away => Some(0),
            Step::Leave(device) if Some(device) == away => Some(0),
            Step::Read(_) | Step::FailRead => Some(1),
            Step::Store(_, Power::Stays) | Step::Copy(_, Power::Stays) => Some(2),
            Step::WriteBack | Step::Admit(_) | Step::Eject(_) | Step::Serve | Step::Compare => Some(3),
            Step::Distrust(_) => Some(3),
            Step::Attach if must_renew => Some(3),
            Step::TimeOut(_) | Step::AcceptLoss(_) if may_end_waits => Some(4),
            _ => None,
        };
        let mut steps = Vec::new();
        for _ in 0..RECOVERY_STEPS_MAX {
            world.steps(&mut steps);
            let ranked = steps
                .iter()
                .filter_map(|step| Some((rank(*step, world.holder.must_renew)?, *step)));
            let Some((_, step)) = ranked.min_by_key(|(rank, _)| *rank) else {
                break;
            };
            taken.push((world, step));
            world = world.after(step)?;
            if matches!(step, Step::Read(_) | Step::FailRead) {
                return Ok(());
            }
        }
        Err(Harm::Stuck { away })
    }
}
