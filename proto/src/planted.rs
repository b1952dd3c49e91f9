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
    /// Planted bug: crash recovery accepts the last log record without verifying its data checksums.
    SkipDataChecksum = ("skip-data-checksum", "store"),
    /// Planted bug: blocks are reused while the write that supersedes them is still in flight.
    ReuseTooEarly = ("reuse-too-early", "store"),
    /// Planted bug: a discarded block does not keep the discard's version as a tombstone, so a delayed older write can
    /// bring the data back.
    ForgetTombstones = ("forget-tombstones", "store"),
    /// Planted bug: compaction moves a block even though it was overwritten after being read.
    MoveUnchecked = ("move-unchecked", "store"),
    /// Planted bug: a page of the free-space map is evicted from memory before the checkpoint that writes it is
    /// durable.
    MapPageLeavesEarly = ("map-page-leaves-early", "store"),
    /// Planted bug: blocks of the free-space map's journal are dropped before every page has been rewritten.
    MapJournalCutShort = ("map-journal-cut-short", "store"),
    /// Planted bug: the store commits a batch with one synchronous write and no flush, although the batch depends on
    /// earlier writes that are still unflushed.
    FlushNothingElse = ("flush-nothing-else", "store"),
    /// Planted bug: the store drops entries from its list of recent block changes, but still claims that the list
    /// covers those versions.
    RecentKeepsFloor = ("recent-keeps-floor", "store"),
    /// Planted bug: when a copy replaces a block that had a higher version, the store's list of recent block changes
    /// may still report the replaced version.
    RecentTrustsReplicas = ("recent-trusts-copies", "store"),
    /// Planted bug: a device applies writes and copies from older generations.
    GenerationIgnored = ("generation-ignored", "host"),
    /// Planted bug: a device acknowledges a new holder's `Seal` request before it has stored the generation durably.
    SealNotDurable = ("seal-not-durable", "host"),
    /// Planted bug: a device acknowledges a new holder's `Seal` request before an older holder's read lease has
    /// expired.
    GrantIgnored = ("grant-ignored", "host"),
    /// Planted bug: a device acknowledges a new holder's `Seal` request while writes of an older holder are in flight.
    WritesOvertakeSeal = ("writes-overtake-seal", "host"),
    /// Planted bug: a device does not verify the checksums of incoming blocks.
    ChecksumUnverified = ("checksum-unverified", "host"),
    /// Planted bug: blocks fetched from another node are written even if the holder was fenced in the meantime.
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
    /// Planted bug: a device accepts a new holder whose capability comes from metadata servers that a recovery has
    /// since replaced.
    OldCapabilityTaken = ("old-capability-taken", "host"),
    /// Planted bug: a node abandons its devices when metadata servers of another cluster respond.
    NodesObeyEmptyServer = ("nodes-obey-empty-server", "node"),
    /// Planted bug: members receive the group configuration only on connect, yet count towards quorums after it has
    /// changed.
    AnswerWithoutConfig = ("answer-without-config", "coordinator"),
    /// Planted bug: members receive a changed volume descriptor only on connect.
    WriteBeforeDescribe = ("write-before-describe", "coordinator"),
    /// Planted bug: a group added by a resize numbers its writes from 1, so that they appear to belong to a snapshot
    /// taken earlier.
    NewGroupBelowCut = ("new-group-below-cut", "coordinator"),
    /// Planted bug: a group added by a resize is written before an older group has stored the volume's new size, so a
    /// metadata recovery could miss the added group.
    NewGroupUnannounced = ("new-group-unannounced", "coordinator"),
    /// Planted bug: a write is acknowledged as soon as it is durable on one replica.
    AckAtOneCopy = ("ack-at-one-copy", "coordinator"),
    /// Planted bug: reads go to members that are known to lack blocks of the range.
    ReadFromLagging = ("read-from-lagging", "coordinator"),
    /// Planted bug: a new holder serves a group's I/O without first comparing its replicas.
    SkipReconcile = ("skip-reconcile", "coordinator"),
    /// Planted bug: the coordinator continues after seeing a newer generation.
    IgnoreFenced = ("ignore-fenced", "coordinator"),
    /// Planted bug: members are ejected without meta committing the change.
    EjectWithoutCommit = ("eject-without-commit", "coordinator"),
    /// Planted bug: copies to joining members apply only where they are newer, so an unacknowledged write of an earlier
    /// holder survives on such a member.
    ResyncByHighest = ("resync-by-highest-version", "coordinator"),
    /// Planted bug: joining members count towards the write quorum.
    JoinerCounted = ("joiner-counted-in-quorum", "coordinator"),
    /// Planted bug: an ejection is proposed before the repair copies among the remaining members are durable.
    ProposeBeforeRepair = ("propose-before-repair", "coordinator"),
    /// Planted bug: reads complete without members confirming that the holder is still current.
    StaleReadAfterTakeOver = ("stale-read-after-take-over", "coordinator"),
    /// Planted bug: the coordinator does not verify the checksums in read responses.
    AnswerUnverified = ("answer-unverified", "coordinator"),
    /// Planted bug: a block that one member can't read is declared lost, even if other members have it.
    LostTooEarly = ("lost-too-early", "coordinator"),
    /// Planted bug: a block stays marked as lost after a replica comparison has copied good content for it.
    FoundStaysLost = ("found-stays-lost", "coordinator"),
    /// Planted bug: a replica move ejects the old device even if that leaves the new one with the only replica.
    OnlyCopySwapped = ("only-copy-swapped", "coordinator"),
    /// Planted bug: blocks once found blank (absent or zero) are still treated as blank after a write.
    BlankAfterWrite = ("blank-after-write", "coordinator"),
    /// Planted bug: the stable watermark (the version up to which all in-sync members have every write) covers writes
    /// that they may not have yet.
    StableTooEarly = ("stable-too-early", "coordinator"),
    /// Planted bug: missing members that the holder wrote off in favor of a replacement device stay unused after they
    /// return, because the holder does not switch to a new generation.
    ReturnedIgnored = ("returned-ignored", "coordinator"),
    /// Planted bug: a replica comparison restarts without the member from which a still undelivered copy was read, so
    /// that copy can later bring a newer version than the comparison found.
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
    /// Planted bug: a returning member is resynced only above its watermark (the version up to which it had every
    /// write), even though blocks with lower versions have changed since.
    OldWatermarkTrusted = ("old-watermark-trusted", "coordinator"),
    /// Planted bug: a returning member lists all its blocks for the resync, instead of only those above its watermark
    /// (the version up to which it had every write).
    WholeRejoin = ("whole-rejoin", "coordinator"),
    /// Planted bug: members are judged by response time instead of progress, including time in which the holder itself
    /// was paused.
    Impatient = ("impatient", "coordinator"),
    /// Planted bug: a client that releases a volume always reports that all its replicas are equal.
    SettledUnseen = ("settled-unseen", "client"),
    /// Planted bug: a holder does not enforce its volume's rate limits (rule Q1).
    LimitIgnored = ("limit-ignored", "client"),
    /// Planted bug: a guest gets a new name whenever its export restarts.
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
    /// Planted bug: a write does not invalidate blocks in the read-ahead cache.
    AheadAfterWrite = ("ahead-after-write", "client"),
    /// Planted bug: read-ahead blocks are returned without any member confirming that the holder is still current.
    AheadUnconfirmed = ("ahead-unconfirmed", "client"),
    /// Planted bug: no repair worker is assigned to a volume that was released while its replicas were out of sync, or
    /// whose holder died.
    LeftUnsettled = ("left-unsettled", "meta"),
    /// Planted bug: a guest is considered dead as soon as its export releases the volume (rule D7).
    ReleaseIsDeath = ("release-is-death", "meta"),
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
    /// Planted bug: a lost replica that is needed for the write quorum is never replaced.
    LeftLost = ("left-lost", "meta"),
    /// Planted bug: no replacement device is assigned for a replica that rejects the holder's comparison requests and
    /// can't be ejected, because too few members would remain.
    LeftRefusing = ("left-refusing", "meta"),
    /// Planted bug: the leader treats the changes in a heartbeat as a node's complete attachment list, ignoring the
    /// digest.
    DigestUnchecked = ("digest-unchecked", "meta"),
    /// Planted bug: a command of the next feature level is proposed before the cluster has reached that level (rule
    /// U1).
    EarlyCommand = ("early-command", "meta"),
    /// Planted bug: the metadata leader empties the trash and expires snapshots by its own wall clock, even if the
    /// other servers' clocks disagree.
    ExpiryByOwnClock = ("expiry-by-own-clock", "meta"),
    /// Planted bug: the metadata leader never takes a backup job away from a worker process that has died.
    MoverLeaseKept = ("mover-lease-kept", "meta"),
    /// Planted bug: a metadata server keeps its first reading of another server's wall clock, so it still reports that
    /// clock as wrong after it has been corrected.
    WrongClockRemembered = ("wrong-clock-remembered", "meta"),
    /// Planted bug: the health status does not count replica groups that lack a replica as degraded.
    DegradedNotReported = ("degraded-not-reported", "meta"),
    /// Planted bug: after a metadata recovery, new volume ids continue directly from the highest known one.
    IdsNotRaised = ("ids-not-raised", "meta"),
    /// Planted bug: after a metadata recovery, generations continue directly from the highest known one.
    GenerationsNotRaised = ("generations-not-raised", "meta"),
    /// Planted bug: a block repaired in a snapshot is not updated in the later snapshots and the head that inherit it
    /// (rule V1).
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
    /// Planted bug: a device serves a snapshot read using the cut (the last write version that the snapshot includes)
    /// from its own table of snapshots, instead of the one that the reader got from meta.
    ReadWithoutCut = ("read-without-cut", "host"),
    /// Planted bug: writes made after a snapshot reach a device before it has learned of the snapshot, and are
    /// accepted, which overwrites the snapshot's data (rule V8).
    LateTable = ("late-table", "coordinator"),
    /// Planted bug: a holder reports a snapshot as ready to commit while writes that belong to it are in flight (rule
    /// V9).
    EarlyProposal = ("early-proposal", "coordinator"),
    /// Planted bug: a read goes to a member that missed a write to the block before the latest snapshot, and so returns
    /// old data (rule V12).
    HoldersOfOneLayer = ("holders-of-one-layer", "coordinator"),
    /// Planted bug: in a multi-volume snapshot, one volume acknowledges later writes before all volumes have fixed
    /// their snapshot point, so the snapshots can be mutually inconsistent.
    AckBeforeAllClosed = ("ack-before-all-closed", "coordinator"),
    /// Planted bug: a discard on a clone marks the block absent, so the origin's data reappears.
    CloneDiscardsAsAbsence = ("clone-discards-as-absence", "client"),
    /// Planted bug: a clone is detached from its origin before every member has all the origin's blocks.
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
    /// Planted bug: the backup sweep (garbage collection) continues despite an unreadable manifest (rule BK9).
    SweepFailsOpen = ("sweep-fails-open", "backup"),
    /// Planted bug: a backup job continues although the store's history of jobs ends before the last one that meta has
    /// recorded, which shows that the store has lost objects (rule BK9).
    LogBehindAccepted = ("log-behind-accepted", "backup"),
    /// Planted bug: garbage collection of backups keeps only objects referenced by the newest catalog (list of
    /// backups), instead of by every catalog within the grace period (rule BK10).
    SweepWithoutGrace = ("sweep-without-grace", "backup"),
    /// Planted bug: a former owner of a backup series (the chain of backups of one volume) can still add backups to it
    /// after a takeover (rule BK14).
    OwnerNotChecked = ("owner-not-checked", "backup"),
    /// Planted bug: meta gives two snapshot attempts the same layer number, the number that tags the writes made after
    /// a snapshot (rule V11).
    ReusedNumber = ("reused-number", "meta"),
    /// Planted bug: in a multi-volume snapshot, meta lets holders resume acknowledging writes before all volumes have
    /// fixed their snapshot point.
    GoOnEarly = ("go-on-early", "meta"),
    /// Planted bug: no repair worker is assigned to a volume whose devices lack its current table of snapshots.
    LeftUntold = ("left-untold", "meta"),
    /// Planted bug: meta confirms a snapshot on the report of a single member (rule T2).
    ConfirmedByOne = ("confirmed-by-one", "meta"),
    /// Planted bug: meta admits a joining member on the holder's report alone (rule T3).
    AdmittedUnconfirmed = ("admitted-unconfirmed", "meta"),
    /// Planted bug: any client may attach as a repair worker, even without a repair task (rule T4).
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
    fn one_bug_or_none_can_be_named() {
        assert_eq!(Planted::named("ack-before-flush"), Ok(Planted::AckBeforeFlush));
        assert_eq!(Planted::named("none"), Ok(Planted::Nothing));
        for name in ["", "all", "ack-before-flush,skip-reconcile"] {
            assert!(Planted::named(name).unwrap_err().contains("skip-reconcile"), "{name}");
        }
    }

    #[test]
    fn a_bug_is_there_only_in_a_build_for_tests() {
        assert_eq!(Planted::AckBeforeFlush.is(Planted::AckBeforeFlush), BUILT_IN);
        assert!(!Planted::Nothing.is(Planted::AckBeforeFlush));
    }
}
