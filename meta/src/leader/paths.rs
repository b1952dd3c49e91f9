//! Handles reports of failing network paths, and chooses the paths that each process checks next (rule NP1).

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::internal::{PathFailure, PathTarget, ReportPathsRequest, ReportPathsResponse};
use cairn_api::limits::PATH_FAILURES_MAX;
use cairn_proto::ids::{DeviceId, NodeId};
use cairn_proto::planted::Planted;
use cairn_trust::Role;

use super::heal::paths::{Failure, Origin, PathReport, Source, Target};
use super::{ClusterView, Context, Leader};
use crate::convert::{client_id, device_id, invalid, single_line};
use crate::limits::{
    PATH_CHECK_INTERVAL_MS, PATH_CHECK_MS_MAX, PATH_CHECKERS_PER_INTERVAL, PATH_CLIENTS_MAX, PATH_REPORT_SILENCE_MS,
    PATH_TARGETS_LISTED_MAX, PATH_TARGETS_PER_ROUND, TEXT_BYTES_MAX,
};
use crate::state::Refusal;
use crate::state::access::Access;
use crate::state::model::DeviceState;

impl Leader {
    /// Records the failing paths of one process. The response to a report of checks has the next targets.
    ///
    /// # Errors
    /// This server is not the leader, the report is malformed or too large, or the caller is not the node or server
    /// for which it reports.
    pub fn handle_path_report(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        request: &ReportPathsRequest,
    ) -> Result<ReportPathsResponse, Refusal> {
        cx.check_leader()?;
        if request.failures.len() > PATH_FAILURES_MAX || request.client_ids.len() > PATH_CLIENTS_MAX {
            return Err(invalid(format!(
                "a report may list at most {PATH_FAILURES_MAX} paths and {PATH_CLIENTS_MAX} clients"
            )));
        }
        let cluster = self.view(cx);
        let (name, origins) = origins_of(&cluster, access, request)?;
        let failures = request
            .failures
            .iter()
            .filter_map(|it| failure_of(&cluster, request, it));
        let mut report = PathReport::new(name, !access.tenants.is_empty(), failures.collect());
        let interval_ms = check_interval_ms(&cluster);
        let (source, reached, silence_ms) = match request.check_round {
            None => (
                Source::Connections,
                request.nodes_reached as usize,
                PATH_REPORT_SILENCE_MS,
            ),
            Some(_) => {
                let others = cx.state.nodes().len().saturating_sub(report.failing_nodes());
                (Source::Checks, others, u64::from(interval_ms) * 2 + PATH_CHECK_MS_MAX)
            }
        };
        report.judge_reach(reached, cx.now);
        report.expires_at = cx.now + Duration::from_millis(silence_ms);
        if source == Source::Connections || !self.config.planted.is(Planted::PathChecksIgnored) {
            for origin in &origins {
                self.term
                    .observations
                    .paths
                    .record(origin.clone(), source, report.clone());
            }
        }
        let Some(round) = request.check_round else {
            return Ok(ReportPathsResponse::default());
        };
        let paths = &self.term.observations.paths;
        let failing = BTreeSet::from_iter(origins.iter().flat_map(|origin| paths.failing_targets(origin)));
        let cluster = self.view(cx);
        let mut targets = BTreeSet::from_iter(failing.iter().copied().take(PATH_FAILURES_MAX));
        targets.extend(targets_of_round(&cluster, request.member_id, round));
        Ok(ReportPathsResponse {
            targets: targets.into_iter().filter_map(|it| cluster.path_target(it)).collect(),
            interval_ms: if failing.is_empty() {
                interval_ms * 2
            } else {
                interval_ms
            },
        })
    }
}

/// Returns the sender's name for messages, and the origins for which it reports.
fn origins_of(
    cluster: &ClusterView<'_>,
    access: &Access,
    request: &ReportPathsRequest,
) -> Result<(String, Vec<Origin>), Refusal> {
    let (own, origin, is_permitted) = match (request.member_id, NodeId(request.node_id)) {
        (0, NodeId(0)) => {
            let origin = |id: &Vec<u8>| Ok(Origin::Client(access.name.clone(), client_id(id)?));
            let origins = request.client_ids.iter().map(origin).collect::<Result<_, Refusal>>()?;
            return Ok((single_line(&request.name, TEXT_BYTES_MAX), origins));
        }
        (0, node) => {
            let is_own = cluster.state.node(node)?.principal == access.name;
            (Target::Node(node), Origin::Node(node), is_own)
        }
        (id, _) => {
            let is_server = access.roles.has(Role::Meta) || access.roles.has(Role::Operator);
            let is_member = cluster.state.members().contains_key(&id);
            (Target::Member(id), Origin::Member(id), is_server && is_member)
        }
    };
    let name = own.name(cluster.state);
    if !is_permitted {
        let message = format!("credential `{}` is not permitted to report for {name}", access.name);
        return Err(Refusal::new(Code::Denied, message));
    }
    Ok((name, vec![origin]))
}

