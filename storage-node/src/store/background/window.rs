//! The walk over all that the device holds, which the scrub and compaction share, and the window, which it is made of:
//! the blocks of one index page as they are at one moment, read without disturbing anybody. The index page is not put
//! into memory, and none in memory counts as used.
//!
//! A window is a read like others (`SpaceMap::begin_read`): blocks that are given back while it is open are not reused
//! before it is closed. So what it finds at a place is what the index said when it was opened, whatever is written
//! meanwhile.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use cairn_proto::block::Cursor;
use cairn_proto::checksum::{Checksum, block_checksum};
use cairn_proto::disk::DiskError;
use cairn_proto::frame::Class;
use cairn_proto::ids::{Layer, Version};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::BlockRange;

use crate::store::background::scrub::DamagedBlock;
use crate::store::context::Context;
use crate::store::format::entry::Entry;
use crate::store::format::scrub_state::ScrubCursor;
use crate::store::index::buffer::Buffer;
use crate::store::index::chunk::{ChunkKey, Home, Page, PageKey, page_of};
use crate::store::index::leaf::LeafState;
use crate::store::index::load::For;
use crate::store::index::resident::Resident;
use crate::store::index::{Index, Unknown};
use crate::store::io::Purpose;
use crate::store::limits::{PAGE_ENTRIES, PAGES_PER_CHUNK, WALK_CHUNKS_MAX, WALK_WINDOWS_MAX};
use crate::store::space::{ReadNumber, SpaceMap};

/// For which part a window is open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Walker {
    Scrub,
    Compaction,
}

/// Why a block, or metadata, is damaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Why {
    /// It is not what was written there.
    Mismatch,
    /// The device can't read it.
    Unreadable(DiskError),
    /// It was found damaged before, and is known to be lost.
    Lost,
}

/// What comes next in the walk over all that the device holds.
enum Next {
    /// Blocks that are listed one by one.
    Window(PageKey),
    /// Nothing up to here.
    Far(ScrubCursor),
    /// The leaf that begins at this chunk must be loaded.
    Leaf(ChunkKey, Home),
    /// The leaf that begins at this chunk is lost: nothing is known of its chunks.
    LostLeaf(ChunkKey),
    End,
}

/// What became of opening a window.
enum Opened {
    /// There is no page any more, or no view reads it.
    Nothing,
    /// Nothing is known about its blocks.
    Lost,
    Window(Box<Window>),
}

/// A walk over all that the device holds, leaf by leaf, as far as one request takes it.
#[derive(Debug)]
pub(crate) struct Walk {
    walker: Walker,
    /// Where it continues.
    pub(crate) cursor: ScrubCursor,
    /// Index pages, and leaves that can't be had, that it may still come to.
    left: usize,
    /// It has come to the end, or as far as one request may go.
    over: Option<Walked>,
}

impl Walk {
    pub(crate) fn new(walker: Walker, cursor: ScrubCursor) -> Walk {
        Walk {
            walker,
            cursor,
            left: WALK_WINDOWS_MAX,
            over: None,
        }
    }

    /// Index pages that it has come to.
    pub(crate) fn windows(&self) -> usize {
        WALK_WINDOWS_MAX - self.left
    }
}

/// How a walk ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Walked {
    /// All was looked at.
    All,
    /// One request goes no further.
    Enough,
}

/// What a walk has come to.
pub(crate) enum Found {
    /// A window. Its index page is known, or is being read.
    Window(Box<Window>),
    /// An index page of which nothing is known.
    LostPage(PageKey),
    /// A leaf that can't be had: nothing is known of its chunks.
    LostLeaf(ChunkKey, Option<Home>, Why),
    /// A leaf is being loaded: the walk continues when it has come.
    Loading,
    Over(Walked),
}

/// How far a window is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    Working,
    /// Its index page is known. The data is read when it is asked for.
    Indexed,
    Done,
    /// Its index page is damaged on the device and not in memory.
    IndexDamaged(Home, Why),
}

/// Places that follow each other, with the block of the page that each holds.
#[derive(Debug)]
struct Run {
    place: u64,
    slots: Vec<u8>,
}

