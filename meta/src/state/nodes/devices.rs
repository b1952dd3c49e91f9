//! Registration of storage nodes and their devices, and the handling of device usage and health reports.

use cairn_api::Code;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::*;
use cairn_proto::level::Level;

use crate::limits::{
    ADDRESSES_MAX, DEVICES_MAX, DEVICES_PER_NODE_MAX, DEVICES_PER_PRINCIPAL_MAX, NAME_BYTES_MAX, NODES_MAX,
    NODES_PER_PRINCIPAL_MAX, REPORTS_MAX, TEXT_BYTES_MAX,
};
use crate::state::cluster::restarts::Server;
use crate::state::cluster::upgrade::ProcessRef;
use crate::state::command::{DeviceRegistration, DeviceReport, RegisterNode, ReportDevices};
use crate::state::events::{Event, EventCause, EventDetails};
use crate::state::model::{Device, DeviceState, Node, State, Volume};
use crate::state::nodes::DeviceAttributes;
use crate::state::recovery::{NO_NODE, NO_RUN};
use crate::state::{DeviceOutcome, Outcome, Refusal, is_name};

impl DeviceReport {
    /// Returns the beginning of the device's error, which is all that the replicated state keeps of it. The leader
    /// shows the full text from the latest heartbeat.
    pub(crate) fn stored_error(&self) -> String {
        self.error.chars().take(TEXT_BYTES_MAX / 4).collect()
    }
}

impl State {
    /// Checks whether the principal `by` may register the node in `command` at all. Each of its devices can still be
    /// refused.
    pub(crate) fn check_registration(&self, by: &str, command: &RegisterNode) -> Result<(), Refusal> {
        self.check_program(Level(command.feature_level))?;
        check_node(command)?;
        let known = self.lookup().nodes_by_name.of(&command.name).next();
        match known.map(|id| &self.nodes[id]) {
            Some(node) if node.principal != by && !(self.is_recovering() && node.run == NO_RUN) => {
                let name = &node.name;
                let owner = &node.principal;
                let text = format!(
                    "node `{name}` is registered to credential `{owner}`: use that credential, or choose another \
                     --name"
                );
                Err(Refusal::new(Code::Denied, text))
            }
            Some(_) => Ok(()),
            None if self.has_only_removed(command) => Ok(()),
            None if self.nodes.len() >= NODES_MAX => Err(Refusal::new(
                Code::TooMany,
                format!("the cluster has reached the limit of {NODES_MAX} nodes"),
            )),
            None => check_principal_limit(
                by,
                self.lookup().nodes_by_principal.of(by),
                NODES_PER_PRINCIPAL_MAX,
                "nodes",
            ),
        }
    }

    pub(in crate::state) fn register_node(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &RegisterNode,
    ) -> Result<Outcome, Refusal> {
        self.check_registration(by, command)?;
        let known = self.lookup().nodes_by_name.of(&command.name).next().copied();
        let id = match known {
            Some(id) => id,
            None if self.has_only_removed(command) => return Ok(self.refuse_removed_node(command)),
            None => {
                self.last_node += 1;
                NodeId(self.last_node)
            }
        };
        if self.nodes.get(&id).is_some_and(|node| node.run != command.run) {
            self.note_restart(time_ms, Server::Node(id));
            // The maintenance of a host lasts until its replicas have caught up (rule HO2).
            if self.host_maintenance_of(id).is_none() {
                self.end_maintenance(time_ms, id, EventCause::NodeBack);
            }
            let old = self.nodes[&id].version.clone();
            self.note_version(time_ms, ProcessRef::Node(id, &command.name), &old, &command.version);
        }
        let node = Node {
            labels: self.nodes.get(&id).map(|node| node.labels.clone()).unwrap_or_default(),
            maintenance_until_ms: self.nodes.get(&id).and_then(|node| node.maintenance_until_ms),
            draining: self.nodes.get(&id).and_then(|node| node.draining.clone()),
            name: command.name.clone(),
            principal: by.to_string(),
            run: command.run,
            domain: command.domain.clone(),
            version: command.version.clone(),
            feature_level: command.feature_level,
        };
        if self.nodes.insert(id, node).is_none() {
            let node = command.name.clone();
            self.log_node_event(Event::new(time_ms, EventDetails::NodeAdded { node }), id);
        }
        let devices = command
            .devices
            .iter()
            .map(|device| match self.register_device(time_ms, id, device) {
                Ok(forgot) => DeviceOutcome {
                    id: device.id,
                    refusal: None,
                    lost_writes: forgot,
                },
                Err(refusal) => DeviceOutcome {
                    id: device.id,
                    refusal: Some(refusal),
                    lost_writes: false,
                },
            });
        Ok(Outcome::Registered {
            node: id,
            devices: devices.collect(),
        })
    }

