//! Limits and timeouts of a coordinator.

use std::time::Duration;

use crate::ids::Seq;
use crate::limits::{FRAME_BLOCKS_MAX, MEMBERS_MAX, READ_GRANT_MS, READ_GRANT_TRUSTED_MS};
use crate::planted::Planted;

/// Limits and timeouts of the client-side state machine that replicates a volume's I/O. Tests can set them to tiny
/// values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicationLimits {
    /// Maximum bytes of acknowledged writes that may await one member's response in a group. Beyond this, the member is
    /// sent no more writes.
    pub lag_bytes_max: u64,
    /// Maximum number of acknowledged writes that may await one member's response in a group. Beyond this, the member
    /// is sent no more writes.
    pub lag_ops_max: usize,
    /// Maximum number of extents in a member's dirty map (the record of the blocks it lacks), at about 30 bytes each.
    /// Beyond this, entire chunks are marked dirty.
    pub dirty_runs_max: usize,
    /// Maximum number of data blocks in one copy between replicas.
    pub copy_blocks: u32,
    /// Maximum number of full-size copies in flight to one member of a group.
    pub copies_in_flight: usize,
    /// Time for which a member is not asked to copy blocks directly from another member that it failed to reach.
    pub fetch_pause: Duration,
    /// Timeout for requests to list or read blocks that are to be copied to another member. It counts from the source's
    /// last progress (rules 73 and OL2). After it, the source gets no more such requests until it responds.
    pub source_timeout: Duration,
    /// Minimum delay before a read without a response is hedged to another member.
    pub hedge_min: Duration,
    /// Maximum delay before a read without a response counts as late. Rule OL1 decides when it is hedged.
    pub hedge_max: Duration,
    /// Delay before retrying a request that a device rejected.
    pub retry_pause: Duration,
    /// Maximum number of operations that may be queued while a group can't serve I/O yet.
    pub queued_max: usize,
    /// Time for which a read grant (lease) is relied on, counted from when the request was sent.
    pub grant_trusted: Duration,
    /// Time to wait at attach for a member that refused the connection, once enough other members are available.
    pub refused_timeout: Duration,
    /// Minimum time to wait at attach for an unresponsive member. Within its bounds, the wait is four times as long as
    /// the other members took to become available.
    pub unresponsive_timeout_min: Duration,
    /// Maximum time that guests wait at attach for an unresponsive member.
    pub unresponsive_timeout_max: Duration,
    /// Time to wait, when attaching a volume, for a connected replica to acknowledge the `Seal` request that fences off
    /// earlier clients. The replica may be waiting for an earlier client's read leases to expire (rule 8).
    pub seal_timeout: Duration,
    /// Time that guests wait for the replica comparison at attach before their I/O is served anyway (rule 69). Waiting
    /// out a short comparison is cheaper, because reads during it may have to rewrite their blocks.
    pub early_after: Duration,
    /// Maximum time for which an unresponsive replica may delay a read while the replicas are being compared at
    /// startup. Also bounds how long it may delay the comparison itself when an operation such as a snapshot is waiting
    /// (rule 31).
    pub reconcile_timeout: Duration,
    /// Maximum number of times the replica comparison at attach restarts because a member arrived late.
    pub reconcile_restarts_max: u32,
    /// Number of writes below its watermark that are compared when a member returns to another holder (rule FD9).
    pub rechecked_writes: u64,
    /// Interval between health checks of the members.
    pub health_interval: Duration,
    /// Minimum write latency for a member to count as slow. It must also exceed the bound set by `slow_factor`.
    pub slow_min: Duration,
    /// Factor by which a member's write latency must exceed that of a quorum for it to count as slow.
    pub slow_factor: u32,
    /// Replaces `slow_min` for a member whose ejection would shrink the quorum. It is longer, because such an ejection
    /// reduces durability.
    pub slow_needed_min: Duration,
    /// Time for which a member may be unhealthy during normal I/O before it is ejected.
    pub eject_after: Duration,
    /// Time for which a replica may be unhealthy before it is ejected, once it has missed so many extents that the
    /// client can no longer track them exactly. Shorter than the usual `eject_after`.
    pub eject_inexact_after: Duration,
    /// Time for which a member must be free of trouble to count as healthy again.
    pub healthy_after: Duration,
    /// Initial backoff before an ejected member may rejoin. It doubles with each ejection.
    pub rejoin_min: Duration,
    /// Maximum backoff before an ejected member may rejoin. Staying in sync for longer than this resets the backoff to
    /// `rejoin_min`.
    pub rejoin_max: Duration,
    /// Maximum number of a volume's replication groups for which one device may be catching up as a new replica at the
    /// same time.
    pub joining_groups_max: usize,
    /// Initial backoff after a request to meta got no response. It doubles with each failure.
    pub meta_retry_min: Duration,
    /// Maximum backoff after a request to meta got no response.
    pub meta_retry_max: Duration,
    /// Time after its last response for which the metadata service counts as reachable. Group membership changes are
    /// planned only while it does.
    pub meta_fresh: Duration,
    /// Number of writes to one replication group after which the client re-attaches the volume. That resets the write
    /// sequence numbers before they run out.
    pub renew_after: u64,
    /// Maximum number of writes to one replication group between attaching and detaching the volume. Further writes
    /// fail.
    pub writes_max: u64,
    /// Timeout for each stage of taking a snapshot: waiting for the groups' replica comparisons, for the in-flight
    /// writes that belong to the snapshot, and for meta's commit.
    pub attempt_timeout: Duration,
    /// Whether the holder is one of Cairn's own jobs, whose writes must leave room for guests (rule RM1).
    pub is_job: bool,
    /// The deliberate bug to inject, to check that the tests detect it.
    pub planted: Planted,
}

