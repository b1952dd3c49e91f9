//! Decides which notifications and heartbeats to send, and when to retry them (rules NT4, NT5 and NT7).
//!
//! The server polls [`Leader::due_deliveries`], sends each delivery on a task of its own, and passes the outcome to
//! [`Leader::handle_delivery_result`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::admin::{self, NotificationKind};
use cairn_api::{Code, FreeText, ProblemCode};
use cairn_proto::time::Time;

use crate::leader::problem_log::Outage;
use crate::leader::{Context, Leader};
use crate::limits::{
    DELIVERY_FAILURES_MIN, DELIVERY_RETRY_MS, DELIVERY_TIMEOUT_MS, NOTIFICATION_BATCH_MAX, TEXT_BYTES_MAX,
};
use crate::state::monitoring::severity::Severity;
use crate::state::notifications::{
    Destination, NoteDelivery, Notification, Receiver, ReceiverId, ReceiverKind, Transition,
};
use crate::state::{Refusal, State};

/// One request or mail to a receiver.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// Name of the receiver.
    pub name: String,
    pub destination: Destination,
    /// The content: nothing for a heartbeat, one notification for a webhook, and one or more otherwise.
    pub notifications: Vec<admin::Notification>,
    receiver: ReceiverId,
    purpose: Purpose,
}

/// The reason why a delivery has failed.
#[derive(Clone, Debug)]
pub struct DeliveryError {
    /// A description, which must not contain the receiver's secret.
    pub message: String,
    /// Whether the receiver has responded with an error that the content may have caused.
    pub is_rejection: bool,
}

impl<T: Into<String>> From<T> for DeliveryError {
    fn from(message: T) -> DeliveryError {
        DeliveryError {
            message: message.into(),
            is_rejection: false,
        }
    }
}

/// The progress that a successful delivery makes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Purpose {
    /// The queued notifications of the delivery are delivered.
    Queued,
    Heartbeat,
    /// The receiver has learned of an outage that began at this Unix time in milliseconds.
    OutageStart(u64),
    OutageEnd,
    Test,
}

/// The progress of this server's deliveries to one receiver.
#[derive(Debug, Default)]
struct Progress {
    /// Earliest time of the next delivery. While one is under way, the time at which its result counts as lost.
    next_at: Time,
    /// Ids of the queued notifications that the receiver has accepted from this server, or that are given up.
    finished: BTreeSet<u64>,
    /// Those of them that are given up, each with the receiver's last error.
    given_up: BTreeMap<u64, String>,
    /// The queued notifications that were part of a rejected delivery. Each is sent alone.
    suspects: BTreeMap<u64, Suspect>,
    /// Number of consecutive failures.
    failures: u32,
    /// The state of the receiver according to the deliveries of this term, once they show it.
    outcome: Option<Result<(), String>>,
    /// Start of the outage that the receiver has learned of from this server, as Unix time in milliseconds.
    reported_outage_ms: Option<u64>,
}

/// A notification whose content may be the reason for a rejection.
#[derive(Debug, Default)]
struct Suspect {
    /// Number of times that it was rejected alone. The count restarts when `is_receiver_working` is set.
    rejections: u32,
    /// Whether the receiver has accepted something else since it has rejected this notification alone.
    is_receiver_working: bool,
}

/// The progress of the deliveries to all receivers.
#[derive(Debug, Default)]
pub(super) struct Deliveries(BTreeMap<ReceiverId, Progress>);

impl Deliveries {
    /// Forgets the outcomes of the previous term, because another leader may have recorded newer ones since.
    pub(super) fn reset(&mut self) {
        self.0.values_mut().for_each(|progress| progress.outcome = None);
    }

    /// Returns a command that records progress which `state` lacks.
    pub(super) fn due(&self, state: &State) -> Option<NoteDelivery> {
        state.receivers().values().find_map(|receiver| {
            let progress = self.0.get(&receiver.id)?;
            let error = match &progress.outcome {
                Some(outcome) => outcome.clone().err(),
                None => receiver.delivery_error.clone(),
            };
            let pending = state.notifications.pending(receiver.id).map(|(id, _)| id);
            let through = pending.take_while(|id| progress.finished.contains(id)).last();
            (through.is_some() || error != receiver.delivery_error).then(|| NoteDelivery {
                receiver: receiver.id,
                delivered_through: through.unwrap_or(0),
                given_up: progress.given_up.clone(),
                error,
            })
        })
    }
}

