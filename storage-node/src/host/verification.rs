//! Verifies single replicas for the metadata leader, before their volume gets fewer replicas (rule RC6).
//!
//! A verification scrubs the key range of one replica, with all its snapshots. The store records the damage that it
//! finds, and the volume's holder repairs it as after any scrub. Each part with damage is scrubbed again until it is
//! intact. The store's list of damage is not consulted, because it is bounded and may forget blocks.
//!
//! Nothing is stored. The leader repeats its tasks in each heartbeat response, so a restarted device starts over.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cairn_api::internal;
use cairn_proto::block::Cursor;
use cairn_proto::ids::{DeviceId, GroupId, GroupIndex, Revision, VolumeId};
use cairn_proto::time::Time;

use super::limits::{VERIFICATIONS_MAX, VERIFY_DAMAGED_SPANS_MAX, VERIFY_REPEAT_PAUSE};
use crate::store::api::{DamagedMetadata, MetadataKind, ScrubCursor, StoreReply};

/// The leader's request to verify one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VerificationTask {
    /// The group of the replica.
    pub group: GroupId,
    /// The revision of the volume that requested the verification. A task with another revision starts over.
    pub revision: Revision,
}

impl VerificationTask {
    /// Returns the tasks for `device` in the response to a heartbeat.
    pub fn of_device(response: &internal::HeartbeatResponse, device: DeviceId) -> Vec<VerificationTask> {
        let device = Some(internal::DeviceId::from(device));
        let own = response.verify.iter().filter(|task| task.device == device);
        let tasks = own.filter_map(|task| {
            Some(VerificationTask {
                group: GroupId {
                    volume: VolumeId(task.volume_id),
                    index: GroupIndex(u8::try_from(task.index).ok()?),
                },
                revision: Revision(task.revision),
            })
        });
        tasks.take(VERIFICATIONS_MAX).collect()
    }
}

/// A part of a replica that has yet to be read without damage.
#[derive(Clone, Copy, Debug)]
struct Span {
    from: ScrubCursor,
    until: ScrubCursor,
    had_damage: bool,
}

/// The verification of one replica. It is finished when no span is left.
#[derive(Debug)]
struct Verification {
    revision: Revision,
    total_blocks: u64,
    checked_blocks: u64,
    unread: VecDeque<Span>,
    /// The spans that wait for a repair. They are read again at `repeat_at`.
    damaged: Vec<Span>,
    repeat_at: Time,
    repeat_pause: Duration,
}

impl Verification {
    fn new(task: VerificationTask, total_blocks: u64) -> Verification {
        let [from, until] = [ScrubCursor::START.at, Cursor::END].map(|at| ScrubCursor { group: task.group, at });
        Verification {
            revision: task.revision,
            total_blocks,
            checked_blocks: 0,
            unread: VecDeque::from([Span {
                from,
                until,
                had_damage: false,
            }]),
            damaged: Vec::new(),
            repeat_at: Time::ZERO,
            repeat_pause: VERIFY_REPEAT_PAUSE.0,
        }
    }

    fn can_continue(&self) -> bool {
        !self.unread.is_empty() && self.damaged.len() < VERIFY_DAMAGED_SPANS_MAX
    }

    /// Returns the earliest time of the next step, or `None` if the verification is finished.
    fn due_at(&self) -> Option<Time> {
        match self.can_continue() {
            true => Some(Time::ZERO),
            false => (!self.damaged.is_empty()).then_some(self.repeat_at),
        }
    }

    /// Returns the position of the next step, which must be due.
    fn begin_step(&mut self) -> ScrubCursor {
        if !self.can_continue() {
            self.damaged.drain(..).rev().for_each(|it| self.unread.push_front(it));
            self.repeat_pause = (self.repeat_pause * 2).min(VERIFY_REPEAT_PAUSE.1);
        }
        self.unread[0].from
    }

    /// Records a step that has read `checked` blocks up to `next`, or up to the end of the device.
    fn finish_step(&mut self, now: Time, checked: u32, next: Option<ScrubCursor>, has_damage: bool) {
        let span = self.unread.pop_front().expect("the step has read this span");
        let reached = next.map_or(span.until, |next| next.min(span.until));
        if reached < span.until {
            self.unread.push_front(Span { from: reached, ..span });
        }
        if !span.had_damage {
            self.checked_blocks += u64::from(checked);
        } else if !has_damage {
            self.repeat_pause = VERIFY_REPEAT_PAUSE.0;
        }
        if has_damage {
            self.damaged.push(Span {
                from: span.from,
                until: reached,
                had_damage: true,
            });
            self.repeat_at = now + self.repeat_pause;
        }
    }
}

