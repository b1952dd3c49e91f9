//! Keeps the settings in a volume's backups up to date, and detects volumes whose scheduled backups have stopped (ID4
//! and ID5).

use cairn_api::names::NO_BACKUP_LABEL;
use cairn_proto::ids::VolumeId;

use super::{BackupRecord, JobKind, Series, no_job};
use crate::state::codec::record;
use crate::state::model::Volume;
use crate::state::{Outcome, Refusal, State};

record! {
    /// Command with which a mover reports that the volume of a restore job replaces one that had scheduled backups.
    /// Idempotent.
    pub struct ExpectBackups {
        /// Id of the open restore job.
        pub job: u64,
        /// Name of a backup schedule of the original volume.
        pub schedule: String,
    }
}

impl State {
    pub(in crate::state) fn expect_backups(
        &mut self,
        time_ms: u64,
        command: &ExpectBackups,
    ) -> Result<Outcome, Refusal> {
        let job = self.backups.open.get(&command.job).ok_or_else(|| no_job(command.job))?;
        let number = self.backups.stores[&job.spec.store].number;
        if let Some(id) = job.partial.filter(|id| self.backup_schedules(*id).is_empty()) {
            let new = || Series {
                since_ms: time_ms,
                ..Series::default()
            };
            let record = BackupRecord {
                backup: String::new(),
                time_ms: 0,
                content: None,
            };
            let series = self.backups.series.get_or_insert_with((id, number), new);
            series.scheduled = [(command.schedule.clone(), record)].into();
        }
        Ok(Outcome::Done)
    }

    /// Makes the schedules of volume `id` back it up again if a command has changed its settings, which were those of
    /// `before`. Otherwise: (1) A volume gets a label or a schedule. (2) Its schedules skip it, because it is not
    /// written. (3) A restore yields the old settings.
    pub(in crate::state) fn follow_settings(&mut self, id: VolumeId, before: Option<&Volume>) {
        let Some((before, after)) = before.zip(self.volumes.get(&id)) else {
            return;
        };
        if after.name == before.name && after.identity == before.identity && after.settings() == before.settings() {
            return;
        }
        self.outdate_backups(id);
    }

    /// Makes the schedules of volume `id` back it up again, even if its data is unchanged.
    pub(in crate::state) fn outdate_backups(&mut self, id: VolumeId) {
        let stores = Vec::from_iter(self.backups.series_of(id).map(|(store, _)| store.to_string()));
        for store in stores {
            let series = self.backups.series_mut(&store, id).expect("it was just found");
            series.scheduled.values_mut().for_each(|it| it.content = None);
        }
        // A running job may have read the settings already, so its backup must not count as current.
        for job in self.backups.open.values() {
            let spec = &job.spec;
            if spec.kind == JobKind::Backup
                && spec.owner == Some(id)
                && !spec.schedule.is_empty()
                && let Some(layer) = job.snapshot
                && let Some(volume) = self.volumes.get_mut(&id)
                && let Some(snapshot) = volume.history.snapshots.get_mut(&layer)
            {
                snapshot.changes = None;
            }
        }
    }

    /// Returns whether volume `id` had scheduled backups in `series`, has no backup schedule now, and is not labelled
    /// as needing none.
    pub(crate) fn is_unscheduled(&self, id: VolumeId, series: &Series) -> bool {
        let (key, value) = NO_BACKUP_LABEL;
        let is_exempt = |volume: &Volume| {
            volume.history.import.is_some()
                || volume.is_follower()
                || volume.attributes.labels.get(key).is_some_and(|it| it == value)
        };
        !series.scheduled.is_empty()
            && self.volumes.get(&id).is_some_and(|it| !is_exempt(it))
            && self.backup_schedules(id).is_empty()
    }

    /// Records that a job has deleted all backups of volume `id` in `store`.
    pub(super) fn forget_backups(&mut self, store: &str, id: VolumeId) {
        let Some(series) = self.backups.series_mut(store, id) else {
            return;
        };
        series.scheduled.clear();
        series.last = None;
        series.lost_bytes = 0;
        series.failure = None;
        let bookmark = series.bookmark.take();
        self.drop_bookmark(id, bookmark);
    }
}
