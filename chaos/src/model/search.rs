//! Breadth-first search over all states of the replication model, so that counterexamples are as short as possible.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::promises::Broken;
use super::state::{Holder, Phase, State};
use super::step::{Action, Model};
use super::visited::Visited;

/// Number of states that a thread takes at a time from the current layer (the states at one depth of the search).
const PIECE: usize = 64;

/// Resource limits of a breadth-first search.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Maximum number of steps from the initial state.
    pub depth: u32,
    /// Approximate limit of the memory for states and fingerprints, in bytes.
    pub memory: u64,
    /// Number of threads.
    pub threads: usize,
}

/// Reason why a search ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// All reachable states were visited.
    Complete,
    /// The search has reached its depth limit. All states up to that depth were visited.
    Depth,
    /// The search has reached its memory limit. All states up to [`Found::depth`] were visited.
    Memory,
    /// The progress callback has stopped the search.
    Stopped,
    /// A promise was broken.
    Broken,
}

/// Result of a breadth-first search: statistics and any counterexample.
#[derive(Debug)]
pub struct Found {
    /// The reason why the search has ended.
    pub end: End,
    /// Number of distinct states that were visited.
    pub states: u64,
    /// Number of transitions that were tried.
    pub steps: u64,
    /// The depth up to which all states were visited.
    pub depth: u32,
    /// Whether the model has dropped messages for lack of room, so that the search is incomplete.
    pub crowded: bool,
    /// The violation, if there is one, and the shortest sequence of actions that leads to it.
    pub broken: Option<(Broken, Vec<Action>)>,
}

/// Compact form of a model state for storage in the search frontier, without unused holder and message slots.
struct Packed {
    rest: Rest,
    holders: Box<[Holder]>,
    messages: Box<[super::message::Message]>,
}

type Rest = (
    super::state::Meta,
    [super::state::Device; super::state::DEVICES],
    super::state::Watch,
);

impl Packed {
    fn new(state: &State) -> Packed {
        let used = state
            .holders
            .iter()
            .filter(|holder| holder.phase != Phase::Waiting)
            .count();
        Packed {
            rest: (state.meta, state.devices, state.watch),
            holders: state.holders[..used].into(),
            messages: state.net.as_slice().into(),
        }
    }

    fn unpack(&self) -> State {
        let mut holders = [Holder::default(); super::state::HOLDERS];
        holders[..self.holders.len()].copy_from_slice(&self.holders);
        State {
            meta: self.rest.0,
            devices: self.rest.1,
            watch: self.rest.2,
            holders,
            net: super::message::Net::of(&self.messages),
        }
    }

    fn bytes(&self) -> u64 {
        (size_of::<Packed>() + 32 + size_of_val(&*self.holders) + size_of_val(&*self.messages)) as u64
    }
}

/// One thread's share of the next level of the breadth-first search.
#[derive(Default)]
struct Part {
    next: Vec<Packed>,
    bytes: u64,
    steps: u64,
    crowded: bool,
    broken: Vec<(Broken, u64, Action)>,
}

