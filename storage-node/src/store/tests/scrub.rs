//! The scrub: what it finds, and how a pass goes on after a restart.

use bytes::Bytes;
use cairn_proto::block::{ApplyMode, BlockState, Content, Cursor};
use cairn_proto::disk::{DeviceBlock, DiskError, DiskOp};
use cairn_proto::ids::{ChunkIndex, Epoch, Generation, Layer, Seq, Version};
use cairn_proto::message::{Verifier, WritePurpose};

use super::rig::*;
use crate::store::api::{
    DamageCause, DamagedBlock, DamagedMetadata, MetadataKind, StoreError, StoreReply, StoreRequest, WriteContent,
};
use crate::store::format::superblock::{CHECKPOINT_PLACES, SPACE_START};
use crate::store::limits::{MAP_PAGE_BLOCKS, SCRUB_MAP_PAGES_MAX};
use crate::store::{Inner, ScrubCursor, ScrubState, StoreLimits};
use crate::testing::Fault;

/// What one pass has found.
#[derive(Default, Debug)]
struct Pass {
    checked: u64,
    requests: u32,
    damaged: Vec<DamagedBlock>,
    metadata: Vec<DamagedMetadata>,
}

impl Pass {
    fn blocks(&self) -> Vec<(u32, u32)> {
        self.damaged.iter().map(|found| (found.chunk.0, found.block)).collect()
    }

    fn is_clean(&self) -> bool {
        self.damaged.is_empty() && self.metadata.is_empty()
    }
}

/// A whole pass; device operations that `fault` says fail.
fn pass_with(rig: &mut Rig, blocks_max: u32, fault: impl Fn(&DiskOp) -> Option<Fault>) -> Pass {
    let mut pass = Pass::default();
    let mut from = ScrubCursor::START;
    loop {
        pass.requests += 1;
        let ticket = rig.submit(StoreRequest::Scrub { from, blocks_max });
        while rig.step_with(&fault) {}
        let Some(StoreReply::Scrubbed {
            checked,
            damaged,
            metadata,
            next,
        }) = rig.replies.remove(&ticket)
        else {
            panic!("a scrub is answered")
        };
        assert!(checked < blocks_max + 256, "{checked} blocks of {blocks_max} at once");
        pass.checked += u64::from(checked);
        pass.damaged.extend(damaged);
        pass.metadata.extend(metadata);
        match next {
            None => return pass,
            Some(next) => {
                let goes_on = next > from || next == ScrubCursor::START;
                assert!(goes_on, "{next:?} is not behind {from:?}");
            }
        }
        from = next.expect("it was looked at");
    }
}

fn pass(rig: &mut Rig) -> Pass {
    pass_with(rig, 256, |_| None)
}

fn place_of(rig: &Rig, chunk: u32, block: u32, seq: u64) -> DeviceBlock {
    let content = content(range(chunk, block, 1).volume_block(0), version(seq));
    rig.find(&content).expect("it was written")
}

fn state(pass: u64, block: u32) -> ScrubState {
    let at = Cursor {
        chunk: ChunkIndex(3),
        layer: Layer(1),
        block,
    };
    ScrubState {
        pass,
        cursor: Some(ScrubCursor { group: GROUP, at }),
        begun_s: 1_700_000_000,
        checked: 55,
        damaged: 2,
        finished_pass: pass - 1,
        ..ScrubState::default()
    }
}

#[test]
fn scrub_progress_survives_power_cuts_and_checkpoints() {
    let mut rig = Rig::new(1024, StoreLimits::tiny(), 1);
    assert_eq!(rig.store.scrub_state(), ScrubState::default());
    rig.create();
    for (block, writes) in [(77, 0), (99, 200)] {
        let reply = rig.call(StoreRequest::SaveScrub { state: state(4, block) });
        assert!(matches!(reply, StoreReply::Durable { .. }), "{reply:?}");
        // Without writes it is in the log, with many of them in a checkpoint.
        let checkpoints = rig.store.counters().checkpoints;
        (0..writes).for_each(|i| drop(rig.write(0, i % 64, 1, 1 + u64::from(i))));
        assert_eq!(rig.store.counters().checkpoints > checkpoints + 2, writes > 0);
        rig = rig.reopen(true);
        rig.settle();
        assert_eq!(rig.store.scrub_state(), state(4, block));
    }
}

