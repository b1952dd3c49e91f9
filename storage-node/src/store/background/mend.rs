//! Superblock copies that were found damaged are written anew once the store is open. The good copies are not touched,
//! so a power cut meanwhile leaves no fewer of them than there were.

use bytes::Bytes;

use crate::store::background::scrub::{DamagedMetadata, MetadataKind};
use crate::store::context::Context;
use crate::store::format::superblock::{Identity, Superblock};
use crate::store::io::Purpose;

/// Copies to be written.
#[derive(Debug, Default)]
pub(super) struct Mends {
    /// Places, and what should stand there.
    waiting: Vec<(u64, Bytes)>,
    in_flight: usize,
    /// Written and not flushed yet.
    written: u64,
}

impl Mends {
    pub(super) fn new(waiting: Vec<(u64, Bytes)>) -> Mends {
        Mends {
            waiting,
            ..Mends::default()
        }
    }

    /// Damaged copies of the superblock are written anew from one that is whole. Those among `found` are noted as
    /// mended.
    pub(super) fn add_damaged(&mut self, identity: Identity, good: Superblock, found: &mut [DamagedMetadata]) {
        for (copy, place) in (0u8..).zip(Superblock::copies(identity.blocks)) {
            let damaged = |found: &&mut DamagedMetadata| found.kind == MetadataKind::Superblock && found.place == place;
            if let Some(found) = found.iter_mut().find(damaged) {
                found.is_mended = true;
                self.waiting.push((place.0, Superblock { copy, ..good }.encode()));
            }
        }
    }

    pub(super) fn write(&mut self, cx: &mut Context) {
        for (place, block) in std::mem::take(&mut self.waiting) {
            self.in_flight += 1;
            cx.io.begin_write(Purpose::Mend, place, vec![block]);
        }
    }

    /// A copy that can't be written is no reason to stop: others are good, and nothing was promised about it.
    pub(super) fn write_done(&mut self, cx: &mut Context, is_written: bool) {
        self.in_flight -= 1;
        self.written += u64::from(is_written);
        if self.in_flight > 0 || self.written == 0 || cx.io.failed().is_some() {
            return;
        }
        if cx.has_volatile_cache {
            cx.io.begin_flush(Purpose::MendFlush);
        } else {
            self.durable(cx);
        }
    }

    pub(super) fn durable(&mut self, cx: &mut Context) {
        cx.io.counters.superblocks_mended += std::mem::take(&mut self.written);
    }
}
