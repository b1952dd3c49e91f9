//! The client core's state for one open volume: its data path, its attachment phase, and the progress of closing it.

use cairn_proto::collections::Map;
use cairn_proto::replication::{Coordinator, SeenCommits, VolumeSettings, WrittenConfigs};
use cairn_proto::time::{Time, earliest};

use super::api::{AttachmentPhase, VolumeDescription, VolumeHandle, VolumeStatus};
use super::limits::CoreLimits;
use super::phase::{Attachment, Phase};
use super::snapshot::Resolver;
use crate::fencing::api::SessionId;
use crate::volume::VolumeLayer;
use crate::volume::api::{OpId, VolumeOp};
use crate::volume::window::RoundTrip;

/// The client core's state for one open volume.
pub(super) struct Volume {
    pub(super) description: VolumeDescription,
    pub(super) layer: VolumeLayer,
    /// Resolves reads through the chain of snapshots; `None` for a plain volume.
    pub(super) resolver: Option<Box<Resolver>>,
    pub(super) phase: Phase,
    pub(super) latency: super::LatencyStats,
    /// The timing of the response that is being handled. The window counts it only if it completes an operation, so
    /// that a slow replica, for which no guest waits, does not slow the volume.
    pub(super) round_trip: Option<RoundTrip>,
    /// Whether the volume was opened by a repair worker rather than for a guest.
    pub(super) is_repair: bool,
    /// The commits that the previous attachment has seen of its devices, until the next one takes them over.
    pub(super) seen_commits: SeenCommits,
    /// The configurations under which earlier attachments have acknowledged writes (rule M14).
    pub(super) written_configs: WrittenConfigs,
    /// Whether all operations so far were reads that must not take write access away from another client.
    pub(super) only_probes: bool,
    /// Whether the attachment has found that this process was reverted, and is about to be fenced (rule FD15).
    pub(super) is_memory_reverted: bool,
    /// The guest writes in flight, each with the session that submitted it. Tracked because another guest may be served
    /// only after these writes have completed.
    pub(super) guest_writes: Map<OpId, SessionId>,
    /// Guest reads in flight that were started without requiring write access to the volume. Kept so that they can be
    /// resubmitted, instead of failing, if another client takes the volume over meanwhile.
    pub(super) guest_probes: Map<OpId, (VolumeOp, Time)>,
    /// Time of the next check whether the data read ahead and the cached blocks are unused, and can be freed.
    pub(super) aging_at: Option<Time>,
    /// Time of the next retry of writes that wait for free space.
    pub(super) retry_at: Option<Time>,
    pub(super) space: super::space::SpaceOutlook,
    /// Progress of closing the volume; `None` until a close is requested.
    pub(super) closing: Option<CloseState>,
}

/// The state of a volume that is being closed.
pub(super) struct CloseState {
    /// Deadline at which the volume is closed, even if the graceful close is unfinished.
    pub(super) deadline: Time,
    pub(super) step: ClosingStep,
}

/// The current step of closing a volume gracefully.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ClosingStep {
    /// Waiting for the submitted operations to finish.
    FinishOperations,
    /// Waiting, at most until `until`, for in-sync members to acknowledge the last writes.
    EqualizeReplicas { until: Time },
    /// Giving up this client's write access to the volume, if it has any.
    Release,
}

impl Volume {
    pub(super) fn new(handle: VolumeHandle, description: VolumeDescription, limits: &CoreLimits) -> Volume {
        Volume {
            layer: VolumeLayer::new(
                description.id,
                description.size.0,
                description.encryption.clone(),
                limits.volume,
                limits.replication.planted,
            ),
            resolver: Resolver::of(handle, description.kind, limits.replication.planted),
            description,
            phase: Phase::Idle,
            latency: Default::default(),
            round_trip: None,
            is_repair: false,
            seen_commits: SeenCommits::default(),
            written_configs: WrittenConfigs::default(),
            only_probes: true,
            is_memory_reverted: false,
            guest_writes: Map::default(),
            guest_probes: Map::default(),
            aging_at: None,
            retry_at: None,
            space: Default::default(),
            closing: None,
        }
    }

    pub(super) fn settings(&self) -> VolumeSettings {
        VolumeSettings {
            id: self.description.id,
            layout: self.description.layout,
            replicas: self.description.replicas,
            quorums: self.description.quorums,
        }
    }

    pub(super) fn attachment(&mut self) -> Option<&mut Attachment> {
        match &mut self.phase {
            Phase::Attached(attachment) => Some(attachment),
            _ => None,
        }
    }

    pub(super) fn coordinator(&mut self) -> Option<&mut Coordinator> {
        self.attachment().map(|attachment| &mut attachment.coordinator)
    }

    /// Returns whether the volume is being closed, or its repair worker must close it at the first opportunity.
    pub(super) fn may_close(&self) -> bool {
        self.closing.is_some()
            || matches!(&self.phase, Phase::Attached(it) if it.blocks_rollback || it.releases_when_done)
    }

    /// Returns the earliest deadline of the volume's timers.
    pub(super) fn timeout(&self, limits: &CoreLimits) -> Option<Time> {
        let closing = self.closing.as_ref().map(|closing| match closing.step {
            ClosingStep::EqualizeReplicas { until } => until.min(closing.deadline),
            ClosingStep::FinishOperations | ClosingStep::Release => closing.deadline,
        });
        let resolver = self.resolver.as_ref().and_then(|resolver| resolver.timeout());
        earliest([
            self.phase.timeout(limits),
            closing,
            resolver,
            self.aging_at,
            self.retry_at,
            self.layer.throttled_until(),
        ])
    }

    pub(super) fn status(&self) -> VolumeStatus {
        let (attachment, groups) = match &self.phase {
            Phase::Idle | Phase::Probing(_) | Phase::Detaching { .. } => (AttachmentPhase::Idle, Vec::new()),
            Phase::Attaching(_) => (AttachmentPhase::Attaching, Vec::new()),
            Phase::Attached(attachment) => {
                let coordinator = &attachment.coordinator;
                (
                    AttachmentPhase::Attached(coordinator.generation()),
                    coordinator.status(),
                )
            }
            Phase::Fenced => (AttachmentPhase::Fenced, Vec::new()),
            Phase::Gone(why) => (AttachmentPhase::Gone(why.clone()), Vec::new()),
        };
        VolumeStatus {
            attachment,
            groups,
            operations: self.layer.operations(),
            waiting: self.layer.waiting(),
            permit_bytes: self.layer.permit_bytes(),
        }
    }
}
