//! Detects that this server is running on an old copy of its directory, as after a restore or the rollback of a VM.
//!
//! Such a state would reissue ids and generations. A new volume would read another volume's data, and a holder's writes
//! would lose against older ones. Only a metadata recovery repairs that, so the server rejects such requests and
//! reports the reason.
//!
//! A node may lie (rule T1), so its claim of a later volume id, epoch or snapshot table counts only if the cluster's
//! root key has signed it. One such proof shows that the state is old, and from then on the claims of all group members
//! are trusted. Devices keep no signature for a generation, so a claim of a later one counts until the other members
//! refute it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_api::internal::{HeldGroup, ReportInventoryRequest};
use cairn_proto::ids::{DeviceId, GroupId, NodeId, VolumeId};
use cairn_proto::volume_report::VolumeReport;

use crate::leader::ClusterView;
use crate::limits::START_DOUBT_MS;
use crate::state::model::{Group, Volume};
use crate::state::{Refusal, State};

/// Evidence from devices that the replicated state may be an old copy.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    /// Devices that have a volume with a higher id than this state has ever issued.
    later_ids: BTreeSet<DeviceId>,
    /// For each device, the volumes about which it claims to have newer metadata than the replicated state: a higher
    /// client fencing number, replica group epoch or revision of the snapshot list. Such a claim suggests that the
    /// state is an old copy.
    later_changes: BTreeMap<DeviceId, BTreeMap<VolumeId, Claim>>,
    /// Devices that have proved that the replicated state is an old copy, by presenting a later group configuration or
    /// snapshot list that the cluster's root key has signed.
    proven: BTreeSet<DeviceId>,
    /// Nodes that have registered with this leader.
    registered: BTreeSet<NodeId>,
    /// Devices whose complete list of replicas has been checked for information newer than the replicated state.
    compared: BTreeSet<DeviceId>,
}

/// The respects in which a device claims to have newer information about a volume than the replicated state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Claim {
    generation: bool,
    epoch_or_table: bool,
}

impl Evidence {
    /// Records a node's registration. `proven` gives, for each device, the highest volume id for which it has presented
    /// a signed configuration.
    pub(crate) fn record_registration(
        &mut self,
        state: &State,
        node: NodeId,
        proven: impl Iterator<Item = (DeviceId, Option<VolumeId>)>,
    ) {
        self.registered.insert(node);
        let later = proven.filter(|(_, last)| last.is_some_and(|id| id.0 > state.last_volume));
        self.later_ids.extend(later.map(|(device, _)| device));
    }

    /// Rejects a heartbeat from `node` that reports a volume `id` which the replicated state has never issued, unless
    /// the node has already registered with this leader. The error makes the node register again, and only a
    /// registration carries the signed proof that the volume exists and the state is an old copy.
    pub(crate) fn check_proof_requested(&self, state: &State, node: NodeId, id: u64) -> Result<(), Refusal> {
        if id <= state.last_volume || self.registered.contains(&node) {
            return Ok(());
        }
        let message =
            format!("node {node} reports volume {id}, which is not in the metadata: the node must register again");
        Err(Refusal::new(Code::NodeNotFound, message))
    }

    pub(crate) fn record_last_volume(&mut self, state: &State, device: DeviceId, id: u64) {
        if id <= state.last_volume {
            self.later_ids.remove(&device);
        }
    }

    /// Checks one page of a device's list of replicas for information newer than `state`, which would show that `state`
    /// is an old copy. `state` must have been read after the device listed the page. `signed` is the proof sent with
    /// the page, reduced to what the root key has signed. Returns a volume id if the device must resend the page with a
    /// proof for that volume.
    pub(crate) fn record_inventory(
        &mut self,
        state: &State,
        device: DeviceId,
        page: &ReportInventoryRequest,
        signed: Option<&VolumeReport>,
    ) -> Option<VolumeId> {
        let claims = page
            .groups
            .iter()
            .filter_map(|held| Some((VolumeId(held.volume_id), claim_of(state, &device, held)?)));
        let claims = Vec::from_iter(claims);
        if let Some((id, _)) = claims
            .iter()
            .find(|(_, claim)| claim.epoch_or_table && signed.is_none())
        {
            return Some(*id);
        }
        if page.page == 0 {
            self.later_changes.remove(&device);
            self.proven.remove(&device);
        }
        self.proven
            .extend(signed.filter(|signed| is_proof(state, signed)).map(|_| device));
        if !claims.is_empty() {
            self.later_changes.entry(device).or_default().extend(claims);
        }
        self.compared.extend(page.last.then_some(device));
        None
    }