/// A window that is open.
#[derive(Debug)]
pub(crate) struct Window {
    walker: Walker,
    pub(crate) key: PageKey,
    /// The view whose own page it is. The window has only the blocks that were born there (rule V7).
    pub(crate) view: Layer,
    born_above: Version,
    /// Its number among the reads.
    number: ReadNumber,
    /// Where the device has the page, if it is read too.
    home: Option<Home>,
    /// What the page said; `None` until it is read.
    entries: Option<Vec<Entry>>,
    /// The buffered changes of the page when the window was opened.
    changes: Buffer,
    /// What is wrong with the device's copy of a page that is in memory.
    pub(crate) home_damaged: Option<(Home, Why)>,
    keep: bool,
    /// Data to be read.
    runs: VecDeque<Run>,
    in_flight: BTreeMap<u64, Run>,
    next_piece: u64,
    /// Blocks whose data was read and compared.
    pub(crate) checked: u32,
    /// The intact ones, if they are kept.
    pub(crate) intact: BTreeMap<u8, Bytes>,
    pub(crate) damaged: Vec<(u8, Why)>,
}

/// The number of the read of the index page.
const INDEX_PIECE: u64 = 0;

impl Window {
    /// The blocks of the page.
    pub(crate) fn range(&self) -> BlockRange {
        page_range(self.key)
    }

    /// The entry of one of its blocks. Its index page has been read.
    pub(crate) fn entry(&self, slot: u8) -> Entry {
        self.entries.as_ref().expect("the index page was read")[usize::from(slot)]
    }

    /// The entries, in order. The index page has been read.
    pub(crate) fn entries(&self) -> &[Entry] {
        self.entries.as_ref().expect("the index page was read")
    }

    /// Whether its index page is known, and nothing of it is being read.
    pub(crate) fn has_index(&self) -> bool {
        self.entries.is_some() && self.home.is_none()
    }

    /// Whether a block was read and is intact. Where content is kept, only some of the blocks may have been read.
    pub(crate) fn is_whole(&self, slot: u8) -> bool {
        let is_read = !self.keep || self.intact.contains_key(&slot);
        is_read && !self.entry(slot).is_damaged() && self.damaged.iter().all(|(damaged, _)| *damaged != slot)
    }

    /// Keeps the content of intact blocks from now on.
    pub(crate) fn keep_intact(&mut self) {
        self.keep = true;
    }

    /// Puts the blocks that hold data, at places that are wanted, in the order of their places.
    fn plan(&mut self, wanted: impl Fn(u64) -> bool) {
        let entries = self.entries();
        let mut places: Vec<(u64, u8)> = entries
            .iter()
            .zip(0u8..=255)
            .filter_map(|(entry, slot)| Some((entry.data_place()?, slot)))
            .filter(|(place, _)| wanted(*place))
            .collect();
        places.sort_unstable();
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
            let volume_block = self.range().volume_block(u32::from(*slot));
            let found = block_checksum(self.key.chunk.group.volume, volume_block, &block);
            self.checked += 1;
            if found != Checksum(self.entry(*slot).checksum) {
                self.damaged.push((*slot, Why::Mismatch));
            } else if self.keep {
                self.intact.insert(*slot, block);
            }
        }
    }

    /// Takes in what came of a run. One that fails is tried again block by block.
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
            Err(error) => {
                self.checked += 1;
                self.damaged.push((run.slots[0], Why::Unreadable(error)));
            }
        }
    }
}

impl Walk {
    /// Continues. What it has come to is not come to again.
    pub(crate) fn next(&mut self, cx: &mut Context) -> Found {
        loop {
            if let Some(over) = self.over {
                return Found::Over(over);
            }
            if self.left == 0 {
                return Found::Over(Walked::Enough);
            }
            let key = match next_window(&cx.index, self.cursor) {
                Next::End => return Found::Over(Walked::All),
                Next::Far(cursor) => {
                    self.cursor = cursor;
                    return Found::Over(Walked::Enough);
                }
                Next::Window(key) => key,
                Next::Leaf(key, home) => match load_for_walk(cx, Unknown::Leaf(key, home)) {
                    Ok(_) => {
                        // The leaves before it may leave memory meanwhile. A walk that went back to them might never end.
                        let (now, there) = (self.cursor, cursor(key, 0));
                        if (now.group, now.at) < (there.group, there.at) {
                            self.cursor = there;
                        }
                        return Found::Loading;
                    }
                    Err(error) => return self.skip_leaf(&cx.index, key, Some(home), Why::Unreadable(error)),
                },
                Next::LostLeaf(key) => return self.skip_leaf(&cx.index, key, None, Why::Lost),
            };
            self.cursor = behind(key);
            self.left -= 1;
            match Window::open(cx, self.walker, key) {
                Opened::Nothing => {}
                Opened::Lost => return Found::LostPage(key),
                Opened::Window(window) => return Found::Window(window),
            }
        }
    }

