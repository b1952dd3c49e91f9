//! Packed index pages and buffered changes: what they save, and that the accounts of space stay right.

use cairn_proto::disk::{DeviceBlock, DiskOp};
use cairn_proto::ids::{ChunkIndex, Layer};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::planted::Planted;
use cairn_proto::views::ViewTable;

use super::rig::*;
use crate::store::api::{StoreError, StoreReply, WriteContent};
use crate::store::index::chunk::ChunkKey;
use crate::store::limits::CHUNK_CHANGES_MAX;
use crate::store::{StoreLimits, StoreState};
use crate::testing::Fault;
use crate::testing::store::dense::{DenseStore, scaled_limits};

/// No checkpoint comes by itself, and every small write to a page that a checkpoint has is buffered.
fn limits(planted: Planted) -> StoreLimits {
    StoreLimits {
        buffer_from_pages: 0,
        overwrite_reserve_blocks: 32,
        run_blocks: 16,
        planted,
        ..StoreLimits::default()
    }
}

/// Opens the device twice: then a checkpoint has everything, and nothing of the index is in memory.
fn cold(mut rig: Rig) -> Rig {
    for _ in 0..2 {
        rig = rig.reopen(true);
        rig.settle();
    }
    rig
}

/// Ten blocks with write number 1 in each of the first pages.
fn with_pages(pages: u32, planted: Planted) -> Rig {
    let mut rig = Rig::new(2048, limits(planted), 1);
    rig.create();
    (0..pages).for_each(|page| rig.put(page * 256, 10, 1));
    cold(rig)
}

#[track_caller]
fn assert_holds(rig: &mut Rig, block: u32, seq: u64) {
    let StoreReply::Read { bytes, .. } = rig.read(0, block, 1) else {
        panic!("block {block} can be read")
    };
    assert!(bytes.concat() == contents(range(0, block, 1), version(seq)));
}

fn home_of_first_page(rig: &mut Rig) -> DeviceBlock {
    rig.read(0, 16000, 1);
    let index = &rig.store.engine().unwrap().cx.index;
    let chunk = index.chunk(ChunkKey::lowest(GROUP, ChunkIndex(0))).unwrap();
    DeviceBlock(chunk.pages.get(&0).unwrap().pointer().unwrap().place)
}

#[test]
fn a_small_overwrite_neither_reads_nor_writes_its_page_and_replay_does_not_either() {
    let mut rig = with_pages(1, Planted::Nothing);
    let home = home_of_first_page(&mut rig);
    rig.put(3, 2, 2);
    rig.put(4, 1, 3);
    let counters = rig.store.counters();
    assert_eq!((counters.index_loads, counters.index_pages_dirty), (0, 0));
    assert_eq!(rig.store.space().data, 12, "only the block that was buffered is free");
    let mut rig = rig.reopen(true);
    while rig.step_with(|op| matches!(op, DiskOp::Read { at, .. } if *at == home).then(Fault::default)) {}
    assert_eq!(rig.store.lost_parts().map(|lost| lost.count), Some(0));
    let mut rig = cold(rig);
    assert_eq!(rig.store.counters().changes_buffered, 2, "the root knows");
    for (block, seq) in [(2, 1), (3, 2), (4, 3)] {
        assert_holds(&mut rig, block, seq);
    }
    assert_eq!(home_of_first_page(&mut rig), home, "a read merges nothing");
    rig.merge();
    assert_eq!((rig.store.space().data, rig.store.counters().changes_buffered), (10, 0));
    rig.store.check_invariants();
}

pub(super) fn a_late_write_changes_nothing(planted: Planted) {
    let mut rig = with_pages(1, planted);
    rig.put(0, 1, 5);
    rig.put(0, 1, 4);
    assert_holds(&mut rig, 0, 5);
}

#[test]
fn stale_write_does_not_replace_a_newer_buffered_write() {
    a_late_write_changes_nothing(Planted::Nothing);
}

/// The head has its own page, whose blocks 0 and 1 are its own. Blocks 1 and 2 are overwritten in the buffer.
fn buffered_over_snapshot(planted: Planted) -> Rig {
    let mut rig = with_pages(1, planted);
    rig.snapshot(1);
    rig.put(0, 2, 1001);
    let mut rig = cold(rig);
    rig.put(1, 2, 1002);
    assert_eq!(rig.store.counters().changes_buffered, 2);
    rig
}

