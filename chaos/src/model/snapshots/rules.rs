//! A switch for each snapshot rule. Each rule has a scenario (*story*) that violates an invariant without the rule and
//! passes with it.

/// Description of a snapshot rule, with the scenario that shows why it is needed.
pub struct About {
    /// The rule that is described.
    pub rule: Rule,
    /// The rule's name for `chaos model --without`.
    pub name: &'static str,
    /// The harm that follows if the rule is omitted.
    pub left_out: &'static str,
    /// The scenario that shows the harm. Empty for the rules whose scenario the exhaustive search in `instant` finds.
    pub(super) story: &'static str,
}

macro_rules! rules {
    ($($rule:ident = $name:literal, $left_out:literal, $story:literal;)*) => {
        /// A part of a snapshot rule that the model can disable.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Rule {
            $(#[doc = concat!("Without it ", $left_out, ".")] $rule,)*
        }

        /// All rules.
        pub const RULES: &[About] =
            &[$(About { rule: Rule::$rule, name: $name, left_out: $left_out, story: $story },)*];
    };
}

impl Rule {
    pub(super) fn about(self) -> &'static About {
        &RULES[self as usize]
    }
}

rules! {
    TableFirst = "V8", "a write above the cut comes before the table",
        "close, write x, calm, ready, commit";
    NeverBack = "V8-older", "a device goes back to an older table",
        "write x, calm, close, calm, give-up, cut c, connect c, snapshot, write x, calm, late c, remove c";
    WritesEnd = "V9", "the holder is ready while writes below the cut are open",
        "write x, read a, close, read a, ready, commit, attach-without a";
    Generation = "V10", "meta commits the snapshot of a former holder",
        "close, calm, ready, attach, commit, write x, calm";
    Numbers = "V11", "a layer number is used twice",
        "close, write x, calm, attach, snapshot";
    Path = "V12", "a read looks at the dirty map of one layer",
        "cut c, write x, snapshot, connect c, read c";
    Lost = "V12-lost", "a merge makes a block lost that was written anew",
        "write x, snapshot, rot x, write x, calm, delete 0, refresh";
    Heir = "V14", "the dirty map of a deleted view is forgotten",
        "cut c, write x, snapshot, delete 0, refresh";
    Ownerless = "V15", "the layers of a deleted line go to the next view at once",
        "snapshot, write x, calm, release, roll-back 0, delete 1, delete 0";
    Durable = "V15-durable", "a device says \"nothing left\" before the removal is durable",
        "snapshot, write x, calm, release, roll-back 0, delete 1, delete 0, attach, remove a, remove b, remove c, \
         propose-spans, power b, close-spans";
    Joiners = "V15-joining", "spans are closed while a joining member has their pages",
        "snapshot, write x, calm, release, roll-back 0, delete 1, delete 0, attach-without c, tidy, connect c, calm, \
         report, propose-spans, close-spans";
    NoJoin = "V15-join", "a member begins to join while spans are being closed",
        "snapshot, write x, calm, release, roll-back 0, delete 1, delete 0, attach-without c, tidy, report, \
         propose-spans, connect c, calm, close-spans";
    Revision = "V15-revision", "meta closes the spans of a later deletion too",
        "snapshot, write x, calm, release, roll-back 0, attach, tidy, report, propose-spans, delete 1, \
         delete 0, close-spans";
    OnlyRoot = "V15-root", "a view with a parent gets the layers of a deleted line",
        "snapshot, write x, calm, release, roll-back 0, attach, write y, calm, release, roll-back 1, delete 2, \
         attach-without c, tidy, report, propose-spans, close-spans";
    Stored = "FD16", "spans are closed before meta has stored the commits of the cleanup",
        "snapshot, write x, calm, release, roll-back 0, delete 1, delete 0, attach, tidy, propose-spans, close-spans, \
         lose-cleanup a";
    Copies = "V16", "a copy crosses a merge of views",
        "write x, write y, snapshot, write x, write y, read c, attach-without c, connect c, list c, read c, list c, \
         read c, copy c, cut c, connect c, calm, delete 0, refresh, calm, late c";
    Fetches = "V16-fetch", "the source of a fetch has another table",
        "cut c, write x, snapshot, delete 0, refresh, connect c, fetch c, read c, store c";
    Pages = "V16-pages", "a comparison of several pages goes on after a merge",
        "eject c, close, write x, calm, connect c, list c, read c, give-up";
    NewNumber = "V17", "the holder gives up after `ready` without a new number",
        "close, calm, ready, give-up, write x, calm, commit";
    NewTable = "V17-table", "the holder ignores the table that comes with the new number",
        "close, calm, ready, commit, give-up, write x, calm";
    Settled = "snapshot-settled", "meta alone takes a snapshot of a volume that is not settled",
        "meta-snapshot, write x, calm, release, meta-snapshot";
    Told = "snapshot-told", "a release sets `told` for an older table",
        "write x, snapshot, write x, calm, delete 0, release";
    ReadCut = "snapshot-cut", "the reader of a snapshot does not name the cut",
        "close, calm, cut a, give-up, write x, snapshot";
    MarkGoes = "whole-dropped", "the mark `whole` outlives its copy",
        "write x, snapshot, eject c, drop c";
    MarkReplaced = "whole-replaced", "a table never lowers the mark `whole`",
        "snapshot, write x, calm, release, roll-back 0, attach, snapshot, eject c, delete 1, delete 0, refresh, calm, \
         tidy, report, propose-spans, close-spans, refresh, connect c, read c";
    OriginAll = "origin-all", "the origin ends when a quorum has no hole",
        "cut c, flatten, calm, tidy, holes, end-origin";
    OriginJoiners = "origin-joining", "the origin ends while a joining member has a hole",
        "eject c, connect c, calm, cut c, flatten, calm, tidy, holes, end-origin";
    OriginComplete = "origin-complete", "the list of a joining member counts while it lacks something",
        "write x, read c, attach-without c, connect c, list c, read c, fetch c, read c, flatten, read a, read b, \
         read c, tidy, holes, end-origin";
    OriginCheckpoint = "origin-checkpoint", "the origin ends before its copies are in a checkpoint",
        "flatten, calm, holes, end-origin, forget c";
    OriginStays = "origin-late", "a late resync copy takes back a copy from the origin",
        "write x, read c, attach-without c, connect c, list c, read c, copy c, cut c, connect c, calm, flatten, calm, \
         tidy, holes, end-origin, late c";
    HoldWrites = "instant-writes", "writes above the cut are acknowledged before all volumes have closed", "";
    HoldReads = "instant-reads", "reads show writes above the cut before all volumes have closed", "";
    SecondAnswer = "instant-answer", "a holder that went on by itself counts as ready", "";
    ReleasedLate = "instant-release", "a volume that is released after `go_on` is taken as it is", "";
}
