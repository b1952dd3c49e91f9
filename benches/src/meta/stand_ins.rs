//! Simulated storage nodes and hypervisors that make real RPCs to the metadata servers, but have no data.
//!
//! All stand-ins in one rack share a credential and its connections. Their inventories and usage reports are empty.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use cairn_api::admin::{GroupPhase, VolumeSelector};
use cairn_api::client::Heartbeats;
use cairn_api::internal::*;
use cairn_api::{MetaClient, held};
use cairn_meta::state::State;
use cairn_meta::state::model::{Group, Volume};
use cairn_proto::ids::{self, GroupIndex, VolumeId};
use cairn_proto::message::Holder;
use cairn_testkit::rng::mix;
use tokio::runtime::Runtime;
use tokio::time::{Instant, Interval, MissedTickBehavior};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Flags and counters shared between the benchmark and its simulated nodes and hypervisors.
#[derive(Default)]
pub(super) struct Shared {
    pub(super) is_rack_lost: AtomicBool,
    /// Stand-ins whose digest the leader has never had yet.
    pub(super) unsettled: AtomicUsize,
    /// Volumes whose holders have not ejected the devices of the lost rack yet.
    pub(super) unejected: AtomicUsize,
}

pub(super) struct StandIns {
    nodes: BTreeMap<ids::NodeId, Node>,
    hosts: BTreeMap<ids::ClientId, Host>,
}

struct Node {
    client: MetaClient,
    request: HeartbeatRequest,
    held: Vec<Holder>,
    is_doomed: bool,
}

struct Host {
    client: MetaClient,
    id: ids::ClientId,
    reports: Vec<AttachmentReport>,
    ejections: Vec<(VolumeId, ConfigureGroupsRequest)>,
}

impl StandIns {
    /// `clients` are by principal. The rack of the first replica is the one to be lost.
    pub(super) fn of(state: &State, clients: &BTreeMap<String, MetaClient>) -> StandIns {
        let first = state.groups().values().next().expect("there is a volume").in_sync[0];
        let doomed = &state.devices()[&first].principal;
        let nodes = state.nodes().iter().map(|(id, node)| {
            let devices = state.devices_of(*id).map(|(id, device)| DeviceHeartbeat {
                id: Some((*id).into()),
                capacity_bytes: device.capacity_bytes,
                used_bytes: device.used_bytes,
                ..Default::default()
            });
            let request = HeartbeatRequest {
                node_id: id.0,
                run_id: node.run.to_vec(),
                devices: devices.collect(),
                ..Default::default()
            };
            (
                *id,
                Node {
                    client: clients[&node.principal].clone(),
                    request,
                    held: Vec::new(),
                    is_doomed: node.principal == *doomed,
                },
            )
        });
        let mut nodes = BTreeMap::from_iter(nodes);
        let mut hosts = BTreeMap::new();
        for (&id, volume) in state.volumes() {
            let Some(holder) = &volume.holder else { continue };
            let mut changes = Vec::new();
            for (index, group) in state.groups_of(id) {
                let mut in_sync = Vec::new();
                for device in &group.in_sync {
                    let node = nodes.get_mut(&state.devices()[device].node).expect("it is registered");
                    node.held.push(Holder {
                        volume: id,
                        generation: volume.generation,
                    });
                    in_sync.extend((!node.is_doomed).then(|| DeviceId::from(*device)));
                }
                if in_sync.len() + 1 == group.in_sync.len() {
                    changes.push(GroupChange {
                        index: index.0.into(),
                        epoch: group.epoch.0,
                        in_sync,
                        ..Default::default()
                    });
                }
            }
            let host = hosts.entry(holder.client).or_insert_with(|| Host {
                client: clients[&holder.principal].clone(),
                id: holder.client,
                reports: Vec::new(),
                ejections: Vec::new(),
            });
            host.reports.push(report(state, id, volume));
            if !changes.is_empty() {
                host.ejections.push((
                    id,
                    ConfigureGroupsRequest {
                        volume: VolumeSelector::name(&volume.name),
                        generation: volume.generation.get(),
                        changes,
                    },
                ));
            }
        }
        StandIns { nodes, hosts }
    }

