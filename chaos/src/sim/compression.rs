//! Seeds in which nodes compress data of varying compressibility while the other faults occur (rules CP1 to CP9). The
//! compression policy changes, and the codec is slow or wrong. If the seed has a disk that corrupts data, it also
//! damages containers, the disk blocks that hold compressed data.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use cairn_proto::ids::VolumeId;
use cairn_proto::limits::{BLOCK_BYTES, SECTOR_BYTES};
use cairn_proto::time::Time;
use cairn_storage_node::host::DeviceHost;
use cairn_storage_node::store::{CompressionLimits, CompressionPolicy};
use cairn_storage_node::testing::store::containers::{destroyed_by, is_container};
use cairn_testkit::rng::Rng;

use super::actors::Actor;
use super::faulting::Strike;
use super::options::Options;
use super::process::Process;
use super::swarm::{Feature, Scenario};
use super::world::World;
use crate::checker::history::Violation;
use crate::checker::pattern::{CHECK_WORDS, SECTORS_PER_BLOCK, content_of};

/// Mean time between two calls of `compression_turn`, each of which may change the policy and damage a container.
const TURN_INTERVAL: Duration = Duration::from_millis(250);
/// Number of bytes at the start of a container (a disk block with compressed data) that hold its header and often the
/// first entries of its table. Some bit flips are aimed at them.
const TABLE_BYTES: usize = 16;
/// Virtual time in which each device must compact all volumes, once all faults have ended.
const COMPACT_BOUND: Duration = Duration::from_secs(60);

type Counts = BTreeMap<&'static str, u64>;

/// How the nodes of a seed compress.
#[derive(Clone, Copy, Debug)]
pub struct CompressionOptions {
    /// The seed, from which the codecs draw their delays and faults.
    pub seed: u64,
    /// Time after its last write at which data counts as cold, and so may be compressed.
    pub cold_after: Duration,
    /// Rate of background compression on each device, in bytes per second. With zero, nodes compress only on request.
    pub rate: u64,
    /// Mean time of a codec job.
    pub codec_delay: Duration,
    /// Compressions with a corrupt output, per thousand.
    pub codec_fault_permille: u32,
}

impl CompressionOptions {
    pub(super) fn limits(&self) -> CompressionLimits {
        CompressionLimits {
            cold_after: self.cold_after,
            cold_after_when_tight: self.cold_after / 2,
            copies_cold_after: self.cold_after / 4,
        }
    }
}

impl Options {
    pub(super) fn use_compression(&mut self) {
        let rng = &mut Rng::stream(self.seed, "compression-options");
        self.compression = Some(CompressionOptions {
            seed: self.seed,
            cold_after: Duration::from_millis(*rng.pick(&[40, 200, 1000])),
            rate: *rng.pick(&[0, 4 << 20, 64 << 20, 64 << 20, 64 << 20]),
            codec_delay: Duration::from_micros(*rng.pick(&[50, 2000, 20_000])),
            codec_fault_permille: *rng.pick(&[0, 0, 20, 200]),
        });
        self.pace();
    }
}

/// A codec job that decompresses blocks for a read request.
#[derive(Clone, Debug)]
pub struct Decompression {
    /// The index of the node that runs the job.
    pub node: u8,
    /// The blocks, each as its volume and its number in that volume.
    pub blocks: Vec<(VolumeId, u64)>,
    /// The virtual time during which the job runs.
    pub period: Range<Time>,
}

/// The simulator's state of compression.
pub(super) struct Compression {
    /// The compression policy of all nodes. The simulator gives it to them directly, not through the metadata servers.
    pub(super) policy: Arc<CompressionPolicy>,
    /// The decompressions for read requests that all nodes have begun.
    pub(super) decompressions: Vec<Decompression>,
    rng: Rng,
    /// Counters for the report: the simulator's own actions, plus the compression counters of node processes that have
    /// ended.
    counts: Counts,
}

impl Compression {
    pub(super) fn new(seed: u64) -> Compression {
        Compression {
            policy: Arc::default(),
            decompressions: Vec::new(),
            rng: Rng::stream(seed, "compression"),
            counts: Counts::new(),
        }
    }

