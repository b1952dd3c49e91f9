//! `--scenario size`: injects faults into a cluster on hollow devices (a full index, but no data), and checks the
//! devices' I/O counters against limits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::ByteSize;
use cairn_testkit::cluster::Part;
use cairn_testkit::process;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use super::SizeOptions;
use super::events::{self, Events};
use super::figures::{Figures, mib};
use super::guest::{Guest, Load, under_load};
use super::rig::{Counts, EXPORT, NODES, Rig, RigOptions, setup};
use crate::live::report::{Failure, FailureKind};
use crate::live::run::IO_BOUND;

const VOLUME: &str = "large";
const SIZE: ByteSize = ByteSize(1 << 40);
/// The guest's writes per second. The rate is limited because these writes use real disk space.
const RATE: u32 = 2000;
/// Downtime of a node in `node-away`. All other durations are fractions of it.
const AWAY: Duration = Duration::from_secs(60);
/// Minimum number of writes that a node must miss while it is down. With fewer, the writes in flight would distort the
/// ratio of copied blocks to missed writes.
const MISSED_MIN: u64 = 10_000;

/// Maximum amount read from one device before the first reply to a guest (promise 6).
const FIRST_ANSWER_READ_BYTES_MAX: u64 = 32 << 20;
const OPENING_READ_BYTES_MAX: u64 = 512 << 20;
/// Maximum number of blocks copied for each missed write (promise 7).
const COPIES_PER_MISSED_MAX: f64 = 1.1;
/// Memory that a node with one device may use beyond its setting `memory`, as the guide states.
const MEMORY_OVERHEAD_BYTES: u64 = (64 + 192) << 20;

type Fault = fn(&mut Run<'_>) -> Result<(), Failure>;

/// The faults in the order in which they must run. `walk` comes first, because only the first holder compares the whole
/// index. `rebuild` comes last, because the rebuild never finishes.
const FAULTS: [(&str, Fault); 8] = [
    ("walk", |run| run.walk()),
    ("reopen", |run| run.reopen()),
    ("export-killed", |run| run.export_killed()),
    ("all-killed", |run| run.all_killed()),
    ("node-away", |run| run.node_away()),
    ("node-back-export-killed", |run| run.node_and_export(true)),
    ("node-gone-export-killed", |run| run.node_and_export(false)),
    ("rebuild", |run| run.rebuild()),
];

/// The names of all faults.
pub fn names() -> [&'static str; FAULTS.len()] {
    FAULTS.map(|(name, _)| name)
}

/// Runs the faults that the options select.
///
/// # Errors
/// A guest reads a wrong block, or gets an error or no reply. A process exits, or the cluster does not heal.
pub fn play(options: &SizeOptions, figures: &mut Figures) -> Result<(), Failure> {
    let is_chosen = |name: &str| options.only.is_empty() || options.only.iter().any(|only| only == name);
    let size = options.size.unwrap_or(SIZE);
    let begun = Instant::now();
    figures.begin("fill");
    let rig = Rig::new(&RigOptions {
        program: options.program.clone(),
        dir: options.dir.clone(),
        volumes: vec![(VOLUME, size)],
        memory: options.memory,
        is_stable: !is_chosen("walk"),
    })?;
    figures.report("took_s", begun.elapsed().as_secs_f64());
    figures.report("index_and_log_mib", mib(rig.index_bytes));
    let mut run = Run {
        guest: Guest::new(VOLUME, rig.volumes[VOLUME], size.0, options.seed),
        rig,
        figures,
        size,
        memory: options.memory,
        away: options.span.unwrap_or(AWAY),
        events: Events::default(),
        stopped: BTreeSet::new(),
        resident_peak: 0,
    };
    run.judge_opening(&NODES)?;
    if !is_chosen("walk") {
        run.guest.attach(&run.rig.cluster.socket(1))?;
        run.rig.wait_healed()?;
    }
    for (name, fault) in FAULTS.into_iter().filter(|(name, _)| is_chosen(name)) {
        run.figures.begin(name);
        fault(&mut run)?;
        run.finish_step()?;
    }
    Ok(())
}

struct Run<'a> {
    guest: Guest,
    rig: Rig,
    figures: &'a mut Figures,
    size: ByteSize,
    memory: ByteSize,
    away: Duration,
    events: Events,
    /// Parts that were stopped in this step.
    stopped: BTreeSet<Part>,
    /// Peak resident memory of any node in this step, in bytes.
    resident_peak: u64,
}

