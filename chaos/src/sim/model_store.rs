//! A minimal reference store, which implements what the protocol may expect of a device without the production on-disk
//! formats. Some seeds use it because it is cheap. A seed that fails with the production store but not with this one
//! indicates a bug in the store.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use cairn_proto::block::{ApplyMode, BlockState, Content, Cursor, Run};
use cairn_proto::buffer::BlockBuf;
use cairn_proto::disk::{DeviceBlock, DiskCompletion, DiskError, DiskOp, DiskToken};
use cairn_proto::doubt::Doubts;
use cairn_proto::ids::{ChunkIndex, CommitSeq, Generation, GroupId, GroupIndex, Layer, Version, VolumeId};
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use cairn_proto::message::WritePurpose;
use cairn_proto::time::Time;
use cairn_proto::units::BlockRange;
use cairn_proto::views::{StampedTable, ViewTable};
use cairn_storage_node::host::{HeldReplica, Membership, ReplicaStore};
use cairn_storage_node::store::api::{
    CommitCheck, DamagedBlock, DoubtTable, Note, NoteSubject, ScrubState, WriteContent,
};
use cairn_storage_node::store::{StoreAction, StoreError, StoreReply, StoreRequest, Ticket, ViewUsage};
use cairn_testkit::rng::Rng;

type Place = (GroupId, ChunkIndex, Layer, u32);

/// Number of request queues (lanes): one for seals, which fence older holders, and one for all other changes. Each
/// queue becomes durable in order, but either may overtake the other, as the store's contract allows. This tests that
/// the replica host itself waits for older writes before it seals.
const LANES: usize = 2;

/// The durable state of the model store, which survives process restarts.
#[derive(Debug, Default)]
pub struct Kept {
    seals: BTreeMap<VolumeId, Generation>,
    replicas: BTreeMap<GroupId, Membership>,
    notes: BTreeMap<NoteSubject, Note>,
    tables: BTreeMap<VolumeId, StampedTable>,
    doubts: DoubtTable,
    pub(super) whole: BTreeMap<GroupId, Version>,
    /// The state and content of each block, keyed by group, chunk, the layer in which it was written, and block number.
    blocks: BTreeMap<Place, (BlockState, Bytes)>,
    commit: u64,
    /// Whether the device has no room for new data.
    pub is_full: bool,
    /// The requests that are not durable yet, by lane. A crash may lose any of them.
    under_way: [Vec<StoreRequest>; LANES],
}

/// A queue of requests that are made durable in batches, one batch at a time.
#[derive(Default)]
struct Lane {
    queue: Vec<(Ticket, StoreRequest)>,
    batch: Option<(DiskToken, Vec<Ticket>, bool)>,
}

/// The model store of one node process, from its start to its exit.
pub struct ModelStore {
    kept: Rc<RefCell<Kept>>,
    recovered: u64,
    lanes: [Lane; LANES],
    reads: BTreeMap<DiskToken, (Ticket, StoreRequest)>,
    next_token: u64,
    actions: VecDeque<StoreAction>,
}

impl ModelStore {
    /// Opens the state that an earlier run of the node has left.
    pub fn open(kept: Rc<RefCell<Kept>>, rng: &mut Rng) -> ModelStore {
        let recovered = {
            let kept = &mut *kept.borrow_mut();
            for request in std::mem::take(&mut kept.under_way).into_iter().flatten() {
                if rng.permille(500) {
                    kept.apply(request);
                    kept.commit += 1;
                }
            }
            kept.doubts.record_start(CommitSeq(kept.commit));
            kept.commit
        };
        ModelStore {
            kept,
            recovered,
            lanes: Default::default(),
            reads: BTreeMap::new(),
            next_token: 0,
            actions: VecDeque::new(),
        }
    }

    fn token(&mut self) -> DiskToken {
        self.next_token += 1;
        DiskToken(self.next_token)
    }

    fn reply(&mut self, ticket: Ticket, reply: StoreReply) {
        self.actions.push_back(StoreAction::Reply(ticket, reply));
    }

