//! Completes the commands of callers with what only the leader knows, such as which devices are down.
//!
//! The state machine is deterministic, so it can't look at heartbeats. Such facts become arguments of the command
//! before it is proposed.

use cairn_proto::ids::VolumeId;
use cairn_proto::ids::{DeviceUuid, GroupId};

use crate::leader::{ClusterView, Context, Leader};
use crate::state::State;
use crate::state::access::Access;
use crate::state::cluster::exports::{RegisterExport, RemoveExport};
use crate::state::command::{
    BackupCommand, ClusterCommand, Command, GuestCommand, MirrorCommand, NodeCommand, PolicyCommand, ReplicaCommand,
    VolumeCommand,
};
use crate::state::model::Volume;
use crate::state::policy::profiles::Profile;
use crate::state::recovery::holder_unknown;
use crate::state::replicas::redundancy::Redundancy;
use crate::state::{Refusal, command};

impl Leader {
    /// Fills in the fields of a caller's `command` that depend on the leader's soft state. Call it on the leader, right
    /// before the command is proposed.
    ///
    /// # Errors
    /// The soft state shows that the command is unsafe, or this leader is too new to know (`Busy`).
    pub fn prepare_command(&mut self, cx: &Context<'_>, access: &Access, command: &mut Command) -> Result<(), Refusal> {
        let state = cx.state;
        if let Command::Guest(GuestCommand::ArbitrateClaim(arbitrate)) = command {
            self.view(cx).check_claim_decidable(arbitrate)?;
        }
        let dead_guest = |volume| {
            self.term
                .observations
                .dead_guest(state.find(volume).ok()?.0, state, cx.now)
        };
        match command {
            Command::Guest(GuestCommand::Attach(attach)) => self.prepare_attach(cx, access, attach)?,
            Command::Guest(GuestCommand::ArbitrateClaim(arbitrate)) => self.prepare_claim(cx, access, arbitrate)?,
            Command::Guest(GuestCommand::AllowInitiator(allow)) => self.view(cx).prepare_allow(allow)?,
            Command::Guest(GuestCommand::DenyInitiator(deny)) => self.view(cx).prepare_deny(deny)?,
            Command::Volume(VolumeCommand::TrashVolume(trash)) => trash.dead = dead_guest(&trash.volume),
            Command::Replica(ReplicaCommand::ConfigureGroups(configure)) => {
                self.term.observations.defer_admissions(state, configure, cx.now)?;
                fill_causes(&self.view(cx), configure);
            }
            Command::Volume(VolumeCommand::CreateVolume(volume))
            | Command::Volume(VolumeCommand::CloneVolume(command::CloneVolume { volume, .. }))
            | Command::Volume(VolumeCommand::CloneHead(command::CloneHead { volume, .. })) => {
                volume.unresponsive.extend(self.recently_unresponsive(state, cx.now)?);
            }
            Command::Volume(VolumeCommand::GrowVolume(command::GrowVolume { unresponsive, .. })) => {
                unresponsive.extend(self.known_unresponsive(state, cx.now)?);
            }
            Command::Node(NodeCommand::DrainNode(command::DrainNode { unresponsive, .. }))
            | Command::Node(NodeCommand::DrainDevice(command::DrainDevice { unresponsive, .. })) => {
                unresponsive.extend(self.without_resting(self.known_unresponsive(state, cx.now)?, cx.now));
            }
            Command::Mirror(MirrorCommand::CreateMirror(command::CreateMirror { unresponsive, .. }))
            | Command::Mirror(MirrorCommand::BeginPoint(command::BeginPoint { unresponsive, .. }))
            | Command::Mirror(MirrorCommand::TestMirror(command::TestMirror { unresponsive, .. })) => {
                unresponsive.extend(self.recently_unresponsive(state, cx.now)?);
            }
            Command::Backup(BackupCommand::QueueRestoreInPlace(restore)) => self.request_rest(cx, restore.volume),
            Command::Policy(PolicyCommand::SetProfile(set)) => self.check_profile_change(state, set)?,
            Command::Volume(VolumeCommand::StartCompaction(start)) => {
                self.check_compactable(cx, state.find(&start.volume)?.0)?
            }
            Command::Volume(VolumeCommand::UpdateVolume(update)) => self.prepare_update(cx, update)?,
            Command::Replica(command::ReplicaCommand::ConfirmQuorum(confirm)) => {
                let (id, _) = state.find(&confirm.volume)?;
                let members = state.groups_of(id).flat_map(|(_, group)| &group.in_sync);
                let mut nodes = members.filter_map(|device| Some(state.devices().get(device)?.node));
                confirm.is_damaged = nodes.any(|node| self.term.observations.has_damage_on(id, node));
            }
            Command::Node(NodeCommand::AssignDevice(assign)) => {
                self.term.twins.forget(&state.identities_of_device(assign.device))
            }
            Command::Node(NodeCommand::RegisterNode(register)) => {
                for device in &mut register.devices {
                    device.displace = may_displace(&self.view(cx), &register.name, device.id.uuid)?;
                    device.known_commit = self.known_commit(state, &device.id);
                    let is_own = state
                        .devices()
                        .get(&device.id)
                        .is_some_and(|it| it.principal == access.name);
                    if device.confirms_lost_writes && is_own {
                        self.forget_commits_after(&device.id, device.commit_seq);
                    }
                }
            }
            // Only exports that are down are removed, so forgetting their last report changes nothing if the command
            // fails.
            Command::Cluster(ClusterCommand::RegisterExport(RegisterExport { evict: Some(name), .. }))
            | Command::Cluster(ClusterCommand::RemoveExport(RemoveExport { name })) => {
                self.term.exports.remove(name);
            }
            _ => {}
        }
        Ok(())
    }