/// The faults.
impl Run<'_> {
    /// Measures a comparison of the whole index, without any fault. The first holder must do one, because no device has
    /// a watermark yet.
    fn walk(&mut self) -> Result<(), Failure> {
        let before = self.rig.all_counts()?;
        let begun = Instant::now();
        self.attach(1, &[])?;
        self.rig.wait_healed()?;
        self.figures.report("walk_s", begun.elapsed().as_secs_f64());
        let read = most(&before, &self.rig.all_counts()?, |it| it.guest_read + it.repair_read);
        self.figures
            .judge("walk_read_mib", mib(read), mib(self.rig.index_bytes));
        Ok(())
    }

    fn reopen(&mut self) -> Result<(), Failure> {
        self.write(|_, _| Ok(()))?;
        self.guest.expect_connected()?;
        self.guest.detach();
        let is_free = || self.rig.cluster.ask(&["volume", "show", VOLUME]).json.get("attachment") == Some(&Value::Null);
        if !wait_until(IO_BOUND, is_free) {
            return Err(Failure::new(FailureKind::Stall, "the export does not detach"));
        }
        self.attach(1, &[])?;
        self.heal()
    }

    fn export_killed(&mut self) -> Result<(), Failure> {
        self.kill_under_load(&[EXPORT])?;
        self.attach(1, &[EXPORT])?;
        self.heal()
    }

    fn all_killed(&mut self) -> Result<(), Failure> {
        let all = self.rig.cluster.running();
        self.kill_under_load(&all)?;
        self.attach(1, &all)?;
        self.judge_opening(&NODES)?;
        self.heal()
    }

    fn node_away(&mut self) -> Result<(), Failure> {
        let node = NODES[0];
        let away = self.away;
        self.note_stopped(&[node]);
        let writes = self.write(|rig, load| {
            let before = leave(rig, load, node, away)?;
            rig.start(&[node])?;
            rig.wait_healed()?;
            Ok(before)
        })?;
        self.judge_return(node, writes.1 - writes.0)
    }

    /// Takes a node down, and then kills the export. The node restarts with the export, or only after the attach.
    fn node_and_export(&mut self, returns_with_export: bool) -> Result<(), Failure> {
        let node = NODES[1];
        let away = self.away / 5;
        self.note_stopped(&[node]);
        let (before, after) = self.write(|rig, load| {
            let before = leave(rig, load, node, away)?;
            rig.cluster.kill(&[EXPORT]);
            Ok(before)
        })?;
        let ((), more) = if returns_with_export {
            self.attach(1, &[node, EXPORT])?;
            self.write(|rig, _| rig.wait_healed())?
        } else {
            self.attach(1, &[EXPORT])?;
            self.write(|rig, _| rig.start(&[node]).and_then(|()| rig.wait_healed()))?
        };
        self.judge_return(node, after - before + more)
    }

    fn rebuild(&mut self) -> Result<(), Failure> {
        let lost = NODES[2];
        let span = self.away / 6;
        self.note_stopped(&[lost]);
        let ((spare, rate), _) = self.write(|rig, _| {
            rig.cluster.kill(&[lost]);
            let spare = rig.begin_rebuild()?;
            let rate = rig.rate(spare, span, |it| it.copied)?;
            rig.cluster.kill(&[EXPORT]);
            Ok((spare, rate))
        })?;
        self.figures.report("rebuild_mib_per_s", mib(rate));
        let hours = self.size.0 as f64 / rate as f64 / 3600.0;
        self.figures.report("rebuild_would_take_h", hours);
        self.attach(1, &[EXPORT])?;
        self.expect_copies(spare)?;

        self.figures.begin("rebuild-migration");
        // The suffix is a guest ID, which makes the second export treat this as a different guest.
        self.guest.name = format!("{VOLUME}:migrated");
        self.rig.start(&[Part::Export(2)])?;
        if !self.rig.cluster.ask(&["volume", "evict", VOLUME, "--yes"]).is_success() {
            return Err(Failure::new(
                FailureKind::Operation,
                "the first export's guest can't be evicted",
            ));
        }
        self.attach(2, &[])?;
        self.expect_copies(spare)?;
        // Stop the spare here, or the rebuild's copies would fill the disk.
        self.judge_ejections()?;
        self.note_stopped(&[lost, spare]);
        self.rig.cluster.kill(&[spare]);
        Ok(())
    }
}