    /// Whether `device` has a credible claim to newer information about volume `id` than the state.
    fn has_newer_claim(&self, state: &State, device: &DeviceId, id: VolumeId) -> bool {
        let claim = |device: &DeviceId| self.later_changes.get(device)?.get(&id);
        let Some((own, volume)) = claim(device).zip(state.volumes().get(&id)) else {
            return false;
        };
        // A holder writes to a group only after it has sealed a quorum of the members.
        let may_be_sealed = |group: &Group| {
            let members = group
                .in_sync
                .iter()
                .filter(|it| claim(it).is_some() || !self.compared.contains(it));
            // The lost history may have ended rule FD21, so the lower quorum counts.
            group.has(device) && members.count() >= volume.quorums().seal(group.in_sync.len())
        };
        let is_old = !self.proven.is_empty() || !self.later_ids.is_empty();
        is_old || (own.generation && state.groups_of(id).any(|(_, group)| may_be_sealed(group)))
    }
}

/// Returns the respects in which the replica `held` is ahead of the state. `None` if it is not ahead, or `device` is
/// not a member of the volume's groups.
fn claim_of(state: &State, device: &DeviceId, held: &HeldGroup) -> Option<Claim> {
    let id = VolumeId(held.volume_id);
    let volume = state
        .volumes()
        .get(&id)
        .filter(|_| !state.awaits_replica_report(device))?;
    let mut groups = state.groups_of(id).filter(|(_, group)| group.has(device)).peekable();
    groups.peek()?;
    let claim = Claim {
        generation: held.sealed > volume.generation.get() && held.sealed >= volume.generation_floor,
        epoch_or_table: is_later_table(volume, held.table_revision, held.table_generation)
            || groups.any(|(index, group)| held.index == u32::from(index.0) && held.epoch > group.epoch.0),
    };
    (claim.generation || claim.epoch_or_table).then_some(claim)
}

/// Whether a device's copy of the volume's snapshot list, identified by `revision` and `generation`, is newer than the
/// one in the replicated state. If so, the next client to attach the volume would send the devices the old list, and
/// they would free the data of the later snapshots.
fn is_later_table(volume: &Volume, revision: u32, generation: u32) -> bool {
    revision > volume.history.table.revision().0 && generation >= volume.generation_floor
}

/// Whether `signed`, a device's report signed by the root key, has a later group configuration or snapshot list than
/// the replicated state, which proves that the state is an old copy. Records signed before a metadata recovery do not
/// count, because a node could have kept them to replay later.
fn is_proof(state: &State, signed: &VolumeReport) -> bool {
    let has_later_epoch = signed.groups.iter().any(|(index, config)| {
        let known = state.groups().get(&GroupId {
            volume: signed.volume,
            index: *index,
        });
        known.is_some_and(|known| config.order_key() > known.config().order_key())
    });
    let table = state.volumes().get(&signed.volume).zip(signed.table.as_ref());
    has_later_epoch
        || table.is_some_and(|(volume, it)| is_later_table(volume, it.table.revision().0, it.stamp.generation.get()))
}

