//! The free-space map as checkpoints keep it: a bit for each block that the index points to. Blocks of the log, and
//! metadata of checkpoints, are not in it: opening finds them.
//!
//! A page is what stands at its home, with its edits applied in order. The edits are in memory and in the journal
//! (`journal.rs`). So a block is marked or cleared without its page being in memory, and a checkpoint writes a page
//! *whole* only when it has gathered many edits.
//!
//! The count of a page that is not in memory follows its edits blindly. It is wrong only after a part of the index was
//! lost, and is put right when the page is loaded. No block is given out on the strength of a count.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::codec::Reader;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::planted::Planted;

use crate::store::format::map_journal::{Base, Head, decode_entry};
use crate::store::format::superblock::SPACE_START;
use crate::store::limits::{MAP_EDITS_PART, MAP_PAGE_BLOCKS};
use crate::store::space::bitmap::{Bitmap, Edit, Words, count_ones, set_bit};
use crate::store::space::journal::Journal;

/// The number of a page of the map.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct MapPage(pub(crate) u32);

/// Where the two copies of a block of the map stand, and the CRC of their content. The block is needed by both
/// checkpoints while it is not changed, so one copy would not do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MapHome {
    pub(crate) places: [u64; 2],
    pub(crate) crc: u32,
}

impl MapHome {
    /// Whether this is what was written there.
    pub(crate) fn has(&self, block: &[u8]) -> bool {
        block.len() == BLOCK_BYTES && crc32fast::hash(block) == self.crc
    }
}

/// A page that has, or lately had, marked blocks.
#[derive(Clone, Debug, Default)]
struct Page {
    home: Option<MapHome>,
    /// About so many free blocks were in long runs when it was last written whole.
    long: u16,
    marked: u16,
    edits: Vec<Edit>,
    /// So many of the edits are in the journal, and so many blocks are marked after these.
    journaled: (u32, u16),
    /// The next checkpoint writes it whole. It gathers no further edits, and stays in memory.
    is_whole: bool,
    /// The checkpoint, counted from the opening, that has its last change.
    changed_for: u32,
    /// The one that last wrote it whole: it stays in memory until that is durable.
    written_by: u32,
}

/// The map in memory, and what the next checkpoint writes of it.
#[derive(Clone, Debug)]
pub(crate) struct FreeSpaceMap {
    /// Blocks that the index points to: data, and index pages.
    marked: Bitmap,
    resident: BTreeSet<MapPage>,
    pages: BTreeMap<MapPage, Page>,
    /// The first block after the space.
    end: u64,
    page_blocks: u64,
    /// Sums over the pages.
    count: u64,
    edits: usize,
    whole_pages: usize,
    whole_edits: usize,
    /// Pages that are not in memory and are to be written whole.
    overdue: BTreeSet<MapPage>,
    /// Pages that were changed since the last checkpoint began.
    dirty: BTreeSet<MapPage>,
    /// Pages that the checkpoint being written has yet to encode: unchanged since it began.
    frozen: BTreeSet<MapPage>,
    /// Whole pages that were encoded and not taken yet.
    encoded: VecDeque<(MapPage, Option<Bytes>)>,
    /// The checkpoint that begins next, and the last durable one; counted from the opening.
    next: u32,
    stored: u32,
    pub(crate) journal: Journal,
    /// A block of the journal is damaged, or in the way: the next checkpoint restates all pages.
    is_journal_damaged: bool,
    /// What the checkpoint being written restates.
    restating: Option<Restating>,
    planted: Planted,
}

#[derive(Clone, Debug)]
struct Restating {
    /// What is left of one round.
    turns: Range<u64>,
    /// Bytes of the journal when the checkpoint began.
    began: u64,
    /// Bytes of the journal at which it is enough; known when the edits are in it.
    enough: Option<u64>,
}

impl FreeSpaceMap {
    /// The map of a space that ends before `end`, with no block marked and no page in memory.
    pub(crate) fn new(end: u64, page_blocks: u64, planted: Planted) -> FreeSpaceMap {
        FreeSpaceMap {
            marked: Bitmap::paged(end, page_blocks),
            resident: BTreeSet::new(),
            pages: BTreeMap::new(),
            end,
            page_blocks,
            count: 0,
            edits: 0,
            whole_pages: 0,
            whole_edits: 0,
            overdue: BTreeSet::new(),
            dirty: BTreeSet::new(),
            frozen: BTreeSet::new(),
            encoded: VecDeque::new(),
            next: 1,
            stored: 0,
            journal: Journal::default(),
            is_journal_damaged: false,
            restating: None,
            planted,
        }
    }

