//! One group of a volume: its members, what each lacks, and the I/O of its blocks. A group changes only its own state,
//! and borrows what all groups share as [`Context`].
//!
//! The attachment calls the `pub(crate)` methods of [`Group`]. `requests` hands each answer to the file that asked.
//! Afterwards `catch_up` in `copy` continues comparisons and copies.
//!
//! What is decided where:
//! - `seal`: when members are compared, and when the group is served; `compare`: what they get to be equal
//! - `early`: how guests are served meanwhile
//! - `write`: when a write is acknowledged (`acknowledge`); `undo`: when it fails
//! - `read`: which member is read, and when no replica can be read (`read_out_of_members`); `vouch`: whether the result
//!   may be returned; `blank`: whether zeroes must be written
//! - `inform`: whose answers count
//! - `copy`: what is copied to a member, and from where
//! - `views`: what snapshots change; `flatten`: what a clone copies from its origin
//! - `health`, `stand_in`: which members are wanted; `change`: when meta is asked for them

mod blank;
mod change;
mod compare;
mod content;
mod copy;
mod dirty;
mod early;
mod flatten;
mod health;
mod inform;
mod listing;
mod lost;
mod mask;
mod phase;
mod read;
mod repairs;
mod replica;
mod requests;
mod seal;
mod stand_in;
mod status;
mod undo;
mod views;
mod vouch;
mod write;

use std::ops::Range;

use self::change::Change;
pub(crate) use self::change::Step;
use self::dirty::DirtyMap;
use self::flatten::Flatten;
use self::lost::Lost;
pub(crate) use self::mask::{Mask, Slot};
use self::phase::{Io, Opening, Phase};
pub(crate) use self::read::ReadFailure;
use self::replica::{Replica, Role};
pub(crate) use self::requests::Ask;
use self::write::{Waiter, WriteState};
use super::api::{GroupPhase, OpError, OpToken, Operation, Outcome, Renewal};
use super::attachment::context::Context;
use super::config::{GroupConfig, VolumeSettings};
use crate::ids::{DeviceId, GroupIndex, Layer, Version};
use crate::table::{Key, Table};
use crate::time::Time;
use crate::units::BlockRange;

pub(crate) struct Group {
    index: GroupIndex,
    config: GroupConfig,
    phase: Phase,
    opening: Opening,
    io: Io,
    /// Members, and devices that were or may become one. A slot is given to another device only when no other is left,
    /// and only if its device is no member and the configuration does not name it.
    replicas: Table<Slot, Replica>,
    /// `I`.
    in_sync: Mask,
    /// `J`.
    joining: Mask,
    /// In-sync members whose answers we ignore until they are ejected. A joiner was resynced without them, so their
    /// newer blocks could be overwritten (rule 34).
    ignored: Mask,
    /// Members that have `config` and the current descriptor durably (rules 63 and 64).
    informed: Mask,
    /// Members that are informed when they answer their open join.
    informing: Mask,
    /// Whether a recovery has made a configuration that only another attachment can serve (rule 66).
    awaits_renewal: bool,
    change: Option<Change>,
    /// No change is wanted until then, because meta refused one.
    change_paused: Time,
    /// The write number of the next write.
    next_seq: u64,
    /// Unused write numbers below the last cut. They put back what refused writes of the closed view had replaced.
    below_cut: Range<u64>,
    flatten: Flatten,
    /// Blocks whose newest version is damaged on every member that has it (rule 37).
    lost: Lost,
    /// Blocks that were found damaged on a member.
    damage_found: u64,
    /// Damaged blocks that were repaired.
    damage_repaired: u64,
    /// Blocks that early reads have written back (rule 70).
    written_back: u64,
    /// The stable watermark: every member of `I` has everything up to this version (rule 30).
    stable: Version,
    /// The watermark above which the members were compared at attach.
    compared_above: Version,
    next_job: u64,
    /// The phase and the missing members that the log knows.
    told: Option<(GroupPhase, Mask)>,
}

