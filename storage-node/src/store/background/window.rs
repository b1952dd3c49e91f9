//! The scan over the entire index that scrub, compaction, homing and compression share. It proceeds in *windows*. A
//! window is a point-in-time view of the 256 blocks of one index page, read without affecting other requests: the page
//! is not added to the cache, and a cached page is not marked as recently used.
//!
//! An open window is registered like any other read (`SpaceMap::begin_read`), so blocks freed meanwhile are not reused
//! until it is closed. The data that it reads therefore matches the index as of its opening, regardless of concurrent
//! writes.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use cairn_proto::block::Cursor;
use cairn_proto::checksum::{Checksum, block_checksum};
use cairn_proto::coverage::{self, Mark};
use cairn_proto::disk::DiskError;
use cairn_proto::frame::Class;
use cairn_proto::ids::{ChunkIndex, GroupId, Layer, Version};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::BlockRange;

use crate::store::background::scrub::DamagedBlock;
use crate::store::codec::{CodecInput, CodecOutput, CodecUser};
use crate::store::context::Context;
use crate::store::format::entry::Entry;
use crate::store::format::record::Target;
use crate::store::format::scrub_state::ScrubCursor;
use crate::store::index::buffer::Buffer;
use crate::store::index::chunk::{ChunkKey, Page, PageKey, PagePointer, page_of};
use crate::store::index::leaf::LeafState;
use crate::store::index::load::RequestKind;
use crate::store::index::resident::ResidentPage;
use crate::store::index::{Index, MissingPart};
use crate::store::io::Purpose;
use crate::store::limits::{MOVE_PAGES_MAX, PAGE_ENTRIES, PAGES_PER_CHUNK, WALK_CHUNKS_MAX, WALK_WINDOWS_MAX};
use crate::store::space::{ReadNumber, SpaceMap};

/// The background task that is scanning the index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Walker {
    Scrub,
    Compaction,
    /// Homing, with the number of one of the pages that it has open.
    Homing(u8),
    Compression,
}

/// Kind of damage found in a data block or in metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DamageCause {
    /// The content differs from what was written.
    Mismatch,
    /// The device returned an error for the read.
    Unreadable(DiskError),
    /// The damage was found earlier, and the content is recorded as lost.
    Lost,
}

/// Next item in a scan of the entire index.
enum ScanTarget {
    /// An index page that may point to data, as opposed to one whose 256 blocks are all absent or all zero.
    Window(PageKey),
    /// No index page was found within the number of chunks that one search may examine. The scan continues at this
    /// cursor.
    LimitReached(ScrubCursor),
    /// The index leaf whose key range starts at this chunk must be loaded first.
    Leaf(ChunkKey, PagePointer),
    /// The index leaf whose key range starts at this chunk is lost, so its chunks are unknown.
    LostLeaf(ChunkKey),
    End,
}

/// Result of trying to open an index page so that scrub or compaction can read the data that it points to.
enum OpenResult {
    /// The index page no longer exists, or neither a snapshot nor the volume's writable head uses it.
    Gone,
    /// The index page is lost, so its blocks are unknown.
    Lost,
    Window(Box<Window>),
}

/// The part of a scan over the entire index that one scrub or compaction request performs.
#[derive(Debug)]
pub(crate) struct Walk {
    walker: Walker,
    /// Position at which the scan continues.
    pub(crate) cursor: ScrubCursor,
    /// Number of further index pages that this scrub or compaction request may visit. A lost or unreadable index leaf
    /// counts as one page.
    left: usize,
    /// Set once the scan has reached the end of the index or the limit for one request.
    end: Option<WalkEnd>,
    /// The only pages to visit, or `None` for the entire index.
    scope: Option<Scope>,
}

/// Some pages of the chunks from the cursor up to a last one, in all layers.
#[derive(Clone, Copy, Debug)]
struct Scope {
    /// Highest key of the last chunk.
    last: ChunkKey,
    /// Bitmask of the pages.
    pages: u64,
}

impl Walk {
    pub(crate) fn new(walker: Walker, cursor: ScrubCursor) -> Walk {
        Walk {
            walker,
            cursor,
            left: WALK_WINDOWS_MAX,
            end: None,
            scope: None,
        }
    }

