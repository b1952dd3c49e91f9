//! A switch for each recovery rule. Each rule has a scenario (*story*) that passes with all rules enabled and fails
//! without that rule. [`super::step`] describes the scenario syntax.

use super::step::Step;

macro_rules! rules {
    ($($rule:ident = $name:literal, $says:literal, $story:literal;)*) => {
        /// A recovery rule that the model can disable.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Rule { $(#[doc = $says] $rule,)* }

        impl Rule {
            /// Every rule.
            pub const ALL: &[Rule] = &[$(Rule::$rule,)*];

            /// Returns the rule's name for `chaos model --without`.
            pub fn name(self) -> &'static str {
                match self { $(Rule::$rule => concat!("recover-", $name),)* }
            }

            /// Returns the rule in one sentence.
            pub fn says(self) -> &'static str {
                match self { $(Rule::$rule => $says,)* }
            }

            /// Returns the steps that break a promise if the rule is disabled.
            pub fn story(self) -> Vec<Step> {
                Step::parse_all(match self { $(Rule::$rule => $story,)* })
            }
        }
    };
}

impl Rule {
    /// The rule of this name, if there is one.
    pub fn named(name: &str) -> Option<Rule> {
        Rule::ALL.iter().copied().find(|rule| rule.name() == name)
    }
}

