//! Random walks through the replication model, which go far deeper than an exhaustive search and have all features
//! enabled at once. Each walk ends with one member permanently dead and everything else healthy; operations must then
//! complete (promise 4).

use cairn_testkit::rng::Rng;

use super::message::{End, Message};
use super::promises::Broken;
use super::rules::Rules;
use super::scope::{Reads, Scope};
use super::state::{HOLDERS, Op, Phase, Set, State, WRITE_QUORUM};
use super::step::{Action, Fate, Model};

/// Number of random steps in a walk.
const STEPS: u32 = 160;
/// Maximum number of steps for healing. It exceeds what a fair schedule needs.
const HEALING_STEPS: u32 = 400;
/// Room that the network must have for the messages of a holder that takes over, serves, writes and reads.
const ROOM_TO_HEAL: usize = 26;
/// Number of configuration changes that the healing holder may make.
const CHANGES_TO_HEAL: u8 = 4;

/// The scope of random walks, which enables nearly all actions. One holder is reserved for the progress check at the
/// end of the walk.
pub const WIDE: Scope = Scope {
    blocks: 2,
    writes: [3, 3, 3, 2],
    discards: true,
    reads: Reads::Confirmed,
    reads_ahead: true,
    holders: HOLDERS as u8 - 1,
    changes: 12,
    ejects: true,
    joins: true,
    late: 3,
    releases: true,
    forgets: true,
    refusals: true,
    ..Scope::plain("walk")
};

/// Result of one random walk: statistics and any violation.
#[derive(Clone, Debug, Default)]
pub struct Walk {
    /// Number of steps that were taken.
    pub steps: u32,
    /// Number of generations that were granted.
    pub attachments: u8,
    /// Number of configuration changes that were committed.
    pub changes: u8,
    /// Whether any write was acknowledged.
    pub acknowledged: bool,
    /// Whether the model had no room for more messages, so that progress was not checked.
    pub crowded: bool,
    /// The violation, if there is one, and the actions that lead to it from the start.
    pub broken: Option<(Broken, Vec<Action>)>,
}

/// Returns the model for the walk of `seed`. Half of the seeds use read grants instead of confirmations, and half serve
/// I/O early.
pub fn model_of(rules: Rules, seed: u64) -> Model {
    let reads = if seed.is_multiple_of(2) {
        Reads::Granted
    } else {
        Reads::Confirmed
    };
    let early = seed % 4 >= 2;
    let scope = Scope { reads, early, ..WIDE };
    Model { rules, scope }
}

/// Like `model_of`, but with the extra holder and configuration changes that the final progress check uses, so that the
/// whole walk can be replayed.
pub fn whole_model(rules: Rules, seed: u64) -> Model {
    let mut model = model_of(rules, seed);
    model.scope.holders = HOLDERS as u8;
    model.scope.changes += CHANGES_TO_HEAL;
    model
}

/// Takes the random walk of `seed`, and then checks that the group heals.
pub fn walk(rules: Rules, seed: u64) -> Walk {
    let model = model_of(rules, seed);
    let mut rng = Rng::stream(seed, "model");
    let mut walker = Walker {
        model,
        state: model.scope.start(),
        way: Vec::new(),
        actions: Vec::new(),
        broken: None,
    };
    let steps = 20 + rng.below(STEPS.into()) as u32;
    for _ in 0..steps {
        if !walker.wander(&mut rng) {
            break;
        }
    }
    let mut report = Walk {
        steps: walker.way.len() as u32,
        attachments: walker.state.meta.granted,
        changes: walker.state.meta.config.epoch,
        acknowledged: walker.state.watch.acknowledged.iter().any(|version| version.0 > 0),
        ..Walk::default()
    };
    // If messages may be dropped for lack of room, a stall proves nothing, so progress is not checked.
    report.crowded = walker.state.net.is_crowded() || !walker.state.net.has_room(ROOM_TO_HEAL);
    if walker.broken.is_none() && !report.crowded {
        walker.heal(&mut rng);
    }
    report.broken = walker.broken.map(|broken| (broken, walker.way));
    report
}

struct Walker {
    model: Model,
    state: State,
    way: Vec<Action>,
    actions: Vec<Action>,
    broken: Option<Broken>,
}

/// Returns the relative frequency of a kind of action.
fn weight(action: Action) -> u32 {
    match action {
        Action::Arrive(_, Fate::Heard) | Action::Write { .. } | Action::Admit { .. } => 12,
        Action::Learn(_) | Action::ReadMap(_) | Action::Confirm { .. } => 12,
        Action::Commit { heard: true, .. } | Action::Hear(_) | Action::DropTombstones { .. } => 6,
        Action::Arrive(..) | Action::Invite { .. } | Action::GiveGrant { .. } => 4,
        Action::Read { .. } | Action::Commit { .. } | Action::Forget(_) | Action::GrantEnds { .. } => 3,
        Action::ReadAhead { .. } | Action::ReadKept { .. } | Action::ReadEarly { .. } => 3,
        Action::Eject { .. } | Action::Settle(_) | Action::Recall(_) | Action::Lose { .. } => 2,
        Action::Flush(_) | Action::Crash(_) => 2,
        Action::Grant(_) | Action::Release(_) | Action::Refusal { .. } => 1,
    }
}

impl Walker {
    /// Takes one random step. Returns false if none is possible, or if it breaks a promise.
    fn wander(&mut self, rng: &mut Rng) -> bool {
        let mut actions = std::mem::take(&mut self.actions);
        self.model.actions(&self.state, &mut actions);
        let mut weights: Vec<u32> = actions.iter().map(|action| weight(*action)).collect();
        let mut moved = false;
        while weights.iter().any(|weight| *weight > 0) {
            let drawn = rng.weighted(&weights);
            if self.act(actions[drawn]) {
                moved = true;
                break;
            }
            weights[drawn] = 0;
        }
        self.actions = actions;
        moved && self.broken.is_none()
    }