    /// Creates a scan of only the pages in the bitmask `pages` of chunk `from`, in its layer and all higher ones.
    pub(crate) fn over_pages(from: ChunkKey, pages: u64) -> Walk {
        let last = *from.all_layers().end();
        Walk {
            scope: Some(Scope { last, pages }),
            ..Walk::new(Walker::Homing(0), cursor(from, 0))
        }
    }

    /// Creates a scan of all pages of the replica of `group`.
    pub(crate) fn over_replica(group: GroupId) -> Walk {
        let last = *ChunkKey::lowest(group, ChunkIndex(u32::MAX)).all_layers().end();
        Walk {
            scope: Some(Scope { last, pages: u64::MAX }),
            ..Walk::new(Walker::Compression, cursor(ChunkKey::lowest(group, ChunkIndex(0)), 0))
        }
    }

    /// Sets the owner of the reads of the windows that are opened from now on.
    pub(crate) fn set_walker(&mut self, walker: Walker) {
        self.walker = walker;
    }

    /// Lets a scan that has reached the limit for one request continue with the next request.
    pub(crate) fn reset_limit(&mut self) {
        self.left = WALK_WINDOWS_MAX;
    }

    /// Returns the number of index pages visited so far.
    pub(crate) fn windows(&self) -> usize {
        WALK_WINDOWS_MAX - self.left
    }
}

/// Reason why an index scan has stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WalkEnd {
    /// The end of the index was reached.
    Complete,
    /// The work limit for one request was reached.
    LimitReached,
}

/// Result of advancing an index scan by one item.
pub(crate) enum WalkItem {
    /// An index page, opened so that the data it points to can be read. The page is either loaded or being read from
    /// the device.
    Window(Box<Window>),
    /// An index page that is lost, so its blocks are unknown.
    LostPage(PageKey),
    /// An index leaf that is lost or unreadable, so its chunks are unknown.
    LostLeaf(ChunkKey, Option<PagePointer>, DamageCause),
    /// An index leaf is being loaded. The scan continues when the read completes.
    Loading,
    End(WalkEnd),
}

/// Progress of reading a window (one index page and its data).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WindowProgress {
    Pending,
    /// The index page is available. The data is read once the caller calls `Window::read`.
    IndexLoaded,
    Done,
    /// The index page is damaged on the device, and there is no copy in memory.
    IndexDamaged(PagePointer, DamageCause),
}

/// An extent of contiguous device blocks to read.
#[derive(Debug)]
struct Run {
    place: u64,
    /// For each device block, the position of its entry in the index page, or `None` for a container.
    slots: Vec<Option<u8>>,
}

/// A point-in-time view of the 256 blocks of one index page, through which scrub and compaction read and verify data.
#[derive(Debug)]
pub(crate) struct Window {
    walker: Walker,
    pub(crate) key: PageKey,
    /// Id of the snapshot, or of the live volume state, that owns the index page. Blocks inherited from older snapshots
    /// are skipped, so that scrub and compaction handle a shared block only once (rule V7).
    pub(crate) view: Layer,
    born_above: Version,
    /// Id under which this scan of an index page is registered with the free-space map as a read in progress. The
    /// registration keeps blocks freed in the meantime from being reused, so they still hold the expected data.
    number: ReadNumber,
    /// On-disk location of the index page, while the read of that page is in flight.
    pointer: Option<PagePointer>,
    /// Entries of the index page, or `None` until the page has been read.
    entries: Option<Vec<Entry>>,
    /// Like `entries`, but with the blocks inherited from older snapshots. Empty until the page has been read.
    shown: Vec<Entry>,
    /// Small writes to this index page that were still buffered, not yet merged into the page, when scrub or compaction
    /// opened it.
    changes: Buffer,
    /// Location and kind of damage, if the index page is cached in memory but its on-disk copy is damaged.
    pub(crate) disk_damage: Option<(PagePointer, DamageCause)>,
    keeps_intact: bool,
    /// Data reads that have not been issued yet.
    runs: VecDeque<Run>,
    in_flight: BTreeMap<u64, Run>,
    next_piece: u64,
    /// Slots of the compressed blocks that are being read or verified.
    compressed: Vec<u8>,
    /// Their containers, as far as they have been read, by place.
    containers: BTreeMap<u64, Result<Bytes, DiskError>>,
    /// Number of data blocks read and verified so far.
    pub(crate) checked: u32,
    /// Content of the undamaged blocks by page slot, for a compressed block its frame. Filled only after
    /// `keep_intact` has been called.
    pub(crate) intact: BTreeMap<u8, Bytes>,
    pub(crate) damaged: Vec<(u8, DamageCause)>,
}

