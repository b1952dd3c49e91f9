//! Applies generated commands to a cluster, and checks the properties of `apply` after each one.

use std::collections::BTreeSet;

use cairn_proto::keys::SecretKey;
use cairn_proto::level::Level;
use cairn_proto::volume_report::VolumeReport;
use cairn_testkit::rng::Rng;
use cairn_trust::{Role, Roles};

use super::check_replacement;
use super::generate::{Sender, Source};
use super::pools::{DAY_MS, NODES, Pools};
use super::stories::{STORIES, Step};
use crate::state::State;
use crate::state::access::Caller;
use crate::state::command::*;
use crate::state::recovery::RecoveryParams;
use crate::state::recovery::tests::restart;
use crate::state::samples::SchemaFacts;
use crate::state::tests::{Fixture, GIB, create, device, node, registration};

/// Number of random commands after the end of a story.
const RANDOM_STEPS: usize = 25;
/// Number of times that each step of a story is repeated with hostile arguments.
const HOSTILE_REPEATS: usize = 4;

/// The commands that need not take effect in any run. All others must.
const WITHOUT_EFFECT: &[&str] = &[
    // Each run starts with an initialised cluster.
    "InitCluster",
    // A change of defaults leaves work for this command only if there are more than `INHERIT_PAGE` volumes.
    "InheritLimits",
];

/// How the arguments of a command are chosen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// From the pools, about the newest volume.
    Focused,
    /// From the pools, about any volume.
    Ordinary,
    /// Some fields ignore the pools, or get extreme values.
    Hostile,
}

/// One cluster, and the history of its state.
struct Run<'a> {
    seed: u64,
    rng: Rng,
    constants: &'a Pools,
    now_ms: u64,
    state: State,
    /// The state of a second member, which applies the same commands but often restarts from a snapshot.
    restarted: State,
    /// An earlier state, from which a recovery can start.
    backup: State,
    /// The replicas that the devices held when the metadata was last lost.
    replicas: Vec<VolumeReport>,
    /// The commands that have changed the state, and the one that is being applied.
    history: Vec<Logged>,
}

