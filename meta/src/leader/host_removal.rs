//! The leader's part in the removal of a host: it chooses between a drain and an immediate removal, finishes drains,
//! and removes what is left of removed hosts (rules HO3 and HO4).

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_api::admin::remove_host_response::Rotation;
use cairn_api::admin::{self, RemoveHostRequest, RemoveHostResponse};
use cairn_proto::ids::VolumeId;

use super::members::check_quorum_without;
use super::{ClusterView, Context, Leader};
use crate::convert::invalid;
use crate::limits::GUESTS_NAMED_MAX;
use crate::queries::hosts::combined_state;
use crate::state::Refusal;
use crate::state::access::{Access, Caller};
use crate::state::command::{Command, RemoveMember, RemoveNode};
use crate::state::hosts::{DrainHost, FinishHostDrain, HostParts, Inventory, RemoveHost};

/// Fewest metadata servers that keep their quorum when one fails.
const TOLERANT_MEMBERS: usize = 3;

impl Leader {
    /// Returns the commands that the hosts' records need now. Each round decides again, so a refusal is harmless.
    pub(super) fn plan_hosts(&self, cx: &Context<'_>) -> Vec<Command> {
        let state = cx.state;
        let cluster = self.view(cx);
        let others = self.members.iter().map(|(id, seen)| (*id, &seen.credential));
        let credentials = others
            .filter(|(id, _)| *id != cx.status.id)
            .chain([(cx.status.id, &self.config.credential)]);
        let updates = credentials.filter_map(|(id, credential)| state.member_credential_update(id, credential));
        let mut commands = Vec::from_iter(updates.map(Command::from));
        commands.extend(cluster.due_maintenance_ends());
        commands.extend(cluster.due_drain_ends());
        let empty = state
            .hosts
            .retired_nodes
            .iter()
            .filter(|id| state.replicas_on(**id).next().is_none());
        commands.extend(empty.map(|&node| Command::from(RemoveNode { node })));
        let mut members = state.hosts.retired_members.iter().copied();
        let removable = members.find(|id| check_quorum_without(&cluster, &[*id].into()).is_ok());
        commands.extend(removable.map(|id| Command::from(RemoveMember { id })));
        commands
    }
}

