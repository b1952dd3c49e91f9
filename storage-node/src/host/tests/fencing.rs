use cairn_proto::capability::{ClusterKey, Grant, Rights};
use cairn_proto::disk::DiskError;
use cairn_proto::ids::*;
use cairn_proto::message::*;

use super::support::*;
use crate::host::*;
use crate::store::api::{StoreError, StoreRequest};

fn is_seal(request: &StoreRequest) -> bool {
    matches!(request, StoreRequest::Seal { .. })
}

#[test]
fn seal_is_acknowledged_only_when_durable() {
    let mut world = World::new();
    let conn = world.peer();
    assert_eq!(world.ask(conn, seal(1)), None);
    assert_eq!(kind(world.ask(conn, read(1))), Some(FailureKind::NotSealed));
    world.store_ends();
    let sealed = Message::Sealed(Sealed { holder: holder(1) });
    assert_eq!(world.answer(conn), Some((sealed, true)));
}

#[test]
fn a_seal_without_a_valid_capability_is_refused_and_fences_nobody() {
    let mut world = World::new();
    let owner = world.take(1);
    let unauthenticated_peer = world.peer();
    let other_key = ClusterKey([8; 32]);
    let capability =
        Grant::of_any_size(VOLUME, holder(9).generation, Rights::Write, CLIENT_KEY).sign(&other_key.root(), CLUSTER);
    let answer = world.ask(unauthenticated_peer, seal_with(capability));
    assert_eq!(kind(answer), Some(FailureKind::Unauthorized));
    assert!(matches!(world.ask(owner, confirm(1)), Some(Message::Confirmed(_))));
    let zero = Grant::of_any_size(VOLUME, Generation::NONE, Rights::Write, CLIENT_KEY).sign(&KEY.root(), CLUSTER);
    let answer = world.ask(unauthenticated_peer, seal_with(zero));
    assert_eq!(kind(answer), Some(FailureKind::Unauthorized));
}

#[test]
fn connection_without_capability_has_no_access() {
    let mut world = World::new();
    world.take(1);
    let unauthenticated_peer = world.peer();
    for message in [read(1), write(1, 1, WriteData::Zero), join(1), confirm(1), release(1)] {
        let name = message.name();
        assert_eq!(
            kind(world.ask(unauthenticated_peer, message)),
            Some(FailureKind::NotSealed),
            "{name}"
        );
    }
}

#[test]
fn read_capability_does_not_allow_writes() {
    let mut world = World::new();
    let conn = world.peer();
    let capability =
        Grant::of_any_size(VOLUME, holder(1).generation, Rights::Read, CLIENT_KEY).sign(&KEY.root(), CLUSTER);
    world.send(conn, seal_with(capability));
    world.store_ends();
    assert!(matches!(world.answer(conn), Some((Message::Sealed(_), _))));
    assert!(matches!(world.ask(conn, confirm(1)), Some(Message::Confirmed(_))));
    let answer = world.ask(conn, write(1, 1, WriteData::Zero));
    assert_eq!(kind(answer), Some(FailureKind::Unauthorized));
    assert_eq!(kind(world.ask(conn, join(1))), Some(FailureKind::Unauthorized));
    assert_eq!(kind(world.ask(conn, release(1))), Some(FailureKind::Unauthorized));
}

#[test]
fn every_request_of_a_lower_generation_is_refused() {
    let mut world = World::new();
    let old = world.take(1);
    assert!(matches!(world.ask(old, release(1)), Some(Message::Released(_))));
    let new = world.take(2);
    let collect = Message::Collect(Collect {
        holder: holder(1),
        group: GroupIndex(0),
        from: Default::default(),
        to: cairn_proto::block::Cursor::END,
        above: Version::ZERO,
        blocks: Blocks::Born(TableNumber(0)),
    });
    let copy = Message::Copy(Copy {
        holder: holder(1),
        group: GroupIndex(0),
        layer: Layer(0),
        range: range(0, 1),
        source: CopySource::Resync,
        blocks: vec![cairn_proto::block::BlockState::ABSENT],
        bytes: Default::default(),
        table: TableNumber(0),
    });
    let write = write(1, 1, WriteData::Zero);
    for message in [read(1), write, join(1), confirm(1), seal(1), collect, copy] {
        let name = message.name();
        let answer = world.ask(old, message);
        let fenced = Message::Failed(Failed::fenced(holder(2).generation));
        assert_eq!(answer, Some(fenced), "{name}");
    }
    assert!(matches!(world.ask(new, confirm(2)), Some(Message::Confirmed(_))));
    assert_eq!(kind(world.ask(new, confirm(3))), Some(FailureKind::NotSealed));
}

