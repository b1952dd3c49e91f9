//! Batch planning: decides which queued requests go into the next batch. Checks conflicts, versions, index availability
//! and free space before any device block is allocated.

mod buffered;
mod overwrite;
mod ranges;
mod views;

use std::ops::Range;

use bytes::Bytes;
use cairn_proto::block::{ApplyMode, BlockState, Content};
use cairn_proto::checksum::Checksums;
use cairn_proto::ids::{Epoch, Generation, GroupId, Version, VolumeId};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::message::WritePurpose;
use cairn_proto::time::Time;
use cairn_proto::units::BlockRange;

use self::ranges::Ranges;
use crate::store::InlineVec;
use crate::store::api::{Note, NoteSubject, StoreError, StoreRequest, Ticket, WriteContent};
use crate::store::background::compaction::Compression;
use crate::store::background::merge::MergeState;
use crate::store::background::reclaim::Reclaim;
use crate::store::commit::checkpoint::Checkpoints;
use crate::store::commit::staging::StagedData;
use crate::store::context::Context;
use crate::store::format::directory::{growth_blocks_max, note_bytes_max};
use crate::store::format::entry::{Entry, Hole, UniformHole};
use crate::store::format::location::Location;
use crate::store::format::record::{Record, Target, body_capacity};
use crate::store::index::Replica;
use crate::store::index::load::RequestKind;
use crate::store::index::visible::{MissingParts, VisibleEntries};
use crate::store::io::Origin;
use crate::store::limits::{
    BATCH_BLOCKS_MAX, BATCH_FREED_BLOCKS_MAX, CHECKPOINTS_FOR_SPACE, HEADROOM_KEPT_PERCENT, LEAVES_PER_CHANGE,
    NOTE_BYTES_MAX, PAGE_ENTRIES, PAGES_PER_CHUNK, REQUEST_BLOCKS_MAX, SYNCED_MARKS_MAX, StoreLimits,
};

/// A request that is queued for a batch.
#[derive(Debug)]
pub(crate) struct QueuedRequest {
    pub(crate) ticket: Ticket,
    pub(crate) since: Time,
    pub(crate) request: StoreRequest,
    pub(crate) origin: Origin,
    /// Location of the request's data, if that is written before its batch.
    pub(crate) staged: Option<StagedData>,
    /// Value of the checkpoint counter when the request first found the device too full. The request fails if
    /// `CHECKPOINTS_FOR_SPACE` further checkpoints do not free enough space.
    pub(crate) waits_since_checkpoint: Option<u64>,
    /// Number of completed merge passes at the time this request began to wait for one to free space. A merge pass
    /// moves all buffered small writes into the index pages, which frees the blocks that they replaced. The request
    /// waits for at most two passes.
    pub(crate) waits_since_pass: Option<u64>,
}

/// A log record whose data has not been assigned device blocks yet.
#[derive(Debug)]
pub(crate) enum Draft {
    Ready(Record),
    Data {
        at: Target,
        version: Version,
        checksums: Checksums,
        bytes: Bytes,
        is_buffered: bool,
    },
    Copy {
        at: Target,
        blocks: Vec<BlockState>,
        bytes: Bytes,
    },
}

impl Draft {
    pub(crate) fn blocks(&self) -> u32 {
        match self {
            Draft::Ready(_) => 0,
            Draft::Data { bytes, .. } | Draft::Copy { bytes, .. } => (bytes.len() / BLOCK_BYTES) as u32,
        }
    }

    /// Returns the encoded size of the record in bytes if its data is in one extent. Each further extent adds
    /// [`EXTENT_BYTES`].
    pub(crate) fn record_bytes(&self) -> usize {
        match self {
            Draft::Ready(record) => record.encoded_bytes(),
            Draft::Data { checksums, .. } => Record::data_bytes(checksums.len(), 1),
            Draft::Copy { blocks, .. } => Record::copy_bytes(blocks.len()),
        }
    }
}

/// Size in bytes of one data extent in a log record.
const EXTENT_BYTES: usize = 8;

/// The planner's decision about a queued request.
pub(crate) enum Verdict {
    /// The request stays queued, waiting for a later batch, an index page or free space.
    Wait,
    /// The batch is too full for the request.
    BatchFull,
    Respond(Result<(), StoreError>),
    Accept(Plan),
}

impl Verdict {
    fn seal(volume: VolumeId, generation: Generation) -> Verdict {
        Verdict::Accept(Plan::of(Record::Seal { volume, generation }))
    }
}

