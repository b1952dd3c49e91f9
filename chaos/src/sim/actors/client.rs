//! A simulated client: the production client core, with a driver that manages its connections, calls the metadata
//! servers, and opens volumes.

mod guests;
mod jobs;
mod portal;
mod snapshots;
mod space;

use std::collections::BTreeMap;
use std::rc::Rc;

use cairn_api::Code;
use cairn_api::internal::{ReportAttachmentsRequest, ReportDigest};
use cairn_client::core::ClientCore;
use cairn_client::core::api::{
    Action, AttachmentPhase, ChangeOutcome, ConfigChange, ConnId, CoreConfig, DeviceEntry, DiskKind, Event, Grant,
    MetaCall, MetaError, MetaReply, MetaRequest, MetaRequestId, MetaResponse, SizedDescriptor, VolumeDescription,
    VolumeHandle,
};
use cairn_client::fencing::api::{PlugPolicy, SessionId};
use cairn_client::volume::api::{OpId, VolumeOp};
use cairn_meta::state::command::{
    Attach, Command, ConfigureGroups, Detach, GroupChange, GuestCommand, RecoveryCommand, ReplicaCommand, VolumeRef,
};
use cairn_meta::state::model::{Device, Group, Volume};
use cairn_meta::state::recovery::NoteHolding;
use cairn_meta::state::{Outcome, Refusal};
use cairn_proto::ids::{ClientId, DeviceId, Family, GroupId, GroupIndex, NodeId, VolumeId};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::message::Message;
use cairn_proto::replication::Lineage;
use cairn_proto::time::{Time, earliest};
use cairn_proto::units::ByteSize;

use super::{Ctx, Input, Output, node_at};
use crate::initiators::{HostMessage, Portal};
use crate::sim::caller::{Caller, Ended};
use crate::sim::keys::Signer;
use crate::sim::lanes::LaneOptions;
use crate::sim::msg::{Answer, Msg, Request};
use crate::sim::names::Named;
use crate::sim::network::{Delivery, Link, Side};
use crate::sim::process::Process;
use crate::sim::wire;

/// A command from the simulator to a simulated client.
#[derive(Clone, Debug)]
pub enum ClientRequest {
    /// Open a volume for a guest, under this handle.
    Open(VolumeHandle, VolumeId),
    /// Name the guest for which the volume with this handle is opened.
    Name(VolumeHandle, Named),
    /// Make the guest of this handle a block device, with this policy for obtaining the disk. The family identifies its
    /// VM across migrations.
    Plug(VolumeHandle, PlugPolicy, Option<Family>),
    /// Mark the guest of this handle as the source of a migration, so that it hands its disk over to the target when
    /// the handle is closed (rule D6).
    Migrate(VolumeHandle),
    /// Open a snapshot for reading, under this handle. As in production, its description comes with the incarnation
    /// card of the metadata servers that have supplied it.
    OpenSnapshot(VolumeHandle, Box<VolumeDescription>, Option<Rc<IncarnationCard>>),
    /// Attach a volume as a repair worker, under this handle.
    Repair(VolumeHandle, VolumeId),
    /// Close the volume or snapshot with this handle.
    Close(VolumeHandle),
    /// The volume with this handle has grown to this size in bytes.
    Grown(VolumeHandle, u64),
    /// Submit an operation of a guest.
    Submit(VolumeHandle, OpId, VolumeOp),
    /// Serve a volume to remote hosts, as the export with this index.
    ServeHosts(usize, VolumeId),
    /// Handle a message that a remote host has sent on this path (one connection to this client).
    FromHost(SessionId, HostMessage),
}

/// Parameters for starting a simulated client process.
#[derive(Clone, Debug)]
pub struct ClientSetup {
    /// Configuration of the client core.
    pub config: CoreConfig,
    /// Whether the client ignores the rate limits of its volumes.
    pub ignores_limits: bool,
    /// The seed of the simulation.
    pub seed: u64,
    /// The options of the seed's bulk lanes, if it has any. Its bulk threads stall as these lanes do.
    pub lanes: Option<LaneOptions>,
    /// Number of metadata servers.
    pub metas: u8,
    /// Number of earlier starts of the process.
    pub run: u32,
    /// Signs the capabilities and records that the metadata service would send.
    pub signer: Rc<Signer>,
}

