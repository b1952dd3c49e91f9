//! Interface of the [`Coordinator`](super::Coordinator): its input events, output actions, and status types.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::attachment::pace::Pace;
use super::config::GroupConfig;
use super::lineage::{Amendment, Lineage, OriginBlocks, OriginRead};
use super::wait::GroupWait;
use crate::block::{BlockState, Content};
use crate::capability::Capability;
use crate::card::DeviceCard;
use crate::checksum::Checksums;
use crate::descriptor::Descriptor;
use crate::frame::Class;
use crate::ids::{ClusterIncarnation, CommitSeq, DeviceId, Epoch, Generation, GroupIndex, Layer, Version};
use crate::message::{DeviceStart, Message};
use crate::tasks::{Task, TaskResponse};
use crate::units::{BlockRange, ByteSize};

/// Id that matches a device's response to its request. Chosen by the client's replication state machine, which never
/// reuses one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId(pub u64);

/// Id of an I/O operation submitted to the client's replication state machine. Chosen by the submitter; unique among
/// its in-flight operations.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OpToken(pub u64);

/// An I/O operation on blocks within one 64 MiB chunk of a volume. The submitter never has two overlapping operations
/// in flight, unless both are reads (rule 15).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Read at most 256 blocks.
    Read { range: BlockRange },
    /// A speculative read that no guest is waiting for yet. It is skipped where a normal read would wait. It does not
    /// check that this client still holds the volume, so its data may be returned only after a later
    /// [`Confirm`](Self::Confirm) has checked that (rule 67).
    ReadAhead { range: BlockRange },
    /// Write at most 256 blocks.
    Write {
        range: BlockRange,
        /// Data for the entire range. Must not be modified after submission.
        bytes: Bytes,
        /// One checksum per block.
        checksums: Checksums,
    },
    /// Mark the blocks as zero.
    Zero { range: BlockRange },
    /// Mark the blocks as absent.
    Discard { range: BlockRange },
    /// Check whether the blocks already read as zeroes (rule 54).
    Blank { range: BlockRange },
    /// Report which blocks hold data; at most 16,384 blocks.
    Status { range: BlockRange },
    /// List the blocks of the volume's current state that have changed since the write with version `above`; at most
    /// 16,384 blocks. May overlap writes, and reflects at least those that had completed at submission.
    List {
        range: BlockRange,
        /// Only blocks written after the write with this version are listed. Either zero, or the version of the last
        /// write included in a snapshot from which the volume's current state descends.
        above: Version,
        /// True if the list serves a block status of a clone. Like a [`Status`](Self::Status), it then reports data
        /// everywhere instead of waiting for a long comparison.
        is_status: bool,
    },
    /// A read without data: completes when the replicas that store `range` confirm that no other client has taken over
    /// the volume (rule 17).
    Confirm { range: BlockRange },
}

/// State of a block in the result of `Operation::List`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlockChange {
    /// The block has not been written since the point in the volume's history that the listing was requested for.
    Unchanged,
    /// The block was zeroed or discarded.
    Hole,
    /// The block has data, or its state is unknown.
    Data,
}

impl BlockChange {
    /// Classifies a block that a device has listed, by its content kind.
    pub fn of(content: Content) -> BlockChange {
        if content.is_hole() {
            BlockChange::Hole
        } else {
            BlockChange::Data
        }
    }
}

impl Operation {
    /// Returns the blocks that the operation covers.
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

    /// Returns true if the operation does not modify the volume.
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
    /// Result of a read.
    Read(ReadOutcome),
    /// True if all blocks read as zeroes; false if they don't or that is unknown.
    Blank(bool),
    /// Result of `Operation::Status`: consecutive extents covering the range, as (block count, holds data). Blocks of
    /// unknown state count as data.
    Status(Vec<(u32, bool)>),
    /// Result of `Operation::List`: consecutive extents covering the range, as (block count, state).
    Listed(Vec<(u32, BlockChange)>),
    /// Result of `Operation::Confirm`: no client that attached the volume later has completed an operation, so data
    /// read earlier is still current.
    Confirmed,
    /// The read-ahead was skipped and returned no data.
    Skipped,
}

