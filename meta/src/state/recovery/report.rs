//! Applies the reports from which a metadata recovery rebuilds the state: replicas on devices, attachments of holders,
//! and certificates of principals.

use cairn_api::Code;
use cairn_proto::ids::*;
use cairn_proto::keys::Fingerprint;
use cairn_proto::level::Level;
use cairn_proto::limits::GROUPS_PER_VOLUME_MAX;
use cairn_proto::replication::GroupConfig;
use cairn_proto::volume_report::VolumeReport;
use cairn_trust::{Claims, Role};

use super::DiscoveredVolume;
use super::descriptor::level_of;
use crate::limits::{EPOCH_MAX, PRINCIPALS_MAX, TEXT_BYTES_MAX, VOLUMES_MAX};
use crate::state::access::principals::{Principal, PrincipalProfile};
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::events::{Event, EventCause, EventDetails};
use crate::state::model::{Holder, State};
use crate::state::{Outcome, Refusal};

record! {
    /// Command that records one page of a device's report of its replicas, for a metadata recovery.
    pub struct NoteFound {
        /// The reporting device.
        pub device: DeviceId,
        /// Number that identifies the latest metadata recovery that the device knew of before it began listing its
        /// replicas. Must equal the cluster's current incarnation, which shows that the listing was made for this
        /// recovery.
        pub incarnation: ClusterIncarnation,
        /// Feature level of the device's format.
        pub level: Level,
        /// The volumes on this page, with the device's information about each.
        pub volumes: Vec<VolumeReport>,
        /// Whether this is the last page.
        pub last: bool,
    }
}

record! {
    /// Command that records a client's report that it attached a volume for writing before the metadata recovery, and
    /// still has it attached. The proposer has verified the client's signed access token.
    pub struct NoteHolding {
        /// Id of the client. A client process gets a new id each time it starts.
        pub client: ClientId,
        /// The client's self-reported address, for display.
        pub address: String,
        /// Highest feature level (cluster-wide version of formats and commands) that the client's program supports.
        pub level: Level,
        /// Whether the client is a repair worker: a storage node that has attached the volume only to repair it.
        pub repair_worker: bool,
        /// The client's information about the volume: its fencing token, the signed summary of the volume's record, the
        /// replica group configurations and the snapshot tree.
        pub volume: VolumeReport,
    }
}

record! {
    /// The last grant of write access to a volume before a metadata recovery, made to a client that serves a VM. The
    /// client may never have received the response.
    pub struct LastGrant {
        /// Id of the client. A client process gets a new id each time it starts.
        pub client: ClientId,
        /// Name of the principal that the client authenticated as.
        pub principal: String,
        /// The fencing token that the client was granted when it attached the volume.
        pub generation: Generation,
    }
}

impl LastGrant {
    /// Returns the record of the write access granted to the client `holder`. Returns `None` if the client is a storage
    /// node that attached the volume only to repair it, and so serves no VM.
    pub(super) fn of(holder: &Holder) -> Option<LastGrant> {
        (!holder.repair_worker).then(|| LastGrant {
            client: holder.client,
            principal: holder.principal.clone(),
            generation: holder.generation,
        })
    }
}

record! {
    /// Command that registers a principal (a host, person or tool) again from its certificate, during a metadata
    /// recovery (M9). The proposer has verified that the cluster's root key signed the certificate.
    pub struct ReadmitPrincipal {
        /// Name of the principal.
        pub name: String,
        /// Fingerprint of the certificate's key.
        pub key: Fingerprint,
        /// Roles, and tenant or volume restrictions, stated in the certificate.
        pub profile: PrincipalProfile,
        /// Unix time in milliseconds at which the certificate expires; `None` for never.
        pub expires_ms: Option<u64>,
    }
}

impl ReadmitPrincipal {
    /// Builds the command from a certificate's key and claims.
    pub fn of(key: Fingerprint, claims: Claims) -> ReadmitPrincipal {
        let Claims {
            name,
            roles,
            tenants,
            volumes,
            expires_unix_s,
            ..
        } = claims;
        let profile = PrincipalProfile {
            roles,
            tenants,
            volumes,
            hosts: Vec::new(),
        };
        ReadmitPrincipal {
            name,
            key,
            profile,
            expires_ms: expires_unix_s.map(|end| end.saturating_mul(1000)),
        }
    }
}