/// Converts a reported failure. `None` if the path is not at fault, because its target is down or has another address.
fn failure_of(cluster: &ClusterView<'_>, request: &ReportPathsRequest, reported: &PathFailure) -> Option<Failure> {
    let (target, device, address) = match reported.member_id {
        0 => {
            let id = device_id(reported.device.as_ref()).ok()?;
            let device = cluster.state.devices().get(&id).filter(|_| cluster.is_serving(&id))?;
            // A check of one device stands for its whole node.
            let only = request.check_round.is_none().then_some(id);
            (Target::Node(device.node), only, device.addresses.first()?)
        }
        id => {
            let member = cluster.state.members().get(&id).filter(|_| cluster.is_member_up(id))?;
            (Target::Member(id), None, &member.address)
        }
    };
    (*address == reported.address).then(|| Failure {
        target,
        device,
        address: address.clone(),
        fault: reported.fault(),
        since: cluster.now,
        reported_at: cluster.now,
        working: Duration::from_millis(reported.working_ms),
    })
}

/// Returns the pause between the rounds of a process that has a failing path. It grows with the cluster, which bounds
/// the rate of reports.
fn check_interval_ms(cluster: &ClusterView<'_>) -> u32 {
    let processes = cluster.state.nodes().len() + cluster.state.exports.len();
    PATH_CHECK_INTERVAL_MS * processes.div_ceil(PATH_CHECKERS_PER_INTERVAL).max(1) as u32
}

/// Returns the next few of all targets, in rotation. A metadata server depends only on the other servers.
fn targets_of_round(cluster: &ClusterView<'_>, member_id: u64, round: u32) -> Vec<Target> {
    let members = cluster.state.members().keys().filter(|id| **id != member_id);
    let nodes = cluster.state.nodes().keys().filter(|_| member_id == 0);
    let all = members
        .map(|id| Target::Member(*id))
        .chain(nodes.map(|id| Target::Node(*id)));
    let count = all.clone().count();
    let first = (round as usize * PATH_TARGETS_PER_ROUND)
        .checked_rem(count)
        .unwrap_or(0);
    all.cycle()
        .skip(first)
        .take(PATH_TARGETS_PER_ROUND.min(count))
        .collect()
}

impl ClusterView<'_> {
    /// Returns all metadata servers and nodes that are up, as targets of path checks.
    pub(crate) fn all_path_targets(&self) -> Vec<PathTarget> {
        let members = self.state.members().keys().map(|id| Target::Member(*id));
        let all = members.chain(self.state.nodes().keys().map(|id| Target::Node(*id)));
        Vec::from_iter(all.filter_map(|it| self.path_target(it)).take(PATH_TARGETS_LISTED_MAX))
    }

    /// Returns what a process needs to check its path to `target`. `None` if the target is not up.
    fn path_target(&self, target: Target) -> Option<PathTarget> {
        let name = target.name(self.state);
        match target {
            Target::Member(id) => {
                let member = self.state.members().get(&id).filter(|_| self.is_member_up(id))?;
                Some(PathTarget {
                    name,
                    addresses: vec![member.address.clone()],
                    member_id: id,
                    ..PathTarget::default()
                })
            }
            Target::Node(node) => {
                let (id, device) = self.state.devices_of(node).find(|(id, _)| self.is_serving(id))?;
                let principal = self.state.principals.get(&device.principal);
                Some(PathTarget {
                    name,
                    addresses: device.addresses.clone(),
                    member_id: 0,
                    device: Some((*id).into()),
                    keys: Vec::from_iter(principal.into_iter().flat_map(|it| it.keys()).map(|key| key.0.to_vec())),
                })
            }
        }
    }

    pub(crate) fn is_member_up(&self, id: u64) -> bool {
        id == self.status.id || self.leader.is_member_alive(id, self.now)
    }

    /// Whether the device `id` should accept connections now.
    fn is_serving(&self, id: &DeviceId) -> bool {
        let device = self.state.devices().get(id);
        device.is_some_and(|it| it.state == DeviceState::Active && !self.state.is_device_revoked(it))
            && self.is_device_live(id)
    }
}
