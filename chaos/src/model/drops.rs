//! Model of a replica that its device drops and creates again, while requests for the old one are delayed and responses
//! are lost (rules 4 and 30).
//!
//! One array represents all members that stay. The device d is ejected, drops its replica or loses a part of its index,
//! restarts, and joins again. The holder may learn of its own ejection of d late. Two invariants hold in every state:
//!
//! - A replica has every write up to its stable watermark.
//! - A replica that its holder has compared, and still uses, has the same versions as the other members.
//!
//! A real device also marks a replica that it has recreated as in sync. The model leaves out that mark and its
//! settlement, because a crash can come before the mark.

use cairn_testkit::rng::Rng;

const BLOCKS: usize = 2;
const STEPS: usize = 200;

/// The sequence number of a write. A block that was never written has 0.
type Version = usize;

/// A rule about dropped replicas that the model can disable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// Rule 4: a join that expects a replica does not create one.
    ExpectsReplica,
    /// Rule 4: after a drop, only a later configuration than the dropped replica's creates another.
    LaterConfig,
    /// Rule 4: after a reconnect, the holder sends no write until a join has got its response.
    JoinBeforeWrites,
    /// Rule 30: a joining replica ignores watermarks.
    JoinerIgnoresWatermark,
    /// Rule 30: after a drop, a device ignores watermarks until a later configuration names it as joining.
    DropIgnoresWatermark,
}

/// Each rule, its name, and what happens without it.
pub const RULES: &[(Rule, &str, &str)] = &[
    (
        Rule::ExpectsReplica,
        "4-expects",
        "a join creates a replica although its holder relies on an earlier one",
    ),
    (
        Rule::LaterConfig,
        "4-dropped",
        "a join of the dropped replica's configuration creates another",
    ),
    (
        Rule::JoinBeforeWrites,
        "4-rejoin",
        "the holder writes to a restarted device before it has joined again",
    ),
    (
        Rule::JoinerIgnoresWatermark,
        "30-delayed",
        "a joining replica accepts the watermark of a delayed write",
    ),
    (
        Rule::DropIgnoresWatermark,
        "30-dropped",
        "a replica that was recreated as in sync accepts watermarks",
    ),
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Role {
    InSync,
    Joining,
    Out,
}

/// A configuration of the group, as far as it concerns d.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Config {
    epoch: u32,
    role: Role,
}

#[derive(Clone, Copy, Debug)]
enum Request {
    Join {
        config: Config,
        expects_replica: bool,
    },
    /// `watermark` is 0 if the write carries none.
    Write {
        block: usize,
        version: Version,
        watermark: Version,
    },
}

enum Response {
    Joined { created: bool, watermark: Version },
    Durable,
    NoReplica,
    Outdated,
}

struct Replica {
    config: Config,
    blocks: [Version; BLOCKS],
    watermark: Version,
    /// False once a part of the index is lost. The device then rejects requests for this replica.
    is_usable: bool,
}

struct Device {
    without: Option<Rule>,
    replica: Option<Replica>,
    /// The epoch of the last replica that was dropped. It is only in memory.
    dropped: Option<u32>,
}

impl Device {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn usable_replica(&mut self) -> Option<&mut Replica> {
        self.replica.as_mut().filter(|replica| replica.is_usable)
    }

    fn drop_replica(&mut self) {
        self.dropped = self.replica.take().map(|old| old.config.epoch).or(self.dropped);
    }

    fn receive(&mut self, request: Request) -> Response {
        match request {
            Request::Join {
                config,
                expects_replica,
            } => self.join(config, expects_replica && self.has(Rule::ExpectsReplica)),
            Request::Write {
                block,
                version,
                watermark,
            } => self.write(block, version, watermark),
        }
    }

    fn join(&mut self, config: Config, expects_replica: bool) -> Response {
        let held_epoch = self.replica.as_ref().map(|replica| replica.config.epoch);
        if held_epoch > Some(config.epoch) {
            return Response::Outdated;
        }
        let created = self.usable_replica().is_none();
        if created {
            let may_replace = held_epoch.is_none_or(|held| held < config.epoch && config.role == Role::Joining);
            let is_delayed = self.dropped >= Some(config.epoch) && self.has(Rule::LaterConfig);
            if expects_replica || !may_replace || is_delayed {
                return Response::NoReplica;
            }
            self.drop_replica();
        }
        if config.role == Role::Joining && self.dropped < Some(config.epoch) {
            self.dropped = None;
        }
        let replica = self.replica.get_or_insert(Replica {
            config,
            blocks: [0; BLOCKS],
            watermark: 0,
            is_usable: true,
        });
        replica.config = config;
        let watermark = replica.watermark;
        Response::Joined { created, watermark }
    }

