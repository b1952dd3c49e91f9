//! Compression of cold data, with production's limits: what it saves, what it costs, and how a full device behaves.
//! Each test that measures a count prints it. Power cuts and snapshots are covered by the workloads in `testing`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_proto::block::{ApplyMode, BlockState, Content};
use cairn_proto::buffer::BlockBuf;
use cairn_proto::checksum::{Checksum, range_checksums};
use cairn_proto::disk::DeviceBlock;
use cairn_proto::ids::{Epoch, Generation, Layer};
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use cairn_proto::units::BlockRange;

use super::rig::*;
use crate::store::api::WriteContent;
use crate::store::format::record::Target;
use crate::store::limits::{POLICY_DELAY_MAX, RELIEF_STALL_MAX, RELIEF_WAIT_MAX, TIGHT_PERCENT};
use crate::store::{
    CompressionPolicy, Counters, ScrubCursor, StoreError, StoreLimits, StoreReply, StoreRequest, Urgency,
};
use crate::testing::Prng;

/// Numbers of random bytes at the start of a block. The rest is zeroes.
const HALF: usize = BLOCK_BYTES / 2;
const RANDOM: usize = BLOCK_BYTES;

const MINUTE: Duration = Duration::from_secs(60);

/// A store with compression enabled, and the checksums of the blocks that it must hold.
struct Volume {
    rig: Rig,
    prng: Prng,
    seq: u64,
    expected: BTreeMap<u32, Checksum>,
}

fn blocks(start: u32, count: u32) -> BlockRange {
    range(start / BLOCKS_PER_CHUNK, start % BLOCKS_PER_CHUNK, count)
}

fn read_of(start: u32, count: u32) -> StoreRequest {
    read_request(start / BLOCKS_PER_CHUNK, start % BLOCKS_PER_CHUNK, count)
}

impl Volume {
    fn new(device_blocks: u64) -> Volume {
        let limits = StoreLimits {
            headroom_percent: 5,
            ..StoreLimits::default()
        };
        let mut rig = Rig::new(device_blocks, limits, 1);
        rig.create();
        rig.compact_volume();
        Volume {
            rig,
            prng: Prng::new(2),
            seq: 0,
            expected: BTreeMap::new(),
        }
    }

    /// Returns a volume whose replica is younger than the device's policy.
    fn with_new_replica(device_blocks: u64) -> Volume {
        let mut volume = Volume::new(device_blocks);
        volume.rig.call(StoreRequest::DropReplica {
            group: GROUP,
            epoch: Epoch(1),
        });
        volume.rig.create();
        volume
    }

    /// Writes compressible data until a write gets no response, and returns that write's ticket.
    fn fill_until_a_write_waits(&mut self) -> u64 {
        let mut submit = |page: u32| {
            let (range, bytes) = (blocks(page * 256, 256), self.generate(256, HALF));
            let checksums = range_checksums(GROUP.volume, range, &bytes);
            let content = WriteContent::Data { bytes, checksums };
            let ticket = self
                .rig
                .submit(write(Layer(0), range, version(u64::from(page) + 1), content));
            self.rig.settle();
            (!self.rig.replies.contains_key(&ticket)).then_some(ticket)
        };
        (0..16).find_map(&mut submit).expect("a write waits")
    }

    /// Returns a volume with `pages` MiB of compressed half-random data.
    fn compressed(device_blocks: u64, pages: u32) -> Volume {
        let mut volume = Volume::new(device_blocks);
        volume.fill(pages, HALF);
        volume.wait(90 * MINUTE);
        volume
    }

    fn generate(&mut self, count: u32, random_bytes: usize) -> Bytes {
        let mut content = BlockBuf::zeroed(count as usize);
        for block in content.as_chunks_mut::<BLOCK_BYTES>().0 {
            for word in block[..random_bytes].as_chunks_mut::<8>().0 {
                word.copy_from_slice(&self.prng.next_u64().to_le_bytes());
            }
        }
        content.freeze()
    }