    fn check_profile_change(&self, state: &State, set: &command::SetProfile) -> Result<(), Refusal> {
        let old = state.settings.profiles.get(&set.name).map(Profile::redundancy);
        let Some(target) = set
            .profile
            .as_ref()
            .map(Profile::redundancy)
            .filter(|it| Some(*it) != old)
        else {
            return Ok(());
        };
        let mut volumes = state
            .volumes()
            .iter()
            .filter(|(_, it)| it.profile == set.name && it.trash.is_none());
        volumes.try_for_each(|(id, volume)| self.check_intact_if_lowered(*id, volume, target))
    }

    fn prepare_update(&self, cx: &Context<'_>, update: &mut command::UpdateVolume) -> Result<(), Refusal> {
        let Ok((id, volume)) = cx.state.find(&update.volume) else {
            return Ok(());
        };
        let target = cx.state.patched_redundancy(volume, &update.settings);
        if target == volume.target_redundancy() {
            return Ok(());
        }
        update.unresponsive.extend(self.known_unresponsive(cx.state, cx.now)?);
        self.check_intact_if_lowered(id, volume, target)
    }

    /// Refuses a `target` that takes a replica from a volume with corrupt blocks: it may be the only intact one.
    fn check_intact_if_lowered(&self, id: VolumeId, volume: &Volume, target: Redundancy) -> Result<(), Refusal> {
        if target.is_at_least(volume.redundancy()) || !self.term.observations.is_damaged(id) {
            return Ok(());
        }
        let message = format!(
            "volume `{}` can't spare a replica now, because some of its blocks are corrupt on a device: try again when \
             `cairn status` no longer reports that",
            volume.name
        );
        Err(Refusal::new(cairn_api::Code::NotEnoughDevices, message))
    }

    fn prepare_attach(&self, cx: &Context<'_>, access: &Access, attach: &mut command::Attach) -> Result<(), Refusal> {
        let (volume, known) = cx.state.find(&attach.volume)?;
        self.view(cx).check_grant_is_new(volume)?;
        if known.unclaimed && !attach.force && self.term.observations.is_held(volume, cx.state, cx.now) {
            return Err(holder_unknown());
        }
        if attach.repair_worker {
            self.term
                .observations
                .check_repair_worker(cx.state, volume, &access.name)?;
            attach.displace = self.term.observations.displaceable(volume, cx.state, cx.now);
        }
        Ok(())
    }
}

