//! Passes the requests of simulated processes to the leader and to Raft, as the server's gRPC handlers do.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use cairn_api::Code;
use cairn_meta::convert;
use cairn_meta::leader::Context;
use cairn_meta::leader::snapshot_jobs::Progress;
use cairn_meta::leader::twins::Sender;
use cairn_meta::raft::RequestOutcome;
use cairn_meta::state::access::{Access, Caller};
use cairn_meta::state::command::{
    ClusterCommand, Command, GuestCommand, Logged, RecoveryCommand, RegisterNode, VolumeRef,
};
use cairn_meta::state::model::{Device, Group, State};
use cairn_meta::state::{Outcome, Refusal};
use cairn_proto::ids::{DeviceId, Layer, NodeId, VolumeId};
use cairn_proto::level::Level;

use super::{MetaActor, Order, Waiter, credentials};
use crate::sim::actors::client::describe_volume;
use crate::sim::actors::hostile::INTRUDER;
use crate::sim::actors::{Ctx, Output, instance_id_of};
use crate::sim::msg::{Answer, Msg, Placed, Request};
use crate::sim::process::Process;
use crate::sim::twins::{check_registers, judge_admission};

/// The next step for a request that the leader has accepted.
#[expect(clippy::large_enum_variant, reason = "a step is carried out at once")]
enum Step {
    Respond(Answer),
    Propose(Logged),
    /// Respond after a linearizable read.
    Read,
}

impl MetaActor {
    pub(super) fn handle_request(&mut self, ctx: &mut Ctx<'_>, from: Process, id: u64, mut request: Request) {
        if let Some(lies) = self.lies.as_mut().filter(|_| self.node.is_ready_leader()) {
            let cx = Context::of(&self.node, ctx.now, ctx.unix_ms);
            if let Ok(access) = self.leader.admit(&cx, &credentials::caller(from)) {
                lies.intercept(ctx, &mut self.leader, &cx, &access, from, &mut request);
            }
        }
        match self.dispatch(ctx, from, &request) {
            Ok(Step::Respond(answer)) => ctx.send(from, Msg::Answer { id, answer }),
            Ok(Step::Propose(entry)) => self.propose(Waiter::Caller { from, id, request }, entry),
            Ok(Step::Read) => {
                let ticket = self.wait(Waiter::Caller { from, id, request });
                self.node.read_index(ticket);
            }
            Err(refusal) => ctx.send(
                from,
                Msg::Answer {
                    id,
                    answer: self.rejection(refusal),
                },
            ),
        }
    }

    pub(super) fn handle_order(&mut self, ctx: &mut Ctx<'_>, number: usize, order: Order) {
        let cx = Context::of(&self.node, ctx.now, ctx.unix_ms);
        let progress = match order {
            _ if !cx.is_leader => return,
            Order::Job(request) => self.leader.submit_snapshot_job(&cx, None, request),
            Order::Command(command) => match self.prepare(ctx, None, &cairn_meta::health::operator(), command) {
                Ok(entry) => {
                    ctx.note(format_args!("proposes {:?}", entry.command));
                    return self.propose(Waiter::Order(number), entry);
                }
                Err(refusal) if refusal.code == Code::Busy => Progress::Waiting(refusal.message),
                Err(refusal) => Progress::Refused(refusal),
            },
        };
        match progress {
            Progress::Done => ctx.out.push(Output::OrderEnded(number, Ok(()))),
            Progress::Refused(refusal) => ctx.out.push(Output::OrderEnded(number, Err(refusal))),
            Progress::Waiting(reason) => ctx.note(format_args!("order {number} waits for {reason}")),
        }
    }

