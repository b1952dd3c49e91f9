//! Search scopes of the replication model: numeric bounds, and the kinds of action that are enabled. Small scopes are
//! searched exhaustively.

use super::state::{Config, Device, HOLDERS, Holder, Phase, Set, State};

/// The way in which reads are validated in a search scope, if there are any (rules 8 and 17).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reads {
    /// Holders do not read.
    No,
    /// Members confirm each read.
    Confirmed,
    /// Holders read under read grants.
    Granted,
}

/// The bounds and enabled actions of one model search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scope {
    /// The scope's name for `chaos model --scope`.
    pub name: &'static str,
    /// Number of blocks.
    pub blocks: u8,
    /// Maximum number of writes of each holder.
    pub writes: [u8; HOLDERS],
    /// Whether writes may be discards.
    pub discards: bool,
    /// Whether holders read, and how their reads are validated.
    pub reads: Reads,
    /// Whether holders read blocks ahead, and serve later reads from that data (rule 67).
    pub reads_ahead: bool,
    /// Whether holders serve reads and writes early, before the members are equal (rule 69).
    pub early: bool,
    /// Number of holders, including the first, which serves from the start.
    pub holders: u8,
    /// Maximum number of configuration changes.
    pub changes: u8,
    /// Whether holders may eject members.
    pub ejects: bool,
    /// Whether devices may join the group, and be admitted as in-sync members.
    pub joins: bool,
    /// Maximum number of delayed responses at one time.
    pub late: u8,
    /// Whether holders may release their attachment cleanly.
    pub releases: bool,
    /// Whether devices that are no longer members may drop their replica.
    pub forgets: bool,
    /// Whether a holder may learn that a device has refused its generation, and stop. To the other participants that
    /// looks like a holder that never acts again, which a search covers anyway. So exhaustive searches omit it, and
    /// only random walks enable it.
    pub refusals: bool,
}

/// The scopes that are searched exhaustively before a code change is merged, each with its description. Together they
/// take a few minutes.
pub const SCOPES: &[(Scope, &str)] = &[
    (
        Scope {
            ejects: true,
            changes: 2,
            reads: Reads::Confirmed,
            ..Scope::plain("take-over")
        },
        "a second holder takes over; reads are confirmed; members are ejected",
    ),
    (
        Scope {
            ejects: true,
            changes: 2,
            reads: Reads::Granted,
            ..Scope::plain("grants")
        },
        "the same with read grants",
    ),
    (
        Scope {
            ejects: true,
            changes: 1,
            reads: Reads::Confirmed,
            reads_ahead: true,
            ..Scope::plain("read-ahead")
        },
        "a second holder takes over; both read ahead; a member is ejected",
    ),
    (
        Scope {
            ejects: true,
            changes: 1,
            reads: Reads::Confirmed,
            early: true,
            ..Scope::plain("early")
        },
        "a second holder reads and writes before the members are equal; a member is ejected",
    ),
    (
        Scope {
            holders: 3,
            writes: [1, 0, 0, 0],
            reads: Reads::Confirmed,
            early: true,
            ..Scope::plain("early-readers")
        },
        "two holders in turn read early, and write back",
    ),
    (
        Scope {
            ejects: true,
            changes: 2,
            late: 1,
            ..Scope::plain("late-answers")
        },
        "a second holder takes over; answers come late",
    ),
    (
        Scope {
            ejects: true,
            changes: 2,
            holders: 3,
            writes: [1, 1, 1, 0],
            ..Scope::plain("three-holders")
        },
        "two take-overs, two changes, each holder writes",
    ),
    (
        Scope {
            ejects: true,
            changes: 2,
            holders: 3,
            writes: [1, 0, 1, 0],
            reads: Reads::Confirmed,
            ..Scope::plain("three-readers")
        },
        "two take-overs, two changes, reads",
    ),
    (
        Scope {
            ejects: true,
            joins: true,
            changes: 3,
            ..Scope::plain("joins")
        },
        "a second holder takes over; members are ejected, the spare joins, ejected ones join again",
    ),
    (
        Scope {
            ejects: true,
            joins: true,
            forgets: true,
            changes: 3,
            writes: [1, 0, 0, 0],
            ..Scope::plain("replaced")
        },
        "the same with replicas that are dropped",
    ),
    (
        Scope {
            blocks: 2,
            ejects: true,
            changes: 1,
            writes: [2, 1, 0, 0],
            ..Scope::plain("two-blocks")
        },
        "writes of two blocks at once, a second holder takes over",
    ),
    (
        Scope {
            discards: true,
            ejects: true,
            joins: true,
            holders: 1,
            changes: 3,
            writes: [2, 0, 0, 0],
            ..Scope::plain("discards")
        },
        "writes and discards, dropped tombstones, members come and go",
    ),
    (
        Scope {
            releases: true,
            holders: 3,
            writes: [1, 1, 0, 0],
            reads: Reads::Confirmed,
            ..Scope::plain("hand-over")
        },
        "holders release in order, or are taken over from",
    ),
];

