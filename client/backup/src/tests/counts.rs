//! Bytes, requests and memory. `--nocapture` prints the figures.

use std::collections::BTreeSet;

use super::*;
use crate::format::Record;
use crate::format::manifest::Manifest;
use crate::format::map::{Map, Pack};
use crate::format::names::Item;
use crate::format::page::{BlockLocation, Page};
use crate::format::seal::{Kind, ObjectShape, Sealer, compress};

const TIB_BLOCKS: u64 = 16 * SECTION;
/// What a job may hold, in MiB.
const MEMORY_MAX: u64 = 192;

fn beyond_packs(site: &Site) -> usize {
    site.requests("", "") - site.requests("", ".pack")
}

/// The most MiB that were allocated at one time.
fn peak(what: &str, job: impl FnOnce()) -> u64 {
    let peak = allocation_counter::measure(job).bytes_max >> 20;
    println!("{what}: {peak} MiB");
    peak
}

/// longhorn#7352, longhorn#9817
#[test]
fn three_hundred_small_incrementals_keep_upload_and_restore_overhead_bounded() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    let blocks = 2 * CHUNK;
    let dice = SeededHost::new(3);
    let mut site = Site::new(blocks);
    let fetched = |site: &Site| {
        site.reset_counts();
        site.restore("latest").unwrap();
        let different = BTreeSet::from_iter(site.memory.bucket().requests.clone()).len();
        assert_eq!((beyond_packs(site), different), (4, site.requests("", "")));
        site.memory.bucket().sent_bytes as f64
    };
    site.volume.write(0..blocks, Volume::RANDOM);
    let first = site.scheduled(31);
    site.run(&first).unwrap();
    let after_full = fetched(&site);
    let mut ratios = Vec::new();
    for round in 1..=300 {
        let mut changed = BTreeSet::new();
        while (changed.len() as u64) < blocks / 100 {
            changed.insert(dice.below(blocks));
        }
        site.volume.write(changed, Volume::RANDOM + round);
        site.snapshots.values_mut().for_each(|older| *older = Volume::default());
        let request = site.scheduled(31);
        site.run(&request).unwrap();
        assert_eq!((beyond_packs(&site), site.requests("get", ".pack")), (10, 0));
        ratios.push(site.memory.bucket().received_bytes as f64 / (blocks / 100 * BLOCK) as f64);
        if round % 50 == 0 {
            site.sweep(Duration::ZERO);
        }
    }
    let worst_of_ten = ratios[..10].iter().copied().fold(0.0, f64::max);
    let mean = ratios.iter().sum::<f64>() / 300.0;
    let restore = fetched(&site) / after_full;
    println!("uploaded / changed: {worst_of_ten:.4} at worst in ten, {mean:.3} over 300; restore / full: {restore:.3}");
    assert!(worst_of_ten <= 1.02 && mean <= 1.35 && restore <= 2.1);
}

#[test]
fn small_changes_do_not_pile_up_packs() {
    let mut site = Site::new(CHUNK);
    for block in 0..300 {
        site.volume.write([block], 1);
        let request = site.scheduled(1);
        site.run(&request).unwrap();
    }
    site.restore_all();
    assert_eq!(site.requests("get", ".pack"), 300 - 128);
}

#[test]
fn jobs_on_a_tebibyte_keep_requests_in_flight_and_memory_bounded() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    let mut site = Site::new(TIB_BLOCKS);
    site.volume.write((0..TIB_BLOCKS).step_by(CHUNK as usize), 1);
    site.volume.write(0..4 * CHUNK, Volume::RANDOM);
    site.store.tuning.commit_interval = Duration::MAX;
    site.backup();
    site.reset_counts();
    assert!(peak("restore", || site.restore_all()) < MEMORY_MAX);
    assert!(site.memory.bucket().in_flight_max >= 3);
    assert!(peak("verify", || site.verify().check().unwrap()) < MEMORY_MAX);
    site.volume.bookmark = None;
    assert!(peak("comparing", || assert_eq!(site.backup().backup.uploaded_bytes, 0)) < MEMORY_MAX);
    site.volume.write([9 * SECTION], 2);
    site.backup();
    let uploaded = site.memory.bucket().received_bytes;
    println!("an increment of one block: {uploaded} bytes");
    assert_eq!((beyond_packs(&site), uploaded < 100_000), (10, true));
}

