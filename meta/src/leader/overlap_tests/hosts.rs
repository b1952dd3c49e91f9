//! The long operations on a host, its node and its first disk, as the CLI performs them.

use std::collections::BTreeSet;
use std::task::Poll;

use cairn_api::admin::{DrainState, SetHostMaintenanceRequest, SetMaintenanceRequest};
use cairn_proto::ids::{DeviceId, NodeId};

use super::world::{HOST, MEMBER, World};
use super::{Hint, Operation};
use crate::health::progress::drains;
use crate::leader::ClusterView;
use crate::leader::members::check_remaining_quorum;
use crate::limits::RESTART_RESERVED_MS;
use crate::state::Refusal;
use crate::state::cluster::restarts::Server;
use crate::state::command::{self, CancelRestart, Command, ReserveRestart};
use crate::state::hosts::tests::{remove, request_removal};
use crate::state::model::DeviceState;
use crate::state::tests::device;

const NODE: NodeId = NodeId(1);
const DAY_MS: u64 = 86_400_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HostOperation {
    /// `host maintenance`, and a reboot.
    MaintainHost,
    /// `node maintenance`, and a reboot.
    MaintainNode,
    /// `upgrade wait`, a reboot, and `upgrade wait --done`.
    Restart,
    /// The same for one host after the other, and `upgrade finish`.
    Upgrade,
    DrainNode,
    DrainDevice,
    RemoveNode,
    RemoveDevice,
    ReplaceDevice,
    RemoveHost,
    /// `meta remove`.
    RemoveMember,
    /// `device add`, and the balancing that follows.
    AddDevice,
    /// `device set --weight 0`, and the balancing that follows.
    LowerWeight,
}

