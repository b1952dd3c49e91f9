//! Leaves a volume out of a point if only that volume can't be copied, and records that on both sides (MR18 to MR20).

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_api::limits::MIRROR_VOLUMES_MAX;
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::limits::VOLUME_NAME_BYTES_MAX;
use cairn_proto::planted::Planted;

use super::{BeginPoint, Mirror, Point, RoundRef};
use crate::state::backups::{JobFailureReason, JobSpec};
use crate::state::codec::record;
use crate::state::history::OmittedVolumes;
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal, is_name};

/// Stands for the name of a skipped volume that no descriptor has. It is not a valid name.
const UNKNOWN_NAME: &str = "(unknown)";

/// The volumes that a point lacks, by member key. A volume that could not become a member has its id as the key.
pub type SkippedVolumes = BTreeMap<u64, SkippedVolume>;

record! {
    /// A volume that a point lacks.
    pub struct SkippedVolume {
        /// The name without a tenant, for a side that has no such member.
        pub name: String,
        pub reason: JobFailureReason,
    }
}

record! {
    /// Command that leaves a member out of the incoming point, unless it is the last one, or a ticket is open.
    pub struct SkipMember {
        pub round: RoundRef,
        pub point: u64,
        pub key: u64,
        pub volume: SkippedVolume,
    }
}

impl SkippedVolume {
    pub(super) fn of(volume: &Volume, reason: impl Into<JobFailureReason>) -> SkippedVolume {
        SkippedVolume {
            name: volume.name.rsplit('/').next().unwrap_or_default().to_string(),
            reason: reason.into(),
        }
    }
}

impl Mirror {
    /// Fails if the follower's last point lacks a volume. A switchover would then most likely fail too, but only after
    /// the primary has stopped taking guests.
    pub(super) fn check_nothing_skipped(&self) -> Result<(), Refusal> {
        let Some(SkippedVolume { name, reason }) = self.skipped.values().next() else {
            return Ok(());
        };
        let message = format!(
            "the last point of mirror `{0}` lacks volume `{name}`: {1}. Remove the cause, and run `cairn mirror sync \
             {0}` first",
            self.name, reason.message
        );
        Err(Refusal::new(Code::SwitchoverRefused, message))
    }
}

impl State {
    /// Returns the members of a primary that its next point must leave out, because they take no snapshot or have too
    /// many `unresponsive` devices.
    ///
    /// # Errors
    /// The reason of the first member, if that applies to all.
    pub(crate) fn omitted_members(
        &self,
        mirror: &Mirror,
        unresponsive: &[DeviceId],
    ) -> Result<OmittedVolumes, Refusal> {
        let check = |id: VolumeId| {
            self.volumes[&id].check_no_import(None)?;
            self.check_free_place(id, Some(&JobSpec::default()))?;
            self.check_write_quorum(id, unresponsive)
        };
        let refused = Vec::from_iter(mirror.members.values().filter_map(|id| Some((*id, check(*id).err()?))));
        match refused.first() {
            Some((_, first)) if refused.len() == mirror.members.len() => Err(first.clone()),
            _ => Ok(refused.into_iter().map(|(id, why)| (id, why.into())).collect()),
        }
    }

    /// Returns the volumes that a new point of the primary `mirror` lacks: the `omitted` members, and the first volume
    /// that its label or VM selects in vain.
    pub(super) fn skipped_by_primary(&self, time_ms: u64, mirror: &Mirror, omitted: &OmittedVolumes) -> SkippedVolumes {
        let members = mirror.members.iter();
        let members = members.filter_map(|(key, id)| Some((*key, *id, omitted.get(id)?.clone())));
        let selected = self.selected_by(mirror).into_iter();
        let refused = selected.filter(|id| self.volumes[id].mirror.is_none()).find_map(|id| {
            let refusal = self.clone().add_to_mirror(time_ms, &mut mirror.clone(), id).err()?;
            Some((id.0, id, JobFailureReason::from(refusal)))
        });
        members
            .chain(refused)
            .map(|(key, id, reason)| (key, SkippedVolume::of(&self.volumes[&id], reason)))
            .collect()
    }