    /// Registers one device of `node`. Returns `true` if the device seems to have lost writes, because its commit
    /// sequence number (its counter of durable commits) is lower than the one recorded earlier.
    fn register_device(&mut self, time_ms: u64, node: NodeId, device: &DeviceRegistration) -> Result<bool, Refusal> {
        let id = device.id;
        check_device(device)?;
        if device.cluster.is_some_and(|cluster| Some(cluster) != self.cluster) {
            return Err(Refusal::new(
                Code::ForeignDevice,
                format!("device {id} belongs to another cluster: if the metadata was lost, see `cairn meta recover`"),
            ));
        }
        self.check_owner(node, device)?;
        let is_new = !self.devices.contains_key(&id);
        if is_new && self.devices.len() >= DEVICES_MAX {
            return Err(Refusal::new(
                Code::TooMany,
                format!("the cluster has reached the limit of {DEVICES_MAX} devices: remove unused devices first"),
            ));
        }
        if is_new {
            self.update_lookup();
            let by = &self.nodes[&node].principal;
            check_principal_limit(
                by,
                self.lookup().devices_by_principal.of(by),
                DEVICES_PER_PRINCIPAL_MAX,
                "devices",
            )?;
        }
        let known = self.devices.get(&id);
        let run = self.nodes[&node].run;
        let known_commit = known.map(|known| known.commit_seq.max(device.known_commit));
        let is_behind = known_commit.is_some_and(|known| device.commit_seq < known);
        let has_lost_before = known.is_some_and(|known| known.lost_writes);
        // After a loss the device has used some numbers twice, so an older state of its disk may have a higher one.
        let may_be_behind = is_behind || (has_lost_before && device.is_unverified);
        // This may be a delayed message, so nothing changes until the device has marked its replicas and confirms.
        if !device.confirms_lost_writes && may_be_behind {
            coverage::hit(Mark::LostWritesUnconfirmed);
            return Ok(true);
        }
        let forgot = device.confirms_lost_writes || has_lost_before;
        // A device repeats its confirmation until it has stored the response, and after each start.
        let is_repeated = known.is_some_and(|known| known.lost_writes && known.commit_seq <= device.commit_seq);
        let loss = (device.confirms_lost_writes && !is_repeated).then(|| EventCause::CommitLost {
            // A device may also have found by itself that it has lost the commit after its last one.
            commit: known_commit
                .unwrap_or_default()
                .max(CommitSeq(device.commit_seq.0.saturating_add(1))),
        });
        let error = match (&loss, known) {
            (Some(loss), _) => loss.to_string(),
            (None, Some(known)) if known.lost_writes => known.problem.clone(),
            _ => String::new(),
        };
        let record = Device {
            node,
            principal: self.nodes[&node].principal.clone(),
            addresses: device.addresses.clone(),
            capacity_bytes: device.capacity_bytes,
            used_bytes: device.used_bytes,
            state: DeviceState::Active,
            commit_seq: device.commit_seq,
            lost_writes: forgot,
            problem: error,
            unresponsive: known.is_some_and(|known| known.unresponsive),
            attributes: known.map_or_else(|| self.attributes_after_format(id), |known| known.attributes.clone()),
            run,
        };
        let former_node = known.map(|known| known.node);
        let was_failed = known.is_some_and(|known| known.state == DeviceState::Failed);
        // The disk was reformatted, so its earlier incarnations will never return to their groups.
        let mut superseded = Vec::new();
        self.devices
            .change_range(incarnation_range(id.uuid), |former_id, former| {
                if *former_id != id && former.is_in_use() {
                    superseded.push(*former_id);
                    former.retire(DeviceState::Replaced, time_ms);
                }
                former.principal.clone_from(&record.principal);
            });
        self.devices.insert(id, record);
        self.twins.confirmed_moves.remove(&id.uuid);
        if device.confirms_lost_writes {
            self.distrust_replicas_on(&id);
        }
        let name = self.device_name(&id);
        let mut log = |details, cause: Option<EventCause>| {
            self.log_device_event(Event::new(time_ms, details).with_cause(cause), id);
        };
        match former_node {
            None if superseded.is_empty() => log(EventDetails::DeviceAdded { device: name.clone() }, None),
            None => log(EventDetails::DeviceReformatted { device: name.clone() }, None),
            Some(former) if former != node => log(EventDetails::DeviceMoved { device: name.clone() }, None),
            Some(_) => {}
        }
        if loss.is_some() {
            log(EventDetails::DeviceLostWrites { device: name.clone() }, loss);
        }
        if was_failed {
            log(
                EventDetails::DeviceRecovered { device: name },
                Some(EventCause::NodeRestarted),
            );
        }
        Ok(device.confirms_lost_writes)
    }