#[test]
fn seal_waits_for_previous_read_grant_to_expire() {
    let mut world = World::new();
    let old = world.take(1);
    world.pass(400);
    assert!(matches!(world.ask(old, confirm(1)), Some(Message::Confirmed(_))));
    let new = world.peer();
    world.send(new, seal(2));
    world.store_ends();
    assert_eq!(
        world.answer(new),
        None,
        "it is durable, and the old holder may still read"
    );
    assert_eq!(kind(world.ask(old, read(1))), Some(FailureKind::Fenced));
    world.pass(999);
    assert_eq!(world.answer(new), None);
    assert_eq!(world.host.poll_timeout(), Some(world.now + Duration::from_millis(1)));
    world.pass(1);
    assert!(matches!(world.answer(new), Some((Message::Sealed(_), true))));
}

#[test]
fn release_admits_next_holder_immediately_even_if_already_waiting() {
    let mut world = World::new();
    let old = world.take(1);
    let new = world.peer();
    world.send(new, seal(2));
    world.store_ends();
    assert_eq!(world.answer(new), None);
    assert!(matches!(world.ask(old, release(1)), Some(Message::Released(_))));
    assert!(matches!(world.answer(new), Some((Message::Sealed(_), true))));
}

#[test]
fn grant_outlives_a_connection_that_breaks_without_release() {
    let mut world = World::new();
    let old = world.take(1);
    world.event(HostEvent::Disconnected { conn: old });
    let new = world.peer();
    world.send(new, seal(2));
    world.store_ends();
    assert_eq!(world.answer(new), None);
    world.pass(1000);
    assert!(matches!(world.answer(new), Some((Message::Sealed(_), true))));
}

#[test]
fn accepted_write_completes_before_next_seal_is_acknowledged() {
    let mut world = World::new();
    let old = world.take(1);
    world.send(old, write(1, 1, WriteData::Zero));
    world.pass(2000);
    let new = world.peer();
    world.send(new, seal(2));
    world.store_ends_only(is_seal);
    assert_eq!(world.answer(new), None, "the write may still show");
    world.store_ends();
    assert!(matches!(world.answer(old), Some((Message::Durable(_), false))));
    assert!(matches!(world.answer(new), Some((Message::Sealed(_), true))));
}

/// The device gives back what an older replica of the group had: that may take minutes.
#[test]
fn join_awaiting_retry_does_not_block_a_seal() {
    let mut world = World::new();
    let old = world.peer();
    let next = world.peer();
    world.send(old, seal(1));
    world.store_ends();
    world.answer(old);
    world.send(old, join(1));
    world.store_fails(StoreError::Reclaiming);
    let answer = world.answer(old).map(|(message, _)| message);
    assert_eq!(kind(answer), Some(FailureKind::TooManyInFlight));
    world.send(old, release(1));
    world.send(next, seal(2));
    world.store_ends();
    assert!(matches!(world.answer(next), Some((Message::Sealed(_), true))));
}

#[test]
fn seal_rejects_requests_still_queued_for_the_store() {
    let mut config = config();
    config.limits.store_requests = 1;
    let mut world = World::with(config, Default::default());
    let old = world.take(1);
    world.send(old, write(1, 1, WriteData::Zero));
    world.send(old, write(1, 2, WriteData::Zero));
    world.send(old, read(1));
    let new = world.peer();
    world.send(new, seal(2));
    for _ in 0..2 {
        let answer = world.answer(old).map(|(message, _)| message);
        assert_eq!(kind(answer), Some(FailureKind::Fenced));
    }
    world.store_ends();
    assert!(matches!(world.answer(old), Some((Message::Durable(_), false))));
    assert_eq!(world.answer(old), None);
}

#[test]
fn read_fenced_in_flight_returns_no_data() {
    let mut world = World::new();
    let old = world.take(1);
    world.send(old, read(1));
    let new = world.peer();
    world.send(new, seal(2));
    world.store_ends();
    let answer = world.answer(old).map(|(message, _)| message);
    assert_eq!(kind(answer), Some(FailureKind::Fenced));
}

#[test]
fn only_higher_of_two_pending_seals_is_admitted() {
    let mut world = World::new();
    world.take(1);
    let second = world.peer();
    let third = world.peer();
    world.send(second, seal(2));
    world.send(third, seal(3));
    let answer = world.answer(second).map(|(message, _)| message);
    assert_eq!(kind(answer), Some(FailureKind::Fenced));
    world.store_ends();
    world.pass(1000);
    assert!(matches!(world.answer(third), Some((Message::Sealed(_), true))));
}

#[test]
fn seal_after_restart_waits_for_read_grant_expiry_only_for_known_volumes() {
    let mut store = HeldStore::default();
    store.seals.insert(VOLUME, holder(2).generation);
    let mut world = World::with(config(), store);
    let conn = world.peer();
    assert_eq!(kind(world.ask(conn, seal(1))), Some(FailureKind::Fenced));
    world.send(conn, seal(2));
    assert!(world.host.store.asked.is_empty(), "it is durable already");
    assert_eq!(world.answer(conn), None);
    let capability =
        Grant::of_any_size(VolumeId(8), holder(1).generation, Rights::Write, CLIENT_KEY).sign(&KEY.root(), CLUSTER);
    world.send(conn, seal_with(capability));
    world.store_ends();
    assert!(matches!(world.answer(conn), Some((Message::Sealed(sealed), _)) if sealed.holder.volume == VolumeId(8)));
    world.pass(1000);
    assert!(matches!(world.answer(conn), Some((Message::Sealed(sealed), _)) if sealed.holder.volume == VOLUME));
}

