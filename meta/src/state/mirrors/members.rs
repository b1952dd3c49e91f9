//! Creates and deletes mirrors, and adds and removes their members.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_api::limits::{MIRROR_NAME_BYTES_MAX, MIRROR_VOLUMES_MAX};
use cairn_proto::identity::DiskIdentity;
use cairn_proto::ids::{DeviceId, Family, VolumeId};

use super::settings::default_size_limit;
use super::{Membership, Mirror, MirrorEdits, MirrorRef, MirrorRole, SkippedVolume};
use crate::limits::{MIRROR_EVERY_DEFAULT_MS, MIRRORS_MAX};
use crate::state::access::principals::check_name;
use crate::state::codec::record;
use crate::state::command::{TrashVolume, VolumeRef};
use crate::state::events::EventDetails;
use crate::state::history::RequestId;
use crate::state::model::{State, Volume};
use crate::state::volumes::labels::check_count;
use crate::state::{Outcome, Refusal, invalid};

record! {
    /// Command that creates this cluster's side of a mirror. Idempotent by request id.
    #[derive(Default)]
    pub struct CreateMirror {
        pub request: RequestId,
        pub name: String,
        pub peer: String,
        /// The tenant of all members; empty for none.
        pub tenant: String,
        /// The members of a primary, besides those that the label or the VM selects.
        pub volumes: Vec<VolumeId>,
        pub edits: Box<MirrorEdits>,
        /// For a follower: the peer's side.
        pub source: Option<MirrorSource>,
        /// The devices that the proposer considers dead.
        pub unresponsive: Vec<DeviceId>,
    }
}

record! {
    /// The peer's side of a mirror that this cluster is about to follow.
    #[derive(Default)]
    pub struct MirrorSource {
        pub id: u64,
        /// The peer's interval in milliseconds.
        pub every_ms: u64,
        /// The peer's members, by key.
        pub volumes: BTreeMap<u64, SourceVolume>,
    }
}

record! {
    /// A member as the peer describes it. The peer is not trusted.
    pub struct SourceVolume {
        /// The name without a tenant.
        pub name: String,
        pub size_bytes: u64,
        pub identity: DiskIdentity,
        pub is_encrypted: bool,
        pub is_shared: bool,
    }
}

record! {
    /// Command that turns members into ordinary volumes. At a follower, the primary must no longer mirror them.
    #[derive(Default)]
    pub struct RemoveMirrorVolumes {
        pub mirror: MirrorRef,
        pub request: RequestId,
        pub volumes: Vec<VolumeId>,
    }
}

record! {
    /// Command that deletes this cluster's side of a mirror, and turns its members into ordinary volumes.
    #[derive(Default)]
    pub struct DeleteMirror {
        pub mirror: MirrorRef,
    }
}

impl Volume {
    /// Returns the id of the volume's guest, if that is the libvirt domain `name`.
    pub(super) fn family_of_domain(&self, name: &str) -> Option<Family> {
        self.domain_guest().filter(|(_, own)| *own == name)?.0.family
    }
}

impl State {
    pub(in crate::state) fn create_mirror(&mut self, time_ms: u64, command: &CreateMirror) -> Result<Outcome, Refusal> {
        if self.is_mirror_created(command)? {
            return Ok(Outcome::Done);
        }
        let mut mirror = Mirror {
            name: command.name.clone(),
            peer: command.peer.clone(),
            tenant: command.tenant.clone(),
            last_request: Some(command.request),
            created_ms: time_ms,
            // The peer keeps the id of a follower that is created again, so its counters must not start over.
            generation: time_ms,
            epoch: time_ms,
            ..Mirror::default()
        };
        mirror.settings.every_ms = MIRROR_EVERY_DEFAULT_MS;
        let mut changed = self.clone();
        match &command.source {
            Some(source) => changed.start_follower(time_ms, &mut mirror, source, command)?,
            None => changed.start_primary(time_ms, &mut mirror, command)?,
        }
        changed.store_mirror(time_ms, mirror);
        *self = changed;
        Ok(Outcome::Done)
    }

