//! Keeps a volume's attachment alive through a recovery of lost metadata (rules 60 and 66). Guest I/O continues
//! throughout.
//!
//! 1. A device or metadata server presents a higher cluster incarnation, or the metadata servers report that they are
//!    recovering.
//! 2. The holder reports its grant, descriptor and configurations, and keeps polling for its group configurations.
//! 3. After the recovery, the response has a new capability, descriptor and configurations, which the holder sends to
//!    the members.

use cairn_proto::ids::{ClusterIncarnation, Correlation};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::message::{Envelope, Message};
use cairn_proto::time::Time;

use super::ClientCore;
use super::api::{Action, ChangeOutcome, ConnId, HolderState, MetaCall, MetaError, MetaReply};
use super::limits::HOLDING_INTERVAL;
use super::phase::Attachment;
use super::volume::Volume;

/// Progress of this client's report that it has write access to a volume, which metadata servers need when they rebuild
/// lost metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum RecoveryReport {
    /// The metadata servers have not indicated that they are rebuilding lost metadata, so no report is needed.
    #[default]
    NotRequested,
    /// The report that this client has write access must be sent as the volume's next metadata request.
    Due,
    /// The metadata servers acknowledged the report at this time.
    AckedAt(Time),
}

impl Attachment {
    /// Schedules a report that this client has write access to the volume, after the metadata servers have responded
    /// that they are rebuilding lost metadata.
    pub(super) fn schedule_recovery_report(&mut self, now: Time) {
        let refresh = &mut self.refresh;
        refresh.is_wanted = true;
        match refresh.recovery_report {
            RecoveryReport::NotRequested => {
                (refresh.recovery_report, refresh.requested_at) = (RecoveryReport::Due, None)
            }
            RecoveryReport::AckedAt(at) if at + HOLDING_INTERVAL <= now => {
                refresh.recovery_report = RecoveryReport::Due
            }
            RecoveryReport::AckedAt(_) | RecoveryReport::Due => {}
        }
    }

    /// Returns the volume's next metadata request: a report that this client has write access, if servers that are
    /// rebuilding lost metadata need one, or else `Refresh`.
    pub(super) fn next_refresh_call(&self, is_repair_worker: bool) -> MetaCall {
        if self.refresh.recovery_report != RecoveryReport::Due {
            return MetaCall::Refresh;
        }
        MetaCall::ReportHolder(self.holder_state(is_repair_worker))
    }

    pub(super) fn holder_state(&self, is_repair_worker: bool) -> Box<HolderState> {
        Box::new(HolderState {
            capability: *self.capabilities.newest(),
            is_repair_worker,
            volume: self.coordinator.recovery_report(),
        })
    }
}

impl ClientCore {
    /// Returns the highest cluster incarnation (a number that rises with each recovery of lost metadata) known to this
    /// client; zero if none.
    pub(super) fn incarnation(&self) -> ClusterIncarnation {
        self.card.as_ref().map(IncarnationCard::incarnation).unwrap_or_default()
    }

    /// Handles `card`, a device's signed statement of the cluster incarnation, a number that rises each time lost
    /// metadata is recovered. If the number is higher than the known one, passes the statement to the driver for
    /// verification.
    pub(super) fn handle_card(&mut self, card: &IncarnationCard) {
        if card.incarnation() > self.incarnation() {
            self.actions.push_back(Action::Incarnation(card.clone()));
        }
    }

    /// Adopts the cluster incarnation number in the verified statement `card` if it is higher than the known one, which
    /// means that lost metadata has been recovered. Forwards the statement to all connected devices, and makes volumes
    /// attached before the recovery refetch their metadata at once.
    pub(super) fn adopt_incarnation(&mut self, card: IncarnationCard) {
        let incarnation = card.incarnation();
        if incarnation <= self.incarnation() {
            // After a root key rotation, the same incarnation has a newly signed card.
            if let Some(known) = self.card.as_mut().filter(|known| known.incarnation() == incarnation) {
                *known = card;
            }
            return;
        }
        self.card = Some(card);
        let connected = self.devices.values().filter(|device| device.is_up());
        self.send_card(connected.filter_map(|device| device.conn()).collect());
        for attachment in self.volumes.values_mut().filter_map(Volume::attachment) {
            if attachment.capabilities.newest().incarnation < incarnation {
                // Abandon a request in flight, which may wait a long time for servers that no longer exist.
                attachment.refresh = Default::default();
                attachment.refresh.is_wanted = true;
            }
        }
    }

    /// Notifies the devices on the connections `to` of the latest known recovery of lost metadata, by sending the
    /// signed statement of the cluster's incarnation number.
    pub(super) fn send_card(&mut self, to: Vec<ConnId>) {
        if let Some(card) = self.card.clone().filter(|_| !to.is_empty()) {
            let envelope = Envelope::new(Correlation(0), Message::Incarnation(card.into()));
            self.actions.push_back(Action::Send {
                to: to.into(),
                envelope,
            });
        }
    }

    /// Converts two kinds of metadata response into `Unreachable`, so that they are retried: responses from old servers
    /// that a recovery of lost metadata has replaced, and "unknown key" errors, since a recovery may have lost the
    /// client's key. If the key is revoked, that error becomes a refusal instead.
    pub(super) fn filter_stale_reply(&self, result: Result<MetaReply, MetaError>) -> Result<MetaReply, MetaError> {
        match result {
            Ok(reply) if incarnation_of(&reply).is_some_and(|of| of < self.incarnation()) => {
                Err(MetaError::Unreachable(
                    "the metadata server that responded is obsolete: it was replaced by a metadata recovery"
                        .to_string(),
                ))
            }
            Err(MetaError::UnknownKey(why)) if self.rotation.is_revoked => Err(MetaError::Refused(why)),
            Err(MetaError::UnknownKey(why)) => Err(MetaError::Unreachable(why)),
            other => other,
        }
    }
}

/// Returns the incarnation number of the metadata servers that sent `reply`, if the reply contains group
/// configurations. The number rises each time lost metadata is recovered, so it identifies stale replies, which are
/// discarded.
///
/// Returns `None` for a grant of write access, so that it is never discarded. The client must report such a grant to
/// the recovered servers, or they would not let it renew its access.
fn incarnation_of(reply: &MetaReply) -> Option<ClusterIncarnation> {
    let config = match reply {
        MetaReply::Refreshed { groups, .. } => groups.first()?,
        MetaReply::Sources { chain, .. } => chain.first()?.groups.first()?,
        MetaReply::Probed(held) => held.as_ref()?.groups.first()?,
        MetaReply::Configured(outcomes) => match outcomes.first()? {
            ChangeOutcome::Committed(config) | ChangeOutcome::Refused { config, .. } => config,
        },
        MetaReply::Attached { .. } | MetaReply::Detached | MetaReply::HolderRecorded => return None,
    };
    Some(config.origin.incarnation)
}
