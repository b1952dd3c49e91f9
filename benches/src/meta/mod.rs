//! Measures the computation of the metadata servers in a large cluster. This file runs only the state machine and the
//! healing logic, without Raft or a network; `live.rs` runs real servers.

mod live;
mod servers;
mod stand_ins;

use std::hint::black_box;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use cairn_meta::leader::heal::condition::HealthEvaluator;
use cairn_meta::leader::heal::{AttachmentReport, HealSettings, Observations, decide};
use cairn_meta::limits::{NODES_MAX, VOLUMES_MAX};
use cairn_meta::state::State;
use cairn_meta::state::command::*;
use cairn_meta::state::model::FailureDomain;
use cairn_proto::ids::*;
use cairn_proto::level::FEATURE_LEVEL;
use cairn_proto::time::Time;
use cairn_testkit::rng::Rng;

use crate::store::work::thread_cpu;

const DEVICES_PER_NODE: usize = 4;
const VOLUME_BYTES: u64 = 100 << 30;
const NODES_PER_RACK: u32 = 20;
/// The most that one creation may take.
const CREATION_MAX: Duration = Duration::from_millis(5);
/// The most that healing may take in a second.
const HEALING_MAX: Duration = Duration::from_millis(20);

/// The size of the cluster.
#[derive(clap::Args, Debug)]
pub struct MetaOptions {
    /// Storage nodes, with 4 devices each, in racks of 20.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(80..=NODES_MAX as i64))]
    pub nodes: u32,
    /// Volumes of 100 GiB.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1000..=VOLUMES_MAX as i64))]
    pub volumes: u32,
    /// Percent of the volumes that are attached.
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub attached: u32,
    /// No servers: only the CPU time of the state machine and of healing, with all volumes attached.
    #[arg(long)]
    pub state_only: bool,
    /// Where the servers keep their files.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    pub cairn: Option<PathBuf>,
}

#[derive(Default)]
struct Cluster {
    state: State,
    view: Observations,
    now: Time,
    settings: HealSettings,
    dead: Option<NodeId>,
}

/// Prints a table of CPU times.
///
/// # Errors
/// A bound is missed, the leader changes, or the state machine refuses a command.
pub fn run(options: &MetaOptions) -> anyhow::Result<()> {
    if !options.state_only {
        return live::run(options);
    }
    let began = Instant::now();
    let mut cluster = Cluster::default();
    cluster.settings.rebuild_after = Duration::from_secs(5);
    cluster.register(options.nodes)?;
    let creations = (0..options.volumes).map(|number| cluster.create(number));
    let mut creations = creations.collect::<Result<Vec<_>, _>>()?;
    let loads = cluster
        .state
        .devices()
        .keys()
        .map(|id| cluster.state.groups_on(id).len());
    println!(
        "{} nodes and {} volumes, set up in {:.1?}; a device has {} to {} groups\n",
        options.nodes,
        options.volumes,
        began.elapsed(),
        loads.clone().min().unwrap_or(0),
        loads.max().unwrap_or(0)
    );
    println!("| CPU time | mean | longest | bound of the mean |\n|---|---:|---:|---:|");
    creations.drain(..creations.len().saturating_sub(100));
    let mut is_met = row("one creation", &creations, Some(CREATION_MAX));

    // A leader checks holders and spreads replicas only after its first minute.
    cluster.heal(20, Duration::from_secs(4));
    let second = Duration::from_secs(1);
    is_met &= row(
        "healing each second, all well",
        &cluster.heal(20, second).0,
        Some(HEALING_MAX),
    );
    row("sums of `status`, all well", &[cluster.status()], None);

    cluster.lose_node()?;
    cluster.heal(2, Duration::from_secs(4));
    let (times, commands) = cluster.heal(20, second);
    if !commands
        .iter()
        .any(|command| matches!(command, Command::Replica(ReplicaCommand::ReplaceMember(_))))
    {
        bail!("healing replaces no replica of the lost node");
    }
    is_met &= row("healing each second, a node lost", &times, Some(HEALING_MAX));
    row("sums of `status`, a node lost", &[cluster.status()], None);
    commands.into_iter().try_for_each(|command| cluster.apply(command))?;

    let (time, bytes) = timed(|| cluster.state.encode());
    row(
        &format!("encoding a snapshot of {} KiB", bytes.len() >> 10),
        &[time],
        None,
    );
    let (time, decoded) = timed(|| State::decode(&bytes));
    row("decoding it", &[time], None);
    if decoded.as_ref() != Ok(&cluster.state) {
        bail!("the snapshot gives another state or index");
    }
    is_met
        .then_some(())
        .context("a bound is missed; bounds hold for optimised builds")
}

/// Prints a row. Returns whether its bound is met.
fn row(what: &str, times: &[Duration], bound: Option<Duration>) -> bool {
    let mean = times.iter().sum::<Duration>() / times.len() as u32;
    let longest = times.iter().max().unwrap_or(&mean);
    let words = bound.map(|bound| format!("{bound:?}")).unwrap_or_default();
    println!("| {what} | {mean:.1?} | {longest:.1?} | {words} |");
    bound.is_none_or(|bound| mean <= bound)
}

