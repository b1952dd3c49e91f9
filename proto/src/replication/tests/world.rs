//! Holders, devices and the network between them, driven by a seed.

mod faults;
pub(super) mod snapshots;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::checker::History;
use super::fetching::Fetching;
use super::meta::Meta;
use super::model::{Answer, Device, Held, content, write_of};
use super::random::Random;
use super::{GROUPS, VOLUME};
use crate::block::{BlockState, Content};
use crate::capability::{self, ClusterKey, Rights};
use crate::card::DeviceCard;
use crate::ids::*;
use crate::keys::Fingerprint;
use crate::layout::Layout;
use crate::limits::BLOCK_BYTES;
use crate::message::{CopySource, Damaged, DeviceStart, Holder as Attachment, Message};
use crate::replication::*;
use crate::time::Time;
use crate::units::BlockRange;

#[derive(Default)]
pub(super) struct Link {
    up: bool,
    pub(super) to_device: VecDeque<(RequestId, Message)>,
    pub(super) to_holder: VecDeque<(RequestId, Message, bool)>,
    /// Sealings that wait for a grant to run out.
    deferred: Vec<(Time, RequestId, Message)>,
}

pub(super) struct Holder {
    pub(super) coordinator: Coordinator,
    pub(super) links: Vec<Link>,
    in_flight: BTreeMap<OpToken, InFlight>,
    active: bool,
    released: bool,
    generation: Generation,
    /// What it asks of meta.
    ask: Option<MetaQuery>,
}

struct InFlight {
    range: BlockRange,
    invoked: u64,
    value: Option<u64>,
}

/// What may go wrong in a run.
#[derive(Clone, Copy, Default)]
pub(super) struct Faults {
    pub(super) disconnects: bool,
    pub(super) crashes: bool,
    pub(super) takeovers: bool,
    /// Holders change often.
    pub(super) rushed: bool,
    pub(super) damage: bool,
    pub(super) forget: bool,
    /// A crash tears the write that a device is storing. With `damage`, it also corrupts the last write of device 0.
    pub(super) torn: bool,
    pub(super) full: bool,
    /// Answers of meta are lost, and meta is away.
    pub(super) meta: bool,
    /// Devices read from each other what they lack; some can't.
    pub(super) fetch: bool,
    /// Snapshots are taken, given up and deleted.
    pub(super) snapshots: bool,
}

pub(super) struct World {
    /// That each group should have.
    pub(super) copies: u8,
    pub(super) random: Random,
    pub(super) now: Time,
    step: u64,
    pub(super) devices: Vec<Device>,
    pub(super) holders: Vec<Holder>,
    /// Requests of connections that are over, which may still arrive.
    strays: Vec<(usize, Message)>,
    pub(super) history: History,
    limits: ReplicationLimits,
    pub(super) faults: Faults,
    next_value: u64,
    next_op: u64,
    pub(super) meta: Meta,
    leader: snapshots::Leader,
    /// Requests to meta without an asker, which may still arrive.
    ghosts: Vec<(Generation, MetaQuery)>,
    /// The newest version of each block that was acknowledged.
    pub(super) acked: BTreeMap<(ChunkIndex, Layer, u32), Version>,
    pub(super) results: BTreeMap<&'static str, u64>,
    pub(super) notices: Vec<Notice>,
    remembered: Option<BTreeMap<(ChunkIndex, Layer, u32), Held>>,
    remembered_commit: u64,
    /// Whether a story has damaged all replicas of a block.
    pub(super) may_be_lost: bool,
    /// Whether meta ends each wait that needs no operator as soon as it is reported, as if `rebuild-after` had passed.
    pub(super) ends_waits: bool,
    /// Messages that reached a device, by name.
    pub(super) arrived: BTreeMap<&'static str, u64>,
    /// Number of copies and fetches that were sent as urgent.
    pub(super) urgent_copies: u64,
    /// Number of reads that were sent as urgent.
    pub(super) urgent_reads: u64,
    /// A device that takes nothing in, and whose connections stand.
    pub(super) frozen: Option<usize>,
    /// What devices are to read from each other.
    pub(super) fetches: Vec<Fetching>,
    /// Pairs of devices of which the second can't read from the first.
    pub(super) cut: BTreeSet<(usize, usize)>,
    /// The last answer to what of a range holds data.
    pub(super) last_status: Vec<(u32, bool)>,
    /// How often another attachment was wanted.
    pub(super) renewals: u64,
}

