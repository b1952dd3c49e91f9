//! How compression and clients' requests wait for each other in the host.

use cairn_proto::block::BlockState;
use cairn_proto::ids::{GroupIndex, Layer, TableNumber};
use cairn_proto::message::{Copy, CopySource, WriteData};

use super::support::*;
use crate::host::*;
use crate::store::{CompressionDemand, Urgency};

fn count_in_store(world: &World, which: impl Fn(&StoreRequest) -> bool) -> usize {
    world
        .host
        .store()
        .asked
        .values()
        .filter(|request| which(request))
        .count()
}

#[test]
fn compression_step_bypasses_writes_that_saturate_the_store() {
    let mut config = config();
    config.limits.store_requests = 2;
    let mut world = World::with(config, HeldStore::default());
    let conn = world.take(1);
    (1..=4).for_each(|seq| world.send(conn, write(1, seq, WriteData::Zero)));
    world.host.store.compression = Some(CompressionDemand {
        due_at: Time::ZERO,
        urgency: Urgency::Blocking,
    });
    world.send(conn, read(1));
    world.pass(1);
    assert_eq!(count_in_store(&world, |it| matches!(it, StoreRequest::Write { .. })), 2);
    assert_eq!(count_in_store(&world, |it| matches!(it, StoreRequest::Compress)), 1);
}

#[test]
fn compression_backpressure_delays_resync_copies_but_not_repair_copies() {
    for (source, expected) in [(CopySource::Resync, 0), (CopySource::Repair, 1)] {
        let mut world = World::new();
        let conn = world.take(1);
        let copies = |world: &World| count_in_store(world, |it| matches!(it, StoreRequest::Copy { .. }));
        let copy = Copy {
            holder: holder(1),
            group: GroupIndex(0),
            layer: Layer(0),
            range: range(0, 1),
            source,
            blocks: vec![BlockState::ABSENT],
            bytes: Default::default(),
            table: TableNumber(0),
        };
        world.host.store.throttles_copies = true;
        world.send(conn, Message::Copy(copy));
        assert_eq!(copies(&world), expected);
        world.host.store.throttles_copies = false;
        world.send(conn, confirm(1));
        assert_eq!(copies(&world), 1);
    }
}
