//! Probes: reads of a volume that another client holds, and keeps. They use the holder's generation, so it does not
//! notice them. DESIGN.md, "Probes", says why they return current data.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use cairn_proto::block::{BlockState, Content};
use cairn_proto::capability::Capability;
use cairn_proto::checksum::block_checksum;
use cairn_proto::ids::{DeviceId, GroupIndex, VolumeId};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::message::{Blocks, FailureKind, Holder, Message, Read, ReadAnswer, Seal};
use cairn_proto::replication::{Listed, OpError, OpToken, Operation, Outcome, ReadOutcome, VolumeSettings};
use cairn_proto::time::Time;

use super::api::{DeviceEntry, HeldVolume};
use super::limits::{PROBE_INTERVAL, PROBE_REQUESTS_MAX, PROBE_SILENCE};

/// The number of requests to seal. Reads have higher ones.
const SEAL: u64 = 0;

/// What a probe wants done.
#[derive(Debug)]
pub(super) enum ProbeAction {
    /// Ask meta who holds the volume. One question at a time.
    Ask,
    /// Connect to a device at one of these addresses, with the holder's capability.
    Connect(DeviceEntry),
    /// Close the connection to a device.
    Disconnect(DeviceId),
    /// Send a request; its answer comes with the same number.
    Send(DeviceId, u64, Message),
    /// An operation has ended.
    Done(OpToken, Result<Outcome, OpError>),
    /// No other client holds the volume: attach it, if that is still so. Counts as a question to meta. If the
    /// attachment is granted, the probe is over.
    Attach,
}

/// The state machine of the probes of one volume.
pub(super) struct Probe {
    settings: VolumeSettings,
    /// What meta said last.
    held: Option<HeldVolume>,
    /// How many questions meta was asked.
    questions: u64,
    /// Whether the last one has no answer yet.
    is_asking: bool,
    /// By number. No number is used twice.
    reads: BTreeMap<u64, Reading>,
    last_read: u64,
    peers: BTreeMap<DeviceId, Peer>,
    /// When to try again what has failed.
    retry_at: Time,
    actions: VecDeque<ProbeAction>,
}

/// An operation that has not ended.
struct Reading {
    op: OpToken,
    operation: Operation,
    asked: BTreeMap<DeviceId, Asked>,
    /// The newest version of each block so far. `None` as content if the device that has it can't read it.
    blocks: Vec<Block>,
    /// The devices that could read all blocks, and the newest versions among them.
    sound: (BTreeSet<DeviceId>, Vec<Block>),
    /// How many questions meta had been asked when the last needed answer came. The answer to a later question confirms
    /// that the data is current.
    complete: Option<u64>,
}

type Block = (BlockState, Option<Bytes>);

fn keep_newest(known: &mut Vec<Block>, answer: &[Block]) {
    if known.is_empty() {
        known.extend_from_slice(answer);
    }
    for (known, new) in known.iter_mut().zip(answer) {
        if (new.0.version, new.1.is_some()) > (known.0.version, known.1.is_some()) {
            known.clone_from(new);
        }
    }
}

/// What became of a read at one device.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asked {
    Waiting,
    /// The device could not answer it. It is asked again later.
    Refused,
    /// It has no replica of the group. So is every member where the holder has died before it made any; otherwise it
    /// counts as a refusal.
    Empty,
    Answered,
}

/// A connection to a device.
struct Peer {
    /// Whether it was greeted.
    is_up: bool,
    /// Whether it was asked to seal the holder's generation, and has not answered.
    is_sealing: bool,
    unanswered: u32,
    /// When it has last answered, or was first asked after a silence.
    heard: Time,
}

impl Reading {
    fn new(op: OpToken, operation: Operation) -> Reading {
        Reading {
            op,
            operation,
            asked: BTreeMap::new(),
            blocks: Vec::new(),
            sound: Default::default(),
            complete: None,
        }
    }

