//! Coverage marks: counters at the branches where a rule, or the fix of a past bug, changes the outcome. With them the
//! tests of the simulator assert that its seeds still reach these cases.
//!
//! Coverage marks count only in a build with the feature `canary`. Otherwise the compiler removes them.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::planted::BUILT_IN;

macro_rules! marks {
    ($($(#[$doc:meta])* $variant:ident = ($name:literal, $rule:literal),)*) => {
        /// A case that the simulator must reach.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Mark {
            $($(#[$doc])* $variant,)*
        }

        impl Mark {
            /// All marks, in the order of the table.
            pub const ALL: &'static [Mark] = &[$(Mark::$variant,)*];

            /// Returns the name under which the simulator counts the mark.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Mark::$variant => $name,)*
                }
            }

            /// Returns the id of the mark's rule, or an empty string if the mark stands only for a past bug.
            pub const fn rule(self) -> &'static str {
                match self {
                    $(Mark::$variant => $rule,)*
                }
            }
        }
    };
}

// The marks are in the order of their rules in `RULES.md`. Those without a rule come last.
marks! {
    /// Meta has granted a new generation to the client that had the last one.
    GenerationRenewed = ("generation-renewed", "1"),
    /// A device has rejected a request for a group of which it has no replica.
    RequestWithoutReplica = ("request-without-replica", "4"),
    /// A group has waited although some of its members were sealed.
    TooFewSealed = ("too-few-sealed", "6"),
    /// A member was due for ejection, and has stayed because the attachment was not complete.
    EjectionAwaitsSeals = ("ejection-awaits-seals", "7"),
    /// A member had too much outstanding, and gets no more data.
    MemberFallsBehind = ("member-falls-behind", "14"),
    /// An operation has waited for an earlier one on the same blocks.
    OverlapSerialised = ("overlap-serialised", "15"),
    /// A change was not proposed yet, because too few of the new members had every acknowledged write.
    ChangeAwaitsWrites = ("change-awaits-writes", "19"),
    /// An open write has become durable on a member before an acknowledged write of the same blocks.
    OpenWritePassesAcknowledged = ("open-write-passes-acknowledged", "19"),
    /// A member was due for ejection, and has stayed because too few would remain.
    EjectionWouldLeaveTooFew = ("ejection-would-leave-too-few", "20"),
    /// A joining member has responded, and was not admitted because it was not complete.
    AdmissionAwaitsCopies = ("admission-awaits-copies", "22"),
    /// A member has left with a request in flight, whose response will not count.
    RequestsOfLeaverForgotten = ("requests-of-leaver-forgotten", "23"),
    /// A comparison has found that a member lacks a block in a snapshot.
    SnapshotBlockDiffers = ("snapshot-block-differs", "25"),
    /// A device that has just started has delayed a seal until its old grants have expired.
    SealAwaitsUnknownGrant = ("seal-awaits-unknown-grant", "26"),
    /// A device has reconnected with fewer commits than it had reported to the holder.
    HolderSeesLostCommits = ("holder-sees-lost-commits", "27"),
    /// A device's responses were held back, because its replica was gone or was created again.
    EmptyReplicaHeldBack = ("empty-replica-held-back", "28"),
    /// Meta has rejected an attachment whose predecessor was not the last generation.
    AttachAfterOtherGeneration = ("attach-after-other-generation", "29"),
    /// A comparison has continued without a member that stalled it.
    MemberSkipped = ("member-skipped", "31"),
    /// An ejection has waited for responses from the members that remain.
    EjectionAwaitsResponses = ("ejection-awaits-responses", "32"),
    /// A device that stands in for a missing member is equal to the others, and is to be admitted.
    SubstituteReady = ("substitute-ready", "33"),
    /// A holder has stopped listening to missing members, before a resync copy to their substitute.
    MissingMembersIgnored = ("missing-members-ignored", "34"),
    /// A move has admitted the new device and kept the old one, because too few others could write.
    MoveKeepsOldMember = ("move-keeps-old-member", "35"),
    /// A comparison has found a block damaged on one member, and intact on another.
    DamagedMemberGetsCopy = ("damaged-member-gets-copy", "36"),
    /// A block is lost, because the last member could not read it for a copy.
    LastMemberLosesBlock = ("last-member-loses-block", "38"),
    /// A replaced replica was moved back into a group that has damage.
    LateReplicaReinstated = ("late-replica-reinstated", "74"),
    /// Crash recovery has dropped an incomplete write, and recorded a doubt.
    TornWriteInDoubt = ("torn-write-in-doubt", "FD1"),
    /// A device has registered with fewer commits than meta knew of.
    LostWritesUnconfirmed = ("lost-writes-unconfirmed", "FD2"),
    /// A device marks a replica, because a holder knows of commits that the device has lost.
    HolderMarksReplica = ("holder-marks-replica", "FD3"),
    /// A group has waited for a missing member, because too few of the others were witnesses.
    WaitsForLostCommits = ("waits-for-lost-commits", "FD4"),
    /// A group was served without comparing a member that had lost commits, and refills it.
    RevertedMemberRefilled = ("reverted-member-refilled", "FD4"),
    /// A member of a served group has returned with a doubt, and counts as lacking those blocks.
    DoubtInServedGroup = ("doubt-in-served-group", "FD5"),
    /// A comparison has waited for a missing member that may have an undecided write.
    WaitsForUndecidedWrite = ("waits-for-undecided-write", "FD5"),
    /// A damaged write that had no quorum has given way to the older version.
    UnacknowledgedDamageReplaced = ("unacknowledged-damage-replaced", "FD6"),
    /// A read of a damaged block has waited for a device that may have the block.
    DamagedReadWaits = ("damaged-read-waits", "FD7"),
    /// A group has acted on the end of its wait for missing devices.
    WaitEnded = ("wait-ended", "FD8"),
    /// A joining member has proved a loss, and was not overwritten.
    NewerReplicaKept = ("newer-replica-kept", "FD9"),
    /// A probe has received a response that counts only together with all others.
    ProbeResponseInDoubt = ("probe-response-in-doubt", "FD10"),
    /// Meta has recorded discarded writes, for which an awaited device must be searched.
    DiscardedWritesRecorded = ("discarded-writes-recorded", "FD11"),
    /// A write has failed for lack of space, after the old content was written over it.
    RefusedWriteUndone = ("refused-write-undone", "40"),
    /// The source of an open fetch was lost or has left.
    FetchLosesSource = ("fetch-loses-source", "42"),
    /// The response to a fetch that no longer counted has arrived.
    AbandonedFetchEnds = ("abandoned-fetch-ends", "43"),
    /// A fetch has failed, and the holder copies the blocks itself.
    FailedFetchRelayed = ("failed-fetch-relayed", "44"),
    /// A probe has started over, because the generation or an epoch had changed.
    ProbeStartsOver = ("probe-starts-over", "45"),
    /// An ignored member has returned, so the holder has asked for a new generation.
    ReplacedMemberReturns = ("replaced-member-returns", "47"),
    /// A node has presented another key's capability, which gives it no more than the right to read.
    NodeMayOnlyRead = ("node-may-only-read", "49"),
    /// A write to new chunks has waited for a larger capability.
    WriteAwaitsCapability = ("write-awaits-capability", "50"),
    /// An ancestor's page was copied before a change, or a view's own page has moved to its layer.
    InheritedPageCopied = ("inherited-page-copied", "V3"),
    /// A deleted snapshot has stayed in the table, because it has several children.
    DeletedSnapshotHidden = ("deleted-snapshot-hidden", "V4"),
    /// Scrub or compaction has skipped a block of a page, because it was born in another view.
    WalkSkipsInherited = ("walk-skips-inherited", "V7"),
    /// A client has presented a higher incarnation than the device knew.
    DeviceLearnsIncarnation = ("device-learns-incarnation", "60"),
    /// A device has withheld its report, until the incarnation was durable and earlier changes had finished.
    ReportAwaitsIncarnation = ("report-awaits-incarnation", "65"),
    /// A holder has asked for a new generation, because it could not adopt what meta had sent.
    RecoveryForcesNewAttachment = ("recovery-forces-new-attachment", "66"),
    /// A small read has gone to an idle member, while another one had reads in flight.
    ReadAvoidsBusyMember = ("read-avoids-busy-member", "RD1"),
    /// A member that was passed over has got a trial read.
    TrialReadSent = ("trial-read-sent", "RD2"),
    /// Writes that waited for each other have become one write.
    WritesCombined = ("writes-combined", "RD3"),
    /// A comparison has not started, because the source of an open repair copy was missing.
    LateRepairBlocksComparison = ("late-repair-blocks-comparison", "68"),
    /// An early read has written back blocks on which the members disagreed.
    EarlyReadWritesBack = ("early-read-writes-back", "70"),
    /// A comparison has counted a write that began after it, because the write was still open.
    OpenWriteCompared = ("open-write-compared", "71"),
    /// A holder has adopted a group that a growth had added.
    AddedGroupAdopted = ("added-group-adopted", "G1"),
    /// A holder has not confirmed a quorum yet, because a group was not known to have its writes on enough members.
    ConfirmationAwaitsWrites = ("confirmation-awaits-writes", "RC3"),
    /// A holder has not confirmed a quorum yet, because too few members had its descriptor.
    ConfirmationAwaitsDescriptor = ("confirmation-awaits-descriptor", "RC4"),
    /// A probe has taken another quorum from meta's response.
    ProbeAdoptsQuorum = ("probe-adopts-quorum", "RC5"),
    /// Meta has held back a lowering until the replicas are verified.
    LoweringAwaitsVerification = ("lowering-awaits-verification", "RC6"),
    /// Meta has refused a change of a volume's views, because the grant had ended or the volume was not at rest.
    StepOutlastsGrant = ("step-outlasts-grant", "V10"),
    /// A read for a copy has returned an inherited block as never written.
    CopyOmitsInherited = ("copy-omits-inherited", "V13"),
    /// A member lacked blocks of a view that has merged with another one.
    DirtyMapsMerged = ("dirty-maps-merged", "V14"),
    /// A holder has asked meta to assign the layers of a deleted branch to the head.
    DeadSpansClosing = ("dead-spans-closing", "V15"),
    /// The closing of dead spans, or the end of an origin, has waited until meta has stored the members' commits.
    AmendmentAwaitsStoredCommits = ("amendment-awaits-stored-commits", "FD16"),
    /// A former member that is up but unreachable has stayed listed, although its group has enough members without it.
    UnreachableMemberAwaited = ("unreachable-member-awaited", "FD17"),
    /// An attempt has timed out after it was ready, and the holder has left its end to meta.
    ReadyAttemptOverdue = ("ready-attempt-overdue", "V17"),
    /// A node's digest has differed from that of the leader's copy of its list.
    NodeDigestDiffers = ("node-digest-differs", "H1"),
    /// The leader has excluded a report from a client's digest, because it has advice for that volume.
    ReportExcludedFromDigest = ("report-excluded-from-digest", "H2"),
    /// A client has repeated the report of an error.
    ErrorReportRepeated = ("error-report-repeated", "E1"),
    /// A guest's errors have ended, because another guest has taken its place.
    GuestErrorsEnded = ("guest-errors-ended", "E2"),
    /// Queued operations were exempted from the limits, because a job waited for them.
    LimitsWaived = ("limits-waived", "Q5"),
    /// Meta has refused a request for a volume, because a recovery was in progress.
    RefusedDuringRecovery = ("refused-during-recovery", "M2"),
    /// A recovery has ignored a configuration, because it knew a newer one.
    OlderConfigurationIgnored = ("older-configuration-ignored", "M5"),
    /// A recovery has replaced the record of a volume by a newer descriptor.
    NewerDescriptorTaken = ("newer-descriptor-taken", "M6"),
    /// A recovery has found a group incomplete, although a member had reported a replica.
    TooFewReplicasReported = ("too-few-replicas-reported", "M7"),
    /// A recovery has continued without a named device, because the operator had declared it lost.
    AwaitedDeviceDeclaredLost = ("awaited-device-declared-lost", "M8"),
    /// A recovery has replaced a table that has had snapshots by a newer one.
    NewerTableTaken = ("newer-table-taken", "M10"),
    /// A recovery has served a volume that has lost protection.
    ProtectionLost = ("protection-lost", "M13"),
    /// Meta has rejected the claim of a guest whose name is in `lost`.
    LostGuestRejected = ("lost-guest-rejected", "D1"),
    /// A clean disconnect has cleared the name of a volume's guest.
    DisconnectClearsName = ("disconnect-clears-name", "D2"),
    /// A repair worker has attached a volume, whose named guest keeps it.
    RepairKeepsGuest = ("repair-keeps-guest", "D3"),
    /// The target of a migration has not got the disk, because no handover matched its rings.
    MigrationWithoutHandover = ("migration-without-handover", "D6"),
    /// A new block device was refused, because the guest of the disk was not considered dead.
    NewDeviceRefused = ("new-device-refused", "D7"),
    /// A block device has begun to follow a live guest of its family.
    DeviceFollowsGuest = ("device-follows-guest", "D8"),
    /// A new guest has not got a disk, because the former one was alive or not known to be dead.
    LivingGuestProtected = ("living-guest-protected", "D10"),
    /// The stay of a volume at its export has begun again, because a new process of that export has got it.
    RestartedExportStays = ("restarted-export-stays", "NV4"),
    /// An export has given up a volume together with its last path.
    LastPathReleasesVolume = ("last-path-releases-volume", "NV8"),
    /// The state machine has refused to raise the level, because not all processes were known to support it.
    LevelNotRaised = ("level-not-raised", "U2"),
    /// A recovery has ended with devices at a higher level than its own, and tries to raise the level.
    RecoveryRegainsLevel = ("recovery-regains-level", "U4"),
    /// A device has paused its background work for the sake of quiet guests.
    WorkYields = ("work-yields", "DS9"),
    /// The comparison of a clone has left out the blocks that flattening copies from its origin.
    CloneComparedAboveOrigin = ("clone-compared-above-origin", ""),
    /// Paced copies were held back for a read that no member could serve.
    ReadOvertakesPacedCopies = ("read-overtakes-paced-copies", ""),
    /// A table was in flight on a connection that has closed.
    TableMayArriveLate = ("table-may-arrive-late", ""),
    /// A holder has stopped confirming a quorum whose announcement a recovery had lost.
    RecoveryDropsConfirmation = ("recovery-drops-confirmation", ""),
    /// An attempt to take a snapshot has not begun, because a holder was dead.
    SnapshotAwaitsDeadHolder = ("snapshot-awaits-dead-holder", ""),
    /// A repair task was given again, because another client had taken the volume and left it.
    RepairTaskRenewed = ("repair-task-renewed", ""),
    /// A read of a clone has waited for an origin that a recovery had not brought back yet.
    CloneWaitsForOrigin = ("clone-waits-for-origin", ""),
    /// A guest's wait for the attachment has stayed reported while the guest waited for replicas.
    StallOutlastsAttach = ("stall-outlasts-attach", ""),
}

