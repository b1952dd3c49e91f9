//! Model of guest fencing, "one disk, one guest" (`proto/RULES.md`, D1 to D12): VMs, tools and block devices that use
//! one volume through two exports.
//!
//! The model runs the production fencing gate and the production guest record of the metadata servers. Around them it
//! simulates the guests (`vms`), and the exports and metadata servers (`exports`). Guests reconnect, die, are
//! unplugged, switch paths and migrate. Exports stop, die and are taken over. Claims are lost or delayed. A participant
//! that takes no step is effectively frozen. Fencing by generation is assumed to work.
//!
//! Two things must never happen:
//! - *damage:* a write is applied by a guest that is unaware of another guest's write, or a late duplicate overwrites a
//!   later write;
//! - *a needless error:* a VM gets an error although no other guest has used the disk, or a new guest takes the disk
//!   from one that the leader finds alive.
//!
//! To disable a rule, the model falsifies the inputs of the gate and the record.

mod arbitration;
mod devices;
mod exports;
mod handover;
mod vms;
mod world;

use cairn_testkit::rng::Rng;

use self::world::{Act, Protocol, World};

/// Number of steps in one walk.
const STEPS: usize = 150;
const PORTS: [Protocol; 5] = [
    Protocol::SharedTcp,
    Protocol::NbdTcp,
    Protocol::NbdUnix,
    Protocol::NbdUnix,
    Protocol::VhostUser,
];

macro_rules! rules {
    ($($rule:ident = $name:literal, $left_out:literal;)*) => {
        /// A part of a guest fencing rule that the model can disable.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Rule {
            $(#[doc = concat!("Without it ", $left_out, ".")] $rule,)*
        }

        /// Each rule, its name, and what happens without it.
        pub const RULES: &[(Rule, &str, &str)] = &[$((Rule::$rule, $name, $left_out),)*];
    };
}

rules! {
    Refuse = "D1", "a guest that has lost the disk is not refused";
    Memory = "D1-memory", "meta remembers one loser";
    Turn = "D1-turn", "an attachment is granted although another guest has claimed since";
    Goodbye = "D2", "no goodbye counts";
    Release = "D2-release", "the orderly end of an export counts as a goodbye";
    Last = "D2-last", "the end of one of several connections counts as a goodbye";
    Probe = "D3", "a probe takes the disk from its guest";
    Age = "D4", "no connection is too old";
    OwnGrant = "D4-own", "a new connection uses the grant of the one that it replaces";
    Stale = "D5", "a reader may write whatever the first guest has written";
    First = "D5-first", "the first reader after a restart takes the disk";
    Note = "D5-note", "meta does not know who reads beside";
    Mark = "D5-mark", "a reader that meta does not know leaves no mark";
    Handover = "D6", "the target of a migration needs no handover";
    HandoverEnds = "D6-ends", "a handover outlasts the next grant";
    HandoverOwner = "D6-owner", "a guest that has lost the disk can hand it over";
    CarriedTurn = "D9", "a connection that goes to a new process claims in any turn";
    Alive = "D10", "a new VM takes the disk from a living guest";
    Final = "D10-final", "a guest that was refused gets the disk later";
    Incoming = "D11", "the target of a migration over NBD is a new guest like any other";
    IncomingReads = "D11-reads", "the target of a migration over NBD takes the disk before it writes";
    IncomingRings = "D11-rings", "over vhost-user a VM with `-incoming` needs no handover";
    OneExport = "D12", "a second export takes a shared volume from a living one";
    SharedAge = "D12-turn", "no connection to a shared volume is too old";
    Living = "D7", "a block device takes the disk from a living guest";
    Heir = "D7-follower", "a third device takes the disk between a goodbye and the follower's claim";
    Family = "D8", "a block device follows a guest of any family";
    LostFamily = "D8-lost", "the target of a VM that has lost the disk takes it when it is vacant";
    Followed = "D8-name", "a follower takes the disk whoever has had it since";
    Reads = "D8-reads", "a follower takes the disk before it writes";
    Writes = "D8-writes", "a follower's write waits for the goodbye of the source";
    Lasts = "D8-restart", "a follower ends with the run of its export, as a reader does by D5";
}

/// A random walk that led to a violation.
#[derive(Clone, Debug)]
pub struct Found {
    /// The seed of the walk.
    pub seed: u64,
    /// The steps that are needed for the violation. The last line describes the violation.
    pub story: Vec<String>,
}

/// Takes random walks until one violates an invariant, and returns that walk without its needless steps. Each seed has
/// two walks: one with VMs, whose protocol rotates with the seed, and one with block devices. If a rule is disabled,
/// only the walks to which that rule applies are taken.
pub fn search(seeds: std::ops::Range<u64>, without: Option<Rule>) -> Option<Found> {
    let walks = seeds.flat_map(|seed| [(seed, PORTS[seed as usize % PORTS.len()]), (seed, Protocol::Block)]);
    let is_about = |protocol| match without {
        None => true,
        Some(Rule::OneExport | Rule::SharedAge) => protocol == Protocol::SharedTcp,
        Some(rule) => protocol != Protocol::SharedTcp && (rule >= Rule::Living) == (protocol == Protocol::Block),
    };
    walks
        .filter(|(_, protocol)| is_about(*protocol))
        .find_map(|(seed, protocol)| {
            let rng = &mut Rng::stream(seed, "guests");
            let mut acts = Act::draw(rng, STEPS);
            let play = |acts: &[Act], tells| World::new(protocol, without, tells).play(acts);
            play(&acts, false)?;
            for _ in 0..2 {
                for at in (0..acts.len()).rev() {
                    let act = acts.remove(at);
                    if play(&acts, false).is_none() {
                        acts.insert(at, act);
                    }
                }
            }
            play(&acts, true).map(|story| Found { seed, story })
        })
}
