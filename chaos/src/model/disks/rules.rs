//! A switch for each part of the rules for faulty disks.

use super::search::{BEHIND_WATERMARK, CORRUPTION, FORGOTTEN_WRITE, POWER_CUTS, REVERT, SPARE, Scope, TWO_WRITES};

/// Description of a rule.
pub struct About {
    /// The rule that is described.
    pub rule: Rule,
    /// The rule's name for `chaos model --without`.
    pub name: &'static str,
    /// A scope in which a promise is broken without the rule.
    pub scope: Scope,
    /// The harm that follows if the rule is omitted.
    pub left_out: &'static str,
}

macro_rules! rules {
    ($($rule:ident = $name:literal, $scope:ident, $left_out:literal;)*) => {
        /// A part of a rule that the model can disable.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        pub enum Rule {
            $(#[doc = concat!("Without it ", $left_out, ".")] $rule,)*
        }

        /// All rules.
        pub const RULES: &[About] =
            &[$(About { rule: Rule::$rule, name: $name, scope: $scope, left_out: $left_out },)*];
    };
}

rules! {
    RecordDoubt = "FD1", CORRUPTION, "a device drops a damaged last batch without a trace";
    KeepOld = "FD1-old", POWER_CUTS, "a damaged write of the last batch replaces the block's old content";
    DurableDoubt = "FD1-durable", CORRUPTION, "a device forgets its doubts when it restarts";
    CorruptPage = "FD1-page", CORRUPTION, "a corrupt record page counts as a torn one";
    AdmitConfirmed = "FD1-admit", CORRUPTION, "a member is admitted while the write that completed it is its last batch";
    MarkReplicas = "FD2", REVERT, "meta flags a device that has lost commits, but its replicas are not marked";
    LowestCount = "FD2-lowest", REVERT, "a device is checked by the count of its last start";
    MarkFirst = "FD2-order", REVERT, "meta resets its count before the replicas are marked";
    MarkCreated = "FD2-created", SPARE, "a device that has lost commits recreates a replica without a mark";
    CheckAtJoin = "FD3", REVERT, "a holder trusts a device that meta has not checked yet";
    HolderMarks = "FD3-holder", REVERT, "a holder that sees a loss of commits does not tell the device";
    NoWitness = "FD4", REVERT, "a member that has lost commits counts as a witness";
    Refill = "FD4-refill", REVERT, "the versions of a member that has lost commits count beside enough witnesses";
    SettleComplete = "FD4-settle", REVERT, "a holder settles the doubts of a member that is not complete";
    UndecidedRead = "FD5", TWO_WRITES, "a block with an undecided write is read";
    UndecidedEjection = "FD5-eject", CORRUPTION, "the missing member is ejected while a write is undecided";
    DirtyDoubt = "FD5-dirty", CORRUPTION, "a member that returns with a doubt stays complete";
    OpenDoubt = "FD5-open", CORRUPTION, "a member that returns with a doubt still counts for an open write";
    WriteBack = "FD6", CORRUPTION, "a damaged version makes its block lost, even if it was never acknowledged";
    AwaitDamaged = "FD6-wait", CORRUPTION, "a damaged recent version is declared lost while a member is missing";
    TornWitness = "FD6-torn", CORRUPTION, "a member with a doubt is no witness against a damaged version";
    AwaitCopy = "FD7", CORRUPTION, "a read fails while a device that may have the block is away";
    HigherStandIn = "FD7-higher", CORRUPTION, "a stand-in is admitted with a higher version of a lost block";
    ServedWaits = "FD8-served", CORRUPTION, "a served group that has no source for a block starts no wait";
    RecordEnd = "FD8", CORRUPTION, "a holder ends a wait without a record in meta";
    OperatorEnds = "FD8-operator", REVERT, "a wait for lost commits times out";
    TimeoutEnds = "FD8-timeout", POWER_CUTS, "only an operator ends a wait";
    Rewritten = "FD8-rewritten", REVERT, "watermarks from before the end of a wait still count";
    Renew = "FD8-renew", REVERT, "a holder keeps its generation after a wait has given up its own writes";
    KeepNewer = "FD9", REVERT, "a joining member is overwritten although its watermark proves a loss";
    MarkNewer = "FD9-mark", REVERT, "a newer replica is not marked";
    BehindWatermark = "FD14", BEHIND_WATERMARK, "a member that is behind another's watermark is only repaired";
    ReadAwaitsProof = "FD14-read", BEHIND_WATERMARK, "an early read overtakes the proof that a member has lost commits";
    StopForgetful = "FD15", FORGOTTEN_WRITE, "a holder continues although it has forgotten its own writes";
    ForgottenWatermark = "FD15-watermark", FORGOTTEN_WRITE, "a holder checks only a member's newest version";
    FallbackVersion = "FD18", CORRUPTION, "a lost block is read from a joining member with another version";
}
