//! Tables of views: which one a request must name, and when a new one reaches the store (rules V8 and V16).
//!
//! The store does not keep its requests in order, so a new table is a barrier for its volume:
//!
//! 1. Later requests are parked. Earlier guest requests of the table's connection go on; other queued ones are refused.
//! 2. When none is queued, readers wait too.
//! 3. When the store has answered all requests of the volume, it gets the table.
//! 4. When the table is durable, the parked requests are handled as if they had just come.

use std::collections::BTreeMap;

use cairn_proto::frame::Class;
use cairn_proto::ids::{GroupId, Layer, TableNumber, VolumeId};
use cairn_proto::message::{Failed, FailureKind, Holder, Message, Viewed, Views};
use cairn_proto::planted::Planted;
use cairn_proto::views::{StampedTable, TableStamp};

use super::access::Access;
use super::{DeviceHost, Queued, ReplicaStore, Request, Task};
use crate::store::api::{StoreRequest, ViewUsage};

/// The blocks of data in each view of each replica.
pub type Usage = BTreeMap<GroupId, Vec<ViewUsage>>;

/// The tables that have come and are not durable.
#[derive(Default)]
pub(super) struct Tables {
    barriers: BTreeMap<VolumeId, Barrier>,
    /// Their stamps. A stamp stays if its table could not be stored, and its holder's requests are refused then:
    ///
    /// 1. A table makes layers 0 and 1 one view again, and the store refuses it.
    /// 2. A read of view 0 follows. By the old table, it lacks what was written in layer 1.
    awaited: BTreeMap<VolumeId, TableStamp>,
}

struct Barrier {
    /// The table, until the store has it or its connection is over.
    views: Option<(Request, Views)>,
    holds_readers: bool,
    /// Bounded by what connections may have in flight.
    parked: Vec<(Request, Message)>,
}

impl Tables {
    /// Requests that wait here.
    pub(super) fn len(&self) -> usize {
        self.barriers
            .values()
            .map(|barrier| barrier.parked.len() + barrier.views.iter().len())
            .sum()
    }

    /// Whether a table is on its way into the store.
    pub(super) fn are_changing(&self) -> bool {
        !self.barriers.is_empty()
    }

    /// Whether a table of this volume is.
    pub(super) fn is_changing(&self, volume: VolumeId) -> bool {
        self.barriers.contains_key(&volume)
    }

    /// Whether the store must get no request of this volume now.
    pub(super) fn holds_readers(&self, volume: VolumeId) -> bool {
        self.barriers.get(&volume).is_some_and(|barrier| barrier.holds_readers)
    }

    /// Takes out the waiting requests that match.
    pub(super) fn take(&mut self, matches: impl Fn(Request) -> bool) -> Vec<Request> {
        let mut taken = Vec::new();
        for barrier in self.barriers.values_mut() {
            taken.extend(
                barrier
                    .views
                    .take_if(|(request, _)| matches(*request))
                    .map(|(request, _)| request),
            );
            let parked = barrier.parked.extract_if(.., |(request, _)| matches(*request));
            taken.extend(parked.map(|(request, _)| request));
        }
        taken
    }
}

impl<S: ReplicaStore> DeviceHost<S> {
    /// How much data the device has of each view.
    pub fn usage(&self) -> Usage {
        let groups = self.store.replicas().into_iter().map(|held| held.group);
        groups.map(|group| (group, self.store.usage(group))).collect()
    }

    /// Handles a request now, or after the table that came before it.
    pub(super) fn dispatch_in_order(&mut self, request: &Request, message: Message) {
        let volume = request.holder.volume;
        let must_wait = self.tables.barriers.contains_key(&volume)
            && !matches!(message, Message::Seal(_) | Message::Confirm(_) | Message::Release(_))
            && self
                .authorize(request, Access::Read)
                .is_ok_and(|proof| proof.access != Access::Probe);
        match self.tables.barriers.get_mut(&volume).filter(|_| must_wait) {
            Some(barrier) => barrier.parked.push((*request, message)),
            None => self.dispatch(request, message),
        }
    }

    /// Checks that the device works with this holder's last table, and that the table has this number.
    pub(super) fn check_table(&self, holder: Holder, number: Option<TableNumber>) -> Result<(), Failed> {
        let Holder { volume, generation } = holder;
        let held = self.store.table(volume).map(|held| held.stamp);
        let is_awaited = self
            .tables
            .awaited
            .get(&volume)
            .is_some_and(|stamp| stamp.generation == generation);
        if is_awaited || held.is_some_and(|held| held.generation != generation) {
            return Err(other_table(format!(
                "the device lacks the client's table of volume {volume}: send it"
            )));
        }
        let held = held.unwrap_or_default().number;
        if number.is_some_and(|number| number != held) && !self.config.planted.is(Planted::CopyAcrossMerge) {
            return Err(other_table(format!(
                "the device has table {held} of volume {volume}: ask by the last table"
            )));
        }
        Ok(())
    }

    pub(super) fn has_view(&self, volume: VolumeId, layer: Layer) -> bool {
        self.store
            .table(volume)
            .map_or(layer == Layer(0), |held| held.table.view(layer).is_some())
    }

    pub(super) fn views(&mut self, request: &Request, views: Views) {
        match self.is_new_table(request, &views) {
            Ok(true) => match self
                .check_revision(request, &views)
                .and_then(|()| self.verify_table(request, &views))
            {
                Ok(()) => self.raise_barrier(request, views),
                Err(failed) => {
                    // Only a guest's connection has requests that rely on the table.
                    if self.connections[&request.conn].is_guest() {
                        self.tables.awaited.insert(views.holder.volume, views.stamp());
                    }
                    self.answer(request, Message::Failed(failed));
                }
            },
            Ok(false) => match self.verify_table(request, &views) {
                Ok(()) => self.store_table(request, views),
                Err(failed) => self.answer(request, Message::Failed(failed)),
            },
            Err(failed) => self.answer(request, Message::Failed(failed)),
        }
    }