/// The change that a request adds to a batch, and its cost in space.
#[derive(PartialEq)]
pub(crate) struct Plan {
    change: Change,
    /// Maximum encoded size of the request's records, in bytes.
    bytes_max: usize,
    /// Number of data blocks that the request allocates.
    blocks: u32,
    /// Number of data blocks that the request frees.
    freed_blocks: u32,
    /// Number of compressed blocks that the request replaces. It frees no space for certain, because their containers
    /// may hold other blocks.
    compressed_blocks: u32,
    /// Number of index pages that the request creates. Each takes one device block.
    new_pages: u32,
    /// Maximum number of index pages and leaves that the request dirties.
    pages: u32,
    /// Whether the request copies blocks to bring the replicas of a group back in sync. The group may be unavailable
    /// until that repair is done.
    is_repair: bool,
    /// Whether the data is copied from another replica of the group, rather than from the snapshot that the volume was
    /// cloned from.
    is_replica_copy: bool,
    /// Whether the write rolls back an earlier, refused write by restoring the previous content. The group is blocked
    /// until the rollback is done, so no client can free space meanwhile. It may therefore use part of the space
    /// reserved for overwrites.
    is_undo: bool,
    /// Maximum number of bytes by which the request grows each checkpoint's top-level directory, which stores metadata
    /// such as volume descriptors and tables of snapshots.
    root_bytes: usize,
    /// Whether the request stores the first metadata blob for a volume or group, rather than replacing an existing one.
    is_new_subject: bool,
}

#[derive(PartialEq)]
enum Change {
    /// A finished log record without data. Boxed to keep the plans of writes small.
    Record(Box<Record>),
    /// Writes the request's data to these subranges of its block range. The other blocks already hold a newer version.
    Runs(InlineVec<BlockRange>),
    /// Writes the request's data to these block ranges, and puts their index entries into the chunk's buffer of small
    /// writes instead of its index pages.
    Buffered(InlineVec<BlockRange>),
}

/// A batch being built.
#[derive(Debug, Default)]
pub(crate) struct BatchBuilder {
    pub(crate) requests: Vec<(Ticket, Time)>,
    pub(crate) drafts: Vec<Draft>,
    pub(crate) blocks: u32,
    /// Number of the `blocks` that are on the device already.
    pub(crate) staged_blocks: u32,
    /// Number of data blocks that the batch's discards and zeroes free.
    freed_by_holes: u32,
    /// Number of requests of guests, without those whose data was staged.
    pub(crate) guest_writes: u32,
    pub(crate) has_quiet_guest: bool,
    pub(crate) bytes_max: usize,
    pub(crate) pages: u64,
    root_bytes: usize,
    ranges: Ranges,
    /// Groups whose replica this batch creates or drops.
    created_or_dropped: Vec<GroupId>,
    /// Volumes whose view table (table of snapshots) is replaced by this batch, or by a request that is still waiting.
    /// Changes to their blocks must wait for a later batch.
    new_tables: Vec<VolumeId>,
    /// Volumes for which a request to update the snapshot state (`SetViews`) is in this batch or waiting. A later such
    /// request must not overtake it.
    pending_views: Vec<VolumeId>,
}

impl BatchBuilder {
    /// Makes this an empty batch, which keeps the capacity of its lists.
    pub(crate) fn clear(&mut self) {
        // The pattern names every field, so that a new one can't be forgotten.
        let BatchBuilder {
            requests,
            drafts,
            blocks,
            staged_blocks,
            freed_by_holes,
            guest_writes,
            has_quiet_guest,
            bytes_max,
            pages,
            root_bytes,
            ranges,
            created_or_dropped,
            new_tables,
            pending_views,
        } = self;
        (*blocks, *staged_blocks, *freed_by_holes, *guest_writes) = (0, 0, 0, 0);
        (*has_quiet_guest, *bytes_max, *pages, *root_bytes) = (false, 0, 0, 0);
        requests.clear();
        drafts.clear();
        ranges.clear();
        created_or_dropped.clear();
        new_tables.clear();
        pending_views.clear();
    }

    /// Whether the batch conflicts with a change to the blocks `at`: it overlaps them, creates or drops their replica,
    /// or replaces their volume's table of snapshots.
    pub(crate) fn conflicts_with(&self, at: &Target) -> bool {
        self.created_or_dropped.contains(&at.group)
            || self.new_tables.contains(&at.group.volume)
            || self.ranges.overlaps(at)
    }

    /// Records that `request` stays queued. If it is a `SetViews` request, which updates a volume's snapshot state,
    /// later changes to that volume must wait too, so that they do not overtake it.
    pub(crate) fn keep_order(&mut self, request: &StoreRequest) {
        if let StoreRequest::SetViews { volume, .. } = request {
            self.pending_views.push(*volume);
            self.new_tables.push(*volume);
        }
    }

    pub(crate) fn add_range(&mut self, at: &Target) {
        self.ranges.add(at);
    }

    /// Whether any request in the batch affects `group`.
    fn has_group(&self, group: GroupId) -> bool {
        self.created_or_dropped.contains(&group) || self.ranges.has_group(group)
    }
}

