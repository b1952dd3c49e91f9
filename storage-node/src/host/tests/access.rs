//! Who may use a capability.

use std::sync::Arc;

use cairn_proto::block::BlockState;
use cairn_proto::capability::Grant;
use cairn_proto::ids::*;
use cairn_proto::keys::Fingerprint;
use cairn_proto::message::*;
use cairn_proto::units::BlockRange;

use super::fetch::fetch_of;
use super::support::*;
use crate::host::*;

const OTHER_KEY: Fingerprint = Fingerprint([7; 32]);
const REFUSED: Option<FailureKind> = Some(FailureKind::Unauthorized);

/// A connection over TLS, and the answer to its hello. The hello may show the capability of generation 1.
fn greet(world: &mut World, key: Fingerprint, is_node: bool, shows: bool) -> (ConnId, Option<FailureKind>) {
    let address = [10, 0, 0, 1].into();
    let conn = world.connect_as(Some(RemotePeer { address, key, is_node }));
    let capability = shows.then(|| capability(1).into());
    (
        conn,
        kind(world.ask(conn, Message::Hello(Hello { capability, ..hello() }))),
    )
}

/// Each message that changes a block of this chunk.
fn changes(chunk: u32) -> [Message; 4] {
    let range = BlockRange::new(ChunkIndex(chunk), 0, 1).unwrap();
    let Message::Write(write) = write(1, 1, WriteData::Zero) else {
        unreachable!()
    };
    let holder = holder(1);
    let group = GroupIndex(0);
    let layer = Layer(0);
    let source = CopySource::Resync;
    let state = BlockState::ABSENT;
    let blocks = vec![state];
    let bytes = Default::default();
    [
        Message::Write(Write { range, ..write }),
        Message::Copy(Copy {
            holder,
            group,
            layer,
            range,
            source,
            blocks,
            bytes,
            table: TableNumber(0),
        }),
        Message::CopyHole(CopyHole {
            holder,
            group,
            layer,
            range,
            source,
            state,
            table: TableNumber(0),
        }),
        Message::Fetch(Fetch {
            range,
            ..fetch_of(1, 0)
        }),
    ]
}

#[test]
fn capability_is_refused_when_presented_with_another_key() {
    let mut world = World::new();
    let holds = world.take(1);
    assert_eq!(greet(&mut world, OTHER_KEY, false, true).1, REFUSED);
    let (thief, _) = greet(&mut world, OTHER_KEY, false, false);
    assert_eq!(kind(world.ask(thief, seal(2))), REFUSED);
    assert!(matches!(world.ask(holds, confirm(1)), Some(Message::Confirmed(_))));
    let (owner, _) = greet(&mut world, CLIENT_KEY, false, false);
    assert!(matches!(world.ask(owner, seal(1)), Some(Message::Sealed(_))));
}

#[test]
fn node_with_capability_of_another_key_can_only_read() {
    let mut world = World::new();
    let holds = world.take(1);
    let (node, _) = greet(&mut world, OTHER_KEY, true, true);
    for message in [seal(1), seal(2), join(1), confirm(1), release(1)]
        .into_iter()
        .chain(changes(0))
    {
        assert_eq!(kind(world.ask(node, message.clone())), REFUSED, "{message:?}");
    }
    world.send(node, read(1));
    world.store_ends();
    assert!(matches!(world.answer(node), Some((Message::ReadAnswer(_), _))));
    world.event(HostEvent::Disconnected { conn: holds });
    assert_eq!(world.host.status().held, [], "a reader can't pose as the holder");
}

#[test]
fn write_beyond_granted_chunks_requires_a_larger_capability() {
    let mut world = World::new();
    let conn = world.take(1);
    for (chunks, expected) in [(2, REFUSED), (3, None)] {
        let capability = Grant {
            chunks,
            ..*capability(1)
        }
        .sign(&KEY.root(), CLUSTER);
        assert!(matches!(
            world.ask(conn, seal_with(capability)),
            Some(Message::Sealed(_))
        ));
        for message in changes(2) {
            assert_eq!(kind(world.ask(conn, message.clone())), expected, "{message:?}");
        }
    }
    assert_eq!((world.host.store().asked.len(), world.reached.len()), (3, 1));
}

#[test]
fn key_revocation_closes_its_connections_and_invalidates_its_capabilities() {
    let mut world = World::new();
    let local = world.take(1);
    let (remote, _) = greet(&mut world, CLIENT_KEY, false, false);
    let (node, _) = greet(&mut world, OTHER_KEY, true, true);
    let (bystander, _) = greet(&mut world, OTHER_KEY, false, false);
    world.event(HostEvent::Revoked(Arc::new([CLIENT_KEY].into())));
    let (late, _) = greet(&mut world, CLIENT_KEY, false, false);
    for conn in [local, remote, node, late] {
        assert_eq!(world.closed.get(&conn), Some(&CloseReason::Revoked(CLIENT_KEY)));
    }
    assert!(!world.closed.contains_key(&bystander));
    let local = world.peer();
    assert_eq!(kind(world.ask(local, seal(1))), REFUSED);
    assert_eq!(greet(&mut world, OTHER_KEY, true, true).1, REFUSED);
}

#[test]
fn root_key_replacement_closes_connections_and_invalidates_capabilities() {
    let mut world = World::new();
    let new = cairn_proto::keys::ClusterKey([9; 32]).root();
    let holder = world.take(1);
    world.event(HostEvent::Roots(cairn_proto::keys::Roots(vec![
        KEY.root().public(),
        new.public(),
    ])));
    assert!(!world.closed.contains_key(&holder));
    world.event(HostEvent::Roots(new.public().into()));
    assert_eq!(world.closed.get(&holder), Some(&CloseReason::RootReplaced));
    let again = world.peer();
    assert_eq!(kind(world.ask(again, seal(1))), REFUSED);
}

#[test]
fn connections_per_key_are_limited_and_writes_to_unknown_layers_are_refused() {
    let mut world = World::new();
    let (bystander, _) = greet(&mut world, OTHER_KEY, true, true);
    for _ in 0..crate::host::limits::CONNECTIONS_PER_KEY_MAX + 3 {
        greet(&mut world, CLIENT_KEY, false, true);
    }
    assert!(world.closed.len() == 3 && !world.closed.contains_key(&bystander));
    let conn = world.take(1);
    let Message::Write(mut write) = changes(0)[0].clone() else {
        panic!("the first change is a write")
    };
    write.layer.0 = 1;
    assert_eq!(
        kind(world.ask(conn, Message::Write(write))),
        Some(FailureKind::OtherTable)
    );
}

#[test]
fn keys_that_fill_all_connection_slots_make_room_for_another_key() {
    let connections = 2 * crate::host::limits::CONNECTIONS_PER_KEY_KEPT;
    let mut world = World::new();
    world.host.config.limits.connections = connections;
    let greedy = Vec::from_iter((0..connections).map(|_| greet(&mut world, CLIENT_KEY, false, true).0));
    assert!(world.closed.is_empty());
    greet(&mut world, OTHER_KEY, true, true);
    assert_eq!(Vec::from_iter(world.closed.keys()), [&greedy[0]]);
}
