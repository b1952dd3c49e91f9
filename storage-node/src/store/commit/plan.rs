//! Which requests a batch takes: what is looked at before anything gets a place.

mod buffered;
mod ranges;
mod views;

use std::ops::Range;

use bytes::Bytes;
use cairn_proto::block::{Apply, BlockState, Content};
use cairn_proto::checksum::Checksums;
use cairn_proto::ids::{Epoch, Generation, GroupId, Version, VolumeId};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;
use cairn_proto::units::BlockRange;

use self::ranges::Ranges;
use crate::store::Few;
use crate::store::api::{Note, StoreError, StoreRequest, Subject, Ticket, WriteContent};
use crate::store::background::merge::Merges;
use crate::store::background::reclaim::Reclaim;
use crate::store::commit::checkpoint::Checkpoints;
use crate::store::context::Context;
use crate::store::format::directory::{growth_blocks_max, note_bytes_max};
use crate::store::format::entry::{Entry, Hole, Uniform};
use crate::store::format::record::{Record, Target, body_capacity};
use crate::store::index::Replica;
use crate::store::index::load::For;
use crate::store::index::shown::{Missing, Shown};
use crate::store::limits::{
    BATCH_BLOCKS_MAX, CHECKPOINTS_FOR_SPACE, LEAVES_PER_CHANGE, NOTE_BYTES_MAX, PAGE_ENTRIES, PAGES_PER_CHUNK,
    REQUEST_BLOCKS_MAX, StoreLimits, WHOLE_MARKS_MAX,
};

/// A request that waits.
#[derive(Debug)]
pub(crate) struct Queued {
    pub(crate) ticket: Ticket,
    pub(crate) since: Time,
    pub(crate) request: StoreRequest,
    /// How many checkpoints there were when it was first found that the device is too full for it.
    pub(crate) waits_since_checkpoint: Option<u64>,
    /// The same for passes that merge all buffered changes.
    pub(crate) waits_since_pass: Option<u64>,
}

/// A record whose data has no place yet.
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

    /// Bytes of its record if its data is in one extent; each further extent takes [`EXTENT_BYTES`].
    pub(crate) fn record_bytes(&self) -> usize {
        match self {
            Draft::Ready(record) => record.encoded_bytes(),
            Draft::Data { checksums, .. } => Record::data_bytes(checksums.len(), 1),
            Draft::Copy { blocks, .. } => Record::copy_bytes(blocks.len()),
        }
    }
}

/// Bytes that a record takes for each extent of its data.
const EXTENT_BYTES: usize = 8;

/// What becomes of a request that was looked at.
pub(crate) enum Verdict {
    /// It waits for another batch, an index page, or space.
    Wait,
    /// The batch has no room for it.
    Full,
    Answer(Result<(), StoreError>),
    Take(Plan),
}

impl Verdict {
    fn seal(volume: VolumeId, generation: Generation) -> Verdict {
        Verdict::Take(Plan::of(Record::Seal { volume, generation }))
    }
}

/// What a request adds to a batch.
pub(crate) struct Plan {
    change: Change,
    /// Bytes that its records take at the most.
    bytes_max: usize,
    /// Blocks of data that it takes.
    blocks: u32,
    /// Blocks of data that it gives back.
    gives_back: u32,
    /// Index pages that it makes where there were none: each takes a block.
    new_pages: u32,
    /// Index pages and leaves that it makes dirty at the most.
    pages: u32,
    /// Whether it makes members of a group equal, which may have to be before anybody can use it.
    is_repair: bool,
    /// It copies what another replica has, and not the origin of a clone.
    is_of_replica: bool,
    /// Whether it puts back what a refused write has replaced. Nothing frees space while a group waits for that.
    puts_back: bool,
    /// Bytes by which its note makes a checkpoint's root grow at the most.
    root_bytes: usize,
    /// Whether it is the first note about a volume or group.
    is_new_subject: bool,
}

enum Change {
    /// In a box, which keeps the plans of writes small.
    Record(Box<Record>),
    /// The request's data goes to these blocks of its range; the others hold something newer.
    Runs(Few<BlockRange>),
    /// The same, into the buffer of their chunk.
    Buffered(Few<BlockRange>),
}