    /// Performs `action`. Returns false if it is impossible or changes nothing.
    fn act(&mut self, action: Action) -> bool {
        let Some(step) = self.model.step(&self.state, action) else {
            return false;
        };
        self.state = step.state;
        self.way.push(action);
        self.broken = self.broken.or(step.broken);
        true
    }

    /// Checks progress with one of three members dead, and no other fault. A serving holder must continue, and
    /// otherwise a new holder must be able to serve.
    fn heal(&mut self, rng: &mut Rng) {
        let insync = self.state.meta.config.insync;
        let dead = if insync.len() > WRITE_QUORUM {
            let members: Vec<u8> = insync.iter().collect();
            Some(*rng.pick(&members))
        } else {
            None
        };
        let alive = Set(0b1111).minus(dead.map_or(Set::NONE, Set::one));
        let g = self.state.meta.granted;
        let holder = self.state.holder(g);
        let known = holder.proposed.is_none() && holder.config == self.state.meta.config;
        if holder.phase == Phase::Serving && known {
            self.goes_on(g, alive);
        }
        if self.broken.is_none() {
            self.takes_over(alive, rng);
        }
    }

    /// Checks that the serving holder `g` completes its operations and a read of each block, with only the `alive`
    /// devices.
    fn goes_on(&mut self, g: u8, alive: Set) {
        self.exchange(g, alive);
        self.confirm(g, alive);
        for block in 0..self.model.scope.blocks {
            let readable = self.state.holder(g).readable(self.model.rules, block).and(alive);
            let waits = self.state.holder(g).ops[block as usize] != Op::Idle;
            if waits || readable.is_empty() {
                return self.stalled(g, alive);
            }
        }
    }

    /// Checks that a new holder can take over with only the `alive` devices: it must eject the dead member, serve,
    /// write and read.
    fn takes_over(&mut self, alive: Set, rng: &mut Rng) {
        let g = self.state.meta.granted + 1;
        self.model.scope.holders = g;
        self.model.scope.changes += CHANGES_TO_HEAL;
        for holder in 1..g {
            for device in alive.iter() {
                self.act(Action::GrantEnds { holder, device });
            }
        }
        self.act(Action::Grant(g));
        self.act(Action::ReadMap(g));
        for _ in 0..HEALING_STEPS {
            self.exchange(g, alive);
            if self.broken.is_some() || self.state.holder(g).phase == Phase::Serving {
                break;
            }
            if !self.repair_membership(g, alive) {
                break;
            }
        }
        if self.broken.is_some() {
            return;
        }
        if self.state.holder(g).phase != Phase::Serving {
            return self.stalled(g, alive);
        }
        let discard = rng.chance(1, 2);
        for block in 0..self.model.scope.blocks {
            self.act(Action::Write {
                holder: g,
                block,
                discard,
            });
        }
        self.goes_on(g, alive);
        self.read_all(g, alive);
    }

    /// Takes the next step of holder `g` to deal with missing members.
    fn repair_membership(&mut self, g: u8, alive: Set) -> bool {
        let proposal = self.state.net.iter().find(|m| m.end() == End::Meta && m.holder() == g);
        if let Some(proposal) = proposal {
            return self.act(Action::Commit { proposal, heard: true });
        }
        let mut actions = Vec::new();
        self.model.actions(&self.state, &mut actions);
        let wanted = |action: &&Action| match **action {
            Action::Eject { holder, device } => holder == g && !alive.has(device),
            Action::Admit { holder, .. } | Action::Settle(holder) => holder == g,
            _ => false,
        };
        let wanted = actions.iter().find(wanted).copied();
        wanted.is_some_and(|action| self.act(action))
    }

    fn read_all(&mut self, g: u8, alive: Set) {
        for block in 0..self.model.scope.blocks {
            for device in self.state.holder(g).readable(self.model.rules, block).and(alive).iter() {
                self.grant_reads(g, alive);
                self.act(Action::Read {
                    holder: g,
                    block,
                    device,
                });
                self.confirm(g, alive);
            }
        }
    }

    fn grant_reads(&mut self, g: u8, alive: Set) {
        for device in alive.and(self.state.holder(g).config.insync).iter() {
            self.act(Action::GiveGrant { holder: g, device });
        }
    }

    fn confirm(&mut self, g: u8, alive: Set) {
        for device in alive.and(self.state.holder(g).config.insync).iter() {
            if self.state.holder(g).ops.iter().any(|op| matches!(op, Op::Read { .. })) {
                self.act(Action::Confirm { holder: g, device });
            }
        }
    }

    /// Delivers all requests of holder `g` to the `alive` devices, and their responses.
    fn exchange(&mut self, g: u8, alive: Set) {
        for _ in 0..HEALING_STEPS {
            let requests: Vec<Message> = self.state.net.iter().filter(|message| message.holder() == g).collect();
            let to_alive = |message: &&Message| matches!(message.end(), End::To(device) if alive.has(device));
            let moved = requests.iter().filter(to_alive).any(|message| {
                self.act(Action::Arrive(*message, Fate::Heard))
                    || self.is_silent(*message) && self.act(Action::Arrive(*message, Fate::Lost))
            });
            if !moved {
                return;
            }
        }
    }

    /// Whether `message` is a request that has no response.
    fn is_silent(&self, message: Message) -> bool {
        matches!(message, Message::Drop { .. })
    }

    fn stalled(&mut self, holder: u8, alive: Set) {
        let dead = Set(0b1111).minus(alive).iter().next();
        self.broken = Some(Broken::Stalled { holder, dead });
    }
}
