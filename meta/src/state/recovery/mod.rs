//! Recovers lost metadata from the devices, the holders and an optional backup. `proto/RULES.md` has the rules M1 to
//! M14, each with the data loss that it prevents.
//!
//! [`State::recover`] takes every volume out of service and turns it into a [`DiscoveredVolume`] record. Devices and
//! holders then report what they know (`report.rs`). Finally the operator puts the volumes back into service
//! (`finish.rs`). Invariants:
//!
//! 1. A volume id is always in exactly one state: served, found, unknown, deleted, or not yet allocated.
//! 2. Only the commands of this module see a found volume. So nothing attaches, reconfigures, heals or drops it.
//! 3. No volume is served while the recovery is in progress.
//! 4. Reports may arrive in any order, and more than once, with the same result.

mod descriptor;
mod discovered;
mod fields;
mod finish;
#[cfg(test)]
mod growth_tests;
#[cfg(test)]
mod guest_tests;
mod history;
mod late;
mod level;
#[cfg(test)]
mod level_tests;
#[cfg(test)]
mod operation_tests;
mod principals;
mod report;
#[cfg(test)]
pub(crate) mod tests;
mod unknown;

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::*;
use cairn_proto::keys::{Fingerprint, PublicKey};
use cairn_proto::level::Level;
use cairn_proto::planted::Planted;
pub use descriptor::DescriptorGuests;
pub use discovered::{Coverage, DiscoveredGroup, DiscoveredVolume, ReportedConfig};
pub use fields::Losses;
pub use finish::{AdoptVolume, DiscardFound, FinishRecovery};
pub use history::DiscoveredHistory;
pub use principals::{ConfirmPrincipal, RestoreRevoked};
pub use report::{LastGrant, NoteFound, NoteHolding, ReadmitPrincipal};
use unknown::UnknownIds;

use crate::limits::GENERATION_STEP;
use crate::state::Refusal;
use crate::state::cluster::members::Members;
use crate::state::codec::parts::tables;
use crate::state::collections::map::Map;
use crate::state::command::VolumeRef;
use crate::state::events::{Event, EventDetails};
use crate::state::model::{Member, State};
use crate::state::volumes::not_found;

/// Placeholder for `Node::run`, the id of a storage node's current process, while the node has not registered since the
/// metadata recovery.
pub const NO_RUN: [u8; 16] = [0; 16];
/// Placeholder node id for a device that a metadata recovery knows only from a group configuration, so that the node
/// serving it is unknown.
pub const NO_NODE: NodeId = NodeId(0);

tables! {
    /// State of the most recent metadata recovery, and everything that earlier recoveries have left unresolved.
    pub struct Recovery {
        /// Whether a metadata recovery has ever been started in this cluster.
        pub has_begun: bool,
        /// Whether a metadata recovery is in progress.
        pub is_active: bool,
        /// Whether the cluster key was ever lost and replaced, so that old signatures cannot be verified.
        pub has_new_root: bool,
        /// Former root keys of the cluster, which may have signed records that the restored metadata does not contain.
        /// Devices may still report such records to the recovery, which needs these keys to verify them.
        pub former_roots: Vec<PublicKey>,
        /// Credential keys that a metadata recovery has accepted only because they had a valid certificate, each with
        /// its owner's name. Their roles other than node and hypervisor stay suspended until the owner of the cluster
        /// key confirms them (rule M9).
        pub unconfirmed: Map<Fingerprint, String>,
        /// Unix time in milliseconds at which the old metadata that the recovery started from (a backup, or a surviving
        /// server's state) was current; 0 if there was none. See [`RecoveryParams::source_ms`].
        pub source_ms: u64,
        /// Amount by which a metadata recovery raises each volume's next fencing token above the highest known one. The
        /// gap ensures that no token granted before the metadata was lost is granted again (rule M4).
        pub generation_step: u32,
        /// Volume ids that the lost metadata may have allocated, and of which nothing is known. They count neither as
        /// deleted nor as free (M3).
        pub unknown: UnknownIds,
        /// Volumes that a recovery knows of, but that are not back in service.
        pub discovered: Map<VolumeId, DiscoveredVolume>,
        /// For each volume that was attached for a VM: the last grant of write access recorded in the old metadata that
        /// the recovery started from. Lets the client keep the volume even if it never received the response to that
        /// grant (rule M4).
        pub last_grants: Map<VolumeId, LastGrant>,
        /// For each volume that was put back into service without its holder: the age of the record that was found, as
        /// a descriptor's order key. An older descriptor of a late holder is ignored (rule M6). The entry survives
        /// further recoveries, so each volume that still waits for its holder has one.
        pub served_from: Map<VolumeId, (ClusterIncarnation, Revision)>,
        /// For each volume whose holder has not reported yet, the guests that have disconnected meanwhile (rule D7).
        pub disconnected: Map<VolumeId, BTreeSet<GuestName>>,
        /// Devices that have finished reporting their replicas to the recovery.
        pub reported: BTreeSet<DeviceId>,
        /// Devices that the operator has declared lost, so that the recovery does not wait for them.
        pub lost: BTreeSet<DeviceId>,
        /// For each volume that a metadata recovery has put back into service, the devices whose replicas may contain
        /// newer writes than the data now being served (rule M5).
        pub newer: Map<VolumeId, BTreeSet<DeviceId>>,
        /// The volumes that a recovery has found waiting for a device with lost or discarded writes. It does not know
        /// which device, so each former member that reports a replica counts as newer (rule M5).
        pub with_late_writes: BTreeSet<VolumeId>,
        /// Names of the principals (hosts, people and tools) that a recovery has registered again from their
        /// certificates (M9).
        pub returned: BTreeSet<String>,
        /// The highest feature level that a device or a holder has reported to a recovery (rule U4).
        pub device_level: Level,
    }
}