/// Building blocks of the faults.
impl Run<'_> {
    /// Lets the guest write for a while, and then also while `fault` runs. Also returns the number of acknowledged
    /// writes.
    fn write<T>(&mut self, fault: impl FnOnce(&mut Rig, &Load) -> Result<T, Failure>) -> Result<(T, u64), Failure> {
        under_load(std::slice::from_mut(&mut self.guest), RATE, |load| {
            load.wait_for(self.away / 12)?;
            Ok((fault(&mut self.rig, load)?, load.writes()))
        })
    }

    fn kill_under_load(&mut self, parts: &[Part]) -> Result<(), Failure> {
        self.note_stopped(parts);
        let kill = |rig: &mut Rig, _: &Load| {
            rig.cluster.kill(parts);
            Ok(())
        };
        self.write(kill).map(drop)
    }

    fn heal(&mut self) -> Result<(), Failure> {
        self.write(|rig, _| rig.wait_healed()).map(drop)
    }

    /// Records that `parts` are about to be killed.
    fn note_stopped(&mut self, parts: &[Part]) {
        self.stopped.extend(parts);
        let cluster = &self.rig.cluster;
        let nodes = cluster.nodes().filter(|node| cluster.is_running(*node));
        let peaks = nodes.filter_map(|node| process::resident(cluster.pid(node)));
        self.resident_peak = peaks.fold(self.resident_peak, |most, it| most.max(it.peak));
    }

    /// Starts processes, attaches at an export, and checks how much I/O the first replies have waited for.
    fn attach(&mut self, export: u8, starts: &[Part]) -> Result<(), Failure> {
        let before = self.rig.all_counts()?;
        let begun = Instant::now();
        self.rig.start(starts)?;
        self.guest.attach(&self.rig.cluster.socket(export))?;
        self.figures.report("first_answer_s", begun.elapsed().as_secs_f64());
        let after = self.rig.all_counts()?;
        let read = most(&before, &after, |it| it.guest_read);
        self.figures
            .judge("first_answer_read_mib", mib(read), mib(FIRST_ANSWER_READ_BYTES_MAX));
        let background = most(&before, &after, |it| it.repair_read + it.scrub_read);
        self.figures.report("background_read_mib", mib(background));
        Ok(())
    }

    /// Checks that the rebuild continues under the new holder, while the guest writes.
    fn expect_copies(&mut self, spare: Part) -> Result<(), Failure> {
        let before = self.rig.counts(spare)?.copied;
        let begun = Instant::now();
        if before >= self.size.0 {
            return Err(setup("the rebuild was over too soon: choose a larger --size"));
        }
        under_load(std::slice::from_mut(&mut self.guest), RATE, |_| {
            while self.rig.counts(spare)?.copied == before {
                if begun.elapsed() > IO_BOUND {
                    let message = format!("the rebuild has stood still for {IO_BOUND:?}");
                    return Err(Failure::new(FailureKind::Unhealed, message));
                }
            }
            Ok(())
        })?;
        self.figures.report("rebuild_resumed_s", begun.elapsed().as_secs_f64());
        Ok(())
    }

    fn judge_opening(&mut self, nodes: &[Part]) -> Result<(), Failure> {
        let counts = self.rig.all_counts()?;
        let read = nodes.iter().map(|node| counts[node].opening_read).max().unwrap_or(0);
        self.figures
            .judge("opening_read_mib", mib(read), mib(OPENING_READ_BYTES_MAX));
        Ok(())
    }

    /// Checks that catching up `node` has not copied many more blocks than it missed. `writes` is the number of writes
    /// since the node stopped, including those that it received directly after its return.
    fn judge_return(&mut self, node: Part, writes: u64) -> Result<(), Failure> {
        let counts = self.rig.counts(node)?;
        let block = BLOCK_BYTES as u64;
        let missed = writes.saturating_sub(counts.written / block);
        let copied = counts.copied / block;
        self.figures.report("missed_blocks", missed as f64);
        self.figures
            .judge("copied_blocks", copied as f64, missed as f64 * COPIES_PER_MISSED_MAX);
        self.judge_opening(&[node])
    }

    fn judge_ejections(&mut self) -> Result<(), Failure> {
        let listed = self.rig.cluster.ask(&["node", "list"]).json;
        let is_stopped = |node: &&Value| self.stopped.iter().any(|part| node["name"] == part.to_string());
        let stopped: Vec<_> = listed["nodes"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(is_stopped)
            .collect();
        let ejections = self.events.ejections(&self.rig.cluster.ask(&events::LIST).json)?;
        let was_stopped = |event: &&Value| stopped.iter().any(|node| node["id"] == event["node_id"]);
        let (allowed, wrong): (Vec<_>, Vec<_>) = ejections.iter().partition(was_stopped);
        wrong.iter().for_each(|it| self.figures.timeline.note(&it["message"]));
        self.figures.report("stopped_members_ejected", allowed.len() as f64);
        self.figures.judge("running_members_ejected", wrong.len() as f64, 0.0);
        Ok(())
    }

    /// Checks the conditions that must hold after every fault.
    fn finish_step(&mut self) -> Result<(), Failure> {
        self.guest.verify()?;
        self.rig.expect_alive()?;
        let stall = std::mem::take(&mut self.guest.longest_stall);
        self.figures.report("longest_stall_s", stall.as_secs_f64());
        if let Some((node, _)) = self.rig.all_counts()?.iter().find(|(_, it)| it.damaged > 0) {
            return Err(Failure::new(FailureKind::Data, format!("{node} has damaged blocks")));
        }
        self.judge_ejections()?;
        self.note_stopped(&[]);
        self.stopped.clear();
        let peak = mib(std::mem::take(&mut self.resident_peak));
        let max = mib(self.memory.0 + MEMORY_OVERHEAD_BYTES);
        self.figures.judge("node_resident_mib", peak, max);
        Ok(())
    }
}

/// Kills a node, and lets it miss enough writes. Returns the number of writes acknowledged before the kill.
fn leave(rig: &mut Rig, load: &Load, node: Part, away: Duration) -> Result<u64, Failure> {
    let before = load.writes();
    let end = Instant::now() + away;
    rig.cluster.kill(&[node]);
    load.wait(|| Instant::now() >= end && load.writes() >= before + MISSED_MIN)?;
    Ok(before)
}

/// Returns the largest increase of a counter on any device. A node that was not running before counts from zero.
fn most(before: &BTreeMap<Part, Counts>, after: &BTreeMap<Part, Counts>, count: impl Fn(&Counts) -> u64) -> u64 {
    let risen = |(node, counts)| count(counts) - before.get(node).map_or(0, &count);
    after.iter().map(risen).max().unwrap_or(0)
}