    /// Starts the stand-ins, evenly spread over their intervals. They run as long as the runtime.
    pub(super) fn start(self, runtime: &Runtime) -> Arc<Shared> {
        let shared = Arc::<Shared>::default();
        let nodes = self.nodes.len();
        let hosts = self.hosts.len();
        shared.unsettled.store(nodes + hosts, Relaxed);
        for (node, place) in self.nodes.into_values().zip(0..) {
            runtime.spawn(node.run(3 * HEARTBEAT_INTERVAL * place / nodes as u32, shared.clone()));
        }
        for (host, place) in self.hosts.into_values().zip(0..) {
            shared.unejected.fetch_add(host.ejections.len(), Relaxed);
            runtime.spawn(host.run(REPORT_INTERVAL * place / hosts as u32, shared.clone()));
        }
        shared
    }
}

fn report(state: &State, id: VolumeId, volume: &Volume) -> AttachmentReport {
    let member = |device: &ids::DeviceId| MemberReport {
        device: Some((*device).into()),
        role: MemberRole::InSync.into(),
        connected: true,
        complete: true,
        ..Default::default()
    };
    let group = |(index, group): (GroupIndex, &Group)| GroupReport {
        index: index.0.into(),
        epoch: group.epoch.0,
        phase: GroupPhase::Serving.into(),
        members: group.in_sync.iter().map(member).collect(),
        ..Default::default()
    };
    AttachmentReport {
        volume_id: id.0,
        generation: volume.generation.get(),
        groups: state.groups_of(id).map(group).collect(),
        mark: mix(id.0),
        revision: volume.revision.0,
        ..Default::default()
    }
}

fn ticks(delay: Duration, interval: Duration) -> Interval {
    let mut ticks = tokio::time::interval_at(Instant::now() + delay, interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

impl Node {
    async fn run(mut self, delay: Duration, shared: Arc<Shared>) {
        self.held.dedup();
        let mut ticks = ticks(delay, HEARTBEAT_INTERVAL);
        let mut awaited = Some(held::digest(&self.held));
        let mut heartbeats = Heartbeats::default();
        let node_id = self.request.node_id;
        heartbeats.held.set(self.held);
        while !(self.is_doomed && shared.is_rack_lost.load(Relaxed)) {
            ticks.tick().await;
            let Ok(answer) = heartbeats.send(&self.client, self.request.clone()).await else {
                continue;
            };
            if awaited.take_if(|digest| *digest == answer.held_digest).is_some() {
                shared.unsettled.fetch_sub(1, Relaxed);
            }
            // After a failure the leader requests the inventory again.
            for device in answer.send_inventory.into_iter().map(Some) {
                let page = ReportInventoryRequest {
                    node_id,
                    run_id: self.request.run_id.clone(),
                    device,
                    last: true,
                    ..Default::default()
                };
                let _ = self.client.report_inventory(page).await;
            }
            for device in answer.send_usage.into_iter().map(Some) {
                let page = ReportUsageRequest {
                    node_id,
                    run_id: self.request.run_id.clone(),
                    device,
                    first: true,
                    last: true,
                    ..Default::default()
                };
                let _ = self.client.report_usage(page).await;
            }
        }
    }
}

impl Host {
    async fn run(mut self, delay: Duration, shared: Arc<Shared>) {
        let mut ticks = ticks(delay, REPORT_INTERVAL);
        let mut is_settled = false;
        loop {
            ticks.tick().await;
            while let Some((id, ejection)) = self.ejections.last().filter(|_| shared.is_rack_lost.load(Relaxed))
                && self.client.configure_groups(ejection.clone()).await.is_ok()
            {
                self.reports.retain(|report| report.volume_id != id.0);
                self.ejections.pop();
                shared.unejected.fetch_sub(1, Relaxed);
            }
            if !self.agrees(&[]).await {
                for page in self.reports.chunks(cairn_meta::limits::ATTACHMENT_REPORTS_MAX) {
                    self.agrees(page).await;
                }
            } else if !std::mem::replace(&mut is_settled, true) {
                shared.unsettled.fetch_sub(1, Relaxed);
            }
        }
    }

    /// Sends these reports and the digest. Returns whether the leader has the same digest.
    async fn agrees(&self, reports: &[AttachmentReport]) -> bool {
        let sum = self.reports.iter().map(|report| report.mark).fold(0, u64::wrapping_add);
        let request = ReportAttachmentsRequest {
            reports: reports.to_vec(),
            digest: Some(ReportDigest {
                client_id: self.id.0.to_vec(),
                sum,
            }),
            ..Default::default()
        };
        self.client
            .report_attachments(request)
            .await
            .is_ok_and(|answer| answer.digest == sum)
    }
}
