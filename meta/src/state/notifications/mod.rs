//! The open health problems, the receivers of notifications, and the notifications that await delivery (rules NT1 to
//! NT7 in `DESIGN.md`).
//!
//! All three are replicated, so a new leader continues where the previous one stopped.

mod outbox;
mod problems;
mod receivers;
#[cfg(test)]
pub(crate) mod tests;

pub use self::outbox::{NoteDelivery, Notification, Transition};
pub use self::problems::{NoteProblems, OpenProblem, ProblemKey};
pub use self::receivers::{
    AddReceiver, Destination, MailSettings, MailTls, Receiver, ReceiverId, ReceiverKind, RemoveReceiver, Secret,
};
use crate::state::State;
use crate::state::codec::parts::tables;
use crate::state::collections::map::Map;

tables! {
    /// The part of the replicated state that reports health problems.
    pub(crate) struct NotificationState {
        /// The problems whose start is an event, and whose end is not yet.
        pub(crate) open: Map<ProblemKey, OpenProblem>,
        /// The receivers, by name.
        pub(crate) receivers: Map<String, Receiver>,
        /// The notifications that await delivery, by receiver and notification id.
        outbox: Map<(ReceiverId, u64), Notification>,
        /// The last id that was given to a receiver or a notification.
        last_id: u64,
    }
}

impl NotificationState {
    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let NotificationState {
            // Derived: the leader compares these with the current problems.
            open: _,
            // From the backup, or lost.
            receivers: _,
            outbox: _,
            last_id: _,
        } = self;
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl State {
    /// Returns the receivers of notifications, by name.
    pub fn receivers(&self) -> &Map<String, Receiver> {
        &self.notifications.receivers
    }

    /// Returns a copy of the state without the secrets of receivers and initiators, for a backup (rule NT6).
    pub(crate) fn without_secrets(&self) -> State {
        let mut copy = self.clone();
        let receivers = &mut copy.notifications.receivers;
        receivers.change_range(.., |_, receiver| receiver.destination.secret = Secret::default());
        copy.erase_initiator_secrets();
        copy
    }
}