    /// Writes `bytes` from block `start` on, as a guest's write or, with `copy`, as a copy from another replica.
    fn store(&mut self, start: u32, bytes: Bytes, copy: Option<ApplyMode>) -> Result<(), StoreError> {
        let range = blocks(start, (bytes.len() / BLOCK_BYTES) as u32);
        let checksums = range_checksums(GROUP.volume, range, &bytes);
        self.seq += 1;
        let version = version(self.seq);
        let state = |checksum: &Checksum| BlockState {
            content: Content::Data(*checksum),
            version,
        };
        let request = match copy {
            Some(apply) => StoreRequest::Copy {
                group: GROUP,
                layer: Layer(0),
                range,
                blocks: checksums.iter().map(state).collect(),
                bytes,
                apply,
            },
            None => write(
                Layer(0),
                range,
                version,
                WriteContent::Data {
                    bytes,
                    checksums: checksums.clone(),
                },
            ),
        };
        if let StoreReply::Failed(error) = self.rig.call(request) {
            return Err(error);
        }
        self.expected.extend((start..).zip(checksums));
        Ok(())
    }

    fn write(&mut self, start: u32, count: u32, random_bytes: usize) -> Result<(), StoreError> {
        let bytes = self.generate(count, random_bytes);
        self.store(start, bytes, None)
    }

    fn fill(&mut self, pages: u32, random_bytes: usize) {
        for page in 0..pages {
            assert_eq!(
                self.write(page * 256, 256, random_bytes),
                Ok(()),
                "page {page} of {pages}"
            );
        }
    }

    fn overwrite_any_block(&mut self, random_bytes: usize) -> Result<(), StoreError> {
        let block = self.prng.below(self.expected.len() as u64) as u32;
        self.write(block, 1, random_bytes)
    }

    fn discard(&mut self, start: u32, count: u32) {
        self.seq += 1;
        let reply = self.rig.call(write(
            Layer(0),
            blocks(start, count),
            version(self.seq),
            WriteContent::Discard,
        ));
        assert!(matches!(reply, StoreReply::Durable { .. }), "{reply:?}");
        self.expected.retain(|block, _| !(start..start + count).contains(block));
    }

    /// Advances the clock, and runs the compression that is due then.
    fn wait(&mut self, time: Duration) {
        self.rig.now += time;
        while self.rig.is_compression_due() {
            self.rig.call(StoreRequest::Compress);
        }
    }

    fn set_policy(&mut self, policy: CompressionPolicy, is_automatic: bool) {
        self.rig
            .store
            .set_compression(self.rig.now, Some(Arc::new(policy)), is_automatic);
    }

    fn restart(mut self) -> Volume {
        self.rig = self.rig.reopen(true);
        self.rig.settle();
        self
    }

    fn counters(&self) -> Counters {
        self.rig.store.counters()
    }

    fn stored_per_raw(&self) -> f64 {
        self.rig.store.space().data as f64 / self.expected.len() as f64
    }

    fn used_percent(&self) -> u64 {
        let space = self.rig.store.space();
        space.used() * 100 / space.usable()
    }

    /// Returns the size in MiB of `percent` of the device's capacity.
    fn pages_for(&self, percent: u64) -> u32 {
        (self.rig.store.space().usable() * percent / 100).div_ceil(256) as u32
    }

    /// Asserts that every block has the content that was last acknowledged, and that no device block has leaked.
    fn verify(&mut self) {
        let mut found = BTreeMap::new();
        for start in (0..=*self.expected.keys().last().unwrap()).step_by(256) {
            let StoreReply::Read { blocks: states, bytes } = self.rig.call(read_of(start, 256)) else {
                panic!("block {start} can't be read")
            };
            let with_data = (start..)
                .zip(states)
                .filter(|(_, state)| matches!(state.content, Content::Data(_)));
            for ((block, _), content) in with_data.zip(bytes.concat().chunks(BLOCK_BYTES)) {
                found.insert(block, range_checksums(GROUP.volume, blocks(block, 1), content)[0]);
            }
        }
        assert!(found == self.expected, "the content differs");
        assert_eq!(self.rig.store.space().raw_data(), found.len() as u64);
        self.rig.store.check_invariants();
    }
}