    /// Takes the answer of a device, and keeps the newest version of each block.
    fn merge(&mut self, volume: VolumeId, device: DeviceId, answer: &ReadAnswer) {
        let range = self.operation.range();
        self.asked.insert(device, Asked::Answered);
        let mut data = answer.bytes.iter().flat_map(blocks_of);
        let mut blocks = Vec::with_capacity(answer.blocks.len());
        for (state, i) in answer.blocks.iter().zip(0..range.count()) {
            let content = match state.content {
                Content::Data(checksum) => {
                    let is_good = |content: &Bytes| block_checksum(volume, range.volume_block(i), content) == checksum;
                    let content = data.next().filter(is_good);
                    if content.is_none() {
                        // The device has verified it, so it was spoilt on the way. That is no damage (rule 39).
                        self.asked.insert(device, Asked::Refused);
                        return;
                    }
                    content
                }
                Content::Absent | Content::Zero => Some(Bytes::new()),
                Content::Damaged => None,
            };
            blocks.push((*state, content));
        }
        keep_newest(&mut self.blocks, &blocks);
        if blocks.iter().all(|(_, content)| content.is_some()) {
            self.sound.0.insert(device);
            keep_newest(&mut self.sound.1, &blocks);
        }
    }

    /// Whether none of the `members` has a copy. Then nothing was ever written.
    fn is_unwritten(&self, members: usize) -> bool {
        let without = self.asked.values().filter(|asked| **asked == Asked::Empty);
        members > 0 && without.count() == members
    }

    /// Whether enough of the `members` have answered, and the newest content of each block is known, or no member has
    /// it.
    fn is_complete(&self, settings: &VolumeSettings, members: usize) -> bool {
        let answers = self.asked.values().filter(|asked| **asked == Asked::Answered).count();
        answers >= settings.quorums.seal(members)
            && (answers == members || self.blocks.iter().all(|(_, content)| content.is_some()))
    }

    fn outcome(self) -> Result<Outcome, OpError> {
        if let Operation::Status { range } = self.operation {
            // No device is asked for holes. A program that copies the volume finds zeroes there.
            return Ok(Outcome::Status(vec![(range.count(), true)]));
        }
        if let Operation::List { range, .. } = self.operation {
            return Ok(Outcome::Listed(vec![(range.count(), Listed::Data)]));
        }
        let mut read = ReadOutcome {
            blocks: Vec::with_capacity(self.blocks.len()),
            bytes: Vec::with_capacity(self.blocks.len()),
        };
        for (state, content) in self.blocks {
            read.blocks.push(state);
            let content = content.ok_or(OpError::Damaged)?;
            read.bytes.extend(Some(content).filter(|content| !content.is_empty()));
        }
        Ok(Outcome::Read(read))
    }
}

impl Probe {
    pub(super) fn new(settings: VolumeSettings) -> Probe {
        Probe {
            settings,
            held: None,
            questions: 0,
            is_asking: false,
            reads: BTreeMap::new(),
            last_read: 0,
            peers: BTreeMap::new(),
            retry_at: Time::ZERO,
            actions: VecDeque::new(),
        }
    }

    pub(super) fn poll_action(&mut self) -> Option<ProbeAction> {
        self.actions.pop_front()
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        (!self.reads.is_empty()).then_some(self.retry_at)
    }

    /// The holder's capability, once meta has named a holder.
    pub(super) fn capability(&self) -> Option<Capability> {
        self.held.as_ref().map(|held| held.capability)
    }

    /// Gives up all operations that have not ended, so that an attachment can do them.
    pub(super) fn take_operations(&mut self) -> impl Iterator<Item = (OpToken, Operation)> + use<> {
        std::mem::take(&mut self.reads)
            .into_values()
            .map(|read| (read.op, read.operation))
    }

    /// Takes a read or a block status.
    pub(super) fn submit(&mut self, now: Time, op: OpToken, operation: Operation) {
        let is_status = matches!(operation, Operation::Status { .. } | Operation::List { .. });
        assert!(
            is_status || matches!(operation, Operation::Read { .. }),
            "{operation:?} is no probe"
        );
        if self.reads.is_empty() {
            self.retry_at = now + PROBE_INTERVAL;
        }
        let mut read = Reading::new(op, operation);
        read.complete = is_status.then_some(self.questions);
        self.insert(read);
        self.send_reads(now);
    }

    fn insert(&mut self, read: Reading) {
        self.last_read += 1;
        self.reads.insert(self.last_read, read);
    }

