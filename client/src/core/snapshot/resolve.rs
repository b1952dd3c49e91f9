//! Decides where an open snapshot or clone reads each block. The resolver sits between the volume layer and the *head*:
//! the coordinator or probe that accesses a clone's own blocks. Blocks that the head lacks are read from the chain of
//! origin snapshots. A snapshot has no head.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use cairn_proto::block::{BlockState, Content};
use cairn_proto::ids::{ChunkIndex, Layer, Version};
use cairn_proto::limits::{BLOCKS_PER_CHUNK, FRAME_BLOCKS_MAX};
use cairn_proto::planted::Planted;
use cairn_proto::replication::{BlockChange, OpError, OpToken, Operation, OriginBlocks, OriginRead, Outcome};
use cairn_proto::time::Time;
use cairn_proto::units::BlockRange;

use super::blocks::{Block, ChunkMap, between, split};
use super::fetch::{Lane, SourceKey};
use super::reader::{Chain, Level, MapOwner, Reader, WalkGoal, WalkOutcome};
use crate::core::api::{ChainEnd, DiskKind, MetaCall, MetaRequestId, Source, VolumeHandle};
use crate::core::limits::{MAP_FILLS_MAX, SNAPSHOT_TIMEOUT, SOURCES_INTERVAL};

/// First operation token reserved for the internal requests that load a clone's per-chunk bitmap of written blocks; the
/// chunk index is added to it. The tokens of guest operations are far smaller, so the two never collide.
const FILL_TOKENS: u64 = 1 << 62;

/// Identifies a pending operation on a clone or snapshot, and the component that receives its result.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Ticket {
    /// An I/O operation of the guest, identified by this token.
    Op(OpToken),
    /// A read of the clone's origin snapshot, made in order to copy that data into the clone and so make it
    /// independent.
    Origin(OriginRead),
}

/// An action that the resolver (which routes a clone's reads to the clone's own blocks or to its origin snapshots) asks
/// the client core to perform.
pub(in crate::core) enum ResolverAction {
    /// Perform this operation on the clone's own replicas, as opposed to its origin snapshot.
    Head(OpToken, Operation),
    /// Complete the guest's operation with this result, which is already decrypted.
    Done(OpToken, Result<Outcome, OpError>),
    /// Return decrypted blocks of the clone's origin snapshot, which were requested for copying into the clone. They
    /// may cover only a prefix of the range. `None` means that they could not be read.
    Origin(OriginRead, BlockRange, Option<OriginBlocks>),
    /// Send this request to the metadata servers, and store its id in [`Resolver::meta_request`].
    QueryMeta(MetaCall),
}

/// The event that a pending operation on a clone or snapshot is waiting for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The task waits for the metadata servers to supply the snapshot chain, or the rest of it.
    Sources,
    Head,
    /// The operation waits for the result from the clone's own blocks, but the chain of origin snapshots has changed
    /// meanwhile, so the operation must then restart. Otherwise: (1) The clone reports a block as unwritten. (2)
    /// Flatten copies the block from the origin, and removes the origin. (3) The block reads as zeroes.
    OutdatedHead,
    Chain,
}

pub(in crate::core) struct Resolver {
    handle: VolumeHandle,
    snapshot: Option<Layer>,
    planted: Planted,
    /// The chain of source snapshots; `None` until the metadata servers have supplied it. Writes wait for it too, so
    /// that a clone that has served any I/O no longer depends on these servers.
    chain: Option<Arc<Chain>>,
    tasks: BTreeMap<Ticket, (Operation, Stage)>,
    /// The clone's chunks whose bitmap of written blocks is being loaded from the devices. Each value marks the blocks
    /// written since the load was requested, which the response may lack.
    filling: BTreeMap<ChunkIndex, ChunkMap>,
    /// Id of the metadata request in flight, if any.
    pub(super) meta_request: Option<MetaRequestId>,
    responded_at: Option<Time>,
    is_urgent: bool,
    /// Whether a task waits for the key of a snapshot in the chain, or for a missing origin.
    needs_sources: bool,
    steps: VecDeque<ResolverAction>,
}

impl Resolver {
    /// Creates the resolver, which routes the reads of a clone or snapshot to the snapshots that hold the data. Returns
    /// `None` for a plain volume, which needs none.
    pub(in crate::core) fn of(handle: VolumeHandle, kind: DiskKind, planted: Planted) -> Option<Box<Resolver>> {
        (kind != DiskKind::Plain).then(|| {
            Box::new(Resolver {
                handle,
                snapshot: kind.snapshot(),
                planted,
                chain: None,
                tasks: BTreeMap::new(),
                filling: BTreeMap::new(),
                meta_request: None,
                responded_at: None,
                is_urgent: false,
                needs_sources: false,
                steps: VecDeque::new(),
            })
        })
    }