    fn write(&mut self, block: usize, version: Version, watermark: Version) -> Response {
        let follows_drop = self.dropped.is_some() && self.has(Rule::DropIgnoresWatermark);
        let joiner_ignores = self.has(Rule::JoinerIgnoresWatermark);
        let Some(replica) = self.usable_replica() else {
            return Response::NoReplica;
        };
        replica.blocks[block] = replica.blocks[block].max(version);
        let is_ignored = follows_drop || (joiner_ignores && replica.config.role == Role::Joining);
        if !is_ignored {
            replica.watermark = replica.watermark.max(watermark);
        }
        Response::Durable
    }
}

/// The holder's comparison of d with the other members.
#[derive(Clone, Copy)]
struct Comparison {
    /// The watermark that d has reported. Only newer versions are copied.
    above: Version,
    /// The number of blocks that have been compared.
    compared: usize,
}

struct World {
    /// The configuration that the metadata servers have committed.
    committed: Config,
    /// The last epoch in which d was no member. An order to drop an older replica may arrive at any later time.
    ejected_at: u32,
    /// The configuration that the holder knows.
    known: Config,
    /// `Some` while the holder relies on d's replica, and so expects it in each join.
    comparison: Option<Comparison>,
    /// Whether d has responded to a join since it last restarted. Until then the holder sends it nothing else.
    is_joined: bool,
    /// The block of each write. The first one has version 1.
    written: Vec<usize>,
    others: [Version; BLOCKS],
    device: Device,
    /// Requests on connections that the holder has abandoned. Each may arrive at any time, and more than once.
    delayed: Vec<Request>,
    story: Vec<String>,
}

#[derive(Clone, Copy)]
enum Action {
    Write,
    Join,
    Compare,
    ChangeOtherMember,
    Eject,
    LetJoin,
    Admit,
    LearnOfEjection,
    DropReplica,
    DeliverDelayed,
    LoseIndex,
    TakeOver,
    Restart,
}

/// Draws the actions of one walk, each repeated by its weight. The failing sequences are long, so a walk finds them
/// only if it leaves out some actions that would interrupt them.
fn draw_actions(rng: &mut Rng) -> Vec<Action> {
    use Action::*;
    let frequent = [Write, Join, Compare, Admit].map(|it| vec![it; *rng.pick(&[4, 8])]);
    let rare = [Eject, LetJoin, DropReplica, DeliverDelayed].map(|it| vec![it; *rng.pick(&[1, 3])]);
    let optional = [LearnOfEjection, ChangeOtherMember, LoseIndex, TakeOver, Restart];
    let optional = optional.map(|it| vec![it; *rng.pick(&[0, 1, 3])]);
    frequent.into_iter().chain(rare).chain(optional).flatten().collect()
}

impl World {
    /// Performs `action`, if it is possible in this state.
    fn step(&mut self, rng: &mut Rng, action: Action) {
        let role = self.known.role;
        let may_propose = self.known == self.committed;
        let is_ejected = |replica: &Replica| replica.config.epoch < self.ejected_at;
        match action {
            Action::Write => self.write(rng),
            Action::Join if role != Role::Out => {
                let join = Request::Join {
                    config: self.known,
                    expects_replica: self.comparison.is_some(),
                };
                self.send(rng, join);
            }
            Action::Compare => self.compare(),
            Action::ChangeOtherMember if may_propose => self.commit(role),
            Action::Eject if may_propose && role != Role::Out => self.commit(Role::Out),
            Action::LetJoin if may_propose && role == Role::Out => self.commit(Role::Joining),
            Action::Admit if may_propose && role == Role::Joining && self.is_compared() => self.commit(Role::InSync),
            Action::LearnOfEjection if !may_propose => {
                (self.known, self.comparison) = (self.committed, None);
                self.tell("the holder learns of the ejection".to_string());
            }
            Action::DropReplica if self.device.replica.as_ref().is_some_and(is_ejected) => {
                self.device.drop_replica();
                self.tell("d drops its replica".to_string());
            }
            Action::DeliverDelayed if !self.delayed.is_empty() => {
                let request = *rng.pick(&self.delayed);
                self.device.receive(request);
                self.tell(format!("{request:?} arrives"));
            }
            Action::LoseIndex if let Some(replica) = self.device.usable_replica() => {
                replica.is_usable = false;
                self.tell("d loses a part of its index".to_string());
            }
            Action::TakeOver => {
                // The new holder's seal makes d reject the requests of the old one.
                self.delayed.clear();
                (self.known, self.comparison) = (self.committed, None);
                self.tell("another holder takes over".to_string());
            }
            Action::Restart => {
                self.delayed.clear();
                (self.device.dropped, self.is_joined) = (None, false);
                self.tell("d restarts".to_string());
            }
            _ => {}
        }
    }

    fn is_compared(&self) -> bool {
        self.comparison.is_some_and(|it| it.compared == BLOCKS)
    }