fn assert_at_most(name: &str, value: f64, bound: f64) {
    println!("{name}: {value:.3} (at most {bound})");
    assert!(value <= bound, "{name} is {value}, above {bound}");
}

fn excluding_the_volume() -> CompressionPolicy {
    CompressionPolicy {
        excluded: [GROUP.volume].into(),
        ..CompressionPolicy::default()
    }
}

#[test]
fn half_random_data_takes_half_the_space_also_after_a_restart() {
    let mut volume = Volume::compressed(16 << 10, 8);
    assert_at_most("stored / raw, half", volume.stored_per_raw(), 0.52);
    // The first restart replays the records, and the second one reads a checkpoint.
    for _ in 0..2 {
        volume = volume.restart();
        volume.verify();
        assert_eq!(volume.rig.store.space().compressed, 8 * 256);
    }
}

#[test]
fn compressing_an_executable_adds_at_most_10_percent_container_overhead() {
    let program = std::fs::read(std::env::current_exe().unwrap()).unwrap();
    let mut volume = Volume::new(16 << 10);
    let mut frame_bytes = 0;
    for (page, content) in (0..8).zip(program.as_chunks::<{ 1 << 20 }>().0.iter()) {
        volume
            .store(page * 256, BlockBuf::copied_from(content).freeze(), None)
            .unwrap();
        let frames = content
            .chunks(BLOCK_BYTES)
            .map(|block| zstd::bulk::compress(block, 1).unwrap().len());
        frame_bytes += frames.sum::<usize>();
    }
    volume.wait(90 * MINUTE);
    let stored_bytes = volume.rig.store.space().data as usize * BLOCK_BYTES;
    assert_at_most(
        "stored / frames, a program",
        stored_bytes as f64 / frame_bytes as f64,
        1.1,
    );
    volume.verify();
}

#[test]
fn incompressible_data_is_sampled_once_and_never_rewritten() {
    let mut volume = Volume::new(16 << 10);
    volume.fill(8, RANDOM);
    let before = volume.counters();
    volume.wait(90 * MINUTE);
    let after = volume.counters();
    let read = after.device_blocks_read - before.device_blocks_read;
    assert_at_most("blocks read / blocks, random", read as f64 / 2048.0, 0.04);
    assert_eq!((after.blocks_incompressible, after.containers_written), (64, 0));
    assert_eq!(volume.rig.store.compression_demand(volume.rig.now), None);
}

#[test]
fn a_small_write_costs_the_same_on_compressed_and_on_raw_data() {
    let cost = |mut volume: Volume| {
        volume.rig.advance_time();
        let before = volume.counters();
        volume.rig.submit(write_request(0, 100, 1, 1000));
        while volume.rig.codec_jobs.is_empty() && volume.rig.step() {}
        assert!(volume.rig.codec_jobs.is_empty() && !volume.rig.is_compression_due());
        let after = volume.counters();
        [
            after.device_reads - before.device_reads,
            after.device_writes - before.device_writes,
            after.blocks_decompressed,
        ]
    };
    let mut raw = Volume::new(16 << 10);
    raw.fill(1, HALF);
    assert_eq!([cost(Volume::compressed(16 << 10, 1)), cost(raw)], [[0, 1, 0]; 2]);
}

#[test]
fn a_small_cold_read_takes_one_device_read_and_decodes_one_block() {
    let mut volume = Volume::compressed(16 << 10, 1);
    for block in 0..256 {
        let before = volume.counters();
        volume.rig.call(read_of(block, 1));
        let after = volume.counters();
        assert_eq!(after.device_reads - before.device_reads, 1);
        assert!(after.device_blocks_read - before.device_blocks_read <= 2);
        assert_eq!(after.blocks_decompressed - before.blocks_decompressed, 1);
    }
}