    /// Meta has answered. `None` if no other client holds the volume.
    pub(super) fn told(&mut self, now: Time, held: Option<HeldVolume>) {
        self.is_asking = false;
        let Some(held) = held else {
            self.is_asking = true;
            return self.actions.push_back(ProbeAction::Attach);
        };
        if held.groups.len() < usize::from(self.settings.layout.stripes()) {
            return;
        }
        if self.held.as_ref().is_none_or(|before| !is_same(before, &held)) {
            self.begin_anew();
        }
        self.held = Some(held);
        let confirmed = |read: &Reading| read.complete.is_some_and(|at| at < self.questions);
        let done: Vec<u64> = self
            .reads
            .iter()
            .filter(|(_, read)| confirmed(read))
            .map(|(id, _)| *id)
            .collect();
        for id in done {
            let read = self.reads.remove(&id).expect("it was just there");
            self.actions.push_back(ProbeAction::Done(read.op, read.outcome()));
        }
        self.send_reads(now);
    }

    /// Meta could not be asked. The next retry asks again.
    pub(super) fn not_told(&mut self) {
        self.is_asking = false;
    }

    /// Starts all reads again: the holder or the members have changed, so what was read may be old.
    fn begin_anew(&mut self) {
        for device in std::mem::take(&mut self.peers).into_keys() {
            self.actions.push_back(ProbeAction::Disconnect(device));
        }
        for (_, read) in std::mem::take(&mut self.reads) {
            let is_read = matches!(read.operation, Operation::Read { .. });
            self.insert(match is_read {
                true => Reading::new(read.op, read.operation),
                false => read,
            });
        }
    }

    /// A device has been greeted.
    pub(super) fn connected(&mut self, now: Time, device: DeviceId) {
        if let Some(peer) = self.peers.get_mut(&device) {
            (peer.is_up, peer.heard) = (true, now);
        }
        self.send_reads(now);
    }

    /// A connection is over, or could not be made.
    pub(super) fn disconnected(&mut self, device: DeviceId) {
        if self.reads.is_empty() {
            // No read needed the connection. The next read opens it again at once.
            self.peers.remove(&device);
            return;
        }
        if let Some(peer) = self.peers.get_mut(&device) {
            // It is opened again at the next retry, not at once.
            (peer.is_up, peer.heard) = (false, Time::ZERO);
        }
        self.forget_asked(device);
    }

    fn forget_asked(&mut self, device: DeviceId) {
        for read in self.reads.values_mut() {
            read.asked
                .retain(|of, asked| *of != device || *asked == Asked::Answered);
        }
    }

    /// A device has answered the request of this number.
    pub(super) fn answered(&mut self, now: Time, device: DeviceId, id: u64, message: Message) {
        let Some(peer) = self.peers.get_mut(&device) else {
            return;
        };
        (peer.unanswered, peer.heard) = (peer.unanswered.saturating_sub(1), now);
        let failure = match &message {
            Message::Failed(failed) => Some(failed.kind),
            _ => None,
        };
        if id == SEAL {
            peer.is_sealing = false;
        } else if let Some(read) = self.reads.get_mut(&id).filter(|read| read.complete.is_none()) {
            match message {
                Message::ReadAnswer(answer) if answer.blocks.len() == read.operation.range().count() as usize => {
                    read.merge(self.settings.id, device, &answer);
                }
                _ if failure == Some(FailureKind::NoReplica) => drop(read.asked.insert(device, Asked::Empty)),
                _ => drop(read.asked.insert(device, Asked::Refused)),
            }
        }
        match (failure, &self.held) {
            // Meta knows the newer holder.
            (Some(FailureKind::Fenced), _) => self.ask(),
            // The device was restarted, and the holder has not sealed it again, and may never do so.
            (Some(FailureKind::NotSealed), Some(held)) if !peer.is_sealing => {
                (peer.is_sealing, peer.unanswered) = (true, peer.unanswered + 1);
                let mut groups = (0..).map(GroupIndex).zip(held.groups.iter().cloned());
                let seal = Seal {
                    named_in: groups.find(|(_, config)| config.names(device)).map(Box::new),
                    ..Seal::new(held.capability)
                };
                let seal = ProbeAction::Send(device, SEAL, Message::Seal(seal));
                self.actions.push_back(seal);
            }
            _ => {}
        }
        self.send_reads(now);
    }

