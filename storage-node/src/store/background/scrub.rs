//! Scrub: verifies all metadata and data on the device, a bounded amount per request. Damaged blocks are reported, and
//! remembered so that a copy of the same version can repair them.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use cairn_proto::disk::{DeviceBlock, DiskError};
use cairn_proto::ids::{ChunkIndex, GroupId, Layer, Version};

use crate::store::api::{StoreError, StoreReply, Ticket};
use crate::store::background::superblock_rewrite::SuperblockRewrites;
use crate::store::background::window::{
    DamageCause, Walk, WalkEnd, WalkItem, Walker, Window, WindowProgress, page_range,
};
use crate::store::codec::CodecOutput;
use crate::store::commit::checkpoint::Checkpoints;
use crate::store::context::Context;
use crate::store::format::checkpoint_header::{CheckpointHeader, HeaderSlot};
use crate::store::format::scrub_state::ScrubCursor;
use crate::store::format::superblock::Superblock;
use crate::store::index::Effects;
use crate::store::index::chunk::{ChunkKey, Page, PageKey, PagePointer};
use crate::store::io::Purpose;
use crate::store::limits::SCRUB_MAP_PAGES_MAX;
use crate::store::space::ReadNumber;
use crate::store::space::map::{MapPage, MapPointer};

/// A data block that does not match the checksum in the index, or cannot be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DamagedBlock {
    pub group: GroupId,
    /// Id of the snapshot, or of the live volume state, in which the damaged block was written.
    pub layer: Layer,
    pub chunk: ChunkIndex,
    /// Index of the block within its chunk.
    pub block: u32,
    /// Version stamp of the last acknowledged write to the damaged block, as recorded in the index.
    pub version: Version,
    /// Kind of damage.
    pub cause: DamageCause,
}

/// Kind of on-disk metadata structure of the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MetadataKind {
    /// A copy of the superblock.
    Superblock,
    /// The header of a checkpoint.
    CheckpointHeader,
    /// A copy of a page of the free-space map.
    MapPage,
    /// An index page, which maps 256 blocks of a chunk to their versions and device locations.
    IndexPage {
        group: GroupId,
        layer: Layer,
        chunk: ChunkIndex,
        /// First of the page's 256 blocks, as an index within the chunk.
        block: u32,
    },
    /// An index leaf, which lists the pages of all chunks from the given one up to the start of the next leaf.
    Leaf {
        group: GroupId,
        layer: Layer,
        /// First chunk of the leaf's key range.
        chunk: ChunkIndex,
    },
}

/// A damaged piece of the store's own metadata, as reported by the scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DamagedMetadata {
    pub kind: MetadataKind,
    /// Location on the device, or zero if no longer known.
    pub place: DeviceBlock,
    /// Kind of damage.
    pub cause: DamageCause,
    /// Whether the store repairs the damage itself. The next checkpoint rewrites an index page or free-space map page
    /// from memory; a superblock is rewritten immediately from a valid copy.
    pub is_repaired: bool,
}

/// State of the scrub, which serves one request at a time.
#[derive(Debug)]
pub(crate) struct Scrub {
    active: Option<ScrubJob>,
    /// Next free-space map page to verify, while a pass is in its initial metadata phase. Page 0 otherwise.
    map_from: MapPage,
    pub(crate) superblock_rewrites: SuperblockRewrites,
}

/// The scrub request in progress.
#[derive(Debug)]
struct ScrubJob {
    ticket: Ticket,
    /// Position of this request's scan over the index. It has reached the item being verified, which is in `current`.
    walk: Walk,
    blocks_max: u32,
    checked: u32,
    damaged: Vec<DamagedBlock>,
    metadata: Vec<DamagedMetadata>,
    current: Option<ScrubItem>,
}

#[derive(Debug)]
enum ScrubItem {
    Metadata(MetadataCheck),
    Window(Box<Window>),
    /// Waiting for an index leaf to be loaded.
    Leaf,
}

/// Verification in progress of superblocks, checkpoint headers and free-space map pages.
#[derive(Debug)]
struct MetadataCheck {
    number: ReadNumber,
    to_read: VecDeque<(DeviceBlock, ExpectedBlock)>,
    in_flight: BTreeMap<u64, (DeviceBlock, ExpectedBlock)>,
    next_piece: u64,
    /// Whether a valid superblock copy has been read. If none is valid, the disk may have been swapped for another.
    has_superblock: bool,
}

/// Expected content of a metadata block that the scrub verifies.
#[derive(Clone, Copy, Debug)]
enum ExpectedBlock {
    Superblock(u8),
    /// The header of the latest checkpoint, in the given slot.
    Header(HeaderSlot),
    /// The slot that holds the header of the older of the two checkpoints. It may be all zeroes, because opening the
    /// device erases it.
    OtherHeader(HeaderSlot),
    /// A copy of a page of the free-space map, and its CRC.
    Map(MapPage, u32),
}

