//! Coverage marks: counters at the branches where a rule, or the fix of a past bug, changes the outcome. With them the
//! tests of the simulator assert that its seeds still reach these cases.
//!
//! They count only in a build with the feature `canary`. Otherwise the compiler removes them.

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
    /// A move has admitted the new device and kept the old one, because too few others could write.
    MoveKeepsOldMember = ("move-keeps-old-member", "35"),
    /// A member has read a block that counted as lost.
    LostBlockReadableAgain = ("lost-block-readable-again", "37"),
    /// A probe has received a block that was corrupted in transit, and has asked again.
    ProbeCorruptedInTransit = ("probe-corrupted-in-transit", "39"),
    /// A replaced replica was moved back into a group that has damage.
    LateReplicaReinstated = ("late-replica-reinstated", "74"),
    /// A device has registered with fewer commits than meta knew of.
    LostWritesUnconfirmed = ("lost-writes-unconfirmed", "FD2"),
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
    /// An ignored member has returned, so the holder has asked for a new generation.
    ReplacedMemberReturns = ("replaced-member-returns", "47"),
    /// A holder has asked for a new generation, because it could not adopt what meta had sent.
    RecoveryForcesNewAttachment = ("recovery-forces-new-attachment", "66"),
    /// A comparison has not started, because the source of an open repair copy was missing.
    LateRepairBlocksComparison = ("late-repair-blocks-comparison", "68"),
    /// An early read has written back blocks on which the members disagreed.
    EarlyReadWritesBack = ("early-read-writes-back", "70"),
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
