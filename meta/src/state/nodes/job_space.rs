//! The space that Cairn's own jobs may take. `meta/DESIGN.md` has the rules RM1 to RM5.

use cairn_api::Code;
use cairn_api::admin::StoredBackup;
use cairn_proto::ids::VolumeId;
use cairn_proto::units::ByteSize;

use crate::limits::{JOB_FULL_PERCENT, JOB_STOP_PERCENT};
use crate::state::backups::RestoreOptions;
use crate::state::mirrors::Mirror;
use crate::state::model::Device;
use crate::state::policy::profiles::Medium;
use crate::state::{Refusal, State};

impl State {
    /// Returns the usage in percent of the fullest device that takes the writes of volume `id`. A device that is down
    /// takes none, and nothing can be freed on it.
    pub(crate) fn fullest_percent(&self, id: VolumeId) -> u64 {
        let members = self
            .groups_of(id)
            .flat_map(|(_, it)| it.in_sync.iter().chain(&it.joining));
        let devices = members.map(|id| &self.devices[id]).filter(|it| !it.unresponsive);
        devices.map(Device::used_percent).max().unwrap_or(0)
    }

    /// Returns whether a device of one of the members of `mirror` is at least `percent` % full.
    pub(crate) fn is_mirror_filled_to(&self, mirror: &Mirror, percent: u64) -> bool {
        mirror.members.values().any(|id| self.fullest_percent(*id) >= percent)
    }

    /// Iterates over the volumes that only a job writes, and whose devices must all reject its new data (rule RM2).
    pub(crate) fn stopped_job_targets(&self) -> impl Iterator<Item = VolumeId> {
        let is_copying = |it: &&Mirror| it.claim.as_ref().is_some_and(|claim| claim.is_writing);
        let followers = self
            .mirrors()
            .values()
            .filter(is_copying)
            .flat_map(|it| it.members.values());
        let stopped = followers
            .copied()
            .filter(|id| self.fullest_percent(*id) >= JOB_STOP_PERCENT);
        self.stopped_imports().chain(stopped)
    }

    /// Iterates over those of the [`stopped_job_targets`](Self::stopped_job_targets) that an import or a restore
    /// writes.
    pub(crate) fn stopped_imports(&self) -> impl Iterator<Item = VolumeId> {
        let unfinished = self.watchlist().unfinished.iter().copied();
        unfinished
            .filter(|id| self.volumes[id].history.import.is_some() && self.fullest_percent(*id) >= JOB_STOP_PERCENT)
    }

    /// Checks that the data of `backup` may fit into a new volume (rule RM5).
    ///
    /// # Errors
    /// `no-space`, or the profile does not exist.
    pub fn check_restore_space(&self, restore: &RestoreOptions, backup: &StoredBackup) -> Result<(), Refusal> {
        let profile = restore.profile.as_ref().map(|name| self.profile(name)).transpose()?;
        let is_encrypted = restore.kek.is_some() || (backup.encrypted && !restore.decrypt);
        let compresses = !is_encrypted && profile.is_none_or(|it| it.compresses);
        let room = self.job_room(profile.and_then(|it| it.medium), profile.map(|it| it.replicas));
        let advice = "free up space, add devices, or choose a --profile with fewer replicas";
        check_fits(backup, backup.data_bytes, compresses, room, advice)
    }

    /// Checks that `backup` may fit into volume `id`, which has `used_bytes` of data (rule RM5). Only a comparison
    /// shows which blocks differ, so this counts the data that the volume can't have already.
    ///
    /// # Errors
    /// `no-space`.
    pub fn check_overwrite_space(&self, id: VolumeId, used_bytes: u64, backup: &StoredBackup) -> Result<(), Refusal> {
        let volume = &self.volumes[&id];
        let mut members = self.groups_of(id).flat_map(|(_, group)| &group.in_sync);
        let medium = members.find_map(|device| self.devices[device].medium());
        let room = self.job_room(medium, Some(volume.replicas));
        let new_bytes = backup.data_bytes.saturating_sub(used_bytes);
        let compresses = self.may_compress(volume);
        check_fits(backup, new_bytes, compresses, room, "free up space, or add devices")
    }