/// Read id used for the index page itself. Data reads use higher ids.
const INDEX_PIECE: u64 = 0;

impl Window {
    /// Returns the range of 256 blocks that this index page covers.
    pub(crate) fn range(&self) -> BlockRange {
        page_range(self.key)
    }

    /// Returns the index entry in `slot`. The index page must have been read.
    pub(crate) fn entry(&self, slot: u8) -> Entry {
        self.entries.as_ref().expect("the index page was read")[usize::from(slot)]
    }

    /// Returns all entries of the index page in block order. The page must have been read.
    pub(crate) fn entries(&self) -> &[Entry] {
        self.entries.as_ref().expect("the index page was read")
    }

    /// Returns all entries of the index page, including those inherited from older snapshots.
    pub(crate) fn shown(&self) -> &[Entry] {
        &self.shown
    }

    /// Whether the index page's entries are available and no read of the page is in flight.
    pub(crate) fn has_index(&self) -> bool {
        self.entries.is_some() && self.pointer.is_none()
    }

    /// Whether the block in `slot` was read and found undamaged. After `keep_intact`, only some of the blocks may have
    /// been read.
    pub(crate) fn is_intact(&self, slot: u8) -> bool {
        let is_read = !self.keeps_intact || self.intact.contains_key(&slot);
        is_read && !self.entry(slot).is_damaged() && self.damaged.iter().all(|(damaged, _)| *damaged != slot)
    }

    /// Makes later reads keep the content of undamaged blocks in `intact`, so that compaction can write it elsewhere.
    pub(crate) fn keep_intact(&mut self) {
        self.keeps_intact = true;
    }

    /// Plans the reads of the data in `slots`: groups its device blocks into contiguous extents in device order.
    fn plan(&mut self, slots: &[u8]) {
        let mut places: Vec<(u64, Option<u8>)> = Vec::with_capacity(slots.len());
        for &slot in slots {
            let entry = self.entry(slot);
            places.extend(
                entry
                    .places()
                    .map(|place| (place, (!entry.is_compressed()).then_some(slot))),
            );
            self.compressed.extend(entry.is_compressed().then_some(slot));
        }
        places.sort_unstable();
        places.dedup();
        let mut runs: VecDeque<Run> = VecDeque::new();
        for (place, slot) in places {
            match runs.back_mut() {
                Some(run) if run.place + run.slots.len() as u64 == place => run.slots.push(slot),
                _ => runs.push_back(Run {
                    place,
                    slots: vec![slot],
                }),
            }
        }
        self.runs = runs;
    }

    fn compare(&mut self, run: &Run, content: &Bytes) {
        assert_eq!(
            content.len(),
            run.slots.len() * BLOCK_BYTES,
            "bytes of a read at {}",
            run.place
        );
        for (i, slot) in run.slots.iter().enumerate() {
            let block = content.slice(i * BLOCK_BYTES..(i + 1) * BLOCK_BYTES);
            let Some(slot) = slot else {
                self.containers.insert(run.place + i as u64, Ok(block));
                continue;
            };
            let volume_block = self.range().volume_block(u32::from(*slot));
            let found = block_checksum(self.key.chunk.group.volume, volume_block, &block);
            self.checked += 1;
            if found != Checksum(self.entry(*slot).checksum) {
                self.damaged.push((*slot, DamageCause::Mismatch));
            } else if self.keeps_intact {
                self.intact.insert(*slot, block);
            }
        }
    }