    pub(in crate::core) fn poll(&mut self, now: Time) -> Option<ResolverAction> {
        if self.timeout().is_some_and(|at| at <= now) {
            let with_keys =
                self.needs_sources || self.chain.as_ref().is_none_or(|chain| chain.end != ChainEnd::Complete);
            return Some(ResolverAction::QueryMeta(MetaCall::Sources {
                snapshot: self.snapshot,
                with_keys,
            }));
        }
        self.steps.pop_front()
    }

    /// Returns the time at which to fetch the snapshot chain again; `None` if no request is needed or one is in flight.
    pub(in crate::core) fn timeout(&self) -> Option<Time> {
        if self.meta_request.is_some() || self.is_flat() || (self.chain.is_none() && self.tasks.is_empty()) {
            return None;
        }
        let pause = if self.is_urgent || self.needs_sources {
            SNAPSHOT_TIMEOUT
        } else {
            SOURCES_INTERVAL
        };
        Some(self.responded_at.map_or(Time::ZERO, |at| at + pause))
    }

    pub(super) fn refresh_soon(&mut self) {
        self.is_urgent = true;
    }

    /// Records that the metadata request has completed or failed.
    pub(super) fn finish_request(&mut self, now: Time, is_ok: bool) {
        (self.meta_request, self.responded_at) = (None, Some(now));
        self.is_urgent = !is_ok && (self.is_urgent || self.chain.is_none());
    }

    /// Returns whether the open disk must fail if the metadata servers refuse to supply its chain of snapshots (a
    /// `Sources` request). A clone that already knows its chain continues, and fails only if it loses its attachment.
    pub(super) fn ends_if_refused(&self) -> bool {
        self.snapshot.is_some() || self.chain.is_none()
    }

    pub(super) fn reads(&self, source: SourceKey) -> bool {
        self.levels().iter().any(|level| level.source == source)
    }

    pub(super) fn waits_for_chain(&self) -> bool {
        self.tasks.values().any(|(_, stage)| *stage == Stage::Chain)
    }

    fn levels(&self) -> &[Level] {
        self.chain.as_ref().map_or(&[], |chain| &chain.levels)
    }

    /// Returns whether the clone no longer has an origin. This state is permanent.
    fn is_flat(&self) -> bool {
        self.chain
            .as_ref()
            .is_some_and(|chain| chain.levels.is_empty() && chain.end == ChainEnd::Complete)
    }

    /// Replaces the chain of snapshots that this clone or snapshot reads from with `sources`, fetched from the metadata
    /// servers. If the chain has changed, restarts the pending operations.
    pub(super) fn take_sources(&mut self, reader: &mut Reader, sources: Vec<Source>, end: ChainEnd) {
        // Keep the longer chain: the devices may still serve an origin that a metadata recovery has lost.
        if self.is_flat() || (matches!(end, ChainEnd::Missing(_)) && sources.len() < self.levels().len()) {
            return;
        }
        let count = sources.len();
        let mut levels = Vec::new();
        for mut source in sources {
            let has_origin = matches!(end, ChainEnd::Missing(_)) || levels.len() + 1 < count;
            let key = SourceKey {
                volume: source.volume,
                layer: source.layer,
                cut: source.cut,
                has_origin,
                while_public: source.capability.while_public,
            };
            let reported = std::mem::take(&mut source.encryption);
            let known = self.levels().iter().find(|level| level.source.volume == key.volume);
            let encryption = known
                .filter(|level| !level.encryption.lacks_key())
                .map_or(reported, |level| level.encryption.clone());
            levels.push(Level {
                source: key,
                size: source.size,
                encryption,
            });
            reader.fetcher.acquire(key, source);
        }
        let former = self.chain.replace(Arc::new(Chain { levels, end }));
        if former != self.chain {
            self.needs_sources = false;
            reader.cancel(self.handle);
            for (ticket, (operation, stage)) in std::mem::take(&mut self.tasks) {
                match stage {
                    Stage::Sources | Stage::Chain => self.begin(reader, ticket, operation, false),
                    Stage::Head | Stage::OutdatedHead => self.wait(ticket, operation, Stage::OutdatedHead),
                }
            }
        }
        if let Some(former) = former {
            reader.release(&former);
        }
    }

    /// Drops all pending operations, and the cached bitmaps of the blocks that the clone has written. The bitmaps are
    /// valid only for as long as this client has uninterrupted exclusive write access to the clone.
    pub(super) fn reset(&mut self, reader: &mut Reader) {
        reader.cancel(self.handle);
        reader.maps.retain(|(of, _)| *of != MapOwner::Head(self.handle));
        self.tasks.clear();
        self.needs_sources = false;
        self.filling.clear();
        self.steps.clear();
    }

