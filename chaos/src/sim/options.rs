//! Derives a simulation's configuration from its seed: the cluster, the workload, and the faults.

use std::fmt;
use std::time::Duration;

use cairn_proto::layout::Layout;
use cairn_proto::limits::{BLOCKS_PER_CHUNK, CHUNK_BYTES};
use cairn_proto::planted::Planted;
use cairn_testkit::rng::Rng;

use super::balance::{SIZED_GROUPS, Sizes};
use super::compression::CompressionOptions;
use super::lanes::LaneOptions;
use super::nemesis::FaultKind;
use super::network::NetworkOptions;
use super::qos::QosLoad;
use super::swarm::{Draw, Feature, Overrides, Part, Scenario};

/// A new volume gets one group for each multiple of this size in bytes.
pub(super) const BYTES_PER_GROUP: u64 = 16 << 30;

/// An additional range of blocks (first block and count) that guests use in seeds with full devices. It is so large
/// that some writes always hit unwritten blocks, and so need new space.
pub(super) const UNWRITTEN: (u64, u64) = (1000, 2000);

/// Configuration and workload of one simulated volume.
#[derive(Clone, Debug)]
pub struct VolumeOptions {
    /// Size of the volume in bytes, which determines its number of groups.
    pub bytes: u64,
    /// Whether the volume's initial groups are at their maximum size, so that growing the volume adds groups.
    pub gains_groups: bool,
    /// The runs of blocks that guests use, as first block and count. They cross the borders of chunks and groups.
    pub regions: Vec<(u64, u64)>,
    /// Maximum number of operations that one guest has in flight.
    pub depth: usize,
    /// The weight of each kind of operation: read, write, partial write, discard, write-zeroes, flush, status.
    pub mix: [u32; 7],
    /// Operations that continue a sequential scan instead of following `mix`, per thousand.
    pub scan_permille: u32,
    /// Maximum number of blocks in one operation.
    pub blocks_max: u64,
    /// Typical pause between a response and the guest's next operation.
    pub think: Duration,
    /// Number of replicas (`R`).
    pub copies: u8,
    /// Number of replicas that must store each write (`W`).
    pub write_quorum: u8,
    /// Whether one replica is enough to write when no more are in sync.
    pub allow_single_replica: bool,
}

impl VolumeOptions {
    /// Returns the layout of this volume, or of a clone, with the initial size `bytes`. It ignores the tiny size of the
    /// simulated devices.
    pub(super) fn layout(&self, bytes: u64) -> Option<Layout> {
        let groups = (bytes / BYTES_PER_GROUP).clamp(1, 32);
        match self.gains_groups {
            true => Layout::new(groups as u32, bytes.div_ceil(groups).next_multiple_of(CHUNK_BYTES)),
            false => Some(Layout::fixed(groups as u8)),
        }
    }

    /// Sets the number of replicas, and the default write quorum for it.
    pub(super) fn set_copies(&mut self, copies: u8) {
        (self.copies, self.write_quorum) = (copies, copies / 2 + 1);
    }

    /// Whether writes must wait while any replica is missing, as they do with two replicas.
    pub fn needs_all_replicas(&self) -> bool {
        self.copies == self.write_quorum && !self.allow_single_replica
    }
}

/// Size and timing of the simulated disks.
#[derive(Clone, Copy, Debug)]
pub struct DiskOptions {
    /// Typical latency of a read or write.
    pub latency: Duration,
    /// Typical latency of a flush.
    pub flush_latency: Duration,
    /// Transfer time of each block, during which the disk serves no other one. With zero, the disk is never saturated.
    pub block_time: Duration,
    /// Whether a power cut may lose completed writes that were not flushed.
    pub volatile_cache: bool,
    /// Size of each disk in bytes.
    pub bytes: u64,
}

/// Frequency, duration and mix of the faults injected during the load phase.
#[derive(Clone, Copy, Debug)]
pub struct FaultOptions {
    /// Typical time from one fault to the next.
    pub interval: Duration,
    /// Typical duration of a fault.
    pub span: Duration,
    /// The relative frequency of each fault, indexed by `FaultKind`.
    pub weights: [u32; FaultKind::COUNT],
}

/// What happens to the volumes after the final read of a seed. In every case the cluster must restore all replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    /// The holders keep their volumes.
    Held,
    /// The holders release their volumes, and repair workers do the remaining work.
    Released,
    /// The holders are killed, and release nothing.
    Abandoned,
}

