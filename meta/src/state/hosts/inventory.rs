//! Derives the hosts of the cluster from its credentials and services.
//!
//! A recorded host is final. The rest is inference, for credentials that `cairn setup` has not registered. It uses the
//! *family* of a credential, which is its name without the suffix of a service, and the names and addresses that
//! services report.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use cairn_api::Code;
use cairn_proto::ids::NodeId;
use cairn_trust::Role;

use super::HostParts;
use crate::state::{Refusal, State};

/// The suffixes with which `cairn setup` names the credential of each service after that of its host.
const SERVICE_SUFFIXES: [&str; 5] = ["-node", "-export", "-mover", "-console", "-block"];

/// Sets of host names, by some key.
type HostSets<'a> = BTreeMap<&'a str, BTreeSet<String>>;

/// Returns the host part of `host:port`.
pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Returns the addresses and the host name under which node `id` is known.
pub(crate) fn hosts_of_node(state: &State, id: NodeId) -> impl Iterator<Item = &str> {
    let devices = state.devices_of(id).filter(|(_, device)| device.is_in_use());
    let addresses = devices.flat_map(|(_, device)| &device.addresses);
    addresses
        .map(|address| host_of(address))
        .chain([state.nodes()[&id].domain.host.as_str()])
}

/// The hosts of the cluster at one moment.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    /// The parts of each host, by its name.
    pub(crate) hosts: BTreeMap<String, HostParts>,
    /// The hosts that use each credential. One with several hosts is *shared*, and is in no host's parts.
    pub(crate) users: BTreeMap<String, BTreeSet<String>>,
    /// The host of each mover, by its credential and the name that it reports.
    pub(crate) movers: BTreeMap<(String, String), String>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ServiceId<'a> {
    Member(u64),
    Export(&'a str),
    Mover,
}

/// The location that a service other than a node has reported.
struct Report<'a> {
    id: ServiceId<'a>,
    /// Name of the service's credential; empty if unknown.
    credential: &'a str,
    /// The reported host name, or a substitute if that does not identify a host.
    host: String,
    /// The host part of the service's address; empty if unknown.
    address: &'a str,
}

fn family(credential: &str) -> &str {
    let stripped = SERVICE_SUFFIXES.iter().find_map(|it| credential.strip_suffix(it));
    stripped.unwrap_or(credential)
}

/// Whether `address` is loopback. All processes of a test cluster have such an address, and the same host name.
fn is_loopback(address: &str) -> bool {
    let ip = address.trim_matches(['[', ']']).parse::<IpAddr>();
    address == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
}

fn only(hosts: Option<&BTreeSet<String>>) -> Option<&String> {
    hosts.filter(|hosts| hosts.len() == 1)?.first()
}

fn reports<'a>(state: &'a State, movers: &[(&'a str, &'a str)]) -> Vec<Report<'a>> {
    let members = state.members().iter();
    let members = members.filter(|(id, _)| !state.hosts.retired_members.contains(id));
    let members = members.map(|(id, member)| {
        let address = host_of(&member.address);
        let reported = state.upgrade.members.get(id).map(|it| it.host.as_str());
        Report {
            id: ServiceId::Member(*id),
            credential: state.hosts.members.get(id).map_or("", String::as_str),
            host: match is_loopback(address) {
                true => format!("meta-{id}"),
                false => reported.filter(|it| !it.is_empty()).unwrap_or(address).to_string(),
            },
            address,
        }
    });
    let exports = state.exports.iter().map(|(name, export)| Report {
        id: ServiceId::Export(name),
        credential: &export.principal,
        host: export.host.clone(),
        address: host_of(&export.from),
    });
    let movers = movers.iter().map(|&(credential, host)| Report {
        id: ServiceId::Mover,
        credential,
        host: host.to_string(),
        address: "",
    });
    members.chain(exports).chain(movers).collect()
}

impl Report<'_> {
    /// Identifies the services of one kind that use one credential.
    fn peer_key(&self) -> (u8, &str) {
        let kind = match self.id {
            ServiceId::Member(_) => 0,
            ServiceId::Export(_) => 1,
            ServiceId::Mover => 2,
        };
        (kind, self.credential)
    }
}

/// The intermediate results of the derivation.
struct Builder<'a> {
    state: &'a State,
    inventory: Inventory,
    /// The hosts of each family's records and nodes.
    anchors: HostSets<'a>,
    /// The hosts of the nodes with each host name or address.
    locations: HostSets<'a>,
}

impl<'a> Builder<'a> {
    fn add_user(&mut self, credential: &str, host: &str) -> &mut HostParts {
        if self.state.principals.contains_key(credential) {
            let users = self.inventory.users.entry(credential.to_string()).or_default();
            users.insert(host.to_string());
        }
        self.inventory.hosts.entry(host.to_string()).or_default()
    }

