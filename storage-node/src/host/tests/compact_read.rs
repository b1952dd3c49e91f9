//! What large reads find scattered is moved together: when, and when not. Time is virtual.

use bytes::Bytes;
use cairn_proto::block::{BlockState, Content};
use cairn_proto::checksum::Checksum;
use cairn_proto::frame::Class;
use cairn_proto::ids::Version;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::message::{Read, WriteData};

use super::support::*;
use crate::host::limits::*;
use crate::host::*;
use crate::store::StoreError;
use crate::store::api::{StoreReply, StoreRequest, Ticket};
use crate::store::limits::COMPACT_READS_MAX;

fn world(compaction_rate: u64) -> World {
    let background = BackgroundConfig {
        compaction_rate,
        ..BackgroundConfig::OFF
    };
    World::with(HostConfig { background, ..config() }, HeldStore::default())
}

fn asked(world: &World, which: impl Fn(&StoreRequest) -> bool) -> Option<Ticket> {
    let mut asked = world.host.store().asked.iter().filter(|(_, request)| which(request));
    asked.next().map(|(ticket, _)| *ticket)
}

fn compacting_reads(world: &World) -> Option<Ticket> {
    asked(world, |request| matches!(request, StoreRequest::CompactRead { .. }))
}

fn message(blocks: u32) -> Message {
    let Message::Read(read) = read(1) else { unreachable!() };
    let range = range(0, blocks);
    Message::Read(Read { range, ..read })
}

/// A guest reads so many blocks, which the device has in so many pieces.
fn reads_once(world: &mut World, conn: ConnId, blocks: u32, pieces: u32) {
    world.send(conn, message(blocks));
    answer(world, blocks, pieces);
}

/// The same twice: the second time it may be moved.
fn reads(world: &mut World, conn: ConnId, blocks: u32, pieces: u32) {
    (0..2).for_each(|_| reads_once(world, conn, blocks, pieces));
}

fn answer(world: &mut World, blocks: u32, pieces: u32) {
    let is_it = |request: &StoreRequest| matches!(request, StoreRequest::Read { range, .. } if range.count() == blocks);
    let ticket = asked(world, is_it).expect("it is read");
    let state = BlockState {
        content: Content::Data(Checksum(1)),
        version: Version::from_bits(1),
    };
    let sizes = (0..pieces).map(|piece| (blocks / pieces + u32::from(piece < blocks % pieces)) as usize);
    let reply = StoreReply::Read {
        blocks: vec![state; blocks as usize],
        bytes: sizes.map(|size| Bytes::from(vec![0; size * BLOCK_BYTES])).collect(),
    };
    world.store_answers(ticket, reply);
}

/// The store has moved so many blocks.
fn ends(world: &mut World, moved: u32) {
    let ticket = compacting_reads(world).expect("it is under way");
    let reply = StoreReply::Compacted {
        windows: 0,
        moved,
        extents_before: 0,
        extents_after: 0,
        is_full: false,
        damaged: Vec::new(),
        next: None,
    };
    world.store_answers(ticket, reply);
}

#[test]
fn fragmented_ranges_found_by_large_reads_are_compacted_a_few_at_a_time() {
    let mut world = world(1);
    let guest = world.take(1);
    reads(&mut world, guest, 256, 200);
    let ticket = compacting_reads(&world).expect("it begins at once");
    match &world.host.store().asked[&ticket] {
        StoreRequest::CompactRead {
            range: of,
            blocks,
            bytes,
            ..
        } => assert_eq!((*of, blocks.len(), bytes.len()), (range(0, 256), 256, 200)),
        other => panic!("{other:?}"),
    }
    assert_eq!(world.host.status().requests, 0, "nobody has asked for it");
    (0..COMPACT_READS_MAX + 5).for_each(|_| reads(&mut world, guest, 256, 200));
    (0..COMPACT_READS_MAX).for_each(|_| ends(&mut world, 256));
    assert!(compacting_reads(&world).is_none(), "the others were left alone");
    reads(&mut world, guest, 256, 200);
    ends(&mut world, 100);
    let moved = COMPACT_READS_MAX as u64 * 256 + 100;
    assert_eq!(world.host.status().scrub.moved_blocks, moved);
}