    /// Returns whether `command` has been applied. Fails if it is invalid, whatever its members are.
    fn is_mirror_created(&self, command: &CreateMirror) -> Result<bool, Refusal> {
        self.check_not_recovering()?;
        check_name(&command.name, "mirror", MIRROR_NAME_BYTES_MAX)?;
        check_name(&command.peer, "peer", MIRROR_NAME_BYTES_MAX)?;
        self.check_quotas(&command.tenant, Default::default())?;
        match self.mirrors.by_name.get(&command.name) {
            Some(known) if known.last_request == Some(command.request) => Ok(true),
            Some(known) => {
                let message = format!("mirror `{0}` already exists: see `cairn mirror show {0}`", known.name);
                Err(Refusal::new(Code::NameTaken, message))
            }
            None => check_count(self.mirrors.by_name.len() + 1, MIRRORS_MAX, "mirrors").map(|()| false),
        }
    }

    fn start_primary(&mut self, time_ms: u64, mirror: &mut Mirror, command: &CreateMirror) -> Result<(), Refusal> {
        mirror.id = self.derive_id(time_ms, mirror, 0);
        self.edit_mirror(mirror, &command.edits)?;
        self.log_mirror_event(time_ms, mirror, |mirror| EventDetails::MirrorCreated {
            mirror,
            is_follower: false,
        });
        command
            .volumes
            .iter()
            .try_for_each(|id| self.add_to_mirror(time_ms, mirror, *id))?;
        self.add_selected(time_ms, mirror)?;
        if mirror.members.is_empty() {
            return Err(invalid(
                "the mirror would have no volumes: name or label some that are in no other mirror",
            ));
        }
        let limit = default_size_limit(self.mirror_bytes(mirror));
        mirror.settings.max_size_bytes = command.edits.max_size_bytes.unwrap_or(limit);
        Ok(())
    }

    fn start_follower(
        &mut self,
        time_ms: u64,
        mirror: &mut Mirror,
        source: &MirrorSource,
        command: &CreateMirror,
    ) -> Result<(), Refusal> {
        mirror.id = source.id;
        mirror.role = MirrorRole::Follower;
        mirror.sync = Some((mirror.generation, 0));
        if mirror.adopts_interval(source.every_ms) {
            mirror.settings.every_ms = source.every_ms;
        }
        let total_bytes = source
            .volumes
            .values()
            .map(|it| it.size_bytes)
            .fold(0, u64::saturating_add);
        mirror.settings.max_size_bytes = default_size_limit(total_bytes);
        self.edit_mirror(mirror, &command.edits)?;
        self.check_can_follow(time_ms, mirror, source, &command.unresponsive)?;
        self.log_mirror_event(time_ms, mirror, |mirror| EventDetails::MirrorCreated {
            mirror,
            is_follower: true,
        });
        Ok(())
    }

    /// Tries on a copy of the state whether the follower `mirror` can begin a point with the volumes of `source`, at
    /// the Unix time `time_ms`, without the `unresponsive` devices.
    ///
    /// # Errors
    /// The refusal that the round would get, for example for lack of space, or for a name that is taken.
    pub(crate) fn check_can_follow(
        &self,
        time_ms: u64,
        mirror: &Mirror,
        source: &MirrorSource,
        unresponsive: &[DeviceId],
    ) -> Result<(), Refusal> {
        let mut state = self.clone();
        let mut mirror = mirror.clone();
        state.provide_volumes(time_ms, &mut mirror, &source.volumes, unresponsive)?;
        // A round begins on full devices too, but could write no data (rule RM4).
        let mut keys = source.volumes.keys();
        keys.try_for_each(|key| state.check_space(mirror.members[key], 100 - crate::limits::JOB_FULL_PERCENT))
    }

    /// Returns the total of the largest sizes that the members have had.
    pub(super) fn mirror_bytes(&self, mirror: &Mirror) -> u64 {
        self.mirror_members(mirror)
            .map(|(_, it)| it.extent_bytes())
            .fold(0, u64::saturating_add)
    }

    /// Adds volume `id` to a primary, unless it is a member.
    pub(super) fn add_to_mirror(&mut self, time_ms: u64, mirror: &mut Mirror, id: VolumeId) -> Result<(), Refusal> {
        let (_, volume) = self.find_live(&VolumeRef::Id(id))?;
        let name = &volume.name;
        match volume.mirror.as_ref().map(|it| &it.mirror.name) {
            Some(own) if *own == mirror.name => return Ok(()),
            Some(other) => {
                return Err(invalid(format!(
                    "volume `{name}` is in mirror `{other}`: run `cairn mirror remove` first"
                )));
            }
            None if volume.tenant != mirror.tenant => {
                return Err(invalid(format!(
                    "volume `{name}` has another tenant than the mirror: use a second mirror"
                )));
            }
            None if volume.is_partial() => {
                return Err(invalid(format!(
                    "volume `{name}` is still being filled: add it when it is complete"
                )));
            }
            None => check_count(mirror.members.len() + 1, MIRROR_VOLUMES_MAX, "volumes per mirror")?,
        }
        let key = self.derive_id(time_ms, mirror, id.0);
        self.join_mirror(time_ms, mirror, key, id);
        Ok(())
    }

