//! Moves a disk identity together with a backup series: in a take-over, and back (rule SN2).

use cairn_proto::identity::DiskIdentity;
use cairn_proto::ids::{DiskUuid, VolumeId};
use cairn_proto::planted::Planted;

use super::{JobResult, JobSpec};
use crate::state::State;
use crate::state::identity::IdentitySource;

impl State {
    /// Gives volume `id` its identity from `source`, as far as the job `spec` may take that from other volumes.
    pub(super) fn restore_identity(&mut self, time_ms: u64, spec: &JobSpec, id: VolumeId, source: IdentitySource) {
        let source = match source {
            IdentitySource::Inherited(original) if !self.may_take_uuid(spec, original.uuid) => {
                IdentitySource::WithSerial(original.serial)
            }
            other => other,
        };
        self.change_identity(time_ms, id, source);
        self.note_lost_identities(spec, id);
    }

    /// Returns to a volume the identity that it has lost, if the new job `spec` takes its series back. This can't wait
    /// for the job's end: its backup must have that identity, and it may fail after it has taken the series.
    pub(super) fn take_back_identity(&mut self, time_ms: u64, spec: &JobSpec) {
        let Some((id, lost)) = self.identity_to_take_back(spec) else {
            return;
        };
        let volume = &self.volumes[&id];
        if !volume.shows_identity() {
            return;
        }
        if volume.identity.uuid == lost.uuid && self.may_take_uuid(spec, lost.uuid) {
            self.set_replaced(id, false);
            self.note_lost_identities(spec, id);
        } else if self.is_identity_unused(id) {
            self.restore_identity(time_ms, spec, id, IdentitySource::Inherited(lost));
            self.outdate_backups(id);
        } else {
            return;
        }
        let series = self.backups.series_mut(&spec.store, id).expect("it was just found");
        series.lost_identity = None;
    }

    /// Adds a warning to the result of job `spec` if it has taken a series back without the identity.
    pub(super) fn warn_of_lost_identity(&self, spec: &JobSpec, end: &mut JobResult) {
        if let Some((_, lost)) = self.identity_to_take_back(spec) {
            let separator = if end.note.is_empty() { "" } else { "; " };
            end.note = format!(
                "warning: the volume is in use, so it did not get its UUID and its serial number {} back: stop its \
                 guest, deny its NVMe hosts, and repeat the command{separator}{}",
                lost.serial, end.note
            );
        }
    }

    fn identity_to_take_back(&self, spec: &JobSpec) -> Option<(VolumeId, DiskIdentity)> {
        let id = spec
            .owner
            .filter(|id| spec.takes_back() && self.volumes.contains_key(id))?;
        Some((id, self.backups.series_in(&spec.store, id)?.lost_identity?))
    }

    /// Returns whether the job `spec` may take `uuid` from the volumes that have it. Only a job that takes a series
    /// may, and only from the present and former owners of that series, because they can take both back.
    fn may_take_uuid(&self, spec: &JobSpec, uuid: DiskUuid) -> bool {
        let takes_series = spec.takes_back() || spec.restore.as_ref().is_some_and(|it| it.take_over);
        let mut live = self.volumes_with(uuid).filter(|(_, it)| it.trash.is_none());
        live.all(|(id, it)| takes_series && (it.is_follower() || self.has_owned_series(spec, id)))
            || self.planted.is(Planted::AnyRestoreTakesUuid)
    }

    fn has_owned_series(&self, spec: &JobSpec, id: VolumeId) -> bool {
        let series = self.backups.series_in(&spec.store, id);
        spec.owner == Some(id) || series.is_some_and(|it| it.id == spec.series)
    }

    /// Remembers the identities that other volumes lose to the volume `winner` of job `spec`.
    fn note_lost_identities(&mut self, spec: &JobSpec, winner: VolumeId) {
        let all = self.volumes_with(self.volumes[&winner].identity.uuid);
        let losers = all.filter(|(id, _)| *id != winner && self.has_owned_series(spec, *id));
        for (id, identity) in Vec::from_iter(losers.map(|(id, it)| (id, it.identity))) {
            if let Some(series) = self.backups.series_mut(&spec.store, id) {
                series.lost_identity = Some(identity);
            }
        }
    }
}
