//! What a group knows of each of its devices.

use std::collections::BTreeMap;
use std::time::Duration;

use super::DirtyMap;
use super::copy::damage::Noted;
use super::copy::job::Job;
use super::copy::resync::Compare;
use crate::ids::{ChunkIndex, Layer, Version};
use crate::limits::BLOCKS_PER_CHUNK;
use crate::replication::attachment::members::MemberId;
use crate::replication::limits::{ReplicationLimits, SMALL_COPIES_PER_COPY};
use crate::time::Time;
use crate::units::BlockRange;

/// The role of a device in a group, as committed by meta.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// In `I`.
    InSync,
    /// In `J`.
    Joining,
    /// It was a member, and may be one again.
    Out,
}

pub(super) struct Replica {
    /// Its number in the attachment.
    pub(super) member: MemberId,
    pub(super) role: Role,
    /// Whether it has answered our Join on the current connection.
    pub(super) joined: bool,
    /// The stable watermark that it named when it joined (rule 30).
    pub(super) stable: Version,
    /// The highest cut up to which it is known to have every version.
    pub(super) whole: Version,
    /// Why the comparison at attach goes on without it (rule 31).
    pub(super) skipped: Option<Skipped>,
    /// Its dirty map: blocks of which it may have an older version than the newest acknowledged one (rule 14).
    pub(super) dirty: DirtyMap,
    /// Whether its content is unknown until it was compared with a complete member.
    pub(super) stale: bool,
    /// Whether it gets resync copies, because it may have writes that nobody was told of (rule 21).
    pub(super) resync: bool,
    /// Whether it has lost something that it had acknowledged, and was not compared since (rule 27).
    pub(super) has_forgotten: bool,
    /// Whether this attachment has made its copy, and has not compared it since.
    pub(super) is_new: bool,
    /// Whether an early read has gone on without it, and it has answered none since.
    pub(super) is_late: bool,
    /// Whether a joiner that stands in has such writes, and they must still be replaced (rule 34).
    pub(super) higher: bool,
    /// Its comparison with a complete member, while `stale`.
    pub(super) compare: Option<Compare>,
    /// All chunks before this one were compared. A comparison that is interrupted goes on here.
    pub(super) compared: ChunkIndex,
    /// Copies on their way to it. It lacks their blocks, though they are no longer in `dirty`.
    pub(super) jobs: BTreeMap<u64, Job>,
    /// No copies to it until then, because one failed.
    pub(super) copy_paused: Option<Time>,
    /// Where in `dirty` the next copy is looked for.
    pub(super) copy_from: (ChunkIndex, Layer, u32),
    /// Up to this block of a chunk the long holes are known and on their way; the rest is copied as data.
    pub(super) surveyed: Option<(ChunkIndex, Layer, u32)>,
    /// Blocks that were copied to it since it was last compared.
    pub(super) copied_blocks: u64,
    /// Blocks that it holds and can't read (rule 36).
    pub(super) damaged: Noted,
    /// Whether it may have lost blocks. All members are compared as soon as it is in sync and can be asked (rule 38).
    pub(super) may_have_lost: bool,
    /// Whether it has left a list or a copy for another member unanswered for long.
    pub(super) silent: bool,
    /// How often in a row what was read from it for a copy was spoilt on the way.
    pub(super) spoilt: u64,
    /// Acknowledged writes that it has not answered.
    pub(super) lag_ops: usize,
    /// Their bytes.
    pub(super) lag_bytes: u64,
    /// Write requests that it has not answered, also those whose answer is not needed any more.
    pub(super) unanswered: usize,
    /// Whether it gets no more data, because it left too much unanswered (rule 14).
    pub(super) behind: bool,
    /// Whether a log knows that it is full.
    pub(super) told_full: bool,
    /// Whether a log knows that it lacks something.
    pub(super) told_behind: bool,
    pub(super) health: Health,
}

/// How a member held up the comparison at attach.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Skipped {
    /// It did not answer: the first answer takes it back.
    Silent,
    /// It refused to take part, though it may answer all else. It is taken back only when the others are too few
    /// without it.
    Refused,
}

/// Whether a device can be relied on to be a member.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Health {
    /// Since when it is in trouble; short spells of being well don't count.
    pub(super) troubled_since: Option<Time>,
    /// Since when it has been well.
    pub(super) well_since: Option<Time>,
    /// Since when it has been in sync, if it joined under this attachment.
    pub(super) admitted_at: Option<Time>,
    /// From then on it may join again.
    pub(super) rejoin_at: Time,
    /// The length of the last such pause.
    pub(super) rejoin_pause: Duration,
    /// It can't say what it holds, or can't take copies.
    pub(super) refuses: Option<Refuses>,
    /// Until then it is expected to have no space for new data.
    pub(super) full_until: Time,
}