/// Number of attempts to attach when another client wins the race, as in production's client.
const ATTACH_TRIES: u32 = 4;

/// An attach request in progress. The client first reads the last granted generation, then requests the next one, which
/// is granted only if there has been no other grant since.
struct Attaching {
    request: MetaRequest,
    tries: u32,
    has_looked: bool,
}

/// A simulated client process.
pub struct ClientActor {
    core: ClientCore,
    ignores_limits: bool,
    client: ClientId,
    signer: Rc<Signer>,
    caller: Caller,
    links: BTreeMap<ConnId, Link>,
    conns: BTreeMap<Link, ConnId>,
    asked: BTreeMap<u64, MetaRequest>,
    /// The attach requests in progress, by call.
    attaching: BTreeMap<u64, Attaching>,
    /// For each open volume, the latest attach request that may fence another guest. As in production, an earlier
    /// request is withdrawn if it has not sent its attach command yet.
    wanted: BTreeMap<VolumeHandle, MetaRequestId>,
    /// The `HoldsBack` and `LetsGo` outputs of the current event, which tell when the client delays write
    /// acknowledgements for a snapshot (rule V9). They are emitted after the event's replies to guests.
    hold_news: Vec<Output>,
    opening: BTreeMap<u64, (VolumeHandle, VolumeId, bool)>,
    /// The calls in flight that report this client's attachments, each with whether it carries only a digest of the
    /// reports.
    reporting: BTreeMap<u64, bool>,
    guests: guests::Guests,
    jobs: Option<jobs::BulkJobs>,
    frontend: Option<portal::Frontend>,
    space: space::SpaceChecker,
    /// The metadata server that sent the last snapshot task. The client sends its responses to tasks there.
    leader: Process,
    /// For a repair worker: the id of its node, once the metadata servers have reported it.
    node: Option<NodeId>,
}

impl ClientActor {
    /// Creates a client that has just started.
    pub fn new(setup: &ClientSetup) -> ClientActor {
        ClientActor {
            core: ClientCore::new(setup.config),
            ignores_limits: setup.ignores_limits,
            client: setup.config.client,
            signer: setup.signer.clone(),
            caller: Caller::new(setup.metas, u64::from(setup.run) << 32),
            links: BTreeMap::new(),
            conns: BTreeMap::new(),
            asked: BTreeMap::new(),
            attaching: BTreeMap::new(),
            wanted: BTreeMap::new(),
            hold_news: Vec::new(),
            opening: BTreeMap::new(),
            reporting: BTreeMap::new(),
            guests: guests::Guests::default(),
            jobs: jobs::BulkJobs::new(setup),
            frontend: None,
            space: Default::default(),
            leader: Process::Meta(0),
            node: None,
        }
    }

    /// Returns the core's status of `volume`, if it is open.
    pub fn status(&self, volume: VolumeHandle) -> Option<cairn_client::core::api::VolumeStatus> {
        self.core.status(volume)
    }

    pub(super) fn handle(&mut self, ctx: &mut Ctx<'_>, input: Input) {
        match input {
            Input::Guest(request) => self.handle_request(ctx, request),
            Input::Net(Delivery::Message {
                message: Msg::Answer { id, answer },
                from,
            }) => {
                if let Some(card) = ctx.following.card.as_deref() {
                    self.core.handle(ctx.now, Event::Incarnation(card.clone()));
                }
                let answer = match answer {
                    _ if !self.opening.contains_key(&Caller::number(id)) => answer,
                    // A server from before a metadata recovery does not know the volumes created since, so retry the
                    // call.
                    Answer::Volume(None) if matches!(from, Process::OldMeta(_)) => Answer::Later,
                    _ => answer.or_later(),
                };
                if let Some(ended) = self.caller.answered(ctx.now, id, answer) {
                    self.call_ended(ctx, ended);
                }
            }
            Input::Net(Delivery::Message {
                message: Msg::Task(client, task),
                from,
            }) => self.take_task(ctx, from, client, task),
            Input::Net(delivery) => self.delivered(ctx, delivery),
            Input::Disk(_) | Input::Operator(_) | Input::Order(..) => {
                unreachable!("a client has no device and takes no orders")
            }
        }
        self.act(ctx);
    }

