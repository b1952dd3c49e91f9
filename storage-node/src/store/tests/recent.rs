//! Lists of what is new: from the list of recent changes, and by a walk where that does not reach.

use cairn_proto::block::{ApplyMode, BlockState, Content, Cursor, Run};
use cairn_proto::disk::{DeviceBlock, DiskOp};
use cairn_proto::ids::{ChunkIndex, Epoch, Generation, GroupId, Layer, Version, VolumeId};
use cairn_proto::message::WritePurpose;
use cairn_proto::planted::Planted;

use super::rig::*;
use crate::store::api::{StoreReply, StoreRequest, WriteContent};
use crate::store::index::recent::RecentChanges;
use crate::store::limits::{COLLECT_LOADS_MAX, RECENT_CHUNK_CHANGES_MAX};
use crate::store::{Inner, MemoryShare, StoreLimits};
use crate::testing::Prng;
use crate::testing::store::workload::Workload;

fn collect(group: GroupId, (from, to): (Cursor, Cursor), above: Version, runs_max: usize) -> StoreRequest {
    StoreRequest::Collect {
        group,
        from,
        to,
        above,
        runs_max,
        born_only: true,
    }
}

/// All answers to a list. No request reads more than its bound.
fn list_part(rig: &mut Rig, group: GroupId, part: (Cursor, Cursor), above: Version, runs_max: usize) -> Vec<Run> {
    let mut found = Vec::new();
    let mut from = Some(part.0);
    while let Some(cursor) = from {
        let before = loads(rig);
        let reply = rig.call(collect(group, (cursor, part.1), above, runs_max));
        let StoreReply::Collected { runs, next } = reply else {
            panic!("{reply:?}")
        };
        assert!(loads(rig) - before <= COLLECT_LOADS_MAX as u64);
        assert!(next.is_none_or(|next| next > cursor), "{next:?} after {cursor:?}");
        for run in runs {
            join(&mut found, run);
        }
        from = next;
    }
    found
}

/// Appends a run. The end of an answer may have split it from the one before.
fn join(runs: &mut Vec<Run>, run: Run) {
    let ends_at = |last: &Run| (last.layer, last.range.chunk(), last.range.end(), last.state);
    match runs.last_mut() {
        Some(last) if ends_at(last) == (run.layer, run.range.chunk(), run.range.start(), run.state) => {
            last.range = range(
                run.range.chunk().0,
                last.range.start(),
                last.range.count() + run.range.count(),
            );
        }
        _ => runs.push(run),
    }
}

fn list(rig: &mut Rig, above: Version) -> Vec<Run> {
    list_part(rig, GROUP, (Cursor::default(), Cursor::END), above, 1920)
}

fn seqs(runs: &[Run]) -> Vec<u64> {
    runs.iter().map(|run| run.state.version.seq().get()).collect()
}

/// Index pages and leaves that were read.
fn loads(rig: &Rig) -> u64 {
    let counters = rig.store.counters();
    counters.index_loads + counters.leaf_loads
}

fn swap_recent(rig: &mut Rig, recent: RecentChanges) -> RecentChanges {
    let Inner::Running(engine) = &mut rig.store.inner else {
        panic!("it is open")
    };
    std::mem::replace(engine.cx.index.recent_mut(), recent)
}

fn reopened(rig: Rig) -> Rig {
    let mut rig = rig.reopen(true);
    rig.settle();
    rig
}

/// Tells a watermark, and waits for the checkpoint that keeps it.
fn keep_stable(rig: &mut Rig, seq: u64) {
    rig.store.note_stable(rig.now, GROUP, version(seq));
    while rig.store.poll_timeout().is_some() {
        rig.advance_time();
    }
}

/// A store with little memory, and a block in each of so many index pages. Page `n` has version `n + 1`.
fn scattered(pages: u32, recent_changes_max: usize) -> Rig {
    let limits = StoreLimits {
        recent_changes_max,
        index_memory_max: 64 << 10,
        block_pages_max: 1,
        ..StoreLimits::default()
    };
    let mut rig = Rig::new(32768, limits, 1);
    rig.create();
    for page in 0..pages {
        rig.write(page / 64, page % 64 * 256, 1, 1 + u64::from(page));
    }
    rig
}

