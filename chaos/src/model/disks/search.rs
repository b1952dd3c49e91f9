//! The bounds of the model of faulty disks, its exhaustive search, and its random walks.

use std::collections::VecDeque;
use std::ops::Range;

use cairn_testkit::rng::Rng;

pub use super::promises::Harm;
use super::rules::Rule;
use super::world::{A, ALL, Power, Step, World};
use crate::model::visited::Visited;

/// Number of steps in a random walk.
const WALK_STEPS: usize = 120;

/// The bounds of a search. Holders, crashes, power cuts and changes of members are not bounded.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    /// The scope's name in reports.
    pub name: &'static str,
    /// Number of writes, including write-backs. At most four, so that a set of contents fits into a byte.
    pub writes: u8,
    /// Maximum number of times that the faulty disk corrupts the block, or the record page of its last batch.
    pub corruptions: u8,
    /// Maximum number of times that the faulty disk reverts to an earlier state.
    pub reverts: u8,
    /// Whether the holder's VM may return to a snapshot with memory. Not for scopes with other faults.
    pub reverts_vm: bool,
    /// The steps after which the search begins, for faults that matter only far from the start.
    script: &'static [&'static [Step]],
    /// Whether the faulty device starts as a spare, without a replica.
    pub starts_as_spare: bool,
    /// Whether a new watermark may reach only some of the members.
    pub splits_watermarks: bool,
    /// The search stops after this many states.
    pub states_max: u64,
}

/// The scope with crashes and power cuts only, in which no disk is faulty.
pub const POWER_CUTS: Scope = Scope {
    name: "power cuts",
    writes: 1,
    corruptions: 0,
    reverts: 0,
    reverts_vm: false,
    script: &[],
    starts_as_spare: false,
    splits_watermarks: false,
    states_max: u64::MAX,
};

/// The scope in which the faulty disk corrupts the block or a record page once.
pub const CORRUPTION: Scope = Scope {
    name: "corruption",
    corruptions: 1,
    ..POWER_CUTS
};

/// The scope in which the faulty disk reverts to an earlier state once.
pub const REVERT: Scope = Scope {
    name: "revert",
    reverts: 1,
    ..POWER_CUTS
};

/// The scope in which the faulty device starts as a spare, so that its disk may revert to a state without a replica.
pub const SPARE: Scope = Scope {
    name: "revert of a spare",
    starts_as_spare: true,
    states_max: 500_000,
    ..REVERT
};

/// The scope in which the faulty device starts as a spare, so that its disk may corrupt the copy with which it joins
/// the group.
const CORRUPT_SPARE: Scope = Scope {
    name: "corruption of a spare",
    starts_as_spare: true,
    states_max: 500_000,
    ..CORRUPTION
};

/// Like [`CORRUPTION`], with a second write after the corrupted one, such as the write-back of an early read.
pub const TWO_WRITES: Scope = Scope {
    name: "corruption with two writes",
    writes: 2,
    states_max: 1_500_000,
    ..CORRUPTION
};

/// The steps by which a holder comes to serve the group.
const SERVE: &[Step] = &[Step::Join(A), Step::Join(1), Step::Join(2), Step::Serve];

/// The steps by which the guest's write reaches `a` and `b`, and is acknowledged.
const WRITE: &[Step] = &[Step::Write, Step::Store(A, Power::Stays), Step::Store(1, Power::Stays)];

/// The steps by which that write reaches `c` too, and the watermark passes it.
const STABILIZE: &[Step] = &[Step::Copy(2, Power::Stays), Step::Watermark(ALL)];

/// The scope in which the faulty disk may revert to before a write that the watermarks of all members cover.
pub const BEHIND_WATERMARK: Scope = Scope {
    name: "revert below a watermark",
    writes: 3,
    script: &[&[Step::SnapshotDisk], SERVE, WRITE, STABILIZE],
    states_max: 1_000_000,
    ..REVERT
};

/// The scope in which the VM of a holder that serves the group may return to a snapshot with memory.
const VM_REVERT: Scope = Scope {
    name: "revert of the holder's VM",
    writes: 3,
    reverts_vm: true,
    script: &[SERVE],
    states_max: 700_000,
    ..POWER_CUTS
};

/// Like `VM_REVERT`, with `a` in the VM, and after a write has been acknowledged since the snapshot.
pub const FORGOTTEN_WRITE: Scope = Scope {
    name: "revert of the holder's VM after a write",
    script: &[SERVE, &[Step::SnapshotVm { has_device: true }], WRITE],
    states_max: 1_000_000,
    ..VM_REVERT
};

/// All scopes.
pub const SCOPES: [Scope; 9] = [
    POWER_CUTS,
    CORRUPTION,
    REVERT,
    SPARE,
    CORRUPT_SPARE,
    TWO_WRITES,
    BEHIND_WATERMARK,
    VM_REVERT,
    FORGOTTEN_WRITE,
];

/// A sequence of steps that breaks a promise.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Counterexample {
    /// The steps, in words.
    pub story: Vec<String>,
    /// The promise that the last step breaks.
    pub harm: Harm,
}