    /// Adds the compression counters of a process that is ending to the totals, so that they are not lost.
    pub(super) fn keep_counts(&mut self, actor: &Actor) {
        add_counts(&mut self.counts, actor);
    }

    /// Increments the counter `name`, and returns its new value.
    fn count(&mut self, name: &'static str) -> u64 {
        let count = self.counts.entry(name).or_default();
        *count += 1;
        *count
    }
}

impl World {
    pub(super) fn begin_compression(&mut self) -> Result<(), Violation> {
        if self.options.compression.is_none() {
            return Ok(());
        }
        self.compression_turn()
    }

    /// Draws how many words in each sector of a guest's next write do not compress.
    pub(super) fn scrambled_words(&mut self) -> u32 {
        let rng = &mut self.compression.rng;
        match self.options.compression.map(|_| rng.below(8)) {
            None | Some(0..2) => 0,
            Some(2..6) => rng.within(10, 36) as u32,
            Some(6) => rng.within(48, 56) as u32,
            Some(_) => CHECK_WORDS,
        }
    }

    /// May change the policy and damage a container, and schedules the next turn.
    pub(super) fn compression_turn(&mut self) -> Result<(), Violation> {
        self.change_policy();
        let corrupts =
            self.options.draw.scenario == Scenario::Corruption || self.options.draw.has(Feature::CorruptData);
        if corrupts && !self.is_bad_disk_spared() && self.compression.rng.permille(500) {
            self.damage_container();
        }
        // Give the policy to the running nodes now. They also get it with each heartbeat, but many node processes are
        // killed before their next one.
        for process in (0..self.options.nodes).map(Process::Node) {
            if self.host_of(process).is_some() && self.slots[&process].frozen == 0 {
                self.run_actor(process, |actor, ctx| {
                    if let Actor::Node(node) = actor {
                        node.follow_policy(ctx);
                    }
                })?;
            }
        }
        let pause = self.compression.rng.spread(TURN_INTERVAL);
        self.later(pause, Strike::Compression);
        Ok(())
    }

    fn change_policy(&mut self) {
        let compression = &mut self.compression;
        let volume = compression.rng.pick(&self.volumes).created.id;
        let mut policy = CompressionPolicy::clone(&compression.policy);
        match compression.rng.below(16) {
            0 => {
                compression.count("exclusions");
                policy.excluded.insert(volume);
            }
            1..5 => policy.excluded.clear(),
            5..9 => {
                policy.compact.insert(volume, compression.count("compact-requests"));
            }
            9 => policy.compact.clear(),
            _ => return,
        }
        self.note(format_args!("the policy is {policy:?}"));
        self.compression.policy = Arc::new(policy);
    }

    /// Corrupts a random container (a disk block with compressed data) that is in use on the faulty disk. Only the
    /// guest blocks that no longer decode are recorded as damaged.
    fn damage_container(&mut self) {
        let node = self.victim();
        let Some(host) = self.host_of(Process::Node(node)) else {
            return;
        };
        let disk = &self.disks[usize::from(node)];
        let places = disk.container_places.iter().copied();
        let in_use =
            Vec::from_iter(places.filter(|at| !host.store().is_free(*at) && is_container(disk.device.peek(*at))));
        if in_use.is_empty() {
            return;
        }
        let rng = &mut self.compression.rng;
        let at = *rng.pick(&in_use);
        let device = &mut self.disks[usize::from(node)].device;
        let destroyed = destroyed_by(device, at, |device| match rng.below(3) {
            0 => device.flip_bit(at, rng.index(TABLE_BYTES * 8)),
            1 => device.flip_bit(at, rng.index(BLOCK_BYTES * 8)),
            _ => {
                let mut block = *device.peek(at);
                let start = rng.index(SECTORS_PER_BLOCK) * SECTOR_BYTES;
                rng.fill(&mut block[start..start + SECTOR_BYTES]);
                device.poke(at, &block);
            }
        });
        let harmed = Vec::from_iter(destroyed.iter().filter_map(content_of));
        if !harmed.is_empty() {
            self.compression.count("containers-damaged");
        }
        self.note(format_args!("node-{node}: the container {at} loses {harmed:?}"));
        self.disks[usize::from(node)].harmed.extend(harmed);
    }