/// Parameters for starting a metadata recovery.
#[derive(Clone, Debug)]
pub struct RecoveryParams {
    /// The cluster id, which a recovery does not change.
    pub cluster: ClusterId,
    /// The new incarnation of the cluster's metadata: a number that is higher after each recovery.
    pub incarnation: ClusterIncarnation,
    /// The metadata servers of the recovered cluster, by Raft member id.
    pub members: BTreeMap<u64, Member>,
    /// Current Unix time in milliseconds.
    pub time_ms: u64,
    /// Unix time in milliseconds at which the old state (a backup's or a surviving server's) was current; 0 if there is
    /// no old state.
    pub source_ms: u64,
    /// Feature level of the program that starts the recovery.
    pub program_level: Level,
    /// The deliberate bug to enable, for checking that tests detect it. Normally `Planted::Nothing`.
    pub planted: Planted,
}

impl State {
    /// Starts a metadata recovery from this state, which is empty, from a backup, or from a surviving server.
    ///
    /// # Errors
    /// The state belongs to another cluster, or is newer than the clock.
    pub fn recover(mut self, restart: RecoveryParams) -> Result<State, Refusal> {
        self.check_recovery_params(&restart)?;
        if self.cluster.replace(restart.cluster).is_none() {
            // The lost cluster may have been in the middle of an upgrade (rule U4).
            self.feature_level = restart.program_level.previous();
        }
        self.recovery.last_grants = self.last_grants();
        self.abandon_jobs(restart.time_ms, restart.incarnation.0);
        self.unconfirm_initiators();
        self.unserve_all();
        self.reset_tables();
        (self.incarnation, self.members) = (restart.incarnation, Members::new(restart.members));
        self.reset_mirrors(restart.time_ms);
        let first = restart.incarnation.0;
        if !restart.planted.is(Planted::IdsNotRaised) {
            self.recovery.unknown.insert(self.last_volume + 1..=first);
            (self.last_volume, self.last_node) = (first, first);
        }
        self.recovery = Recovery {
            has_begun: true,
            is_active: true,
            source_ms: restart.source_ms,
            generation_step: match restart.planted.is(Planted::GenerationsNotRaised) {
                true => 0,
                // The low bits of an incarnation are random.
                false => GENERATION_STEP + first as u32 % GENERATION_STEP,
            },
            ..self.recovery
        };
        let details = EventDetails::RecoveryBegan { incarnation: first };
        self.log_event(Event::new(restart.time_ms, details));
        Ok(self)
    }