    pub(super) fn close(mut self, reader: &mut Reader) {
        self.reset(reader);
        if let Some(chain) = &self.chain {
            reader.release(chain);
        }
    }

    /// Starts a guest operation on this clone or snapshot. If `is_attached` is set, a clone's read may use the cached
    /// bitmap of written blocks to fetch its data directly from the origin snapshot.
    pub(super) fn submit(&mut self, reader: &mut Reader, token: OpToken, operation: Operation, is_attached: bool) {
        self.begin(reader, Ticket::Op(token), operation, is_attached);
    }

    /// Reads a prefix of `range` from the clone's origin snapshot, so that the data can be copied into the clone to
    /// make it independent.
    pub(super) fn read_origin(&mut self, reader: &mut Reader, read: OriginRead, range: BlockRange) {
        self.begin(reader, Ticket::Origin(read), Operation::Read { range }, false);
    }

    fn wait(&mut self, ticket: Ticket, operation: Operation, stage: Stage) {
        let before = self.tasks.insert(ticket, (operation, stage));
        assert!(before.is_none(), "{ticket:?} is used twice");
    }

    fn begin(&mut self, reader: &mut Reader, ticket: Ticket, operation: Operation, may_use_map: bool) {
        let range = operation.range();
        let token = match ticket {
            _ if self.chain.is_none() => return self.wait(ticket, operation, Stage::Sources),
            Ticket::Origin(read) if self.is_flat() => {
                return self.steps.push_back(ResolverAction::Origin(read, range, None));
            }
            Ticket::Op(token) if self.is_flat() => return self.steps.push_back(ResolverAction::Head(token, operation)),
            Ticket::Op(token) if self.snapshot.is_none() => token,
            _ => return self.walk_chain(reader, ticket, operation, None),
        };
        let for_head = match operation {
            // The bitmap would miss a newer holder's writes, so the members must still confirm this holder (rule 17).
            Operation::Read { .. } if may_use_map && self.is_unwritten(reader, range) => Operation::Confirm { range },
            Operation::ReadAhead { .. } if self.is_unwritten(reader, range) => {
                return self.steps.push_back(ResolverAction::Done(token, Ok(Outcome::Skipped)));
            }
            Operation::Status { .. } => Operation::List {
                range,
                above: Version::ZERO,
                is_status: true,
            },
            Operation::Discard { .. } if !self.planted.is(Planted::CloneDiscardsAsAbsence) => Operation::Zero { range },
            _ => operation.clone(),
        };
        self.wait(ticket, operation, Stage::Head);
        self.steps.push_back(ResolverAction::Head(token, for_head));
    }

    /// Returns whether the clone's bitmap shows no written block in `range`. If the bitmap is not cached, returns
    /// `false` and loads it for later reads.
    fn is_unwritten(&mut self, reader: &mut Reader, range: BlockRange) -> bool {
        // The bitmap omits blocks that flatten has copied, and the origin may be gone precisely because all were
        // copied.
        if self
            .chain
            .as_ref()
            .is_some_and(|chain| matches!(chain.end, ChainEnd::Gone(_)) || chain.ends_in_backup())
        {
            return false;
        }
        let chunk = range.chunk();
        if let Some(map) = reader.maps.get((MapOwner::Head(self.handle), chunk)) {
            return !map.has_any(range);
        }
        let has_origin = self
            .levels()
            .first()
            .is_some_and(|origin| u64::from(chunk.0) < origin.size.chunks());
        if has_origin && self.filling.len() < MAP_FILLS_MAX && !self.filling.contains_key(&chunk) {
            self.filling.insert(chunk, ChunkMap::default());
            let list = Operation::List {
                range: BlockRange::full_chunk(chunk),
                above: Version::ZERO,
                is_status: false,
            };
            self.steps
                .push_back(ResolverAction::Head(OpToken(FILL_TOKENS + u64::from(chunk.0)), list));
        }
        false
    }

    fn map_listed(&mut self, reader: &mut Reader, chunk: ChunkIndex, result: Result<Outcome, OpError>) {
        let Some(mut map) = self.filling.remove(&chunk) else {
            return;
        };
        match result {
            Ok(Outcome::Listed(runs)) => map.add_listed(&runs),
            _ => map.add(0..BLOCKS_PER_CHUNK),
        }
        reader.maps.insert((MapOwner::Head(self.handle), chunk), map);
    }