/// Random requests, with snapshots on odd seeds, and power cuts. Each list must be what a walk finds.
pub(super) fn story(seed: u64, planted: Planted) -> u32 {
    let mut prng = Prng::new(seed);
    let limits = StoreLimits {
        recent_changes_max: [8, 64, 4000][seed as usize % 3],
        planted,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(8192, limits.clone(), seed);
    let mut workload = Workload::new(600, 12);
    let mut known = 0;
    let mut versions = vec![Version::ZERO];
    for _ in 0..400 {
        if rig.store.replica_of(GROUP).is_none() {
            rig.create();
        }
        let request = match seed % 2 {
            0 => workload.request(&mut prng, true),
            _ => workload.request_with_views(&mut prng, &rig.store, true, true),
        };
        if let StoreRequest::Write { version, .. } = &request {
            versions.push(*version);
        }
        rig.call(request);
        let mut recent = |back: u64| versions[versions.len().saturating_sub(1 + prng.below(back) as usize)];
        let stable = recent(60);
        let above = recent(40);
        match prng.below(20) {
            0 => rig = reopened(rig),
            1..=3 => rig.store.note_stable(rig.now, GROUP, stable),
            _ => {}
        }
        if rig.store.replica_of(GROUP).is_none() || rig.store.is_index_lost(GROUP) {
            continue;
        }
        known += u32::from(rig.store.recent_covers(GROUP, above));
        let from = Cursor {
            chunk: ChunkIndex(prng.below(2) as u32 * 3),
            layer: rig.store.table(GROUP.volume).map_or(Layer(0), |held| held.table.head()),
            block: prng.below(600) as u32,
        };
        let block = from.block + prng.between(1, 600) as u32;
        let part = [(from, Cursor { block, ..from }), (Cursor::default(), Cursor::END)][prng.below(2) as usize];
        let listed = list_part(&mut rig, GROUP, part, above, prng.between(1, 600) as usize);
        let recent = swap_recent(&mut rig, RecentChanges::without_coverage(&limits, GROUP));
        let walked = list_part(&mut rig, GROUP, part, above, 50);
        swap_recent(&mut rig, recent);
        let differs = (0..=listed.len()).find(|at| listed.get(*at) != walked.get(*at));
        let differs = differs.map(|at| (listed.get(at), walked.get(at)));
        assert_eq!(differs, None, "seed {seed}, above {above}");
    }
    rig.store.check_invariants();
    known
}

#[test]
fn recent_changes_list_matches_index_walk() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    let known: u32 = (0..12).map(|seed| story(seed, Planted::Nothing)).sum();
    assert!(known > 2000, "{known} lists came from it");
}

#[test]
fn listing_recent_changes_after_power_cut_needs_no_reads() {
    let mut rig = scattered(1000, 1 << 20);
    keep_stable(&mut rig, 990);
    rig.write(3, 16000, 2, 2000);
    let mut rig = reopened(reopened(rig));
    assert_eq!(rig.store.stables().collect::<Vec<_>>(), [(GROUP, version(990))]);
    let reads = rig.store.counters().device_reads;
    // A member that was away is far behind the watermark.
    let found = seqs(&list(&mut rig, version(300)));
    assert_eq!(found, [2000].into_iter().chain(301..=1000).collect::<Vec<_>>());
    assert_eq!(rig.store.counters().device_reads, reads);
}

#[test]
fn checkpoint_writes_only_tail_of_changes_list() {
    let mut rig = scattered(0, 1 << 20);
    let mut written = Vec::new();
    for (seqs, stable) in [(1..=30_000, 1), (30_001..=30_005, 2)] {
        let before = rig.store.counters().checkpoint_blocks;
        for seq in seqs {
            rig.submit(hole_request(seq as u32 % 64, 0, 256, seq, WriteContent::Zero));
            if seq % 64 == 0 {
                rig.settle();
            }
        }
        rig.settle();
        keep_stable(&mut rig, stable);
        written.push(rig.store.counters().checkpoint_blocks - before);
    }
    assert!(written[0] > 30_000 / 170 && written[1] < 10, "{written:?} blocks");
    assert_eq!(reopened(rig).store.counters().recent_changes, 30_005);
}

