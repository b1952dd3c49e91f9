//! Decides which of two processes gets an identity that both claim, as after a host was cloned. The rules are W1 to W4
//! in `proto/RULES.md`.
//!
//! The *incumbent* has the identity. A *rival* is another process that claims it: a successor after a restart or a
//! move, or a twin. A successor's incumbent has stopped reporting, and a twin's has not. This file has what all kinds
//! of identity share. `nodes.rs` and `processes.rs` describe the incumbent of each kind.

mod nodes;
mod processes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::admin::Problem;
use cairn_api::{Code, ProblemCode};
use cairn_proto::ids::CommitSeq;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

pub use self::nodes::Screening;
use crate::convert::single_line;
use crate::leader::{Context, Leader};
use crate::limits::{
    NODE_SILENCE_MS, RIVAL_KEPT_MS, TEXT_BYTES_MAX, TWIN_OVERLAP_WAIT_MS, TWIN_PROOF_MS, TWIN_PROOF_REPORTS, TWINS_MAX,
    TWINS_PER_PRINCIPAL_MAX,
};
use crate::state::cluster::twins::{Claimant, IdentityKind, NoteTwin};
use crate::state::{Refusal, State};

/// The origin of a request that claims an identity.
#[derive(Clone, Debug, Default)]
pub struct Sender {
    /// The request's `instance_id`. 0 if the sender's program does not send one.
    pub instance_id: u64,
    /// The remote address of the connection, as `host:port`. Empty if unknown.
    pub address: String,
}

impl Sender {
    /// Returns `description` with the sender's IP address, which may be all that distinguishes two twins.
    fn describe(&self, description: String) -> String {
        match self.address.rsplit_once(':') {
            Some((ip, _)) => format!("{description} (connecting from {})", single_line(ip, TEXT_BYTES_MAX)),
            None => description,
        }
    }
}

/// One request for an identity.
struct Claim {
    claimant: Claimant,
    /// The id that the claiming process chose at its start. 0 for exports, movers and metadata servers.
    run: u128,
    /// The identity, as messages name it.
    title: String,
    /// The claiming process, as messages name it.
    description: String,
    /// The last commit of the claimed device. 0 for other identities.
    commit: CommitSeq,
    /// Whether the claimed device has fewer commits than it has reported before.
    is_behind: bool,
    /// Whether the claim is for a copy that is known to be outdated (rule W3).
    is_stale: bool,
    /// Whether a proof that the claimant is a twin goes into the replicated state.
    may_record: bool,
}

/// The process that has an identity.
#[derive(Clone, Debug)]
struct Incumbent {
    location: String,
    /// 0 if unknown.
    instance_id: u64,
    run: u128,
    description: String,
    /// Time of its last report, or of the election if this leader has received none.
    last_seen: Time,
}

/// The history of one rival's claims.
#[derive(Clone, Debug)]
struct Rival {
    first_seen: Time,
    last_seen: Time,
    /// The incumbent's `last_seen` at the time of the rival's last claim.
    incumbent_seen: Time,
    /// Number of times that the incumbent has reported between two claims.
    interleavings: u32,
    /// The device's commit in the rival's last claim.
    commit: CommitSeq,
    /// The message of the problem, while the rival is rejected.
    rejection: Option<String>,
}

/// The decision on a claim.
#[derive(Clone, Debug)]
enum Verdict {
    Admit,
    /// The claimant may be a successor. It must claim again.
    Wait(Refusal),
    /// The claimant is a twin, or has an outdated copy.
    Reject(Refusal),
}

impl Verdict {
    fn into_result(self) -> Result<(), Refusal> {
        match self {
            Verdict::Admit => Ok(()),
            Verdict::Wait(refusal) | Verdict::Reject(refusal) => Err(refusal),
        }
    }
}

/// An identity: its kind, its subject, and the principal that has it.
type Identity = (IdentityKind, String, String);

fn identity_of(claimant: &Claimant) -> Identity {
    (claimant.kind, claimant.subject.clone(), claimant.principal.clone())
}

/// Whether `twins` has a record of `claimant`. `is_elsewhere` says whether its location differs from the incumbent's.
fn lists(twins: &[Claimant], claimant: &Claimant, is_elsewhere: bool) -> bool {
    twins.iter().any(|twin| {
        twin.claims(claimant.kind, &claimant.subject)
            && twin.principal == claimant.principal
            && twin.location == claimant.location
            && match twin.instance_id {
                0 => is_elsewhere,
                id => id == claimant.instance_id,
            }
    })
}

/// A metadata server's soft state about contested identities.
#[derive(Debug, Default)]
pub(super) struct TwinTracker {
    /// The processes that were admitted or have reported recently. An admission counts before its command is applied,
    /// so that of two concurrent claims only one is admitted.
    incumbents: BTreeMap<Identity, Incumbent>,
    rivals: BTreeMap<Claimant, Rival>,
    /// Proven twins that the replicated state does not list yet.
    unrecorded: Vec<Claimant>,
}