    /// All blocks of a page that is not in memory read as marked.
    pub(crate) fn marked(&self) -> &Bitmap {
        &self.marked
    }

    #[cfg(test)]
    pub(crate) fn marked_mut(&mut self) -> &mut Bitmap {
        &mut self.marked
    }

    /// Whether a block is marked; `None` if that is not known without loading its page.
    pub(crate) fn get(&self, place: u64) -> Option<bool> {
        match self.marked.has(place) {
            true => Some(self.marked.get(place)),
            false => (!self.pages.contains_key(&self.page_of(place))).then_some(false),
        }
    }

    /// Marks a block, or clears it. Returns whether that is a change, as far as is known.
    pub(crate) fn set(&mut self, place: u64, value: bool) -> bool {
        self.edit(place, value, if value { 1 } else { -1 })
    }

    /// Clears a block that is hardly ever marked.
    pub(crate) fn forget(&mut self, place: u64) {
        self.edit(place, false, -i16::from(self.marked.has(place)));
    }

    fn edit(&mut self, place: u64, value: bool, change: i16) -> bool {
        if self.get(place) == Some(value) {
            return false;
        }
        let (number, edit) = (self.page_of(place), Edit::new(place & (self.page_blocks - 1), value));
        let (edits_max, most) = (self.edits_max(), self.page_blocks as u16);
        let page = self.change(number);
        let before = page.marked;
        page.marked = before.saturating_add_signed(change).min(most);
        let (after, is_whole) = (page.marked, page.is_whole);
        page.edits.extend((!is_whole).then_some(edit));
        let is_due = !is_whole && (page.edits.len() > edits_max || after == 0);
        self.edits += usize::from(!is_whole);
        self.count = self.count + u64::from(after) - u64::from(before);
        if self.marked.has(place) {
            self.marked.set(place, value);
        }
        if is_due {
            self.write_whole(number);
        }
        true
    }

    /// A page that is about to change. The checkpoint being written gets it as it is before that.
    fn change(&mut self, number: MapPage) -> &mut Page {
        if self.frozen.remove(&number) {
            self.encode(number);
        }
        let page = self.pages.entry(number).or_default();
        if std::mem::replace(&mut page.changed_for, self.next) != self.next {
            self.dirty.insert(number);
        }
        page
    }

    /// The next checkpoint writes a page whole; or a later one, once the page is in memory.
    pub(super) fn write_whole(&mut self, number: MapPage) {
        if !self.resident.contains(&number) {
            self.overdue.insert(number);
            return;
        }
        let page = self.change(number);
        if !std::mem::replace(&mut page.is_whole, true) {
            let edits = page.edits.len();
            self.whole_edits += edits;
            self.whole_pages += 1;
        }
    }

    /// Edits above which a page is written whole.
    pub(super) fn edits_max(&self) -> usize {
        (self.page_blocks / MAP_EDITS_PART) as usize
    }

    pub(crate) fn page_of(&self, place: u64) -> MapPage {
        MapPage((place >> self.page_blocks.ilog2()) as u32)
    }

    /// Pages that it has.
    pub(crate) fn pages(&self) -> usize {
        self.end.div_ceil(self.page_blocks) as usize
    }

    /// Blocks that a page describes.
    pub(crate) fn page_blocks(&self) -> u64 {
        self.page_blocks
    }

    /// Marked blocks.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// The pages that may have marked blocks, ascending: how many, and about how many free blocks are in long runs.
    pub(crate) fn used(&self) -> impl DoubleEndedIterator<Item = (MapPage, u16, u16)> {
        let long = |page: &Page| page.home.map_or(u16::MAX, |_| page.long);
        self.pages.iter().map(move |(at, page)| (*at, page.marked, long(page)))
    }

    /// The block after the last marked one, or the end of its page if that is not in memory; zero if none is marked.
    pub(crate) fn marked_end(&self) -> u64 {
        let end_of = |number: &MapPage| {
            let first = u64::from(number.0) * self.page_blocks;
            let Some(words) = self.marked.page(number.0) else {
                return Some((first + self.page_blocks).min(self.end));
            };
            let last = words.iter().rposition(|word| *word != 0)?;
            Some(first + last as u64 * 64 + 64 - u64::from(words[last].leading_zeros()))
        };
        self.pages.keys().rev().find_map(end_of).unwrap_or(0)
    }

    /// Where a page stands, if it was ever written whole.
    pub(crate) fn home(&self, page: MapPage) -> Option<MapHome> {
        self.pages.get(&page)?.home
    }