impl State {
    pub(in crate::state) fn note_found(&mut self, time_ms: u64, command: &NoteFound) -> Result<Outcome, Refusal> {
        let device = command.device;
        if command.incarnation != self.incarnation || !self.devices.contains_key(&device) {
            let name = self.describe_device(&device);
            let message = format!("{name} has not registered since the metadata recovery: register it again");
            return Err(Refusal::new(Code::NodeNotFound, message));
        }
        if !self.awaits_replica_report(&device) {
            return Ok(Outcome::Done);
        }
        // A node can't open a device above its own level, so a higher one would be a lie that no upgrade satisfies.
        let node = self.nodes.get(&self.devices[&device].node);
        let supported = Level(node.map_or(0, |it| it.feature_level));
        // A device may get a descriptor of the new level before its own format is raised.
        let descriptors = command.volumes.iter().filter_map(|report| report.descriptor.as_ref());
        let shown = descriptors.map(level_of).fold(command.level, Level::max);
        self.recovery.device_level = self.recovery.device_level.max(shown.min(supported));
        let level = self.feature_level;
        // Skip invalid reports: a holder can leave garbage on a device, and that must not block the other volumes.
        for report in command.volumes.iter().filter(|report| is_valid_report(report)) {
            if self.volumes.contains_key(&report.volume) {
                self.note_late_copy(time_ms, device, report);
            } else if let Some(found) = self.discovered_mut(report.volume)
                && let Some(old) = found.merge_report(report, Some(device), level)
            {
                self.note_newer_record(time_ms, report.volume, &old);
            }
        }
        if command.last {
            if self.recovery.reported.len() >= self.devices.len() {
                self.recovery.reported.retain(|known| self.devices.contains_key(known));
            }
            self.recovery.reported.insert(device);
            self.recovery.lost.remove(&device);
            // The device may drop replicas from now on.
            self.releases += 1;
        }
        Ok(Outcome::Done)
    }

    /// Returns the `DiscoveredVolume` record of volume `id`, creating it if needed. Returns `None` if the volume is
    /// known to be deleted, or its id cannot have been allocated before the metadata recovery.
    fn discovered_mut(&mut self, id: VolumeId) -> Option<&mut DiscoveredVolume> {
        let is_new = self.recovery.unknown.contains(id) || (self.last_volume + 1..=self.incarnation.0).contains(&id.0);
        if is_new && self.recovery.has_begun && self.discovered().len() < 2 * VOLUMES_MAX {
            self.recovery.unknown.remove(id);
            self.last_volume = self.last_volume.max(id.0);
            self.recovery.discovered.insert(id, DiscoveredVolume::default());
        }
        self.recovery.discovered.get_mut(&id)
    }

    /// Returns a client's report to a metadata recovery, with its generation (fencing token) raised to the last one
    /// granted to that client. Otherwise:
    ///
    /// 1. Client H has the volume attached with generation 1, and attaches it again.
    /// 2. The metadata service grants generation 2, and the response is lost.
    /// 3. The metadata is recovered from a state that knows of generation 2.
    /// 4. H reports generation 1, and is fenced by its own grant.
    fn with_last_grant(&self, by: &str, command: &NoteHolding) -> VolumeReport {
        let mut report = command.volume.clone();
        if let Some(last) = self.recovery.last_grants.get(&report.volume)
            && (last.client, &*last.principal) == (command.client, by)
            && !command.repair_worker
        {
            report.sealed = report.sealed.max(last.generation);
        }
        report
    }

