//! What a device keeps for a recovery, and what it refuses after one.

use cairn_proto::capability::{ClusterKey, Grant};
use cairn_proto::descriptor::Descriptor;
use cairn_proto::ids::*;
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::message::*;
use cairn_proto::planted::Planted;
use cairn_proto::volume_report::VolumeReport;

use super::support::*;
use crate::host::*;
use crate::store::{StoreError, StoreRequest};

const OTHER_KEY: ClusterKey = ClusterKey([6; 32]);
const NEW: ClusterIncarnation = ClusterIncarnation(5);
const OUTDATED: Option<FailureKind> = Some(FailureKind::Outdated);

fn card(key: &ClusterKey, incarnation: ClusterIncarnation) -> IncarnationCard {
    IncarnationCard::sign(&key.root(), CLUSTER, incarnation, &[])
}

fn descriptor(key: &ClusterKey, volume: VolumeId, revision: u32) -> Descriptor {
    Descriptor::sign(
        &key.root(),
        CLUSTER,
        volume,
        (Default::default(), Revision(revision)),
        b"vm1",
    )
}

fn describe_with(descriptor: Descriptor) -> Message {
    Message::Describe(Describe {
        holder: holder(1),
        descriptor: descriptor.into(),
    })
}

fn describe(revision: u32) -> Message {
    describe_with(descriptor(&KEY, VOLUME, revision))
}

fn join_at(incarnation: u64, epoch: u64) -> Message {
    let mut config = config_of(epoch);
    config.origin.incarnation = ClusterIncarnation(incarnation);
    Message::Join(Join {
        config: signed(VOLUME, *config),
        ..join_of(1)
    })
}

impl World {
    /// Why a request is refused; `None` if it is done.
    fn refusal(&mut self, conn: ConnId, message: Message) -> Option<FailureKind> {
        self.send(conn, message);
        self.store_ends();
        kind(Some(self.answer(conn).expect("it is answered").0))
    }

    /// The node tells of a recovery, and the device tells this client.
    fn recover(&mut self, conn: ConnId) {
        self.event(HostEvent::Incarnation(card(&KEY, NEW)));
        assert_eq!(
            self.answer(conn),
            Some((Message::Incarnation(card(&KEY, NEW).into()), false))
        );
    }
}

#[test]
fn holder_from_before_recovery_can_write_but_cannot_advance_config_or_generation() {
    let mut world = World::new();
    let conn = world.take(1);
    for message in [describe(9), join_at(0, 9)] {
        assert_eq!(world.refusal(conn, message), None);
    }
    world.recover(conn);
    for message in [join_at(0, 10), describe(10), seal(2), join_at(6, 1)] {
        assert_eq!(world.refusal(conn, message), OUTDATED);
    }
    for message in [seal(1), describe(9), join_at(0, 9), write(1, 1, WriteData::Zero)] {
        assert_eq!(world.refusal(conn, message), None);
    }
    // The word of the new servers wins, even with lower numbers.
    let capability = Grant {
        incarnation: NEW,
        ..*capability(1)
    }
    .sign(&KEY.root(), CLUSTER);
    let recovered = Descriptor::sign(&KEY.root(), CLUSTER, VOLUME, (NEW, Revision(3)), b"vm1");
    for message in [
        seal_with(capability),
        describe_with(recovered.clone()),
        join_at(NEW.0, 3),
    ] {
        assert_eq!(world.refusal(conn, message), None);
    }
    assert_eq!(world.refusal(conn, join_at(0, 9)), OUTDATED);
    let found = &world.host.stored_volumes(NEW).unwrap()[0];
    assert_eq!(found.descriptor, Some(recovered));
    assert_eq!((found.sealed.get(), found.groups[0].1.epoch), (1, Epoch(3)));
}

#[test]
fn late_view_table_from_replaced_servers_and_following_requests_are_rejected() {
    let mut world = World::new();
    let conn = world.take(1);
    assert_eq!(world.refusal(conn, join_at(0, 9)), None);
    world.recover(conn);
    assert_eq!(world.refusal(conn, super::views::views(1, 1)), OUTDATED);
    assert_eq!(
        world.refusal(conn, write(1, 1, WriteData::Zero)),
        Some(FailureKind::OtherTable)
    );
    let capability = Grant {
        incarnation: NEW,
        ..*capability(1)
    };
    let seal = seal_with(capability.sign(&KEY.root(), CLUSTER));
    for message in [seal, super::views::views(1, 1)] {
        assert_eq!(world.refusal(conn, message), None);
    }
}