/// Searches the states of `scope`, breadth first. Returns the number of states, and a shortest counterexample.
pub fn search(scope: Scope, without: Option<Rule>) -> (u64, Option<Counterexample>) {
    let initial = World::new(scope, without);
    let script = scope.script.concat();
    let start = script.iter().try_fold(initial, |world, step| world.after(*step));
    let start = start.expect("a script breaks no promise");
    let visited = Visited::new();
    visited.insert(start.fingerprint(), start.fingerprint());
    let mut queue = VecDeque::from([start]);
    let mut steps = Vec::new();
    let mut states = 1;
    while let Some(world) = queue.pop_front().filter(|_| states < scope.states_max) {
        let parent = world.fingerprint();
        world.steps(&mut steps);
        for step in &steps {
            let next = match world.after(*step) {
                Ok(next) if next == world || !visited.insert(next.fingerprint(), parent) => continue,
                next => next.and_then(|next| with_progress(next, *step)),
            };
            match next {
                Ok(next) => {
                    states += 1;
                    queue.push_back(next);
                }
                Err(_) => {
                    let path = [script, path(start, &visited, parent)].concat();
                    return (
                        states,
                        Some(replay(initial, &path).expect("the search has found a harm")),
                    );
                }
            }
        }
    }
    (states, None)
}

fn with_progress(world: World, last: Step) -> Result<World, Harm> {
    world.check_progress(last).map(|()| world).map_err(|(harm, _)| harm)
}

fn take(world: &World, step: Step) -> Result<World, Harm> {
    with_progress(world.after(step)?, step)
}

/// Returns the steps from `start` to the state with the fingerprint `last`, and one more that breaks a promise.
fn path(start: World, visited: &Visited, last: u64) -> Vec<Step> {
    let parent = |child: &u64| visited.parent(*child).filter(|parent| parent != child);
    let fingerprints: Vec<u64> = std::iter::successors(Some(last), parent).collect();
    let (mut world, mut path, mut steps) = (start, Vec::new(), Vec::new());
    for wanted in fingerprints.into_iter().rev().skip(1).map(Some).chain([None]) {
        world.steps(&mut steps);
        let mut results = steps.iter().map(|step| (*step, take(&world, *step).ok()));
        let found = results.find(|(_, next)| next.map(|next| next.fingerprint()) == wanted);
        let (step, next) = found.expect("the search has taken this step");
        path.push(step);
        world = next.unwrap_or(world);
    }
    path
}

/// Takes the steps of `path`. Returns `None` if one of them is impossible, or if none breaks a promise.
fn replay(mut world: World, path: &[Step]) -> Option<Counterexample> {
    let (mut story, mut steps) = (Vec::new(), Vec::new());
    for step in path {
        world.steps(&mut steps);
        story.push(steps.contains(step).then(|| world.describe(*step))?);
        match world.after(*step) {
            Ok(next) => world = next,
            Err(harm) => return Some(Counterexample { story, harm }),
        }
        if let Err((harm, taken)) = world.check_progress(*step) {
            story.extend(taken.iter().map(|(world, step)| world.describe(*step)));
            return Some(Counterexample { story, harm });
        }
    }
    None
}

/// Takes a random walk for each seed, with more writes and faults than a search can cover. Returns the first seed that
/// breaks a promise, and its steps without the needless ones.
pub fn walk(seeds: Range<u64>, without: Option<Rule>) -> Option<(u64, Counterexample)> {
    seeds.into_iter().find_map(|seed| {
        let mut rng = Rng::stream(seed, "disks");
        let mut scope = Scope {
            name: "walk",
            writes: 4,
            corruptions: rng.below(2) as u8,
            reverts: rng.below(3) as u8,
            starts_as_spare: rng.chance(1, 4),
            splits_watermarks: true,
            ..POWER_CUTS
        };
        scope.reverts_vm = scope.corruptions == 0 && scope.reverts == 0;
        let start = World::new(scope, without);
        let mut path = wander(start, &mut rng)?;
        while let Some(shorter) = shorten(start, &path) {
            path = shorter;
        }
        Some((seed, replay(start, &path)?))
    })
}

/// Returns `path` without the longest run of steps that is not needed to break a promise, if there is such a run.
fn shorten(start: World, path: &[Step]) -> Option<Vec<Step>> {
    let lengths = (1..path.len()).rev();
    let runs = lengths.flat_map(|len| (0..=path.len() - len).map(move |at| at..at + len));
    runs.map(|run| [&path[..run.start], &path[run.end..]].concat())
        .find(|shorter| replay(start, shorter).is_some())
}

/// Takes random steps, and returns them if they break a promise.
fn wander(mut world: World, rng: &mut Rng) -> Option<Vec<Step>> {
    let (mut path, mut steps, mut weights) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..WALK_STEPS {
        world.steps(&mut steps);
        weights.clear();
        weights.extend(steps.iter().map(|step| weight(*step)));
        let step = steps[rng.weighted(&weights)];
        path.push(step);
        match take(&world, step) {
            Ok(next) => world = next,
            Err(_) => return Some(path),
        }
    }
    None
}

/// Returns the relative frequency of a step in random walks. Two kinds of step are rare: those with a limited budget,
/// and those after which most checks no longer apply.
fn weight(step: Step) -> u32 {
    match step {
        Step::CorruptPage | Step::Revert { .. } | Step::TimeOut(_) | Step::AcceptLoss(_) => 1,
        Step::SnapshotVm { .. } | Step::RevertVm => 2,
        Step::Corrupt | Step::SnapshotDisk | Step::Restart | Step::Write | Step::ReadEarly | Step::Read(_) => 2,
        Step::Attach | Step::Leave(_) | Step::Store(_, Power::Fails) | Step::Copy(_, Power::Fails) => 3,
        Step::Join(_) | Step::Store(..) | Step::Register { .. } | Step::Watermark(_) => 8,
        _ => 20,
    }
}
