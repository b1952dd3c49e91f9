//! The gRPC service `Upgrades` and the leader's side of a rolling upgrade: tracks the version of each process, approves
//! restarts and raises the feature level.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::admin::*;
use cairn_api::{Code, ProblemCode};
use cairn_proto::ids::{DeviceId, NodeId};
use cairn_proto::level::Level;
use tonic::Status;

use super::call::Call;
use super::convert::{invalid, members};
use super::explain::{LOCAL_HOSTS, host_of, hosts_of_export, hosts_of_node};
use crate::limits::{
    CAUGHT_UP_ENTRIES, FIRST_REPORTS_MS, PAGE_MAX, RESTART_RESERVED_MS, RESTART_SETTLE_MS, STOP_VISITS_MAX,
    VERSIONS_MAX,
};
use crate::server::driver::Context;
use crate::state::Refusal;
use crate::state::command::Command;
use crate::state::restarts::{CancelRestart, ReserveRestart, Server, must_wait};
use crate::state::upgrade::{NoteProgram, ProcessRef, ProcessVersion, RaiseFeatureLevel};

service! {
    "cairn.admin.v1.Upgrades" {
        GetUpgrade: unary(get_upgrade),
        ReserveRestart: unary(reserve_restart),
        CancelRestart: unary(cancel_restart),
        FinishUpgrade: unary(finish_upgrade),
    }
}