    pub(super) fn handle_timeout(&mut self, ctx: &mut Ctx<'_>) {
        let mut calls = Vec::new();
        let ended = self.caller.handle_timeout(ctx.now, &mut calls);
        ctx.send_calls(calls);
        for ended in ended {
            self.call_ended(ctx, ended);
        }
        self.report_initiators(ctx);
        self.finish_jobs(ctx);
        if self.core.poll_timeout().is_some_and(|at| at <= ctx.now) {
            self.core.handle_timeout(ctx.now);
        }
        self.act(ctx);
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        let report_at = self.frontend.as_ref().and_then(portal::Frontend::timeout);
        let job_at = self.jobs.as_ref().and_then(jobs::BulkJobs::timeout);
        earliest([self.core.poll_timeout(), self.caller.timeout(), report_at, job_at])
    }

    fn handle_request(&mut self, ctx: &mut Ctx<'_>, request: ClientRequest) {
        self.guests.follow(&request);
        match request {
            ClientRequest::Open(handle, id) | ClientRequest::Repair(handle, id) => {
                let is_repair = matches!(request, ClientRequest::Repair(..));
                let call = self.call(ctx, Request::Volume(id));
                self.opening.insert(call, (handle, id, is_repair));
            }
            ClientRequest::OpenSnapshot(volume, description, card) => {
                if let Some(card) = card.as_deref() {
                    ctx.following.hear_of(card);
                    self.core.handle(ctx.now, Event::Incarnation(card.clone()));
                }
                let description = *description;
                self.core.handle(ctx.now, Event::OpenVolume { volume, description });
            }
            ClientRequest::Name(volume, guest) => self.guests.named.extend([(volume, guest)]),
            ClientRequest::Plug(volume, plug, family) => self.guests.devices.extend([(volume, (plug, family))]),
            ClientRequest::Migrate(volume) => self.guests.migrating.extend([volume]),
            ClientRequest::Close(volume) => {
                self.wanted.remove(&volume);
                self.close(ctx, volume);
            }
            ClientRequest::Grown(volume, bytes) => {
                let size = ByteSize(bytes);
                self.core.handle(ctx.now, Event::Grown { volume, size });
            }
            ClientRequest::Submit(volume, op, request) => self.submit(ctx, volume, op, request),
            ClientRequest::ServeHosts(index, id) => {
                self.frontend = Some(portal::Frontend::new(Portal::new(index, self.client, id), ctx.now))
            }
            ClientRequest::FromHost(path, message) => self.handle_host_message(ctx, path, message),
        }
    }

    fn delivered(&mut self, ctx: &mut Ctx<'_>, delivery: Delivery<Msg>) {
        let event = match delivery {
            Delivery::Connected { link } => self.conns.get(&link).map(|conn| Event::Connected { conn: *conn }),
            Delivery::Closed { link, refused } => self.forget(link).map(|conn| Event::Disconnected { conn, refused }),
            Delivery::Frame {
                link,
                frame,
                is_bulk_response,
            } => self.conns.get(&link).copied().map(|conn| {
                let decoded = match is_bulk_response {
                    true => wire::decode_on_bulk_thread(&frame),
                    false => wire::decode(&frame),
                };
                decoded.map(|envelope| ctx.pass(envelope)).map_or_else(
                    |error| {
                        ctx.note(format_args!("closes {link:?}: {error}"));
                        ctx.net.close(ctx.world, link, Side::Caller);
                        self.forget(link);
                        Event::Disconnected { conn, refused: false }
                    },
                    |envelope| Event::Frame { conn, envelope },
                )
            }),
            Delivery::Accepted { link, .. } => {
                ctx.net.close(ctx.world, link, Side::Callee);
                None
            }
            Delivery::Message { .. } => None,
        };
        if let Some(event) = event {
            self.core.handle(ctx.now, event);
        }
    }

