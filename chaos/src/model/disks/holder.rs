//! The holder's decisions in the model of faulty disks (rules FD3 to FD9), and the ways in which meta ends a group's
//! wait for missing devices.
//!
//! Until the group is served, the modelled holder reads the current state of the connected devices directly, instead of
//! keeping lists of their blocks. This simplification hides no failure: a device that crashes is disconnected, and
//! damage that a list would have missed is equivalent to damage that occurs after the list was made.

use super::device::Block;
use super::promises::Harm;
use super::rules::Rule;
use super::world::{A, ALL, Content, Power, Step, Version, World};
use crate::model::state::{Set, WRITE_QUORUM};

/// The reason why a group waits for a missing device or an operator (rule FD8).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cause {
    DamagedBlocks,
    UndecidedWrites,
    LostCommits,
    NewerReplica,
}

/// The reason for which the holder writes.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Purpose {
    Guest,
    /// The write-back of an early read. The read returns when this write is acknowledged (rule 70).
    EarlyRead,
    /// Intact content replaces a damaged version that was never acknowledged (rule FD6).
    Repair,
}

/// The memory of the current holder.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Holder {
    /// The last version that earlier holders have issued. All higher versions are this holder's own.
    inherited: Version,
    pub(super) joined: Set,
    pub(super) is_served: bool,
    /// The members of a served group that have the newest acknowledged version, or that of the open write.
    pub(super) complete: Set,
    /// The lowest watermark among the members when they were last compared. Recorded only if a device was outside the
    /// in-sync set then, because it is used only to compare a joining member.
    compared_above: Version,
    /// The open write, whose version is the last one issued, and the devices that have responded to it.
    pub(super) open: Option<Purpose>,
    pub(super) durable: Set,
    /// The data of the open write.
    content: Content,
    /// The holder's own watermark. Only rule FD15 reads it, so it is recorded only if the holder's VM may be reverted.
    pub(super) stable: Version,
    /// One bit for each [`Cause`] whose wait meta has ended. The bits are cleared when the connected devices or the
    /// damage change, because that starts a new wait.
    pub(super) ended: u8,
    /// Whether ending a wait may have discarded writes of this holder's own generation. A resync copy can't undo such
    /// writes on a returning device (rule 21).
    has_dropped_writes: bool,
    /// Whether the group has continued without writes that this holder has issued (rule FD8), or the holder has fenced
    /// itself (rule FD15). The holder then takes no further step, and a new generation must take over.
    pub(super) must_renew: bool,
    /// Whether the faulty device `a` has responded to this holder since its disk was saved for a revert. If so, the
    /// holder will notice the revert.
    pub(super) has_seen_commits: bool,
    /// `a` will come back, or has come back, with fewer commits than this holder has seen, and is not marked yet.
    pub(super) sees_loss: bool,
}

impl Holder {
    pub(super) fn after(inherited: Version) -> Holder {
        Holder {
            inherited,
            ..Holder::default()
        }
    }

    pub(super) fn has_issued(&self, version: Version) -> bool {
        version > self.inherited
    }
}

/// The result of comparing the members of a group that is not served.
#[derive(Clone, Copy)]
enum Comparison {
    /// More members or responses are needed.
    Incomplete,
    /// The group waits for this cause. Meanwhile nothing is copied, admitted, ejected or read.
    Waits(Cause),
    /// The newest version is damaged and was never acknowledged. The holder must replace it by writing back the given
    /// older content (rule FD6).
    WriteBack(Content),
    /// The `compared` members must all get `base`, which is a loss marker if it is damaged.
    Base {
        compared: Set,
        base: Block,
        is_undecided: bool,
    },
}

impl World {
    pub(super) fn present(&self) -> Set {
        self.holder.joined.and(self.in_sync)
    }

    pub(super) fn is_member_missing(&self) -> bool {
        self.present() != self.in_sync
    }