impl Progress {
    /// Returns the purpose and content of the next delivery to `receiver`, if there is anything to send.
    fn next(
        &self,
        cx: &Context<'_>,
        receiver: &Receiver,
        outage: Option<Outage>,
    ) -> Option<(Purpose, Vec<admin::Notification>)> {
        let kind = receiver.destination.kind;
        if kind == ReceiverKind::Heartbeat {
            return cx.is_leader.then(|| (Purpose::Heartbeat, Vec::new()));
        }
        match (self.reported_outage_ms, outage) {
            (None, Some(outage)) if outage.is_long() && receiver.accepts(Severity::Critical) => {
                let start = no_leader(cx, NotificationKind::Started, outage.since_ms);
                return Some((Purpose::OutageStart(outage.since_ms), vec![start]));
            }
            (Some(since_ms), None) => {
                let end = no_leader(cx, NotificationKind::Ended, since_ms);
                return Some((Purpose::OutageEnd, vec![end]));
            }
            _ if !cx.is_leader => return None,
            _ => {}
        }
        let batch = if kind == ReceiverKind::Webhook {
            1
        } else {
            NOTIFICATION_BATCH_MAX
        };
        let pending = cx.state.notifications.pending(receiver.id);
        let is_unsent = |(id, _): &(u64, &Notification)| !self.finished.contains(id);
        let (oldest, _) = pending.clone().find(is_unsent)?;
        let chosen = match self.suspects.get(&oldest) {
            None => {
                let unsent = pending.take(NOTIFICATION_BATCH_MAX).filter(is_unsent);
                Vec::from_iter(unsent.take_while(|(id, _)| !self.suspects.contains_key(id)).take(batch))
            }
            Some(suspect) if suspect.rejections < DELIVERY_FAILURES_MIN => {
                Vec::from_iter(pending.clone().find(is_unsent))
            }
            Some(_) => {
                // The end of a problem must not overtake its start.
                let mut problems = BTreeSet::new();
                let firsts = pending.filter(is_unsent).filter(|(_, it)| problems.insert(&it.key));
                Vec::from_iter(firsts.min_by_key(|(id, _)| self.suspects.get(id).map_or(0, |it| it.rejections)))
            }
        };
        let notifications = Vec::from_iter(chosen.into_iter().map(|(id, it)| to_notification(cx.state, id, it)));
        (!notifications.is_empty()).then_some((Purpose::Queued, notifications))
    }

    /// Forgets the notifications that have left the queue of `receiver`.
    fn prune(&mut self, state: &State, receiver: ReceiverId) {
        let pending = BTreeSet::from_iter(state.notifications.pending(receiver).map(|(id, _)| id));
        self.finished.retain(|id| pending.contains(id));
        self.given_up.retain(|id, _| pending.contains(id));
        self.suspects.retain(|id, _| pending.contains(id));
    }

    /// Records that the receiver has accepted a delivery with the queued notifications `ids`.
    fn record_acceptance(&mut self, ids: &[u64]) {
        self.finished.extend(ids);
        for suspect in self.suspects.values_mut() {
            if suspect.rejections > 0 && !suspect.is_receiver_working {
                (suspect.rejections, suspect.is_receiver_working) = (0, true);
            }
        }
    }

    /// Records that the receiver has rejected the queued notifications `ids`, and gives one up if it is the cause.
    /// Returns how often it was rejected alone, or `None` if it is given up.
    fn record_rejection(&mut self, ids: &[u64], error: &str) -> Option<u32> {
        let &[id] = ids else {
            self.suspects.extend(ids.iter().map(|id| (*id, Suspect::default())));
            return Some(0);
        };
        let suspect = self.suspects.entry(id).or_default();
        suspect.rejections = suspect.rejections.saturating_add(1);
        if !suspect.is_receiver_working || suspect.rejections < DELIVERY_FAILURES_MIN {
            return Some(suspect.rejections);
        }
        self.finished.insert(id);
        self.given_up.insert(id, error.to_string());
        None
    }
}

