//! Checks, over all event orders, that snapshots of several volumes capture a single instant.
//!
//! The guest issues each write only after it has observed the previous one, through its acknowledgement or through a
//! read. The snapshots must therefore never contain a write without its predecessor.

use std::collections::{BTreeSet, VecDeque};

use super::Found;
use super::rules::Rule;

const VOLUMES: usize = 2;
const WRITES: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Phase {
    #[default]
    Open,
    HoldsBack,
    WentOn,
    GaveUp,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Volume {
    phase: Phase,
    is_released: bool,
    /// Whether the holder has released the volume, and the leader has therefore included all of its writes in the
    /// snapshot.
    is_taken_whole: bool,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct State {
    volumes: [Volume; VOLUMES],
    /// Whether the leader has sent `go_on`, which tells the holders that all volumes are cut, so that they may stop
    /// holding back responses.
    goes_on: bool,
    /// The guest's writes in order: for each its volume, and whether it came after that volume's cut, so that the
    /// snapshot excludes it.
    writes: Vec<(usize, bool)>,
    /// Whether the guest waits for its last write.
    waits: bool,
}

/// Returns the shortest scenario in which the snapshots contain a write without its predecessor, if there is one.
pub(super) fn search(without: Option<Rule>) -> Option<Found> {
    let mut seen = BTreeSet::new();
    let mut queue = VecDeque::from([(State::default(), String::new())]);
    while let Some((state, story)) = queue.pop_front() {
        if state.is_torn(without) {
            let harm = "the snapshots have a write without the one before it".to_string();
            return Some(Found {
                story: story + "commit",
                harm,
            });
        }
        for at in 0..VOLUMES {
            let new = state
                .steps(at, without)
                .into_iter()
                .filter(|(_, next)| seen.insert(next.clone()));
            queue.extend(new.map(|(verb, next)| (next, format!("{story}{verb} {at}, "))));
        }
    }
    None
}

impl State {
    fn is_torn(&self, without: Option<Rule>) -> bool {
        let is_ready = |volume: &Volume| {
            volume.is_taken_whole || volume.phase == Phase::WentOn || without == Some(Rule::SecondAnswer)
        };
        let lacked = self
            .writes
            .iter()
            .map(|(at, is_above)| *is_above && !self.volumes[*at].is_taken_whole);
        self.goes_on && self.volumes.iter().all(is_ready) && !lacked.is_sorted()
    }

    /// Returns all possible steps of the volume `at`.
    fn steps(&self, at: usize, without: Option<Rule>) -> Vec<(&'static str, State)> {
        let mut steps = Vec::new();
        let mut step = |verb, is_possible: bool, change: &dyn Fn(&mut State)| {
            if is_possible {
                let mut next = self.clone();
                change(&mut next);
                steps.push((verb, next));
            }
        };
        let Volume { phase, is_released, .. } = self.volumes[at];
        let open = self.writes.last().filter(|write| self.waits && write.0 == at);
        let holds_back = phase == Phase::HoldsBack && !is_released;
        let may_show = |rule| open.is_some_and(|(_, is_above)| !(*is_above && holds_back) || without == Some(rule));
        let all_closed = self
            .volumes
            .iter()
            .all(|it| it.phase != Phase::Open || it.is_taken_whole);
        let may_take = is_released && (!self.goes_on || without == Some(Rule::ReleasedLate));
        step("close", phase == Phase::Open && !is_released, &|it| {
            it.volumes[at].phase = Phase::HoldsBack
        });
        step("send-go-on", all_closed, &|it| it.goes_on = true);
        step("go-on", holds_back && self.goes_on, &|it| {
            it.volumes[at].phase = Phase::WentOn
        });
        step("give-up", holds_back, &|it| it.volumes[at].phase = Phase::GaveUp);
        step(
            "write",
            !is_released && !self.waits && self.writes.len() < WRITES,
            &|it| {
                it.writes.push((at, phase != Phase::Open));
                it.waits = true;
            },
        );
        step("acknowledge", may_show(Rule::HoldWrites), &|it| it.waits = false);
        step("read", may_show(Rule::HoldReads), &|it| it.waits = false);
        step("release", open.is_none(), &|it| it.volumes[at].is_released = true);
        step("take-whole", may_take, &|it| it.volumes[at].is_taken_whole = true);
        steps
    }
}