/// The snapshot operations that a seed concentrates on. With a focus other than `Mixed`, volumes are small and guests
/// use few blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Focus {
    /// Users do a random mix of all snapshot operations.
    Mixed,
    /// Users take and delete snapshots.
    Merges,
    /// Users take snapshots of several volumes at once.
    Instants,
    /// Users clone snapshots, and flatten the clones.
    Clones,
    /// Users stop guests, and roll volumes back.
    Rollbacks,
}

/// The complete configuration of one simulation, derived from its seed.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed from which all random choices are derived.
    pub seed: u64,
    /// The seed's scenario and features, from which the other fields follow.
    pub draw: Draw,
    /// Number of metadata servers.
    pub metas: u8,
    /// Number of storage nodes. Each has one device.
    pub nodes: u8,
    /// Number of nodes that are absent at the start, so that the operator can add them later. They are included in
    /// `nodes`, and have the highest indexes.
    pub late_nodes: u8,
    /// Number of clients.
    pub clients: u8,
    /// The configuration and workload of each volume.
    pub volumes: Vec<VolumeOptions>,
    /// Whether the components get very small limits, so that a short run reaches them.
    pub tiny_limits: bool,
    /// Whether nodes use the simple in-memory `ModelStore` in place of the production store.
    pub model_store: bool,
    /// Duration of the phase with load and faults.
    pub faulty: Duration,
    /// Maximum number of operations in the phase with load and faults.
    pub ops_max: u32,
    /// Writes that are checked to be durable on a quorum at the moment of their acknowledgement, per thousand.
    pub probe_permille: u32,
    /// Maximum drift of each process's clock, in millionths.
    pub drift_ppm: u64,
    /// Latency and fault rates of the network.
    pub network: NetworkOptions,
    /// The behaviour of bulk lanes, if the sessions of clients have them.
    pub lanes: Option<LaneOptions>,
    /// Size and timing of the disks.
    pub disk: DiskOptions,
    /// Frequency, duration and mix of the faults.
    pub faults: FaultOptions,
    /// Whether only one node is ever faulty. The seed then also checks that no I/O waits for long.
    pub single_fault: bool,
    /// Whether the dirty maps (the holder's lists of the blocks that each member lacks) are tiny. Each fault then waits
    /// until the maps of two healthy members have overflowed.
    pub overflows: bool,
    /// Whether devices are lost permanently, so that their replicas must be rebuilt elsewhere.
    pub loss: bool,
    /// With `loss`: whether a device may also be lost while its groups are changing, especially while another member is
    /// being ejected.
    pub race: bool,
    /// Number of racks over which replicas are spread. With zero, they are spread over hosts.
    pub racks: u8,
    /// Time for which a device may be down before its replicas are rebuilt elsewhere.
    pub rebuild_after: Duration,
    /// What happens to the volumes after the final read.
    pub ending: Ending,
    /// Whether one node has a disk that silently corrupts or loses data. The scenario `corruption` and the features of
    /// the module `bad_disk` set this.
    pub rot: bool,
    /// Number of times that all metadata is lost and recovered.
    pub recoveries: u8,
    /// Whether guests have names. Named guests are subject to guest fencing, and reconnect when their clients restart.
    pub names: bool,
    /// Whether guests use vhost-user. The target of a migration then gets the disk only after the source has handed it
    /// over (rule D6).
    pub vhost: bool,
    /// Whether most guests are block devices of a host (rules D7 and D8).
    pub devices: bool,
    /// Whether the cluster is upgraded to the test-only feature level under load.
    pub upgrade: bool,
    /// Whether a compromised client and a compromised node attack the cluster while the guests run.
    pub hostile: bool,
    /// Whether a node's host is cloned, so that a second process (the twin) tries to register the same device.
    pub twins: bool,
    /// Whether disks grow.
    pub disks_grow: bool,
    /// How nodes compress, if they do.
    pub compression: Option<CompressionOptions>,
    /// Whether the operator changes the number of replicas of volumes.
    pub changes_replicas: bool,
    /// Whether the seed tests scale: the volume's index is far larger than the devices' memory, and the frames and disk
    /// reads that each fault causes are counted.
    pub size: bool,
    /// Whether the seed tests snapshot and backup schedules, the trash, and the expiry of snapshots.
    pub schedules: bool,
    /// With `schedules`: whether the seed runs the variant that tests start times and calendar-based retention.
    pub calendar: bool,
    /// With `schedules`: whether the seed runs the variant that tests backups of several volumes as one set.
    pub sets: bool,
    /// Whether remote hosts (NVMe initiators) use the volume in place of ordinary guests.
    pub initiators: bool,
    /// The kind of quality-of-service test (rate limits, guaranteed rates and weights) that the seed runs, if any.
    pub qos: Option<QosLoad>,
    /// The fictitious replica sizes and device capacities that nodes report, in a seed that tests space balancing.
    pub sizes: Option<Sizes>,
    /// Whether simulated users work with snapshots, clones and rollbacks.
    pub snapshots: bool,
    /// The snapshot operations that users concentrate on.
    pub focus: Focus,
    /// The bug that is deliberately planted in the product, if any.
    pub planted: Planted,
}