impl World {
    pub(super) fn new(seed: u64, faults: Faults, limits: ReplicationLimits) -> World {
        let devices: Vec<Device> = (1..=3).map(Device::new).collect();
        World {
            copies: 3,
            random: Random::new(seed),
            now: Time::from_nanos(1),
            step: 1,
            meta: Meta::new(GROUPS, devices.iter().map(|device| device.id).collect()),
            ghosts: Vec::new(),
            leader: Default::default(),
            acked: BTreeMap::new(),
            devices,
            holders: Vec::new(),
            strays: Vec::new(),
            history: History::default(),
            limits,
            faults,
            next_value: 1,
            next_op: 1,
            results: BTreeMap::new(),
            notices: Vec::new(),
            remembered: None,
            remembered_commit: 0,
            may_be_lost: false,
            ends_waits: false,
            arrived: BTreeMap::new(),
            urgent_copies: 0,
            urgent_reads: 0,
            frozen: None,
            fetches: Vec::new(),
            cut: BTreeSet::new(),
            last_status: Vec::new(),
            renewals: 0,
        }
    }

    /// A new attachment, beside those that are there.
    pub(super) fn attach(&mut self) -> usize {
        let generation = self.meta.grant();
        self.meta.copies = self.copies;
        let key = ClusterKey([1; 32]);
        let capability = capability::Grant::of_any_size(VOLUME, generation, Rights::Write, Fingerprint([0; 32]))
            .sign(&key.root(), ClusterId([2; 16]));
        let settings = VolumeSettings {
            id: VOLUME,
            layout: Layout::fixed(GROUPS),
            replicas: self.copies,
            quorums: self.meta.quorums,
        };
        let configs = self.meta.configs.clone();
        let grant = Grant { generation, capability };
        self.holders.push(Holder {
            coordinator: Coordinator::new(settings, grant, configs, self.limits)
                .unwrap()
                .with_lineage(self.meta.lineage.clone()),
            links: self.devices.iter().map(|_| Link::default()).collect(),
            in_flight: BTreeMap::new(),
            active: true,
            released: false,
            generation,
            ask: None,
        });
        self.holders.len() - 1
    }

    /// Replaces a holder with one of the next generation, which inherits what a client carries across a renewal.
    pub(super) fn renew(&mut self, former: usize) -> usize {
        let seen = self.holders[former].coordinator.seen_commits();
        self.abandon(former);
        let h = self.attach();
        self.holders[h].coordinator.inherit_commits(seen);
        h
    }

    pub(super) fn status(&self, h: usize) -> Vec<GroupStatus> {
        self.holders[h].coordinator.status()
    }

    /// Whether a copy that may take a block back is on its way to a device.
    pub(super) fn is_resyncing(&self, h: usize, d: usize) -> bool {
        let mut sent = self.holders[h].links[d].to_device.iter();
        sent.any(|(_, message)| matches!(message, Message::Copy(copy) if copy.source == CopySource::Resync))
    }

    /// Returns the wait that the first group of a holder reports.
    pub(super) fn wait(&self, h: usize) -> Option<GroupWait> {
        self.status(h).remove(0).wait
    }

    /// Lets the first group of a holder report a wait, and returns that.
    pub(super) fn run_until_wait(&mut self, h: usize) -> GroupWait {
        self.run_until("a wait is reported", |world| world.wait(h).is_some());
        self.wait(h).unwrap()
    }

    /// Ends the wait of a holder's first group, as the metadata servers do after a timeout or for an operator.
    pub(super) fn end_wait(&mut self, h: usize) {
        let (group, number) = (GroupIndex(0), self.run_until_wait(h).number);
        self.tell(h, Event::WaitEnded { group, number });
    }

    /// Whether the holder is about to ask meta to admit the device `d` to the first group.
    pub(super) fn proposes_admission(&self, h: usize, d: usize) -> bool {
        let admits = |it: &ConfigChange| it.group == GroupIndex(0) && it.in_sync.contains(&self.devices[d].id);
        matches!(&self.holders[h].ask, Some(MetaQuery::Change(changes)) if changes.iter().any(admits))
    }

    pub(super) fn is_fenced(&self, h: usize) -> bool {
        self.holders[h].coordinator.is_fenced()
    }

    pub(super) fn is_idle(&self, h: usize) -> bool {
        self.holders[h].in_flight.is_empty()
    }