#[test]
fn reads_of_more_than_eight_compressed_blocks_are_decoded_off_the_device_thread() {
    let mut volume = Volume::compressed(16 << 10, 1);
    for (count, jobs) in [(8, 0), (9, 1)] {
        volume.rig.submit(read_of(0, count));
        while volume.rig.codec_jobs.is_empty() && volume.rig.step() {}
        assert_eq!(volume.rig.codec_jobs.len(), jobs);
    }
}

#[test]
fn compression_makes_randomly_written_data_sequential() {
    let mut volume = Volume::new(16 << 10);
    for number in 0..1024 {
        volume.write(number * 397 % 1024, 1, HALF).unwrap();
    }
    volume.wait(90 * MINUTE);
    let before = volume.counters().device_reads;
    volume.verify();
    assert_at_most(
        "device reads / cold MiB",
        (volume.counters().device_reads - before) as f64 / 4.0,
        4.0,
    );
}

#[test]
fn garbage_and_wear_stay_bounded_under_random_overwrites() {
    let mut volume = Volume::compressed(32 << 10, 10);
    let before = volume.counters().containers_written;
    let mut worst: f64 = 0.0;
    for _ in 0..30 {
        (0..256).for_each(|_| volume.overwrite_any_block(HALF).unwrap());
        volume.wait(90 * MINUTE);
        worst = worst.max(volume.stored_per_raw());
    }
    let written = volume.counters().containers_written - before;
    assert_at_most("stored / raw, worst of 30 rounds", worst, 0.70);
    assert_at_most("background writes / writes", written as f64 / (30.0 * 256.0), 3.5);
    volume.verify();
}

#[test]
fn compressed_device_stores_more_than_raw_capacity_and_accepts_random_overwrites() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    let mut volume = Volume::new(16 << 10);
    let pages = volume.pages_for(130);
    volume.fill(pages, HALF);
    // Compression runs only while a write waits, as if the guest were much faster.
    for number in 0..2 * pages * 256 {
        assert_eq!(volume.overwrite_any_block(HALF), Ok(()), "overwrite {number}");
    }
    let written = volume.counters().containers_written;
    println!(
        "containers written / blocks written: {:.2}",
        written as f64 / f64::from(3 * pages * 256)
    );
    volume.verify();
}

#[test]
fn a_rebuild_fits_onto_a_device_smaller_than_the_raw_replica() {
    let mut volume = Volume::new(16 << 10);
    let mut fullest = 0;
    for piece in 0..4 * volume.pages_for(143) {
        while volume.rig.store.throttles_copies() {
            volume.rig.call(StoreRequest::Compress);
        }
        let bytes = volume.generate(64, HALF);
        let resync = ApplyMode::Resync(Generation::new(1).unwrap());
        assert_eq!(volume.store(piece * 64, bytes, Some(resync)), Ok(()), "copy {piece}");
        fullest = fullest.max(volume.used_percent());
    }
    assert_at_most("fullness in percent during the rebuild", fullest as f64, 90.0);
    volume.verify();
}

#[test]
fn device_filled_by_incompressible_overwrites_still_accepts_repairs_and_discards() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    let mut volume = Volume::new(16 << 10);
    volume.fill(volume.pages_for(130), HALF);
    let refused = (0..)
        .step_by(64)
        .find(|start| volume.write(*start, 64, RANDOM).is_err())
        .unwrap();
    assert_eq!(volume.write(refused, 64, RANDOM), Err(StoreError::NoSpace));
    assert!((96..=97).contains(&volume.used_percent()), "{}", volume.used_percent());
    assert_eq!(volume.write(0, 64, RANDOM), Ok(()), "raw blocks can be overwritten");
    let repair = volume.generate(256, RANDOM);
    assert_eq!(volume.store(100 << 10, repair, Some(ApplyMode::IfNewer)), Ok(()));
    volume.verify();
    // These discards free no container by themselves.
    for block in (refused + 256..).step_by(2).take(2000) {
        volume.discard(block, 1);
    }
    // The device has no policy after the restart, as if the metadata service were unavailable.
    volume = volume.restart();
    assert_eq!(volume.write(refused, 64, RANDOM), Ok(()));
    volume.verify();
}