    fn forget(&mut self, link: Link) -> Option<ConnId> {
        let conn = self.conns.remove(&link)?;
        self.links.remove(&conn);
        Some(conn)
    }

    fn act(&mut self, ctx: &mut Ctx<'_>) {
        while let Some(action) = self.core.poll_action() {
            let Some(action) = self.act_as_frontend(ctx, action) else {
                continue;
            };
            match action {
                Action::Connect {
                    conn,
                    addresses,
                    is_bulk,
                    ..
                } => self.connect(ctx, conn, &addresses, is_bulk),
                Action::Disconnect { conn } => {
                    if let Some(link) = self.links.remove(&conn) {
                        self.conns.remove(&link);
                        ctx.net.close(ctx.world, link, Side::Caller);
                    }
                }
                Action::Send { to, envelope } => {
                    let envelope = ctx.pass(envelope);
                    let frame = envelope.encode();
                    ctx.note(format_args!(
                        "sends {} #{} on {to:?}",
                        Words(&envelope.message),
                        envelope.correlation
                    ));
                    for conn in to {
                        if let Some(link) = self.links.get(&conn) {
                            ctx.net
                                .send(ctx.world, *link, Side::Caller, &envelope.message, frame.clone());
                        }
                    }
                }
                Action::Reply { volume, op, result } => {
                    ctx.out.extend(
                        self.space
                            .check_reply(ctx.now, volume, op, &result)
                            .map(Output::NoSpace),
                    );
                    let generation = self.generation(volume);
                    if let Err(error) = &result {
                        self.guest_failed(ctx, volume, error.clone());
                    }
                    ctx.out.push(Output::Reply {
                        volume,
                        op,
                        result,
                        generation,
                    });
                }
                Action::Compute { job, .. } => self.start_job(ctx, job),
                Action::Meta(request) => self.ask(ctx, request),
                Action::Guest(id, action) => self.do_for_gate(ctx, id, *action),
                Action::Paths(mut report) => {
                    report.name = ctx.me.to_string();
                    report.node_id = self.node.map_or(0, |node| node.0);
                    self.call(ctx, Request::Paths(report));
                }
                Action::Waits(waits) => self.report_guests(ctx, &waits, &[]),
                Action::Errors(errors) => self.report_guests(ctx, &[], &errors),
                Action::Digest(sum) => {
                    let digest = Some(ReportDigest {
                        client_id: self.client.0.to_vec(),
                        sum,
                    });
                    let call = self.call(
                        ctx,
                        Request::Attachments(ReportAttachmentsRequest {
                            digest,
                            ..Default::default()
                        }),
                    );
                    self.reporting.insert(call, true);
                }
                Action::Report(reports) => {
                    let node_id = self.node.map_or(0, |node| node.0);
                    let reports = reports.iter().map(|report| report.to_message(node_id)).collect();
                    let call = self.call(
                        ctx,
                        Request::Attachments(ReportAttachmentsRequest {
                            reports,
                            ..Default::default()
                        }),
                    );
                    self.reporting.insert(call, false);
                }
                Action::Incarnation(card) => {
                    ctx.following.hear_of(&card);
                    self.core.handle(ctx.now, Event::Incarnation(card));
                }
                Action::TaskResponse(answer) => self.report_tasks(ctx, answer),
                Action::Closed { volume } => ctx.out.push(Output::Closed(volume)),
                Action::Notice { volume, notice } => {
                    ctx.note(format_args!("{volume:?}: {notice}"));
                    if matches!(notice, cairn_proto::replication::Notice::WritesBack { .. }) {
                        ctx.out.push(Output::WritesBack(volume));
                    }
                }
                Action::DeviceNotice { device, message: words } => ctx.note(format_args!("{device}: {words}")),
            }
        }
        // Report the end of a snapshot's hold on acknowledgements only after the replies that the hold has delayed, so
        // that the checker attributes them to the hold.
        ctx.out.append(&mut self.hold_news);
    }