/// Data, holes and layers over several chunks.
fn filled(limits: StoreLimits) -> Rig {
    let mut rig = Rig::new(2048, limits, 1);
    rig.create();
    for (i, start) in (0..12u32).zip((0..).step_by(300)) {
        rig.write(i % 3, start, 40, 10 + u64::from(i));
    }
    rig.call(hole_request(0, 310, 600, 30, WriteContent::Zero));
    rig.call(hole_request(1, 0, 64, 31, WriteContent::Discard));
    rig.snapshot(4);
    rig.put(1500, 20, 4001);
    rig
}

#[test]
fn scrub_checks_every_block_once_at_any_step_size() {
    let mut rig = filled(StoreLimits::tiny());
    let data = rig.store.space().data;
    let mut requests = Vec::new();
    for blocks_max in [1, 50, 100_000] {
        let pass = pass_with(&mut rig, blocks_max, |_| None);
        assert!(pass.is_clean(), "{pass:?}");
        assert_eq!(pass.checked, data, "{blocks_max} at once");
        requests.push(pass.requests);
    }
    assert!(requests[0] > requests[1] && requests[2] == 1, "{requests:?}");
    rig.store.check_invariants();
}

#[test]
fn scrub_finds_corruption_and_same_version_copy_repairs_it() {
    let mut rig = filled(StoreLimits::tiny());
    let at = place_of(&rig, 2, 610, 12);
    rig.device.flip_bit(at, 77);
    let found = pass(&mut rig);
    let expected = DamagedBlock {
        group: GROUP,
        layer: Layer(0),
        chunk: ChunkIndex(2),
        block: 610,
        version: version(12),
        cause: DamageCause::Mismatch,
    };
    assert_eq!((found.damaged, found.metadata), (vec![expected], vec![]));
    assert_eq!(rig.store.counters().blocks_damaged, 1);
    let written = rig.store.counters().blocks_written;
    rig.call(copy_request(2, 600, 40, 12));
    assert_eq!(
        rig.store.counters().blocks_written,
        written + 1,
        "only that one is written"
    );
    assert!(pass(&mut rig).is_clean());
    rig.call(copy_request(2, 600, 40, 12));
    assert_eq!(
        rig.store.counters().blocks_written,
        written + 1,
        "it is damaged no more"
    );
}

#[test]
fn lost_block_stays_lost_until_repaired_or_overwritten() {
    let mut rig = filled(StoreLimits::tiny());
    let at = range(2, 610, 2);
    let states = |rig: &mut Rig| {
        let group = GROUP;
        let layer = Layer(0);
        let reply = rig.call(StoreRequest::Read {
            group,
            layer,
            range: at,
            born_only: false,
            verifier: Verifier::Device,
        });
        let StoreReply::Read { blocks, .. } = reply else {
            panic!("{reply:?}")
        };
        let state = |block: &BlockState| (block.content == Content::Damaged, block.version);
        blocks.iter().map(state).collect::<Vec<_>>()
    };
    let lost = BlockState {
        content: Content::Damaged,
        version: version(50),
    };
    rig.call(StoreRequest::Copy {
        group: GROUP,
        layer: Layer(0),
        range: at,
        blocks: vec![lost; 2],
        bytes: Bytes::new(),
        apply: ApplyMode::IfNewer,
    });
    // From the log, and from a checkpoint.
    for writes in [0, 200] {
        (0..writes).for_each(|i| drop(rig.write(0, i % 64, 1, 100 + u64::from(i))));
        rig = rig.reopen(true);
        rig.settle();
        assert_eq!(states(&mut rig), [(true, version(50)); 2]);
    }
    rig.call(copy_request(2, 610, 2, 13));
    assert_eq!(states(&mut rig), [(true, version(50)); 2], "not an older version");
    let found = pass(&mut rig).damaged;
    assert!(
        found.len() == 2 && found.iter().all(|found| found.cause == DamageCause::Lost),
        "{found:?}"
    );
    rig.call(copy_request(2, 610, 1, 50));
    rig.write(2, 611, 1, 51);
    assert_eq!(states(&mut rig), [(false, version(50)), (false, version(51))]);
    assert!(pass(&mut rig).is_clean());
    rig.store.check_invariants();
}