impl ReplicationLimits {
    /// The production values.
    pub const DEFAULT: ReplicationLimits = ReplicationLimits {
        lag_bytes_max: 16 << 20,
        lag_ops_max: 1024,
        dirty_runs_max: 1 << 18,
        copy_blocks: 64,
        copies_in_flight: 4,
        fetch_pause: Duration::from_secs(30),
        source_timeout: Duration::from_secs(5),
        hedge_min: Duration::from_millis(5),
        hedge_max: Duration::from_millis(200),
        retry_pause: Duration::from_millis(500),
        queued_max: 4096,
        grant_trusted: Duration::from_millis(READ_GRANT_TRUSTED_MS),
        refused_timeout: Duration::from_millis(100),
        unresponsive_timeout_min: Duration::from_millis(100),
        unresponsive_timeout_max: Duration::from_millis(300),
        seal_timeout: Duration::from_millis(READ_GRANT_MS + 300),
        early_after: Duration::from_millis(250),
        reconcile_timeout: Duration::from_millis(500),
        reconcile_restarts_max: 2,
        rechecked_writes: 256,
        health_interval: Duration::from_millis(250),
        slow_min: Duration::from_millis(100),
        slow_factor: 10,
        slow_needed_min: Duration::from_secs(1),
        eject_after: Duration::from_secs(10),
        eject_inexact_after: Duration::from_secs(1),
        healthy_after: Duration::from_secs(1),
        rejoin_min: Duration::from_secs(1),
        rejoin_max: Duration::from_secs(600),
        joining_groups_max: 2,
        meta_retry_min: Duration::from_millis(100),
        meta_retry_max: Duration::from_secs(2),
        meta_fresh: Duration::from_secs(1),
        renew_after: Seq::MAX.get() / 2,
        writes_max: Seq::MAX.get() - (1 << 24),
        attempt_timeout: Duration::from_secs(10),
        is_job: false,
        planted: Planted::Nothing,
    };
}

/// Interval at which a holder checks whether it can confirm a change of the number of replicas, and repeats that.
pub(crate) const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Time for which a read waits for copies or for its only known source, before the group is compared again (rule 75).
pub(super) const BLOCKED_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of device slots in a group, for current, former and prospective members.
pub(super) const SLOTS_MAX: usize = 32;

const _: () = assert!(MEMBERS_MAX <= SLOTS_MAX);

/// Number of additional 64 MiB chunks whose allocation state is prefetched when checking whether a range already reads
/// as zeroes. Saves round trips while a client zeroes a volume sequentially (rule 54).
pub(super) const BLANK_AHEAD_CHUNKS: u32 = 16;

