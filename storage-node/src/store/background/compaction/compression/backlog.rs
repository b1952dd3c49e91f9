//! Decides which index pages compression visits, and when (rules CP9 and CP10).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cairn_proto::ids::{GroupId, Version};
use cairn_proto::time::{Time, earliest};

use super::queue::{PageQueue, PageSet};
use super::request::Request;
use crate::store::api::{CompactProgress, CompressionPolicy};
use crate::store::background::window::Walk;
use crate::store::format::entry::Entry;
use crate::store::format::record::{Record, Target};
use crate::store::index::Index;
use crate::store::limits::{
    COPY_CREDIT_BLOCKS, COPY_DEBT_BLOCKS_MAX, CompressionLimits, POLICY_DELAY_MAX, SHORTAGE_KEPT, TIGHT_PERCENT,
};

/// The reason for a visit. Each has its own queue, and the queues take turns, so that the scan of a large replica
/// delays no other work for long.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cause {
    /// Writes, discards or the deletion of a snapshot have changed the pages.
    Change,
    /// The pages were copied from another replica.
    Copy,
    /// Changes of the replica may have been missed, or smaller gains now pay.
    Scan,
    /// An operator has run `volume compact`.
    Request,
    /// An earlier visit could not be completed.
    Retry,
}

const CAUSES: [Cause; 5] = [Cause::Change, Cause::Copy, Cause::Scan, Cause::Request, Cause::Retry];

/// A walk over pages that are due.
#[derive(Debug)]
pub(super) struct Visit {
    pub(super) walk: Walk,
    pub(super) pages: PageSet,
    /// Time of the changes that the visit handles.
    changed_at: Time,
    /// Id of the `volume compact` request that the visit serves, if any.
    request: Option<u64>,
}

/// The compression work that a device owes. Kept in memory only: after a restart, each replica is scanned.
#[derive(Debug)]
pub(crate) struct Backlog {
    limits: CompressionLimits,
    /// `None` until the metadata service has sent a policy.
    policy: Option<Arc<CompressionPolicy>>,
    /// Whether cold data is compressed without a request.
    is_automatic: bool,
    /// Indexed by [`Cause`], like `visits`.
    queues: [PageQueue; CAUSES.len()],
    visits: [Option<Visit>; CAUSES.len()],
    /// Index in `CAUSES` of the queue whose turn is next.
    turn: usize,
    requests: BTreeMap<GroupId, Request>,
    /// Replicas in which a visit may have left a gain because it was too small.
    small_gains: BTreeSet<GroupId>,
    /// Replicas that the policy may not know yet, each with the time of its creation.
    new_replicas: BTreeMap<GroupId, Time>,
    /// Time of the first abandoned rewrite since the last committed one.
    failing_since: Option<Time>,
    used_percent: u64,
    /// Number of blocks copied to the tight device, less a credit for each step that compression has spent on copies.
    /// Older copies do not count, because the holder's requests would time out before all of them are compressed.
    copy_debt: u32,
    /// Time until which space counts as exhausted, because a write has found none.
    shortage_until: Time,
}

impl Backlog {
    pub(super) fn new(limits: CompressionLimits) -> Backlog {
        Backlog {
            limits,
            policy: None,
            is_automatic: false,
            queues: Default::default(),
            visits: Default::default(),
            turn: 0,
            requests: BTreeMap::new(),
            small_gains: BTreeSet::new(),
            new_replicas: BTreeMap::new(),
            failing_since: None,
            used_percent: 0,
            copy_debt: 0,
            shortage_until: Time::ZERO,
        }
    }

    /// Whether a visit for `cause` may compress raw blocks of `group`. Garbage in containers is always collected.
    pub(super) fn compresses(&self, group: GroupId, cause: Cause) -> bool {
        let is_included = self
            .policy
            .as_ref()
            .is_some_and(|it| !it.excluded.contains(&group.volume));
        is_included
            && match cause {
                // A retry has only the cold blocks that its first attempt was allowed to compress.
                Cause::Request | Cause::Retry => true,
                Cause::Change | Cause::Copy | Cause::Scan => {
                    self.is_automatic && !self.new_replicas.contains_key(&group)
                }
            }
    }

    /// Returns the age from which a current policy is assumed to know a replica.
    fn policy_delay(&self) -> Duration {
        POLICY_DELAY_MAX.min(self.limits.copies_cold_after)
    }