    /// Handles a completed data read. A failed read of several blocks is retried block by block.
    fn run_done(&mut self, piece: u64, result: Result<Bytes, DiskError>) {
        let run = self.in_flight.remove(&piece).expect("the piece is in flight");
        match result {
            Ok(content) => self.compare(&run, &content),
            Err(_) if run.slots.len() > 1 => {
                for (i, slot) in run.slots.iter().enumerate().rev() {
                    self.runs.push_front(Run {
                        place: run.place + i as u64,
                        slots: vec![*slot],
                    });
                }
            }
            Err(error) => match run.slots[0] {
                Some(slot) => {
                    self.checked += 1;
                    self.damaged.push((slot, DamageCause::Unreadable(error)));
                }
                None => drop(self.containers.insert(run.place, Err(error))),
            },
        }
    }

    /// Passes the compressed blocks to the codec for verification, once all containers have been read.
    fn verify_compressed(&mut self, cx: &mut Context) {
        let at = Target::new(self.key.chunk.group, self.view, self.range());
        let mut blocks = Vec::with_capacity(self.compressed.len());
        for &slot in &self.compressed {
            let entry = self.entry(slot);
            let location = entry.location().expect("a compressed block has data");
            let stored = at.stored_block(slot.into(), location, Checksum(entry.checksum));
            let block = stored.encoded(|place| self.containers[&place].clone().ok());
            if let Some(frame) = block.frame.as_ref().filter(|_| self.keeps_intact) {
                self.intact.insert(slot, frame.clone());
            }
            blocks.push(block);
        }
        let user = match self.walker {
            Walker::Scrub => CodecUser::Scrub,
            Walker::Compression => CodecUser::Compression,
            Walker::Compaction | Walker::Homing(_) => unreachable!("only raw blocks are moved"),
        };
        cx.io.begin_codec(user, CodecInput::Verify(blocks));
    }

    /// Handles the verification of the compressed blocks, which completes the reading of the window's data.
    pub(crate) fn codec_done(&mut self, output: CodecOutput) {
        let CodecOutput::Verified(intact) = output else {
            unreachable!("a window only verifies")
        };
        let containers = std::mem::take(&mut self.containers);
        for (slot, is_intact) in std::mem::take(&mut self.compressed).into_iter().zip(intact) {
            self.checked += 1;
            if !is_intact {
                let error = self
                    .entry(slot)
                    .places()
                    .find_map(|place| containers[&place].clone().err());
                self.damaged
                    .push((slot, error.map_or(DamageCause::Mismatch, DamageCause::Unreadable)));
                self.intact.remove(&slot);
            }
        }
    }
}

impl Walk {
    /// Advances the scan of the index and returns the next item, usually an index page to process. No item is returned
    /// twice.
    pub(crate) fn next(&mut self, cx: &mut Context) -> WalkItem {
        loop {
            if let Some(over) = self.end {
                return WalkItem::End(over);
            }
            if self.left == 0 {
                return WalkItem::End(WalkEnd::LimitReached);
            }
            let key = match next_window(&cx.index, self.cursor, self.scope) {
                ScanTarget::End => return WalkItem::End(WalkEnd::Complete),
                ScanTarget::LimitReached(cursor) => {
                    self.cursor = cursor;
                    return WalkItem::End(WalkEnd::LimitReached);
                }
                ScanTarget::Window(key) => key,
                ScanTarget::Leaf(key, home) => match load_for_walk(cx, MissingPart::Leaf(key, home)) {
                    Ok(_) => {
                        // Move the cursor up to this leaf. Earlier leaves may be evicted meanwhile, and a scan that
                        // returned to them might never finish.
                        let now = self.cursor;
                        let there = cursor(key, 0);
                        if (now.group, now.at) < (there.group, there.at) {
                            self.cursor = there;
                        }
                        return WalkItem::Loading;
                    }
                    Err(error) => return self.skip_leaf(&cx.index, key, Some(home), DamageCause::Unreadable(error)),
                },
                ScanTarget::LostLeaf(key) => return self.skip_leaf(&cx.index, key, None, DamageCause::Lost),
            };
            self.cursor = cursor_after(key);
            self.left -= 1;
            match Window::open(cx, self.walker, key) {
                OpenResult::Gone => {}
                OpenResult::Lost => return WalkItem::LostPage(key),
                OpenResult::Window(window) => return WalkItem::Window(window),
            }
        }
    }

