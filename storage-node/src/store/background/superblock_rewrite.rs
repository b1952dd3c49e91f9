//! Rewrites the superblock copies of an open store, to repair damaged copies or to raise the feature level.
//!
//! Each copy is durable before the next is written, and damaged copies are written first. A power failure therefore
//! always leaves a valid copy.

use std::collections::VecDeque;

use cairn_proto::level::{FEATURE_LEVEL, Level};

use crate::store::background::scrub::{DamagedMetadata, MetadataKind};
use crate::store::context::Context;
use crate::store::format::superblock::Superblock;
use crate::store::io::Purpose;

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
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RewriteCause {
    Damage,
    NewLevel,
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
        if self.written < level && level <= FEATURE_LEVEL && self.waiting.is_empty() && self.in_flight.is_none() {
            self.target = self.target.raised_to(level);
            self.waiting
                .extend([0, 1, 2].map(|copy| (copy, RewriteCause::NewLevel)));
        }
    }

    /// Writes the next queued superblock copy. Once the queue is empty, the store may use the new feature level.
    pub(crate) fn write(&mut self, cx: &mut Context) {
        if self.in_flight.is_some() {
            return;
        }
        let Some((copy, cause)) = self.waiting.pop_front() else {
            cx.level = self.written;
            return;
        };
        self.in_flight = Some((self.target.level(), cause));
        let place = Superblock::copies(cx.identity.blocks)[usize::from(copy)];
        let block = Superblock { copy, ..self.target }.encode();
        cx.io.begin_write(Purpose::SuperblockWrite, place.0, vec![block]);
    }

    /// Handles the completion of a superblock write. A failure does not stop the store: other copies are valid, and no
    /// acknowledged request depends on this one.
    pub(crate) fn write_done(&mut self, cx: &mut Context, is_written: bool) {
        if !is_written || cx.io.failed().is_some() {
            self.in_flight = None;
        } else if cx.has_volatile_cache {
            cx.io.begin_flush(Purpose::SuperblockFlush);
        } else {
            self.durable(cx);
        }
    }

    pub(crate) fn durable(&mut self, cx: &mut Context) {
        let (level, cause) = self.in_flight.take().expect("a copy was written");
        self.written = level;
        cx.io.counters.superblocks_repaired += u64::from(cause == RewriteCause::Damage);
    }
}
