//! Serves readers that do not hold the volume: readers of snapshots, and probes, which read the head. Unlike holders,
//! they send no table of views.

use cairn_proto::capability::Capability;
use cairn_proto::ids::{GroupId, GroupIndex, Layer, Version, VolumeId};
use cairn_proto::limits::COLLECT_RUNS_MAX;
use cairn_proto::message::{CollectSnapshot, Failed, FailureKind, Message, Read, ReadSnapshot};
use cairn_proto::planted::Planted;
use cairn_proto::units::BlockRange;

use super::data::collect_cost;
use super::views::table_mismatch;
use super::{DeviceHost, QueuedRequest, ReplicaStore, Request, Task};
use crate::store::api::StoreRequest;

/// The view that a reader other than the volume's holder wants to read.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReadTarget {
    /// The volume's head (its writable view) at the time the request is submitted to the store.
    Head,
    Snapshot(Snapshot),
}

/// One group of a snapshot, with the layer and the cut version that the reader expects.
#[derive(Clone, Copy, Debug)]
pub(super) struct Snapshot {
    group: GroupIndex,
    layer: Layer,
    cut: Version,
}

impl<S: ReplicaStore> DeviceHost<S> {
    /// Reads the volume's head for an authorized probe. If `read.layer` is not [`Layer::HEAD`], it names the oldest
    /// acceptable head. This prevents the following:
    ///
    /// 1. The metadata service rolls back a volume that has no holder, so the devices do not learn of it yet.
    /// 2. A probe reads their head, and gets data that the rollback has undone.
    pub(super) fn read_head(&mut self, request: &Request, read: &Read) {
        let group = read.holder.group(read.group);
        if read.layer != Layer::HEAD && self.head(group.volume) < read.layer {
            let message = format!("the device has not heard of layer {} yet: ask again", read.layer);
            return self.respond(request, Message::Failed(table_mismatch(message)));
        }
        let (task, work) = view_read(group, Layer::HEAD, read.range);
        self.enqueue_reader(request, ReadTarget::Head, read.range.count(), task, work);
    }

    /// Resolves `Layer::HEAD` in a probe's read to the current head layer, as the read is dequeued.
    pub(super) fn resolve_head(&self, queued: &mut QueuedRequest) {
        if let Task::Read {
            group,
            layer: Layer::HEAD,
            range,
        } = queued.task
        {
            (queued.task, queued.work) = view_read(group, self.head(group.volume), range);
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
            let (task, work) = view_read(request.holder.group(group), layer, range);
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

    /// Authorizes a snapshot read, and checks that the replica has the complete snapshot. On failure, sends the error
    /// response and returns `None`.
    fn admit_reader(&mut self, request: &Request, shown: &Capability, snapshot: Snapshot) -> Option<ReadTarget> {
        let checked = self.verify_read_access(request.conn, shown, snapshot.layer);
        if let Err(failed) = checked.and_then(|()| self.check_synced(shown.volume, snapshot)) {
            self.respond(request, Message::Failed(failed));
            return None;
        }
        Some(ReadTarget::Snapshot(snapshot))
    }

    /// Checks that the replica is synced through the cut that the reader expects for the snapshot. Checking against the
    /// device's own cut is not enough:
    ///
    /// 1. Layer 0 is closed for a snapshot attempt. The device is synced through that cut, and is then partitioned
    ///    away.
    /// 2. The attempt is abandoned, `v` is written, and the next attempt closes layer 0 again.
    /// 3. By its own table the device has the complete snapshot, and responds without `v`.
    pub(super) fn check_synced(&self, volume: VolumeId, snapshot: Snapshot) -> Result<(), Failed> {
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
        if own.is_some_and(|own| own <= self.store.synced_through(GroupId { volume, index })) {
            return Ok(());
        }
        let message =
            format!("this replica of volume {volume} may lack blocks of layer {layer} up to {cut}: ask another one");
        Err(Failed::new(FailureKind::NotWhole, message))
    }

    /// Enqueues a reader's request in a queue private to its connection, under an id that no volume has. A reader that
    /// does not read its responses therefore blocks no other client.
    fn enqueue_reader(&mut self, request: &Request, reads: ReadTarget, cost: u32, task: Task, work: StoreRequest) {
        let key = (VolumeId(u64::MAX - request.conn.0), request.class);
        let request = Some(Request {
            read_target: Some(reads),
            ..*request
        });
        self.queues.push(key, cost, QueuedRequest { request, task, work });
    }
}

fn view_read(group: GroupId, layer: Layer, range: BlockRange) -> (Task, StoreRequest) {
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
