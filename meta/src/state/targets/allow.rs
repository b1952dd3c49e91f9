//! Adds an initiator to a volume, and gives the volume its paths (rule NV2).

use cairn_api::Code;
use cairn_proto::ids::GuestName;
use cairn_proto::nvme::{INITIATORS_MAX, NQN_BYTES_MAX, PATHS_MAX, is_valid_nqn};
use ipnet::IpNet;

use super::{Initiator, Target, initiator_name};
use crate::limits::{FAMILY_BYTES_MAX, INITIATOR_NETWORKS_MAX};
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::events::EventDetails;
use crate::state::model::Volume;
use crate::state::notifications::Secret;
use crate::state::{Outcome, Refusal, State};

record! {
    /// Command that allows an initiator on a volume, or changes the terms for its new connections.
    pub struct AllowInitiator {
        /// The volume to change.
        pub volume: VolumeRef,
        /// The name by which the host identifies itself.
        pub nqn: String,
        /// The secret that the host must prove.
        pub secret: Option<Secret>,
        /// The networks from which the host may connect; empty for any.
        pub networks: Vec<IpNet>,
        /// The family of the host. If empty, a listed host keeps its family.
        pub family: String,
        /// The exports that the leader proposes as further paths, the best first.
        pub new_paths: Vec<String>,
        /// The paths that the leader considers down. They are replaced only if the volume has no room for more.
        pub dead_paths: Vec<String>,
        /// See [`DenyInitiator::strays`](super::DenyInitiator::strays).
        pub strays: Vec<GuestName>,
    }
}

impl AllowInitiator {
    /// Creates the command for a host without a secret, networks or a family. The leader adds the paths.
    pub fn new(volume: VolumeRef, nqn: &str) -> AllowInitiator {
        AllowInitiator {
            volume,
            nqn: nqn.to_string(),
            secret: None,
            networks: Vec::new(),
            family: String::new(),
            new_paths: Vec::new(),
            dead_paths: Vec::new(),
            strays: Vec::new(),
        }
    }

    fn check(&self) -> Result<(), Refusal> {
        check_nqn(&self.nqn)?;
        let message = if self.networks.len() > INITIATOR_NETWORKS_MAX {
            format!("a host can have at most {INITIATOR_NETWORKS_MAX} networks")
        } else if self.family.len() > FAMILY_BYTES_MAX || self.family.contains(char::is_control) {
            format!("a family must be at most {FAMILY_BYTES_MAX} bytes long, without control characters")
        } else {
            return Ok(());
        };
        Err(Refusal::new(Code::InvalidArgument, message))
    }
}

pub(super) fn check_nqn(nqn: &str) -> Result<(), Refusal> {
    if is_valid_nqn(nqn) {
        return Ok(());
    }
    let message = format!(
        "invalid host NQN: it must begin with `nqn.`, and have at most {NQN_BYTES_MAX} ASCII characters without spaces"
    );
    Err(Refusal::new(Code::InvalidArgument, message))
}

impl Target {
    /// Checks that `new` may use `volume` together with the listed initiators.
    fn check_room_for(&self, new: &Initiator, volume: &Volume) -> Result<(), Refusal> {
        let name = &volume.name;
        let is_rival = |it: &&Initiator| it.nqn != new.nqn && (new.family.is_empty() || it.family != new.family);
        if let Some(Initiator { nqn, .. }) = self.initiators.iter().find(is_rival).filter(|_| !volume.guests.shared) {
            let message = format!(
                "volume `{name}` is in use by host `{nqn}`: run `cairn volume deny {name} --host {nqn}` first. Several \
                 hosts need a shared volume, or the same --family"
            );
            return Err(Refusal::new(Code::VolumeAttached, message));
        }
        if self.initiator(new.name).is_none() && self.initiators.len() >= INITIATORS_MAX {
            let message = format!("volume `{name}` has reached the limit of {INITIATORS_MAX} hosts: deny unused ones");
            return Err(Refusal::new(Code::TooMany, message));
        }
        Ok(())
    }
}

impl State {
    pub(in crate::state) fn allow_initiator(
        &mut self,
        time_ms: u64,
        command: &AllowInitiator,
    ) -> Result<Outcome, Refusal> {
        command.check()?;
        let (id, volume) = self.find_live(&command.volume)?;
        volume.check_no_import(None)?;
        self.check_identity_is_unique(id, &command.nqn)?;
        let mut target = self.target(id).cloned().unwrap_or_default();
        let is_first = target.initiators.is_empty();
        if is_first {
            // The holder of strays is no other kind of guest.
            volume.check_vacant(!command.strays.is_empty())?;
        }
        let old = target.allowed().find(|it| it.nqn == command.nqn).cloned();
        let mut initiator = old.clone().unwrap_or_else(|| Initiator {
            was_granted: volume.unclaimed,
            ..Initiator::new(&command.nqn, initiator_name(self.incarnation, self.last_event() + 1))
        });
        initiator.secret.clone_from(&command.secret);
        initiator.networks.clone_from(&command.networks);
        initiator.is_unconfirmed = false;
        if !command.family.is_empty() {
            initiator.family.clone_from(&command.family);
        }
        target.check_room_for(&initiator, volume)?;
        self.add_paths(&mut target.paths, command)?;

        if old.as_ref() != Some(&initiator) {
            let details = EventDetails::InitiatorAllowed {
                host: command.nqn.clone(),
                is_update: old.is_some(),
            };
            self.log_volume_event(id, time_ms, details);
        }
        match target.initiators.iter_mut().find(|it| it.name == initiator.name) {
            Some(listed) => listed.clone_from(&initiator),
            None => target.initiators.push(initiator.clone()),
        }
        self.targets.by_volume.insert(id, target);
        self.change_target(time_ms, id, |target, volume| {
            if is_first {
                // A guest that has only read the volume must not continue later with what it has cached.
                volume.guests.take_disk("remote hosts", time_ms);
            }
            target.deny_strays(&mut volume.guests, &command.strays, &initiator, time_ms);
        });
        Ok(self.outcome_of(id))
    }

    /// Adds the paths that `command` proposes. They are checked again, because another command may have come between.
    fn add_paths(&self, paths: &mut Vec<String>, command: &AllowInitiator) -> Result<(), Refusal> {
        for name in &command.new_paths {
            let is_taken = |number| paths.iter().any(|path| self.portals()[path].number == number);
            if self.portals().get(name).is_none_or(|portal| is_taken(portal.number)) {
                continue;
            }
            if paths.len() < PATHS_MAX {
                paths.push(name.clone());
            } else if let Some(dead) = paths.iter_mut().find(|path| command.dead_paths.contains(path)) {
                dead.clone_from(name);
            }
        }
        if paths.is_empty() {
            let message =
                "no export serves NVMe for this volume: start one with `cairn serve export --nvme-tcp IP:PORT`";
            return Err(Refusal::new(Code::ExportNotFound, message));
        }
        Ok(())
    }
}