/// Who takes a volume over asks for what is new, and for all damage.
#[test]
fn blocks_lost_before_open_appear_in_change_lists() {
    let mut rig = filled(StoreLimits::tiny());
    let at = range(2, 610, 2);
    let lost = BlockState {
        content: Content::Damaged,
        version: version(50),
    };
    rig.call(StoreRequest::Copy {
        group: GROUP,
        layer: Layer(0),
        range: at,
        blocks: vec![lost; 2],
        bytes: Bytes::new(),
        apply: ApplyMode::IfNewer,
    });
    let volume = GROUP.volume;
    let generation = version(1).generation();
    rig.call(StoreRequest::Seal { volume, generation });
    // The first opening begins a checkpoint, and so the second one reads nothing of the copy in the log.
    for _ in 0..2 {
        rig = rig.reopen(true);
        rig.settle();
    }
    let list = |rig: &mut Rig, above| {
        let mut found = Vec::new();
        let mut from = Some(Cursor::default());
        while let Some(cursor) = from {
            let reply = rig.call(StoreRequest::Collect {
                group: GROUP,
                from: cursor,
                to: Cursor::END,
                above,
                runs_max: 100,
                born_only: true,
            });
            let StoreReply::Collected { runs, next } = reply else {
                panic!("{reply:?}")
            };
            found.extend(
                runs.iter()
                    .map(|run| (run.range, run.state.content == Content::Damaged)),
            );
            from = next;
        }
        found
    };
    // The next holder compares everything, the one after it what is new.
    assert!(list(&mut rig, Version::ZERO).contains(&(at, true)));
    let later = Version::new(Generation::new(2).unwrap(), Seq::MAX);
    assert!(rig.store.recent_covers(GROUP, later));
    assert_eq!(list(&mut rig, later), [(at, true)]);
}

fn damage(rig: &Rig) -> Vec<(u32, u32, u32)> {
    let runs = rig.store.damage();
    runs.map(|(_, _, range)| (range.chunk().0, range.start(), range.count()))
        .collect()
}

#[test]
fn known_damage_is_reported_with_its_version_until_repaired_or_removed() {
    let mut rig = filled(StoreLimits::tiny());
    for block in [610, 611, 613] {
        let at = place_of(&rig, 2, block, 12);
        rig.device.flip_bit(at, 77);
    }
    assert!(damage(&rig).is_empty());
    assert_eq!(pass(&mut rig).damaged.len(), 3);
    assert_eq!(damage(&rig), [(2, 610, 2), (2, 613, 1)]);
    let list = |rig: &mut Rig| {
        let from = Cursor {
            chunk: ChunkIndex(2),
            layer: Layer(0),
            block: 609,
        };
        let to = Cursor { block: 615, ..from };
        let above = Version::ZERO;
        let runs_max = 100;
        let group = GROUP;
        let reply = rig.call(StoreRequest::Collect {
            group,
            from,
            to,
            above,
            runs_max,
            born_only: true,
        });
        let StoreReply::Collected { runs, .. } = reply else {
            panic!("{reply:?}")
        };
        let run = |run: &cairn_proto::block::Run| {
            assert_eq!(
                run.state.version,
                version(12),
                "damage does not change what it is a copy of"
            );
            (
                run.range.start(),
                run.range.count(),
                run.state.content == Content::Damaged,
            )
        };
        runs.iter().map(run).collect::<Vec<_>>()
    };
    let expected = [
        (609, 1, false),
        (610, 2, true),
        (612, 1, false),
        (613, 1, true),
        (614, 1, false),
    ];
    assert_eq!(list(&mut rig), expected);
    // An older copy changes nothing, one of the same version mends.
    rig.call(copy_request(2, 610, 1, 11));
    assert_eq!(damage(&rig), [(2, 610, 2), (2, 613, 1)]);
    rig.call(copy_request(2, 610, 1, 12));
    assert_eq!(damage(&rig), [(2, 611, 1), (2, 613, 1)]);
    // What is discarded is not damaged any more, and nothing of a replica that is dropped.
    rig.call(StoreRequest::Write {
        group: GROUP,
        layer: Layer(0),
        range: range(2, 611, 1),
        version: version(90),
        content: WriteContent::Discard,
        purpose: WritePurpose::Guest,
    });
    assert_eq!(damage(&rig), [(2, 613, 1)]);
    assert_eq!(rig.store.counters().blocks_repaired, 2);
    rig.call(StoreRequest::DropReplica {
        group: GROUP,
        epoch: Epoch(1),
    });
    assert!(damage(&rig).is_empty() && rig.store.damaged_blocks() == 0);
}