    pub(in crate::state) fn note_holding(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &NoteHolding,
    ) -> Result<Outcome, Refusal> {
        let report = self.with_last_grant(by, command);
        let id = report.volume;
        let generation = report.sealed;
        if command.address.len() > TEXT_BYTES_MAX || !is_valid_report(&report) {
            return Err(Refusal::new(
                Code::InvalidArgument,
                format!("invalid recovery report for volume {id}"),
            ));
        }
        let holder = Holder {
            client: command.client,
            principal: by.to_string(),
            address: command.address.clone(),
            process: crate::state::model::Process {
                level: command.level,
                ..Default::default()
            },
            generation,
            since_ms: time_ms,
            repair_worker: command.repair_worker,
        };
        let is_same =
            |known: &Holder| (known.client, &*known.principal, known.generation) == (command.client, by, generation);
        let level = self.feature_level;
        let described_at = report.descriptor.as_ref().map(level_of).unwrap_or_default();
        let holds = if let Some(volume) = self.volumes.get(&id) {
            if volume.unclaimed && generation >= volume.generation {
                // The descriptor may have a size or a key that no device knows.
                if described_at > level
                    && let Err(reason) = self.regain_level_for_holder(time_ms, id, described_at, command.level)
                {
                    return Ok(Outcome::HolderDeferred(reason));
                }
                self.note_late_holder(time_ms, holder, &report);
            }
            self.volumes[&id].holder.as_ref().is_some_and(is_same)
        } else if let Some(found) = self.discovered_mut(id) {
            let is_first = generation == found.generation && found.holder.as_ref().is_none_or(is_same);
            let holds = is_first || generation > found.generation;
            if holds {
                let replaced = found.merge_report(&report, None, level);
                found.holder.get_or_insert(holder);
                self.recovery.device_level = self.recovery.device_level.max(described_at.min(command.level));
                if let Some(old) = replaced {
                    self.note_newer_record(time_ms, id, &old);
                }
            }
            holds
        } else {
            return Err(self.not_served(&VolumeRef::Id(id)));
        };
        let message = || format!("attachment generation {generation} of volume {id} is stale: reattach the volume");
        holds
            .then_some(Outcome::Done)
            .ok_or_else(|| Refusal::new(Code::StaleGeneration, message()))
    }

    /// Returns whether the owner of a valid certificate with this `name` and `key` should be registered again by the
    /// recovery in progress.
    pub fn may_readmit(&self, name: &str, key: Fingerprint) -> bool {
        let has_place = match self.principals.get(name) {
            Some(known) => known.keys().all(|known| known != key),
            None => self.principals.len() < PRINCIPALS_MAX,
        };
        self.is_recovering() && has_place && !self.revoked().contains(&key)
    }

    pub(in crate::state) fn readmit_principal(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &ReadmitPrincipal,
    ) -> Result<Outcome, Refusal> {
        let ReadmitPrincipal { name, key, profile, .. } = command;
        if !self.may_readmit(name, *key) {
            return Ok(Outcome::Done);
        }
        // A known principal with the same rights means a key rotation, and a process may still be using the other key.
        let rotated = self.principals.remove(name).filter(|known| {
            known.profile.roles.without(Role::Meta) == profile.roles && known.profile.tenants == profile.tenants
        });
        let principal = Principal {
            key: *key,
            old_key: rotated.as_ref().map(|known| known.key),
            profile: rotated.map_or_else(|| profile.clone(), |known| known.profile),
            is_key_used: true,
            created_ms: time_ms,
            expires_ms: command.expires_ms,
        };
        self.principals.insert(name.clone(), principal);
        self.recovery.returned.insert(name.clone());
        // Without a caller, this comes from the tool that starts the recovery, which has the cluster key and needs no
        // confirmation.
        if !by.is_empty() && super::principals::host_roles(profile.roles) != profile.roles {
            self.recovery.unconfirmed.insert(*key, name.clone());
        }
        let details = EventDetails::PrincipalReadmitted {
            credential: name.clone(),
            key: *key,
        };
        self.log_event(Event::new(time_ms, details).with_cause(EventCause::Recovery));
        Ok(Outcome::Done)
    }
}

fn is_valid_report(report: &VolumeReport) -> bool {
    let is_group = |(index, config): &(GroupIndex, GroupConfig)| {
        index.0 < GROUPS_PER_VOLUME_MAX
            && config.validation_error().is_none()
            && (1..=EPOCH_MAX).contains(&config.epoch.0)
    };
    report.groups.iter().all(is_group)
        && report
            .descriptor
            .iter()
            .all(|reported| reported.volume() == report.volume)
}
