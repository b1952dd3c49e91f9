//! A simulated storage node: the production store and replica host on a simulated disk, plus the node's control plane
//! work of opening the device, registering, and sending heartbeats.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::{Code, internal};
use cairn_meta::limits::NODE_HEARTBEAT_MS;
use cairn_meta::state::Outcome;
use cairn_meta::state::command::{DeviceRegistration, RegisterNode};
use cairn_meta::state::model::FailureDomain;
use cairn_meta::state::recovery::NoteFound;
use cairn_proto::capability::Capability;
use cairn_proto::disk::{DiskCompletion, DiskGeometry};
use cairn_proto::ids::{ClusterId, ClusterIncarnation, Correlation, DeviceId, GroupId, NodeId, Version};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::keys::Roots;
use cairn_proto::level::Level;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::marks::Mark;
use cairn_proto::message::{Envelope, FailureKind, Message, Purpose, ReadSnapshot};
use cairn_proto::planted::Planted;
use cairn_proto::time::{Time, earliest};
use cairn_proto::volume_report::VolumeReport;
use cairn_storage_node::host::limits::HostLimits;
use cairn_storage_node::host::{
    BackgroundConfig, CheckOutcome, CommitVerdict, ConnId, DeviceHost, HeldReplica, HostAction, HostConfig, HostEvent,
    HostStatus, PeerId, Policy, RemotePeer, ReplicaStore, Usage, VerificationTask, WriteCheck,
};
use cairn_storage_node::store::{NoteSubject, OpenError, OpenExpectation, Store, StoreAction, StoreLimits, StoreState};
use cairn_testkit::rng::Rng;

use super::codec::Codec;
use super::hostile::{Attack, Hostile};
use super::instance_id_of;
use super::{Ctx, Input, Output, address_of, node_at};
use crate::sim::balance::Sizes;
use crate::sim::caller::{Caller, Ended};
use crate::sim::compression::{CompressionOptions, Decompression};
use crate::sim::model_store::ModelStore;
use crate::sim::msg::{Answer, Heartbeat, Msg, Request};
use crate::sim::network::{Delivery, Link, Side};
use crate::sim::process::Process;
use crate::sim::{keys, wire};

/// Parameters for starting a simulated storage node.
#[derive(Clone, Debug)]
pub struct NodeSetup {
    /// Index of the node, from 0.
    pub index: u8,
    /// Number of earlier starts of the process.
    pub run: u32,
    /// The feature level that the node's software version supports.
    pub level: Level,
    /// Number of metadata servers.
    pub metas: u8,
    /// Id of the node's cluster.
    pub cluster: ClusterId,
    /// The root keys with which the node verifies signatures.
    pub roots: Roots,
    /// Id of the node's only device.
    pub device: DeviceId,
    /// Size of the disk, and whether it has a volatile cache.
    pub geometry: DiskGeometry,
    /// Whether the store grows with its disk.
    pub may_grow: bool,
    /// Name of the node's rack.
    pub rack: String,
    /// The fictitious sizes that the node reports, in a seed that tests space balancing.
    pub sizes: Option<Sizes>,
    /// Limits of the replica host.
    pub host: HostLimits,
    /// Background work of the host.
    pub background: BackgroundConfig,
    /// The settings of compression, in a seed with compression.
    pub compression: Option<CompressionOptions>,
    /// The bug that is planted in the replica host, if any.
    pub planted: Planted,
    /// The seed of the attacks, if a hostile holder and a hostile node attack this node.
    pub hostile: Option<u64>,
}

/// The store implementation with which a simulated node starts.
pub enum StoreChoice {
    /// The production store with these limits. It opens the simulated disk.
    Production(StoreLimits),
    /// A simple in-memory reference store.
    Model(ModelStore),
}

enum Stage {
    Opening(Box<Store>),
    /// The node uses the `ModelStore`, which needs no opening, and waits for `start`.
    Ready(Box<ModelStore>),
    Serving(Box<dyn Host>),
    Dead,
}

/// Common interface of a replica host, whether it runs on the production store or the model store.
trait Host: Any {
    fn handle(&mut self, now: Time, event: HostEvent);
    fn handle_timeout(&mut self, now: Time);
    fn poll_action(&mut self) -> Option<HostAction>;
    fn poll_timeout(&self) -> Option<Time>;
    fn status(&self) -> HostStatus;
    fn durable_incarnation(&self) -> Option<&IncarnationCard>;
    fn inventory(&self) -> Vec<HeldReplica>;
    fn usage(&self) -> Usage;
    fn frozen(&self, group: GroupId) -> Version;
    fn marks(&mut self, now: Time, questions: &[Mark]) -> Vec<Mark>;
    fn check_writes(&mut self, now: Time, checks: &[WriteCheck]) -> Vec<CheckOutcome>;
    fn listing(&self) -> Option<(ClusterIncarnation, Vec<VolumeReport>)>;
}