impl Options {
    /// Returns the configuration of `seed`.
    pub fn new(seed: u64, overrides: &Overrides) -> Options {
        Options::with_focus(seed, overrides, None)
    }

    /// Like [`new`](Self::new), but `focus`, if given, replaces the seed's random choice of snapshot workload.
    pub(super) fn with_focus(seed: u64, overrides: &Overrides, focus: Option<Focus>) -> Options {
        use Focus::{Clones, Instants, Merges, Mixed, Rollbacks};
        let mut options = Options::of_cluster(seed, overrides.draw(seed));
        if options.draw.has(Feature::Snapshots) {
            let foci = [Mixed, Mixed, Mixed, Merges, Instants, Clones, Rollbacks];
            options.focus = focus.unwrap_or(*Rng::stream(seed, "focus").pick(&foci));
        }
        options.use_scenario();
        for feature in options.draw.features.clone() {
            options.use_feature(feature);
        }
        options.prepare_for_restarts();
        for kind in FaultKind::ALL {
            if options.draw.excludes(Part::Fault(kind)) {
                options.faults.weights[kind as usize] = 0;
            }
        }
        if let Some(replicas) = overrides.replicas {
            options.set_copies(replicas);
        }
        options
    }

    /// Draws a cluster and a workload, without faults and features.
    fn of_cluster(seed: u64, draw: Draw) -> Options {
        let rng = &mut Rng::stream(seed, "options");
        let volume_count = [1, 1, 2, 3][rng.index(4)];
        Options {
            seed,
            draw,
            metas: *rng.pick(&[1, 3, 3, 5]),
            nodes: *rng.pick(&[3, 3, 4, 5]),
            late_nodes: 0,
            clients: *rng.pick(&[1, 2, 2, 3]),
            volumes: (0..volume_count).map(|_| volume(rng)).collect(),
            tiny_limits: rng.permille(600),
            model_store: false,
            faulty: rng.span(Duration::from_secs(3), Duration::from_secs(12)),
            ops_max: rng.within(200, 900) as u32,
            probe_permille: 15,
            drift_ppm: *rng.pick(&[0, 50, 300, 2000]),
            network: network(rng),
            lanes: None,
            disk: disk(rng),
            faults: faults(rng, true),
            single_fault: false,
            overflows: false,
            loss: false,
            race: false,
            names: false,
            racks: 0,
            rebuild_after: Duration::from_secs(*rng.pick(&[1, 6, 10, 600])),
            ending: *rng.pick(&[Ending::Held, Ending::Held, Ending::Released, Ending::Abandoned]),
            rot: false,
            recoveries: 0,
            vhost: false,
            devices: false,
            upgrade: false,
            hostile: false,
            twins: false,
            disks_grow: false,
            compression: None,
            changes_replicas: false,
            size: false,
            schedules: false,
            calendar: false,
            sets: false,
            initiators: false,
            qos: None,
            sizes: None,
            snapshots: false,
            focus: Focus::Mixed,
            planted: Planted::Nothing,
        }
    }

    fn use_scenario(&mut self) {
        use Scenario as S;
        let rng = &mut Rng::stream(self.seed, "scenario-options");
        match self.draw.scenario {
            S::Mixed => self.faults = faults(rng, false),
            S::Calm if rng.permille(500) => self.calm_network(),
            S::Calm => {}
            S::Zombies => (self.clients, self.faults) = (2, zombie_faults(rng)),
            S::SplitHolders | S::Strays => self.split_holders(rng),
            S::SingleFault => self.use_single_fault(rng),
            S::Corruption => (self.rot, self.faults) = (true, rot_faults(rng)),
            S::DeviceLoss | S::RacingLoss => self.lose(rng),
            // The remaining scenarios configure their own volumes, so they skip the pacing and the choice of replicas
            // below.
            S::MissedRepair | S::HeldWrite | S::LateWitness | S::LostStandIn => return self.use_script(rng),
            S::Overflows => return self.use_overflows(rng),
            S::Size => return self.use_size(),
            S::Saturated => return self.use_saturation(),
            S::Schedules => return self.use_schedules(),
            S::Calendar => return self.use_calendar(),
            S::Sets => return self.use_sets(),
            S::Initiators => return self.use_initiators(),
        }
        if rng.permille(800) {
            self.pace();
        }
        self.choose_copies();
    }