rules! {
    Ids = "ids",
        "New volumes get ids above all that were ever given out.",
        "create abc; open; write; off abc; recover; report; finish; create abc; on; open V2";
    IdsByTime = "ids-by-time",
        "These ids begin at the incarnation, which is above those of forgotten recoveries.",
        "recover; report; finish; create abc; open; write; off abc; recover; report; finish; create abc; on; open V2";
    NodeIds = "node-ids",
        "The ids of nodes begin at the incarnation, too.",
        "create abc; report a; recover; report b; report a";
    Unknown = "unknown",
        "An id that the recovered state can't know does not count as deleted.",
        "create abc; open; write; off abc; recover; report; finish; on; enrol; report; ask; drop";
    Ranges = "ranges",
        "Such ids stay unknown through later recoveries.",
        "create abc; open; write; off abc; recover; report; finish; recover-survivor; report; finish";
    Generations = "generations",
        "The next grant is far above the highest generation that was found.",
        "create abc; open; write; grant H2; recover; report; finish; open; serve H2; write H2; write; read";
    GenerationsDiffer = "generations-differ",
        "Each recovery draws how far.",
        "create abc; open; write; recover; report; finish; grant H2; recover; report; finish; open; serve H2;
         write H2; write; read";
    LateSeals = "late-seals",
        "A seal that is found after the recovery raises the next grant.",
        "create abc; open; write; recover; report; finish; grant; seal c; off c; recover; report; give-up";
    Epochs = "epochs",
        "A recovery raises the epochs.",
        "create abc; open; write; eject c; recover; report; finish; refresh";
    LateEpochs = "late-epochs",
        "A holder that reports after the recovery gets epochs above its own.",
        "create abc; open; write; recover; report; finish; refresh; recover; report; finish; refresh";
    HighestEpoch = "highest-epoch",
        "The newest configuration counts, not the last one reported.",
        "create abc; open; write; off ab; move a d; move b e; write; exit; on; recover; report cdef; report; finish;
         reach ab; open";
    IncarnationFirst = "incarnation-first",
        "What a later incarnation made is newer, whatever its epoch or revision.",
        "create abc; open; recover; report; finish; refresh; grow; grow; write -; backup; exit; recover; report;
         finish; open; write; recover-backup";
    Incarnation = "incarnation",
        "Everybody follows the highest incarnation, and older servers stop.",
        "create abc; open; write; recover; report; finish; revive M1; reach cde; move M1 a d; move M1 b e; write;
         reach H2 ab; open H2";
    IncarnationUnique = "incarnation-unique",
        "No two recoveries have the same incarnation.",
        "create abc; open; write; recover; report; finish; grant H2; recover; report; finish; open; serve H2;
         write H2; write; read";
    RaftPieces = "raft-pieces",
        "Messages of Raft name the incarnation.",
        "create abc; open; recover; report; finish; write; revive M1; raft M1";
    Committed = "committed",
        "A survivor gives only what it knows to be committed.",
        "create abc; open; write; release; lag; open; write; recover-survivor";
    CardFirst = "card-first",
        "A device has the incarnation durably before it is listed.",
        "create-single ab; open; write; propose a; recover; report; off b; on b; revive M1; commit; refresh M1;
         write b; finish; reach H2 a; open H2";
    LastPage = "last-page",
        "A device counts as heard with the last page of its listing.",
        "create cde; create abc; open; open V2; write; off ab; move a d; move b e; write; exit; on; off cde; recover;
         report; give-up; open V2; move - f; write; on; enrol; list; page; ask; drop";
    OldJoin = "old-join",
        "A device takes no configuration of an older incarnation.",
        "create-single ab; open; write; propose a; recover; report; revive M1; commit; refresh M1; write b; finish;
         reach H2 a; open H2";
    OldDescribe = "old-describe",
        "A device takes no descriptor of an older incarnation.",
        "create abc; open; write; grow; refresh; recover; report; write; exit";
    OldDrop = "old-drop",
        "A device drops nothing for an older incarnation.",
        "create abc; open; write; write ac; move c d; join ad; exit; ask c; off ad; recover; report; give-up; drop c;
         open";
    OldRelease = "old-release",
        "A holder from before the recovery does not settle its volume.",
        "create abc; open; write; write ab; eject c; recover; report; finish; release; snapshot c";
    AnswerKnows = "answer-knows",
        "An answer counts only if the member has the configuration.",
        "create abc; open; write; move a d; move b e; write de; exit; off de; recover; report; finish; open";
    ChangeKnows = "change-knows",
        "A holder asks for a change only when a quorum has the configuration.",
        "create abc; open; write; move a d; move b e; write de; exit; off de; recover; report; finish; open";
    DropWaits = "drop-waits",
        "A copy is dropped only when a quorum has the configuration without it.",
        "create abc; open; write; write ac; move c d; exit; ask; drop; off c; recover; report; give-up; on; reach bc;
         open";
    DescribeFirst = "describe-first",
        "A member has the descriptor before it has a copy.",
        "create abc; grant; join; exit; recover";
    DescribeChanges = "describe-changes",
        "A member has a new size or key before it gets a write.",
        "create abc; open; write; grow; refresh; write; exit; recover";
    HighestRevision = "highest-revision",
        "The newest descriptor counts, not the last one reported.",
        "create abc; open; write; grow; refresh; write ab; exit; recover";
    LateDescriptor = "late-descriptor",
        "Meta takes size and key from a holder that reports after the recovery.",
        "create abc; open; write -; recover; report; finish; refresh; copy";
    Names = "names",
        "A volume whose name is taken gets another one.",
        "create abc; open; write; off abc; recover; report; finish; create def";
    Still = "still",
        "No group is configured while a recovery lasts.",
        "create-single ab; open; write; recover; eject a; revive M1; open H2 M1; eject H2 M1 b; write H2; report;
         finish";
    FinishWaits = "finish-waits",
        "`finish` waits for each device that is named.",
        "create abc; open; write; off ab; move a d; move b e; write; exit; on; recover; report ab; finish; reach ab;
         open";
    AdoptWaits = "adopt-waits",
        "`adopt` waits as `finish` does.",
        "create abc; open; write; off ab; move a d; move b e; write; exit; recover; finish; on; enrol; report ab;
         finish; reach ab; open";
    CopiesCount = "copies-count",
        "A member counts only if it shows a copy.",
        "create abc; open; write; backup; move a d; move b e; move c f; write; exit; ask; drop; off def;
         recover-backup; report; finish; open";
    BareSeals = "bare-seals",
        "A device also lists seals of which it has no copy.",
        "create abc; backup; open; write; move a d; move b e; move c f; write; exit; ask; drop; off def;
         recover-backup; report; finish; open";
    MissingCopy = "missing-copy",
        "An in-sync member that shows a seal and no copy makes its group short.",
        "create abc; open; write; off ab; move a d; move b e; move c f; write; exit; ask; drop; on; off def; recover;
         report; finish; open";
    AllGroups = "all-groups",
        "A volume is served only if each of its groups is whole.",
        "create abc def; open; write; write G2; exit; off def; recover; report; finish; open";
    NewerKept = "newer-kept",
        "A late copy that may be newer than the recovered one is kept.",
        "create abc; open; write; off ab; move a d; move b e; write; exit; on; off cde; recover; report; give-up;
         open; move - f; write; on; enrol; report; ask; drop";
    NewerKeptAgain = "newer-kept-again",
        "The next recovery keeps such a copy, too.",
        "create abc; open; write; off ab; move a d; move b e; write; exit; on; off cde; recover; report; give-up;
         open; on; recover; report; finish; open; move - f; write; ask; drop";
    Unsettled = "unsettled",
        "A recovery makes all volumes unsettled.",
        "create abc; open; write; release; backup; open; write ab; recover-backup; report; finish; snapshot c";
    LostIsOff = "lost-is-off",
        "The operator gives up only devices that are off, and these return to the new servers.",
        "create abc; open; write; recover; report ab; give-up; revive M1; reach cde; move M1 a d; move M1 b e; write;
         reach H2 ab; open H2";
    Credentials = "credentials",
        "During a recovery meta accepts each key that the root has signed.",
        "create abc; open; write; recover; refresh";
    CredentialsNamed = "credentials-named",
        "Meta names these keys, so that the operator can revoke them again.",
        "create abc; open; write; recover; intrude; report; finish; intrude";
    CredentialsEnd = "credentials-end",
        "After the recovery meta accepts only listed keys.",
        "create abc; open; write; recover; report; finish; intrude";
}