const MARK_COUNT: usize = Mark::ALL.len();

thread_local! {
    static HITS: RefCell<[u64; MARK_COUNT]> = const { RefCell::new([0; MARK_COUNT]) };
}

/// Counts that this thread has reached `mark`.
#[inline]
pub fn hit(mark: Mark) {
    if BUILT_IN {
        HITS.with_borrow_mut(|hits| hits[mark as usize] += 1);
    }
}

/// Like [`hit`], if `condition` holds. The condition must have no side effects. Every build may evaluate it, so on the
/// path of each I/O it must be trivial, or begin with [`BUILT_IN`].
#[inline]
pub fn hit_if(condition: bool, mark: Mark) {
    if condition {
        hit(mark);
    }
}

/// Returns the counts of the marks that this thread has reached, by name, and resets them.
pub fn take() -> BTreeMap<&'static str, u64> {
    let hits = HITS.replace([0; MARK_COUNT]);
    let names = Mark::ALL.iter().map(|mark| mark.name());
    names.zip(hits).filter(|(_, count)| *count > 0).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::Mark;
    use crate::planted::Planted;

    /// The rules that the simulator does not run, and the reason.
    const NOT_SIMULATED: &[(&[&str], &str)] = &[
        (&["CA1", "CA2", "CA3"], "nodes report no compressed sizes"),
        (&["CA4", "CA5"], "the compression policy bypasses meta"),
        (&["N1", "N2", "E3"], "no guest belongs to a tenant"),
        (&["46", "NV1", "NV3", "NV6"], "the frontends of exports implement them"),
        (&["51"], "no card is forged"),
        (&["52", "53", "M9"], "no key is revoked, rotated or readmitted"),
        (&["V6"], "no tombstone is ever dropped (rule 24)"),
        (&["FD12", "FD13"], "the faulty disk spares the last copy of a block"),
        (&["FD14"], "a disk is reverted only to before a commit that meta knows"),
        (&["FD15"], "no process returns to an earlier state of its memory"),
        (&["M1", "U3"], "the simulated transport rejects such peers first"),
        (&["Q4"], "the floors always fit their devices"),
        (&["M12"], "nothing is imported"),
        (&["D4", "D5", "D11", "D12", "D13"], "no guest uses TCP or a Unix socket"),
        (&["D9"], "no export hands its connections over"),
        (&["W4"], "only nodes have twins"),
        (&["SN1", "SN2", "SN3", "SN4", "SN5", "SN6", "SN7"], "no identity moves"),
        (&["U5"], "no restart is reserved"),
    ];

    /// The rules that hold by construction, so that there is no branch to mark, and the reason.
    const WITHOUT_BRANCH: &[(&[&str], &str)] = &[
        (&["2"], "the configurations come with the grant"),
        (&["M11"], "the compiler checks that each field is named"),
    ];

    /// Returns the id and the text of each rule in `RULES.md`.
    fn rules() -> Vec<(&'static str, &'static str)> {
        let sections = include_str!("../RULES.md").split("\n## ");
        let rules = sections.flat_map(|section| section.split("\n**").skip(1));
        rules.filter_map(|rule| rule.split_once(". ")).collect()
    }

    #[test]
    fn each_protocol_rule_has_a_coverage_mark_a_planted_bug_or_an_exemption() {
        let rules = rules();
        let exempt = NOT_SIMULATED.iter().chain(WITHOUT_BRANCH);
        let exempt: BTreeSet<&str> = exempt.flat_map(|(ids, _)| ids.iter().copied()).collect();
        for id in &exempt {
            assert!(rules.iter().any(|(known, _)| known == id), "there is no rule {id}");
        }
        for (id, text) in rules {
            let has_mark = Mark::ALL.iter().any(|mark| mark.rule() == id);
            let has_bug = Planted::ALL
                .iter()
                .any(|bug| text.contains(&format!("`{}`", bug.name())));
            match exempt.contains(id) {
                true => assert!(!has_mark, "rule {id} has a mark, so it needs no exemption"),
                false => assert!(has_mark || has_bug, "rule {id} needs a mark or a planted bug"),
            }
        }
    }

    #[test]
    fn coverage_mark_names_are_unique() {
        let mut names = BTreeSet::new();
        for mark in Mark::ALL {
            assert!(names.insert(mark.name()), "two marks have the name {}", mark.name());
        }
    }
}
