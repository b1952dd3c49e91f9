//! The leader's record of failing network paths, and what healing concludes from it. Rules NP1 to NP5 in
//! `meta/DESIGN.md` have the failing sequences.
//!
//! Only the leader's own clock measures an outage, so a report can't shorten a wait.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::internal::PathFault;
use cairn_proto::ids::{ClientId, DeviceId, GroupId, NodeId, VolumeId};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::Observations;
use crate::limits::{PATH_GROUPS_MAX, PATH_PROBLEM_MS, PATH_REPORTS_MAX, PATH_REPORTS_PER_PRINCIPAL_MAX};
use crate::state::State;
use crate::state::model::{Group, Volume};

/// Duration from which an outage is a problem. A shorter one may be a restart of its target.
const LASTING: Duration = Duration::from_millis(PATH_PROBLEM_MS);

/// The near end of a path.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Origin {
    Member(u64),
    /// A storage node, including its repair worker.
    Node(NodeId),
    /// Any other client, with its principal.
    Client(String, ClientId),
}

/// The far end of a path.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Target {
    Member(u64),
    Node(NodeId),
}

impl Target {
    /// Returns the target as messages name it.
    pub(crate) fn name(self, state: &State) -> String {
        match self {
            Target::Member(id) => format!("metadata server {id}"),
            Target::Node(_) => format!("node `{}`", self.subject(state)),
        }
    }

    /// Returns the target as commands take it.
    pub(crate) fn subject(self, state: &State) -> String {
        match self {
            Target::Member(id) => id.to_string(),
            Target::Node(id) => state.node(id).map(|node| node.name.clone()).unwrap_or_default(),
        }
    }
}

/// The way in which an origin has observed its paths. Each has reports of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Source {
    /// The connections of attached volumes.
    Connections,
    /// Periodic checks.
    Checks,
}

/// One failing path of an origin.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) target: Target,
    /// The only device of the target that the failure concerns, if any.
    pub(crate) device: Option<DeviceId>,
    pub(crate) address: String,
    pub(crate) fault: PathFault,
    /// Time of the first of the consecutive reports that have this failure.
    pub(crate) since: Time,
    pub(crate) reported_at: Time,
    /// Time for which the path had worked again at `reported_at`.
    pub(crate) working: Duration,
}

impl Failure {
    /// Returns the length of the outage from `start` on. It does not grow while a flapping path works.
    fn duration_from(&self, start: Time) -> Duration {
        let reported = self.reported_at.saturating_since(self.since.max(start));
        reported.saturating_sub(self.working)
    }

    pub(crate) fn duration(&self) -> Duration {
        self.duration_from(Time::ZERO)
    }

    pub(crate) fn is_lasting(&self) -> bool {
        self.duration() >= LASTING
    }
}

/// The latest report of one origin from one source.
#[derive(Clone, Debug)]
pub(crate) struct PathReport {
    /// The origin, as messages name it.
    pub(crate) name: String,
    /// Whether the sender's credential is limited to some tenants.
    pub(crate) is_from_tenant: bool,
    pub(crate) failures: Vec<Failure>,
    /// Whether the origin fails to reach most of its nodes, so that the fault is probably its own.
    pub(crate) is_cut_off: bool,
    /// Time of the last report in which the origin was cut off.
    cut_off_at: Time,
    pub(crate) expires_at: Time,
}

impl PathReport {
    pub(crate) fn new(name: String, is_from_tenant: bool, failures: Vec<Failure>) -> PathReport {
        PathReport {
            name,
            is_from_tenant,
            failures,
            is_cut_off: false,
            cut_off_at: Time::ZERO,
            expires_at: Time::ZERO,
        }
    }

    pub(crate) fn failing_nodes(&self) -> usize {
        let targets = self.failures.iter().map(|failure| failure.target);
        BTreeSet::from_iter(targets.filter(|target| matches!(target, Target::Node(_)))).len()
    }

    /// Decides whether the origin is cut off, given the number of nodes that it has `reached`.
    pub(crate) fn judge_reach(&mut self, reached: usize, now: Time) {
        self.is_cut_off = self.failing_nodes() > reached.max(1);
        if self.is_cut_off {
            self.cut_off_at = now;
        }
    }
}

/// The failing paths of the cluster. Empty while all paths work.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    reports: BTreeMap<(Origin, Source), PathReport>,
    /// The replicas that have been unreachable for so long that they must be replaced, as of the last healing round.
    pub(super) overdue: BTreeSet<(GroupId, DeviceId)>,
    /// The volumes whose repair worker has failed to reach a replica.
    pub(super) blocked_repairs: BTreeSet<VolumeId>,
}