/// Result of a read. Every checksum has been verified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadOutcome {
    /// State of each block of the range; never `Damaged`.
    pub blocks: Vec<BlockState>,
    /// Content of the blocks whose state is `Data`, in order.
    pub bytes: Vec<Bytes>,
}

/// Reason why an operation failed. A missing quorum is not an error: the operation waits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum OpError {
    /// The volume has been attached again with a newer fencing token, so this client has lost access. Every later
    /// operation fails with this error too.
    Fenced,
    /// The group's devices are full. The blocks keep their previous content (rule 40).
    NoSpace,
    /// No replica can read the latest data of a block (rule 37). The rest of the range may be readable.
    Damaged,
    /// The client has exhausted the sequence numbers for its writes, and did not re-attach the volume in time, which
    /// would have restarted the numbering.
    SeqExhausted,
}

/// Input to the `Coordinator` state machine.
#[derive(Clone, Debug)]
pub enum Event {
    /// A connection to a device is established, and its `Hello` has been validated.
    Connected {
        device: DeviceId,
        /// The device's current count of durable commits, from its `Hello`.
        commit: CommitSeq,
        /// The device's last start, from its `Hello`. Used to detect writes lost in a restart.
        start: DeviceStart,
    },
    /// The metadata service has issued a new access token for the volume, with the same fencing token. It is sent to
    /// connected devices before any later request.
    Capability(Capability),
    /// The volume's initial or updated descriptor (the signed record of its name, size, key and settings). From now on
    /// only members that have stored it count towards quorums, so that lost metadata can be recovered from them (rule
    /// 63).
    Descriptor(Box<Descriptor>),
    /// The configurations of the volume's replica groups, ordered by group index, as the metadata service returned them
    /// with the volume's latest size and settings. A resize may have added groups.
    Groups(Vec<GroupConfig>),
    /// The volume's snapshot and clone state, read from the metadata service while this client was still the volume's
    /// latest writer. The `ClusterIncarnation` tells whether the state dates from before or after a metadata recovery.
    Lineage(ClusterIncarnation, Lineage),
    /// A snapshot-related task from the metadata leader, together with the volume's current size.
    Task(Task, ByteSize),
    /// The result of a read from a clone's parent snapshot, which was requested with [`Action::ReadOrigin`].
    Origin {
        /// Id of the completed read from the clone's parent snapshot.
        read: OriginRead,
        /// Blocks read from the clone's parent snapshot. `None` if the snapshot is currently unreadable; the read is
        /// then retried later.
        blocks: Option<OriginBlocks>,
    },
    /// Supplies a connected device's signed address and keys, and whether the device can copy blocks directly from
    /// peers (rules 41 to 44). Without this event, copies to and from the device pass through this client.
    Located {
        device: DeviceId,
        /// Signed address and keys by which other devices reach this one, if the metadata service has provided them.
        card: Option<Arc<DeviceCard>>,
        /// Whether the device's `Hello` advertises support for `Fetch`.
        can_fetch: bool,
    },
    /// The connection to a device has closed. No further responses to requests sent on it will arrive.
    Disconnected { device: DeviceId },
    /// An attempt to connect to a device failed immediately: nothing listens at its address, or a different device
    /// does.
    Unreachable { device: DeviceId },
    /// A device reports stored blocks that it can't read. Reports may be repeated, and may list blocks that have since
    /// been repaired.
    Damaged {
        device: DeviceId,
        group: GroupIndex,
        /// The damaged blocks, as a bounded number of extents.
        runs: Vec<(Layer, BlockRange)>,
    },
    /// The highest commit of each device that the metadata servers knew of when they granted the volume. Must precede
    /// the first connection (rule FD3).
    KnownCommits(Vec<(DeviceId, CommitSeq)>),
    /// The highest commit of each device that the metadata servers have stored. Accompanies the result of each
    /// [`GetConfigs`](MetaQuery::GetConfigs) (rule FD16).
    StoredCommits(Vec<(DeviceId, CommitSeq)>),
    /// The metadata servers have recorded that the [`GroupWait`] with this number is over, so the group continues without
    /// the data of the awaited devices (rule FD8). May be repeated, and may name a wait that has ended already.
    WaitEnded { group: GroupIndex, number: u32 },
    /// Sets the throttling of background copies. The initial value is [`Pace::Unlimited`].
    Pace(Pace),
    /// The metadata service has newer replica group configurations, which should now be queried.
    ConfigsChanged,
    /// The result of a request to the metadata service that was made with [`Action::Meta`].
    Meta(MetaQueryResult),
    /// A device's response to a request sent on the current connection.
    Response {
        device: DeviceId,
        request: RequestId,
        /// Whether the response carries a read grant (a lease for reading).
        grant: bool,
        message: Message,
    },
    /// Starts an I/O operation. Completed by exactly one [`Action::Done`].
    Submit {
        /// Id of the I/O operation, chosen by the submitter and returned on completion.
        op: OpToken,
        operation: Operation,
    },
    /// Detach from the volume: finish all submitted operations, then send `Release` to the members. No operation may be
    /// submitted afterwards.
    Release,
}