    pub(super) fn tell(&mut self, h: usize, event: Event) {
        let now = self.now;
        self.holders[h].coordinator.handle(now, event);
        self.drain(h);
    }

    fn drain(&mut self, h: usize) {
        while let Some(action) = self.holders[h].coordinator.poll_action() {
            match action {
                Action::Send {
                    to,
                    request,
                    is_urgent,
                    message,
                    ..
                } => {
                    self.urgent_copies +=
                        u64::from(is_urgent && matches!(message, Message::Copy(_) | Message::Fetch(_)));
                    self.urgent_reads += u64::from(is_urgent && matches!(message, Message::Read(_)));
                    for device in to {
                        let d = self.devices.iter().position(|other| other.id == device).unwrap();
                        let link = &mut self.holders[h].links[d];
                        assert!(link.up, "sent to a device that is not connected");
                        link.to_device.push_back((request, message.clone()));
                    }
                }
                Action::Done { op, result } => self.done(h, op, result),
                Action::Notice(notice) => self.notices.push(notice),
                Action::Released => self.holders[h].released = true,
                Action::Meta(ask) => assert!(self.holders[h].ask.replace(ask).is_none(), "one question at a time"),
                Action::Renew => self.renewals += 1,
                Action::TaskResponse(answer) => self.leader.answers.push(answer),
                Action::ReadOrigin { read, range } => self.read_origin(h, read, range),
                Action::Devices | Action::Copying => {}
            }
        }
    }

    fn done(&mut self, h: usize, op: OpToken, result: Result<Outcome, OpError>) {
        let op = self.holders[h].in_flight.remove(&op).expect("an operation ends once");
        let blocks = (0..op.range.count()).map(|i| op.range.volume_block(i));
        // No guest hears of these: a write or a read follows.
        if result.is_ok() && !matches!(result, Ok(Outcome::Blank(false) | Outcome::Skipped)) {
            let group = Layout::fixed(GROUPS).group_of(op.range.chunk());
            self.history.completed(group.0, h, self.step);
        }
        if let (Ok(Outcome::Written), Some(value)) = (&result, op.value) {
            self.acknowledged(h, op.range, value);
        }
        let name = match (&result, op.value) {
            (Ok(Outcome::Written), Some(value)) => {
                blocks.for_each(|block| self.history.write_done(block, value, self.step));
                "written"
            }
            (Ok(Outcome::Read(read)), None) => {
                let mut data = read.bytes.iter();
                for (block, state) in blocks.zip(&read.blocks) {
                    let value = match state.content {
                        Content::Absent => 0,
                        Content::Data(_) => {
                            let bytes = data.next().expect("bytes for each block of data");
                            assert_eq!(bytes.len(), BLOCK_BYTES);
                            let value = u64::from_le_bytes(bytes[..8].try_into().unwrap());
                            assert_eq!(*bytes, content(value, 1), "a block is whole");
                            value
                        }
                        other => panic!("read {other:?}"),
                    };
                    self.history.read(block, value, op.invoked, self.step);
                }
                "read"
            }
            (Ok(Outcome::Written), None) => "discarded",
            (Ok(Outcome::Blank(true)), None) => {
                blocks.for_each(|block| self.history.read(block, 0, op.invoked, self.step));
                "blank"
            }
            (Ok(Outcome::Blank(false)), None) => "not blank",
            (Ok(Outcome::Skipped), None) => "skipped",
            (Ok(Outcome::Status(runs)), None) => {
                assert_eq!(runs.iter().map(|(count, _)| count).sum::<u32>(), op.range.count());
                self.last_status.clone_from(runs);
                "status"
            }
            (Ok(Outcome::Listed(runs)), None) => {
                let has_data = |(count, change): &(u32, BlockChange)| (*count, *change == BlockChange::Data);
                self.last_status = runs.iter().map(has_data).collect();
                "list"
            }
            (Err(OpError::Fenced), _) => "fenced",
            (Err(OpError::NoSpace), Some(value)) => {
                self.history.write_undone(value);
                "no space"
            }
            (Err(OpError::SeqExhausted), Some(value)) => {
                self.history.write_undone(value);
                "used up"
            }
            (Err(OpError::Damaged), None) if self.may_be_lost => "damaged",
            (result, value) => panic!("{value:?} ended as {result:?}"),
        };
        *self.results.entry(name).or_default() += 1;
        self.step += 1;
    }

