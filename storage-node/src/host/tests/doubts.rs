//! Joins, reads and verdicts on a device that may have lost writes (rules FD2, FD3 and FD10).

use cairn_proto::capability::{Grant, Rights};
use cairn_proto::doubt::{Doubt, DoubtUpdate, Doubts};
use cairn_proto::ids::{CommitSeq, GroupId, GroupIndex, Layer, Seq, Version};
use cairn_proto::message::{Join, Message, Read};
use cairn_proto::signed::OriginUse;
use cairn_proto::views::ViewTable;

use super::support::*;
use crate::host::{CloseReason, CommitVerdict, ConnId, HostEvent};
use crate::store::StoreError;

const GROUP: GroupId = GroupId {
    volume: VOLUME,
    index: GroupIndex(0),
};
const STARTED: CommitSeq = CommitSeq(5);

fn unverified() -> World {
    let mut store = HeldStore {
        commit: STARTED.0,
        ..HeldStore::default()
    };
    store.doubts.record_start(STARTED);
    World::with(config(), store)
}

fn join_with(world: &mut World, conn: ConnId, doubts: DoubtUpdate) -> Doubts {
    world.send(conn, Message::Join(Join { doubts, ..join_of(1) }));
    if !world.host.store.asked.is_empty() {
        assert!(world.answer(conn).is_none(), "the update is not durable yet");
    }
    world.store_ends();
    match world.answer(conn) {
        Some((Message::Joined(joined), _)) => joined.doubts,
        other => panic!("{other:?}"),
    }
}

/// Passes the host the verdict on a registration with its current status.
fn judge(world: &mut World, has_lost_writes: bool) {
    let status = world.host.status();
    world.event(HostEvent::Verdict(CommitVerdict {
        commit: status.reported_commit(),
        confirms_loss: status.check.has_unreported_loss,
        has_lost_writes,
    }));
}

#[test]
fn join_flags_lost_commits_if_unverified_device_started_below_the_known_commit() {
    let mut world = unverified();
    let conn = world.take(1);
    assert!(join_with(&mut world, conn, DoubtUpdate::Check(STARTED)).is_empty());
    let known = DoubtUpdate::Check(CommitSeq(STARTED.0 + 1));
    let first = join_with(&mut world, conn, known);
    assert!(
        first.has_lost_commits,
        "the device has caught up, but with other commits"
    );
    let second = join_with(&mut world, conn, DoubtUpdate::LostCommits);
    assert_eq!(
        join_with(&mut world, conn, DoubtUpdate::Settle(first.recorded_at)),
        second
    );
    assert!(join_with(&mut world, conn, DoubtUpdate::Settle(second.recorded_at)).is_empty());
    judge(&mut world, false);
    world.store_ends();
    assert!(join_with(&mut world, conn, known).is_empty());
}

#[test]
fn join_flags_lost_commits_if_verified_device_is_below_the_known_commit() {
    let mut world = unverified();
    judge(&mut world, false);
    world.store_ends();
    let conn = world.take(1);
    let known = DoubtUpdate::Check(CommitSeq(world.host.status().commit.0 + 100));
    assert!(join_with(&mut world, conn, known).has_lost_commits);
}

#[test]
fn join_flags_lost_commits_after_an_earlier_loss_until_the_device_is_verified() {
    let mut world = unverified();
    let check = DoubtUpdate::Check(CommitSeq::UNPROVABLE);
    let is_marked = |world: &World| world.host.doubt_change(GROUP, check).is_some();
    for _mark_then_confirm in 0..2 {
        assert!(is_marked(&world));
        judge(&mut world, true);
        world.store_ends();
    }
    assert!(!is_marked(&world));
}

#[test]
fn join_flags_lost_commits_if_verified_device_has_no_record_of_its_earlier_loss() {
    let mut world = unverified();
    judge(&mut world, false);
    world.store_ends();
    let conn = world.take(1);
    assert!(join_with(&mut world, conn, DoubtUpdate::Check(CommitSeq::UNPROVABLE)).has_lost_commits);
}

#[test]
fn join_that_creates_a_replica_also_checks_for_lost_commits() {
    let mut world = unverified();
    let conn = world.peer();
    world.send(conn, seal(1));
    world.store_ends();
    world.answer(conn);
    assert!(join_with(&mut world, conn, DoubtUpdate::Check(CommitSeq(9))).has_lost_commits);
}

#[test]
fn loss_is_confirmed_only_after_replicas_are_marked_and_clients_disconnected() {
    let mut world = unverified();
    let conn = world.take(1);
    judge(&mut world, true);
    world.store_fails(StoreError::Busy);
    judge(&mut world, true);
    assert!(!world.host.status().check.has_unreported_loss && world.closed.is_empty());
    world.store_ends();
    assert_eq!(world.closed.get(&conn), Some(&CloseReason::LostCommits));
    assert!(world.host.store.doubts.get(GROUP).unwrap().has_lost_commits);
    let status = world.host.status();
    assert!(status.needs_check() && status.check.has_unreported_loss);

    judge(&mut world, true);
    assert_eq!(world.host.status().reported_commit(), STARTED);
    world.store_ends();
    let status = world.host.status();
    assert!(!status.needs_check() && status.reported_commit() == status.commit);
}

