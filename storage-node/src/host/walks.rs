//! Answers the metadata leader's queries about snapshots, without relying on the holder (rules T2 and T3): up to which
//! cut a replica is frozen, and the digest of its index. A *walk* is the index scan that computes such a digest.

use std::collections::BTreeMap;

use cairn_proto::block::Cursor;
use cairn_proto::frame::Class;
use cairn_proto::ids::{GroupId, Layer, Version};
use cairn_proto::limits::{COLLECT_RUNS_MAX, MARKS_MAX};
use cairn_proto::marks::{ListDigest, Mark, Walk};
use cairn_proto::time::Time;

use super::data::collect_cost;
use super::limits::WALK_KEPT;
use super::{DeviceHost, Queued, ReplicaStore, Task};
use crate::store::{StoreError, StoreReply, StoreRequest};

/// The index scans (*walks*) that compute replica digests recently requested by the metadata leader.
#[derive(Default)]
pub(super) struct Walks {
    open: BTreeMap<(GroupId, Walk), Walking>,
    /// Time at which a walk found each replica's index damaged. The leader must not wait for the digest of such a
    /// replica.
    damaged: BTreeMap<GroupId, Time>,
}

struct Walking {
    asked: Time,
    /// Layers of the views that the walk covers. The walk restarts if they are merged.
    views: Vec<Layer>,
    digest: ListDigest,
    stage: Stage,
    /// Whether the walk is invalid, because a listing failed or the covered views changed. It restarts after its store
    /// request has completed.
    is_void: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Listing,
    Listed,
    /// The digest matched, and the store is durably marking the replica as synced through the cut.
    Marking,
}

impl Walks {
    /// Returns the highest cut through which a walk has found the replica of `group` synced, while that mark is still
    /// being written to the store.
    pub(super) fn marking(&self, group: GroupId) -> Version {
        let marking = self
            .open
            .iter()
            .filter(|((of, _), it)| *of == group && it.stage == Stage::Marking);
        marking.map(|((_, walk), _)| walk.cut).max().unwrap_or_default()
    }

    /// Invalidates the walks whose data the store request `work` changes, so that no stale digest is reported.
    pub(super) fn note(&mut self, work: &StoreRequest) {
        let (group, layer) = match work {
            StoreRequest::Copy { group, layer, .. } | StoreRequest::CopyHole { group, layer, .. } => {
                (group, Some(layer))
            }
            StoreRequest::DropReplica { group, .. } => {
                self.damaged.remove(group);
                (group, None)
            }
            _ => return,
        };
        for (_, walking) in self.open.iter_mut().filter(|((of, _), _)| of == group) {
            walking.is_void |= layer.is_none_or(|layer| walking.views.contains(layer));
        }
    }
}

impl<S: ReplicaStore> DeviceHost<S> {
    /// Responds to the metadata leader's queries about frozen views and replica digests. A digest that is not ready yet
    /// is omitted, and its computation is started.
    pub fn marks(&mut self, now: Time, questions: &[Mark]) -> Vec<Mark> {
        self.now = now;
        self.walks
            .open
            .retain(|_, it| it.stage != Stage::Listed || (!it.is_void && now < it.asked + WALK_KEPT));
        self.walks.damaged.retain(|_, found| now < *found + WALK_KEPT);
        let answer = |question: &Mark| {
            let group = question.group;
            let digest = question
                .walk
                .and_then(|walk| self.go_on_walking(group, walk))
                .map(ListDigest::finish);
            if let Some(walk) = question.walk.filter(|_| digest.is_some() && digest == question.digest) {
                self.mark_whole(group, walk);
            }
            let is_lost = self.walks.damaged.contains_key(&group) || self.store.failed().is_some();
            Mark {
                frozen: if is_lost { Version::ZERO } else { self.frozen(group) },
                digest,
                ..*question
            }
        };
        questions.iter().map(answer).collect()
    }

    /// Returns the digest of `walk` if it is complete. Otherwise starts the index scan, if possible, and returns
    /// `None`.
    fn go_on_walking(&mut self, group: GroupId, walk: Walk) -> Option<ListDigest> {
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
            known.asked = self.now;
            known.is_void |= known.views != views;
            return (known.stage != Stage::Listing && !known.is_void).then(|| known.digest.clone());
        }
        // Do not start while a change is in flight, because the scan could miss it.
        let is_changing = self.working.values().any(|working| match working.task {
            Task::Copy { group: of, layer } => of == group && views.contains(&layer),
            task => matches!(task, Task::Drop),
        });
        if !is_changing && self.walks.open.len() < MARKS_MAX {
            let walking = Walking {
                asked: self.now,
                views,
                digest: ListDigest::new(walk),
                stage: Stage::Listing,
                is_void: false,
            };
            self.walks.open.insert((group, walk), walking);
            self.list_from(group, walk, Cursor::default());
        }
        None
    }

    fn list_from(&mut self, group: GroupId, walk: Walk, from: Cursor) {
        let work = StoreRequest::Collect {
            group,
            from,
            to: Cursor::END,
            above: walk.above,
            runs_max: COLLECT_RUNS_MAX,
            born_only: true,
        };
        let queued = Queued {
            request: None,
            task: Task::Walk(group, walk),
            work,
        };
        self.queues
            .push((group.volume, Class::Repair), collect_cost(from, Cursor::END), queued);
    }

    fn mark_whole(&mut self, group: GroupId, walk: Walk) {
        let whole = self.store.whole(group);
        // The walk proves nothing about versions up to `walk.above`, and the replica may have been recreated since the
        // leader chose that bound.
        if whole < walk.cut
            && walk.above <= whole.max(Version::OF_ORIGIN)
            && !self.tables.is_changing(group.volume)
            && !self.store.is_index_lost(group)
            && let Some(table) = self.store.table(group.volume)
            && let Some(walking) = self
                .walks
                .open
                .get_mut(&(group, walk))
                .filter(|it| it.stage == Stage::Listed)
        {
            walking.stage = Stage::Marking;
            let work = StoreRequest::Views {
                volume: group.volume,
                table,
                whole: vec![(group.index, walk.cut)],
                wants_checkpoint: false,
            };
            self.submit(None, Task::Walk(group, walk), None, work);
        }
    }

    /// Handles the store's reply for a walk: either one page of the listing, or the completed write of the mark.
    pub(super) fn walk_replied(&mut self, group: GroupId, walk: Walk, reply: StoreReply) {
        if matches!(reply, StoreReply::Failed(StoreError::IndexDamaged)) {
            self.walks.damaged.insert(group, self.now);
        }
        let walking = self
            .walks
            .open
            .get_mut(&(group, walk))
            .expect("a walk stays while the store works for it");
        walking.stage = Stage::Listed;
        walking.is_void |= matches!(reply, StoreReply::Failed(_)) || self.now >= walking.asked + WALK_KEPT;
        if let StoreReply::Collected { runs, next } = reply
            && !walking.is_void
        {
            runs.into_iter().for_each(|run| walking.digest.add(run));
            if let Some(from) = next {
                walking.stage = Stage::Listing;
                self.list_from(group, walk, from);
            }
        }
    }
}
