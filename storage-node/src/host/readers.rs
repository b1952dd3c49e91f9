//! Readers that do not hold the volume: of snapshots, and probes of the head. They send no table.

use cairn_proto::capability::Capability;
use cairn_proto::ids::{GroupId, GroupIndex, Layer, Version, VolumeId};
use cairn_proto::limits::COLLECT_RUNS_MAX;
use cairn_proto::message::{CollectSnapshot, Failed, FailureKind, Message, Read, ReadSnapshot};
use cairn_proto::planted::Planted;
use cairn_proto::units::BlockRange;

use super::data::collect_cost;
use super::views::other_table;
use super::{DeviceHost, Queued, ReplicaStore, Request, Task};
use crate::store::api::StoreRequest;

/// What a reader asks for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reads {
    /// The view that is the head when the store gets the request.
    Head,
    Snapshot(Snapshot),
}

/// One group of a snapshot, as its reader knows it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Snapshot {
    group: GroupIndex,
    layer: Layer,
    cut: Version,
}

impl<S: ReplicaStore> DeviceHost<S> {
    /// Reads the head for an authorized probe. A layer other than [`Layer::HEAD`] is the oldest head that will do:
    ///
    /// 1. Meta rolls a volume back that nobody holds, so the devices do not hear of it yet.
    /// 2. A probe reads their head, and gets what the rollback has undone.
    pub(super) fn read_head(&mut self, request: &Request, read: &Read) {
        let group = read.holder.group(read.group);
        if read.layer != Layer::HEAD && self.head(group.volume) < read.layer {
            let words = format!("the device has not heard of layer {} yet: ask again", read.layer);
            return self.answer(request, Message::Failed(other_table(words)));
        }
        let (task, work) = shown_read(group, Layer::HEAD, read.range);
        self.enqueue_reader(request, Reads::Head, read.range.count(), task, work);
    }

    /// Puts the number of the head into a probe's read that leaves its queue.
    pub(super) fn name_head(&self, queued: &mut Queued) {
        if let Task::Read {
            group,
            layer: Layer::HEAD,
            range,
        } = queued.task
        {
            (queued.task, queued.work) = shown_read(group, self.head(group.volume), range);
        }
    }

    fn head(&self, volume: VolumeId) -> Layer {
        self.store.table(volume).map_or(Layer(0), |held| held.table.head())
    }

    pub(super) fn read_snapshot(&mut self, request: &Request, read: &ReadSnapshot) {
        let ReadSnapshot {
            cut,
            group,
            layer,
            range,
            ..
        } = *read;
        if let Some(reads) = self.admit_reader(request, &read.capability, Snapshot { group, layer, cut }) {
            let (task, work) = shown_read(request.holder.group(group), layer, range);
            self.enqueue_reader(request, reads, range.count(), task, work);
        }
    }

    pub(super) fn collect_snapshot(&mut self, request: &Request, collect: &CollectSnapshot) {
        let CollectSnapshot {
            cut,
            group,
            above,
            from,
            to,
            ..
        } = *collect;
        let layer = from.layer;
        if let Some(reads) = self.admit_reader(request, &collect.capability, Snapshot { group, layer, cut }) {
            let work = StoreRequest::Collect {
                group: request.holder.group(group),
                from,
                to,
                above,
                runs_max: COLLECT_RUNS_MAX,
                born_only: false,
            };
            self.enqueue_reader(request, reads, collect_cost(from, to), Task::Collect, work);
        }
    }

    /// Answers the request if it is refused.
    fn admit_reader(&mut self, request: &Request, shown: &Capability, snapshot: Snapshot) -> Option<Reads> {
        let checked = self.judge_reader(request.conn, shown, snapshot.layer);
        if let Err(failed) = checked.and_then(|()| self.check_whole(shown.volume, snapshot)) {
            self.answer(request, Message::Failed(failed));
            return None;
        }
        Some(Reads::Snapshot(snapshot))
    }

    /// Checks that the replica has all of the snapshot. The device's own cut is not enough:
    ///
    /// 1. Layer 0 is closed for an attempt. The device is whole up to that cut, and is then cut off.
    /// 2. The attempt is given up, `v` is written, and the next attempt closes layer 0 again.
    /// 3. By its own table the device is whole, and answers without `v`.
    pub(super) fn check_whole(&self, volume: VolumeId, snapshot: Snapshot) -> Result<(), Failed> {
        let Snapshot {
            group: index,
            layer,
            cut,
        } = snapshot;
        let table = self.store.table(volume).map(|held| held.table);
        let own = table
            .filter(|table| table.head() != layer)
            .and_then(|table| Some(table.view(layer)?.cut));
        let own = own.filter(|own| *own == cut || self.config.planted.is(Planted::ReadWithoutCut));
        if own.is_some_and(|own| own <= self.store.whole(GroupId { volume, index })) {
            return Ok(());
        }
        let words =
            format!("this replica of volume {volume} may lack blocks of layer {layer} up to {cut}: ask another one");
        Err(Failed::new(FailureKind::NotWhole, words))
    }

    /// The readers of each connection have a queue of their own, under an id that no volume has. So a reader that does
    /// not take its answers holds up nobody else.
    fn enqueue_reader(&mut self, request: &Request, reads: Reads, cost: u32, task: Task, work: StoreRequest) {
        let key = (VolumeId(u64::MAX - request.conn.0), request.class);
        let request = Some(Request {
            reads: Some(reads),
            ..*request
        });
        self.queues.push(key, cost, Queued { request, task, work });
    }
}

fn shown_read(group: GroupId, layer: Layer, range: BlockRange) -> (Task, StoreRequest) {
    (
        Task::Read { group, layer, range },
        StoreRequest::Read {
            group,
            layer,
            range,
            born_only: false,
        },
    )
}