    /// Has repair workers refill the replicas on `device` of volumes that nobody uses. They would otherwise stay
    /// outdated until the next guest starts, and count as healthy.
    fn distrust_replicas_on(&mut self, device: &DeviceId) {
        for group in Vec::from_iter(self.groups_on(device).iter().copied()) {
            let is_written = |it: &&mut Volume| it.generation != Generation::NONE;
            if let Some(volume) = self.volumes.get_mut(&group.volume).filter(is_written) {
                volume.replicas_equal = false;
            }
        }
    }

    /// Returns the initial `DeviceAttributes` of a newly formatted disk. The disk keeps the storage medium and
    /// placement weight (relative share of data) that an operator set before it was reformatted.
    fn attributes_after_format(&self, id: DeviceId) -> DeviceAttributes {
        let former = self
            .devices_with(id.uuid)
            .map(|(_, device)| device)
            .find(|device| device.is_in_use());
        DeviceAttributes {
            medium: former.and_then(|it| it.attributes.medium),
            weight: former.and_then(|it| it.attributes.weight),
            ..DeviceAttributes::default()
        }
    }

    /// Checks that `node` may serve `device`. Only one node may serve a device, because two would each acknowledge
    /// writes that the other lacks.
    fn check_owner(&self, node: NodeId, device: &DeviceRegistration) -> Result<(), Refusal> {
        let id = device.id;
        let known = self.devices.get(&id).map(|known| known.state);
        if matches!(known, Some(DeviceState::Replaced | DeviceState::Removed)) {
            return Err(Refusal::new(
                Code::DeviceSuperseded,
                format!(
                    "this disk is an outdated copy of {}, which has since been reformatted or removed: remove the \
                     copy from the node's configuration",
                    self.describe_device(&id)
                ),
            ));
        }
        // A device stays bound to its principal even when its node is down. Otherwise:
        //
        // 1. After a power cut, all nodes are unresponsive.
        // 2. A compromised node registers their devices as its own.
        // 3. It now holds every replica of their groups, or has declared them all reformatted.
        let by = &self.nodes[&node].principal;
        // A metadata recovery trusts the nodes, because the disk may have moved since the backup.
        let is_claimed = |(id, known): &(&DeviceId, &Device)| {
            known.node != NO_NODE && !(self.is_recovering() && self.awaits_replica_report(id))
        };
        let claimed = || self.devices_with(id.uuid).filter(is_claimed);
        if let Some((known_id, known)) = claimed().find(|(_, known)| known.principal != *by) {
            let text = format!(
                "{} is registered to credential `{}`: if the disk was moved, run `cairn access assign-device {} \
                 {by}` and restart this node",
                self.describe_device(known_id),
                known.principal,
                id.uuid
            );
            return Err(Refusal::new(Code::Denied, text));
        }
        let elsewhere = claimed().find(|(_, known)| {
            let in_use = matches!(known.state, DeviceState::Active | DeviceState::Failed);
            known.node != node && in_use && !device.displace
        });
        match elsewhere {
            None => Ok(()),
            Some((known_id, _)) => {
                let name = self.describe_device(known_id);
                Err(Refusal::new(
                    Code::DeviceElsewhere,
                    format!(
                        "{name} is already in use on that node, which is up, and can't be served twice: check \
                         whether this disk is a copy. If it was moved here, stop it on that node and try again in a \
                         few seconds"
                    ),
                ))
            }
        }
    }

    pub(in crate::state) fn report_devices(
        &mut self,
        time_ms: u64,
        command: &ReportDevices,
    ) -> Result<Outcome, Refusal> {
        if command.devices.len() > REPORTS_MAX {
            return Err(Refusal::new(
                Code::InvalidArgument,
                format!("a report can contain at most {REPORTS_MAX} devices"),
            ));
        }
        for report in &command.devices {
            // A report that was already in flight must not revive the device of a revoked node.
            let is_shut_out = self
                .devices
                .get(&report.id)
                .is_some_and(|device| self.is_device_revoked(device));
            let Some(device) = self.devices.get_mut(&report.id).filter(|_| !is_shut_out) else {
                continue;
            };
            let old_bytes = std::mem::replace(&mut device.capacity_bytes, report.capacity_bytes);
            device.used_bytes = report.used_bytes;
            device.commit_seq = device.commit_seq.max(report.commit_seq);
            if !device.lost_writes {
                device.problem = report.stored_error();
            }
            let (before, after) = match (device.state, report.failed) {
                (before @ (DeviceState::Active | DeviceState::Failed), true) => (before, DeviceState::Failed),
                (before @ (DeviceState::Active | DeviceState::Failed), false) => (before, DeviceState::Active),
                (state, _) => (state, state),
            };
            device.state = after;
            if before != after {
                let cause = EventCause::text(&device.problem);
                let device = self.device_name(&report.id);
                let details = match after {
                    DeviceState::Failed => EventDetails::DeviceFailed { device },
                    _ => EventDetails::DeviceRecovered { device },
                };
                self.log_device_event(Event::new(time_ms, details).with_cause(cause), report.id);
            }
            self.log_growth(time_ms, report, old_bytes);
        }
        self.sample_usage(time_ms);
        Ok(Outcome::Done)
    }