#[test]
fn device_persists_new_watermark_when_idle_and_on_close() {
    let mut rig = scattered(10, 64);
    keep_stable(&mut rig, 5);
    let mut rig = reopened(rig);
    assert_eq!(rig.store.stables().collect::<Vec<_>>(), [(GROUP, version(5))]);
    assert_eq!(rig.store.poll_timeout(), None, "nothing is new");
    rig.store.note_stable(rig.now, GROUP, version(9));
    assert!(!rig.store.prepare_to_close(rig.now));
    rig.take_actions();
    rig.settle();
    assert!(rig.store.prepare_to_close(rig.now));
    assert_eq!(reopened(rig).store.stables().collect::<Vec<_>>(), [(GROUP, version(9))]);
}

#[test]
fn busy_device_spaces_watermark_checkpoints_by_their_cost() {
    let checkpoints = |stable_checkpoint_blocks| {
        let limits = StoreLimits {
            stable_checkpoint_blocks,
            ..StoreLimits::default()
        };
        let mut rig = Rig::new(8192, limits, 1);
        rig.create();
        let before = rig.store.counters().checkpoints;
        // A write each second.
        for seq in 1..=200 {
            rig.now += std::time::Duration::from_secs(1);
            rig.write(0, 0, 1, seq);
            rig.store.note_stable(rig.now, GROUP, version(seq));
        }
        let made = rig.store.counters().checkpoints - before;
        keep_stable(&mut rig, 200);
        assert_eq!(
            reopened(rig).store.stables().collect::<Vec<_>>(),
            [(GROUP, version(200))]
        );
        made
    };
    let cheap = checkpoints(1024);
    let dear = checkpoints(1);
    assert!(cheap >= 18 && (1..cheap / 2).contains(&dear), "{cheap} and {dear}");
}

#[test]
fn busy_volume_does_not_evict_idle_volumes_from_the_recent_changes_list() {
    let mut rig = scattered(0, 4096);
    let idle = (100..1100).map(|volume| GroupId {
        volume: VolumeId(volume),
        ..GROUP
    });
    for group in idle.clone() {
        let role = 1;
        let epoch = Epoch(1);
        let config = Default::default();
        rig.call(StoreRequest::CreateReplica {
            group,
            role,
            epoch,
            config,
        });
        for seq in 1..=3 {
            rig.call(StoreRequest::Write {
                group,
                layer: Layer(0),
                range: range(seq as u32, 0, 256),
                version: version(seq),
                content: WriteContent::Zero,
                purpose: WritePurpose::Guest,
            });
        }
        rig.store.note_stable(rig.now, group, version(2));
    }
    for seq in 1..=12_000 {
        rig.call(hole_request(seq as u32 % 64, 0, 256, seq, WriteContent::Zero));
        rig.store.note_stable(rig.now, GROUP, version(seq));
    }
    let mut rig = reopened(rig);
    assert!(rig.store.counters().recent_changes <= 4096);
    assert!(rig.store.recent_covers(GROUP, version(10_000)) && !rig.store.recent_covers(GROUP, version(7000)));
    for group in idle {
        assert!(rig.store.recent_covers(group, version(2)), "{group}");
        let runs = list_part(&mut rig, group, (Cursor::default(), Cursor::END), version(2), 10);
        assert_eq!(seqs(&runs), [3]);
    }
}

#[test]
fn corrupt_changes_list_block_falls_back_to_index_walk() {
    let mut rig = scattered(100, 1 << 20);
    keep_stable(&mut rig, 90);
    let blocks = (0..rig.device.geometry().blocks).map(DeviceBlock);
    let blocks: Vec<_> = blocks
        .filter(|at| rig.device.peek(*at).starts_with(b"CAIRNCHG"))
        .collect();
    blocks.into_iter().for_each(|at| rig.device.flip_bit(at, 20));
    let mut rig = reopened(rig);
    assert!(!rig.store.recent_covers(GROUP, version(90)) && rig.store.recent_covers(GROUP, version(100)));
    assert_eq!(rig.store.stables().collect::<Vec<_>>(), [(GROUP, version(90))]);
    assert_eq!(seqs(&list(&mut rig, version(90))), (91..=100).collect::<Vec<_>>());
}

#[test]
fn resync_copy_over_a_newer_block_is_reflected_in_the_recent_changes_list() {
    let mut rig = scattered(3, 64);
    rig.call(StoreRequest::CopyHole {
        group: GROUP,
        layer: Layer(0),
        range: range(0, 512, 1),
        block: BlockState {
            content: Content::Zero,
            version: version(1),
        },
        apply: ApplyMode::Resync(Generation::new(2).unwrap()),
    });
    assert_eq!(seqs(&list(&mut rig, version(1))), [2]);
}