#[test]
fn loss_seen_by_a_holder_is_reported_only_if_the_holder_is_trusted() {
    for is_trusted in [false, true] {
        let mut world = unverified();
        judge(&mut world, false);
        world.store_ends();
        let conn = world.take(1);
        let grant = Grant {
            is_trusted,
            ..*capability(1)
        };
        world.send(conn, seal_with(grant.sign(&KEY.root(), CLUSTER)));
        world.store_ends();
        assert!(matches!(world.answer(conn), Some((Message::Sealed(_), _))));
        let doubts = DoubtUpdate::DeviceReverted;
        world.send(conn, Message::Join(Join { doubts, ..join_of(1) }));
        world.store_ends();
        let status = world.host.status();
        assert!(world.host.store.doubts.get(GROUP).unwrap().has_lost_commits);
        assert_eq!(status.needs_check() && status.check.has_unreported_loss, is_trusted);
        assert_eq!(world.closed.contains_key(&conn), is_trusted);
        if is_trusted {
            // The holder repeats its report, and must get a response this time.
            let conn = world.take(1);
            world.send(conn, seal_with(grant.sign(&KEY.root(), CLUSTER)));
            world.store_ends();
            world.answer(conn);
            assert!(join_with(&mut world, conn, doubts).has_lost_commits);
        }
    }
}

fn add_doubt(world: &mut World, block: u32, version: Version) {
    let writes = [Doubt {
        range: range(block, 1),
        version,
    }];
    let doubts = &mut world.host.store.doubts;
    doubts.add_writes(CommitSeq(1), GROUP, &writes, ViewTable::first());
}

#[test]
fn read_only_probe_response_reports_whether_its_blocks_are_in_doubt() {
    let mut world = unverified();
    let conn = world.take(1);
    let probe = world.peer();
    let grant = Grant::of_any_size(VOLUME, holder(1).generation, Rights::Read, CLIENT_KEY);
    world.send(probe, seal_with(grant.sign(&KEY.root(), CLUSTER)));
    assert!(matches!(world.answer(probe), Some((Message::Sealed(_), _))));
    let is_in_doubt = |world: &mut World| {
        let Message::Read(read) = read(1) else { unreachable!() };
        let layer = Layer::HEAD;
        world.pass(1);
        world.send(probe, Message::Read(Read { layer, ..read }));
        world.store_ends();
        match world.answer(probe) {
            Some((Message::ReadAnswer(response), _)) => response.is_in_doubt,
            other => panic!("{other:?}"),
        }
    };
    assert!(is_in_doubt(&mut world), "the device is unverified");
    judge(&mut world, false);
    world.store_ends();
    let version = Version::new(holder(1).generation, Seq::new(1).unwrap());
    add_doubt(&mut world, 6, version);
    assert!(!is_in_doubt(&mut world), "it reads block 5");
    add_doubt(&mut world, 5, version);
    assert!(is_in_doubt(&mut world));
    join_with(&mut world, conn, DoubtUpdate::Settle(CommitSeq(1)));
    assert!(!is_in_doubt(&mut world));
    join_with(&mut world, conn, DoubtUpdate::LostCommits);
    assert!(is_in_doubt(&mut world));
}

#[test]
fn replica_that_may_have_lost_blocks_copied_from_clone_origin_serves_no_snapshot() {
    let mut world = unverified();
    let conn = world.take(1);
    let in_doubt = |world: &World| {
        [OriginUse::Flattens, OriginUse::None].map(|origin| world.host.may_lack_origin_blocks(GROUP, origin, false))
    };
    add_doubt(&mut world, 5, Version::new(holder(1).generation, Seq::new(1).unwrap()));
    assert_eq!(in_doubt(&world), [true, false], "the disk may have been reverted");
    assert!(!world.host.may_lack_origin_blocks(GROUP, OriginUse::Reads, true));
    judge(&mut world, false);
    world.store_ends();
    assert_eq!(in_doubt(&world), [false, false]);
    let marked = join_with(&mut world, conn, DoubtUpdate::LostCommits);
    assert_eq!(in_doubt(&world), [true, true]);
    join_with(&mut world, conn, DoubtUpdate::Settle(marked.recorded_at));
    assert_eq!(in_doubt(&world), [false, false]);
    add_doubt(&mut world, 5, Version::OF_ORIGIN);
    assert_eq!(in_doubt(&world), [true, true]);
}