#[test]
fn seal_that_cannot_be_persisted_is_rejected_and_can_be_retried() {
    let mut world = World::new();
    let conn = world.peer();
    world.send(conn, seal(1));
    world.store_fails(StoreError::NoSpace);
    let answer = world.answer(conn).map(|(message, _)| message);
    assert_eq!(kind(answer), Some(FailureKind::NoSpace));
    world.send(conn, seal(1));
    world.store_ends();
    assert!(matches!(world.answer(conn), Some((Message::Sealed(_), true))));
}

#[test]
fn failed_device_acknowledges_no_seal() {
    let mut world = World::new();
    let old = world.take(1);
    world.send(old, write(1, 1, WriteData::Zero));
    world.pass(2000);
    let new = world.peer();
    world.send(new, seal(2));
    world.store_ends_only(is_seal);
    assert_eq!(world.answer(new), None);
    world.store_fails(StoreError::Poisoned(DiskError { errno: 5 }));
    for conn in [old, new] {
        let answer = world.answer(conn).map(|(message, _)| message);
        assert_eq!(kind(answer), Some(FailureKind::DeviceFailed));
    }
    assert_eq!(kind(world.ask(new, seal(2))), Some(FailureKind::DeviceFailed));
    world.pass(5000);
    assert_eq!(world.answer(new), None);
    assert!(world.host.status().failed.is_some());
}

#[test]
fn pong_carries_no_read_grant() {
    let mut world = World::new();
    let conn = world.take(1);
    world.send(conn, Message::Ping(Empty));
    assert_eq!(world.answer(conn), Some((Message::Pong(Empty), false)));
}

#[test]
fn volumes_per_connection_are_bounded_and_finished_ones_free_their_slots() {
    let mut config = config();
    config.limits.volumes_per_connection = 1;
    let mut world = World::with(config, Default::default());
    let conn = world.take(1);
    let capability =
        Grant::of_any_size(VolumeId(8), holder(1).generation, Rights::Write, CLIENT_KEY).sign(&KEY.root(), CLUSTER);
    let other = seal_with(capability);
    assert_eq!(kind(world.ask(conn, other.clone())), Some(FailureKind::TooManyInFlight));
    let newer = world.peer();
    world.send(newer, seal(2));
    assert_eq!(world.ask(conn, other), None);
    world.store_ends();
    assert!(matches!(world.answer(conn), Some((Message::Sealed(_), true))));
}

#[test]
fn released_volumes_free_connection_slots_without_a_new_attach() {
    let mut config = config();
    config.limits.volumes_per_connection = 1;
    let mut world = World::with(config, Default::default());
    let conn = world.take(1);
    assert!(matches!(world.ask(conn, release(1)), Some(Message::Released(_))));
    let capability =
        Grant::of_any_size(VolumeId(8), holder(1).generation, Rights::Write, CLIENT_KEY).sign(&KEY.root(), CLUSTER);
    assert_eq!(world.ask(conn, seal_with(capability)), None);
    world.store_ends();
    assert!(matches!(world.answer(conn), Some((Message::Sealed(_), true))));
    assert_eq!(kind(world.ask(conn, confirm(1))), Some(FailureKind::NotSealed));
}

#[cfg(feature = "canary")]
mod canaries {
    use cairn_proto::planted::Planted;

    use super::*;

    fn planted(bug: Planted) -> World {
        let mut config = config();
        config.planted = bug;
        World::with(config, Default::default())
    }

    #[test]
    fn planted_fencing_bugs_are_detected() {
        let mut world = planted(Planted::SealNotDurable);
        let conn = world.peer();
        assert!(matches!(world.ask(conn, seal(1)), Some(Message::Sealed(_))));

        let mut world = planted(Planted::GrantIgnored);
        world.take(1);
        world.take(2);

        let mut world = planted(Planted::GenerationIgnored);
        let old = world.take(1);
        world.pass(2000);
        world.take(2);
        world.send(old, write(1, 1, WriteData::Zero));
        world.store_ends();
        assert!(matches!(world.answer(old), Some((Message::Durable(_), _))));

        let mut world = planted(Planted::WritesOvertakeSeal);
        let old = world.take(1);
        world.send(old, write(1, 1, WriteData::Zero));
        world.pass(2000);
        let new = world.peer();
        world.send(new, seal(2));
        world.store_ends_only(is_seal);
        assert!(matches!(world.answer(new), Some((Message::Sealed(_), _))));
    }
}
