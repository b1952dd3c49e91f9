//! Answers the metadata leader's queries about snapshots, so that it need not trust the volume's writer (rules T2 and
//! T3): the newest snapshot that a replica has completely, and the digest of its index. A *walk* is the index scan that
//! computes such a digest.

use std::collections::BTreeMap;

use cairn_proto::block::Cursor;
use cairn_proto::frame::Class;
use cairn_proto::ids::{GroupId, Layer, Version};
use cairn_proto::limits::{COLLECT_RUNS_MAX, MARKS_MAX};
use cairn_proto::marks::{DigestRange, ListDigest, Mark};
use cairn_proto::time::Time;

use super::data::collect_cost;
use super::limits::WALK_KEPT;
use super::{DeviceHost, QueuedRequest, ReplicaStore, Task};
use crate::store::{StoreError, StoreReply, StoreRequest};

/// The index scans that compute digests of replicas at the metadata leader's request. The leader compares the digests
/// to verify that replicas hold the same snapshot data.
#[derive(Default)]
pub(super) struct Walks {
    open: BTreeMap<(GroupId, DigestRange), WalkState>,
    /// For each replica whose index was found damaged while its digest was being computed, the time of that finding.
    /// The metadata leader must not wait for the digest of such a replica.
    damaged: BTreeMap<GroupId, Time>,
    /// The joining replicas that the leader has called obsolete, each with the time of that query.
    obsolete: BTreeMap<GroupId, Time>,
}

struct WalkState {
    requested_at: Time,
    /// Ids of the snapshots that this computation of a replica's digest covers. The computation restarts if the list
    /// changes, as when a snapshot is deleted.
    views: Vec<Layer>,
    digest: ListDigest,
    stage: WalkStage,
    /// Whether this digest computation must be discarded, because reading the index failed or the snapshots that it
    /// covers changed. It restarts after its store request has completed.
    is_invalid: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WalkStage {
    Listing,
    Listed,
    /// The replica's digest matched the one that the metadata leader expects, and the store is durably recording that
    /// the replica has every write up to the version that the digest covers.
    Marking,
}

impl Walks {
    /// Whether the replica of `group` must start empty at its next join. See [`Mark::is_obsolete`].
    pub(super) fn is_obsolete(&self, group: GroupId) -> bool {
        self.obsolete.contains_key(&group)
    }

    /// Returns the write sequence number up to which the replica of `group` has been verified as complete by comparing
    /// digests, counting only results that are still being persisted. Zero if there is none.
    pub(super) fn marking(&self, group: GroupId) -> Version {
        let marking = self
            .open
            .iter()
            .filter(|((of, _), it)| *of == group && it.stage == WalkStage::Marking);
        marking.map(|((_, walk), _)| walk.cut).max().unwrap_or_default()
    }

    /// Invalidates the replica digests, finished or in progress, that cover data which the store request `work`
    /// changes, so that no stale digest is reported.
    pub(super) fn note(&mut self, work: &StoreRequest) {
        let (group, layer) = match work {
            StoreRequest::Copy { group, layer, .. } | StoreRequest::CopyHole { group, layer, .. } => {
                (group, Some(layer))
            }
            StoreRequest::DropReplica { group, .. } => {
                self.damaged.remove(group);
                self.obsolete.remove(group);
                (group, None)
            }
            _ => return,
        };
        for (_, walking) in self.open.iter_mut().filter(|((of, _), _)| of == group) {
            walking.is_invalid |= layer.is_none_or(|layer| walking.views.contains(layer));
        }
    }
}

impl<S: ReplicaStore> DeviceHost<S> {
    /// Responds to the metadata leader's `queries` about replicas. Each response names the newest snapshot that the
    /// replica has completely and, if requested, a digest of its block versions. A digest that is not ready yet is
    /// omitted, and its computation is started.
    pub fn marks(&mut self, now: Time, queries: &[Mark]) -> Vec<Mark> {
        self.now = now;
        self.walks
            .open
            .retain(|_, it| it.stage != WalkStage::Listed || (!it.is_invalid && now < it.requested_at + WALK_KEPT));
        self.walks.damaged.retain(|_, found| now < *found + WALK_KEPT);
        self.walks.obsolete.retain(|_, told| now < *told + WALK_KEPT);
        let respond = |query: &Mark| {
            let group = query.group;
            // A replica that has started empty since the leader's decision has frozen nothing.
            if query.is_obsolete && self.frozen_cut(group) > Version::ZERO {
                self.walks.obsolete.insert(group, now);
            }
            let digest = query
                .range
                .and_then(|walk| self.poll_walk(group, walk))
                .map(ListDigest::finish);
            if let Some(walk) = query.range.filter(|_| digest.is_some() && digest == query.digest) {
                self.mark_synced(group, walk);
            }
            let is_lost = self.walks.damaged.contains_key(&group) || self.store.failed().is_some();
            Mark {
                frozen: if is_lost { Version::ZERO } else { self.frozen_cut(group) },
                digest,
                is_obsolete: false,
                ..*query
            }
        };
        queries.iter().map(respond).collect()
    }

