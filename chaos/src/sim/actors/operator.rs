//! The simulated operator, which waits for the nodes and creates the volumes, and later grows volumes and drains nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_meta::state::Outcome;
use cairn_meta::state::command::{
    Command, CreateVolume, DrainNode, GrowVolume, NodeCommand, VolumeCommand, VolumeRef, VolumeSettings,
};
use cairn_meta::state::identity::IdentitySource;
use cairn_meta::state::model::{Spread, Volume};
use cairn_proto::ids::{DeviceId, NodeId, VolumeId};
use cairn_proto::time::{Time, earliest};

use super::{Ctx, Input, Output};
use crate::sim::caller::{Caller, Ended};
use crate::sim::msg::{Answer, Msg, Request};
use crate::sim::network::Delivery;
use crate::sim::options::VolumeOptions;

/// The pause before the operator tries again.
const PAUSE: Duration = Duration::from_millis(200);

/// A command from the simulator to the simulated operator.
#[derive(Clone, Debug)]
pub enum OperatorRequest {
    /// Create these volumes, and treat these devices as unresponsive.
    Create(Vec<VolumeOptions>, Vec<DeviceId>),
    /// Grow a volume to this size in bytes, and treat these devices as unresponsive.
    Grow(VolumeId, u64, Vec<DeviceId>),
    /// Start (`true`) or end (`false`) the drain of a node.
    Drain(NodeId, bool),
    /// Send this command once, and ignore its result.
    Try(Box<Command>),
}

/// A volume that the simulated operator has created.
#[derive(Clone, Debug)]
pub struct Created {
    /// The id of the volume.
    pub id: VolumeId,
    /// The volume's record in the metadata.
    pub volume: Volume,
}

/// The simulated operator process, which sends administrative requests to the metadata servers.
pub struct OperatorActor {
    caller: Caller,
    spread: Spread,
    /// The volumes that are still to be created, in reverse order, so that the next one can be popped.
    todo: Vec<VolumeOptions>,
    unresponsive: Vec<DeviceId>,
    /// The volumes that were created for the current request.
    created: Vec<Created>,
    count: usize,
    retry_at: Option<Time>,
    /// The devices that the last `Grow` request named as unresponsive. They get no new groups.
    gone: Vec<DeviceId>,
    growing: BTreeMap<u64, (VolumeId, u64)>,
    /// The wanted drain state of each node. An entry stays until the metadata servers have applied or refused it.
    drains: BTreeMap<NodeId, bool>,
    draining: BTreeMap<u64, (NodeId, bool)>,
    tries: BTreeSet<u64>,
}

impl OperatorActor {
    /// Creates an idle operator.
    pub fn new(metas: u8, spread: Spread) -> OperatorActor {
        OperatorActor {
            caller: Caller::new(metas, 0),
            spread,
            todo: Vec::new(),
            unresponsive: Vec::new(),
            created: Vec::new(),
            count: 0,
            retry_at: None,
            gone: Vec::new(),
            growing: BTreeMap::new(),
            drains: BTreeMap::new(),
            draining: BTreeMap::new(),
            tries: BTreeSet::new(),
        }
    }

    pub(super) fn handle(&mut self, ctx: &mut Ctx<'_>, input: Input) {
        match input {
            Input::Operator(OperatorRequest::Create(volumes, unresponsive)) => {
                self.unresponsive = unresponsive;
                self.todo = volumes.into_iter().rev().collect();
                self.create(ctx);
            }
            // Ignore the request while another resize of this volume is in flight: if reordered, the older one would
            // ask to shrink it.
            Input::Operator(OperatorRequest::Grow(id, ..))
                if self.growing.values().any(|(growing, _)| *growing == id) => {}
            Input::Operator(OperatorRequest::Grow(id, size_bytes, unresponsive)) => {
                self.gone = unresponsive;
                self.grow(ctx, id, size_bytes);
            }
            Input::Operator(OperatorRequest::Try(command)) => {
                let mut calls = Vec::new();
                self.tries
                    .insert(self.caller.call(ctx.now, Request::Command(*command), &mut calls));
                ctx.send_calls(calls);
            }
            Input::Operator(OperatorRequest::Drain(node, drain)) => {
                self.drains.insert(node, drain);
                // Send only one drain request per node at a time, because the network could reorder two. `drained`
                // sends the newest wanted state afterwards.
                if !self.draining.values().any(|(asked, _)| *asked == node) {
                    self.drain(ctx, node, drain);
                }
            }
            Input::Net(Delivery::Message {
                message: Msg::Answer { id, answer },
                ..
            }) => {
                if let Some(ended) = self.caller.answered(ctx.now, id, answer.or_later()) {
                    self.ended(ctx, ended);
                }
            }
            _ => {}
        }
    }

    pub(super) fn handle_timeout(&mut self, ctx: &mut Ctx<'_>) {
        let mut calls = Vec::new();
        let ended = self.caller.handle_timeout(ctx.now, &mut calls);
        ctx.send_calls(calls);
        for ended in ended {
            self.ended(ctx, ended);
        }
        if self.retry_at.is_some_and(|at| at <= ctx.now) {
            self.retry_at = None;
            self.create(ctx);
        }
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        earliest([self.caller.timeout(), self.retry_at])
    }