    /// Continues behind a leaf that can't be had.
    fn skip_leaf(&mut self, index: &Index, from: ChunkKey, home: Option<Home>, why: Why) -> Found {
        self.left -= 1;
        match index.leaf_end(from) {
            Some(end) => self.cursor = cursor(end, 0),
            None => self.over = Some(Walked::All),
        }
        Found::LostLeaf(from, home, why)
    }
}

/// [`Context::load`], at the cost of the class scrub.
fn load_for_walk(cx: &mut Context, part: Unknown) -> Result<bool, DiskError> {
    cx.io.payer = Class::Scrub;
    let loaded = cx.load([part], For::Read);
    cx.io.payer = Class::Guest;
    loaded
}

/// The first page from a place on whose blocks are listed one by one.
fn next_window(index: &Index, from: ScrubCursor) -> Next {
    let first = ChunkKey {
        group: from.group,
        chunk: from.at.chunk,
        layer: from.at.layer,
    };
    let from_block = from.at.block;
    let (leaf, _) = index.leaf_of(first);
    let mut looked = 0;
    for (from, leaf) in index.leaves().range(leaf..) {
        match leaf.state {
            LeafState::Loaded => {}
            LeafState::OnDisk(home) => return Next::Leaf(*from, home),
            LeafState::Broken => return Next::LostLeaf(*from),
        }
        let chunks = index.chunks_in(*from).skip_while(|(key, _)| **key < first);
        for (key, chunk) in chunks.filter(|(key, _)| !index.is_deleted(key)) {
            if looked == WALK_CHUNKS_MAX {
                return Next::Far(cursor(*key, 0));
            }
            looked += 1;
            let page = if *key == first { page_of(from_block) } else { 0 };
            let listed = |page: &&Page| !matches!(page, Page::Uniform(_));
            let last = PAGES_PER_CHUNK as u8 - 1;
            if let Some((page, _)) = chunk.pages.range(page..=last).find(|(_, page)| listed(page)) {
                return Next::Window(PageKey { chunk: *key, page });
            }
        }
    }
    Next::End
}

impl Window {
    /// Opens a window, and reads its index page if need be.
    fn open(cx: &mut Context, walker: Walker, key: PageKey) -> Opened {
        let table = cx.index.views(key.chunk.group.volume);
        let is_read = |view: &Layer| {
            cx.index.find(table, key.in_layer(*view)).0 == Some(key) && !cx.index.tables().is_astray(key.chunk.group)
        };
        let Some(view) = table.view_of_layer(key.chunk.layer).filter(is_read) else {
            return Opened::Nothing;
        };
        let born_above = table.born_above(view);
        let chunk = cx.index.chunk(key.chunk);
        let changes = chunk.map_or(Buffer::EMPTY, |chunk| chunk.buffer.only(key.page));
        let (entries, home) = match chunk.and_then(|chunk| chunk.pages.get(&key.page)) {
            None | Some(Page::Uniform(_)) => return Opened::Nothing,
            Some(Page::Broken) => return Opened::Lost,
            Some(Page::OnDisk(home)) => (None, Some(*home)),
            Some(Page::Resident(resident)) => {
                // What a checkpoint that is being written has may not be on the device yet.
                let is_there = walker == Walker::Scrub && cx.index.is_stored(resident);
                (
                    Some(born(key, resident, &changes, born_above)),
                    resident.home.filter(|_| is_there),
                )
            }
        };
        let window = Box::new(Window {
            walker,
            key,
            view,
            born_above,
            number: cx.space.begin_read(),
            home,
            entries,
            changes,
            home_damaged: None,
            keep: false,
            runs: VecDeque::new(),
            in_flight: BTreeMap::new(),
            next_piece: INDEX_PIECE + 1,
            checked: 0,
            intact: BTreeMap::new(),
            damaged: Vec::new(),
        });
        if let Some(home) = home {
            cx.io.begin_read(Purpose::Walk(walker, INDEX_PIECE), home.place, 1);
        }
        Opened::Window(window)
    }