/// The devices to which a message is sent. Up to three are stored inline, so that a request needs no allocation.
pub type Recipients = smallvec::SmallVec<DeviceId, 3>;

/// Output of the `Coordinator` state machine. The owner must execute actions in the order given.
#[derive(Clone, Debug)]
pub enum Action {
    /// Send one message to each of the listed devices, all of which are connected.
    Send {
        /// Recipients; never empty.
        to: Recipients,
        /// Id to pass back with each response.
        request: RequestId,
        /// Traffic class for I/O scheduling.
        class: Class,
        /// The value for [`Flags::urgent`](crate::frame::Flags::urgent).
        is_urgent: bool,
        message: Message,
    },
    /// Send a request to the metadata service. The caller must pass back the result as exactly one [`Event::Meta`];
    /// only one such request is in flight at a time.
    Meta(MetaQuery),
    /// Send the metadata leader the response to one of its snapshot tasks. Delivery need not be reliable.
    TaskResponse(TaskResponse),
    /// Read from the parent snapshot of this cloned volume. The caller must pass back the result as exactly one
    /// [`Event::Origin`].
    ReadOrigin {
        /// Id to pass back with the result.
        read: OriginRead,
        /// Blocks to read from the clone's parent snapshot; up to an entire chunk, and within that snapshot's size.
        range: BlockRange,
    },
    /// Connections to more devices are needed: see [`devices`](super::Coordinator::devices).
    Devices,
    /// Background copies between replicas have started. The caller should keep adjusting their rate limit until
    /// [`take_guest_load`](super::Coordinator::take_guest_load) reports that none remain.
    Copying,
    /// A submitted operation has completed or failed.
    Done {
        op: OpToken,
        result: Result<Outcome, OpError>,
    },
    /// The client should re-attach the volume, to obtain a new fencing token. [`renewal`](super::Coordinator::renewal)
    /// returns the reason, if it still applies.
    Renew,
    /// Write this notice to the log.
    Notice(Notice),
    /// Detaching from the volume has finished: every operation is complete, and all reachable devices have ended this
    /// client's read leases.
    Released,
}

/// Reason why the client should re-attach its volume to obtain a new fencing token, in order of increasing urgency. The
/// most urgent reason wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Renewal {
    /// A replica group has used half of the write sequence numbers available under the current fencing token.
    /// Re-attaching the volume restarts the numbering, and can wait for a moment when it does not delay guest I/O.
    SeqRunningOut,
    /// A replica group can't serve I/O, and replicas that this client had permanently written off have returned. The
    /// client may use them again only under a new fencing token, so guest I/O waits until it has re-attached the volume
    /// (rule 47).
    MembersReturned,
    /// Guest I/O can continue only after the client has re-attached the volume with a new fencing token. Either a
    /// metadata recovery changed a group's in-sync replicas or the volume's snapshots (rule 66), or a delayed copy
    /// between replicas must be fenced because it could deliver newer data than the comparison of the replicas found
    /// (rule 68).
    Required,
}

/// A request from the client's replication state machine to the metadata service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MetaQuery {
    /// Query the configurations of the volume's replica groups, and the most recently granted fencing token.
    GetConfigs,
    /// Commit these configuration changes. Idempotent.
    Change(Vec<ConfigChange>),
    /// Commit this change to the volume's snapshot or clone state. Whether it is committed or rejected, the response is
    /// an [`Event::Lineage`] followed by the result of a subsequent [`GetConfigs`](Self::GetConfigs).
    Amend(Amendment),
}