    fn use_feature(&mut self, feature: Feature) {
        match feature {
            Feature::Recovery => self.lose_metadata(),
            Feature::Compression => self.use_compression(),
            Feature::ModelStore => self.model_store = true,
            Feature::CorruptData | Feature::CorruptStore => self.use_corruption(),
            Feature::RevertedDisk => self.use_bad_disk(&[FaultKind::Reverted]),
            Feature::Outages => self.use_outages(),
            Feature::Vhost => self.use_vhost(),
            Feature::BlockDevices => self.use_devices(),
            Feature::NamedGuests => self.names = true,
            Feature::Operations => self.operate(),
            Feature::FullDevices => self.fill(),
            Feature::VolumeGrowth => self.gain_groups(),
            Feature::Snapshots => self.use_snapshots(),
            Feature::Hostile => self.hostile = true,
            Feature::Space => self.use_space(),
            Feature::Scans => self.use_scans(),
            Feature::Limits => self.qos = Some(QosLoad::WithFaults),
            Feature::Twins => self.twins = true,
            Feature::DiskGrowth => self.disks_grow = true,
            Feature::ReplicaChanges => self.change_replicas(),
            Feature::Upgrade => self.upgrade = true,
            // These features have no field in `Options`. The code that implements them tests `draw` directly.
            Feature::MissingReplica | Feature::Scrub | Feature::Locks => {}
            Feature::LastingPartition => self.use_lasting_partition(),
            Feature::BulkLane => self.use_bulk_lanes(),
        }
    }

    fn calm_network(&mut self) {
        self.network = NetworkOptions::calm(self.network.delay);
    }

    fn split_holders(&mut self, rng: &mut Rng) {
        (self.clients, self.faults) = (3, split_faults(rng));
        (self.faulty, self.ops_max) = (self.faulty * 2, self.ops_max * 2);
        if rng.permille(500) {
            self.calm_network();
        }
        self.pace();
    }

    /// Configures a seed that repeats one scripted fault sequence (see `split`) on one volume with three replicas. The
    /// network is reliable, and the scenario adds no other fault.
    fn use_script(&mut self, rng: &mut Rng) {
        self.split_holders(rng);
        self.nodes = 3;
        self.calm_network();
        self.faults.weights = FaultKind::ALL.map(|kind| u32::from(kind == FaultKind::Split));
        self.volumes.truncate(1);
        self.volumes[0].allow_single_replica = false;
        if self.draw.scenario == Scenario::LostStandIn {
            // This script has waits of up to 20 s, during which the guests must not reach the limit on operations.
            (self.faulty, self.ops_max) = (Duration::from_secs(40), 50_000);
        }
    }

    pub(super) fn use_single_fault(&mut self, rng: &mut Rng) {
        (self.single_fault, self.faults) = (true, single_faults(rng));
        self.calm_network();
    }

    /// Returns the nodes that the operator declares unresponsive when it creates the volumes. With the feature
    /// `MissingReplica` only a write quorum of nodes is left, so that volumes start without all their replicas.
    /// Otherwise the range is empty.
    pub fn silent_at_creation(&self) -> std::ops::Range<u8> {
        let is_chosen = self.draw.has(Feature::MissingReplica);
        let quorum = self.volumes.iter().map(|volume| volume.write_quorum).max();
        quorum.filter(|_| is_chosen).unwrap_or(self.nodes)..self.nodes
    }

    /// Gives all volumes `copies` replicas, but at most one for each initial failure domain, and at least `copies_min`.
    pub fn set_copies(&mut self, copies: u8) {
        let copies = copies.min(self.places()).max(self.copies_min());
        for volume in &mut self.volumes {
            volume.set_copies(copies);
            volume.allow_single_replica &= !self.loss;
        }
    }

