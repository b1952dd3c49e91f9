//! Benchmarks three real metadata servers with the same storage nodes, first with few volumes and then with many. Then
//! injects faults at the large size.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use cairn_api::MetaClient;
use cairn_api::admin::*;
use cairn_meta::state::command::Attach;
use cairn_meta_server::Bootstrap;
use cairn_proto::ids::ClientId;
use cairn_testkit::rng::Rng;
use cairn_testkit::scrape::sum;
use cairn_trust::Role;
use tokio::runtime::Runtime;

use super::servers::{IDS, Servers};
use super::stand_ins::{Shared, StandIns};
use super::{CREATION_MAX, HEALING_MAX, MetaOptions, NODES_PER_RACK, VOLUME_BYTES, attachment, creation, registration};

/// The size with which the large one is compared.
const FEW_VOLUMES: u32 = 10_000;
/// How many times more work the large size may take.
const GROWTH_MAX: f64 = 2.0;
/// Period in which all periodic work of the leader and the stand-ins happens once.
const PERIOD: Duration = Duration::from_secs(10);
/// Number of slow turns that the report shows for each phase.
const SLOW_TURNS_SHOWN: usize = 3;
/// Timeout of each wait of the benchmark.
const PATIENCE: Duration = Duration::from_secs(600);

/// A running benchmark cluster: three metadata servers, and the client that drives them.
struct Rig {
    runtime: Runtime,
    servers: Servers,
    admin: MetaClient,
    shared: Arc<Shared>,
    began: Instant,
    leader: u8,
    /// The leader's term, from the point at which it must not change.
    term: Option<f64>,
    /// The metrics of each server at the end of the last phase.
    seen: [String; 3],
    /// The slow turns that the servers had logged by then.
    seen_turns: BTreeSet<(u64, String)>,
}

struct Work {
    quiet: Duration,
    creation: Duration,
}

pub(super) fn run(options: &MetaOptions) -> anyhow::Result<()> {
    let program = options.cairn.clone().map_or_else(crate::targets::build_cairn, Ok)?;
    let few = FEW_VOLUMES.min(options.volumes / 10);
    let creations = few / 10;
    let run_with = |volumes: u32| {
        println!(
            "\n{} nodes, {volumes} volumes, {} % of them attached",
            options.nodes, options.attached
        );
        let (mut rig, stand_ins) = Rig::new(options, &program, few - creations, volumes - creations)?;
        let work = rig
            .start(stand_ins)
            .and_then(|()| rig.measure(creations))
            .and_then(|work| {
                if volumes > few {
                    rig.restart_follower()?;
                    rig.lose_rack()?;
                }
                rig.say(format!(
                    "peak memory: {:?} MiB",
                    IDS.map(|id| rig.servers.peak_memory_mib(id))
                ));
                Ok(work)
            });
        work.inspect_err(|_| eprint!("{}", rig.servers.logs()))
    };
    let small = run_with(few)?;
    let large = run_with(options.volumes)?;
    println!("\nThe leader has stayed the leader.\n");
    println!(
        "| CPU time of its Raft thread | {few} volumes | {} | ratio |\n|---|---:|---:|---:|",
        options.volumes
    );
    let rows = [
        ("a quiet second", small.quiet, large.quiet),
        ("one creation", small.creation, large.creation),
    ];
    let ratios = rows.map(|(what, small, large)| {
        let ratio = large.div_duration_f64(small);
        println!("| {what} | {small:.1?} | {large:.1?} | {ratio:.2} |");
        ratio
    });
    ensure!(
        ratios.iter().all(|ratio| *ratio <= GROWTH_MAX),
        "the work has grown more than {GROWTH_MAX} times"
    );
    Ok(())
}

/// Registers the nodes, and creates and attaches volumes. Returns a client for each rack.
fn populate(
    bootstrap: &mut Bootstrap,
    options: &MetaOptions,
    volumes: u32,
) -> anyhow::Result<BTreeMap<String, MetaClient>> {
    let mut clients = BTreeMap::new();
    let mut rng = Rng::new(1);
    let rack = |node: u32| format!("rack-{}", node / NODES_PER_RACK);
    for node in 0..options.nodes {
        if node % NODES_PER_RACK == 0 {
            let credential = bootstrap.principal(&rack(node), &[Role::Node, Role::Hypervisor], &[])?;
            clients.insert(rack(node), MetaClient::of(&credential));
        }
        bootstrap.apply_as(Some(&rack(node)), registration(node, &mut rng).into())?;
    }
    for number in 0..volumes {
        bootstrap.apply(creation(number).into())?;
        if number % 100 < options.attached {
            let host = rng.below(options.nodes.into()) as u32;
            let attach = Attach {
                client: ClientId(u128::from(host + 1).to_le_bytes()),
                ..attachment(number)
            };
            bootstrap.apply_as(Some(&rack(host)), attach.into())?;
        }
    }
    Ok(clients)
}