/// A proposed change to the configuration of one group (rule 18).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigChange {
    pub group: GroupIndex,
    /// Epoch of the configuration that this change replaces.
    pub epoch: Epoch,
    /// The proposed in-sync set, `I′`.
    pub in_sync: Vec<DeviceId>,
    /// The proposed joining set, `J′`.
    pub joining: Vec<DeviceId>,
}

/// The metadata service's response to a `MetaQuery`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MetaQueryResult {
    /// No response arrived, so the outcome is unknown.
    Unreachable,
    /// The request was rejected because the volume has since been attached with the given newer fencing token. This
    /// request changed nothing; an earlier one may have.
    Superseded(Generation),
    /// The response to [`MetaQuery::GetConfigs`].
    Configs {
        /// The fencing token most recently granted for the volume. If it is higher than this client's own, the client
        /// has been fenced.
        generation: Generation,
        /// The configuration of each group, in order of the group index.
        groups: Vec<GroupConfig>,
    },
    /// The response to [`MetaQuery::Change`]: the outcome of each change, in request order.
    Changed(Vec<ChangeOutcome>),
}

/// The metadata service's decision on a proposed change to a replica group's membership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChangeOutcome {
    /// The change was committed, by this request or an earlier attempt.
    Committed(GroupConfig),
    /// The change was rejected, and no earlier attempt can still take effect.
    Refused {
        /// The group's current committed configuration.
        config: GroupConfig,
        /// Human-readable reason for the rejection.
        reason: String,
    },
}

/// Progress of a group from attach to normal service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum GroupPhase {
    /// Too few replicas have recorded this client's fencing token to lock out earlier writers, so the replica group
    /// can't be used yet (rule 6).
    Sealing,
    /// Enough replicas have recorded this client's fencing token to lock out earlier writers, but some in-sync replicas
    /// are still missing (rule 11). Guest I/O is already served if a write quorum is available (rule 69).
    Waiting,
    /// The group's replicas are being compared, and blocks on which they differ are being copied (rules 9 to 11). Guest
    /// I/O is already served if a write quorum is available (rule 69).
    Reconciling,
    /// The replica comparison has finished, and I/O is served normally.
    Serving,
    /// The volume has been attached again with a newer fencing token, so this client can no longer use the replica
    /// group.
    Fenced,
}

/// Status of a group, for metrics and logs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupStatus {
    pub group: GroupIndex,
    pub phase: GroupPhase,
    pub members: Vec<MemberStatus>,
    /// Number of writes that have not reached a quorum yet.
    pub writes: usize,
    /// Number of reads in flight.
    pub reads: usize,
    /// Number of operations queued until the group can serve I/O.
    pub queued: usize,
    /// Progress of a running replica comparison: all chunks below this index have been compared. `None` if there is
    /// none.
    pub compared_chunks: Option<u32>,
    /// Number of blocks that reads have rewritten since the volume was attached. A read during a replica comparison
    /// rewrites a block on which the replicas may disagree, so that later reads return the same data (rule 70).
    pub written_back_blocks: u64,
    /// Replication watermark of the group: every in-sync replica has all writes up to the one with this version (rule
    /// 30).
    pub stable: Version,
    /// Epoch of the group's current configuration.
    pub epoch: Epoch,
    /// Whether a change of the group's membership is planned, or has been proposed to the metadata service.
    pub changing: bool,
    /// Whether a replica is moving to another device (rule 35), or the group has a surplus replica.
    pub moving: bool,
    /// Number of blocks found damaged on a replica since the volume was attached.
    pub damage_found: u64,
    /// Number of damaged blocks that were repaired from another member.
    pub damage_repaired: u64,
    /// The devices that the group waits for because they may have the only good copy of some data, if any.
    pub wait: Option<GroupWait>,
}

/// The role of a device in a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum MemberRole {
    /// Member of the in-sync set `I`, whose members together hold every acknowledged write.
    InSync,
    /// The device is being filled, and does not count towards quorums yet.
    Joining,
    /// The device was ejected, and rejoins once it is healthy again.
    Stale,
}