    fn add_records_and_nodes(&mut self) {
        let state = self.state;
        for (credential, host) in &state.hosts.credentials {
            if state.principals.contains_key(credential) {
                self.add_user(credential, host);
                self.anchors.entry(family(credential)).or_default().insert(host.clone());
            }
        }
        for (id, node) in state
            .nodes
            .iter()
            .filter(|(id, _)| !state.hosts.retired_nodes.contains(id))
        {
            let reported = Some(&node.domain.host)
                .filter(|it| !it.is_empty())
                .unwrap_or(&node.name);
            let host = state.hosts.credentials.get(&node.principal).unwrap_or(reported);
            self.add_user(&node.principal, host).nodes.insert(*id);
            self.anchors
                .entry(family(&node.principal))
                .or_default()
                .insert(host.clone());
            for location in hosts_of_node(state, *id).filter(|it| !it.is_empty() && !is_loopback(it)) {
                self.locations.entry(location).or_default().insert(host.clone());
            }
        }
    }

    /// Returns the host of a service. `is_alone` says whether all services of its kind that use its credential report
    /// the same host.
    fn locate(&self, report: &Report<'_>, is_alone: bool) -> String {
        let family = family(report.credential);
        let is_local = is_loopback(report.address);
        // The names `a-node` and `a-export` may be a coincidence, unless `cairn setup` has derived them from `a`.
        let is_related = is_alone && (is_local || self.state.principals.contains_key(family));
        let anchor = only(self.anchors.get(family)).filter(|_| is_related);
        let beside = [report.host.as_str(), report.address].into_iter();
        let beside = beside.filter_map(|it| only(self.locations.get(it))).find(|_| !is_local);
        match self
            .state
            .hosts
            .credentials
            .get(report.credential)
            .or(anchor)
            .or(beside)
        {
            Some(host) => host.clone(),
            None if is_local && is_alone => family.to_string(),
            None => report.host.clone(),
        }
    }

    fn add_services(&mut self, reports: &[Report<'_>]) {
        let mut peers = BTreeMap::<_, BTreeSet<&str>>::new();
        for report in reports {
            peers.entry(report.peer_key()).or_default().insert(&report.host);
        }
        for report in reports {
            let is_alone = !report.credential.is_empty() && peers[&report.peer_key()].len() == 1;
            let host = self.locate(report, is_alone);
            let parts = self.add_user(report.credential, &host);
            match report.id {
                ServiceId::Member(id) => parts.members.extend([id]),
                ServiceId::Export(name) => parts.exports.extend([name.to_string()]),
                ServiceId::Mover => {
                    let key = (report.credential.to_string(), report.host.clone());
                    self.inventory.movers.insert(key, host);
                }
            }
        }
    }

    /// Adds the credentials that no known service uses, such as that of a stopped mover or of a console.
    fn add_unused_credentials(&mut self) {
        let state = self.state;
        let mut families = BTreeMap::<String, BTreeSet<String>>::new();
        for (credential, hosts) in &self.inventory.users {
            let known = families.entry(family(credential).to_string()).or_default();
            known.extend(hosts.iter().cloned());
        }
        for (name, principal) in &state.principals {
            if self.inventory.users.contains_key(name) {
                continue;
            }
            let runs_service = principal.is_host() || principal.profile.roles.has(Role::Meta);
            match only(families.get(family(name))) {
                Some(host) if runs_service || family(name) != name => self.add_user(name, host),
                None if runs_service => self.add_user(name, family(name)),
                _ => continue,
            };
        }
    }
}

impl Inventory {
    /// Derives the hosts from `state`, and from the running `movers` as pairs of credential and reported host name.
    pub(crate) fn of(state: &State, movers: &[(&str, &str)]) -> Inventory {
        let mut builder = Builder {
            state,
            inventory: Inventory::default(),
            anchors: HostSets::new(),
            locations: HostSets::new(),
        };
        builder.add_records_and_nodes();
        builder.add_services(&reports(state, movers));
        builder.add_unused_credentials();
        let mut inventory = builder.inventory;
        for (credential, hosts) in &inventory.users {
            if let Some(parts) = only(Some(hosts)).and_then(|host| inventory.hosts.get_mut(host)) {
                parts.credentials.insert(credential.clone());
            }
        }
        // A host stays listed until its removal has finished, even if an operator has removed its parts one by one.
        for host in state.hosts.drains.keys() {
            inventory.hosts.entry(host.clone()).or_default();
        }
        inventory
    }

    /// Finds a host by its name, or by that of one of its nodes or credentials.
    pub(crate) fn find(&self, state: &State, name: &str) -> Result<(&String, &HostParts), Refusal> {
        let node = state.lookup().nodes_by_name.of(name).next();
        let has_node = |(_, parts): &(&String, &HostParts)| node.is_some_and(|id| parts.nodes.contains(id));
        self.hosts
            .get_key_value(name)
            .or_else(|| self.hosts.iter().find(has_node))
            .or_else(|| self.hosts.get_key_value(only(self.users.get(name))?))
            .ok_or_else(|| Inventory::not_found(name))
    }

    pub(crate) fn not_found(name: &str) -> Refusal {
        let name: String = name.escape_debug().take(crate::limits::NAME_BYTES_MAX).collect();
        Refusal::new(
            Code::HostNotFound,
            format!("host `{name}` not found: see `cairn host list`"),
        )
    }

    /// Iterates over the credentials that `host` shares with other hosts, each with all its hosts.
    pub(crate) fn shared_by<'a>(&'a self, host: &'a str) -> impl Iterator<Item = (&'a String, &'a BTreeSet<String>)> {
        let shared = self.users.iter().filter(|(_, hosts)| hosts.len() > 1);
        shared.filter(move |(_, hosts)| hosts.contains(host))
    }
}