/// Validates the parts of a request that do not depend on the store's state, such as lengths and version ranges.
pub(crate) fn check_request(request: &StoreRequest) -> Result<(), StoreError> {
    match request {
        StoreRequest::Write {
            range,
            version,
            content,
            ..
        } => {
            if *version == Version::ZERO {
                return Err(StoreError::Invalid("a write must have a non-zero version"));
            }
            check_version(*version)?;
            match content {
                WriteContent::Data { bytes, checksums } => {
                    check_blocks(range)?;
                    if bytes.len() != range.bytes() || checksums.len() != range.count() as usize {
                        return Err(StoreError::Invalid(
                            "the data length and checksum count of a write must match its block count",
                        ));
                    }
                }
                WriteContent::Zero | WriteContent::Discard => {}
            }
            Ok(())
        }
        StoreRequest::Copy {
            range, blocks, bytes, ..
        } => {
            check_blocks(range)?;
            let data = blocks
                .iter()
                .filter(|block| matches!(block.content, Content::Data(_)))
                .count();
            if blocks.len() != range.count() as usize || bytes.len() != data * BLOCK_BYTES {
                return Err(StoreError::Invalid(
                    "the block count and data length of a copy must match its range",
                ));
            }
            blocks.iter().try_for_each(check_copied)
        }
        StoreRequest::CreateReplica { config: note, .. } | StoreRequest::PutNote { note, .. }
            if note.bytes.len() > NOTE_BYTES_MAX =>
        {
            Err(StoreError::Invalid(
                "the metadata record to store with the replica is too long",
            ))
        }
        StoreRequest::CopyHole { block, .. } if !block.content.is_hole() => Err(StoreError::Invalid(
            "a request to copy a hole must not contain data blocks",
        )),
        StoreRequest::CopyHole { block, .. } => check_copied(block),
        StoreRequest::SetViews { synced_through, .. } if synced_through.len() > SYNCED_MARKS_MAX => Err(
            StoreError::Invalid("the snapshot list has too many replica sync positions"),
        ),
        _ => Ok(()),
    }
}

fn check_copied(block: &BlockState) -> Result<(), StoreError> {
    if block.version == Version::ZERO && matches!(block.content, Content::Data(_) | Content::Zero) {
        return Err(StoreError::Invalid(
            "a copied block that was written must have a non-zero version",
        ));
    }
    check_version(block.version)
}

fn check_version(version: Version) -> Result<(), StoreError> {
    if !version.is_storable() {
        return Err(StoreError::Invalid("a block version must fit in 60 bits"));
    }
    Ok(())
}

fn check_blocks(range: &BlockRange) -> Result<(), StoreError> {
    if range.count() > REQUEST_BLOCKS_MAX {
        return Err(StoreError::Invalid("a request may contain at most 256 blocks of data"));
    }
    Ok(())
}

/// Decides which queued requests are included in the batch being built.
pub(crate) struct Planner<'a> {
    pub(crate) cx: &'a mut Context,
    pub(crate) checkpoints: &'a mut Checkpoints,
    pub(crate) reclaim: &'a mut Reclaim,
    pub(crate) merges: &'a mut MergeState,
    pub(crate) compression: &'a mut Compression,
    /// The result of [`Checkpoints::reserve`]. It holds for the whole batch, because planning changes neither the index
    /// nor the free-space map.
    pub(crate) reserve: u64,
}

