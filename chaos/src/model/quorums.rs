//! Model of a change of the number of replicas and the write quorum (rules RC1 to RC5), and of an operator who gives
//! up lost members (rules FD19 and FD21).
//!
//! The model has one group with one block. Holders come and go, and old ones keep writing. The responses of the
//! metadata servers and the confirmations of holders arrive late, repeatedly or never. The main model verifies
//! take-overs and changes of members, so each is a single step here. The quorum sizes are production's.
//!
//! After each step, every set of members that would complete an attachment, a probe or a recovery of the metadata must
//! have the last acknowledged write.

use cairn_proto::quorum::Quorums;
use cairn_proto::replication::Provenance;
use cairn_testkit::rng::Rng;

use super::state::{DEVICES, Set};

const STEPS: usize = 150;

/// A rule of changing quorums that the model can disable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// Rule RC1: an attachment starts with the quorums of its grant.
    QuorumOfGrant,
    /// Rule RC1: a holder adopts no older quorums than it has.
    NewerOnly,
    /// Rule RC2: the holder writes under the higher quorum.
    HigherQuorum,
    /// Rule RC3: meta relies on the higher quorum only after a confirmation.
    AwaitConfirmation,
    /// Rule RC3: earlier writes are on the higher quorum before the holder confirms.
    EarlierWrites,
    /// Rule RC3: a confirmation counts only for the announcement that the holder has seen.
    SameAnnouncement,
    /// Rule RC4: the devices have the lower quorum before the holder confirms.
    Described,
    /// Rule RC4: a recovery of the metadata cancels an unconfirmed lowering.
    RecoveryCancels,
    /// Rule RC5: a probe starts over when the quorum has changed.
    ProbeRestarts,
    /// Rule FD21: all survivors of an accepted loss are compared.
    AllSurvivors,
}

/// Each rule with its name for `--without`, and what happens without it.
pub const RULES: &[(Rule, &str, &str)] = &[
    (
        Rule::QuorumOfGrant,
        "RC1",
        "an attachment uses the quorums from the time at which the volume was opened",
    ),
    (
        Rule::NewerOnly,
        "RC1-order",
        "a holder adopts the quorums of a late response",
    ),
    (
        Rule::HigherQuorum,
        "RC2",
        "a holder keeps the lower write quorum during a change",
    ),
    (
        Rule::AwaitConfirmation,
        "RC3",
        "a new write quorum takes effect at once",
    ),
    (
        Rule::EarlierWrites,
        "RC3-writes",
        "a holder confirms before earlier writes are on the higher quorum",
    ),
    (
        Rule::SameAnnouncement,
        "RC3-revision",
        "the confirmation of an earlier announcement counts",
    ),
    (
        Rule::Described,
        "RC4",
        "a holder confirms before the devices have the lower quorum",
    ),
    (
        Rule::RecoveryCancels,
        "RC4-recovery",
        "a recovery of the metadata puts an unconfirmed lower quorum into effect",
    ),
    (
        Rule::ProbeRestarts,
        "RC5",
        "a probe keeps the quorum that it started with",
    ),
    (
        Rule::AllSurvivors,
        "FD21",
        "the usual quorum of the survivors of an accepted loss is compared",
    ),
];

/// Version of a write: its generation and its sequence number.
type Version = (usize, u32);

/// The quorum settings in a volume's record, which meta sends to holders.
#[derive(Clone, Copy)]
struct Policy {
    revision: u32,
    quorums: Quorums,
    /// The write quorum in the volume's descriptor, which devices store for a recovery of the metadata.
    described_quorum: u8,
    is_announced: bool,
}

#[derive(Clone, Copy, Default)]
struct Device {
    seal: usize,
    version: Version,
    /// Revision and write quorum of the stored descriptor.
    descriptor: (u32, u8),
}

