//! A node's simulated repair worker: the production client core and repair plan, plus a driver that polls the metadata
//! servers for volumes to repair. In production these tasks arrive in the responses to the node's heartbeats.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::internal::RepairTask;
use cairn_client::core::api::{VolumeHandle, VolumeStatus};
use cairn_client::repair_worker::Task;
use cairn_client::repair_worker::plan::Plan;
use cairn_proto::ids::{Generation, NodeId, VolumeId};
use cairn_proto::time::{Time, earliest};

use super::client::{ClientActor, ClientRequest, ClientSetup};
use super::path_checks::PathChecker;
use super::{Ctx, Input, Output};
use crate::sim::caller::{Caller, Ended};
use crate::sim::msg::{Answer, Msg, Request};
use crate::sim::network::Delivery;
use crate::sim::process::Process;

/// Interval at which the worker asks the leader for tasks.
const INTERVAL: Duration = Duration::from_secs(1);
/// The bit that is set in the numbers of the worker's own calls. It distinguishes their responses from those to the
/// calls of the embedded `ClientActor`.
const OWN_CALL: u64 = 1 << 31;

/// A simulated repair worker process, which attaches volumes that no client holds in order to repair them.
pub struct RepairWorkerActor {
    client: ClientActor,
    /// Name of the worker's node.
    name: String,
    caller: Caller,
    plan: Plan,
    paths: PathChecker,
    /// The call in flight that reports the last round of network path checks.
    paths_call: Option<u64>,
    /// The volumes under repair, each with its generation once it is attached.
    working: BTreeMap<VolumeHandle, (VolumeId, Option<Generation>)>,
    next_handle: u32,
    ask_at: Option<Time>,
}

impl RepairWorkerActor {
    /// Creates the repair worker of `node`, which has just started.
    pub fn new(setup: &ClientSetup, node: u8) -> RepairWorkerActor {
        RepairWorkerActor {
            client: ClientActor::new(setup),
            name: Process::Node(node).to_string(),
            caller: Caller::new(setup.metas, u64::from(setup.run) << 32 | OWN_CALL),
            plan: Plan::default(),
            paths: PathChecker::new(),
            paths_call: None,
            working: BTreeMap::new(),
            next_handle: 0,
            ask_at: None,
        }
    }

    /// Returns the core's status of each volume under repair.
    pub fn statuses(&self) -> impl Iterator<Item = (VolumeId, VolumeStatus)> {
        let working = self.working.iter();
        working.filter_map(|(handle, (id, _))| Some((*id, self.client.status(*handle)?)))
    }

    pub(super) fn start(&mut self, ctx: &mut Ctx<'_>) {
        self.ask(ctx);
    }

    pub(super) fn handle(&mut self, ctx: &mut Ctx<'_>, input: Input) {
        match input {
            Input::Net(Delivery::Message {
                message: Msg::Answer { id, answer },
                ..
            }) if Caller::number(id) & OWN_CALL != 0 => {
                if let Some(ended) = self.caller.answered(ctx.now, id, answer) {
                    self.handle_response(ctx, ended);
                }
            }
            input => self.of_client(ctx, |client, ctx| client.handle(ctx, input)),
        }
        self.begin(ctx);
    }

    pub(super) fn handle_timeout(&mut self, ctx: &mut Ctx<'_>) {
        let mut calls = Vec::new();
        let ended = self.caller.handle_timeout(ctx.now, &mut calls);
        ctx.send_calls(calls);
        for ended in ended {
            self.handle_response(ctx, ended);
        }
        if self.ask_at.is_some_and(|at| at <= ctx.now) {
            self.ask_at = None;
            self.ask(ctx);
        }
        if self.client.timeout().is_some_and(|at| at <= ctx.now) {
            self.of_client(ctx, |client, ctx| client.handle_timeout(ctx));
        }
        self.begin(ctx);
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        earliest([self.client.timeout(), self.caller.timeout(), self.ask_at])
    }

    fn ask(&mut self, ctx: &mut Ctx<'_>) {
        let mut calls = Vec::new();
        self.caller
            .call(ctx.now, Request::RepairTasks(self.name.clone()), &mut calls);
        ctx.send_calls(calls);
    }

    fn handle_response(&mut self, ctx: &mut Ctx<'_>, (call, response): Ended) {
        if self.paths_call.take_if(|open| *open == call).is_none() {
            self.told(ctx, response);
        } else if let Some(Answer::Paths(response)) = response {
            self.paths.handle_response(response);
        }
    }

    fn check_paths(&mut self, ctx: &mut Ctx<'_>, node: Option<NodeId>) {
        let node = node.filter(|_| self.paths_call.is_none());
        if let Some(report) = node.and_then(|node| self.paths.poll(ctx, node)) {
            let mut calls = Vec::new();
            self.paths_call = Some(self.caller.call(ctx.now, Request::Paths(report.into()), &mut calls));
            ctx.send_calls(calls);
        }
    }

    fn told(&mut self, ctx: &mut Ctx<'_>, answer: Option<Answer>) {
        self.ask_at = Some(ctx.now + INTERVAL);
        if let Some(Answer::RepairTasks(node, tasks)) = answer {
            self.client.cares_for(node);
            self.check_paths(ctx, node);
            let task = |task: &RepairTask| {
                Some(Task {
                    volume: VolumeId(task.volume_id),
                    generation_seen: Generation::new(task.generation_seen)?,
                })
            };
            self.plan
                .update(ctx.now, &Vec::from_iter(tasks.iter().filter_map(task)));
        }
    }

    fn begin(&mut self, ctx: &mut Ctx<'_>) {
        while let Some(volume) = self.plan.begin(ctx.now) {
            let handle = VolumeHandle(self.next_handle);
            self.next_handle += 1;
            ctx.note(format_args!("repairs volume {volume} as {handle:?}"));
            self.working.insert(handle, (volume, None));
            self.of_client(ctx, |client, ctx| {
                client.handle(ctx, Input::Guest(ClientRequest::Repair(handle, volume)))
            });
        }
    }

    /// Runs `act` on the worker's client, and handles the client's outputs about its volumes.
    fn of_client(&mut self, ctx: &mut Ctx<'_>, act: impl FnOnce(&mut ClientActor, &mut Ctx<'_>)) {
        let from = ctx.out.len();
        act(&mut self.client, ctx);
        for output in ctx.out.split_off(from) {
            match output {
                Output::Attached(handle, generation) => {
                    if let Some((_, granted)) = self.working.get_mut(&handle) {
                        *granted = Some(generation);
                    }
                }
                Output::Closed(handle) => {
                    if let Some((volume, granted)) = self.working.remove(&handle) {
                        ctx.note(format_args!("is done with volume {volume}, granted {granted:?}"));
                        self.plan.ended(ctx.now, volume, granted);
                    }
                }
                Output::Opened(_) => {}
                other => ctx.out.push(other),
            }
        }
    }
}
