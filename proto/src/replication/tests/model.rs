//! A device that obeys the rules of a replica, in a map.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use crate::block::{ApplyMode, BlockState, Content, Cursor, Run};
use crate::buffer::BlockBuf;
use crate::checksum::{block_checksum, range_checksums};
use crate::doubt::{Doubt, DoubtUpdate, Doubts};
use crate::ids::*;
use crate::layout::Layout;
use crate::limits::{BLOCK_BYTES, READ_GRANT_MS};
use crate::message::*;
use crate::time::Time;
use crate::units::BlockRange;
use crate::views::{TableStamp, ViewTable};

/// Runs in one page: small, so that paging is exercised.
const PAGE_RUNS: usize = 3;

#[derive(Clone)]
pub(super) struct Held {
    pub(super) state: BlockState,
    pub(super) bytes: Bytes,
}

pub(super) struct Device {
    pub(super) id: DeviceId,
    pub(super) alive: bool,
    pub(super) full: bool,
    /// A part of its index is lost: it can't say what it holds, and takes no copies.
    pub(super) unlisted: bool,
    /// It lists damaged blocks as intact, as a device does after a restart until it has read them again.
    pub(super) has_forgotten_damage: bool,
    /// Some block may not match its checksum, which only a read that the device verifies finds out.
    pub(super) has_latent_damage: bool,
    /// It rejects reads, as it does for blocks whose part of the index is unreadable.
    pub(super) rejects_reads: bool,
    /// It rejects reads, because it has too many requests in flight.
    pub(super) is_busy: bool,
    pub(super) seal: Generation,
    pub(super) groups: Vec<GroupIndex>,
    pub(super) blocks: BTreeMap<(ChunkIndex, Layer, u32), Held>,
    pub(super) table: ViewTable,
    stamp: Option<TableStamp>,
    pub(super) whole: BTreeMap<GroupIndex, Version>,
    /// It has pages left to remove, and makes no checkpoint.
    pub(super) is_lazy: bool,
    pub(super) commit: u64,
    pub(super) recovered: u64,
    /// Blocks that it has listed.
    pub(super) listed: std::cell::Cell<u32>,
    /// The watermark that writes have told, by group; in memory only.
    pub(super) stables: BTreeMap<GroupIndex, Version>,
    grant_until: Time,
    pub(super) doubts: BTreeMap<GroupIndex, Doubts>,
    /// A holder has told the device that it has lost commits.
    pub(super) is_revert_reported: bool,
    /// The last commit if it was a write of data, with the content that it replaced.
    last_write: Option<(u64, Write, Vec<Option<Held>>)>,
}

pub(super) enum Answer {
    Now(Message, bool),
    At(Time, Message),
}

impl Device {
    pub(super) fn new(number: u8) -> Device {
        Device {
            id: DeviceId {
                uuid: DeviceUuid([number; 16]),
                incarnation: Incarnation(1),
            },
            alive: true,
            full: false,
            unlisted: false,
            has_forgotten_damage: false,
            has_latent_damage: false,
            rejects_reads: false,
            is_busy: false,
            seal: Generation::NONE,
            groups: Vec::new(),
            blocks: BTreeMap::new(),
            table: ViewTable::default(),
            stamp: None,
            whole: BTreeMap::new(),
            is_lazy: false,
            commit: 0,
            recovered: 0,
            listed: Default::default(),
            stables: BTreeMap::new(),
            grant_until: Time::ZERO,
            doubts: BTreeMap::new(),
            is_revert_reported: false,
            last_write: None,
        }
    }

    /// After a crash: everything durable is there, and no grant is known, so none is overridden.
    pub(super) fn restart(&mut self, now: Time) {
        self.alive = true;
        self.recovered = self.commit;
        self.stables.clear();
        self.grant_until = now + Duration::from_millis(READ_GRANT_MS);
    }

    fn newest(&self, group: GroupIndex) -> Version {
        let layout = Layout::fixed(super::GROUPS);
        let own = self
            .blocks
            .iter()
            .filter(|((chunk, ..), _)| layout.group_of(*chunk) == group);
        own.map(|(_, held)| held.state.version).max().unwrap_or_default()
    }

    /// Records a write whose data is incomplete after a crash.
    pub(super) fn doubt(&mut self, write: &Write) {
        let (range, version) = (write.range, write.version);
        self.add_doubts(write.group).writes.push(Doubt { range, version });
    }