impl Planner<'_> {
    /// Decides whether a queued request joins the batch: determines what it would change, whether the required index
    /// parts are in memory, and whether there is enough free space.
    pub(crate) fn evaluate(&mut self, building: &BatchBuilder, queued: &mut QueuedRequest) -> Verdict {
        let verdict = self.plan(building, &queued.request);
        let Verdict::Accept(plan) = verdict else { return verdict };
        if !building.has_room(&plan, &self.cx.limits) {
            return Verdict::BatchFull;
        }
        match self.admit(building, &plan, queued) {
            Ok(true) => Verdict::Accept(plan),
            Ok(false) => Verdict::Wait,
            Err(error) => Verdict::Respond(Err(error)),
        }
    }

    /// Determines the change that `request` would make, without checking free space.
    fn plan(&mut self, building: &BatchBuilder, request: &StoreRequest) -> Verdict {
        match request {
            StoreRequest::Seal { volume, generation } => match self.cx.index.seal_of(*volume) >= *generation {
                true => Verdict::Respond(Ok(())),
                false => Verdict::seal(*volume, *generation),
            },
            StoreRequest::RemoveSeal { volume } => {
                let has_replica = self.cx.index.replicas().keys().any(|group| group.volume == *volume);
                if has_replica || self.cx.index.seal_of(*volume) == Generation::NONE {
                    return Verdict::Respond(Ok(()));
                }
                Verdict::seal(*volume, Generation::NONE)
            }
            StoreRequest::CreateReplica { group, .. } | StoreRequest::DropReplica { group, .. }
                if building.has_group(*group) || building.pending_views.contains(&group.volume) =>
            {
                Verdict::Wait
            }
            StoreRequest::CreateReplica {
                group,
                role,
                epoch,
                config,
            } => self.plan_replica(*group, *role, *epoch, config),
            StoreRequest::PutNote { subject, note } => self.plan_note(*subject, note),
            StoreRequest::DropReplica { group, epoch } => {
                let held = self.cx.index.replicas().get(group);
                if held.is_none_or(|replica| replica.epoch > *epoch) {
                    return Verdict::Respond(Ok(()));
                }
                Verdict::Accept(Plan::of(Record::DropReplica { group: *group }))
            }
            StoreRequest::SetViews {
                volume,
                table,
                synced_through,
                ..
            } => self.plan_views(building, *volume, table, synced_through),
            StoreRequest::RaiseFloor {
                group, layer, chunk, ..
            } => self.plan_blocks(
                building,
                request,
                Target::new(*group, *layer, BlockRange::full_chunk(*chunk)),
            ),
            StoreRequest::Write {
                group, layer, range, ..
            }
            | StoreRequest::Copy {
                group, layer, range, ..
            }
            | StoreRequest::CopyHole {
                group, layer, range, ..
            } => self.plan_blocks(building, request, Target::new(*group, *layer, *range)),
            StoreRequest::SaveScrub { state } => Verdict::Accept(Plan::of(Record::Scrub(*state))),
            StoreRequest::ChangeDoubts(change) => Verdict::Accept(Plan::of(Record::Doubts(*change))),
            StoreRequest::Read { .. }
            | StoreRequest::Collect { .. }
            | StoreRequest::Scrub { .. }
            | StoreRequest::Compact { .. }
            | StoreRequest::ClearRegions
            | StoreRequest::ReturnHome
            | StoreRequest::Compress
            | StoreRequest::CompactRead { .. } => unreachable!("these are not queued"),
        }
    }

    fn plan_note(&self, subject: NoteSubject, note: &Note) -> Verdict {
        if subject.level() > self.cx.level {
            return Verdict::Respond(Err(StoreError::Invalid(
                "the metadata record requires a newer feature level than the device has",
            )));
        }
        if !self.cx.index.accepts_note(subject, note) {
            return Verdict::Respond(Ok(()));
        }
        self.accept_with_note(
            Record::Note {
                subject,
                note: note.clone(),
            },
            subject,
            note,
        )
    }

    /// Accepts `record`, which stores the metadata blob `note` for `subject`, into the batch. Accounts for the extra
    /// space that the note takes in each checkpoint.
    fn accept_with_note(&self, record: Record, subject: NoteSubject, note: &Note) -> Verdict {
        let held = self.cx.index.notes().get(subject);
        Verdict::Accept(Plan {
            root_bytes: note_bytes_max(note).saturating_sub(held.map_or(0, note_bytes_max)),
            is_new_subject: held.is_none()
                && !matches!(
                    subject,
                    NoteSubject::Cluster | NoteSubject::Server | NoteSubject::TestOnly
                ),
            ..Plan::of(record)
        })
    }

    fn plan_replica(&mut self, group: GroupId, role: u8, epoch: Epoch, config: &Note) -> Verdict {
        let subject = NoteSubject::Group(group);
        let incarnation = self.cx.index.notes().get(subject).map(|held| held.incarnation);
        let is_known = |replica: &Replica| {
            let new = (config.incarnation, epoch);
            let held = (incarnation.unwrap_or_default(), replica.epoch);
            new < held || (new, role) == (held, replica.role)
        };
        if self.cx.index.replicas().get(&group).is_some_and(is_known) {
            return Verdict::Respond(Ok(()));
        }
        if self.cx.index.pending_deletes().contains(&group) {
            // Fail instead of waiting: reclamation may take minutes, and a later holder's seal would wait behind this
            // request. A blocked reclamation is retried.
            let stuck = self.reclaim.retry(group);
            return Verdict::Respond(Err(stuck.unwrap_or(StoreError::Reclaiming)));
        }
        let record = Record::Replica {
            group,
            role,
            epoch,
            config: config.clone(),
        };
        self.accept_with_note(record, subject, config)
    }

    fn plan_blocks(&mut self, building: &BatchBuilder, request: &StoreRequest, at: Target) -> Verdict {
        if building.conflicts_with(&at) || self.frees_too_much(building, request, &at) {
            return Verdict::Wait;
        }
        if let Err(error) = self.cx.index.check_view(at.key()) {
            return Verdict::Respond(Err(error));
        }
        match self.plan_buffered(building, request, at) {
            Some(plan) => Verdict::Accept(plan),
            None if self.cx.index.has_table(at.group) => self.plan_in_view(request, at),
            None => self
                .plan_content(request, at)
                .unwrap_or_else(|missing| self.wait_for(missing)),
        }
    }

    /// Whether `request` may free so many blocks that applying the batch would keep the thread from other guests for
    /// too long (rule DS8). Judges by the size of the request, because counting its blocks is nearly as costly.
    fn frees_too_much(&self, building: &BatchBuilder, request: &StoreRequest, at: &Target) -> bool {
        let is_hole = match request {
            StoreRequest::Write { content, .. } => !matches!(content, WriteContent::Data { .. }),
            other => matches!(other, StoreRequest::CopyHole { .. }),
        };
        is_hole
            && building.freed_by_holes + at.range.count() > BATCH_FREED_BLOCKS_MAX
            && self.cx.io.has_other_guest(at.group.volume)
    }

    /// Plans the change that `request` makes to the content or versions of the blocks `at`. It is a write, a copy or a
    /// `RaiseFloor` request. Fails if a required part of the index is not in memory.
    fn plan_content(&self, request: &StoreRequest, at: Target) -> Result<Verdict, MissingParts> {
        let shown = &self.cx.index.visible_entries(&at)?;
        let Some(plan) = self.plan_overwrite(shown, request, at) else {
            return Ok(self.plan_range(shown, request, at));
        };
        debug_assert!(matches!(self.plan_range(shown, request, at), Verdict::Accept(general) if general == plan));
        Ok(Verdict::Accept(plan))
    }

    /// Plans any change of `request` to the blocks `at`, whose index entries are `shown`.
    fn plan_range(&self, shown: &VisibleEntries<'_>, request: &StoreRequest, at: Target) -> Verdict {
        if self.is_inconsistent(shown) {
            return Verdict::Respond(Err(StoreError::IndexDamaged));
        }
        let plan = match request {
            StoreRequest::Write { version, content, .. } => match content {
                WriteContent::Data { .. } => self.plan_data(shown, at, *version),
                WriteContent::Zero => self.plan_hole(at, Hole::Zero, *version, ApplyMode::IfNewer),
                WriteContent::Discard => self.plan_hole(at, Hole::Absent, *version, ApplyMode::IfNewer),
            },
            StoreRequest::CopyHole { block, apply, .. } => {
                let hole = match block.content {
                    Content::Zero => Hole::Zero,
                    _ => Hole::Absent,
                };
                self.plan_hole(at, hole, block.version, *apply)
            }
            StoreRequest::Copy { blocks, apply, .. } => self.plan_copy(shown, at, blocks, *apply),
            StoreRequest::RaiseFloor { version, .. } => self.plan_floor(at, *version),
            _ => unreachable!("only writes, copies and floors are judged here"),
        };
        let puts_back = matches!(
            request,
            StoreRequest::Write {
                purpose: WritePurpose::Undo,
                ..
            }
        );
        match plan.map(|plan| Plan {
            is_undo: puts_back,
            ..plan
        }) {
            None => Verdict::Respond(Ok(())),
            Some(plan) if plan.is_new_data() && self.cx.full_volumes.contains(&at.group.volume) => {
                Verdict::Respond(Err(StoreError::NoSpace))
            }
            Some(plan) => Verdict::Accept(plan),
        }
    }

    /// Starts loading the `missing` parts of the index. The request waits, or fails if they cannot be loaded.
    fn wait_for(&mut self, missing: MissingParts) -> Verdict {
        match self.cx.fetch(missing, RequestKind::Write) {
            Ok(()) => Verdict::Wait,
            Err(error) => Verdict::Respond(Err(error)),
        }
    }

    /// Whether the index entries in `shown` are inconsistent: two refer to the same device block, or one refers to a
    /// block not marked as used in the free-space map. Freeing such a block would corrupt its other owner's data.
    fn is_inconsistent(&self, shown: &VisibleEntries<'_>) -> bool {
        let is_known = |place: u64| self.cx.space.marked().get(place);
        let mut last = None;
        let mut is_rising = true;
        let raw_place = |location| match location {
            Location::Raw(place) => Some(place),
            Location::Compressed { .. } => None,
        };
        for location in shown.locations() {
            if !location.places().all(is_known) {
                return true;
            }
            is_rising &= raw_place(location).is_none_or(|place| last.replace(place) < Some(place));
        }
        !is_rising && has_duplicates(shown.locations().filter_map(raw_place).collect())
    }

    fn plan_data(&self, shown: &VisibleEntries<'_>, at: Target, version: Version) -> Option<Plan> {
        let applies = |_, held: &Entry| ApplyMode::IfNewer.applies(held.version(), version);
        let cost = |run: &BlockRange| {
            (
                run.count(),
                Record::data_bytes(run.count() as usize, run.count() as usize),
            )
        };
        plan_runs(shown, at.range, applies, cost)
    }

    fn plan_copy(
        &self,
        shown: &VisibleEntries<'_>,
        at: Target,
        blocks: &[BlockState],
        apply: ApplyMode,
    ) -> Option<Plan> {
        let applies = |i: usize, held: &Entry| {
            let mut held = held.state();
            if self.cx.index.is_damaged(at.key(), at.range.start() + i as u32) {
                held.content = Content::Damaged;
            }
            apply.copies(&held, &blocks[i])
        };
        let cost = |run: &BlockRange| {
            let copied = &blocks[part_of(at.range, run)];
            (data_blocks(copied) as u32, Record::copy_bytes(copied.len()))
        };
        let plan = plan_runs(shown, at.range, applies, cost)?;
        // Copies from a clone's origin are not repairs: no group is blocked on them.
        let is_own = blocks.iter().any(|block| block.version > Version::OF_ORIGIN);
        let is_resync = matches!(apply, ApplyMode::Resync(_));
        let is_repair = !is_resync && is_own;
        let is_of_replica = is_resync || is_own;
        Some(Plan {
            is_repair,
            is_replica_copy: is_of_replica,
            ..plan
        })
    }

    fn plan_hole(&self, at: Target, hole: Hole, version: Version, apply: ApplyMode) -> Option<Plan> {
        let index = &self.cx.index;
        let gives_way = match index.has_table(at.group) {
            true => index.cost_of_hole(&at, UniformHole { hole, version }, apply)?,
            false => index.hole_effect(at.key(), at.range, version, apply)?,
        };
        let record = match (apply, hole) {
            (ApplyMode::IfNewer, Hole::Zero) => Record::Zero { at, version },
            (ApplyMode::IfNewer, Hole::Absent) => Record::Discard { at, version },
            // A hole never repairs a damaged block.
            (ApplyMode::Repair, _) => return None,
            (ApplyMode::Resync(generation), _) => Record::ResyncHole {
                at,
                hole: UniformHole { hole, version },
                generation,
            },
        };
        Some(Plan {
            freed_blocks: gives_way.data,
            compressed_blocks: gives_way.compressed,
            new_pages: gives_way.new_pages,
            pages: gives_way.pages + LEAVES_PER_CHANGE,
            ..Plan::of(record)
        })
    }

    fn plan_floor(&self, at: Target, version: Version) -> Option<Plan> {
        let lower = self.cx.index.has_absent_below(at.key(), version);
        lower.then(|| Plan {
            pages: PAGES_PER_CHUNK + LEAVES_PER_CHANGE,
            ..Plan::of(Record::Floor {
                group: at.group,
                layer: at.layer,
                chunk: at.range.chunk(),
                version,
            })
        })
    }

    /// Checks that there is enough free space for `plan` in addition to the batch so far, and enough memory for its
    /// index changes. `Ok(false)` means that the request should wait and be retried.
    fn admit(&mut self, building: &BatchBuilder, plan: &Plan, queued: &mut QueuedRequest) -> Result<bool, StoreError> {
        if plan.pages > 0 && self.checkpoints.needs_backpressure(self.cx) {
            return Ok(false);
        }
        let spared = plan.reserve_to_leave(self.cx.limits.overwrite_reserve_blocks);
        let reserve = self.reserve;
        debug_assert_eq!(reserve, self.checkpoints.reserve(&self.cx.index, &self.cx.space));
        let batch = building.blocks_with(plan);
        // These blocks count as free, and need not be released or preallocated while they are only part of the
        // headroom.
        let recent = self.cx.index.recent().blocks();
        let unpromised = self.cx.space.allocator.beyond();
        let job_margin_percent = self.cx.limits.job_margin_percent;
        let headroom = match plan.headroom_to_leave_percent() {
            0 => 0,
            _ if job_margin_percent > 0 && plan.is_of_job(&queued.request) => {
                let margin = self.percent_of_usable(reserve, job_margin_percent);
                (self.headroom(reserve) + margin).saturating_sub(recent + unpromised) + batch
            }
            percent => (self.headroom(reserve) * percent / 100).saturating_sub(recent + unpromised),
        };
        // The last batch of a guest may extend into the headroom, so that a device that refuses writes also reports
        // itself as full.
        let needed = reserve + spared + batch.max(headroom);
        let space = &mut self.cx.space;
        if space.free() >= needed {
            return Ok(space.request_available(u64::from(building.blocks + plan.blocks)));
        }
        // These blocks become free without a checkpoint, as soon as the reads, the discard and the rewrite of
        // containers in flight have completed.
        let unread = space.free() + space.quarantined() + space.being_discarded() + self.compression.borrowed_blocks();
        if unread >= needed {
            return Ok(false);
        }
        // The batch so far is estimated at its worst case, so let a later batch evaluate the request on its own.
        // Checkpoints whose freed space went to earlier requests do not count towards its wait limit.
        if !building.drafts.is_empty() {
            queued.waits_since_checkpoint = None;
            return Ok(false);
        }
        let mut soon = unread + self.checkpoints.to_be_freed(space) + space.being_zeroed();
        if headroom <= batch {
            space.note_needed(needed);
            soon += recent + space.expected_prealloc();
        }
        // Merging frees the blocks that buffered changes have replaced. Wait for two passes, because one in progress
        // may already be past some of them.
        let passes = self.merges.passes();
        if soon < needed
            && self.cx.index.changes_buffered() > 0
            && passes < *queued.waits_since_pass.get_or_insert(passes) + 2
        {
            self.merges.begin_pass();
            return Ok(false);
        }
        let since = *queued
            .waits_since_checkpoint
            .get_or_insert(self.cx.io.counters.checkpoints);
        if soon < needed || self.cx.io.counters.checkpoints >= since + CHECKPOINTS_FOR_SPACE {
            let lacking = needed.saturating_sub(soon);
            if self
                .compression
                .may_relieve(self.cx.io.now(), &self.cx.index, queued.since, lacking)
            {
                if soon < needed {
                    queued.waits_since_checkpoint = None;
                }
                return Ok(false);
            }
            return Err(StoreError::NoSpace);
        }
        self.checkpoints.request_for_space();
        Ok(false)
    }

    /// Returns the number of blocks that new guest data must leave free in addition to the reserves for the log,
    /// checkpoints and overwrites. `reserve` is the number of blocks reserved for the log and checkpoints.
    fn headroom(&self, reserve: u64) -> u64 {
        self.percent_of_usable(reserve, self.cx.limits.headroom_percent)
    }

    fn percent_of_usable(&self, reserve: u64, percent: u64) -> u64 {
        let all = self.cx.space.allocator.space();
        (all.end - all.start).saturating_sub(reserve + self.cx.limits.overwrite_reserve_blocks) * percent / 100
    }
}