    fn generation(&self, volume: VolumeHandle) -> Option<cairn_proto::ids::Generation> {
        match self.core.status(volume)?.attachment {
            AttachmentPhase::Attached(generation) => Some(generation),
            _ => None,
        }
    }

    fn connect(&mut self, ctx: &mut Ctx<'_>, conn: ConnId, addresses: &[String], is_bulk: bool) {
        let node = addresses.iter().find_map(|address| node_at(address));
        let node = node.unwrap_or_else(|| panic!("no node at {addresses:?}"));
        let link = ctx.net.connect(ctx.world, ctx.me, node);
        if !is_bulk {
            ctx.net.request_bulk_lane(link);
        }
        self.links.insert(conn, link);
        self.conns.insert(link, conn);
    }

    fn ask(&mut self, ctx: &mut Ctx<'_>, request: MetaRequest) {
        if request.call.may_fence() {
            self.wanted.insert(request.volume, request.request);
        }
        let volume = VolumeRef::Id(request.id);
        let question = match &request.call {
            MetaCall::Attach
            | MetaCall::AttachFor(..)
            | MetaCall::AttachFree
            | MetaCall::Renew
            | MetaCall::AttachForRepair => {
                return self.look_to_attach(ctx, request, ATTACH_TRIES);
            }
            MetaCall::Detach {
                generation,
                replicas_equal,
                revision,
                table_revision,
                next_write,
            } => Request::Command(Command::Guest(GuestCommand::Detach(Detach {
                next_write: next_write.map(|seq| seq.get()),
                table_revision: *table_revision,
                volume,
                generation: *generation,
                replicas_equal: *replicas_equal,
                revision: *revision,
            }))),
            MetaCall::ReportHolder(holding) => {
                Request::Command(Command::Recovery(RecoveryCommand::NoteHolding(NoteHolding {
                    level: Default::default(),
                    client: self.client,
                    address: ctx.me.to_string(),
                    repair_worker: holding.is_repair_worker,
                    volume: holding.volume.clone(),
                })))
            }
            MetaCall::Sources { snapshot, .. } => Request::Sources(request.id, *snapshot),
            MetaCall::Amend { generation, amendment } => {
                Request::Command(snapshots::amend(volume, *generation, amendment))
            }
            MetaCall::Refresh | MetaCall::Probe => Request::Volume(request.id),
            MetaCall::Configure { generation, changes } => {
                Request::Command(Command::Replica(ReplicaCommand::ConfigureGroups(ConfigureGroups {
                    volume,
                    generation: *generation,
                    changes: changes.iter().map(group_change).collect(),
                })))
            }
        };
        let call = self.call(ctx, question);
        self.asked.insert(call, request);
    }

    fn look_to_attach(&mut self, ctx: &mut Ctx<'_>, request: MetaRequest, tries: u32) {
        let call = self.call(ctx, Request::Volume(request.id));
        let looking = Attaching {
            request,
            tries,
            has_looked: false,
        };
        self.attaching.insert(call, looking);
    }

