//! Rebuilds mirrors from the descriptors of their members in a metadata recovery (MR11).
//!
//! A backup of the metadata contributes only settings. Its roles and points may be outdated, and an accepted loss
//! changes snapshots. So only a follower's last point survives, and the next round may compare hashes (MR14).

use cairn_api::limits::MIRROR_NAME_BYTES_MAX;
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::VOLUME_NAME_BYTES_MAX;

use super::points::point_name;
use super::settings::default_size_limit;
use super::{Membership, Mirror, MirrorRole, MirrorSettings};
use crate::limits::MIRROR_EVERY_DEFAULT_MS;
use crate::state::history::POINT_SCHEDULE;
use crate::state::is_name;
use crate::state::model::{State, Volume};
use crate::state::volumes::check_size;

impl Membership {
    /// Returns whether a membership from a descriptor has valid values.
    pub(in crate::state) fn is_valid(&self) -> bool {
        is_name(&self.mirror.name, MIRROR_NAME_BYTES_MAX)
            && is_name(&self.peer, MIRROR_NAME_BYTES_MAX)
            && self.absent_name.iter().all(|it| is_name(it, VOLUME_NAME_BYTES_MAX))
            && self
                .last
                .iter()
                .chain(&self.fallback)
                .all(|it| check_size(it.size_bytes).is_ok())
    }
}

impl Volume {
    /// Gives the snapshots of a follower's points what the devices don't know of them, and ends any round.
    fn restore_follower(&mut self) {
        // No guest can hold the volume, so there is no client to wait for.
        self.unclaimed = false;
        self.revoke_round();
        for point in Vec::from_iter(self.kept_points()) {
            let name = self.history.free_name(&point_name(point.id));
            let size_bytes = point.size_bytes.min(self.extent_bytes());
            if let Some(snapshot) = self.history.snapshots.get_mut(&point.layer).filter(|it| !it.is_point()) {
                snapshot.name = name;
                snapshot.schedule = POINT_SCHEDULE.to_string();
                snapshot.size_bytes = size_bytes;
                snapshot.taken_ms = point.taken_ms;
            }
        }
    }
}

impl State {
    /// Reduces each mirror to its settings, at the start of a recovery.
    pub(in crate::state) fn reset_mirrors(&mut self, time_ms: u64) {
        for mut mirror in Vec::from_iter(std::mem::take(&mut self.mirrors.by_name).values().cloned()) {
            mirror.members.clear();
            self.mark_recovered(&mut mirror);
            self.store_mirror(time_ms, mirror);
        }
    }

    fn mark_recovered(&mut self, mirror: &mut Mirror) {
        self.set_role(mirror, MirrorRole::Recovered);
        // The incarnation exceeds every value that the lost metadata has used.
        mirror.epoch = mirror.epoch.max(self.incarnation.0);
        mirror.generation = mirror.generation.max(self.incarnation.0);
        mirror.points.clear();
    }

    /// Returns volume `id`, which a recovery has put back into service with its clones, to its mirror.
    pub(in crate::state) fn rejoin_mirror(&mut self, time_ms: u64, id: VolumeId, has_loss: bool) {
        let Some(member) = self.volumes[&id].mirror.clone() else {
            return self.release_unused_snapshots(time_ms, &Mirror::default(), id);
        };
        let mut mirror = self.mirror_to_rejoin(time_ms, &self.volumes[&id], &member);
        let is_from_backup = mirror.created_ms != time_ms;
        let volume = self.member_mut(id);
        volume.membership_mut().mirror = mirror.to_ref();
        if member.is_follower {
            volume.restore_follower();
        }
        if has_loss {
            let Membership { last, fallback, .. } = volume.membership_mut();
            last.iter_mut().chain(fallback).for_each(|it| it.id = 0);
        }
        mirror.members.insert(member.key, id);
        mirror.peer = member.peer;
        self.mark_recovered(&mut mirror);
        self.choose_recovered_point(&mirror);
        mirror.points = Vec::from_iter(self.complete_point(&mirror).ok());
        mirror.replicated = mirror.points.last().map(|it| (it.id, it.taken_ms));
        mirror.skipped = self.skipped_from_members(&mirror);
        if !is_from_backup {
            mirror.settings.max_size_bytes = default_size_limit(self.mirror_bytes(&mirror));
        }
        self.store_mirror(time_ms, mirror);
    }

    /// Finds or creates the recovered mirror of `member`. It gets another name if its own belongs to another mirror,
    /// or to one that an operator has promoted or demoted without this volume.
    fn mirror_to_rejoin(&self, time_ms: u64, volume: &Volume, member: &Membership) -> Mirror {
        let own = &member.mirror.name;
        let mut names = std::iter::once(own.clone()).chain((2u32..).map(|number| format!("{own:.20}-{number}")));
        let is_same = |it: &Mirror| {
            it.id == member.mirror.id && it.tenant == volume.tenant && !it.members.contains_key(&member.key)
        };
        let fits = |it: &Mirror| it.role == MirrorRole::Recovered && (is_same(it) || it.members.is_empty());
        let name = names
            .find(|name| self.mirrors.by_name.get(name).is_none_or(fits))
            .expect("there are more names than mirrors");
        self.mirrors
            .by_name
            .get(&name)
            .filter(|it| is_same(it))
            .cloned()
            .unwrap_or_else(|| Mirror {
                name,
                id: member.mirror.id,
                tenant: volume.tenant.clone(),
                settings: MirrorSettings {
                    every_ms: MIRROR_EVERY_DEFAULT_MS,
                    ..MirrorSettings::default()
                },
                created_ms: time_ms,
                ..Mirror::default()
            })
    }
}