impl ClusterView<'_> {
    /// Fails with `busy` while a new leader can't tell a running host from a dead one.
    pub(super) fn check_hosts_known(&self) -> Result<(), Refusal> {
        self.check_leader()?;
        self.state.check_not_recovering()?;
        let mut exports = self.state.exports.keys();
        if self.is_anything_unknown() || exports.any(|name| self.export_state(name) == admin::State::Unknown) {
            let message = "a newly elected leader has not received reports from all hosts yet: try again";
            return Err(Refusal::new(Code::Busy, message));
        }
        Ok(())
    }

    /// Builds the command for a request of `caller` to remove a host. Returns `None` if there is nothing to change.
    ///
    /// # Errors
    /// `host-not-found`, or the reason why the cluster can't do without the host.
    pub fn host_removal_command(
        &self,
        caller: &Caller,
        access: &Access,
        request: &RemoveHostRequest,
    ) -> Result<Option<Command>, Refusal> {
        self.check_leader()?;
        let host = &request.name;
        let inventory = self.inventory();
        let Some(parts) = inventory.hosts.get(host) else {
            return match self.state.hosts.removed.contains_key(host) {
                true if request.cancel => Err(invalid(format!(
                    "host `{host}` is already removed: it can return only with new credentials"
                ))),
                true => Ok(None),
                false => Err(Inventory::not_found(host)),
            };
        };
        let drain = |drain| DrainHost {
            host: host.clone(),
            parts: parts.clone(),
            drain,
            by_key_owner: caller.has_cluster_key(),
            unresponsive: self
                .leader
                .without_resting(self.leader.unresponsive(self.state, self.now), self.now),
        };
        if request.cancel {
            return Ok(Some(drain(false).into()));
        }
        self.check_hosts_known()?;
        let is_forced = request.force || request.accept_loss;
        check_caller(caller, host, parts)?;
        if !is_forced {
            self.check_no_guests(access, host, parts)?;
        }
        if !is_forced && !request.keep_shared_credentials {
            check_unshared(&inventory, host)?;
        }
        check_quorum_without(self, &parts.members)?;
        let is_up = combined_state(&self.services_of(&inventory, host, parts)) == admin::State::Up;
        if is_up && !is_forced {
            self.check_enough_members(&inventory, &drain(true))?;
            if self.state.replicas_on_nodes(&parts.nodes) > 0 {
                return Ok(Some(drain(true).into()));
            }
        }
        if !is_forced && self.state.hosts.drains.contains_key(host) && self.state.replicas_on_nodes(&parts.nodes) > 0 {
            // Rule HO4: the operator repeats the command to wait for the drain, while the host reboots.
            let message = format!(
                "host `{host}` is being drained, but is not up now: repeat this command when it is back, or use \
                 --force to give up its replicas"
            );
            return Err(Refusal::new(Code::HoldsReplicas, message));
        }
        if !request.accept_loss {
            // Only the leader knows which replicas lack blocks.
            let is_sound = |group, device: &_| self.is_replica_healthy(group, device);
            self.state.check_host_dispensable(host, parts, is_sound)?;
        }
        let mut command = self.removal_of(host, parts, caller.has_cluster_key());
        command.accept_loss = request.accept_loss;
        command.attached_max.take_if(|_| is_forced);
        Ok(Some(command.into()))
    }

    /// Refuses to remove a running host without which the metadata service would no longer tolerate a failure. The
    /// message also says if the replicas have no place, so that the operator learns all that is missing at once.
    fn check_enough_members(&self, inventory: &Inventory, drain: &DrainHost) -> Result<(), Refusal> {
        let others = self.state.hosts.drains.keys().filter(|host| **host != drain.host);
        let leaving: usize = others
            .filter_map(|host| inventory.hosts.get(host))
            .map(|it| it.members.len())
            .sum();
        let all = (self.state.members().len() - self.state.hosts.retired_members.len()).saturating_sub(leaving);
        let left = all.saturating_sub(drain.parts.members.len());
        let Some(id) = drain
            .parts
            .members
            .first()
            .filter(|_| all >= TOLERANT_MEMBERS && left < TOLERANT_MEMBERS)
        else {
            return Ok(());
        };
        let mut message = format!(
            "without host `{}` only {left} of {all} metadata servers are left, which tolerate no failure: add a host \
             with the role meta, or accept that with `cairn meta remove {id}`",
            drain.host
        );
        if let Err(refusal) = self.state.check_drain_host(drain) {
            message += &format!(". Also: {refusal}");
        }
        Err(Refusal::new(Code::MemberNeeded, message))
    }

    fn removal_of(&self, host: &str, parts: &HostParts, by_key_owner: bool) -> RemoveHost {
        RemoveHost {
            host: host.to_string(),
            parts: parts.clone(),
            by_key_owner,
            accept_loss: false,
            attached_max: Some(self.state.volumes_of_host(parts).len() as u64),
            unresponsive: BTreeSet::from_iter(self.leader.unresponsive(self.state, self.now)),
        }
    }

    fn check_no_guests(&self, access: &Access, host: &str, parts: &HostParts) -> Result<(), Refusal> {
        let volumes = self.running_guests(parts);
        if volumes.is_empty() {
            return Ok(());
        }
        let message = format!(
            "host `{host}` still serves {}: migrate or stop its guests. With --force they lose their disks",
            self.name_guests(access, &volumes)
        );
        Err(Refusal::new(Code::WouldStop, message))
    }

    fn name_guests(&self, access: &Access, volumes: &BTreeSet<VolumeId>) -> String {
        let guests = crate::queries::exports::guests(self, access, volumes).into_iter();
        let names = Vec::from_iter(guests.take(GUESTS_NAMED_MAX).map(|it| match it.guest {
            Some(guest) => format!("volume `{}` to {guest}", it.volume),
            None => format!("volume `{}`", it.volume),
        }));
        match volumes.len() - names.len() {
            0 => names.join(", "),
            _ if names.is_empty() => "volumes of other tenants".to_string(),
            more => format!("{} and {more} more", names.join(", ")),
        }
    }

    /// Builds the command that finishes the drain of `host`, or returns the reason to wait.
    fn drain_end(&self, access: &Access, host: &str, parts: &HostParts) -> Result<RemoveHost, Refusal> {
        let state = self.state;
        if let replicas @ 1.. = state.replicas_on_nodes(&parts.nodes) {
            let is_draining = parts.nodes.iter().all(|id| state.nodes[id].draining.is_some());
            let message = match is_draining {
                true => format!("replicas left to move: {replicas} (`cairn status` shows the drain)"),
                false => format!("a node of the host is not draining: run `cairn host remove {host}` again"),
            };
            return Err(Refusal::new(Code::HoldsReplicas, message));
        }
        self.check_hosts_known()?;
        self.check_no_guests(access, host, parts)?;
        check_quorum_without(self, &parts.members)?;
        let by_key_owner = state.hosts.drains.get(host).is_some_and(|drain| drain.by_key_owner);
        let command = self.removal_of(host, parts, by_key_owner);
        state.check_remove_host(&command).map(|()| command)
    }

    /// Describes what the removal of `host`, which is being drained, waits for.
    pub(crate) fn removal_blocker(&self, access: &Access, host: &str, parts: &HostParts) -> String {
        match self.drain_end(access, host, parts) {
            Ok(_) => "the credentials are about to be revoked".to_string(),
            Err(refusal) => refusal.message,
        }
    }

    fn due_drain_ends(&self) -> Vec<Command> {
        let drains = self.state.hosts.drains.iter();
        let drained = Vec::from_iter(drains.filter(|(_, drain)| self.state.replicas_on_nodes(&drain.nodes) == 0));
        if drained.is_empty() {
            return Vec::new();
        }
        let inventory = self.inventory();
        let access = crate::health::operator();
        let ends = drained
            .into_iter()
            .filter_map(|(host, _)| self.drain_end(&access, host, &inventory.hosts[host]).ok());
        // Each removal changes the quorum that the next one is checked against.
        ends.take(1).map(|removal| FinishHostDrain { removal }.into()).collect()
    }

    /// Returns the progress of the removal of `host`. A host that is not being removed has none.
    pub fn host_removal_progress(&self, access: &Access, host: &str) -> RemoveHostResponse {
        let state = self.state;
        let mut response = RemoveHostResponse {
            name: host.to_string(),
            ..RemoveHostResponse::default()
        };
        if state.hosts.drains.contains_key(host) {
            response.waits_for = Some(self.removal_blocker(access, host, &self.inventory().hosts[host]));
        } else if let Some(removed) = state.hosts.removed.get(host) {
            let parts = &removed.parts;
            let member = parts.members.iter().find(|id| state.members().contains_key(id));
            response.waits_for = member.map(|id| match check_quorum_without(self, &[*id].into()) {
                Ok(()) => format!("metadata server {id} is being removed"),
                Err(refusal) => refusal.message,
            });
            response.removed = member.is_none();
            response.credentials = parts.credentials.iter().cloned().collect();
            let retired = &parts.nodes & &state.hosts.retired_nodes;
            response.replicas_to_rebuild = state.replicas_on_nodes(&retired) as u64;
            response.set_rotation(match state.root_exposures().any(|owner| owner == host) {
                false => Rotation::NotNeeded,
                true if state.is_exposure_ending(host) => Rotation::Started,
                true => Rotation::Needed,
            });
        }
        response
    }
}

/// Refuses a removal that is requested from the host itself. The new cluster key would be created there, and any other
/// credential would lose its access before the result is known.
fn check_caller(caller: &Caller, host: &str, parts: &HostParts) -> Result<(), Refusal> {
    let credential = caller.credential();
    if !parts.credentials.contains(credential) {
        return Ok(());
    }
    Err(invalid(format!(
        "credential `{credential}` belongs to host `{host}` itself: run this command on another metadata host"
    )))
}

fn check_unshared(inventory: &Inventory, host: &str) -> Result<(), Refusal> {
    let Some((credential, hosts)) = inventory.shared_by(host).next() else {
        return Ok(());
    };
    let other = hosts.iter().find(|other| *other != host).map_or("", String::as_str);
    let message = format!(
        "credential `{credential}` is also used by host `{other}`, so it can't be revoked: give the other hosts \
         credentials of their own, or use --keep-shared-credentials and rotate it afterwards"
    );
    Err(Refusal::new(Code::WouldStop, message))
}