    /// Corrupts the last commit, if it was a write, so that the device returns with the earlier content and a doubt.
    pub(super) fn corrupt_last_write(&mut self) {
        let Some((_, write, before)) = self.last_write.take().filter(|(commit, ..)| *commit == self.commit) else {
            return;
        };
        for (block, held) in (write.range.start()..).zip(before) {
            let key = (write.range.chunk(), write.layer, block);
            self.blocks.remove(&key);
            self.blocks.extend(held.map(|held| (key, held)));
        }
        self.doubt(&write);
    }

    /// Marks all replicas, as a device does when the metadata servers find that it has lost commits.
    pub(super) fn mark_lost_commits(&mut self) {
        for group in self.groups.clone() {
            self.add_doubts(group).has_lost_commits = true;
        }
    }

    fn add_doubts(&mut self, group: GroupIndex) -> &mut Doubts {
        self.commit += 1;
        let doubts = self.doubts.entry(group).or_default();
        doubts.recorded_at = CommitSeq(self.commit);
        doubts
    }

    fn update_doubts(&mut self, join: &Join) -> Doubts {
        let known = self.doubts.get(&join.group).cloned().unwrap_or_default();
        match join.doubts {
            DoubtUpdate::Check(commit) if commit.0 <= self.recovered => {}
            DoubtUpdate::Check(_) | DoubtUpdate::LostCommits => self.add_doubts(join.group).has_lost_commits = true,
            DoubtUpdate::DeviceReverted => {
                self.is_revert_reported = true;
                self.add_doubts(join.group).has_lost_commits = true;
            }
            DoubtUpdate::Settle(commit) if commit == known.recorded_at => {
                self.doubts.remove(&join.group);
                self.commit += 1;
            }
            DoubtUpdate::Keep | DoubtUpdate::Settle(_) => {}
        }
        self.doubts.get(&join.group).cloned().unwrap_or_default()
    }

    pub(super) fn handle(&mut self, now: Time, message: &Message) -> Answer {
        let generation = match message {
            Message::Seal(seal) => seal.capability.generation,
            Message::Join(m) => m.holder.generation,
            Message::Views(m) => m.holder.generation,
            Message::Describe(m) => m.holder.generation,
            Message::Confirm(m) => m.holder.generation,
            Message::Release(m) => m.holder.generation,
            Message::Write(m) => m.holder.generation,
            Message::Copy(m) => m.holder.generation,
            Message::CopyHole(m) => m.holder.generation,
            Message::Read(m) => m.holder.generation,
            Message::Collect(m) => m.holder.generation,
            other => panic!("a device is not asked {}", other.name()),
        };
        if generation < self.seal {
            return Answer::Now(Message::Failed(Failed::fenced(self.seal)), false);
        }
        if let Message::Seal(seal) = message {
            return self.seal(now, seal);
        }
        if generation > self.seal {
            let failed = Failed::new(FailureKind::NotSealed, "never sealed");
            return Answer::Now(Message::Failed(failed), false);
        }
        match self.act(message) {
            Ok(answer) => {
                let released = matches!(answer, Message::Released(_));
                self.grant_until = if released {
                    now
                } else {
                    now + Duration::from_millis(READ_GRANT_MS)
                };
                Answer::Now(answer, !released)
            }
            Err(kind) => Answer::Now(Message::Failed(Failed::new(kind, "refused")), false),
        }
    }

    fn seal(&mut self, now: Time, seal: &Seal) -> Answer {
        let generation = seal.capability.generation;
        let volume = seal.capability.volume;
        let answer = Message::Sealed(Sealed {
            holder: Holder { volume, generation },
        });
        if generation > self.seal {
            self.seal = generation;
            self.commit += 1;
            if self.grant_until > now {
                return Answer::At(self.grant_until, answer);
            }
        }
        Answer::Now(answer, false)
    }

    /// What a view shows of a block.
    fn shown(&self, view: Layer, chunk: ChunkIndex, block: u32) -> Option<&Held> {
        self.table
            .path(view)
            .find_map(|layer| self.blocks.get(&(chunk, layer, block)))
    }

    pub(super) fn in_head(&self, chunk: ChunkIndex, block: u32) -> Option<&Held> {
        self.shown(self.table.head(), chunk, block)
    }