    /// Returns the time by which a policy should allow the compression of the new replicas. Returns `None` if that could
    /// not free `blocks` blocks.
    pub(super) fn policy_expected_by(&self, index: &Index, blocks: u64) -> Option<Time> {
        let policy = self.policy.as_ref().filter(|_| self.is_automatic)?;
        let mut raw_blocks = 0;
        let mut newest = None;
        for (group, created) in &self.new_replicas {
            let held = index.replicas().get(group).map_or(0, |replica| replica.blocks);
            if held > 0 && !policy.excluded.contains(&group.volume) {
                raw_blocks += held;
                newest = newest.max(Some(*created));
            }
        }
        // The second delay is for the heartbeat that brings the policy.
        newest
            .filter(|_| raw_blocks > blocks)
            .map(|created| created + 2 * self.policy_delay())
    }

    /// Adopts a current policy, and schedules a scan of each replica whose changes were not tracked before.
    pub(crate) fn set_policy(
        &mut self,
        now: Time,
        index: &Index,
        policy: Option<Arc<CompressionPolicy>>,
        is_automatic: bool,
    ) {
        let delay = self.policy_delay();
        let is_unknown = |created: &Time| now < *created + delay;
        if self.policy == policy && self.is_automatic == is_automatic && self.new_replicas.values().all(is_unknown) {
            return;
        }
        let replicas = index.replicas().iter().filter(|(_, replica)| replica.blocks > 0);
        let untracked: Vec<_> = replicas
            .filter(|(group, _)| !self.compresses(**group, Cause::Scan))
            .collect();
        self.policy = policy;
        self.new_replicas.retain(|_, created| is_unknown(created));
        self.is_automatic = is_automatic;
        for (group, replica) in untracked {
            if self.compresses(*group, Cause::Scan) {
                self.push(now, Cause::Scan, PageSet::of_replica(*group, replica.newest));
            }
        }
    }

    /// Schedules a search for the garbage that accumulated before the store was opened. It needs no policy, so a full
    /// device can free space while the metadata service is unavailable.
    pub(crate) fn scan_containers(&mut self, now: Time, index: &Index) {
        for group in index
            .replicas()
            .keys()
            .filter(|it| index.compressed_in(**it).containers > 0)
        {
            self.push(now, Cause::Scan, PageSet::of_replica(*group, Version::ZERO));
        }
    }

    /// Starts a pass over each replica for which the policy has a new request. Returns whether there was any.
    pub(crate) fn start_requests(&mut self, now: Time, index: &Index) -> bool {
        let mut previous = std::mem::take(&mut self.requests);
        let policy = self.policy.clone();
        let mut has_started = false;
        for (volume, &request) in policy.iter().flat_map(|policy| &policy.compact) {
            for group in index.groups_of(*volume) {
                let running = previous.remove(&group).filter(|it| it.progress.request == request);
                if running.is_none() {
                    self.push(now, Cause::Request, PageSet::of_replica(group, Version::MAX));
                    has_started = true;
                }
                self.requests
                    .insert(group, running.unwrap_or_else(|| Request::new(request)));
            }
        }
        has_started
    }

    pub(crate) fn progress(&self, group: GroupId) -> Option<CompactProgress> {
        self.requests.get(&group).map(|it| it.progress)
    }

    /// Returns the request that the current visit for `cause` serves, unless that was withdrawn.
    pub(super) fn request_mut(&mut self, cause: Cause) -> Option<&mut Request> {
        let visit = self.visits[cause as usize].as_ref()?;
        let request = self.requests.get_mut(&visit.pages.group);
        request.filter(|it| Some(it.progress.request) == visit.request)
    }

    /// Queues the pages that the durable `records` change. Called before they are applied.
    pub(crate) fn note_records(&mut self, now: Time, index: &Index, records: &[Record]) {
        for record in records {
            match record {
                Record::Data { at, version, .. } | Record::Zero { at, version } | Record::Discard { at, version } => {
                    self.note_change(now, index, Cause::Change, at, *version);
                }
                Record::ResyncHole { at, hole, .. } => self.note_change(now, index, Cause::Change, at, hole.version),
                Record::Copy { at, entries } => {
                    let newest = entries.iter().map(Entry::version).max();
                    self.note_change(now, index, Cause::Copy, at, newest.unwrap_or_default());
                }
                Record::Replica { group, .. } if self.policy.is_some() && !index.has_replica(*group) => {
                    self.new_replicas.insert(*group, now);
                }
                Record::DropReplica { group } => {
                    self.new_replicas.remove(group);
                    self.small_gains.remove(group);
                    self.requests.remove(group);
                }
                _ => {}
            }
        }
    }