#[test]
fn bad_sector_damages_only_its_block_and_clears_when_readable_again() {
    let mut rig = filled(StoreLimits::tiny());
    let bad = place_of(&rig, 2, 610, 12).0;
    let hits =
        |op: &DiskOp| matches!(op, DiskOp::Read { at, blocks, .. } if (at.0..at.0 + u64::from(*blocks)).contains(&bad));
    let found = pass_with(&mut rig, 256, |op| hits(op).then(Fault::default));
    assert_eq!(found.blocks(), [(2, 610)]);
    assert_eq!(found.damaged[0].cause, DamageCause::Unreadable(DiskError { errno: 5 }));
    assert_eq!(found.checked, rig.store.space().data);
    assert!(pass(&mut rig).is_clean());
    let written = rig.store.counters().blocks_written;
    rig.call(copy_request(2, 600, 40, 12));
    assert_eq!(rig.store.counters().blocks_written, written, "there is nothing to mend");
}

#[test]
fn scrub_does_not_mistake_concurrent_writes_for_damage() {
    for seed in 0..cairn_testkit::seeds(5, 20) {
        let limits = StoreLimits {
            overwrite_reserve_blocks: 32,
            ..StoreLimits::tiny()
        };
        // Small enough that what is given back is soon used again.
        let mut rig = Rig::new(400, limits, seed);
        rig.create();
        rig.write(0, 200, 110, 1);
        let mut seq = 2;
        let mut from = ScrubCursor::START;
        let mut scrub = None;
        let mut passes = 0;
        while passes < 6 {
            if scrub.is_none() {
                scrub = Some(rig.submit(StoreRequest::Scrub { from, blocks_max: 60 }));
            }
            if rig.prng.chance(1, 2) {
                let start = rig.prng.between(200, 300) as u32;
                let count = rig.prng.between(1, 10) as u32;
                rig.submit(write_request(0, start, count, seq));
                seq += 1;
            }
            for _ in 0..rig.prng.below(6) {
                rig.step();
            }
            if let Some(reply) = scrub.and_then(|ticket| rig.replies.remove(&ticket)) {
                let StoreReply::Scrubbed {
                    damaged,
                    metadata,
                    next,
                    ..
                } = reply
                else {
                    panic!("a scrub is answered")
                };
                assert_eq!((damaged, metadata), (vec![], vec![]), "seed {seed}, write {seq}");
                (scrub, from) = (None, next.unwrap_or(ScrubCursor::START));
                passes += u32::from(next.is_none());
            }
        }
        rig.settle();
        rig.store.check_invariants();
    }
}

