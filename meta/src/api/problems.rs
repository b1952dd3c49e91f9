//! Common handling of the health problems that [`status`] detects: limits their number, tracks their start times,
//! applies mutes and exports the metric.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_api::admin::{self, ClusterStatus, Problem, Severity};
use cairn_api::{Code, ProblemCode};
use cairn_trust::{Role, Roles};
use tonic::Status;

use super::call::Call;
use super::status;
use crate::limits::PROBLEMS_PER_CODE_MAX;
use crate::server::backups::Backups;
use crate::server::driver::Context;
use crate::server::slow_changes::SlowChanges;
use crate::state::Refusal;
use crate::state::access::{Access, Rpc};
use crate::state::mutes::{self, EndMute, Mute, MuteProblem};

/// Identifies a health problem by its code and its subject (the affected node, device, volume or the like).
type Key = (String, String);

/// A metadata server's in-memory state about health problems, such as the time at which each was first seen.
#[derive(Default, Debug)]
pub(crate) struct ProblemTracker {
    pub(crate) backups: Option<Arc<Backups>>,
    pub(crate) changes: SlowChanges,
    /// Commands that the leader has yet to propose, each ending a mute (an operator's silencing of a health problem)
    /// that has expired or whose problem got worse.
    pub(crate) ended: Vec<EndMute>,
    since_ms: BTreeMap<Key, u64>,
}

impl ProblemTracker {
    /// Forgets what this server has tracked about health problems, keeping only `backups`, the handle of the periodic
    /// metadata backups. Called when the leader changes.
    pub(crate) fn reset(&mut self) {
        *self = ProblemTracker {
            backups: self.backups.take(),
            ..ProblemTracker::default()
        };
    }
}

fn key_of(problem: &Problem) -> Key {
    (problem.code.clone(), problem.subject.clone())
}

fn matches_key((code, subject): &Key, problem: &Problem) -> bool {
    *code == problem.code && (subject.is_empty() || *subject == problem.subject)
}

/// Keeps at most `PROBLEMS_PER_CODE_MAX` health problems for each problem code and summarizes the rest, so that a
/// hundred dead nodes do not hide an unavailable volume. Sorts the result with the most severe first.
pub(super) fn limit_per_code(mut problems: Vec<Problem>) -> Vec<Problem> {
    let mut counts = BTreeMap::<String, usize>::new();
    problems.retain(|problem| {
        let count = counts.entry(problem.code.clone()).or_default();
        *count += 1;
        *count <= PROBLEMS_PER_CODE_MAX
    });
    for (code, count) in counts {
        if let (Some(code), more @ 1..) = (ProblemCode::parse(&code), count.saturating_sub(PROBLEMS_PER_CODE_MAX)) {
            problems.push(Problem::new(code, format!("and {more} more")).with_extent(more as u64));
        }
    }
    problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
    problems
}

/// Returns the reason why `mute`, an operator's silencing of a health problem, no longer applies: it expired, or the
/// problem got worse. Returns `None` if it still applies.
fn mute_end_reason(key: &Key, mute: &Mute, problems: &[Problem], now_ms: u64) -> Option<&'static str> {
    let is_worse = |it: &Problem| matches_key(key, it) && mute.extents.get(&it.subject) < Some(&it.extent);
    match mute.until_ms <= now_ms {
        true => Some("its time is over"),
        false => problems.iter().any(is_worse).then_some("the problem got worse"),
    }
}

fn to_mute(key: &Key, mute: &Mute) -> admin::Mute {
    let (code, subject) = key.clone();
    admin::Mute {
        code,
        subject,
        until_unix_ms: mute.until_ms,
        why: mute.reason.clone(),
        by: mute.by.clone(),
    }
}

/// Annotates each health problem in `status` with the time at which it was first seen and with the operator's mute, if
/// one covers it. Moves muted problems and those of severity `Notice` to `status.notices`.
pub(super) fn classify(world: &mut Context<'_>, access: &Access, status: &mut ClusterStatus) {
    let now_ms = world.clocks().stamp_ms();
    let tracker = &mut world.leader.problems;
    for problem in &mut status.problems {
        problem.since_unix_ms = Some(*tracker.since_ms.entry(key_of(problem)).or_insert(now_ms));
    }
    let sees_all = access.tenants.is_empty() && access.permits(Rpc::GetVolume, "", false);
    for (key, mute) in &world.state.settings().mutes {
        if let Some(cause) = mute_end_reason(key, mute, &status.problems, now_ms) {
            // A restricted caller sees other subjects than the operator who set the mute, so its view must not end the
            // mute.
            if sees_all && world.is_leader && !tracker.ended.iter().any(|end| end.key == *key) {
                tracker.ended.push(EndMute {
                    key: key.clone(),
                    until_ms: Some(mute.until_ms),
                    cause: cause.into(),
                });
            }
            continue;
        }
        let mut shown = to_mute(key, mute);
        match sees_all {
            true => status.mutes.push(shown.clone()),
            false => (shown.why, shown.by) = Default::default(),
        }
        for problem in status.problems.iter_mut().filter(|it| matches_key(key, it)) {
            problem.mute = Some(shown.clone());
        }
    }
    let counts = |it: &Problem| it.mute.is_none() && it.severity() > Severity::Notice;
    (status.problems, status.notices) = std::mem::take(&mut status.problems).into_iter().partition(counts);
}