    /// Whether any kind of fault has a weight above zero, so that the seed injects random faults.
    pub(super) fn has_faults(&self) -> bool {
        self.faults.weights.iter().any(|weight| *weight > 0)
    }

    /// Configures a seed in which all metadata is lost and recovered one to three times. If the seed has no other
    /// fault, guests must keep working through each recovery.
    fn lose_metadata(&mut self) {
        self.recoveries = *Rng::stream(self.seed, "recovery-options").pick(&[1, 1, 1, 1, 2, 2, 3]);
        // Schedules need minutes to run several times.
        if !self.schedules {
            self.faulty = self.faulty.min(Duration::from_secs(8));
        }
        self.volumes.truncate(2);
    }

    fn use_vhost(&mut self) {
        (self.vhost, self.clients) = (true, self.clients.max(2));
        let others: u32 = self.faults.weights.iter().sum();
        self.faults.weights[FaultKind::HandOver as usize] += others / 3 + 1;
    }

    fn use_devices(&mut self) {
        (self.devices, self.clients) = (true, 3);
        // The metadata servers need several seconds to consider a guest dead.
        self.faulty = self.faulty.max(Duration::from_secs(25));
        self.faults.interval *= 2;
        self.pace();
        // Halve each guest's rate. `pace` assumes one guest per volume, but migration targets and superseded guests use
        // up operations too.
        self.volumes.iter_mut().for_each(|volume| volume.think *= 2);
    }

    fn use_scans(&mut self) {
        let rng = &mut Rng::stream(self.seed, "scans");
        for volume in &mut self.volumes {
            volume.scan_permille = *rng.pick(&[150, 400, 700]);
        }
    }

    fn use_snapshots(&mut self) {
        use Focus::{Instants, Merges, Mixed};
        self.snapshots = true;
        // A seed with remote hosts keeps the volume that its scenario has configured.
        if self.focus != Mixed && !self.initiators {
            let mut volume = self.volumes[0].clone();
            (volume.bytes, volume.blocks_max) = (CHUNK_BYTES * 17 / 16, volume.blocks_max.min(3));
            volume.regions = vec![(0, 12), (u64::from(BLOCKS_PER_CHUNK) - 3, 6)];
            if self.focus == Merges {
                // Spread the data over many index pages, so that deleting a snapshot takes several batches.
                volume.regions.extend((1..=8).map(|mebibytes| (mebibytes * 256, 2)));
            }
            self.volumes = vec![volume; if self.focus == Instants || self.sets { 2 } else { 1 }];
            (self.clients, self.ops_max) = (self.clients.max(2), self.ops_max / 2);
        }
        self.pace();
    }

    /// Configures a seed that tests space balancing with devices of unequal size. If the seed has faults, the operator
    /// also adds, reweights and drains devices.
    fn use_space(&mut self) {
        let rng = &mut Rng::stream(self.seed, "space");
        let groups = std::array::from_fn(|at| {
            self.volumes
                .get(at)
                .map_or(0, |it| (it.bytes / BYTES_PER_GROUP).clamp(1, SIZED_GROUPS.into()) as u8)
        });
        let racks = if self.racks == 0 { *rng.pick(&[0, 0, 2, 3]) } else { 0 };
        self.sizes = Some(Sizes {
            seed: self.seed,
            groups,
            racks,
        });
        if self.has_faults() {
            let more = u8::from(self.nodes < 6);
            (self.nodes, self.late_nodes) = (self.nodes + more, self.late_nodes + more);
            self.add_faults(FaultKind::is_operation);
            // The leader begins to balance only when devices have been up for 10 s, so the faults must last longer.
            self.faulty = self.faulty.max(Duration::from_secs(30));
            self.faults.interval *= 3;
            self.pace();
        }
    }

    /// Returns the number of failure domains that have a node from the start.
    fn places(&self) -> u8 {
        let nodes = self.nodes - self.late_nodes;
        if self.racks > 0 { nodes.min(self.racks) } else { nodes }
    }

    /// Returns the lowest number of replicas that a volume may have in this seed. Seeds that lose or corrupt a device
    /// need two, because Cairn promises nothing if that device has the only replica.
    pub(super) fn copies_min(&self) -> u8 {
        if self.loss || self.rot { 2 } else { 1 }
    }

