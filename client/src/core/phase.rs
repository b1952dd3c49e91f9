//! How far the attachment of a volume is. Each phase owns what only it needs, so that leaving the phase forgets all of
//! it.

use std::collections::VecDeque;

use cairn_proto::ids::{DeviceId, Revision};
use cairn_proto::replication::{self, Coordinator, OpToken, Operation};
use cairn_proto::time::{Time, earliest};

use super::api::{GroupPhase, GroupStatus, Holding, MemberRole, MemberStatus, MetaCall, MetaRequestId};
use super::backoff::Backoff;
use super::doubt::{Doubts, Verdict};
use super::keys::Capabilities;
use super::limits::CoreLimits;
use super::probe::Probe;
use super::recovery::Reported;

/// How far the attachment of a volume is.
pub(super) enum Phase {
    /// No operation has asked for it yet.
    Idle,
    /// All operations so far were probes.
    Probing(Box<Probing>),
    /// Meta is asked for the attachment.
    Asking(Asking),
    /// Meta has granted it.
    Attached(Box<Attachment>),
    /// The members are released, and meta is told.
    Detaching {
        /// The question that tells it.
        request: MetaRequestId,
    },
    /// A newer attachment has taken over.
    Fenced,
    /// Meta refused it, for this reason.
    Gone(String),
}

/// Operations that leave the volume to its holder.
pub(super) struct Probing {
    pub(super) probe: Probe,
    /// The probe's question to meta that has no answer yet.
    pub(super) asked: Option<MetaRequestId>,
}

/// A question for the attachment.
pub(super) struct Asking {
    pub(super) question: MetaCall,
    /// `None` in the pause before the question is asked again.
    pub(super) request: Option<MetaRequestId>,
    pub(super) retry_at: Time,
    pub(super) backoff: Backoff,
    /// Of a renewal: the attachment before. A recovery may forget the holder between the two.
    pub(super) former: Option<Box<Holding>>,
    /// Operations that wait for the attachment. The permits of the volume's layer bound their number.
    pub(super) held: VecDeque<(OpToken, Operation)>,
}

/// A granted attachment.
pub(super) struct Attachment {
    pub(super) coordinator: Coordinator,
    pub(super) capabilities: Capabilities,
    /// The devices whose connections it uses.
    pub(super) devices: Vec<DeviceId>,
    /// The coordinator's question to meta that has no answer yet.
    pub(super) asked: Option<MetaRequestId>,
    pub(super) refresh: Refresh,
    /// Answers of devices that wait until meta has said that the volume exists.
    pub(super) doubts: Doubts,
    /// Whether the coordinator has asked for another attachment to follow this one.
    pub(super) wants_renewal: bool,
    /// Whether a rollback waits until this repair worker has released the volume.
    pub(super) settles: bool,
    pub(super) reporting: Reporting,
}

/// The question where the devices are, and whether the volume exists.
#[derive(Default)]
pub(super) struct Refresh {
    /// The one that has no answer yet.
    pub(super) request: Option<MetaRequestId>,
    pub(super) is_wanted: bool,
    /// When it was asked last.
    pub(super) asked_at: Option<Time>,
    pub(super) reported: Reported,
}

/// What meta is told of the attachment.
pub(super) struct Reporting {
    /// When to decide next whether there is something to report.
    pub(super) next_at: Time,
    /// When the last report was sent.
    pub(super) last_at: Option<Time>,
    /// Of the last report.
    pub(super) mark: u64,
    /// Since when all groups have been whole.
    pub(super) whole_since: Option<Time>,
    /// Blocks that early reads had written back at the last report.
    pub(super) written_back_blocks: u64,
}

/// Whose question meta has answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Asker {
    /// The question for the attachment.
    Attach,
    /// The word that the volume was released.
    Detach,
    /// The question where the devices are.
    Refresh,
    /// A question of the coordinator.
    Coordinator,
    /// A question of the probe.
    Probe,
}

impl Phase {
    /// Whose question this request is. It counts as answered from then on.
    pub(super) fn take_request(&mut self, answered: MetaRequestId) -> Option<Asker> {
        let take =
            |request: &mut Option<MetaRequestId>, asker| request.take_if(|request| *request == answered).map(|_| asker);
        match self {
            Phase::Asking(asking) => take(&mut asking.request, Asker::Attach),
            Phase::Probing(probing) => take(&mut probing.asked, Asker::Probe),
            Phase::Attached(attachment) => take(&mut attachment.refresh.request, Asker::Refresh)
                .or_else(|| take(&mut attachment.asked, Asker::Coordinator)),
            Phase::Detaching { request } => (*request == answered).then_some(Asker::Detach),
            Phase::Idle | Phase::Fenced | Phase::Gone(_) => None,
        }
    }