/// A holder, whose generation is its index.
#[derive(Clone, Copy)]
struct Holder {
    policy: Policy,
    in_sync: Set,
    origin: Provenance,
    is_attached: bool,
    /// The newest version that the holder has found or acknowledged, and the members known to have it.
    newest: Version,
    complete: Set,
}

struct World {
    without: Option<Rule>,
    in_sync: Set,
    origin: Provenance,
    /// The lowest and the guaranteed write quorum, and the requested number of replicas and write quorum.
    lowest: u8,
    guaranteed: u8,
    target: (u8, u8),
    announced: Option<u32>,
    /// Each policy that meta has had, with the last generation in which it was sent. Any of them may still arrive.
    policies: Vec<(Policy, usize)>,
    /// Generation and revision of each confirmation that may still arrive.
    confirmations: Vec<(usize, u32)>,
    /// The write quorum that a running probe assumes: the guaranteed quorum at the time when the probe started.
    probe_quorum: u8,
    devices: [Device; DEVICES],
    holders: Vec<Holder>,
    writes: u32,
    acknowledged: Version,
    story: Vec<String>,
}

fn draw_subset(rng: &mut Rng, of: Set) -> Set {
    Set(rng.below(1 << DEVICES) as u8).and(of)
}

fn draw_target(rng: &mut Rng) -> (u8, u8) {
    let replicas = rng.within(1, DEVICES as u64);
    (replicas as u8, rng.within(replicas / 2 + 1, replicas) as u8)
}

/// Picks one of the last three items, because older messages rarely have an effect.
fn draw_recent<T: Copy>(rng: &mut Rng, items: &[T]) -> Option<T> {
    items.iter().rev().nth(rng.index(3)).or(items.last()).copied()
}

fn fixed_quorum(write_quorum: u8) -> Quorums {
    Quorums {
        write_quorum,
        allow_single_replica: false,
        change: None,
    }
}

impl World {
    fn new(rng: &mut Rng, without: Option<Rule>) -> World {
        let (replicas, quorum) = draw_target(rng);
        let device = Device {
            descriptor: (0, quorum),
            ..Device::default()
        };
        let mut world = World {
            without,
            in_sync: Set((1 << replicas) - 1),
            origin: Provenance::default(),
            lowest: quorum,
            guaranteed: quorum,
            target: (replicas, quorum),
            announced: None,
            policies: Vec::new(),
            confirmations: Vec::new(),
            probe_quorum: quorum,
            devices: [device; DEVICES],
            holders: Vec::new(),
            writes: 0,
            acknowledged: (0, 0),
            story: vec![format!("R = {replicas}, W = {quorum}")],
        };
        world.revise();
        world.grant();
        world
    }