/// A batch being built.
#[derive(Default)]
pub(crate) struct Building {
    pub(crate) requests: Vec<(Ticket, Time)>,
    pub(crate) drafts: Vec<Draft>,
    pub(crate) blocks: u32,
    pub(crate) bytes_max: usize,
    pub(crate) pages: u64,
    root_bytes: usize,
    ranges: Ranges,
    /// Groups whose replica is made or dropped by this batch.
    remade: Vec<GroupId>,
    /// Volumes that get a new table by this batch, or wait for one.
    new_tables: Vec<VolumeId>,
    /// Volumes with a request `Views` that was taken or waits. No later one may pass it.
    viewed: Vec<VolumeId>,
}

impl Building {
    pub(crate) fn with_capacity(requests: usize) -> Building {
        Building {
            requests: Vec::with_capacity(requests),
            drafts: Vec::with_capacity(requests),
            ranges: Ranges::with_capacity(requests),
            ..Building::default()
        }
    }

    /// Whether a request of the batch has to do with these blocks.
    pub(crate) fn touches(&self, at: &Target) -> bool {
        self.remade.contains(&at.group) || self.new_tables.contains(&at.group.volume) || self.ranges.overlaps(at)
    }

    /// A request waits. If it is a table, later changes of its volume wait too.
    pub(crate) fn keep_order(&mut self, request: &StoreRequest) {
        if let StoreRequest::Views { volume, .. } = request {
            self.viewed.push(*volume);
            self.new_tables.push(*volume);
        }
    }

    pub(crate) fn add_range(&mut self, at: &Target) {
        self.ranges.add(at);
    }

    /// Whether anything of the batch has to do with a group.
    fn has_group(&self, group: GroupId) -> bool {
        self.remade.contains(&group) || self.ranges.has_group(group)
    }
}