/// A series of refusals.
#[derive(Clone, Copy, Debug)]
pub(super) struct Refuses {
    pub(super) since: Time,
    pub(super) last: Time,
}

impl Replica {
    pub(super) fn new(member: MemberId, role: Role, limits: &ReplicationLimits) -> Replica {
        Replica {
            member,
            role,
            joined: false,
            stable: Version::ZERO,
            whole: Version::ZERO,
            skipped: None,
            dirty: DirtyMap::new(limits.dirty_runs_max),
            stale: role == Role::Joining,
            resync: role == Role::Joining,
            has_forgotten: false,
            is_new: false,
            is_late: false,
            higher: false,
            compare: None,
            compared: ChunkIndex(0),
            jobs: BTreeMap::new(),
            copy_paused: None,
            copy_from: Default::default(),
            surveyed: None,
            copied_blocks: 0,
            damaged: Noted::default(),
            may_have_lost: false,
            silent: false,
            spoilt: 0,
            lag_ops: 0,
            lag_bytes: 0,
            unanswered: 0,
            behind: false,
            told_full: false,
            told_behind: false,
            health: Health::default(),
        }
    }

    /// Forgets what was known of it, except its health (rule 23).
    pub(super) fn reset(&mut self, role: Role, limits: &ReplicationLimits) {
        let health = self.health;
        *self = Replica::new(self.member, role, limits);
        self.health = health;
    }

    /// Forgets what it holds and lacks, before members are compared. Keeps where copies continue, and how it behaved of
    /// late.
    pub(super) fn forget_blocks(&mut self, limits: &ReplicationLimits) {
        *self = Replica {
            joined: self.joined,
            stable: self.stable,
            skipped: self.skipped,
            has_forgotten: self.has_forgotten,
            is_new: self.is_new,
            is_late: self.is_late,
            copy_from: self.copy_from,
            surveyed: self.surveyed,
            copied_blocks: if self.role == Role::Joining {
                0
            } else {
                self.copied_blocks
            },
            silent: self.silent,
            spoilt: self.spoilt,
            lag_ops: self.lag_ops,
            lag_bytes: self.lag_bytes,
            unanswered: self.unanswered,
            told_full: self.told_full,
            told_behind: self.told_behind,
            health: self.health,
            ..Replica::new(self.member, self.role, limits)
        };
    }

    /// It was compared, and has what the others have.
    pub(super) fn trust(&mut self) {
        (self.has_forgotten, self.is_new) = (false, false);
    }

    /// Its content is unknown from now on: it must be compared with a complete member.
    pub(super) fn distrust(&mut self) {
        (self.stale, self.resync, self.higher) = (true, true, false);
        (self.compare, self.compared) = (None, ChunkIndex(0));
        self.whole = Version::ZERO;
        self.copied_blocks = 0;
    }

    /// The next run of blocks to copy to it: at most `max` blocks where the long holes are known, else the whole run.
    pub(super) fn next_run(&self, max: u32) -> Option<(Layer, BlockRange)> {
        let (chunk, layer, block) = self.copy_from;
        let (layer, range) = self.dirty.run_from(chunk, layer, block, max)?;
        let surveyed = |(chunk, of, end): (_, Layer, u32)| (chunk, of) == (range.chunk(), layer) && range.start() < end;
        if range.count() < max || self.surveyed.is_some_and(surveyed) {
            return Some((layer, range));
        }
        self.dirty
            .run_from(range.chunk(), layer, range.start(), BLOCKS_PER_CHUNK)
    }

    /// Whether another replica to it may begin. Small ones count as a part of a whole copy, so that scattered blocks do
    /// not wait for each other's round trips.
    pub(super) fn takes_copy(&self, limits: &ReplicationLimits) -> bool {
        let least = limits.copy_blocks.div_ceil(SMALL_COPIES_PER_COPY);
        let weight = |job: &Job| job.range.count().clamp(least, limits.copy_blocks) as usize;
        self.jobs.values().map(weight).sum::<usize>() < limits.copies_in_flight * limits.copy_blocks as usize
    }

    /// Whether it is known to hold the newest acknowledged version of every block, except for writes on their way.
    pub(super) fn is_complete(&self) -> bool {
        !self.stale && !self.higher && self.dirty.is_empty() && self.jobs.is_empty()
    }

    /// The same for one range.
    pub(super) fn holds(&self, layer: Layer, range: BlockRange) -> bool {
        self.holds_all(range, |other| other == layer)
    }

    /// The same in each of several layers.
    pub(super) fn holds_all(&self, range: BlockRange, is_meant: impl Fn(Layer) -> bool) -> bool {
        !self.stale
            && !self.dirty.intersects_any(range, &is_meant)
            && !self
                .jobs
                .values()
                .any(|job| job.range.overlaps(&range) && is_meant(job.layer))
    }
}