    /// Prepares the follower's members for the point of `command`, and returns the volumes that it leaves out.
    ///
    /// A member that was skipped for this point stays so. Otherwise: 1. A round passes a skipped member. 2. The cause
    /// is removed. 3. A repeated `BeginPoint` includes the member, and the round commits it without its data. Only a
    /// round that has not begun may start over, if nothing else is left to copy.
    pub(super) fn provide_point(
        &mut self,
        time_ms: u64,
        mirror: &mut Mirror,
        command: &BeginPoint,
        has_begun: bool,
    ) -> Result<SkippedVolumes, Refusal> {
        if mirror.ticket.is_some() || self.planted.is(Planted::MirrorNoSkip) {
            if !command.skipped.is_empty() {
                return Err(super::peer_invalid("last point"));
            }
            self.provide_volumes(time_ms, mirror, &command.volumes, &command.unresponsive)?;
            return Ok(SkippedVolumes::new());
        }
        self.remove_abandoned_members(time_ms, mirror, &command.volumes)?;
        let incoming = mirror.incoming.as_ref().filter(|it| it.id == command.point);
        let mut skipped = incoming.map(|it| it.skipped.clone()).unwrap_or_default();
        skipped.retain(|key, _| command.volumes.contains_key(key));
        let is_resumed = !skipped.is_empty() && !has_begun;
        let mut skipped = match self.provide_or_skip(time_ms, mirror, command, skipped) {
            Err(_) if is_resumed => self.provide_or_skip(time_ms, mirror, command, SkippedVolumes::new())?,
            result => result?,
        };
        let by_peer = command.skipped.iter();
        let by_peer = by_peer.filter(|(key, _)| !command.volumes.contains_key(key));
        skipped.extend(by_peer.map(|(key, it)| (*key, it.clone())));
        Ok(skipped)
    }

    /// Provides the volumes of `command` that are not `skipped`, and adds those that this side refuses to that list.
    /// Fails, and changes nothing, if that leaves out all of them.
    fn provide_or_skip(
        &mut self,
        time_ms: u64,
        mirror: &mut Mirror,
        command: &BeginPoint,
        mut skipped: SkippedVolumes,
    ) -> Result<SkippedVolumes, Refusal> {
        let mut keys = Vec::from_iter(command.volumes.keys().copied().filter(|key| !skipped.contains_key(key)));
        // A new volume must not take the room that a member needs in order to grow.
        keys.sort_by_key(|key| !mirror.members.contains_key(key));
        let mut first_refusal = None;
        for key in keys {
            let (mut state, mut changed) = (self.clone(), mirror.clone());
            match state.provide_volume(time_ms, &mut changed, key, &command.volumes, &command.unresponsive) {
                Ok(()) => (*self, *mirror) = (state, changed),
                Err(refusal) => {
                    let name = command.volumes[&key].name.clone();
                    let reason = refusal.clone().into();
                    skipped.insert(key, SkippedVolume { name, reason });
                    first_refusal.get_or_insert(refusal);
                }
            }
        }
        if skipped.len() < command.volumes.len() || command.volumes.is_empty() {
            return Ok(skipped);
        }
        Err(first_refusal.unwrap_or_else(|| mirror.stale_round()))
    }

    pub(in crate::state) fn skip_member(&mut self, time_ms: u64, command: &SkipMember) -> Result<Outcome, Refusal> {
        self.change_mirror(time_ms, &command.round.mirror, |state, mirror| {
            state.check_round(mirror, &command.round)?;
            let is_switchover = mirror.ticket.is_some();
            let incoming = mirror.incoming_mut(command.point)?;
            if is_switchover || !incoming.sizes.contains_key(&command.key) {
                return Ok(());
            }
            if incoming.sizes.len() > 1 {
                incoming.sizes.remove(&command.key);
                incoming.names.remove(&command.key);
                incoming.skipped.insert(command.key, command.volume.clone());
            } else if !incoming.skipped.is_empty() {
                // The round fails, and the next one must try the skipped members again.
                incoming.start_over();
            }
            Ok(())
        })
    }