/// Status of a group member, for metrics and logs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberStatus {
    pub device: DeviceId,
    pub role: MemberRole,
    /// Whether the client has a connection to the device.
    pub connected: bool,
    /// Whether the device has recorded this client's fencing token and has acknowledged its membership in the replica
    /// group.
    pub joined: bool,
    /// Whether the replica has every block that the other replicas have, as well as the current group configuration and
    /// the current record of the volume's size and settings.
    pub complete: bool,
    /// Upper bound on the number of blocks that the member lacks.
    pub lacking_blocks: u64,
    /// For a joining member: the number of blocks copied to it since its resync began.
    pub copied_blocks: u64,
    /// Whether the replica's blocks are still being compared with another replica's, which may reveal more missing
    /// blocks.
    pub comparing: bool,
    /// Whether this in-sync member blocks the group's startup or its own repair, because it keeps rejecting the
    /// requests by which the replicas are compared and repaired.
    pub refuses: bool,
    /// Whether the client is holding back the copies to this member, for the sake of its guests.
    pub is_throttled: bool,
    /// Number of blocks that the member is known to store but can't read.
    pub damaged_blocks: u64,
    /// Number of writes sent to the member that it has not responded to.
    pub outstanding: usize,
}

/// A replication event for the owner to log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Notice {
    /// The client has attached the volume for writing, with the given fencing token.
    Attached(Generation),
    /// The volume has been attached again with a newer fencing token, so this client has lost access.
    Fenced {
        /// The newer fencing token, which showed that the volume has been taken over.
        seen: Generation,
    },
    /// A replica group has entered a new phase of its progress from attach to normal service.
    Phase {
        group: GroupIndex,
        phase: GroupPhase,
        /// Members that the group is waiting for.
        waits_for: Vec<DeviceId>,
    },
    /// A member has fallen behind, because it is unreachable or too slow.
    Behind { group: GroupIndex, device: DeviceId },
    /// A member is delaying the replica comparison at attach, which continues without it (rule 31). It will be ejected
    /// unless it responds in time.
    Skipped { group: GroupIndex, device: DeviceId },
    /// Reads during the replica comparison have started rewriting blocks on which the replicas may disagree (rule 70).
    /// These count as new writes, so the blocks will appear in lists of changed blocks.
    WritesBack { group: GroupIndex },
    /// A member has caught up and lacks no blocks.
    CaughtUp { group: GroupIndex, device: DeviceId },
    /// A device reconnected with fewer commits than it had acknowledged. It is compared with the others before being
    /// used again (rule 27).
    LostCommits {
        device: DeviceId,
        /// Highest commit sequence that the device had acknowledged.
        expected: CommitSeq,
        /// Commit sequence that the device came back with.
        found: CommitSeq,
    },
    /// A member lacks a write that all members once had, so its device has lost commits (rule FD14).
    BehindWatermark { group: GroupIndex, device: DeviceId },
    /// A member has writes of this generation that the holder does not know, so the holder stops (rule FD15).
    MemoryReverted { device: DeviceId },
    /// A member has sent blocks that it had not verified, and one of them had a wrong checksum (rule 76).
    Mismatch {
        group: GroupIndex,
        device: DeviceId,
        /// The blocks of the read.
        range: BlockRange,
        /// Number of such responses of this member so far. Only powers of two cause a notice.
        count: u64,
    },
    /// Blocks were found damaged on a member.
    Damage {
        group: GroupIndex,
        device: DeviceId,
        range: BlockRange,
    },
    /// Damaged blocks on a member were rewritten from another member.
    Repaired {
        group: GroupIndex,
        device: DeviceId,
        /// Number of repaired blocks.
        blocks: u64,
    },
    /// A device can't copy blocks directly from another device of the group. For a while, copies between the two pass
    /// through this client.
    NotFetched {
        /// The member that was supposed to copy the blocks directly from `from`.
        device: DeviceId,
        /// The member that has the blocks.
        from: DeviceId,
        /// Error message from the member whose direct copy failed.
        message: String,
    },
    /// A member unexpectedly rejected a request.
    Refused {
        device: DeviceId,
        /// Error message from the device.
        message: String,
    },
    /// A new group configuration was committed.
    Configured {
        group: GroupIndex,
        epoch: Epoch,
        /// The new in-sync set, `I`.
        in_sync: Vec<DeviceId>,
        /// The new joining set, `J`.
        joining: Vec<DeviceId>,
    },
    /// The metadata service rejected a change of a replica group's membership.
    ChangeRefused {
        group: GroupIndex,
        /// Error message from the metadata service.
        message: String,
    },
    /// Flattening of a clone (copying all blocks of its origin snapshot into it) is stalled, because this range of the
    /// origin can't be read.
    OriginUnreadable(BlockRange),
    /// A member is out of space.
    Full { group: GroupIndex, device: DeviceId },
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Notice::Attached(generation) => write!(f, "volume attached (generation {generation})"),
            Notice::Fenced { seen } => write!(f, "a newer attachment (generation {seen}) has taken over the volume"),
            Notice::Phase {
                group,
                phase,
                waits_for,
            } => {
                write!(f, "group {group} is in state {phase:?}")?;
                if !waits_for.is_empty() {
                    f.write_str(", waiting for devices")?;
                    for device in waits_for {
                        write!(f, " {device}")?;
                    }
                }
                Ok(())
            }
            Notice::Behind { group, device } => write!(
                f,
                "group {group}: the replica on device {device} is lagging behind on writes"
            ),
            Notice::Skipped { group, device } => write!(
                f,
                "group {group}: device {device} is not responding; resynchronizing the other replicas without it"
            ),
            Notice::WritesBack { group } => write!(
                f,
                "group {group}: until all replicas are checked for consistency, blocks that are read are also \
                 written back; the next incremental backup will include these blocks"
            ),
            Notice::CaughtUp { group, device } => {
                write!(f, "group {group}: the replica on device {device} has caught up")
            }
            Notice::LostCommits {
                device,
                expected,
                found,
            } => write!(
                f,
                "device {device} has lost acknowledged writes: it had acknowledged commit {expected}, but \
                 reconnected at commit {found}; its replicas are resynchronized before use"
            ),
            Notice::BehindWatermark { group, device } => write!(
                f,
                "group {group}: device {device} has lost acknowledged writes; its replica is resynchronized before use"
            ),
            Notice::MemoryReverted { device } => write!(
                f,
                "device {device} has writes of this attachment that this process does not remember: its host was \
                 probably reverted to a snapshot with memory. The attachment ends; start its guest again"
            ),
            Notice::Mismatch {
                group,
                device,
                range,
                count,
            } => write!(
                f,
                "group {group}: a read of blocks {range} from device {device} had a wrong checksum ({count} so far), \
                 and is repeated; if this recurs and no damage is reported, check that disk, the memory of both hosts, \
                 and the network"
            ),
            Notice::Damage { group, device, range } => {
                write!(
                    f,
                    "group {group}: blocks {range} are damaged on device {device}; they will be repaired as soon as \
                     another replica is readable"
                )
            }
            Notice::Repaired { group, device, blocks } => write!(
                f,
                "group {group}: repaired {blocks} damaged blocks on device {device} from another replica"
            ),
            Notice::NotFetched { device, from, message } => write!(
                f,
                "device {device} can't read from device {from} ({message}): data between them is temporarily copied \
                 through this client; check the network between their nodes"
            ),
            Notice::Refused { device, message } => write!(f, "device {device} rejected a request: {message}"),
            Notice::Configured {
                group,
                epoch,
                in_sync,
                joining,
            } => {
                write!(f, "group {group} is at epoch {epoch}; replicas in sync:")?;
                in_sync.iter().try_for_each(|device| write!(f, " {device}"))?;
                if !joining.is_empty() {
                    f.write_str(", being rebuilt:")?;
                    joining.iter().try_for_each(|device| write!(f, " {device}"))?;
                }
                Ok(())
            }
            Notice::ChangeRefused { group, message } => {
                write!(
                    f,
                    "group {group}: the metadata servers rejected a change to the replica set: {message}"
                )
            }
            Notice::OriginUnreadable(range) => write!(
                f,
                "flattening the clone can't finish, because its origin can't be read at blocks {range}: see `cairn \
                 status`"
            ),
            Notice::Full { group, device } => {
                write!(f, "group {group}: device {device} is full: add devices or discard data")
            }
        }
    }
}