    /// Handles the result of an operation on the clone's own blocks, and goes on to the origin snapshots for blocks
    /// that the clone has not written. Read data must already be decrypted.
    pub(super) fn head_done(&mut self, reader: &mut Reader, token: OpToken, result: Result<Outcome, OpError>) {
        if let Some(chunk) = token.0.checked_sub(FILL_TOKENS) {
            return self.map_listed(reader, ChunkIndex(chunk as u32), result);
        }
        let ticket = Ticket::Op(token);
        let Some((operation, stage)) = self.tasks.remove(&ticket) else {
            return self.steps.push_back(ResolverAction::Done(token, result));
        };
        let range = operation.range();
        // Updating the bitmap now is early enough: no read of these blocks runs before the write has ended (rule 15).
        if !operation.is_read() {
            let map = reader.maps.get((MapOwner::Head(self.handle), range.chunk()));
            if let Some(map) = map.or(self.filling.get_mut(&range.chunk())) {
                map.add(range.start()..range.end());
            }
        }
        let needs_origin = matches!(operation, Operation::Read { .. } | Operation::Status { .. });
        match result {
            Ok(_) if needs_origin && stage == Stage::OutdatedHead => self.begin(reader, ticket, operation, false),
            Ok(outcome) if needs_origin => self.walk_chain(reader, ticket, operation, Some(outcome)),
            // Only a read-ahead gets here. It is skipped if it needs the origin, which might make it wait.
            Ok(Outcome::Read(read)) if read.blocks.iter().any(|block| block.content == Content::Absent) => {
                self.steps.push_back(ResolverAction::Done(token, Ok(Outcome::Skipped)));
            }
            result => self.steps.push_back(ResolverAction::Done(token, result)),
        }
    }

    /// Starts looking up blocks in the chain of snapshots, nearest first. For a clone, `head` is the result from the
    /// clone's own blocks, and only the blocks that it has not written are looked up.
    fn walk_chain(&mut self, reader: &mut Reader, ticket: Ticket, operation: Operation, head: Option<Outcome>) {
        let mut range = operation.range();
        let lane = match ticket {
            Ticket::Op(_) if self.snapshot.is_some() => Lane::Snapshot,
            Ticket::Op(_) => Lane::Clone,
            Ticket::Origin(_) => Lane::Copy,
        };
        let goal = match (&operation, head) {
            (Operation::Read { .. }, Some(Outcome::Read(mut read))) => {
                if self.planted.is(Planted::CloneDiscardsAsAbsence) {
                    let discarded = read.blocks.iter_mut().filter(|block| block.content == Content::Absent);
                    discarded.for_each(|block| *block = BlockState::ABSENT);
                }
                WalkGoal::Blocks(split(&read.blocks, &read.bytes))
            }
            (Operation::Read { .. }, _) => {
                range = between(range, range.start(), range.end().min(range.start() + FRAME_BLOCKS_MAX));
                let blocks = vec![Block::without_data(Content::Absent); range.count() as usize];
                WalkGoal::Blocks(blocks)
            }
            (Operation::Status { .. }, Some(Outcome::Listed(runs))) => WalkGoal::Status(runs),
            (Operation::Status { .. }, _) => WalkGoal::Status(vec![(range.count(), BlockChange::Unchanged)]),
            (Operation::List { above, .. }, _) => WalkGoal::Changes(*above),
            _ => unreachable!("a snapshot is only read, not {operation:?}"),
        };
        self.wait(ticket, operation, Stage::Chain);
        let chain = self.chain.clone().expect("tasks wait for the chain");
        reader.walk((self.handle, ticket), lane, chain, range, goal);
    }

    /// Handles the result of a lookup of blocks in the chain of snapshots, and returns it to the requester that
    /// `ticket` identifies.
    pub(super) fn chain_done(&mut self, reader: &mut Reader, ticket: Ticket, walked: WalkOutcome) {
        let (operation, _) = self.tasks.remove(&ticket).expect("a task outlives its walk");
        let WalkOutcome::Done(result) = walked else {
            self.needs_sources = true;
            return self.wait(ticket, operation, Stage::Sources);
        };
        let (read, range) = match ticket {
            Ticket::Op(token) => return self.steps.push_back(ResolverAction::Done(token, result)),
            Ticket::Origin(read) => (read, operation.range()),
        };
        let blocks = match result {
            Ok(Outcome::Read(start)) if start.bytes.is_empty() && range.count() > FRAME_BLOCKS_MAX => {
                // Query the block status to learn how far the hole extends.
                return self.walk_chain(reader, ticket, Operation::Status { range }, None);
            }
            Ok(Outcome::Read(start)) => Some(OriginBlocks::Read(start)),
            Ok(Outcome::Status(runs)) => {
                let hole: u32 = runs.iter().take_while(|(_, data)| !data).map(|(count, _)| count).sum();
                Some(OriginBlocks::Zeroes(hole.max(FRAME_BLOCKS_MAX)))
            }
            _ => None,
        };
        self.steps.push_back(ResolverAction::Origin(read, range, blocks));
    }
}
