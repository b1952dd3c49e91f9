//! Simulated messages outside the data plane: Raft messages between metadata servers, and control plane requests and
//! responses. Heartbeats and reports are the messages of the real API. Commands and lookups use the state machine's own
//! types, because the gRPC handlers that translate and sign them are not simulated.

use std::rc::Rc;

use bytes::Bytes;
use cairn_api::{Code, internal};
use cairn_client::core::api::{ChainEnd, VolumeDescription};
use cairn_meta::leader::MemberInfo;
use cairn_meta::state::command::{Command, RegisterNode};
use cairn_meta::state::model::{Device, Group, Volume};
use cairn_meta::state::{Outcome, Refusal};
use cairn_proto::ids::{ClientId, ClusterId, DeviceId, Layer, NodeId, VolumeId};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::message::Holder;
use cairn_proto::tasks;

/// A control plane or Raft message between simulated processes.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "few messages are under way")]
pub enum Msg {
    /// A Raft message, with the sender's description of itself and the reading of its wall clock.
    Raft {
        bytes: Bytes,
        sender: Rc<MemberInfo>,
        unix_ms: u64,
    },
    /// Wraps a message with the card (signed announcement) of the newest metadata incarnation that the sender knows.
    WithCard(Rc<IncarnationCard>, Box<Msg>),
    /// A snapshot task from the leader for the client with this id. A restarted client has another id, and ignores it.
    Task(ClientId, tasks::Task),
    /// A holder's response to a task.
    TaskAnswer(tasks::TaskResponse),
    /// A request to a metadata server.
    Call {
        /// Id that matches the response to the call. It is unique for the sender.
        id: u64,
        /// The content of the request.
        request: Request,
    },
    /// A metadata server's response to a call.
    Answer {
        /// Id of the call.
        id: u64,
        /// The content of the response.
        answer: Answer,
    },
}

/// A request to the simulated metadata servers.
#[derive(Clone, Debug)]
pub enum Request {
    /// Apply a command to the replicated metadata.
    Command(Command),
    /// Look up a volume, with its groups and their devices.
    Volume(VolumeId),
    /// Look up the groups and devices of a volume's snapshot, if one is named, and of the snapshots from which the
    /// volume was cloned.
    Sources(VolumeId, Option<Layer>),
    /// List all volumes.
    Volumes,
    /// Register a node. The second field is the highest volume id for which its device has a signed configuration.
    Register(RegisterNode, Option<VolumeId>),
    Heartbeat(Box<Heartbeat>),
    /// The replicas that a device holds.
    Inventory(Box<internal::ReportInventoryRequest>),
    /// The space that a device's replicas use.
    Usage(internal::ReportUsageRequest),
    /// A holder's reports about its volumes, or their digest.
    Attachments(internal::ReportAttachmentsRequest),
    /// The failing network paths of a client or node.
    Paths(Box<internal::ReportPathsRequest>),
    /// Decide whether a remote host may connect to a volume, and describe that volume.
    AdmitInitiator(crate::initiators::Admission),
    /// The remote hosts that are connected to an export.
    Initiators(internal::ReportInitiatorsRequest),
    /// Fetch the repair tasks of the node with this name.
    RepairTasks(String),
    /// A mover's report, which also polls for jobs.
    MoverReport(internal::PollJobsRequest),
    /// The result of a backup job.
    FinishJob(Box<internal::FinishJobRequest>),
}

/// A node's periodic status report to the metadata leader.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    pub request: internal::HeartbeatRequest,
    /// All attachments that are connected to the node, for the checker of rule H1. The request itself lists only the
    /// changes.
    pub held: Vec<Holder>,
}

