//! Split holders: short scripted scenarios (*plays*) in which an older and a newer holder of one group can reach
//! different members of it.
//!
//! Most rules about attachments and configurations matter only if a write has reached just one member, its holder dies,
//! the next holder hears from the other members, and the holder after that hears from yet another subset. Random faults
//! rarely occur in that order.
//!
//! A play picks one group, its members in random order, and the clients that will hold the volume one after another.
//! The seed determines its steps: which links are cut, what the guests do, when the next holder attaches, and what to
//! wait for in between. A play does nothing that could not happen anyway; it only makes these sequences more likely.

use std::collections::VecDeque;
use std::time::Duration;

use cairn_client::core::api::GroupPhase;
use cairn_proto::ids::{ChunkIndex, Epoch, GroupId};
use cairn_proto::limits::BLOCKS_PER_CHUNK;
use cairn_proto::time::Time;
use cairn_testkit::rng::Rng;

use super::faulting::Strike;
use super::guest::Aim;
use super::process::Process;
use super::swarm::Scenario;
use super::wire::kinds;
use super::world::{Event, SessionPhase, World};
use crate::checker::history::Violation;

/// Interval at which a play checks the condition that it waits for.
const LOOK_INTERVAL: Duration = Duration::from_millis(2);

/// Bit set of a group's members, indexed by their position in the scenario's member list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Members(u8);

const NOBODY: Members = Members(0);
const A: Members = Members(1);
const B: Members = Members(2);
const C: Members = Members(4);
const A_AND_B: Members = Members(3);

/// Index of a holder in the order in which they attach. 0 is the client that holds the volume when the scenario starts.
type Holder = usize;

/// The direction in which traffic between a holder and a member is blocked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Way {
    /// Requests do not arrive.
    There,
    /// Responses do not arrive.
    Back,
    /// Neither requests nor responses arrive.
    Both,
}

/// The workload that guests run on the few blocks that a scenario targets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Load {
    Reads,
    Writes,
    Both,
    /// Block status requests. Unlike reads, they never rewrite blocks, and they make the holder eject missing members
    /// soon (rule 73).
    Status,
}

/// One step of a split-holder scenario.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// The guest of a holder switches to this workload.
    Aim(Holder, Load),
    /// A holder is cut off from members.
    Cut(Holder, Members, Way),
    /// All paths that the play has cut for this holder are restored.
    Open(Holder),
    /// The next holder attaches, and can't reach these members.
    Take(Members),
    Freeze(Holder),
    Thaw(Holder),
    Kill(Holder),
    /// A holder releases the volume cleanly.
    Release(Holder),
    /// A member's device is slow until the play ends.
    Slow(Members),
    /// The disk operations in flight on these members do not complete before [`Step::LetGo`], or the end of the play.
    Hold(Members),
    LetGo,
    /// A member's host loses its power for a moment.
    Power(Members),
    /// The next request of one of these frame types arrives only after this delay. Its sender sees the connection close
    /// at once.
    Strand(&'static [u8], Duration),
    Wait(Until, Duration),
    /// Like `Wait`, but the seed fails if the condition does not hold in time. Only for seeds without other faults.
    Expect(Until, Duration),
}

/// A condition that a scenario step waits for, up to the step's timeout.
#[derive(Clone, Copy, Debug)]
enum Until {
    /// The timeout alone ends the wait.
    Time,
    /// This holder's guest has completed this many operations since the wait began.
    Done(Holder, u64),
    /// The group's configuration changes.
    Epoch,
    /// This holder is comparing the replicas of the group's members.
    Reconciling(Holder),
    /// A holder has operations under way.
    Busy(Holder),
    /// The block copy that a `Step::Strand` is to delay has been sent.
    Stranded,
}

/// State of a scenario's current wait.
#[derive(Clone, Copy, Debug)]
struct Waiting {
    until: Until,
    end: Time,
    is_promised: bool,
    epoch: Epoch,
    done: u64,
}

