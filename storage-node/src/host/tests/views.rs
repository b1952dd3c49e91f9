//! New tables among other requests, and readers of snapshots.

use std::sync::Arc;

use cairn_proto::block::{BlockState, Cursor};
use cairn_proto::capability::{Capability, ClusterKey, Grant, Rights};
use cairn_proto::ids::*;
use cairn_proto::keys::Fingerprint;
use cairn_proto::marks::{DigestRange, Mark};
use cairn_proto::message::*;
use cairn_proto::tasks::VolumeViews;
use cairn_proto::views::ViewTable;

use super::support::*;
use crate::host::*;
use crate::store::api::{StoreError, StoreRequest};

fn cut() -> Version {
    Version::end_of(holder(1).generation)
}

/// A table with snapshot 0 and head 1, for a device that is whole up to `whole`.
fn views_with(generation: u32, number: u32, whole: Version) -> Message {
    let table = ViewTable::first().snapshot(Layer(1), cut()).unwrap();
    let signed = VolumeViews {
        table,
        ..VolumeViews::default()
    }
    .sign(&KEY.root(), CLUSTER, holder(generation));
    Message::Views(Views {
        holder: holder(generation),
        number: TableNumber(number),
        table: signed.table,
        proof: signed.proof,
        synced_through: vec![(GroupIndex(0), whole)],
        wants_checkpoint: false,
    })
}

pub(super) fn views(generation: u32, number: u32) -> Message {
    views_with(generation, number, cut())
}

fn write_head(generation: u32, seq: u64) -> Message {
    let Message::Write(write) = write(generation, seq, WriteData::Zero) else {
        unreachable!()
    };
    Message::Write(Write {
        layer: Layer(1),
        ..write
    })
}

fn granted(rights: Rights, root: ClusterKey) -> Capability {
    Grant {
        rights,
        ..*capability(1)
    }
    .sign(&root.root(), CLUSTER)
}

fn read_with(capability: Capability, cut: Version) -> Message {
    Message::ReadSnapshot(ReadSnapshot {
        capability: capability.into(),
        cut,
        reads_origin: false,
        group: GroupIndex(0),
        layer: Layer(0),
        range: range(5, 1),
    })
}

fn read_snapshot(cut: Version) -> Message {
    read_with(granted(Rights::Snapshot(Layer(0)), KEY), cut)
}

impl World {
    /// The names of the answers that have come, or the kinds of their failures.
    fn heard(&mut self, conn: ConnId) -> String {
        let names = std::iter::from_fn(|| self.answer(conn)).map(|(message, _)| match message {
            Message::Failed(failed) => format!("{:?}", failed.kind),
            other => other.name().to_string(),
        });
        names.collect::<Vec<_>>().join(" ")
    }

    fn outcome(&mut self, conn: ConnId, message: Message) -> String {
        self.send(conn, message);
        self.store_ends();
        self.heard(conn)
    }

    fn in_store(&self) -> Vec<&StoreRequest> {
        self.host.store().asked.values().collect()
    }
}

/// A holder of generation 1 whose table 1 is durable.
fn with_snapshot() -> (World, ConnId) {
    let mut world = World::new();
    let conn = world.take(1);
    assert_eq!(world.outcome(conn, views(1, 1)), "Viewed");
    (world, conn)
}

#[test]
fn view_table_updates_reach_store_exclusively_and_in_order() {
    let (mut world, conn) = with_snapshot();
    for message in [write_head(1, 1), views(1, 2), read(1), views(1, 3), write_head(1, 2)] {
        world.send(conn, message);
    }
    assert_eq!(world.host.requests(), 5);
    for expected in ["Durable", "Viewed", "ReadAnswer", "Viewed", "Durable"] {
        world.store_ends_only(|_| true);
        assert_eq!(world.heard(conn), expected);
    }
    world.send(conn, views(1, 3));
    world.send(conn, read(1));
    assert_eq!(world.in_store().len(), 2, "the same table again holds nothing up");
}

#[test]
fn older_view_table_or_table_from_older_connection_is_rejected() {
    let (mut world, old) = with_snapshot();
    assert_eq!(world.outcome(old, views(1, 0)), "OtherTable");
    let new = world.take(1);
    assert_eq!(world.outcome(old, views(1, 1)), "OtherTable");
    assert_eq!(world.outcome(new, views(1, 1)), "Viewed");
}

#[test]
fn higher_seal_waits_for_pending_view_table_and_new_holder_must_resend_it() {
    let (mut world, old) = with_snapshot();
    world.send(old, views(1, 2));
    world.send(old, write_head(1, 1));
    let new = world.peer();
    world.send(new, seal(2));
    world.store_ends_only(|asked| matches!(asked, StoreRequest::Seal { .. }));
    world.pass(2000);
    assert_eq!(world.heard(new), "");
    world.store_ends();
    assert_eq!([world.heard(old), world.heard(new)], ["Viewed Fenced", "Sealed"]);
    for message in [join(2), read(2), write_head(2, 1)] {
        assert_eq!(world.outcome(new, message), "OtherTable");
    }
    assert_eq!(world.outcome(new, views(2, 0)), "Viewed");
    assert_eq!(world.outcome(new, join(2)), "Joined");
}