    /// Checks that a store finds only the faults that were injected. Otherwise repairs would hide a store that destroys
    /// its own blocks.
    pub(super) fn watch_compression(&self, process: Process) -> Result<(), Violation> {
        let (Process::Node(node), Some(host)) = (process, self.host_of(process)) else {
            return Ok(());
        };
        let counters = host.store().counters();
        let is_disk_faulty =
            self.disks[usize::from(node)].had_read_errors || (self.options.rot && node == self.victim());
        // Do not count the markers of lost blocks as damage, because a repair copies them to healthy disks too.
        if counters.blocks_damaged > counters.loss_markers_found && !is_disk_faulty {
            let damage = Vec::from_iter(host.store().damage());
            let message = format!("{process} finds damage on a sound disk: {damage:?}");
            return Err(self.broken("compression damages no block", message));
        }
        let is_codec_faulty = self.options.compression.is_some_and(|it| it.codec_fault_permille > 0);
        if counters.codec_mismatches > 0 && !is_codec_faulty {
            return Err(self.broken("only a faulty codec is blamed", format!("{process} counts a mismatch")));
        }
        Ok(())
    }

    /// Requests the compaction of all volumes, so that the final comparison of replicas reads compressed data. Fails if
    /// a device does not finish in time.
    pub(super) fn finish_compression(&mut self) -> Result<(), Violation> {
        if self.options.compression.is_none() {
            return Ok(());
        }
        let request = self.compression.count("compact-requests");
        self.compression.policy = Arc::new(CompressionPolicy {
            compact: self.volumes.iter().map(|volume| (volume.created.id, request)).collect(),
            ..CompressionPolicy::default()
        });
        let pause = Duration::from_secs(1);
        self.await_promise(
            "a request to compact ends",
            COMPACT_BOUND,
            pause,
            World::open_compaction,
        )
    }

    fn open_compaction(&self) -> Option<String> {
        (0..self.options.nodes).map(Process::Node).find_map(|process| {
            let host = self.host_of(process)?;
            host.usage().into_iter().find_map(|(group, usage)| {
                let request = self.compression.policy.compact.get(&group.volume)?;
                let is_done = usage.compact.is_some_and(|it| it.request == *request && it.is_done);
                (!is_done).then(|| format!("{process} has {usage:?} for group {group}"))
            })
        })
    }

    /// Checks that no disk block with compressed data is leaked or allocated twice. Skips seeds with snapshots, in
    /// which `end_snapshots` has done the same check.
    pub(super) fn check_compression(&mut self) -> Result<(), Violation> {
        if self.options.compression.is_none() || self.options.snapshots {
            return Ok(());
        }
        for node in 0..self.options.nodes {
            if let Some(mut opened) = self.after_power_cut(node)? {
                self.audit_space(node, &mut opened)?;
            }
        }
        Ok(())
    }

    /// Returns the seed's compression counters, without those that are zero.
    pub(super) fn compression_counts(&self) -> Counts {
        let mut counts = self.compression.counts.clone();
        for actor in self.slots.values().filter_map(|slot| slot.actor.as_ref()) {
            add_counts(&mut counts, actor);
        }
        counts.retain(|_, count| *count > 0);
        counts
    }

    pub(super) fn host_of(&self, process: Process) -> Option<&DeviceHost> {
        device_host(self.slots.get(&process)?.actor.as_ref()?)
    }
}

fn device_host(actor: &Actor) -> Option<&DeviceHost> {
    match actor {
        Actor::Node(node) => node.device_host(),
        _ => None,
    }
}

fn add_counts(counts: &mut Counts, actor: &Actor) {
    let Some(host) = device_host(actor) else { return };
    let counters = host.store().counters();
    for (name, count) in [
        ("blocks-compressed", counters.blocks_compressed),
        ("blocks-repacked", counters.blocks_repacked),
        ("blocks-decompressed", counters.blocks_decompressed),
        ("blocks-incompressible", counters.blocks_incompressible),
        ("containers-written", counters.containers_written),
        ("codec-mismatches", counters.codec_mismatches),
    ] {
        *counts.entry(name).or_default() += count;
    }
}
