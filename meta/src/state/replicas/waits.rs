//! The ends of groups' waits for devices that may have the only good copy of some data (rule FD8 in `proto/RULES.md`).
//!
//! A holder gives up on such a device only after the end is committed here, because otherwise:
//!
//! 1. The leader tells the holder to continue, and crashes before it has logged the event.
//! 2. The guest reads older data, and nothing records which blocks were given up.
//! 3. The device returns, and is compared only above its watermark, so it keeps a write that the others lack.

use cairn_api::Code;
use cairn_proto::doubt::Doubt;
use cairn_proto::ids::{DeviceId, Generation, GroupId, GroupIndex, VolumeId};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::replication::{GroupWait, WaitCause};
use cairn_proto::units::BlockRange;

use crate::limits::{DEFERRED_ACCEPTANCE_MS, NAMED_RANGES_MAX};
use crate::state::codec::parts::tables;
use crate::state::codec::{numbered, record};
use crate::state::collections::map::Map;
use crate::state::command::VolumeRef;
use crate::state::events::{Event, EventDetails};
use crate::state::{Outcome, Refusal, State};

tables! {
    /// The replicated records about groups that have waited for devices.
    pub(crate) struct WaitState {
        /// The last ended wait of each group.
        ended: Map<GroupId, EndedWait>,
    }
}

impl WaitState {
    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let WaitState {
            // Lost on purpose: a holder that still waits reports that, and its wait is decided again.
            ended,
        } = self;
        ended.clear();
    }

    /// Removes the records of a deleted volume.
    pub(in crate::state) fn forget_volume(&mut self, volume: VolumeId) {
        for id in Vec::from_iter(self.ended.range(groups_of(volume)).map(|(id, _)| *id)) {
            self.ended.remove(&id);
        }
    }
}

/// Returns the range of all possible group ids of `volume`.
pub(crate) fn groups_of(volume: VolumeId) -> std::ops::RangeInclusive<GroupId> {
    let id = |index| GroupId {
        volume,
        index: GroupIndex(index),
    };
    id(0)..=id(u8::MAX)
}

numbered! {
    /// The reason why a group waits for a device. The stored form of [`WaitCause`].
    pub enum WaitKind {
        DamagedBlocks = 1,
        UndecidedWrites = 2,
        LostCommits = 3,
        NewerReplica = 4,
    }
}

impl From<WaitCause> for WaitKind {
    fn from(cause: WaitCause) -> WaitKind {
        match cause {
            WaitCause::DamagedBlocks => WaitKind::DamagedBlocks,
            WaitCause::UndecidedWrites => WaitKind::UndecidedWrites,
            WaitCause::LostCommits => WaitKind::LostCommits,
            WaitCause::NewerReplica => WaitKind::NewerReplica,
        }
    }
}

record! {
    /// The cause of a group's wait, and the devices that it awaits. A later holder that finds the same situation
    /// reports the same.
    pub struct WaitSubject {
        pub kind: WaitKind,
        /// The devices that may have the data, sorted.
        pub awaited: Vec<DeviceId>,
        /// The in-sync members that have lost commits, sorted.
        pub lost_commits: Vec<DeviceId>,
    }
}

impl From<&GroupWait> for WaitSubject {
    fn from(wait: &GroupWait) -> WaitSubject {
        WaitSubject {
            kind: wait.cause.into(),
            awaited: wait.awaited.clone(),
            lost_commits: wait.lost_commits.clone(),
        }
    }
}

record! {
    /// The record of a wait that is over.
    pub struct EndedWait {
        /// The attachment that has reported the wait.
        pub generation: Generation,
        /// The number of the wait within that attachment.
        pub number: u32,
        /// Set if an operator has accepted the loss while no holder was reporting the wait: what was accepted, and the
        /// Unix time in milliseconds until which that applies to the next holder.
        pub deferred: Option<(WaitSubject, u64)>,
    }
}

numbered! {
    /// The reason why a wait ends without the data of the awaited devices.
    pub enum WaitEnding {
        /// The devices are lost, or the wait has lasted for `rebuild-after`.
        TimedOut = 1,
        /// An operator has accepted the loss.
        Accepted = 2,
        /// An operator has accepted the loss while no holder was reporting the wait.
        Deferred = 3,
        /// The next holder has reported a wait whose loss an operator had already accepted.
        Resumed = 4,
    }
}

