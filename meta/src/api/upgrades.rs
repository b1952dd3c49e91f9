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
use crate::server::driver::World;
use crate::state::Refusal;
use crate::state::command::Command;
use crate::state::restarts::{CancelRestart, ReserveRestart, Server, must_wait};
use crate::state::upgrade::{NoteProgram, RaiseFeatureLevel, Reported, Who};

service! {
    "cairn.admin.v1.Upgrades" {
        GetUpgrade: unary(get_upgrade),
        ReserveRestart: unary(reserve_restart),
        CancelRestart: unary(cancel_restart),
        FinishUpgrade: unary(finish_upgrade),
    }
}

impl World<'_> {
    fn servers(&self) -> impl Iterator<Item = Reported<'_>> {
        self.state.servers().chain(self.soft.offsite.movers.reported())
    }

    fn next_level(&self) -> Option<Level> {
        let next = self.state.feature_level().next();
        self.servers().any(|it| it.level >= next).then_some(next)
    }

    /// Returns a command to record a metadata server's version or restart, if this leader has received one that the
    /// state lacks. Ignores reports from before the election, which may be older than the state.
    fn news_of_programs(&self) -> Option<NoteProgram> {
        let heard = self
            .soft
            .members
            .iter()
            .filter(|(id, seen)| **id != self.status.id && seen.heard >= self.soft.heal.leader_since);
        let mut all = heard
            .map(|(id, seen)| (*id, &seen.program))
            .chain([(self.status.id, &self.soft.program)]);
        all.find_map(|(id, program)| self.state.news_of_program(id, program))
    }

    /// Whether every running process has had time to report its feature level to this leader.
    fn knows_programs(&self) -> bool {
        self.now.saturating_since(self.soft.heal.leader_since) >= Duration::from_millis(FIRST_REPORTS_MS)
            && self.news_of_programs().is_none()
    }

    fn check_ready(&self) -> Result<(), Refusal> {
        self.state.check_ready()?;
        let next = self.state.feature_level().next();
        self.soft
            .offsite
            .movers
            .reported()
            .try_for_each(|it| it.check_has(next))
    }

    /// Returns the command that the leader should propose now, if any, to record a process version or to advance the
    /// upgrade.
    pub(crate) fn due_upgrade(&self) -> Option<Command> {
        if let Some(news) = self.news_of_programs() {
            return Some(news.into());
        }
        let now_ms = self.clocks().agreed_ms().filter(|_| self.knows_programs())?;
        self.state.due_upgrade(self.check_ready().is_ok(), now_ms)
    }

    /// Checks that the servers in `wish` can restart safely, using both the replicated state and the leader's in-memory
    /// knowledge.
    fn check_restart_of(&self, wish: &ReserveRestart) -> Result<(), Refusal> {
        // Count a device only after it has been up for a while. Otherwise: 1. A node restarts within a second and
        // misses writes. 2. The holder has not reported that yet. 3. The next node stops.
        let settle = Duration::from_millis(RESTART_SETTLE_MS);
        let has_settled = |id: &DeviceId| {
            let registered = self.soft.registered.get(&self.state.devices()[id].node);
            self.soft.heal.served_for(id, self.now) >= Some(settle)
                && registered.is_none_or(|at| self.now.saturating_since(*at) >= settle)
        };
        self.state
            .check_restart_of(wish, |group, id| self.is_sound(group, id) && has_settled(id))?;
        let Some(&Server::Meta(id)) = wish.servers.first() else {
            return Ok(());
        };
        // Recording an earlier restart after the reservation would end the reservation.
        if let Some(news) = self.news_of_programs() {
            return must_wait(format!("{} has only just started", Who::Meta(news.member)));
        }
        // The former leader may have died so recently that it still counts as up.
        let has_answered = |id| {
            let seen = self.soft.members.get(&id);
            id == self.status.id || seen.is_some_and(|it| it.heard > self.soft.heal.leader_since)
        };
        let is_fit = |it: &Member| {
            has_answered(it.id)
                && it.state() == State::Up
                && it.matched_index() + CAUGHT_UP_ENTRIES >= self.status.commit
        };
        let (fit, unfit): (Vec<_>, Vec<_>) = members(self).into_iter().filter(|it| it.id != id).partition(is_fit);
        match unfit.first().filter(|_| fit.len() * 2 <= self.state.members().len()) {
            Some(other) => must_wait(format!("{} is down or behind", Who::Meta(other.id))),
            None => Ok(()),
        }
    }

    /// Returns the metadata server and storage nodes that restart with the host `name`. `name` may also identify a
    /// single process.
    fn servers_on(&self, name: &str) -> Result<BTreeSet<Server>, Refusal> {
        let state = self.state;
        if let Some(one) = self.servers().find(|it| it.who.to_string() == name) {
            return Ok(server_of(one.who).into_iter().collect());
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
            let told = state.upgrade.members.get(id);
            let is_beside = hosts.contains(address) || told.is_some_and(|it| hosts.contains(it.host.as_str()));
            (is_beside && !LOCAL_HOSTS.contains(&address))
                || (named.is_none() && told.is_some_and(|it| it.host == name))
        });
        let mut servers = BTreeSet::from_iter(beside.map(|(id, _)| Server::Meta(*id)));
        if servers.len() > 1 {
            return Err(invalid(format!(
                "`{name}` has several metadata servers: name one process, as `meta/ID` or `node/NAME`"
            )));
        }
        servers.extend(nodes.into_iter().map(Server::Node));
        if name.is_empty() || (servers.is_empty() && self.servers().all(|it| it.host != name)) {
            let words = format!("no process runs on `{name}`: `cairn upgrade` lists the processes and their hosts");
            return Err(Refusal::new(Code::NodeNotFound, words));
        }
        Ok(servers)
    }

    fn to_restart(&self, servers: &BTreeSet<Server>) -> Restart {
        let reserved = servers.iter().filter_map(|it| self.state.upgrade.reserved.get(it));
        Restart {
            processes: servers.iter().map(|it| self.state.who(*it).to_string()).collect(),
            until_unix_ms: reserved.map(|it| it.until_ms).min(),
        }
    }

    fn to_process(&self, name: String, it: Reported<'_>) -> UpgradeProcess {
        let wish = server_of(it.who).map(|server| ReserveRestart {
            servers: [server].into(),
            ..ReserveRestart::default()
        });
        let refusal = wish.and_then(|wish| self.check_restart_of(&wish).err());
        let state = match it.who {
            Who::Meta(id) => members(self)
                .iter()
                .find(|it| it.id == id)
                .map_or(State::Unknown, Member::state),
            Who::Node(id, _) if self.is_node_unknown(id) => State::Unknown,
            Who::Node(id, _) if !self.soft.is_alive(id, self.now) => State::Down,
            Who::Node(..) | Who::Mover(..) => State::Up,
            Who::Export(name) => self.export_state(name),
            Who::Client(_) => State::Unknown,
        };
        UpgradeProcess {
            name,
            host: it.host.to_string(),
            version: Some(it.version.to_string()).filter(|it| !it.is_empty()),
            feature_level: it.level.0,
            state: state.into(),
            leads: matches!(it.who, Who::Meta(id) if id == self.status.id),
            may_restart: refusal.is_none(),
            why_not: refusal.map(|it| it.message),
        }
    }
}