    /// Draws the number of replicas and the write quorum of each volume. Volumes most often keep three replicas or get
    /// two. A few get the minimum, or up to five.
    fn choose_copies(&mut self) {
        let rng = &mut Rng::stream(self.seed, "copies");
        let places = self.places();
        let least = self.copies_min();
        for volume in &mut self.volumes {
            match rng.below(20) {
                0..7 => {
                    volume.set_copies(2);
                    // Allow writes to a single replica only if each device loss waits until all groups have all their
                    // replicas again. Otherwise the next loss could destroy the only copy of a write.
                    volume.allow_single_replica |= self.loss && !self.race && rng.permille(250);
                }
                7 => volume.set_copies(least),
                8 => volume.set_copies(places.min(5)),
                // All replicas acknowledge each write.
                9 => volume.write_quorum = 3,
                _ => {}
            }
        }
    }

    /// Configures a seed that loses devices: more nodes, time for rebuilds, and no volume that writes to a single
    /// replica, which might be the one that is lost.
    fn lose(&mut self, rng: &mut Rng) {
        (self.loss, self.race) = (true, self.draw.scenario == Scenario::RacingLoss);
        (self.nodes, self.racks) = *rng.pick(&[(3, 0), (4, 0), (5, 0), (6, 0), (6, 3), (7, 4), (7, 4)]);
        self.rebuild_after = Duration::from_secs(*rng.pick(&[1, 6, 10]));
        self.faulty = rng.span(Duration::from_secs(15), Duration::from_secs(50));
        for volume in &mut self.volumes {
            volume.allow_single_replica = false;
        }
        self.faults = loss_faults(rng, self.racks);
        self.pace();
    }

    fn operate(&mut self) {
        self.late_nodes = *Rng::stream(self.seed, "operations").pick(&[0, 1, 1, 1]);
        self.nodes += self.late_nodes;
        self.add_faults(FaultKind::is_operation);
    }

    fn fill(&mut self) {
        self.add_faults(|kind| kind == FaultKind::Full);
        // Remote hosts move on to unwritten blocks by themselves, and their volume is too small for this region.
        for volume in self.volumes.iter_mut().filter(|_| !self.initiators) {
            volume.regions.push(UNWRITTEN);
        }
    }

    fn gain_groups(&mut self) {
        self.add_faults(|kind| kind == FaultKind::Grow);
        self.volumes.iter_mut().for_each(|volume| volume.gains_groups = true);
    }

    /// Adds the kinds of fault that `which` selects to those that the seed has drawn.
    pub(super) fn add_faults(&mut self, which: impl Fn(FaultKind) -> bool) {
        let others: u32 = self.faults.weights.iter().sum();
        for kind in FaultKind::ALL.into_iter().filter(|kind| which(*kind)) {
            self.faults.weights[kind as usize] = (others * kind.weight() / 20).max(1);
        }
    }

    /// Slows the guests down, so that their operations last as long as the faults. Otherwise fast guests would finish
    /// before most faults.
    pub(super) fn pace(&mut self) {
        let at_once: usize = self.volumes.iter().map(|volume| volume.depth).sum();
        let pace = self.faulty * u32::try_from(at_once).expect("few") / self.ops_max;
        for volume in &mut self.volumes {
            volume.think = volume.think.max(pace);
        }
    }
}

fn volume(rng: &mut Rng) -> VolumeOptions {
    let chunk_blocks = u64::from(BLOCKS_PER_CHUNK);
    let groups = *rng.pick(&[1, 1, 2, 3]);
    // Some volumes end in the middle of a chunk, but none in the middle of a block.
    let tail = rng.pick(&[0, CHUNK_BYTES / 2, 4096 * 37]);
    let bytes = if groups == 1 {
        rng.within(1, 4) * CHUNK_BYTES + tail
    } else {
        groups * BYTES_PER_GROUP + CHUNK_BYTES * 4 + tail
    };
    let blocks = bytes / 4096;
    let mut regions = vec![(0, rng.within(4, 40))];
    if rng.permille(700) && blocks > chunk_blocks + 16 {
        regions.push((chunk_blocks - 6, 12));
    }
    if rng.permille(400) {
        regions.push((blocks - 5, 5));
    }
    if rng.permille(300) && blocks > 3 * chunk_blocks {
        regions.push((2 * chunk_blocks + 100, rng.within(2, 300)));
    }
    VolumeOptions {
        bytes,
        gains_groups: false,
        regions,
        depth: *rng.pick(&[1, 2, 4, 8]),
        mix: [
            rng.within(10, 60) as u32,
            rng.within(10, 60) as u32,
            rng.within(0, 20) as u32,
            rng.within(0, 6) as u32,
            rng.within(0, 6) as u32,
            rng.within(0, 3) as u32,
            rng.within(0, 2) as u32,
        ],
        scan_permille: 0,
        blocks_max: *rng.pick(&[1, 3, 8, 8, 24]),
        think: Duration::from_micros(*rng.pick(&[0, 500, 5000, 30_000])),
        copies: 3,
        write_quorum: 2,
        allow_single_replica: rng.permille(250),
    }
}