impl Paths {
    /// Replaces the report of `origin` from `source`. Failures that the previous report had too keep their start.
    pub(crate) fn record(&mut self, origin: Origin, source: Source, mut report: PathReport) {
        let key = (origin, source);
        match self.reports.remove(&key) {
            _ if report.failures.is_empty() => return,
            None if !self.has_room(&key.0) => return,
            None => {}
            Some(previous) => {
                let starts = previous.failures.iter().map(|it| ((it.target, it.device), it.since));
                let starts = BTreeMap::from_iter(starts);
                for failure in &mut report.failures {
                    failure.since = *starts.get(&(failure.target, failure.device)).unwrap_or(&failure.since);
                }
                report.cut_off_at = report.cut_off_at.max(previous.cut_off_at);
            }
        }
        self.reports.insert(key, report);
    }

    /// Only clients need a bound, because they choose their own ids.
    fn has_room(&self, origin: &Origin) -> bool {
        let Origin::Client(principal, _) = origin else {
            return true;
        };
        let first = (
            Origin::Client(principal.clone(), ClientId::default()),
            Source::Connections,
        );
        let is_own = |origin: &Origin| matches!(origin, Origin::Client(other, _) if other == principal);
        let own = self
            .reports
            .range(first..)
            .take_while(|((origin, _), _)| is_own(origin));
        self.reports.len() < PATH_REPORTS_MAX && own.count() < PATH_REPORTS_PER_PRINCIPAL_MAX
    }

    /// Iterates over the reports that have not expired.
    pub(crate) fn reports(&self, now: Time) -> impl Iterator<Item = (&Origin, &PathReport)> {
        let fresh = self.reports.iter().filter(move |(_, report)| now < report.expires_at);
        fresh.map(|((origin, _), report)| (origin, report))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.reports.is_empty()
    }

    fn failures_of(&self, origin: &Origin) -> impl Iterator<Item = (Source, &PathReport, &Failure)> + use<'_> {
        let own = (origin.clone(), Source::Connections)..=(origin.clone(), Source::Checks);
        self.reports
            .range(own)
            .flat_map(|((_, source), report)| report.failures.iter().map(move |it| (*source, report, it)))
    }

    pub(crate) fn failing_targets(&self, origin: &Origin) -> impl Iterator<Item = Target> + use<'_> {
        self.failures_of(origin).map(|(.., failure)| failure.target)
    }

    /// Whether `origin` has failed to reach `node` for at least `wait`.
    fn has_failed(&self, origin: &Origin, node: NodeId, wait: Duration) -> bool {
        self.failures_of(origin)
            .any(|(.., it)| it.target == Target::Node(node) && it.duration() >= wait)
    }
}

impl Observations {
    /// Drops expired reports, and finds the replicas that must be replaced because they are unreachable (rule NP2).
    pub(super) fn review_paths(&mut self, state: &State, now: Time) {
        self.paths.reports.retain(|_, report| now < report.expires_at);
        self.paths.overdue.clear();
        if self.paths.is_empty() || self.planted.is(Planted::UnreachableKept) {
            return;
        }
        // A client can't eject a member that its write quorum needs, so such a group looks healthy.
        let held = self.paths.reports.keys().filter_map(|key| match key {
            (Origin::Client(principal, id), Source::Connections) => {
                state.watchlist().clients.get(&(*id, principal.clone()))
            }
            _ => None,
        });
        let held = held.flat_map(|held| &held.volumes).take(PATH_GROUPS_MAX);
        let held = held.flat_map(|&volume| state.groups_of(volume).map(move |(index, _)| GroupId { volume, index }));
        let mut ids = BTreeSet::from_iter(held.take(PATH_GROUPS_MAX));
        ids.extend(state.unhealthy_groups().iter().take(PATH_GROUPS_MAX));
        ids.extend(state.groups_in_transition());
        let mut overdue = BTreeSet::new();
        for (id, volume, group) in state.resolve(&ids) {
            let devices = group.in_sync.iter().chain(&group.joining).chain(&group.stale);
            let devices = devices.filter(|device| self.is_overdue(state, (volume, group), device, now));
            overdue.extend(devices.map(|device| (id, *device)));
        }
        self.paths.overdue = overdue;
    }