/// Maximum number of separately zeroed extents in a range for which a request to zero it is still skipped as redundant.
/// With more, the zeroes are written anyway, which merges the extents and shrinks the device's index.
pub(super) const BLANK_RUNS_MAX: usize = 32;

/// Minimum size, in blocks, of a read whose member is chosen by the 1 MiB stripe that it starts in. Smaller reads go to
/// the member with the lowest expected wait (rule RD1).
pub(super) const LONG_READ_BLOCKS_MIN: u32 = 32;

/// Maximum factor by which one response time counts as above the expected one. A single outlier then diverts no reads.
pub(super) const READ_OUTLIER_FACTOR: u32 = 4;

/// Maximum number of blocks that a member is assumed to read in parallel. A burst is thus spread over equal members
/// before their service times are known.
pub(super) const READ_PARALLELISM_MAX: u32 = 256;

/// Time without a read after which a member gets a trial read (rule RD2).
pub(super) const TRIAL_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum number of reads that pass a member over before it gets a trial read. Without it, a guest that reads rarely
/// would have each read served by all members.
pub(super) const TRIAL_READS_MIN: u32 = 32;

/// Number of blocks that must be read to pay for one block of a hedge or a trial read (rule OL1).
pub(super) const READS_PER_DUPLICATE: u32 = 20;

/// Maximum size of the duplicate reads that can be saved up, in blocks: one trial read and one hedge of the largest
/// size.
pub(super) const HEDGE_CREDIT_BLOCKS_MAX: u32 = 2 * FRAME_BLOCKS_MAX;

/// Maximum number of duplicate reads that can be saved up. Small ones cost a hard disk almost as much as large ones.
pub(super) const HEDGE_CREDIT_READS_MAX: u32 = 4;

/// Time after which an empty budget pays for one more small hedge (rule OL1).
pub(super) const HEDGE_REFILL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum size of that hedge, in blocks.
pub(super) const HEDGE_REFILL_BLOCKS: u32 = 16;

/// Response time at which a replica counts as saturated. If all are, a hedge can't help (rule OL1). Longer times are
/// not used to rank members, because they show the length of a queue and not the speed of a member (rule OL4).
pub(super) const SATURATED_LATENCY: Duration = Duration::from_millis(200);

/// Multiple of the usual time between a replica's responses after which its silence counts as a stall. The reads of a
/// stalled replica are hedged regardless of the budget.
pub(super) const STALL_GAP_FACTOR: u32 = 4;

/// Multiple of the usual response time after which one read counts as stalled, although its replica responds to others.
pub(super) const STALL_RESPONSE_FACTOR: u32 = 4;

/// Minimum duration of a stall. It is longer than a busy host's scheduler delays a thread, and leaves a hedge the time
/// to complete within the 100 ms that a faulty node may cost a guest.
pub(super) const STALL_MIN: Duration = Duration::from_millis(40);

/// Time without any read after which the response times of a replica no longer say what is usual.
pub(super) const RESPONSE_TIMES_IDLE_MAX: Duration = Duration::from_secs(5);

/// Interval at which the late reads that were not hedged are considered again.
pub(super) const HEDGE_RECHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Number of single-block copies that may be in flight in place of one full-size copy.
pub(super) const SMALL_COPIES_PER_COPY: u32 = 8;

/// Maximum number of device pairs that the client remembers as unable to connect to each other, and so unable to copy
/// blocks directly.
pub(super) const CUT_PAIRS_MAX: usize = 256;
/// Maximum number of groups for which debug builds check all groups' invariants after every event.
pub(crate) const CHECKED_GROUPS_MAX: usize = 8;

/// Maximum number of extents of lost blocks (unreadable on every replica) that are tracked exactly. Beyond this, entire
/// chunks count as lost.
pub(super) const LOST_RUNS_MAX: usize = 1 << 18;

/// Number of blocks found missing on one member at which the replica comparison at attach counts as long, so that guest
/// I/O starts without waiting for it.
pub(super) const EARLY_REPAIRS_MIN: u64 = 256;

/// Number of blocks in a group's unacknowledged writes at which further data writes wait. Applies only while the
/// replica comparison is unfinished and a member is missing, to bound the reserved space that these writes may take on
/// a full device.
pub(super) const EARLY_WRITE_BLOCKS_MAX: u32 = 128;