    /// Refuses a new revision that only replaced metadata servers know (rule 61).
    fn check_revision(&self, request: &Request, views: &Views) -> Result<(), Failed> {
        let held = self.store.table(views.holder.volume).map(|held| held.table.revision());
        if views.table.revision() <= held.unwrap_or_default() {
            return Ok(());
        }
        self.check_news("table", self.authorize(request, Access::Write)?.incarnation)
    }

    fn is_new_table(&self, request: &Request, views: &Views) -> Result<bool, Failed> {
        self.authorize(request, Access::Write)?;
        let (volume, stamp) = (views.holder.volume, views.stamp());
        let held = self.store.table(volume);
        let newest = held
            .as_ref()
            .map(|held| held.stamp)
            .max(self.tables.awaited.get(&volume).copied());
        // The same table from a connection that was given up could call a replica whole that was made anew since.
        let mut later = self
            .connections
            .range(request.conn..)
            .skip(1)
            .filter_map(|(_, it)| it.proof(views.holder).filter(|_| it.is_guest()));
        let is_late = Some(stamp) < newest || later.any(|proof| proof.access == Access::Write);
        if is_late && !self.config.planted.is(Planted::OlderTableTaken) {
            return Err(other_table("the client has a newer table or a newer connection"));
        }
        match held.filter(|held| held.stamp == stamp) {
            Some(held) if held.table != views.table => {
                let words = format!(
                    "another table of volume {volume} has number {}: use a higher one",
                    stamp.number
                );
                Err(Failed::new(FailureKind::Invalid, words))
            }
            same => Ok(same.is_none()),
        }
    }

    fn raise_barrier(&mut self, request: &Request, views: Views) {
        let volume = views.holder.volume;
        // Copies keep a pace, and another connection may be congested. The guest must wait for neither.
        let is_refused = |other: Request| other.conn != request.conn || other.class != Class::Guest;
        let refused = self
            .queues
            .take(|(of, _)| of == volume, |queued| queued.request.is_some_and(is_refused));
        for other in refused.into_iter().filter_map(|queued| queued.request) {
            self.answer(
                &other,
                Message::Failed(other_table("a newer table has come: ask again")),
            );
        }
        self.tables.awaited.insert(volume, views.stamp());
        let barrier = Barrier {
            views: Some((*request, views)),
            holds_readers: false,
            parked: Vec::new(),
        };
        let before = self.tables.barriers.insert(volume, barrier);
        assert!(before.is_none(), "a table of volume {volume} has overtaken another");
    }

    /// Takes each barrier as far as it can go.
    pub(super) fn advance_barriers(&mut self) {
        if self.tables.barriers.is_empty() {
            return;
        }
        for volume in self.tables.barriers.keys().copied().collect::<Vec<_>>() {
            while self.advance_barrier(volume) {}
        }
    }

    /// Whether the barrier has made a step.
    fn advance_barrier(&mut self, volume: VolumeId) -> bool {
        let Some(barrier) = self.tables.barriers.get_mut(&volume) else {
            return false;
        };
        let is_about = |request: Option<Request>| request.is_some_and(|request| request.holder.volume == volume);
        let is_ahead = |queued: &Queued| is_about(queued.request.filter(|request| request.reads.is_none()));
        barrier.holds_readers = barrier.holds_readers || !self.queues.any(is_ahead);
        if !barrier.holds_readers
            || self
                .working
                .values()
                .any(|working| is_about(working.request) || working.task.walks(volume))
        {
            return false;
        }
        if let Some((request, views)) = barrier.views.take() {
            self.store_table(&request, views);
            return true;
        }
        let parked = std::mem::take(&mut barrier.parked);
        self.tables.barriers.remove(&volume);
        for (request, message) in parked {
            self.dispatch_in_order(&request, message);
        }
        true
    }

    fn store_table(&mut self, request: &Request, views: Views) {
        // A higher seal may have come while the table waited.
        if let Err(failed) = self
            .authorize(request, Access::Write)
            .and_then(|_| self.check_fit(&views))
        {
            return self.answer(request, Message::Failed(failed));
        }
        let stamp = views.stamp();
        let Views {
            holder,
            table,
            mut whole,
            wants_checkpoint,
            proof,
            ..
        } = views;
        // A table that the device knows may come with a proof that nobody has verified.
        let held = self
            .store
            .table(holder.volume)
            .filter(|held| held.stamp.generation == holder.generation);
        let known = held.filter(|held| held.table == table || held.table.give_up() == table);
        let proof = known.map_or_else(|| proof.into(), |held| held.proof);
        whole.retain(|(group, mark)| *mark <= table.last_cut() && self.takes_mark(holder.group(*group), *mark));
        let work = StoreRequest::Views {
            volume: holder.volume,
            table: StampedTable { stamp, table, proof },
            whole,
            wants_checkpoint,
        };
        self.submit(Some(*request), Task::Views(stamp), None, work);
    }

    /// The answer to a table that is durable.
    pub(super) fn viewed(&mut self, holder: Holder, stamp: TableStamp) -> Message {
        if self.tables.awaited.get(&holder.volume) == Some(&stamp) {
            self.tables.awaited.remove(&holder.volume);
        }
        Message::Viewed(Viewed {
            holder,
            pages_left: self.store.pages_left(holder.volume),
            commit: self.store.commit(),
            checkpointed: self.store.checkpointed(),
        })
    }
}

pub(super) fn other_table(words: impl Into<String>) -> Failed {
    Failed::new(FailureKind::OtherTable, words)
}