/// Searches breadth first from `start`. After each layer, `tell` gets the number of states, the depth and the layer's
/// size, and may stop the search.
pub fn search(
    model: &Model,
    start: &State,
    bounds: Bounds,
    mut tell: impl FnMut(u64, u32, usize) -> ControlFlow<()>,
) -> Found {
    let visited = Visited::new();
    visited.insert(start.fingerprint(), 0);
    let mut layer = vec![Packed::new(start)];
    let mut found = Found {
        end: End::Complete,
        states: 1,
        steps: 0,
        depth: 0,
        crowded: false,
        broken: None,
    };
    while !layer.is_empty() {
        if found.depth >= bounds.depth {
            found.end = End::Depth;
            break;
        }
        let room = bounds.memory.saturating_sub(layer.iter().map(Packed::bytes).sum());
        let taken = AtomicUsize::new(0);
        let mut parts = Vec::new();
        if bounds.threads <= 1 || layer.len() < PIECE {
            parts.push(expand(model, &layer, &taken, &visited, room));
        } else {
            std::thread::scope(|scope| {
                let worker = || expand(model, &layer, &taken, &visited, room / bounds.threads as u64);
                let workers: Vec<_> = (0..bounds.threads).map(|_| scope.spawn(worker)).collect();
                for worker in workers {
                    parts.push(
                        worker
                            .join()
                            .expect("a searching thread panics only if a check of the model fails"),
                    );
                }
            });
        }
        found.steps += parts.iter().map(|part| part.steps).sum::<u64>();
        found.states = visited.len();
        found.crowded |= parts.iter().any(|part| part.crowded);
        let broken = parts.iter().flat_map(|part| &part.broken);
        if let Some((broken, from, action)) = broken.min_by_key(|(broken, from, _)| (*broken, *from)) {
            let mut way = way_to(model, start, &visited, *from);
            // The replayed path may reach the state with its devices permuted, so look up the violating action again.
            let last = last_step(model, start, &way, *broken).unwrap_or(*action);
            way.push(last);
            found.end = End::Broken;
            found.broken = Some((*broken, way));
            return found;
        }
        if taken.load(Ordering::Relaxed) < layer.len() {
            found.end = End::Memory;
            break;
        }
        layer = parts.into_iter().flat_map(|part| part.next).collect();
        if !layer.is_empty() {
            found.depth += 1;
        }
        if tell(found.states, found.depth, layer.len()).is_break() {
            found.end = End::Stopped;
            break;
        }
    }
    found
}

fn expand(model: &Model, layer: &[Packed], taken: &AtomicUsize, visited: &Visited, room: u64) -> Part {
    let mut part = Part::default();
    let mut actions = Vec::new();
    loop {
        // Check the memory limit before taking the next piece of the layer, so that no piece is left half expanded.
        if part.bytes + visited.bytes() > room {
            return part;
        }
        let begin = taken.fetch_add(PIECE, Ordering::Relaxed);
        let Some(piece) = layer.get(begin..layer.len().min(begin + PIECE)) else {
            return part;
        };
        for packed in piece {
            let state = packed.unpack();
            let from = state.fingerprint();
            model.actions(&state, &mut actions);
            for action in &actions {
                let Some(step) = model.step(&state, *action) else {
                    continue;
                };
                part.steps += 1;
                part.crowded |= step.state.net.is_crowded();
                if let Some(broken) = step.broken {
                    part.broken.push((broken, from, *action));
                } else if visited.insert(step.state.fingerprint(), from) {
                    let packed = Packed::new(&step.state);
                    part.bytes += packed.bytes();
                    part.next.push(packed);
                }
            }
        }
    }
}

/// Returns the actions that lead to a visited state. Fingerprints ignore the names of devices, so the path is replayed
/// from the start, and each step picks the action whose result has the next fingerprint.
fn way_to(model: &Model, start: &State, visited: &Visited, to: u64) -> Vec<Action> {
    let mut marks = vec![to];
    while let Some(parent) = visited.parent(marks[marks.len() - 1]).filter(|parent| *parent != 0) {
        marks.push(parent);
    }
    marks.pop();
    let mut state = start.clone();
    let mut way = Vec::new();
    let mut actions = Vec::new();
    for mark in marks.iter().rev() {
        model.actions(&state, &mut actions);
        let next = actions.iter().find_map(|action| {
            let step = model.step(&state, *action)?;
            (step.state.fingerprint() == *mark).then_some((*action, step.state))
        });
        let (action, after) = next.expect("each state on the way was reached by a step from the one before");
        way.push(action);
        state = after;
    }
    way
}

/// Returns the action after `way` that breaks the same kind of promise as `broken`.
fn last_step(model: &Model, start: &State, way: &[Action], broken: Broken) -> Option<Action> {
    let mut state = start.clone();
    for action in way {
        state = model.step(&state, *action)?.state;
    }
    let mut actions = Vec::new();
    model.actions(&state, &mut actions);
    let breaks = |action: &Action| {
        let step = model.step(&state, *action)?;
        (std::mem::discriminant(&step.broken?) == std::mem::discriminant(&broken)).then_some(*action)
    };
    actions.iter().find_map(breaks)
}