impl Rig {
    fn new(options: &MetaOptions, program: &Path, placed: u32, volumes: u32) -> anyhow::Result<(Rig, StandIns)> {
        let default_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/bench");
        let servers = Servers::new(program, options.dir.as_ref().unwrap_or(&default_dir))?;
        let (mut bootstrap, admin) = servers.bootstrap()?;
        let rig = Rig {
            runtime: tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()?,
            servers,
            admin: MetaClient::of(&admin),
            shared: Arc::default(),
            began: Instant::now(),
            leader: 0,
            term: None,
            seen: Default::default(),
            seen_turns: BTreeSet::new(),
        };
        let clients = populate(&mut bootstrap, options, placed)?;
        rig.say(format!("{placed} volumes are placed"));
        bootstrap.repeat_volumes(volumes as usize);
        rig.say(format!("the state has {} groups", bootstrap.state().groups().len()));
        let stand_ins = StandIns::of(bootstrap.state(), &clients);
        rig.servers.store(bootstrap)?;
        rig.say("the state is stored".into());
        Ok((rig, stand_ins))
    }

    fn start(&mut self, stand_ins: StandIns) -> anyhow::Result<()> {
        IDS.iter().try_for_each(|id| self.servers.start(*id))?;
        let leader = || IDS.into_iter().find(|id| self.servers.metric(*id, "leader") > 0.0);
        self.until("a server leads", || Ok(leader().is_some()))?;
        self.leader = leader().context("the leader has changed")?;
        self.term = Some(self.metric("term"));
        self.shared = stand_ins.start(&self.runtime);
        self.until("all servers run", || {
            Ok(IDS.iter().all(|id| self.servers.metric(*id, "term") > 0.0))
        })?;
        self.until("all digests agree", || Ok(self.shared.unsettled.load(Relaxed) == 0))?;
        self.until("all servers have made a backup", || {
            Ok(IDS
                .iter()
                .all(|id| self.servers.metric(*id, "backup_timestamp_seconds") > 0.0))
        })?;
        self.end_phase("start")
    }

    fn measure(&mut self, creations: u32) -> anyhow::Result<Work> {
        let cpu = self.servers.cpu(self.leader)?;
        let began = Instant::now();
        std::thread::sleep(PERIOD);
        let quiet = (self.servers.cpu(self.leader)? - cpu).div_f64(began.elapsed().as_secs_f64());
        self.end_phase("quiet")?;
        let mut times = Vec::new();
        let mut took = Duration::ZERO;
        for number in 0..creations {
            let cpu = self.servers.cpu(self.leader)?;
            let began = Instant::now();
            let request = CreateVolumeRequest {
                name: format!("new-{number}"),
                size_bytes: VOLUME_BYTES,
                ..Default::default()
            };
            self.runtime.block_on(self.admin.create_volume(request))?;
            took += began.elapsed();
            times.push(self.servers.cpu(self.leader)? - cpu);
        }
        // The median leaves out the periodic work that falls into some creations.
        times.sort();
        let creation = times[times.len() / 2];
        self.say(format!(
            "CPU time: {quiet:.1?} a quiet second, {creation:.1?} a creation"
        ));
        self.say(format!(
            "a caller waits {:.1?} for a creation (aim {CREATION_MAX:?})",
            took / creations
        ));
        self.end_phase("creations")?;
        Ok(Work { quiet, creation })
    }

    /// Stops a follower until the leader has taken a snapshot and has dropped entries that the follower lacks, and then
    /// restarts it.
    fn restart_follower(&mut self) -> anyhow::Result<()> {
        let follower = self.leader % 3 + 1;
        self.servers.kill(follower);
        self.runtime.block_on(self.write_entries())?;
        std::thread::sleep(Duration::from_secs(1));
        let lacking = self.metric("commit_index");
        self.until("the leader has shortened its log", || {
            self.runtime.block_on(self.write_entries())?;
            Ok(self.metric("commit_index") - self.metric("log_entries") > lacking)
        })?;
        self.end_phase(&format!(
            "snapshot of {} MiB",
            self.metric("snapshot_bytes") as u64 >> 20
        ))?;
        self.servers.start(follower)?;
        let commit = self.metric("commit_index");
        self.until("the follower has caught up", || {
            Ok(self.servers.metric(follower, "applied_index") >= commit)
        })?;
        ensure!(
            self.servers.metric(follower, "snapshots_installed_total") > 0.0,
            "the follower has needed no snapshot"
        );
        self.end_phase("restart of a follower")
    }

