//! What a [`Coordinator`](super::Coordinator) is told and what it wants done.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::attachment::pace::Pace;
use super::config::GroupConfig;
use super::lineage::{Amendment, Lineage, OriginBlocks, OriginRead};
use crate::block::{BlockState, Content};
use crate::capability::Capability;
use crate::card::DeviceCard;
use crate::checksum::Checksums;
use crate::descriptor::Descriptor;
use crate::frame::Class;
use crate::ids::{ClusterIncarnation, CommitSeq, DeviceId, Epoch, Generation, GroupIndex, Layer, Version};
use crate::message::Message;
use crate::tasks::{Task, TaskAnswer};
use crate::units::{BlockRange, ByteSize};

/// Pairs an answer with its request. Chosen by the coordinator, never reused by it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId(pub u64);

/// An operation of the volume layer. Chosen by it, unique among its operations in flight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OpToken(pub u64);

/// Something to do in one chunk. The volume layer never submits two operations that overlap at the same time, unless
/// both are reads (rule 15).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Read at most 256 blocks.
    Read {
        /// Where.
        range: BlockRange,
    },
    /// A read for which nobody waits yet. It is skipped where a read would wait, and nobody confirms it: its data may
    /// be returned only after a [`Confirm`](Self::Confirm) (rule 67).
    ReadAhead {
        /// Where.
        range: BlockRange,
    },
    /// Write at most 256 blocks.
    Write {
        /// Where.
        range: BlockRange,
        /// As long as the range; never changed from now on.
        bytes: Bytes,
        /// One per block.
        checksums: Checksums,
    },
    /// Mark the blocks as zero.
    Zero {
        /// Where.
        range: BlockRange,
    },
    /// Mark the blocks as absent.
    Discard {
        /// Where.
        range: BlockRange,
    },
    /// Tell whether the blocks read as zeroes already (rule 54).
    Blank {
        /// Where.
        range: BlockRange,
    },
    /// Tell which blocks hold data; at most 16,384 blocks.
    Status {
        /// Where.
        range: BlockRange,
    },
    /// Tell which blocks the head shows with a version above this one; at most 16,384 blocks. It may overlap writes, and
    /// covers at least those that had ended when it was submitted.
    List {
        /// Where.
        range: BlockRange,
        /// Zero, or the cut of a snapshot from which the head descends.
        above: Version,
    },
    /// A read without data: it ends when the members of the range's group confirm the holder (rule 17).
    Confirm {
        /// Where.
        range: BlockRange,
    },
}

/// What a list says of a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Listed {
    /// It has no version above the one that was named.
    Nothing,
    /// It was zeroed or discarded.
    Hole,
    /// It has data, or its state is not known.
    Data,
}

impl Listed {
    /// Of a block that a device has listed.
    pub fn of(content: Content) -> Listed {
        if content.is_hole() { Listed::Hole } else { Listed::Data }
    }
}

impl Operation {
    /// Where.
    pub fn range(&self) -> BlockRange {
        match self {
            Operation::Read { range }
            | Operation::ReadAhead { range }
            | Operation::Write { range, .. }
            | Operation::Zero { range }
            | Operation::Discard { range }
            | Operation::Blank { range }
            | Operation::List { range, .. }
            | Operation::Confirm { range }
            | Operation::Status { range } => *range,
        }
    }

    /// Whether it changes nothing.
    pub fn is_read(&self) -> bool {
        !matches!(
            self,
            Operation::Write { .. } | Operation::Zero { .. } | Operation::Discard { .. }
        )
    }
}

/// The result of an operation that succeeded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// A write is durable on a quorum.
    Written,
    /// What was read.
    Read(ReadOutcome),
    /// Whether all blocks read as zeroes. False also if that is not known.
    Blank(bool),
    /// Runs that cover the range in order: how many blocks, and whether they hold data. Blocks of unknown state count
    /// as data.
    Status(Vec<(u32, bool)>),
    /// Runs that cover the range of a list in order.
    Listed(Vec<(u32, Listed)>),
    /// No newer holder has completed an operation.
    Confirmed,
    /// Nothing was read ahead.
    Skipped,
}