fn server_of(who: Who<'_>) -> Option<Server> {
    match who {
        Who::Meta(id) => Some(Server::Meta(id)),
        Who::Node(id, _) => Some(Server::Node(id)),
        Who::Export(_) | Who::Mover(..) | Who::Client(_) => None,
    }
}

fn upgrade(world: &World<'_>, after: &str) -> Upgrade {
    let state = world.state;
    let next = world.next_level();
    let mut answer = Upgrade {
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
    let is_alone = |it: &Reported<'_>| !matches!(it.who, Who::Client(id) if of_exports.contains(&id.0));
    let all = world.servers().chain(state.attached_clients().filter(is_alone));
    let rest = all
        .map(|it| (it.who.to_string(), it))
        .filter(|(name, _)| name.as_str() > after);
    let mut visits = 0;
    for (name, it) in BTreeMap::from_iter(rest) {
        answer.more = answer.processes.len() >= PAGE_MAX || visits >= STOP_VISITS_MAX;
        if answer.more {
            break;
        }
        if let Who::Node(id, _) = it.who {
            visits += state
                .devices_of(id)
                .map(|(id, _)| state.groups_on(id).len())
                .sum::<usize>();
        }
        answer.processes.push(world.to_process(name, it));
    }
    answer
}

async fn get_upgrade(call: Call, request: GetUpgradeRequest) -> Result<Upgrade, Status> {
    call.read(move |world, _| world.check_leads().map(|()| upgrade(world, &request.after)))
        .await
}

async fn reserve_restart(call: Call, request: ReserveRestartRequest) -> Result<Restart, Status> {
    let servers = call.read(move |world, _| world.servers_on(&request.host)).await?;
    let mut wish = ReserveRestart {
        servers: servers.clone(),
        token: request.token,
        duration_ms: RESTART_RESERVED_MS,
        allow_pause: request.allow_pause,
        silent: BTreeSet::new(),
    };
    let reserved = call.propose(
        move |world, _| {
            if wish.token == 0 {
                return Err(invalid("a reservation needs a random token"));
            }
            if !world.state.has_granted(&wish) {
                world.check_restart_of(&wish)?;
            }
            wish.silent.extend(world.soft.silent(world.state, world.now));
            Ok(wish.into())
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
            if level.max(world.soft.program.level) > world.state.feature_level() {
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
pub(super) fn versions(world: &World<'_>) -> Vec<VersionCount> {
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

pub(super) fn gauge(world: &World<'_>) {
    let level = world.state.feature_level();
    let ahead = world.servers().filter(|it| world.leads && it.level > level);
    metrics::gauge!("cairn_meta_feature_level").set(level.0);
    metrics::gauge!("cairn_meta_servers_upgraded").set(ahead.count() as f64);
}