/// Time for which a query for changed or allocated blocks waits for the replicas to be reconciled, counted from when
/// the group started serving other I/O. After that, a changed-blocks query shortens the timeouts for missing replicas,
/// and an allocation query reports every block as allocated. In a group that was served before, it does so at once.
/// From the same moment on, a read no longer waits long for one slow replica.
pub(super) const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which a single request without a response makes a member count as unresponsive, even if it serves other
/// requests.
pub(super) const HANG_MAX: Duration = Duration::from_secs(60);

/// Minimum delay in the firing of a timer that is taken as a sign that the client process was paused.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(50);

/// Maximum number of recorded intervals during which the client process was paused, as detected by late timers.
pub(super) const PAUSES_MAX: usize = 256;

/// Time for which a member is assumed to be full after it last rejected a write for lack of space.
pub(super) const FULL_REMEMBERED: Duration = Duration::from_secs(300);

/// Minimum time between two log lines about the same full member. A write may wait for space for days, and is retried
/// each second.
pub(super) const FULL_NOTICE_INTERVAL: Duration = Duration::from_secs(300);

/// Maximum number of sets of presumably lost blocks in a group. Each set holds blocks that no replica could read but
/// that a later write may have replaced, for example those of one deleted snapshot.
pub(super) const BURIED_MAX: usize = 256;

/// Initial delay before devices are notified of which snapshots their replicas hold completely, or polled for remaining
/// index pages of deleted snapshots. It doubles each round.
pub(super) const VIEWS_PAUSE_MIN: Duration = Duration::from_millis(2);
/// Maximum delay between rounds of notifying devices of which snapshots their replicas hold completely, and polling
/// them for remaining index pages of deleted snapshots.
pub(super) const VIEWS_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Delay before a flattening tries the blocks again that it could not read from the origin.
pub(super) const FLATTEN_PASS_PAUSE: Duration = Duration::from_secs(3);

/// Maximum number of outstanding `Views` requests (which carry the volume's table of snapshots) to a device before it
/// counts as unavailable.
pub(super) const VIEWS_OPEN_MAX: usize = 512;

/// Maximum time for which a client withholds write acknowledgements to keep a multi-volume snapshot consistent, even if
/// the metadata leader requests longer.
pub(super) const HOLD_MAX: Duration = Duration::from_secs(2);

/// Number of damaged, undecided writes at which a comparison pauses (rule FD6).
pub(super) const UNDECIDED_DAMAGE_MAX: usize = 1024;
/// Maximum number of write-backs for which a group remembers the version that they have replaced (rule FD9).
pub(crate) const WRITE_BACK_BASES_MAX: usize = 1024;

/// Minimum time between two attempts to serve a read that waits for a damaged block: from the members that have
/// reported the damage (rule FD7), or from devices that are not in sync (rule FD18).
pub(super) const DAMAGED_READ_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a group reports that it waits for a device (rule FD8).
pub(super) const WAIT_REPORTED_AFTER: Duration = Duration::from_secs(2);

/// Time after the end of a wait during which the awaited member may not join, so that it is ejected (rule FD11).
pub(super) const EJECTION_AFTER_WAIT_MAX: Duration = Duration::from_secs(30);

/// Time for which a device's report of a lost index counts. The device repeats it every 2 s.
pub(super) const INDEX_LOSS_REPORT_VALID: Duration = Duration::from_secs(5);

/// Maximum number of damaged blocks recorded per group member in order to count each only once.
pub(super) const DAMAGE_NOTED_MAX: usize = 4096;

const _: () = assert!(ReplicationLimits::DEFAULT.copy_blocks <= FRAME_BLOCKS_MAX);

const _: () = assert!(ReplicationLimits::DEFAULT.renew_after < ReplicationLimits::DEFAULT.writes_max);

// Undoing a write that full members rejected (rule 40) needs at most one further write number per block.
const _: () = assert!(
    ReplicationLimits::DEFAULT.writes_max + ReplicationLimits::DEFAULT.queued_max as u64 * FRAME_BLOCKS_MAX as u64
        <= Seq::MAX.get()
);

impl Default for ReplicationLimits {
    fn default() -> ReplicationLimits {
        ReplicationLimits::DEFAULT
    }
}