    fn attach_went_on(&mut self, ctx: &mut Ctx<'_>, attaching: Attaching, answer: Option<Answer>) {
        let Attaching {
            request,
            tries,
            has_looked,
        } = attaching;
        let is_withdrawn = request.call.may_fence() && self.wanted.get(&request.volume) != Some(&request.request);
        match answer {
            _ if is_withdrawn && !has_looked => {
                ctx.note(format_args!("{:?}: its question was withdrawn", request.volume));
                let result = Err(MetaError::Unreachable("the question was withdrawn".to_string()));
                let request = request.request;
                self.core.handle(ctx.now, Event::Meta(MetaResponse { request, result }));
            }
            Some(Answer::Volume(Some(placed)))
                if !has_looked && !request.call.may_attach(self.client, guest_of(&placed.volume)) =>
            {
                let result = Err(MetaError::Superseded(placed.volume.generation));
                let request = request.request;
                self.core.handle(ctx.now, Event::Meta(MetaResponse { request, result }));
            }
            Some(Answer::Volume(Some(placed))) if !has_looked => {
                let repair_worker = request.call == MetaCall::AttachForRepair;
                let attach = Attach {
                    volume: VolumeRef::Id(request.id),
                    client: self.client,
                    address: ctx.me.to_string(),
                    force: !repair_worker,
                    repair_worker,
                    displace: None,
                    after: Some(placed.volume.generation),
                    turn: request.call.turn(),
                    device: request.call.device(),
                    process: cairn_meta::state::model::Process {
                        level: ctx.levels.of(ctx.me),
                        ..Default::default()
                    },
                };
                let call = self.call(ctx, Request::Command(Command::Guest(GuestCommand::Attach(attach))));
                let attaching = Attaching {
                    request,
                    tries,
                    has_looked: true,
                };
                self.attaching.insert(call, attaching);
            }
            // Another client has attached first, or an earlier request of this client was granted after all.
            Some(Answer::Refused(refusal)) if refusal.code == Code::StaleGeneration && tries > 1 => {
                self.look_to_attach(ctx, request, tries - 1);
            }
            answer => {
                let result = match answer {
                    Some(Answer::Refused(refusal)) if refusal.code == Code::StaleGeneration => {
                        Err(MetaError::Unreachable(refusal.message))
                    }
                    answer => self.meta_reply(ctx, &request, answer),
                };
                let request = request.request;
                self.core.handle(ctx.now, Event::Meta(MetaResponse { request, result }));
            }
        }
    }

    fn call(&mut self, ctx: &mut Ctx<'_>, request: Request) -> u64 {
        let mut calls = Vec::new();
        let call = self.caller.call(ctx.now, request, &mut calls);
        ctx.send_calls(calls);
        call
    }

    /// Records the id of the node whose repair worker uses this client. The client's reports carry that id.
    pub(super) fn cares_for(&mut self, node: Option<NodeId>) {
        self.node = node;
    }

    fn call_ended(&mut self, ctx: &mut Ctx<'_>, (call, answer): Ended) {
        if let Some((handle, id, is_repair)) = self.opening.remove(&call) {
            return self.described(ctx, (handle, id, is_repair), answer);
        }
        if let Some(id) = self.guests.claims.remove(&call) {
            return self.ruled(ctx, id, answer);
        }
        if self.frontend.as_ref().is_some_and(|it| it.has_call(call)) {
            return self.frontend_call_ended(ctx, call, answer);
        }
        if self.guests.reports.remove(&call) {
            return self.guests_reported(ctx, answer);
        }
        if let Some(is_digest) = self.reporting.remove(&call) {
            match answer {
                Some(Answer::Attachments(response)) if is_digest => {
                    self.core.handle(ctx.now, Event::Digest(response.digest))
                }
                Some(Answer::Attachments(response)) => self
                    .core
                    .handle(ctx.now, Event::Advice(response.advice.iter().map(Into::into).collect())),
                _ => {}
            }
            return;
        }
        if let Some(attaching) = self.attaching.remove(&call) {
            return self.attach_went_on(ctx, attaching, answer);
        }
        if let Some(mut request) = self.asked.remove(&call) {
            let is_decided = matches!(answer, Some(Answer::Done { .. } | Answer::Refused(_)));
            if is_decided && matches!(request.call, MetaCall::Amend { .. }) {
                request.call = MetaCall::Refresh;
                return self.ask(ctx, request);
            }
            let result = self.meta_reply(ctx, &request, answer);
            let request = request.request;
            self.core.handle(ctx.now, Event::Meta(MetaResponse { request, result }));
        }
    }

    fn described(
        &mut self,
        ctx: &mut Ctx<'_>,
        (volume, id, is_repair): (VolumeHandle, VolumeId, bool),
        answer: Option<Answer>,
    ) {
        match answer {
            Some(Answer::Volume(Some(placed))) => {
                let description = describe_volume(id, &placed.volume);
                let event = match is_repair {
                    true => Event::RepairVolume { volume, description },
                    false => Event::OpenVolume { volume, description },
                };
                self.core.handle(ctx.now, event);
                self.arrive(ctx, volume, placed.volume.guests.turn);
                ctx.out.push(Output::Opened(volume));
            }
            // The volume may have been deleted since the leader assigned the repair task.
            Some(Answer::Volume(None)) if is_repair => ctx.out.push(Output::Closed(volume)),
            Some(Answer::Volume(None)) => ctx
                .out
                .push(Output::Violation(format!("volume {id} is unknown to meta"))),
            _ if is_repair => self.handle_request(ctx, ClientRequest::Repair(volume, id)),
            _ => self.handle_request(ctx, ClientRequest::Open(volume, id)),
        }
    }