#[test]
fn chunk_with_too_many_recent_changes_is_listed_from_its_index_pages() {
    let mut rig = scattered(0, 1 << 20);
    let last = RECENT_CHUNK_CHANGES_MAX as u64 + 2;
    for seq in 1..=last {
        rig.call(hole_request(0, seq as u32 % 2 * 256, 256, seq, WriteContent::Zero));
    }
    assert_eq!(seqs(&list(&mut rig, Version::ZERO)), [last, last - 1]);
}

/// A store that was just opened, whose list of recent changes is too short for its 1000 pages.
fn beyond_the_list(index_memory_max: usize) -> Rig {
    let mut rig = scattered(1000, 8);
    keep_stable(&mut rig, 1000);
    let limits = StoreLimits {
        index_memory_max,
        ..rig.store.limits().clone()
    };
    let mut rig = Rig::opening(rig.device, limits, 1);
    rig.settle();
    rig
}

#[test]
fn index_walk_reads_each_page_once_even_with_little_memory() {
    for (memory, runs_max) in [(0, 1920), (0, 300), (40 << 10, 1920), (1 << 30, 1920)] {
        let mut rig = beyond_the_list(memory);
        let runs = list_part(&mut rig, GROUP, (Cursor::default(), Cursor::END), version(1), runs_max);
        assert_eq!(seqs(&runs), (2..=1000).collect::<Vec<_>>());
        let loads = rig.store.counters().index_loads;
        assert!(loads <= 1000, "{loads} reads with {memory} bytes");
    }
}

#[test]
fn index_walk_reads_pages_concurrently_and_skips_unneeded_ones() {
    let mut rig = beyond_the_list(1 << 30);
    let at = |block| Cursor {
        chunk: ChunkIndex(2),
        layer: Layer(0),
        block,
    };
    assert_eq!(
        seqs(&list_part(&mut rig, GROUP, (at(250), at(260)), version(1), 1920)),
        [130]
    );
    assert!(loads(&rig) <= 3, "two pages and their leaf");
    let before = rig.store.counters().index_loads;
    assert_eq!(list(&mut rig, version(900)).len(), 100);
    assert!(
        rig.store.counters().index_loads - before <= 104,
        "the pages of two chunks"
    );
    rig.submit(collect(GROUP, (Cursor::default(), Cursor::END), version(1), 1920));
    let mut together = 0;
    while rig.step() {
        let reads = rig.device.in_flight().filter(|op| matches!(op, DiskOp::Read { .. }));
        together = together.max(reads.count());
    }
    assert!(together > 1, "{together} pages at a time");
}

#[test]
fn index_walk_does_not_evict_pages_cached_for_guest_reads() {
    let mut rig = beyond_the_list(48 << 10);
    let guest = |rig: &mut Rig| {
        let before = rig.store.counters().index_loads;
        (0..40).for_each(|page| drop(rig.read(0, page * 256, 1)));
        rig.store.counters().index_loads - before
    };
    assert!(guest(&mut rig) > 0 && guest(&mut rig) == 0);
    assert_eq!(list(&mut rig, version(1)).len(), 999);
    assert_eq!(guest(&mut rig), 0);
}

#[test]
fn idle_store_follows_changes_of_its_memory_share() {
    let mut rig = beyond_the_list(1 << 30);
    let misses = |rig: &mut Rig| {
        let before = rig.store.counters();
        (0..1000).for_each(|page| drop(rig.read(page / 64, page % 64 * 256, 1)));
        let after = rig.store.counters();
        assert_eq!(
            after.index_hits + after.index_misses,
            before.index_hits + before.index_misses + 1000
        );
        after.index_misses - before.index_misses
    };
    let share = |index_bytes| MemoryShare {
        index_bytes,
        recent_changes: 8,
    };
    assert!(misses(&mut rig) > 0 && misses(&mut rig) == 0);
    let all = rig.store.counters().index_bytes_resident;
    rig.store.set_memory(rig.now, share(all as usize / 4));
    while rig.store.poll_timeout().is_some() {
        rig.advance_time();
    }
    assert!(rig.store.counters().index_bytes_resident < all / 3);
    rig.store.set_memory(rig.now, share(1 << 30));
    assert!(misses(&mut rig) > 0 && misses(&mut rig) == 0);
}
