//! Deliberately planted bugs, enabled one at a time to validate the tests and checkers: each bug must be detected.
//!
//! The code at each bug's location calls [`Planted::is`]. Without the feature `canary` that is always false, and the
//! compiler removes the bug.

use std::fmt;

/// True if this build contains the planted bugs. Such a build is only for tests, never for real data.
pub const BUILT_IN: bool = cfg!(feature = "canary");

macro_rules! planted {
    ($($(#[$doc:meta])* $name:ident = ($words:literal, $where:literal),)*) => {
        /// Selects the deliberately planted bug to enable, if any.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        pub enum Planted {
            /// No bug.
            #[default]
            Nothing,
            $($(#[$doc])* $name,)*
        }

        impl Planted {
            /// All planted bugs, excluding `Nothing`.
            pub const ALL: &'static [Planted] = &[$(Planted::$name,)*];

            /// Returns the bug's name as used on the command line.
            pub const fn name(self) -> &'static str {
                match self {
                    Planted::Nothing => "none",
                    $(Planted::$name => $words,)*
                }
            }

            /// Returns the name of the component that contains the bug.
            pub const fn component(self) -> &'static str {
                match self {
                    Planted::Nothing => "",
                    $(Planted::$name => $where,)*
                }
            }
        }
    };
}

planted! {
    /// Planted bug: a write is acknowledged before it is flushed.
    AckBeforeFlush = ("ack-before-flush", "store"),
    /// Planted bug: crash recovery drops the damaged writes of the last batch without recording a doubt (rule FD1).
    DoubtForgotten = ("doubt-forgotten", "store"),
    /// Planted bug: a device that has lost commits does not mark its replicas (rule FD2).
    LostCommitsUnmarked = ("lost-commits-unmarked", "store"),
    /// Planted bug: a holder counts a member that has lost commits like any other (rule FD4).
    LostCommitsTrusted = ("lost-commits-trusted", "coordinator"),
    /// Planted bug: a holder discards a write in doubt without waiting for the missing member (rule FD5).
    DoubtIgnored = ("doubt-ignored", "coordinator"),
    /// Planted bug: a damaged write that was never acknowledged makes its blocks lost (rule FD6).
    UnacknowledgedDamageKept = ("unacknowledged-damage-kept", "coordinator"),
    /// Planted bug: a read of a damaged block fails while a device that may have it is down (rule FD7).
    DamagedReadFailsEarly = ("damaged-read-fails-early", "coordinator"),
    /// Planted bug: a resync overwrites a returning replica that has writes which the group has lost (rule FD9).
    NewerReplicaOverwritten = ("newer-replica-overwritten", "coordinator"),
    /// Planted bug: a probe counts a response that is in doubt (rule FD10).
    ProbeIgnoresDoubt = ("probe-ignores-doubt", "client"),
    /// Planted bug: a holder trusts a member that lacks a write below another member's watermark (rule FD14).
    WatermarkGapIgnored = ("watermark-gap-ignored", "coordinator"),
    /// Planted bug: a holder goes on although a member has writes that it has forgotten (rule FD15).
    ForgottenWritesIgnored = ("forgotten-writes-ignored", "coordinator"),
    /// Planted bug: a holder has dead spans closed, or an origin ended, before meta has stored the commits that this
    /// relies on (rule FD16).
    AmendedBeforeCommitsStored = ("amended-before-commits-stored", "coordinator"),
    /// Planted bug: a lost block is read from a device that is not in sync, whichever version it has (rule FD18).
    FallbackIgnoresVersion = ("fallback-ignores-version", "coordinator"),
    /// Planted bug: each late read is hedged, however slow the other replicas are (rule OL1).
    HedgesUnlimited = ("hedges-unlimited", "coordinator"),
    /// Planted bug: a read for a copy or of a snapshot times out although its source still delivers data (rule OL2).
    TimeoutByAge = ("timeout-by-age", "host"),
    /// Planted bug: optional copies go on while a member is slow, until it is ejected (rule OL3).
    CopiesIgnoreSlowMember = ("copies-ignore-slow-member", "coordinator"),
    /// Planted bug: reads go to the member with the lowest estimate although all members are saturated (rule OL4).
    SaturatedMembersRanked = ("saturated-members-ranked", "coordinator"),
    /// Planted bug: crash recovery accepts the last log record without verifying its data checksums.
    SkipDataChecksum = ("skip-data-checksum", "store"),
    /// Planted bug: blocks are reused while the write that supersedes them is still in flight.
    ReuseTooEarly = ("reuse-too-early", "store"),
    /// Planted bug: a discard leaves no tombstone that records when it happened, so a delayed older write can bring the
    /// data back.
    ForgetTombstones = ("forget-tombstones", "store"),
    /// Planted bug: compaction moves a block even though it was overwritten after being read.
    MoveUnchecked = ("move-unchecked", "store"),
    /// Planted bug: a block returns to its home although that place is in use, for example by a snapshot (rule HM3).
    HomeInUse = ("home-in-use", "store"),
    /// Planted bug: compressed blocks are committed without being decoded and checked first (rule CP2).
    CompressUnverified = ("compress-unverified", "store"),
    /// Planted bug: a block is pointed to its container even though it was overwritten after being read (rule CP3).
    CompressStale = ("compress-stale", "store"),
    /// Planted bug: a container is freed with the first of its blocks, although others still need it (rule CP4).
    ContainerFreedEarly = ("container-freed-early", "store"),
    /// Planted bug: a page of the free-space map is evicted from memory before the checkpoint that writes it is
    /// durable.
    MapPageLeavesEarly = ("map-page-leaves-early", "store"),
    /// Planted bug: blocks of the free-space map's journal are dropped before every page has been rewritten.
    MapJournalCutShort = ("map-journal-cut-short", "store"),
    /// Planted bug: a growth changes the first superblock copies before the new end of the device is durable (rule
    /// DG1).
    GrowthEndLast = ("growth-end-last", "store"),
    /// Planted bug: the store uses the new space of a device while a superblock copy has the old size (rule DG2).
    GrowthUsedEarly = ("growth-used-early", "store"),
    /// Planted bug: the store opens with the new size before it has completed an interrupted growth (rule DG3).
    GrowthLeftUnfinished = ("growth-left-unfinished", "store"),
    /// Planted bug: the journal of the free-space map continues its round after a growth has changed the number of
    /// pages (rule DG4).
    GrowthKeepsJournal = ("growth-keeps-journal", "store"),
    /// Planted bug: the store discards all blocks that its free-space map does not mark, including the log and the
    /// checkpoints, which recovery needs (rule DC1).
    DiscardByMap = ("discard-by-map", "store"),
    /// Planted bug: blocks can be allocated and written while their discard is in flight (rule DC2).
    DiscardUnreserved = ("discard-unreserved", "store"),
    /// Planted bug: the store commits a batch with one synchronous write and no flush, although the batch depends on
    /// earlier writes that are still unflushed.
    FlushNothingElse = ("flush-nothing-else", "store"),
    /// Planted bug: the store commits the record of a long write while its data is still being written (rule DS4).
    RecordBeforeData = ("record-before-data", "store"),
    /// Planted bug: the store drops entries from its list of recent block changes, but still claims that the list is
    /// complete for the period of those writes.
    RecentKeepsFloor = ("recent-keeps-floor", "store"),
    /// Planted bug: when a copy from another replica overwrites a block with older data, the store's list of recent
    /// block changes may still report the newer write that was undone.
    RecentTrustsReplicas = ("recent-trusts-copies", "store"),
    /// Planted bug: a device applies writes and copies that carry an outdated fencing token.
    GenerationIgnored = ("generation-ignored", "host"),
    /// Planted bug: a device confirms that it has fenced a volume's earlier writers before it has durably stored the
    /// new writer's fencing token.
    SealNotDurable = ("seal-not-durable", "host"),
    /// Planted bug: a device confirms to a volume's new writer that the previous one is fenced, before the previous
    /// one's read lease has expired.
    GrantIgnored = ("grant-ignored", "host"),
    /// Planted bug: a device confirms to a volume's new writer that the previous one is fenced, while writes of the
    /// previous one are still in flight.
    WritesOvertakeSeal = ("writes-overtake-seal", "host"),
    /// Planted bug: a device does not verify the checksums of incoming blocks.
    ChecksumUnverified = ("checksum-unverified", "host"),
    /// Planted bug: blocks fetched from another node are written even if the client that ordered the copy was fenced in
    /// the meantime.
    FetchIgnoresGeneration = ("fetch-ignores-generation", "host"),
    /// Planted bug: blocks fetched from another node are reported as durable before they are written.
    FetchAckedEarly = ("fetch-acked-early", "host"),
    /// Planted bug: a device ignores a volume's guaranteed IOPS (rule Q2).
    FloorIgnored = ("floor-ignored", "host"),
    /// Planted bug: a device gives all volumes the same scheduling weight (rule Q3).
    WeightIgnored = ("weight-ignored", "host"),
    /// Planted bug: a device accepts a capability from a key other than the one it names.
    FingerprintIgnored = ("fingerprint-not-compared", "host"),
/// Planted bug: a device accepts a group configuration that the root has not signed (rule T1).
UnsignedConfigTaken = ("unsigned-config-taken", "host"),
/// Planted bug: a device accepts a volume's table of snapshots although the cluster's root key has not signed it (rule
/// T2).
UnsignedTableTaken = ("unsigned-table-taken", "host"),
/// Planted bug: a replica lets a copy of absent or zero blocks overwrite a snapshot that it holds completely, and that
/// should therefore be immutable (rule T3).
FrozenViewChanged = ("frozen-view-changed", "host"),
    /// Planted bug: a device accepts a new group configuration or volume descriptor from metadata servers that a
    /// recovery has since replaced.
    OldConfigTaken = ("old-configuration-taken", "host"),
    /// Planted bug: a device accepts a volume's new writer whose access token comes from metadata servers that a
    /// disaster recovery has since replaced.
    OldCapabilityTaken = ("old-capability-taken", "host"),
    /// Planted bug: a node abandons its devices when metadata servers of another cluster respond.
    NodesObeyEmptyServer = ("nodes-obey-empty-server", "node"),
    /// Planted bug: devices receive their replica group's configuration only on connect, yet count towards quorums
    /// after it has changed.
    AnswerWithoutConfig = ("answer-without-config", "coordinator"),
    /// Planted bug: when a volume's name, size, key or settings change, its devices receive the updated record only on
    /// their next connect.
    WriteBeforeDescribe = ("write-before-describe", "coordinator"),
    /// Planted bug: a replica group added by a resize numbers its writes from 1. A snapshot includes all writes up to
    /// some number, so these writes appear to belong to a snapshot taken earlier.
    NewGroupBelowCut = ("new-group-below-cut", "coordinator"),
    /// Planted bug: a group added by a resize is written before an older group has stored the volume's new size, so a
    /// metadata recovery could miss the added group.
    NewGroupUnannounced = ("new-group-unannounced", "coordinator"),
    /// Planted bug: a write is acknowledged as soon as it is durable on one replica.
    AckAtOneCopy = ("ack-at-one-copy", "coordinator"),
    /// Planted bug: reads go to members that are known to lack blocks of the range.
    ReadFromLagging = ("read-from-lagging", "coordinator"),
    /// Planted bug: a client that has just attached a volume serves a replica group's I/O without first comparing the
    /// replicas.
    SkipReconcile = ("skip-reconcile", "coordinator"),
    /// Planted bug: a client keeps using a volume after it has seen a newer fencing token, which means that another
    /// client has taken over.
    IgnoreFenced = ("ignore-fenced", "coordinator"),
    /// Planted bug: replicas are ejected from their group without the metadata service committing the change.
    EjectWithoutCommit = ("eject-without-commit", "coordinator"),
    /// Planted bug: the resync of a rejoining replica overwrites blocks only with newer data, so an unacknowledged
    /// write of an earlier client survives on that replica.
    ResyncByHighest = ("resync-by-highest-version", "coordinator"),
    /// Planted bug: replicas that are still being backfilled count towards the write quorum.
    JoinerCounted = ("joiner-counted-in-quorum", "coordinator"),
    /// Planted bug: an ejection is proposed before the repair copies among the remaining members are durable.
    ProposeBeforeRepair = ("propose-before-repair", "coordinator"),
    /// Planted bug: reads complete without the replicas confirming that no other client has taken over the volume.
    StaleReadAfterTakeOver = ("stale-read-after-take-over", "coordinator"),
    /// Planted bug: the client does not verify the checksums in read responses.
    AnswerUnverified = ("answer-unverified", "coordinator"),
    /// Planted bug: after a checksum mismatch, the client does not ask the member to verify its blocks (rule 76).
    MismatchNotRechecked = ("mismatch-not-rechecked", "coordinator"),
    /// Planted bug: a block that one member can't read is declared lost, even if other members have it.
    LostTooEarly = ("lost-too-early", "coordinator"),
    /// Planted bug: a block stays marked as lost after a replica comparison has copied good content for it.
    FoundStaysLost = ("found-stays-lost", "coordinator"),
    /// Planted bug: a replica move ejects the old device even if that leaves the new one with the only replica.
    OnlyCopySwapped = ("only-copy-swapped", "coordinator"),
    /// Planted bug: a read that overflowed dirty maps keep from the healthy members waits for the faulty one.
    BlockedReadWaits = ("blocked-read-waits", "coordinator"),
    /// Planted bug: after a restart, the store reports its lost blocks only once they have been read again.
    LossForgotten = ("loss-forgotten", "store"),
    /// Planted bug: blocks once found blank (absent or zero) are still treated as blank after a write.
    BlankAfterWrite = ("blank-after-write", "coordinator"),
    /// Planted bug: the stable watermark (the version up to which all in-sync members have every write) covers writes
    /// that they may not have yet.
    StableTooEarly = ("stable-too-early", "coordinator"),
    /// Planted bug: replicas that a client has written off in favor of a replacement device stay unused after they
    /// return, because the client does not re-attach the volume with a new fencing token.
    ReturnedIgnored = ("returned-ignored", "coordinator"),
    /// Planted bug: a comparison of replicas restarts without one of them while a copy read from that replica is still
    /// in flight. The copy can later deliver newer data than the comparison found.
    LateRepairIgnored = ("late-repair-ignored", "coordinator"),
    /// Planted bug: guest I/O waits until the replica comparison has finished.
    NoEarlyIo = ("no-early-io", "coordinator"),
    /// Planted bug: a read during the replica comparison returns a block on which members disagree, without first
    /// rewriting it on a quorum. A later read can then return different data.
    NoWriteBack = ("no-write-back", "coordinator"),
    /// Planted bug: a read during the replica comparison completes with the response of a single member.
    EarlyReadOfOne = ("early-read-of-one", "coordinator"),
    /// Planted bug: a replica comparison skips blocks that an in-flight write has reached on some member.
    OpenWriteNotCompared = ("open-write-not-compared", "coordinator"),
    /// Planted bug: the stable watermark, which tells a member that it has every write up to some version, is also sent
    /// to members that are still being filled.
    JoinerToldStable = ("joiner-told-stable", "coordinator"),
    /// Planted bug: a joining replica accepts the stable watermark of a delayed write (rule 30).
    JoinerTakesStable = ("joiner-takes-stable", "host"),
    /// Planted bug: a device forgets that it has dropped a replica, and trusts the one that a delayed join creates
    /// (rule 30).
    DropForgotten = ("drop-forgotten", "host"),
    /// Planted bug: every join may create a replica, even if its holder relies on the earlier one (rule 4).
    JoinRecreates = ("join-recreates", "coordinator"),
    /// Planted bug: a member counts as having an acknowledged write that an open one has passed there (rule 19).
    PassedWriteCounts = ("passed-write-counts", "coordinator"),
    /// Planted bug: repair requests continue in the pauses for quiet guests (rule DS9).
    RepairsNeverYield = ("repairs-never-yield", "host"),
    /// Planted bug: a returning replica is resynced only for writes after the last point at which it was known to be
    /// complete, even though blocks from earlier writes have changed since.
    OldWatermarkTrusted = ("old-watermark-trusted", "coordinator"),
    /// Planted bug: a returning replica lists all its blocks for the resync, instead of only those written after the
    /// last point at which it was known to be complete.
    WholeRejoin = ("whole-rejoin", "coordinator"),
    /// Planted bug: the client judges the health of replicas by response time instead of progress, and includes time in
    /// which its own process was paused.
    Impatient = ("impatient", "coordinator"),
    /// Planted bug: a client that detaches from a volume always reports that all replicas have identical contents,
    /// without checking.
    SettledUnseen = ("settled-unseen", "client"),
    /// Planted bug: the client that has a volume attached does not enforce the volume's rate limits (rule Q1).
    LimitIgnored = ("limit-ignored", "client"),
    /// Planted bug: a VM gets a new identity whenever the process that serves its disk restarts, and so is not
    /// recognized when it reconnects.
    NameOfRun = ("name-of-run", "client"),
    /// Planted bug: every closed connection is treated as the guest's clean, final disconnect.
    ReleaseIsGoodbye = ("release-is-goodbye", "client"),
    /// Planted bug: the target of a live migration is treated as a freshly started guest.
    HandoverIgnored = ("handover-ignored", "client"),
    /// Planted bug: a new block device takes the disk from a live guest (rule D7).
    DeviceTakesAtOnce = ("device-takes-at-once", "client"),
    /// Planted bug: a new block device may read alongside any guest and then take its disk, which only a migration
    /// target of the same VM should be allowed to do (rule D8).
    FamilyIgnored = ("family-ignored", "client"),
    /// Planted bug: a follower (migration target) takes the disk before its first write (rule D8).
    FollowerTakesEarly = ("follower-takes-early", "client"),
    /// Planted bug: an export confirms the denial of a remote host while its writes are in flight (rule NV2).
    DenialUndrained = ("denial-undrained", "client"),
    /// Planted bug: a volume moves to any export on which a remote host sends a command (rule NV4).
    PathAlwaysMoves = ("path-always-moves", "meta"),
    /// Planted bug: a path of a remote host is served without proof that the host still uses it (rule NV5).
    PathUnchallenged = ("path-unchallenged", "client"),
    /// Planted bug: a compare-and-write does not lock its block against other ones (rule NV7).
    CompareUnlocked = ("compare-unlocked", "client"),
    /// Planted bug: a write does not invalidate blocks in the read-ahead cache.
    AheadAfterWrite = ("ahead-after-write", "client"),
    /// Planted bug: read-ahead blocks are returned without any replica confirming that no other client has taken over
    /// the volume.
    AheadUnconfirmed = ("ahead-unconfirmed", "client"),
    /// Planted bug: a write of whole blocks does not invalidate the cache of partly written blocks (rule RD4).
    CachedAfterWrite = ("cached-after-write", "client"),
    /// Planted bug: no storage node is assigned to repair a volume whose client has died, or has detached while the
    /// replicas were out of sync.
    LeftUnsettled = ("left-unsettled", "meta"),
    /// Planted bug: a VM is considered dead as soon as the process that serves its disk detaches from the volume (rule
    /// D7).
    ReleaseIsDeath = ("release-is-death", "meta"),
    /// Planted bug: a new VM takes the disk from a living guest (rule D10).
    GuestTakesAtOnce = ("guest-takes-at-once", "meta"),
    /// Planted bug: a guest counts as dead as soon as the leader has no recent sign of life from it, also right after
    /// an election or a release (rule D10).
    NoNewsIsDeath = ("no-news-is-death", "meta"),
    /// Planted bug: replicas that are placed too close together (in one failure domain) are not moved apart.
    LeftClose = ("left-close", "meta"),
    /// Planted bug: a node that is being drained keeps its replicas.
    LeftOnDrained = ("left-on-drained", "meta"),
    /// Planted bug: balancing moves a replica into a room, rack or host that it shares with more of the group's other
    /// replicas than before (rule L1).
    BalanceCloser = ("balance-closer", "meta"),
    /// Planted bug: balancing moves a replica so large that the target device ends up too much fuller than the source,
    /// and the replica could be moved back and forth (rule L3).
    BalanceOvershoots = ("balance-overshoots", "meta"),
    /// Planted bug: replicas are never moved from fuller devices to emptier ones.
    LeftUnbalanced = ("left-unbalanced", "meta"),
    /// Planted bug: empty replicas are never moved off devices on which thin volumes may still write too much (rule
    /// L5).
    UnwrittenIgnored = ("unwritten-ignored", "meta"),
    /// Planted bug: a write fails for lack of space although the leader has not ruled out making room (rule L6).
    RoomIgnored = ("room-ignored", "client"),
    /// Planted bug: a write fails for lack of space although its guest would see only a generic I/O error.
    FullFailsGuest = ("full-fails-guest", "client"),
    /// Planted bug: a lost replica that is needed for the write quorum is never replaced.
    LeftLost = ("left-lost", "meta"),
    /// Planted bug: no replacement device is assigned for a replica that rejects the client's requests to compare it
    /// with the others, and that can't be ejected because too few replicas would remain.
    LeftRefusing = ("left-refusing", "meta"),
    /// Planted bug: the leader treats the changes reported in a heartbeat as the node's complete list of attached
    /// volumes, without checking the list's digest.
    DigestUnchecked = ("digest-unchecked", "meta"),
    /// Planted bug: a command of the next feature level is proposed before the cluster has reached that level (rule
    /// U1).
    EarlyCommand = ("early-command", "meta"),
    /// Planted bug: the metadata leader empties the trash and expires snapshots by its own wall clock, even if the
    /// other servers' clocks disagree.
    ExpiryByOwnClock = ("expiry-by-own-clock", "meta"),
    /// Planted bug: a request that lacks quota also purges volumes that were deleted without `when_unused` (rule TR1).
    ReclaimsAnyTrash = ("reclaims-any-trash", "meta"),
    /// Planted bug: the metadata leader lets backups age by its own wall clock, even if the other servers' clocks
    /// disagree (rule SC3).
    RetentionByOwnClock = ("retention-by-own-clock", "meta"),
    /// Planted bug: a schedule starts by its zone's standard time all year (rule SC2).
    DaylightSavingIgnored = ("daylight-saving-ignored", "meta"),
    /// Planted bug: a start time in the hour that the end of daylight saving time repeats comes twice (rule SC2).
    RepeatedHourRunsTwice = ("repeated-hour-runs-twice", "meta"),
    /// Planted bug: retention by day, week and month uses the calendar of UTC, not of the schedule's zone (rule SC4).
    RetentionDaysInUtc = ("retention-days-in-utc", "retention"),
    /// Planted bug: the newest good backup expires like any other, if a damaged one is newer (rule SC4).
    NewestGoodExpires = ("newest-good-expires", "retention"),
    /// Planted bug: a schedule backs up each volume of a set at a time of its own (rule VS1).
    SetTakenApart = ("set-taken-apart", "meta"),
    /// Planted bug: retention drops a backup of the last complete set before the next set is complete (rule VS2).
    CompleteSetExpires = ("complete-set-expires", "retention"),
    /// Planted bug: retention counts the backups of incomplete sets, so that they push out complete ones (rule VS6).
    IncompleteSetsCount = ("incomplete-sets-count", "retention"),
    /// Planted bug: the metadata leader never takes a backup job away from a worker process that has died.
    MoverLeaseKept = ("mover-lease-kept", "meta"),
    /// Planted bug: a metadata server keeps its first reading of another server's wall clock, so it still reports that
    /// clock as wrong after it has been corrected.
    WrongClockRemembered = ("wrong-clock-remembered", "meta"),
    /// Planted bug: a client does not test its connections while its guests are idle (rule NP1).
    IdlePathUnwatched = ("idle-path-unwatched", "client"),
    /// Planted bug: the leader ignores the results of the periodic checks of network paths (rule NP1).
    PathChecksIgnored = ("path-checks-ignored", "meta"),
    /// Planted bug: a replica that its client can't reach is never replaced (rule NP2).
    UnreachableKept = ("unreachable-kept", "meta"),
    /// Planted bug: reads of lost blocks stop waiting for a device that is up, but unreachable (rule FD17).
    UnreachableNotAwaited = ("unreachable-not-awaited", "meta"),
    /// Planted bug: reads of lost blocks do not wait for a failed device, which its node may reopen (rule FD20).
    FailedNotAwaited = ("failed-not-awaited", "meta"),
    /// Planted bug: the holder keeps a volume whose lost members an operator has given up (rule FD19).
    AbandonKeepsHolder = ("abandon-keeps-holder", "meta"),
    /// Planted bug: after an accepted loss, a holder may eject a survivor that nobody has compared (rule FD21).
    SurvivorNotAwaited = ("survivor-not-awaited", "meta"),
    /// Planted bug: replicas are replaced although it is their client that is cut off (rule NP3).
    CutOffMoves = ("cut-off-moves", "meta"),
    /// Planted bug: a device that the volume's client can't reach is chosen as a spare (rule NP4).
    UnreachableSpareChosen = ("unreachable-spare-chosen", "meta"),
    /// Planted bug: a volume's repair is left to a node that can't reach its replicas (rule NP5).
    WorkerCutOff = ("worker-cut-off", "meta"),
    /// Planted bug: a process gets the identity of another one that still reports (rule W1).
    LastClaimWins = ("last-claim-wins", "meta"),
    /// Planted bug: a twin that was seen beside its original gets the device while the original restarts (rule W2).
    TwinForgotten = ("twin-forgotten", "meta"),
    /// Planted bug: a copy of a device that lacks commits is taken for the device after a move (rule W3).
    StaleCopyMoves = ("stale-copy-moves", "meta"),
    /// Planted bug: the health status does not count replica groups that lack a replica as degraded.
    DegradedNotReported = ("degraded-not-reported", "meta"),
    /// Planted bug: the leader settles a report of a guest's errors without committing it (rule E1).
    ErrorNotCommitted = ("error-not-committed", "meta"),
    /// Planted bug: a client does not report that a guest's write has failed for lack of space (rule E1).
    SpaceErrorUnreported = ("space-error-unreported", "client"),
    /// Planted bug: a client continues after a metadata recovery has missed its acknowledged writes (rule M14).
    MissedWritesIgnored = ("missed-writes-ignored", "client"),
    /// Planted bug: a client reports a blocked guest only once, so the leader lets the report expire (promise 9).
    WaitReportedOnce = ("wait-reported-once", "client"),
    /// Planted bug: after a metadata recovery, new volume ids continue directly from the highest known one.
    IdsNotRaised = ("ids-not-raised", "meta"),
    /// Planted bug: a metadata recovery serves a half-overwritten volume without its import (rule M12).
    ImportNotRecovered = ("import-not-recovered", "meta"),
    /// Planted bug: a replica of an added group that a metadata recovery has missed is not kept (rule M5).
    MissedGroupDropped = ("missed-group-dropped", "meta"),
    /// Planted bug: a metadata recovery does not report the protection that a volume has lost (rule M13).
    LossesNotReported = ("losses-not-reported", "meta"),
    /// Planted bug: after a metadata recovery, fencing tokens continue directly from the highest known one, so one may
    /// be granted twice.
    GenerationsNotRaised = ("generations-not-raised", "meta"),
    /// Planted bug: a block repaired in a snapshot is not updated in the later snapshots and the volume's current
    /// state, which inherit it (rule V1).
    RepairSkipsDescendants = ("repair-skips-descendants", "store"),
    /// Planted bug: an overwritten block is freed although a snapshot still references it (rule V2).
    SharedBlockFreed = ("shared-block-freed", "store"),
    /// Planted bug: a page of the block index is modified before the pages that deleted snapshots have for the same
    /// blocks are removed, so a block can be freed twice (rule V5).
    ChangeBeforeRemove = ("change-before-remove", "store"),
    /// Planted bug: the store buffers a write's index change although the write's chunk already has a newer write (rule
    /// B1).
    LateWriteBuffered = ("late-write-buffered", "store"),
    /// Planted bug: when the store merges buffered changes into its block index, it frees a replaced block although a
    /// snapshot still references it (rule B3).
    MergeFreesInherited = ("merge-frees-inherited", "store"),
    /// Planted bug: a device reverts to an older version of a volume's table of snapshots (rule V8).
    OlderTableTaken = ("older-table-taken", "host"),
    /// Planted bug: a device accepts list and copy requests that were made for a different table of snapshots, such as
    /// the one before a snapshot was deleted (rule V16).
    CopyAcrossMerge = ("copy-across-merge", "host"),
    /// Planted bug: a device decides which writes a snapshot includes from its own table of snapshots, instead of from
    /// the boundary that the reader got from the metadata service.
    ReadWithoutCut = ("read-without-cut", "host"),
    /// Planted bug: writes made after a snapshot reach a device before it has learned of the snapshot, and are
    /// accepted, which overwrites the snapshot's data (rule V8).
    LateTable = ("late-table", "coordinator"),
    /// Planted bug: a client sends no `After`, so any request can pass those on the session's other lane (rule BL1).
    AfterOmitted = ("after-omitted", "client"),
    /// Planted bug: an attachment starts with the write quorum from the time at which the volume was opened (rule RC1).
    QuorumOfOpen = ("quorum-of-open", "coordinator"),
    /// Planted bug: during a change of the write quorum, the holder acknowledges under the lower one (rule RC2).
    RaisedQuorumIgnored = ("raised-quorum-ignored", "coordinator"),
    /// Planted bug: the holder confirms a higher write quorum before earlier writes are on it (rule RC3).
    ConfirmedUncopied = ("confirmed-uncopied", "coordinator"),
    /// Planted bug: the holder confirms a lower write quorum before the devices have its descriptor (rule RC4).
    ConfirmedUndescribed = ("confirmed-undescribed", "coordinator"),
    /// Planted bug: a metadata recovery puts a lower write quorum into effect that no holder has confirmed (rule RC4).
    RecoveryLowersQuorum = ("recovery-lowers-quorum", "meta"),
    /// Planted bug: a volume gets fewer replicas without a verification of those that stay (rule RC6).
    LowerUnverified = ("lower-unverified", "meta"),
    /// Planted bug: a lowering of the replicas continues although a locked snapshot now needs the volume (rule RC7).
    LowerDespiteLock = ("lower-despite-lock", "meta"),
    /// Planted bug: a probe uses the write quorum from the time at which the volume was opened (rule RC5).
    ProbeKeepsQuorum = ("probe-keeps-quorum", "client"),
    /// Planted bug: a client reports a snapshot as ready to commit while writes that belong to it are in flight (rule
    /// V9).
    EarlyProposal = ("early-proposal", "coordinator"),
    /// Planted bug: a read goes to a member that missed a write to the block before the latest snapshot, and so returns
    /// old data (rule V12).
    HoldersOfOneLayer = ("holders-of-one-layer", "coordinator"),
    /// Planted bug: in a multi-volume snapshot, one volume acknowledges later writes before all volumes have fixed
    /// their snapshot point, so the snapshots can be mutually inconsistent.
    AckBeforeAllClosed = ("ack-before-all-closed", "coordinator"),
    /// Planted bug: a discard on a clone marks the block as never written, so the parent snapshot's data reappears.
    CloneDiscardsAsAbsence = ("clone-discards-as-absence", "client"),
    /// Planted bug: a clone is made independent of its parent snapshot before every replica has copied all of the
    /// parent's blocks.
    OriginEndedEarly = ("origin-ended-early", "client"),
    /// Planted bug: a backup job uploads the catalog that lists the new backup before the manifest that describes its
    /// data, so a crash leaves a listed backup without data (rule BK1).
    CatalogFirst = ("catalog-first", "backup"),
    /// Planted bug: a backup job chooses the earlier catalog (list of backups) to build on before it has registered
    /// itself in the store, so a concurrent job's backup can be dropped (rule BK2).
    ParentBeforeBegin = ("parent-before-begin", "backup"),
    /// Planted bug: a backup job reports success although a later job for the same volume has begun, whose list of
    /// backups may omit this one (rule BK2).
    RunUnconfirmed = ("run-unconfirmed", "backup"),
    /// Planted bug: two backup jobs can use the same object names in the store, and so overwrite each other (rule BK3).
    RunNameReused = ("run-name-reused", "backup"),
    /// Planted bug: a backup builds on a manifest that it finds in the store, instead of one listed in the preceding
    /// catalog of backups, so garbage collection may delete its data (rule BK4).
    BaseNotFromParent = ("base-not-from-parent", "backup"),
    /// Planted bug: an incremental backup uploads the changes since an arbitrary bookmark (marker of a deleted
    /// snapshot), instead of since the previous backup's snapshot, and so misses changes (rule BK5).
    BaseByAnyBookmark = ("base-by-any-bookmark", "backup"),
    /// Planted bug: a backup keeps the old data of a discarded block (rule BK6).
    DiscardNotBackedUp = ("discard-not-backed-up", "backup"),
    /// Planted bug: an unfinished backup resumes with a newer snapshot than it started with, so the part already
    /// uploaded is stale (rule BK7).
    ResumeNewerSnapshot = ("resume-newer-snapshot", "backup"),
    /// Planted bug: garbage collection of backups proceeds although the latest backup job has not written its catalog
    /// (list of backups), and so may delete objects that the job needs (rule BK8).
    SweepUnsettled = ("sweep-unsettled", "backup"),
    /// Planted bug: garbage collection of backups also deletes objects uploaded by jobs later than the one whose
    /// catalog (list of backups) it has read (rule BK8).
    SweepHigherRuns = ("sweep-higher-runs", "backup"),
    /// Planted bug: a backup in a full store deletes its objects although its catalog may have arrived (rule SF2).
    DiscardAfterCatalog = ("discard-after-catalog", "backup"),
    /// Planted bug: the objects of an open run are deleted before a higher run has overtaken it (rule SF3).
    AbandonUnfenced = ("abandon-unfenced", "backup"),
    /// Planted bug: the backup sweep (garbage collection) continues despite an unreadable manifest (rule BK9).
    SweepFailsOpen = ("sweep-fails-open", "backup"),
    /// Planted bug: a backup job continues although the backup store's history of jobs ends before the last one that
    /// the metadata service has recorded, which shows that the store has lost objects (rule BK9).
    LogBehindAccepted = ("log-behind-accepted", "backup"),
    /// Planted bug: garbage collection of backups keeps only objects referenced by the newest catalog (list of
    /// backups), instead of by every catalog within the grace period (rule BK10).
    SweepWithoutGrace = ("sweep-without-grace", "backup"),
    /// Planted bug: a former owner of a backup series (the chain of backups of one volume) can still add backups to it
    /// after a takeover (rule BK14).
    OwnerNotChecked = ("owner-not-checked", "backup"),
    /// Planted bug: a process that still has the key of a backup store does not replace lost key objects (rule BI2).
    KeyNotWrittenBack = ("key-not-written-back", "backup"),
    /// Planted bug: a restore forgets the damage that it finds, so the next backup is damaged too (rule BI4).
    FindingsDropped = ("findings-dropped", "backup"),
    /// Planted bug: a restore moves its cursor past writes that have not completed (rule JC1).
    CursorBeforeWrites = ("cursor-before-writes", "backup"),
    /// Planted bug: the sweep deletes a backup from which a volume is still being filled (rule IR5).
    SweepIgnoresPins = ("sweep-ignores-pins", "backup"),
    /// Planted bug: a volume that is being filled reads the damaged blocks of its backup as zeroes (rule IR6).
    OriginDamageAsZeroes = ("origin-damage-as-zeroes", "backup"),
    /// Planted bug: a round copies only the blocks that have changed at the peer (rule MR1).
    MirrorOneList = ("mirror-one-list", "mirror"),
    /// Planted bug: a newer point continues at the cursor of an interrupted one (rule MR2).
    MirrorCursorKept = ("mirror-cursor-kept", "mirror"),
    /// Planted bug: a round releases the common point before its commit (rule MR3).
    MirrorEarlyRelease = ("mirror-early-release", "mirror"),
    /// Planted bug: a follower that shrinks keeps the data beyond its new size (rule MR4).
    MirrorTailKept = ("mirror-tail-kept", "mirror"),
    /// Planted bug: a point is committed for one volume before the others (rule MR5).
    MirrorPartialCommit = ("mirror-partial-commit", "mirror"),
    /// Planted bug: a promotion keeps the writes of an incomplete round (rule MR5).
    MirrorNoRollback = ("mirror-no-rollback", "mirror"),
    /// Planted bug: a promotion does not fence the mover (rule MR6).
    MirrorUnfenced = ("mirror-unfenced", "mirror"),
    /// Planted bug: a primary takes its last point while a guest can still write (rule MR7).
    MirrorOfferBeforeClose = ("mirror-offer-before-close", "mirror"),
    /// Planted bug: a switchover does not copy the offered point (rule MR7).
    MirrorLastPointSkipped = ("mirror-last-point-skipped", "mirror"),
    /// Planted bug: a follower is promoted while its peer can still withdraw the offer (rule MR8).
    MirrorOfferNotTaken = ("mirror-offer-not-taken", "mirror"),
    /// Planted bug: a follower copies an offer that was made for another ticket (rule MR9).
    MirrorAnyOffer = ("mirror-any-offer", "mirror"),
    /// Planted bug: a follower is promoted for a ticket that is no longer open (rule MR9).
    MirrorAnyTicket = ("mirror-any-ticket", "mirror"),
    /// Planted bug: a demotion keeps no snapshot of the demoted side (rule MR10).
    MirrorSplitDropped = ("mirror-split-dropped", "mirror"),
    /// Planted bug: a ticket stays open after the peer has refused the switchover (rule MR12).
    MirrorTicketKept = ("mirror-ticket-kept", "mirror"),
    /// Planted bug: a primary accepts a request for an offer from before its last point or role (rule MR12).
    MirrorAnyEpoch = ("mirror-any-epoch", "mirror"),
    /// Planted bug: a follower deletes points at the request of its peer (rule MR13).
    MirrorFollowerReleases = ("mirror-follower-releases", "mirror"),
    /// Planted bug: a round without a common point transfers blocks that the follower already has (rule MR14).
    MirrorHashesIgnored = ("mirror-hashes-ignored", "mirror"),
    /// Planted bug: a primary sends zeroes for blocks that it can't read (rule MR15).
    MirrorLostAsZeroes = ("mirror-lost-as-zeroes", "mirror"),
    /// Planted bug: a follower forgets the last point of a member that the primary has removed (rule MR11).
    MirrorRetiredDropped = ("mirror-retired-dropped", "mirror"),
    /// Planted bug: a follower leaves a name with its old member (rule MR16).
    MirrorNamesKept = ("mirror-names-kept", "mirror"),
    /// Planted bug: a follower deletes its previous point at the commit (rule MR17).
    MirrorNoFallback = ("mirror-no-fallback", "mirror"),
    /// Planted bug: a member that can't be copied fails the round for all members (rule MR18).
    MirrorNoSkip = ("mirror-no-skip", "mirror"),
    /// Planted bug: a follower does not record which members its last point lacks (rule MR19).
    MirrorSkipUnmarked = ("mirror-skip-unmarked", "mirror"),
    /// Planted bug: a metadata server does not compare its log and vote with their high-water mark (rule RL1).
    LogMarkIgnored = ("log-mark-ignored", "raft"),
    /// Planted bug: the high-water mark still covers log entries while a new leader replaces them (rule RL2).
    LogMarkNotLowered = ("log-mark-not-lowered", "raft"),
    /// Planted bug: a metadata server ignores that a peer knows it to have got further (rule RL3).
    PeerEvidenceIgnored = ("peer-evidence-ignored", "raft"),
    /// Planted bug: a metadata server that has lost state still votes (rule RL4).
    LostMemberVotes = ("lost-member-votes", "raft"),
    /// Planted bug: a metadata server that has lost state trusts the first report of a peer (rule RL5).
    OneReportSuffices = ("one-report-suffices", "raft"),
    /// Planted bug: a metadata server that has lost state votes in a term in which it may have voted (rule RL5).
    LostVoteCastAgain = ("lost-vote-cast-again", "raft"),
    /// Planted bug: a metadata server that is refilling its log judges candidates by that log alone (rule RL6).
    RefillingMemberVotes = ("refilling-member-votes", "raft"),
    /// Planted bug: the leader still counts on the entries that a metadata server has lost (rule RL7).
    LostProgressKept = ("lost-progress-kept", "raft"),
    /// Planted bug: an identity follows from counters alone, so two clusters derive the same one (rule SN1).
    IdentityFromCounters = ("identity-from-counters", "identity"),
    /// Planted bug: a follower ignores a change of its primary's identity (rule SN2).
    FollowerKeepsIdentity = ("follower-keeps-identity", "identity"),
    /// Planted bug: a restore takes the UUID of a volume whose series it does not take over (rule SN2).
    AnyRestoreTakesUuid = ("any-restore-takes-uuid", "identity"),
    /// Planted bug: a replaced volume keeps its identity after it is detached (rule SN3).
    ReplacedKeepsIdentity = ("replaced-keeps-identity", "identity"),
    /// Planted bug: a replaced volume gets a new identity while it has a guest or a host (rule SN3).
    IdentityRenewedInUse = ("identity-renewed-in-use", "identity"),
    /// Planted bug: a volume of a drill has the UUID of its original (rule SN4).
    DrillKeepsUuid = ("drill-keeps-uuid", "identity"),
    /// Planted bug: an NVMe host is allowed on two volumes with one UUID (rule SN5).
    UuidOfferedTwice = ("uuid-offered-twice", "identity"),
    /// Planted bug: a volume inherits the UUID that a volume of another tenant has (rule SN6).
    UuidCrossesTenants = ("uuid-crosses-tenants", "identity"),
    /// Planted bug: the serial number of a volume with NVMe hosts can be set (rule SN7).
    SerialSetWithHosts = ("serial-set-with-hosts", "identity"),
    /// Planted bug: the metadata service gives two snapshot attempts the same snapshot number, which also tags the
    /// writes made after the snapshot (rule V11).
    ReusedNumber = ("reused-number", "meta"),
    /// Planted bug: in a multi-volume snapshot, the metadata service lets clients resume acknowledging writes before
    /// all volumes have fixed their snapshot point.
    GoOnEarly = ("go-on-early", "meta"),
    /// Planted bug: when a detached volume's devices lack its current table of snapshots, no storage node is assigned
    /// to deliver the table.
    LeftUntold = ("left-untold", "meta"),
    /// Planted bug: a repair worker waits for missing replicas, although none can be filled (rule RW1).
    WorkerAwaitsMissing = ("worker-awaits-missing", "operations"),
    /// Planted bug: a volume that replaces a member of a mirror neither joins it nor is reported (rule MR22).
    ReplacementUnmirrored = ("replacement-unmirrored", "operations"),
    /// Planted bug: the metadata service confirms that a snapshot is complete on the report of a single replica (rule
    /// T2).
    ConfirmedByOne = ("confirmed-by-one", "meta"),
    /// Planted bug: the metadata service marks a backfilled replica as in sync on the client's report alone, without
    /// the device's own confirmation (rule T3).
    AdmittedUnconfirmed = ("admitted-unconfirmed", "meta"),
    /// Planted bug: any client may attach a volume in the role of a repairing storage node, even if the leader has
    /// assigned it no repair task (rule T4).
    RepairWithoutTask = ("repair-without-task", "meta"),
}

impl Planted {
    /// Returns true if `bug` is the enabled planted bug. Always false without the feature `canary`.
    #[inline]
    pub fn is(self, bug: Planted) -> bool {
        BUILT_IN && self == bug
    }

    /// Looks up a bug by name. `none` gives [`Planted::Nothing`].
    ///
    /// # Errors
    /// No bug has this name. The message lists all valid names.
    pub fn named(name: &str) -> Result<Planted, String> {
        let mut all = [Planted::Nothing].iter().chain(Planted::ALL);
        all.find(|planted| planted.name() == name).copied().ok_or_else(|| {
            let all: Vec<&str> = Planted::ALL.iter().map(|planted| planted.name()).collect();
            format!("unknown injected test bug `{name}`: choose from {}", all.join(", "))
        })
    }
}

impl fmt::Display for Planted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_one_planted_bug_can_be_selected() {
        assert_eq!(Planted::named("ack-before-flush"), Ok(Planted::AckBeforeFlush));
        assert_eq!(Planted::named("none"), Ok(Planted::Nothing));
        for name in ["", "all", "ack-before-flush,skip-reconcile"] {
            assert!(Planted::named(name).unwrap_err().contains("skip-reconcile"), "{name}");
        }
    }

    #[test]
    fn planted_bugs_exist_only_in_test_builds() {
        assert_eq!(Planted::AckBeforeFlush.is(Planted::AckBeforeFlush), BUILT_IN);
        assert!(!Planted::Nothing.is(Planted::AckBeforeFlush));
    }
}