impl Group {
    /// A group as an attachment finds it.
    pub(crate) fn new(cx: &mut Context, index: GroupIndex, config: GroupConfig) -> Group {
        let sets = [
            (config.in_sync.clone(), Role::InSync),
            (config.joining.clone(), Role::Joining),
            (config.stale.clone(), Role::Out),
        ];
        let mut group = Group {
            index,
            replicas: Table::default(),
            config: config.clone(),
            in_sync: Mask::NONE,
            joining: Mask::NONE,
            ignored: Mask::NONE,
            informed: Mask::NONE,
            informing: Mask::NONE,
            awaits_renewal: false,
            change: None,
            change_paused: Time::ZERO,
            phase: Phase::Sealing,
            opening: Opening::default(),
            io: Io::default(),
            next_seq: 1,
            below_cut: 0..0,
            flatten: Flatten::default(),
            lost: Lost::new(),
            damage_found: 0,
            damage_repaired: 0,
            written_back: 0,
            stable: Version::ZERO,
            compared_above: Version::ZERO,
            next_job: 0,
            told: None,
        };
        for (devices, role) in sets {
            for device in devices {
                let known = group.replicas.len();
                group.place_device(cx, device, &config);
                if group.replicas.len() == known {
                    continue;
                }
                let slot = Slot::at(known);
                group.replicas[slot].reset(role, &cx.limits);
                match role {
                    Role::InSync => group.in_sync.insert(slot),
                    Role::Joining => group.set_members(cx, group.in_sync, group.joining.or(Mask::one(slot))),
                    Role::Out => {}
                }
            }
        }
        group
    }

    /// Whether the configuration names a device.
    pub(crate) fn names(&self, device: DeviceId) -> bool {
        self.config.names(device)
    }

    /// Whether, and why, another attachment should follow this one.
    pub(crate) fn renewal(&self, cx: &Context) -> Option<Renewal> {
        if self.awaits_renewal {
            return Some(Renewal::Required);
        }
        if !self.returned(cx).is_empty() {
            return Some(Renewal::MembersReturned);
        }
        (self.next_seq > cx.limits.renew_after).then_some(Renewal::NumbersEnd)
    }

    /// Whether some operation has not ended.
    pub(crate) fn is_busy(&self) -> bool {
        let io = &self.io;
        io.queued.len() + io.early.len() + io.reads.len() + io.open_writes.len() > 0
    }

    /// Whether members are filled while guests are served.
    pub(crate) fn is_copying(&self) -> bool {
        self.phase.is_serving()
            && (self.flatten.is_copying() || self.replicas.values().any(|replica| !replica.jobs.is_empty()))
    }

    /// Takes an operation. It waits until the group is served, or serves early.
    pub(crate) fn submit(&mut self, cx: &mut Context, op: OpToken, operation: Operation) {
        let is_served = self.phase.is_serving() && !self.io.draining && !self.io.early.overlaps(operation.range());
        // A lost block may be found again in another version.
        if matches!(operation, Operation::ReadAhead { range } if !is_served || self.lost.touches(range)) {
            return cx.done(op, Ok(Outcome::Skipped));
        }
        if is_served {
            return self.start(cx, op, operation);
        }
        assert!(
            self.io.queued.len() < cx.limits.queued_max,
            "more operations are queued than are ever admitted"
        );
        self.io.queued.push_back((op, operation));
        self.touch(cx);
    }

    fn start(&mut self, cx: &mut Context, op: OpToken, operation: Operation) {
        if operation.is_read() {
            self.start_read(cx, op, &operation);
        } else {
            self.start_operation_write(cx, op, operation);
        }
    }

    /// Copies and early I/O may continue after this event.
    fn touch(&self, cx: &mut Context) {
        cx.touched.insert(self.index);
    }

    /// The attachment is over, and with it every operation.
    pub(crate) fn end(&mut self, cx: &mut Context, error: OpError) {
        (self.phase, self.change) = (Phase::Fenced, None);
        self.flatten = Flatten::default();
        for replica in self.replicas.values_mut() {
            replica.jobs.clear();
            replica.compare = None;
            (replica.lag_ops, replica.lag_bytes, replica.unanswered) = (0, 0, 0);
            replica.behind = false;
        }
        let io = std::mem::take(&mut self.io);
        let reads = io.reads.into_values().map(|read| read.op);
        let writes = io.writes.into_values().filter(|write| !write.acknowledged);
        let writes = writes.filter_map(|write| match write.waiter {
            Waiter::Op(op) => Some(op),
            Waiter::Undo(_) | Waiter::Read(_) => None,
        });
        let queued = io.queued.into_iter().map(|(op, _)| op);
        for op in reads.chain(writes).chain(queued).chain(io.early.into_ops()) {
            cx.done(op, Err(error));
        }
    }

    /// Members that have answered our Join on the current connection.
    fn joined(&self) -> Mask {
        self.slots(|replica| replica.joined)
    }