#[test]
fn blocked_write_fails_when_compression_frees_nothing() {
    let mut volume = Volume::new(4 << 10);
    let waiting = volume.fill_until_a_write_waits();
    let rig = &mut volume.rig;
    let since = rig.now;
    assert_eq!(rig.store.compression_demand(since).unwrap().urgency, Urgency::Blocking);
    (0..2).for_each(|_| rig.advance_time());
    assert!(matches!(rig.replies[&waiting], StoreReply::Failed(StoreError::NoSpace)));
    assert!(rig.now <= since + RELIEF_STALL_MAX);
}

#[test]
fn data_is_compressed_after_an_hour_or_after_a_minute_when_space_is_low() {
    let mut volume = Volume::new(8 << 10);
    volume.write(0, 100, HALF).unwrap();
    volume.wait(59 * MINUTE);
    assert_eq!(volume.counters().blocks_compressed, 0);
    volume.write(100, 100, HALF).unwrap();
    assert_eq!(
        volume.rig.store.compression_lag(volume.rig.now + 6 * MINUTE).as_secs(),
        300
    );
    volume.wait(2 * MINUTE);
    assert_eq!(volume.counters().blocks_compressed, 100);
    volume.fill(volume.pages_for(TIGHT_PERCENT + 5), HALF);
    volume.wait(2 * MINUTE);
    assert!(volume.used_percent() < TIGHT_PERCENT);
}

#[test]
fn volume_excluded_from_compression_keeps_new_writes_raw_but_is_garbage_collected() {
    let mut volume = Volume::compressed(8 << 10, 1);
    volume.set_policy(excluding_the_volume(), true);
    (0..128).for_each(|block| volume.write(2 * block, 1, HALF).unwrap());
    volume.wait(90 * MINUTE);
    let space = volume.rig.store.space();
    assert_eq!((space.compressed, space.containers), (128, 65));
    volume.set_policy(CompressionPolicy::default(), true);
    volume.wait(90 * MINUTE);
    assert_eq!(volume.rig.store.space().compressed, 256);
    volume.verify();
}

#[test]
fn manual_compaction_compresses_hot_data_and_reports_progress() {
    let mut volume = Volume::new(8 << 10);
    let policy = CompressionPolicy {
        compact: [(GROUP.volume, 9)].into(),
        ..CompressionPolicy::default()
    };
    volume.fill(2, HALF);
    volume.set_policy(policy, false);
    for expected in [(256, false), (512, false), (512, true)] {
        volume.rig.call(StoreRequest::Compress);
        let progress = volume.rig.store.compact_progress(GROUP).unwrap();
        assert_eq!((progress.examined_blocks, progress.is_done), expected);
        assert_eq!(volume.rig.store.space().compressed, expected.0);
    }
}

#[test]
fn manual_compaction_reports_the_blocks_of_an_abandoned_rewrite() {
    let mut volume = Volume::new(8 << 10);
    volume.fill(2, HALF);
    volume.rig.codec_fault_every = Some(1);
    volume.rig.compact_volume();
    let progress = volume.rig.store.compact_progress(GROUP).unwrap();
    let compressed = volume.rig.store.space().compressed;
    assert!(progress.is_done && compressed < 512, "{progress:?}");
    assert_eq!(progress.left_blocks, 512 - compressed);
    volume.verify();
}

#[test]
fn manual_compaction_returns_to_the_page_of_an_abandoned_rewrite() {
    let mut volume = Volume::new(8 << 10);
    let policy = CompressionPolicy {
        compact: [(GROUP.volume, 9)].into(),
        ..CompressionPolicy::default()
    };
    volume.fill(2, HALF);
    volume.set_policy(policy, false);
    let progress = |volume: &Volume| volume.rig.store.compact_progress(GROUP).unwrap();
    volume.rig.codec_fault_every = Some(1);
    volume.rig.call(StoreRequest::Compress);
    assert_eq!(progress(&volume).left_blocks, 256);
    volume.rig.codec_fault_every = None;
    for _ in 0..10 {
        volume.rig.call(StoreRequest::Compress);
    }
    assert!(progress(&volume).is_done);
    assert_eq!(
        (progress(&volume).left_blocks, volume.rig.store.space().compressed),
        (0, 512)
    );
    volume.verify();
}