    pub(super) fn join_mirror(&mut self, time_ms: u64, mirror: &mut Mirror, key: u64, id: VolumeId) {
        mirror.members.insert(key, id);
        let volume = self.member_mut(id);
        volume.mirror = Some(Box::new(Membership {
            mirror: mirror.to_ref(),
            peer: mirror.peer.clone(),
            key,
            is_follower: mirror.role == MirrorRole::Follower,
            is_retired: false,
            is_skipped: false,
            absent_name: None,
            last: None,
            fallback: None,
        }));
        volume.revise_urgently();
        self.log_volume_event(
            id,
            time_ms,
            EventDetails::MirrorJoined {
                mirror: mirror.name.clone(),
            },
        );
    }

    /// Returns the volumes that the label or the VM of a primary selects.
    pub(super) fn selected_by(&self, mirror: &Mirror) -> BTreeSet<VolumeId> {
        match (mirror.settings.label.split_once('='), mirror.settings.family) {
            _ if mirror.role != MirrorRole::Primary => BTreeSet::new(),
            (Some((key, value)), _) => self.volumes_with_label(&mirror.tenant, key, value),
            (None, Some(family)) => self.volumes_of_domain(&(mirror.tenant.clone(), family)),
            (None, None) => BTreeSet::new(),
        }
    }

    /// Adds the selected volumes that are in no mirror. Returns the first refusal, after it has tried all.
    pub(super) fn add_selected(&mut self, time_ms: u64, mirror: &mut Mirror) -> Result<(), Refusal> {
        // A domain that is defined again, as after a failover, has a new id.
        let running = self
            .mirror_members(mirror)
            .find_map(|(_, it)| it.family_of_domain(&mirror.settings.vm));
        mirror.settings.family = running.or(mirror.settings.family);
        let mut result = Ok(());
        for id in self.selected_by(mirror) {
            if self.volumes[&id].mirror.is_none() {
                result = result.and(self.add_to_mirror(time_ms, mirror, id));
            }
        }
        result
    }