    /// Returns whether the follower has an older copy of member `key`, which is one of the `skipped` volumes.
    pub(super) fn is_left_behind(&self, mirror: &Mirror, skipped: &SkippedVolumes, key: u64) -> bool {
        let id = mirror.members.get(&key).filter(|_| skipped.contains_key(&key));
        id.is_some_and(|id| self.volumes[id].last_point().is_some())
    }

    /// Copies what the follower's last point lacks into the memberships, so that the descriptors have it (MR19).
    pub(super) fn record_skipped_in_members(&mut self, mirror: &Mirror) {
        let absent = mirror
            .skipped
            .iter()
            .filter(|(key, _)| !mirror.members.contains_key(key));
        let absent_name = absent
            .map(|(_, it)| &it.name)
            .find(|it| is_name(it, VOLUME_NAME_BYTES_MAX));
        for (key, id) in &mirror.members {
            let old = self.volumes[id].mirror.as_deref().expect("invariant 1");
            let mut new = old.clone();
            new.is_skipped = new.is_retired && mirror.skipped.contains_key(key);
            if let Some(last) = new.last.as_mut().filter(|_| !new.is_retired) {
                last.skipped = mirror.skipped.len() as u32;
                new.absent_name = absent_name.cloned();
            }
            if new == *old {
                continue;
            }
            // No round attaches a member that the point lacks, so a repair worker must deliver its descriptor.
            let is_urgent = new.is_skipped != old.is_skipped;
            let volume = self.member_mut(*id);
            *volume.membership_mut() = new;
            match is_urgent {
                true => volume.revise_urgently(),
                false => volume.revise(),
            }
        }
    }

    /// Returns what the follower's last point lacks according to the memberships, which have no reasons.
    pub(super) fn skipped_from_members(&self, mirror: &Mirror) -> SkippedVolumes {
        let reason = || Refusal::new(Code::Recovering, "the reason was lost with the metadata");
        let mut skipped = SkippedVolumes::new();
        let (mut count, mut absent_name) = (0, None);
        for (key, volume) in self.mirror_members(mirror) {
            let member = volume.mirror.as_deref().expect("invariant 1");
            if member.is_skipped {
                skipped.insert(key, SkippedVolume::of(volume, reason()));
            } else if let Some(last) = member.last.filter(|_| !member.is_retired) {
                count = count.max(last.skipped as usize);
                absent_name = absent_name.or(member.absent_name.as_deref());
            }
        }
        let absent = count.min(MIRROR_VOLUMES_MAX).saturating_sub(skipped.len());
        for key in (0..).filter(|key| !mirror.members.contains_key(key)).take(absent) {
            let name = absent_name.take().unwrap_or(UNKNOWN_NAME).to_string();
            let reason = reason().into();
            skipped.insert(key, SkippedVolume { name, reason });
        }
        skipped
    }

    /// Returns the point that a follower keeps when it commits one that lacks the `skipped` volumes (MR20).
    pub(super) fn point_to_keep(&self, mirror: &Mirror, skipped: &SkippedVolumes) -> Option<Point> {
        let has_gap = |skipped: &SkippedVolumes| skipped.keys().any(|key| self.is_left_behind(mirror, skipped, *key));
        let kept = match has_gap(&mirror.skipped) {
            // A recovery keeps only the last point.
            true => mirror.points.first().filter(|_| mirror.points.len() > 1),
            false => mirror.points.last(),
        };
        kept.filter(|_| has_gap(skipped)).cloned()
    }
}
