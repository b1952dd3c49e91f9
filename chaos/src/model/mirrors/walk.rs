//! One random walk of the mirror model. It interleaves replication rounds, delayed requests, and the actions of users
//! and operators.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;

use cairn_backup::testing::step;
use cairn_meta::state::Refusal;
use cairn_meta::state::mirrors::MirrorRole::{self, Follower, Primary};
use cairn_meta::state::mirrors::Offer;
use cairn_proto::ids::VolumeId;
use cairn_proto::planted::Planted;
use cairn_testkit::rng::Rng;

use self::Effect::{OnMember, OnMirror};
use super::world::Scenario::{self, Forced, Hostile, Planned, Recovery};
use super::world::{LateRequest, Side, World};
use super::{Verdict, liveness, mover};

const STEPS: usize = 90;
const TASKS_MAX: usize = 4;

const ALL: &[Scenario] = &[Planned, Forced, Recovery, Hostile];
const HONEST: &[Scenario] = &[Planned, Forced, Recovery];
const UNPLANNED: &[Scenario] = &[Forced, Recovery, Hostile];

/// An action's name, its weight, its scenarios, the role of the side on which it usually happens, and its effect.
type Action = (&'static str, u32, &'static [Scenario], Option<MirrorRole>, Effect);

#[derive(Clone, Copy)]
enum Effect {
    OnMirror(fn(&mut World, Side) -> Result<(), Refusal>),
    OnMember(fn(&mut World, Side, VolumeId) -> Result<(), Refusal>),
}

#[rustfmt::skip]
const ACTIONS: &[Action] = &[
    ("write",               24, ALL,                Some(Primary),  OnMember(World::write)),
    ("grow",                 5, HONEST,             Some(Primary),  OnMember(World::grow)),
    ("snapshot",             4, ALL,                Some(Primary),  OnMember(World::snapshot)),
    ("roll back",            6, ALL,                Some(Primary),  OnMember(World::roll_back)),
    ("delete a snapshot",    2, ALL,                None,           OnMember(World::delete_snapshot)),
    ("damage",               1, &[Planned, Forced], Some(Primary),  OnMember(World::damage)),
    ("remove",               4, HONEST,             None,           OnMember(World::remove_member)),
    ("add a member",         2, HONEST,             Some(Primary),  OnMirror(World::add_member)),
    ("stop the guests",     14, ALL,                Some(Primary),  OnMirror(|it, at| it.clusters[at].stop_guests())),
    ("make bookmarks",       3, ALL,                Some(Primary),  OnMirror(World::bookmark_points)),
    ("drill",                1, ALL,                Some(Follower), OnMirror(World::drill)),
    ("delete other volumes", 2, HONEST,             None,           OnMirror(World::delete_unmirrored)),
    ("follow again",         1, &[Planned, Forced], Some(Follower), OnMirror(World::follow_again)),
    ("promote",             10, ALL,                Some(Follower), OnMirror(|it, at| it.promote(at, false))),
    ("expire the ticket",    3, ALL,                Some(Follower), OnMirror(World::expire_ticket)),
    ("promote --force",      4, UNPLANNED,          Some(Follower), OnMirror(|it, at| it.promote(at, true))),
    ("demote --force",       1, UNPLANNED,          Some(Primary),  OnMirror(World::demote)),
    ("restore one primary", 14, UNPLANNED,          None,           OnMirror(World::restore_one_primary)),
    ("back up the metadata", 4, &[Recovery],        None,           OnMirror(World::back_up_metadata)),
    ("lose the metadata",    5, &[Recovery],        None,           OnMirror(World::lose_metadata)),
];

struct Walk<'a> {
    world: &'a RefCell<World>,
    rng: Rng,
    /// The weight of each action. Each walk omits some and favours others, so that rare combinations occur.
    weights: Vec<u32>,
    /// The rounds and late requests in progress. Only the last task in the list is polled, and the others are
    /// suspended.
    tasks: Vec<Pin<Box<dyn Future<Output = ()> + 'a>>>,
}