    fn meta_reply(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &MetaRequest,
        answer: Option<Answer>,
    ) -> Result<MetaReply, MetaError> {
        if let Some(reply) = answer.as_ref().and_then(|answer| recovery_reply(&request.call, answer)) {
            return reply;
        }
        let of = ctx.following.sender;
        match answer {
            Some(Answer::Done {
                outcome: Outcome::Attached { volume, groups, .. },
                devices,
                ..
            }) => {
                let generation = volume.generation;
                ctx.out.push(Output::Attached(request.volume, generation));
                let capability = self.signer.capability(request.id, &volume, ctx.me, of);
                Ok(MetaReply::Attached {
                    lineage: snapshots::lineage(&self.signer, request.id, &volume, self.ignores_limits).into(),
                    descriptor: SizedDescriptor {
                        descriptor: self.signer.descriptor(request.id, &volume, of),
                        size: ByteSize(volume.size_bytes),
                    },
                    grant: Grant { generation, capability },
                    groups: self.signer.configs(request.id, &volume, &groups),
                    devices: entries(&self.signer, &devices),
                })
            }
            Some(Answer::Done {
                outcome: Outcome::Configured(outcomes),
                ..
            }) => Ok(MetaReply::Configured(
                outcomes
                    .into_iter()
                    .map(|outcome| change_outcome(&self.signer, request.id, outcome))
                    .collect(),
            )),
            Some(Answer::Done { .. }) => Ok(MetaReply::Detached),
            Some(Answer::Sources { chain, end }) => Ok(self.sources(ctx, &chain, end)),
            Some(Answer::Volume(Some(placed))) if request.call == MetaCall::Probe => {
                Ok(MetaReply::Probed(self.held(ctx, request.id, &placed)))
            }
            Some(Answer::Volume(Some(placed))) => Ok(MetaReply::Refreshed {
                lineage: Box::new(Lineage {
                    room: self.space.note_forecast(ctx.now, request.volume, placed.room.clone()),
                    ..snapshots::lineage(&self.signer, request.id, &placed.volume, self.ignores_limits)
                }),
                descriptor: Some(self.signer.descriptor(request.id, &placed.volume, of)),
                capability: (placed.volume.holder.as_ref())
                    .filter(|holder| holder.client == self.client)
                    .map(|_| self.signer.capability(request.id, &placed.volume, ctx.me, of)),
                size: ByteSize(placed.volume.size_bytes),
                generation: placed.volume.generation,
                devices: entries(&self.signer, &placed.devices),
                groups: self.signer.configs(request.id, &placed.volume, &placed.groups),
            }),
            Some(Answer::Refused(refusal)) if matches!(request.call, MetaCall::Detach { .. }) => {
                ctx.note(format_args!("detach: {refusal}"));
                Ok(MetaReply::Detached)
            }
            Some(Answer::Refused(refusal)) => match (&request.call, refusal.code) {
                (_, Code::SnapshotNotFound) => Err(MetaError::NotFound(refusal.message)),
                (_, Code::LostDisk) => Err(MetaError::Superseded(Default::default())),
                (MetaCall::Configure { generation, .. }, Code::StaleGeneration) => {
                    Err(MetaError::Superseded(generation.next().unwrap_or(*generation)))
                }
                _ => Err(MetaError::Refused(refusal.message)),
            },
            Some(Answer::Volume(None)) => Err(MetaError::NotFound("the volume does not exist".to_string())),
            Some(other) => Err(MetaError::Unreachable(format!(
                "an answer that fits no question: {}",
                other.name()
            ))),
            None => Err(MetaError::Unreachable("nobody answered".to_string())),
        }
    }
}

