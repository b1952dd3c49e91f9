//! A storage node: production's replica host and store on a modelled device, and the loop of their thread.

use anyhow::{Context as _, bail, ensure};
use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::ids::DeviceId;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;
use cairn_storage_node::host::{BackgroundConfig, DeviceHost, HostAction, HostConfig, HostEvent};
use cairn_storage_node::store::{FormatParams, Store, StoreAction, StoreLimits, StoreRequest, StoreState, Ticket};

use super::cluster::{Actor, Cluster, Due, START, Thread};
use super::device::Device;
use super::meta::{self, CLUSTER, EPOCH, KEY};
use super::network::{Frame, frame_cost};
use super::script::Setup;
use super::{MIB, MICROSECOND, Nanos, client, copier};

/// Time that a thread takes to submit a disk operation.
const SUBMIT_COST: Nanos = 1500;

pub(super) struct Node {
    pub(super) host: DeviceHost,
    pub(super) device: Device,
    pub(super) thread: Thread,
    pub(super) inbox: Vec<HostEvent>,
}

impl Node {
    /// Formats and opens a device as the driver does, on a clock of its own that ends before [`START`].
    pub(super) fn start(setup: &Setup, node: usize) -> anyhow::Result<Node> {
        let id = meta::device_id(node);
        let mut device = Device::new(setup.device, setup.device_bytes() / BLOCK_BYTES as u64, node as u64);
        let mut now = 0;
        format(&mut device, &mut now, id)?;
        let store = open(&mut device, &mut now, limits(setup).staggered(id.uuid))?;
        ensure!(now <= START, "formatting and opening a device took {now} ns");
        let mut config = HostConfig::new(CLUSTER, KEY.root().public().into(), id);
        config.limits.medium = device.medium();
        config.background = BackgroundConfig {
            compaction_rate: u64::from(setup.compaction) * MIB,
            ..BackgroundConfig::OFF
        };
        let mut host = DeviceHost::new(Time::from_nanos(START), config, store);
        host.measure(Time::from_nanos(START));
        Ok(Node {
            host,
            device,
            thread: Thread::default(),
            inbox: Vec::new(),
        })
    }
}

fn limits(setup: &Setup) -> StoreLimits {
    let defaults = StoreLimits::default();
    StoreLimits {
        discards: true,
        index_memory_max: 4 << 30,
        buffer_from_pages: if setup.buffered { 0 } else { defaults.buffer_from_pages },
        ..defaults
    }
}

fn format(device: &mut Device, now: &mut Nanos, id: DeviceId) -> anyhow::Result<()> {
    let params = FormatParams {
        cluster: CLUSTER,
        device: id.uuid,
        incarnation: id.incarnation,
        program_level: cairn_proto::level::FEATURE_LEVEL,
        checksum: ChecksumAlgorithm::Xxh3,
    };
    let mut formatter = Store::format(params, device.geometry())?;
    loop {
        while let Some(op) = formatter.poll_op() {
            device.submit(*now, op);
        }
        match device.wait(now) {
            Some(completion) => formatter.handle_disk(completion),
            None => break,
        }
    }
    formatter.result().context("formatting has not ended")??;
    Ok(())
}

/// Opens the store, and creates the replica that the copier uses.
fn open(device: &mut Device, now: &mut Nanos, limits: StoreLimits) -> anyhow::Result<Store> {
    let mut store = Store::open(Default::default(), device.geometry(), limits, Time::from_nanos(*now));
    settle(&mut store, device, now);
    ensure!(store.state() == StoreState::Open, "the store is {:?}", store.state());
    let create = StoreRequest::CreateReplica {
        group: meta::group_of(copier::VOLUME),
        role: 1,
        epoch: EPOCH,
        config: Default::default(),
    };
    store.submit(Time::from_nanos(*now), Ticket(u64::MAX), create);
    settle(&mut store, device, now);
    Ok(store)
}

/// Runs the store until its device is idle.
fn settle(store: &mut Store, device: &mut Device, now: &mut Nanos) {
    loop {
        while let Some(action) = store.poll_action() {
            if let StoreAction::Disk(op) = action {
                device.submit(*now, op);
            }
        }
        match device.wait(now) {
            Some(completion) => store.handle_disk(Time::from_nanos(*now), completion),
            None => return,
        }
    }
}

impl Cluster {
    /// Runs one turn of a node's thread: all inputs, then all actions. Returns the time at which the turn ends, and the
    /// host's next timeout.
    pub(super) fn node_turn(&mut self, index: usize) -> anyhow::Result<(Nanos, Option<Time>)> {
        let now = self.time();
        let cpu = u64::from(self.setup.cpu);
        let mut clock = now.as_nanos();
        let Node { host, inbox, .. } = &mut self.nodes[index];
        for event in inbox.drain(..) {
            clock += cpu * event_cost(&event);
            host.handle(now, event);
        }
        if host.poll_timeout().is_some_and(|timeout| timeout <= now) {
            host.handle_timeout(now);
        }
        while let Some(action) = self.nodes[index].host.poll_action() {
            let due = match action {
                HostAction::Disk(op) => {
                    clock += cpu * SUBMIT_COST;
                    Due::Submit(index, op)
                }
                HostAction::Send { conn, envelope } => {
                    clock += cpu * frame_cost(&envelope);
                    let conn = conn.0;
                    let to = match conn {
                        copier::CONN => Actor::Copier(index),
                        _ => Actor::Client(client::owner_of(conn)),
                    };
                    Due::Send(Actor::Node(index), Frame { to, conn, envelope })
                }
                other => bail!("node {index} has an unexpected action: {other:?}"),
            };
            self.emit(clock, due)?;
        }
        let host = &self.nodes[index].host;
        if let Some(frees) = self.frees.as_mut().filter(|_| index == 0) {
            frees.observe(host.store().counters().blocks_freed);
        }
        Ok((clock, host.poll_timeout()))
    }
}

fn event_cost(event: &HostEvent) -> Nanos {
    match event {
        HostEvent::Frame { envelope, .. } => frame_cost(envelope),
        _ => MICROSECOND,
    }
}