impl ClusterView<'_> {
    /// Fails if any device has newer information than the replicated state, which means that the state may be an old
    /// copy.
    pub(crate) fn check_not_behind(&self) -> Result<(), Refusal> {
        self.check_ids_are_new()?;
        let evidence = &self.leader.term.evidence;
        self.check_none(evidence.later_changes.iter().filter_map(|(device, claims)| {
            let id = claims
                .keys()
                .find(|id| evidence.has_newer_claim(self.state, device, **id))?;
            Some((device, Some(*id)))
        }))
    }

    /// Fails if a device has a volume id that the state has not issued, so that the next volume could get a used id.
    pub fn check_ids_are_new(&self) -> Result<(), Refusal> {
        self.check_none(self.leader.term.evidence.later_ids.iter().map(|device| (device, None)))
    }

    /// Fails with a retryable error if attaching volume `id` now might give the client a fencing number that was
    /// already issued, because the replicated state may be an old copy.
    pub fn check_grant_is_new(&self, id: VolumeId) -> Result<(), Refusal> {
        let evidence = &self.leader.term.evidence;
        let volume = &self.state.volumes()[&id];
        let later = evidence
            .later_changes
            .iter()
            .filter(|(device, _)| evidence.has_newer_claim(self.state, device, id));
        self.check_none(later.map(|(device, _)| (device, Some(id))))
            .map_err(|why| Refusal::new(Code::Recovering, why.message))?;
        let uptime = self.now.saturating_since(self.leader.config.started_at);
        let is_from_disk = Duration::from_millis(self.unix_ms.saturating_sub(volume.created_ms)) > uptime;
        let is_compared = |group: &Group| {
            let compared = group.in_sync.iter().filter(|device| evidence.compared.contains(device));
            compared.count() >= group.seal_quorum(volume)
        };
        let is_in_doubt = is_from_disk && uptime < Duration::from_millis(START_DOUBT_MS);
        match is_in_doubt && !self.state.groups_of(id).any(|(_, group)| is_compared(group)) {
            true => Err(Refusal::new(
                Code::Busy,
                "the volume's devices have not reported yet: try again",
            )),
            false => Ok(()),
        }
    }

    /// Fails if this server may have been started from an old copy of the metadata. Called before volume `id` or its
    /// snapshots are deleted, because an old copy may not know that the volume was restored from the trash or cloned.
    pub fn check_may_delete(&self, id: VolumeId) -> Result<(), Refusal> {
        self.check_ids_are_new().and_then(|()| self.check_grant_is_new(id))
    }

    fn check_none<'a>(
        &self,
        mut devices: impl Iterator<Item = (&'a DeviceId, Option<VolumeId>)>,
    ) -> Result<(), Refusal> {
        let known = |id: &DeviceId| self.state.devices().get(id);
        let counts = |id: &&DeviceId| {
            known(id).is_some_and(|device| device.is_in_use() && !self.state.is_device_revoked(device))
        };
        let Some((device, volume)) = devices.find(|(device, _)| counts(device)) else {
            return Ok(());
        };
        let volume = volume.and_then(|id| self.state.volumes().get(&id));
        let about = volume
            .map(|volume| format!(" for volume `{}`", volume.name))
            .unwrap_or_default();
        let device = self.state.describe_device(device);
        let message = format!(
            "{device} has newer state than the cluster metadata{about}. If the metadata servers run on an old copy \
             of their data, stop them and run `cairn meta recover --from-dir` (or `cairn dev --recover`). \
             Otherwise the device's node is reporting false data: revoke its credential"
        );
        Err(Refusal::new(Code::MetadataBehind, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::{Fixture, attach, device};

    #[test]
    fn table_revision_on_a_device_is_flagged_as_stale_metadata_until_its_snapshot_is_known() {
        let mut fixture = Fixture::with_volume();
        fixture.apply(attach("v", 1, false)).unwrap();
        let held = HeldGroup {
            volume_id: 1,
            index: 0,
            epoch: 1,
            sealed: 1,
            table_revision: 1,
            table_generation: 1,
        };
        assert!(claim_of(&fixture.0, &device(1), &held).is_some());
        fixture.take(VolumeId(1), "s");
        assert_eq!(claim_of(&fixture.0, &device(1), &held), None);
    }
}
