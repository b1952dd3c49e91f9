//! Model of a mirror between two clusters (rules MR1 to MR20 in `client/backup/mirror/DESIGN.md`).
//!
//! The model runs production's rounds, responders and metadata states. Read `walk` (the schedule), `checker` (the
//! invariants) and `liveness` first. `users` and `operator` have the actions of people, `mover` connects a round to the
//! model, `hostile` falsifies its messages, and `cluster` and `replicas` stand in for the leader and the devices.

mod checker;
mod cluster;
pub mod fuzz;
mod hostile;
mod liveness;
mod mover;
mod operator;
mod replicas;
mod users;
mod walk;
mod world;

use std::ops::Range;

use cairn_proto::planted::Planted;

/// The planted bugs of mirrors, each with its name and its effect.
pub const BUGS: &[(Planted, &str, &str)] = &[
    bug(Planted::MirrorOneList, "a round copies only the peer's changes"),
    bug(Planted::MirrorCursorKept, "a newer point continues at an old cursor"),
    bug(
        Planted::MirrorEarlyRelease,
        "the common point is released before the commit",
    ),
    bug(
        Planted::MirrorTailKept,
        "a follower keeps the data beyond a point's size",
    ),
    bug(Planted::MirrorPartialCommit, "a point is committed for one member only"),
    bug(Planted::MirrorNoRollback, "a promotion keeps half a round"),
    bug(Planted::MirrorUnfenced, "old rounds are not fenced"),
    bug(Planted::MirrorOfferBeforeClose, "guests can write after the last point"),
    bug(Planted::MirrorLastPointSkipped, "the offered point is not copied"),
    bug(
        Planted::MirrorOfferNotTaken,
        "an offer can be withdrawn after the promotion",
    ),
    bug(Planted::MirrorAnyOffer, "a follower copies an offer for another ticket"),
    bug(Planted::MirrorAnyTicket, "a closed ticket promotes a follower"),
    bug(Planted::MirrorSplitDropped, "a demotion keeps no snapshot"),
    bug(Planted::MirrorTicketKept, "a refused ticket stays open"),
    bug(Planted::MirrorAnyEpoch, "an outdated request for an offer succeeds"),
    bug(
        Planted::MirrorFollowerReleases,
        "a follower releases points for its peer",
    ),
    bug(Planted::MirrorHashesIgnored, "a round compares no hashes"),
    bug(Planted::MirrorLostAsZeroes, "damaged blocks are sent as zeroes"),
    bug(Planted::MirrorRetiredDropped, "a retired member loses its last point"),
    bug(Planted::MirrorNamesKept, "a name stays with a replaced member"),
    bug(Planted::MirrorNoFallback, "a commit deletes the previous point"),
    bug(Planted::MirrorNoSkip, "one member that can't be copied stops all"),
    bug(Planted::MirrorSkipUnmarked, "a point lacks a member, and is not marked"),
];

const fn bug(planted: Planted, effect: &'static str) -> (Planted, &'static str, &'static str) {
    (planted, planted.name(), effect)
}

/// The result of a check. The error describes the violation.
type Verdict = Result<(), &'static str>;

fn require(holds: bool, violation: &'static str) -> Verdict {
    if holds { Ok(()) } else { Err(violation) }
}

/// Takes a random walk for each seed. Returns the first seed with a violation, and a report with the violation and its
/// trace. If a `bug` is planted, a seed counts only if it passes without that bug, so that the bug is known to be the
/// cause.
pub fn search(mut seeds: Range<u64>, bug: Option<Planted>) -> Option<(u64, String)> {
    seeds.find_map(|seed| {
        let report = walk::run(seed, bug.unwrap_or_default()).err()?;
        (bug.is_none() || walk::run(seed, Planted::Nothing).is_ok()).then_some((seed, report))
    })
}