impl<'a> Run<'a> {
    fn new(seed: u64, constants: &'a Pools) -> Run<'a> {
        let mut fixture = Fixture::new(0);
        for number in 1..=NODES {
            let mut register = node(&format!("n{number}"), [""; 3], vec![registration(device(number))]);
            register.feature_level = Level::TEST_ONLY.0;
            fixture.apply(register).unwrap();
        }
        fixture.apply(create("v", GIB)).unwrap();
        Run {
            seed,
            rng: Rng::new(seed),
            constants,
            now_ms: 20_000 * DAY_MS,
            restarted: fixture.0.clone(),
            backup: fixture.0.clone(),
            state: fixture.0,
            replicas: Vec::new(),
            history: Vec::new(),
        }
    }

    /// Repeats `step` with new arguments until it changes the state, at most `attempts` times.
    fn attempt(&mut self, step: Step, attempts: usize) {
        let Step::Apply(generate) = step else {
            return self.lose_metadata();
        };
        for attempt in 0..attempts {
            // Most steps of a story concern its newest volume.
            let mode = if attempt < attempts / 2 {
                Mode::Focused
            } else {
                Mode::Ordinary
            };
            let logged = self.generate(generate, mode);
            if self.apply(logged, mode) {
                return;
            }
        }
    }

    /// Takes a random step: one of `story`, or any command of the table.
    fn disturb(&mut self, story: &[Step]) {
        if self.rng.chance(1, 30) {
            self.now_ms += DAY_MS;
            self.backup = self.state.clone();
        }
        let generate = match *self.rng.pick(story) {
            Step::Apply(generate) if self.rng.chance(1, 4) => generate,
            _ => *self.rng.pick(Command::GENERATORS),
        };
        let mode = if self.rng.chance(1, 4) {
            Mode::Hostile
        } else {
            Mode::Ordinary
        };
        let logged = self.generate(generate, mode);
        self.apply(logged, mode);
    }

    /// Repeats each step of `story` with hostile arguments, in the state that the story has led to.
    fn repeat_with_extremes(&mut self, story: &[Step]) {
        for step in story.iter().cycle().take(HOSTILE_REPEATS * story.len()) {
            if let Step::Apply(generate) = step {
                let logged = self.generate(*generate, Mode::Hostile);
                self.apply(logged, Mode::Hostile);
            }
        }
    }

    fn generate(&mut self, generate: fn(&mut Source<'_>) -> Command, mode: Mode) -> Logged {
        self.now_ms += 10;
        let (state, replicas, now_ms) = (&self.state, &self.replicas, self.now_ms);
        let pools = Pools::of_state(&mut self.rng, state, replicas, now_ms, mode == Mode::Focused);
        let other_pools = |rng: &mut Rng| Pools::of_state(rng, state, replicas, now_ms, false);
        let mut source = Source {
            sender: [Sender::Leader, Sender::Owner, Sender::Principal][self.rng.weighted(&[7, 2, 1])],
            rng: &mut self.rng,
            pools: [self.constants, &pools],
            other_pools: &other_pools,
            is_hostile: mode == Mode::Hostile,
        };
        let command = generate(&mut source);
        let mut caller: Caller = source.draw("");
        caller.own_roles = (source.sender == Sender::Owner).then(|| Roles::of(&Role::ALL));
        Logged {
            time_ms: self.now_ms,
            by: (source.sender != Sender::Leader).then_some(caller),
            command,
        }
    }

    /// Applies a command on both members, checks the properties, and returns whether the state has changed.
    fn apply(&mut self, logged: Logged, mode: Mode) -> bool {
        let bytes = match logged.encode() {
            Ok(bytes) => bytes,
            // The leader refuses a command with a value that is out of range.
            Err(_) if mode == Mode::Hostile => return false,
            Err(error) => panic!("{logged:?} can't be encoded: {error}"),
        };
        assert_eq!(Logged::decode(&bytes).as_ref(), Ok(&logged));
        assert!(Logged::decode(&bytes[..self.rng.index(bytes.len())]).is_err());
        if self.state.check_may_propose(&logged.command).is_err() {
            return false;
        }
        self.history.push(logged.clone());
        let before = self.state.clone();
        // With its self-checks, `apply` asserts the invariants and the indexes.
        let outcome = self.state.apply(&logged);
        if !self.state.self_checks_enabled() {
            assert_eq!(self.state.check_invariants(), Ok(()));
        }
        assert_eq!(self.restarted.apply(&logged), outcome);
        if self.state == before {
            self.history.pop();
            return false;
        }
        assert_eq!(outcome.as_ref().err(), None, "a refused command has changed the state");
        check_progress(&before, &self.state);
        check_replacement(&before, &self.state, &outcome, &logged.command).unwrap();
        if self.rng.chance(1, 8) {
            self.restart();
        }
        true
    }

    /// Checks that both members have byte-identical state, and restarts one of them from its snapshot.
    fn restart(&mut self) {
        let snapshot = self.restarted.encode();
        assert!(snapshot == self.state.encode(), "the members have diverged");
        self.restarted = State::decode(&snapshot).unwrap();
        assert!(self.restarted == self.state, "the snapshot has lost something");
    }

    fn lose_metadata(&mut self) {
        let (state, root) = (&self.state, SecretKey::from_seed(&[1; 32]));
        let reports = state.volumes().iter().map(|(id, volume)| VolumeReport {
            volume: *id,
            sealed: volume.generation,
            descriptor: state.descriptor(*id, &root),
            groups: Vec::from_iter(state.groups_of(*id).map(|(index, group)| (index, group.config()))),
            table: None,
        });
        self.replicas = reports.collect();
        self.now_ms += DAY_MS;
        let params = RecoveryParams {
            members: state.members().clone(),
            ..restart(self.now_ms / 1000)
        };
        let starts = [state.clone(), self.backup.clone(), State::default()];
        self.state = self.rng.pick(&starts).clone().recover(params).unwrap();
        self.restarted = self.state.clone();
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the run with seed {} has failed after these commands:", self.seed);
            self.history.iter().for_each(|logged| eprintln!("{logged:?}"));
        }
    }
}

/// Checks that epochs and fencing tokens never decrease, that only members become in sync, and that no id is reused.
fn check_progress(before: &State, after: &State) {
    for (id, group) in after.groups() {
        if let Some(was) = before.groups().get(id) {
            assert!(group.epoch > was.epoch || group == was, "{was:?} became {group:?}");
            assert!(group.in_sync.iter().all(|it| was.has(it)), "{was:?} became {group:?}");
        }
    }
    for (id, volume) in after.volumes() {
        let was = before.volumes().get(id);
        assert!(was.is_none_or(|was| volume.generation >= was.generation));
        assert!(was.is_some() || !before.is_deleted(*id));
    }
}

/// Runs each story undisturbed, and then after another story and with random commands between its steps.
#[test]
fn every_command_takes_effect_and_keeps_the_state_consistent_and_deterministic() {
    let constants = Pools::constants();
    let mut effective = BTreeSet::new();
    let disturbed_runs = cairn_testkit::seeds(2, 4);
    let runs = (0..=disturbed_runs).flat_map(|round| STORIES.iter().map(move |story| (round > 0, *story)));
    for (seed, (is_disturbed, story)) in (0..).zip(runs) {
        let mut run = Run::new(seed, &constants);
        let earlier = if is_disturbed { *run.rng.pick(STORIES) } else { &[] };
        let earlier = &earlier[..run.rng.index(earlier.len() + 1)];
        for step in earlier.iter().chain(story) {
            run.attempt(*step, if is_disturbed { 4 } else { 200 });
            if is_disturbed {
                run.disturb(story);
            }
        }
        (0..RANDOM_STEPS).for_each(|_| run.disturb(story));
        run.repeat_with_extremes(story);
        run.restart();
        effective.extend(run.history.iter().map(|logged| logged.command.tag().1));
    }
    let all = Command::samples(&mut SchemaFacts::at(Level::TEST_ONLY));
    let mut missing = Vec::from_iter(all.iter().map(|command| command.tag().1));
    missing.retain(|name| !effective.contains(name) && !WITHOUT_EFFECT.contains(name));
    assert!(
        missing.is_empty(),
        "{missing:?} never changed the state: add values for their fields to `pools.rs`, or steps to `stories.rs`"
    );
}