impl Context<'_> {
    fn servers(&self) -> impl Iterator<Item = ProcessVersion<'_>> {
        self.state.servers().chain(self.leader.backups.movers.reported())
    }

    fn next_level(&self) -> Option<Level> {
        let next = self.state.feature_level().next();
        self.servers().any(|it| it.level >= next).then_some(next)
    }

    /// Returns a command that records a metadata server's new software version or restart, if this leader knows of one
    /// that the replicated state lacks. Ignores reports received before this leader's election, which may be older than
    /// the state.
    fn due_program_update(&self) -> Option<NoteProgram> {
        let live = self
            .leader
            .members
            .iter()
            .filter(|(id, seen)| **id != self.status.id && seen.last_seen >= self.leader.heal.leader_since);
        let mut all = live
            .map(|(id, seen)| (*id, &seen.program))
            .chain([(self.status.id, &self.leader.program)]);
        all.find_map(|(id, program)| self.state.program_update(id, program))
    }

    /// Whether this leader knows the software versions in the cluster: every running process has had time to report its
    /// feature level (the newest format version it supports), and no metadata server's report is still uncommitted.
    fn knows_programs(&self) -> bool {
        self.now.saturating_since(self.leader.heal.leader_since) >= Duration::from_millis(FIRST_REPORTS_MS)
            && self.due_program_update().is_none()
    }

    fn check_ready(&self) -> Result<(), Refusal> {
        self.state.check_ready()?;
        let next = self.state.feature_level().next();
        self.leader
            .backups
            .movers
            .reported()
            .try_for_each(|it| it.check_has(next))
    }

    /// Returns the command that the leader should propose now, if any, to record a process version or to advance the
    /// upgrade.
    pub(crate) fn due_upgrade(&self) -> Option<Command> {
        if let Some(news) = self.due_program_update() {
            return Some(news.into());
        }
        let now_ms = self.clocks().agreed_ms().filter(|_| self.knows_programs())?;
        self.state.due_upgrade(self.check_ready().is_ok(), now_ms)
    }

    /// Checks that the metadata server and storage nodes in `job_request` can restart now without blocking a volume or
    /// costing the Raft quorum. Uses both the replicated state and the leader's in-memory knowledge of liveness and
    /// replica health.
    fn check_restart_of(&self, job_request: &ReserveRestart) -> Result<(), Refusal> {
        // Count a device only after it has been up for a while. Otherwise: 1. A node restarts within a second and
        // misses writes. 2. The holder has not reported that yet. 3. The next node stops.
        let settle = Duration::from_millis(RESTART_SETTLE_MS);
        let has_settled = |id: &DeviceId| {
            let registered = self.leader.registered.get(&self.state.devices()[id].node);
            self.leader.heal.served_for(id, self.now) >= Some(settle)
                && registered.is_none_or(|at| self.now.saturating_since(*at) >= settle)
        };
        self.state.check_restart_of(job_request, |group, id| {
            self.is_replica_healthy(group, id) && has_settled(id)
        })?;
        let Some(&Server::Meta(id)) = job_request.servers.first() else {
            return Ok(());
        };
        // Recording an earlier restart after the reservation would end the reservation.
        if let Some(news) = self.due_program_update() {
            return must_wait(format!("{} has only just started", ProcessRef::Meta(news.member)));
        }
        // The former leader may have died so recently that it still counts as up.
        let has_responded = |id| {
            let seen = self.leader.members.get(&id);
            id == self.status.id || seen.is_some_and(|it| it.last_seen > self.leader.heal.leader_since)
        };
        let is_fit = |it: &Member| {
            has_responded(it.id)
                && it.state() == State::Up
                && it.matched_index() + CAUGHT_UP_ENTRIES >= self.status.commit
        };
        let (fit, unfit): (Vec<_>, Vec<_>) = members(self).into_iter().filter(|it| it.id != id).partition(is_fit);
        match unfit.first().filter(|_| fit.len() * 2 <= self.state.members().len()) {
            Some(other) => must_wait(format!("{} is down or behind", ProcessRef::Meta(other.id))),
            None => Ok(()),
        }
    }

    /// Returns the metadata server and storage nodes that restart with the host `name`. `name` may also identify a
    /// single process.
    fn servers_on(&self, name: &str) -> Result<BTreeSet<Server>, Refusal> {
        let state = self.state;
        if let Some(one) = self.servers().find(|it| it.process.to_string() == name) {
            return Ok(server_of(one.process).into_iter().collect());
        }
        let named = state.lookup().nodes_by_name.of(name).next().copied();
        let exports = state.exports.values().filter(|it| it.host == name && named.is_none());
        let mut hosts = BTreeSet::from_iter(exports.flat_map(hosts_of_export).chain([name]));
        let is_here = |id: &NodeId| {
            named.map_or_else(
                || hosts_of_node(state, *id).any(|it| hosts.contains(it)),
                |it| it == *id,
            )
        };
        let nodes = Vec::from_iter(state.nodes().keys().copied().filter(is_here));
        hosts.extend(nodes.iter().flat_map(|id| hosts_of_node(state, *id)));
        let beside = state.members().iter().filter(|(id, member)| {
            let address = host_of(&member.address);
            let reported = state.upgrade.members.get(id);
            let is_beside = hosts.contains(address) || reported.is_some_and(|it| hosts.contains(it.host.as_str()));
            (is_beside && !LOCAL_HOSTS.contains(&address))
                || (named.is_none() && reported.is_some_and(|it| it.host == name))
        });
        let mut servers = BTreeSet::from_iter(beside.map(|(id, _)| Server::Meta(*id)));
        if servers.len() > 1 {
            return Err(invalid(format!(
                "`{name}` has several metadata servers: name one process, as `meta/ID` or `node/NAME`"
            )));
        }
        servers.extend(nodes.into_iter().map(Server::Node));
        if name.is_empty() || (servers.is_empty() && self.servers().all(|it| it.host != name)) {
            let message = format!("no process runs on `{name}`: `cairn upgrade` lists the processes and their hosts");
            return Err(Refusal::new(Code::NodeNotFound, message));
        }
        Ok(servers)
    }

    fn to_restart(&self, servers: &BTreeSet<Server>) -> Restart {
        let reserved = servers.iter().filter_map(|it| self.state.upgrade.reserved.get(it));
        Restart {
            processes: servers
                .iter()
                .map(|it| self.state.process_ref(*it).to_string())
                .collect(),
            until_unix_ms: reserved.map(|it| it.until_ms).min(),
        }
    }

    fn to_process(&self, name: String, it: ProcessVersion<'_>) -> UpgradeProcess {
        let job_request = server_of(it.process).map(|server| ReserveRestart {
            servers: [server].into(),
            ..ReserveRestart::default()
        });
        let refusal = job_request.and_then(|job_request| self.check_restart_of(&job_request).err());
        let state = match it.process {
            ProcessRef::Meta(id) => members(self)
                .iter()
                .find(|it| it.id == id)
                .map_or(State::Unknown, Member::state),
            ProcessRef::Node(id, _) if self.is_node_unknown(id) => State::Unknown,
            ProcessRef::Node(id, _) if !self.leader.is_alive(id, self.now) => State::Down,
            ProcessRef::Node(..) | ProcessRef::Mover(..) => State::Up,
            ProcessRef::Export(name) => self.export_state(name),
            ProcessRef::Client(_) => State::Unknown,
        };
        UpgradeProcess {
            name,
            host: it.host.to_string(),
            version: Some(it.version.to_string()).filter(|it| !it.is_empty()),
            feature_level: it.level.0,
            state: state.into(),
            leads: matches!(it.process, ProcessRef::Meta(id) if id == self.status.id),
            may_restart: refusal.is_none(),
            why_not: refusal.map(|it| it.message),
        }
    }
}

fn server_of(who: ProcessRef<'_>) -> Option<Server> {
    match who {
        ProcessRef::Meta(id) => Some(Server::Meta(id)),
        ProcessRef::Node(id, _) => Some(Server::Node(id)),
        ProcessRef::Export(_) | ProcessRef::Mover(..) | ProcessRef::Client(_) => None,
    }
}