    fn dispatch(&mut self, ctx: &mut Ctx<'_>, from: Process, request: &Request) -> Result<Step, Refusal> {
        let cx = Context::of(&self.node, ctx.now, ctx.unix_ms);
        let leader = &mut self.leader;
        let caller = credentials::caller(from);
        let mut access = leader
            .admit(&cx, &caller)
            .map_err(|unknown| cx.check_leader().err().unwrap_or(unknown))?;
        let level = ctx.levels.of(from);
        let mut command = match request {
            Request::Heartbeat(heartbeat) => {
                let response = leader.handle_heartbeat(&cx, &access, &heartbeat.request, Vec::new())?;
                let node = NodeId(heartbeat.request.node_id);
                let listed = heartbeat.request.devices.iter().filter_map(|it| it.id.as_ref());
                let disks = listed.filter_map(|id| DeviceId::try_from(id).ok());
                self.heartbeats.extend(disks.map(|id| (id.uuid, cx.now)));
                for held in &heartbeat.held {
                    assert!(
                        !leader.observations().rules_out(node, held, cx.now),
                        "rule H1: the leader believes that node {node} does not serve {held:?}"
                    );
                }
                return Ok(Step::Respond(Answer::Heartbeat(response.into())));
            }
            Request::Usage(page) => {
                return leader
                    .handle_usage(&cx, &access, page)
                    .map(|()| Step::Respond(Answer::Recorded));
            }
            Request::Attachments(reports) => {
                let response = leader.handle_attachment_reports(&cx, &access, reports.clone())?;
                return Ok(Step::Respond(Answer::Attachments(response)));
            }
            Request::Paths(report) => {
                let response = leader.handle_path_report(&cx, &access, report)?;
                return Ok(Step::Respond(Answer::Paths(response)));
            }
            Request::Initiators(report) => {
                let Some(register) =
                    leader
                        .view(&cx)
                        .portal_registration(&access, report, Ipv4Addr::LOCALHOST.into())?
                else {
                    let response = leader.handle_initiator_report(&cx, &access, report)?;
                    return Ok(Step::Respond(Answer::Initiators(response)));
                };
                register.into()
            }
            Request::RepairTasks(name) => {
                cx.check_leader()?;
                let node = cx.state.lookup().nodes_by_name.of(name).next().copied();
                let tasks = node.map(|node| leader.repair_tasks(node)).unwrap_or_default();
                return Ok(Step::Respond(Answer::RepairTasks(node, tasks)));
            }
            Request::MoverReport(report) => {
                leader.handle_mover_report(&cx, &access, level, report.clone())?;
                let response = leader.assign_jobs(&cx, &(access.name, report.mover))?;
                return Ok(Step::Respond(Answer::Jobs(response.jobs)));
            }
            Request::Volume(_)
            | Request::Sources(..)
            | Request::Volumes
            | Request::Inventory(_)
            | Request::AdmitInitiator(_) => {
                return Ok(Step::Read);
            }
            Request::FinishJob(result) => {
                cx.check_leader()?;
                leader.view(&cx).job_end_command(&access, result.as_ref().clone())?
            }
            Request::Register(register, _) => {
                let sender = Sender {
                    instance_id: instance_id_of(from),
                    ..Sender::default()
                };
                // A node counts as upgraded once the level has risen, but the twin keeps its old program.
                let register = &RegisterNode {
                    feature_level: match from {
                        Process::Twin => register.feature_level,
                        _ => level.0,
                    },
                    ..register.clone()
                };
                let mut screening = leader.screen_registration(&cx, &access, &sender, register)?;
                // A simulated node has one device, so its registration is admitted or withheld as a whole.
                if let Some((_, refusal)) = screening.withheld.pop() {
                    return Err(refusal);
                }
                if from == Process::Twin {
                    let heartbeat = self.heartbeats.get(&register.devices[0].id.uuid);
                    let silence = heartbeat.map(|at| cx.now.saturating_since(*at));
                    let broken = judge_admission(cx.state, register, silence);
                    if broken.is_some()
                        && let Some(admitted) = screening.admitted
                    {
                        let state = cx.state.clone();
                        let logged = self.prepare(ctx, Some(caller), &access, admitted.into())?;
                        check_registers(state, &logged)?;
                    }
                    ctx.out.push(Output::TwinAdmitted(broken));
                    return Ok(Step::Respond(Answer::Recorded));
                }
                screening.admitted.expect("no device is withheld").into()
            }
            Request::Command(command) => command.clone(),
        };
        if matches!(&command, Command::Guest(GuestCommand::Attach(attach)) if attach.address == INTRUDER) {
            access.name = INTRUDER.to_string();
        }
        set_caller_level(&mut command, level, ctx.levels.cluster);
        self.prepare(ctx, Some(caller), &access, command).map(Step::Propose)
    }