    /// Where the last checkpoint has the blocks of the map, from a number on. The numbers after those of the pages
    /// stand for the blocks of the journal.
    pub(crate) fn homes(&self, from: MapPage) -> impl Iterator<Item = (MapPage, MapHome)> {
        let pages = self
            .pages
            .range(from..)
            .filter_map(|(at, page)| Some((*at, page.home?)));
        let first = self.pages() as u32;
        let journal = (first..).map(MapPage).zip(self.journal.blocks());
        let journal = journal.skip(from.0.saturating_sub(first) as usize);
        pages.chain(journal.map(|(at, block)| (at, block.home)))
    }

    /// A copy of one of the [homes](FreeSpaceMap::homes) is damaged, or in the way: it is written anew.
    pub(crate) fn rewrite(&mut self, number: MapPage) {
        if number.0 as usize >= self.pages() {
            self.is_journal_damaged = true;
        } else if self.pages.contains_key(&number) {
            self.write_whole(number);
        }
    }

    /// Takes in the next block of the journal of the checkpoint that is being opened. Returns whether it makes sense.
    pub(crate) fn restore(&mut self, block: &[u8]) -> bool {
        let mut reader = Reader::new(block);
        loop {
            let (head, edits) = match decode_entry(&mut reader, self.end) {
                Ok(Some(entry)) => entry,
                end => return end.is_ok(),
            };
            let bits = self.bits_of(head.page);
            if u64::from(head.marked) > self.page_blocks
                || bits.is_empty()
                || !edits.iter().all(|edit| bits.contains(&edit.bit()))
            {
                return false;
            }
            let (number, edits_max) = (head.page, self.edits_max());
            let page = self.pages.entry(number).or_default();
            self.count = self.count + u64::from(head.marked) - u64::from(page.marked);
            self.edits = self.edits + edits.len() - if head.base == Base::Before { 0 } else { page.edits.len() };
            match head.base {
                Base::Before => page.edits.extend(edits),
                Base::Clear => (page.home, page.edits) = (None, edits),
                Base::Stored(home, long) => (page.home, page.long, page.edits) = (Some(home), long, edits),
            }
            page.marked = head.marked;
            page.journaled = (page.edits.len() as u32, head.marked);
            match page.edits.len() > edits_max {
                true => self.overdue.insert(number),
                false => self.overdue.remove(&number),
            };
            self.drop_if_clear(number);
        }
    }

    /// The bits of a page whose blocks lie in the space.
    fn bits_of(&self, page: MapPage) -> Range<u64> {
        let first = u64::from(page.0) * self.page_blocks;
        SPACE_START.saturating_sub(first)..self.end.saturating_sub(first).min(self.page_blocks)
    }

    fn drop_if_clear(&mut self, number: MapPage) {
        let page = &self.pages[&number];
        if page.home.is_none() && page.edits.is_empty() && page.changed_for != self.next {
            self.count -= u64::from(page.marked);
            self.pages.remove(&number);
        }
    }
}

/// Pages come into memory, and leave it.
impl FreeSpaceMap {
    pub(crate) fn resident(&self) -> &BTreeSet<MapPage> {
        &self.resident
    }

    /// A page comes into memory. `block` is what stands at its home, if it has one.
    pub(crate) fn page_in(&mut self, number: MapPage, block: Option<&[u8]>) {
        assert_eq!(block.is_some(), self.home(number).is_some(), "the home of {number:?}");
        let mut words = self.marked.clear_page(number.0);
        for (word, bytes) in words.iter_mut().zip(block.unwrap_or_default().chunks_exact(8)) {
            *word = u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
        }
        self.apply_edits(number, &mut words);
        self.install(number, words);
    }

    /// A page comes into memory though its home can't be read. All blocks are marked of which nothing else is known.
    pub(super) fn page_in_lost(&mut self, number: MapPage, busy: &[u64]) {
        let mut words = self.marked.clear_page(number.0);
        words.fill(u64::MAX);
        self.apply_edits(number, &mut words);
        words.iter_mut().zip(busy).for_each(|(word, busy)| *word &= !busy);
        self.overdue.insert(number);
        self.install(number, words);
    }

    fn apply_edits(&self, number: MapPage, words: &mut [u64]) {
        let edits = self.pages.get(&number).into_iter().flat_map(|page| &page.edits);
        edits.for_each(|edit| edit.apply(words));
        let bits = self.bits_of(number);
        for outside in (0..bits.start).chain(bits.end..words.len() as u64 * 64) {
            set_bit(words, outside, false);
        }
    }