/// What was read. Every checksum has been verified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadOutcome {
    /// One per block of the range; never `Damaged`.
    pub blocks: Vec<BlockState>,
    /// The content of the blocks that are `Data`, in order.
    pub bytes: Vec<Bytes>,
}

/// Why an operation failed. Without a quorum it does not fail: it waits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum OpError {
    /// A newer attachment has taken over: every operation ends like this from now on.
    Fenced,
    /// The devices of the group are full. The blocks are as they were before (rule 40).
    NoSpace,
    /// No member can read the newest version of a block (rule 37). The rest of the range may be readable.
    Damaged,
    /// The attachment has no write number left, and no other attachment has followed it.
    UsedUp,
}

/// What the coordinator is told.
#[derive(Clone, Debug)]
pub enum Event {
    /// A device is connected, and its hello was checked.
    Connected {
        /// Which device.
        device: DeviceId,
        /// Its commit sequence, as it stood in its hello.
        commit: CommitSeq,
        /// The commit sequence that it recovered at its start, as it stood in its hello.
        recovered: CommitSeq,
    },
    /// Meta has granted another capability for the same generation. Connected devices get it before any later request.
    Capability(Capability),
    /// The volume's descriptor, or a changed one. From now on only members that have it count (rule 63).
    Descriptor(Box<Descriptor>),
    /// The configurations that meta has named with the last descriptor, in order. A growth may have added some.
    Groups(Vec<GroupConfig>),
    /// What this incarnation of meta has said while the attachment was the volume's last one.
    Lineage(ClusterIncarnation, Lineage),
    /// The leader wants something. The size is the volume's, as its descriptor has it.
    Task(Task, ByteSize),
    /// The answer to [`Action::ReadOrigin`].
    Origin {
        /// To which question.
        read: OriginRead,
        /// `None` if the origin can't be read now. The coordinator asks again later.
        blocks: Option<OriginBlocks>,
    },
    /// The card of a connected device, and whether the device can fetch (rules 41 to 44). Without this event copies
    /// to and from the device go through the coordinator.
    Located {
        /// Which device.
        device: DeviceId,
        /// How other devices reach it, if meta has said that.
        card: Option<Arc<DeviceCard>>,
        /// Whether its hello says that it can.
        can_fetch: bool,
    },
    /// The connection is over. No answer to what was sent on it will come.
    Disconnected {
        /// Which device.
        device: DeviceId,
    },
    /// An attempt to connect to a device failed at once: nothing answers there, or another device does.
    Unreachable {
        /// Which device.
        device: DeviceId,
    },
    /// A device can't read blocks that it has. It may repeat itself, and name blocks that are good by now.
    Damaged {
        /// Which device.
        device: DeviceId,
        /// Of which group.
        group: GroupIndex,
        /// Where; a bounded number of runs.
        runs: Vec<(Layer, BlockRange)>,
    },
    /// The pace of copies from now on. Until the first of these events it is [`Pace::Free`].
    Pace(Pace),
    /// Meta has newer configurations: the coordinator is to ask for them.
    Look,
    /// The answer to [`Action::Meta`].
    Meta(MetaTold),
    /// An answer to a request that was sent on the current connection.
    Answer {
        /// From which device.
        device: DeviceId,
        /// To which request.
        request: RequestId,
        /// Whether it comes with a read grant.
        grant: bool,
        /// What.
        message: Message,
    },
    /// Do this. Answered with exactly one [`Action::Done`].
    Submit {
        /// What the volume layer calls it.
        op: OpToken,
        /// What.
        operation: Operation,
    },
    /// Finish what was submitted, then release the members. Nothing may be submitted from now on.
    Release,
}