    fn begin_batch(&mut self, lane: usize) {
        if self.lanes[lane].batch.is_some() || self.lanes[lane].queue.is_empty() {
            return;
        }
        let token = self.token();
        let (tickets, requests) = std::mem::take(&mut self.lanes[lane].queue).into_iter().unzip();
        self.kept.borrow_mut().under_way[lane] = requests;
        self.lanes[lane].batch = Some((token, tickets, false));
        let op = DiskOp::Write {
            token,
            at: DeviceBlock(lane as u64),
            buffers: vec![BlockBuf::zeroed(1).freeze()],
            durable: false,
        };
        self.actions.push_back(StoreAction::Disk(op));
    }

    fn batch_done(&mut self, lane: usize) {
        let Some((token, tickets, flushed)) = self.lanes[lane].batch.take() else {
            return;
        };
        if !flushed {
            let op = DiskOp::Flush { token };
            self.actions.push_back(StoreAction::Disk(op));
            self.lanes[lane].batch = Some((token, tickets, true));
            return;
        }
        let commit = {
            let kept = &mut *self.kept.borrow_mut();
            std::mem::take(&mut kept.under_way[lane])
                .into_iter()
                .for_each(|request| kept.apply(request));
            kept.commit += 1;
            CommitSeq(kept.commit)
        };
        for ticket in tickets {
            let reply = StoreReply::Durable {
                commit,
                queue_us: 0,
                write_us: 0,
                flush_us: 0,
            };
            self.reply(ticket, reply);
        }
    }
}

impl Kept {
    fn apply(&mut self, request: StoreRequest) {
        match request {
            StoreRequest::Seal { volume, generation } => {
                let sealed = self.seals.entry(volume).or_default();
                *sealed = generation.max(*sealed);
            }
            StoreRequest::RemoveSeal { volume } => {
                if self.replicas.keys().all(|group| group.volume != volume) {
                    self.seals.remove(&volume);
                    self.tables.remove(&volume);
                    self.notes.remove(&NoteSubject::Volume(volume));
                }
            }
            StoreRequest::CreateReplica {
                group,
                role,
                epoch,
                config,
            } => self.join(group, Membership { role, epoch }, config),
            StoreRequest::PutNote { subject, note } => self.keep(subject, note),
            StoreRequest::DropReplica { group, .. } => {
                self.replicas.remove(&group);
                self.whole.remove(&group);
                self.doubts.remove(group);
                self.notes.remove(&NoteSubject::Group(group));
                self.blocks.retain(|place, _| place.0 != group);
            }
            StoreRequest::Write {
                group,
                layer,
                range,
                version,
                content,
                ..
            } => {
                for i in 0..range.count() {
                    let (content, bytes) = match &content {
                        WriteContent::Data { bytes, checksums } => {
                            let at = i as usize * BLOCK_BYTES;
                            (Content::Data(checksums[i as usize]), bytes.slice(at..at + BLOCK_BYTES))
                        }
                        WriteContent::Zero => (Content::Zero, Bytes::new()),
                        WriteContent::Discard => (Content::Absent, Bytes::new()),
                    };
                    let place = (group, range.chunk(), layer, range.start() + i);
                    self.put(place, BlockState { content, version }, bytes, ApplyMode::IfNewer);
                }
            }
            StoreRequest::Copy {
                group,
                layer,
                range,
                blocks,
                bytes,
                apply,
            } => {
                let mut rest = bytes;
                for (block, at) in blocks.into_iter().zip(range.start()..) {
                    let content = match block.content {
                        Content::Data(_) => rest.split_to(BLOCK_BYTES),
                        _ => Bytes::new(),
                    };
                    let state = BlockState {
                        content: block.content,
                        version: block.version,
                    };
                    self.put((group, range.chunk(), layer, at), state, content, apply);
                }
            }
            StoreRequest::CopyHole {
                group,
                layer,
                range,
                block,
                apply,
            } => {
                let state = BlockState {
                    content: block.content,
                    version: block.version,
                };
                for at in range.start()..range.end() {
                    self.put((group, range.chunk(), layer, at), state, Bytes::new(), apply);
                }
            }
            StoreRequest::SetViews {
                volume,
                table,
                synced_through: whole,
                ..
            } => self.set_views(volume, table, &whole),
            StoreRequest::RaiseFloor {
                group,
                layer,
                chunk,
                version,
            } => {
                for block in 0..BLOCKS_PER_CHUNK {
                    let held = self.blocks.entry((group, chunk, layer, block));
                    let (state, _) = held.or_insert((BlockState::ABSENT, Bytes::new()));
                    if state.content == Content::Absent {
                        state.version = state.version.max(version);
                    }
                }
            }
            StoreRequest::ChangeDoubts(change) => self.doubts.apply(CommitSeq(self.commit + 1), change, &self.replicas),
            StoreRequest::SaveScrub { .. } => {}
            StoreRequest::Read { .. }
            | StoreRequest::Collect { .. }
            | StoreRequest::Scrub { .. }
            | StoreRequest::Compact { .. }
            | StoreRequest::ClearRegions
            | StoreRequest::ReturnHome
            | StoreRequest::Compress
            | StoreRequest::CompactRead { .. } => {
                unreachable!("they change nothing")
            }
        }
    }