/// Larger scopes, for an otherwise idle machine. Their searches end at the memory limit at the latest.
pub const DEEP: &[(Scope, &str)] = &[
    (
        Scope {
            ejects: true,
            joins: true,
            changes: 2,
            reads: Reads::Confirmed,
            ..Scope::plain("deep-joins")
        },
        "a second holder takes over; members come and go; reads",
    ),
    (
        Scope {
            ejects: true,
            joins: true,
            holders: 3,
            changes: 2,
            writes: [1, 1, 0, 0],
            ..Scope::plain("deep-three")
        },
        "two take-overs, two changes, with the spare",
    ),
    (
        Scope {
            ejects: true,
            joins: true,
            changes: 2,
            holders: 3,
            writes: [1, 1, 1, 0],
            reads: Reads::Confirmed,
            ..Scope::plain("deep-holders")
        },
        "two take-overs, two changes, with the spare; each holder writes and reads",
    ),
    (
        Scope {
            ejects: true,
            changes: 2,
            holders: 3,
            writes: [1, 1, 1, 0],
            reads: Reads::Confirmed,
            ..Scope::plain("deep-readers")
        },
        "two take-overs, two changes, each holder writes and reads",
    ),
    (
        Scope {
            ejects: true,
            changes: 1,
            holders: 3,
            writes: [1, 1, 0, 0],
            reads: Reads::Confirmed,
            early: true,
            ..Scope::plain("deep-early")
        },
        "two take-overs and an ejection, with early reads and writes",
    ),
    (
        Scope {
            discards: true,
            ejects: true,
            joins: true,
            changes: 2,
            writes: [2, 1, 0, 0],
            ..Scope::plain("deep-discards")
        },
        "a second holder takes over; discards, members come and go",
    ),
    (
        Scope {
            blocks: 2,
            discards: true,
            writes: [2, 1, 0, 0],
            reads: Reads::Confirmed,
            ..Scope::plain("deep-two-blocks")
        },
        "a second holder takes over; discards and reads of two blocks",
    ),
    (
        Scope {
            ejects: true,
            joins: true,
            holders: 3,
            changes: 4,
            writes: [1, 1, 1, 0],
            late: 2,
            forgets: true,
            releases: true,
            ..Scope::plain("deep-all")
        },
        "three holders and everything that may happen to members; answers come late",
    ),
];

impl Scope {
    /// Returns a scope with only attachments and writes, on which the others build.
    pub const fn plain(name: &'static str) -> Scope {
        Scope {
            name,
            blocks: 1,
            writes: [1, 1, 0, 0],
            discards: false,
            reads: Reads::No,
            reads_ahead: false,
            early: false,
            holders: 2,
            changes: 0,
            ejects: false,
            joins: false,
            late: 0,
            releases: false,
            forgets: false,
            refusals: false,
        }
    }

    /// Returns the initial state, in which h1 serves an empty volume on a, b and c.
    pub fn start(&self) -> State {
        let insync = Set(0b0111);
        let config = Config {
            epoch: 0,
            insync,
            joining: Set::NONE,
        };
        let mut state = State {
            meta: super::state::Meta {
                granted: 1,
                config,
                proposer: 0,
            },
            devices: Default::default(),
            holders: [Holder::default(); HOLDERS],
            net: Default::default(),
            watch: Default::default(),
        };
        let cells = [super::state::Cell::EMPTY; super::state::BLOCKS];
        for (place, device) in state.devices.iter_mut().enumerate() {
            let member = insync.has(place as u8);
            *device = Device {
                seal: u8::from(member),
                seal_on_disk: u8::from(member),
                replica: member,
                cells,
                cells_on_disk: cells,
                ..Device::default()
            };
        }
        let first = state.holder_mut(1);
        first.phase = Phase::Serving;
        first.config = config;
        first.complete = true;
        first.sealed = insync;
        for member in insync.iter() {
            first.known[member as usize] = cells;
        }
        if self.forgets {
            // The requests that have created the replicas may arrive again.
            for device in insync.iter() {
                state.net.send(super::message::Message::Join {
                    holder: 1,
                    device,
                    epoch: 0,
                });
            }
        }
        state
    }
}