/// What the coordinator wants done, in this order.
#[derive(Clone, Debug)]
pub enum Action {
    /// Send the same message to each of these devices, each of them connected.
    Send {
        /// To whom; never empty.
        to: Vec<DeviceId>,
        /// Pairs the answers with it.
        request: RequestId,
        /// How it is scheduled.
        class: Class,
        /// What.
        message: Message,
    },
    /// Ask meta. Answered with exactly one [`Event::Meta`]; the next question is asked only after that.
    Meta(MetaQuery),
    /// Answer a task of the leader. The answer may be lost.
    Answer(TaskAnswer),
    /// Read the origin of this clone. Answered with exactly one [`Event::Origin`].
    ReadOrigin {
        /// Pairs the answer with it.
        read: OriginRead,
        /// Where; up to a whole chunk, within the origin's size.
        range: BlockRange,
    },
    /// Connections to more devices are needed: see [`devices`](super::Coordinator::devices).
    Devices,
    /// Copies to members of served groups have begun: set their pace until
    /// [`take_guest_load`](super::Coordinator::take_guest_load) says that there are none any more.
    Copying,
    /// An operation has ended.
    Done {
        /// Which one.
        op: OpToken,
        /// How.
        result: Result<Outcome, OpError>,
    },
    /// Another attachment should follow this one. [`renewal`](super::Coordinator::renewal) says why, if that is still
    /// so.
    Renew,
    /// Write this to the log.
    Notice(Notice),
    /// Every operation is done and the members that could be reached are released.
    Released,
}

/// Why another attachment should follow this one. The greatest reason counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Renewal {
    /// A group has used half of its write numbers. This can wait until it costs guests nothing.
    NumbersEnd,
    /// A group is not served, and members that this attachment ignores are back: guests wait for the next one (rule
    /// 47).
    MembersReturned,
    /// Guests wait for the next attachment. A recovery has given a group other in-sync members or views (rule 66), or a
    /// late replica could raise a group's base (rule 68).
    Required,
}

/// A question to meta.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MetaQuery {
    /// What are the configurations, and which generation was granted last?
    Look,
    /// Commit these changes. Asking again for the same is harmless.
    Change(Vec<ConfigChange>),
    /// Commit this. Done or refused, it is answered like a later [`Look`](Self::Look), behind an [`Event::Lineage`].
    Amend(Amendment),
}

/// A change of the configuration of one group (rule 18).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigChange {
    /// Which group.
    pub group: GroupIndex,
    /// The configuration that it replaces.
    pub epoch: Epoch,
    /// `I′`.
    pub in_sync: Vec<DeviceId>,
    /// `J′`.
    pub joining: Vec<DeviceId>,
}

/// What meta said.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MetaTold {
    /// No answer: the outcome is unknown.
    Unreachable,
    /// A newer generation was granted. This request changed nothing; an earlier one may have.
    Superseded(Generation),
    /// The answer to [`MetaQuery::Look`].
    Looked {
        /// The last generation that was granted.
        generation: Generation,
        /// The configuration of each group, in order of the group index.
        groups: Vec<GroupConfig>,
    },
    /// The answer to [`MetaQuery::Change`]: the outcome of each change, in their order.
    Changed(Vec<ChangeOutcome>),
}

/// The outcome of a change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChangeOutcome {
    /// It is committed, by this request or an earlier one.
    Committed(GroupConfig),
    /// It was not done, and no earlier request for it will take effect.
    Refused {
        /// The committed configuration.
        config: GroupConfig,
        /// Why.
        words: String,
    },
}

/// How far a group is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum GroupPhase {
    /// Too few members are sealed for the attachment to be complete (rule 6).
    Sealing,
    /// The attachment is complete, but members are missing (rule 11). A write quorum serves guests early (rule 69).
    Waiting,
    /// The members are compared and made equal (rules 9 to 11). A write quorum serves guests early (rule 69).
    Reconciling,
    /// The members were compared, and I/O is served.
    Serving,
    /// A newer attachment has taken over.
    Fenced,
}