    /// Returns the table of the views (the snapshots and the writable head) of `volume`.
    pub fn views(&self, volume: VolumeId) -> &ViewTable {
        self.tables.get(&volume).map_or(ViewTable::first(), |held| &held.table)
    }

    fn set_views(&mut self, volume: VolumeId, stamped: StampedTable, whole: &[(GroupIndex, Version)]) {
        let table = &stamped.table;
        if table.lacks_view_of(self.views(volume)) {
            let is_gone = |place: &Place| place.0.volume == volume && table.view(place.2).is_none();
            for place in self.blocks.keys().copied().filter(is_gone).collect::<Vec<_>>() {
                if let (Some((state, bytes)), Some(heir)) = (self.blocks.remove(&place), table.view_of_layer(place.2)) {
                    self.put((place.0, place.1, heir, place.3), state, bytes, ApplyMode::IfNewer);
                }
            }
        }
        self.tables.insert(volume, stamped);
        let marks = whole
            .iter()
            .map(|&(index, version)| (GroupId { volume, index }, version));
        self.whole
            .extend(marks.filter(|(group, _)| self.replicas.contains_key(group)));
    }

    /// Returns the block counts of each view of `group`, as [`ReplicaStore::usage`] defines them.
    pub fn usage(&self, group: GroupId) -> Vec<ViewUsage> {
        let table = self.views(group.volume);
        let data = self
            .blocks
            .iter()
            .filter(|(place, (state, _))| place.0 == group && matches!(state.content, Content::Data(_)));
        let data: Vec<Place> = data.map(|(place, _)| *place).collect();
        let usage = |view: Layer| {
            let born = || data.iter().filter(|place| place.2 == view);
            let exclusive = match table.children(view).collect::<Vec<_>>()[..] {
                [] => born().count(),
                [heir] => born()
                    .filter(|place| self.blocks.contains_key(&(group, place.1, heir, place.3)))
                    .count(),
                _ => 0,
            };
            ViewUsage {
                view,
                new: born().count() as u64,
                exclusive: exclusive as u64,
            }
        };
        table.views().iter().map(|view| usage(view.layer)).collect()
    }

    /// Iterates over the blocks from `from` up to but excluding `to` that are visible in the view named by `from`,
    /// including those that it inherits from older layers.
    fn shown(&self, from: Place, to: Place) -> impl Iterator<Item = (Place, BlockState)> {
        let group = from.0;
        let view = from.2;
        let chunk = move |first: ChunkIndex| {
            let ((_, chunk, ..), _) = self
                .blocks
                .range((group, first, Layer(0), 0)..)
                .next()
                .filter(|(place, _)| (place.0, place.1) <= (group, to.1))?;
            Some(*chunk)
        };
        let chunks = std::iter::successors(chunk(from.1), move |last| chunk(ChunkIndex(last.0.checked_add(1)?)));
        let blocks = chunks.flat_map(move |chunk| {
            let first = if chunk == from.1 { from.3 } else { 0 };
            let born_in = |layer| {
                self.blocks
                    .range((group, chunk, layer, first)..=(group, chunk, layer, u32::MAX))
                    .peekable()
            };
            let mut layers = Vec::from_iter(self.views(group.volume).path(view).map(born_in));
            // Merge the layers lazily, because a listing often needs only a few of a chunk's blocks. If several layers
            // have a block, the one nearest to the view wins.
            std::iter::from_fn(move || {
                let heads = layers.iter_mut().filter_map(|layer| layer.peek().copied());
                let (&(.., block), (state, _)) = heads.min_by_key(|(place, _)| place.3)?;
                for layer in &mut layers {
                    layer.next_if(|(place, _)| place.3 == block);
                }
                Some(((group, chunk, view, block), *state))
            })
        });
        blocks.take_while(move |(place, _)| *place < to)
    }