/// A response from a simulated metadata server.
#[derive(Clone, Debug)]
pub enum Answer {
    /// A command was applied.
    Done {
        /// Id of the cluster that has applied the command.
        cluster: ClusterId,
        /// The result of the command.
        outcome: Outcome,
        /// The records of all devices that the groups in the outcome name.
        devices: Vec<(DeviceId, Device)>,
    },
    /// The volume that was looked up, or `None` if it does not exist.
    Volume(Option<Placed>),
    /// The chain of snapshots from which a client reads a snapshot or a clone.
    Sources {
        /// The snapshots with their volumes, the nearest first.
        chain: Vec<(Placed, Layer)>,
        /// Whether the chain is complete, or its next origin snapshot is missing or lost.
        end: ChainEnd,
    },
    /// All volumes.
    Volumes(Vec<(VolumeId, Volume)>),
    Heartbeat(Box<internal::HeartbeatResponse>),
    Inventory(internal::ReportInventoryResponse),
    Attachments(internal::ReportAttachmentsResponse),
    Paths(internal::ReportPathsResponse),
    /// The grant that lets a remote host connect (`None` if it is refused), and the description of the volume.
    Admission(Option<internal::InitiatorGrant>, Box<VolumeDescription>),
    /// The state of the volumes to which remote hosts are connected.
    Initiators(internal::ReportInitiatorsResponse),
    /// A report that needs no response has been recorded.
    Recorded,
    /// The node's id, if it is known, and the volumes that it should repair.
    RepairTasks(Option<NodeId>, Vec<internal::RepairTask>),
    /// All jobs that the mover should be working on.
    Jobs(Vec<internal::MoverJob>),
    /// A recovery has replaced this server.
    Superseded,
    /// The caller should retry after a pause.
    Later,
    /// The request was refused.
    Refused(Refusal),
    /// The server is not the leader, and has done nothing. Contains the index of the probable leader, if one is known.
    NotLeader(Option<u8>),
    /// The request may or may not have taken effect.
    Unknown,
}

/// A volume with its groups and their devices.
#[derive(Clone, Debug)]
pub struct Placed {
    /// The id of the volume.
    pub id: VolumeId,
    /// The volume's record in the metadata.
    pub volume: Volume,
    /// The volume's groups, by index.
    pub groups: Vec<Group>,
    /// The records of all devices that these groups name.
    pub devices: Vec<(DeviceId, Device)>,
    /// The forecast of free space for each group.
    pub room: Vec<cairn_proto::replication::Room>,
}

impl Request {
    /// Returns the name of the request's kind, for the trace.
    pub fn name(&self) -> &'static str {
        match self {
            Request::Command(command) => command.tag().1,
            Request::Volume(_) => "Volume",
            Request::Sources(..) => "Sources",
            Request::Volumes => "Volumes",
            Request::Heartbeat(_) => "Heartbeat",
            Request::Inventory(..) => "Inventory",
            Request::Register(..) => "Register",
            Request::Usage(_) => "Usage",
            Request::Paths(_) => "Paths",
            Request::AdmitInitiator(_) => "AdmitInitiator",
            Request::Initiators(_) => "Initiators",
            Request::Attachments(_) => "Attachments",
            Request::MoverReport(_) => "MoverReport",
            Request::FinishJob(_) => "FinishJob",
            Request::RepairTasks(_) => "RepairTasks",
        }
    }
}

impl Answer {
    /// Turns a refusal because of a recovery into `Later`, for a caller that waits until the recovery ends.
    pub fn or_later(self) -> Answer {
        match self {
            Answer::Refused(refusal) if refusal.code == Code::Recovering => Answer::Later,
            other => other,
        }
    }

    /// Returns the name of the response's kind, for the trace.
    pub fn name(&self) -> &'static str {
        match self {
            Answer::Done { .. } => "Done",
            Answer::Volume(_) => "Volume",
            Answer::Volumes(_) => "Volumes",
            Answer::Sources { .. } => "Sources",
            Answer::Heartbeat(_) => "Heartbeat",
            Answer::Recorded => "Recorded",
            Answer::Paths(_) => "Paths",
            Answer::Admission(..) => "Admission",
            Answer::Initiators(_) => "Initiators",
            Answer::Jobs(_) => "Jobs",
            Answer::Superseded => "Superseded",
            Answer::Later => "Later",
            Answer::Inventory(_) => "Inventory",
            Answer::Attachments(_) => "Attachments",
            Answer::RepairTasks(..) => "RepairTasks",
            Answer::Refused(_) => "Refused",
            Answer::NotLeader(_) => "NotLeader",
            Answer::Unknown => "Unknown",
        }
    }
}
