//! Seeds that simulate a rolling upgrade by mixing feature levels (rules U1 to U4).
//!
//! All processes run the current code, each at the level that it is given: an "old" one at [`FEATURE_LEVEL`], a "new"
//! one at [`Level::TEST_ONLY`]. An old process fails the seed if it encounters a format of the new level.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_meta::state::State;
use cairn_meta::state::command::{Command, RaiseFeatureLevel};
use cairn_proto::level::{FEATURE_LEVEL, Level};
use cairn_proto::message::{Envelope, Message};
use cairn_testkit::rng::Rng;

use super::actors::operator::OperatorRequest;
use super::actors::{Actor, Ctx, Input, Output};
use super::faulting::Strike;
use super::options::Options;
use super::process::Process;
use super::world::World;
use crate::checker::history::Violation;

/// Processes that start with the new version, per thousand. Without them, an upgraded metadata server would seldom be
/// the leader.
const AHEAD_PERMILLE: u32 = 300;
/// The shortest and the longest time for which a process is down when its version is changed.
const RESTART: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(300));

/// Pause between two attempts to raise the cluster's feature level, once the new version is installed everywhere.
const FINISH_PAUSE: Duration = Duration::from_millis(500);

/// The feature level that each simulated process runs, and the remaining upgrade plan.
pub struct Levels {
    /// Whether this seed mixes levels.
    pub is_mixed: bool,
    /// The cluster's feature level: the highest that any metadata server has applied.
    pub cluster: Level,
    /// Whether the operator has begun to request the new feature level. This may be before all processes are upgraded,
    /// to test that the request is refused then.
    may_finish: bool,
    /// The feature level of the version that is installed for each process. It takes effect at the process's next
    /// start.
    installed: BTreeMap<Process, Level>,
    running: BTreeMap<Process, Level>,
    /// The processes that have ever run the new program.
    tried: BTreeSet<Process>,
    /// The installations that the operator has yet to make, in reverse order, so that the next one can be popped.
    plan: Vec<(Process, Level)>,
    pause: Duration,
    rng: Rng,
}

impl Levels {
    pub(super) fn new(options: &Options) -> Levels {
        Levels {
            is_mixed: options.upgrade,
            cluster: FEATURE_LEVEL,
            may_finish: false,
            installed: BTreeMap::new(),
            running: BTreeMap::new(),
            tried: BTreeSet::new(),
            plan: Vec::new(),
            pause: Duration::ZERO,
            rng: Rng::stream(options.seed, "upgrade"),
        }
    }

    /// Returns the feature level of the software version that `process` runs.
    pub fn of(&self, process: Process) -> Level {
        match process {
            Process::RepairWorker(node) => self.of(Process::Node(node)),
            _ => self.running.get(&process).copied().unwrap_or(self.cluster),
        }
    }

    /// Records that `process` starts, and returns the feature level of the version that it runs from now on.
    pub(super) fn start(&mut self, process: Process, options: &Options) -> Level {
        if !self.is_mixed || matches!(process, Process::RepairWorker(_)) {
            return self.of(process);
        }
        let is_ahead = !self.running.contains_key(&process) && self.rng.permille(AHEAD_PERMILLE);
        if is_ahead || !may_restart(options, process) {
            self.installed.insert(process, Level::TEST_ONLY);
        }
        let level = self
            .cluster
            .max(self.installed.get(&process).copied().unwrap_or_default());
        self.running.insert(process, level);
        self.tried.extend((level == Level::TEST_ONLY).then_some(process));
        level
    }

    /// Returns the name of a metadata server, node or holder that does not support the feature level of `state`, if
    /// there is one. The level must not have been raised then.
    fn left_behind(&self, state: &State) -> Option<String> {
        let level = state.feature_level();
        let mut members = state.members().keys().map(|id| Process::Meta(*id as u8 - 1));
        let member = members.find(|it| !self.tried.contains(it)).map(|it| it.to_string());
        let node = state.nodes().values().find(|it| it.feature_level < level.0);
        let mut holders = state.volumes().values().filter_map(|it| it.holder.as_ref());
        let holder = holders.find(|it| !it.repair_worker && it.process.level < level);
        member
            .or(node.map(|it| it.name.clone()))
            .or(holder.map(|it| it.address.clone()))
    }
}

/// Whether the operator may restart `process` to change its version. A seed that allows only one faulty node has no
/// such restarts, which would be a second fault. A process that may not be restarted runs the new version from the
/// start.
fn may_restart(options: &Options, process: Process) -> bool {
    !matches!(process, Process::OldMeta(_)) && !options.single_fault
}