    /// Moves the scan's cursor past the lost or unreadable index leaf that starts at `from`, and returns that leaf as
    /// the next item.
    fn skip_leaf(&mut self, index: &Index, from: ChunkKey, home: Option<PagePointer>, why: DamageCause) -> WalkItem {
        self.left -= 1;
        match index.leaf_end(from) {
            Some(end) => self.cursor = cursor(end, 0),
            None => self.end = Some(WalkEnd::Complete),
        }
        WalkItem::LostLeaf(from, home, why)
    }
}

/// Calls [`Context::load`], charging the read to the scrub I/O class.
fn load_for_walk(cx: &mut Context, part: MissingPart) -> Result<bool, DiskError> {
    cx.io.charged_class = Class::Scrub;
    let loaded = cx.load([part], RequestKind::Read);
    cx.io.charged_class = Class::Guest;
    loaded
}

/// Finds the first index page at or after `from` that may point to data, skipping pages whose blocks are all absent or
/// all zero.
fn next_window(index: &Index, from: ScrubCursor, scope: Option<Scope>) -> ScanTarget {
    let first = ChunkKey {
        group: from.group,
        chunk: from.at.chunk,
        layer: from.at.layer,
    };
    let from_block = from.at.block;
    let (leaf, _) = index.leaf_of(first);
    let mut looked = 0;
    let is_within = |key: &ChunkKey| scope.is_none_or(|scope| *key <= scope.last);
    let pages = scope.map_or(u64::MAX, |scope| scope.pages);
    for (from, leaf) in index.leaves().range(leaf..).take_while(|(from, _)| is_within(from)) {
        match leaf.state {
            LeafState::Loaded => {}
            LeafState::OnDisk(home) => return ScanTarget::Leaf(*from, home),
            LeafState::Lost => return ScanTarget::LostLeaf(*from),
        }
        let chunks = index.chunks_in(*from).skip_while(|(key, _)| **key < first);
        let chunks = chunks.take_while(|(key, _)| is_within(key));
        for (key, chunk) in chunks.filter(|(key, _)| !index.is_deleted(key)) {
            if looked == WALK_CHUNKS_MAX {
                return ScanTarget::LimitReached(cursor(*key, 0));
            }
            looked += 1;
            let page = if *key == first { page_of(from_block) } else { 0 };
            let is_wanted =
                |(number, page): &(u8, &Page)| pages >> number & 1 == 1 && !matches!(page, Page::Uniform(_));
            let last = PAGES_PER_CHUNK as u8 - 1;
            if let Some((page, _)) = chunk.pages.range(page..=last).find(is_wanted) {
                return ScanTarget::Window(PageKey { chunk: *key, page });
            }
        }
    }
    ScanTarget::End
}

impl Window {
    /// Opens index page `key` so that scrub or compaction can read its data as of this moment. Starts reading the page
    /// from the device if necessary.
    fn open(cx: &mut Context, walker: Walker, key: PageKey) -> OpenResult {
        let table = cx.index.views(key.chunk.group.volume);
        let is_read = |view: &Layer| {
            cx.index.find(table, key.in_layer(*view)).0 == Some(key)
                && !cx.index.tables().is_inconsistent(key.chunk.group)
        };
        let Some(view) = table.view_of_layer(key.chunk.layer).filter(is_read) else {
            return OpenResult::Gone;
        };
        // Homing and compression visit pages often, so they must not read those whose blocks can't move.
        if matches!(walker, Walker::Homing(_) | Walker::Compression)
            && cx.index.sharing_pages(key.in_layer(view)) > MOVE_PAGES_MAX
        {
            return OpenResult::Gone;
        }
        let born_above = table.born_above(view);
        let chunk = cx.index.chunk(key.chunk);
        let changes = chunk.map_or(Buffer::EMPTY, |chunk| chunk.buffer.clone_page(key.page));
        let (shown, home) = match chunk.and_then(|chunk| chunk.pages.get(&key.page)) {
            None | Some(Page::Uniform(_)) => return OpenResult::Gone,
            Some(Page::Lost) => return OpenResult::Lost,
            Some(Page::OnDisk(home)) => (None, Some(*home)),
            Some(Page::Resident(resident)) => {
                // A page that belongs to the checkpoint in progress may not have reached the device yet.
                let is_there = walker == Walker::Scrub && cx.index.is_stored(resident);
                (
                    Some(changes.merged(key.page, resident).entries.to_vec()),
                    resident.pointer.filter(|_| is_there),
                )
            }
        };
        let window = Box::new(Window {
            walker,
            key,
            view,
            born_above,
            number: cx.space.begin_read(),
            pointer: home,
            entries: shown.as_ref().map(|shown| born_entries(shown, born_above)),
            shown: shown.unwrap_or_default(),
            changes,
            disk_damage: None,
            keeps_intact: false,
            runs: VecDeque::new(),
            in_flight: BTreeMap::new(),
            next_piece: INDEX_PIECE + 1,
            compressed: Vec::new(),
            containers: BTreeMap::new(),
            checked: 0,
            intact: BTreeMap::new(),
            damaged: Vec::new(),
        });
        if let Some(home) = home {
            cx.io.begin_read(Purpose::Walk(walker, INDEX_PIECE), home.place, 1);
        }
        OpenResult::Window(window)
    }