/// Converts a response of the metadata servers into the client core's type, if it concerns a recovery of the metadata.
/// Returns `None` for all other responses.
fn recovery_reply(question: &MetaCall, answer: &Answer) -> Option<Result<MetaReply, MetaError>> {
    Some(match (question, answer) {
        (_, Answer::Refused(refusal)) if refusal.code == Code::Recovering => {
            Err(MetaError::Recovering(refusal.message.clone()))
        }
        (MetaCall::Refresh, Answer::Volume(Some(placed))) if placed.volume.unclaimed => {
            Err(MetaError::Recovering("the holder has not reported".to_string()))
        }
        (MetaCall::ReportHolder(_), Answer::Done { outcome, .. }) => match outcome {
            Outcome::HolderDeferred(reason) => Err(MetaError::Recovering(reason.message.clone())),
            _ => Ok(MetaReply::HolderRecorded),
        },
        (MetaCall::ReportHolder(holding), Answer::Refused(refusal)) if refusal.code == Code::StaleGeneration => {
            Err(MetaError::Superseded(holding.capability.generation.next()?))
        }
        _ => return None,
    })
}

fn guest_of(volume: &Volume) -> Option<ClientId> {
    let holder = volume.holder.as_ref().filter(|holder| !holder.repair_worker);
    holder.map(|holder| holder.client)
}

/// Formats a protocol message for the trace.
struct Words<'a>(&'a Message);

impl std::fmt::Display for Words<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Message::Write(write) => write!(f, "Write {} {} {}", write.version, write.layer, write.range),
            Message::Copy(copy) => write!(f, "Copy {:?} {} {}", copy.source, copy.layer, copy.range),
            Message::Read(read) => write!(f, "Read {} {}", read.layer, read.range),
            Message::Views(_) | Message::CopyHole(_) | Message::Collect(_) => write!(f, "{:?}", self.0),
            other => f.write_str(other.name()),
        }
    }
}

fn entries(signer: &Signer, devices: &[(DeviceId, Device)]) -> Vec<DeviceEntry> {
    let entry = |(device, known): &(DeviceId, Device)| {
        let card = known
            .addresses
            .first()
            .and_then(|address| signer.card(*device, address));
        DeviceEntry {
            device: *device,
            addresses: known.addresses.clone(),
            known_commit: known.commit_seq,
            stored_commit: known.stored_commit(),
            keys: card.iter().flat_map(|card| card.keys()).copied().collect(),
            card,
        }
    };
    devices.iter().map(entry).collect()
}

fn group_change(change: &ConfigChange) -> GroupChange {
    GroupChange {
        cause: String::new(),
        index: change.group,
        epoch: change.epoch,
        in_sync: change.in_sync.clone(),
        joining: change.joining.clone(),
    }
}

fn change_outcome(
    signer: &Signer,
    volume: VolumeId,
    (index, group, refusal): (GroupIndex, Group, Option<Refusal>),
) -> ChangeOutcome {
    let config = signer.config(GroupId { volume, index }, &group, None);
    match refusal {
        None => ChangeOutcome::Committed(config),
        Some(refusal) => ChangeOutcome::Refused {
            config,
            reason: refusal.message,
        },
    }
}

pub(in crate::sim) fn describe_volume(id: VolumeId, volume: &Volume) -> VolumeDescription {
    let Volume {
        name,
        size_bytes,
        layout,
        replicas,
        checksum,
        layer,
        ..
    } = volume;
    VolumeDescription {
        id,
        serial: volume.identity.serial,
        name: name.clone(),
        size: ByteSize(*size_bytes),
        layout: *layout,
        replicas: *replicas,
        quorums: volume.quorums(),
        layer: *layer,
        checksum: *checksum,
        kind: if volume.history.origin.is_some() {
            DiskKind::Clone
        } else {
            DiskKind::Plain
        },
        turn: volume.guests.turn,
        guest: None,
        allows_unnamed_writers: false,
        encryption: Default::default(),
    }
}