#[test]
fn scrub_finds_damage_in_any_metadata() {
    let mut rig = filled(StoreLimits::tiny());
    rig.settle();
    let last = DeviceBlock(rig.device.geometry().blocks - 1);
    let newest = CHECKPOINT_PLACES[(rig.store.counters().checkpoints as usize + 1) % 2];
    for (at, kind) in [
        (DeviceBlock(0), MetadataKind::Superblock),
        (DeviceBlock(1), MetadataKind::Superblock),
        (last, MetadataKind::Superblock),
        (newest, MetadataKind::CheckpointHeader),
    ] {
        rig.device.flip_bit(at, 99);
        let found = pass(&mut rig);
        let named: Vec<_> = found.metadata.iter().map(|m| (m.kind, m.place, m.cause)).collect();
        assert_eq!(named, [(kind, at, DamageCause::Mismatch)], "{found:?}");
        assert!(found.damaged.is_empty());
        let is_superblock = kind == MetadataKind::Superblock;
        assert_eq!(found.metadata[0].is_repaired, is_superblock);
        if is_superblock {
            assert!(pass(&mut rig).is_clean(), "it is written anew from another copy");
        } else {
            rig.device.flip_bit(at, 99);
        }
    }
    rig = rig.reopen(true);
    rig.settle();
    assert!(pass(&mut rig).is_clean());
}

#[test]
fn scrub_finds_damaged_map_page_copy_and_checkpoint_rewrites_it() {
    for copy in 0..2 {
        let mut rig = filled(StoreLimits::tiny());
        rig.settle();
        let home = map_homes(&rig)[0];
        let at = DeviceBlock(home.places[copy]);
        rig.device.flip_bit(at, 99);
        let found = pass(&mut rig);
        let named: Vec<_> = found
            .metadata
            .iter()
            .map(|m| (m.kind, m.place, m.is_repaired))
            .collect();
        assert_eq!(named, [(MetadataKind::MapPage, at, true)], "{found:?}");
        let checkpoints = rig.store.counters().checkpoints;
        for seq in 0.. {
            if rig.store.counters().checkpoints > checkpoints {
                break;
            }
            rig.write(9, 0, 1, 1000 + seq);
        }
        assert!(pass(&mut rig).is_clean());
    }
}

/// That of a large device is a gibibyte: read at once it would keep a disk from everybody else for minutes.
#[test]
fn scrub_reads_free_space_map_a_few_pages_at_a_time() {
    const PAGES: u64 = 20;
    let mut rig = Rig::new(PAGES * MAP_PAGE_BLOCKS, StoreLimits::tiny(), 1);
    rig.create();
    for page in 0..PAGES - 1 {
        rig.write(page as u32, 0, 64, 1);
        // Until the device is opened again nothing more is written among the blocks of this page.
        let Inner::Running(engine) = &mut rig.store.inner else {
            panic!("it is open")
        };
        let blocks = (page * MAP_PAGE_BLOCKS).max(SPACE_START)..(page + 1) * MAP_PAGE_BLOCKS;
        for block in blocks {
            engine.cx.space.allocator.allocate(block);
        }
    }
    let map = rig.engine().cx.space.map_mut();
    (0..PAGES).for_each(|page| map.rewrite(map.page_of(page * MAP_PAGE_BLOCKS)));
    rig.checkpoint();
    let mut rig = rig.reopen(false);
    rig.settle();
    let homes = map_homes(&rig);
    assert!(homes.len() > 2 * SCRUB_MAP_PAGES_MAX);
    let last = DeviceBlock(homes.last().expect("some are").places[1]);
    rig.device.flip_bit(last, 99);
    let from = ScrubCursor::START;
    let blocks_max = 1;
    let mut found = Vec::new();
    loop {
        let before = rig.completed;
        let StoreReply::Scrubbed { metadata, next, .. } = rig.call(StoreRequest::Scrub { from, blocks_max }) else {
            panic!("a scrub is answered")
        };
        let reads = rig.completed - before;
        assert!(reads < 2 * SCRUB_MAP_PAGES_MAX as u64 + 10, "{reads} reads at once");
        found.extend(metadata.iter().map(|found| (found.kind, found.place)));
        if next != Some(from) {
            break;
        }
    }
    assert_eq!(found, [(MetadataKind::MapPage, last)]);
}

