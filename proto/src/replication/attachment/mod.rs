//! One attachment of a volume: what concerns the volume as a whole. Each group decides the rest for itself.
//!
//! The way of an event:
//! 1. [`Coordinator::handle`] takes it. Connections go to [`members`], answers to [`requests`], meta's answers to
//!    [`meta`].
//! 2. These call the groups concerned. An operation goes straight to its group: `Group::submit`.
//! 3. The group decides. A write, for example, is acknowledged in `group/write.rs`, `acknowledge`.
//! 4. `follow_up` continues copies in groups that have changed, and asks meta for all groups together.
//! 5. The driver takes what is to be done from [`Coordinator::poll_action`].

mod attempt;
pub(crate) mod context;
pub(crate) mod describe;
mod growth;
pub(crate) mod members;
mod meta;
pub(crate) mod pace;
mod pauses;
mod release;
pub(crate) mod requests;
mod views;

use self::attempt::Attempts;
use self::context::Context;
use self::growth::Growth;
use self::meta::Questions;
use super::api::{Action, Event, GroupStatus, Notice, OpError, OpToken, Operation, Renewal};
use super::config::{Grant, GroupConfig, VolumeSettings};
use super::group::Group;
use super::limits::{CHECKED_GROUPS_MAX, ReplicationLimits};
use crate::descriptor::Descriptor;
use crate::ids::{DeviceId, Generation, GroupIndex};
use crate::limits::GROUPS_PER_VOLUME_MAX;
use crate::table::{Key, Table};
use crate::time::Time;

/// One attachment of one volume: the state machine of its holder.
///
/// Each grant makes a new one (rule 1), with configurations that were read at the grant or later (rule 2).
pub struct Coordinator {
    cx: Context,
    groups: Table<GroupIndex, Group>,
    descriptor: Option<Box<Descriptor>>,
    /// What meta was asked.
    questions: Questions,
    attempts: Attempts,
    growth: Growth,
    /// The group whose invariants were checked last in turn.
    checked: GroupIndex,
}

/// What a timer is for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Timer {
    /// An unanswered read of a group is sent to another member too.
    Hedge(GroupIndex),
    /// A device is asked again for what it refused.
    Member(members::MemberId),
    /// Members of a group are asked again for what they refused.
    Group(GroupIndex),
    /// A group has waited long enough for members that are missing at attach, or that hold up the comparison.
    Timeout(GroupIndex),
    /// A group begins to serve early, or an early read has waited long enough for a member.
    Early(GroupIndex),
    /// The health of all members is checked.
    Health,
    /// Meta is asked again.
    Meta,
    /// Copies that had to wait may begin.
    Pace,
    /// Devices get their marks, and are asked whether pages are left.
    Views,
    /// An attempt to take a snapshot has waited long enough.
    Attempt,
}

impl Key for GroupIndex {
    fn at(place: usize) -> GroupIndex {
        GroupIndex(u8::try_from(place).expect("a volume has few groups"))
    }

    fn place(self) -> usize {
        self.0.into()
    }
}