fn has_duplicates(mut places: Vec<u64>) -> bool {
    places.sort_unstable();
    places.windows(2).any(|pair| pair[0] == pair[1])
}

/// Returns the number of log pages needed for `bytes` bytes of records.
pub(crate) fn pages_for(bytes: usize) -> usize {
    let mut pages = 1;
    while body_capacity(pages) < bytes {
        pages += 1;
    }
    pages
}

/// Plans a change to the blocks of `range` to which a request applies; returns `None` if there are none. `applies`
/// receives a block's offset in the range and its current index entry. `cost` returns the number of data blocks and the
/// maximum record size in bytes for a subrange of consecutive blocks.
fn plan_runs(
    shown: &VisibleEntries<'_>,
    range: BlockRange,
    applies: impl Fn(usize, &Entry) -> bool,
    cost: impl Fn(&BlockRange) -> (u32, usize),
) -> Option<Plan> {
    let mut runs: InlineVec<BlockRange> = InlineVec::new();
    let mut open = None;
    let mut gives_back = 0;
    let mut compressed_blocks = 0;
    let run = |start, end| BlockRange::new(range.chunk(), start, end - start).expect("a part of the range");
    for (i, (block, held)) in (range.start()..).zip(shown.entries(true)).enumerate() {
        if applies(i, &held) {
            gives_back += u32::from(held.raw_place().is_some());
            compressed_blocks += u32::from(held.is_compressed());
            open.get_or_insert(block);
        } else if let Some(start) = open.take() {
            runs.push(run(start, block));
        }
    }
    if let Some(start) = open {
        runs.push(run(start, range.end()));
    }
    if runs.is_empty() {
        return None;
    }
    let has_run = |blocks: &Range<u32>| {
        runs.iter()
            .any(|run| run.start() < blocks.end && blocks.start < run.end())
    };
    let new_pages = shown
        .pages()
        .filter(|(page, blocks)| page.is_uniform() && has_run(blocks));
    let new_pages = new_pages.count() as u32;
    let (blocks, bytes_max) = runs.iter().map(cost).fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1));
    Some(Plan {
        change: Change::Runs(runs),
        bytes_max,
        blocks,
        freed_blocks: gives_back,
        compressed_blocks,
        new_pages,
        pages: (range.end() - 1) / PAGE_ENTRIES - range.start() / PAGE_ENTRIES + 1 + LEAVES_PER_CHANGE,
        is_repair: false,
        is_replica_copy: false,
        is_undo: false,
        root_bytes: 0,
        is_new_subject: false,
    })
}