impl<S: ReplicaStore + 'static> Host for DeviceHost<S> {
    fn handle(&mut self, now: Time, event: HostEvent) {
        DeviceHost::handle(self, now, event);
    }
    fn handle_timeout(&mut self, now: Time) {
        DeviceHost::handle_timeout(self, now);
    }
    fn poll_action(&mut self) -> Option<HostAction> {
        DeviceHost::poll_action(self)
    }
    fn poll_timeout(&self) -> Option<Time> {
        DeviceHost::poll_timeout(self)
    }
    fn status(&self) -> HostStatus {
        DeviceHost::status(self)
    }
    fn durable_incarnation(&self) -> Option<&IncarnationCard> {
        DeviceHost::durable_incarnation(self)
    }
    fn inventory(&self) -> Vec<HeldReplica> {
        DeviceHost::inventory(self)
    }
    fn usage(&self) -> Usage {
        DeviceHost::usage(self)
    }

    fn frozen(&self, group: GroupId) -> Version {
        DeviceHost::frozen_cut(self, group)
    }

    fn marks(&mut self, now: Time, questions: &[Mark]) -> Vec<Mark> {
        DeviceHost::marks(self, now, questions)
    }
    fn check_writes(&mut self, now: Time, checks: &[WriteCheck]) -> Vec<CheckOutcome> {
        DeviceHost::check_writes(self, now, checks)
    }
    fn listing(&self) -> Option<(ClusterIncarnation, Vec<VolumeReport>)> {
        Some((self.incarnation(), self.stored_volumes(self.incarnation())?))
    }
}

/// A simulated storage node process.
pub struct NodeActor {
    setup: NodeSetup,
    stage: Stage,
    codec: Codec,
    /// The node's connections to other nodes.
    peers: BTreeMap<PeerId, Link>,
    links: BTreeMap<Link, PeerId>,
    caller: Caller,
    /// The id that the metadata servers have given to the node.
    registered: Option<NodeId>,
    /// The device's commit number in the node's latest registration, and whether that registration confirmed that the
    /// device has lost writes.
    registering: (cairn_proto::ids::CommitSeq, bool),
    /// Time of the node's next registration or heartbeat.
    beat_at: Option<Time>,
    /// The call in flight that reports the device's replicas, with its request, which may have to be sent again.
    inventory: Option<(u64, Box<internal::ReportInventoryRequest>)>,
    /// The call in flight that reports the space used by the device's replicas.
    usage_call: Option<u64>,
    asked_marks: Vec<Mark>,
    write_checks: Vec<WriteCheck>,
    held: cairn_api::held::HeldSender,
    /// The report of the device's volumes for a metadata recovery, while it is in progress: the call with the current
    /// page, the metadata incarnation that the report is for, and the volumes not sent yet.
    reporting: Option<(u64, ClusterIncarnation, Vec<VolumeReport>)>,
    /// Number of connections that the simulator has made to this node for attacks and checks. It gives each a unique
    /// id, and selects the kind of the next theft.
    thefts: u64,
    /// The snapshot versions (cuts) for which `read_later_cut` has run already. It runs once for each.
    cuts_tried: BTreeSet<Version>,
    tables: super::tables::TableWatch,
    hostile: Option<Hostile>,
    /// The call in flight with which the hostile node asks the metadata servers to attach a volume.
    hostile_call: Option<u64>,
}

impl NodeActor {
    /// Creates a node that has just started.
    pub fn new(setup: NodeSetup, store: StoreChoice, now: Time) -> NodeActor {
        let expect = OpenExpectation {
            cluster: Some(setup.cluster),
            device: Some(setup.device.uuid),
        };
        let stage = match store {
            StoreChoice::Production(limits) => {
                Stage::Opening(Box::new(Store::open(expect, setup.geometry, limits, now)))
            }
            StoreChoice::Model(store) => Stage::Ready(Box::new(store)),
        };
        NodeActor {
            stage,
            codec: Codec::new(setup.compression, setup.index, setup.run),
            caller: Caller::new(setup.metas, u64::from(setup.run) << 32),
            peers: BTreeMap::new(),
            links: BTreeMap::new(),
            registered: None,
            registering: Default::default(),
            beat_at: None,
            inventory: None,
            usage_call: None,
            asked_marks: Vec::new(),
            write_checks: Vec::new(),
            held: Default::default(),
            reporting: None,
            thefts: 0,
            cuts_tried: BTreeSet::new(),
            tables: Default::default(),
            hostile: setup
                .hostile
                .map(|seed| Hostile::new(Rng::stream(seed, &format!("hostile-{}-{}", setup.index, setup.run)))),
            hostile_call: None,
            setup,
        }
    }

    /// Returns the status of the node's device, or `None` while it is being opened.
    pub fn status(&self) -> Option<HostStatus> {
        match &self.stage {
            Stage::Serving(host) => Some(host.status()),
            _ => None,
        }
    }

    /// Returns the device's incarnation and the volumes on it, or `None` while they can't be listed.
    pub fn listing(&self) -> Option<(ClusterIncarnation, Vec<VolumeReport>)> {
        match &self.stage {
            Stage::Serving(host) => host.listing(),
            _ => None,
        }
    }

    pub(super) fn start(&mut self, ctx: &mut Ctx<'_>) {
        if let Stage::Ready(_) = &self.stage {
            let Stage::Ready(store) = std::mem::replace(&mut self.stage, Stage::Dead) else {
                unreachable!("matched above");
            };
            self.serve(ctx, *store);
        }
        self.act(ctx);
    }