#[test]
fn planted_bugs_accept_configs_and_capabilities_from_before_recovery() {
    for (planted, message) in [
        (Planted::OldConfigTaken, join_at(0, 2)),
        (Planted::OldCapabilityTaken, seal(2)),
    ] {
        let mut world = World::with(HostConfig { planted, ..config() }, HeldStore::default());
        let conn = world.take(1);
        world.recover(conn);
        world.pass(2000);
        assert_eq!(world.refusal(conn, message).is_none(), cairn_proto::planted::BUILT_IN);
    }
}

#[test]
fn recovery_listing_waits_until_incarnation_and_pending_join_are_durable() {
    let mut world = World::new();
    let conn = world.take(1);
    world.send(conn, join_at(0, 2));
    world.recover(conn);
    world.store_ends_only(|request| matches!(request, StoreRequest::PutNote { .. }));
    assert_eq!(world.host.stored_volumes(NEW), None);
    world.store_ends();
    let groups = vec![(GroupIndex(0), *config_of(2))];
    let found = VolumeReport {
        volume: VOLUME,
        sealed: holder(1).generation,
        descriptor: None,
        groups,
        table: None,
    };
    assert_eq!(world.host.stored_volumes(NEW), Some(vec![found]));

    let next = ClusterIncarnation(6);
    world.event(HostEvent::Incarnation(card(&KEY, next)));
    world.store_fails(StoreError::NoSpace);
    assert_eq!(
        (world.host.stored_volumes(NEW), world.host.stored_volumes(next)),
        (None, None)
    );
    world.event(HostEvent::Incarnation(card(&KEY, next)));
    world.store_ends();
    assert!(world.host.stored_volumes(next).is_some());
}

#[test]
fn recovery_listing_waits_for_view_table_blocked_on_a_write() {
    let mut world = World::new();
    let conn = world.take(1);
    world.send(conn, write(1, 1, WriteData::Zero));
    world.send(conn, super::views::views(1, 1));
    world.recover(conn);
    world.store_ends_only(|request| matches!(request, StoreRequest::PutNote { .. }));
    assert_eq!(world.host.stored_volumes(NEW), None);
    world.store_ends();
    assert!(world.host.stored_volumes(NEW).unwrap()[0].table.is_some());
}

#[test]
fn only_the_highest_signed_descriptor_of_the_volume_is_kept() {
    let mut world = World::new();
    let conn = world.take(1);
    assert_eq!(world.ask(conn, describe(2)), None, "it is not durable yet");
    world.store_ends();
    assert!(matches!(world.answer(conn), Some((Message::Described(_), _))));
    assert_eq!(world.refusal(conn, describe(1)), None);
    for forged in [descriptor(&OTHER_KEY, VOLUME, 3), descriptor(&KEY, VolumeId(8), 3)] {
        assert_eq!(
            world.refusal(conn, describe_with(forged)),
            Some(FailureKind::Unauthorized)
        );
    }
    let unauthenticated_peer = world.peer();
    assert_eq!(
        world.refusal(unauthenticated_peer, describe(3)),
        Some(FailureKind::NotSealed)
    );
    let found = world.host.stored_volumes(ClusterIncarnation(0)).unwrap();
    assert_eq!(found[0].descriptor, Some(descriptor(&KEY, VOLUME, 2)));
}

#[test]
fn incarnation_card_is_relayed_to_clients_and_survives_restart_but_not_root_change() {
    let mut world = World::new();
    let holder = world.take(1);
    let forger = world.peer();
    let other = world.peer();
    world.send(forger, Message::Incarnation(card(&OTHER_KEY, NEW).into()));
    assert!(world.closed.contains_key(&forger) && world.answer(holder).is_none());
    let shown = Message::Incarnation(card(&KEY, NEW).into());
    assert_eq!(world.ask(other, shown.clone()), None);
    assert_eq!(world.answer(holder), Some((shown, false)));
    world.store_ends();

    let world = World::with(config(), world.host.store);
    assert_eq!(world.host.incarnation(), NEW);
    let roots = OTHER_KEY.root().public().into();
    let mut world = World::with(HostConfig { roots, ..config() }, world.host.store);
    let lower = card(&OTHER_KEY, ClusterIncarnation(4));
    world.event(HostEvent::Incarnation(lower.clone()));
    world.store_ends();
    assert_eq!(world.host.stored_volumes(lower.incarnation()).unwrap().len(), 1);
    assert_eq!(world.host.status().incarnation, Some(lower));
}
