//! What devices, holders and principals tell a recovered cluster.

use cairn_api::Code;
use cairn_proto::found::FoundVolume;
use cairn_proto::ids::*;
use cairn_proto::keys::Fingerprint;
use cairn_proto::level::Level;
use cairn_proto::limits::GROUPS_PER_VOLUME_MAX;
use cairn_proto::replication::GroupConfig;
use cairn_trust::{Claims, Role};

use super::Found;
use crate::limits::{EPOCH_MAX, PRINCIPALS_MAX, TEXT_BYTES_MAX, VOLUMES_MAX};
use crate::state::codec::record;
use crate::state::command::Selector;
use crate::state::events::{Event, EventKind};
use crate::state::model::{Holder, State, Volume};
use crate::state::principals::{Principal, Profile};
use crate::state::{Outcome, Refusal};

record! {
    /// A page of what a device holds.
    pub struct NoteFound {
        /// The device.
        pub device: DeviceId,
        /// The incarnation that the device had before it listed the first page.
        pub incarnation: ClusterIncarnation,
        /// What it holds.
        pub volumes: Vec<FoundVolume>,
        /// Whether this is the last page.
        pub last: bool,
    }
}

record! {
    /// A client holds a volume under a grant from before the recovery. The proposer has checked its capability.
    pub struct NoteHolding {
        /// One run of a client process.
        pub client: ClientId,
        /// What it says of itself.
        pub address: String,
        /// Of its program.
        pub level: Level,
        /// Whether it only repairs the volume.
        pub repair_worker: bool,
        /// What it knows.
        pub volume: FoundVolume,
    }
}

record! {
    /// A grant to a guest's client. The client may never have got the answer.
    pub struct LastGrant {
        /// One run of a client process.
        pub client: ClientId,
        /// The principal that runs it.
        pub principal: String,
        /// What was granted.
        pub generation: Generation,
    }
}

impl LastGrant {
    /// `None` for a repair worker.
    pub(super) fn of(holder: &Holder) -> Option<LastGrant> {
        (!holder.repair_worker).then(|| LastGrant {
            client: holder.client,
            principal: holder.principal.clone(),
            generation: holder.generation,
        })
    }
}

record! {
    /// Lists the owner of a certificate again (M9). The proposer has checked the root's signature.
    pub struct ReadmitPrincipal {
        /// Its name.
        pub name: String,
        /// Its key.
        pub key: Fingerprint,
        /// What the certificate says.
        pub profile: Profile,
        /// When the certificate ends, as Unix time in milliseconds.
        pub expires_ms: Option<u64>,
    }
}

impl ReadmitPrincipal {
    /// The command for a certificate with this key and these claims.
    pub fn of(key: Fingerprint, claims: Claims) -> ReadmitPrincipal {
        let Claims {
            name,
            roles,
            tenants,
            volumes,
            expires_unix_s,
        } = claims;
        let profile = Profile {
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
            let words = format!("device {device} is not registered with this incarnation: register it again");
            return Err(Refusal::new(Code::NodeNotFound, words));
        }
        if !self.wants_found(&device) {
            return Ok(Outcome::Done);
        }
        // A holder can leave nonsense on a device. That must not hold up the other volumes.
        for report in command.volumes.iter().filter(|report| is_sound(report)) {
            if self.volumes.contains_key(&report.volume) {
                self.note_late_copy(time_ms, device, report);
            } else if let Some(found) = self.found_mut(report.volume) {
                found.learn(report, Some(device));
            }
        }
        if command.last {
            if self.recovery.heard.len() >= self.devices.len() {
                self.recovery.heard.retain(|known| self.devices.contains_key(known));
            }
            self.recovery.heard.insert(device);
            self.recovery.lost.remove(&device);
            // The device may drop replicas from now on.
            self.releases += 1;
        }
        Ok(Outcome::Done)
    }

    /// `None` for a volume that was deleted, or that no earlier incarnation can have made.
    fn found_mut(&mut self, id: VolumeId) -> Option<&mut Found> {
        let is_new = self.recovery.unknown.contains(id) || (self.last_volume + 1..=self.incarnation.0).contains(&id.0);
        if is_new && self.recovery.has_begun && self.found().len() < 2 * VOLUMES_MAX {
            self.recovery.unknown.remove(id);
            self.last_volume = self.last_volume.max(id.0);
            self.recovery.found.insert(id, Found::default());
        }
        self.recovery.found.get_mut(&id)
    }

    /// The holder's report, with the last generation that its client was granted.
    ///
    /// *Why:* 1. H holds generation 1, and renews it. 2. Meta grants 2, and the answer is lost. 3. The metadata is
    /// recovered from a state that knows of 2. 4. H reports 1, and is fenced by its own grant.
    fn with_last_grant(&self, by: &str, command: &NoteHolding) -> FoundVolume {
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
        let (id, generation) = (report.volume, report.sealed);
        if command.address.len() > TEXT_BYTES_MAX || !is_sound(&report) {
            return Err(Refusal::new(
                Code::InvalidArgument,
                format!("this is no report of volume {id}"),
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
        let holds = if let Some(volume) = self.volumes.get(&id) {
            if volume.unclaimed && generation >= volume.generation {
                self.note_late_holder(holder, &report);
                if let Some(shown) = &report.table {
                    self.note_late_table(time_ms, id, &shown.table);
                }
                if let Some(told) = report.descriptor.as_ref().and_then(Volume::described) {
                    self.restore_locks(time_ms, id, &told.history.described_locks);
                }
            }
            self.volumes[&id].holder.as_ref().is_some_and(is_same)
        } else if let Some(found) = self.found_mut(id) {
            let is_first = generation == found.generation && found.holder.as_ref().is_none_or(is_same);
            let holds = is_first || generation > found.generation;
            if holds {
                found.learn(&report, None);
                found.holder.get_or_insert(holder);
            }
            holds
        } else {
            return Err(self.not_served(&Selector::Id(id)));
        };
        let words = || format!("generation {generation} of volume {id} has ended: attach the volume anew");
        holds
            .then_some(Outcome::Done)
            .ok_or_else(|| Refusal::new(Code::StaleGeneration, words()))
    }

    /// Whether the owner of a valid certificate with this name and key is to be listed again.
    pub fn may_readmit(&self, name: &str, key: Fingerprint) -> bool {
        let has_place = match self.principals.get(name) {
            Some(known) => known.keys().all(|known| known != key),
            None => self.principals.len() < PRINCIPALS_MAX,
        };
        self.is_recovering() && has_place && !self.revoked.contains(&key)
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
        // With the same rights it was a rotation, and a process may still run with the other key.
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
        // Without a caller it is the command that begins the recovery, which has the cluster key.
        if !by.is_empty() && super::principals::host_roles(profile.roles) != profile.roles {
            self.recovery.unconfirmed.insert(*key, name.clone());
        }
        let message = format!("credential `{name}` ({key}) is listed again");
        self.note(Event::new(time_ms, EventKind::PrincipalCreated, message).because("the metadata is being recovered"));
        Ok(Outcome::Done)
    }
}

fn is_sound(report: &FoundVolume) -> bool {
    let is_group = |(index, config): &(GroupIndex, GroupConfig)| {
        index.0 < GROUPS_PER_VOLUME_MAX && config.problem().is_none() && (1..=EPOCH_MAX).contains(&config.epoch.0)
    };
    report.groups.iter().all(is_group) && report.descriptor.iter().all(|told| told.volume() == report.volume)
}