    /// Lets the leader validate a caller's `command` and fill in its own fields. Returns the log entry to propose,
    /// stamped with the cluster's time.
    fn prepare(
        &mut self,
        ctx: &Ctx<'_>,
        by: Option<Caller>,
        access: &Access,
        mut command: Command,
    ) -> Result<Logged, Refusal> {
        let cx = Context::of(&self.node, ctx.now, ctx.unix_ms);
        cx.check_leader()?;
        self.leader.prepare_command(&cx, access, &mut command)?;
        Ok(Logged {
            time_ms: self.leader.view(&cx).clocks().stamp_ms(),
            by,
            command,
        })
    }

    /// Builds the response to a request whose proposal or read has completed.
    pub(super) fn complete_request(&mut self, ctx: &Ctx<'_>, request: Request, outcome: RequestOutcome) -> Answer {
        let cx = Context::of(&self.node, ctx.now, ctx.unix_ms);
        let result = match outcome {
            RequestOutcome::Applied(result) => result.map(|outcome| {
                match request {
                    Request::Register(register, last_volume) => {
                        self.leader
                            .handle_registered(&cx, outcome.clone(), register.run, vec![last_volume]);
                    }
                    Request::FinishJob(result) => self.leader.handle_job_finished(&cx, result.id),
                    _ => {}
                }
                Answer::Done {
                    cluster: cx.state.cluster().unwrap_or_default(),
                    devices: match &outcome {
                        Outcome::Attached { groups, .. } => {
                            let mut devices = devices_of(cx.state, groups);
                            for (id, device) in &mut devices {
                                device.commit_seq = self.leader.commit_for_holder(cx.state, id);
                            }
                            devices
                        }
                        _ => Vec::new(),
                    },
                    outcome,
                }
            }),
            RequestOutcome::Readable => self.read(ctx, request),
            RequestOutcome::Refused(refusal) if matches!(refusal.code, Code::NotLeader | Code::InvalidArgument) => {
                Err(refusal)
            }
            RequestOutcome::Refused(_) | RequestOutcome::Unknown(_) => Ok(Answer::Unknown),
        };
        result.unwrap_or_else(|refusal| self.rejection(refusal))
    }

    fn read(&mut self, ctx: &Ctx<'_>, request: Request) -> Result<Answer, Refusal> {
        let cx = Context::of(&self.node, ctx.now, ctx.unix_ms);
        let state = cx.state;
        match request {
            Request::Volume(id) => match state.find(&VolumeRef::Id(id)) {
                Err(refusal) if refusal.code == Code::Recovering => Err(refusal),
                _ => {
                    let room = self.leader.view(&cx).room_of(id);
                    Ok(Answer::Volume(
                        placed(state, id).map(|placed| Placed { room, ..placed }),
                    ))
                }
            },
            Request::Volumes => Ok(Answer::Volumes(
                state
                    .volumes()
                    .iter()
                    .map(|(id, volume)| (*id, volume.clone()))
                    .collect(),
            )),
            Request::Sources(id, snapshot) => {
                let answer = sources(state, id, snapshot)?;
                if let Answer::Sources { chain, .. } = &answer {
                    for (source, _) in chain {
                        self.leader.handle_snapshot_opened(&cx, source.id);
                    }
                }
                Ok(answer)
            }
            Request::AdmitInitiator(admission) => {
                let access = self.leader.admit(&cx, &credentials::caller(Process::Client(0)))?;
                let response = self
                    .leader
                    .view(&cx)
                    .admit_initiator(&access, &admission.request(state))?;
                let (id, volume) = state.find(&VolumeRef::Id(admission.volume))?;
                Ok(Answer::Admission(response.grant, describe_volume(id, volume).into()))
            }
            Request::Inventory(page) => {
                let proof = page.proof.as_ref().map(convert::found_volume).transpose()?;
                let access = self.leader.admit(&cx, &credentials::caller(Process::Node(0)))?;
                let response = self.leader.handle_inventory(&cx, &access, &page, proof.as_ref())?;
                Ok(Answer::Inventory(response))
            }
            other => unreachable!("{} is not a read", other.name()),
        }
    }