impl TwinTracker {
    /// Whether `claimant` is a proven twin. `is_elsewhere` says whether its location differs from the incumbent's.
    fn is_known(&self, state: &State, claimant: &Claimant, is_elsewhere: bool) -> bool {
        lists(state.twins(), claimant, is_elsewhere) || lists(&self.unrecorded, claimant, is_elsewhere)
    }

    /// Whether the proof that `claimant` is a twin still waits for its commit, so that a new leader would not know it.
    fn is_uncommitted(&self, state: &State, claimant: &Claimant, is_elsewhere: bool) -> bool {
        lists(&self.unrecorded, claimant, is_elsewhere) && !lists(state.twins(), claimant, is_elsewhere)
    }

    /// Whether another possible successor waits for the device of `claim`, and has more commits (rule W3).
    fn has_newer_rival(&self, state: &State, claim: &Claim, now: Time) -> bool {
        self.rivals.iter().any(|(other, rival)| {
            let is_waiting = rival.is_current(now) && rival.interleavings == 0 && rival.rejection.is_none();
            is_waiting
                && rival.commit > claim.commit
                && *other != claim.claimant
                && identity_of(other) == identity_of(&claim.claimant)
                && !self.is_known(state, other, true)
        })
    }

    /// Returns the history of a claimant, including the `claim` that it makes `now`.
    fn history(&self, claim: &Claim, incumbent: &Incumbent, now: Time) -> Rival {
        let earlier = self.rivals.get(&claim.claimant).filter(|it| it.is_current(now));
        Rival {
            first_seen: earlier.map_or(now, |it| it.first_seen),
            last_seen: now,
            incumbent_seen: incumbent.last_seen,
            interleavings: earlier.map_or(0, |it| {
                let has_reported = incumbent.last_seen > it.incumbent_seen;
                it.interleavings.saturating_add(has_reported.into())
            }),
            commit: claim.commit,
            rejection: None,
        }
    }

    /// Stores the history of `claimant`, unless there are too many rivals. Without a history a rival still waits.
    fn store(&mut self, claimant: &Claimant, rival: Rival) {
        let own = || self.rivals.keys().filter(|it| it.principal == claimant.principal);
        let has_room = || self.rivals.len() < TWINS_MAX && own().count() < TWINS_PER_PRINCIPAL_MAX;
        if self.rivals.contains_key(claimant) || has_room() {
            self.rivals.insert(claimant.clone(), rival);
        }
    }

    fn record_proof(&mut self, claimant: &Claimant, is_elsewhere: bool) {
        let twin = Claimant {
            // The instance id changes at each boot, so it is used only if the location does not identify the twin.
            instance_id: if is_elsewhere { 0 } else { claimant.instance_id },
            ..claimant.clone()
        };
        if self.unrecorded.len() < TWINS_MAX && !self.unrecorded.contains(&twin) {
            self.unrecorded.push(twin);
        }
    }

    /// Makes the sender of `claim` the incumbent.
    fn admit(&mut self, claim: Claim, now: Time) {
        self.rivals.remove(&claim.claimant);
        let identity = identity_of(&claim.claimant);
        let incumbent = Incumbent {
            location: claim.claimant.location,
            instance_id: claim.claimant.instance_id,
            run: claim.run,
            description: claim.description,
            last_seen: now,
        };
        self.incumbents.insert(identity, incumbent);
    }

    /// Forgets the twins of `identities`, which an operator has reassigned.
    pub(super) fn forget(&mut self, identities: &[(IdentityKind, String)]) {
        let is_kept = |it: &Claimant| !identities.iter().any(|(kind, subject)| it.claims(*kind, subject));
        self.rivals.retain(|claimant, _| is_kept(claimant));
        self.unrecorded.retain(is_kept);
    }

    /// Forgets the processes that no longer report or claim.
    pub(super) fn expire(&mut self, now: Time) {
        let kept = Duration::from_millis(TWIN_OVERLAP_WAIT_MS);
        self.incumbents
            .retain(|_, it| now.saturating_since(it.last_seen) < kept);
        self.rivals.retain(|_, it| it.is_current(now));
    }

    /// Returns the command that records a proven twin, if the state lacks one.
    pub(super) fn due(&mut self, state: &State) -> Option<NoteTwin> {
        self.unrecorded.retain(|twin| !state.twins().contains(twin));
        let twin = self.unrecorded.first();
        twin.map(|twin| NoteTwin { twin: twin.clone() })
    }
}

impl Rival {
    fn is_current(&self, now: Time) -> bool {
        now.saturating_since(self.last_seen) < Duration::from_millis(RIVAL_KEPT_MS)
    }

    /// Whether the rival has claimed for so long that its claims can't be delayed messages of a process that has ended.
    fn has_persisted(&self) -> bool {
        self.last_seen.saturating_since(self.first_seen) >= Duration::from_millis(TWIN_PROOF_MS)
    }
}