    /// Members of `I` to compare at attach: those that have joined and are neither skipped nor ignored.
    fn present(&self) -> Mask {
        self.in_sync
            .minus(self.ignored)
            .and(self.slots(|replica| replica.joined && replica.skipped.is_none()))
    }

    /// Whether nothing can raise the base any more (rule 21).
    fn is_base_final(&self) -> bool {
        self.phase.is_serving() || !self.ignored.is_empty()
    }

    /// `I ∪ J`: these members get every write.
    fn writers(&self) -> Mask {
        self.in_sync.or(self.joining)
    }

    /// Members that may be read: `I`, or `I ∩ I′` while a change is under way (rule 16).
    fn readable(&self) -> Mask {
        self.change
            .map_or(self.in_sync, |change| self.in_sync.and(change.in_sync))
    }

    /// Members that can vouch for reads: `I`, or `I ∪ I′` while a change is under way (rule 17).
    fn vouchers(&self) -> Mask {
        self.change
            .map_or(self.in_sync, |change| self.in_sync.or(change.in_sync))
    }

    /// Whether these members are a quorum of `I`, and of `I′` while a change is under way.
    fn is_quorum(&self, mask: Mask, quorum: impl Fn(usize) -> usize) -> bool {
        let of = |set: Mask| mask.and(set).len() >= quorum(set.len());
        of(self.in_sync) && self.change.is_none_or(|change| of(change.in_sync))
    }

    /// Whether a write that is durable on these members may be acknowledged (rule 12).
    fn is_write_quorum(&self, settings: &VolumeSettings, mask: Mask) -> bool {
        self.is_quorum(mask, |members| settings.quorums.write(members))
    }

    /// Whether a read for which these members vouch may be returned (rules 17 and 64).
    fn is_confirm_quorum(&self, settings: &VolumeSettings, mask: Mask) -> bool {
        self.is_quorum(mask.and(self.informed), |members| settings.quorums.confirm(members))
    }

    fn slots(&self, mut pick: impl FnMut(&Replica) -> bool) -> Mask {
        let picked = self.replicas.iter().filter(|(_, replica)| pick(replica));
        picked.map(|(slot, _)| slot).collect()
    }

    /// Whether this block of a range is known to be lost.
    fn is_lost(&self, layer: Layer, range: BlockRange, block: u32) -> bool {
        let block = BlockRange::new(range.chunk(), range.start() + block, 1).expect("within the range");
        self.lost.intersects(layer, block)
    }

    /// Whether lost blocks may be read, if a member can read them again. Not while a device may be admitted: it may
    /// have a later version that nobody was told of, and that would show after an older one was read.
    fn may_find_lost(&self) -> bool {
        self.joining.is_empty() && self.change.is_none() && !self.io.draining
    }

    /// Whether a write that is not acknowledged overlaps the range.
    fn is_written(&self, range: BlockRange) -> bool {
        self.io.open_writes.iter().any(|open| open.overlaps(&range))
    }

    /// A write of this range is acknowledged or given up.
    fn close_write(&mut self, range: BlockRange) {
        let slot = self.io.open_writes.iter().position(|open| *open == range);
        self.io.open_writes.swap_remove(slot.expect("a write ends once"));
    }

    /// Members that may not have every write yet that overlaps the range.
    fn awaited(&self, range: BlockRange) -> Mask {
        let writes = self.io.writes.values().filter(|write| write.range.overlaps(&range));
        writes.fold(Mask::NONE, |mask, write| mask.or(write.awaited()))
    }

    /// Members that have joined and are known to hold the newest acknowledged version of every block of the range (rule
    /// 16).
    fn holders(&self, layer: Layer, range: BlockRange) -> Mask {
        let hold = self.keepers(layer, range);
        if self.io.writes.is_empty() {
            hold
        } else {
            hold.minus(self.awaited(range))
        }
    }

    /// The same for all that the head shows of the range, also what it inherits (rule V12).
    fn head_holders(&self, cx: &Context, range: BlockRange) -> Mask {
        let hold =
            self.slots(|replica| replica.joined && replica.holds_all(range, |layer| cx.inherits(cx.head(), layer)));
        hold.and(self.sources()).minus(self.awaited(range))
    }