impl Leader {
    /// Returns the deliveries that must start now, at most one for each receiver. A server that is not the leader
    /// sends only the problem `no-leader`.
    pub fn due_deliveries(&mut self, cx: &Context<'_>) -> Vec<Delivery> {
        let receivers = cx.state.receivers();
        let all = &mut self.deliveries.0;
        all.retain(|id, _| receivers.values().any(|receiver| receiver.id == *id));
        let mut due = Vec::new();
        for (name, receiver) in receivers.iter().filter(|(_, it)| !it.destination.lacks_secret()) {
            let progress = all.entry(receiver.id).or_default();
            progress.prune(cx.state, receiver.id);
            if cx.now >= progress.next_at
                && let Some((purpose, notifications)) = progress.next(cx, receiver, self.problem_log.outage)
            {
                progress.next_at = cx.now + Duration::from_millis(2 * DELIVERY_TIMEOUT_MS);
                due.push(Delivery {
                    name: name.clone(),
                    destination: receiver.destination.clone(),
                    notifications,
                    receiver: receiver.id,
                    purpose,
                });
            }
        }
        due
    }

    /// Returns a delivery that tests the receiver `name`.
    ///
    /// # Errors
    /// This server is not the leader, the receiver does not exist, or its secret is missing.
    pub fn test_delivery(&self, cx: &Context<'_>, name: &str) -> Result<Delivery, Refusal> {
        cx.check_leader()?;
        let receiver = cx.state.receiver(name)?;
        if let Some(failure) = receiver.failure().filter(|_| receiver.destination.lacks_secret()) {
            let message = format!("{failure}: remove the receiver, and add it again");
            return Err(Refusal::new(Code::DeliveryFailed, message));
        }
        let test = admin::Notification {
            cluster_id: cluster_id(cx.state),
            cluster_name: cx.state.cluster_name(),
            kind: NotificationKind::Test.into(),
            severity: admin::Severity::Notice.into(),
            message: format!("this is a test of receiver `{name}`: no action is needed"),
            since_unix_ms: cx.unix_ms,
            unix_ms: cx.unix_ms,
            ..admin::Notification::default()
        };
        Ok(Delivery {
            name: name.to_string(),
            destination: receiver.destination.clone(),
            notifications: vec![test],
            receiver: receiver.id,
            purpose: Purpose::Test,
        })
    }

    /// Records the `result` of `delivery`.
    pub fn handle_delivery_result(&mut self, cx: &Context<'_>, delivery: &Delivery, result: Result<(), DeliveryError>) {
        let receiver = cx.state.receivers().get(&delivery.name);
        let (Some(receiver), Some(progress)) = (receiver, self.deliveries.0.get_mut(&delivery.receiver)) else {
            return;
        };
        let ids = Vec::from_iter(delivery.notifications.iter().filter_map(|it| it.id));
        let is_rejection = result.as_ref().is_err_and(|error| error.is_rejection);
        let result = result.map_err(|error| FreeText(&error.message).truncate(TEXT_BYTES_MAX).to_line());
        let backoff_ms = |failures: u32| (DELIVERY_RETRY_MS.start() << failures.min(16)).min(*DELIVERY_RETRY_MS.end());
        let mut pause_ms = 0;
        match (delivery.purpose, &result) {
            // A test counts only if it shows that a failing receiver works again.
            (Purpose::Test, _) if result.is_err() || (progress.failures == 0 && receiver.failure().is_none()) => return,
            // The pause depends on this notification alone, so that many bad ones delay the next good one little.
            (Purpose::Queued, Err(error)) if is_rejection => match progress.record_rejection(&ids, error) {
                Some(rejections) => pause_ms = backoff_ms(rejections.saturating_sub(1)),
                None => {
                    (progress.next_at, progress.failures) = (cx.now, 0);
                    return;
                }
            },
            (_, Err(_)) => pause_ms = backoff_ms(progress.failures),
            (Purpose::Test | Purpose::Queued, Ok(())) => progress.record_acceptance(&ids),
            (Purpose::Heartbeat, Ok(())) => pause_ms = receiver.interval_ms,
            (Purpose::OutageStart(since_ms), Ok(())) => progress.reported_outage_ms = Some(since_ms),
            (Purpose::OutageEnd, Ok(())) => progress.reported_outage_ms = None,
        }
        progress.next_at = cx.now + Duration::from_millis(pause_ms);
        progress.failures = if result.is_ok() {
            0
        } else {
            progress.failures.saturating_add(1)
        };
        if result.is_ok() || progress.failures >= DELIVERY_FAILURES_MIN {
            progress.outcome = Some(result);
        }
    }
}