    /// Handles the completion of a disk read of the index page or of its data. `piece` identifies the read.
    pub(crate) fn read_done(
        &mut self,
        cx: &mut Context,
        piece: u64,
        result: Result<Bytes, DiskError>,
    ) -> WindowProgress {
        if piece != INDEX_PIECE {
            self.run_done(piece, result);
            return self.send_reads(cx);
        }
        let home = self.pointer.take().expect("the index page was being read");
        let page = match result {
            Ok(block) => ResidentPage::decode(&block, home, self.key.page, cx.space.end()).ok_or(DamageCause::Mismatch),
            Err(error) => Err(DamageCause::Unreadable(error)),
        };
        match (&mut self.entries, page) {
            (Some(_), Ok(_)) => {}
            (Some(_), Err(why)) => self.disk_damage = Some((home, why)),
            (entries, Ok(page)) => {
                self.shown = self.changes.merged(self.key.page, &page).entries.to_vec();
                *entries = Some(born_entries(&self.shown, self.born_above));
            }
            (None, Err(why)) => {
                if why == DamageCause::Mismatch {
                    self.confirm_loss(cx, home);
                }
                return WindowProgress::IndexDamaged(home, why);
            }
        }
        WindowProgress::IndexLoaded
    }

    /// Has the index load the page that was corrupt at `home`. If it still is, the index marks it as lost, and the
    /// replica is reported and rebuilt. Otherwise that would wait for a request that needs the page.
    fn confirm_loss(&self, cx: &mut Context, home: PagePointer) {
        let chunk = cx.index.chunk(self.key.chunk);
        let page = chunk.and_then(|chunk| chunk.pages.get(&self.key.page));
        if matches!(page, Some(Page::OnDisk(at)) if *at == home) {
            // After a read error, the next scrub pass tries again.
            let _ = load_for_walk(cx, MissingPart::OnDisk(self.key, home));
        }
    }

    /// Starts reading those raw blocks of the index page whose device location satisfies `wanted`. The page must be
    /// loaded.
    pub(crate) fn read_raw(&mut self, cx: &mut Context, wanted: impl Fn(&SpaceMap, u64) -> bool) -> WindowProgress {
        let is_wanted = |slot: &u8| {
            self.entry(*slot)
                .raw_place()
                .is_some_and(|place| wanted(&cx.space, place))
        };
        let slots: Vec<u8> = (0..=u8::MAX).filter(is_wanted).collect();
        self.read_slots(cx, &slots)
    }

    /// Starts reading the data in `slots` of the loaded index page. If any of it is compressed, the reading ends with
    /// [`Window::codec_done`] instead of [`WindowProgress::Done`].
    pub(crate) fn read_slots(&mut self, cx: &mut Context, slots: &[u8]) -> WindowProgress {
        self.plan(slots);
        self.send_reads(cx)
    }