impl Scrub {
    pub(crate) fn new(mends: SuperblockRewrites) -> Scrub {
        Scrub {
            active: None,
            map_from: MapPage(0),
            superblock_rewrites: mends,
        }
    }

    pub(crate) fn submit(
        &mut self,
        cx: &mut Context,
        checkpoints: &Checkpoints,
        ticket: Ticket,
        (from, blocks_max): (ScrubCursor, u32),
    ) {
        if blocks_max == 0 {
            return cx.io.fail(
                ticket,
                StoreError::Invalid("a scrub request must cover at least one block"),
            );
        }
        if self.active.is_some() {
            return cx.io.fail(ticket, StoreError::Busy);
        }
        let active = ScrubJob {
            ticket,
            walk: Walk::new(Walker::Scrub, from),
            blocks_max,
            checked: 0,
            damaged: Vec::new(),
            metadata: Vec::new(),
            current: None,
        };
        self.active = if from == ScrubCursor::START {
            self.check_metadata(cx, checkpoints, active)
        } else {
            active.advance(cx, checkpoints)
        };
    }

    /// Whether a request is verifying superblocks or the free-space map, whose places and numbers depend on the size.
    pub(crate) fn is_checking_metadata(&self) -> bool {
        let current = self.active.as_ref().and_then(|active| active.current.as_ref());
        matches!(current, Some(ScrubItem::Metadata(_)))
    }

    /// Handles the completion of a disk read issued by the scrub.
    pub(crate) fn read_done(
        &mut self,
        cx: &mut Context,
        checkpoints: &Checkpoints,
        piece: u64,
        result: Result<Bytes, DiskError>,
    ) {
        let mut active = self.active.take().expect("a scrub is under way");
        self.active = match active.current.take().expect("something of it is in flight") {
            ScrubItem::Metadata(check) => self.metadata_read(cx, checkpoints, (active, check), piece, result),
            ScrubItem::Leaf => unreachable!("a leaf is not read by the scrub itself"),
            ScrubItem::Window(window) => active.window_read(cx, checkpoints, window, piece, result),
        };
    }

    /// Finishes the current index page, whose compressed blocks the codec has verified.
    pub(crate) fn codec_done(&mut self, cx: &mut Context, checkpoints: &Checkpoints, output: CodecOutput) {
        let mut active = self.active.take().expect("a scrub is in progress");
        let Some(ScrubItem::Window(mut window)) = active.current.take() else {
            unreachable!("only a window uses the codec")
        };
        window.codec_done(output);
        active.finish_window(cx, checkpoints, &window);
        self.active = active.advance(cx, checkpoints);
    }

    /// Resumes the scrub if it was waiting for an index leaf to be read from the device. Called whenever a part of the
    /// index has been loaded.
    pub(crate) fn index_loaded(&mut self, cx: &mut Context, checkpoints: &Checkpoints) {
        let waits = |active: &mut ScrubJob| matches!(active.current, Some(ScrubItem::Leaf));
        if let Some(mut active) = self.active.take_if(waits) {
            active.current = None;
            self.active = active.advance(cx, checkpoints);
        }
    }

    /// Starts verifying the superblocks, checkpoint headers and free-space map. Each request covers only a few map
    /// pages, because the map of a large device takes a gibibyte.
    fn check_metadata(
        &mut self,
        cx: &mut Context,
        checkpoints: &Checkpoints,
        mut active: ScrubJob,
    ) -> Option<ScrubJob> {
        let from = self.map_from;
        let pages: Vec<(MapPage, MapPointer)> = cx.space.map().pointers(from).take(SCRUB_MAP_PAGES_MAX).collect();
        let last = pages.get(SCRUB_MAP_PAGES_MAX - 1);
        self.map_from = last.map_or(MapPage(0), |(page, _)| MapPage(page.0 + 1));
        let mut to_read = VecDeque::new();
        if from == MapPage(0) {
            let copies = (0u8..).zip(Superblock::copies(cx.identity.blocks));
            to_read.extend(copies.map(|(copy, place)| (place, ExpectedBlock::Superblock(copy))));
        }
        // Skip these during a checkpoint, which changes the headers and the locations of map pages.
        if !checkpoints.is_writing() {
            if from == MapPage(0) {
                let slot = HeaderSlot::of(checkpoints.sequence());
                to_read.push_back((slot.place(), ExpectedBlock::Header(slot)));
                let other = slot.other();
                to_read.push_back((other.place(), ExpectedBlock::OtherHeader(other)));
            }
            for (page, home) in pages {
                let copies = home.places.map(DeviceBlock);
                to_read.extend(copies.map(|place| (place, ExpectedBlock::Map(page, home.crc))));
            }
        }
        if to_read.is_empty() {
            return self.metadata_checked(cx, checkpoints, active);
        }
        let mut check = MetadataCheck {
            number: cx.space.begin_read(),
            to_read,
            in_flight: BTreeMap::new(),
            next_piece: 0,
            has_superblock: false,
        };
        check.send_reads(cx);
        active.current = Some(ScrubItem::Metadata(check));
        Some(active)
    }