#[test]
fn read_compaction_skips_ranges_read_once_or_already_moved() {
    let mut world = world(1);
    let guest = world.take(1);
    for _ in 0..2 {
        reads_once(&mut world, guest, 256, 256);
        assert!(compacting_reads(&world).is_none());
        reads_once(&mut world, guest, 256, 256);
        ends(&mut world, 256);
    }
}

#[test]
fn small_or_barely_fragmented_reads_trigger_no_compaction() {
    let mut world = world(1);
    let guest = world.take(1);
    for (blocks, pieces) in [(1, 1), (8, 8), (31, 31), (32, 4), (256, 1), (256, 32)] {
        reads(&mut world, guest, blocks, pieces);
        assert!(compacting_reads(&world).is_none(), "{blocks} blocks in {pieces} pieces");
    }
    reads(&mut world, guest, 32, 5);
    assert!(compacting_reads(&world).is_some());
}

#[test]
fn read_compaction_pauses_while_guests_wait_for_other_requests() {
    let mut config = HostConfig {
        background: BackgroundConfig {
            compaction_rate: 1,
            ..BackgroundConfig::OFF
        },
        ..config()
    };
    config.limits.store_requests = 2;
    let mut world = World::with(config, HeldStore::default());
    let guest = world.take(1);
    for small in [read(1), write(1, 1, WriteData::Discard)] {
        // It is at the store.
        world.send(guest, small.clone());
        reads(&mut world, guest, 256, 256);
        assert!(compacting_reads(&world).is_none());
        world.store_ends();
        // It waits for its turn, behind two large reads.
        world.send(guest, message(255));
        world.send(guest, message(254));
        world.send(guest, small);
        answer(&mut world, 255, 255);
        assert!(compacting_reads(&world).is_none());
        world.store_ends();
    }
    world.send(guest, message(255));
    reads_once(&mut world, guest, 256, 256);
    assert!(compacting_reads(&world).is_some(), "large reads do not wait for less");
}

#[test]
fn read_compaction_pauses_without_space_and_is_off_without_rate() {
    let mut world = world(1);
    let guest = world.take(1);
    for _ in 0..2 {
        reads(&mut world, guest, 256, 256);
        ends(&mut world, 0);
        reads(&mut world, guest, 256, 256);
        assert!(compacting_reads(&world).is_none());
        world.pass(COMPACT_READ_PAUSE.as_millis() as u64);
    }
    reads(&mut world, guest, 256, 256);
    let ticket = compacting_reads(&world).expect("it is tried again");
    world.store_answers(ticket, StoreReply::Failed(StoreError::Busy));
    reads(&mut world, guest, 256, 256);
    assert!(compacting_reads(&world).is_none());

    let mut off = self::world(0);
    let guest = off.take(1);
    reads(&mut off, guest, 256, 256);
    assert!(compacting_reads(&off).is_none());
}

#[test]
fn peer_device_reads_trigger_no_compaction() {
    let mut world = world(1);
    let guest = world.take(1);
    for correlation in [77, 78] {
        let mut envelope = Envelope::new(Correlation(correlation), message(256));
        envelope.class = Class::Repair;
        world.event(HostEvent::Frame { conn: guest, envelope });
        answer(&mut world, 256, 256);
    }
    assert!(compacting_reads(&world).is_none());
}

#[test]
fn background_compaction_waits_during_read_compaction() {
    let mut world = world(8 << 20);
    let guest = world.take(1);
    reads(&mut world, guest, 256, 256);
    let is_compaction = |request: &StoreRequest| matches!(request, StoreRequest::Compact { .. });
    world.pass(2 * COMPACT_PAUSE.as_millis() as u64);
    assert!(asked(&world, is_compaction).is_none());
    assert!(world.host.poll_timeout().is_some_and(|at| at > world.now));
    ends(&mut world, 256);
    world.pass(1000);
    assert!(asked(&world, is_compaction).is_some());
    reads(&mut world, guest, 256, 256);
    assert!(compacting_reads(&world).is_none(), "one of both at a time");
}