    pub(in crate::state) fn remove_mirror_volumes(
        &mut self,
        time_ms: u64,
        command: &RemoveMirrorVolumes,
    ) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.mirror, |state, mirror| {
            if mirror.is_retry(command.request) {
                return Ok(());
            }
            let mut ids = BTreeSet::from_iter(command.volumes.iter().copied());
            for id in ids.clone() {
                let (_, volume) = state.find(&VolumeRef::Id(id))?;
                // For a volume that only looks like a former member, this confirms that it is to stay outside (MR22).
                if volume.mirror.is_none() && mirror.vacancies.matches(volume) {
                    ids.remove(&id);
                }
                mirror.vacancies.forget(volume);
            }
            ids.iter().try_for_each(|id| state.check_may_leave(mirror, *id))?;
            ids.iter().try_for_each(|id| state.release_member(time_ms, mirror, *id))
        })
    }

    fn check_may_leave(&self, mirror: &Mirror, id: VolumeId) -> Result<(), Refusal> {
        let (_, volume) = self.find(&VolumeRef::Id(id))?;
        let name = &volume.name;
        let Some(member) = volume.mirror.as_ref().filter(|it| it.mirror.name == mirror.name) else {
            return Err(invalid(format!(
                "volume `{name}` is not in mirror `{0}`: see `cairn mirror show {0}`",
                mirror.name
            )));
        };
        let is_incoming = mirror
            .incoming
            .as_ref()
            .is_some_and(|it| it.sizes.contains_key(&member.key));
        if member.is_follower && (!member.is_retired || is_incoming || mirror.skipped.contains_key(&member.key)) {
            let message = format!("the primary still mirrors volume `{name}`: remove it there, and wait for a round");
            return Err(Refusal::new(Code::NotPrimary, message));
        }
        if self.selected_by(mirror).contains(&id) {
            return Err(invalid(format!(
                "the mirror's label or VM would add volume `{name}` again: remove the volume's label, or change the \
                 selection with `cairn mirror set`"
            )));
        }
        Ok(())
    }

    pub(in crate::state) fn delete_mirror(&mut self, time_ms: u64, command: &DeleteMirror) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.mirror, |state, mirror| {
            state.fence_round(mirror);
            for id in mirror.members.clone().into_values() {
                state.release_member(time_ms, mirror, id)?;
            }
            state.log_mirror_event(time_ms, mirror, |mirror| EventDetails::MirrorDeleted { mirror });
            Ok(())
        })?;
        self.mirrors.by_name.remove(&command.mirror.name);
        Ok(Outcome::Done)
    }

    /// Makes member `id` an ordinary volume. That of a follower returns to its last point, or without one goes to the
    /// trash.
    pub(super) fn release_member(&mut self, time_ms: u64, mirror: &mut Mirror, id: VolumeId) -> Result<(), Refusal> {
        // A recovery may find the descriptor and the table of snapshots from different sides of a commit. That volume
        // lacks the snapshot of its last point, but is complete.
        let member = self.volumes[&id].mirror.as_ref();
        let is_incomplete = member.is_some_and(|it| it.is_follower && it.last.is_none());
        self.return_to_last_point(time_ms, mirror, id)?;
        self.deselect_retired(mirror, id);
        self.unlink_member(time_ms, mirror, id);
        self.log_volume_event(
            id,
            time_ms,
            EventDetails::MirrorLeft {
                mirror: mirror.name.clone(),
            },
        );
        if is_incomplete {
            let when_unused = self.volumes[&id].has_lasting_snapshots();
            self.trash_volume(
                time_ms,
                &TrashVolume {
                    volume: VolumeRef::Id(id),
                    force: true,
                    when_unused,
                    dead: None,
                },
            )?;
        }
        Ok(())
    }

    pub(super) fn unlink_member(&mut self, time_ms: u64, mirror: &mut Mirror, id: VolumeId) {
        let volume = self.member_mut(id);
        let Some(member) = volume.mirror.take() else { return };
        volume.revise_urgently();
        mirror.members.remove(&member.key);
        mirror.skipped.remove(&member.key);
        mirror.points.retain_mut(|point| {
            point.skipped.remove(&member.key);
            point.layers.remove(&member.key).is_none() || !point.layers.is_empty()
        });
        self.release_unused_snapshots(time_ms, mirror, id);
    }

    /// Ends the round, and takes the follower's volume `id` out of the last point, so that the other members can be
    /// promoted without it.
    fn abandon_copy(&mut self, mirror: &mut Mirror, id: VolumeId) {
        self.fence_round(mirror);
        if !mirror.has_copied_offer() {
            mirror.ticket = None;
        }
        mirror.incoming = None;
        let point = self.volumes[&id].last_point().map(|it| it.id);
        for member in mirror.members.values() {
            let volume = self.member_mut(*member);
            if let Some(last) = volume.membership_mut().last.as_mut().filter(|it| Some(it.id) == point) {
                last.volumes = last.volumes.saturating_sub(1);
                volume.revise();
            }
        }
    }

    /// Removes volume `id`, which is being deleted, from its mirror. The follower retires its copy (MR11).
    pub(in crate::state) fn leave_mirror(&mut self, time_ms: u64, id: VolumeId) {
        let Some(mut mirror) = self.mirror_of(&self.volumes[&id]).cloned() else {
            return;
        };
        let mut missing = None;
        // A forced deletion is the remedy for a damaged or lost copy. The next round creates the volume again.
        if let Some(member) = self.volumes[&id].mirror.clone().filter(|it| it.is_follower) {
            self.abandon_copy(&mut mirror, id);
            let reason = Refusal::new(Code::VolumeNotFound, "the follower's copy was deleted");
            let is_mirrored = (member.last.is_some() && !member.is_retired) || mirror.skipped.contains_key(&member.key);
            missing = is_mirrored.then(|| (member.key, SkippedVolume::of(&self.volumes[&id], reason)));
        }
        self.unlink_member(time_ms, &mut mirror, id);
        mirror.skipped.extend(missing);
        if mirror.role == MirrorRole::Recovered {
            self.record_skipped_in_members(&mirror);
        }
        self.store_mirror(time_ms, mirror);
    }
}