    /// Tries again what has failed.
    pub(super) fn handle_timeout(&mut self, now: Time) {
        if now < self.retry_at || self.reads.is_empty() {
            return;
        }
        self.retry_at = now + PROBE_INTERVAL;
        let is_stuck = |peer: &Peer| (!peer.is_up || peer.unanswered > 0) && peer.heard + PROBE_SILENCE <= now;
        let stuck: Vec<DeviceId> = {
            let stuck = self.peers.iter().filter(|(_, peer)| is_stuck(peer));
            stuck.map(|(device, _)| *device).collect()
        };
        for device in stuck {
            self.peers.remove(&device);
            self.forget_asked(device);
            self.actions.push_back(ProbeAction::Disconnect(device));
        }
        for read in self.reads.values_mut() {
            read.asked
                .retain(|_, asked| !matches!(asked, Asked::Refused | Asked::Empty));
        }
        // The holder, the members or their addresses may have changed.
        self.ask();
        self.send_reads(now);
    }

    fn ask(&mut self) {
        if !self.is_asking {
            (self.is_asking, self.questions) = (true, self.questions + 1);
            self.actions.push_back(ProbeAction::Ask);
        }
    }

    /// Sends the reads that are still missing.
    fn send_reads(&mut self, now: Time) {
        let Some(held) = self.held.take() else {
            return self.ask();
        };
        let mut is_complete = false;
        for (id, read) in &mut self.reads {
            let range = read.operation.range();
            let group = self.settings.layout.group_of(range.chunk());
            // The next retry asks meta for a group that a growth has added.
            let members = held
                .groups
                .get(usize::from(group.0))
                .map_or(&[][..], |config| &config.in_sync);
            if read.complete.is_none() && read.is_unwritten(members.len()) {
                let absent = (BlockState::ABSENT, Some(Bytes::new()));
                read.blocks = vec![absent; range.count() as usize];
                read.complete = Some(self.questions);
            }
            // Any such quorum has all that was acknowledged. A newer write that another can't read is no error.
            if read.complete.is_none() && read.sound.0.len() >= self.settings.quorums.seal(members.len()).max(1) {
                read.blocks = std::mem::take(&mut read.sound.1);
                read.complete = Some(self.questions);
            }
            if read.complete.is_none() && read.is_complete(&self.settings, members.len()) {
                read.complete = Some(self.questions);
            }
            if read.complete.is_some() {
                is_complete = true;
                continue;
            }
            let request = Read {
                holder: Holder {
                    volume: self.settings.id,
                    generation: held.generation,
                },
                group,
                layer: held.head,
                range,
                blocks: Blocks::Shown,
            };
            for device in members {
                let Some(peer) = self.peers.get_mut(device) else {
                    let entry = held.devices.iter().find(|entry| entry.device == *device);
                    if let Some(entry) = entry.filter(|entry| !entry.addresses.is_empty()) {
                        self.peers.insert(*device, Peer::connecting(now));
                        self.actions.push_back(ProbeAction::Connect(entry.clone()));
                    }
                    continue;
                };
                if peer.is_up && peer.unanswered < PROBE_REQUESTS_MAX && !read.asked.contains_key(device) {
                    read.asked.insert(*device, Asked::Waiting);
                    if peer.unanswered == 0 {
                        peer.heard = now;
                    }
                    peer.unanswered += 1;
                    self.actions
                        .push_back(ProbeAction::Send(*device, *id, Message::Read(request)));
                }
            }
        }
        self.held = Some(held);
        if is_complete {
            self.ask();
        }
    }
}

impl Peer {
    fn connecting(now: Time) -> Peer {
        Peer {
            is_up: false,
            is_sealing: false,
            unanswered: 0,
            heard: now,
        }
    }
}

/// Whether data that was read under `before` is current under `now`: no other holder and no other members. Another
/// key of this client counts as a change too, because it needs new connections.
fn is_same(before: &HeldVolume, now: &HeldVolume) -> bool {
    let epochs = |held: &HeldVolume| held.groups.iter().map(|group| group.epoch).collect::<Vec<_>>();
    before.generation == now.generation && epochs(before) == epochs(now) && before.capability.key == now.capability.key
}

/// Cuts data into blocks.
fn blocks_of(piece: &Bytes) -> impl Iterator<Item = Bytes> {
    (0..piece.len() / BLOCK_BYTES).map(|i| piece.slice(i * BLOCK_BYTES..(i + 1) * BLOCK_BYTES))
}

#[cfg(test)]
mod tests;