    /// Returns `S(I)`, the number of in-sync members that an attachment must seal.
    pub(super) fn seal_quorum(&self) -> usize {
        self.in_sync.len() + 1 - WRITE_QUORUM
    }

    fn has_ended(&self, cause: Cause) -> bool {
        self.holder.ended & 1 << cause as u8 != 0
    }

    pub(super) fn is_distrusted(&self, device: u8) -> bool {
        self.disk(device).is_marked || (device == A && self.holder.sees_loss)
    }

    fn is_open(&self, version: Version) -> bool {
        self.holder.open.is_some() && version == self.issued
    }

    fn blocks(&self, devices: Set) -> impl Iterator<Item = Block> {
        devices.iter().map(|device| self.disk(device).block)
    }

    pub(super) fn watermarks(&self, devices: Set) -> impl Iterator<Item = Version> {
        devices.iter().map(|device| self.disk(device).watermark)
    }

    /// Chooses the members that count (rule FD4), or returns why there is no comparison.
    fn compared(&self) -> Result<Set, Comparison> {
        let present = self.present();
        if present.len() < self.seal_quorum() {
            return Err(Comparison::Incomplete);
        }
        let witnesses = present.filter(|device| !self.is_distrusted(device) || !self.obeys(Rule::NoWitness));
        let is_enough = witnesses.len() >= self.seal_quorum();
        if !is_enough && self.is_member_missing() && !self.has_ended(Cause::LostCommits) {
            return Err(Comparison::Waits(Cause::LostCommits));
        }
        match is_enough && self.obeys(Rule::Refill) {
            true => Ok(witnesses),
            false => Ok(present),
        }
    }

    /// Finds the base of the compared members, and any undecided write (rule FD5).
    fn compare(&self) -> Comparison {
        let compared = match self.compared() {
            Ok(compared) => compared,
            Err(result) => return result,
        };
        let base = self
            .blocks(compared)
            .max_by_key(|block| (block.version, !block.is_damaged, block.content));
        let base = base.expect("some member is compared");
        let may_wait = self.is_member_missing() && !self.has_ended(Cause::UndecidedWrites);
        if base.is_damaged
            && let Some(result) = self.judge_damaged(compared, base.version, may_wait)
        {
            return result;
        }
        let certain = compared.filter(|device| self.disk(device).doubt <= base.version);
        let is_undecided = may_wait && certain.len() < self.seal_quorum();
        Comparison::Base {
            compared,
            base,
            is_undecided,
        }
    }

    /// Decides about a `newest` version that no compared member can read (rule FD6). Returns `None` if it is lost.
    fn judge_damaged(&self, compared: Set, newest: Version, may_wait: bool) -> Option<Comparison> {
        if self.is_open(newest) {
            return Some(Comparison::Incomplete);
        }
        let is_stable = self.watermarks(compared).any(|watermark| newest <= watermark);
        if is_stable || self.holder.has_issued(newest) || !self.obeys(Rule::WriteBack) {
            return None;
        }
        if self.is_member_missing() {
            return (may_wait && self.obeys(Rule::AwaitDamaged)).then_some(Comparison::Waits(Cause::UndecidedWrites));
        }
        let older = compared.filter(|device| {
            let disk = self.disk(device);
            disk.block.version < newest && (disk.doubt < newest || self.obeys(Rule::TornWitness))
        });
        let intact = self.blocks(older).filter(|block| !block.is_damaged).max()?;
        (older.len() >= self.seal_quorum()).then_some(Comparison::WriteBack(intact.content))
    }

    /// Returns the block that the holder copies to devices that lack it, or `None` if the holder can't tell yet.
    pub(super) fn base(&self) -> Option<Block> {
        if !self.holder.is_served {
            return match self.compare() {
                Comparison::Base { base, .. } => Some(base),
                _ => None,
            };
        }
        let sources = self.holder.complete.and(self.holder.joined);
        // The holder may copy from any of these sources, so model the worst case: a source that has not received the
        // open write yet.
        let intact = self.blocks(sources).filter(|block| !block.is_damaged).min();
        let uncompared = self
            .present()
            .minus(sources)
            .filter(|device| !self.is_distrusted(device));
        let are_all = sources.len() >= self.seal_quorum() && uncompared.is_empty();
        let is_lost = |block: &Block| are_all && !self.is_open(block.version);
        intact.or_else(|| self.blocks(sources).max().filter(is_lost))
    }