    /// When something of it is due.
    pub(super) fn timeout(&self, limits: &CoreLimits) -> Option<Time> {
        match self {
            Phase::Asking(asking) if asking.request.is_none() => Some(asking.retry_at),
            Phase::Attached(attachment) => attachment.timeout(limits),
            Phase::Probing(probing) => probing.probe.poll_timeout(),
            _ => None,
        }
    }
}

impl Attachment {
    /// One whose coordinator has just been made.
    pub(super) fn new(now: Time, coordinator: Coordinator, capabilities: Capabilities) -> Attachment {
        Attachment {
            devices: coordinator.devices().collect(),
            coordinator,
            capabilities,
            asked: None,
            refresh: Refresh::default(),
            doubts: Doubts::default(),
            wants_renewal: false,
            settles: false,
            reporting: Reporting {
                next_at: now,
                last_at: None,
                mark: 0,
                whole_since: None,
                written_back_blocks: 0,
            },
        }
    }

    /// The revision of the descriptor that members get.
    pub(super) fn revision(&self) -> Revision {
        self.coordinator
            .descriptor()
            .map(|it| it.revision())
            .unwrap_or_default()
    }

    /// A device has answered the coordinator.
    pub(super) fn answered(&mut self, now: Time, device: DeviceId, answer: replication::Event) {
        if self.doubts.is_harmless(&answer) {
            return self.coordinator.handle(now, answer);
        }
        match self.doubts.weigh(device, answer) {
            Verdict::Believed(answer) => self.coordinator.handle(now, answer),
            // The answer to an earlier question proves nothing.
            Verdict::Doubted => (self.refresh.request, self.refresh.is_wanted) = (None, true),
            Verdict::Held => {}
        }
    }

    /// When meta may be asked to refresh, if that is wanted.
    pub(super) fn refresh_due(&self, limits: &CoreLimits) -> Option<Time> {
        let refresh = &self.refresh;
        let is_due = refresh.is_wanted && refresh.request.is_none();
        is_due.then(|| refresh.asked_at.map_or(Time::ZERO, |at| at + limits.refresh_interval))
    }

    fn timeout(&self, limits: &CoreLimits) -> Option<Time> {
        earliest([
            self.coordinator.poll_timeout(),
            self.refresh_due(limits),
            Some(self.reporting.next_at),
        ])
    }

    /// Whether every group has `replicas` copies, in sync and equal, and no member is being filled.
    pub(super) fn is_whole(&self, replicas: u8) -> bool {
        let mut groups = self.coordinator.status().into_iter();
        groups.all(|group| is_whole(&group, replicas.into()))
    }

    /// Whether another attachment would be served nearly at once: all groups are served, and their in-sync replicas are
    /// equal and within reach.
    pub(super) fn can_renew_at_once(&self) -> bool {
        let is_even = |group: &GroupStatus| {
            is_served(group) && !group.changing && in_sync(group).all(|member| member.joined && member.complete)
        };
        self.coordinator.status().iter().all(is_even)
    }

    /// Whether the in-sync replicas of every group are equal, so that nobody has to make them equal after the release.
    pub(super) fn has_equal_replicas(&self) -> bool {
        self.coordinator.status().iter().all(has_equal_replicas)
    }

    /// Whether the copies become [equal](Self::has_equal_copies) within moments without help: all groups are served,
    /// all in-sync members are within reach, and the missing answers are on their way. The same for the last table.
    pub(super) fn awaits_equal_replicas(&self) -> bool {
        let status = self.coordinator.status();
        let is_up = |group: &GroupStatus| is_served(group) && in_sync(group).all(|member| member.joined);
        let is_done = status.iter().all(has_equal_replicas) && self.coordinator.told().is_some();
        !is_done && status.iter().all(is_up)
    }
}

fn is_served(group: &GroupStatus) -> bool {
    group.phase == GroupPhase::Serving
}

fn in_sync(group: &GroupStatus) -> impl Iterator<Item = &MemberStatus> {
    group.members.iter().filter(|member| member.role == MemberRole::InSync)
}

/// Whether the in-sync replicas of a group are equal, and no request to them is unanswered.
///
/// A damaged block counts as lacking if another replica has it. If it is damaged on all replicas, nobody can repair it: it
/// stays so until it is written again.
fn has_equal_replicas(group: &GroupStatus) -> bool {
    let is_equal = |member: &MemberStatus| member.complete && member.joined && member.lacking_blocks == 0;
    is_served(group) && !group.changing && in_sync(group).all(|member| is_equal(member) && member.outstanding == 0)
}

/// Whether a group has all the copies that it should have, in sync and equal, and no member is being filled.
fn is_whole(group: &GroupStatus, replicas: usize) -> bool {
    let is_sound = |member: &MemberStatus| {
        let equal = member.complete && member.joined && member.damaged_blocks == 0;
        match member.role {
            MemberRole::InSync => equal,
            MemberRole::Joining => false,
            MemberRole::Stale => true,
        }
    };
    is_served(group)
        && !group.changing
        && !group.moving
        && in_sync(group).count() >= replicas
        && group.members.iter().all(is_sound)
}
