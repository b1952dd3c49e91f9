use std::collections::BTreeSet;

use cairn_api::Code;

use super::*;
use crate::limits::{NOTIFICATIONS_PENDING_MAX, RECEIVERS_MAX};
use crate::metadata_backup::Backup;
use crate::state::command::{EndMute, MuteProblem};
use crate::state::monitoring::severity::Severity;
use crate::state::tests::Fixture;

const TOKEN: &str = "token-of-the-hook";

/// Returns the command that adds a receiver of warnings. A heartbeat has an interval of 10 s.
pub(crate) fn receiver(name: &str, kind: ReceiverKind) -> AddReceiver {
    AddReceiver {
        name: name.into(),
        destination: Destination {
            kind,
            server: "https://example.org".into(),
            secret: Secret::new(format!("https://example.org/{TOKEN}")),
            mail: None,
            ca_certificates: String::new(),
        },
        min_severity: Severity::Warning,
        interval_ms: 10_000,
    }
}

fn with_hook() -> Fixture {
    let mut fixture = Fixture::new(1);
    fixture.apply(receiver("hook", ReceiverKind::Webhook)).unwrap();
    fixture
}

fn key(subject: &str) -> ProblemKey {
    ProblemKey {
        code: "node-down".into(),
        subject: subject.into(),
        severity: Severity::Warning,
    }
}

fn start(fixture: &mut Fixture, key: ProblemKey) {
    let problem = OpenProblem {
        since_ms: 1,
        message: "down".into(),
    };
    let command = NoteProblems {
        started: vec![(key, problem)],
        ended: Vec::new(),
    };
    fixture.apply(command).unwrap();
}

fn end(fixture: &mut Fixture, key: ProblemKey) {
    let command = NoteProblems {
        started: Vec::new(),
        ended: vec![key],
    };
    fixture.apply(command).unwrap();
}

fn mute(fixture: &mut Fixture, subject: &str) {
    let command = MuteProblem {
        key: ("node-down".into(), subject.into()),
        duration_ms: 1000,
        reason: "known".into(),
        extents: Default::default(),
    };
    fixture.apply(command).unwrap();
}

fn unmute(fixture: &mut Fixture, subject: &str) {
    let command = EndMute {
        key: ("node-down".into(), subject.into()),
        until_ms: None,
        cause: String::new(),
    };
    fixture.apply(command).unwrap();
}

fn pending(fixture: &Fixture, name: &str) -> Vec<String> {
    let all = fixture.0.notifications.pending(fixture.0.receiver(name).unwrap().id);
    Vec::from_iter(all.map(|(_, it)| format!("{:?} {}", it.transition, it.key.subject)))
}

#[test]
fn a_repeated_command_neither_starts_nor_ends_a_problem_twice() {
    let mut fixture = with_hook();
    let before = fixture.0.last_event();
    start(&mut fixture, key("a"));
    start(&mut fixture, key("a"));
    assert_eq!(State::decode(&fixture.0.encode()).as_ref(), Ok(&fixture.0));
    end(&mut fixture, key("a"));
    end(&mut fixture, key("a"));
    let events = fixture.0.events_after(before).map(|(_, it)| it.message());
    assert_eq!(
        Vec::from_iter(events),
        ["problem `node-down:a` started: down", "problem `node-down:a` ended"]
    );
    assert_eq!(pending(&fixture, "hook"), ["Started a", "Ended a"]);
}

#[test]
fn a_new_receiver_gets_the_open_problems_of_its_severity() {
    let mut fixture = with_hook();
    start(&mut fixture, key("a"));
    let notice = ProblemKey {
        severity: Severity::Notice,
        ..key("b")
    };
    start(&mut fixture, notice);
    fixture.apply(receiver("chat", ReceiverKind::Slack)).unwrap();
    fixture.apply(receiver("pulse", ReceiverKind::Heartbeat)).unwrap();
    assert_eq!(pending(&fixture, "chat"), ["Started a"]);
    assert!(pending(&fixture, "pulse").is_empty());
    for name in ["hook", "chat"] {
        fixture.apply(RemoveReceiver { name: name.into() }).unwrap();
    }
    assert!(fixture.0.notifications.outbox.is_empty());
}

#[test]
fn muted_problem_is_sent_on_unmute_and_its_end_is_sent_only_if_its_start_was() {
    let mut fixture = with_hook();
    start(&mut fixture, key("a"));
    start(&mut fixture, key("b"));
    mute(&mut fixture, "");
    start(&mut fixture, key("c"));
    start(&mut fixture, key("d"));
    end(&mut fixture, key("a"));
    end(&mut fixture, key("c"));
    assert_eq!(pending(&fixture, "hook"), ["Started a", "Started b", "Ended a"]);
    unmute(&mut fixture, "");
    assert_eq!(pending(&fixture, "hook")[3..], ["Unmuted b", "Started d"]);
}

#[test]
fn a_full_queue_drops_only_problems_that_have_ended() {
    let mut fixture = with_hook();
    for round in 0..NOTIFICATIONS_PENDING_MAX {
        start(&mut fixture, key(&round.to_string()));
        if round % 50 != 0 {
            end(&mut fixture, key(&round.to_string()));
        }
    }
    let id = fixture.0.receiver("hook").unwrap().id;
    assert!(fixture.0.pending_notifications(id) <= NOTIFICATIONS_PENDING_MAX);
    let mut open = BTreeSet::new();
    for (_, it) in fixture.0.notifications.pending(id) {
        assert!(match it.transition {
            Transition::Started => open.insert(&it.key),
            _ => open.remove(&it.key),
        });
    }
    assert_eq!(open, fixture.0.notifications.open.keys().collect());
}

#[test]
fn a_secret_is_in_no_debug_output_and_in_no_backup() {
    let state = with_hook().0;
    assert!(!format!("{state:?}").contains(TOKEN));
    assert_eq!(state.receiver("hook").unwrap().failure(), None);
    let mut bytes = Vec::new();
    Backup { time_ms: 1, state }.write(&mut bytes).unwrap();
    assert!(!String::from_utf8_lossy(&bytes).contains(TOKEN));
    let restored = Backup::decode(&bytes).unwrap().state;
    assert!(restored.receiver("hook").unwrap().failure().is_some());
}

#[test]
fn invalid_receivers_are_refused() {
    let mut fixture = with_hook();
    let mut plain_login = receiver("mail", ReceiverKind::Mail);
    plain_login.destination.mail = Some(MailSettings {
        tls: MailTls::None,
        from: "a@example.org".into(),
        to: vec!["b@example.org".into()],
        user: Some("a".into()),
    });
    for (command, code) in [
        (receiver("hook", ReceiverKind::Slack), Code::NameTaken),
        (receiver("a b", ReceiverKind::Slack), Code::InvalidName),
        (receiver("mail", ReceiverKind::Mail), Code::InvalidArgument),
        (plain_login, Code::InvalidArgument),
    ] {
        assert_eq!(fixture.apply(command).unwrap_err().code, code);
    }
    for number in 1..=RECEIVERS_MAX {
        let added = fixture.apply(receiver(&number.to_string(), ReceiverKind::Slack));
        assert_eq!(added.is_ok(), number < RECEIVERS_MAX);
    }
}
