//! Decides when a health problem starts and ends, for the event log and for notifications (rules NT1 and NT2).
//!
//! Each periodic review compares the problems that the leader sees with the open ones in the replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::admin::Problem;
use cairn_api::limits::IMPAIRMENT_INTERVAL_MAX;
use cairn_api::{FreeText, ProblemCode};
use cairn_proto::time::Time;

use crate::leader::ClusterView;
use crate::limits::{
    FLAP_MEMORY_MS, FLAPS_TRACKED_MAX, NO_LEADER_REPORTED_MS, PROBLEM_CHANGES_MAX, PROBLEM_END_DELAY_MS,
    PROBLEM_MESSAGE_BYTES_MAX, PROBLEM_RELEARN_MS, PROBLEMS_PER_CODE_MAX,
};
use crate::state::notifications::{NoteProblems, OpenProblem, ProblemKey};

/// A period in which a metadata server has known no leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outage {
    /// Start of the period as Unix time in milliseconds.
    pub(super) since_ms: u64,
    first_seen: Time,
    last_seen: Time,
}

impl Outage {
    /// Whether the period is too long for an ordinary election.
    pub(super) fn is_long(&self) -> bool {
        self.last_seen.saturating_since(self.first_seen) >= Duration::from_millis(NO_LEADER_REPORTED_MS)
    }
}

/// The leader's observations of one open problem.
#[derive(Debug, Default)]
struct Observed {
    /// Whether this leader has seen the problem itself. Otherwise an earlier leader recorded its start.
    was_seen: bool,
    /// The time of the first of the consecutive reviews that prove the problem absent.
    absent_since: Option<Time>,
}

/// The soft state from which the leader derives the starts and ends of problems.
#[derive(Debug, Default)]
pub(super) struct ProblemLog {
    /// The problems of the previous review.
    previous: BTreeSet<ProblemKey>,
    open: BTreeMap<ProblemKey, Observed>,
    /// For each problem that has ended recently: the time of its end, and the delay of its next end.
    flaps: BTreeMap<ProblemKey, (Time, Duration)>,
    due: Option<NoteProblems>,
    /// The current or latest period without a leader, until a review finds a leader.
    pub(super) outage: Option<Outage>,
}

impl ProblemLog {
    /// Forgets the observations of the previous term. An outage spans many terms, so it is kept.
    pub(super) fn reset(&mut self) {
        *self = ProblemLog {
            outage: self.outage,
            ..ProblemLog::default()
        };
    }

    /// Returns the command that the latest review has prepared, once. The next review repeats one that is lost.
    pub(super) fn due(&mut self) -> Option<NoteProblems> {
        self.due.take()
    }

    /// Compares `problems`, which are all problems of the cluster with the most severe first, with the open ones.
    pub(super) fn review(&mut self, cluster: &ClusterView<'_>, problems: &[&Problem]) {
        let past_outage = self.track_outage(cluster);
        if !cluster.is_leader {
            return;
        }
        let current = BTreeSet::from_iter(problems.iter().map(|it| ProblemKey::from(*it)));
        let mut started = self.starts(cluster, problems);
        started.extend(past_outage.map(|outage| no_leader(cluster, outage)));
        let ended = self.ends(cluster, &current);
        self.previous = current;
        self.due = (!started.is_empty() || !ended.is_empty()).then_some(NoteProblems { started, ended });
    }

    /// Returns a long outage that has just ended with the election of this server.
    fn track_outage(&mut self, cluster: &ClusterView<'_>) -> Option<Outage> {
        if cluster.status.leader == 0 {
            let outage = self.outage.get_or_insert(Outage {
                since_ms: cluster.unix_ms,
                first_seen: cluster.now,
                last_seen: cluster.now,
            });
            outage.last_seen = cluster.now;
            return None;
        }
        let is_taking_over = cluster.status.leader == cluster.status.id && !cluster.is_leader;
        let ended = self.outage.take_if(|_| !is_taking_over);
        ended.filter(|outage| cluster.is_leader && outage.is_long())
    }