    fn install(&mut self, number: MapPage, words: Words) {
        let marked = count_ones(&words) as u16;
        self.marked.put_page(number.0, Some(words));
        assert!(self.resident.insert(number), "{number:?} is in memory already");
        if marked != self.marked_in(number) {
            let said = std::mem::replace(&mut self.change(number).marked, marked);
            self.count = self.count + u64::from(marked) - u64::from(said);
        }
        if self.overdue.remove(&number) {
            self.write_whole(number);
        }
    }

    pub(super) fn marked_in(&self, number: MapPage) -> u16 {
        self.pages.get(&number).map_or(0, |page| page.marked)
    }

    /// Whether a page can be had again from its home and its edits.
    pub(super) fn may_leave(&self, number: MapPage) -> bool {
        let is_stored = |page: &Page| page.written_by <= self.stored || self.planted.is(Planted::MapPageLeavesEarly);
        (self.pages.get(&number)).is_none_or(|page| !page.is_whole && is_stored(page))
    }

    /// A page leaves memory. Returns its bits.
    pub(super) fn page_out(&mut self, number: MapPage) -> Words {
        assert!(self.may_leave(number) && self.resident.remove(&number));
        self.marked.put_page(number.0, None).expect("it is in memory")
    }

    /// Pages that are not in memory and are to be written whole.
    pub(super) fn overdue(&self) -> &BTreeSet<MapPage> {
        &self.overdue
    }

    /// The pages after one, going round, with the edits that writing each whole would save.
    pub(super) fn edits_after(&self, hand: MapPage) -> impl Iterator<Item = (MapPage, usize)> {
        let pages = self.pages.range(MapPage(hand.0 + 1)..).chain(self.pages.range(..=hand));
        pages.map(|(at, page)| (*at, if page.is_whole { 0 } else { page.edits.len() }))
    }

    /// Edits in memory, and those of them that the next checkpoint leaves.
    pub(super) fn edits(&self) -> (usize, usize) {
        (self.edits, self.edits - self.whole_edits)
    }

    /// Pages that may have marked blocks, and those of them that the next checkpoint writes whole.
    pub(super) fn used_pages(&self) -> (usize, usize) {
        (self.pages.len(), self.whole_pages)
    }

    /// Bytes that it takes, without the pages in memory. A B-tree, and a list that grows, is about two thirds full.
    pub(super) fn memory(&self) -> usize {
        (self.pages.len() * size_of::<(MapPage, Page)>() + self.edits * size_of::<Edit>()) * 3 / 2
    }
}

/// What a checkpoint does with it, in this order.
impl FreeSpaceMap {
    /// Blocks, with their second copies, that one checkpoint writes at the most, if so many pages may have marked
    /// blocks and so many of these may be whole.
    pub(super) fn blocks_max(&self, used: usize, whole: usize) -> u64 {
        2 * (whole as u64 + Journal::blocks_max(2 * used, 2 * self.edits))
    }

    /// Blocks that the journal has at the most after the next checkpoint.
    pub(crate) fn journal_blocks_max(&self) -> usize {
        self.journal.blocks().len() + self.blocks_max(self.pages.len() + self.resident.len(), 0) as usize
    }

    /// A checkpoint begins: it has the pages that were changed since the last one, as they are now.
    pub(crate) fn freeze(&mut self) {
        assert!(self.frozen.is_empty() && self.encoded.is_empty());
        self.frozen = std::mem::take(&mut self.dirty);
        self.next += 1;
        let (turn, is_damaged) = (self.journal.turn(), std::mem::take(&mut self.is_journal_damaged));
        self.restating = (is_damaged || !self.frozen.is_empty()).then(|| Restating {
            turns: turn..turn + self.pages() as u64,
            began: self.journal.bytes(),
            enough: is_damaged.then_some(u64::MAX),
        });
    }

    /// Pages that the checkpoint may yet write whole; `None` if it has nothing of the map left to write.
    pub(super) fn whole_left(&self) -> Option<usize> {
        let left = (self.frozen.len() + self.encoded.len()).min(self.resident.len());
        self.restating.as_ref().map(|_| left)
    }

    /// Encodes about a block of what was frozen. Returns false if nothing was left.
    pub(crate) fn encode_next(&mut self) -> bool {
        let (enough, is_left) = (self.journal.bytes() + BLOCK_BYTES as u64, !self.frozen.is_empty());
        while self.encoded.is_empty() && self.journal.bytes() < enough {
            let Some(page) = self.frozen.pop_first() else { break };
            self.encode(page);
        }
        is_left || !self.encoded.is_empty()
    }