/// Returns the offsets of the blocks of `run` relative to the start of `range`, for indexing a per-block list.
fn part_of(range: BlockRange, run: &BlockRange) -> Range<usize> {
    let first = (run.start() - range.start()) as usize;
    first..first + run.count() as usize
}

fn data_blocks(blocks: &[BlockState]) -> usize {
    let is_data = |block: &&BlockState| matches!(block.content, Content::Data(_));
    blocks.iter().filter(is_data).count()
}

impl Plan {
    fn of(record: Record) -> Plan {
        Plan {
            bytes_max: record.encoded_bytes(),
            change: Change::Record(Box::new(record)),
            blocks: 0,
            freed_blocks: 0,
            compressed_blocks: 0,
            new_pages: 0,
            pages: 0,
            is_repair: false,
            is_replica_copy: false,
            is_undo: false,
            root_bytes: 0,
            is_new_subject: false,
        }
    }

    /// Whether the request increases a volume's space usage, as opposed to overwriting, copying between replicas or
    /// restoring blocks.
    fn is_new_data(&self) -> bool {
        self.blocks > self.freed_blocks + self.compressed_blocks && !self.is_replica_copy && !self.is_undo
    }

    /// Whether `request`, of which this is the plan, is a write of a job, or a copy that flattens a clone (rule RM1).
    fn is_of_job(&self, request: &StoreRequest) -> bool {
        match request {
            StoreRequest::Write { purpose, .. } => *purpose == WritePurpose::Job,
            // The repair of a damaged block that a flatten once copied has the same version, but is no new data.
            StoreRequest::Copy { .. } => self.is_new_data(),
            _ => false,
        }
    }