    /// Selects the problems that are not open, and that the previous review has seen too.
    fn starts(&self, cluster: &ClusterView<'_>, problems: &[&Problem]) -> Vec<(ProblemKey, OpenProblem)> {
        let open = &cluster.state.notifications.open;
        let mut started = Vec::<(ProblemKey, OpenProblem)>::new();
        for problem in problems {
            let key = ProblemKey::from(*problem);
            let is_new = !open.contains_key(&key) && started.iter().all(|(other, _)| *other != key);
            if !is_new || !self.previous.contains(&key) || started.len() == PROBLEM_CHANGES_MAX {
                continue;
            }
            let recorded = open.keys().chain(started.iter().map(|(other, _)| other));
            let named = recorded
                .filter(|other| other.code == key.code && !other.subject.is_empty())
                .count();
            if key.subject.is_empty() || named < PROBLEMS_PER_CODE_MAX {
                let opened = OpenProblem {
                    since_ms: problem.since_unix_ms(),
                    message: FreeText(&problem.message).truncate(PROBLEM_MESSAGE_BYTES_MAX).to_line(),
                };
                started.push((key, opened));
            }
        }
        started
    }

    /// Selects the open problems that have been absent for long enough.
    fn ends(&mut self, cluster: &ClusterView<'_>, current: &BTreeSet<ProblemKey>) -> Vec<ProblemKey> {
        let now = cluster.now;
        let open = &cluster.state.notifications.open;
        self.forget_ended(cluster);
        let is_unknown = current.iter().any(|it| it.code == ProblemCode::HealthUnknown.as_str());
        // A long list of one code is cut, and an entry without a subject counts the rest.
        let cut_codes = current.iter().filter(|it| it.subject.is_empty()).map(|it| &it.code);
        let cut_codes = BTreeSet::from_iter(cut_codes);
        let tenure = now.saturating_since(cluster.leader.term.observations.leader_since);
        let mut ended = Vec::new();
        for key in open.keys() {
            let observed = self.open.entry(key.clone()).or_default();
            let is_present = current.contains(key);
            observed.was_seen |= is_present || self.previous.contains(key);
            if is_present || is_unknown || (!key.subject.is_empty() && cut_codes.contains(&key.code)) {
                observed.absent_since = None;
                continue;
            }
            let absence = now.saturating_since(*observed.absent_since.get_or_insert(now));
            let delay = self.flaps.get(key).map_or(first_delay(), |(_, delay)| *delay);
            if absence >= delay && (observed.was_seen || tenure >= relearn_time(cluster, &key.code)) {
                ended.push(key.clone());
            }
        }
        ended.truncate(PROBLEM_CHANGES_MAX);
        ended
    }

    /// Drops the observations of problems whose end is recorded, and lengthens the delay of their next end.
    fn forget_ended(&mut self, cluster: &ClusterView<'_>) {
        let open = &cluster.state.notifications.open;
        let memory = Duration::from_millis(FLAP_MEMORY_MS);
        for key in self.open.keys().filter(|key| !open.contains_key(*key)) {
            let last_delay = self.flaps.get(key).map(|(_, delay)| *delay);
            if last_delay.is_some() || self.flaps.len() < FLAPS_TRACKED_MAX {
                let delay = last_delay.unwrap_or(first_delay()) * 4;
                let longest = Duration::from_millis(*PROBLEM_END_DELAY_MS.end());
                self.flaps.insert(key.clone(), (cluster.now, delay.min(longest)));
            }
        }
        self.open.retain(|key, _| open.contains_key(key));
        self.flaps
            .retain(|key, (ended, _)| open.contains_key(key) || cluster.now.saturating_since(*ended) < memory);
    }
}

fn first_delay() -> Duration {
    Duration::from_millis(*PROBLEM_END_DELAY_MS.start())
}

/// Returns the time after its election within which a leader detects a problem with this code that still exists.
fn relearn_time(cluster: &ClusterView<'_>, code: &str) -> Duration {
    use ProblemCode::*;
    let (from_reports, from_surveys) = PROBLEM_RELEARN_MS;
    Duration::from_millis(match ProblemCode::parse(code) {
        Some(DeviceSlow | VolumeSlow) => cluster.state.settings().slow_after_ms.saturating_add(from_surveys),
        Some(MetaSlow | ReplicasMisplaced | ScheduleFailing | TenantFull | ProtectionLacking) => from_surveys,
        Some(StoreFull | BackupLate | BackupFailing | BackupDamaged | NoMover) => from_surveys,
        Some(VolumeUnfinished | AttachmentUnknown | PathFailing | CopyStalled) => from_surveys,
        Some(ServiceImpaired | ServiceFallback) => from_reports + IMPAIRMENT_INTERVAL_MAX.as_millis() as u64,
        _ => from_reports,
    })
}