    /// What is acknowledged is durable on a quorum of those in sync, and stays so with each change of who that is.
    fn acknowledged(&mut self, h: usize, range: BlockRange, value: u64) {
        if h + 1 < self.holders.len() || self.faults.forget || self.faults.damage {
            return;
        }
        for block in range.start()..range.end() {
            let key = (range.chunk(), Layer(0), block);
            let held = self.devices.iter().filter_map(|device| device.in_head(key.0, key.2));
            let of_write = held.filter(|held| held.bytes.len() == BLOCK_BYTES && held.bytes == content(value, 1));
            let version = of_write.map(|held| held.state.version).max();
            self.acked.insert(key, version.expect("it is somewhere"));
        }
        self.check_durable();
    }

    fn check_durable(&mut self) {
        // A rollback takes acknowledged writes back.
        let table = &self.meta.lineage.views.table;
        let is_shown = |version: Version| table.view_of_version(version).is_some();
        self.acked.retain(|_, version| is_shown(*version));
        for (key, version) in &self.acked {
            let group = Layout::fixed(GROUPS).group_of(key.0);
            let in_sync = &self.meta.configs[usize::from(group.0)].in_sync;
            let has = |device: &&Device| {
                device
                    .in_head(key.0, key.2)
                    .is_some_and(|held| held.state.version >= *version)
            };
            let members = self.devices.iter().filter(|device| in_sync.contains(&device.id));
            let has = members.filter(has).count();
            assert!(
                has >= 2.min(in_sync.len()),
                "{key:?} was acknowledged as {version}, and {has} members in sync have it"
            );
        }
    }

    pub(super) fn submit(&mut self, h: usize, range: BlockRange, write: bool) -> bool {
        let overlaps = |op: &InFlight| op.range.overlaps(&range) && (write || op.value.is_some());
        if self.holders[h].released || self.holders[h].in_flight.values().any(overlaps) {
            return false;
        }
        let op = OpToken(self.next_op);
        self.next_op += 1;
        self.step += 1;
        let value = write.then(|| {
            self.next_value += 1;
            self.next_value
        });
        let operation = match value {
            Some(value) => {
                for i in 0..range.count() {
                    self.history.invoke_write(range.volume_block(i), value, h, self.step);
                }
                write_of(VOLUME, range, value)
            }
            None if self.random.one_in(8) => Operation::Status { range },
            None => Operation::Read { range },
        };
        let invoked = self.step;
        self.holders[h].in_flight.insert(op, InFlight { range, invoked, value });
        self.step += 1;
        self.tell(h, Event::Submit { op, operation });
        true
    }

    /// A discard that the history knows nothing of.
    pub(super) fn discard(&mut self, h: usize, range: BlockRange) {
        self.submit_unseen(h, range, Operation::Discard { range });
    }

    /// Reads a range. Unlike `submit`, this never queries the status of the blocks instead.
    pub(super) fn read(&mut self, h: usize, range: BlockRange) {
        self.submit_unseen(h, range, Operation::Read { range });
    }

    /// Asks what of a range holds data.
    pub(super) fn ask_status(&mut self, h: usize, range: BlockRange) {
        self.submit_unseen(h, range, Operation::Status { range });
    }

    pub(super) fn submit_unseen(&mut self, h: usize, range: BlockRange, operation: Operation) {
        let op = OpToken(self.next_op);
        self.next_op += 1;
        self.step += 2;
        let invoked = self.step - 1;
        let value = None;
        self.holders[h].in_flight.insert(op, InFlight { range, invoked, value });
        self.tell(h, Event::Submit { op, operation });
    }

    pub(super) fn connect(&mut self, h: usize, d: usize) {
        let link = &mut self.holders[h].links[d];
        if link.up {
            return;
        }
        if !self.devices[d].alive {
            let device = self.devices[d].id;
            return self.tell(h, Event::Unreachable { device });
        }
        link.up = true;
        let device = &self.devices[d];
        let device = device.id;
        let event = Event::Connected {
            device,
            commit: CommitSeq(self.devices[d].commit),
            start: DeviceStart {
                recovered: CommitSeq(self.devices[d].recovered),
                ..DeviceStart::default()
            },
        };
        self.tell(h, event);
        let card = || DeviceCard::sign(&ClusterKey([1; 32]).root(), ClusterId([2; 16]), device, &[], "device:1");
        let event = Event::Located {
            device,
            card: self.faults.fetch.then(|| card().into()),
            can_fetch: self.faults.fetch,
        };
        self.tell(h, event);
    }