    fn check_recovery_params(&self, restart: &RecoveryParams) -> Result<(), Refusal> {
        if let Some(other) = self.cluster.filter(|cluster| *cluster != restart.cluster) {
            let message = format!(
                "this metadata belongs to cluster {} ({other}), not {}: use a credential of that cluster",
                self.cluster_name(),
                restart.cluster
            );
            return Err(Refusal::new(Code::ForeignCluster, message));
        }
        let used = self.incarnation.0.max(self.last_volume).max(self.last_node);
        if restart.incarnation.0 <= used || restart.time_ms < restart.source_ms {
            let message =
                "this host's clock is earlier than the timestamp of the old metadata: correct the clock and try again";
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        Ok(())
    }

    /// Collects, at the start of a metadata recovery, the last grant of write access for each volume that is attached
    /// for a VM. A volume whose client has not reported since an earlier recovery keeps the entry collected then.
    fn last_grants(&self) -> Map<VolumeId, LastGrant> {
        let served = self.volumes.iter().map(|(id, it)| (id, &it.holder, it.unclaimed));
        let found = self.discovered().iter().map(|(id, it)| (id, &it.holder, true));
        let grants = served.chain(found).filter_map(|(id, holder, is_unclaimed)| {
            let grant = match holder {
                Some(holder) => LastGrant::of(holder),
                None => self.recovery.last_grants.get(id).filter(|_| is_unclaimed).cloned(),
            };
            Some((*id, grant?))
        });
        grants.collect()
    }

    fn unserve_all(&mut self) {
        self.recovery.discovered.change_range(.., |_, found| {
            (found.holder, found.sealed_on) = (None, BTreeSet::new());
            found.groups.values_mut().for_each(|group| group.copies.clear());
        });
        for (&id, volume) in std::mem::take(&mut self.volumes).iter() {
            let mut volume = volume.for_recovery();
            let mut found = DiscoveredVolume {
                generation: volume.generation,
                described_by: self.incarnation,
                revision: volume.revision,
                history: DiscoveredHistory::take(&mut volume),
                record: Some(volume),
                ..DiscoveredVolume::default()
            };
            for (index, group) in self.groups_of(id) {
                found.merge_config(index, &group.config());
            }
            self.recovery.discovered.insert(id, found);
        }
        let ages = self.recovery.served_from.iter().map(|(id, age)| (*id, *age));
        self.recovery.served_from = ages.filter(|(id, _)| self.discovered().contains_key(id)).collect();
        self.groups = Default::default();
        self.reindex();
    }

    /// Returns the incarnation of the cluster's metadata, which changes with each recovery; 0 before the cluster is
    /// created.
    pub fn incarnation(&self) -> ClusterIncarnation {
        self.incarnation
    }

    /// Returns whether a metadata recovery is in progress.
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_active
    }

    /// Returns the state of the most recent metadata recovery.
    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// Returns the volumes that a metadata recovery knows of, but that are not back in service.
    pub fn discovered(&self) -> &Map<VolumeId, DiscoveredVolume> {
        &self.recovery.discovered
    }

    /// Returns whether `device` has yet to report its replicas since the last metadata recovery.
    pub fn awaits_replica_report(&self, device: &DeviceId) -> bool {
        self.recovery.has_begun && !self.recovery.reported.contains(device)
    }

    /// Returns whether a client with the fencing token `generation` may be the legitimate writer of volume `id` from
    /// before a metadata recovery. Such a client is not treated as fenced: it must report to the recovered metadata
    /// service that it has the volume attached, or wait.
    pub fn awaits_holder(&self, id: VolumeId, generation: Generation) -> bool {
        match self.volumes.get(&id) {
            Some(volume) => volume.unclaimed && generation >= volume.generation,
            None => self.is_undecided(id),
        }
    }

    /// Returns the highest known fencing token granted to a writer of volume `id`, whether the volume is in service or
    /// was only found by a metadata recovery.
    pub fn generation_of(&self, id: VolumeId) -> Option<Generation> {
        let served = self.volumes.get(&id).map(|volume| volume.generation);
        served.or_else(|| Some(self.discovered().get(&id)?.generation))
    }

    /// Returns whether volume `id` may exist even though it is not in service, because it may have been created under
    /// metadata that was lost. Such a volume must not be treated as deleted (M3).
    pub(super) fn is_undecided(&self, id: VolumeId) -> bool {
        self.may_have_been_lost(id) || id.0 > self.last_volume
    }

    /// Returns whether a metadata recovery has yet to decide about volume `id`, which is not in service.
    pub(crate) fn may_have_been_lost(&self, id: VolumeId) -> bool {
        self.is_recovering() || self.discovered().contains_key(&id) || self.recovery.unknown.contains(id)
    }