/// What can be said about a request without looking at what the store holds.
pub(crate) fn check_request(request: &StoreRequest) -> Result<(), StoreError> {
    match request {
        StoreRequest::Write {
            range,
            version,
            content,
            ..
        } => {
            if *version == Version::ZERO {
                return Err(StoreError::Invalid("a write has a version"));
            }
            check_version(*version)?;
            match content {
                WriteContent::Data { bytes, checksums } => {
                    check_blocks(range)?;
                    if bytes.len() != range.bytes() || checksums.len() != range.count() as usize {
                        return Err(StoreError::Invalid(
                            "bytes and checksums of a write are as many as its blocks",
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
                    "blocks and bytes of a copy are as many as its range says",
                ));
            }
            blocks.iter().try_for_each(check_copied)
        }
        StoreRequest::CreateReplica { config: note, .. } | StoreRequest::KeepNote { note, .. }
            if note.bytes.len() > NOTE_BYTES_MAX =>
        {
            Err(StoreError::Invalid("a note is too long"))
        }
        StoreRequest::CopyHole { block, .. } if !block.content.is_hole() => {
            Err(StoreError::Invalid("only a hole is copied run-length"))
        }
        StoreRequest::CopyHole { block, .. } => check_copied(block),
        StoreRequest::Views { whole, .. } if whole.len() > WHOLE_MARKS_MAX => {
            Err(StoreError::Invalid("a table has too many marks"))
        }
        _ => Ok(()),
    }
}

fn check_copied(block: &BlockState) -> Result<(), StoreError> {
    if block.version == Version::ZERO && matches!(block.content, Content::Data(_) | Content::Zero) {
        return Err(StoreError::Invalid("content has a version"));
    }
    check_version(block.version)
}

fn check_version(version: Version) -> Result<(), StoreError> {
    if !version.is_storable() {
        return Err(StoreError::Invalid("a version has 60 bits"));
    }
    Ok(())
}

fn check_blocks(range: &BlockRange) -> Result<(), StoreError> {
    if range.count() > REQUEST_BLOCKS_MAX {
        return Err(StoreError::Invalid("a request has at most 256 blocks of data"));
    }
    Ok(())
}

/// Decides which requests the batch being built takes.
pub(crate) struct Planner<'a> {
    pub(crate) cx: &'a mut Context,
    pub(crate) checkpoints: &'a mut Checkpoints,
    pub(crate) reclaim: &'a mut Reclaim,
    pub(crate) merges: &'a mut Merges,
}

impl Planner<'_> {
    /// Looks at a request that waits: what it would change, whether all that this needs is in memory, and whether there
    /// is space.
    pub(crate) fn judge(&mut self, building: &Building, queued: &mut Queued) -> Verdict {
        let verdict = self.plan(building, &queued.request);
        let Verdict::Take(plan) = verdict else { return verdict };
        if !building.has_room(&plan, &self.cx.limits) {
            return Verdict::Full;
        }
        match self.admit(building, &plan, queued) {
            Ok(true) => Verdict::Take(plan),
            Ok(false) => Verdict::Wait,
            Err(error) => Verdict::Answer(Err(error)),
        }
    }

    /// What a request would change.
    fn plan(&mut self, building: &Building, request: &StoreRequest) -> Verdict {
        match request {
            StoreRequest::Seal { volume, generation } => match self.cx.index.seal_of(*volume) >= *generation {
                true => Verdict::Answer(Ok(())),
                false => Verdict::seal(*volume, *generation),
            },
            StoreRequest::ForgetSeal { volume } => {
                let has_replica = self.cx.index.replicas().keys().any(|group| group.volume == *volume);
                if has_replica || self.cx.index.seal_of(*volume) == Generation::NONE {
                    return Verdict::Answer(Ok(()));
                }
                Verdict::seal(*volume, Generation::NONE)
            }
            StoreRequest::CreateReplica { group, .. } | StoreRequest::DropReplica { group, .. }
                if building.has_group(*group) || building.viewed.contains(&group.volume) =>
            {
                Verdict::Wait
            }
            StoreRequest::CreateReplica {
                group,
                role,
                epoch,
                config,
            } => self.plan_replica(*group, *role, *epoch, config),
            StoreRequest::KeepNote { subject, note } => self.plan_note(*subject, note),
            StoreRequest::DropReplica { group, epoch } => {
                let held = self.cx.index.replicas().get(group);
                if held.is_none_or(|replica| replica.epoch > *epoch) {
                    return Verdict::Answer(Ok(()));
                }
                Verdict::Take(Plan::of(Record::DropReplica { group: *group }))
            }
            StoreRequest::Views {
                volume, table, whole, ..
            } => self.plan_views(building, *volume, table, whole),
            StoreRequest::RaiseFloor {
                group, layer, chunk, ..
            } => self.plan_blocks(
                building,
                request,
                Target::new(*group, *layer, BlockRange::whole(*chunk)),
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
            StoreRequest::SaveScrub { state } => Verdict::Take(Plan::of(Record::Scrub(*state))),
            StoreRequest::Read { .. }
            | StoreRequest::Collect { .. }
            | StoreRequest::Scrub { .. }
            | StoreRequest::Compact { .. }
            | StoreRequest::ClearRegions
            | StoreRequest::CompactRead { .. } => unreachable!("these are not queued"),
        }
    }

    fn plan_note(&self, subject: Subject, note: &Note) -> Verdict {
        if subject.level() > self.cx.level {
            return Verdict::Answer(Err(StoreError::Invalid("the note is of a later feature level")));
        }
        if !self.cx.index.takes_note(subject, note) {
            return Verdict::Answer(Ok(()));
        }
        self.take_noted(
            Record::Note {
                subject,
                note: note.clone(),
            },
            subject,
            note,
        )
    }

    /// Takes a record that carries this note.
    fn take_noted(&self, record: Record, subject: Subject, note: &Note) -> Verdict {
        let held = self.cx.index.notes().get(subject);
        Verdict::Take(Plan {
            root_bytes: note_bytes_max(note).saturating_sub(held.map_or(0, note_bytes_max)),
            is_new_subject: held.is_none() && !matches!(subject, Subject::Cluster | Subject::Server),
            ..Plan::of(record)
        })
    }

    fn plan_replica(&mut self, group: GroupId, role: u8, epoch: Epoch, config: &Note) -> Verdict {
        let subject = Subject::Group(group);
        let incarnation = self.cx.index.notes().get(subject).map(|held| held.incarnation);
        let is_known = |replica: &Replica| {
            let (new, held) = (
                (config.incarnation, epoch),
                (incarnation.unwrap_or_default(), replica.epoch),
            );
            new < held || (new, role) == (held, replica.role)
        };
        if self.cx.index.replicas().get(&group).is_some_and(is_known) {
            return Verdict::Answer(Ok(()));
        }
        if self.cx.index.pending_deletes().contains(&group) {
            // Not to be waited for: it may take minutes, and a later holder's seal would wait with it. What is
            // stuck is tried again.
            let stuck = self.reclaim.retry(group);
            return Verdict::Answer(Err(stuck.unwrap_or(StoreError::Reclaiming)));
        }
        let record = Record::Replica {
            group,
            role,
            epoch,
            config: config.clone(),
        };
        self.take_noted(record, subject, config)
    }

    fn plan_blocks(&mut self, building: &Building, request: &StoreRequest, at: Target) -> Verdict {
        if building.touches(&at) {
            return Verdict::Wait;
        }
        if let Err(error) = self.cx.index.check_view(at.key()) {
            return Verdict::Answer(Err(error));
        }
        match self.plan_buffered(building, request, at) {
            Some(plan) => Verdict::Take(plan),
            None if self.cx.index.has_table(at.group) => self.plan_in_view(request, at),
            None => self
                .plan_content(request, at)
                .unwrap_or_else(|missing| self.wait_for(missing)),
        }
    }

    /// What a request changes in the view that it names.
    fn plan_content(&self, request: &StoreRequest, at: Target) -> Result<Verdict, Missing> {
        let shown = &self.cx.index.shown(&at)?;
        if self.contradicts(shown) {
            return Ok(Verdict::Answer(Err(StoreError::IndexDamaged)));
        }
        let plan = match request {
            StoreRequest::Write { version, content, .. } => match content {
                WriteContent::Data { .. } => self.plan_data(shown, at, *version),
                WriteContent::Zero => self.plan_hole(at, Hole::Zero, *version, Apply::IfNewer),
                WriteContent::Discard => self.plan_hole(at, Hole::Absent, *version, Apply::IfNewer),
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
        let puts_back = matches!(request, StoreRequest::Write { puts_back: true, .. });
        Ok(match plan.map(|plan| Plan { puts_back, ..plan }) {
            None => Verdict::Answer(Ok(())),
            Some(plan) if plan.is_new_data() && self.cx.full_volumes.contains(&at.group.volume) => {
                Verdict::Answer(Err(StoreError::NoSpace))
            }
            Some(plan) => Verdict::Take(plan),
        })
    }

    /// Loads what a request needs of the index.
    fn wait_for(&mut self, missing: Missing) -> Verdict {
        match self.cx.fetch(missing, For::Write) {
            Ok(()) => Verdict::Wait,
            Err(error) => Verdict::Answer(Err(error)),
        }
    }

    /// Whether what the index says of these blocks can't be true: a block of the device holds two of them, or is not in
    /// the map. To give it back would harm whoever else has it.
    fn contradicts(&self, shown: &Shown<'_>) -> bool {
        let is_known = |place: u64| self.cx.space.marked().get(place);
        let (mut last, mut is_rising) = (None, true);
        for place in shown.places() {
            if !is_known(place) {
                return true;
            }
            is_rising &= last.replace(place) < Some(place);
        }
        !is_rising && has_twice(shown.places().collect())
    }

    fn plan_data(&self, shown: &Shown<'_>, at: Target, version: Version) -> Option<Plan> {
        let applies = |_, held: &Entry| Apply::IfNewer.applies(held.version(), version);
        let cost = |run: &BlockRange| {
            (
                run.count(),
                Record::data_bytes(run.count() as usize, run.count() as usize),
            )
        };
        plan_runs(shown, at.range, applies, cost)
    }

    fn plan_copy(&self, shown: &Shown<'_>, at: Target, blocks: &[BlockState], apply: Apply) -> Option<Plan> {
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
        // No group waits for the copies of a clone's origin.
        let is_own = blocks.iter().any(|block| block.version > Version::OF_ORIGIN);
        let is_resync = matches!(apply, Apply::Resync(_));
        let (is_repair, is_of_replica) = (!is_resync && is_own, is_resync || is_own);
        Some(Plan {
            is_repair,
            is_of_replica,
            ..plan
        })
    }

    fn plan_hole(&self, at: Target, hole: Hole, version: Version, apply: Apply) -> Option<Plan> {
        let index = &self.cx.index;
        let gives_way = match index.has_table(at.group) {
            true => index.cost_of_hole(&at, Uniform { hole, version }, apply)?,
            false => index.gives_way(at.key(), at.range, version, apply)?,
        };
        let record = match (apply, hole) {
            (Apply::IfNewer, Hole::Zero) => Record::Zero { at, version },
            (Apply::IfNewer, Hole::Absent) => Record::Discard { at, version },
            // A hole mends nothing.
            (Apply::Mend, _) => return None,
            (Apply::Resync(generation), _) => Record::ResyncHole {
                at,
                hole: Uniform { hole, version },
                generation,
            },
        };
        Some(Plan {
            gives_back: gives_way.data,
            new_pages: gives_way.new_pages,
            pages: gives_way.pages + LEAVES_PER_CHANGE,
            ..Plan::of(record)
        })
    }

    fn plan_floor(&self, at: Target, version: Version) -> Option<Plan> {
        let lower = self.cx.index.has_lower(at.key(), version);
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

    /// Whether there is space for a request beside what the batch has already, and memory for what it changes.
    /// `Ok(false)`: soon.
    fn admit(&mut self, building: &Building, plan: &Plan, queued: &mut Queued) -> Result<bool, StoreError> {
        if plan.pages > 0 && self.checkpoints.is_late(self.cx) {
            return Ok(false);
        }
        let spared = plan.spares(self.cx.limits.overwrite_reserve_blocks);
        let (reserve, batch) = (
            self.checkpoints.reserve(&self.cx.index, &self.cx.space),
            building.blocks_with(plan),
        );
        // These count as free, and can stay as they are while they are part of the headroom.
        let (recent, unpromised) = (self.cx.index.recent().blocks(), self.cx.space.allocator.beyond());
        let headroom = match plan.is_new_data() {
            true => self.headroom(reserve).saturating_sub(recent + unpromised),
            false => 0,
        };
        // The last batch may reach into the headroom. So a device that refuses also reports that it is full.
        let needed = reserve + spared + batch.max(headroom);
        let space = &mut self.cx.space;
        if space.free() >= needed {
            return Ok(space.want_at_hand(u64::from(building.blocks + plan.blocks)));
        }
        // That comes back without a checkpoint, and as late as the reads end that it waits for.
        let unread = space.free() + space.quarantined();
        if unread >= needed {
            return Ok(false);
        }
        // What the batch has so far is counted at its worst, so a later batch judges the request alone. Checkpoints
        // whose space earlier requests have used do not count against it.
        if !building.drafts.is_empty() {
            queued.waits_since_checkpoint = None;
            return Ok(false);
        }
        let mut soon = unread + self.checkpoints.to_be_freed(space) + space.being_zeroed();
        if headroom <= batch {
            space.note_needed(needed);
            soon += recent + space.to_be_promised();
        }
        // What buffered changes have replaced comes back by merges. A pass under way may be beyond some of them.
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
            return Err(StoreError::NoSpace);
        }
        self.checkpoints.want_for_space();
        Ok(false)
    }

    /// Blocks beyond the reserves that guests' new data leaves free. `reserve` is that of the checkpoints.
    fn headroom(&self, reserve: u64) -> u64 {
        let (all, limits) = (self.cx.space.allocator.space(), &self.cx.limits);
        (all.end - all.start).saturating_sub(reserve + limits.overwrite_reserve_blocks) * limits.headroom_percent / 100
    }
}

fn has_twice(mut places: Vec<u64>) -> bool {
    places.sort_unstable();
    places.windows(2).any(|pair| pair[0] == pair[1])
}

/// Record pages for so many bytes of records.
pub(crate) fn pages_for(bytes: usize) -> usize {
    let mut pages = 1;
    while body_capacity(pages) < bytes {
        pages += 1;
    }
    pages
}

/// A change of the blocks of a range to which a request applies; `None` if there are none. `applies` gets the position
/// of a block in the range and what is held of it; `cost` says how many blocks of data a run takes, and how many bytes
/// its record at the most.
fn plan_runs(
    shown: &Shown<'_>,
    range: BlockRange,
    applies: impl Fn(usize, &Entry) -> bool,
    cost: impl Fn(&BlockRange) -> (u32, usize),
) -> Option<Plan> {
    let mut runs: Few<BlockRange> = Few::new();
    let mut open = None;
    let mut gives_back = 0;
    let run = |start, end| BlockRange::new(range.chunk(), start, end - start).expect("a part of the range");
    for (i, (block, held)) in (range.start()..).zip(shown.entries(true)).enumerate() {
        if applies(i, &held) {
            gives_back += u32::from(held.data_place().is_some());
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
        gives_back,
        new_pages,
        pages: (range.end() - 1) / PAGE_ENTRIES - range.start() / PAGE_ENTRIES + 1 + LEAVES_PER_CHANGE,
        is_repair: false,
        is_of_replica: false,
        puts_back: false,
        root_bytes: 0,
        is_new_subject: false,
    })
}

/// Which elements of a list with one for each block of a range are those of a run of it.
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
            gives_back: 0,
            new_pages: 0,
            pages: 0,
            is_repair: false,
            is_of_replica: false,
            puts_back: false,
            root_bytes: 0,
            is_new_subject: false,
        }
    }

    /// Whether it takes more space for a guest, and not to make members equal.
    fn is_new_data(&self) -> bool {
        self.blocks > self.gives_back && !self.is_of_replica && !self.puts_back
    }

    /// What it must leave of the reserve for overwrites. A hole that ends within a page that was all one hole makes an
    /// index page of it, for good: discards alone could use up the reserve, and nothing could be overwritten any more.
    /// Repair copies may use as much: until members are equal their group is not served, and nobody could free
    /// anything. Notes about new volumes and groups leave a quarter, so that the notes of the others can still change.
    /// Writes that put blocks back stop before the half, so that other volumes can still be repaired.
    fn spares(&self, reserve: u64) -> u64 {
        if self.blocks > self.gives_back && self.puts_back {
            reserve * 5 / 8
        } else if self.blocks > self.gives_back && !self.is_repair {
            reserve
        } else if self.blocks + self.new_pages > self.gives_back {
            reserve / 2
        } else if self.is_new_subject {
            reserve / 4
        } else {
            0
        }
    }
}