    /// Returns the lowest watermark of the members that are, or were, compared.
    fn compared_above(&self) -> Version {
        match self.holder.is_served {
            true => self.holder.compared_above,
            false => self.watermarks(self.present()).min().unwrap_or_default(),
        }
    }

    pub(super) fn holder_steps(&self, steps: &mut Vec<Step>) {
        let holder = &self.holder;
        if holder.must_renew {
            return;
        }
        if holder.open.is_some() {
            for device in holder.joined.minus(holder.durable).iter() {
                steps.extend([Power::Stays, Power::Fails].map(|power| Step::Store(device, power)));
            }
        } else if self.issued < self.issued_max && (holder.is_served || self.present().len() >= WRITE_QUORUM) {
            steps.push(Step::Write);
        }
        match holder.is_served {
            true => self.served_steps(steps),
            false => self.early_steps(steps),
        }
        steps.extend(ALL.minus(holder.joined).iter().map(Step::Join));
        steps.extend(holder.joined.iter().map(Step::Leave));
    }

    fn early_steps(&self, steps: &mut Vec<Step>) {
        let is_idle = self.holder.open.is_none();
        let may_write = is_idle && self.issued < self.issued_max;
        let behind = self
            .compared()
            .map_or(Set::NONE, |compared| self.behind_watermark(compared));
        steps.extend((!behind.is_empty()).then_some(Step::Distrust(behind)));
        let (compared, base, is_undecided) = match self.compare() {
            Comparison::Incomplete => return,
            Comparison::Waits(_) | Comparison::WriteBack(_) if !behind.is_empty() => return,
            Comparison::Waits(cause) => return steps.push(self.end_of(cause)),
            Comparison::WriteBack(_) => {
                return steps.extend((is_idle && self.issued <= self.issued_max).then_some(Step::WriteBack));
            }
            Comparison::Base {
                compared,
                base,
                is_undecided,
            } => (compared, base, is_undecided),
        };
        if !behind.is_empty() && !self.may_read_before_proof() {
            return;
        }
        steps.extend(is_undecided.then(|| self.end_of(Cause::UndecidedWrites)));
        let has_quorum = self.present().len() >= WRITE_QUORUM;
        let is_readable = !base.is_damaged && (!is_undecided || !self.obeys(Rule::UndecidedRead));
        if has_quorum && is_readable && is_idle && (may_write || self.is_agreed(compared, base)) {
            steps.push(Step::ReadEarly);
        }
        if !behind.is_empty() {
            return;
        }
        let lacking = compared.filter(|device| !self.disk(device).block.looks_like(base));
        if !lacking.is_empty() {
            push_copies(steps, lacking);
        } else if !self.is_member_missing() {
            steps.extend(is_idle.then_some(Step::Serve));
        } else if !has_quorum {
            self.joiner_steps(base, is_undecided, steps);
        } else if !is_undecided || !self.obeys(Rule::UndecidedEjection) {
            steps.extend(self.in_sync.minus(self.present()).iter().map(Step::Eject));
        }
    }