/// Takes the walk of `seed`. The error has the violation in its first line, and then the trace.
pub(super) fn run(seed: u64, planted: Planted) -> Result<(), String> {
    let mut rng = Rng::stream(seed, "mirror-schedule");
    let scenario = *rng.pick(&[Planned, Planned, Forced, Forced, Recovery, Hostile]);
    let weight = |(_, weight, scenarios, ..): &Action| {
        weight * rng.pick(&[0, 1, 1, 3]) * u32::from(scenarios.contains(&scenario))
    };
    let mut weights = Vec::from_iter(ACTIONS.iter().map(weight));
    // Keep the weight of `write`, the first action, above zero, so that every walk can write.
    weights[0] += 4;
    let world = RefCell::new(World::new(seed, scenario, planted));
    let mut walk = Walk {
        world: &world,
        rng,
        weights,
        tasks: Vec::new(),
    };
    let play = || {
        (0..STEPS)
            .try_for_each(|_| walk.step())
            .and_then(|()| liveness::check(&world))
    };
    let verdict = catch_unwind(AssertUnwindSafe(play)).unwrap_or(Err("a panic"));
    verdict.map_err(|violation| format!("{violation} ({scenario:?}){}", world.borrow().trace))
}

impl Walk<'_> {
    fn step(&mut self) -> Verdict {
        let world = self.world;
        match self.rng.below(100) {
            0..45 => self.act(),
            45..48 => liveness::undisturbed_round(world, self.side_with(Some(Follower)))?,
            48..58 => self.deliver_late_request()?,
            58..60 => drop(self.tasks.pop()),
            60..64 if !self.tasks.is_empty() => self.tasks.rotate_left(1),
            dice => {
                if self.tasks.is_empty() || (dice < 69 && self.tasks.len() < TASKS_MAX) {
                    let side = self.side_with(Some(Follower));
                    self.tasks
                        .push(Box::pin(async move { drop(mover::round(world, side).await) }));
                }
                self.advance()?;
            }
        }
        world.borrow_mut().check()
    }

    /// Chooses a side, and prefers one with `role`.
    fn side_with(&mut self, role: Option<MirrorRole>) -> Side {
        let side = self.rng.index(2);
        let is_suitable = role.is_none_or(|role| self.world.borrow().clusters[side].has_role(role));
        if is_suitable || self.rng.chance(1, 8) {
            side
        } else {
            1 - side
        }
    }

    fn act(&mut self) {
        let (name, _, _, role, effect) = ACTIONS[self.rng.weighted(&self.weights)];
        let side = self.side_with(role);
        let world = &mut *self.world.borrow_mut();
        let result = match effect {
            OnMirror(apply) => {
                world.log(side, format_args!("{name}"));
                apply(world, side)
            }
            OnMember(apply) => {
                let Some(id) = world.choose(&world.clusters[side].members()) else {
                    return;
                };
                let volume = world.clusters[side].volume(id).name.clone();
                world.log(side, format_args!("{name}: {volume}"));
                apply(world, side, id)
            }
        };
        if let Err(refusal) = result {
            world.log(side, format_args!("refused: {:?}", refusal.code));
        }
    }

    fn deliver_late_request(&mut self) -> Verdict {
        let mut world = self.world.borrow_mut();
        let (side, request) = match world.late.len() {
            _ if world.has_hostile_peer() => {
                let side = self.rng.index(2);
                (side, LateRequest::Peer(world.forge_request(side)))
            }
            0 => return Ok(()),
            count => world.late.swap_remove(self.rng.index(count)),
        };
        drop(world);
        self.tasks.push(Box::pin(mover::deliver(self.world, side, request)));
        self.advance()
    }

    /// Returns a value that changes with each new point and each step of a switchover.
    fn milestones(&self) -> [Option<(Option<Offer>, Option<u64>)>; 2] {
        let clusters = &self.world.borrow().clusters;
        clusters
            .each_ref()
            .map(|it| it.mirror().map(|it| (it.offer, it.points.last().map(|point| point.id))))
    }

    /// Lets the running task make a few requests. Right after a new point or a step of a switchover, a user or operator
    /// often acts, because races are most likely there.
    fn advance(&mut self) -> Verdict {
        let mut task = self.tasks.pop().expect("a task runs");
        for _ in 0..self.rng.within(1, 40) {
            let before = self.milestones();
            if step(task.as_mut()).is_ready() {
                return Ok(());
            }
            self.world.borrow_mut().check()?;
            while self.milestones() != before && self.rng.chance(1, 2) {
                self.act();
                self.world.borrow_mut().check()?;
            }
        }
        self.tasks.push(task);
        Ok(())
    }
}
