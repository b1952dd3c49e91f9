//! The simulated processes. Each connects one production state machine to the simulated network, disk and clock. All
//! code that depends on a component's interface is in that component's file here.

pub mod client;
pub mod following;

mod codec;
mod hostile;
pub mod lies;
pub mod meta;
pub mod mover;
pub mod node;
pub mod operator;
mod path_checks;
pub mod repair_worker;
mod tables;
pub mod twin;

use std::sync::Arc;

use cairn_client::core::api::VolumeHandle;
use cairn_client::volume::api::{OpId, VolumeError, VolumeReply};
use cairn_proto::disk::{DiskCompletion, DiskOp};
use cairn_proto::ids::{Generation, Layer, VolumeId};
use cairn_proto::time::Time;
use cairn_storage_node::store::CompressionPolicy;

use super::msg::Msg;
use super::network::{Delivery, Network};
use super::process::Process;
use super::trace::Trace;

/// The environment that a simulated process uses while it handles an event: clocks, network, output queue and trace.
pub struct Ctx<'a> {
    /// World time.
    pub world: Time,
    /// Time by the process's own clock.
    pub now: Time,
    /// The process's wall clock, as Unix time in milliseconds.
    pub unix_ms: u64,
    /// Who it is.
    pub me: Process,
    /// Which metadata servers it follows.
    pub following: &'a mut following::Following,
    /// Which program runs where.
    pub levels: &'a super::upgrade::Levels,
    /// The policy that nodes get with their heartbeats, in a seed with compression.
    pub compression_policy: &'a Arc<CompressionPolicy>,
    /// The network.
    pub net: &'a mut Network<Msg>,
    /// What else it wants.
    pub out: &'a mut Vec<Output>,
    /// What is noted.
    pub trace: &'a mut Trace,
}

impl Ctx<'_> {
    /// Sends messages to metadata servers.
    pub fn send_calls(&mut self, calls: Vec<(u8, Msg)>) {
        for (member, msg) in calls {
            self.send(Process::Meta(member), msg);
        }
    }

    /// Notes something, where the trace is text.
    pub fn note(&mut self, words: std::fmt::Arguments<'_>) {
        let me = self.me;
        self.trace.note(self.world, format_args!("{me} {words}"));
    }
}

/// An event delivered to a simulated process.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "most inputs are of the large kind")]
pub enum Input {
    /// The network brings something.
    Net(Delivery<Msg>),
    /// The device has finished something.
    Disk(DiskCompletion),
    /// A guest, or who runs it, wants something of a client.
    Guest(client::ClientRequest),
    /// The operator is told to do something.
    Operator(operator::OperatorRequest),
    /// A user gives the order with this number to a metadata server.
    Order(usize, meta::Order),
}