    pub(super) fn handle(&mut self, ctx: &mut Ctx<'_>, input: Input) {
        match input {
            Input::Disk(done) => self.disk_done(ctx, done),
            Input::Net(Delivery::Message {
                message: Msg::Answer { id, answer },
                ..
            }) => {
                if let Some(ended) = self.caller.answered(ctx.now, id, answer) {
                    self.call_ended(ctx, ended);
                }
            }
            Input::Net(delivery) => self.delivered(ctx, delivery),
            Input::Guest(_) | Input::Operator(_) | Input::Order(..) => {
                unreachable!("a node has no guests and takes no orders")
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
        if self.beat_at.is_some_and(|at| at <= ctx.now) {
            self.beat_at = None;
            self.follow_size(ctx);
            self.beat(ctx);
        }
        while let Some(result) = self.codec.poll_result(ctx.now) {
            ctx.note(format_args!("completes a codec job"));
            self.real_host()
                .expect("the job came from it")
                .handle_codec(ctx.now, result);
        }
        match &mut self.stage {
            Stage::Opening(store) if store.poll_timeout().is_some_and(|at| at <= ctx.now) => {
                store.handle_timeout(ctx.now)
            }
            Stage::Serving(host) if host.poll_timeout().is_some_and(|at| at <= ctx.now) => host.handle_timeout(ctx.now),
            _ => {}
        }
        self.act(ctx);
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        let stage = match &self.stage {
            Stage::Opening(store) => store.poll_timeout(),
            Stage::Serving(host) => host.poll_timeout(),
            Stage::Dead | Stage::Ready(_) => None,
        };
        earliest([stage, self.codec.timeout(), self.caller.timeout(), self.beat_at])
    }

    /// Returns the replica host if it runs on the production store. Feature levels, compression and growth do not apply
    /// to the model store, which has no on-disk format.
    fn real_host(&mut self) -> Option<&mut DeviceHost> {
        let Stage::Serving(host) = &mut self.stage else {
            return None;
        };
        (&mut **host as &mut dyn Any).downcast_mut()
    }

    /// Returns the replica host for the checkers to inspect, if it is serving and runs on the production store.
    pub(in crate::sim) fn device_host(&self) -> Option<&DeviceHost> {
        let Stage::Serving(host) = &self.stage else { return None };
        (&**host as &dyn Any).downcast_ref()
    }

    /// Passes the compression policy to the host, in a seed with compression.
    pub(in crate::sim) fn follow_policy(&mut self, ctx: &mut Ctx<'_>) {
        if self.setup.compression.is_some()
            && let Some(host) = self.real_host()
        {
            host.set_policy(Policy {
                compression: Some(ctx.compression_policy.clone()),
                ..Policy::default()
            });
            self.act(ctx);
        }
    }

    /// Passes the cluster's feature level to the host, after the response to a heartbeat.
    fn follow_level(&mut self, ctx: &Ctx<'_>) {
        let run = self.setup.run;
        if let Some(host) = self.real_host().filter(|_| ctx.levels.is_mixed) {
            host.raise_level(ctx.now, ctx.levels.cluster);
            host.note_server(format!("{}, run {run}", ctx.me));
        }
    }

    /// Records that the disk has grown to `blocks` blocks.
    pub(in crate::sim) fn set_disk_blocks(&mut self, blocks: u64) {
        self.setup.geometry.blocks = blocks;
    }

    /// Passes the disk's size to the store, as a node does periodically.
    pub(in crate::sim) fn follow_size(&mut self, ctx: &mut Ctx<'_>) {
        let blocks = self.setup.geometry.blocks;
        if self.setup.may_grow
            && let Some(host) = self.real_host()
        {
            host.grow(ctx.now, blocks);
            self.act(ctx);
        }
    }

    /// Returns the number of blocks of the disk that the store could use, but does not.
    pub(in crate::sim) fn unused_blocks(&self) -> u64 {
        self.device_host()
            .filter(|_| self.setup.may_grow)
            .map_or(0, |host| self.setup.geometry.blocks - host.store().blocks())
    }

    /// Prepares the node for a clean exit.
    pub(in crate::sim) fn stop(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(host) = self.real_host() {
            host.notify_stopping();
            self.act(ctx);
        }
    }

    fn disk_done(&mut self, ctx: &mut Ctx<'_>, done: DiskCompletion) {
        match &mut self.stage {
            Stage::Opening(store) => store.handle_disk(ctx.now, done),
            Stage::Serving(host) => host.handle(ctx.now, HostEvent::Disk(done)),
            Stage::Dead | Stage::Ready(_) => {}
        }
    }

    fn delivered(&mut self, ctx: &mut Ctx<'_>, delivery: Delivery<Msg>) {
        let Stage::Serving(host) = &mut self.stage else {
            // The node does not listen yet.
            if let Delivery::Accepted { link, .. } = delivery {
                ctx.net.close(ctx.world, link, Side::Callee);
            }
            return;
        };
        let event = match delivery {
            Delivery::Accepted { link, from } => HostEvent::Connected {
                conn: ConnId(link.0),
                remote: Some(keys::remote(from)),
            },
            Delivery::Connected { link } => match self.links.get(&link) {
                Some(peer) => HostEvent::PeerConnected { peer: *peer },
                None => return,
            },
            Delivery::Closed { link, .. } => match self.links.remove(&link) {
                Some(peer) => {
                    self.peers.remove(&peer);
                    HostEvent::PeerDisconnected { peer }
                }
                None => HostEvent::Disconnected { conn: ConnId(link.0) },
            },
            Delivery::Frame { link, frame, .. } if self.links.contains_key(&link) => {
                match wire::decode_on_bulk_thread(&frame).map(|it| ctx.pass(it)) {
                    Ok(envelope) => HostEvent::PeerFrame {
                        peer: self.links[&link],
                        envelope,
                    },
                    Err(_) => {
                        ctx.net.close(ctx.world, link, Side::Caller);
                        let peer = self.links.remove(&link).expect("it was just there");
                        self.peers.remove(&peer);
                        HostEvent::PeerDisconnected { peer }
                    }
                }
            }
            Delivery::Frame { link, frame, .. } => match wire::decode(&frame).map(|it| ctx.pass(it)) {
                Ok(envelope) => HostEvent::Frame {
                    conn: ConnId(link.0),
                    envelope,
                },
                Err(error) => HostEvent::BadFrame {
                    conn: ConnId(link.0),
                    error,
                },
            },
            Delivery::Message { .. } => return,
        };
        let mut tried = None;
        let mut attack = None;
        if let HostEvent::Frame { conn, envelope } = &event {
            self.tables.asked(*conn, envelope);
            attack = self
                .hostile
                .as_mut()
                .and_then(|hostile| hostile.sees(&envelope.message, |group| host.frozen(group)));
            ctx.out
                .extend(self.tables.below_cut(*conn, envelope).map(Output::Violation));
            ctx.out
                .extend(self.tables.out_of_order(*conn, envelope).map(Output::Violation));
            tried = match &envelope.message {
                Message::Seal(_) => Some(envelope.message.clone()),
                Message::ReadSnapshot(read) if self.cuts_tried.insert(read.cut) => Some(envelope.message.clone()),
                _ => None,
            };
        }
        host.handle(ctx.now, event);
        match tried {
            Some(Message::Seal(seal)) => self.steal(ctx, *seal.capability),
            Some(Message::ReadSnapshot(read)) => self.read_later_cut(ctx, read),
            _ => attack.into_iter().for_each(|attack| self.attack(ctx, attack)),
        }
    }

    /// Sends `attack` to the device on a new connection. The connection's purpose is `Repair`, so that it does not
    /// displace the honest guest's connection.
    fn attack(&mut self, ctx: &mut Ctx<'_>, attack: Attack) {
        let (Stage::Serving(host), Some(hostile)) = (&mut self.stage, &mut self.hostile) else {
            return;
        };
        let conn = ConnId(u64::MAX - self.thefts);
        let remote = Some(attack.remote);
        self.thefts += 1;
        let mut greeting = keys::hello(self.setup.cluster, self.setup.device, Some(attack.capability));
        if let Message::Hello(hello) = &mut greeting {
            hello.purpose = Purpose::Repair;
        }
        ctx.note(format_args!("is attacked with {}", attack.message.name()));
        host.handle(ctx.now, HostEvent::Connected { conn, remote });
        for message in [greeting, attack.message.clone()] {
            let envelope = Envelope::new(Correlation(0), message);
            host.handle(ctx.now, HostEvent::Frame { conn, envelope });
        }
        hostile.open.insert(conn, attack);
    }

    /// Checks that the device refuses a snapshot read that it may lack data for. Repeats `read` with a far later cut,
    /// as if a later snapshot attempt had closed the same layer and the device had missed that.
    fn read_later_cut(&mut self, ctx: &mut Ctx<'_>, mut read: ReadSnapshot) {
        read.cut = Version::from_bits(Version::MAX.to_bits() - 1);
        let words = format!(
            "{} serves layer {} up to a cut that it has never heard of",
            ctx.me, read.layer
        );
        let messages = vec![
            keys::hello(self.setup.cluster, self.setup.device, None),
            Message::ReadSnapshot(read),
        ];
        if self.refusal_of(ctx, None, messages).is_err() {
            ctx.out.push(Output::NotWhole(words));
        }
    }

    /// Checks that the device refuses `capability` from a peer other than its owner, who has just presented it. The
    /// check uses no virtual time and no random numbers, so it does not affect the rest of the seed.
    fn steal(&mut self, ctx: &mut Ctx<'_>, capability: Capability) {
        let (thief, messages) = keys::theft(self.thefts, capability, self.setup.cluster, self.setup.device);
        let result = self.refusal_of(ctx, Some(thief), messages);
        if !matches!(result, Ok(FailureKind::Unauthorized)) {
            let words = format!("{} let {thief:?} use {:?}: {result:?}", ctx.me, *capability);
            ctx.out.push(Output::Stolen(words));
        }
    }

    /// Sends `messages` to the device on a new connection. Returns the error with which the device refuses the last
    /// one. If it does not refuse, or has side effects, returns those effects as `Err`.
    fn refusal_of(
        &mut self,
        ctx: &mut Ctx<'_>,
        remote: Option<RemotePeer>,
        messages: Vec<Message>,
    ) -> Result<FailureKind, Vec<HostAction>> {
        self.act(ctx);
        let Stage::Serving(host) = &mut self.stage else {
            unreachable!("it has just taken a frame")
        };
        let conn = ConnId(u64::MAX - self.thefts);
        self.thefts += 1;
        host.handle(ctx.now, HostEvent::Connected { conn, remote });
        for message in messages {
            let envelope = Envelope::new(Correlation(0), message);
            host.handle(ctx.now, HostEvent::Frame { conn, envelope });
        }
        host.handle(ctx.now, HostEvent::Disconnected { conn });
        let mut last = None;
        let mut effects = Vec::new();
        while let Some(action) = host.poll_action() {
            match action {
                HostAction::Send { conn: to, envelope } if to == conn => last = Some(envelope.message),
                HostAction::Close { conn: closed, .. } if closed == conn => {}
                other => effects.push(other),
            }
        }
        match last {
            Some(Message::Failed(failed)) if effects.is_empty() => Ok(failed.kind),
            _ => Err(effects),
        }
    }

    fn act(&mut self, ctx: &mut Ctx<'_>) {
        if let Stage::Opening(store) = &mut self.stage {
            while let Some(action) = store.poll_action() {
                match action {
                    StoreAction::Disk(op) => ctx.out.push(Output::Disk(op)),
                    StoreAction::Reply(ticket, reply) => {
                        ctx.out.push(Output::Violation(format!(
                            "an answer nobody asked for: {ticket:?} {reply:?}"
                        )));
                    }
                }
            }
            self.opened(ctx);
        }
        let Stage::Serving(host) = &mut self.stage else { return };
        while let Some(action) = host.poll_action() {
            match action {
                HostAction::Send { conn, envelope }
                    if self.hostile.as_ref().is_some_and(|it| it.open.contains_key(&conn)) =>
                {
                    if let Some(verdict) = self
                        .hostile
                        .as_mut()
                        .and_then(|it| it.answered(conn, &envelope.message))
                    {
                        ctx.out.push(verdict);
                        host.handle(ctx.now, HostEvent::Disconnected { conn });
                    }
                }
                HostAction::Send { conn, envelope } => {
                    ctx.out
                        .extend(self.tables.answered(conn, &envelope).map(Output::Crossed));
                    if let Message::Failed(failed) = &envelope.message {
                        ctx.note(format_args!("refuses #{}: {failed}", envelope.correlation));
                    }
                    let envelope = ctx.pass(envelope);
                    let frame = envelope.encode();
                    ctx.net
                        .send(ctx.world, Link(conn.0), Side::Callee, &envelope.message, frame);
                }
                HostAction::Close { conn, reason } => {
                    ctx.note(format_args!("closes {conn}: {reason}"));
                    ctx.net.close(ctx.world, Link(conn.0), Side::Callee);
                }
                HostAction::Dial { peer, card } => {
                    let Some(node) = node_at(card.address()) else {
                        host.handle(ctx.now, HostEvent::PeerDisconnected { peer });
                        continue;
                    };
                    let link = ctx.net.connect(ctx.world, ctx.me, node);
                    self.peers.insert(peer, link);
                    self.links.insert(link, peer);
                }
                HostAction::SendPeer { peer, envelope } => {
                    if let Some(link) = self.peers.get(&peer) {
                        let envelope = ctx.pass(envelope);
                        let frame = envelope.encode();
                        ctx.net.send(ctx.world, *link, Side::Caller, &envelope.message, frame);
                    }
                }
                HostAction::ClosePeer { peer } => {
                    if let Some(link) = self.peers.remove(&peer) {
                        self.links.remove(&link);
                        ctx.net.close(ctx.world, link, Side::Caller);
                    }
                }
                HostAction::Disk(op) => ctx.out.push(Output::Disk(op)),
            }
        }
        while let Some(job) = self.real_host().and_then(DeviceHost::poll_codec_job) {
            let blocks = job.decompressed_blocks();
            let duration = self.codec.submit(ctx.now, job);
            if !blocks.is_empty() {
                ctx.decompressions.push(Decompression {
                    node: self.setup.index,
                    blocks,
                    period: ctx.world..ctx.world + duration,
                });
            }
        }
    }

    /// Begins to serve, if the device has finished opening.
    fn opened(&mut self, ctx: &mut Ctx<'_>) {
        let Stage::Opening(store) = &self.stage else { return };
        match store.state() {
            StoreState::Opening(_) => {}
            StoreState::Open => {
                let Stage::Opening(store) = std::mem::replace(&mut self.stage, Stage::Dead) else {
                    unreachable!("matched above");
                };
                ctx.note(format_args!("has opened its device at commit {}", store.commit_seq()));
                if store.note(NoteSubject::TestOnly).is_some() {
                    assert_eq!(
                        store.level(),
                        cairn_proto::level::Level::TEST_ONLY,
                        "a device has a record above its level (rule U1)"
                    );
                    ctx.out.push(Output::Count("new-level-records"));
                }
                self.serve(ctx, *store);
            }
            StoreState::Poisoned(error) => ctx.out.push(Output::Unusable(format!("{}: poisoned: {error}", ctx.me))),
            StoreState::Refused(OpenError::Level(error)) => {
                ctx.out
                    .push(Output::Unreadable(format!("a device of level {}", error.found)));
            }
            StoreState::Refused(error) => {
                ctx.out
                    .push(Output::Unusable(format!("{} can't open its device: {error}", ctx.me)));
            }
        }
    }

    fn serve<S: ReplicaStore + 'static>(&mut self, ctx: &mut Ctx<'_>, store: S) {
        let mut host = DeviceHost::new(ctx.now, self.host_config(), store);
        host.measure(ctx.now);
        self.stage = Stage::Serving(Box::new(host));
        if let Some(host) = self.real_host() {
            host.offload_codec();
        }
        self.register(ctx);
    }

    fn host_config(&self) -> HostConfig {
        let setup = &self.setup;
        HostConfig {
            start_id: setup.run.into(),
            level: setup.level,
            limits: setup.host,
            background: setup.background,
            planted: setup.planted,
            ..HostConfig::new(setup.cluster, setup.roots.clone(), setup.device)
        }
    }

    fn register(&mut self, ctx: &mut Ctx<'_>) {
        self.spread_incarnation(ctx);
        let Some(status) = self.status() else { return };
        let (capacity_bytes, used_bytes) = self.space(&status);
        self.registering = (status.reported_commit(), status.check.has_unreported_loss);
        let setup = &self.setup;
        let name = Process::Node(setup.index).to_string();
        let device = DeviceRegistration {
            id: setup.device,
            addresses: vec![address_of(Process::Node(setup.index))],
            capacity_bytes,
            used_bytes,
            commit_seq: status.reported_commit(),
            cluster: Some(setup.cluster),
            displace: false,
            confirms_lost_writes: status.check.has_unreported_loss,
            is_unverified: status.check.unverified_since.is_some(),
            known_commit: Default::default(),
        };
        let command = RegisterNode {
            domain: FailureDomain {
                room: String::new(),
                rack: setup.rack.clone(),
                host: name.clone(),
            },
            name,
            run: self.run(),
            version: "simulated".to_string(),
            feature_level: self.setup.level.0,
            devices: vec![device],
        };
        let mut calls = Vec::new();
        let request = Request::Register(command, status.last_volume.as_ref().map(|last| last.volume));
        self.caller.call(ctx.now, request, &mut calls);
        ctx.send_calls(calls);
    }

    /// Returns the used share of the device that the node reports, in percent.
    pub(in crate::sim) fn used_percent(&self) -> u64 {
        let space = self.status().map(|status| self.space(&status));
        space.map_or(0, |(capacity, used)| used * 100 / capacity)
    }

    /// Returns the capacity and the used space of the device in bytes. A full device reports all its space as used,
    /// because its store reserves all of it.
    fn space(&self, status: &HostStatus) -> (u64, u64) {
        if let Some((sizes, usage)) = self.setup.sizes.zip(self.usage()) {
            let used: u64 = usage.iter().map(|(_, bytes)| bytes).sum();
            return match status.capacity_blocks {
                0 => (used.max(1), used.max(1)),
                _ => (sizes.of_device(&self.setup.device), used),
            };
        }
        let all = self.setup.geometry.blocks;
        let (capacity, used) = match status.capacity_blocks {
            0 => (all, all),
            capacity => (capacity, status.used_blocks),
        };
        (capacity * BLOCK_BYTES as u64, used * BLOCK_BYTES as u64)
    }

    /// Returns the size in bytes that the node reports for each of its replicas, or `None` if it reports no sizes.
    ///
    /// Without a report, the leader assumes that a replica may be as large as the used space of its device. That is
    /// close enough unless the device is full: all of its replicas would then seem too large for any spare.
    fn usage(&self) -> Option<Vec<(GroupId, u64)>> {
        let Stage::Serving(host) = &self.stage else { return None };
        if let Some(sizes) = self.setup.sizes {
            let groups = host.inventory().into_iter().map(|held| held.group);
            return Some(groups.map(|group| (group, sizes.of_group(group))).collect());
        }
        let is_full = host.status().capacity_blocks == 0;
        is_full.then(|| {
            let replicas = host.usage().into_iter();
            Vec::from_iter(replicas.map(|(group, usage)| (group, usage.stored_blocks * BLOCK_BYTES as u64)))
        })
    }

    /// Returns the id that distinguishes this run of the process from others.
    fn run(&self) -> [u8; 16] {
        let mut run = [0; 16];
        run[..4].copy_from_slice(&self.setup.run.to_le_bytes());
        run[4] = self.setup.index;
        // Keep the id nonzero, because an id of all zeroes means that a node has not registered since a metadata
        // recovery.
        run[5] = 1;
        run
    }

    /// Sends a heartbeat, or registers the node if that is needed first. In a seed that tests space balancing, also
    /// reports the sizes of the replicas.
    fn beat(&mut self, ctx: &mut Ctx<'_>) {
        let (Some(node), Some(status)) = (self.registered, self.status().filter(|it| !it.needs_check())) else {
            return self.register(ctx);
        };
        let (capacity_bytes, used_bytes) = self.space(&status);
        let id = self.setup.device;
        let device = internal::DeviceHeartbeat {
            id: Some(id.into()),
            capacity_bytes,
            used_bytes,
            commit_seq: status.reported_commit().0,
            last_volume_id: status.last_volume.as_ref().map_or(0, |last| last.volume.0),
            inventory_digest: status.inventory_digest,
            failed: status.failed.is_some(),
            error: status.failed.unwrap_or_default(),
            verifications: status.verifications,
            repairs_yielding: status.are_repairs_yielding,
            ..Default::default()
        };
        let marks = match &mut self.stage {
            Stage::Serving(host) => host.marks(ctx.now, &std::mem::take(&mut self.asked_marks)),
            _ => Vec::new(),
        };
        let checked = match &mut self.stage {
            Stage::Serving(host) => host.check_writes(ctx.now, &self.write_checks),
            _ => Vec::new(),
        };
        // A real node saves discarded writes to files on its system disk (rule FD11). The simulator has no such disk,
        // so they count as saved at once.
        let checked = checked.into_iter().map(|(check, found)| match found.as_deref() {
            Ok(found @ []) => check.result(Ok((found, String::new()))),
            Ok(found) => check.result(Ok((found, "salvage".to_string()))),
            Err(error) => check.result(Err(error.clone())),
        });
        self.held.set(status.held.iter().copied());
        let heartbeat = Heartbeat {
            request: internal::HeartbeatRequest {
                node_id: node.0,
                run_id: self.run().to_vec(),
                devices: vec![device],
                held: Some(self.held.changes()),
                instance_id: instance_id_of(ctx.me),
                damaged: status.damaged_volumes.iter().map(|volume| volume.0).collect(),
                marks: marks.iter().map(|mark| internal::Mark::new(id, mark)).collect(),
                checked_writes: checked.collect(),
                pinging_clients: status.pinging_clients.iter().map(|client| client.0.to_vec()).collect(),
                ..Default::default()
            },
            held: status.held,
        };
        let mut calls = Vec::new();
        if self.hostile_call.is_none()
            && let Some(attach) = self.hostile.as_mut().and_then(Hostile::repair)
        {
            self.hostile_call = Some(self.caller.call(ctx.now, Request::Command(attach), &mut calls));
        }
        let request = Request::Heartbeat(Box::new(heartbeat));
        self.caller.call(ctx.now, request, &mut calls);
        if let Some(usage) = self.usage().filter(|_| self.usage_call.is_none()) {
            let replica = |(group, bytes): (GroupId, u64)| internal::ReplicaUsage {
                stored_blocks: None,
                volume_id: group.volume.0,
                index: group.index.0.into(),
                views: vec![internal::ViewUsage {
                    layer: 0,
                    new_blocks: bytes / BLOCK_BYTES as u64,
                    exclusive_blocks: 0,
                }],
            };
            let request = internal::ReportUsageRequest {
                node_id: node.0,
                run_id: self.run().to_vec(),
                device: Some(id.into()),
                replicas: usage.into_iter().map(replica).collect(),
                compactions: Vec::new(),
                first: true,
                last: true,
            };
            self.usage_call = Some(self.caller.call(ctx.now, Request::Usage(request), &mut calls));
        }
        ctx.send_calls(calls);
    }

    /// Carries out the instructions in the response to a heartbeat. `incarnation` is that of the responding server.
    fn handle_heartbeat_response(
        &mut self,
        ctx: &mut Ctx<'_>,
        response: &internal::HeartbeatResponse,
        incarnation: ClusterIncarnation,
    ) {
        self.held.handle_response(response.held_digest);
        self.registered.take_if(|_| response.register_again);
        self.follow_level(ctx);
        self.follow_policy(ctx);
        self.write_checks = Vec::from_iter(response.write_checks.iter().filter_map(WriteCheck::from_message));
        if let Stage::Serving(host) = &mut self.stage {
            let tasks = VerificationTask::of_device(response, self.setup.device);
            host.handle(ctx.now, HostEvent::Verify(tasks));
        }
        self.asked_marks = response
            .send_marks
            .iter()
            .filter_map(internal::Mark::to_mark)
            .map(|(_, mark)| mark)
            .collect();
        self.beat_at = Some(ctx.now + Duration::from_millis(response.heartbeat_interval_ms.into()));
        if response.send_found.is_empty() && response.send_inventory.is_empty() {
            return;
        }
        let Some((_, volumes)) = self.listing().filter(|(of, _)| *of == incarnation) else {
            return;
        };
        if !response.send_found.is_empty() {
            if self.reporting.is_none() {
                self.send_page(ctx, incarnation, volumes);
            }
        } else if let (None, Some(node), Stage::Serving(host)) = (&self.inventory, self.registered, &self.stage) {
            let request = internal::ReportInventoryRequest {
                node_id: node.0,
                run_id: self.run().to_vec(),
                device: Some(self.setup.device.into()),
                groups: host.inventory().iter().map(|held| held.to_message(&volumes)).collect(),
                page: 0,
                last: true,
                inventory_digest: host.status().inventory_digest,
                proof: None,
            };
            self.send_inventory(ctx, request.into());
        }
    }

    fn send_inventory(&mut self, ctx: &mut Ctx<'_>, request: Box<internal::ReportInventoryRequest>) {
        let mut calls = Vec::new();
        let call = self
            .caller
            .call(ctx.now, Request::Inventory(request.clone()), &mut calls);
        ctx.send_calls(calls);
        self.inventory = Some((call, request));
    }

    /// Deletes the replicas that the leader's `response` lists as obsolete. If the leader asks for the device's record
    /// of a volume as proof, sends `request` again with that record.
    fn handle_inventory_response(
        &mut self,
        ctx: &mut Ctx<'_>,
        mut request: Box<internal::ReportInventoryRequest>,
        response: &internal::ReportInventoryResponse,
    ) {
        if let (Some(wanted), None, Some((_, volumes))) = (response.prove_volume_id, &request.proof, self.listing()) {
            request.proof = volumes.iter().find(|record| record.volume.0 == wanted).map(Into::into);
            if request.proof.is_some() {
                self.send_inventory(ctx, request);
            }
        }
        let replicas = Vec::from_iter(response.drop.iter().filter_map(HeldReplica::from_message));
        if let Stage::Serving(host) = &mut self.stage
            && !replicas.is_empty()
        {
            ctx.note(format_args!("drops {replicas:?}"));
            host.handle(ctx.now, HostEvent::Drop { replicas });
        }
    }

    /// Exchanges the newest known metadata incarnation between the process and its device, so that both follow the
    /// newer one.
    fn spread_incarnation(&mut self, ctx: &mut Ctx<'_>) {
        let Stage::Serving(host) = &mut self.stage else { return };
        host.durable_incarnation().inspect(|card| ctx.following.hear_of(card));
        if let Some(card) = ctx.following.card.as_deref() {
            host.handle(ctx.now, HostEvent::Incarnation(card.clone()));
        }
    }

    /// Reports the next of the device's volumes to metadata servers that are recovering. Each page has only one volume,
    /// so that faults can occur between pages.
    fn send_page(&mut self, ctx: &mut Ctx<'_>, incarnation: ClusterIncarnation, mut rest: Vec<VolumeReport>) {
        let page = NoteFound {
            level: self.real_host().map(|host| host.level()).unwrap_or_default(),
            device: self.setup.device,
            incarnation,
            volumes: Vec::from_iter(rest.pop()),
            last: rest.is_empty(),
        };
        let mut calls = Vec::new();
        let call = self.caller.call(ctx.now, Request::Command(page.into()), &mut calls);
        ctx.send_calls(calls);
        self.reporting = Some((call, incarnation, rest));
    }

    fn call_ended(&mut self, ctx: &mut Ctx<'_>, (call, answer): Ended) {
        self.spread_incarnation(ctx);
        if self.hostile_call.take_if(|open| *open == call).is_some() {
            let is_granted = matches!(answer, Some(Answer::Done { .. }));
            return ctx.out.push(Output::Attacked(
                is_granted.then(|| "a node without a task holds a volume".to_string()),
            ));
        }
        let sender = ctx.following.sender;
        let answer = answer.filter(|_| sender == ctx.following.incarnation());
        if let Some((_, incarnation, rest)) = self.reporting.take_if(|(open, ..)| *open == call) {
            if matches!(answer, Some(Answer::Done { .. })) && !rest.is_empty() {
                self.send_page(ctx, incarnation, rest);
            }
            return;
        }
        if let Some((_, request)) = self.inventory.take_if(|(open, _)| *open == call) {
            if let Some(Answer::Inventory(response)) = answer {
                self.handle_inventory_response(ctx, request, &response);
            }
            return;
        }
        if self.usage_call.take_if(|open| *open == call).is_some() {
            return;
        }
        let again = Some(ctx.now + Duration::from_millis(NODE_HEARTBEAT_MS.into()));
        match answer {
            Some(Answer::Done {
                outcome: Outcome::Registered { node, devices },
                ..
            }) => {
                ctx.note(format_args!("is registered as {node}: {devices:?}"));
                // The servers refuse a device while they believe that another node serves it. The node retries later.
                let is_refused = devices.iter().any(|device| device.refusal.is_some());
                let verdict = CommitVerdict {
                    commit: self.registering.0,
                    confirms_loss: self.registering.1,
                    has_lost_writes: devices.iter().any(|device| device.lost_writes),
                };
                if let (false, Stage::Serving(host)) = (is_refused, &mut self.stage) {
                    host.handle(ctx.now, HostEvent::Verdict(verdict));
                }
                self.registered = (!is_refused).then_some(node);
                self.beat_at = again;
            }
            Some(Answer::Heartbeat(response)) => self.handle_heartbeat_response(ctx, &response, sender),
            Some(Answer::Refused(refusal))
                if self.registered.is_some() || matches!(refusal.code, Code::NodeNotFound | Code::NodeSuperseded) =>
            {
                ctx.note(format_args!("is refused: {refusal}"));
                self.registered = None;
                self.beat_at = again;
            }
            Some(Answer::Refused(refusal)) => {
                ctx.out
                    .push(Output::Violation(format!("{} can't register: {refusal}", ctx.me)));
            }
            _ => self.beat_at = again,
        }
    }
}