/// A split-holder scenario in progress.
pub(super) struct Play {
    volume: usize,
    group: GroupId,
    /// The targeted blocks, as first block and count.
    focus: (u64, u64),
    /// The nodes of the members.
    members: Vec<u8>,
    /// The sessions of the holders so far.
    holders: Vec<usize>,
    steps: VecDeque<Step>,
    waiting: Option<Waiting>,
    cuts: Vec<(Holder, Process, Process)>,
    frozen: Vec<Process>,
    slow: Vec<u8>,
    held: Vec<u8>,
}

impl Play {
    /// Returns the index of the volume that the scripted sequence uses. The simulator does not restart its guest
    /// meanwhile.
    pub(super) fn volume(&self) -> usize {
        self.volume
    }
}

impl World {
    /// Begins a scripted fault sequence (a play) on a random attached volume, unless one is already in progress.
    pub(super) fn begin_play(&mut self) {
        let held: Vec<usize> = (0..self.sessions.len())
            .filter(|i| self.sessions[*i].phase == SessionPhase::Open && self.sessions[*i].generation.is_some())
            .collect();
        if self.faulting.play.is_some() || held.is_empty() {
            return;
        }
        let session = *self.faulting.rng.pick(&held);
        let volume = self.sessions[session].volume;
        let created = &self.volumes[volume].created;
        let (first, count) = *self.faulting.rng.pick(&self.options.volumes[volume].regions);
        let blocks = self.faulting.rng.within(1, count.min(3));
        let focus = (first + self.faulting.rng.below(count - blocks + 1), blocks);
        let chunk = ChunkIndex((focus.0 / u64::from(BLOCKS_PER_CHUNK)) as u32);
        let group = GroupId {
            volume: created.id,
            index: created.volume.layout.group_of(chunk),
        };
        let Some(mut members) = self.in_sync_nodes(group) else {
            return;
        };
        for i in (1..members.len()).rev() {
            members.swap(i, self.faulting.rng.index(i + 1));
        }
        if members.len() < self.volumes[volume].created.volume.replicas.clamp(2, 3).into() {
            return;
        }
        let rng = &mut self.faulting.rng;
        let steps = steps_of(self.options.draw.scenario, rng);
        self.note_play(format_args!(
            "group {group} blocks {focus:?} members {members:?}: {steps:?}"
        ));
        self.faulting.play = Some(Play {
            volume,
            group,
            focus,
            members,
            holders: vec![session],
            steps: steps.into(),
            waiting: None,
            cuts: Vec::new(),
            frozen: Vec::new(),
            slow: Vec::new(),
            held: Vec::new(),
        });
        let now = self.now();
        self.schedule.at(now, Event::Nemesis(Strike::Play));
    }

    /// Runs the steps of the current play until one has to wait.
    pub(super) fn go_on_playing(&mut self) -> Result<(), Violation> {
        let Some(mut play) = self.faulting.play.take() else {
            return Ok(());
        };
        loop {
            if let Some(waiting) = play.waiting {
                if !self.has_come(&play, &waiting) {
                    if self.now() < waiting.end {
                        break;
                    }
                    if waiting.is_promised && self.busy {
                        let words = format!("group {} still waits for {:?}", play.group, waiting.until);
                        return Err(self.broken("a holder that reaches all members in sync serves", words));
                    }
                }
                play.waiting = None;
            }
            let Some(step) = play.steps.pop_front() else {
                return self.end_play(play);
            };
            self.note_play(format_args!("{step:?}"));
            if !self.act_out(&mut play, step)? {
                return self.end_play(play);
            }
            self.collect_network();
        }
        self.faulting.play = Some(play);
        let at = self.now() + LOOK_INTERVAL;
        self.schedule.at(at, Event::Nemesis(Strike::Play));
        Ok(())
    }

