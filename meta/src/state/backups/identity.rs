//! Moves a disk identity together with a backup series: in a take-over, and back (rule SN2).

use cairn_proto::identity::DiskIdentity;
use cairn_proto::ids::{DiskUuid, VolumeId};
use cairn_proto::planted::Planted;

use super::{FinishJob, JobResult, JobSpec};
use crate::state::State;
use crate::state::identity::IdentitySource;
use crate::state::model::Volume;

impl State {
    /// Gives volume `id` its identity from `source`, as far as the job `spec` may take that from other volumes.
    pub(super) fn restore_identity(&mut self, time_ms: u64, spec: &JobSpec, id: VolumeId, source: IdentitySource) {
        let source = match source {
            IdentitySource::Inherited(original) if self.uuid_keeper(spec, id, original.uuid).is_some() => {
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
        let uuid = volume.identity.uuid;
        let may_take = self.uuid_keeper(spec, id, lost.uuid).is_none();
        if uuid == lost.uuid && (may_take || !volume.is_replaced) {
            self.set_replaced(id, false);
        } else if self.is_identity_unused(id) {
            let identity = if may_take { lost } else { DiskIdentity { uuid, ..lost } };
            self.change_identity(time_ms, id, IdentitySource::Inherited(identity));
            self.outdate_backups(id);
            if !may_take {
                // The record stays, for the job's warning and for a later attempt.
                return;
            }
        } else {
            return;
        }
        self.note_lost_identities(spec, id);
        let series = self.backups.series_mut(&spec.store, id).expect("it was just found");
        series.lost_identity = None;
    }

    /// Adds a warning to the result of job `spec` if it has taken a series over or back without the identity.
    pub(super) fn warn_of_lost_identity(&self, spec: &JobSpec, finish: &FinishJob, end: &mut JobResult) {
        if let Some(warning) = self
            .take_back_warning(spec)
            .or_else(|| self.take_over_warning(spec, finish))
        {
            let separator = if end.note.is_empty() { "" } else { "; " };
            end.note = format!("warning: {warning}{separator}{}", end.note);
        }
    }

    fn take_back_warning(&self, spec: &JobSpec) -> Option<String> {
        let (id, lost) = self.identity_to_take_back(spec)?;
        // A follower has the identity of its primary.
        if !self.volumes[&id].shows_identity() {
            return None;
        }
        Some(match self.describe_uuid_keeper(spec, id, lost.uuid) {
            Some(keeper) => format!(
                "the volume did not get its UUID back, because {keeper} has it: if NVMe hosts need that UUID, repeat \
                 the command once that volume is deleted or demoted"
            ),
            None => format!(
                "the volume is in use, so it did not get its UUID and its serial number {} back: stop its guest, deny \
                 its NVMe hosts, and repeat the command",
                lost.serial
            ),
        })
    }

    fn take_over_warning(&self, spec: &JobSpec, finish: &FinishJob) -> Option<String> {
        let takes_over = spec.restore.as_ref()?.take_over;
        let Some(IdentitySource::Inherited(original)) = finish.identity.filter(|_| takes_over) else {
            return None;
        };
        let keeper = self.describe_uuid_keeper(spec, finish.restored, original.uuid)?;
        Some(format!(
            "the volume has a new UUID, because {keeper} has that of the backup: NVMe hosts see another disk"
        ))
    }

    fn describe_uuid_keeper(&self, spec: &JobSpec, id: VolumeId, uuid: DiskUuid) -> Option<String> {
        let keeper = self.uuid_keeper(spec, id, uuid)?;
        Some(match keeper.tenant == self.volumes[&id].tenant {
            true => format!("volume `{}`", keeper.name),
            false => "a volume of another tenant".to_string(),
        })
    }

    fn identity_to_take_back(&self, spec: &JobSpec) -> Option<(VolumeId, DiskIdentity)> {
        let id = spec
            .owner
            .filter(|id| spec.takes_back() && self.volumes.contains_key(id))?;
        Some((id, self.backups.series_in(&spec.store, id)?.lost_identity?))
    }

    /// Returns a volume from which the job `spec` may not take `uuid` for volume `id`. Only a job that takes a series
    /// may take it from a live volume, and only from the present and former owners of that series, because they can
    /// take both back. No job takes it from another tenant (rule SN6).
    fn uuid_keeper(&self, spec: &JobSpec, id: VolumeId, uuid: DiskUuid) -> Option<&Volume> {
        if self.planted.is(Planted::AnyRestoreTakesUuid) {
            return None;
        }
        let tenant = &self.volumes.get(&id)?.tenant;
        let takes_series = spec.takes_back() || spec.restore.as_ref().is_some_and(|it| it.take_over);
        self.volumes_with(uuid).find_map(|(other, it)| {
            let yields =
                it.trash.is_some() || (takes_series && (it.is_follower() || self.has_owned_series(spec, other)));
            (other != id && (!yields || it.tenant != *tenant)).then_some(it)
        })
    }

    fn has_owned_series(&self, spec: &JobSpec, id: VolumeId) -> bool {
        let series = self.backups.series_in(&spec.store, id);
        spec.owner == Some(id) || series.is_some_and(|it| it.id == spec.series)
    }

    /// Remembers the identity that volume `id` loses to a promoted volume, so that a take-back can return it.
    pub(in crate::state) fn note_identity_lost_to_promotion(&mut self, id: VolumeId) {
        let identity = self.volumes[&id].identity;
        for store in Vec::from_iter(self.backups.series_of(id).map(|(store, _)| store.to_string())) {
            let series = self.backups.series_mut(&store, id).expect("it was just found");
            series.lost_identity = Some(identity);
        }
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