/// Evaluates the health problems periodically, even when no client requests the status. This records when each problem
/// started, ends mutes (operators' silencings) that no longer apply, and updates the problem metric.
pub(crate) fn review(world: &mut Context<'_>) {
    let access = Access {
        name: String::new(),
        roles: Roles::of(&[Role::Operator]),
        tenants: Vec::new(),
    };
    let mut status = status::with_problems(world, &access);
    classify(world, &access, &mut status);
    let all = || status.problems.iter().chain(&status.notices);
    world.leader.problems.since_ms = all().map(|it| (key_of(it), it.since_unix_ms())).collect();
    for code in ProblemCode::ALL {
        let is_known = world.is_leader || *code == ProblemCode::NoLeader;
        let count = all()
            .filter(|it| is_known && it.code == code.as_str() && it.mute.is_none())
            .count();
        metrics::gauge!("cairn_meta_problem", "code" => code.as_str(), "severity" => code.severity().as_str())
            .set(count as f64);
    }
}

pub(super) async fn mute_problem(call: Call, request: admin::MuteProblemRequest) -> Result<admin::Mute, Status> {
    let admin::MuteProblemRequest {
        code,
        subject,
        duration_ms,
        why,
    } = request;
    let key = (code, subject);
    let muted = key.clone();
    let make = move |world: &mut Context<'_>, access: &Access| {
        let mut extents = BTreeMap::<String, u64>::new();
        for problem in status::with_problems(world, access)
            .problems
            .into_iter()
            .filter(|it| matches_key(&key, it))
        {
            let extent = extents.entry(problem.subject).or_default();
            *extent = problem.extent.max(*extent);
        }
        if extents.is_empty() {
            let message = format!(
                "there is no problem `{}` now: `cairn health list` shows the problems",
                mutes::name(&key)
            );
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        Ok(MuteProblem {
            key,
            duration_ms,
            reason: why,
            extents,
        }
        .into())
    };
    let response = call.propose(make, move |_, world| {
        // A command applied in the same batch may already have ended the mute.
        let mute = world.state.settings().mutes.get(&muted);
        mute.map(|mute| to_mute(&muted, mute)).unwrap_or_default()
    });
    response.await
}

pub(super) async fn unmute_problem(
    call: Call,
    request: admin::UnmuteProblemRequest,
) -> Result<admin::UnmuteProblemResponse, Status> {
    let end = EndMute {
        key: (request.code, request.subject),
        until_ms: None,
        cause: "an operator has ended the mute".into(),
    };
    call.propose(|_, _| Ok(end.into()), |_, _| admin::UnmuteProblemResponse {})
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn down(node: usize) -> Problem {
        Problem::new(ProblemCode::NodeDown, "").about(node)
    }

    #[test]
    fn a_thousand_dead_nodes_do_not_hide_an_unavailable_volume() {
        let worst = Problem::new(ProblemCode::VolumesUnavailable, "");
        let shown = limit_per_code((0..1000).map(down).chain([worst.clone()]).collect());
        assert_eq!((&shown[0], shown.len()), (&worst, PROBLEMS_PER_CODE_MAX + 2));
        assert_eq!(shown[1..].iter().map(|it| it.extent).sum::<u64>(), 1000);
    }

    #[test]
    fn a_mute_covers_neither_another_subject_nor_a_larger_extent() {
        let mute = Mute {
            until_ms: 10,
            reason: String::new(),
            by: String::new(),
            extents: [("1".into(), 1)].into(),
        };
        let holds = |subject: &str, problems: &[Problem], now_ms| {
            mute_end_reason(&("node-down".into(), subject.into()), &mute, problems, now_ms).is_none()
        };
        assert!(holds("", &[down(1)], 9) && holds("", &[], 9) && holds("1", &[down(1), down(2)], 9));
        assert!(!holds("", &[down(1)], 10) && !holds("", &[down(2)], 9) && !holds("1", &[down(1).with_extent(2)], 9));
    }
}