    fn note_change(&mut self, now: Time, index: &Index, cause: Cause, at: &Target, version: Version) {
        // The policy for a new replica normally arrives before its first copies are due.
        let is_early_copy = cause == Cause::Copy && self.is_automatic && self.new_replicas.contains_key(&at.group);
        if is_early_copy || self.has_use_for(index, at.group, cause) {
            let pages = at.pages().fold(0, |mask, key| mask | 1 << key.page);
            self.push(now, cause, PageSet::of_chunk(at.key(), pages, version));
            if cause == Cause::Copy && self.is_tight() {
                self.copy_debt = self.copy_debt.saturating_add(at.range.count());
            }
        }
    }

    /// Queues the pages in which the batch that was just applied has removed blocks of deleted snapshots.
    pub(crate) fn note_removals(&mut self, now: Time, index: &Index) {
        for page in index.vacated() {
            let group = page.chunk.group;
            if let Some(replica) = index.replicas().get(&group)
                && self.has_use_for(index, group, Cause::Change)
            {
                self.push(
                    now,
                    Cause::Change,
                    PageSet::of_chunk(page.chunk, 1 << page.page, replica.newest),
                );
            }
        }
    }

    /// Whether a visit for `cause` could free anything in the replica of `group`.
    fn has_use_for(&self, index: &Index, group: GroupId, cause: Cause) -> bool {
        self.compresses(group, cause) || (index.compressed().views > 0 && index.compressed_in(group).containers > 0)
    }

    pub(super) fn push(&mut self, now: Time, cause: Cause, pages: PageSet) {
        if self.queues[cause as usize].is_full_for(&pages) {
            return self.push(now, Cause::Scan, PageSet::of_replica(pages.group, pages.cold_through));
        }
        let delay = self.delay(now, cause);
        self.queues[cause as usize].push(now, delay, pages);
    }

    pub(super) fn note_small_gain(&mut self, group: GroupId) {
        self.small_gains.insert(group);
    }

    pub(crate) fn set_used_percent(&mut self, percent: u64) {
        self.used_percent = percent;
    }

    /// Records that a write has found no space. All data is then cold, and any gain pays.
    pub(super) fn note_shortage(&mut self, now: Time) {
        self.shortage_until = now + SHORTAGE_KEPT;
        for group in std::mem::take(&mut self.small_gains) {
            self.push(now, Cause::Scan, PageSet::of_replica(group, Version::MAX));
        }
    }

    pub(super) fn has_shortage(&self, now: Time) -> bool {
        now < self.shortage_until
    }

    pub(crate) fn is_tight(&self) -> bool {
        self.used_percent >= TIGHT_PERCENT
    }

    /// Whether further copies must wait until earlier ones are compressed (rule CP9).
    pub(crate) fn throttles_copies(&self) -> bool {
        self.is_tight() && self.copy_debt > COPY_DEBT_BLOCKS_MAX
    }

    /// Returns the time that a change waits in the queue for `cause`.
    fn delay(&self, now: Time, cause: Cause) -> Duration {
        let has_shortage = self.has_shortage(now);
        let is_tight = has_shortage || self.is_tight();
        match cause {
            Cause::Request => Duration::ZERO,
            Cause::Copy if is_tight => Duration::ZERO,
            Cause::Copy => self.limits.copies_cold_after,
            // A prompt retry would probably fail in the same way, while writes wait for it.
            Cause::Retry if !has_shortage => self.limits.cold_after,
            Cause::Change | Cause::Scan if has_shortage => Duration::ZERO,
            _ if is_tight => self.limits.cold_after_when_tight,
            _ => self.limits.cold_after,
        }
    }

    fn due_for(&self, now: Time, cause: Cause) -> Option<Time> {
        match &self.visits[cause as usize] {
            Some(visit) => Some(visit.changed_at),
            None => self.queues[cause as usize].due_at(self.delay(now, cause)),
        }
    }

    /// Returns the time from which there is work, or `None` if nothing is queued.
    pub(super) fn due_at(&self, now: Time) -> Option<Time> {
        CAUSES.iter().filter_map(|cause| self.due_for(now, *cause)).min()
    }

    fn oldest_change(&self, cause: Cause) -> Option<Time> {
        let visit = self.visits[cause as usize].as_ref();
        visit
            .map(|it| it.changed_at)
            .or(self.queues[cause as usize].due_at(Duration::ZERO))
    }

    /// Returns the time for which the oldest write or copy has been cold, or for which all rewrites have been failing.
    /// The shorter ages of a tight device do not count, or it would seem to be behind as soon as it becomes tight.
    /// Neither do scans, which take hours on a healthy large device.
    pub(crate) fn lag(&self, now: Time) -> Duration {
        let failing_since = self
            .failing_since
            .filter(|_| self.oldest_change(Cause::Retry).is_some());
        let oldest = earliest([
            self.oldest_change(Cause::Change),
            self.oldest_change(Cause::Copy),
            failing_since,
        ]);
        oldest.map_or(Duration::ZERO, |at| now.saturating_since(at + self.limits.cold_after))
    }

