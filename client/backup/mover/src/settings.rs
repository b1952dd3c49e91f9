//! Stores a volume's settings in its backups, and gives them to the volume that replaces it (ID4).

use cairn_api::Code;
use cairn_api::admin::{self, ListSchedulesRequest, Schedule, VolumeSettings};
use cairn_api::internal::FinishJobRequest;
use cairn_api::internal::finish_job_request::Kept;
use cairn_backup::{Backup, Catalog, ErrorKind, Store, VolumeInfo};
use prost::Message as _;

use crate::job::Job;
use crate::job_error::JobError;
use crate::maintenance::append_note;

/// Encodes the settings of `volume` for its manifest, or those of the metadata for `None`.
pub(crate) async fn encode(job: &Job, volume: Option<&admin::Volume>) -> Result<Vec<u8>, JobError> {
    let names = &job.order.cluster_schedules;
    let mut cluster_schedules = match names.is_empty() {
        true => Vec::new(),
        false => cluster_schedules(job).await?,
    };
    cluster_schedules.retain(|it| names.contains(&it.name));
    let settings = VolumeSettings {
        cluster_schedules,
        cluster_id: job.mover.meta.identity().cluster().to_string(),
        store: job.order.store.clone(),
        volume: volume.map(|it| it.name.clone()).unwrap_or_default(),
        identity: volume.map(admin::Volume::identity),
        ..volume.map(VolumeSettings::of).unwrap_or_default()
    };
    Ok(settings.encode_to_vec())
}

/// Returns the settings with which a restore of `backup` creates its volume. Fails if they are malformed.
pub(crate) fn creation(backup: &VolumeInfo) -> Result<admin::CreateVolumeRequest, JobError> {
    let settings = VolumeSettings::decode(&backup.settings[..]).map_err(|error| {
        JobError::new(
            Code::BackupDamaged,
            format!("the backup's settings are malformed: {error}"),
        )
    })?;
    // No mover stores these. Whoever else can write to the store must not bypass a limit or select a schedule.
    Ok(admin::CreateVolumeRequest {
        force: false,
        labels: Default::default(),
        group_bytes: 0,
        serial: None,
        ..settings.creation.unwrap_or_default()
    })
}

async fn cluster_schedules(job: &Job) -> Result<Vec<Schedule>, JobError> {
    Ok(job.mover.meta.list_schedules(ListSchedulesRequest {}).await?.schedules)
}

/// Returns the settings of the newest readable backup that the cluster of `backup` has made, from `backup` on. An
/// older backup would lack the schedules that were added since. `name` is this cluster's name for the store.
pub(crate) async fn read(
    store: &Store,
    name: &str,
    catalog: &Catalog,
    backup: &Backup,
) -> cairn_backup::Result<Option<VolumeSettings>> {
    let is_candidate = |it: &&Backup| it.run >= backup.run && catalog.cluster_of(it) == catalog.cluster_of(backup);
    for candidate in catalog.backups.iter().rev().filter(is_candidate) {
        match store.reader(catalog.series, candidate, false).await {
            Ok(reader) => return Ok(VolumeSettings::from_backup(&reader.volume().settings, name)),
            Err(error) if error.kind == ErrorKind::Damaged => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Gives the restored volume `volume_id` the settings of the original, if the job requests that or if the volume
/// replaces the original. A refused setting does not fail the job, because the data matters more; the job's note
/// names it.
pub(crate) async fn restore(
    job: &Job,
    store: &Store,
    catalog: &Catalog,
    backup: &cairn_backup::Backup,
    volume_id: u64,
    report: &mut FinishJobRequest,
) -> Result<(), JobError> {
    let order = &job.order;
    let cluster = job.mover.meta.identity().cluster();
    let found = read(store, &order.store, catalog, backup).await?;
    let mut settings = found.unwrap_or_default();
    let has_its_place = catalog.owner.cluster == cluster && catalog.owner.name == order.volume;
    // The guest in this backup knows the identity of its own time. A later one may be that of a replaced volume.
    let own = store.reader(catalog.series, backup, false).await?;
    let own = VolumeSettings::from_backup(&own.volume().settings, &order.store);
    report.kept = own.and_then(|it| kept_identity(job, catalog, it));
    if !has_its_place && !order.restore.as_ref().is_some_and(|it| it.take_over || it.settings) {
        if !settings.is_default() {
            let text = "the new volume has no labels, limits or schedules; --settings or --take-over restores them";
            append_note(report, text);
        }
        return Ok(());
    }
    let schedules = settings.schedules.iter().chain(&settings.cluster_schedules);
    let configured = schedules.filter(|it| it.store.is_some()).map(|it| &it.name);
    let used = catalog.backups.iter().filter_map(|it| it.label.schedule.as_ref());
    report.former_schedule = configured.chain(used).next().cloned().unwrap_or_default();

    // The original's own cluster lacks a schedule only if an operator has removed it.
    if settings.cluster_id != cluster.to_string() && !settings.cluster_schedules.is_empty() {
        let existing = cluster_schedules(job).await?;
        for schedule in std::mem::take(&mut settings.cluster_schedules) {
            if existing.iter().all(|it| it.name != schedule.name) {
                let name = &schedule.name;
                append_note(
                    report,
                    format_args!("this cluster lacks schedule `{name}`, so it is set on the volume"),
                );
                settings.schedules.push(for_one_volume(schedule));
            }
        }
    }
    for message in job.mover.meta.apply_settings(volume_id, &settings).await? {
        append_note(report, format_args!("warning: {message}"));
    }
    Ok(())
}

/// Returns what the restored volume keeps of the identity in a backup's `settings` (rules SN2 and SN4). Meta
/// withholds the UUID if the job may not take it from the volume that has it.
fn kept_identity(job: &Job, catalog: &Catalog, settings: VolumeSettings) -> Option<Kept> {
    let original = settings.identity?;
    let options = job.order.restore.as_ref()?;
    let has_its_name = catalog.owner.name == job.order.volume;
    if options.take_over || (has_its_name && catalog.owner.cluster == job.mover.meta.identity().cluster()) {
        return Some(Kept::Identity(original));
    }
    let had_its_name = settings.volume == job.order.volume;
    (has_its_name || had_its_name || options.settings || options.keep_serial).then_some(Kept::Serial(original.serial))
}

/// Removes the selector from a schedule of a cluster.
fn for_one_volume(schedule: Schedule) -> Schedule {
    Schedule {
        label: None,
        all: false,
        ..schedule
    }
}