record! {
    /// A wait to end, as its holder has last reported it.
    pub struct WaitEnd {
        pub group: GroupId,
        /// The attachment that has reported the wait.
        pub generation: Generation,
        /// The number of the wait within that attachment.
        pub number: u32,
        pub subject: WaitSubject,
        /// The oldest affected writes. Empty if the affected blocks are unknown.
        pub writes: Vec<Doubt>,
        /// Number of blocks in all affected writes, including those that are not listed.
        pub blocks: u64,
        pub ending: WaitEnding,
    }
}

record! {
    /// Command with which the leader ends waits, and protects the replicas that other waits are about.
    pub struct EndWaits {
        pub waits: Vec<WaitEnd>,
        /// The replicas that have proved a loss, and must be kept until an operator accepts it (rule FD9).
        pub newer_replicas: Vec<(GroupId, DeviceId)>,
    }
}

record! {
    /// Command with which an operator gives up the data that an online volume waits for.
    pub struct AcceptLoss {
        pub volume: VolumeId,
        /// The waits that the operator was shown. The leader fills in their details.
        pub waits: Vec<WaitEnd>,
        /// The ids of the records of late writes that the operator was shown (rule FD11).
        pub late_writes: Vec<u64>,
    }
}

record! {
    /// A summary of some blocks of a volume, for events and messages. The default value stands for unknown blocks.
    #[derive(Default)]
    pub struct AffectedRanges {
        /// The first few ranges, as (offset, length) in bytes.
        pub named: Vec<(u64, u64)>,
        /// The size of all ranges in bytes, including those that are not named.
        pub bytes: u64,
    }
}

impl AffectedRanges {
    /// Summarizes `blocks` blocks, of which `ranges` are known.
    pub(crate) fn new(ranges: impl IntoIterator<Item = BlockRange>, blocks: u64) -> AffectedRanges {
        let mut named = byte_ranges(ranges);
        let known: u64 = named.iter().map(|(_, length)| length).sum();
        named.truncate(NAMED_RANGES_MAX);
        let bytes = blocks.saturating_mul(BLOCK_BYTES as u64).max(known);
        AffectedRanges { named, bytes }
    }
}

/// Converts `ranges` to (offset, length) in bytes, sorted, and merges those that touch.
pub(crate) fn byte_ranges(ranges: impl IntoIterator<Item = BlockRange>) -> Vec<(u64, u64)> {
    let in_bytes = |range: BlockRange| (range.volume_block(0) * BLOCK_BYTES as u64, range.bytes() as u64);
    let mut sorted = Vec::from_iter(ranges.into_iter().map(in_bytes));
    sorted.sort_unstable();
    let mut merged: Vec<(u64, u64)> = Vec::new();
    for (offset, length) in sorted {
        match merged.last_mut() {
            Some((first, total)) if offset <= *first + *total => *total = (*total).max(offset + length - *first),
            _ => merged.push((offset, length)),
        }
    }
    merged
}

impl State {
    /// Whether wait `number` of the attachment `generation` in group `id` is over.
    pub(crate) fn has_wait_ended(&self, id: GroupId, generation: Generation, number: u32) -> bool {
        let ended = self.waits.ended.get(&id);
        ended.is_some_and(|it| (it.generation, it.number) == (generation, number))
    }

    /// Whether an operator has accepted the loss of `subject` in group `id`, and no holder has been told so yet.
    pub(crate) fn has_deferred_acceptance(&self, id: GroupId, subject: &WaitSubject, unix_ms: u64) -> bool {
        let deferred = self.waits.ended.get(&id).and_then(|it| it.deferred.as_ref());
        deferred.is_some_and(|(accepted, until_ms)| accepted == subject && unix_ms < *until_ms)
    }

    /// Returns the quoted command with which an operator accepts a loss in volume `id`, which must exist.
    pub(crate) fn accept_loss_command(&self, id: VolumeId) -> String {
        let volume = &self.volumes[&id];
        // A volume in the trash is not found by its name, which another volume may have by now.
        match volume.trash.is_some() {
            true => format!("`cairn volume adopt id:{} --accept-loss`", id.0),
            false => format!("`cairn volume adopt {} --accept-loss`", volume.name),
        }
    }

