//! The superblock of an open store. Its copies are written anew if they are damaged, or to raise the feature level.
//!
//! One copy is durable before the next is written, and damaged ones come first. So a power cut leaves a good copy.

use std::collections::VecDeque;

use cairn_proto::level::{FEATURE_LEVEL, Level};

use crate::store::background::scrub::{DamagedMetadata, MetadataKind};
use crate::store::context::Context;
use crate::store::format::superblock::Superblock;
use crate::store::io::Purpose;

/// Copies to be written.
#[derive(Debug)]
pub(crate) struct Mends {
    /// What each copy is to say.
    wanted: Superblock,
    /// The highest level that a durable copy has.
    written: Level,
    waiting: VecDeque<(u8, Cause)>,
    in_flight: Option<(Level, Cause)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cause {
    Damage,
    NewLevel,
}

impl Mends {
    /// The copies with the numbers `damaged` differ from `found`.
    pub(crate) fn new(found: Superblock, damaged: &[u8]) -> Mends {
        Mends {
            wanted: found,
            written: found.level(),
            waiting: damaged.iter().map(|copy| (*copy, Cause::Damage)).collect(),
            in_flight: None,
        }
    }

    /// Damaged copies of the superblock are written anew. Those among `found` are noted as mended.
    pub(super) fn add_damaged(&mut self, found: &mut [DamagedMetadata]) {
        for (copy, place) in (0u8..).zip(Superblock::copies(self.wanted.identity.blocks)) {
            let damaged = |found: &&mut DamagedMetadata| found.kind == MetadataKind::Superblock && found.place == place;
            if let Some(found) = found.iter_mut().find(damaged) {
                found.is_mended = true;
                self.waiting.retain(|(other, _)| *other != copy);
                self.waiting.push_front((copy, Cause::Damage));
            }
        }
    }

    /// See [`Store::raise_level`](crate::store::Store::raise_level).
    pub(crate) fn raise_level(&mut self, level: Level) {
        if self.written < level && level <= FEATURE_LEVEL && self.waiting.is_empty() && self.in_flight.is_none() {
            self.wanted = self.wanted.raised_to(level);
            self.waiting.extend([0, 1, 2].map(|copy| (copy, Cause::NewLevel)));
        }
    }

    /// Writes the next copy. After the last one the store may use the new level.
    pub(crate) fn write(&mut self, cx: &mut Context) {
        if self.in_flight.is_some() {
            return;
        }
        let Some((copy, cause)) = self.waiting.pop_front() else {
            cx.level = self.written;
            return;
        };
        self.in_flight = Some((self.wanted.level(), cause));
        let place = Superblock::copies(cx.identity.blocks)[usize::from(copy)];
        let block = Superblock { copy, ..self.wanted }.encode();
        cx.io.begin_write(Purpose::Mend, place.0, vec![block]);
    }

    /// A copy that can't be written is no reason to stop: others are good, and nothing was promised about it.
    pub(crate) fn write_done(&mut self, cx: &mut Context, is_written: bool) {
        if !is_written || cx.io.failed().is_some() {
            self.in_flight = None;
        } else if cx.has_volatile_cache {
            cx.io.begin_flush(Purpose::MendFlush);
        } else {
            self.durable(cx);
        }
    }

    pub(crate) fn durable(&mut self, cx: &mut Context) {
        let (level, cause) = self.in_flight.take().expect("a copy was written");
        self.written = level;
        cx.io.counters.superblocks_mended += u64::from(cause == Cause::Damage);
    }
}