/// The map of a full section after years of random writes: each block is in any of 200 packs. The packs don't exist.
fn fragmented_map(pages: &[Page], section: u32, run: RunId) -> Map {
    let mut map = Map::default();
    let chunks = SECTION_CHUNKS / pages.len() as u32;
    for (first, page) in (section * SECTION_CHUNKS..).step_by(chunks as usize).zip(pages) {
        let packed = compress(&page.encode());
        map.pages
            .extend((first..first + chunks).map(|chunk| (chunk, Box::<[u8]>::from(&packed[..]))));
        for (place, count) in page.counts() {
            let shape = ObjectShape {
                length: 2,
                index_offset: 1,
            };
            let live = count * chunks;
            map.packs.insert(
                place,
                Pack {
                    run,
                    number: section * 10_000 + place.0,
                    shape,
                    blocks: live,
                    live,
                },
            );
        }
    }
    map
}

#[test]
fn a_backup_of_a_full_and_fragmented_tebibyte_to_a_slow_store_has_bounded_memory() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    let mut site = Site::new(TIB_BLOCKS);
    let dice = SeededHost::new(4);
    let run = site.backup().catalog.run;
    let series = site.series.id;
    let mut pages = vec![Page::default(); 32];
    for (first, page) in (2u32..).step_by(200).zip(&mut pages) {
        (1..=CHUNK as u32).for_each(|end| page.extend_to(end, BlockLocation(first + dice.below(200) as u32)));
    }
    let mut manifest = Manifest {
        volume: site.volume.request(0).volume,
        ..Manifest::default()
    };
    for number in 0..16 {
        let name = run.object(Item::Map(number)).name(series);
        let (bytes, section) = fragmented_map(&pages, number, run).seal(run, site.store.key.object_key(&name));
        site.memory.bucket().set(&name, Some(bytes));
        manifest.sections.insert(number, section);
    }
    let name = run.object(Item::Manifest).name(series);
    site.set(
        &name,
        Some(
            Sealer::new(site.store.key.object_key(&name))
                .finish(Kind::Manifest, &manifest)
                .to_vec(),
        ),
    );
    let maps = site.memory.bucket().received_bytes >> 20;
    println!("the maps: {maps} MiB");
    assert!(maps > MEMORY_MAX);
    assert!(
        peak("what a sweep must know", || {
            let mut needed = reachable::ReachableSet::default();
            finish(needed.add(site.store.folder(series), vec![run])).unwrap();
            assert!(needed.damaged.is_empty());
        }) < 32
    );
    site.volume.write(
        (0..4 * CHUNK).chain((0..TIB_BLOCKS).step_by(SECTION as usize)),
        Volume::RANDOM,
    );
    site.memory.bucket().discards_content = true;
    site.memory.bucket().latency = 50_000;
    assert!(peak("backup", || assert_eq!(site.backup().backup.data_bytes, 1 << 40)) < MEMORY_MAX);
    assert!(site.memory.bucket().in_flight_max >= 3);
    assert_eq!(beyond_packs(&site), 8 + 2 * 16);
}

#[test]
fn incremental_backup_of_the_largest_volume_needs_ten_non_pack_requests() {
    let mut site = Site::new(256 * TIB_BLOCKS);
    site.store.tuning.commit_interval = Duration::MAX;
    site.volume
        .write((SECTION - 1..256 * TIB_BLOCKS).step_by(SECTION as usize), 1);
    site.backup();
    site.volume.write([256 * TIB_BLOCKS - 2], 2);
    assert!(peak("an increment of 256 TiB", || drop(site.backup())) < 8);
    assert_eq!(beyond_packs(&site), 10);
    site.restore("b2").unwrap();
}
