//! The metadata servers and all transitions of the snapshot model. A step that is not possible in the current state
//! does nothing.

use std::collections::VecDeque;
use std::fmt;

use cairn_testkit::rng::Rng;

use super::device::{BLOCKS, Device};
use super::holder::{Attempt, Holder, Message};
use super::promises::Watch;
use super::rules::Rule;
use super::table::{GENERATION, HOLE, Layer, ORIGIN, Table};

pub(super) const DEVICES: usize = 3;
pub(super) const QUORUM: usize = 2;

macro_rules! verbs {
    ($($(#[$doc:meta])* $verb:ident = $word:literal $objects:literal,)*) => {
        #[derive(Clone, Copy, PartialEq, Eq)]
        enum Verb {
            $($(#[$doc])* $verb,)*
        }

        /// For each verb: its word in scenarios, and the characters that are valid as its argument. These name devices
        /// (`abc`), blocks (`xy`), or snapshots from the oldest on (`0123`).
        const VERBS: &[(Verb, &str, &str)] = &[$((Verb::$verb, $word, $objects),)*];
    };
}

verbs! {
    /// A new holder compares all members.
    Attach = "attach" "",
    /// A new holder attaches without reaching this member, and ejects it.
    Skip = "attach-without" "abc",
    Release = "release" "",
    Write = "write" "xy",
    /// The block that the head shows is damaged on all devices.
    Rot = "rot" "xy",
    /// The device reads one message.
    Step = "step" "abc",
    /// The device reads all its messages.
    Read = "read" "abc",
    /// The device reads a message of a connection that has ended.
    Late = "late" "abc",
    /// The connected members catch up: they process their messages, are compared, get the blocks that they lack, and
    /// are told up to which version they are complete.
    Calm = "calm" "",
    Cut = "cut" "abc",
    Connect = "connect" "abc",
    Eject = "eject" "abc",
    Admit = "admit" "abc",
    /// A device that is no member drops its copy.
    Drop = "drop" "abc",
    List = "list" "abc",
    Copy = "copy" "abc",
    Fetch = "fetch" "abc",
    /// The device writes what it has fetched.
    Store = "store" "abc",
    Remove = "remove" "abc",
    /// All connected devices remove the index pages that no view reads, and write a checkpoint.
    Tidy = "tidy" "",
    Power = "power" "abc",
    /// The holder dies, and the device loses the copies from the origin since its last checkpoint, although it had
    /// reported them as durable.
    Forget = "forget" "abc",
    /// The holder dies, and the device loses its removals of pages, unless meta has stored a later commit.
    LoseCleanup = "lose-cleanup" "abc",
    /// Meta stores the commit of each device.
    Report = "report" "",
    Tell = "tell" "",
    Close = "close" "",
    Ready = "ready" "",
    Commit = "commit" "",
    GiveUp = "give-up" "",
    Refresh = "refresh" "",
    /// The holder takes a snapshot from start to finish: `close`, `ready`, `commit` and `refresh`, with the members
    /// catching up in between.
    Snapshot = "snapshot" "",
    /// Meta takes a snapshot without a holder.
    Freeze = "meta-snapshot" "",
    Delete = "delete" "0123",
    RollBack = "roll-back" "0123",
    ProposeSpans = "propose-spans" "",
    CloseSpans = "close-spans" "",
    Flatten = "flatten" "",
    /// The holder asks the members for holes in the oldest view.
    Holes = "holes" "",
    EndOrigin = "end-origin" "",
}

/// One step of the snapshot model: an action and its argument.
#[derive(Clone, Copy)]
pub(super) struct Act(Verb, usize);

impl Act {
    /// Reads acts with commas between them. Panics at an unknown word: stories are part of the code.
    pub(super) fn parse(story: &str) -> Vec<Act> {
        let act = |words: &str| {
            let (word, object) = words.split_once(' ').unwrap_or((words, ""));
            let (verb, _, objects) = VERBS.iter().find(|(_, known, _)| *known == word)?;
            Some(Act(*verb, objects.find(object)?))
        };
        let acts = story.split_terminator(", ");
        acts.map(|words| act(words).unwrap_or_else(|| panic!("`{words}` is no act")))
            .collect()
    }

    pub(super) fn draw(rng: &mut Rng) -> Act {
        let (verb, _, objects) = rng.pick(VERBS);
        Act(*verb, rng.index(objects.len().max(1)))
    }
}

impl fmt::Display for Act {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, word, objects) = VERBS[self.0 as usize];
        f.write_str(word)?;
        objects
            .chars()
            .nth(self.1)
            .map_or(Ok(()), |object| write!(f, " {object}"))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Role {
    #[default]
    InSync,
    Joining,
    Out,
}

#[derive(Default)]
pub(super) struct World {
    pub(super) without: Option<Rule>,
    pub(super) table: Table,
    pub(super) generation: u32,
    pub(super) last_number: Layer,
    pub(super) roles: [Role; DEVICES],
    is_settled: bool,
    pub(super) is_told: bool,
    pub(super) has_origin: bool,
    /// The snapshot attempts that are in flight to the metadata servers.
    pub(super) proposals: VecDeque<Attempt>,
    /// The revision of the view table for which a holder has proposed to close spans (V15), while that proposal is in
    /// flight.
    pub(super) spans_proposed: Option<u32>,
    pub(super) devices: [Device; DEVICES],
    /// For each device, the unread messages of connections that have ended.
    pub(super) late: [VecDeque<Message>; DEVICES],
    /// Whether `holder` still runs.
    is_held: bool,
    pub(super) holder: Holder,
    pub(super) watch: Watch,
}

impl World {
    /// Creates a world with a new clone, attached by its first holder.
    pub(super) fn new(without: Option<Rule>) -> World {
        let mut world = World {
            without,
            has_origin: true,
            ..World::default()
        };
        world.attach(None);
        world
    }

    pub(super) fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Takes the steps `acts`. Then all devices return, and the volume must become `told`: every member has the current
    /// view table, is complete, and has removed its unused pages. Returns the first violation as an error.
    pub(super) fn play(&mut self, acts: &[Act]) -> Result<(), String> {
        self.act_all(acts)?;
        if !self.is_held {
            self.attach(None);
        }
        self.act_all(&Act::parse(
            "give-up, close-spans, refresh, connect a, connect b, connect c, calm, admit a, admit b, admit c, calm, \
             tidy, release",
        ))?;
        match self.is_told && self.roles == [Role::InSync; DEVICES] {
            true => Ok(()),
            false => Err("the volume does not come to rest".to_string()),
        }
    }

    fn act_all(&mut self, acts: &[Act]) -> Result<(), String> {
        acts.iter().try_for_each(|Act(verb, object)| {
            self.act(*verb, *object);
            self.check()
        })
    }

    fn act(&mut self, verb: Verb, object: usize) -> Option<()> {
        let snapshot = self.watch.snapshots.keys().nth(object).copied();
        match verb {
            Verb::Attach => self.attach(None),
            Verb::Skip => self.attach(Some(object)),
            Verb::Late => {
                let message = self.late[object].pop_front()?;
                self.apply(object, &message);
            }
            Verb::Drop if self.roles[object] == Role::Out => {
                self.late[object].clear();
                self.devices[object].drop_replica();
                if self.has(Rule::MarkGoes) {
                    self.devices[object].whole = HOLE;
                }
            }
            Verb::Remove => self.devices[object].remove(),
            Verb::Power => {
                self.cut(object);
                self.late[object].clear();
                self.devices[object].lose_power();
            }
            Verb::Forget => {
                self.end_holder();
                self.devices[object].forget();
            }
            Verb::LoseCleanup => {
                self.end_holder();
                self.is_told &= self.devices[object].unreported.is_empty();
                self.devices[object].lose_cleanup();
            }
            Verb::Report => self.devices.iter_mut().for_each(|device| device.unreported.clear()),
            Verb::Commit => self.commit()?,
            Verb::Freeze => self.open_head(self.table.head()),
            Verb::RollBack => self.open_head(snapshot?),
            Verb::Delete => {
                self.watch.snapshots.remove(&snapshot?);
                self.revise().delete(snapshot?);
                if !self.has(Rule::Ownerless) {
                    self.table.close_spans(true);
                }
            }
            Verb::CloseSpans => {
                let only_root = self.has(Rule::OnlyRoot);
                if self.spans_proposed.take()? == self.table.revision || !self.has(Rule::Revision) {
                    self.revise().close_spans(only_root);
                }
            }
            _ if self.is_held => self.act_of_holder(verb, object)?,
            _ => {}
        }
        Some(())
    }

    fn act_of_holder(&mut self, verb: Verb, object: usize) -> Option<()> {
        match verb {
            Verb::Release => self.release(),
            Verb::Write => self.write(object),
            Verb::Rot => self.rot(object)?,
            Verb::Step | Verb::Store => {
                let member = &mut self.holder.members[object];
                let queue = if verb == Verb::Step {
                    &mut member.sent
                } else {
                    &mut member.fetched
                };
                let message = queue.pop_front()?;
                self.deliver(object, message);
            }
            Verb::Read => while self.act_of_holder(Verb::Step, object).is_some() {},
            Verb::Calm => self.calm(),
            Verb::Cut => self.cut(object),
            Verb::Connect => self.connect(object),
            Verb::Eject => self.eject(object),
            Verb::Admit if self.roles[object] == Role::Joining && self.holder.members[object].is_complete() => {
                self.set_role(object, Role::InSync);
            }
            Verb::List => self.list(object),
            Verb::Copy | Verb::Fetch => self.copy(object, verb == Verb::Fetch)?,
            Verb::Tidy => {
                for device in (0..DEVICES).filter(|device| self.holder.members[*device].is_connected) {
                    self.devices[device].remove();
                    self.devices[device].checkpoint();
                }
            }
            Verb::Tell => self.tell(),
            Verb::Close => self.close(),
            Verb::Ready => self.ready(),
            Verb::GiveUp => self.give_up(),
            Verb::Refresh => self.refresh(),
            Verb::Snapshot => {
                for verb in [
                    Verb::Close,
                    Verb::Calm,
                    Verb::Ready,
                    Verb::Commit,
                    Verb::Refresh,
                    Verb::Calm,
                ] {
                    self.act(verb, 0);
                }
            }
            Verb::ProposeSpans => self.propose_spans(),
            Verb::Flatten if self.has_origin => self.flatten(),
            Verb::Holes => self.list_holes(),
            Verb::EndOrigin => self.end_origin(),
            _ => {}
        }
        Some(())
    }

    pub(super) fn members(&self) -> Vec<usize> {
        (0..DEVICES).filter(|device| self.roles[*device] != Role::Out).collect()
    }

    pub(super) fn in_sync(&self) -> Vec<usize> {
        (0..DEVICES)
            .filter(|device| self.roles[*device] == Role::InSync)
            .collect()
    }

    pub(super) fn set_role(&mut self, device: usize, role: Role) {
        self.roles[device] = role;
        self.holder.members.iter_mut().for_each(|member| member.is_flat = false);
        // Once the clone no longer has an origin, the model does not let a member lose the copies that it has received.
        // Rule 27 protects those, and is outside this model.
        if !self.has_origin {
            self.devices[device].fresh.clear();
        }
    }

    fn revise(&mut self) -> &mut Table {
        self.is_told = false;
        self.table.revision += 1;
        &mut self.table
    }

    fn end_holder(&mut self) {
        (0..DEVICES).for_each(|device| self.cut(device));
        self.is_held = false;
    }

    fn attach(&mut self, unheard: Option<usize>) {
        self.end_holder();
        let mut heard = self.in_sync();
        if heard.len() > QUORUM {
            heard.retain(|device| Some(*device) != unheard);
        }
        self.generation += 1;
        (self.is_held, self.is_settled, self.is_told, self.spans_proposed) = (true, false, false, None);
        (self.holder, self.roles) = (Holder::default(), [Role::Out; DEVICES]);
        (self.holder.stamp, self.holder.known) = ((self.generation, 0), self.table.clone());
        self.change_table();
        for &device in &heard {
            (self.roles[device], self.holder.members[device].is_connected) = (Role::InSync, true);
            self.devices[device].seal = self.generation;
            self.devices[device].set_table(self.holder.stamp, self.table.clone(), HOLE);
        }
        for (view, block) in self
            .table
            .views
            .keys()
            .flat_map(|view| (0..BLOCKS).map(|block| (*view, block)))
        {
            let base = heard.iter().map(|device| self.devices[*device].born(view)[block]).max();
            // Skip copies from the origin: their version is below every watermark, so a real comparison does not list
            // them.
            if let Some(base) = base.filter(|base| *base > ORIGIN) {
                heard
                    .iter()
                    .for_each(|device| self.devices[*device].put(view, block, base, false));
            }
        }
    }

    fn release(&mut self) {
        let holder = &self.holder;
        let in_sync = self.in_sync();
        self.is_settled = holder.writes.is_empty() && in_sync.iter().all(|at| holder.members[*at].is_complete());
        let is_current = holder.table == self.table || !self.has(Rule::Told);
        let is_told = |device: &usize| self.has_nothing_left(*device) && self.is_whole(*device, &holder.table);
        self.is_told = self.is_settled && is_current && in_sync.iter().all(is_told);
        self.end_holder();
    }

    fn eject(&mut self, device: usize) {
        let stays = |other: &usize| *other != device && self.holder.members[*other].is_complete();
        if self.in_sync().into_iter().filter(stays).count() >= QUORUM {
            self.cut(device);
            self.set_role(device, Role::Out);
        }
    }

    fn calm(&mut self) {
        for _ in 0..=2 * BLOCKS * self.holder.table.views.len() {
            for device in 0..DEVICES {
                for verb in [Verb::List, Verb::Copy, Verb::Read, Verb::Store] {
                    self.act_of_holder(verb, device);
                }
            }
        }
        self.tell();
        for device in 0..DEVICES {
            self.act_of_holder(Verb::Read, device);
        }
    }

    fn commit(&mut self) -> Option<()> {
        let attempt = self.proposals.pop_front()?;
        let head = self.table.head();
        let is_holder = attempt.generation == self.generation || !self.has(Rule::Generation);
        if is_holder && attempt.number == self.last_number {
            self.revise().open(attempt.cut, head, attempt.number);
            self.watch.snapshots.insert(head, attempt.allowed);
        }
        Some(())
    }

    /// Closes the head after all writes of the last generation, and opens a new head as a child of `parent`. This is
    /// how meta takes a snapshot of a volume without a holder, or rolls it back.
    fn open_head(&mut self, parent: Layer) {
        if self.is_settled || !self.has(Rule::Settled) {
            self.last_number += 1;
            let cut = (self.generation + 1) * GENERATION - 1;
            let number = self.last_number;
            self.watch.snapshots.insert(self.table.head(), self.watch.head.clone());
            self.watch.head = self.watch.snapshots[&parent].clone();
            self.revise().open(cut, parent, number);
        }
    }

    fn has_nothing_left(&self, device: usize) -> bool {
        let is_durable = self.devices[device].removed.is_empty() || !self.has(Rule::Durable);
        self.has_viewed(device) && self.devices[device].pages_left().is_empty() && is_durable
    }

    fn propose_spans(&mut self) {
        let asked = if self.has(Rule::Joiners) {
            self.members()
        } else {
            self.in_sync()
        };
        // The removals that a power cut brings back are the subject of another rule.
        let is_stored = |device: &Device| device.unreported.keys().all(|layer| device.removed.contains_key(layer));
        let is_safe =
            |at: &usize| self.has_nothing_left(*at) && (is_stored(&self.devices[*at]) || !self.has(Rule::Stored));
        if asked.iter().all(is_safe) {
            (self.spans_proposed, self.holder.closes_spans) = (Some(self.holder.known.revision), true);
        }
    }

    fn list_holes(&mut self) {
        for at in self.members() {
            let member = &self.holder.members[at];
            let device = &self.devices[at];
            self.holder.members[at].is_flat = self.has_viewed(at)
                && (member.is_complete() || self.roles[at] == Role::InSync || !self.has(Rule::OriginComplete))
                && (device.fresh.is_empty() || !self.has(Rule::OriginCheckpoint))
                && !device.born(device.table.root()).contains(&HOLE);
        }
    }

    fn end_origin(&mut self) {
        let asked = if self.has(Rule::OriginJoiners) {
            self.members()
        } else {
            self.in_sync()
        };
        let needed = if self.has(Rule::OriginAll) { asked.len() } else { QUORUM };
        self.has_origin &= asked.iter().filter(|at| self.holder.members[**at].is_flat).count() < needed;
    }

    fn rot(&mut self, block: usize) -> Option<()> {
        let table = &self.holder.table;
        let [version] = self.watch.head[block][..] else {
            return None;
        };
        let view = table.path(table.head()).find(|view| version > table.floor(*view))?;
        self.watch.rotten.push(version);
        self.holder.lost.insert((view, block), true);
        Some(())
    }
}