    /// Carries out one step. Returns false if that is impossible, which ends the play.
    fn act_out(&mut self, play: &mut Play, step: Step) -> Result<bool, Violation> {
        match step {
            Step::Aim(holder, load) => self.aim(play, holder, load),
            Step::Cut(holder, members, way) => self.cut(play, holder, members, way),
            Step::Open(holder) => self.open_ways(play, |of| of == holder),
            Step::Take(cut) => return self.next_holder(play, cut),
            Step::Freeze(holder) => {
                let process = self.process_of(play, holder);
                if let Some(slot) = self.slots.get_mut(&process) {
                    slot.frozen += 1;
                    play.frozen.push(process);
                }
            }
            Step::Thaw(holder) => {
                let process = self.process_of(play, holder);
                if let Some(i) = play.frozen.iter().position(|frozen| *frozen == process) {
                    play.frozen.remove(i);
                    self.strike(Strike::Thaw(process))?;
                }
            }
            Step::Kill(holder) => {
                let process = self.process_of(play, holder);
                self.kill(process, false);
                let at = self.now() + Duration::from_millis(200);
                self.schedule.at(at, Event::Nemesis(Strike::Restart(process)));
            }
            Step::Release(holder) => self.close(play.holders[holder])?,
            Step::Slow(members) => {
                for node in nodes(play, members) {
                    self.disks[usize::from(node)].slow(true);
                    play.slow.push(node);
                }
            }
            Step::Hold(members) => {
                for node in nodes(play, members) {
                    self.disks[usize::from(node)].hold_in_flight();
                    play.held.push(node);
                }
            }
            Step::LetGo => self.let_go(play),
            Step::Power(members) => {
                for node in nodes(play, members) {
                    self.strike(Strike::Power(Process::Node(node)))?;
                }
            }
            Step::Strand(kinds, span) => self.net.strand_next(kinds, span),
            Step::Wait(until, span) | Step::Expect(until, span) => {
                play.waiting = Some(Waiting {
                    until,
                    end: self.now() + span,
                    is_promised: matches!(step, Step::Expect(..)),
                    epoch: self.epoch_of(play.group),
                    done: match until {
                        Until::Done(holder, _) => self.done_by(play, holder),
                        _ => 0,
                    },
                });
            }
        }
        Ok(true)
    }

    fn has_come(&self, play: &Play, waiting: &Waiting) -> bool {
        let phase_of = |holder: Holder| {
            let session = &self.sessions[*play.holders.get(holder)?];
            let status = self.client(session.client)?.status(session.handle)?;
            let group = status.groups.get(usize::from(play.group.index.0))?;
            Some(group.phase)
        };
        match waiting.until {
            Until::Time => false,
            Until::Stranded => !self.net.is_stranding(kinds::COPIES),
            Until::Done(holder, count) => self.done_by(play, holder) >= waiting.done + count,
            Until::Epoch => self.epoch_of(play.group) > waiting.epoch,
            Until::Reconciling(holder) => phase_of(holder) == Some(GroupPhase::Reconciling),
            Until::Busy(holder) => {
                let session = play.holders.get(holder).map(|i| &self.sessions[*i]);
                session.is_some_and(|session| !session.guest.in_flight.is_empty())
            }
        }
    }

    fn done_by(&self, play: &Play, holder: Holder) -> u64 {
        play.holders.get(holder).map_or(0, |i| self.sessions[*i].done)
    }

    fn epoch_of(&self, group: GroupId) -> Epoch {
        let groups = self.meta_states().filter_map(|(_, state)| state.groups().get(&group));
        groups.map(|group| group.epoch).max().unwrap_or_default()
    }

    fn process_of(&self, play: &Play, holder: Holder) -> Process {
        Process::Client(self.sessions[play.holders[holder]].client)
    }

    fn aim(&mut self, play: &Play, holder: Holder, load: Load) {
        let session = &mut self.sessions[play.holders[holder]];
        let mix = match load {
            Load::Reads => [1, 0, 0, 0, 0, 0, 0],
            Load::Writes => [0, 1, 0, 0, 0, 0, 0],
            Load::Both => [1, 1, 0, 0, 0, 0, 0],
            Load::Status => [0, 0, 0, 0, 0, 0, 1],
        };
        session.guest.aim = Some(Aim { focus: play.focus, mix });
        let client = session.client;
        let handle = session.handle;
        self.wake_guest(Process::Client(client), handle);
    }

    fn cut(&mut self, play: &mut Play, holder: Holder, members: Members, way: Way) {
        let client = self.process_of(play, holder);
        let now = self.now();
        for node in nodes(play, members) {
            let node = Process::Node(node);
            if way != Way::Back {
                self.net.block(now, client, node, true);
                play.cuts.push((holder, client, node));
            }
            if way != Way::There {
                self.net.block(now, node, client, true);
                play.cuts.push((holder, node, client));
            }
        }
    }