/// Measures this thread's CPU time, which other processes hardly change.
fn timed<T>(work: impl FnOnce() -> T) -> (Duration, T) {
    let began = thread_cpu();
    let result = black_box(work());
    (thread_cpu() - began, result)
}

fn registration(node: u32, rng: &mut Rng) -> RegisterNode {
    let device = |_| {
        let mut id = DeviceId::default();
        rng.fill(&mut id.uuid.0);
        DeviceRegistration {
            id,
            addresses: vec![format!("host-{node}:7000")],
            capacity_bytes: 16 << 40,
            used_bytes: 1 << 40,
            commit_seq: CommitSeq(0),
            cluster: None,
            displace: false,
            confirms_lost_writes: false,
            is_unverified: false,
            known_commit: Default::default(),
        }
    };
    RegisterNode {
        name: format!("node-{node}"),
        run: [1; 16],
        domain: FailureDomain {
            room: "room".to_string(),
            rack: format!("rack-{}", node / NODES_PER_RACK),
            host: format!("host-{node}"),
        },
        version: String::new(),
        feature_level: FEATURE_LEVEL.0,
        devices: (0..DEVICES_PER_NODE).map(device).collect(),
    }
}

fn creation(number: u32) -> CreateVolume {
    CreateVolume {
        name: format!("volume-{number}"),
        tenant: String::new(),
        size_bytes: VOLUME_BYTES,
        layout: None,
        force: true,
        settings: VolumeSettings {
            replicas: 3,
            write_quorum: 2,
            ..Default::default()
        },
        unresponsive: vec![],
        identity: cairn_meta::state::identity::IdentitySource::Fresh,
    }
}

fn attachment(number: u32) -> Attach {
    Attach {
        process: Default::default(),
        volume: VolumeRef::Name(creation(number).name),
        client: ClientId([1; 16]),
        address: "hypervisor".to_string(),
        force: false,
        repair_worker: false,
        displace: None,
        after: None,
        turn: None,
        device: None,
    }
}

impl Cluster {
    fn apply(&mut self, command: impl Into<Command>) -> anyhow::Result<()> {
        let logged = Logged {
            time_ms: 0,
            by: None,
            command: command.into(),
        };
        self.state
            .apply(&logged)
            .map(drop)
            .map_err(|refusal| anyhow!(refusal.message))
    }

    fn register(&mut self, nodes: u32) -> anyhow::Result<()> {
        self.apply(InitCluster {
            incarnation: Default::default(),
            cluster: ClusterId([1; 16]),
            feature_level: FEATURE_LEVEL.0,
        })?;
        let mut rng = Rng::new(1);
        for node in 0..nodes {
            self.apply(registration(node, &mut rng))?;
        }
        Ok(())
    }

    /// Creates and attaches a volume. Returns the time of the creation.
    fn create(&mut self, number: u32) -> anyhow::Result<Duration> {
        let command = creation(number);
        let (time, created) = timed(|| self.apply(command));
        created?;
        self.apply(attachment(number))?;
        Ok(time)
    }

    /// Makes a node with replicas unresponsive, and has the holders eject its devices.
    fn lose_node(&mut self) -> anyhow::Result<()> {
        let first = self.state.groups().values().next().expect("there is a volume");
        let node = self.state.devices()[&first.in_sync[0]].node;
        self.dead = Some(node);
        let ejections = self.state.replicas_on(node).map(|(id, group, device)| ConfigureGroups {
            volume: VolumeRef::Id(id.volume),
            generation: self.state.volumes()[&id.volume].generation,
            changes: vec![GroupChange {
                index: id.index,
                epoch: group.epoch,
                in_sync: group
                    .in_sync
                    .iter()
                    .copied()
                    .filter(|member| *member != device)
                    .collect(),
                joining: vec![],
                cause: String::new(),
            }],
        });
        let ejections: Vec<ConfigureGroups> = ejections.collect();
        ejections.into_iter().try_for_each(|command| self.apply(command))
    }

    /// Gives the leader all reports, and lets it decide. Returns the time of each decision, and the last commands. None
    /// is applied, so each round chooses as many spares as it may.
    fn heal(&mut self, rounds: usize, step: Duration) -> (Vec<Duration>, Vec<Command>) {
        let mut times = Vec::new();
        let mut last = Vec::new();
        for _ in 0..rounds {
            self.now += step;
            let state = &self.state;
            let view = &mut self.view;
            let now = self.now;
            for (id, device) in state
                .devices()
                .iter()
                .filter(|(_, device)| Some(device.node) != self.dead)
            {
                view.handle_heartbeat(device.node, now);
                view.record_device(*id, now);
            }
            for (id, volume) in state.volumes() {
                let report = AttachmentReport {
                    generation: volume.generation,
                    repair_worker: None,
                    groups: Default::default(),
                    damaged_blocks: 0,
                    repaired_blocks: 0,
                    serves_initiators: false,
                };
                view.record_attachment(*id, report, state, now);
            }
            let (time, commands) = timed(|| decide(state, view, now, &self.settings));
            times.push(time);
            last = commands;
        }
        (times, last)
    }

    fn status(&self) -> Duration {
        timed(|| HealthEvaluator::new(&self.state, &self.view, self.now, &self.settings).survey()).0
    }
}