impl Building {
    /// Blocks that the batch takes with this plan, and by which it makes the next checkpoint grow.
    fn blocks_with(&self, plan: &Plan) -> u64 {
        let batch = u64::from(self.blocks + plan.blocks) + pages_for(self.bytes_max + plan.bytes_max) as u64;
        batch + growth_blocks_max(self.root_bytes + plan.root_bytes) + self.pages + u64::from(plan.pages)
    }

    fn has_room(&self, plan: &Plan, limits: &StoreLimits) -> bool {
        self.drafts.is_empty()
            || (self.blocks + plan.blocks <= limits.batch_blocks_max.min(BATCH_BLOCKS_MAX)
                && self.bytes_max + plan.bytes_max <= body_capacity(limits.batch_record_pages_max))
    }

    pub(crate) fn take(&mut self, queued: Queued, plan: Plan) {
        self.requests.push((queued.ticket, queued.since));
        self.blocks += plan.blocks;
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
            } => self.add_range(&Target::new(*group, *layer, BlockRange::whole(*chunk))),
            StoreRequest::CreateReplica { group, .. } | StoreRequest::DropReplica { group, .. } => {
                self.remade.push(*group)
            }
            _ => {}
        }
        if let Change::Record(record) = &plan.change
            && let Record::Views { volume, table, .. } = &**record
        {
            self.viewed.push(*volume);
            self.new_tables.extend(table.is_some().then_some(*volume));
        }
        match plan.change {
            Change::Record(record) => self.drafts.push(Draft::Ready(*record)),
            Change::Runs(runs) => self.add_runs(queued.request, &runs, false),
            Change::Buffered(runs) => self.add_runs(queued.request, &runs, true),
        }
    }

    /// Drafts for the parts of a request that apply.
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

// A run of a request's blocks that apply costs at most this beside what each block costs; scattered to the worst, all
// runs of the largest request fit two pages.
const _: () = assert!((REQUEST_BLOCKS_MAX as usize / 2) * (48 + 4 + EXTENT_BYTES) <= body_capacity(2));