    fn served_steps(&self, steps: &mut Vec<Step>) {
        let holder = &self.holder;
        let Some(base) = self.base() else {
            return steps.extend((holder.open.is_none() && self.obeys(Rule::ServedWaits)).then_some(Step::Compare));
        };
        let complete = holder.complete.and(holder.joined);
        let good = complete.filter(|device| base.is_damaged || !self.disk(device).block.is_damaged);
        push_copies(steps, self.present().minus(good));
        self.joiner_steps(base, false, steps);
        if good.len() >= WRITE_QUORUM {
            steps.extend(self.in_sync.minus(holder.joined).iter().map(Step::Eject));
        }
        let settled = if self.obeys(Rule::SettleComplete) {
            good
        } else {
            self.present()
        };
        let has_doubts = |device| self.disk(device).doubt > 0 || self.is_distrusted(device);
        steps.extend(settled.filter(has_doubts).iter().map(Step::Settle));
        if holder.open.is_some() {
            return;
        }
        let behind = good.filter(|device| self.disk(device).watermark < self.issued);
        if holder.complete == self.in_sync && !behind.is_empty() && (good == self.in_sync || self.splits_watermarks) {
            steps.push(Step::Watermark(behind));
        }
        if !base.is_damaged {
            return steps.extend(good.iter().map(Step::Read));
        }
        // The block is lost. A joining member may supply the same version (rule FD18).
        let awaited = ALL.minus(holder.joined).filter(|device| self.disk(device).has_replica);
        if awaited.is_empty() && self.blocks(holder.joined).all(|block| block.version <= base.version) {
            let is_match = |block: Block| block.version == base.version || !self.obeys(Rule::FallbackVersion);
            let has_copy = |device| !self.disk(device).block.is_damaged && is_match(self.disk(device).block);
            steps.extend(
                holder
                    .joined
                    .minus(self.in_sync)
                    .filter(has_copy)
                    .iter()
                    .map(Step::Read),
            );
        }
        // Otherwise a read waits or fails (rule FD7), unless a joining member has a better copy and will be admitted.
        if !self.blocks(holder.joined).any(|block| block.supersedes(base)) {
            let waits = !awaited.is_empty() && !self.has_ended(Cause::DamagedBlocks) && self.obeys(Rule::AwaitCopy);
            steps.push(if waits {
                self.end_of(Cause::DamagedBlocks)
            } else {
                Step::FailRead
            });
        }
    }

    /// Adds the next step for the joining member, if there is one (rules 21, 22, 38, 72 and FD9).
    fn joiner_steps(&self, base: Block, is_undecided: bool, steps: &mut Vec<Step>) {
        let Some(device) = self.holder.joined.minus(self.in_sync).iter().next() else {
            return;
        };
        let (own, watermark) = (self.disk(device).block, self.disk(device).watermark);
        let above = match self.is_distrusted(device) || self.rewritten.has(device) {
            true => 0,
            false => watermark.min(self.compared_above()),
        };
        let is_listed = own.version.max(base.version) > above || own.is_damaged || base.is_damaged;
        let is_higher = own.version > base.version && !self.holder.has_issued(own.version);
        let proves_loss = is_listed && is_higher && own.version <= watermark && !self.rewritten.has(device);
        if proves_loss && self.obeys(Rule::KeepNewer) && !self.has_ended(Cause::NewerReplica) {
            return steps.extend([Step::KeepNewer(device), self.end_of(Cause::NewerReplica)]);
        }
        if is_higher && is_undecided {
            return;
        }
        // If the group has lost the block, keep the joining member's higher version for now. It may be the last good
        // copy, or a write that was discarded long ago.
        let is_kept = is_higher && base.is_damaged;
        let may_wait = self.is_member_missing() && !self.has_ended(Cause::UndecidedWrites);
        if is_kept && may_wait && self.obeys(Rule::HigherStandIn) {
            return steps.push(self.end_of(Cause::UndecidedWrites));
        }
        let is_undone = is_higher && !is_kept;
        match is_listed && (base.supersedes(own) || is_undone) {
            true => push_copies(steps, Set::one(device)),
            false => steps.push(Step::Admit(device)),
        }
    }

    /// Returns the step by which meta ends a wait (rule FD8).
    fn end_of(&self, cause: Cause) -> Step {
        match cause {
            Cause::DamagedBlocks | Cause::UndecidedWrites if self.obeys(Rule::TimeoutEnds) => Step::TimeOut(cause),
            Cause::LostCommits if !self.obeys(Rule::OperatorEnds) => Step::TimeOut(cause),
            _ => Step::AcceptLoss(cause),
        }
    }