impl Leader {
    /// Decides on `claim`, which does not come from the incumbent's own run. The caller admits the claimant.
    fn judge(&mut self, cx: &Context<'_>, claim: &Claim, incumbent: &Incumbent) -> Verdict {
        let planted = self.config.planted;
        let claimant = &claim.claimant;
        let is_elsewhere = claimant.location != incumbent.location;
        let is_same_instance = claimant.instance_id == incumbent.instance_id;
        let is_stale = claim.is_stale && !planted.is(Planted::StaleCopyMoves);
        if !is_elsewhere && is_same_instance && !is_stale {
            return Verdict::Admit;
        }
        let remembers = !planted.is(Planted::TwinForgotten);
        let is_known = remembers && self.term.twins.is_known(cx.state, claimant, is_elsewhere);
        let may_be_restart = !is_elsewhere && (claimant.instance_id == 0 || incumbent.instance_id == 0);
        if may_be_restart && !is_known && !claim.is_behind && !is_stale {
            return Verdict::Admit;
        }

        let mut rival = self.term.twins.history(claim, incumbent, cx.now);
        let is_proven = rival.interleavings >= TWIN_PROOF_REPORTS && rival.has_persisted();
        if is_proven && claim.may_record {
            self.term.twins.record_proof(claimant, is_elsewhere);
        }
        let has_overlapped = is_known || (remembers && rival.interleavings > 0);
        let silence_ms = match has_overlapped {
            _ if planted.is(Planted::LastClaimWins) => 0,
            true => TWIN_OVERLAP_WAIT_MS,
            false => NODE_SILENCE_MS,
        };
        let is_vacant = cx.now.saturating_since(incumbent.last_seen) >= Duration::from_millis(silence_ms);
        // An export or a mover has no data that could be outdated, so its twin may succeed it (rule W4).
        let has_data = !matches!(claimant.kind, IdentityKind::Export | IdentityKind::Mover);
        let is_outdone = self.term.twins.has_newer_rival(cx.state, claim, cx.now);
        if is_vacant && !is_stale && !(is_known && has_data) && !is_outdone {
            return Verdict::Admit;
        }

        // Rule W2: neither the twin nor the operator learns of a verdict that a new leader could reverse.
        let is_twin = (is_known || is_proven) && !self.term.twins.is_uncommitted(cx.state, claimant, is_elsewhere);
        let verdict = if is_twin || is_stale {
            let message = rejection_message(claim, incumbent, is_twin);
            rival.rejection = (is_twin || rival.has_persisted()).then(|| message.clone());
            Verdict::Reject(Refusal::new(Code::Duplicate, message))
        } else {
            Verdict::Wait(undecided(claim, incumbent))
        };
        self.term.twins.store(claimant, rival);
        verdict
    }

    /// Returns a problem for each twin that still claims its identity. The twin of a node gets none of its own if a
    /// problem about one of its devices names it.
    pub(crate) fn twin_problems(&self, now: Time) -> Vec<Problem> {
        let current = self.term.twins.rivals.iter().filter(|(_, rival)| rival.is_current(now));
        let rejected = Vec::from_iter(current.filter_map(|(it, rival)| Some((it, rival.rejection.as_ref()?))));
        let is_covered = |node: &Claimant| {
            let location = nodes::device_location(&node.subject, &node.location);
            let mut devices = rejected.iter().filter(|(it, _)| it.kind == IdentityKind::Device);
            devices.any(|(device, _)| device.location == location)
        };
        let mut problems = BTreeMap::<&str, Problem>::new();
        for (claimant, message) in &rejected {
            if claimant.kind != IdentityKind::Node || !is_covered(claimant) {
                let first = || Problem::new(ProblemCode::DuplicateIdentity, *message).about(&claimant.subject);
                let problem = problems.entry(claimant.subject.as_str());
                problem.and_modify(|it| it.extent += 1).or_insert_with(first);
            }
        }
        problems.into_values().collect()
    }
}

/// Returns the error that makes a possible successor claim again.
fn undecided(claim: &Claim, incumbent: &Incumbent) -> Refusal {
    let message = format!(
        "{} may still be in use by {}: waiting until that has stopped reporting",
        claim.title, incumbent.description
    );
    Refusal::new(Code::Busy, message)
}

/// Returns the text that both the rejected process and the operator see. Unless `is_twin`, the claim is stale.
fn rejection_message(claim: &Claim, incumbent: &Incumbent, is_twin: bool) -> String {
    let Claimant { subject, principal, .. } = &claim.claimant;
    let advice = match claim.claimant.kind {
        IdentityKind::Device => format!(
            "Stop the rejected node, and erase its copy with `cairn device format --blank`. If its disk is the \
             original and was moved, run `cairn access assign-device {subject} {principal}` and restart it"
        ),
        IdentityKind::Node => "Stop the rejected node, or give it another name".to_string(),
        IdentityKind::Export => "Give the rejected export's host another host name, and restart that export".into(),
        IdentityKind::Mover => "Stop the rejected mover, or give it another name".to_string(),
        IdentityKind::Member => "Stop the rejected server, and delete its data directory".to_string(),
    };
    let reason = match is_twin {
        true => "both have run at the same time",
        false => "its copy is outdated",
    };
    format!(
        "{} is claimed twice: it stays with {}, and {} is rejected because {reason}. {advice}",
        claim.title, incumbent.description, claim.description
    )
}