    pub(super) fn disconnect(&mut self, h: usize, d: usize) {
        let link = std::mem::take(&mut self.holders[h].links[d]);
        if !link.up {
            return;
        }
        for (_, message) in link.to_device {
            if self.random.one_in(2) {
                self.strays.push((d, message));
            }
        }
        let mine = |fetching: &Fetching| (fetching.h, fetching.d) == (h, d);
        let (over, rest) = std::mem::take(&mut self.fetches).into_iter().partition(mine);
        self.fetches = rest;
        // The device may hear of the end only when it is written.
        let late = over.into_iter().filter_map(|fetching: Fetching| fetching.copy);
        self.strays.extend(late.map(|copy| (d, Message::Copy(copy))));
        let device = self.devices[d].id;
        self.tell(h, Event::Disconnected { device });
    }

    /// Takes the answers of a device that are on their way to a holder, to let them arrive later.
    pub(super) fn hold_answers(&mut self, h: usize, d: usize) -> VecDeque<(RequestId, Message, bool)> {
        std::mem::take(&mut self.holders[h].links[d].to_holder)
    }

    /// Lets answers arrive that were held, whatever has come before them.
    pub(super) fn give_answers(&mut self, h: usize, d: usize, answers: VecDeque<(RequestId, Message, bool)>) {
        let later = std::mem::replace(&mut self.holders[h].links[d].to_holder, answers);
        while self.deliver(h, d, false) {}
        self.holders[h].links[d].to_holder = later;
    }

    /// Lets one message arrive at a device.
    pub(super) fn deliver_to(&mut self, h: usize, d: usize) -> bool {
        self.deliver(h, d, true)
    }

    /// Lets one message of a device arrive at a holder.
    pub(super) fn deliver_back(&mut self, h: usize, d: usize) -> bool {
        self.deliver(h, d, false)
    }

    pub(super) fn crash(&mut self, d: usize) {
        if self.faults.torn && self.devices[d].alive {
            self.tear_last_batch(d);
        }
        self.devices[d].alive = false;
        for h in 0..self.holders.len() {
            self.disconnect(h, d);
        }
    }

    pub(super) fn restart(&mut self, d: usize) {
        let now = self.now;
        if self.devices[d].alive {
            return;
        }
        if self.faults.forget && d == 0 {
            if let Some(blocks) = self.remembered.take() {
                self.devices[d].blocks = blocks;
                self.devices[d].commit = self.remembered_commit;
                self.devices[d].restart(now);
                return self.devices[d].mark_lost_commits();
            } else {
                self.remembered = Some(self.devices[d].blocks.clone());
                self.remembered_commit = self.devices[d].commit;
            }
        }
        self.devices[d].restart(now);
    }

    /// Meta wants a member's copy to move, and holders are told to look.
    pub(super) fn move_copy(&mut self, from: usize, to: usize) {
        let from = self.devices[from].id;
        let to = self.devices[to].id;
        for config in &mut self.meta.configs {
            config.stale = vec![to];
            config.moving = Some(Move { from, to });
            config.epoch.0 += 1;
        }
        for h in 0..self.holders.len() {
            self.tell(h, Event::ConfigsChanged);
        }
    }

    /// An empty device takes the place of one that was ejected, and holders are told to look.
    pub(super) fn replace(&mut self, d: usize) {
        self.crash(d);
        self.strays.retain(|(to, _)| *to != d);
        let former = self.devices[d].id;
        let mut spare = Device::new(former.uuid.0[0]);
        spare.id.incarnation = Incarnation(former.incarnation.0 + 1);
        for config in &mut self.meta.configs {
            let place = config.stale.iter().position(|device| *device == former);
            config.stale[place.expect("only who was ejected is replaced")] = spare.id;
            config.epoch.0 += 1;
        }
        self.devices[d] = spare;
        for h in 0..self.holders.len() {
            self.tell(h, Event::ConfigsChanged);
        }
    }

    /// A holder dies, without a word to anybody.
    pub(super) fn abandon(&mut self, h: usize) {
        self.holders[h].active = false;
        (0..self.devices.len()).for_each(|d| self.disconnect(h, d));
    }

    /// Returns the settings that a holder has in effect.
    pub(super) fn settings(&self, h: usize) -> VolumeSettings {
        self.holders[h].coordinator.settings()
    }

