//! A device that is 86 % full, after long random overwrites: long writes still find long runs. Counted in operations of
//! the device.

use super::model::*;
use super::rig::*;
use crate::store::{StoreLimits, StoreReply, StoreRequest};

const BLOCKS: u64 = 16_384;
const DATA: u32 = 14_080;
/// Blocks of a long write: a quarter of a region, as 1 MiB is of the usual one.
const LONG: u32 = 16;

fn aged(map_page_blocks: u64) -> Rig {
    let limits = StoreLimits {
        region_blocks: 64,
        run_blocks: 64,
        checkpoint_log_pages: 64,
        map_page_blocks,
        map_pages_resident: 16,
        ..StoreLimits::default()
    };
    let mut rig = Rig::new(
        BLOCKS,
        StoreLimits {
            overwrite_reserve_blocks: 64,
            ..limits
        },
        1,
    );
    rig.create();
    for start in (0..DATA).step_by(256) {
        rig.write(0, start, 256, 1);
    }
    for seq in 2..1000 {
        for _ in 0..32 {
            let block = rig.prng.below(DATA.into()) as u32;
            rig.submit(write_request(0, block, 1, seq));
        }
        rig.settle();
        rig.take_replies();
    }
    rig
}

/// Long writes sequentially. Returns the extents that each has got, on average.
fn extents_of_long_writes(rig: &mut Rig, writes: std::ops::Range<u32>) -> f64 {
    let mut extents = 0;
    for write in writes.clone() {
        let reply = rig.write(0, write * LONG, LONG, 5000);
        assert!(matches!(reply, StoreReply::Durable { .. }), "{reply:?}");
        let StoreReply::Read { bytes, .. } = rig.read(0, write * LONG, LONG) else {
            panic!("it is readable")
        };
        extents += bytes.len();
    }
    extents as f64 / writes.len() as f64
}

#[test]
fn small_writes_preserve_long_free_runs_and_region_clearing_restores_them() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    // With all of the map in memory, and with a quarter.
    for map_page_blocks in [32_768, 256] {
        let mut rig = aged(map_page_blocks);
        assert_eq!(rig.store.wants_regions_cleared(), None, "small writes cost no clearing");
        let kept = extents_of_long_writes(&mut rig, 0..16);
        extents_of_long_writes(&mut rig, 16..48);
        let used_up = extents_of_long_writes(&mut rig, 48..64);
        assert!(kept < 1.5 && used_up > 4.0, "{kept} extents, then {used_up}");

        let before = Model::observe(&mut rig).unwrap();
        let mut windows = 0;
        while rig.store.wants_regions_cleared().is_some() {
            let StoreReply::Compacted { windows: more, .. } = rig.call(StoreRequest::ClearRegions) else {
                panic!("it goes on")
            };
            windows += more;
        }
        rig.store.check_invariants();
        assert_eq!(Model::observe(&mut rig).unwrap(), before);
        let counters = rig.store.counters();
        assert_eq!(windows, DATA / 256, "one walk serves all regions");
        assert!(counters.blocks_moved < counters.long_run_blocks * 3 / 2, "{counters:?}");
        let again = extents_of_long_writes(&mut rig, 64..80);
        assert!(again < 1.5, "{again} extents, {counters:?}");
    }
}