    fn is_overdue(&self, state: &State, (volume, group): (&Volume, &Group), device: &DeviceId, now: Time) -> bool {
        let is_member = group.in_sync.contains(device);
        let Some(known) = state.devices().get(device) else {
            return false;
        };
        if !self.is_served(device, now) || state.is_in_maintenance(device) || (is_member && volume.client().is_none()) {
            return false;
        }
        // A balancing move is not worth a wait, and occupies a slot.
        let is_optional = group.optional_move().is_some_and(|moving| moving.to == *device);
        let wait = if is_optional {
            LASTING
        } else {
            self.timeout.max(LASTING)
        };
        let ignores_cut_off = self.planted.is(Planted::CutOffMoves);
        let has_failed = |origin: &Origin| {
            self.paths.failures_of(origin).any(|(source, report, failure)| {
                let is_about =
                    failure.target == Target::Node(known.node) && failure.device.is_none_or(|it| it == *device);
                // A client's own connections know better than the checks of its process.
                let counts = source == Source::Connections || matches!(origin, Origin::Node(_));
                let start = if ignores_cut_off { Time::ZERO } else { report.cut_off_at };
                is_about && counts && failure.duration_from(start) >= wait
            })
        };
        let sources = self.source_nodes(state, group, device, now);
        let is_unreachable = match volume.client() {
            Some((id, principal)) => {
                let origin = Origin::Client(principal, id);
                has_failed(&origin) && (ignores_cut_off || self.can_fill(volume, group, &origin, now))
            }
            None => !sources.is_empty() && sources.iter().all(|node| has_failed(&Origin::Node(*node))),
        };
        is_unreachable || (!is_member && self.cannot_fetch(volume, known.node, &sources, wait))
    }

    /// Whether `origin` reaches enough in-sync members of `group` to fill a spare (rule NP3).
    fn can_fill(&self, volume: &Volume, group: &Group, origin: &Origin, now: Time) -> bool {
        let is_reached = |device: &&DeviceId| {
            let mut failures = self.paths.failures_of(origin);
            self.is_served(device, now) && !failures.any(|(.., failure)| failure.device == Some(**device))
        };
        group.in_sync.iter().filter(is_reached).count() >= group.seal_quorum(volume)
    }

    /// Returns the nodes of the in-sync members that are up, other than `device`. Copies come from these nodes, and
    /// one of them runs the repair worker.
    fn source_nodes(&self, state: &State, group: &Group, device: &DeviceId, now: Time) -> Vec<NodeId> {
        let others = group
            .in_sync
            .iter()
            .filter(|it| *it != device && self.is_served(it, now));
        Vec::from_iter(others.filter_map(|it| Some(state.devices().get(it)?.node)))
    }

    /// Whether `node` can't get the snapshots of `volume`, whose blocks are copied only directly between nodes.
    fn cannot_fetch(&self, volume: &Volume, node: NodeId, sources: &[NodeId], wait: Duration) -> bool {
        let has_failed = |source: &NodeId| self.paths.has_failed(&Origin::Node(node), *source, wait);
        !volume.history.table.committed().is_empty() && !sources.is_empty() && sources.iter().all(has_failed)
    }

    /// Whether a failing path would keep a replica of group `id` on `device` from being filled (rule NP4).
    pub(super) fn is_unreachable(&self, state: &State, id: GroupId, device: &DeviceId, now: Time) -> bool {
        if self.paths.is_empty() || self.planted.is(Planted::UnreachableSpareChosen) {
            return false;
        }
        let Some((group, known)) = state.groups().get(&id).zip(state.devices().get(device)) else {
            return false;
        };
        let volume = &state.volumes()[&id.volume];
        let sources = self.source_nodes(state, group, device, now);
        let has_failed = |origin: Origin| self.paths.has_failed(&origin, known.node, LASTING);
        let is_unreachable = match volume.client() {
            Some((client, principal)) => has_failed(Origin::Client(principal, client)),
            None => !sources.is_empty() && sources.iter().all(|node| has_failed(Origin::Node(*node))),
        };
        is_unreachable || self.cannot_fetch(volume, known.node, &sources, LASTING)
    }

    /// Whether `device` is up, but a failing path keeps the holder of group `id` from using its replica. Unlike
    /// [`is_unreachable`](Self::is_unreachable), this holds from the client's first report of the failure.
    pub(crate) fn has_failing_path(&self, state: &State, id: GroupId, device: &DeviceId, now: Time) -> bool {
        if self.paths.is_empty() || !self.is_served(device, now) || self.planted.is(Planted::UnreachableNotAwaited) {
            return false;
        }
        let client = state.volumes().get(&id.volume).and_then(Volume::client);
        let is_reported = client.is_some_and(|(client, principal)| {
            let mut failures = self.paths.failures_of(&Origin::Client(principal, client));
            failures.any(|(.., failure)| failure.device == Some(*device))
        });
        is_reported || self.paths.overdue.contains(&(id, *device)) || self.is_unreachable(state, id, device, now)
    }

    /// Returns the number of replicas of `volume` that a repair worker on `node` could not reach (rule NP5).
    pub(super) fn unreachable_from(&self, state: &State, node: NodeId, volume: VolumeId) -> usize {
        if self.paths.is_empty() || self.planted.is(Planted::WorkerCutOff) {
            return 0;
        }
        let listed = state.groups_of(volume).flat_map(|(_, group)| group.listed_devices());
        let targets = listed.filter_map(|device| Some(state.devices().get(device)?.node));
        let origin = Origin::Node(node);
        targets
            .filter(|it| self.paths.has_failed(&origin, *it, LASTING))
            .count()
    }
}
