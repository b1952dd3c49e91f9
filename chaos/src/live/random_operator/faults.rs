//! Chooses the faults of a run, and keeps account of the time that they excuse.

use std::time::Duration;

use cairn_testkit::rng::Rng;

use super::limits::{COMMAND_BOUND, OUTAGE_MAX};
use super::view::Site;

/// The names of the faults, for `--only`.
pub const FAULTS: &[&str] = &["hosts-down", "kill", "drain", "recover", "link-cut"];

/// The number of nodes and of metadata servers at each site. Site a can't rebuild the replicas of a host that is down,
/// and can lose its metadata with one server. Site b has a node to drain, and elects leaders.
pub(super) const NODES_AND_METAS: [(u64, u64); 2] = [(3, 1), (4, 3)];

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    /// The host with this number is down at both sites: its node, and at b also its metadata server. At a, guests
    /// crash with it.
    HostsDown(u64),
    /// A process is killed, and restarted when the fault ends.
    Kill(Site, String),
    /// The node with this number is drained at b.
    Drain(u64),
    /// Site a loses its metadata, and recovers it from a backup of just before.
    Recover,
    /// The sites can't reach each other.
    LinkCut,
}

impl Fault {
    pub(super) fn name(&self) -> &'static str {
        FAULTS[match self {
            Fault::HostsDown(_) => 0,
            Fault::Kill(..) => 1,
            Fault::Drain(_) => 2,
            Fault::Recover => 3,
            Fault::LinkCut => 4,
        }]
    }
}

/// A fault, with the times from the start of the run at which it begins and ends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Planned {
    pub fault: Fault,
    pub begin: Duration,
    pub end: Duration,
}

/// Plans the faults of a run that lasts `span`: each kind that `only` names, or all kinds, one after the other.
pub(super) fn plan(seed: u64, span: Duration, only: &[String]) -> Vec<Planned> {
    let mut rng = Rng::stream(seed, "faults");
    let seconds = Duration::from_secs;
    let mut faults = vec![
        (Fault::HostsDown(rng.within(1, 3)), OUTAGE_MAX),
        (Fault::Drain(rng.within(1, NODES_AND_METAS[1].0)), seconds(45)),
        (Fault::Recover, seconds(15)),
        (Fault::LinkCut, seconds(10)),
    ];
    for role in ["meta", "node", "export", "mover"] {
        let site = *rng.pick(&Site::BOTH);
        let (nodes, metas) = NODES_AND_METAS[site as usize];
        let part = match role {
            "meta" => format!("meta-{}", rng.within(1, metas)),
            "node" => format!("node-{}", rng.within(1, nodes)),
            _ => role.to_string(),
        };
        faults.push((Fault::Kill(site, part), seconds(rng.within(1, 4))));
    }
    faults.retain(|(fault, _)| only.is_empty() || only.iter().any(|name| name == fault.name()));
    // In a short run the faults are shorter, so that a third of it has none.
    let total: Duration = faults.iter().map(|(_, length)| *length).sum();
    let scale = (span * 2 / 3).div_duration_f64(total.max(seconds(1))).min(1.0);
    let pause = (span - total.mul_f64(scale)) / (faults.len() as u32 + 1);
    let (mut planned, mut end) = (Vec::new(), Duration::ZERO);
    while !faults.is_empty() {
        let (fault, length) = faults.swap_remove(rng.index(faults.len()));
        let begin = end + pause;
        end = begin + length.mul_f64(scale);
        planned.push(Planned { fault, begin, end });
    }
    planned
}

/// What the users and the faults must know of each other. Times count from the start of the run.
#[derive(Default, Debug)]
pub(super) struct Conditions {
    /// Until this time, a fault explains why a command waits or finds no cluster.
    pub excused_until: Duration,
    /// Whether a node is down, or is about to be. No user may then lower replicas.
    pub needs_replicas: bool,
    /// Whether users must wait before their next sequence.
    pub is_paused: bool,
    /// The number of users that are within a sequence.
    pub active: usize,
    /// The number of those whose sequence lowers replicas.
    pub lowering: usize,
    pub recoveries: u32,
}

impl Conditions {
    /// Returns the time at which something that began at `begun` counts as hung.
    pub(super) fn deadline(&self, begun: Duration) -> Duration {
        begun.max(self.excused_until).saturating_add(COMMAND_BOUND)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_plan_has_all_kinds_of_faults_one_after_the_other_within_its_span() {
        for (seed, seconds) in (0..20).zip([30, 540].into_iter().cycle()) {
            let span = Duration::from_secs(seconds);
            let planned = plan(seed, span, &[]);
            let names = BTreeSet::from_iter(planned.iter().map(|it| it.fault.name()));
            assert_eq!(names.len(), FAULTS.len());
            assert!(planned.windows(2).all(|pair| pair[0].end < pair[1].begin));
            assert!(planned.iter().all(|it| it.begin < it.end && it.end < span));
        }
    }

    #[test]
    fn hosts_stay_down_for_minutes_in_a_run_of_five() {
        let planned = plan(1, Duration::from_secs(300), &["hosts-down".to_string()]);
        assert_eq!((planned.len(), planned[0].end - planned[0].begin), (1, OUTAGE_MAX));
    }

    #[test]
    fn a_fault_extends_only_the_deadline_of_what_began_before_its_excuse_ended() {
        let seconds = Duration::from_secs;
        let conditions = Conditions {
            excused_until: seconds(100),
            ..Conditions::default()
        };
        assert_eq!(conditions.deadline(seconds(90)), seconds(100) + COMMAND_BOUND);
        assert_eq!(conditions.deadline(seconds(110)), seconds(110) + COMMAND_BOUND);
    }
}