    fn open_ways(&mut self, play: &mut Play, of: impl Fn(Holder) -> bool) {
        let now = self.now();
        let (open, cut) = std::mem::take(&mut play.cuts)
            .into_iter()
            .partition(|(holder, ..)| of(*holder));
        play.cuts = cut;
        let open: Vec<(Holder, Process, Process)> = open;
        for (_, from, to) in open {
            self.net.block(now, from, to, false);
        }
    }

    fn let_go(&mut self, play: &mut Play) {
        for node in std::mem::take(&mut play.held) {
            let tokens = self.disks[usize::from(node)].let_go();
            self.unstick(node, tokens);
        }
    }

    fn next_holder(&mut self, play: &mut Play, cut: Members) -> Result<bool, Violation> {
        let free = self.free_clients(play.volume);
        if free.is_empty() {
            return Ok(false);
        }
        let client = *self.faulting.rng.pick(&free);
        let session = self.sessions.len();
        let holder = play.holders.len();
        // The paths are cut before the new holder connects to any node.
        let now = self.now();
        for node in nodes(play, cut) {
            for (from, to) in [
                (Process::Client(client), Process::Node(node)),
                (Process::Node(node), Process::Client(client)),
            ] {
                self.net.block(now, from, to, true);
                play.cuts.push((holder, from, to));
            }
        }
        self.open(client, play.volume)?;
        play.holders.push(session);
        Ok(true)
    }

    /// Ends the play, and all faults that it has injected.
    fn end_play(&mut self, mut play: Play) -> Result<(), Violation> {
        self.note_play(format_args!("ends"));
        self.open_ways(&mut play, |_| true);
        self.let_go(&mut play);
        for node in std::mem::take(&mut play.slow) {
            self.disks[usize::from(node)].slow(false);
        }
        for session in &play.holders {
            self.sessions[*session].guest.aim = None;
        }
        for process in std::mem::take(&mut play.frozen) {
            self.strike(Strike::Thaw(process))?;
        }
        self.collect_network();
        Ok(())
    }

    fn note_play(&mut self, words: std::fmt::Arguments<'_>) {
        let now = self.now();
        self.trace.note(now, format_args!("play: {words}"));
    }
}