    /// Who wrote what a view shows of a block: zero for a hole, `None` if it is damaged.
    pub(super) fn value(&self, view: Layer, block: BlockRange) -> Option<u64> {
        assert!(self.table.view(view).is_some(), "{view} is not in {:?}", self.table);
        match self
            .shown(view, block.chunk(), block.start())
            .filter(|held| !held.state.content.is_hole())
        {
            None => Some(0),
            Some(held) if held.state.content == Content::Damaged => None,
            Some(held) => Some(u64::from_le_bytes(held.bytes[..8].try_into().unwrap())),
        }
    }

    fn fits_table(&self, message: &Message) -> bool {
        let number = self.stamp.unwrap_or_default().number;
        let has = |blocks, view| {
            blocks == Blocks::Born(number) || (blocks == Blocks::Visible && self.table.view(view).is_some())
        };
        match message {
            Message::Views(views) => Some(views.stamp()) >= self.stamp,
            Message::Describe(_) | Message::Confirm(_) | Message::Release(_) => true,
            _ if self.stamp.is_some_and(|stamp| stamp.generation < self.seal) => false,
            Message::Write(write) => self.table.view_of_version(write.version) == Some(write.layer),
            Message::Copy(copy) => copy.table == number,
            Message::CopyHole(hole) => hole.table == number,
            Message::Read(read) => read.layer == Layer::HEAD || has(read.blocks, read.layer),
            Message::Collect(list) => has(list.blocks, list.from.layer),
            _ => true,
        }
    }

    fn take_table(&mut self, views: &Views) -> Message {
        (self.table, self.stamp) = (views.table.clone(), Some(views.stamp()));
        // Later layers come later, and replace earlier ones.
        for ((chunk, layer, block), held) in std::mem::take(&mut self.blocks) {
            self.blocks
                .extend(self.table.view_of_layer(layer).map(|view| ((chunk, view, block), held)));
        }
        // Like a real device, ignore a mark above the last cut (rule T3).
        let last_cut = views.table.last_cut();
        let marks = views.synced_through.iter().copied();
        self.whole.extend(marks.filter(|(_, mark)| *mark <= last_cut));
        Message::Viewed(Viewed {
            holder: views.holder,
            pages_left: self.is_lazy,
            commit: CommitSeq(self.commit),
            checkpointed: CommitSeq(if views.wants_checkpoint && !self.is_lazy {
                self.commit
            } else {
                0
            }),
        })
    }

    fn act(&mut self, message: &Message) -> Result<Message, FailureKind> {
        let durable = |commit| {
            Message::Durable(Durable {
                commit: CommitSeq(commit),
                ..Durable::default()
            })
        };
        match message {
            _ if !self.fits_table(message) => Err(FailureKind::OtherTable),
            Message::Views(views) => Ok(self.take_table(views)),
            Message::Join(join) if join.expects_replica && !self.groups.contains(&join.group) => {
                Err(FailureKind::NoReplica)
            }
            Message::Join(join) => {
                let created = !self.groups.contains(&join.group);
                if created {
                    self.groups.push(join.group);
                    self.stables.remove(&join.group);
                }
                Ok(Message::Joined(Joined {
                    holder: join.holder,
                    group: join.group,
                    created,
                    stable: self.stables.get(&join.group).copied().unwrap_or_default(),
                    newest: self.newest(join.group),
                    doubts: self.update_doubts(join),
                }))
            }
            Message::Describe(_) => Ok(Message::Described(crate::message::Empty)),
            Message::Confirm(confirm) => Ok(Message::Confirmed(*confirm)),
            Message::Release(release) => {
                for (group, stable) in &release.stable {
                    let known = self.stables.entry(*group).or_default();
                    *known = (*stable).max(*known);
                }
                Ok(Message::Released(crate::message::Confirm { holder: release.holder }))
            }
            Message::Write(write) => {
                self.write(write)?;
                let stable = self.stables.entry(write.group).or_default();
                *stable = write.stable.max(*stable);
                Ok(durable(self.commit))
            }
            Message::Copy(_) | Message::CopyHole(_) | Message::Collect(_) if self.unlisted => {
                Err(FailureKind::Unreadable)
            }
            Message::Copy(copy) => {
                self.copy(copy)?;
                Ok(durable(self.commit))
            }
            Message::CopyHole(hole) => {
                self.copy_hole(hole);
                Ok(durable(self.commit))
            }
            Message::Read(_) if self.is_busy => Err(FailureKind::TooManyInFlight),
            Message::Read(_) if self.rejects_reads => Err(FailureKind::Unreadable),
            Message::Read(read) if read.layer != Layer::HEAD => Ok(self.read(read)),
            Message::Read(read) if !self.groups.contains(&read.group) => Err(FailureKind::NoReplica),
            Message::Read(read) => {
                let layer = self.table.head();
                Ok(self.read(&Read { layer, ..*read }))
            }
            Message::Collect(collect) => Ok(self.collect(collect)),
            _ => unreachable!("handled before"),
        }
    }