    fn join(&mut self, group: GroupId, new: Membership, config: Note) {
        let held = self
            .notes
            .get(&NoteSubject::Group(group))
            .zip(self.replicas.get(&group));
        if held.is_none_or(|(note, held)| (note.incarnation, held.epoch) <= (config.incarnation, new.epoch)) {
            if self.replicas.insert(group, new).is_none() {
                self.doubts.record_creation(CommitSeq(self.commit + 1), group, new.role);
            }
            self.notes.insert(NoteSubject::Group(group), config);
        }
    }

    fn keep(&mut self, subject: NoteSubject, note: Note) {
        if self.notes.get(&subject).is_none_or(|held| !note.is_older_than(held)) {
            self.notes.insert(subject, note);
        }
    }

    /// Whether the device is full, and `request` needs space for a block that it does not overwrite.
    fn has_no_room(&self, request: &StoreRequest) -> bool {
        let (group, layer, range) = match request {
            StoreRequest::Write {
                content: WriteContent::Data { .. },
                purpose: WritePurpose::Guest | WritePurpose::Job,
                group,
                layer,
                range,
                ..
            }
            // Of the copies, only a resync needs free space. A repair may use the space that is reserved for
            // overwrites.
            | StoreRequest::Copy {
                group,
                layer,
                range,
                apply: ApplyMode::Resync(_),
                ..
            } => (*group, *layer, *range),
            _ => return false,
        };
        let is_new = |(at, i): (u32, usize)| {
            let held = self.blocks.get(&(group, range.chunk(), layer, at));
            let is_data = match request {
                StoreRequest::Copy { blocks, .. } => matches!(blocks[i].content, Content::Data(_)),
                _ => true,
            };
            is_data && !held.is_some_and(|(state, _)| matches!(state.content, Content::Data(_)))
        };
        self.is_full && (range.start()..range.end()).zip(0..).any(is_new)
    }

    fn put(&mut self, place: Place, state: BlockState, bytes: Bytes, apply: ApplyMode) {
        let held = self.blocks.get(&place).map_or(BlockState::ABSENT, |(state, _)| *state);
        if apply.copies(&held, &state) {
            match state.version {
                Version::ZERO => self.blocks.remove(&place),
                _ => self.blocks.insert(place, (state, bytes)),
            };
        }
    }

    fn read(&self, group: GroupId, layer: Layer, range: BlockRange, born_only: bool) -> StoreReply {
        let mut reply = (Vec::new(), Vec::new());
        for block in range.start()..range.end() {
            let mut path = self
                .views(group.volume)
                .path(layer)
                .take_while(|view| !born_only || *view == layer);
            match path.find_map(|view| self.blocks.get(&(group, range.chunk(), view, block))) {
                None => reply.0.push(BlockState::ABSENT),
                Some((state, bytes)) => {
                    reply.0.push(*state);
                    if matches!(state.content, Content::Data(_)) {
                        reply.1.push(bytes.clone());
                    }
                }
            }
        }
        StoreReply::Read {
            blocks: reply.0,
            bytes: reply.1,
        }
    }

