//! A cluster of real processes whose three nodes have hollow devices (a full index, but no data), and access to the
//! devices' I/O counters.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use cairn_proto::ids::{Generation, VolumeId};
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use cairn_proto::units::ByteSize;
use cairn_testkit::cluster::{Cluster, ClusterOptions, Part};
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::scrape;
use cairn_testkit::wait::wait_for;
use serde_json::Value;

use super::hollow::{self, Filling, LoopDevice};
use crate::live::report::{Failure, FailureKind};
use crate::live::run::IO_BOUND;
use crate::live::stop;

/// The nodes that have the replicas.
pub const NODES: [Part; 3] = [Part::Node(1), Part::Node(2), Part::Node(3)];
/// The export that runs from the start.
pub const EXPORT: Part = Part::Export(1);
/// Free space on a device for the guests' writes, in addition to the quarter of the device that is left free.
const SPARE_BYTES: u64 = 8 << 30;
/// The cluster's `rebuild-after` setting. It is long enough that no rebuild starts unless a scenario requests it.
const REBUILD_AFTER: Duration = Duration::from_secs(3600);
/// How long the cluster may take to compare and repair everything.
const HEAL_BOUND: Duration = Duration::from_secs(600);
/// Maximum number of bytes over which a rate is measured, because a rebuild uses real disk space.
const RATE_SAMPLE_BYTES: u64 = 1 << 30;
/// Interval between two scrapes of the metrics. Nodes publish them every 500 ms.
const SCRAPE_PAUSE: Duration = Duration::from_millis(100);

/// Options for building a test cluster on hollow devices.
#[derive(Clone, Debug)]
pub struct RigOptions {
    /// The `cairn` program.
    pub program: PathBuf,
    /// Directory for all files. Its file system must support sparse files of the devices' length.
    pub dir: PathBuf,
    /// Names and sizes of the volumes, in whole chunks. Each is full of zeroes that were written in requests of 1 MiB.
    pub volumes: Vec<(&'static str, ByteSize)>,
    /// The setting `memory` of each node.
    pub memory: ByteSize,
    /// Whether the devices have a watermark that proves them equal. If not, the first holder walks their whole indexes.
    pub is_stable: bool,
}

/// Counters of one device since its node started. All values are in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Read while opening the device.
    pub opening_read: u64,
    /// Read for guests, and for work that guests wait for.
    pub guest_read: u64,
    /// Read for background comparisons and copies.
    pub repair_read: u64,
    /// Read by the scrub and by compaction.
    pub scrub_read: u64,
    /// Received in guests' writes.
    pub written: u64,
    /// Received as copies.
    pub copied: u64,
    /// Stored, but unreadable.
    pub damaged: u64,
    /// Current size of the index in memory.
    pub index_memory: u64,
}

/// A test cluster on hollow devices. Dropping it kills all processes but keeps the directory.
pub struct Rig {
    /// The cluster's processes, which must be dropped before their devices.
    pub cluster: Cluster,
    devices: Vec<LoopDevice>,
    /// The id of each volume.
    pub volumes: BTreeMap<&'static str, VolumeId>,
    /// Size of each store's metadata after it was filled. Nearly all of it is index.
    pub index_bytes: u64,
}

/// Parses the size of a volume that can be filled.
///
/// # Errors
/// The text is not a size, or not a multiple of a chunk.
pub fn whole_chunks(text: &str) -> Result<ByteSize, String> {
    let size = text.parse::<ByteSize>().map_err(|error| error.to_string())?;
    let is_whole = size.0 > 0 && size.0.is_multiple_of(u64::from(BLOCKS_PER_CHUNK) * BLOCK_BYTES as u64);
    is_whole
        .then_some(size)
        .ok_or_else(|| "write a multiple of 64MiB".to_string())
}

pub(super) fn setup(message: impl std::fmt::Display) -> Failure {
    Failure::new(FailureKind::Setup, message.to_string())
}