    fn create(&mut self, ctx: &mut Ctx<'_>) {
        let Some(volume) = self.todo.last() else {
            ctx.out.push(Output::SetUp(std::mem::take(&mut self.created)));
            return;
        };
        let command = CreateVolume {
            identity: IdentitySource::Fresh,
            name: format!("volume-{}", self.count),
            size_bytes: volume.bytes,
            layout: volume.layout(volume.bytes),
            tenant: String::new(),
            force: true,
            settings: VolumeSettings {
                replicas: volume.copies,
                write_quorum: volume.write_quorum,
                allow_single_replica: volume.allow_single_replica,
                spread: self.spread,
                ..Default::default()
            },
            unresponsive: self.unresponsive.clone(),
        };
        let mut calls = Vec::new();
        let request = Request::Command(Command::Volume(VolumeCommand::CreateVolume(command)));
        self.caller.call(ctx.now, request, &mut calls);
        ctx.send_calls(calls);
    }

    fn grow(&mut self, ctx: &mut Ctx<'_>, id: VolumeId, size_bytes: u64) {
        let command = Command::Volume(VolumeCommand::GrowVolume(GrowVolume {
            force: true,
            volume: VolumeRef::Id(id),
            size_bytes,
            unresponsive: self.gone.clone(),
        }));
        let mut calls = Vec::new();
        let call = self.caller.call(ctx.now, Request::Command(command), &mut calls);
        ctx.send_calls(calls);
        self.growing.insert(call, (id, size_bytes));
    }

    fn drain(&mut self, ctx: &mut Ctx<'_>, node: NodeId, drain: bool) {
        let unresponsive = Vec::new();
        let command = Command::Node(NodeCommand::DrainNode(DrainNode {
            node,
            drain,
            unresponsive,
        }));
        let mut calls = Vec::new();
        let call = self.caller.call(ctx.now, Request::Command(command), &mut calls);
        ctx.send_calls(calls);
        self.draining.insert(call, (node, drain));
    }

    /// Handles the response to a request to start or end a drain. A refusal because no other device can take the node's
    /// replicas is not a violation.
    fn drained(&mut self, ctx: &mut Ctx<'_>, (node, asked): (NodeId, bool), answer: Option<Answer>) {
        let wanted = self.drains.get(&node).copied();
        match answer {
            // A recovery of the metadata has given the node another id, so drop the request.
            Some(Answer::Refused(refusal)) if refusal.code == Code::NodeNotFound && ctx.following.card.is_some() => {
                self.drains.remove(&node);
            }
            Some(Answer::Refused(refusal)) if refusal.code != Code::NotEnoughDevices => {
                let words = format!("node {node} can't be drained ({asked}): {refusal}");
                ctx.out.push(Output::Violation(words));
            }
            Some(Answer::Done { .. } | Answer::Refused(_)) if wanted == Some(asked) => {
                self.drains.remove(&node);
            }
            _ => self.drain(ctx, node, wanted.unwrap_or(asked)),
        }
    }

    fn ended(&mut self, ctx: &mut Ctx<'_>, (call, answer): Ended) {
        if self.tries.remove(&call) {
            return;
        }
        if let Some(asked) = self.draining.remove(&call) {
            return self.drained(ctx, asked, answer);
        }
        if let Some((id, size_bytes)) = self.growing.remove(&call) {
            match answer {
                Some(Answer::Done { .. }) => ctx.out.push(Output::Grown(id, size_bytes)),
                // The cluster has no place for new groups at the moment.
                Some(Answer::Refused(refusal)) if matches!(refusal.code, Code::NotEnoughDevices | Code::NoSpace) => {
                    ctx.note(format_args!("volume {id} does not grow: {refusal}"));
                }
                Some(Answer::Refused(refusal)) => ctx
                    .out
                    .push(Output::Violation(format!("volume {id} can't grow: {refusal}"))),
                _ => self.grow(ctx, id, size_bytes),
            }
            return;
        }
        match answer {
            Some(Answer::Done {
                outcome: Outcome::Volume(id, volume),
                ..
            }) => self.made(ctx, id, volume),
            // An earlier attempt has created the volume, and its response was lost.
            Some(Answer::Refused(refusal)) if refusal.code == Code::NameTaken => {
                let mut calls = Vec::new();
                self.caller.call(ctx.now, Request::Volumes, &mut calls);
                ctx.send_calls(calls);
            }
            Some(Answer::Volumes(volumes)) => {
                let name = format!("volume-{}", self.count);
                match volumes.into_iter().find(|(_, volume)| volume.name == name) {
                    Some((id, volume)) => self.made(ctx, id, volume),
                    None => ctx
                        .out
                        .push(Output::Violation(format!("`{name}` is taken, and not there"))),
                }
            }
            Some(Answer::Refused(refusal))
                if !matches!(refusal.code, Code::NotEnoughDevices | Code::NoSpace | Code::NotReady) =>
            {
                ctx.out
                    .push(Output::Violation(format!("a volume can't be created: {refusal}")));
            }
            _ => self.retry_at = Some(ctx.now + PAUSE),
        }
    }

    fn made(&mut self, ctx: &mut Ctx<'_>, id: VolumeId, volume: Volume) {
        ctx.note(format_args!("created volume {id} of {} bytes", volume.size_bytes));
        self.todo.pop();
        self.count += 1;
        self.created.push(Created { id, volume });
        self.create(ctx);
    }
}
