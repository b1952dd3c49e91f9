//! Tracks the health problems over time: when each was first seen, and which mutes (an operator's silencing of a
//! problem) still apply. The checks themselves are in [`health`].

use std::collections::BTreeMap;

use cairn_api::admin::{ClusterStatus, Problem, Severity};
use cairn_api::{ProblemCode, admin};

use crate::health;
use crate::health::problem_gauges::ProblemGauges;
use crate::leader::{Context, Leader};
use crate::state::access::{Access, Rpc};
use crate::state::monitoring::mutes::{EndMute, Mute};
use crate::state::notifications::ProblemKey;

/// Identifies a health problem by its code and its subject (the affected node, device, volume or the like).
pub type Key = (String, String);

/// A metadata server's in-memory state about health problems.
#[derive(Default, Debug)]
pub(super) struct ProblemTracker {
    /// Commands that the leader has yet to propose, each ending a mute that has expired or whose problem got worse.
    ended: Vec<EndMute>,
    /// Unix time in milliseconds at which each current problem was first seen.
    since_ms: BTreeMap<Key, u64>,
    gauges: ProblemGauges,
}

impl ProblemTracker {
    pub(super) fn due(&mut self) -> Option<EndMute> {
        self.ended.pop()
    }
}

impl Leader {
    /// Returns the cluster status for `cairn status`, with each problem's start time and mute.
    pub fn handle_status_request(&mut self, cx: &Context<'_>, access: &Access) -> ClusterStatus {
        let mut status = health::status(&self.view(cx), access);
        self.classify(cx, access, &mut status);
        status
    }

    /// Annotates each health problem in `status` with the time at which it was first seen and with the operator's mute,
    /// if one covers it. Moves muted problems and those of severity `Notice` to `status.notices`.
    fn classify(&mut self, cx: &Context<'_>, access: &Access, status: &mut ClusterStatus) {
        let now_ms = self.view(cx).clocks().stamp_ms();
        let tracker = &mut self.term.problems;
        for problem in &mut status.problems {
            let seen_ms = *tracker.since_ms.entry(key_of(problem)).or_insert(now_ms);
            let recorded = cx.state.notifications.open.get(&ProblemKey::from(&*problem));
            problem.since_unix_ms = Some(recorded.map_or(seen_ms, |it| it.since_ms));
        }
        let sees_all = access.tenants.is_empty() && access.permits(Rpc::GetVolume, "", false);
        for (key, mute) in &cx.state.settings().mutes {
            if let Some(cause) = mute_end_reason(key, mute, &status.problems, now_ms) {
                // A restricted caller sees other subjects than the operator who set the mute, so its view must not end
                // the mute.
                if sees_all && cx.is_leader && !tracker.ended.iter().any(|end| end.key == *key) {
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

    /// Evaluates the health problems periodically, even when no client requests the status. This records when each
    /// problem starts and ends, clears mutes that no longer apply, and updates the problem metric.
    pub(super) fn review_problems(&mut self, cx: &Context<'_>) {
        let access = health::operator();
        let mut status = health::with_problems(&self.view(cx), &access);
        self.classify(cx, &access, &mut status);
        let all = || status.problems.iter().chain(&status.notices);
        self.term.problems.since_ms = all().map(|it| (key_of(it), it.since_unix_ms())).collect();
        let is_known = |it: &Problem| cx.is_leader || it.code == ProblemCode::NoLeader.as_str();
        self.term
            .problems
            .gauges
            .publish(all().filter(|it| is_known(it) && it.mute.is_none()));
        // The log changes while it reads the rest of the leader.
        let mut log = std::mem::take(&mut self.problem_log);
        log.review(&self.view(cx), &Vec::from_iter(all()));
        self.problem_log = log;
    }
}

fn key_of(problem: &Problem) -> Key {
    (problem.code.clone(), problem.subject.clone())
}

/// Whether `problem` has this code and subject. An empty subject matches every subject.
pub fn matches_key((code, subject): &Key, problem: &Problem) -> bool {
    *code == problem.code && (subject.is_empty() || *subject == problem.subject)
}

/// Returns the reason why `mute`, an operator's silencing of a health problem, no longer applies: it expired, or the
/// problem got worse. Returns `None` if it still applies.
fn mute_end_reason(key: &Key, mute: &Mute, problems: &[Problem], now_ms: u64) -> Option<&'static str> {
    let is_worse = |it: &Problem| matches_key(key, it) && mute.extents.get(&it.subject) < Some(&it.extent);
    match mute.until_ms <= now_ms {
        true => Some("the mute expired"),
        false => problems.iter().any(is_worse).then_some("the problem got worse"),
    }
}

/// Builds the API message for an operator's mute of a health problem.
pub fn to_mute(key: &Key, mute: &Mute) -> admin::Mute {
    let (code, subject) = key.clone();
    admin::Mute {
        code,
        subject,
        until_unix_ms: mute.until_ms,
        why: mute.reason.clone(),
        by: mute.by.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::limit_per_code;
    use crate::limits::PROBLEMS_PER_CODE_MAX;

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
    fn mute_ends_on_expiry_or_when_the_problem_grows_or_hits_another_subject() {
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