fn nodes(play: &Play, members: Members) -> Vec<u8> {
    let chosen = play.members.iter().enumerate().filter(|(i, _)| members.0 >> i & 1 == 1);
    chosen.map(|(_, node)| *node).collect()
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Draws the steps of a random play.
fn steps(rng: &mut Rng) -> Vec<Step> {
    match rng.below(6) {
        0 => stale_reader(rng),
        1 | 2 => lone_write(rng),
        3 => missed_repair(rng),
        4 => frozen_writer(rng),
        _ => chain(rng),
    }
}

/// Draws the steps of a play in `scenario`.
fn steps_of(scenario: Scenario, rng: &mut Rng) -> Vec<Step> {
    match scenario {
        Scenario::MissedRepair => missed_repair(rng),
        Scenario::HeldWrite => held_write(rng),
        Scenario::LateWitness => late_witness(rng),
        Scenario::LostStandIn => lost_stand_in(rng),
        Scenario::Strays => steps_with_strays(rng),
        _ => steps(rng),
    }
}

/// Returns a play in which a write reaches only one member, and is still in flight on that member's disk while the next
/// holder compares the replicas.
fn held_write(rng: &mut Rng) -> Vec<Step> {
    vec![
        Step::Aim(0, Load::Writes),
        Step::Wait(Until::Done(0, rng.within(2, 6)), ms(300)),
        Step::Wait(Until::Busy(0), ms(100)),
        Step::Wait(Until::Time, ms(rng.within(0, 6))),
        Step::Hold(C),
        Step::Wait(Until::Done(0, 1), ms(100)),
        Step::Cut(0, A_AND_B, Way::There),
        Step::Wait(Until::Time, ms(rng.within(5, 30))),
        Step::Kill(0),
        Step::Take(NOBODY),
        Step::Aim(1, Load::Status),
        Step::Wait(Until::Reconciling(1), ms(2500)),
        Step::Wait(Until::Time, ms(rng.within(5, 200))),
        Step::LetGo,
        Step::Aim(1, Load::Reads),
        Step::Wait(Until::Done(1, 60), ms(2500)),
    ]
}

/// Returns a play in which acknowledged writes are only on members A and B. The next holder reaches A and C, and serves
/// reads before it has compared the replicas. Then the responses of A are blocked, so only C, which lacks the writes,
/// responds in time (rule 70).
fn late_witness(rng: &mut Rng) -> Vec<Step> {
    vec![
        Step::Aim(0, Load::Writes),
        Step::Cut(0, C, Way::Both),
        Step::Wait(Until::Done(0, rng.within(4, 12)), ms(500)),
        Step::Kill(0),
        Step::Take(B),
        Step::Wait(Until::Done(1, 1), ms(4000)),
        Step::Cut(1, A, Way::Back),
        Step::Aim(1, Load::Reads),
        Step::Wait(Until::Time, ms(rng.within(300, 1500))),
        Step::Open(1),
        Step::Wait(Until::Done(1, 10), ms(2500)),
    ]
}

/// Returns a play in which member C is ejected with a write that no other member has. Later B is unreachable, so C is
/// brought back as its substitute, and is cut off while that write is being overwritten. B then returns, and the holder
/// must use it again (rule 47).
fn lost_stand_in(rng: &mut Rng) -> Vec<Step> {
    vec![
        Step::Aim(0, Load::Writes),
        Step::Wait(Until::Done(0, rng.within(2, 5)), ms(300)),
        Step::Cut(0, A_AND_B, Way::Both),
        Step::Wait(Until::Time, ms(rng.within(20, 60))),
        Step::Kill(0),
        Step::Take(C),
        Step::Aim(1, Load::Status),
        Step::Wait(Until::Epoch, ms(15_000)),
        Step::Kill(1),
        // Restore the first holder's paths, because the next holder may run on the same client and must not inherit the
        // cuts.
        Step::Open(0),
        Step::Strand(kinds::COPIES, ms(rng.within(500, 4000))),
        Step::Take(B),
        Step::Aim(2, Load::Reads),
        Step::Wait(Until::Stranded, ms(15_000)),
        Step::Open(2),
        Step::Cut(2, C, Way::Both),
        Step::Expect(Until::Done(2, 1), ms(20_000)),
    ]
}

/// Returns a play in which some requests are delayed until after their connection has closed.
fn steps_with_strays(rng: &mut Rng) -> Vec<Step> {
    if rng.permille(300) {
        return late_repair(rng);
    }
    let mut steps = steps(rng);
    for _ in 0..rng.within(1, 3) {
        let kinds = *rng.pick(&[
            kinds::COPIES,
            kinds::COPIES,
            kinds::WRITES,
            kinds::TABLES,
            kinds::MEMBERSHIP,
        ]);
        steps.insert(rng.index(steps.len()), Step::Strand(kinds, ms(rng.within(20, 4000))));
    }
    steps
}

/// Returns a play in which writes reach only member C. The next holder sends a repair copy of them to A, and then loses
/// C. The copy is delayed, and arrives after the holder has continued with A and B (rule 68).
fn late_repair(rng: &mut Rng) -> Vec<Step> {
    let late = rng.within(500, 4000);
    vec![
        Step::Aim(0, Load::Writes),
        Step::Wait(Until::Done(0, rng.within(1, 5)), ms(300)),
        Step::Cut(0, A_AND_B, Way::Both),
        Step::Wait(Until::Time, ms(rng.within(2, 60))),
        Step::Kill(0),
        Step::Strand(kinds::COPIES, ms(late)),
        Step::Take(B),
        Step::Aim(1, Load::Reads),
        Step::Wait(Until::Stranded, ms(2500)),
        Step::Open(1),
        *rng.pick(&[Step::Cut(1, C, Way::Both), Step::Power(C)]),
        Step::Wait(Until::Time, ms(late)),
        Step::Wait(Until::Done(1, rng.within(5, 40)), ms(1000)),
    ]
}

/// Returns a play in which the older holder keeps reading from the only member that the newer one has not reached, and
/// hears nothing from the others.
fn stale_reader(rng: &mut Rng) -> Vec<Step> {
    vec![
        Step::Aim(0, Load::Reads),
        Step::Wait(Until::Done(0, rng.within(3, 20)), ms(300)),
        Step::Cut(0, A_AND_B, Way::Both),
        Step::Take(C),
        Step::Aim(1, Load::Writes),
        Step::Wait(Until::Done(1, 2), ms(2500)),
        Step::Wait(Until::Time, ms(rng.within(20, 600))),
        Step::Open(0),
        Step::Wait(Until::Time, ms(rng.within(0, 300))),
    ]
}

/// Returns a play in which writes reach only one member, and the next holder reaches only the others. Then that member
/// returns, or a further holder reaches it.
fn lone_write(rng: &mut Rng) -> Vec<Step> {
    let mut steps = vec![
        Step::Aim(0, Load::Writes),
        Step::Wait(Until::Done(0, rng.within(1, 5)), ms(300)),
        Step::Cut(0, A_AND_B, *rng.pick(&[Way::There, Way::Both])),
        Step::Wait(Until::Time, ms(rng.within(2, 60))),
    ];
    steps.extend(end_of(rng, 0));
    steps.push(Step::Take(C));
    steps.push(Step::Aim(1, *rng.pick(&[Load::Reads, Load::Reads, Load::Both])));
    steps.push(Step::Wait(Until::Done(1, rng.within(1, 4)), ms(2500)));
    if rng.permille(500) {
        // Reconnect the ejected member, and wait for two configuration changes: it joins, and after its resync it is
        // admitted.
        steps.push(Step::Open(1));
        steps.push(Step::Wait(Until::Epoch, ms(6000)));
        steps.push(Step::Wait(Until::Epoch, ms(3000)));
        steps.push(Step::Wait(Until::Done(1, rng.within(5, 40)), ms(1000)));
    } else {
        steps.extend(end_of(rng, 1));
        steps.push(Step::Take(A));
        steps.push(Step::Aim(2, Load::Reads));
        steps.push(Step::Wait(Until::Done(2, 3), ms(2500)));
    }
    steps
}

/// Returns a play in which acknowledged writes are only on members A and B. The next holder reaches A and C, and is
/// killed around the time when it has B ejected. The holder after that reaches C but not A, so the writes must have
/// been copied to C before the ejection.
fn missed_repair(rng: &mut Rng) -> Vec<Step> {
    let mut steps = vec![
        Step::Aim(0, Load::Writes),
        Step::Cut(0, C, *rng.pick(&[Way::There, Way::Both])),
        Step::Wait(Until::Done(0, rng.within(2, 8)), ms(500)),
    ];
    steps.extend(end_of(rng, 0));
    if rng.permille(700) {
        steps.push(Step::Slow(C));
    }
    steps.push(Step::Take(B));
    steps.push(Step::Aim(1, *rng.pick(&[Load::Reads, Load::Status, Load::Status])));
    steps.push(match rng.below(4) {
        0 => Step::Wait(Until::Reconciling(1), ms(2500)),
        _ => Step::Wait(Until::Epoch, ms(2500)),
    });
    if rng.permille(200) {
        steps.push(Step::Wait(Until::Time, ms(rng.within(1, 20))));
    }
    steps.push(Step::Kill(1));
    steps.push(Step::Take(if rng.permille(800) { A } else { A_AND_B }));
    steps.push(Step::Aim(2, Load::Reads));
    steps.push(Step::Wait(Until::Done(2, 3), ms(2500)));
    steps
}

/// Returns a play in which the older holder's requests are in flight, in its host or in devices, and complete after the
/// take-over.
fn frozen_writer(rng: &mut Rng) -> Vec<Step> {
    let held = Members(rng.within(0, 7) as u8);
    let mut steps = vec![
        Step::Aim(0, Load::Writes),
        Step::Wait(Until::Done(0, rng.within(1, 6)), ms(300)),
        Step::Wait(Until::Busy(0), ms(100)),
        Step::Wait(Until::Time, ms(rng.within(0, 6))),
        Step::Hold(held),
        match rng.below(3) {
            0 => Step::Freeze(0),
            1 => Step::Kill(0),
            _ => Step::Cut(0, Members(rng.within(1, 7) as u8), Way::Back),
        },
        Step::Take(*rng.pick(&[NOBODY, NOBODY, A, B, C])),
        Step::Aim(1, *rng.pick(&[Load::Reads, Load::Both])),
        Step::Wait(Until::Done(1, rng.within(1, 6)), ms(2500)),
        Step::LetGo,
    ];
    if rng.permille(300) {
        steps.push(Step::Power(held));
    }
    steps.extend([
        Step::Wait(Until::Time, ms(rng.within(0, 100))),
        Step::Thaw(0),
        Step::Wait(Until::Done(1, rng.within(1, 20)), ms(500)),
    ]);
    steps
}

/// Returns a play with a series of holders, each of which reaches only some members and ends in the middle of its work.
fn chain(rng: &mut Rng) -> Vec<Step> {
    let mut steps = vec![Step::Aim(0, *rng.pick(&[Load::Writes, Load::Both]))];
    let turns = rng.within(2, 5) as usize;
    for turn in 0..turns {
        if rng.permille(600) {
            let way = *rng.pick(&[Way::There, Way::Back, Way::Both]);
            steps.push(Step::Wait(Until::Time, ms(rng.within(0, 30))));
            steps.push(Step::Cut(turn, Members(rng.within(1, 7) as u8), way));
        }
        let until = match rng.below(5) {
            0 => Until::Time,
            1 => Until::Done(turn, rng.within(1, 10)),
            2 => Until::Epoch,
            3 => Until::Reconciling(turn),
            _ => Until::Busy(turn),
        };
        let at_most = *rng.pick(&[20, 300, 1500]);
        steps.push(Step::Wait(until, ms(rng.within(at_most / 4, at_most))));
        if rng.permille(200) {
            let member = *rng.pick(&[A, B, C]);
            steps.push(if rng.permille(500) {
                Step::Power(member)
            } else {
                Step::Slow(member)
            });
        }
        steps.extend(end_of(rng, turn));
        steps.push(Step::Take(*rng.pick(&[NOBODY, A, B, C])));
        steps.push(Step::Aim(turn + 1, *rng.pick(&[Load::Reads, Load::Writes, Load::Both])));
    }
    steps.push(Step::Wait(Until::Done(turns, 3), ms(2500)));
    steps
}

/// Draws the step that ends `holder`, or `None` if it keeps running.
fn end_of(rng: &mut Rng, holder: Holder) -> Option<Step> {
    match rng.below(6) {
        0..=2 => Some(Step::Kill(holder)),
        3 => Some(Step::Freeze(holder)),
        4 => Some(Step::Release(holder)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_steps_refer_only_to_existing_holders() {
        let mut rng = Rng::new(1);
        let scripts = [Scenario::HeldWrite, Scenario::LateWitness, Scenario::LostStandIn]
            .map(|scenario| steps_of(scenario, &mut rng));
        for steps in (0..2000).map(|_| steps_with_strays(&mut rng)).chain(scripts) {
            let mut holders = 1;
            for step in steps {
                let holder = match step {
                    Step::Take(_) => {
                        holders += 1;
                        continue;
                    }
                    Step::Aim(holder, _)
                    | Step::Cut(holder, ..)
                    | Step::Open(holder)
                    | Step::Freeze(holder)
                    | Step::Thaw(holder)
                    | Step::Kill(holder)
                    | Step::Release(holder) => holder,
                    Step::Wait(Until::Done(holder, _) | Until::Reconciling(holder) | Until::Busy(holder), _)
                    | Step::Expect(Until::Done(holder, _), _) => holder,
                    Step::Slow(_)
                    | Step::Hold(_)
                    | Step::LetGo
                    | Step::Power(_)
                    | Step::Strand(..)
                    | Step::Wait(..)
                    | Step::Expect(..) => continue,
                };
                assert!(holder < holders, "{step:?} is about nobody");
            }
        }
    }
}