/// Describes an outage in retrospect, because nothing could be recorded while it lasted.
fn no_leader(cluster: &ClusterView<'_>, outage: Outage) -> (ProblemKey, OpenProblem) {
    let seconds = cluster.now.saturating_since(outage.first_seen).as_secs();
    let opened = OpenProblem {
        since_ms: outage.since_ms,
        message: format!("the metadata servers had no leader for about {seconds} s, until now"),
    };
    (ProblemKey::from(&Problem::new(ProblemCode::NoLeader, "")), opened)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::operator;
    use crate::leader::testing::{OWN_ID, Rig};
    use crate::state::events::EventDetails;

    fn rig(nodes: u8) -> Rig {
        Rig::new(nodes)
    }

    fn changes(rig: &Rig) -> Vec<String> {
        let change = |details: &EventDetails| match details {
            EventDetails::ProblemStarted { problem, .. } => Some(format!("+{problem}")),
            EventDetails::ProblemEnded { problem } => Some(format!("-{problem}")),
            _ => None,
        };
        Vec::from_iter(rig.state().events().filter_map(|(_, it)| change(&it.details)))
    }

    /// Lets node 1 fall below the heartbeat timeout or return, without a registration.
    fn run_node(rig: &mut Rig, is_running: bool, seconds: u64) {
        rig.node(1).is_running = is_running;
        rig.pass(seconds);
    }

    #[test]
    fn open_problem_and_its_start_time_survive_leader_changes() {
        let mut rig = rig(3);
        run_node(&mut rig, false, 20);
        let since = |rig: &mut Rig| {
            let status = rig.call(|leader, cx| leader.handle_status_request(cx, &operator()));
            status.problems[0].since_unix_ms
        };
        let before = since(&mut rig);
        // No term lasts long enough to see that the node is down.
        for _ in 0..30 {
            rig.elect(OWN_ID);
            rig.pass(3);
        }
        rig.pass(60);
        assert_eq!(changes(&rig), ["+node-down:n1"]);
        assert_eq!(since(&mut rig), before);
        rig.elect(OWN_ID);
        run_node(&mut rig, true, 45);
        assert_eq!(changes(&rig), ["+node-down:n1", "-node-down:n1"]);
    }

    #[test]
    fn new_leader_keeps_a_problem_open_until_it_has_had_time_to_detect_it_again() {
        let mut rig = rig(3);
        let opened = OpenProblem {
            since_ms: 1,
            message: String::new(),
        };
        rig.apply(NoteProblems {
            started: vec![(ProblemKey::from(&Problem::new(ProblemCode::DeviceSlow, "")), opened)],
            ended: Vec::new(),
        });
        rig.elect(OWN_ID);
        rig.pass(rig.state().settings().slow_after_ms / 1000 + 30);
        assert_eq!(changes(&rig), ["+device-slow"]);
        rig.pass(PROBLEM_RELEARN_MS.1 / 1000);
        assert_eq!(changes(&rig), ["+device-slow", "-device-slow"]);
    }

    #[test]
    fn a_flapping_problem_stays_open() {
        let mut rig = rig(3);
        run_node(&mut rig, false, 8);
        run_node(&mut rig, true, 30);
        assert!(changes(&rig).is_empty(), "one review does not start a problem");
        for _ in 0..10 {
            run_node(&mut rig, false, 20);
            run_node(&mut rig, true, 40);
        }
        assert_eq!(changes(&rig), ["+node-down:n1", "-node-down:n1", "+node-down:n1"]);
        rig.pass(60);
        assert_eq!(changes(&rig).len(), 4);
    }

    #[test]
    fn problem_hidden_by_list_limit_stays_open() {
        let count = PROBLEMS_PER_CODE_MAX as u8 + 8;
        let mut rig = rig(count);
        rig.stop_node(count);
        rig.pass(20);
        (1..count).for_each(|number| rig.stop_node(number));
        rig.pass(60);
        let changes = changes(&rig);
        assert!(changes.iter().all(|it| it.starts_with('+')), "{changes:?}");
        let down = changes.iter().filter(|it| it.starts_with("+node-down"));
        assert_eq!(down.count(), PROBLEMS_PER_CODE_MAX + 1);
    }

    #[test]
    fn next_leader_records_long_leaderless_period() {
        let mut rig = rig(3);
        for (seconds, expected) in [(10, vec![]), (60, vec!["+no-leader", "-no-leader"])] {
            rig.elect(0);
            rig.pass(seconds);
            rig.elect(OWN_ID);
            rig.pass(45);
            assert_eq!(changes(&rig), expected);
        }
    }
}