    /// Returns the percentage of the headroom that this request must leave free. Overwriting compressed blocks takes
    /// space, and may use a part of it (rule CP12).
    fn headroom_to_leave_percent(&self) -> u64 {
        if self.is_new_data() {
            100
        } else if self.blocks > self.freed_blocks && !self.is_replica_copy && !self.is_undo {
            HEADROOM_KEPT_PERCENT
        } else {
            0
        }
    }

    /// Returns how many blocks of the overwrite reserve this request must leave free. That reserve, of `reserve`
    /// blocks, lets a full device still accept overwrites.
    ///
    /// - New data leaves all of it, and overwrites may use all of it.
    /// - A zeroing or discard that covers only part of a so far uniform 256-block range permanently creates an index
    ///   page. Such requests leave half; otherwise discards alone could exhaust the reserve and block all overwrites.
    /// - Repair copies also leave half: a group is not served until its members are in sync, so no client could free
    ///   anything.
    /// - Notes (metadata blobs) about new volumes and groups leave a quarter, so that existing notes can still change.
    /// - Writes that undo a refused write leave more than half, so that other volumes can still be repaired.
    fn reserve_to_leave(&self, reserve: u64) -> u64 {
        if self.blocks > self.freed_blocks && self.is_undo {
            reserve * 5 / 8
        } else if self.blocks > self.freed_blocks && !self.is_repair {
            reserve
        } else if self.blocks + self.new_pages > self.freed_blocks {
            reserve / 2
        } else if self.is_new_subject {
            reserve / 4
        } else {
            0
        }
    }
}

