//! Planted bugs, one at a time: each must be found by the tests and checkers, or those prove nothing.
//!
//! Where a bug sits the code asks [`Planted::is`]. That is always false without the feature `canary`, and the compiler
//! leaves the bug out.

use std::fmt;

/// Whether this build has planted bugs. Such a build is for tests, never for data.
pub const BUILT_IN: bool = cfg!(feature = "canary");

macro_rules! planted {
    ($($(#[$doc:meta])* $name:ident = ($words:literal, $where:literal),)*) => {
        /// A planted bug, or none.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        pub enum Planted {
            /// No bug.
            #[default]
            Nothing,
            $($(#[$doc])* $name,)*
        }

        impl Planted {
            /// Every bug.
            pub const ALL: &'static [Planted] = &[$(Planted::$name,)*];

            /// What commands call it.
            pub const fn name(self) -> &'static str {
                match self {
                    Planted::Nothing => "none",
                    $(Planted::$name => $words,)*
                }
            }

            /// Whose bug it would be.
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
    /// A write is answered when it is written, not when it is flushed.
    AckBeforeFlush = ("ack-before-flush", "store"),
    /// Recovery believes the last record without looking at its data.
    SkipDataChecksum = ("skip-data-checksum", "store"),
    /// Blocks are free for others as soon as what supersedes them is being written.
    ReuseTooEarly = ("reuse-too-early", "store"),
    /// A discard leaves no version behind.
    ForgetTombstones = ("forget-tombstones", "store"),
    /// A block is moved although it was written since it was read.
    MoveUnchecked = ("move-unchecked", "store"),
    /// A page of the free-space map leaves memory before the checkpoint that writes it is durable.
    MapPageLeavesEarly = ("map-page-leaves-early", "store"),
    /// Blocks leave the journal of the free-space map before every page was restated.
    MapJournalCutShort = ("map-journal-cut-short", "store"),
    /// A batch in one write takes care of itself alone, whatever else is not flushed.
    FlushNothingElse = ("flush-nothing-else", "store"),
    /// Changes leave the list of recent changes, and it claims to reach as far as before.
    RecentKeepsFloor = ("recent-keeps-floor", "store"),
    /// A copy that replaces a higher version leaves that version in the list of recent changes.
    RecentTrustsReplicas = ("recent-trusts-copies", "store"),
    /// Writes and copies of lower generations are applied.
    GenerationIgnored = ("generation-ignored", "host"),
    /// A seal is answered before it is durable.
    SealNotDurable = ("seal-not-durable", "host"),
    /// A seal is answered although an older holder's read grant has not run out.
    GrantIgnored = ("grant-ignored", "host"),
    /// A seal is answered although writes of an older holder are under way.
    WritesOvertakeSeal = ("writes-overtake-seal", "host"),
    /// The checksums of incoming blocks are not verified.
    ChecksumUnverified = ("checksum-unverified", "host"),
    /// What was fetched from another node is written though its holder was fenced meanwhile.
    FetchIgnoresGeneration = ("fetch-ignores-generation", "host"),
    /// What is fetched from another node is called durable before it is written.
    FetchAckedEarly = ("fetch-acked-early", "host"),
    /// A device reserves nothing for a floor (rule Q2).
    FloorIgnored = ("floor-ignored", "host"),
    /// A device gives all volumes the same weight (rule Q3).
    WeightIgnored = ("weight-ignored", "host"),
    /// A capability is accepted from any key.
    FingerprintIgnored = ("fingerprint-not-compared", "host"),
/// A device takes a configuration that the root has not signed (rule T1).
UnsignedConfigTaken = ("unsigned-config-taken", "host"),
/// A device takes a table that the root has not signed (rule T2).
UnsignedTableTaken = ("unsigned-table-taken", "host"),
/// A replica takes holes into a snapshot that it has whole (rule T3).
FrozenViewChanged = ("frozen-view-changed", "host"),
    /// A device takes a new configuration or descriptor of an older incarnation.
    OldConfigTaken = ("old-configuration-taken", "host"),
    /// A device takes a new generation from a capability of an older incarnation.
    OldCapabilityTaken = ("old-capability-taken", "host"),
    /// A node gives up its devices when servers of another cluster answer.
    NodesObeyEmptyServer = ("nodes-obey-empty-server", "node"),
    /// Members hear of a configuration only when they connect, and their answers count all the same.
    AnswerWithoutConfig = ("answer-without-config", "coordinator"),
    /// Members get a changed descriptor only when they connect.
    WriteBeforeDescribe = ("write-before-describe", "coordinator"),
    /// A group that a growth adds numbers its writes from 1, below the cut of a snapshot.
    NewGroupBelowCut = ("new-group-below-cut", "coordinator"),
    /// A group that a growth adds is written before an older group has the descriptor.
    NewGroupUnannounced = ("new-group-unannounced", "coordinator"),
    /// A write is acknowledged when one replica is durable.
    AckAtOneCopy = ("ack-at-one-copy", "coordinator"),
    /// Members are read that are known to lack blocks of the range.
    ReadFromLagging = ("read-from-lagging", "coordinator"),
    /// A group is served without comparing its members.
    SkipReconcile = ("skip-reconcile", "coordinator"),
    /// The coordinator goes on when a newer generation was seen.
    IgnoreFenced = ("ignore-fenced", "coordinator"),
    /// Members are ejected without asking meta.
    EjectWithoutCommit = ("eject-without-commit", "coordinator"),
    /// Copies to joining members apply only where they are newer.
    ResyncByHighest = ("resync-by-highest-version", "coordinator"),
    /// Joining members count for the write quorum.
    JoinerCounted = ("joiner-counted-in-quorum", "coordinator"),
    /// The ejection of members is proposed before the repairs among the others are durable.
    ProposeBeforeRepair = ("propose-before-repair", "coordinator"),
    /// Reads are returned though nobody vouches for them.
    StaleReadAfterTakeOver = ("stale-read-after-take-over", "coordinator"),
    /// What members answer is believed, whatever its checksums say.
    AnswerUnverified = ("answer-unverified", "coordinator"),
    /// A block that one member can't read counts as lost, whatever the others have.
    LostTooEarly = ("lost-too-early", "coordinator"),
    /// A block stays lost though a comparison has copied good content of it.
    FoundStaysLost = ("found-stays-lost", "coordinator"),
    /// A move ejects the old device even if the new one has the only replica then.
    OnlyCopySwapped = ("only-copy-swapped", "coordinator"),
    /// Blocks that were found blank count as blank after a write too.
    BlankAfterWrite = ("blank-after-write", "coordinator"),
    /// Members are told that they hold what they may not have yet.
    StableTooEarly = ("stable-too-early", "coordinator"),
    /// Members that were ignored while a device was to stand in for them are never listened to again.
    ReturnedIgnored = ("returned-ignored", "coordinator"),
    /// Members are compared anew without the source of a repair copy that may still arrive.
    LateRepairIgnored = ("late-repair-ignored", "coordinator"),
    /// Guests wait for the whole comparison.
    NoEarlyIo = ("no-early-io", "coordinator"),
    /// An early read returns what members disagree on, and does not write it back.
    NoWriteBack = ("no-write-back", "coordinator"),
    /// An early read is content with the answer of one member.
    EarlyReadOfOne = ("early-read-of-one", "coordinator"),
    /// A comparison passes over blocks that an open write has reached on some member.
    OpenWriteNotCompared = ("open-write-not-compared", "coordinator"),
    /// Members that are being filled are told the stable watermark too.
    JoinerToldStable = ("joiner-told-stable", "coordinator"),
    /// A member that returns is compared above its watermark, though older blocks have changed since.
    OldWatermarkTrusted = ("old-watermark-trusted", "coordinator"),
    /// A member that returns lists all that it holds.
    WholeRejoin = ("whole-rejoin", "coordinator"),
    /// Members are judged by the time to their answer, not by their progress, and also while the holder does not run.
    Impatient = ("impatient", "coordinator"),
    /// Who gives a volume back says that all its replicas are equal, whether they are or not.
    SettledUnseen = ("settled-unseen", "client"),
    /// A holder does not keep the limits of its volume (rule Q1).
    LimitIgnored = ("limit-ignored", "client"),
    /// A guest gets a new name whenever its export restarts.
    NameOfRun = ("name-of-run", "client"),
    /// Each end of a connection counts as the guest's goodbye.
    ReleaseIsGoodbye = ("release-is-goodbye", "client"),
    /// The target of a migration is taken for a guest that has just started.
    HandoverIgnored = ("handover-ignored", "client"),
    /// A new block device takes the disk from a living guest (rule D7).
    DeviceTakesAtOnce = ("device-takes-at-once", "client"),
    /// A block device follows a guest of any family (rule D8).
    FamilyIgnored = ("family-ignored", "client"),
    /// A follower takes the disk before it writes (rule D8).
    FollowerTakesEarly = ("follower-takes-early", "client"),
    /// Blocks that were read ahead are kept when they are written.
    AheadAfterWrite = ("ahead-after-write", "client"),
    /// Blocks that were read ahead are returned although no member confirms the holder.
    AheadUnconfirmed = ("ahead-unconfirmed", "client"),
    /// A volume that was given back with unequal replicas, or whose holder has died, gets no repair worker.
    LeftUnsettled = ("left-unsettled", "meta"),
    /// A guest counts as dead as soon as its export has released the volume (rule D7).
    ReleaseIsDeath = ("release-is-death", "meta"),
    /// Copies that stand too close to each other stay there.
    LeftClose = ("left-close", "meta"),
    /// A node that is to hold nothing keeps its replicas.
    LeftOnDrained = ("left-on-drained", "meta"),
    /// Balancing moves a replica closer to the others (rule L1).
    BalanceCloser = ("balance-closer", "meta"),
    /// Balancing moves a replica that is too large for the difference of the levels (rule L3).
    BalanceOvershoots = ("balance-overshoots", "meta"),
    /// Emptier devices get no replicas of fuller ones.
    LeftUnbalanced = ("left-unbalanced", "meta"),
    /// Nobody takes the place of a lost replica without which nothing can be written.
    LeftLost = ("left-lost", "meta"),
    /// A copy that can be neither compared nor ejected gets no spare.
    LeftRefusing = ("left-refusing", "meta"),
    /// The leader takes the changes in a heartbeat for all that a node holds, whatever the digest says.
    DigestUnchecked = ("digest-unchecked", "meta"),
    /// A command of the next feature level is proposed before the cluster has that level (rule U1).
    EarlyCommand = ("early-command", "meta"),
    /// After a recovery, new volumes get the ids that follow the highest known one.
    IdsNotRaised = ("ids-not-raised", "meta"),
    /// After a recovery, the next grant follows the highest known one.
    GenerationsNotRaised = ("generations-not-raised", "meta"),
    /// A block that goes into a view does not go into its descendants (rule V1).
    RepairSkipsDescendants = ("repair-skips-descendants", "store"),
    /// An overwritten block is freed although a snapshot shows it (rule V2).
    SharedBlockFreed = ("shared-block-freed", "store"),
    /// A page changes before the pages of deleted views are removed (rule V5).
    ChangeBeforeRemove = ("change-before-remove", "store"),
    /// A write is buffered although its chunk has a newer one (rule B1).
    LateWriteBuffered = ("late-write-buffered", "store"),
    /// A merge frees a replaced block although a snapshot shows it (rule B3).
    MergeFreesInherited = ("merge-frees-inherited", "store"),
    /// A device goes back to an older table (rule V8).
    OlderTableTaken = ("older-table-taken", "host"),
    /// A device takes lists and copies whatever table they name (rule V16).
    CopyAcrossMerge = ("copy-across-merge", "host"),
    /// A device reads a snapshot by the cut of its own table, not by the reader's.
    ReadWithoutCut = ("read-without-cut", "host"),
    /// Writes above a cut reach a device before the table, and it takes them (rule V8).
    LateTable = ("late-table", "coordinator"),
    /// A holder is ready for a snapshot while writes below the cut are open (rule V9).
    EarlyProposal = ("early-proposal", "coordinator"),
    /// A member is read although it lacks the block in an older layer (rule V12).
    HoldersOfOneLayer = ("holders-of-one-layer", "coordinator"),
    /// Writes above the cut are acknowledged before all volumes have closed their heads.
    AckBeforeAllClosed = ("ack-before-all-closed", "coordinator"),
    /// A discard on a clone leaves the block absent, so the origin shows again.
    CloneDiscardsAsAbsence = ("clone-discards-as-absence", "client"),
    /// A clone's origin ends before each member has all its blocks.
    OriginEndedEarly = ("origin-ended-early", "client"),
    /// A run puts its catalog before its manifest (rule BK1).
    CatalogFirst = ("catalog-first", "backup"),
    /// A run chooses its parent before it begins (rule BK2).
    ParentBeforeBegin = ("parent-before-begin", "backup"),
    /// A run reports success although a higher one has begun (rule BK2).
    RunUnconfirmed = ("run-unconfirmed", "backup"),
    /// Two runs can have one name (rule BK3).
    RunNameReused = ("run-name-reused", "backup"),
    /// A backup builds on a manifest that it finds in the store (rule BK4).
    BaseNotFromParent = ("base-not-from-parent", "backup"),
    /// An increment starts from any bookmark that the volume has (rule BK5).
    BaseByAnyBookmark = ("base-by-any-bookmark", "backup"),
    /// A backup keeps the old data of a discarded block (rule BK6).
    DiscardNotBackedUp = ("discard-not-backed-up", "backup"),
    /// An unfinished backup resumes with a newer snapshot (rule BK7).
    ResumeNewerSnapshot = ("resume-newer-snapshot", "backup"),
    /// The sweep runs although the highest run has no catalog (rule BK8).
    SweepUnsettled = ("sweep-unsettled", "backup"),
    /// The sweep deletes objects of higher runs (rule BK8).
    SweepHigherRuns = ("sweep-higher-runs", "backup"),
    /// The sweep goes on without a manifest that it can't read (rule BK9).
    SweepFailsOpen = ("sweep-fails-open", "backup"),
    /// A run goes on from a log that is behind meta's (rule BK9).
    LogBehindAccepted = ("log-behind-accepted", "backup"),
    /// The sweep keeps only what the highest catalog names (rule BK10).
    SweepWithoutGrace = ("sweep-without-grace", "backup"),
    /// A former owner still adds backups to a series (rule BK14).
    OwnerNotChecked = ("owner-not-checked", "backup"),
    /// A layer number is given out twice (rule V11).
    ReusedNumber = ("reused-number", "meta"),
    /// Holders are told to go on before all volumes have closed their heads.
    GoOnEarly = ("go-on-early", "meta"),
    /// A volume whose devices lack its table gets no repair worker.
    LeftUntold = ("left-untold", "meta"),
    /// One member's word confirms a snapshot (rule T2).
    ConfirmedByOne = ("confirmed-by-one", "meta"),
    /// The holder's word admits a joining member (rule T3).
    AdmittedUnconfirmed = ("admitted-unconfirmed", "meta"),
    /// Anybody may attach as a repair worker (rule T4).
    RepairWithoutTask = ("repair-without-task", "meta"),
}

impl Planted {
    /// Whether it is this bug that was planted.
    #[inline]
    pub fn is(self, bug: Planted) -> bool {
        BUILT_IN && self == bug
    }

    /// The bug of this name, or [`Planted::Nothing`] for `none`.
    ///
    /// # Errors
    /// There is none, in words that name all.
    pub fn named(name: &str) -> Result<Planted, String> {
        let mut all = [Planted::Nothing].iter().chain(Planted::ALL);
        all.find(|planted| planted.name() == name).copied().ok_or_else(|| {
            let all: Vec<&str> = Planted::ALL.iter().map(|planted| planted.name()).collect();
            format!("`{name}` is no planted bug: there are {}", all.join(", "))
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