    /// Takes in what came of one of its reads.
    pub(crate) fn read_done(&mut self, cx: &mut Context, piece: u64, result: Result<Bytes, DiskError>) -> Step {
        if piece != INDEX_PIECE {
            self.run_done(piece, result);
            return self.send_reads(cx);
        }
        let home = self.home.take().expect("the index page was being read");
        let page = match result {
            Ok(block) => Resident::decode(&block, home, self.key.page, cx.space.end()).ok_or(Why::Mismatch),
            Err(error) => Err(Why::Unreadable(error)),
        };
        match (&mut self.entries, page) {
            (Some(_), Ok(_)) => {}
            (Some(_), Err(why)) => self.home_damaged = Some((home, why)),
            (entries, Ok(page)) => *entries = Some(born(self.key, &page, &self.changes, self.born_above)),
            (None, Err(why)) => return Step::IndexDamaged(home, why),
        }
        Step::Indexed
    }

    /// Begins to read the data that stands at wanted places. Its index page is known.
    pub(crate) fn read(&mut self, cx: &mut Context, wanted: impl Fn(&SpaceMap, u64) -> bool) -> Step {
        self.plan(|place| wanted(&cx.space, place));
        self.send_reads(cx)
    }

    /// Sends what is to be read next, a few reads at a time.
    fn send_reads(&mut self, cx: &mut Context) -> Step {
        while self.in_flight.len() < cx.limits.walk_reads_in_flight {
            let Some(run) = self.runs.pop_front() else { break };
            let piece = self.next_piece;
            self.next_piece += 1;
            let purpose = Purpose::Walk(self.walker, piece);
            cx.io.begin_read(purpose, run.place, run.slots.len() as u32);
            self.in_flight.insert(piece, run);
        }
        if self.in_flight.is_empty() {
            Step::Done
        } else {
            Step::Working
        }
    }

    /// Lets go of what it read. Nothing of it may be in flight.
    pub(crate) fn close(&self, cx: &mut Context) {
        assert!(
            self.in_flight.is_empty() && self.home.is_none(),
            "{:?} is being read",
            self.key
        );
        cx.space.end_read(self.number);
    }

    /// Remembers which of its blocks are damaged, and forgets those that are not any more.
    pub(crate) fn note_found(&self, cx: &mut Context) -> Vec<DamagedBlock> {
        let mut found = Vec::new();
        let (key, first) = (self.key.chunk.in_layer(self.view), self.range().start());
        let lost = (0u8..=255).zip(self.entries());
        let lost = lost
            .filter(|(_, entry)| entry.is_damaged())
            .map(|(slot, _)| (slot, Why::Lost));
        for (slot, why) in self.damaged.iter().copied().chain(lost) {
            let block = first + u32::from(slot);
            let entry = self.entry(slot);
            let Some(key) = cx.index.birth_key(key, entry.version()) else {
                continue;
            };
            // Nobody needs a block that was overwritten meanwhile.
            if cx.index.entry(key, block).is_some_and(|now| now != entry) {
                continue;
            }
            cx.note_damaged(key, block);
            found.push(DamagedBlock {
                group: key.group,
                layer: key.layer,
                chunk: key.chunk,
                block,
                version: entry.version(),
                why,
            });
        }
        // A block that was damaged and is not any more: its sector can be read again.
        let known: Vec<u32> = cx.index.damaged_in(key, first..first + PAGE_ENTRIES).collect();
        for block in known {
            if self.is_whole((block - first) as u8) {
                cx.index.note_intact(key, block);
            }
        }
        found
    }
}

/// The entries of a page, without the inherited ones.
fn born(key: PageKey, page: &Resident, changes: &Buffer, above: Version) -> Vec<Entry> {
    let merged = changes.merged(key.page, page);
    merged.entries.iter().map(|entry| entry.if_above(above)).collect()
}

/// The blocks of a page.
pub(crate) fn page_range(key: PageKey) -> BlockRange {
    let first = u32::from(key.page) * PAGE_ENTRIES;
    BlockRange::new(key.chunk.chunk, first, PAGE_ENTRIES).expect("a page lies in its chunk")
}

/// The place behind a page.
fn behind(key: PageKey) -> ScrubCursor {
    ScrubCursor {
        group: key.chunk.group,
        at: Cursor::behind(key.chunk.layer, &page_range(key)),
    }
}

/// The place of a block.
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