    fn has_room(&self, key: &(ChunkIndex, Layer, u32)) -> bool {
        let held = self.blocks.get(key).map(|held| held.state.content);
        !self.full || matches!(held, Some(Content::Data(_) | Content::Damaged))
    }

    fn put(&mut self, key: (ChunkIndex, Layer, u32), state: BlockState, bytes: Bytes, apply: ApplyMode) {
        let held = self.blocks.get(&key).map_or(BlockState::ABSENT, |held| held.state);
        if apply.copies(&held, &state) {
            self.blocks.insert(key, Held { state, bytes });
        }
        if state == BlockState::ABSENT && apply.applies(held.version, Version::ZERO) {
            // Never written: what an older attachment left behind is gone.
            self.blocks.remove(&key);
        }
    }

    fn write(&mut self, write: &Write) -> Result<(), FailureKind> {
        assert!(self.groups.contains(&write.group), "a write came before the join");
        let keys = (write.range.start()..write.range.end()).map(|block| (write.range.chunk(), write.layer, block));
        let keys: Vec<_> = keys.collect();
        if matches!(write.data, WriteData::Data { .. }) && write.purpose != WritePurpose::Undo {
            let newer = |key| {
                self.blocks
                    .get(key)
                    .is_none_or(|held| held.state.version < write.version)
            };
            if keys.iter().any(|key| newer(key) && !self.has_room(key)) {
                return Err(FailureKind::NoSpace);
            }
        }
        let before = keys.iter().map(|key| self.blocks.get(key).cloned()).collect();
        let has_data = matches!(write.data, WriteData::Data { .. });
        self.last_write = has_data.then(|| (self.commit + 1, write.clone(), before));
        for (i, key) in keys.into_iter().enumerate() {
            let (content, bytes) = match &write.data {
                WriteData::Data { bytes, checksums } => {
                    let bytes = bytes.slice(i * BLOCK_BYTES..(i + 1) * BLOCK_BYTES);
                    (Content::Data(checksums[i]), bytes)
                }
                WriteData::Zero => (Content::Zero, Bytes::new()),
                WriteData::Discard => (Content::Absent, Bytes::new()),
            };
            let version = write.version;
            self.put(key, BlockState { content, version }, bytes, ApplyMode::IfNewer);
        }
        self.commit += 1;
        Ok(())
    }

    fn copy(&mut self, copy: &Copy) -> Result<(), FailureKind> {
        let keys = (copy.range.start()..copy.range.end()).map(|block| (copy.range.chunk(), copy.layer, block));
        let keys: Vec<_> = keys.collect();
        let wants_room = |(key, state): (&(ChunkIndex, Layer, u32), &BlockState)| {
            let newer = self
                .blocks
                .get(key)
                .is_none_or(|held| held.state.version < state.version);
            matches!(state.content, Content::Data(_)) && newer && !self.has_room(key)
        };
        if keys.iter().zip(&copy.blocks).any(wants_room) {
            return Err(FailureKind::NoSpace);
        }
        let mut data = 0;
        for (key, state) in keys.into_iter().zip(&copy.blocks) {
            let bytes = if let Content::Data(_) = state.content {
                data += BLOCK_BYTES;
                copy.bytes.slice(data - BLOCK_BYTES..data)
            } else {
                Bytes::new()
            };
            self.put(key, *state, bytes, copy.apply());
        }
        self.commit += 1;
        Ok(())
    }

    fn copy_hole(&mut self, hole: &CopyHole) {
        assert!(hole.state.content.is_hole());
        for block in hole.range.start()..hole.range.end() {
            let key = (hole.range.chunk(), hole.layer, block);
            self.put(key, hole.state, Bytes::new(), hole.apply());
        }
        self.commit += 1;
    }

    /// Marks the blocks in the range of `read` that do not match their checksums as damaged.
    fn verify(&mut self, read: &Read) {
        for ((chunk, _, block), held) in &mut self.blocks {
            let block = BlockRange::new(*chunk, *block, 1).unwrap();
            if let Content::Data(checksum) = held.state.content
                && read.range.overlaps(&block)
                && checksum != block_checksum(read.holder.volume, block.volume_block(0), &held.bytes)
            {
                held.state.content = Content::Damaged;
            }
        }
    }