    /// Returns the bytes that a job can store in the pool with the most room, or in that of `medium`.
    fn job_room(&self, medium: Option<Medium>, replicas: Option<u8>) -> u64 {
        let pools = self.pools_up_to(JOB_FULL_PERCENT, |_| false, |_| 0).into_iter();
        let pools = pools.filter(|pool| medium.is_none_or(|it| pool.medium == Some(it)));
        let room = pools.map(|pool| {
            let replicas = replicas.map_or(pool.replicas, u64::from);
            pool.writable_bytes.saturating_mul(pool.replicas) / replicas.max(1)
        });
        room.max().unwrap_or(0)
    }
}

/// Checks that `new_bytes` of the data of `backup` fit into `room` bytes.
fn check_fits(backup: &StoredBackup, new_bytes: u64, compresses: bool, room: u64, advice: &str) -> Result<(), Refusal> {
    let compressed = backup.compressed_bytes.filter(|_| compresses).map(|bytes| {
        let share = u128::from(new_bytes) * u128::from(bytes) / u128::from(backup.data_bytes.max(1));
        share.min(new_bytes.into()) as u64
    });
    if compressed.unwrap_or(new_bytes) <= room {
        return Ok(());
    }
    let compressed = compressed.map(|bytes| format!(" (about {} when compressed)", ByteSize(bytes)));
    let message = format!(
        "the restore adds {} of data{}, but the cluster has free space for only {} until its devices are \
         {JOB_FULL_PERCENT} % full: {advice}",
        ByteSize(new_bytes),
        compressed.unwrap_or_default(),
        ByteSize(room)
    );
    Err(Refusal::new(Code::NoSpace, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::backups::tests::restore;
    use crate::state::history::tests::V;
    use crate::state::tests::{Fixture, device};

    /// Returns a cluster with volume `v`, and one percent of the capacity of a device.
    fn cluster() -> (Fixture, u64) {
        let fixture = Fixture::with_volume();
        let percent = fixture.0.devices[&device(1)].capacity_bytes / 100;
        (fixture, percent)
    }

    #[test]
    fn restore_counts_at_its_compressed_size_unless_the_new_volume_is_encrypted() {
        let (fixture, percent) = cluster();
        let options = restore("v", "new").restore.unwrap();
        let fits = |options: &RestoreOptions, data: u64, compressed: Option<u64>, encrypted| {
            let backup = StoredBackup {
                data_bytes: data * percent,
                compressed_bytes: compressed.map(|it| it * percent),
                encrypted,
                ..StoredBackup::default()
            };
            fixture.0.check_restore_space(options, &backup).is_ok()
        };
        assert!(fits(&options, 89, None, false) && !fits(&options, 90, None, false));
        assert!(fits(&options, 200, Some(89), false) && !fits(&options, 200, Some(90), false));
        assert!(!fits(&options, 200, Some(50), true));
        let mut changed = options.clone();
        changed.decrypt = true;
        assert!(fits(&changed, 200, Some(50), true));
        (changed.decrypt, changed.kek) = (false, Some("kek".into()));
        assert!(!fits(&changed, 200, Some(50), false));
    }

    #[test]
    fn restore_in_place_needs_room_for_the_data_that_the_volume_lacks() {
        let (mut fixture, percent) = cluster();
        fixture.0.devices.change_range(.., |_, it| it.used_bytes = 60 * percent);
        let backup = StoredBackup {
            data_bytes: 50 * percent,
            ..StoredBackup::default()
        };
        let fits = |used: u64| fixture.0.check_overwrite_space(V, used * percent, &backup).is_ok();
        assert_eq!([0, 20, 21, 50].map(fits), [false, false, true, true]);
    }
}