    fn commit(&mut self, role: Role) {
        let epoch = self.committed.epoch + 1;
        self.committed = Config { epoch, role };
        self.tell(format!("{:?} is committed", self.committed));
        // A device drops its replica only after an ejection, so only there does a late outcome matter.
        match role {
            Role::Out => self.ejected_at = epoch,
            Role::InSync | Role::Joining => self.known = self.committed,
        }
    }

    fn write(&mut self, rng: &mut Rng) {
        let block = rng.index(BLOCKS);
        let has_all = self.known.role == Role::InSync && self.is_compared();
        let watermark = if has_all { self.written.len() } else { 0 };
        self.written.push(block);
        let version = self.written.len();
        self.others[block] = version;
        let write = Request::Write {
            block,
            version,
            watermark,
        };
        let may_write = self.is_joined || !self.device.has(Rule::JoinBeforeWrites);
        if may_write && self.comparison.is_some() {
            return self.send(rng, write);
        }
        self.note_missed_write();
        self.tell(format!("block {block} is written as {version} without d"));
    }

    fn note_missed_write(&mut self) {
        if let Some(comparison) = &mut self.comparison {
            comparison.compared = 0;
        }
    }

    /// Sends `request`. It is delayed, or its response is lost, or the holder gets the response.
    fn send(&mut self, rng: &mut Rng, request: Request) {
        let response = match rng.below(4) {
            0 => {
                self.delayed.push(request);
                self.tell(format!("{request:?} is delayed"));
                None
            }
            1 => {
                self.device.receive(request);
                self.tell(format!("the response to {request:?} is lost"));
                None
            }
            _ => {
                self.tell(format!("{request:?} gets its response"));
                Some(self.device.receive(request))
            }
        };
        match response {
            Some(Response::NoReplica) => self.comparison = None,
            Some(Response::Joined { created, watermark }) => {
                let fresh = Comparison {
                    above: watermark,
                    compared: 0,
                };
                self.comparison = self.comparison.filter(|_| !created).or(Some(fresh));
                self.is_joined = true;
            }
            None if matches!(request, Request::Write { .. }) => self.note_missed_write(),
            Some(Response::Durable | Response::Outdated) | None => {}
        }
    }

    fn compare(&mut self) {
        let Some(comparison) = self
            .comparison
            .as_mut()
            .filter(|it| self.is_joined && it.compared < BLOCKS)
        else {
            return;
        };
        let Some(replica) = self.device.usable_replica() else {
            self.comparison = None;
            return self.tell("d rejects the comparison".to_string());
        };
        let (block, above) = (comparison.compared, comparison.above);
        if self.others[block] > above {
            replica.blocks[block] = self.others[block];
        }
        comparison.compared += 1;
        self.tell(format!("block {block} is compared above {above}"));
    }

    fn check(&mut self) -> Result<(), String> {
        let is_trusted = self.is_joined && self.is_compared();
        let others = self.others;
        let Some(&mut Replica { blocks, watermark, .. }) = self.device.usable_replica() else {
            return Ok(());
        };
        let mut covered = (1..=watermark).zip(&self.written);
        let claim = if covered.any(|(version, block)| blocks[*block] < version) {
            format!("has the watermark {watermark}")
        } else if is_trusted && blocks != others {
            "counts as complete".to_string()
        } else {
            return Ok(());
        };
        let story = self.story.join("\n");
        Err(format!(
            "d {claim} with {blocks:?}, and the others have {others:?}\n{story}"
        ))
    }

    fn tell(&mut self, words: String) {
        self.story.push(words);
    }
}

/// Takes a random walk for each seed. Returns the first seed that violates an invariant, with a description of the
/// violation.
pub fn search(seeds: std::ops::Range<u64>, without: Option<Rule>) -> Option<(u64, String)> {
    seeds.into_iter().find_map(|seed| {
        let mut rng = Rng::stream(seed, "drops");
        let config = Config {
            epoch: 1,
            role: Role::InSync,
        };
        let mut world = World {
            committed: config,
            ejected_at: 0,
            known: config,
            comparison: None,
            is_joined: false,
            written: Vec::new(),
            others: [0; BLOCKS],
            device: Device {
                without,
                replica: None,
                dropped: None,
            },
            delayed: Vec::new(),
            story: Vec::new(),
        };
        let actions = draw_actions(&mut rng);
        let step = |_| {
            let action = *rng.pick(&actions);
            world.step(&mut rng, action);
            world.check()
        };
        Some((seed, (0..STEPS).try_for_each(step).err()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recreated_replica_inherits_no_claim_unless_a_rule_is_omitted() {
        assert_eq!(search(0..1000, None), None);
        for (rule, name, _) in RULES {
            assert!(search(0..20_000, Some(*rule)).is_some(), "{name} is not missed");
        }
    }
}