    fn metadata_read(
        &mut self,
        cx: &mut Context,
        checkpoints: &Checkpoints,
        (mut active, mut check): (ScrubJob, MetadataCheck),
        piece: u64,
        result: Result<Bytes, DiskError>,
    ) -> Option<ScrubJob> {
        active.metadata.extend(check.read_done(cx, piece, result));
        check.send_reads(cx);
        if check.in_flight.is_empty() {
            cx.space.end_read(check.number);
            if check.has_superblock && cx.io.failed().is_none() {
                self.superblock_rewrites.add_damaged(&mut active.metadata);
            }
            return self.metadata_checked(cx, checkpoints, active);
        }
        active.current = Some(ScrubItem::Metadata(check));
        Some(active)
    }

    /// Continues after a round of metadata verification. If free-space map pages remain, responds so that the next
    /// request checks them; otherwise starts scanning the index.
    fn metadata_checked(&mut self, cx: &mut Context, checkpoints: &Checkpoints, active: ScrubJob) -> Option<ScrubJob> {
        if self.map_from > MapPage(0) {
            active.respond(cx, Some(ScrubCursor::START));
            return None;
        }
        active.advance(cx, checkpoints)
    }
}

impl ScrubJob {
    /// Scans the following index pages until it has to wait for I/O. Returns `None` if the request has completed and
    /// its response is queued.
    fn advance(mut self, cx: &mut Context, checkpoints: &Checkpoints) -> Option<ScrubJob> {
        while self.checked < self.blocks_max {
            match self.walk.next(cx) {
                WalkItem::End(WalkEnd::Complete) => {
                    self.respond(cx, None);
                    return None;
                }
                WalkItem::End(WalkEnd::LimitReached) => break,
                WalkItem::Loading => {
                    self.current = Some(ScrubItem::Leaf);
                    return Some(self);
                }
                WalkItem::LostLeaf(from, home, why) => self.metadata.push(damaged_leaf(from, home, why)),
                WalkItem::LostPage(key) => self.metadata.push(damaged_index(key, 0, DamageCause::Lost, false)),
                WalkItem::Window(window) if window.has_index() => self.read_data(cx, checkpoints, window),
                WalkItem::Window(window) => self.current = Some(ScrubItem::Window(window)),
            }
            if self.current.is_some() {
                return Some(self);
            }
        }
        let next = self.walk.cursor;
        self.respond(cx, Some(next));
        None
    }

    fn window_read(
        mut self,
        cx: &mut Context,
        checkpoints: &Checkpoints,
        mut window: Box<Window>,
        piece: u64,
        result: Result<Bytes, DiskError>,
    ) -> Option<ScrubJob> {
        match window.read_done(cx, piece, result) {
            WindowProgress::Pending => self.current = Some(ScrubItem::Window(window)),
            WindowProgress::IndexLoaded => self.read_data(cx, checkpoints, window),
            WindowProgress::Done => self.finish_window(cx, checkpoints, &window),
            WindowProgress::IndexDamaged(home, why) => {
                window.close(cx);
                self.metadata.push(damaged_index(window.key, home.place, why, false));
            }
        }
        if self.current.is_some() {
            return Some(self);
        }
        self.advance(cx, checkpoints)
    }

    /// Starts reading and verifying the data blocks that the loaded index page in `window` points to. If there are
    /// none, finishes with that page immediately.
    fn read_data(&mut self, cx: &mut Context, checkpoints: &Checkpoints, mut window: Box<Window>) {
        if window.read_slots(cx, &Vec::from_iter(0..=u8::MAX)) == WindowProgress::Done {
            self.finish_window(cx, checkpoints, &window);
        } else {
            self.current = Some(ScrubItem::Window(window));
        }
    }

    /// Finishes scrubbing the index page in `window` once all its data has been read, and adds the damage found to the
    /// scrub response.
    fn finish_window(&mut self, cx: &mut Context, checkpoints: &Checkpoints, window: &Window) {
        window.close(cx);
        self.damaged.extend(window.record_damage(cx));
        self.checked += window.checked;
        cx.io.counters.blocks_scrubbed += u64::from(window.checked);
        if let Some((home, why)) = window.disk_damage {
            let is_repaired = schedule_rewrite(cx, checkpoints, window.key, home);
            self.metadata
                .push(damaged_index(window.key, home.place, why, is_repaired));
        }
    }

