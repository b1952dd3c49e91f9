//! Tracks which incarnation of the metadata cluster a simulated process follows. In production, `MetaClient` and the
//! service's `Succession` do this.
//!
//! Every message carries the highest incarnation card (the signed announcement of a recovery) that its sender knows.
//! The first incarnation has no card.

use std::rc::Rc;

use cairn_proto::ids::ClusterIncarnation;
use cairn_proto::incarnation::IncarnationCard;

use super::{Ctx, Input};
use crate::sim::msg::{Answer, Msg};
use crate::sim::network::Delivery;
use crate::sim::process::Process;

/// A process's knowledge of metadata cluster incarnations, which is lost when the process exits.
#[derive(Default)]
pub struct Following {
    /// The card (signed announcement) of the newest metadata incarnation that the process has heard of. `None` if it
    /// has heard of no recovery.
    pub card: Option<Rc<IncarnationCard>>,
    /// The newest metadata incarnation that the sender of the last received message knew.
    pub sender: ClusterIncarnation,
    /// Whether the process sends its messages to the servers that a recovery has replaced.
    pub is_misled: bool,
}

impl Following {
    /// Returns the highest incarnation that the process has heard of.
    pub fn incarnation(&self) -> ClusterIncarnation {
        self.card.as_ref().map(|card| card.incarnation()).unwrap_or_default()
    }

    /// Adopts `card`, if its incarnation is higher than the known one.
    pub fn hear_of(&mut self, card: &IncarnationCard) {
        if card.incarnation() > self.incarnation() {
            self.card = Some(card.clone().into());
        }
    }

    /// Records the incarnation card that accompanies a message, and returns the input without it.
    pub(super) fn receive(&mut self, input: Input) -> Input {
        let Input::Net(Delivery::Message { from, mut message }) = input else {
            return input;
        };
        self.sender = ClusterIncarnation::default();
        if let Msg::WithCard(card, inner) = message {
            self.hear_of(&card);
            (self.sender, message) = (card.incarnation(), *inner);
        }
        self.is_misled &= !matches!(
            message,
            Msg::Answer {
                answer: Answer::Superseded,
                ..
            }
        );
        Input::Net(Delivery::Message { from, message })
    }
}

impl Ctx<'_> {
    /// Sends a message of the control plane. The network may duplicate only Raft messages.
    pub fn send(&mut self, to: Process, message: Msg) {
        let to = match to {
            Process::Meta(index) if self.following.is_misled => Process::OldMeta(index),
            other => other,
        };
        let may_double = matches!(message, Msg::Raft { .. });
        let message = match &self.following.card {
            Some(card) => Msg::WithCard(card.clone(), message.into()),
            None => message,
        };
        self.net.message(self.world, (self.me, to), message, may_double);
    }
}
