use cairn_proto::level::FEATURE_LEVEL;

use super::render::format_groups;
use super::*;
use crate::state::codec::{Codec, Decoder, Encoder};
use crate::state::tests::{Fixture, attach, create};

fn encoded(value: &impl Codec) -> Vec<u8> {
    let mut out = Encoder::new(FEATURE_LEVEL);
    value.encode(&mut out);
    out.finish().unwrap()
}

/// Returns a state in which a volume was created, attached, and taken over by force.
fn state_with_takeover() -> State {
    let mut fixture = Fixture::new(3);
    fixture.apply(create("v", 1 << 30)).unwrap();
    fixture.apply(attach("v", 1, false)).unwrap();
    fixture.apply(attach("v", 2, true)).unwrap();
    fixture.0
}

#[test]
fn events_are_stored_as_structured_data_without_their_message_text() {
    let state = state_with_takeover();
    let (_, takeover) = state.events().next_back().unwrap();
    assert!(takeover.message().contains("took over volume `v` from here"));
    assert_eq!(takeover.cause(), "the attachment was forced");
    for (_, event) in state.events_after(state.last_event() - 3) {
        let stored = String::from_utf8_lossy(&encoded(event)).into_owned();
        for word in ["volume", "client", "created", "attach", "took", "forced"] {
            assert!(!stored.contains(word), "{event:?}");
        }
    }
    assert_eq!(State::decode(&state.encode()), Ok(state));
}

#[test]
fn every_variant_is_rendered_and_survives_encoding() {
    let mut rendered = std::collections::BTreeSet::new();
    for (_, event) in samples(1, &mut SchemaFacts::at(FEATURE_LEVEL)).by_id.iter() {
        assert!(!event.message().is_empty(), "{event:?}");
        assert_eq!(event.cause().is_empty(), event.cause.is_none(), "{event:?}");
        assert!(rendered.insert((event.message(), event.cause())), "{event:?}");
        let bytes = encoded(event);
        let mut reader = Decoder::new(&bytes, FEATURE_LEVEL);
        assert_eq!(Event::decode(&mut reader).as_ref(), Ok(event));
        assert_eq!(reader.remaining(), 0);
    }
}

#[test]
fn event_kinds_have_distinct_names() {
    let names = std::collections::BTreeSet::from_iter(EventKind::ALL.iter().map(|(kind, _)| kind.as_str()));
    assert_eq!(names.len(), EventKind::ALL.len());
}

#[test]
fn event_text_is_truncated_to_the_size_limit_when_stored_and_rendered() {
    let mut state = State::default();
    let long = "ä".repeat(EVENT_TEXT_BYTES_MAX);
    let details = EventDetails::GuestTookOver {
        guest: long.clone(),
        previous: long.clone(),
    };
    state.log_event(Event::new(1, details).with_cause(EventCause::text(&long)));
    let (_, event) = state.events().next_back().unwrap();
    assert!(encoded(event).len() < 2 * EVENT_TEXT_BYTES_MAX + 64);
    assert!(event.message().len() <= EVENT_TEXT_BYTES_MAX);
}

#[test]
fn a_device_is_shown_with_its_short_id_path_and_host() {
    let device = DeviceName {
        uuid: DeviceUuid([1; 16]),
        host: "n1".into(),
        path: "/dev/sdb".into(),
    };
    assert_eq!(device.to_string(), "device 01010101 (/dev/sdb) of node `n1`");
}

#[test]
fn repair_worker_is_named_once_in_its_events() {
    let worker = ClientName {
        id: ClientId([1; 16]),
        host: "repair worker on node n1".into(),
        generation: Generation::new(1).unwrap(),
    };
    let began = EventDetails::RepairWorkerBegan { worker: worker.clone() };
    for details in [began, EventDetails::RepairWorkerDone { worker }] {
        let message = Event::new(1, details).message();
        assert_eq!(message.matches("repair worker").count(), 1, "{message}");
    }
}

#[test]
fn groups_are_rendered_as_ranges() {
    let parts = |numbers: &[u8]| format_groups(&numbers.iter().map(|number| GroupIndex(*number)).collect::<Vec<_>>());
    assert_eq!(parts(&[4]), "group 4");
    assert_eq!(parts(&[0, 1, 2, 7, 9, 10]), "groups 0-2, 7, 9-10");
}

#[test]
fn event_flood_evicts_only_its_own_older_events() {
    let mut state = State::default();
    let count = EVENTS_STORED_MAX as u64 + 1;
    for id in 1..=count {
        let profile = "ä".repeat(TEXT_BYTES_MAX * 3);
        let details = match id {
            1 => EventDetails::VolumeDeleted,
            _ => EventDetails::VolumeProfileSet { profile },
        };
        let mut event = Event::new(id, details);
        event.tenant = if (2..=101).contains(&id) { "quiet" } else { "loud" }.to_string();
        state.log_event(event);
    }
    let ids: Vec<u64> = state.events().map(|(id, _)| id).collect();
    let loud = (EVENTS_KEPT + RING_EVENTS_KEPT - 100) as u64;
    assert_eq!(ids, Vec::from_iter((1..=101).chain(count - loud + 1..=count)));
    assert_eq!((state.last_event(), state.events_after(count - 2).count()), (count, 2));
    assert!(
        state
            .events()
            .all(|(_, event)| event.message().len() <= TEXT_BYTES_MAX * 2)
    );
}

#[test]
fn routine_events_evict_no_other_event_of_the_same_caller() {
    let mut state = State::default();
    let samples = EventDetails::samples(&mut SchemaFacts::at(FEATURE_LEVEL));
    let sample = |kind| samples.iter().find(|it| it.kind() == kind).unwrap();
    let rare = [EventKind::TakenOver, EventKind::Ejected];
    let routine = [EventKind::Attached, EventKind::Detached, EventKind::Probed].map(sample);
    let flood = routine.into_iter().cycle().take(2 * EVENTS_STORED_MAX);
    for details in rare.map(sample).into_iter().chain(flood) {
        state.log_event(Event::new(1, details.clone()));
    }
    assert!(state.events().count() <= EVENTS_STORED_MAX);
    let kept = state.events().filter(|(_, it)| it.severity() > Severity::Routine);
    assert_eq!(Vec::from_iter(kept.map(|(_, it)| it.kind())), rare);
}
