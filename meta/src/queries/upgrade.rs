//! Lists the processes of the cluster with their versions, and finds those that restart together with a host.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_api::admin::*;
use cairn_proto::ids::NodeId;

use crate::convert::{invalid, members};
use crate::leader::ClusterView;
use crate::limits::{PAGE_MAX, STOP_VISITS_MAX};
use crate::queries::stop::{LOCAL_HOSTS, hosts_of_export};
use crate::state::Refusal;
use crate::state::cluster::restarts::{ReserveRestart, Server};
use crate::state::cluster::upgrade::{ProcessRef, ProcessVersion};
use crate::state::hosts::{host_of, hosts_of_node};

impl ClusterView<'_> {
    /// Returns the metadata server and storage nodes that restart with the host `name`. `name` may also identify a
    /// single process.
    pub fn servers_on(&self, name: &str) -> Result<BTreeSet<Server>, Refusal> {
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
                "host `{name}` runs several metadata servers: specify one process, as `meta/ID` or `node/NAME`"
            )));
        }
        servers.extend(nodes.into_iter().map(Server::Node));
        if name.is_empty() || (servers.is_empty() && self.servers().all(|it| it.host != name)) {
            let message =
                format!("no Cairn process is running on `{name}`: `cairn upgrade` lists the processes and their hosts");
            return Err(Refusal::new(Code::NodeNotFound, message));
        }
        Ok(servers)
    }

    /// Names the `servers`, and says until when their restart is reserved.
    pub fn describe_restart(&self, servers: &BTreeSet<Server>) -> Restart {
        let reserved = servers.iter().filter_map(|it| self.state.upgrade.reserved.get(it));
        Restart {
            processes: servers
                .iter()
                .map(|it| self.state.process_ref(*it).to_string())
                .collect(),
            until_unix_ms: reserved.map(|it| it.until_ms).min(),
        }
    }

    fn describe_process(&self, name: String, it: ProcessVersion<'_>) -> UpgradeProcess {
        let request = server_of(it.process).map(|server| ReserveRestart {
            servers: [server].into(),
            ..ReserveRestart::default()
        });
        let refusal = request.and_then(|request| self.check_restart_of(&request).err());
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

/// Returns the progress of an upgrade, with one page of the processes whose names sort after `after`.
pub fn upgrade(cluster: &ClusterView<'_>, after: &str) -> Upgrade {
    let state = cluster.state;
    let next = cluster.next_level();
    let mut response = Upgrade {
        feature_level: state.feature_level().0,
        next_level: next.map(|level| level.0),
        waits_for: next.and_then(|_| cluster.check_ready().err()).map(|it| it.message),
        finish_unix_ms: state.finish_ms(),
        level_to_regain: state.level_to_regain().map(|level| level.0),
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
    let all = cluster.servers().chain(state.attached_clients().filter(is_alone));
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
        response.processes.push(cluster.describe_process(name, it));
    }
    response
}