    pub(super) fn time_out(&mut self, cause: Cause) {
        self.end_wait(cause);
        if self.obeys(Rule::RecordEnd) {
            self.watch.timed_out(cause);
        }
    }

    pub(super) fn accept_loss(&mut self, cause: Cause) -> Result<(), Harm> {
        self.end_wait(cause);
        self.watch.accepted_loss()
    }

    fn end_wait(&mut self, cause: Cause) {
        self.holder.ended |= 1 << cause as u8;
        let has_written = self.holder.has_issued(self.issued);
        self.holder.has_dropped_writes |= has_written && cause != Cause::DamagedBlocks && self.obeys(Rule::Renew);
        if self.obeys(Rule::Rewritten) {
            (self.rewritten, self.given_up) = (ALL, self.holder.inherited);
        }
    }

    pub(super) fn attach(&mut self) {
        self.drop_vm();
        self.holder = Holder::after(self.issued);
        self.watch.holder_died();
    }

    pub(super) fn join(&mut self, device: u8) {
        if self.has_forgotten_writes(device) {
            self.holder.must_renew = true;
            return;
        }
        if self.vm.ahead.has(device) {
            self.vm.ahead = Set::NONE;
        }
        let is_recreated = !self.disk(device).has_replica && self.in_sync.has(device);
        let mut marks = is_recreated && self.disk(device).has_lost_commits && self.obeys(Rule::MarkCreated);
        if device == A {
            marks |= self.faulty.is_below_meta && !self.vm.is_reverted && self.obeys(Rule::CheckAtJoin);
            marks |= self.obeys(Rule::HolderMarks) && std::mem::take(&mut self.holder.sees_loss);
            self.watch.faulty_device_joined();
        }
        let disk = self.disk_mut(device);
        disk.has_replica = true;
        disk.is_marked |= marks;
        let has_doubt = disk.doubt > 0;
        self.note_response(device);
        if self.is_distrusted(device) || (has_doubt && self.obeys(Rule::DirtyDoubt)) {
            self.holder.complete = self.holder.complete.without(device);
        }
        if self.is_distrusted(device) || (has_doubt && self.obeys(Rule::OpenDoubt)) {
            self.holder.durable = self.holder.durable.without(device);
        }
        self.holder.joined = self.holder.joined.with(device);
        self.holder.ended = 0;
    }

    pub(super) fn leave(&mut self, device: u8) {
        self.holder.joined = self.holder.joined.without(device);
        self.holder.ended = 0;
        if !self.in_sync.has(device) {
            self.holder.durable = self.holder.durable.without(device);
        }
    }

    pub(super) fn write(&mut self) {
        let content = self.issued + 1 + self.vm.forgotten_writes;
        self.issue(Purpose::Guest, content);
        self.watch.started_write(content);
    }

    pub(super) fn write_back(&mut self) {
        let Comparison::WriteBack(content) = self.compare() else {
            unreachable!("a write-back follows such a comparison");
        };
        self.issue(Purpose::Repair, content);
    }

    fn issue(&mut self, purpose: Purpose, content: Content) {
        self.issued += 1;
        (self.holder.open, self.holder.content) = (Some(purpose), content);
    }

    /// Returns true if an early read needs no write-back (rule 70).
    fn is_agreed(&self, compared: Set, base: Block) -> bool {
        let are_equal = compared == self.in_sync && self.blocks(compared).all(|block| block.looks_like(base));
        are_equal || (self.holder.has_issued(base.version) && !self.holder.has_dropped_writes)
    }

    pub(super) fn read_early(&mut self) -> Result<(), Harm> {
        let Comparison::Base { compared, base, .. } = self.compare() else {
            unreachable!("an early read has a base");
        };
        if self.is_agreed(compared, base) {
            return self.watch.returned(base.content);
        }
        self.issue(Purpose::EarlyRead, base.content);
        Ok(())
    }