#[test]
fn pending_view_table_is_dropped_when_holder_is_fenced_or_gone() {
    for is_gone in [false, true] {
        let (mut world, conn) = with_snapshot();
        for message in [read(1), views(1, 2), read(1)] {
            world.send(conn, message);
        }
        let new = world.peer();
        match is_gone {
            true => world.event(HostEvent::Disconnected { conn }),
            false => world.send(new, seal(2)),
        }
        world.store_ends();
        world.pass(2000);
        assert_eq!(world.host.store().table(VOLUME).unwrap().stamp.number, TableNumber(1));
        assert_eq!(world.host.requests(), 0);
    }
}

#[test]
fn old_view_table_is_not_used_after_update_fails() {
    let (mut world, conn) = with_snapshot();
    world.send(conn, views(1, 2));
    world.send(conn, read(1));
    world.store_fails(StoreError::NoSpace);
    assert_eq!(world.outcome(conn, read(1)), "NoSpace OtherTable OtherTable");
    world.send(conn, views(1, 2));
    assert_eq!(world.outcome(conn, read(1)), "Viewed ReadAnswer");
}

#[test]
fn lists_and_copies_must_match_the_device_view_table() {
    let (mut world, conn) = with_snapshot();
    let refused = "OtherTable OtherTable OtherTable OtherTable";
    for (number, expected) in [(0, refused), (2, refused), (1, "ReadAnswer Collected Durable")] {
        let fetch = Fetch {
            layer: Layer(1),
            table: TableNumber(number),
            ..super::fetch::fetch_of(1, 4)
        };
        let Fetch {
            holder,
            group,
            layer,
            range,
            table,
            source,
            ..
        } = fetch;
        world.send(conn, Message::Read(fetch.read()));
        world.send(
            conn,
            Message::Collect(Collect {
                holder,
                group,
                from: Cursor::default(),
                to: Cursor::END,
                above: Version::ZERO,
                blocks: Blocks::Born(table),
            }),
        );
        world.send(
            conn,
            Message::CopyHole(CopyHole {
                holder,
                group,
                layer,
                range,
                source,
                table,
                state: BlockState::ABSENT,
            }),
        );
        assert_eq!(world.outcome(conn, Message::Fetch(fetch)), expected);
    }
}

#[test]
fn snapshot_read_requires_its_cut_and_a_synced_replica() {
    let (mut world, conn) = with_snapshot();
    let reader = world.peer();
    assert_eq!(world.outcome(reader, read_snapshot(cut())), "ReadAnswer");
    assert_eq!(
        world.outcome(reader, read_snapshot(Version::end_of(holder(2).generation))),
        "NotWhole"
    );
    assert_eq!(world.outcome(conn, views_with(1, 1, Version::ZERO)), "Viewed");
    assert_eq!(
        world.outcome(reader, read_snapshot(cut())),
        "ReadAnswer",
        "no holder lowers a mark"
    );
    world.send(reader, read_snapshot(cut()));
    world.host.store.whole.clear();
    assert_eq!(world.outcome(reader, read_snapshot(cut())), "NotWhole NotWhole");
}

#[test]
fn snapshot_read_after_restart_needs_a_snapshot_capability_but_no_seal() {
    let mut world = World::with(config(), with_snapshot().0.host.store);
    let reader = world.peer();
    let right = Rights::Snapshot(Layer(0));
    world.send(reader, read_snapshot(cut()));
    world.store_ends();
    assert!(matches!(world.answer(reader), Some((Message::ReadAnswer(_), false))));
    for wrong in [
        capability(1),
        granted(Rights::Snapshot(Layer(1)), KEY),
        granted(right, ClusterKey([0; 32])),
    ] {
        assert_eq!(world.outcome(reader, read_with(wrong, cut())), "Unauthorized");
    }
    let capability = granted(right, KEY);
    assert_eq!(world.outcome(reader, seal_with(capability)), "Unauthorized");
    let thief = world.connect_as(Some(RemotePeer {
        address: [127, 0, 0, 1].into(),
        key: Fingerprint([1; 32]),
        is_node: true,
    }));
    world.send(thief, Message::Hello(hello()));
    assert_eq!(world.outcome(thief, read_snapshot(cut())), "Hello Unauthorized");
    world.event(HostEvent::Revoked(Arc::new([CLIENT_KEY].into())));
    assert_eq!(world.closed.get(&reader), Some(&CloseReason::Revoked(CLIENT_KEY)));
}