    fn encode(&mut self, number: MapPage) {
        let page = self.pages.get_mut(&number).expect("a page that was changed is listed");
        if !std::mem::take(&mut page.is_whole) {
            let head = Head {
                page: number,
                base: Base::Before,
                marked: page.marked,
            };
            self.journal.add(head, &page.edits[page.journaled.0 as usize..]);
            page.journaled = (page.edits.len() as u32, page.marked);
            return;
        }
        let edits = std::mem::take(&mut page.edits).len();
        (self.edits, self.whole_edits) = (self.edits - edits, self.whole_edits - edits);
        self.whole_pages -= 1;
        (page.journaled, page.written_by) = ((0, page.marked), self.next - 1);
        let words = self.marked.page(number.0).expect("a whole page is in memory");
        let runs = words.chunks_exact((self.page_blocks * LONG_RUN_WORDS).div_ceil(MAP_PAGE_BLOCKS) as usize);
        let long = runs.filter(|run| run.iter().all(|word| *word == 0));
        page.long = long.map(|run| run.len() as u16 * 64).sum();
        let content = (page.marked > 0).then(|| {
            let mut block = BlockBuf::zeroed(1);
            for (bytes, word) in block.chunks_exact_mut(8).zip(words) {
                bytes.copy_from_slice(&word.to_le_bytes());
            }
            block.freeze()
        });
        self.encoded.push_back((number, content));
    }

    /// The next whole page, unless it is all clear with its content. [`FreeSpaceMap::set_home`] is told its places.
    pub(crate) fn take_encoded(&mut self) -> Option<(MapPage, Option<Bytes>)> {
        self.encoded.pop_front()
    }

    /// The checkpoint has a whole page there. Returns where the last one has it.
    pub(crate) fn set_home(&mut self, number: MapPage, home: Option<MapHome>) -> Option<MapHome> {
        let page = self.pages.get_mut(&number).expect("it was encoded");
        let old = std::mem::replace(&mut page.home, home);
        self.restate(number);
        self.drop_if_clear(number);
        old
    }

    /// Adds all that the checkpoint has of a page to the journal.
    fn restate(&mut self, number: MapPage) {
        let page = &self.pages[&number];
        let head = Head {
            page: number,
            base: page.home.map_or(Base::Clear, |home| Base::Stored(home, page.long)),
            marked: page.journaled.1,
        };
        self.journal.add(head, &page.edits[..page.journaled.0 as usize]);
    }

    /// Restates about a block of pages. All that was frozen is encoded, and has its home. Returns false when it is
    /// enough.
    pub(crate) fn restate_next(&mut self) -> bool {
        let (pages, bytes) = (self.pages() as u64, self.journal.bytes());
        let Some(mut state) = self.restating.take() else {
            return false;
        };
        let enough = *(state.enough).get_or_insert(bytes + (bytes - state.began).max(BLOCK_BYTES as u64 / 2));
        while !state.turns.is_empty() && self.journal.bytes() < enough.min(bytes + BLOCK_BYTES as u64) {
            let from = state.turns.start % pages;
            let next = self.pages.range(MapPage(from as u32)..).next().map(|(at, _)| *at);
            let skipped = next.map_or(pages, |page| page.0.into()) - from;
            state.turns.start = (state.turns.start + skipped).min(state.turns.end);
            if let Some(page) = next.filter(|_| !state.turns.is_empty()) {
                self.restate(page);
                state.turns.start += 1;
            }
        }
        let goes_on = !state.turns.is_empty() && self.journal.bytes() < enough;
        self.restating = Some(state);
        if !goes_on {
            self.journal.end_block();
        }
        goes_on
    }

    /// All blocks of the journal have their places. Returns the places of those that the checkpoint does without.
    pub(crate) fn end_journal(&mut self) -> Vec<u64> {
        let pages = self.pages() as u64;
        let round = if self.planted.is(Planted::MapJournalCutShort) {
            pages / 2
        } else {
            pages
        };
        let state = self.restating.take();
        state.map_or(Vec::new(), |state| {
            self.journal.end_checkpoint(state.turns.start, round)
        })
    }

    /// The checkpoint is durable.
    pub(crate) fn checkpoint_stored(&mut self) {
        self.stored = self.next - 1;
    }
}

/// Words of a page of the usual size that make a long run, for the estimate that the journal keeps.
const LONG_RUN_WORDS: u64 = 4;