/// Fills so many index pages that most are not in memory.
fn many_pages(checkpoint_dirty_pages: usize) -> Rig {
    let limits = StoreLimits {
        checkpoint_dirty_pages,
        index_memory_max: 6 << 10,
        ..page_by_page()
    };
    let mut rig = Rig::new(2048, limits, 1);
    rig.create();
    for page in 0..40 {
        rig.write(page / 20, page % 20 * 256, 3, 1 + u64::from(page));
    }
    rig.advance_time();
    rig
}

#[test]
fn scrub_does_not_disturb_index_cache() {
    let mut rig = many_pages(20);
    let before = rig.store.counters();
    assert!(before.index_pages_resident < 20);
    let found = pass(&mut rig);
    assert_eq!((found.checked, found.is_clean()), (120, true));
    let after = rig.store.counters();
    assert_eq!(after.index_pages_resident, before.index_pages_resident);
    assert_eq!(after.index_loads, before.index_loads);
    assert_eq!(after.index_evictions, before.index_evictions);
}

#[test]
fn scrub_reports_corrupt_index_pages_and_rewrites_cached_ones() {
    rotten_index_pages(20);
}

/// What is in memory is not given up because a checkpoint is being written when it is found.
#[test]
fn corrupt_index_pages_are_rewritten_even_during_checkpoint() {
    rotten_index_pages(4);
}

fn rotten_index_pages(checkpoint_dirty_pages: usize) {
    let mut rig = many_pages(checkpoint_dirty_pages);
    for at in (4..rig.device.geometry().blocks).map(DeviceBlock) {
        if (1..=40).any(|seq| has_page_with(rig.device.peek(at), seq)) {
            rig.device.flip_bit(at, 12_345);
        }
    }
    let found = pass(&mut rig);
    assert!(found.damaged.is_empty());
    let (mended, lost): (Vec<DamagedMetadata>, Vec<_>) = found.metadata.iter().partition(|m| m.is_repaired);
    assert!(
        !mended.is_empty() && lost.len() > 20,
        "{} and {}",
        mended.len(),
        lost.len()
    );
    let is_page =
        |m: &&DamagedMetadata| matches!(m.kind, MetadataKind::IndexPage { .. }) && m.cause == DamageCause::Mismatch;
    assert!(found.metadata.iter().all(|m| is_page(&m)), "{found:?}");
    assert_eq!(Vec::from_iter(rig.store.lost_replicas()), [GROUP], "without any read");
    // After the next checkpoint the ones that were in memory are whole again, and the others still damaged.
    (0..30).for_each(|i| drop(rig.write(5, i * 256, 1, 100 + u64::from(i))));
    rig.settle();
    assert_eq!(Vec::from_iter(rig.store.lost_replicas()), [GROUP]);
    let kinds = |found: &[DamagedMetadata]| Vec::from_iter(found.iter().map(|m| m.kind));
    assert_eq!(kinds(&pass(&mut rig).metadata), kinds(&lost));
}

#[test]
fn only_one_scrub_runs_at_a_time() {
    let mut rig = filled(StoreLimits::tiny());
    let request = StoreRequest::Scrub {
        from: ScrubCursor::START,
        blocks_max: 10,
    };
    rig.submit(request.clone());
    let reply = rig.call(request);
    assert!(matches!(reply, StoreReply::Failed(StoreError::Busy)), "{reply:?}");
}

#[test]
fn scrub_still_finds_damage_after_a_write_error_has_stopped_the_store() {
    let mut rig = filled(StoreLimits::tiny());
    rig.submit(write_request(0, 0, 4, 99));
    while rig.step_with(|op| matches!(op, DiskOp::Write { .. }).then(Fault::default)) {}
    let at = place_of(&rig, 2, 610, 12);
    rig.device.flip_bit(at, 77);
    assert_eq!(pass(&mut rig).blocks(), [(2, 610)]);
}
