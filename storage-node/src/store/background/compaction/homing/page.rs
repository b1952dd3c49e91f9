//! The return of one index page's strays: reserving their homes, reading them, and writing them there (rule HM3).

use bytes::Bytes;
use cairn_proto::disk::DiskError;
use cairn_proto::planted::Planted;

use super::backlog::Backlog;
use super::layout::{PageLayout, Stray};
use crate::store::api::Ticket;
use crate::store::background::compaction::{MovedBlock, PendingMove, reserve};
use crate::store::background::scrub::DamagedBlock;
use crate::store::background::window::{Window, WindowProgress};
use crate::store::commit::checkpoint::Checkpoints;
use crate::store::context::Context;
use crate::store::format::record::Target;
use crate::store::io::{Purpose, WriteList};

/// An index page whose strays are being found and read.
#[derive(Debug)]
pub(super) struct OpenPage {
    window: Box<Window>,
    stage: PageStage,
}

#[derive(Debug)]
enum PageStage {
    /// The index page is being read.
    Index,
    /// The pages of the free-space map that describe the homes of these strays are being read.
    Map(Vec<Stray>),
    /// These strays are being read. Their homes are allocated.
    Data(Vec<Stray>),
    /// These strays have been read. Their homes are allocated.
    Read(Vec<Stray>),
}

impl OpenPage {
    /// Starts work on the index page of `window`.
    pub(super) fn new(cx: &mut Context, checkpoints: &Checkpoints, backlog: &mut Backlog, window: Box<Window>) -> Self {
        let mut page = OpenPage {
            window,
            stage: PageStage::Index,
        };
        if page.window.has_index() {
            page.find_strays(cx, checkpoints, backlog);
        }
        page
    }

    /// Whether no read is outstanding, so that [`OpenPage::write`] may be called.
    pub(super) fn is_read(&self) -> bool {
        matches!(self.stage, PageStage::Read(_))
    }

    /// Returns the strays whose homes are allocated.
    pub(super) fn moving(&self) -> &[Stray] {
        match &self.stage {
            PageStage::Data(strays) | PageStage::Read(strays) => strays,
            PageStage::Index | PageStage::Map(_) => &[],
        }
    }

    /// Handles the completion of a read of the index page or of its strays.
    pub(super) fn read_done(
        &mut self,
        cx: &mut Context,
        checkpoints: &Checkpoints,
        backlog: &mut Backlog,
        (piece, result): (u64, Result<Bytes, DiskError>),
    ) {
        match self.window.read_done(cx, piece, result) {
            WindowProgress::Pending => {}
            WindowProgress::IndexLoaded => self.find_strays(cx, checkpoints, backlog),
            // Reporting a damaged index page is left to the scrub.
            WindowProgress::Done | WindowProgress::IndexDamaged(..) => {
                self.stage = PageStage::Read(self.moving().to_vec());
            }
        }
    }

    fn find_strays(&mut self, cx: &mut Context, checkpoints: &Checkpoints, backlog: &mut Backlog) {
        let layout = PageLayout::new(self.window.shown(), cx.limits.homing.home_blocks_min);
        let mut strays = layout.strays(self.window.entries());
        let usable = cx.space.allocator.space().start..cx.space.allocator.end();
        let has_home = !self.window.is_mostly_compressed();
        strays.retain(|stray| has_home && usable.contains(&stray.to));
        for stray in &strays {
            cx.space.request_page_of(stray.to, &mut cx.io);
        }
        self.stage = PageStage::Map(strays);
        self.map_loaded(cx, checkpoints, backlog);
    }

    /// Allocates the homes and starts reading the strays, if the page has waited only for the free-space map.
    pub(super) fn map_loaded(&mut self, cx: &mut Context, checkpoints: &Checkpoints, backlog: &mut Backlog) {
        let PageStage::Map(strays) = &mut self.stage else {
            return;
        };
        if strays.iter().any(|stray| cx.space.is_loading_page_of(stray.to)) {
            return;
        }
        let mut strays = std::mem::take(strays);
        let found = strays.len();
        allocate_homes(cx, checkpoints, &mut strays);
        backlog.note_blocked(self.window.key, found - strays.len());
        if strays.is_empty() {
            self.stage = PageStage::Read(strays);
            return;
        }
        self.window.keep_intact();
        self.window
            .read_raw(cx, |_, place| strays.iter().any(|stray| stray.from == place));
        self.stage = PageStage::Data(strays);
    }

    /// Closes the page, and writes its undamaged strays to their homes. Returns the move with its number of writes, or
    /// `None` if nothing moves. Damaged strays are added to `damaged`.
    pub(super) fn write(
        mut self,
        cx: &mut Context,
        ticket: Ticket,
        damaged: &mut Vec<DamagedBlock>,
    ) -> Option<(PendingMove, usize)> {
        let strays = self.moving().to_vec();
        let window = &mut self.window;
        if !strays.is_empty() {
            damaged.extend(window.record_damage(cx));
        }
        window.close(cx);
        let mut blocks = Vec::with_capacity(strays.len());
        let mut writes = WriteList::default();
        for Stray { slot, to, .. } in strays {
            let Some(bytes) = window.intact.remove(&slot).filter(|_| cx.io.failed().is_none()) else {
                cx.space.allocator.release(to);
                continue;
            };
            writes.push(to, bytes);
            blocks.push(MovedBlock {
                block: window.range().start() + u32::from(slot),
                old_entry: window.entry(slot),
                to,
            });
        }
        let writes = writes.into_writes();
        let count = writes.len();
        cx.space.note_writes(&writes);
        for (place, buffers) in writes {
            cx.io.begin_write(Purpose::MoveWrite(ticket), place, buffers);
        }
        let at = Target::new(window.key.chunk.group, window.view, window.range());
        (count > 0).then_some((PendingMove { at, blocks }, count))
    }
}

/// Allocates the home of each of `strays`, and removes those whose home can't be allocated now.
fn allocate_homes(cx: &mut Context, checkpoints: &Checkpoints, strays: &mut Vec<Stray>) {
    if cx.limits.planted.is(Planted::HomeInUse) {
        return strays
            .iter()
            .for_each(|stray| _ = cx.space.allocator.allocate(stray.to));
    }
    strays.retain(|stray| cx.space.allocator.may_allocate(stray.to));
    let blocks = strays.len() as u64;
    if blocks == 0 {
        return;
    }
    let has_space = cx.space.free() >= reserve(cx, checkpoints) + blocks && cx.space.request_available(blocks);
    // Two homes of a page may overlap, so that two strays have the same destination.
    strays.retain(|stray| has_space && cx.io.failed().is_none() && cx.space.allocator.allocate(stray.to));
}