    async fn write_entries(&self) -> anyhow::Result<()> {
        let mut writers = tokio::task::JoinSet::new();
        for number in 0..32 {
            let admin = self.admin.clone();
            writers.spawn(async move {
                for round in 0..32 {
                    let request = UpdateVolumeRequest {
                        volume: VolumeSelector::name(&creation(number).name),
                        description: Some(format!("round {round}")),
                        ..Default::default()
                    };
                    admin.update_volume(request).await?;
                }
                anyhow::Ok(())
            });
        }
        writers.join_all().await.into_iter().collect()
    }

    fn lose_rack(&mut self) -> anyhow::Result<()> {
        let settings = Some(Settings {
            rebuild_after_ms: Some(10_000),
            ..Default::default()
        });
        self.runtime
            .block_on(self.admin.change_settings(ChangeSettingsRequest { settings }))?;
        self.say(format!(
            "a rack is lost, with replicas of {} attached volumes",
            self.shared.unejected.load(Relaxed)
        ));
        self.shared.is_rack_lost.store(true, Relaxed);
        self.until("their holders have ejected it", || {
            Ok(self.shared.unejected.load(Relaxed) == 0)
        })?;
        self.until("the leader replaces replicas", || {
            Ok(sum(
                &self.servers.metrics(self.leader),
                "cairn_meta_proposals_total",
                "ReplaceMember",
            ) > 0.0)
        })?;
        self.runtime.block_on(self.admin.status())?;
        std::thread::sleep(PERIOD);
        self.end_phase("loss of a rack")
    }

    /// Prints how long healing and the turns of all servers have taken since the last phase, and the slowest turns.
    fn end_phase(&mut self, name: &str) -> anyhow::Result<()> {
        self.check_leader()?;
        let now = IDS.map(|id| self.servers.metrics(id));
        let grown = |name: &str, label: &str| -> f64 {
            let pairs = now.iter().zip(&self.seen).filter(|(now, _)| !now.is_empty());
            pairs
                .map(|(now, seen)| sum(now, name, label) - sum(seen, name, label))
                .sum()
        };
        let healing_ms =
            1e3 * grown("cairn_meta_heal_seconds_sum", "") / grown("cairn_meta_heal_seconds_count", "").max(1.0);
        self.say(format!(
            "{name}: healing takes {healing_ms:.1}ms a second (aim {HEALING_MAX:?})"
        ));
        let turns = grown("cairn_meta_turn_seconds_count", "");
        self.say(format!(
            "{name}: of {turns} turns, those over 10 (aim), 25, 50, 100, 500, 1000 ms:"
        ));
        for (time, metric) in [("wall", "turn"), ("CPU", "turn_cpu"), ("flush", "turn_flush")] {
            let within = |bound: &str| {
                grown(
                    &format!("cairn_meta_{metric}_seconds_bucket"),
                    &format!("le=\"{bound}\""),
                )
            };
            let over =
                ["0.01", "0.025", "0.05", "0.1", "0.5", "1"].map(|bound| (within("+Inf") - within(bound)) as u64);
            self.say(format!("    in {time} time: {over:?}"));
        }
        let slow_turns = self.servers.slow_turns();
        let new = slow_turns.iter().rev().filter(|turn| !self.seen_turns.contains(turn));
        new.take(SLOW_TURNS_SHOWN)
            .for_each(|(_, line)| self.say(format!("    {line}")));
        self.seen_turns = slow_turns;
        self.seen = now;
        Ok(())
    }

    fn until(&self, what: &str, mut is_done: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
        let began = Instant::now();
        while !is_done()? {
            self.check_leader()
                .with_context(|| format!("while waiting until {what}"))?;
            ensure!(began.elapsed() < PATIENCE, "waited in vain until {what}");
            std::thread::sleep(Duration::from_millis(200));
        }
        self.say(what.into());
        Ok(())
    }

    fn check_leader(&self) -> anyhow::Result<()> {
        self.servers.check_running()?;
        let stays = |term| (self.metric("leader"), self.metric("term")) == (1.0, term);
        ensure!(
            self.term.is_none_or(stays),
            "server {} has not stayed the leader",
            self.leader
        );
        Ok(())
    }

    fn metric(&self, name: &str) -> f64 {
        self.servers.metric(self.leader, name)
    }

    fn say(&self, words: String) {
        println!("{:>4} s  {words}", self.began.elapsed().as_secs());
    }
}
