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
    /// The simulator's virtual time.
    pub world: Time,
    /// Time by the process's own clock.
    pub now: Time,
    /// The process's wall clock, as Unix time in milliseconds.
    pub unix_ms: u64,
    /// The identity of the process.
    pub me: Process,
    /// The incarnation of the metadata servers that the process follows.
    pub following: &'a mut following::Following,
    /// The feature level of each process's program.
    pub levels: &'a super::upgrade::Levels,
    /// The compression policy that nodes apply after each heartbeat, in a seed with compression.
    pub compression_policy: &'a Arc<CompressionPolicy>,
    /// The decompressions for read requests that all nodes have begun.
    pub decompressions: &'a mut Vec<super::compression::Decompression>,
    /// The simulated network, through which the process sends.
    pub net: &'a mut Network<Msg>,
    /// The outputs of the process, which the simulator handles after the event.
    pub out: &'a mut Vec<Output>,
    /// The trace of the simulation.
    pub trace: &'a mut Trace,
}

impl Ctx<'_> {
    /// Sends messages to metadata servers.
    pub fn send_calls(&mut self, calls: Vec<(u8, Msg)>) {
        for (member, msg) in calls {
            self.send(Process::Meta(member), msg);
        }
    }

    /// Adds a line to the trace, if its text is kept.
    pub fn note(&mut self, words: std::fmt::Arguments<'_>) {
        let me = self.me;
        self.trace.note(self.world, format_args!("{me} {words}"));
    }
}

/// An event delivered to a simulated process.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "most inputs are of the large kind")]
pub enum Input {
    /// A network event.
    Net(Delivery<Msg>),
    /// The completion of a disk operation.
    Disk(DiskCompletion),
    /// A request to a client, from a guest or its platform.
    Guest(client::ClientRequest),
    /// A request to the operator.
    Operator(operator::OperatorRequest),
    /// A user's request to a metadata server, with the number under which its result is reported.
    Order(usize, meta::Order),
}

/// A request or notification from a simulated process to the simulator, other than a network message.
#[derive(Debug)]
pub enum Output {
    /// An operation for the node's disk.
    Disk(DiskOp),
    /// A volume is open for requests, but not attached yet.
    Opened(VolumeHandle),
    /// The state of a block device has changed.
    Device(VolumeHandle, cairn_client::fencing::api::DeviceState),
    /// A volume's attachment has this generation.
    Attached(VolumeHandle, Generation),
    /// Reads of this attachment have begun to rewrite blocks on which the replicas disagree (rule 70). Such blocks may
    /// appear in lists of changed blocks although no guest wrote them.
    WritesBack(VolumeHandle),
    /// An event of a client that serves remote hosts.
    Export(crate::initiators::ExportEvent),
    /// A volume is closed.
    Closed(VolumeHandle),
    /// An operation has ended.
    Reply {
        /// The handle of the volume.
        volume: VolumeHandle,
        /// The id of the operation.
        op: OpId,
        /// The result of the operation.
        result: Result<VolumeReply, VolumeError>,
        /// The generation of the volume's attachment, if it is attached.
        generation: Option<Generation>,
    },
    /// A holder begins to delay acknowledgements, for the snapshot attempt with this number (rule V9).
    HoldsBack(VolumeId, Layer),
    /// A holder no longer delays acknowledgements for this snapshot attempt, or for an earlier one.
    LetsGo(VolumeId, Layer),
    /// The operator has created all requested volumes.
    SetUp(Vec<operator::Created>),
    /// A volume has grown to this size in bytes.
    Grown(VolumeId, u64),
    /// The leader has carried out the order with this number, or has refused it.
    OrderEnded(usize, Result<(), cairn_meta::state::Refusal>),
    /// A mover (a backup worker) has completed a job, in a seed that tests calendar schedules or backup sets.
    JobDone {
        /// The job as the leader has assigned it.
        job: Box<cairn_api::internal::MoverJob>,
        /// Bytes that a backup could not read.
        lost_bytes: u64,
    },
    /// A node can't use its device for this reason, and exits.
    Unusable(String),
    /// A device has not refused a capability from a peer other than its owner. The seed fails.
    Stolen(String),
    /// An attack of a hostile holder or node has ended. Has a description if the attack has succeeded.
    Attacked(Option<String>),
    /// The leader moves a replica to balance space. Has a description if that move is wrong.
    Moves(Option<String>),
    /// A device has accepted copied blocks that were sent under an outdated table of snapshots (rule V16). The seed
    /// fails.
    Crossed(String),
    /// A device has served a snapshot although it may lack some of its blocks.
    NotWhole(String),
    /// A metadata server exits, because its program does not support the cluster's feature level.
    TooOld,
    /// An event that the report counts under this name.
    Count(&'static str),
    /// A process that simulates the old software version has received the described item, which only the new version
    /// can parse. The seed fails.
    Unreadable(String),
    /// A write has failed for lack of space, and should have waited.
    NoSpace(String),
    /// The leader would accept the registration of the twin (a cloned host). Contains the guarantee that this would
    /// violate, if any.
    TwinAdmitted(Option<&'static str>),
    /// The process has noticed the described inconsistency between components. The seed fails.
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
    /// A second node process, which runs on a cloned host and claims the original's device.
    Twin(Box<twin::TwinActor>),
    /// The operator, who creates volumes and drains nodes.
    Operator(Box<operator::OperatorActor>),
}

impl Actor {
    /// Lets the process do its first work after a start.
    pub fn start(&mut self, ctx: &mut Ctx<'_>) {
        match self {
            Actor::Node(actor) => actor.start(ctx),
            Actor::Meta(actor) => actor.start(ctx),
            Actor::RepairWorker(actor) => actor.start(ctx),
            Actor::Client(_) | Actor::Mover(_) | Actor::Twin(_) | Actor::Operator(_) => {}
        }
    }

    /// Passes `input` to the process.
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

    /// Lets the process do the work that is due.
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

    /// Returns the time at which the process must be woken next, by its own clock.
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

/// Returns the node that listens at `address`.
pub(crate) fn node_at(address: &str) -> Option<Process> {
    let number = address.strip_prefix("node-")?.strip_suffix(":1")?;
    number.parse().ok().map(Process::Node)
}