pub(super) fn a_merge_keeps_what_a_snapshot_shows(planted: Planted) {
    let mut rig = buffered_over_snapshot(planted);
    rig.merge();
    assert_eq!((rig.counts(), rig.store.space().data), (vec![(10, 3), (3, 3)], 13));
}

#[test]
fn merging_buffered_changes_frees_no_block_that_a_snapshot_uses() {
    a_merge_keeps_what_a_snapshot_shows(Planted::Nothing);
}

#[test]
fn block_freed_by_snapshot_deletion_is_not_freed_again_by_a_merge() {
    let mut rig = buffered_over_snapshot(Planted::Nothing);
    rig.delete(0);
    assert_eq!((rig.store.counters().changes_buffered, rig.store.space().data), (2, 11));
    // The page still names the place of the inherited block, which is not in the map any more.
    let mut rig = cold(rig);
    rig.merge();
    assert_eq!(rig.store.state(), StoreState::Open);
    assert_eq!((rig.counts(), rig.store.space().data), (vec![(10, 10)], 10));
    rig.store.check_invariants();
}

#[test]
fn block_counts_stay_correct_after_deleting_a_snapshot_with_buffered_changes() {
    let mut rig = buffered_over_snapshot(Planted::Nothing);
    rig.snapshot(2);
    rig.put(5, 1, 2001);
    rig.delete(1);
    assert_eq!(rig.counts(), [(10, 4), (4, 4)]);
}

#[test]
fn corrupt_block_loses_only_the_pages_it_contains() {
    let mut rig = Rig::new(2048, limits(Planted::Nothing), 1);
    rig.create();
    (0..4).for_each(|page| rig.put(page * 256, 256, 1));
    let mut rig = cold(rig);
    assert_eq!(rig.store.engine().unwrap().cx.space.index_blocks(), 2);
    let home = home_of_first_page(&mut rig);
    rig.put(300, 1, 2);
    rig.device.flip_bit(home, 999);
    for block in [0, 300, 600] {
        let reply = rig.read(0, block, 1);
        assert!(matches!(reply, StoreReply::Failed(StoreError::IndexDamaged)));
    }
    assert_holds(&mut rig, 800, 1);
    rig.merge();
    assert_eq!(rig.store.counters().changes_buffered, 0);
    cold(rig).store.check_invariants();
}

/// Writes new blocks to chunk 1 until one is refused. Reads of a block fail. Returns how many there were.
fn fill(rig: &mut Rig, unreadable: DeviceBlock) -> u32 {
    let refused = (0..2048).find(|block| {
        let reply = rig.call_without(unreadable, write_request(1, *block, 1, 500));
        let is_refused = matches!(reply, StoreReply::Failed(StoreError::NoSpace));
        assert!(is_refused || matches!(reply, StoreReply::Durable { .. }), "{reply:?}");
        is_refused
    });
    refused.expect("the device is shorter")
}

fn with_buffered_overwrites() -> Rig {
    let mut rig = with_pages(16, Planted::Nothing);
    (0..160).for_each(|i| rig.put(i / 10 * 256 + i % 10, 1, 2 + u64::from(i)));
    assert_eq!(rig.store.space().data, 320);
    cold(rig)
}

#[test]
fn full_device_reclaims_blocks_replaced_by_buffered_changes() {
    let plain = fill(&mut with_pages(16, Planted::Nothing), DeviceBlock(0));
    let mut rig = with_buffered_overwrites();
    let blocks = fill(&mut rig, DeviceBlock(0));
    assert!(blocks + 8 >= plain, "{blocks} blocks, and {plain} without overwrites");
    assert_eq!(rig.store.space().data, 160 + u64::from(blocks));
}

#[test]
fn write_to_full_device_does_not_hang_on_an_index_page_that_cannot_be_merged() {
    let mut rig = with_buffered_overwrites();
    let home = home_of_first_page(&mut rig);
    fill(&mut rig, home);
    assert_eq!(rig.store.counters().changes_buffered, 160);
}