    /// Returns the digest of the writes that the replica of `group` holds within the range of sequence numbers `walk`,
    /// if it has been computed. Otherwise starts the index scan that computes it, if possible, and returns `None`.
    fn poll_walk(&mut self, group: GroupId, walk: DigestRange) -> Option<ListDigest> {
        let table = self
            .store
            .table(group.volume)
            .filter(|held| held.table.cut_up_to(walk.cut) == walk.cut)?
            .table;
        let views = Vec::from_iter(
            table
                .committed()
                .iter()
                .filter(|view| view.cut <= walk.cut)
                .map(|view| view.layer),
        );
        if let Some(known) = self.walks.open.get_mut(&(group, walk)) {
            known.requested_at = self.now;
            known.is_invalid |= known.views != views;
            return (known.stage != WalkStage::Listing && !known.is_invalid).then(|| known.digest.clone());
        }
        // Do not start while a change is in flight, because the scan could miss it.
        let is_changing = self.in_flight.values().any(|working| match working.task {
            Task::Copy { group: of, layer } => of == group && views.contains(&layer),
            task => matches!(task, Task::Drop),
        });
        if !is_changing && self.walks.open.len() < MARKS_MAX {
            let walking = WalkState {
                requested_at: self.now,
                views,
                digest: ListDigest::new(walk),
                stage: WalkStage::Listing,
                is_invalid: false,
            };
            self.walks.open.insert((group, walk), walking);
            self.list_from(group, walk, Cursor::default());
        }
        None
    }

    fn list_from(&mut self, group: GroupId, walk: DigestRange, from: Cursor) {
        let work = StoreRequest::Collect {
            group,
            from,
            to: Cursor::END,
            above: walk.above,
            runs_max: COLLECT_RUNS_MAX,
            born_only: true,
        };
        let queued = QueuedRequest {
            request: None,
            task: Task::Walk(group, walk),
            work,
        };
        self.queues
            .push((group.volume, Class::Repair), collect_cost(from, Cursor::END), queued);
    }

    fn mark_synced(&mut self, group: GroupId, walk: DigestRange) {
        let synced_through = self.store.synced_through(group);
        // The walk proves nothing about versions up to `walk.above`, and the replica may have been recreated since the
        // leader chose that bound.
        if synced_through < walk.cut
            && walk.above <= synced_through.max(Version::OF_ORIGIN)
            && !self.tables.is_changing(group.volume)
            && !self.store.is_index_lost(group)
            && let Some(table) = self.store.table(group.volume)
            && let Some(walking) = self
                .walks
                .open
                .get_mut(&(group, walk))
                .filter(|it| it.stage == WalkStage::Listed)
        {
            walking.stage = WalkStage::Marking;
            let work = StoreRequest::SetViews {
                volume: group.volume,
                table,
                synced_through: vec![(group.index, walk.cut)],
                wants_checkpoint: false,
            };
            self.submit(None, Task::Walk(group, walk), None, work);
        }
    }

    /// Handles the store's reply during the computation of a replica's digest, which verifies that the replica is
    /// complete. The reply is either the next page of index entries to hash, or the confirmation that the replica is
    /// now durably recorded as complete for the verified range of writes.
    pub(super) fn handle_walk_reply(&mut self, group: GroupId, walk: DigestRange, reply: StoreReply) {
        if matches!(reply, StoreReply::Failed(StoreError::IndexDamaged)) {
            self.walks.damaged.insert(group, self.now);
        }
        let walking = self
            .walks
            .open
            .get_mut(&(group, walk))
            .expect("a walk stays while the store works for it");
        walking.stage = WalkStage::Listed;
        walking.is_invalid |= matches!(reply, StoreReply::Failed(_)) || self.now >= walking.requested_at + WALK_KEPT;
        if let StoreReply::Collected { runs, next } = reply
            && !walking.is_invalid
        {
            runs.into_iter().for_each(|run| walking.digest.add(run));
            if let Some(from) = next {
                walking.stage = WalkStage::Listing;
                self.list_from(group, walk, from);
            }
        }
    }
}