#[test]
fn new_replica_stays_uncompressed_until_a_later_policy_includes_it() {
    let mut volume = Volume::with_new_replica(8 << 10);
    volume.fill(1, HALF);
    for expected in [0, 256] {
        volume.set_policy(CompressionPolicy::default(), true);
        volume.wait(90 * MINUTE);
        assert_eq!(volume.rig.store.space().compressed, expected);
    }
}

#[test]
fn a_write_without_space_waits_for_the_policy_of_a_new_replica() {
    for (policy, succeeds) in [(CompressionPolicy::default(), true), (excluding_the_volume(), false)] {
        let mut volume = Volume::with_new_replica(4 << 10);
        let waiting = volume.fill_until_a_write_waits();
        let since = volume.rig.now;
        volume.rig.now += POLICY_DELAY_MAX;
        volume.set_policy(policy, true);
        volume.rig.compress_until_answered(waiting);
        let reply = &volume.rig.replies[&waiting];
        assert_eq!(matches!(reply, StoreReply::Durable { .. }), succeeds, "{reply:?}");
        assert!(volume.rig.now < since + RELIEF_WAIT_MAX);
    }
}

#[test]
fn a_write_stops_waiting_for_a_policy_that_does_not_arrive() {
    let mut volume = Volume::with_new_replica(4 << 10);
    let waiting = volume.fill_until_a_write_waits();
    let since = volume.rig.now;
    volume.rig.compress_until_answered(waiting);
    assert!(matches!(
        volume.rig.replies[&waiting],
        StoreReply::Failed(StoreError::NoSpace)
    ));
    assert!(volume.rig.now <= since + RELIEF_WAIT_MAX);
}

#[test]
fn a_tenant_at_its_quota_may_overwrite_compressed_blocks() {
    let mut volume = Volume::compressed(8 << 10, 1);
    volume.rig.store.set_full_volumes(Arc::new([GROUP.volume].into()));
    assert_eq!(volume.write(0, 16, RANDOM), Ok(()));
    assert_eq!(volume.write(250, 16, RANDOM), Err(StoreError::NoSpace));
}

#[test]
fn the_blocks_of_a_damaged_container_are_reported_and_repaired_one_by_one() {
    let mut volume = Volume::new(8 << 10);
    let content = volume.generate(256, HALF);
    volume.store(0, content.clone(), None).unwrap();
    volume.wait(90 * MINUTE);
    let key = Target::new(GROUP, Layer(0), blocks(0, 1)).key();
    let container = volume.rig.engine().cx.index.entry(key, 2).unwrap().places().start;
    volume.rig.device.poke(DeviceBlock(container), &[0xff; BLOCK_BYTES]);
    let scrub = StoreRequest::Scrub {
        from: ScrubCursor::START,
        blocks_max: 1000,
    };
    let StoreReply::Scrubbed {
        checked: 256, damaged, ..
    } = volume.rig.call(scrub)
    else {
        panic!("the scrub failed")
    };
    assert_eq!(Vec::from_iter(damaged.iter().map(|found| found.block)), [1, 2, 3]);
    let StoreReply::Read { blocks, bytes } = volume.rig.call(read_of(0, 256)) else {
        panic!("the read failed")
    };
    assert!(blocks[1..4].iter().all(|state| state.content == Content::Damaged));
    assert!(bytes.concat() == [&content[..BLOCK_BYTES], &content[4 * BLOCK_BYTES..]].concat());
    volume.seq -= 1;
    volume.store(0, content, Some(ApplyMode::Repair)).unwrap();
    assert_eq!(
        (volume.rig.store.damaged_blocks(), volume.rig.store.space().compressed),
        (0, 253)
    );
    assert!(volume.rig.store.is_free(DeviceBlock(container)));
    volume.verify();
}
