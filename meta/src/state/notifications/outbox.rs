//! Queues notifications for each receiver, until the leader records their delivery (rules NT3 and NT4).

use std::collections::BTreeMap;

use cairn_api::ProblemCode;

use super::{NotificationState, OpenProblem, ProblemKey, ReceiverId};
use crate::limits::{NOTIFICATION_BATCH_MAX, NOTIFICATIONS_PENDING_MAX};
use crate::state::codec::{numbered, record};
use crate::state::events::{Event, EventDetails};
use crate::state::{Outcome, Refusal, State};

numbered! {
    /// The change of a health problem that a notification reports.
    pub enum Transition {
        /// The problem has started, or is new to the receiver.
        Started = 1,
        /// The problem was muted after its start had been queued, and the mute has ended.
        Unmuted = 2,
        /// The problem has ended.
        Ended = 3,
    }
}

record! {
    /// A notification that awaits its delivery to one receiver.
    pub struct Notification {
        pub transition: Transition,
        pub key: ProblemKey,
        pub problem: OpenProblem,
        /// Unix time of the transition in milliseconds.
        pub time_ms: u64,
    }
}

record! {
    /// Command with which the leader records the outcome of its deliveries to one receiver. Idempotent.
    pub struct NoteDelivery {
        pub receiver: ReceiverId,
        /// Id up to which the receiver has accepted all notifications that are not given up; 0 for none.
        pub delivered_through: u64,
        /// The notifications that the receiver always rejects, each with its error (rule NT7).
        pub given_up: BTreeMap<u64, String>,
        /// The reason why deliveries fail, if they do.
        pub error: Option<String>,
    }
}

impl NotificationState {
    /// Iterates over the notifications that await delivery to `receiver`, with their ids, oldest first.
    pub(crate) fn pending(&self, receiver: ReceiverId) -> impl Iterator<Item = (u64, &Notification)> + Clone {
        let own = self.outbox.range((receiver, 0)..=(receiver, u64::MAX));
        own.map(|((_, id), notification)| (*id, notification))
    }

    pub(super) fn discard_through(&mut self, receiver: ReceiverId, last: u64) {
        let ids = self.pending(receiver).map(|(id, _)| id);
        for id in Vec::from_iter(ids.take_while(|id| *id <= last)) {
            self.outbox.remove(&(receiver, id));
        }
    }

    fn enqueue(&mut self, receiver: ReceiverId, notification: Notification) {
        let id = self.next_id();
        self.outbox.insert((receiver, id), notification);
        if self.pending(receiver).nth(NOTIFICATIONS_PENDING_MAX).is_some() {
            for id in self.dispensable(receiver) {
                self.outbox.remove(&(receiver, id));
            }
        }
    }

    /// Selects the oldest notifications without which `receiver` still learns which problems are open: the end of a
    /// mute, or else both the start and the end of a problem. Spares the first batch, which may be on its way.
    fn dispensable(&self, receiver: ReceiverId) -> Vec<u64> {
        let waiting = self.pending(receiver).skip(NOTIFICATION_BATCH_MAX);
        if let Some((id, _)) = waiting.clone().find(|(_, it)| it.transition == Transition::Unmuted) {
            return vec![id];
        }
        let mut starts = BTreeMap::new();
        for (id, notification) in waiting {
            if notification.transition == Transition::Started {
                starts.insert(&notification.key, id);
            } else if let Some(start) = starts.get(&notification.key) {
                return vec![*start, id];
            }
        }
        Vec::new()
    }
}

impl State {
    /// Returns the number of notifications that `receiver` has not accepted yet.
    pub fn pending_notifications(&self, receiver: ReceiverId) -> usize {
        self.notifications.pending(receiver).count()
    }

    /// Queues each open problem that is not muted for the receivers that lack it. Runs after every change of the open
    /// problems, the mutes or the receivers.
    pub(in crate::state) fn notify_open_problems(&mut self, time_ms: u64) {
        let mutes = &self.settings.mutes;
        let is_muted = |key: &ProblemKey| {
            let subjects = [key.subject.clone(), String::new()];
            subjects
                .into_iter()
                .any(|subject| mutes.contains_key(&(key.code.clone(), subject)))
        };
        let mut due = Vec::new();
        let NotificationState { open, receivers, .. } = &mut self.notifications;
        receivers.change_range(.., |_, receiver| {
            for (key, problem) in open.iter() {
                // The servers send `no-leader` themselves while it lasts (rule NT5).
                if !receiver.accepts(key.severity) || key.code == ProblemCode::NoLeader.as_str() {
                    continue;
                }
                let transition = if is_muted(key) {
                    receiver.muted.extend(receiver.announced.get(key).cloned());
                    continue;
                } else if receiver.announced.insert(key.clone()) {
                    Transition::Started
                } else if receiver.muted.remove(key) {
                    Transition::Unmuted
                } else {
                    continue;
                };
                let notification = Notification {
                    transition,
                    key: key.clone(),
                    problem: problem.clone(),
                    time_ms,
                };
                due.push((receiver.id, notification));
            }
        });
        due.sort_by_key(|(_, notification)| std::cmp::Reverse(notification.key.severity));
        for (receiver, notification) in due {
            self.notifications.enqueue(receiver, notification);
        }
    }

    /// Queues the end of a problem for exactly those receivers that got its start, even if it is muted by now.
    pub(super) fn notify_end(&mut self, time_ms: u64, key: &ProblemKey, problem: &OpenProblem) {
        let mut due = Vec::new();
        self.notifications.receivers.change_range(.., |_, receiver| {
            receiver.muted.remove(key);
            due.extend(receiver.announced.remove(key).then_some(receiver.id));
        });
        for receiver in due {
            let notification = Notification {
                transition: Transition::Ended,
                key: key.clone(),
                problem: problem.clone(),
                time_ms,
            };
            self.notifications.enqueue(receiver, notification);
        }
    }

    pub(in crate::state) fn note_delivery(&mut self, time_ms: u64, command: &NoteDelivery) -> Result<Outcome, Refusal> {
        let named = self.receivers().iter().find(|(_, it)| it.id == command.receiver);
        let receiver = named.map(|(name, _)| name.clone()).unwrap_or_default();
        for (id, error) in &command.given_up {
            if let Some(notification) = self.notifications.outbox.remove(&(command.receiver, *id)) {
                let details = EventDetails::NotificationRejected {
                    receiver: receiver.clone(),
                    problem: notification.key,
                    error: error.clone(),
                };
                self.log_event(Event::new(time_ms, details));
            }
        }
        let state = &mut self.notifications;
        state.discard_through(command.receiver, command.delivered_through);
        state.receivers.change_range(.., |_, receiver| {
            if receiver.id == command.receiver {
                receiver.delivery_error.clone_from(&command.error);
            }
        });
        Ok(Outcome::Done)
    }
}
