//! The planned downtime of a host, during which its services may be down without a rebuild or a problem (rule HO2).

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, GroupId, NodeId};

use crate::limits::MAINTENANCE_MS_MAX;
use crate::state::codec::record;
use crate::state::events::{Event, EventCause, EventDetails};
use crate::state::replicas::outage::Outage;
use crate::state::{Outcome, Refusal, State};

record! {
    /// The processes of a host at the start of its maintenance. Other process ids show that they have restarted.
    #[derive(Default)]
    pub struct HostProcesses {
        /// The process id of each node.
        pub nodes: BTreeMap<NodeId, [u8; 16]>,
        /// The process id of each metadata server, by member id.
        pub members: BTreeMap<u64, u64>,
        /// The client ids of each export that is up, by its name.
        pub exports: BTreeMap<String, Vec<[u8; 16]>>,
        /// Names of the backup stores that the host's movers serve.
        pub stores: BTreeSet<String>,
    }
}

record! {
    /// Record of a host in maintenance.
    pub struct MaintenanceWindow {
        /// Unix time in milliseconds at which the leader ends the maintenance.
        pub until_ms: u64,
        pub processes: HostProcesses,
    }
}

record! {
    /// Command that starts the maintenance of a host, or changes its duration.
    pub struct StartHostMaintenance {
        /// Name of the host.
        pub host: String,
        pub processes: HostProcesses,
        /// Maximum duration of the maintenance in milliseconds.
        pub duration_ms: u64,
        /// Whether to proceed even if a volume or the metadata service would be unavailable without the host.
        pub force: bool,
        /// Devices that the proposer sees as unresponsive.
        pub unresponsive: BTreeSet<DeviceId>,
        /// Metadata servers that the proposer sees as down.
        pub down_members: BTreeSet<u64>,
    }
}

record! {
    /// Command that ends the maintenance of a host. Idempotent.
    pub struct EndHostMaintenance {
        /// Name of the host.
        pub host: String,
        /// From the leader: the end of the window that it has examined, so that it does not end a later one.
        pub until_ms: Option<u64>,
    }
}

impl State {
    fn processes_in_maintenance(&self) -> impl Iterator<Item = &HostProcesses> {
        self.hosts.maintenance.values().map(|window| &window.processes)
    }

    /// Returns whether the host of metadata server `id` is in maintenance.
    pub(crate) fn is_member_in_maintenance(&self, id: u64) -> bool {
        self.processes_in_maintenance().any(|it| it.members.contains_key(&id))
    }

    /// Returns the host of node `id` with its window, if that host is in maintenance.
    pub(crate) fn host_maintenance_of(&self, id: NodeId) -> Option<(&String, &MaintenanceWindow)> {
        let mut windows = self.hosts.maintenance.iter();
        windows.find(|(_, window)| window.processes.nodes.contains_key(&id))
    }

    /// Returns whether a mover of backup store `store` runs on a host in maintenance.
    pub(crate) fn is_store_in_maintenance(&self, store: &str) -> bool {
        self.processes_in_maintenance().any(|it| it.stores.contains(store))
    }

    /// Checks that the volumes and the metadata service stay available without the host of `command`. `is_sound` says
    /// whether a device's replica of a group can be relied on.
    pub(crate) fn check_host_may_stop(
        &self,
        command: &StartHostMaintenance,
        is_sound: impl Fn(GroupId, &DeviceId) -> bool,
    ) -> Result<(), Refusal> {
        self.check_not_recovering()?;
        let HostProcesses { nodes, members, .. } = &command.processes;
        let refuse = |effect: String, advice: &str| {
            let message = format!("{effect} without host `{}`: {advice}, or use --force", command.host);
            Err(Refusal::new(Code::WouldStop, message))
        };
        let outage = Outage::new(self, self.devices_of_nodes(nodes.keys().copied()), is_sound);
        if !outage.stopped.is_empty() {
            let effect = format!("{} would become unavailable", self.name_volumes(&outage.stopped));
            return refuse(effect, outage.advice().as_deref().unwrap_or("drain its node"));
        }
        let is_away =
            |id: u64| members.contains_key(&id) || command.down_members.contains(&id) || self.may_member_stop(id);
        let staying = self.members().keys().filter(|id| !is_away(**id)).count();
        if !members.is_empty() && staying * 2 <= self.members().len() {
            let all = self.members().len();
            let effect = format!("the metadata servers would lose quorum ({staying} of {all} left)");
            let advice = match self
                .members()
                .keys()
                .any(|id| !members.contains_key(id) && is_away(*id))
            {
                true => "wait until the other metadata servers are up, and neither in maintenance nor reserved",
                false => "add a host with the role meta",
            };
            return refuse(effect, advice);
        }
        Ok(())
    }

    pub(in crate::state) fn start_host_maintenance(
        &mut self,
        time_ms: u64,
        command: &StartHostMaintenance,
    ) -> Result<Outcome, Refusal> {
        let host = &command.host;
        if command.duration_ms > MAINTENANCE_MS_MAX {
            let days = MAINTENANCE_MS_MAX / 86_400_000;
            let message = format!("maintenance can last at most {days} days: remove a host that is away for longer");
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        // Of two concurrent requests that the leader has passed, only the first may succeed.
        if !command.force {
            self.check_host_may_stop(command, |_, device| !command.unresponsive.contains(device))?;
        }
        let until_ms = time_ms.saturating_add(command.duration_ms);
        let mut processes = command.processes.clone();
        // A host that is down during an extension no longer reports its exports and movers.
        if let Some(earlier) = self.hosts.maintenance.remove(host) {
            processes.stores.extend(earlier.processes.stores);
            for (name, ids) in earlier.processes.exports {
                processes.exports.entry(name).or_insert(ids);
            }
        }
        for id in processes.nodes.keys() {
            self.set_maintenance_end(*id, Some(until_ms));
        }
        self.hosts
            .maintenance
            .insert(host.clone(), MaintenanceWindow { until_ms, processes });
        let details = EventDetails::HostMaintenanceBegan {
            host: host.clone(),
            duration_ms: command.duration_ms,
        };
        self.log_event(Event::new(time_ms, details));
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn end_host_maintenance(
        &mut self,
        time_ms: u64,
        command: &EndHostMaintenance,
    ) -> Result<Outcome, Refusal> {
        let current = self.hosts.maintenance.get(&command.host).map(|window| window.until_ms);
        let cause = match command.until_ms {
            None => EventCause::Operator,
            Some(until_ms) if Some(until_ms) != current => return Ok(Outcome::Done),
            Some(until_ms) if until_ms <= time_ms => EventCause::MaintenanceExpired,
            Some(_) => EventCause::HostBack,
        };
        self.close_window(time_ms, &command.host, cause);
        Ok(Outcome::Done)
    }

    /// Ends the maintenance of `host` and of its nodes, if it is in maintenance.
    pub(super) fn close_window(&mut self, time_ms: u64, host: &str, cause: EventCause) {
        let Some(window) = self.hosts.maintenance.remove(host) else {
            return;
        };
        for id in window.processes.nodes.keys() {
            let until_ms = self.nodes.get(id).and_then(|node| node.maintenance_until_ms);
            self.set_maintenance_end(*id, until_ms.filter(|it| *it > window.until_ms));
        }
        let details = EventDetails::HostMaintenanceEnded { host: host.to_string() };
        self.log_event(Event::new(time_ms, details).with_cause(cause));
    }
}