#[test]
fn full_device_accepts_overwrites_that_grow_every_index_page() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    let mut rig = Rig::new(2048, limits(Planted::Nothing), 1);
    rig.create();
    (0..64).for_each(|page| drop(rig.call(hole_request(0, page * 256, 255, 1, WriteContent::Zero))));
    let mut rig = cold(rig);
    let packed = rig.store.engine().unwrap().cx.space.index_blocks();
    fill(&mut rig, DeviceBlock(0));
    // Zeroes of different versions need no data, and no new page.
    let blocks = (0..64 * 256).filter(|block| block % 256 < 255);
    for some in blocks.collect::<Vec<u32>>().chunks(255) {
        for block in some {
            rig.submit(hole_request(0, *block, 1, 2 + u64::from(*block), WriteContent::Zero));
        }
        rig.settle();
        for (_, reply) in rig.take_replies() {
            assert!(matches!(reply, StoreReply::Durable { .. }), "{reply:?}");
        }
    }
    let grown = cold(rig).store.engine().unwrap().cx.space.index_blocks();
    assert!(grown > packed + 60, "{packed} blocks have become {grown}");
}

#[test]
fn leaf_splits_in_three_when_its_middle_chunk_grows_to_fill_a_leaf() {
    let limits = limits(Planted::Nothing);
    let mut rig = Rig::new(2048, limits, 1);
    rig.create();
    for chunk in 0..3 {
        (0..10).for_each(|page| drop(rig.write(chunk, page * 256, 1, 1)));
    }
    let mut rig = cold(rig);
    let changes = CHUNK_CHANGES_MAX as u32 - 7;
    (0..changes).for_each(|block| drop(rig.write(1, block, 1, 2 + u64::from(block))));
    let counters = rig.store.counters();
    assert_eq!((counters.leaves, counters.changes_buffered), (1, changes.into()));
    rig.call(hole_request(1, 10 * 256, 54 * 256, 900, WriteContent::Zero));
    assert_eq!(rig.store.counters().leaves, 3);
    rig.store.check_invariants();
}

/// 4 GiB stand for 1 TiB: `cairn-benches index` takes the same figures at full size.
const SCALE: usize = 256;
const BLOCKS: u64 = (1 << 28) / SCALE as u64;

#[test]
fn a_volume_that_was_written_in_large_requests_has_a_small_index() {
    let mut dense = DenseStore::filled(BLOCKS, scaled_limits(SCALE, 8 << 30));
    let counters = dense.store.counters();
    let bytes_max = (3 << 29) / SCALE as u64;
    assert!(counters.index_blocks * BLOCK_BYTES as u64 <= bytes_max, "{counters:?}");
    assert!(counters.index_bytes_resident <= bytes_max, "{counters:?}");
    assert!((0..500).all(|_| dense.read().reads == 1));
    dense.overwrite(5_000_000 / SCALE as u64);
    dense.settle();
    let counters = dense.store.counters();
    assert!(counters.merges > 100, "{counters:?}");
    assert!(counters.index_blocks * BLOCK_BYTES as u64 <= bytes_max, "{counters:?}");
}

#[test]
fn write_amplification_stays_low_with_a_snapshot_and_an_index_larger_than_memory() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    let limits = scaled_limits(SCALE, 1 << 30);
    let mut dense = DenseStore::filled(BLOCKS, limits.clone());
    let table = ViewTable::first().snapshot(Layer(1), dense.newest()).unwrap();
    dense.call(views_request(table));
    dense.overwrite(20_000_000 / SCALE as u64);
    let cost = dense.bytes_per_write(2_000_000 / SCALE as u64);
    assert!(cost < 1.3 * BLOCK_BYTES as f64, "{cost} bytes for a write");
    dense.settle();
    assert_eq!((0..2000).map(|_| dense.read().reads).max(), Some(2));
    let memory = dense.store.counters().index_bytes_resident;
    assert!(memory <= limits.index_memory_max as u64 * 101 / 100, "{memory} bytes");
    dense.kill_before_checkpoint();
    let read = dense.reopen(limits);
    // The search for the end of the log takes 8 MiB at any scale.
    assert!(read <= (512 << 20) / SCALE as u64 + (8 << 20), "{read} bytes");
    assert!(dense.read().read_rounds <= 3);
}
