//! One open volume: its data path, how far its attachment is, and how far it is closed.

use cairn_proto::collections::Map;
use cairn_proto::replication::{Coordinator, VolumeSettings};
use cairn_proto::time::{Time, earliest};

use super::api::{AttachmentPhase, VolumeDescription, VolumeHandle, VolumeStatus};
use super::limits::CoreLimits;
use super::phase::{Attachment, Phase};
use super::snapshot::Resolver;
use crate::fencing::api::SessionId;
use crate::volume::VolumeLayer;
use crate::volume::api::{OpId, VolumeOp};

/// An open volume.
pub(super) struct Volume {
    pub(super) description: VolumeDescription,
    pub(super) layer: VolumeLayer,
    /// Only snapshots and clones have one.
    pub(super) resolver: Option<Box<Resolver>>,
    pub(super) phase: Phase,
    pub(super) trips: super::Trips,
    /// Whether it was opened to be repaired, and not for a guest.
    pub(super) is_repair: bool,
    /// Whether all operations so far were probes.
    pub(super) only_probes: bool,
    /// The running writes that have passed the gate.
    pub(super) guest_writes: Map<OpId, SessionId>,
    /// The running reads that the gate has made probes. They outlast the attachment of another guest.
    pub(super) guest_probes: Map<OpId, VolumeOp>,
    /// When the layer's scan is aged next.
    pub(super) scan_at: Option<Time>,
    /// When writes that wait for space are tried next.
    pub(super) retry_at: Option<Time>,
    /// `None` until it is to be closed.
    pub(super) closing: Option<Closing>,
}

/// A volume that is being closed.
pub(super) struct Closing {
    /// When it is closed, in order or not.
    pub(super) by: Time,
    pub(super) step: ClosingStep,
}

/// How far closing in order is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ClosingStep {
    /// Operations run.
    FinishOperations,
    /// Some in-sync members have not answered the last writes. They have until then.
    EqualizeReplicas { until: Time },
    /// The attachment, if there is one, is released.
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
            trips: Default::default(),
            is_repair: false,
            only_probes: true,
            guest_writes: Map::default(),
            guest_probes: Map::default(),
            scan_at: None,
            retry_at: None,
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

    /// When something is due.
    pub(super) fn timeout(&self, limits: &CoreLimits) -> Option<Time> {
        let closing = self.closing.as_ref().map(|closing| match closing.step {
            ClosingStep::EqualizeReplicas { until } => until.min(closing.by),
            ClosingStep::FinishOperations | ClosingStep::Release => closing.by,
        });
        let resolver = self.resolver.as_ref().and_then(|resolver| resolver.timeout());
        earliest([
            self.phase.timeout(limits),
            closing,
            resolver,
            self.scan_at,
            self.retry_at,
            self.layer.throttled_until(),
        ])
    }

    pub(super) fn status(&self) -> VolumeStatus {
        let (attachment, groups) = match &self.phase {
            Phase::Idle | Phase::Probing(_) | Phase::Detaching { .. } => (AttachmentPhase::Idle, Vec::new()),
            Phase::Asking(_) => (AttachmentPhase::Asking, Vec::new()),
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