    fn obeys(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn policy(&self) -> Policy {
        self.policies.last().expect("a volume has a policy").0
    }

    fn described_quorum(&self) -> u8 {
        self.lowest.min(self.target.1).min(self.guaranteed)
    }

    fn revise(&mut self) {
        let policy = Policy {
            revision: self.policies.last().map_or(0, |(last, _)| last.revision + 1),
            quorums: fixed_quorum(self.guaranteed).changing(self.lowest, self.target.1),
            described_quorum: self.described_quorum(),
            is_announced: self.announced.is_some(),
        };
        self.policies.push((policy, self.holders.len().saturating_sub(1)));
        if self.obeys(Rule::ProbeRestarts) {
            self.probe_quorum = self.guaranteed;
        }
    }

    fn step(&mut self, rng: &mut Rng) -> Result<(), String> {
        let last = self.holders.len() - 1;
        let generation = if rng.chance(3, 4) { last } else { last.saturating_sub(1) };
        match rng.below(21) {
            0 | 1 => self.announce(draw_target(rng)),
            2 => self.grant(),
            3..=5 => self.attach(rng, generation),
            6..=8 => self.write(rng, generation)?,
            9 => self.copy(rng, generation),
            10 | 11 => self.describe(rng, generation),
            12..=14 => self.refresh(rng, generation),
            15 | 16 => self.send_confirmation(generation),
            17 => self.receive_confirmation(rng),
            18 if rng.chance(1, 4) => self.abandon(rng),
            18 => self.recover(),
            _ if self.origin.must_compare_all && rng.chance(1, 2) => self.keep_members(),
            _ => self.change_members(rng),
        }
        self.check()
    }

    fn announce(&mut self, target: (u8, u8)) {
        self.story.push(format!("(R, W) = {target:?} is announced"));
        self.target = target;
        self.announced = Some(self.policy().revision + 1);
        self.revise();
        if !self.obeys(Rule::AwaitConfirmation) {
            self.confirm();
        }
    }

    /// Recovers the metadata from an up-to-date backup, which may contain a change that no device has heard of.
    fn recover(&mut self) {
        self.story.push("the metadata is recovered".to_string());
        self.guaranteed = self.described_quorum();
        if !self.obeys(Rule::RecoveryCancels) {
            self.lowest = self.guaranteed;
        }
        let replicas = (self.in_sync.len() as u8).min(2 * self.lowest - 1);
        self.target = (replicas, self.lowest);
        self.announced = (self.guaranteed < self.lowest).then_some(self.policy().revision + 1);
        self.revise();
    }

    /// Gives up some members, which are powered off, with the writes that only they have.
    fn abandon(&mut self, rng: &mut Rng) {
        let survivors = draw_subset(rng, self.in_sync);
        if survivors.is_empty() || survivors == self.in_sync {
            return;
        }
        self.story.push(format!("all but {} are given up", names(survivors)));
        for device in self.in_sync.minus(survivors).iter() {
            self.devices[usize::from(device)].seal = usize::MAX;
        }
        self.in_sync = survivors;
        self.origin.must_compare_all = self.obeys(Rule::AllSurvivors);
        self.acknowledged = self.acknowledged.min(self.newest_on(survivors));
        self.grant();
    }

    fn confirm(&mut self) {
        self.announced = None;
        self.lowest = self.lowest.min(self.target.1);
        self.guaranteed = self.guaranteed.max(self.target.1);
        self.revise();
        self.finish();
    }

    fn finish(&mut self) {
        let is_changing = (self.lowest, self.guaranteed) != (self.target.1, self.target.1);
        if is_changing && self.announced.is_none() && self.in_sync.len() == usize::from(self.target.0) {
            self.story.push("the change is finished".to_string());
            self.lowest = self.target.1;
            self.guaranteed = self.target.1;
            self.revise();
        }
    }

    fn grant(&mut self) {
        let generation = self.holders.len();
        self.story.push(format!("h{generation} is granted"));
        self.policies.push((self.policy(), generation));
        self.holders.push(Holder {
            policy: match self.obeys(Rule::QuorumOfGrant) {
                true => self.policy(),
                false => self.policies[0].0,
            },
            in_sync: self.in_sync,
            origin: self.origin,
            is_attached: false,
            newest: (0, 0),
            complete: Set::NONE,
        });
    }

    /// Picks at random the members that receive and accept a request of the holder with this `generation`.
    fn responding(&self, rng: &mut Rng, generation: usize) -> Set {
        let members = self.holders[generation].in_sync;
        let reached = if rng.chance(1, 3) {
            members
        } else {
            draw_subset(rng, members)
        };
        reached.filter(|device| self.devices[usize::from(device)].seal <= generation)
    }

    /// Seals the members that respond, and makes them equal.
    fn attach(&mut self, rng: &mut Rng, generation: usize) {
        let holder = self.holders[generation];
        let sealed = self.responding(rng, generation);
        let needed = holder.origin.seal_quorum(holder.policy.quorums, holder.in_sync.len());
        if holder.is_attached || sealed.len() < needed {
            return;
        }
        self.story.push(format!("h{generation} seals {}", names(sealed)));
        self.holders[generation].is_attached = true;
        self.holders[generation].newest = self.newest_on(sealed);
        sealed.iter().for_each(|device| self.fill(generation, device));
    }

    fn fill(&mut self, generation: usize, device: u8) {
        let holder = &mut self.holders[generation];
        holder.complete = holder.complete.with(device);
        let device = &mut self.devices[usize::from(device)];
        device.seal = generation;
        device.version = device.version.max(holder.newest);
    }

    fn copy(&mut self, rng: &mut Rng, generation: usize) {
        if self.holders[generation].is_attached {
            let members = self.responding(rng, generation);
            self.story.push(format!("h{generation} copies to {}", names(members)));
            members.iter().for_each(|device| self.fill(generation, device));
        }
    }

    fn describe(&mut self, rng: &mut Rng, generation: usize) {
        let members = self.responding(rng, generation);
        self.store_descriptor(generation, members);
    }

    fn store_descriptor(&mut self, generation: usize, members: Set) {
        let policy = self.holders[generation].policy;
        for device in members.iter() {
            let stored = &mut self.devices[usize::from(device)].descriptor;
            *stored = (policy.revision, policy.described_quorum).max(*stored);
        }
    }

    fn write(&mut self, rng: &mut Rng, generation: usize) -> Result<(), String> {
        let holder = self.holders[generation];
        if !holder.is_attached {
            return Ok(());
        }
        self.writes += 1;
        let version = (generation, self.writes);
        let members = self.responding(rng, generation);
        self.store_descriptor(generation, members);
        for device in members.iter() {
            self.devices[usize::from(device)].seal = generation;
            self.devices[usize::from(device)].version = version;
        }
        let quorums = holder.policy.quorums;
        let needed = match self.obeys(Rule::HigherQuorum) {
            true => quorums.write(holder.in_sync.len()),
            false => quorums.in_sync_min(),
        };
        if members.len() < needed {
            return Ok(());
        }
        self.story
            .push(format!("h{generation} acknowledges {version:?} on {}", names(members)));
        self.holders[generation].newest = version;
        self.holders[generation].complete = members;
        self.acknowledged = self.acknowledged.max(version);
        match self.holders[generation + 1..].iter().any(|newer| newer.is_attached) {
            true => Err(self.harm("a newer holder was attached before")),
            false => Ok(()),
        }
    }

    fn refresh(&mut self, rng: &mut Rng, generation: usize) {
        let sent = Vec::from_iter(self.policies.iter().filter(|it| it.1 == generation).map(|it| it.0));
        let Some(policy) = draw_recent(rng, &sent) else { return };
        let known = self.holders[generation].policy.revision;
        if policy.revision > known || (policy.revision < known && !self.obeys(Rule::NewerOnly)) {
            self.story
                .push(format!("h{generation} adopts revision {}", policy.revision));
            self.holders[generation].policy = policy;
        }
    }

    fn send_confirmation(&mut self, generation: usize) {
        let holder = self.holders[generation];
        let revision = holder.policy.revision;
        let needed = holder.policy.quorums.propose(holder.in_sync.len());
        let has_writes = holder.complete.and(holder.in_sync).len() >= needed || !self.obeys(Rule::EarlierWrites);
        let described = holder
            .in_sync
            .filter(|it| self.devices[usize::from(it)].descriptor.0 >= revision);
        let is_described = described.len() >= needed || !self.obeys(Rule::Described);
        if holder.is_attached && holder.policy.is_announced && has_writes && is_described {
            self.story.push(format!("h{generation} confirms revision {revision}"));
            self.confirmations.push((generation, revision));
        }
    }

    fn receive_confirmation(&mut self, rng: &mut Rng) {
        let Some(((generation, revision), announced)) = draw_recent(rng, &self.confirmations).zip(self.announced)
        else {
            return;
        };
        let is_last = generation + 1 == self.holders.len();
        if is_last && (revision >= announced || !self.obeys(Rule::SameAnnouncement)) {
            self.story
                .push(format!("meta accepts the confirmation of revision {revision}"));
            self.confirm();
        }
    }

    /// The last holder proposes the same members, which tells meta that it has compared them (rule FD21).
    fn keep_members(&mut self) {
        let generation = self.holders.len() - 1;
        let holder = self.holders[generation];
        if holder.is_attached && holder.complete == self.in_sync {
            self.story.push(format!("h{generation} keeps the members"));
            self.origin.must_compare_all = false;
        }
    }

    /// The last holder ejects a member, or fills and admits a device (rules 18 to 22 and 64).
    fn change_members(&mut self, rng: &mut Rng) {
        let generation = self.holders.len() - 1;
        let holder = self.holders[generation];
        let device = rng.index(DEVICES) as u8;
        let admits = !self.in_sync.has(device);
        let next = if admits {
            self.in_sync.with(device)
        } else {
            self.in_sync.without(device)
        };
        let complete = if admits {
            holder.complete.with(device)
        } else {
            holder.complete
        }
        .and(next);
        let fits = match admits {
            true => next.len() <= usize::from(self.target.0.max(self.lowest)),
            false => next.len() >= usize::from(self.lowest).max(holder.policy.quorums.in_sync_min()),
        };
        if !holder.is_attached || !fits || complete.len() < holder.policy.quorums.propose(next.len()) {
            return;
        }
        self.story
            .push(format!("h{generation} changes the members to {}", names(next)));
        if admits {
            self.fill(generation, device);
        }
        self.store_descriptor(generation, complete);
        self.in_sync = next;
        self.origin.must_compare_all = false;
        self.holders[generation].in_sync = next;
        self.holders[generation].complete = complete;
        self.finish();
    }

    fn newest_on(&self, members: Set) -> Version {
        let versions = members.iter().map(|device| self.devices[usize::from(device)].version);
        versions.max().unwrap_or_default()
    }

    fn check(&self) -> Result<(), String> {
        let subsets = (1..1 << DEVICES)
            .map(Set)
            .filter(|set| set.minus(self.in_sync).is_empty());
        for members in subsets.filter(|members| self.newest_on(*members) < self.acknowledged) {
            let descriptors = members
                .iter()
                .map(|device| self.devices[usize::from(device)].descriptor);
            let found_quorum = descriptors.max().expect("the set has a member").1;
            let readers = [
                ("an attachment", self.guaranteed),
                ("a probe", self.probe_quorum),
                ("a recovery", found_quorum),
            ];
            for (reader, quorum) in readers {
                if members.len() >= self.origin.seal_quorum(fixed_quorum(quorum), self.in_sync.len()) {
                    let reached = names(members);
                    return Err(self.harm(&format!(
                        "{reader} that reaches {reached} misses {:?}",
                        self.acknowledged
                    )));
                }
            }
        }
        Ok(())
    }

    /// Returns an error message that lists the last steps of the walk, followed by the violation `harm`.
    fn harm(&self, harm: &str) -> String {
        let steps = &self.story[self.story.len().saturating_sub(8)..];
        format!("{}: {harm}", steps.join(", "))
    }
}

fn names(members: Set) -> String {
    format!(
        "{{{}}}",
        String::from_iter(members.iter().map(super::promises::device_name))
    )
}

/// Takes a random walk for each seed. Returns the first seed that violates an invariant, with a description of the
/// violation.
pub fn search(seeds: std::ops::Range<u64>, without: Option<Rule>) -> Option<(u64, String)> {
    seeds.into_iter().find_map(|seed| {
        let mut rng = Rng::stream(seed, "quorums");
        let mut world = World::new(&mut rng, without);
        Some((seed, (0..STEPS).try_for_each(|_| world.step(&mut rng)).err()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quorums_before_and_after_a_change_intersect_unless_a_rule_is_left_out() {
        if !cairn_testkit::runs_long_tests() {
            return;
        }
        assert_eq!(search(0..10_000, None), None);
        for (rule, name, _) in RULES {
            assert!(search(0..20_000, Some(*rule)).is_some(), "{name} is not missed");
        }
    }
}