    /// Whether more of the page's blocks are compressed than raw. Such a page is left to compression (rule CP6).
    pub(crate) fn is_mostly_compressed(&self) -> bool {
        self.shown.iter().filter(|entry| entry.is_compressed()).count()
            > self.shown.iter().filter_map(Entry::raw_place).count()
    }

    /// Issues pending data reads, up to the queue depth `walk_reads_in_flight`.
    fn send_reads(&mut self, cx: &mut Context) -> WindowProgress {
        while self.in_flight.len() < cx.limits.walk_reads_in_flight {
            let Some(run) = self.runs.pop_front() else { break };
            let piece = self.next_piece;
            self.next_piece += 1;
            let purpose = Purpose::Walk(self.walker, piece);
            cx.io.begin_read(purpose, run.place, run.slots.len() as u32);
            self.in_flight.insert(piece, run);
        }
        if self.in_flight.is_empty() {
            if self.compressed.is_empty() {
                return WindowProgress::Done;
            }
            self.verify_compressed(cx);
        }
        WindowProgress::Pending
    }

    /// Ends the reading of this index page's blocks, so that device blocks freed in the meantime can be reused. None of
    /// the reads may be in flight.
    pub(crate) fn close(&self, cx: &mut Context) {
        assert!(
            self.in_flight.is_empty() && self.pointer.is_none(),
            "{:?} is being read",
            self.key
        );
        cx.space.end_read(self.number);
    }

    /// Records in the index which blocks of this index page were found damaged, and returns them. Clears the damage
    /// mark of blocks that were read successfully.
    pub(crate) fn record_damage(&self, cx: &mut Context) -> Vec<DamagedBlock> {
        let mut found = Vec::new();
        let key = self.key.chunk.in_layer(self.view);
        let first = self.range().start();
        let lost = (0u8..=255).zip(self.entries());
        let lost = lost
            .filter(|(_, entry)| entry.is_damaged())
            .map(|(slot, _)| (slot, DamageCause::Lost));
        for (slot, why) in self.damaged.iter().copied().chain(lost) {
            let block = first + u32::from(slot);
            let entry = self.entry(slot);
            let Some(key) = cx.index.birth_key(key, entry.version()) else {
                continue;
            };
            // Damage to a block that has since been overwritten does not matter.
            if cx.index.entry(key, block).is_some_and(|now| now != entry) {
                continue;
            }
            cx.note_damaged(key, block, entry.is_damaged());
            found.push(DamagedBlock {
                group: key.group,
                layer: key.layer,
                chunk: key.chunk,
                block,
                version: entry.version(),
                cause: why,
            });
        }
        // A sector that failed earlier may have become readable again.
        let known: Vec<u32> = cx.index.damaged_in(key, first..first + PAGE_ENTRIES).collect();
        for block in known {
            if self.is_intact((block - first) as u8) {
                cx.index.note_intact(key, block);
            }
        }
        found
    }
}

/// Returns `shown` with the entries inherited from older snapshots (versions not higher than `above`) as never written.
fn born_entries(shown: &[Entry], above: Version) -> Vec<Entry> {
    let is_inherited = |entry: &Entry| entry.version() > Version::ZERO && entry.version() <= above;
    coverage::hit_if(shown.iter().any(is_inherited), Mark::WalkSkipsInherited);
    shown.iter().map(|entry| entry.if_above(above)).collect()
}

/// Returns the block range covered by index page `key`.
pub(crate) fn page_range(key: PageKey) -> BlockRange {
    let first = u32::from(key.page) * PAGE_ENTRIES;
    BlockRange::new(key.chunk.chunk, first, PAGE_ENTRIES).expect("a page lies in its chunk")
}

/// Returns the cursor just past index page `key`.
fn cursor_after(key: PageKey) -> ScrubCursor {
    ScrubCursor {
        group: key.chunk.group,
        at: Cursor::after(key.chunk.layer, &page_range(key)),
    }
}

/// Returns the cursor for `block` of chunk `key`.
fn cursor(key: ChunkKey, block: u32) -> ScrubCursor {
    let at = Cursor {
        chunk: key.chunk,
        layer: key.layer,
        block,
    };
    let group = key.group;
    ScrubCursor { group, at }
}

const _: () = assert!(PAGE_ENTRIES == 256, "a block of a page is named by one byte");