    /// Returns whether the replica on `device` of the recovered group `id` may be newer than the served data. Such a
    /// replica must be neither dropped nor overwritten (M5).
    pub(crate) fn may_be_newer(&self, id: GroupId, device: &DeviceId) -> bool {
        let is_recovered = self.groups.get(&id).is_some_and(|group| group.origin.is_recovered());
        let listed = self.recovery.newer.get(&id.volume);
        is_recovered && (self.awaits_replica_report(device) || listed.is_some_and(|devices| devices.contains(device)))
    }

    /// Returns whether the replica on `device` [may be newer](Self::may_be_newer) according to the device's own report,
    /// so that it can't rejoin group `id` until an operator acts. A device that has yet to report usually can rejoin.
    pub(crate) fn is_barred_as_newer(&self, id: GroupId, device: &DeviceId) -> bool {
        self.may_be_newer(id, device) && !self.awaits_replica_report(device)
    }

    /// Returns whether `device` has a replica that may be newer than the data with which a metadata recovery put the
    /// volume back into service. Such a device is given no replacement replicas until the operator has decided what to
    /// do with that replica.
    pub(crate) fn keeps_newer_copy(&self, device: &DeviceId) -> bool {
        self.recovery.newer.values().any(|devices| devices.contains(device))
    }

    /// Checks that no metadata recovery is in progress.
    ///
    /// # Errors
    /// `recovering` while a recovery is in progress.
    pub fn check_not_recovering(&self) -> Result<(), Refusal> {
        let message = "a metadata recovery is in progress: `cairn meta recover status` shows the remaining steps";
        match self.is_recovering() {
            true => Err(Refusal::new(Code::Recovering, message)),
            false => Ok(()),
        }
    }

    /// Iterates over the devices that have a replica which a metadata recovery found but did not put into service, and
    /// which is kept until the operator adopts or discards it. May yield duplicates. A drain does not move these
    /// replicas.
    pub fn kept_copies(&self) -> impl Iterator<Item = &DeviceId> {
        let found = self.discovered().values().flat_map(|found| found.groups.values());
        found
            .flat_map(|group| group.copies.keys())
            .chain(self.recovery.newer.values().flatten())
    }

    /// Checks that the devices selected by `goes` can be removed from the cluster. Fails if one has a replica that a
    /// metadata recovery found but did not put into service, and that the operator has yet to adopt or discard.
    /// Also fails if one may have the only copy of writes that a group has lost (rules FD9 and FD11).
    pub(super) fn check_keeps_nothing(&self, goes: impl Fn(&DeviceId) -> bool) -> Result<(), Refusal> {
        self.check_not_recovering()?;
        self.check_has_no_late_writes(&goes)?;
        let message = "the node or device has replicas that a metadata recovery has not yet adopted or discarded: \
             see `cairn meta recover status`";
        if self.kept_copies().any(goes) {
            Err(Refusal::new(Code::HoldsReplicas, message))
        } else {
            Ok(())
        }
    }

    /// Builds the error for a request on a volume that is not in service. A client that receives `volume-not-found`
    /// fails its VM's I/O for good, so that code is used only if the volume certainly does not exist.
    pub(super) fn not_served(&self, selector: &VolumeRef) -> Refusal {
        coverage::hit_if(self.is_recovering(), Mark::RefusedDuringRecovery);
        let may_exist = match selector {
            VolumeRef::Id(id) => self.is_undecided(*id),
            VolumeRef::Name(name) => self.lookup().discovered_by_name.of(name).next().is_some(),
        };
        self.check_not_recovering().err().unwrap_or_else(|| match may_exist {
            true => Refusal::new(
                Code::Recovering,
                format!(
                    "volume {selector} may exist, but has not been recovered after the loss of the metadata: see \
                     `cairn status` and `cairn meta recover status`"
                ),
            ),
            false => not_found(selector),
        })
    }
}

/// Builds the error for requests from a client that attached a volume before a metadata recovery, and has not yet
/// reported this to the recovered metadata service.
pub fn holder_unknown() -> Refusal {
    Refusal::new(
        Code::Recovering,
        "the volume's client has not reconnected since the metadata recovery: try again later",
    )
}
