//! Rewrites the superblock copies of an open store, to repair damaged copies, to raise the feature level, or to grow.
//!
//! Each copy is durable before the next is written, and damaged copies are written first. A power failure therefore
//! always leaves a valid copy.

use std::collections::VecDeque;

use cairn_proto::level::Level;
use cairn_proto::planted::Planted;

use crate::store::background::growth::Growth;
use crate::store::background::scrub::{DamagedMetadata, MetadataKind};
use crate::store::context::Context;
use crate::store::format::superblock::Superblock;
use crate::store::io::Purpose;
use crate::store::limits::GROWTH_BLOCKS_MIN;

/// Queue of superblock copies to rewrite.
#[derive(Debug)]
pub(crate) struct SuperblockRewrites {
    /// Superblock to write to every copy.
    target: Superblock,
    /// Highest feature level recorded in any durable superblock copy. The level determines which on-disk format
    /// features the store may use.
    written: Level,
    waiting: VecDeque<(u8, RewriteCause)>,
    in_flight: Option<(Level, RewriteCause)>,
    /// The growth in progress. Its copies are written while `waiting` is empty.
    growth: Option<Growth>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RewriteCause {
    Damage,
    NewLevel,
    Growth,
}

impl SuperblockRewrites {
    /// Creates the queue from the valid superblock `found`. `damaged` lists the numbers of the copies that differ from
    /// it and must be rewritten.
    pub(crate) fn new(found: Superblock, damaged: &[u8]) -> SuperblockRewrites {
        SuperblockRewrites {
            target: found,
            written: found.level(),
            waiting: damaged.iter().map(|copy| (*copy, RewriteCause::Damage)).collect(),
            in_flight: None,
            growth: None,
        }
    }

    /// Enqueues a rewrite of each damaged superblock copy listed in `found`, and marks its entry as repaired.
    pub(super) fn add_damaged(&mut self, found: &mut [DamagedMetadata]) {
        for (copy, place) in (0u8..).zip(Superblock::copies(self.target.identity.blocks)) {
            let damaged = |found: &&mut DamagedMetadata| found.kind == MetadataKind::Superblock && found.place == place;
            if let Some(found) = found.iter_mut().find(damaged) {
                found.is_repaired = true;
                self.waiting.retain(|(other, _)| *other != copy);
                self.waiting.push_front((copy, RewriteCause::Damage));
            }
        }
    }

    /// Enqueues a rewrite of all superblock copies with the feature level `level`, if that is higher than the current
    /// one and no rewrite is pending. See [`Store::raise_level`](crate::store::Store::raise_level).
    pub(crate) fn raise_level(&mut self, level: Level) {
        if self.written < level && self.is_idle() && self.growth.is_none() {
            self.target = self.target.raised_to(level);
            self.waiting
                .extend([0, 1, 2].map(|copy| (copy, RewriteCause::NewLevel)));
        }
    }

    /// Starts writing the size `blocks` to all copies, if that is large enough. If a growth is in progress, retries
    /// its failed write instead.
    pub(crate) fn grow(&mut self, blocks: u64, planted: Planted) {
        match &mut self.growth {
            Some(growth) => growth.is_paused = false,
            None if blocks >= self.target.identity.blocks + GROWTH_BLOCKS_MIN => {
                self.growth = Some(Growth::new(self.target.grown_to(blocks), planted));
            }
            None => {}
        }
    }

    /// Returns the new size in blocks, once all copies have it.
    pub(crate) fn grown_blocks(&self) -> Option<u64> {
        let growth = self.growth.as_ref().filter(|growth| growth.is_durable())?;
        Some(growth.superblock.identity.blocks)
    }

    /// Records that the store uses the new size.
    pub(crate) fn end_growth(&mut self) {
        self.growth = None;
    }

    /// Whether recovery has found copies that may have the size from before a growth, and they are not rewritten yet.
    pub(crate) fn has_unfinished_growth(&self) -> bool {
        self.target.has_grown() && !self.is_idle()
    }

    fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_none()
    }

    /// Writes the next queued superblock copy. Once the queue is empty, the store may use the new feature level.
    pub(crate) fn write(&mut self, cx: &mut Context) {
        if self.in_flight.is_some() {
            return;
        }
        if let Some((copy, cause)) = self.waiting.pop_front() {
            return self.write_copy(cx, Superblock { copy, ..self.target }, cause);
        }
        cx.level = self.written;
        if let Some(growth) = &self.growth
            && let Some(copy) = growth.next_copy()
        {
            let superblock = Superblock {
                copy,
                ..growth.superblock
            };
            self.write_copy(cx, superblock, RewriteCause::Growth);
        }
    }

    fn write_copy(&mut self, cx: &mut Context, superblock: Superblock, cause: RewriteCause) {
        self.in_flight = Some((superblock.level(), cause));
        let place = Superblock::copies(superblock.identity.blocks)[usize::from(superblock.copy)];
        cx.io
            .begin_write(Purpose::SuperblockWrite, place.0, vec![superblock.encode()]);
    }

    /// Handles the completion of a superblock write. A failure does not stop the store: other copies are valid, and no
    /// acknowledged request depends on this one.
    pub(crate) fn write_done(&mut self, cx: &mut Context, is_written: bool) {
        if !is_written || cx.io.failed().is_some() {
            if let Some((_, RewriteCause::Growth)) = self.in_flight.take() {
                // A new end that can't be written is given up, because the device may get another size.
                self.growth.take_if(|growth| !growth.has_begun());
                if let Some(growth) = &mut self.growth {
                    growth.is_paused = true;
                }
            }
        } else if cx.has_volatile_cache {
            cx.io.begin_flush(Purpose::SuperblockFlush);
        } else {
            self.durable(cx);
        }
    }

    pub(crate) fn durable(&mut self, cx: &mut Context) {
        let (level, cause) = self.in_flight.take().expect("a copy was written");
        self.written = level;
        if let Some(growth) = self.growth.as_mut().filter(|_| cause == RewriteCause::Growth) {
            growth.copy_durable();
            self.target = growth.superblock;
        }
        cx.io.counters.superblocks_repaired += u64::from(cause == RewriteCause::Damage);
    }
}