/// The scrub request that a verification has in flight.
#[derive(Clone, Copy, Debug)]
struct Step {
    from: ScrubCursor,
    /// False once the leader has withdrawn or replaced the task.
    is_wanted: bool,
}

/// The verifications that the leader has requested from one device. They run one step at a time.
#[derive(Debug, Default)]
pub(super) struct Verifications {
    all: BTreeMap<GroupId, Verification>,
    step: Option<Step>,
    /// Earliest time at which any verification has work. It is cached, because the host polls for each request.
    due_at: Option<Time>,
}

impl Verifications {
    /// Replaces the tasks. Those that were known keep their progress. `blocks_of` returns the size of a replica.
    pub(super) fn set_tasks(&mut self, tasks: &[VerificationTask], blocks_of: impl Fn(GroupId) -> u64) {
        let mut known = std::mem::take(&mut self.all);
        let mut is_step_wanted = false;
        for task in tasks {
            let kept = known.remove(&task.group).filter(|it| it.revision == task.revision);
            let is_kept = kept.is_some();
            if self.step.is_some_and(|step| step.from.group == task.group) {
                is_step_wanted = is_kept;
            }
            let verification = kept.unwrap_or_else(|| Verification::new(*task, blocks_of(task.group)));
            self.all.insert(task.group, verification);
        }
        if let Some(step) = &mut self.step {
            step.is_wanted &= is_step_wanted;
        }
        self.update_due();
    }

    fn update_due(&mut self) {
        self.due_at = self.all.values().filter_map(Verification::due_at).min();
    }

    /// Returns the time from which a verification has work, or `None` if all are finished.
    pub(super) fn due_at(&self) -> Option<Time> {
        self.due_at
    }

    /// Starts a step, which must be due, and returns the position from which the store is to scrub.
    pub(super) fn begin_step(&mut self, now: Time) -> ScrubCursor {
        let mut all = self.all.values_mut();
        let due = all.find(|it| it.due_at().is_some_and(|at| at <= now));
        let from = due.expect("a verification is due").begin_step();
        self.step = Some(Step { from, is_wanted: true });
        from
    }

    /// Handles the store's reply to the step in flight.
    pub(super) fn finish_step(&mut self, now: Time, reply: &StoreReply) {
        let step = self.step.take().expect("a step is in flight");
        let StoreReply::Scrubbed {
            checked,
            damaged,
            metadata,
            next,
        } = reply
        else {
            return self.update_due();
        };
        // The last step continues into the next replica, whose damage does not count.
        let group = step.from.group;
        let has_damage = damaged.iter().any(|it| it.group == group) || metadata.iter().any(|it| hides(it, group));
        if let Some(verification) = self.all.get_mut(&group).filter(|_| step.is_wanted) {
            verification.finish_step(now, *checked, *next, has_damage);
        }
        self.update_due();
    }

    /// Returns the progress of each verification, for the heartbeat.
    pub(super) fn progress(&self) -> Vec<internal::VerificationProgress> {
        let progress = |(group, it): (&GroupId, &Verification)| internal::VerificationProgress {
            volume_id: group.volume.0,
            index: group.index.0.into(),
            revision: it.revision.0,
            checked_blocks: it.checked_blocks.min(it.total_blocks),
            total_blocks: it.total_blocks,
            damaged: !it.damaged.is_empty() || it.unread.iter().any(|span| span.had_damage),
            intact: it.due_at().is_none(),
        };
        self.all.iter().map(progress).collect()
    }
}

/// Whether the damaged metadata that a step in `group` has found may make blocks of that group unreadable.
fn hides(found: &DamagedMetadata, group: GroupId) -> bool {
    let is_of_group = match found.kind {
        MetadataKind::IndexPage { group: of, .. } => of == group,
        // A leaf is named by its first chunk, which may belong to an earlier group.
        MetadataKind::Leaf { group: first, .. } => first <= group,
        MetadataKind::Superblock | MetadataKind::CheckpointHeader | MetadataKind::MapPage => false,
    };
    is_of_group && !found.is_repaired
}