impl Ctx<'_> {
    /// Checks a frame that this process sends or receives, and returns it unchanged. The seed fails if the message is
    /// too new for the version that the process simulates.
    pub(super) fn pass(&mut self, envelope: Envelope) -> Envelope {
        if matches!(envelope.message, Message::TestOnly(_)) {
            self.out.push(Output::Count("new-level-messages"));
        }
        if envelope.message.first_version() > self.levels.of(self.me).version() {
            self.out
                .push(Output::Unreadable(format!("the message {}", envelope.message.name())));
        }
        envelope
    }
}

impl World {
    /// Plans and starts a rolling upgrade: the operator upgrades all processes, downgrades a random subset of them, and
    /// upgrades those again.
    pub(super) fn begin_upgrade(&mut self) {
        let mut all = self.processes();
        all.retain(|it| !matches!(it, Process::RepairWorker(_)));
        let Levels { plan, pause, rng, .. } = &mut self.levels;
        let share = *rng.pick(&[0, 200, 500, 1000]);
        let back = Vec::from_iter(all.iter().copied().filter(|_| rng.permille(share)));
        for (mut round, level) in [
            (back.clone(), Level::TEST_ONLY),
            (back, FEATURE_LEVEL),
            (all, Level::TEST_ONLY),
        ] {
            round.sort_by_cached_key(|_| rng.word());
            plan.extend(round.into_iter().map(|process| (process, level)));
        }
        *pause = self.options.faulty / (plan.len() as u32 * rng.within(1, 4) as u32);
        self.later(Duration::ZERO, Strike::Upgrade);
    }

    /// Takes the next step of the rolling upgrade: may request the new feature level, and installs a version for the
    /// next process and restarts it.
    pub(super) fn install_next(&mut self) -> Result<(), Violation> {
        if self.levels.cluster >= Level::TEST_ONLY {
            return Ok(());
        }
        if self.levels.may_finish {
            // The state machine must refuse this until every process has the new level.
            let finish = Command::from(RaiseFeatureLevel {
                level: Level::TEST_ONLY,
            });
            self.deliver(Process::Operator, Input::Operator(OperatorRequest::Try(finish.into())))?;
        }
        let levels = &mut self.levels;
        let Some((process, level)) = levels.plan.pop() else {
            self.later(FINISH_PAUSE, Strike::Upgrade);
            return Ok(());
        };
        levels.installed.insert(process, level);
        levels.may_finish |= levels.plan.is_empty() || levels.rng.permille(50);
        let pause = levels.rng.spread(levels.pause);
        let away = levels.rng.span(RESTART.0, RESTART.1);
        self.later(pause, Strike::Upgrade);
        self.note(format_args!("{process} gets the program of level {level}"));
        if may_restart(&self.options, process)
            && !self.recoveries.is_calm
            && self.slots.get(&process).is_some_and(|it| it.actor.is_some())
        {
            let what = if level == Level::TEST_ONLY {
                "upgrades"
            } else {
                "downgrades"
            };
            *self.faulting.counts.entry(what).or_default() += 1;
            if self.slots[&process].frozen == 0 {
                self.run_actor(process, |actor, ctx| {
                    if let Actor::Node(node) = actor {
                        node.stop(ctx);
                    }
                })?;
            }
            self.kill(process, false);
            self.later(away, Strike::Restart(process));
        }
        Ok(())
    }

    /// If the metadata server `process` is the first to apply a higher feature level, checks that all servers, nodes
    /// and holders support that level.
    pub(super) fn watch_level(&mut self, process: Process) -> Result<(), Violation> {
        let Some(Actor::Meta(meta)) = &self.slots[&process].actor else {
            return Ok(());
        };
        if meta.state().feature_level() <= self.levels.cluster {
            return Ok(());
        }
        if let Some(old) = self.levels.left_behind(meta.state()) {
            return Err(self.broken("the level rises only when all have it", format!("{old} is old")));
        }
        self.levels.cluster = meta.state().feature_level();
        // Nodes and clients that still run the old version without the leader knowing are treated as upgraded from now
        // on. A metadata server keeps its level, because an old one must exit by itself.
        self.levels.running.retain(|it, _| matches!(it, Process::Meta(_)));
        *self.faulting.counts.entry("upgrades-finished").or_default() += 1;
        Ok(())
    }
}