impl BatchBuilder {
    /// Returns the number of blocks that the batch needs after adding `plan`, including the growth of the next
    /// checkpoint.
    fn blocks_with(&self, plan: &Plan) -> u64 {
        let batch = u64::from(self.blocks + plan.blocks) + pages_for(self.bytes_max + plan.bytes_max) as u64;
        batch + growth_blocks_max(self.root_bytes + plan.root_bytes) + self.pages + u64::from(plan.pages)
    }

    fn has_room(&self, plan: &Plan, limits: &StoreLimits) -> bool {
        self.drafts.is_empty()
            || (self.blocks + plan.blocks <= limits.batch_blocks_max.min(BATCH_BLOCKS_MAX)
                && self.bytes_max + plan.bytes_max <= body_capacity(limits.batch_record_pages_max))
    }

    pub(crate) fn add_request(&mut self, queued: QueuedRequest, plan: Plan) {
        self.requests.push((queued.ticket, queued.since));
        self.blocks += plan.blocks;
        if plan.blocks == 0 {
            self.freed_by_holes += plan.freed_blocks + plan.compressed_blocks;
        }
        self.has_quiet_guest |= queued.origin == Origin::QuietGuest;
        self.root_bytes += plan.root_bytes;
        self.bytes_max += plan.bytes_max;
        self.pages += u64::from(plan.pages);
        match &queued.request {
            StoreRequest::Write {
                group, layer, range, ..
            }
            | StoreRequest::Copy {
                group, layer, range, ..
            }
            | StoreRequest::CopyHole {
                group, layer, range, ..
            } => self.add_range(&Target::new(*group, *layer, *range)),
            StoreRequest::RaiseFloor {
                group, layer, chunk, ..
            } => self.add_range(&Target::new(*group, *layer, BlockRange::full_chunk(*chunk))),
            StoreRequest::CreateReplica { group, .. } | StoreRequest::DropReplica { group, .. } => {
                self.created_or_dropped.push(*group)
            }
            _ => {}
        }
        if let Change::Record(record) = &plan.change
            && let Record::Views { volume, table, .. } = &**record
        {
            self.pending_views.push(*volume);
            self.new_tables.extend(table.is_some().then_some(*volume));
        }
        match plan.change {
            Change::Record(record) => self.drafts.push(Draft::Ready(*record)),
            Change::Runs(runs) => self.add_runs(queued.request, &runs, false),
            Change::Buffered(runs) => self.add_runs(queued.request, &runs, true),
        }
    }

    /// Adds a log record, still without device locations, for each of `runs`: the block ranges in which `request` takes
    /// effect.
    fn add_runs(&mut self, request: StoreRequest, runs: &[BlockRange], is_buffered: bool) {
        match request {
            StoreRequest::Write {
                group,
                layer,
                range,
                version,
                content: WriteContent::Data { bytes, checksums },
                ..
            } => {
                let at = Target::new(group, layer, range);
                if *runs == [range] {
                    return self.drafts.push(Draft::Data {
                        at,
                        version,
                        checksums,
                        bytes,
                        is_buffered,
                    });
                }
                self.drafts.extend(runs.iter().map(|run| {
                    let part = part_of(range, run);
                    Draft::Data {
                        at: Target { range: *run, ..at },
                        version,
                        checksums: checksums[part.clone()].into(),
                        bytes: bytes.slice(part.start * BLOCK_BYTES..part.end * BLOCK_BYTES),
                        is_buffered,
                    }
                }));
            }
            StoreRequest::Copy {
                group,
                layer,
                range,
                blocks,
                bytes,
                ..
            } => self.drafts.extend(runs.iter().map(|run| {
                let part = part_of(range, run);
                let first = data_blocks(&blocks[..part.start]) * BLOCK_BYTES;
                let end = first + data_blocks(&blocks[part.clone()]) * BLOCK_BYTES;
                Draft::Copy {
                    at: Target::new(group, layer, *run),
                    blocks: blocks[part].to_vec(),
                    bytes: bytes.slice(first..end),
                }
            })),
            other => unreachable!("{other:?} has no data"),
        }
    }
}

// Each run of a request costs at most this much on top of the per-block cost. Even when maximally scattered, all runs
// of the largest request must fit into two log pages.
const _: () = assert!((REQUEST_BLOCKS_MAX as usize / 2) * (48 + 4 + EXTENT_BYTES) <= body_capacity(2));