    pub(in crate::state) fn end_waits(&mut self, time_ms: u64, command: &EndWaits) -> Result<Outcome, Refusal> {
        for (id, device) in &command.newer_replicas {
            self.keep_replica(*id, *device);
        }
        for end in &command.waits {
            if self.is_wait_open(end) {
                self.end_wait(time_ms, end);
            }
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn accept_loss(&mut self, time_ms: u64, command: &AcceptLoss) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find(&VolumeRef::Id(command.volume))?;
        let is_pending = |end: &&WaitEnd| !self.has_wait_ended(end.group, end.generation, end.number);
        let pending = Vec::from_iter(command.waits.iter().filter(is_pending));
        if !pending
            .iter()
            .all(|end| end.group.volume == id && self.is_wait_open(end))
        {
            return Err(changed_waits(&volume.name));
        }
        pending.into_iter().for_each(|end| self.end_wait(time_ms, end));
        self.discard_late_writes(time_ms, id, &command.late_writes);
        Ok(self.outcome_of(id))
    }

    /// Whether `end` can still take effect: it is no repetition, and no later holder has taken the place of its own.
    fn is_wait_open(&self, end: &WaitEnd) -> bool {
        let is_current = self.generation_of(end.group.volume) == Some(end.generation);
        self.groups.contains_key(&end.group)
            && (is_current || end.ending == WaitEnding::Deferred)
            && !self.has_wait_ended(end.group, end.generation, end.number)
    }

    fn end_wait(&mut self, time_ms: u64, end: &WaitEnd) {
        let until_ms = time_ms.saturating_add(DEFERRED_ACCEPTANCE_MS);
        let ended = EndedWait {
            generation: end.generation,
            number: end.number,
            deferred: (end.ending == WaitEnding::Deferred).then(|| (end.subject.clone(), until_ms)),
        };
        self.waits.ended.insert(end.group, ended);
        if (end.subject.kind, end.ending) == (WaitKind::UndecidedWrites, WaitEnding::TimedOut) {
            self.require_write_checks(end);
        }
        if end.subject.kind == WaitKind::NewerReplica {
            for device in &end.subject.awaited {
                self.release_kept_replica(end.group, *device);
            }
        }
        self.invalidate_copies(end);
        let volume = self.volumes.get_mut(&end.group.volume).expect("the group exists");
        // An awaited device may have writes below its watermark that the others will never get (rule 72).
        volume.note_rewritten();
        volume.revise();
        let name = volume.name.clone();
        for awaited in &end.subject.awaited {
            let (group, device, kind) = (end.group.index, self.device_name(awaited), end.subject.kind);
            let ranges = AffectedRanges::new(end.writes.iter().map(|write| write.range), end.blocks);
            let details = match end.ending {
                WaitEnding::TimedOut => EventDetails::WaitTimedOut {
                    group,
                    device,
                    kind,
                    ranges,
                },
                WaitEnding::Accepted | WaitEnding::Deferred => EventDetails::LossAccepted { group, device, ranges },
                WaitEnding::Resumed => continue,
            };
            let mut event = Event::new(time_ms, details).of_volume(end.group.volume, &name);
            event.group = Some(group);
            self.log_device_event(event, *awaited);
        }
    }

    /// Keeps backups and mirrors from relying on the writes that `end` gives up.
    fn invalidate_copies(&mut self, end: &WaitEnd) {
        let id = end.group.volume;
        let versions = end.writes.iter().map(|write| write.version);
        let oldest = versions.filter(|version| version.to_bits() != 0).min();
        let may_be_in_snapshot = self.volumes[&id]
            .history
            .snapshots
            .values()
            .any(|it| it.confirmed && oldest.is_none_or(|oldest| oldest <= it.cut));
        match end.subject.kind {
            // Reads of these blocks fail, so no copy gets other contents.
            WaitKind::DamagedBlocks => {}
            // Only confirmed snapshots are copied, so a power failure does not cost a comparison of the whole volume.
            WaitKind::UndecidedWrites if !may_be_in_snapshot => self.abandon_incoming_point(id),
            WaitKind::UndecidedWrites | WaitKind::LostCommits | WaitKind::NewerReplica => self.note_reverted(id),
        }
    }
}

/// Returns the refusal of a request to end waits that are no longer as the operator has seen them.
pub(crate) fn changed_waits(volume: &str) -> Refusal {
    let text = format!("the waits of volume `{volume}` have changed, so no loss was accepted: run the command again");
    Refusal::new(Code::StaleGeneration, text)
}