impl Coordinator {
    /// A coordinator for this grant. `groups` are the configurations in order of the group index, one for each group of
    /// the volume. Errors: why a configuration can't be served.
    pub fn new(
        settings: VolumeSettings,
        grant: Grant,
        groups: Vec<GroupConfig>,
        limits: ReplicationLimits,
    ) -> Result<Coordinator, &'static str> {
        let stripes = usize::from(settings.layout.stripes());
        if !(stripes..=GROUPS_PER_VOLUME_MAX.into()).contains(&groups.len()) {
            return Err("there is not one configuration for each group");
        }
        if let Some(problem) = groups.iter().find_map(GroupConfig::problem) {
            return Err(problem);
        }
        if settings.quorums.write_quorum == 0 || grant.capability.generation != grant.generation {
            return Err("the grant or the write quorum is not valid");
        }
        let mut coordinator = Coordinator {
            cx: Context::new(settings, grant, limits),
            groups: Table::default(),
            descriptor: None,
            questions: Questions::default(),
            attempts: Attempts::default(),
            growth: Growth {
                open: stripes,
                ..Growth::default()
            },
            checked: GroupIndex(0),
        };
        for (config, index) in groups.into_iter().zip(0..) {
            let group = Group::new(&mut coordinator.cx, GroupIndex(index), config);
            coordinator.groups.push(group);
        }
        coordinator.cx.members.have_changed = false;
        Ok(coordinator)
    }

    /// The attachment's number.
    pub fn generation(&self) -> Generation {
        self.cx.grant.generation
    }

    /// The devices it needs connections to.
    pub fn devices(&self) -> impl Iterator<Item = DeviceId> {
        self.cx.members.values().map(|member| member.device)
    }

    /// Whether some group's configuration names the device. If none does, the device was replaced.
    pub fn names(&self, device: DeviceId) -> bool {
        self.groups.values().any(|group| group.names(device))
    }

    /// Whether a newer attachment has taken the volume over.
    pub fn is_fenced(&self) -> bool {
        self.cx.fenced.is_some()
    }

    /// Whether, and why, another attachment should follow this one.
    pub fn renewal(&self) -> Option<Renewal> {
        let renewals = self.groups.values().filter_map(|group| group.renewal(&self.cx));
        renewals.max()
    }

    /// Each group as metrics and logs see it.
    pub fn status(&self) -> Vec<GroupStatus> {
        self.groups.values().map(|group| group.status(&self.cx)).collect()
    }

    /// Takes an event.
    pub fn handle(&mut self, now: Time, event: Event) {
        self.advance(now);
        let mut about = None;
        match event {
            Event::Connected {
                device,
                commit,
                recovered,
            } => self.connected(device, commit, recovered),
            Event::Disconnected { device } => self.disconnected(device),
            Event::Answer {
                device,
                request,
                grant,
                message,
            } => about = self.answered(device, request, grant, message),
            Event::Unreachable { device } => self.unreachable(device),
            Event::Damaged { device, group, runs } => {
                let member = self.cx.members.find(device).filter(|_| self.cx.fenced.is_none());
                if let Some(member) = member.filter(|_| group.place() < self.groups.len()) {
                    self.groups[group].told_damaged(&mut self.cx, member, &runs);
                }
            }
            Event::Located {
                device,
                card,
                can_fetch,
            } => self.located(device, card, can_fetch),
            Event::Capability(capability) => self.show_capability(capability),
            Event::Descriptor(descriptor) => self.take_descriptor(descriptor),
            Event::Groups(configs) => self.take_groups(configs),
            Event::Lineage(incarnation, lineage) => self.take_lineage(incarnation, lineage),
            Event::Task(task, size) => self.take_task(task, size),
            Event::Origin { read, blocks } => self.groups[read.group].origin_read(&mut self.cx, read, blocks),
            Event::Look => self.cx.meta.is_wanted = true,
            Event::Pace(pace) => self.set_pace(pace),
            Event::Meta(told) => self.meta_told(told),
            Event::Submit { op, operation } => {
                assert!(!self.cx.release.has_begun(), "submitted after the release");
                about = self.submit(op, operation);
            }
            Event::Release => self.start_release(),
        }
        self.follow_up(about);
    }

    /// Does what is due by now.
    pub fn handle_timeout(&mut self, now: Time) {
        self.advance(now);
        while let Some(timer) = self.cx.timers.pop_due(now) {
            match timer {
                Timer::Hedge(g) => self.groups[g].hedge_reads(&mut self.cx),
                Timer::Member(m) => self.retry_member(m),
                Timer::Group(g) => self.groups[g].retry(&mut self.cx),
                Timer::Timeout(g) => self.groups[g].timeout_over(&mut self.cx),
                Timer::Early(g) => self.groups[g].look_at_early(&mut self.cx),
                Timer::Health => self.look_at_members(),
                Timer::Meta => {}
                Timer::Views => self.look_at_views(),
                Timer::Attempt => self.attempt_timeout(),
                Timer::Pace => self.pace_changed(),
            }
        }
        self.follow_up(None);
    }

    /// The next thing to do.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.cx.actions.pop_front()
    }

    /// When [`handle_timeout`](Self::handle_timeout) is to be called next.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.cx.timers.next_at()
    }

    fn advance(&mut self, now: Time) {
        assert!(now >= self.cx.now, "time went back from {:?} to {now:?}", self.cx.now);
        if let Some(due) = self.cx.timers.next_at().filter(|_| !self.cx.limits.impatient()) {
            self.cx.pauses.note(due.max(self.cx.now), now);
        }
        self.cx.now = now;
        self.cx.began.get_or_insert(now);
    }

    /// Does what follows from an event. `about` is its group, if it concerned a single one.
    fn follow_up(&mut self, about: Option<GroupIndex>) {
        self.open_groups();
        while let Some(g) = self.cx.touched.pop_first() {
            self.groups[g].catch_up(&mut self.cx);
        }
        self.check_ready();
        self.ask_meta();
        if std::mem::take(&mut self.cx.members.have_changed) {
            self.cx.actions.push_back(Action::Devices);
        }
        self.check_release();
        self.check_invariants(about);
    }

    /// Gives an operation to its group, and returns that group if it is open.
    fn submit(&mut self, op: OpToken, operation: Operation) -> Option<GroupIndex> {
        let g = self.cx.settings.layout.group_of(operation.range().chunk());
        let is_open = g.place() < self.growth.open;
        if self.cx.fenced.is_some() && !self.cx.limits.ignore_fenced() {
            self.cx.done(op, Err(OpError::Fenced));
        } else if is_open {
            self.groups[g].submit(&mut self.cx, op, operation);
        } else {
            self.await_group(op, operation);
        }
        is_open.then_some(g)
    }

    /// Somebody waits until all groups are served.
    fn hurry(&mut self) {
        self.groups.values_mut().for_each(Group::hurry);
    }

    /// Checks the health of all members.
    fn look_at_members(&mut self) {
        self.note_silence();
        for g in self.groups.keys() {
            self.groups[g].look_at_members(&mut self.cx);
        }
        self.watch();
    }

    /// Checks the members again after a while, if there is something to watch.
    fn watch(&mut self) {
        if self.groups.values().any(|group| group.is_watching(&self.cx)) {
            self.cx.arm_health();
        }
    }

    /// Finds members that have left a list or a copy for another member unanswered for long.
    fn note_silence(&mut self) {
        let late = self.cx.requests.late(self.cx.now, self.cx.limits.source_timeout);
        for g in self.groups.keys() {
            self.groups[g].forgive_silence(&mut self.cx);
        }
        for (_, sent) in late {
            if let requests::Purpose::Group(g, ask) = sent.purpose {
                self.groups[g].note_silence(&mut self.cx, ask, sent.to, sent.at);
            }
        }
    }

    /// A newer attachment exists: this one is over, as a whole and for good (rule 5).
    fn become_fenced(&mut self, seen: Generation) {
        if self.cx.fenced.is_some() || self.cx.limits.ignore_fenced() {
            return;
        }
        self.let_go();
        self.cx.fenced = Some(seen);
        self.cx.notice(Notice::Fenced { seen });
        self.cx.requests.clear();
        self.cx.timers.clear();
        for g in self.groups.keys() {
            self.groups[g].end(&mut self.cx, OpError::Fenced);
        }
        self.submit_waiting();
        self.cx.members.stop();
    }

    /// Checks what must hold between two events. After an event of a single group, that group and another one in turn
    /// are checked, so the cost does not grow with the number of groups. After any other event all are checked.
    fn check_invariants(&mut self, about: Option<GroupIndex>) {
        if let Some(seen) = self.cx.fenced {
            self.check_fenced(seen);
        }
        match about.filter(|_| !cfg!(debug_assertions) || self.groups.len() > CHECKED_GROUPS_MAX) {
            None => self.groups.values().for_each(|group| group.check(&self.cx)),
            Some(g) => {
                self.groups[g].check(&self.cx);
                self.checked = GroupIndex::at((self.checked.place() + 1) % self.groups.len());
                if self.checked != g {
                    self.groups[self.checked].check(&self.cx);
                }
            }
        }
    }

    fn check_fenced(&self, seen: Generation) {
        assert!(
            seen >= self.cx.holder.generation || seen == Generation::NONE,
            "fenced by {seen}"
        );
        assert!(
            self.cx.requests.is_empty() && self.cx.timers.is_empty(),
            "a fenced attachment waits for nothing"
        );
        assert!(
            self.cx.members.values().all(|member| member.grant_until == Time::ZERO),
            "a fenced attachment has no read grants"
        );
    }
}