fn network(rng: &mut Rng) -> NetworkOptions {
    let mut some = |odds: u32, high: u64| match rng.permille(odds) {
        true => rng.within(1, high) as u32,
        false => 0,
    };
    NetworkOptions {
        reset_ppm: some(500, 3000),
        flip_ppm: some(300, 1500),
        loss_permille: some(500, 80),
        double_permille: some(500, 80),
        late_permille: some(500, 100),
        delay: Duration::from_micros(*rng.pick(&[30, 100, 300, 2000])),
    }
}

fn disk(rng: &mut Rng) -> DiskOptions {
    DiskOptions {
        latency: Duration::from_micros(*rng.pick(&[20, 100, 1000])),
        flush_latency: Duration::from_micros(*rng.pick(&[50, 300, 5000])),
        block_time: Duration::ZERO,
        volatile_cache: rng.permille(800),
        bytes: rng.within(24, 96) << 20,
    }
}

fn faults(rng: &mut Rng, calm: bool) -> FaultOptions {
    // Swarm testing: a seed often omits many kinds of fault, so that these do not mask combinations of the others.
    let keep = *rng.pick(&[200, 500, 1000]);
    let mut weights = FaultKind::ALL.map(|kind| match !kind.is_apart() && rng.permille(keep) && !kind.is_harm() {
        true => kind.weight(),
        false => 0,
    });
    if calm || weights.iter().all(|weight| *weight == 0) {
        weights = [0; FaultKind::COUNT];
    }
    // The average number of concurrent faults is limited, because a cluster that does no work shows no bugs.
    let span_ms = *rng.pick(&[50, 300, 1000, 2500]);
    let at_once_percent = *rng.pick(&[20, 50, 100, 250]);
    FaultOptions {
        interval: Duration::from_millis((span_ms * 100 / at_once_percent).max(60)),
        span: Duration::from_millis(span_ms),
        weights,
    }
}

fn zombie_faults(rng: &mut Rng) -> FaultOptions {
    let power = rng.permille(500);
    let weights = FaultKind::ALL.map(|kind| match kind {
        FaultKind::Zombie => 6,
        FaultKind::TakeOver | FaultKind::SlowDisk => 1,
        FaultKind::PowerNode if power => 1,
        _ => 0,
    });
    FaultOptions {
        interval: Duration::from_millis(*rng.pick(&[1500, 3000])),
        span: Duration::from_millis(*rng.pick(&[1000, 2500])),
        weights,
    }
}

fn rot_faults(rng: &mut Rng) -> FaultOptions {
    use FaultKind as F;
    let lies = *rng.pick(&[
        &[F::BitRot][..],
        &[F::LostWrite],
        &[F::StaleSector],
        &[F::BitRot, F::LostWrite, F::Misdirected, F::StaleSector],
    ]);
    let others = rng.permille(700);
    let weights = FaultKind::ALL.map(|kind| match kind {
        kind if kind.is_harm() && !kind.is_loss() && lies.contains(&kind) => kind.weight(),
        FaultKind::KillClient | FaultKind::TakeOver | FaultKind::HandOver | FaultKind::Isolate if others => 1,
        FaultKind::SlowDisk | FaultKind::Reset | FaultKind::KillMeta if others => 1,
        _ => 0,
    });
    FaultOptions {
        interval: Duration::from_millis(*rng.pick(&[100, 400])),
        span: Duration::from_millis(*rng.pick(&[300, 1000])),
        weights,
    }
}

