//! Bounds of a coordinator, and the planted bugs that the checkers must find.

use std::time::Duration;

use crate::ids::Seq;
use crate::limits::{FRAME_BLOCKS_MAX, MEMBERS_MAX, READ_GRANT_MS, READ_GRANT_TRUSTED_MS};
use crate::planted::Planted;

/// Bounds of a coordinator. They can be set tiny for tests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicationLimits {
    /// Bytes of acknowledged writes that one member of a group may leave unanswered before it gets no more data.
    pub lag_bytes_max: u64,
    /// The same, counted in writes.
    pub lag_ops_max: usize,
    /// Runs of blocks that a member's dirty map notes, with some 30 bytes for each. Further blocks count as whole
    /// chunks.
    pub dirty_runs_max: usize,
    /// Blocks of one replica.
    pub copy_blocks: u32,
    /// Copies of that size to one member of a group at a time.
    pub copies_in_flight: usize,
    /// How long a member that could not reach another one is not told to fetch from it.
    pub fetch_pause: Duration,
    /// A member that leaves a list or a copy for another member unanswered for so long is asked for no more until it
    /// answers.
    pub source_timeout: Duration,
    /// An unanswered read is sent to another member after at least this long.
    pub hedge_min: Duration,
    /// And after at most this long.
    pub hedge_max: Duration,
    /// The pause before a device is asked again for something that it refused.
    pub retry_pause: Duration,
    /// Operations that may wait for a group to be served.
    pub queued_max: usize,
    /// How long a read grant is trusted, counted from the sending of the request.
    pub grant_trusted: Duration,
    /// At attach, when enough members are there: how long to wait for one whose connection was refused.
    pub refused_timeout: Duration,
    /// The same for one that is silent: four times as long as the others took, but at least this, ...
    pub silent_timeout_min: Duration,
    /// ... and at most this.
    pub silent_timeout_max: Duration,
    /// The same for one that is connected and has not answered the seal: it may wait for an older holder's read grants
    /// (rule 8).
    pub seal_timeout: Duration,
    /// How long guests wait for a comparison before they are served early (rule 69). A short one spares write-backs.
    pub early_after: Duration,
    /// How long a member may hold up an early read, or a comparison that somebody waits for (rule 31).
    pub reconcile_timeout: Duration,
    /// How often a comparison may begin anew because a member came late.
    pub reconcile_restarts_max: u32,
    /// How often the health of members is checked.
    pub health_interval: Duration,
    /// A member is slow if its writes take this long, ...
    pub slow_min: Duration,
    /// ... and so many times as long as those of a quorum.
    pub slow_factor: u32,
    /// Replaces `slow_min` for a member whose ejection shrinks the quorum. It is longer, because such an ejection costs
    /// durability.
    pub slow_needed_min: Duration,
    /// After so long in trouble a member of a served group is to be ejected.
    pub eject_after: Duration,
    /// The same for a member whose dirty map is not exact any more.
    pub eject_inexact_after: Duration,
    /// A member must be well for so long to count as well again.
    pub well_after: Duration,
    /// The first pause before an ejected member may join again; it doubles with each ejection, ...
    pub rejoin_min: Duration,
    /// ... up to this. A member that has stayed in sync for longer than this starts with the first pause again.
    pub rejoin_max: Duration,
    /// Groups of a volume that one device may join at a time.
    pub joining_groups_max: usize,
    /// The first pause after a question that meta did not answer; it doubles.
    pub meta_retry_min: Duration,
    /// The longest such pause.
    pub meta_retry_max: Duration,
    /// How long meta counts as reachable after an answer. A change is wanted only while it does.
    pub meta_fresh: Duration,
    /// After so many writes to one group another attachment is wanted, whose write numbers begin anew.
    pub renew_after: u64,
    /// The most writes that one group takes; further ones fail.
    pub writes_max: u64,
    /// How long an attempt to take a snapshot waits: for the groups, for the writes below its cut, and for its commit.
    pub attempt_timeout: Duration,
    /// A planted bug.
    pub planted: Planted,
}

impl ReplicationLimits {
    /// What production uses.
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
        silent_timeout_min: Duration::from_millis(100),
        silent_timeout_max: Duration::from_millis(300),
        seal_timeout: Duration::from_millis(READ_GRANT_MS + 300),
        early_after: Duration::from_millis(250),
        reconcile_timeout: Duration::from_millis(500),
        reconcile_restarts_max: 2,
        health_interval: Duration::from_millis(250),
        slow_min: Duration::from_millis(100),
        slow_factor: 10,
        slow_needed_min: Duration::from_secs(1),
        eject_after: Duration::from_secs(10),
        eject_inexact_after: Duration::from_secs(1),
        well_after: Duration::from_secs(1),
        rejoin_min: Duration::from_secs(1),
        rejoin_max: Duration::from_secs(600),
        joining_groups_max: 2,
        meta_retry_min: Duration::from_millis(100),
        meta_retry_max: Duration::from_secs(2),
        meta_fresh: Duration::from_secs(1),
        renew_after: Seq::MAX.get() / 2,
        writes_max: Seq::MAX.get() - (1 << 24),
        attempt_timeout: Duration::from_secs(10),
        planted: Planted::Nothing,
    };
}

/// Slots of a group: for its members, and for devices that were members or may become one.
pub(super) const SLOTS_MAX: usize = 32;