    fn read(&mut self, read: &Read) -> Message {
        if self.has_latent_damage && read.verifier == Verifier::Device {
            self.verify(read);
        }
        let mut blocks = Vec::new();
        let mut bytes = Vec::new();
        for block in read.range.start()..read.range.end() {
            let held = match read.blocks {
                Blocks::Visible => self.shown(read.layer, read.range.chunk(), block),
                Blocks::Born(_) => self.blocks.get(&(read.range.chunk(), read.layer, block)),
            };
            blocks.push(held.map_or(BlockState::ABSENT, |held| held.state));
            bytes.extend(
                held.filter(|held| matches!(held.state.content, Content::Data(_)))
                    .map(|held| held.bytes.clone()),
            );
        }
        Message::ReadAnswer(ReadResponse {
            commit: CommitSeq(self.commit),
            blocks,
            bytes: bytes.into(),
            ..ReadResponse::default()
        })
    }

    /// What of a group it can't read.
    pub(super) fn damage(&self, group: GroupIndex) -> Vec<(Layer, BlockRange)> {
        let groups = Layout::fixed(super::GROUPS);
        let damaged = self
            .blocks
            .iter()
            .filter(|((chunk, ..), held)| held.state.content == Content::Damaged && groups.group_of(*chunk) == group);
        let run =
            |(chunk, layer, block): &(ChunkIndex, Layer, u32)| (*layer, BlockRange::new(*chunk, *block, 1).unwrap());
        damaged.map(|(key, _)| run(key)).collect()
    }

    fn collect(&self, collect: &Collect) -> Message {
        let groups = Layout::fixed(super::GROUPS);
        let from = (collect.from.chunk, collect.from.layer, collect.from.block);
        let mut runs = Vec::new();
        let mut next = None;
        let shown: BTreeMap<_, _>;
        let blocks = match collect.blocks {
            Blocks::Born(_) => &self.blocks,
            Blocks::Visible => {
                let show =
                    |&(chunk, _, block): &_| Some(((chunk, from.1, block), self.shown(from.1, chunk, block)?.clone()));
                shown = self.blocks.keys().filter_map(show).collect();
                &shown
            }
        };
        for ((chunk, layer, block), held) in blocks.range(from..) {
            let mut state = held.state;
            if self.has_forgotten_damage && state.content == Content::Damaged {
                state.content = Content::Data(crate::checksum::Checksum(0));
            }
            let is_old = state.version <= collect.above && state.content != Content::Damaged;
            if groups.group_of(*chunk) != collect.group || is_old {
                continue;
            }
            let last: Option<&mut Run> = runs.last_mut();
            if let Some(run) = last
                && run.state == state
                && state.content.is_hole()
                && (run.range.chunk(), run.layer, run.range.end()) == (*chunk, *layer, *block)
            {
                run.range = BlockRange::new(*chunk, run.range.start(), run.range.count() + 1).unwrap();
                continue;
            }
            if runs.len() == PAGE_RUNS {
                next = Some(Cursor {
                    chunk: *chunk,
                    layer: *layer,
                    block: *block,
                });
                break;
            }
            runs.push(Run {
                layer: *layer,
                range: BlockRange::new(*chunk, *block, 1).unwrap(),
                state,
            });
        }
        let count: u32 = runs.iter().map(|run| run.range.count()).sum();
        self.listed.set(self.listed.get() + count);
        Message::Collected(Collected {
            commit: CommitSeq(self.commit),
            runs,
            next,
        })
    }
}

/// A block that says who wrote it.
pub(super) fn content(value: u64, blocks: u32) -> Bytes {
    let mut buffer = BlockBuf::zeroed(blocks as usize);
    for block in buffer.as_chunks_mut::<BLOCK_BYTES>().0 {
        block[..8].copy_from_slice(&value.to_le_bytes());
        block[BLOCK_BYTES - 8..].copy_from_slice(&value.to_le_bytes());
    }
    buffer.freeze()
}

pub(super) fn write_of(volume: VolumeId, range: BlockRange, value: u64) -> crate::replication::Operation {
    let bytes = content(value, range.count());
    let checksums = range_checksums(volume, range, &bytes);
    crate::replication::Operation::Write {
        range,
        bytes,
        checksums,
    }
}