impl Rig {
    /// Creates the cluster and fills its devices. Afterwards all processes run, and no volume is attached.
    ///
    /// # Errors
    /// A process does not start, or the devices cannot be created, which needs root and `losetup`.
    pub fn new(options: &RigOptions) -> Result<Rig, Failure> {
        let data: u64 = options.volumes.iter().map(|(_, size)| size.0).sum();
        let mut rig = Rig {
            cluster: Cluster::new(ClusterOptions {
                program: options.program.clone(),
                dir: options.dir.clone(),
                metas: 3,
                nodes: NODES.len() as u8,
                // Keep the devices at most 75 % full. From 80 % on, the cluster reports `nearly-full`, and is never
                // healthy.
                device_bytes: data + data / 3 + SPARE_BYTES,
                rebuild_after: REBUILD_AFTER,
                env: Vec::new(),
            })?,
            devices: Vec::new(),
            volumes: BTreeMap::new(),
            index_bytes: 0,
        };
        // Disable compression: the zeroes of hollow devices would compress to nothing, and so distort the counts of
        // copies and reads.
        rig.cluster
            .configure_nodes(&format!("memory = \"{}\"\ncompression_rate = \"0\"", options.memory.0))?;
        NODES.iter().try_for_each(|_| rig.add_device())?;
        rig.cluster.begin()?;
        rig.cluster.start(EXPORT)?;
        let create = |&(name, size): &(&'static str, ByteSize)| rig.create(name, size, options.is_stable);
        let fillings: Vec<Filling> = options.volumes.iter().map(create).collect::<Result<_, _>>()?;
        for part in [EXPORT].into_iter().chain(NODES) {
            rig.cluster.stop(part, IO_BOUND);
        }
        rig.index_bytes = rig.fill(&fillings)?;
        rig.start(&NODES)?;
        rig.cluster.start(EXPORT)?;
        rig.wait_healed()?;
        Ok(rig)
    }

    fn file(&self, node: usize) -> PathBuf {
        self.cluster.dir().join(format!("node-{node}.hollow"))
    }

    fn add_device(&mut self) -> Result<(), Failure> {
        let node = self.devices.len() + 1;
        let device = LoopDevice::attach(&self.file(node), self.cluster.device_bytes());
        let device = device.map_err(|error| setup(format!("no loop device for node-{node}: {error}")))?;
        self.cluster.use_device(node as u8, device.path.clone());
        self.devices.push(device);
        Ok(())
    }

    /// Creates a volume and attaches it once, so that meta grants a generation and the devices get their replicas.
    /// Returns the description from which the devices are filled.
    fn create(&mut self, name: &'static str, size: ByteSize, is_stable: bool) -> Result<Filling, Failure> {
        self.cluster.create_volume(name, &size.0.to_string())?;
        let connection = wait_for(IO_BOUND, || Connection::open(&self.cluster.socket(1), name).ok());
        let mut connection = connection.ok_or_else(|| setup(format!("volume {name} is not exported")))?;
        let block = BLOCK_BYTES as u32;
        let read = connection.ask(Command::Read, size.0 - u64::from(block), block, &[], IO_BOUND);
        read.map_err(setup)?;
        let is_served = |shown: &Value| {
            let groups = shown["health"]["groups"].as_array();
            groups.is_some_and(|groups| groups.iter().all(|group| group["phase"] == "serving"))
        };
        let filling = wait_for(IO_BOUND, || {
            let shown = Some(self.cluster.ask(&["volume", "show", name]).json).filter(is_served)?;
            Some(Filling {
                volume: VolumeId(shown["id"].as_u64()?),
                layout: crate::live::run::layout_of(&shown)?,
                chunks: size.chunks().try_into().ok()?,
                generation: Generation::new(shown["generation"].as_u64()?.try_into().ok()?)?,
                is_stable,
            })
        });
        let filling = filling.ok_or_else(|| setup(format!("volume {name} is not served")))?;
        self.volumes.insert(name, filling.volume);
        Ok(filling)
    }

    fn fill(&self, fillings: &[Filling]) -> Result<u64, Failure> {
        std::thread::scope(|scope| {
            let files = (1..=NODES.len()).map(|node| self.file(node));
            let fill = |file: PathBuf| scope.spawn(move || hollow::fill(&file, fillings));
            let threads: Vec<_> = files.map(fill).collect();
            let mut filled = threads.into_iter().map(|it| it.join().expect("filling does not panic"));
            let most = filled.try_fold(0, |most, bytes| bytes.map(|bytes| bytes.max(most)));
            most.map_err(|error| setup(format!("a hollow device can't be filled: {error}")))
        })
    }

    /// Starts `parts` without waiting for them to be ready.
    ///
    /// # Errors
    /// A process cannot be started.
    pub fn start(&mut self, parts: &[Part]) -> Result<(), Failure> {
        Ok(parts.iter().try_for_each(|part| self.cluster.start(*part))?)
    }

    /// Adds a node with an empty device, and has the replicas of a dead node rebuilt there. Returns the new node when
    /// the first copy has reached it. These copies use real disk space.
    ///
    /// # Errors
    /// The node does not start, or receives no replica.
    pub fn begin_rebuild(&mut self) -> Result<Part, Failure> {
        let node = self.cluster.add_node()?;
        self.add_device()?;
        self.cluster.start(node)?;
        let said = self.cluster.ask(&["setting", "set", "rebuild-after", "5s"]);
        if !said.is_success() {
            return Err(setup(said.err));
        }
        let end = Instant::now() + HEAL_BOUND;
        while self.counts(node)?.copied == 0 {
            if Instant::now() > end {
                return Err(Failure::new(FailureKind::Unhealed, "the rebuild does not begin"));
            }
        }
        Ok(node)
    }

    /// Returns the counters of a node's device, as of a moment after the start of this call.
    ///
    /// # Errors
    /// The node does not serve its device, or a signal has requested a stop.
    pub fn counts(&self, node: Part) -> Result<Counts, Failure> {
        // Wait until the node has published fresh metrics. This counter shows that, because it rises with each
        // publication and is published last.
        let turns = |text: &str| scrape::sum(text, "cairn_node_system_calls_total", "io_uring_enter");
        let before = turns(&self.cluster.metrics(node));
        let end = Instant::now() + IO_BOUND;
        while turns(&self.cluster.metrics(node)) <= before {
            stop::check()?;
            if Instant::now() > end {
                return Err(Failure::new(FailureKind::Stall, format!("{node} serves no device")));
            }
            std::thread::sleep(SCRAPE_PAUSE);
        }
        let text = self.cluster.metrics(node);
        // Fail if a metric is missing, so that a renamed metric is not mistaken for zero.
        let sum = |name: &str, label: &str| match text.contains(&format!("\n{name}{{")) {
            true => Ok(scrape::sum(&text, name, label) as u64),
            false => Err(setup(format!("{node} has no metric {name}"))),
        };
        let read = |class: &str| sum("cairn_node_device_read_bytes_total", &format!("class=\"{class}\""));
        Ok(Counts {
            opening_read: read("opening")?,
            guest_read: read("guest")?,
            repair_read: read("repair")?,
            scrub_read: read("scrub")?,
            written: sum("cairn_node_write_bytes_total", "class=\"guest\"")?,
            copied: sum("cairn_node_copied_bytes_total", "")?,
            damaged: sum("cairn_node_damaged_bytes", "")?,
            index_memory: sum("cairn_node_index_memory_bytes", "")?,
        })
    }

    /// Returns the counters of all running nodes.
    ///
    /// # Errors
    /// See [`Rig::counts`].
    pub fn all_counts(&self) -> Result<BTreeMap<Part, Counts>, Failure> {
        std::thread::scope(|scope| {
            let nodes = self.cluster.nodes().filter(|node| self.cluster.is_running(*node));
            let count = |node| scope.spawn(move || Ok((node, self.counts(node)?)));
            let threads: Vec<_> = nodes.map(count).collect();
            let counts = threads
                .into_iter()
                .map(|it| it.join().expect("scraping does not panic"));
            counts.collect()
        })
    }

    /// Returns the rate of a node's counter in bytes per second, measured over `span` or the first GiB.
    ///
    /// # Errors
    /// See [`Rig::counts`].
    pub fn rate(&self, node: Part, span: Duration, bytes: impl Fn(&Counts) -> u64) -> Result<u64, Failure> {
        let before = bytes(&self.counts(node)?);
        let begun = Instant::now();
        loop {
            let risen = bytes(&self.counts(node)?) - before;
            let took = begun.elapsed();
            if took >= span || risen >= RATE_SAMPLE_BYTES {
                return Ok((risen as f64 / took.as_secs_f64()) as u64);
            }
        }
    }

    /// Checks that all processes are still running.
    ///
    /// # Errors
    /// A process has exited by itself.
    pub fn expect_alive(&mut self) -> Result<(), Failure> {
        let ended = self.cluster.ended().into_iter().next();
        let died = |(part, status)| Failure::new(FailureKind::Died, format!("{part} has ended: {status}"));
        ended.map(died).map_or(Ok(()), Err)
    }

    /// Waits until the cluster has no problem, all replicas are in sync, and no device reads or copies for a repair.
    ///
    /// # Errors
    /// The wait times out, or a process exits.
    pub fn wait_healed(&mut self) -> Result<(), Failure> {
        let end = Instant::now() + HEAL_BOUND;
        let mut before = Vec::new();
        loop {
            self.expect_alive()?;
            let counts = self.all_counts()?.into_values();
            let work: Vec<_> = counts.map(|it| (it.repair_read, it.copied)).collect();
            let problems = match std::mem::replace(&mut before, work) == before {
                true => self.problems(),
                false => vec!["devices still compare or copy".to_string()],
            };
            if problems.is_empty() {
                return Ok(());
            }
            if Instant::now() > end {
                let message = format!("after {HEAL_BOUND:?}: {}", problems.join("; "));
                return Err(Failure::new(FailureKind::Unhealed, message));
            }
        }
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = self.cluster.problems();
        for name in self.volumes.keys() {
            let shown = self.cluster.ask(&["volume", "show", name]).json;
            let health = &shown["health"];
            if health["groups_healthy"] != shown["group_count"] || health["repairs"] != Value::Array(Vec::new()) {
                problems.push(format!("volume {name} is not healthy: {health}"));
            }
        }
        problems
    }
}