/// A request or notification from a simulated process to the simulator, other than a network message.
#[derive(Debug)]
pub enum Output {
    /// For its device.
    Disk(DiskOp),
    /// A volume can be used; nothing is attached yet.
    Opened(VolumeHandle),
    /// The state of a block device has changed.
    Device(VolumeHandle, cairn_client::fencing::api::DeviceState),
    /// A volume's attachment has this generation.
    Attached(VolumeHandle, Generation),
    /// Reads of this attachment have begun to write blocks back (rule 70).
    WritesBack(VolumeHandle),
    /// An event of a client that serves remote hosts.
    Export(crate::initiators::ExportEvent),
    /// A volume is closed.
    Closed(VolumeHandle),
    /// An operation has ended.
    Reply {
        /// On which volume.
        volume: VolumeHandle,
        /// Which one.
        op: OpId,
        /// How.
        result: Result<VolumeReply, VolumeError>,
        /// Under which attachment, if there is one.
        generation: Option<Generation>,
    },
    /// A holder holds back acknowledgements, for the attempt with this number (rule V9).
    HoldsBack(VolumeId, Layer),
    /// It holds back nothing for this attempt, or for an earlier one.
    LetsGo(VolumeId, Layer),
    /// The operator has done all it was told. These volumes are new.
    SetUp(Vec<operator::Created>),
    /// A volume has this size from now on.
    Grown(VolumeId, u64),
    /// The leader has carried out the order with this number, or has refused it.
    OrderEnded(usize, Result<(), cairn_meta::state::Refusal>),
    /// A mover has done the work of a job, in a seed about the calendar or about sets.
    JobDone {
        /// The job as the leader has assigned it.
        job: Box<cairn_api::internal::MoverJob>,
        /// Bytes that a backup could not read.
        lost_bytes: u64,
    },
    /// A node can't use its device: its process ends.
    Unusable(String),
    /// A device has accepted a capability from another key than its owner's.
    Stolen(String),
    /// A hostile holder or node has its answer; with what is wrong with that.
    Attacked(Option<String>),
    /// A leader moves a replica for the sake of space; with what is wrong with that.
    Moves(Option<String>),
    /// A device has taken a copy that names an older table than its own.
    Crossed(String),
    /// A device has served a snapshot that it may lack blocks of.
    NotWhole(String),
    /// A metadata server ends, because the cluster has reached a level that it lacks.
    TooOld,
    /// Something has happened that the report counts under this name.
    Count(&'static str),
    /// An old program has met this, which is of the new level.
    Unreadable(String),
    /// A write has failed for lack of space, and should have waited.
    NoSpace(String),
    /// The leader would admit the twin; with the promise that this breaks, if any.
    TwinAdmitted(Option<&'static str>),
    /// Something that must not be.
    Violation(String),
}

/// A running simulated process.
pub enum Actor {
    /// A client.
    Client(Box<client::ClientActor>),
    /// The repair worker of a node.
    RepairWorker(Box<repair_worker::RepairWorkerActor>),
    /// A storage node.
    Node(Box<node::NodeActor>),
    /// A metadata server.
    Meta(Box<meta::MetaActor>),
    /// A mover, which executes backup jobs.
    Mover(Box<mover::MoverActor>),
    /// A node on a copy of a device.
    Twin(Box<twin::TwinActor>),
    /// Who sets the cluster up.
    Operator(Box<operator::OperatorActor>),
}

impl Actor {
    /// It has just been started.
    pub fn start(&mut self, ctx: &mut Ctx<'_>) {
        match self {
            Actor::Node(actor) => actor.start(ctx),
            Actor::Meta(actor) => actor.start(ctx),
            Actor::RepairWorker(actor) => actor.start(ctx),
            Actor::Client(_) | Actor::Mover(_) | Actor::Twin(_) | Actor::Operator(_) => {}
        }
    }

    /// Something happens to it.
    pub fn handle(&mut self, ctx: &mut Ctx<'_>, input: Input) {
        let input = ctx.following.receive(input);
        match self {
            Actor::Client(actor) => actor.handle(ctx, input),
            Actor::RepairWorker(actor) => actor.handle(ctx, input),
            Actor::Node(actor) => actor.handle(ctx, input),
            Actor::Meta(actor) => actor.handle(ctx, input),
            Actor::Mover(actor) => actor.handle(ctx, input),
            Actor::Twin(actor) => actor.handle(ctx, input),
            Actor::Operator(actor) => actor.handle(ctx, input),
        }
    }

    /// The time it waits for has come.
    pub fn handle_timeout(&mut self, ctx: &mut Ctx<'_>) {
        match self {
            Actor::Client(actor) => actor.handle_timeout(ctx),
            Actor::RepairWorker(actor) => actor.handle_timeout(ctx),
            Actor::Node(actor) => actor.handle_timeout(ctx),
            Actor::Meta(actor) => actor.handle_timeout(ctx),
            Actor::Mover(actor) => actor.handle_timeout(ctx),
            Actor::Twin(actor) => actor.handle_timeout(ctx),
            Actor::Operator(actor) => actor.handle_timeout(ctx),
        }
    }

    /// When it wants to be woken, by its own clock.
    pub fn timeout(&self) -> Option<Time> {
        match self {
            Actor::Client(actor) => actor.timeout(),
            Actor::RepairWorker(actor) => actor.timeout(),
            Actor::Node(actor) => actor.timeout(),
            Actor::Meta(actor) => actor.timeout(),
            Actor::Mover(actor) => actor.timeout(),
            Actor::Twin(actor) => actor.timeout(),
            Actor::Operator(actor) => actor.timeout(),
        }
    }
}

/// The address under which a process registers.
pub(crate) fn address_of(process: Process) -> String {
    format!("{process}:1")
}

/// Returns the instance id of a process, which its restarts keep.
pub(crate) fn instance_id_of(process: Process) -> u64 {
    process.number() + 1
}

/// The node behind an address.
pub(crate) fn node_at(address: &str) -> Option<Process> {
    let number = address.strip_prefix("node-")?.strip_suffix(":1")?;
    number.parse().ok().map(Process::Node)
}