/// Builds a command as the server does, and applies it.
pub(super) fn request(
    world: &mut World,
    build: impl FnOnce(&ClusterView<'_>) -> Result<Command, Refusal>,
) -> Result<(), Hint> {
    let command = world.rig.call(|leader, cx| build(&leader.view(cx)))?;
    world.rig.try_apply(command)?;
    Ok(())
}

pub(super) fn maintain_host(world: &mut World, name: &str, duration_ms: u64) -> Result<(), Hint> {
    let wish = SetHostMaintenanceRequest {
        name: name.into(),
        duration_ms,
        force: false,
    };
    request(world, |cluster| cluster.host_maintenance_command(&wish))
}

pub(super) fn maintain_node(world: &mut World, node: NodeId, duration_ms: u64) -> Result<(), Hint> {
    let wish = SetMaintenanceRequest {
        node_id: node.0,
        duration_ms,
        force: false,
    };
    request(world, |cluster| cluster.node_maintenance_command(&wish))
}

pub(super) fn drain_node(world: &mut World, node: NodeId, drain: bool) -> Result<(), Hint> {
    let unresponsive = Vec::new();
    request(world, |_| {
        Ok(command::DrainNode {
            node,
            drain,
            unresponsive,
        }
        .into())
    })
}

pub(super) fn drain_device(world: &mut World, device: DeviceId, drain: bool) -> Result<(), Hint> {
    let unresponsive = Vec::new();
    request(world, |_| {
        Ok(command::DrainDevice {
            device,
            drain,
            unresponsive,
        }
        .into())
    })
}

pub(super) fn set_weight(world: &mut World, device: DeviceId, weight: u32) -> Result<(), Hint> {
    let update = command::UpdateDevice {
        device,
        weight: Some(weight),
        medium: None,
        iops: None,
    };
    request(world, |_| Ok(update.into()))
}

fn servers_of(world: &World, number: u8) -> BTreeSet<Server> {
    let node = world.has_node(number).then_some(Server::Node(NodeId(number.into())));
    let has_member = number == 1 && world.state().members().contains_key(&MEMBER);
    node.into_iter()
        .chain(has_member.then_some(Server::Meta(MEMBER)))
        .collect()
}

/// Reserves the restart of host `number`. Each call is another caller.
fn reserve(world: &mut World, number: u8) -> Result<(), Hint> {
    let wish = ReserveRestart {
        servers: servers_of(world, number),
        token: world.state().last_event() + 1,
        duration_ms: RESTART_RESERVED_MS,
        ..ReserveRestart::default()
    };
    request(world, |cluster| cluster.restart_command(wish))
}

fn restart(world: &mut World, number: u8) {
    world.reboot(number);
    let servers = servers_of(world, number);
    world.rig.apply(CancelRestart { servers, is_done: true });
}

fn ready_if(is_done: bool) -> Poll<()> {
    if is_done { Poll::Ready(()) } else { Poll::Pending }
}

/// Returns what `cairn status` says about the drain of `device`, or of the whole node.
fn poll_drain(world: &mut World, device: Option<DeviceId>) -> Result<Poll<()>, Hint> {
    let all = world.rig.call(|leader, cx| drains(&leader.view(cx)));
    let uuid = device.map(|it| it.uuid.to_string());
    let own = all.iter().find(|it| it.node_id == NODE.0 && it.device == uuid);
    match own.map(|it| it.state()) {
        Some(DrainState::NoPlace) => Err(Hint("the drain is blocked: see `cairn explain heal`".into())),
        // A drain that is not listed was cancelled on a hint, or its subject has been removed.
        None | Some(DrainState::Empty) => Ok(Poll::Ready(())),
        Some(_) => Ok(Poll::Pending),
    }
}

fn remove_device(world: &mut World) -> Result<(), Hint> {
    request(world, |_| Ok(command::RemoveDevice { device: device(1) }.into()))?;
    world.pull_disk(device(1));
    Ok(())
}

/// Whether no balancing move is in progress, and none has begun although the disks have been steady for long enough.
fn poll_balance(world: &mut World) -> Poll<()> {
    let is_calm = |world: &World| world.state().groups().values().all(|it| it.moving.is_none());
    ready_if((0..=crate::limits::BALANCE_STEADY_MS / 1000).all(|_| world.pass(1).is_ok() && is_calm(world)))
}

impl HostOperation {
    /// Whether the other operation has removed what this one acts on.
    fn is_moot(self, world: &World) -> bool {
        use HostOperation::*;
        let state = world.state();
        match self {
            Upgrade => false,
            MaintainHost | RemoveHost | Restart => state.hosts.removed.contains_key(HOST),
            MaintainNode | DrainNode | RemoveNode | AddDevice => !world.has_node(1),
            DrainDevice | RemoveDevice | ReplaceDevice | LowerWeight => {
                state.devices()[&device(1)].state == DeviceState::Removed
            }
            RemoveMember => !state.members().contains_key(&MEMBER),
        }
    }
}

impl Operation for HostOperation {
    fn begin(self, world: &mut World) -> Result<(), Hint> {
        use HostOperation::*;
        match self {
            _ if self.is_moot(world) => Ok(()),
            MaintainHost => maintain_host(world, HOST, DAY_MS),
            MaintainNode => maintain_node(world, NODE, DAY_MS),
            Restart => reserve(world, 1),
            Upgrade => {
                world.upgraded = 0;
                reserve(world, 1)
            }
            DrainNode => drain_node(world, NODE, true),
            DrainDevice => drain_device(world, device(1), true),
            RemoveNode => request(world, |_| Ok(command::RemoveNode { node: NODE }.into())),
            RemoveDevice => remove_device(world),
            ReplaceDevice => {
                if world.new_disk.is_none() {
                    world.new_disk = Some(world.add_disk(1));
                }
                drain_device(world, device(1), true)
            }
            RemoveHost => Ok(request_removal(&mut world.rig, remove(HOST))?),
            RemoveMember => request(world, |cluster| {
                check_remaining_quorum(cluster, MEMBER)?;
                Ok(command::RemoveMember { id: MEMBER }.into())
            }),
            AddDevice => {
                world.add_disk(1);
                Ok(())
            }
            LowerWeight => set_weight(world, device(1), 0),
        }
    }

    fn proceed(self, world: &mut World) {
        use HostOperation::*;
        let is_reserved = servers_of(world, 1)
            .iter()
            .any(|it| world.state().upgrade.reserved.contains_key(it));
        match self {
            MaintainHost if world.state().hosts.maintenance.contains_key(HOST) => world.reboot(1),
            MaintainNode if world.state().is_in_maintenance(&device(1)) => world.reboot(1),
            Restart | Upgrade if is_reserved => restart(world, 1),
            _ => {}
        }
    }

    fn poll(self, world: &mut World) -> Result<Poll<()>, Hint> {
        use HostOperation::*;
        let state = world.state();
        match self {
            MaintainHost => Ok(ready_if(!state.hosts.maintenance.contains_key(HOST))),
            MaintainNode => {
                // The maintenance of the host, or a reservation, has an end of its own.
                let is_shared = state.host_maintenance_of(NODE).is_some() || !state.upgrade.reserved.is_empty();
                Ok(ready_if(is_shared || !state.is_in_maintenance(&device(1))))
            }
            Restart => Ok(ready_if(state.upgrade.reserved.is_empty())),
            Upgrade => match world.nodes.get(world.upgraded + 1).copied() {
                Some(number) => {
                    reserve(world, number)?;
                    restart(world, number);
                    world.upgraded += 1;
                    Ok(Poll::Pending)
                }
                None => request(world, |cluster| cluster.finish_upgrade().map(Command::from)).map(Poll::Ready),
            },
            DrainNode => poll_drain(world, None),
            DrainDevice => poll_drain(world, Some(device(1))),
            ReplaceDevice => match poll_drain(world, Some(device(1)))? {
                Poll::Ready(()) => remove_device(world).map(Poll::Ready),
                Poll::Pending => Ok(Poll::Pending),
            },
            RemoveHost => {
                let access = crate::health::operator();
                let progress = world
                    .rig
                    .call(|leader, cx| leader.view(cx).host_removal_progress(&access, HOST));
                match progress.waits_for {
                    None if progress.removed => Ok(Poll::Ready(())),
                    Some(hint) if hint.contains("`cairn host remove") => Err(Hint(hint)),
                    _ => poll_drain(world, None).map(|_| Poll::Pending),
                }
            }
            RemoveNode | RemoveDevice | RemoveMember => Ok(Poll::Ready(())),
            AddDevice | LowerWeight => Ok(poll_balance(world)),
        }
    }

    fn is_background(self) -> bool {
        matches!(self, HostOperation::AddDevice | HostOperation::LowerWeight)
    }
}