    /// Converts an error to the response that makes the simulated caller retry where production's client does.
    fn rejection(&self, refusal: Refusal) -> Answer {
        match refusal.code {
            Code::NotLeader => Answer::NotLeader(self.node.status().leader.checked_sub(1).map(|index| index as u8)),
            // These errors are temporary. `FeatureLevel` means that the cluster's level has just risen, and the
            // simulator treats the caller as upgraded when it retries.
            Code::NotReady | Code::Busy | Code::FeatureLevel => Answer::Unknown,
            // The caller's principal does not exist yet in a new or recovered cluster. `set_up` is about to create it.
            Code::Unauthenticated => Answer::Unknown,
            _ => Answer::Refused(refusal),
        }
    }
}

/// Gives a command its caller's feature level, which production reads from a header of the call.
fn set_caller_level(command: &mut Command, level: Level, cluster: Level) {
    match command {
        // A late request may be from before the caller's upgrade. One client id must not appear with two levels.
        Command::Guest(GuestCommand::Attach(attach)) if attach.process.level != Level::default() => {
            attach.process.level = attach.process.level.max(cluster);
        }
        Command::Guest(GuestCommand::Attach(attach)) => attach.process.level = level,
        Command::Cluster(ClusterCommand::RegisterExport(register)) => register.export.level = level,
        Command::Recovery(RecoveryCommand::NoteHolding(holding)) => holding.level = level,
        _ => {}
    }
}

/// Returns the chain of snapshots from which a client reads: the `snapshot` of volume `id`, if one is named, and then
/// the snapshots from which that volume was cloned, the nearest first.
fn sources(state: &State, id: VolumeId, snapshot: Option<Layer>) -> Result<Answer, Refusal> {
    let (_, volume) = state.find(&VolumeRef::Id(id))?;
    snapshot.map(|layer| volume.snapshot(layer)).transpose()?;
    let origins = state
        .origins_of(id)
        .into_iter()
        .map(|origin| (origin.volume, origin.layer));
    let chain = snapshot.map(|layer| (id, layer)).into_iter().chain(origins);
    let chain: Vec<_> = chain
        .filter_map(|(id, layer)| Some((placed(state, id)?, layer)))
        .collect();
    let origin_size = chain
        .last()
        .map_or(volume, |(last, _)| &last.volume)
        .history
        .origin
        .map(|origin| cairn_proto::units::ByteSize(origin.size_bytes));
    let end = cairn_client::core::api::ChainEnd::of(origin_size, state.is_origin_gone(id));
    Ok(Answer::Sources { chain, end })
}

fn placed(state: &State, id: VolumeId) -> Option<Placed> {
    let groups: Vec<Group> = state.groups_of(id).map(|(_, group)| group.clone()).collect();
    Some(Placed {
        id,
        volume: state.volumes().get(&id)?.clone(),
        devices: devices_of(state, &groups),
        groups,
        room: Vec::new(),
    })
}

fn devices_of(state: &State, groups: &[Group]) -> Vec<(DeviceId, Device)> {
    let named: BTreeSet<&DeviceId> = groups.iter().flat_map(Group::listed_devices).collect();
    let known = named
        .into_iter()
        .filter_map(|id| Some((*id, state.devices().get(id)?.clone())));
    known.collect()
}