/// A group as metrics and logs see it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupStatus {
    /// Which group.
    pub group: GroupIndex,
    /// How far it is.
    pub phase: GroupPhase,
    /// Its members.
    pub members: Vec<MemberStatus>,
    /// Writes without a quorum.
    pub writes: usize,
    /// Reads without an answer.
    pub reads: usize,
    /// Operations that wait for the group to be served.
    pub queued: usize,
    /// While members are compared: the comparison has passed the volume's chunks below this one.
    pub compared_chunks: Option<u32>,
    /// Blocks that early reads have written back since the attachment began (rule 70).
    pub written_back_blocks: u64,
    /// The stable watermark: every in-sync member has everything up to this version (rule 30).
    pub stable: Version,
    /// The number of its configuration.
    pub epoch: Epoch,
    /// Whether another configuration is wanted, or asked of meta.
    pub changing: bool,
    /// Whether a copy is moving to another device (rule 35), or there is one too many.
    pub moving: bool,
    /// Blocks that were found damaged on a member since the attachment began.
    pub damage_found: u64,
    /// Damaged blocks that were repaired from another member.
    pub damage_repaired: u64,
}

/// The role of a device in a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum MemberRole {
    /// It is in `I`: these members together hold everything acknowledged.
    InSync,
    /// It is being filled.
    Joining,
    /// It was ejected, and joins anew when it is well again.
    Stale,
}

/// A member of a group as metrics and logs see it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberStatus {
    /// Which device.
    pub device: DeviceId,
    /// Its role.
    pub role: MemberRole,
    /// Whether there is a connection to it.
    pub connected: bool,
    /// Whether it is sealed and has joined the group.
    pub joined: bool,
    /// Whether it holds everything that the others hold, with the current configuration and descriptor.
    pub complete: bool,
    /// How many blocks it lacks, at most.
    pub lacking_blocks: u64,
    /// For a joining member: blocks that were copied to it since its comparison began.
    pub copied_blocks: u64,
    /// Whether it is still being compared, which may show more blocks that it lacks.
    pub comparing: bool,
    /// Whether the group is not served because this in-sync member keeps refusing to be compared.
    pub refuses: bool,
    /// Blocks that it is known to hold and can't read.
    pub damaged_blocks: u64,
    /// Writes without an answer from it.
    pub outstanding: usize,
}