/// Whether no node serves the device `uuid` any more, so that `node` may take it over, as when a disk is moved between
/// hosts. A newly elected leader does not know this yet and returns a retryable error, because a final rejection would
/// make `node` stop trying to register the device.
fn may_displace(cluster: &ClusterView<'_>, node: &str, uuid: DeviceUuid) -> Result<bool, Refusal> {
    let formats = cluster.state.devices_with(uuid);
    let mut is_free = true;
    for (id, device) in formats {
        let is_elsewhere = cluster
            .state
            .nodes()
            .get(&device.node)
            .is_none_or(|known| known.name != node);
        if is_elsewhere {
            cluster.leader.check_known(id, cluster.now)?;
        }
        is_free &= !cluster.leader.is_served(id, cluster.now);
    }
    Ok(is_free)
}

/// Fills in the reason for each removal of a replica from its group's in-sync set in `configure`, where the client gave
/// none and the leader knows one.
fn fill_causes(cluster: &ClusterView<'_>, configure: &mut command::ConfigureGroups) {
    let Ok((volume, record)) = cluster.state.find(&configure.volume) else {
        return;
    };
    for change in configure.changes.iter_mut().filter(|change| change.cause.is_empty()) {
        let id = GroupId {
            volume,
            index: change.index,
        };
        let Some(group) = cluster.state.groups().get(&id) else {
            continue;
        };
        let ejected = group.in_sync.iter().find(|device| !change.in_sync.contains(device));
        // The source device of a move stays in sync while too few others can write. It is ejected later, on its own
        // (rule 35).
        let costs_no_replica = change.in_sync.len() >= group.in_sync.len().min(record.replicas.into());
        change.cause = match ejected {
            None => continue,
            Some(device) if costs_no_replica && group.moving.as_ref().is_some_and(|it| it.from == *device) => {
                "the replica was moved to another device".to_string()
            }
            Some(_) if record.replica_change.is_some() && change.in_sync.len() >= record.desired_replicas().into() => {
                "the volume's number of replicas was lowered".to_string()
            }
            Some(device) if cluster.state.is_device_revoked(&cluster.state.devices()[device]) => {
                "the credential of the device's node was revoked".to_string()
            }
            Some(device) if cluster.leader.report(device).is_some_and(|report| report.failed) => {
                "the device can't complete writes".to_string()
            }
            Some(device) if !cluster.leader.is_served(device, cluster.now) => "the device is down".to_string(),
            Some(_) => "the client reports the device as unreachable, slow or lagging".to_string(),
        };
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::NodeId;

    use super::*;
    use crate::leader::testing::Rig;
    use crate::state::replicas::redundancy::tests::{create_with, profile, set};
    use crate::state::volumes::labels::tests::update;

    #[test]
    fn known_corruption_blocks_every_way_to_reduce_replicas() {
        let mut rig = Rig::new(3);
        rig.apply(create_with(3));
        rig.apply(profile(3));
        rig.apply(command::SetProfile {
            name: "small".into(),
            ..profile(1)
        });
        rig.apply(update("v", |it| it.settings.profile = Some("p".into())));
        rig.pass(10);
        let assignment = update("v", |it| it.settings.profile = Some("small".into()));
        for mut command in [Command::from(set(1)), profile(1).into(), assignment.into()] {
            let refusal = rig.call(|leader, cx| {
                leader
                    .term
                    .observations
                    .record_damaged(NodeId(1), [VolumeId(1)], cx.state);
                leader.prepare_command(cx, &crate::health::operator(), &mut command)
            });
            assert!(refusal.unwrap_err().message.contains("corrupt"), "{command:?}");
        }
    }
}