fn upgrade(world: &Context<'_>, after: &str) -> Upgrade {
    let state = world.state;
    let next = world.next_level();
    let mut response = Upgrade {
        feature_level: state.feature_level().0,
        next_level: next.map(|level| level.0),
        waits_for: next.and_then(|_| world.check_ready().err()).map(|it| it.message),
        finish_unix_ms: state.finish_ms(),
        history: Vec::from_iter(state.versions.iter().map(|(since_ms, it)| PastVersion {
            version: it.version.clone(),
            feature_level: it.level.0,
            since_unix_ms: *since_ms,
        })),
        ..Upgrade::default()
    };
    let of_exports = BTreeSet::from_iter(state.exports.values().flat_map(|it| &it.ids));
    let is_alone =
        |it: &ProcessVersion<'_>| !matches!(it.process, ProcessRef::Client(id) if of_exports.contains(&id.0));
    let all = world.servers().chain(state.attached_clients().filter(is_alone));
    let rest = all
        .map(|it| (it.process.to_string(), it))
        .filter(|(name, _)| name.as_str() > after);
    let mut visits = 0;
    for (name, it) in BTreeMap::from_iter(rest) {
        response.more = response.processes.len() >= PAGE_MAX || visits >= STOP_VISITS_MAX;
        if response.more {
            break;
        }
        if let ProcessRef::Node(id, _) = it.process {
            visits += state
                .devices_of(id)
                .map(|(id, _)| state.groups_on(id).len())
                .sum::<usize>();
        }
        response.processes.push(world.to_process(name, it));
    }
    response
}

async fn get_upgrade(call: Call, request: GetUpgradeRequest) -> Result<Upgrade, Status> {
    call.read(move |world, _| world.check_leader().map(|()| upgrade(world, &request.after)))
        .await
}

async fn reserve_restart(call: Call, request: ReserveRestartRequest) -> Result<Restart, Status> {
    let servers = call.read(move |world, _| world.servers_on(&request.host)).await?;
    let mut job_request = ReserveRestart {
        servers: servers.clone(),
        token: request.token,
        duration_ms: RESTART_RESERVED_MS,
        allow_pause: request.allow_pause,
        unresponsive: BTreeSet::new(),
    };
    let reserved = call.propose(
        move |world, _| {
            if job_request.token == 0 {
                return Err(invalid("a reservation needs a random token"));
            }
            if !world.state.has_granted(&job_request) {
                world.check_restart_of(&job_request)?;
            }
            job_request
                .unresponsive
                .extend(world.leader.unresponsive(world.state, world.now));
            Ok(job_request.into())
        },
        move |_, world| world.to_restart(&servers),
    );
    reserved.await
}

async fn cancel_restart(call: Call, request: CancelRestartRequest) -> Result<Restart, Status> {
    let servers = call.read(move |world, _| world.servers_on(&request.host)).await?;
    let cancel = CancelRestart {
        servers: servers.clone(),
    };
    call.propose(|_, _| Ok(cancel.into()), move |_, world| world.to_restart(&servers))
        .await
}

async fn finish_upgrade(call: Call, _: FinishUpgradeRequest) -> Result<FinishUpgradeResponse, Status> {
    let finished = call.propose(
        |world, _| {
            let level = world.next_level().unwrap_or(world.state.feature_level());
            if level.max(world.leader.program.level) > world.state.feature_level() {
                if !world.knows_programs() {
                    return Err(Refusal::new(
                        Code::Busy,
                        "the leader has not heard all processes yet: try again",
                    ));
                }
                world.check_ready()?;
            }
            Ok(RaiseFeatureLevel { level }.into())
        },
        |_, world| FinishUpgradeResponse {
            feature_level: world.state.feature_level().0,
        },
    );
    finished.await
}

/// Returns the software versions that the servers run, with process counts, most common first.
pub(super) fn versions(world: &Context<'_>) -> Vec<VersionCount> {
    let mut counts = BTreeMap::new();
    for it in world.servers().filter(|it| !it.version.is_empty()) {
        *counts.entry((it.level, it.version)).or_insert(0) += 1;
    }
    let mut versions = Vec::from_iter(counts.into_iter().map(|((level, version), processes)| VersionCount {
        version: version.to_string(),
        feature_level: level.0,
        processes,
    }));
    versions.sort_by_key(|it| std::cmp::Reverse(it.processes));
    versions.truncate(VERSIONS_MAX);
    versions
}

pub(super) fn problem(versions: &[VersionCount]) -> Option<Problem> {
    let count = versions.len() as u64;
    let message = format!("the servers run {count} versions of Cairn. Bring all to one: `cairn upgrade` lists them");
    (count > 1).then(|| Problem::new(ProblemCode::VersionsMixed, message).with_extent(count))
}

pub(super) fn update_metrics(world: &Context<'_>) {
    let level = world.state.feature_level();
    let ahead = world.servers().filter(|it| world.is_leader && it.level > level);
    metrics::gauge!("cairn_meta_feature_level").set(level.0);
    metrics::gauge!("cairn_meta_servers_upgraded").set(ahead.count() as f64);
}