    /// Records the outcome of a rewrite. Rewrites keep failing, for example, if all free space is single blocks.
    pub(super) fn note_rewrite(&mut self, now: Time, is_committed: bool) {
        let earlier = self
            .failing_since
            .filter(|_| self.oldest_change(Cause::Retry).is_some());
        self.failing_since = (!is_committed).then(|| earlier.unwrap_or(now));
    }

    /// Selects the visit that takes the next step. Returns `None` if none is due, or if the selected one is obsolete.
    pub(super) fn select(&mut self, now: Time, index: &Index) -> Option<Cause> {
        let mut in_turn = CAUSES.into_iter().cycle().skip(self.turn).take(CAUSES.len());
        let cause = in_turn.find(|cause| self.due_for(now, *cause).is_some_and(|at| at <= now))?;
        self.turn = cause as usize + 1;
        if cause == Cause::Copy {
            self.copy_debt = self.copy_debt.saturating_sub(COPY_CREDIT_BLOCKS);
        }
        if self.visits[cause as usize].is_none() {
            let delay = self.delay(now, cause);
            let changed_at = self.oldest_change(cause).expect("the queue is due");
            let pages = self.queues[cause as usize].pop(now, delay).expect("the queue is due");
            let progress = self.progress(pages.group).filter(|_| cause == Cause::Request);
            self.visits[cause as usize] = Some(Visit {
                walk: pages.walk(),
                pages,
                changed_at,
                request: progress.map(|it| it.request),
            });
        }
        let group = self.visit(cause).pages.group;
        let is_withdrawn = cause == Cause::Request && self.request_mut(cause).is_none();
        if is_withdrawn || !index.has_replica(group) || !self.has_use_for(index, group, cause) {
            self.end_visit(now, cause);
            return None;
        }
        Some(cause)
    }

    /// Returns the visit for a `cause` that [`Backlog::select`] has returned.
    pub(super) fn visit(&mut self, cause: Cause) -> &mut Visit {
        self.visits[cause as usize].as_mut().expect("the visit was selected")
    }

    pub(super) fn end_visit(&mut self, now: Time, cause: Cause) {
        let group = self.visit(cause).pages.group;
        if cause == Cause::Request
            && !self.queues[cause as usize].has_pages_of(group)
            && let Some(request) = self.request_mut(cause)
        {
            // These pages bypass the limit of the queue, because a scan in their place would not end the request.
            for pages in request.end_pass() {
                self.queues[cause as usize].push(now, Duration::ZERO, pages);
            }
        }
        self.visits[cause as usize] = None;
        if cause == Cause::Copy && self.queues[cause as usize].is_empty() {
            self.copy_debt = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::ChunkIndex;

    use super::*;
    use crate::store::index::chunk::ChunkKey;
    use crate::store::limits::{COMPRESSION_CHUNKS_MAX, StoreLimits};

    const HOUR: Duration = Duration::from_secs(3600);
    const GROUP: GroupId = ChunkKey::MIN.group;

    fn page(chunk: usize) -> PageSet {
        PageSet::of_chunk(ChunkKey::lowest(GROUP, ChunkIndex(chunk as u32)), 1, Version::MAX)
    }

    #[test]
    fn a_change_that_overflows_its_queue_causes_a_scan() {
        let mut backlog = Backlog::new(StoreLimits::default().compression);
        for chunk in 0..=COMPRESSION_CHUNKS_MAX {
            assert_eq!(backlog.oldest_change(Cause::Scan), None);
            backlog.push(Time::ZERO, Cause::Change, page(chunk));
        }
        let scan = backlog.queues[Cause::Scan as usize].pop(Time::ZERO + HOUR, HOUR);
        assert_eq!(scan, Some(PageSet::of_replica(GROUP, Version::MAX)));
    }

    #[test]
    fn repeatedly_failing_rewrites_count_as_compression_lag() {
        let mut backlog = Backlog::new(StoreLimits::default().compression);
        for hours in 0..4 {
            backlog.note_rewrite(Time::ZERO + hours * HOUR, false);
            backlog.push(Time::ZERO + hours * HOUR, Cause::Retry, page(0));
        }
        let now = Time::ZERO + 3 * HOUR;
        assert_eq!(backlog.lag(now), 2 * HOUR);
        backlog.note_rewrite(now, true);
        assert_eq!(backlog.lag(now), Duration::ZERO);
    }
}