#[test]
fn congested_snapshot_reader_blocks_neither_guest_reads_nor_view_table_updates() {
    let (mut world, conn) = with_snapshot();
    let reader = world.peer();
    world.host.set_congested(reader, true);
    world.send(reader, read_snapshot(cut()));
    world.send(conn, views(1, 2));
    assert_eq!(world.outcome(conn, read(1)), "Viewed ReadAnswer");
    world.host.set_congested(reader, false);
    assert_eq!(world.outcome(reader, read_snapshot(cut())), "ReadAnswer ReadAnswer");
}

#[test]
fn read_only_probe_reads_the_current_head_and_never_a_snapshot() {
    let mut world = World::new();
    let conn = world.take(1);
    let probe = world.peer();
    let capability = granted(Rights::Read, KEY);
    assert_eq!(world.outcome(probe, seal_with(capability)), "Sealed");
    let Message::Read(read) = read(1) else { unreachable!() };
    let read_of = |layer| Message::Read(Read { layer, ..read });
    assert_eq!(world.outcome(probe, read_of(Layer(1))), "OtherTable");
    world.send(conn, views(1, 1));
    world.send(probe, read_of(Layer::HEAD));
    world.send(probe, read_of(Layer(0)));
    world.store_ends_only(|_| true);
    let is_of_head = |asked: &&StoreRequest| matches!(asked, StoreRequest::Read { layer: Layer(1), .. });
    assert_eq!(world.in_store().into_iter().filter(is_of_head).count(), 2);
}

#[test]
fn snapshot_refuses_writes_and_fetches_from_devices_outside_the_group() {
    let (mut world, conn) = with_snapshot();
    assert_eq!(world.outcome(conn, write(1, 1, WriteData::Zero)), "Unauthorized");
    let fetch = Fetch {
        table: TableNumber(1),
        ..super::fetch::fetch_of(1, 4)
    };
    assert_eq!(world.outcome(conn, Message::Fetch(fetch)), "NotFetched");
    assert_eq!(world.reached, []);
}

#[test]
fn signed_view_table_is_refused_if_outdated_or_replayed_by_a_later_holder() {
    let (mut world, conn) = with_snapshot();
    let Message::Views(last) = views(1, 2) else {
        unreachable!()
    };
    let VolumeViews { table, proof, .. } = VolumeViews::default().sign(&KEY.root(), CLUSTER, holder(1));
    let earlier = Views { table, proof, ..last };
    assert_eq!(world.outcome(conn, Message::Views(earlier.clone())), "Unauthorized");
    world.pass(2000);
    assert_eq!(world.outcome(conn, seal(2)), "Sealed");
    assert_eq!(
        world.outcome(
            conn,
            Message::Views(Views {
                holder: holder(2),
                ..earlier
            })
        ),
        "Unauthorized"
    );
}

#[test]
fn obsolete_replica_starts_empty_at_its_next_join() {
    for is_obsolete in [false, true] {
        let mut world = World::new();
        let conn = world.take(1);
        assert_eq!(world.outcome(conn, views_with(1, 1, cut())), "Viewed");
        let query = Mark {
            group: holder(1).group(GroupIndex(0)),
            range: None,
            frozen: Version::ZERO,
            digest: None,
            is_obsolete,
        };
        assert_eq!(world.host.marks(world.now, &[query])[0].frozen, cut());
        let mut config = *config_of(2);
        config.joining = std::mem::take(&mut config.in_sync);
        let join = cairn_proto::message::Join {
            role: cairn_proto::message::ReplicaRole::Joining,
            config: signed(VOLUME, config),
            ..join_of(1)
        };
        world.send(conn, Message::Join(join));
        world.store_ends();
        assert!(matches!(world.answer(conn), Some((Message::Joined(it), _)) if it.created == is_obsolete));
    }
}

#[test]
fn replica_marks_its_snapshot_immutable_only_if_the_digest_is_current() {
    let mut world = World::new();
    let conn = world.take(1);
    assert_eq!(world.outcome(conn, views_with(1, 1, Version::ZERO)), "Viewed");
    let ask = |world: &mut World, digest| {
        let question = Mark {
            group: holder(1).group(GroupIndex(0)),
            range: Some(DigestRange {
                above: Version::ZERO,
                cut: cut(),
            }),
            frozen: Version::ZERO,
            digest,
            is_obsolete: false,
        };
        let answer = world.host.marks(world.now, &[question])[0];
        world.pass(1000);
        world.store_ends();
        (answer.digest, world.host.frozen_cut(question.group))
    };
    assert_eq!(ask(&mut world, None), (None, Version::ZERO));
    let (digest, frozen) = ask(&mut world, Some([0; 32]));
    assert!(digest.is_some() && frozen == Version::ZERO);
    let hole = CopyHole {
        holder: holder(1),
        group: GroupIndex(0),
        layer: Layer(0),
        range: range(0, 1),
        source: CopySource::Resync,
        table: TableNumber(1),
        state: BlockState::ABSENT,
    };
    assert_eq!(world.outcome(conn, Message::CopyHole(hole)), "Durable");
    assert_eq!(ask(&mut world, digest), (None, Version::ZERO));
    assert_eq!(ask(&mut world, digest), (digest, cut()));
}