    fn collect(&self, request: &StoreRequest) -> StoreReply {
        let StoreRequest::Collect {
            group,
            from,
            to,
            above,
            runs_max,
            born_only,
        } = *request
        else {
            unreachable!("the caller matched it");
        };
        let start = (group, from.chunk, from.layer, from.block);
        let mut runs: Vec<Run> = Vec::new();
        let end = (group, to.chunk, to.layer, to.block);
        if to <= from {
            return StoreReply::Collected { runs, next: None };
        }
        let blocks: Box<dyn Iterator<Item = (Place, BlockState)>> = match born_only {
            true => Box::new(
                self.blocks
                    .range(start..end)
                    .map(|(place, (state, _))| (*place, *state)),
            ),
            false => Box::new(self.shown(start, end)),
        };
        for ((_, chunk, layer, block), state) in blocks {
            if state.version <= above && !(born_only && state.content == Content::Damaged) {
                continue;
            }
            let same_kind = |run: &Run| {
                std::mem::discriminant(&run.state.content) == std::mem::discriminant(&state.content)
                    && run.state.version == state.version
            };
            if let Some(run) = runs.last_mut()
                && same_kind(run)
                && (run.range.chunk(), run.layer, run.range.end()) == (chunk, layer, block)
            {
                let longer = BlockRange::new(chunk, run.range.start(), run.range.count() + 1);
                run.range = longer.expect("the block is in the chunk");
                continue;
            }
            if runs.len() == runs_max {
                let next = Cursor { chunk, layer, block };
                return StoreReply::Collected { runs, next: Some(next) };
            }
            runs.push(Run {
                layer,
                range: BlockRange::new(chunk, block, 1).expect("one block"),
                state,
            });
        }
        StoreReply::Collected { runs, next: None }
    }

    /// Returns the highest generation of `volume` with which the store is sealed.
    pub fn seal_of(&self, volume: VolumeId) -> Generation {
        self.seals.get(&volume).copied().unwrap_or_default()
    }

    /// Responds to a read-only request at once, for the checkers.
    pub fn look(&self, request: &StoreRequest) -> StoreReply {
        let group = match request {
            StoreRequest::Read { group, .. } | StoreRequest::Collect { group, .. } => *group,
            other => unreachable!("{other:?} is no question"),
        };
        if !self.replicas.contains_key(&group) {
            return StoreReply::Failed(StoreError::NoReplica);
        }
        match request {
            StoreRequest::Read { layer, .. }
            | StoreRequest::Collect {
                from: Cursor { layer, .. },
                born_only: false,
                ..
            } if self.views(group.volume).view(*layer).is_none() => StoreReply::Failed(StoreError::UnknownView),
            StoreRequest::Read {
                layer,
                range,
                born_only,
                ..
            } => self.read(group, *layer, *range, *born_only),
            _ => self.collect(request),
        }
    }
}

impl ReplicaStore for ModelStore {
    fn submit(&mut self, _now: Time, ticket: Ticket, request: StoreRequest) {
        match &request {
            StoreRequest::Read { .. } | StoreRequest::Collect { .. } => {
                let token = self.token();
                self.reads.insert(token, (ticket, request));
                let op = DiskOp::Read {
                    token,
                    at: DeviceBlock(0),
                    blocks: 1,
                };
                self.actions.push_back(StoreAction::Disk(op));
            }
            // The blocks of this store are never corrupted.
            StoreRequest::Scrub { .. } => {
                let reply = StoreReply::Scrubbed {
                    checked: 0,
                    damaged: Vec::new(),
                    metadata: Vec::new(),
                    next: None,
                };
                self.reply(ticket, reply);
            }
            StoreRequest::Write { group, .. }
            | StoreRequest::Copy { group, .. }
            | StoreRequest::CopyHole { group, .. }
                if !self.kept.borrow().replicas.contains_key(group) =>
            {
                self.reply(ticket, StoreReply::Failed(StoreError::NoReplica));
            }
            request if self.kept.borrow().has_no_room(request) => {
                self.reply(ticket, StoreReply::Failed(StoreError::NoSpace));
            }
            StoreRequest::Seal { .. } => self.lanes[1].queue.push((ticket, request)),
            _ => self.lanes[0].queue.push((ticket, request)),
        }
    }

    fn disk_done(&mut self, _now: Time, done: DiskCompletion) {
        if let Some((ticket, request)) = self.reads.remove(&done.token) {
            let reply = self.kept.borrow().look(&request);
            self.reply(ticket, reply);
            return;
        }
        let of = |lane: &Lane| lane.batch.as_ref().is_some_and(|(token, ..)| *token == done.token);
        if let Some(lane) = self.lanes.iter().position(of) {
            self.batch_done(lane);
        }
    }

    fn handle_timeout(&mut self, _now: Time) {}

    fn poll_action(&mut self) -> Option<StoreAction> {
        if self.actions.is_empty() {
            (0..LANES).for_each(|lane| self.begin_batch(lane));
        }
        self.actions.pop_front()
    }

    fn poll_timeout(&self) -> Option<Time> {
        None
    }

