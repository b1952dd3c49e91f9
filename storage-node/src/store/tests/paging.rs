//! A free-space map of which little is in memory.

use cairn_proto::disk::DeviceBlock;

use super::model::*;
use super::rig::*;
use crate::store::inspect::{DamageKind, InspectOptions, inspect};
use crate::store::space::map::{MapPage, MapPointer};
use crate::store::{StoreLimits, StoreReply, StoreState};
use crate::testing::Prng;

const BLOCKS: u64 = 16_000;
const DATA: u32 = 8192;
const RESIDENT: usize = 8;

pub(super) fn limits() -> StoreLimits {
    StoreLimits {
        map_page_blocks: 128,
        map_pages_resident: RESIDENT,
        checkpoint_log_pages: 64,
        checkpoint_dirty_pages: 64,
        index_memory_max: 1 << 20,
        // A buffered change would keep the data that it replaces.
        buffer_from_pages: usize::MAX,
        ..StoreLimits::tiny()
    }
}

pub(super) fn filled(limits: StoreLimits) -> Rig {
    let mut rig = Rig::new(BLOCKS, limits, 1);
    rig.create();
    for start in (0..DATA).step_by(64) {
        rig.write(0, start, 64, 1);
    }
    rig
}

/// Overwrites blocks at random, eight for each number, without a pause. Returns the most pages of the map that were in
/// memory.
pub(super) fn overwrite(rig: &mut Rig, seqs: std::ops::Range<u64>) -> usize {
    let first = rig.next_ticket;
    let mut most = 0;
    for seq in seqs {
        for _ in 0..8 {
            let block = rig.prng.below(DATA.into()) as u32;
            rig.submit(write_request(0, block, 1, seq));
        }
        while rig.next_ticket - first > rig.replies.len() as u64 + 16 {
            assert!(rig.step(), "it goes on");
            most = most.max(rig.engine().cx.space.map().resident().len());
        }
    }
    rig.settle();
    for (_, reply) in rig.take_replies() {
        assert!(matches!(reply, StoreReply::Durable { .. }), "{reply:?}");
    }
    most
}

pub(super) fn reopened(rig: Rig) -> Rig {
    let mut rig = rig.reopen(true);
    rig.settle();
    assert_eq!(rig.store.state(), StoreState::Open);
    rig.store.check_invariants();
    rig
}

pub(super) fn damage(rig: &mut Rig) -> Vec<DamageKind> {
    let options = InspectOptions::VERIFY;
    let found = inspect(&mut rig.device, options, &mut |_| {}).damage.listed;
    found.iter().map(|damage| damage.kind).collect()
}

/// Overwrites a device three times, with power cuts between. Every block stays accounted for.
pub(super) fn churn(limits: StoreLimits, seed: u64) {
    let mut rig = filled(limits);
    rig.prng = Prng::new(seed);
    for round in 0..8 {
        let most = overwrite(&mut rig, 2 + round * 400..402 + round * 400);
        let counters = rig.store.counters();
        assert!(counters.map_loads > 50 && counters.map_evictions > 50, "{counters:?}");
        assert!(most <= 5 * RESIDENT, "{most} of 125 pages were in memory");
        let journal = rig.engine().cx.space.map().journal.blocks().len();
        assert!(journal <= 8, "{journal} blocks of journal");
        rig.store.check_invariants();
        rig = reopened(rig);
        assert_eq!((rig.store.space().data, damage(&mut rig)), (DATA.into(), vec![]));
    }
}

#[test]
fn free_map_caches_few_pages_and_accounts_for_every_block() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    churn(limits(), 1);
}

#[test]
fn all_free_blocks_are_found_however_few_pages_are_in_memory() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    let fits = |map_pages_resident| {
        let limits = StoreLimits {
            map_pages_resident,
            ..limits()
        };
        let mut rig = filled(limits);
        overwrite(&mut rig, 2..400);
        let is_durable = |start: &u32| matches!(rig.write(1, start * 8, 8, 1), StoreReply::Durable { .. });
        let writes = (0..).take_while(is_durable).count();
        overwrite(&mut rig, 400..500);
        writes
    };
    let few = fits(2);
    let all = fits(1000);
    assert!(few + 4 >= all && all > 800, "{few} writes fit, else {all}");
}

#[test]
fn checkpoint_writes_no_map_page_for_a_few_freed_blocks() {
    let mut rig = filled(StoreLimits {
        map_pages_resident: 32,
        ..limits()
    });
    (0..3).for_each(|_| rig.checkpoint());
    let before = rig.store.counters();
    for start in (0..DATA).step_by(256) {
        rig.write(0, start, 1, 2);
    }
    rig.checkpoint();
    let after = rig.store.counters();
    // An index page for each write, and two copies of a page of the map would be 96.
    let written = after.checkpoint_blocks - before.checkpoint_blocks;
    assert!(
        written < 56 && after.map_loads == before.map_loads,
        "{written} blocks, {after:?}"
    );
}

/// A device with a page that opening does not read.
fn with_page_away() -> (Rig, MapPointer) {
    let mut rig = filled(limits());
    overwrite(&mut rig, 2..200);
    let mut rig = reopened(rig);
    let map = rig.engine().cx.space.map();
    let away = map
        .pointers(MapPage(30))
        .find(|(page, _)| !map.resident().contains(page));
    let (_, home) = away.expect("most are not in memory");
    (rig, home)
}

#[test]
fn damaged_map_page_copy_is_detected_on_load_and_rewritten() {
    let (mut rig, home) = with_page_away();
    rig.device.flip_bit(DeviceBlock(home.places[0]), 77);
    assert_eq!(damage(&mut rig), [DamageKind::MapPage]);
    overwrite(&mut rig, 200..600);
    assert_eq!((rig.store.counters().map_copies_damaged, damage(&mut rig)), (1, vec![]));
}

#[test]
fn lost_map_page_loses_its_free_blocks_but_no_data() {
    let (mut rig, home) = with_page_away();
    home.places
        .iter()
        .for_each(|place| rig.device.flip_bit(DeviceBlock(*place), 77));
    overwrite(&mut rig, 200..600);
    assert_eq!(rig.store.counters().map_copies_damaged, 2);
    let orphans = rig.store.space().data - u64::from(DATA);
    assert!((1..128).contains(&orphans), "{orphans}");
    assert_eq!(damage(&mut rig), [DamageKind::Leak]);
    let before = Model::observe(&mut rig).unwrap();
    assert_eq!(Model::observe(&mut reopened(rig)).unwrap(), before);
}