    /// For each block of a range, whether this member holds the newest acknowledged version that the head shows.
    fn held(&self, cx: &Context, slot: Slot, range: BlockRange) -> Vec<bool> {
        let replica = &self.replicas[slot];
        let is_able = replica.joined && !replica.stale && self.sources().contains(slot);
        let mut held = vec![is_able; range.count() as usize];
        let is_shown = |layer: &Layer| cx.inherits(cx.head(), *layer);
        for layer in replica.dirty.layers_of(range.chunk()).filter(is_shown) {
            replica.dirty.take_out(layer, range, &mut held);
        }
        let jobs = replica.jobs.values().filter(|job| is_shown(&job.layer));
        let writes = self.io.writes.values().filter(|write| write.awaited().contains(slot));
        let ranges = jobs.map(|job| job.range).chain(writes.map(|write| write.range));
        for part in ranges.filter_map(|other| other.intersection(&range)) {
            let start = (part.start() - range.start()) as usize;
            held[start..start + part.count() as usize].fill(false);
        }
        held
    }

    /// Whether all members are complete, and the log knows it.
    fn is_caught_up(&self) -> bool {
        let mut writers = self.writers().iter().map(|slot| &self.replicas[slot]);
        writers.all(|replica| replica.is_complete() && !replica.told_behind)
    }

    /// Members that have joined and will hold these blocks when open writes have ended.
    fn keepers(&self, layer: Layer, range: BlockRange) -> Mask {
        let hold = self.slots(|replica| replica.joined && replica.holds(layer, range));
        hold.and(self.sources())
    }

    /// Members whose content may be used: during a comparison only the compared ones (rule 10).
    fn sources(&self) -> Mask {
        match self.phase.comparison() {
            Some(reconcile) => reconcile.participants(),
            None => self.readable(),
        }
    }

    /// Notes that a member may have an old version of these blocks. Acknowledged writes of them are not awaited from it
    /// any more: their late answers would say nothing of the newer write.
    fn miss(&mut self, slot: Slot, layer: Layer, range: BlockRange) {
        let replica = &mut self.replicas[slot];
        replica.dirty.insert(layer, range);
        if replica.lag_ops == 0 {
            return;
        }
        // A write that is not awaited any more counts as missed too, with all its blocks.
        let mut missed = vec![range];
        while let Some(range) = missed.pop() {
            for write in self.io.writes.values_mut() {
                if write.acknowledged && write.range.overlaps(&range) && write.pending.remove(slot) {
                    replica.lag_ops -= 1;
                    replica.lag_bytes -= write.bytes;
                    replica.dirty.insert(write.layer, write.range);
                    missed.push(write.range);
                }
            }
        }
        self.io.writes.retain(|write| !write.is_over());
    }

    /// A write of these blocks is durable on a member: it does not lack them any more.
    fn has_now(&mut self, slot: Slot, layer: Layer, range: BlockRange) {
        let replica = &mut self.replicas[slot];
        if !replica.dirty.is_empty() {
            replica.dirty.remove(layer, range);
        }
        replica.damaged.take(layer, range);
        for job in replica.jobs.values_mut() {
            job.supersede(layer, range);
        }
    }

    /// The members that may be told the stable watermark (rule 30). A member that is told one must have everything up
    /// to it for good. So none is told that is incomplete, because it joins or has forgotten something.
    fn stable_members(&self) -> Mask {
        // An open join may make the copy anew.
        let known = self.in_sync.and(self.informed);
        match self.phase.is_serving() {
            true => self.slots(|replica| replica.joined && replica.is_complete()).and(known),
            false => Mask::NONE,
        }
    }

    /// The stable watermark, if this member may be told it.
    pub(crate) fn stable_for(&self, slot: Slot) -> Option<Version> {
        self.stable_members().contains(slot).then_some(self.stable)
    }

    /// Raises the stable watermark to just below the first write that some member has not answered. It does not
    /// wait for a joining member to be filled.
    fn advance_stable(&mut self, generation: crate::ids::Generation) {
        let all_in_sync = self.phase.is_serving()
            && self
                .in_sync
                .iter()
                .all(|slot| self.replicas[slot].is_complete() && !self.replicas[slot].behind);
        if !all_in_sync {
            return;
        }
        let first_open = self.io.writes.keys().next().copied().unwrap_or(self.next_seq);
        let seq = crate::ids::Seq::new(first_open - 1).expect("write numbers are bounded");
        let stable = Version::new(generation, seq);
        assert!(
            stable >= self.stable,
            "stable went back from {} to {stable}",
            self.stable
        );
        self.stable = stable;
    }
}
