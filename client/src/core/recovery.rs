//! How a holder outlasts a recovery of the metadata (rules 60 and 66). Its guest's I/O goes on all the time.
//!
//! 1. A device or meta shows a higher incarnation, or meta says that it recovers.
//! 2. The holder reports its grant, descriptor and configurations, and keeps asking for its groups.
//! 3. After the recovery the answer has a new capability, descriptor and configurations. The members get them.

use cairn_proto::ids::{ClusterIncarnation, Correlation};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::message::{Envelope, Message};
use cairn_proto::time::Time;

use super::ClientCore;
use super::api::{Action, ChangeOutcome, ConnId, Holding, MetaCall, MetaError, MetaReply};
use super::limits::HOLDING_INTERVAL;
use super::phase::Attachment;
use super::volume::Volume;

/// Whether a recovery knows the holder.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Reported {
    /// No recovery has asked.
    #[default]
    NotAsked,
    /// The next question to meta is the report.
    Due,
    /// Meta has noted the report at this time.
    At(Time),
}

impl Attachment {
    /// Meta has said that it recovers.
    pub(super) fn meta_recovers(&mut self, now: Time) {
        let refresh = &mut self.refresh;
        refresh.is_wanted = true;
        match refresh.reported {
            Reported::NotAsked => (refresh.reported, refresh.asked_at) = (Reported::Due, None),
            Reported::At(at) if at + HOLDING_INTERVAL <= now => refresh.reported = Reported::Due,
            Reported::At(_) | Reported::Due => {}
        }
    }

    /// The next question for the groups, or the report that has to come before it.
    pub(super) fn refresh_question(&self, is_repair_worker: bool) -> MetaCall {
        if self.refresh.reported != Reported::Due {
            return MetaCall::Refresh;
        }
        MetaCall::Holding(self.holding(is_repair_worker))
    }

    pub(super) fn holding(&self, is_repair_worker: bool) -> Box<Holding> {
        Box::new(Holding {
            capability: *self.capabilities.newest(),
            is_repair_worker,
            volume: self.coordinator.holding(),
        })
    }
}

impl ClientCore {
    /// The highest incarnation that the client has heard of; zero if none.
    pub(super) fn incarnation(&self) -> ClusterIncarnation {
        self.card.as_ref().map(IncarnationCard::incarnation).unwrap_or_default()
    }

    /// A device has sent a card. Only the driver can verify it.
    pub(super) fn card_shown(&mut self, card: &IncarnationCard) {
        if card.incarnation() > self.incarnation() {
            self.actions.push_back(Action::Incarnation(card.clone()));
        }
    }

    /// Follows a higher incarnation: all devices hear of it, and older attachments ask its servers at once.
    pub(super) fn hear_of(&mut self, card: IncarnationCard) {
        let incarnation = card.incarnation();
        if incarnation <= self.incarnation() {
            // A new root signs the same incarnation anew.
            if let Some(known) = self.card.as_mut().filter(|known| known.incarnation() == incarnation) {
                *known = card;
            }
            return;
        }
        self.card = Some(card);
        let connected = self.devices.values().filter(|device| device.is_up());
        self.show_card(connected.filter_map(|device| device.conn()).collect());
        for attachment in self.volumes.values_mut().filter_map(Volume::attachment) {
            if attachment.capabilities.newest().incarnation < incarnation {
                // An open question may wait long for servers that are gone.
                attachment.refresh = Default::default();
                attachment.refresh.is_wanted = true;
            }
        }
    }

    /// Sends the client's card on these connections.
    pub(super) fn show_card(&mut self, to: Vec<ConnId>) {
        if let Some(card) = self.card.clone().filter(|_| !to.is_empty()) {
            let envelope = Envelope::new(Correlation(0), Message::Incarnation(card.into()));
            self.actions.push_back(Action::Send {
                to: to.into(),
                envelope,
            });
        }
    }

    /// Turns what says nothing about the volume into silence: an answer of replaced servers, and an unknown key.
    pub(super) fn believe(&self, result: Result<MetaReply, MetaError>) -> Result<MetaReply, MetaError> {
        match result {
            Ok(reply) if incarnation_of(&reply).is_some_and(|of| of < self.incarnation()) => Err(
                MetaError::Unreachable("a recovery has replaced the server that answered".to_string()),
            ),
            Err(MetaError::UnknownKey(why)) if self.rotation.is_revoked => Err(MetaError::Refused(why)),
            Err(MetaError::UnknownKey(why)) => Err(MetaError::Unreachable(why)),
            other => other,
        }
    }
}

/// The incarnation that gave an answer with configurations.
///
/// A grant is taken from any: the holder must report it, or the recovery would not let the client renew it.
fn incarnation_of(reply: &MetaReply) -> Option<ClusterIncarnation> {
    let config = match reply {
        MetaReply::Refreshed { groups, .. } => groups.first()?,
        MetaReply::Sources { chain, .. } => chain.first()?.groups.first()?,
        MetaReply::Probed(held) => held.as_ref()?.groups.first()?,
        MetaReply::Configured(outcomes) => match outcomes.first()? {
            ChangeOutcome::Committed(config) | ChangeOutcome::Refused { config, .. } => config,
        },
        MetaReply::Attached { .. } | MetaReply::Detached | MetaReply::Noted => return None,
    };
    Some(config.origin.incarnation)
}