fn loss_faults(rng: &mut Rng, racks: u8) -> FaultOptions {
    let others = rng.permille(600);
    let keep = *rng.pick(&[400, 1000]);
    let weights = FaultKind::ALL.map(|kind| match kind {
        FaultKind::DomainGone if racks == 0 => 0,
        kind if kind.is_loss() => kind.weight(),
        FaultKind::TakeOver | FaultKind::KillClient | FaultKind::HandOver | FaultKind::Release => 2,
        FaultKind::KillMeta | FaultKind::KillNode | FaultKind::PowerNode | FaultKind::Isolate | FaultKind::Freeze
            if others && rng.permille(keep) =>
        {
            1
        }
        FaultKind::SlowDisk | FaultKind::Reset | FaultKind::OneWay if others && rng.permille(keep) => 1,
        _ => 0,
    });
    FaultOptions {
        interval: Duration::from_millis(*rng.pick(&[500, 1500, 4000])),
        span: Duration::from_millis(*rng.pick(&[100, 1000])),
        weights,
    }
}

fn split_faults(rng: &mut Rng) -> FaultOptions {
    let others = rng.permille(300);
    let weights = FaultKind::ALL.map(|kind| match kind {
        FaultKind::Split => 12,
        FaultKind::KillNode | FaultKind::PowerNode | FaultKind::SlowDisk | FaultKind::Reset if others => 1,
        _ => 0,
    });
    FaultOptions {
        interval: Duration::from_millis(*rng.pick(&[200, 700])),
        span: Duration::from_millis(*rng.pick(&[300, 1000])),
        weights,
    }
}

fn single_faults(rng: &mut Rng) -> FaultOptions {
    let take_over = rng.permille(300);
    let weights = FaultKind::ALL.map(|kind| match kind {
        FaultKind::NodeGone => 3,
        FaultKind::GreyNode => 2,
        FaultKind::TakeOver if take_over => 1,
        _ => 0,
    });
    FaultOptions {
        interval: Duration::from_millis(*rng.pick(&[600, 1500, 5000])),
        span: Duration::from_millis(*rng.pick(&[300, 1000, 4000, 20_000])),
        weights,
    }
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}: {}", self.seed, self.draw)?;
        writeln!(
            f,
            "  {} metas, {} nodes ({} of them added later) in {} racks, {} clients, {} volumes, {} limits, {} store, {:?} of faults, {} operations at the \
             most, then {:?}; replicas are made anew after {:?}",
            self.metas,
            self.nodes,
            self.late_nodes,
            self.racks,
            self.clients,
            self.volumes.len(),
            if self.tiny_limits { "tiny" } else { "usual" },
            if self.model_store { "model" } else { "production's" },
            self.faulty,
            self.ops_max,
            self.ending,
            self.rebuild_after
        )?;
        if self.size {
            return write!(f, "  about size: {:?}", self.disk);
        }
        for volume in &self.volumes {
            writeln!(f, "  {volume:?}")?;
        }
        if let Some(sizes) = self.sizes {
            writeln!(f, "  about space: {sizes:?}")?;
        }
        if let Some(compression) = self.compression {
            writeln!(f, "  {compression:?}")?;
        }
        if self.snapshots {
            writeln!(f, "  with snapshots: {:?}", self.focus)?;
        }
        if self.recoveries > 0 {
            writeln!(f, "  losses of all metadata: {}", self.recoveries)?;
        }
        writeln!(f, "  {:?}", self.network)?;
        if let Some(lanes) = self.lanes {
            writeln!(f, "  {lanes:?}")?;
        }
        writeln!(f, "  {:?}", self.disk)?;
        let kinds = FaultKind::ALL.iter().zip(self.faults.weights);
        let kinds: Vec<String> = kinds
            .filter(|(_, weight)| *weight > 0)
            .map(|(kind, weight)| format!("{}×{weight}", kind.name()))
            .collect();
        write!(
            f,
            "  a fault each {:?} for {:?}: {}",
            self.faults.interval,
            self.faults.span,
            if kinds.is_empty() {
                "none".to_string()
            } else {
                kinds.join(" ")
            }
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn options_drawn_from_seeds_are_valid_and_cover_every_replica_policy() {
        let mut kinds = BTreeSet::new();
        for seed in 0..1000 {
            let options = Options::new(seed, &Overrides::default());
            for volume in &options.volumes {
                kinds.insert((volume.copies, volume.write_quorum));
                assert!(volume.copies <= options.places(), "{options}");
                assert!(volume.copies > 1 || !(options.loss || options.rot), "{options}");
                assert!(volume.mix.iter().any(|weight| *weight > 0));
                for (first, count) in &volume.regions {
                    assert!(*count > 0 && (first + count) * 4096 <= volume.bytes, "{options}");
                }
            }
        }
        assert_eq!(kinds, BTreeSet::from([(1, 1), (2, 2), (3, 2), (3, 3), (4, 3), (5, 3)]));
    }
}
