//! A switch for each rule of the replication protocol. With all rules enabled the invariants hold; each can be disabled
//! to show why it is needed.

use std::fmt;

macro_rules! rules {
    ($($(#[$doc:meta])* $rule:ident = ($name:literal, $left_out:literal),)*) => {
        /// A replication rule that the model can disable. The numbers refer to `proto/RULES.md`.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        #[repr(u8)]
        pub enum Rule {
            $($(#[$doc])* $rule,)*
        }

        impl Rule {
            /// All rules, in the order of their numbers.
            pub const ALL: &'static [Rule] = &[$(Rule::$rule,)*];

            /// Returns the rule's name for `chaos model --without`.
            pub fn name(self) -> &'static str {
                match self { $(Rule::$rule => $name,)* }
            }

            /// Describes the behaviour of the model without the rule.
            pub fn left_out(self) -> &'static str {
                match self { $(Rule::$rule => $left_out,)* }
            }
        }
    };
}

rules! {
    /// Rule 3: a device keeps the volume's generation when it drops its replica.
    KeepGeneration = ("state", "a device that drops its replica forgets the generation it has seen, too"),
    /// Rule 2: a new holder reads the group map only after its generation has been granted.
    MapAfterGrant = ("2", "the group map may be read before the grant"),
    /// Rule 3: a device makes a new generation durable before it responds.
    SealDurable = ("3-durable", "a crash makes a device forget the generation it has answered"),
    /// Rule 3: lower generations' writes and repair copies are refused.
    RefuseWrites = ("3-writes", "writes and repair copies of lower generations are applied"),
    /// Rule 3: reads of lower generations are refused.
    RefuseReads = ("3-reads", "reads of lower generations are answered, and count as who answers them"),
    /// Rule 3: joins and resync copies of lower generations are refused.
    RefuseResyncs = ("3-resyncs", "resync copies of lower generations are applied"),
    /// Rules 4 and 24: a device refuses a join, or a request to drop tombstones, from a configuration that is older
    /// than one it has seen.
    EpochOrder = ("4-epoch", "a device obeys joins, and drops tombstones, for configurations older than one it has seen"),
    /// Rule 5: a holder ends its whole attachment as soon as one device refuses its generation.
    RefusalKills = ("5", "a refused write fails alone, and the attachment goes on"),
    /// Rule 6: `S(I)` members are sealed before an attachment is complete.
    SealQuorum = ("6", "one member fewer than S(I) completes an attachment"),
    /// Rule 7: nothing is proposed before the attachment is complete.
    ProposeComplete = ("7", "changes are proposed before the attachment is complete"),
    /// Rule 8: a member does not respond to a higher generation while its read grant to an older holder is valid.
    GrantsHold = ("8-grants", "a member that has granted reads answers a higher generation meanwhile"),
    /// Rule 8: a new holder reconciles the members even if the previous holder has released the volume cleanly.
    ReleaseReconciles = ("8-release", "after an orderly release the next holder takes all members for equal"),
    /// Rule 10: while reconciling, the holder proposes an ejection only after its repair copies are durable on the
    /// other members.
    CopyFirst = ("10-copies", "while reconciling, members are ejected before the others have the base"),
    /// Rule 10: the holder ignores a member's responses once it has proposed to eject that member.
    IgnoreEjected = ("10-ignore", "an answer of a member whose ejection is proposed makes the proposal void in the holder's eyes"),
    /// Rule 11: every member of `I` is equal to the base before I/O is served.
    AllEqual = ("11-all", "I/O is served as soon as the attachment is complete"),
    /// Rule 11: no change of members is pending when I/O begins to be served.
    NonePending = ("11-pending", "I/O is served on I′ before its commit is known"),
    /// Rule 12: the responses of joining members do not count towards the write quorum.
    JoiningUncounted = ("12-joining", "answers of joining members count for the quorum"),
    /// Rule 12: while a configuration change is pending, a write needs a quorum of both the current and the proposed
    /// in-sync members.
    BothQuorums = ("12-both", "while a change is pending, the quorum of I is enough"),
    /// Rule 13: a device responds to a write or a copy only after it is durable.
    AnswerDurable = ("13", "a device answers before what it answers for is durable"),
    /// Rule 16: the member that is read holds the newest acknowledged version.
    ReadNewest = ("16-newest", "any member of I is read"),
    /// Rules 16 and 17: while a change is pending, members of `I ∩ I′` are read and both sets confirm.
    ReadBoth = ("16-both", "while a change is pending, reads go by I alone"),
    /// Rule 17: a read completes only after `C(I)` in-sync members have confirmed the holder's generation.
    ConfirmQuorum = ("17-members", "S(I) members confirm a read instead of C(I)"),
    /// Rule 17: only confirmations from after the start of a read count.
    ConfirmAfter = ("17-after", "confirmations from before a read count for it"),
    /// Rule 18: meta commits only the proposals of the holder with the newest generation.
    LastGeneration = ("18-generation", "meta commits changes that older generations propose"),
    /// Rule 18: meta commits a proposal only if its epoch matches.
    EpochMatches = ("18-epoch", "meta commits changes that follow another epoch"),
    /// Rule 18: a holder concludes that its proposal was committed only if it is the proposer of the new configuration.
    /// Equal members are not enough, because a newer holder may have proposed the same change.
    OwnOutcome = ("18-outcome", "a holder takes a newer holder's change for its own, if it says the same"),
    /// Rule 19: the holder proposes an ejection only if it knows that each acknowledged write is durable on a quorum of
    /// the remaining members (`I′`).
    KnownOnNext = ("19", "members are ejected without a look at who has what was acknowledged"),
    /// Rule 21: a joiner adopts the generation before its versions are collected.
    JoinAdopts = ("21-adopt", "a joiner's versions are collected before it adopts the generation"),
    /// Rule 21: a resync copy replaces any version of an earlier generation, even a higher one.
    ResyncGeneration = ("21-generation", "resync copies are applied only where they are newer, and at least the base is enough to be admitted"),
    /// Rules 21 and 34: resync copies are sent only once the base is final, that is, once each in-sync member has
    /// responded or is ignored.
    SettledBase = ("21-settled", "resync copies are sent while members that may raise the base are still listened to"),
    /// Rule 47: ignored members stay ignored under this generation.
    IgnoredForGood = ("47", "members that were ignored while resync copies were sent are listened to again under the same generation"),
    /// Rule 22: a device that is admitted is equal to the base.
    AdmitEqual = ("22", "a joiner is admitted before it has everything"),
    /// Rule 23: the holder forgets which versions a member has when that member is ejected.
    ForgetEjected = ("23", "what was known of an ejected member is believed when it joins again"),
    /// Rule 24: a tombstone is dropped only when all members hold it.
    AllHoldTombstone = ("24-all", "a tombstone is dropped when a write quorum holds it"),
    /// Rule 24: a device that drops tombstones remembers their highest version (the *floor*), so that a delayed older
    /// write can't restore a discarded block.
    Floor = ("24-floor", "a dropped tombstone leaves no floor"),
    /// Rule 24: a block whose tombstone was dropped is reported and copied with the floor as its version.
    AbsenceVersion = ("24-absence", "absence is copied and compared as version zero"),
    /// Rule 33: when a device is admitted as a stand-in for a missing member, its earlier responses do not count in the
    /// comparison that follows.
    ComparedAnew = ("33", "an answer from before a resync copy counts when the device has stood in"),
    /// Rule 67: a write invalidates the read-ahead data of its block.
    AheadDropped = ("67-write", "what was read ahead is kept when its block is written"),
    /// Rule 67: a read that is served from read-ahead data still needs the members' confirmations.
    AheadConfirmed = ("67-confirm", "what was read ahead is returned without a confirmation"),
    /// Rule 68: a holder does not restart a comparison without the source of a repair copy, because that copy may still
    /// arrive.
    BaseStays = ("68", "members are compared anew without the source of a repair copy that is under way"),
    /// Rule 69: an early read (one before the members are equal) needs responses from `S(I)` members.
    EarlyQuorum = ("69", "an early read hears one member"),
    /// Rule 70: an early read writes its result back, unless all members agree on the block.
    WriteBack = ("70", "an early read writes nothing back"),
    /// Rule 71: a comparison of the members does not skip a block that has an unacknowledged write.
    OpenCompared = ("71", "a comparison passes over a block that an open write has reached on some member"),
}

impl Rule {
    /// Returns the rule with this name, if there is one.
    pub fn named(name: &str) -> Option<Rule> {
        Rule::ALL.iter().copied().find(|rule| rule.name() == name)
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The set of enabled rules: all of them, or all but one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rules {
    left_out: Option<Rule>,
}

impl Rules {
    /// The set in which all rules are enabled.
    pub const ALL: Rules = Rules { left_out: None };

    /// Returns the set of all rules except `rule`.
    pub fn without(rule: Rule) -> Rules {
        Rules { left_out: Some(rule) }
    }

    /// Whether `rule` is enabled.
    pub fn has(self, rule: Rule) -> bool {
        self.left_out != Some(rule)
    }

    /// Returns the disabled rule, if there is one.
    pub fn left_out(self) -> Option<Rule> {
        self.left_out
    }
}