fn cluster_id(state: &State) -> String {
    state.cluster().map(|id| id.to_string()).unwrap_or_default()
}

fn to_notification(state: &State, id: u64, queued: &Notification) -> admin::Notification {
    let kind = match queued.transition {
        Transition::Started => NotificationKind::Started,
        Transition::Unmuted => NotificationKind::Unmuted,
        Transition::Ended => NotificationKind::Ended,
    };
    admin::Notification {
        id: Some(id),
        cluster_id: cluster_id(state),
        cluster_name: state.cluster_name(),
        kind: kind.into(),
        code: queued.key.code.clone(),
        subject: queued.key.subject.clone(),
        severity: admin::Severity::from(queued.key.severity).into(),
        message: queued.problem.message.clone(),
        since_unix_ms: queued.problem.since_ms,
        unix_ms: queued.time_ms,
    }
}

fn no_leader(cx: &Context<'_>, kind: NotificationKind, since_ms: u64) -> admin::Notification {
    let id = cx.status.id;
    admin::Notification {
        id: None,
        cluster_id: cluster_id(cx.state),
        cluster_name: cx.state.cluster_name(),
        kind: kind.into(),
        code: ProblemCode::NoLeader.as_str().to_string(),
        subject: id.to_string(),
        severity: ProblemCode::NoLeader.severity().into(),
        message: format!(
            "metadata server {id} has no leader: a majority of the metadata servers is down, or this server can't \
             reach it. Run `cairn status`"
        ),
        since_unix_ms: since_ms,
        unix_ms: cx.unix_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::testing::{OWN_ID, Rig};
    use crate::state::events::EventDetails;
    use crate::state::notifications::tests::receiver;

    type Response = Option<Result<(), DeliveryError>>;

    fn rig(receivers: &[(&str, ReceiverKind)]) -> Rig {
        let mut rig = Rig::new(3);
        for (name, kind) in receivers {
            rig.apply(receiver(name, *kind));
        }
        rig
    }

    /// Lets `seconds` pass, and returns the deliveries. `respond` gives the result of each, or `None` if it hangs.
    fn deliver(rig: &mut Rig, seconds: u64, respond: impl Fn(&Delivery) -> Response) -> Vec<String> {
        let mut sent = Vec::new();
        rig.pass_with(seconds, |rig| {
            for delivery in rig.call(|leader, cx| leader.due_deliveries(cx)) {
                let content = delivery
                    .notifications
                    .iter()
                    .map(|it| format!(" {:?} {}", it.kind(), it.code));
                sent.push(delivery.name.clone() + &String::from_iter(content));
                if let Some(result) = respond(&delivery) {
                    rig.call(|leader, cx| leader.handle_delivery_result(cx, &delivery, result));
                }
            }
        });
        sent
    }

    fn accept(_: &Delivery) -> Response {
        Some(Ok(()))
    }

    #[test]
    fn new_leader_sends_pending_notifications_but_does_not_repeat_delivered_ones() {
        let mut rig = rig(&[("hook", ReceiverKind::Webhook)]);
        rig.stop_node(1);
        assert_eq!(deliver(&mut rig, 20, accept), ["hook Started node-down"]);
        rig.node(1).is_running = true;
        rig.pass(30);
        rig.leader.deliveries = Deliveries::default();
        rig.elect(OWN_ID);
        assert_eq!(deliver(&mut rig, 60, accept), ["hook Ended node-down"]);
    }

    #[test]
    fn a_receiver_that_hangs_has_one_delivery_at_a_time_and_delays_no_other() {
        let mut rig = rig(&[("a", ReceiverKind::Slack), ("b", ReceiverKind::Slack)]);
        rig.stop_node(1);
        rig.stop_node(2);
        rig.pass(20);
        let sent = deliver(&mut rig, 19, |it| (it.name == "b").then_some(Ok(())));
        assert_eq!(
            sent,
            ["a", "b"].map(|name| format!("{name} Started node-down Started node-down"))
        );
        assert_eq!(deliver(&mut rig, 5, accept), sent[..1]);
    }

    #[test]
    fn delivery_retries_back_off() {
        let mut rig = rig(&[("pulse", ReceiverKind::Heartbeat)]);
        let attempts = deliver(&mut rig, 120, |_| Some(Err("refused".into())));
        assert_eq!(attempts.len(), 7, "after 0, 1, 3, 7, 15, 31 and 63 s");
    }

    #[test]
    fn leaderless_cluster_stops_heartbeats_and_follower_sends_no_leader_alert() {
        let mut rig = rig(&[("hook", ReceiverKind::Webhook), ("pulse", ReceiverKind::Heartbeat)]);
        assert_eq!(deliver(&mut rig, 30, accept), ["pulse"; 3]);
        rig.elect(0);
        assert_eq!(deliver(&mut rig, 90, accept), ["hook Started no-leader"]);
        rig.elect(2);
        assert_eq!(deliver(&mut rig, 30, accept), ["hook Ended no-leader"]);
    }

    fn reject(_: &Delivery) -> Response {
        Some(Err(DeliveryError {
            message: "HTTP status 400".into(),
            is_rejection: true,
        }))
    }

    /// Returns a cluster in which `n1` and then `n2` have failed, and `n1` is back. Nothing is delivered yet.
    fn with_backlog(kind: ReceiverKind) -> Rig {
        let mut rig = rig(&[("r", kind)]);
        for number in [1, 2] {
            rig.stop_node(number);
            rig.pass(20);
        }
        rig.node(1).is_running = true;
        rig.pass(40);
        rig
    }

    /// Lets two minutes pass, and returns the accepted notifications about nodes, and the problems of those given up.
    fn deliver_all_but(rig: &mut Rig, is_bad: impl Fn(&str) -> bool) -> (Vec<String>, Vec<String>) {
        let accepted = std::cell::RefCell::new(Vec::new());
        deliver(rig, 120, |delivery| {
            let about_nodes = delivery.notifications.iter().filter(|it| it.code == "node-down");
            let texts = Vec::from_iter(about_nodes.map(|it| format!("{:?} {}", it.kind(), it.subject)));
            if texts.iter().any(|it| is_bad(it)) {
                return reject(delivery);
            }
            accepted.borrow_mut().extend(texts);
            accept(delivery)
        });
        let given_up = rig.state().events().filter_map(|(_, event)| match &event.details {
            EventDetails::NotificationRejected { problem, .. } => Some(problem.subject.clone()),
            _ => None,
        });
        (accepted.take(), given_up.collect())
    }

    #[test]
    fn notification_that_is_always_rejected_is_reported_and_blocks_no_other() {
        for kind in [ReceiverKind::Webhook, ReceiverKind::Slack] {
            let mut rig = with_backlog(kind);
            let (accepted, given_up) = deliver_all_but(&mut rig, |it| it == "Started n1");
            assert_eq!(accepted, ["Started n2", "Ended n1"]);
            assert_eq!(given_up, ["n1"]);
            let receiver = &rig.state().receivers()["r"];
            assert_eq!(rig.state().pending_notifications(receiver.id), 0);
            assert_eq!(receiver.delivery_error, None);
        }
    }

    #[test]
    fn receiver_that_rejects_everything_for_a_while_loses_no_notification() {
        for kind in [ReceiverKind::Webhook, ReceiverKind::Slack] {
            let mut rig = with_backlog(kind);
            deliver(&mut rig, 300, reject);
            assert!(rig.state().receivers()["r"].delivery_error.is_some());
            let (mut accepted, given_up) = deliver_all_but(&mut rig, |_| false);
            assert!(given_up.is_empty(), "{given_up:?}");
            assert_eq!(accepted.extract_if(.., |it| it == "Started n2").count(), 1);
            assert_eq!(accepted, ["Started n1", "Ended n1"]);
        }
    }
}