/// An entry for the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Notice {
    /// The right to write was granted.
    Attached(Generation),
    /// A newer attachment has taken over.
    Fenced {
        /// The generation that was seen.
        seen: Generation,
    },
    /// A group is in another phase.
    Phase {
        /// Which group.
        group: GroupIndex,
        /// The phase.
        phase: GroupPhase,
        /// The members that it waits for.
        waits_for: Vec<DeviceId>,
    },
    /// A member has fallen behind: it was lost, or is too slow.
    Behind {
        /// Which group.
        group: GroupIndex,
        /// Which member.
        device: DeviceId,
    },
    /// A member holds up the comparison at attach, and is skipped (rule 31). It will be ejected unless it answers in
    /// time.
    Skipped {
        /// Which group.
        group: GroupIndex,
        /// Which member.
        device: DeviceId,
    },
    /// Early reads have begun to write blocks back (rule 70). These blocks count as changed.
    WritesBack {
        /// Which group.
        group: GroupIndex,
    },
    /// A member holds everything again.
    CaughtUp {
        /// Which group.
        group: GroupIndex,
        /// Which member.
        device: DeviceId,
    },
    /// A device came back with less than it had acknowledged; it is compared before it is used (rule 27).
    Forgot {
        /// Which device.
        device: DeviceId,
        /// What it had acknowledged.
        expected: CommitSeq,
        /// What it has.
        found: CommitSeq,
    },
    /// A block was damaged on a member.
    Damage {
        /// Which group.
        group: GroupIndex,
        /// Which member.
        device: DeviceId,
        /// Where.
        range: BlockRange,
    },
    /// Blocks that were damaged on a member were written anew from another one.
    Repaired {
        /// Which group.
        group: GroupIndex,
        /// Which member.
        device: DeviceId,
        /// How many.
        blocks: u64,
    },
    /// A member can't fetch from another one. For a while copies between them go through the coordinator.
    NotFetched {
        /// The member that should have fetched.
        device: DeviceId,
        /// The member that has the blocks.
        from: DeviceId,
        /// What it said.
        words: String,
    },
    /// A member refused something that it should not refuse.
    Refused {
        /// Which device.
        device: DeviceId,
        /// What it said.
        words: String,
    },
    /// A configuration is committed.
    Configured {
        /// Of which group.
        group: GroupIndex,
        /// Its number.
        epoch: Epoch,
        /// `I`.
        in_sync: Vec<DeviceId>,
        /// `J`.
        joining: Vec<DeviceId>,
    },
    /// Meta refused a change of the configuration.
    ChangeRefused {
        /// Of which group.
        group: GroupIndex,
        /// What it said.
        words: String,
    },
    /// Flattening waits, because the origin can't be read.
    OriginUnreadable(BlockRange),
    /// A member is full.
    Full {
        /// Which group.
        group: GroupIndex,
        /// Which member.
        device: DeviceId,
    },
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Notice::Attached(generation) => write!(f, "attached with generation {generation}"),
            Notice::Fenced { seen } => write!(f, "generation {seen} has taken the volume over"),
            Notice::Phase {
                group,
                phase,
                waits_for,
            } => {
                write!(f, "group {group} is {phase:?}")?;
                if !waits_for.is_empty() {
                    f.write_str(", waits for")?;
                    for device in waits_for {
                        write!(f, " {device}")?;
                    }
                }
                Ok(())
            }
            Notice::Behind { group, device } => write!(f, "group {group}: {device} has fallen behind"),
            Notice::Skipped { group, device } => write!(
                f,
                "group {group}: {device} has not answered while the others have: comparing the others without it"
            ),
            Notice::WritesBack { group } => write!(
                f,
                "group {group}: reads write their blocks again until all replicas are compared; the next increment of a \
                 backup has these blocks"
            ),
            Notice::CaughtUp { group, device } => write!(f, "group {group}: {device} holds everything again"),
            Notice::Forgot {
                device,
                expected,
                found,
            } => write!(
                f,
                "{device} acknowledged up to commit {expected} and came back with {found}: it has forgotten something, \
                 and is compared before it is used"
            ),
            Notice::Damage { group, device, range } => {
                write!(
                    f,
                    "group {group}: {range} is damaged on {device}; it is repaired as soon as another replica can be read"
                )
            }
            Notice::Repaired { group, device, blocks } => write!(
                f,
                "group {group}: {blocks} damaged blocks of {device} were written anew from another replica"
            ),
            Notice::NotFetched { device, from, words } => write!(
                f,
                "{device} can't read from {from} ({words}): copies between them go through this client for a while; check \
                 the network between their nodes"
            ),
            Notice::Refused { device, words } => write!(f, "{device} refused a request: {words}"),
            Notice::Configured {
                group,
                epoch,
                in_sync,
                joining,
            } => {
                write!(f, "group {group} has configuration {epoch}, in sync:")?;
                in_sync.iter().try_for_each(|device| write!(f, " {device}"))?;
                if !joining.is_empty() {
                    f.write_str(", joining:")?;
                    joining.iter().try_for_each(|device| write!(f, " {device}"))?;
                }
                Ok(())
            }
            Notice::ChangeRefused { group, words } => {
                write!(
                    f,
                    "group {group}: the metadata servers refused a change of its members: {words}"
                )
            }
            Notice::OriginUnreadable(range) => write!(
                f,
                "flattening waits, because the origin can't be read at {range}: see `cairn status`"
            ),
            Notice::Full { group, device } => {
                write!(f, "group {group}: {device} is full: add devices or discard data")
            }
        }
    }
}