    fn respond(self, cx: &mut Context, next: Option<ScrubCursor>) {
        let reply = StoreReply::Scrubbed {
            checked: self.checked,
            damaged: self.damaged,
            metadata: self.metadata,
            next,
        };
        cx.io.reply(self.ticket, reply);
    }
}

/// Schedules an index page that is intact in memory but damaged on the device to be rewritten by the next checkpoint,
/// if there is space. Returns whether it was scheduled.
fn schedule_rewrite(cx: &mut Context, checkpoints: &Checkpoints, key: PageKey, home: PagePointer) -> bool {
    if cx.io.failed().is_some() || cx.space.free() <= checkpoints.reserve(&cx.index, &cx.space) + 1 {
        return false;
    }
    let chunk = cx.index.chunk(key.chunk);
    let page = chunk.and_then(|chunk| chunk.pages.get(&key.page));
    let is_there = matches!(page, Some(Page::Resident(resident)) if resident.pointer == Some(home));
    if is_there {
        let mut effects = Effects::default();
        cx.index.rewrite(key, &mut effects);
        cx.apply_effects(effects);
    }
    is_there
}

impl MetadataCheck {
    fn send_reads(&mut self, cx: &mut Context) {
        while self.in_flight.len() < cx.limits.walk_reads_in_flight {
            let Some((place, expected)) = self.to_read.pop_front() else {
                break;
            };
            let purpose = Purpose::Walk(Walker::Scrub, self.next_piece);
            cx.io.begin_read(purpose, place.0, 1);
            self.in_flight.insert(self.next_piece, (place, expected));
            self.next_piece += 1;
        }
    }

    /// Handles a completed metadata read. Returns the damage found, or `None` if the block is valid.
    fn read_done(&mut self, cx: &mut Context, piece: u64, result: Result<Bytes, DiskError>) -> Option<DamagedMetadata> {
        let (place, expected) = self.in_flight.remove(&piece).expect("the piece is in flight");
        let why = match result {
            Err(error) => DamageCause::Unreadable(error),
            Ok(block) if expected.matches(&block, cx) => {
                self.has_superblock |= matches!(expected, ExpectedBlock::Superblock(_));
                return None;
            }
            Ok(_) => DamageCause::Mismatch,
        };
        let mut is_repaired = false;
        let kind = match expected {
            ExpectedBlock::Superblock(_) => MetadataKind::Superblock,
            ExpectedBlock::Header(_) | ExpectedBlock::OtherHeader(_) => MetadataKind::CheckpointHeader,
            ExpectedBlock::Map(page, _) => {
                if cx.io.failed().is_none() {
                    cx.space.map_mut().rewrite(page);
                    is_repaired = true;
                }
                MetadataKind::MapPage
            }
        };
        Some(DamagedMetadata {
            kind,
            place,
            cause: why,
            is_repaired,
        })
    }
}

impl ExpectedBlock {
    fn matches(self, block: &[u8], cx: &Context) -> bool {
        let header = |slot| CheckpointHeader::decode(block, slot, cx.identity.device, cx.space.end()).is_some();
        match self {
            ExpectedBlock::Superblock(copy) => Superblock::decode(block).is_ok_and(|superblock| {
                // During a growth, a copy has the new size before the store uses it.
                let is_current = superblock.identity.blocks >= cx.identity.blocks;
                superblock.identity.is_same_device(&cx.identity) && is_current && superblock.copy == copy
            }),
            ExpectedBlock::Header(slot) => header(slot),
            ExpectedBlock::OtherHeader(slot) => header(slot) || block.iter().all(|byte| *byte == 0),
            ExpectedBlock::Map(_, crc) => crc32fast::hash(block) == crc,
        }
    }
}

fn damaged_leaf(from: ChunkKey, home: Option<PagePointer>, why: DamageCause) -> DamagedMetadata {
    DamagedMetadata {
        kind: MetadataKind::Leaf {
            group: from.group,
            layer: from.layer,
            chunk: from.chunk,
        },
        place: DeviceBlock(home.map_or(0, |home| home.place)),
        cause: why,
        is_repaired: false,
    }
}

fn damaged_index(key: PageKey, place: u64, why: DamageCause, is_repaired: bool) -> DamagedMetadata {
    DamagedMetadata {
        kind: MetadataKind::IndexPage {
            group: key.chunk.group,
            layer: key.chunk.layer,
            chunk: key.chunk.chunk,
            block: page_range(key).start(),
        },
        place: DeviceBlock(place),
        cause: why,
        is_repaired,
    }
}