const _: () = assert!(MEMBERS_MAX <= SLOTS_MAX);

/// Further chunks of a group that one question covers while a client zeroes chunk after chunk (rule 54).
pub(super) const BLANK_AHEAD_CHUNKS: u32 = 16;

/// Runs of earlier zeroes that still count as blank. More are written over, which makes the device's index smaller.
pub(super) const BLANK_RUNS_MAX: usize = 32;

/// So many copies of single blocks may be under way in the place of a whole one.
pub(super) const SMALL_COPIES_PER_COPY: u32 = 8;

/// Pairs of devices that an attachment remembers as unable to connect.
pub(super) const CUT_PAIRS_MAX: usize = 256;
/// With debug assertions, up to so many groups are all checked after each event.
pub(crate) const CHECKED_GROUPS_MAX: usize = 8;

/// Runs of lost blocks that are noted exactly. Further blocks count as whole chunks.
pub(super) const LOST_RUNS_MAX: usize = 1 << 18;

/// Guests do not wait for a comparison in which a member lacks so many blocks.
pub(super) const EARLY_REPAIRS_MIN: u64 = 256;

/// While a member is missing, further early writes of data wait when so many blocks of a group are open.
pub(super) const EARLY_WRITE_BLOCKS_MAX: u32 = 128;

/// For how long of early I/O a list or a block status waits for the comparison. Then the list makes the group
/// impatient, and the status says "data".
pub(super) const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// A member that leaves one request unanswered for so long counts as silent, whatever else it answers.
pub(super) const HANG_MAX: Duration = Duration::from_secs(60);

/// A timer that is handled so late shows that the holder did not run.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(50);

/// Such pauses that are remembered.
pub(super) const PAUSES_MAX: usize = 256;

/// For how long after its last refusal a member is expected to be full.
pub(super) const FULL_REMEMBERED: Duration = Duration::from_secs(300);

/// Deleted views whose lost blocks are remembered with their cut.
pub(super) const BURIED_MAX: usize = 256;

/// The first pause before devices get their marks, or are asked whether pages are left. It doubles, ...
pub(super) const VIEWS_PAUSE_MIN: Duration = Duration::from_millis(2);
/// ... up to this.
pub(super) const VIEWS_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Tables that a device may leave unanswered before it counts as away.
pub(super) const VIEWS_OPEN_MAX: usize = 512;

/// The longest time for which acknowledgements are held back, whatever the leader asks.
pub(super) const HOLD_MAX: Duration = Duration::from_secs(2);

/// Damaged blocks of one member of a group that are noted, so that each is counted once.
pub(super) const DAMAGE_NOTED_MAX: usize = 4096;

const _: () = assert!(ReplicationLimits::DEFAULT.copy_blocks <= FRAME_BLOCKS_MAX);

const _: () = assert!(ReplicationLimits::DEFAULT.renew_after < ReplicationLimits::DEFAULT.writes_max);

// The old content of writes that full members refuse is written again (rule 40). That takes at most one number per
// block.
const _: () = assert!(
    ReplicationLimits::DEFAULT.writes_max + ReplicationLimits::DEFAULT.queued_max as u64 * FRAME_BLOCKS_MAX as u64
        <= Seq::MAX.get()
);

impl Default for ReplicationLimits {
    fn default() -> ReplicationLimits {
        ReplicationLimits::DEFAULT
    }
}

macro_rules! planted {
    ($($name:ident: $bug:ident,)*) => {
        impl ReplicationLimits {
            $(pub(super) fn $name(&self) -> bool {
                self.planted.is(Planted::$bug)
            })*
        }
    };
}

planted! {
    ack_at_one_copy: AckAtOneCopy,
    read_from_lagging: ReadFromLagging,
    skip_reconcile: SkipReconcile,
    ignore_fenced: IgnoreFenced,
    eject_without_commit: EjectWithoutCommit,
    resync_by_highest: ResyncByHighest,
    joiner_counted: JoinerCounted,
    propose_before_repair: ProposeBeforeRepair,
    unvouched_read: StaleReadAfterTakeOver,
    answer_unverified: AnswerUnverified,
    lost_too_early: LostTooEarly,
    found_stays_lost: FoundStaysLost,
    only_copy_swapped: OnlyCopySwapped,
    blank_after_write: BlankAfterWrite,
    stable_too_early: StableTooEarly,
    returned_ignored: ReturnedIgnored,
    late_repair_ignored: LateRepairIgnored,
    no_early_io: NoEarlyIo,
    no_write_back: NoWriteBack,
    early_read_of_one: EarlyReadOfOne,
    open_write_not_compared: OpenWriteNotCompared,
    joiner_told_stable: JoinerToldStable,
    old_watermark_trusted: OldWatermarkTrusted,
    whole_rejoin: WholeRejoin,
    impatient: Impatient,
    answer_without_config: AnswerWithoutConfig,
    write_before_describe: WriteBeforeDescribe,
    new_group_below_cut: NewGroupBelowCut,
    new_group_unannounced: NewGroupUnannounced,
    reused_number: ReusedNumber,
    late_table: LateTable,
    early_proposal: EarlyProposal,
    holders_of_one_layer: HoldersOfOneLayer,
    ack_before_all_closed: AckBeforeAllClosed,
    origin_ended_early: OriginEndedEarly,
}