    /// Gives the volume another replica policy, and notifies a holder of it.
    pub(super) fn send_policy(&mut self, h: usize, policy: crate::replication::ReplicaPolicy) {
        self.meta.lineage.policy = Some(policy);
        self.tell(h, Event::Lineage(ClusterIncarnation(0), self.meta.lineage.clone()));
    }

    /// Gives a holder the volume's descriptor of this revision.
    pub(super) fn send_descriptor(&mut self, h: usize, revision: crate::ids::Revision) {
        let root = ClusterKey([1; 32]).root();
        let order = (ClusterIncarnation(0), revision);
        let descriptor = crate::descriptor::Descriptor::sign(&root, ClusterId([2; 16]), VOLUME, order, b"");
        self.tell(h, Event::Descriptor(Box::new(descriptor)));
    }

    /// Sets the pace of a holder's copies.
    pub(super) fn pace(&mut self, h: usize, pace: Pace) {
        self.tell(h, Event::Pace(pace));
    }

    /// Devices to which something is on its way.
    pub(super) fn addressed(&self, h: usize) -> Vec<usize> {
        let links = self.holders[h].links.iter().enumerate();
        let busy = links.filter(|(_, link)| !link.to_device.is_empty());
        busy.map(|(d, _)| d).collect()
    }

    /// Lets the first message of one direction of one link arrive.
    fn deliver(&mut self, h: usize, d: usize, to_device: bool) -> bool {
        let now = self.now;
        if to_device && self.frozen == Some(d) {
            return false;
        }
        let link = &mut self.holders[h].links[d];
        if !to_device {
            let Some((request, message, grant)) = link.to_holder.pop_front() else {
                return false;
            };
            let device = self.devices[d].id;
            if let Message::Damaged(told) = message {
                let group = told.group;
                let runs = told.runs;
                self.tell(h, Event::Damaged { device, group, runs });
                return true;
            }
            self.tell(
                h,
                Event::Response {
                    device,
                    request,
                    grant,
                    message,
                },
            );
            return true;
        }
        let Some((request, message)) = link.to_device.pop_front() else {
            return false;
        };
        *self.arrived.entry(message.name()).or_default() += 1;
        if let Message::Fetch(fetch) = message {
            self.fetches.push(Fetching {
                h,
                d,
                request,
                fetch,
                since: now,
                copy: None,
            });
            return true;
        }
        match self.devices[d].handle(now, &message) {
            Answer::Now(answer, grant) => link.to_holder.push_back((request, answer, grant)),
            Answer::At(at, answer) => link.deferred.push((at, request, answer)),
        }
        true
    }

    /// Lets meta see what a holder asks. With faults it may be done or not, and the answer may be lost.
    pub(super) fn deliver_meta(&mut self, h: usize) -> bool {
        let Some(ask) = self.holders[h].ask.take() else {
            return false;
        };
        self.check_durable();
        let generation = self.holders[h].generation;
        let told = match if self.faults.meta { self.random.below(8) } else { 7 } {
            _ if self.meta.down => MetaQueryResult::Unreachable,
            0 => MetaQueryResult::Unreachable,
            1 => {
                self.meta.answer(generation, &ask);
                MetaQueryResult::Unreachable
            }
            2 => {
                self.ghosts.push((generation, ask));
                MetaQueryResult::Unreachable
            }
            _ => self.meta.answer(generation, &ask),
        };
        self.check_durable();
        if matches!(told, MetaQueryResult::Configs { .. }) && generation == self.meta.generation {
            let heard = (0..self.devices.len()).filter(|d| self.meta.unheard != Some(*d));
            let commits = heard.map(|d| (self.devices[d].id, CommitSeq(self.devices[d].commit)));
            self.tell(h, Event::StoredCommits(commits.collect()));
            self.tell(h, Event::Lineage(ClusterIncarnation(0), self.meta.lineage.clone()));
        }
        self.tell(h, Event::Meta(told));
        true
    }

    pub(super) fn deliver_any(&mut self) -> bool {
        if self.random.one_in(8) && (0..self.holders.len()).any(|h| self.deliver_meta(h)) {
            return true;
        }
        if !self.fetches.is_empty() && self.random.one_in(4) && self.fetch_any() {
            return true;
        }
        let links = self.holders.len() * self.devices.len() * 2;
        if links == 0 {
            return false;
        }
        let start = self.random.below(links as u64) as usize;
        (0..links).any(|i| {
            let i = (start + i) % links;
            let h = i / 2 / self.devices.len();
            let d = i / 2 % self.devices.len();
            self.deliver(h, d, i.is_multiple_of(2))
        }) || self.fetch_any()
            || (0..self.holders.len()).any(|h| self.deliver_meta(h))
    }