    /// Logs an event if `report` shows that the device's disk has grown. Smaller changes of the capacity come from the
    /// size of the device's index.
    fn log_growth(&mut self, time_ms: u64, report: &DeviceReport, old_bytes: u64) {
        let has_grown = old_bytes > 0 && report.capacity_bytes.saturating_sub(old_bytes) >= old_bytes.div_ceil(20);
        if has_grown {
            let details = EventDetails::DeviceGrown {
                device: self.device_name(&report.id),
                old_bytes,
                new_bytes: report.capacity_bytes,
            };
            self.log_device_event(Event::new(time_ms, details), report.id);
        }
    }

    /// Iterates over the records of the device `uuid`: one for each time that it was formatted.
    pub fn devices_with(&self, uuid: DeviceUuid) -> impl Iterator<Item = (&DeviceId, &Device)> {
        self.devices.range(incarnation_range(uuid))
    }
}

/// Returns the range of all `DeviceId`s that the disk `uuid` can have. A disk gets a new id each time it is formatted.
pub(in crate::state) fn incarnation_range(uuid: DeviceUuid) -> std::ops::RangeInclusive<DeviceId> {
    let id = |incarnation| DeviceId {
        uuid,
        incarnation: Incarnation(incarnation),
    };
    id(0)..=id(u64::MAX)
}

/// Fails with `too-many` if the principal `by` already owns `max` nodes or devices. `what` names the kind in the error
/// message.
fn check_principal_limit(by: &str, owned: impl Iterator, max: usize, what: &str) -> Result<(), Refusal> {
    if by.is_empty() || owned.count() < max {
        return Ok(());
    }
    let text =
        format!("credential `{by}` has reached the limit of {max} {what}: use a separate credential for each host");
    Err(Refusal::new(Code::TooMany, text))
}

fn check_node(command: &RegisterNode) -> Result<(), Refusal> {
    let refuse = |why: String| Err(Refusal::new(Code::InvalidArgument, why));
    if !is_name(&command.name, NAME_BYTES_MAX) {
        return refuse(format!(
            "`{}` is not a valid node name: use 1 to {NAME_BYTES_MAX} letters, digits, `-`, `_`, `.`",
            command.name.escape_debug().take(40).collect::<String>()
        ));
    }
    let domain = &command.domain;
    let texts = [&domain.room, &domain.rack, &domain.host, &command.version];
    if texts.iter().any(|text| text.len() > NAME_BYTES_MAX) {
        return refuse(format!(
            "room, rack, host and version must each be at most {NAME_BYTES_MAX} bytes long"
        ));
    }
    let mut ids: Vec<DeviceUuid> = command.devices.iter().map(|device| device.id.uuid).collect();
    ids.sort_unstable();
    if let Some(pair) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
        return refuse(format!(
            "node `{}` lists device {} twice: check whether one disk is a copy of the other",
            command.name, pair[0]
        ));
    }
    if ids.len() > DEVICES_PER_NODE_MAX {
        return refuse(format!("a node can have at most {DEVICES_PER_NODE_MAX} devices"));
    }
    Ok(())
}

fn check_device(device: &DeviceRegistration) -> Result<(), Refusal> {
    let refuse = |why: String| {
        Err(Refusal::new(
            Code::InvalidArgument,
            format!("device {}: {why}", device.id),
        ))
    };
    let addresses = &device.addresses;
    if addresses.is_empty() || addresses.len() > ADDRESSES_MAX {
        return refuse(format!("specify 1 to {ADDRESSES_MAX} network addresses"));
    }
    if let Some(address) = addresses.iter().find(|address| !is_address(address)) {
        return refuse(format!(
            "`{}` is not a valid address: use host:port",
            address.escape_debug()
        ));
    }
    if device.id.uuid == DeviceUuid::default() || device.capacity_bytes == 0 {
        return refuse("the device has no UUID or no capacity: format it first".to_string());
    }
    Ok(())
}

/// Returns whether `text` is syntactically a valid `host:port`.
pub fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | ':' | '[' | ']');
    text.len() <= TEXT_BYTES_MAX
        && !host.is_empty()
        && host.chars().all(allowed)
        && port.parse::<u16>().is_ok_and(|port| port != 0)
}