    fn seals(&self) -> Vec<(VolumeId, Generation)> {
        let kept = self.kept.borrow();
        kept.seals
            .iter()
            .map(|(volume, generation)| (*volume, *generation))
            .collect()
    }

    fn membership(&self, group: GroupId) -> Option<Membership> {
        self.kept.borrow().replicas.get(&group).copied()
    }

    fn replicas(&self) -> Vec<HeldReplica> {
        let kept = self.kept.borrow();
        let held = |(group, membership): (&GroupId, &Membership)| HeldReplica {
            group: *group,
            epoch: membership.epoch,
        };
        kept.replicas.iter().map(held).collect()
    }

    fn doubts(&self, group: GroupId) -> Doubts {
        self.kept.borrow().doubts.get(group).cloned().unwrap_or_default()
    }

    fn commit_check(&self) -> CommitCheck {
        self.kept.borrow().doubts.check()
    }

    fn note(&self, subject: NoteSubject) -> Option<Note> {
        self.kept.borrow().notes.get(&subject).cloned()
    }

    fn table(&self, volume: VolumeId) -> Option<StampedTable> {
        self.kept.borrow().tables.get(&volume).cloned()
    }

    fn synced_through(&self, group: GroupId) -> Version {
        self.kept.borrow().whole.get(&group).copied().unwrap_or_default()
    }

    fn has_leftover_pages(&self, _volume: VolumeId) -> bool {
        false
    }

    fn checkpointed(&self) -> CommitSeq {
        self.commit()
    }

    fn usage(&self, group: GroupId) -> Vec<ViewUsage> {
        self.kept.borrow().usage(group)
    }

    fn recovered(&self) -> CommitSeq {
        CommitSeq(self.recovered)
    }

    fn commit(&self) -> CommitSeq {
        CommitSeq(self.kept.borrow().commit)
    }

    fn capacity_blocks(&self) -> u64 {
        if self.kept.borrow().is_full { 0 } else { 1 << 20 }
    }

    fn used_blocks(&self) -> u64 {
        self.kept.borrow().blocks.len() as u64
    }

    fn failed(&self) -> Option<DiskError> {
        None
    }

    fn scrub_state(&self) -> ScrubState {
        ScrubState::default()
    }

    fn data_blocks(&self) -> u64 {
        self.used_blocks()
    }

    fn damaged_blocks(&self) -> u64 {
        0
    }

    fn repaired_blocks(&self) -> u64 {
        0
    }

    fn damage(&self) -> impl Iterator<Item = (GroupId, Layer, BlockRange)> + '_ {
        std::iter::empty()
    }

    fn is_damaged(&self, _block: &DamagedBlock) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::Seq;

    use super::*;

    #[test]
    fn listing_of_a_view_agrees_with_a_lookup_of_each_block() {
        let version = |layer: u32| Version::new(Generation::new(1).unwrap(), Seq::new(u64::from(layer) + 1).unwrap());
        let group = GroupId {
            volume: VolumeId(1),
            index: GroupIndex(0),
        };
        let places = |layer| {
            (0..3).flat_map(move |chunk| (0..8).map(move |block| (group, ChunkIndex(chunk), Layer(layer), block)))
        };
        let mut rng = Rng::stream(1, "listing");
        let mut kept = Kept::default();
        for layer in 0..3 {
            let state = BlockState {
                content: Content::Zero,
                version: version(layer),
            };
            let written = places(layer).filter(|_| rng.permille(400));
            kept.blocks.extend(written.map(|place| (place, (state, Bytes::new()))));
            let table = kept
                .views(group.volume)
                .snapshot(Layer(layer + 1), state.version)
                .unwrap();
            kept.tables.entry(group.volume).or_default().table = table;
        }
        for view in 0..4 {
            let look_up = |place: Place| {
                let born_in = |layer| kept.blocks.get(&(group, place.1, Layer(layer), place.3));
                Some((place, (0..=view).rev().find_map(born_in)?.0))
            };
            for (from, to) in places(view).flat_map(|from| places(view).map(move |to| (from, to))) {
                let expected = places(view)
                    .filter(|place| (from..to).contains(place))
                    .filter_map(look_up);
                assert_eq!(Vec::from_iter(kept.shown(from, to)), Vec::from_iter(expected));
            }
        }
    }
}