    fn release_deferred(&mut self) {
        let now = self.now;
        for holder in &mut self.holders {
            for link in &mut holder.links {
                let (due, later): (Vec<_>, Vec<_>) = link.deferred.drain(..).partition(|(at, ..)| *at <= now);
                link.deferred = later;
                link.to_holder
                    .extend(due.into_iter().map(|(_, request, answer)| (request, answer, true)));
            }
        }
    }

    pub(super) fn pass(&mut self, span: Duration) {
        self.now += span;
        self.release_deferred();
        for h in 0..self.holders.len() {
            if self.holders[h]
                .coordinator
                .poll_timeout()
                .is_some_and(|at| at <= self.now)
            {
                self.holders[h].coordinator.handle_timeout(self.now, &|_| None);
                self.drain(h);
            }
            if self.ends_waits && self.wait(h).is_some_and(|wait| !wait.cause.needs_operator()) {
                self.end_wait(h);
            }
        }
    }

    fn describe(&self, h: usize) -> String {
        let mut words = String::new();
        for group in self.status(h) {
            words += &format!(
                "\n{} {:?} w{} r{} q{}",
                group.group, group.phase, group.writes, group.reads, group.queued
            );
            for member in group.members {
                let joined = member.joined;
                let complete = member.complete;
                words += &format!(
                    "\n  {:?} joined {joined} complete {complete} lacks {} awaits {}",
                    member.role, member.lacking_blocks, member.outstanding
                );
            }
        }
        words
    }

    pub(super) fn is_complete(&self, h: usize) -> bool {
        self.status(h)
            .iter()
            .all(|group| group.members.iter().all(is_complete) && !group.changing)
    }

    /// Reads everything, and compares the devices byte for byte.
    pub(super) fn check_convergence(&mut self) {
        let last = self.holders.len() - 1;
        for chunk in 0..3 {
            for block in 0..8 {
                let range = BlockRange::new(ChunkIndex(chunk), block, 1).unwrap();
                assert!(self.submit(last, range, false));
                while !self.is_idle(last) {
                    if !self.deliver_any() {
                        self.pass(Duration::from_millis(50));
                    }
                }
            }
        }
        let all: BTreeSet<_> = self
            .devices
            .iter()
            .flat_map(|device| device.blocks.keys().copied())
            .collect();
        for key in all {
            let held: Vec<_> = self.devices.iter().map(|device| device.blocks.get(&key)).collect();
            let good = |held: &&Held| held.state.content != Content::Damaged;
            assert!(held.iter().flatten().all(good), "{key:?} is still damaged");
            let mut states = held
                .iter()
                .flatten()
                .filter(|held| good(held))
                .map(|held| (held.state, &held.bytes));
            let first = states.next();
            assert!(states.all(|state| Some(state) == first), "{key:?} differs");
            let missing: Vec<usize> = (0..held.len()).filter(|d| held[*d].is_none()).collect();
            assert!(missing.is_empty(), "{key:?} is missing on {missing:?}");
        }
    }

    pub(super) fn release(&mut self, h: usize) -> bool {
        self.holders[h].active = false;
        self.tell(h, Event::Release);
        for _ in 0..100 {
            while self.deliver_any() {}
            self.pass(Duration::from_millis(10));
        }
        self.holders[h].released
    }

    pub(super) fn run_until(&mut self, what: &str, done: impl FnMut(&World) -> bool) {
        self.run_slowly_until(what, Duration::ZERO, done);
    }

    /// The same where each message takes its time.
    pub(super) fn run_slowly_until(&mut self, what: &str, takes: Duration, mut done: impl FnMut(&World) -> bool) {
        for _ in 0..10_000 {
            if done(self) {
                return;
            }
            if !self.deliver_any() {
                self.pass(Duration::from_millis(20));
            } else if !takes.is_zero() {
                self.pass(takes);
            }
        }
        panic!("never happened: {what}; {:#?}", self.status(self.holders.len() - 1));
    }
}

fn is_complete(member: &MemberStatus) -> bool {
    member.complete && member.role == MemberRole::InSync
}
