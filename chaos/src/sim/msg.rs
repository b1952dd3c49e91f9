//! Simulated messages outside the data plane: Raft messages between metadata servers, and control plane requests and
//! responses, expressed in the state machine's own types. The gRPC service that translates calls into these is not
//! simulated.

use std::rc::Rc;

use bytes::Bytes;
use cairn_api::Code;
use cairn_client::core::api::{Advice, AttachmentReport, ChainEnd};
use cairn_client::repair_worker::Task;
use cairn_meta::state::command::{Command, DeviceReport};
use cairn_meta::state::model::{Device, Group, Volume};
use cairn_meta::state::{Outcome, Refusal};
use cairn_proto::ids::{ClientId, ClusterId, DeviceId, GroupId, Layer, NodeId, VolumeId};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::marks::Mark;
use cairn_proto::message::Holder;
use cairn_proto::tasks;
use cairn_storage_node::host::HeldReplica;

/// A control plane or Raft message between simulated processes.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "few messages are under way")]
pub enum Msg {
    /// Raft, as bytes.
    Raft(Bytes),
    /// Another message, with the highest incarnation that its sender knows.
    WithCard(Rc<IncarnationCard>, Box<Msg>),
    /// The leader's task for one run of a client.
    Task(ClientId, tasks::Task),
    /// The holder's answer.
    TaskAnswer(tasks::TaskResponse),
    /// A question to a metadata server.
    Call {
        /// Pairs the answer with it; unique for its sender.
        id: u64,
        /// What.
        request: Request,
    },
    /// Its answer.
    Answer {
        /// To which call.
        id: u64,
        /// What.
        answer: Answer,
    },
}

/// A request to the simulated metadata servers.
#[derive(Clone, Debug)]
pub enum Request {
    /// Change the state.
    Command(Command),
    /// What is this volume, and where is it?
    Volume(VolumeId),
    /// Where is this snapshot of a volume, and where are its origins?
    Sources(VolumeId, Option<Layer>),
    /// Every volume there is, by name.
    Volumes,
    /// A node says how it is.
    Heartbeat(Box<Heartbeat>),
    /// Which of these replicas of a device are not needed?
    Inventory(DeviceId, Vec<HeldReplica>),
    /// How volumes are, by who holds them: by a repair worker of this node.
    Report(Option<NodeId>, Vec<AttachmentReport>),
    /// The digest of the healthy volumes of a client.
    Digest(cairn_proto::ids::ClientId, u64),
    /// What is the node of this name to repair?
    RepairTasks(String),
}

/// A node's periodic status report to the metadata leader.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    /// As it was registered.
    pub node: NodeId,
    /// The run of its process.
    pub run: [u8; 16],
    /// How its device is.
    pub device: DeviceReport,
    /// In a seed about space: the bytes of each of its replicas.
    pub usage: Option<Vec<(GroupId, u64)>>,
    /// What it says of attachments with living connections.
    pub changes: cairn_api::internal::HeldChanges,
    /// All of them. Only the checker reads this.
    pub held: Vec<Holder>,
    /// Volumes with damage.
    pub damaged: Vec<VolumeId>,
    /// Answers to the leader's last questions.
    pub marks: Vec<Mark>,
}

/// A response from a simulated metadata server.
#[derive(Clone, Debug)]
pub enum Answer {
    /// It is done.
    Done {
        /// Under which cluster id.
        cluster: ClusterId,
        /// What it did.
        outcome: Outcome,
        /// Every device that its groups name.
        devices: Vec<(DeviceId, Device)>,
    },
    /// One volume.
    Volume(Option<Placed>),
    /// Snapshots to read from.
    Sources {
        /// The nearest first.
        chain: Vec<(Placed, Layer)>,
        /// What lies behind it.
        end: ChainEnd,
    },
    /// All volumes.
    Volumes(Vec<(VolumeId, Volume)>),
    /// A heartbeat or a digest was heard, and the leader has this digest.
    Heard(u64),
    /// The same, and a recovery wants to know what the device holds.
    SendFound(u64),
    /// The same, with questions for a heartbeat in so many milliseconds.
    SendMarks(u64, Vec<Mark>, u32),
    /// A recovery has replaced this server.
    Superseded,
    /// The caller is to ask again after a while.
    Later,
    /// Those of the replicas that are to be dropped.
    Unneeded(Vec<HeldReplica>),
    /// What holders should know.
    Advice(Vec<Advice>),
    /// The node, if it is known, and the volumes that it is to repair.
    RepairTasks(Option<NodeId>, Vec<Task>),
    /// The state machine refused.
    Refused(Refusal),
    /// Nothing was done here: perhaps this one leads.
    NotLeader(Option<u8>),
    /// Nothing is known of the outcome.
    Unknown,
}

/// A volume with its groups and their devices.
#[derive(Clone, Debug)]
pub struct Placed {
    /// Its id.
    pub id: VolumeId,
    /// As it is.
    pub volume: Volume,
    /// In order.
    pub groups: Vec<Group>,
    /// Every device that they name.
    pub devices: Vec<(DeviceId, Device)>,
}

impl Request {
    /// In a word.
    pub fn name(&self) -> &'static str {
        match self {
            Request::Command(command) => command.tag().1,
            Request::Volume(_) => "Volume",
            Request::Sources(..) => "Sources",
            Request::Volumes => "Volumes",
            Request::Heartbeat(_) => "Heartbeat",
            Request::Inventory(..) => "Inventory",
            Request::Digest(..) => "Digest",
            Request::Report(..) => "Report",
            Request::RepairTasks(_) => "RepairTasks",
        }
    }
}

impl Answer {
    /// For a caller that simply waits for the end of a recovery.
    pub fn or_later(self) -> Answer {
        match self {
            Answer::Refused(refusal) if refusal.code == Code::Recovering => Answer::Later,
            other => other,
        }
    }

    /// In a word.
    pub fn name(&self) -> &'static str {
        match self {
            Answer::Done { .. } => "Done",
            Answer::Volume(_) => "Volume",
            Answer::Volumes(_) => "Volumes",
            Answer::Sources { .. } => "Sources",
            Answer::Heard(_) => "Heard",
            Answer::SendFound(_) => "SendFound",
            Answer::SendMarks(..) => "SendMarks",
            Answer::Superseded => "Superseded",
            Answer::Later => "Later",
            Answer::Unneeded(_) => "Unneeded",
            Answer::Advice(_) => "Advice",
            Answer::RepairTasks(..) => "RepairTasks",
            Answer::Refused(_) => "Refused",
            Answer::NotLeader(_) => "NotLeader",
            Answer::Unknown => "Unknown",
        }
    }
}