    pub(super) fn store_open_write(&mut self, device: u8, power: Power) {
        if self.store(device, Block::intact(self.issued, self.holder.content), false, power) {
            self.holder.durable = self.holder.durable.with(device);
            self.note_complete(device);
        }
    }

    /// Acknowledges the open write if it has a quorum (rule 12).
    pub(super) fn acknowledge(&mut self) -> Result<(), Harm> {
        if self.holder.durable.and(self.in_sync).len() < WRITE_QUORUM {
            return Ok(());
        }
        self.holder.complete = self.holder.complete.and(std::mem::take(&mut self.holder.durable));
        let content = std::mem::take(&mut self.holder.content);
        match self.holder.open.take() {
            // The guest has seen this write complete before, and its later writes may still take effect.
            Some(_) if self.repeats_earlier_write() => {}
            Some(Purpose::Guest) => self.watch.acknowledged(content),
            Some(Purpose::EarlyRead) => self.watch.returned(content)?,
            Some(Purpose::Repair) | None => {}
        }
        Ok(())
    }

    pub(super) fn copy(&mut self, device: u8, power: Power) {
        let base = self.base().expect("a copy has a source");
        let is_resync = !self.in_sync.has(device) || self.is_distrusted(device);
        if self.store(device, base, is_resync, power) {
            self.note_complete(device);
        }
    }

    fn note_complete(&mut self, device: u8) {
        if self.holder.is_served && self.in_sync.has(device) {
            self.holder.complete = self.holder.complete.with(device);
        }
    }

    pub(super) fn serve(&mut self) {
        let Comparison::Base { compared, .. } = self.compare() else {
            unreachable!("a served group has a base");
        };
        if self.in_sync != ALL {
            self.holder.compared_above = self.compared_above();
        }
        (self.holder.is_served, self.holder.complete, self.holder.ended) = (true, compared, 0);
        self.holder.must_renew = self.holder.has_dropped_writes;
    }

    pub(super) fn compare_again(&mut self) {
        let holder = &mut self.holder;
        (holder.is_served, holder.complete, holder.compared_above) = (false, Set::NONE, 0);
    }

    pub(super) fn eject(&mut self, device: u8) {
        self.in_sync = self.in_sync.without(device);
        self.holder.must_renew = self.holder.has_dropped_writes;
        self.holder.complete = self.holder.complete.without(device);
        self.holder.durable = self.holder.durable.without(device);
    }

    pub(super) fn admit(&mut self, device: u8) -> Result<(), Harm> {
        let (base, own) = (self.base().expect("the member was compared"), self.disk(device).block);
        let is_other = own.version != base.version && !self.holder.has_issued(own.version);
        if device == A && self.obeys(Rule::AdmitConfirmed) {
            self.confirm_last_batch();
        }
        self.in_sync = self.in_sync.with(device);
        self.note_complete(device);
        if is_other && base.is_damaged {
            // The member has a higher version of a lost block, so all are compared again (rule 38).
            self.compare_again();
        } else if is_other {
            self.watch.admitted_unequal()?;
        }
        Ok(())
    }

    pub(super) fn keep_newer(&mut self, device: u8) {
        let marks = self.obeys(Rule::MarkNewer);
        self.disk_mut(device).is_marked |= marks;
        self.watch.is_loss_reported = true;
    }

    pub(super) fn settle(&mut self, device: u8) {
        let disk = self.disk_mut(device);
        (disk.doubt, disk.is_marked) = (0, false);
        self.holder.sees_loss &= device != A;
        if device == A {
            self.confirm_last_batch();
        }
    }
}

fn push_copies(steps: &mut Vec<Step>, targets: Set) {
    for device in targets.iter() {
        steps.extend([Power::Stays, Power::Fails].map(|power| Step::Copy(device, power)));
    }
}
