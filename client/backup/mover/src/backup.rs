//! Mover jobs that read from the cluster: backing up a snapshot, backing up the metadata, and comparing a backup with
//! its volume.

use bytes::Bytes;
use cairn_api::admin::VolumeSelector;
use cairn_api::internal::FinishJobRequest;
use cairn_api::{Code, admin};
use cairn_backup::{
    BackupOutcome, BackupRequest, ErrorKind, Group, Label, Owner, SeriesId, Source, Store, Uuid, VolumeInfo,
};
use cairn_client::Volume;
use cairn_proto::ids::{Layer, VolumeId};

use crate::adapter::{VolumeAdapter, snapshots_of};
use crate::evidence::require_full_backup;
use crate::job::{Job, with_retention};
use crate::job_error::JobError;
use crate::limits::CLOSE_BOUND;
use crate::maintenance::{append_note, catalog_of, confirm, parse, series_of, with_last_run};
use crate::settings;

pub(crate) async fn run(job: &Job, store: &Store, report: &mut FinishJobRequest) -> Result<(), JobError> {
    if job.order.take_back {
        let owner = owner_of(job, job.order.volume_id);
        store.take_back(series_of(&job.order)?, &owner).await?;
    }
    job.mover
        .stores
        .get(&job.order.store)?
        .remote
        .fill_reserve(store)
        .await?;
    let done = match job.order.volume_id {
        0 => back_up_metadata(job, store).await?,
        _ => back_up_volume(job, store, report).await?,
    };
    confirm(report, &done.catalog);
    report.result = Some(admin::JobResult {
        volume_bytes: job.progress.get().read_bytes,
        store_bytes: done.backup.uploaded_bytes,
        lost_bytes: done.backup.lost_bytes,
        note: report.result.take().and_then(|it| it.note),
    });
    for warning in &done.warnings {
        append_note(report, format_args!("warning: {warning}"));
    }
    if done.compared && job.order.volume_id != 0 {
        append_note(
            report,
            "no usable bookmark (change-tracking point) from the last backup, so the entire volume was read and \
             compared",
        );
    }
    Ok(())
}

async fn back_up_volume(job: &Job, store: &Store, report: &mut FinishJobRequest) -> Result<BackupOutcome, JobError> {
    let meta = &job.mover.meta;
    let order = &job.order;
    let volume = meta.get_volume(VolumeSelector::id(order.volume_id).into()).await?;
    let (snapshot, opened) = open_snapshot(job).await?;
    if let Some(why) = &snapshot.freeze_failure {
        append_note(
            report,
            format_args!("warning: the guest's file systems were not frozen: {why}"),
        );
    }
    let info = VolumeInfo {
        size_bytes: snapshot.size_bytes,
        encrypted: volume.key.is_some(),
        settings: settings::encode(job, Some(&volume)).await?,
        domain: Vec::new(),
    };
    let mut request = request(job, parse(&snapshot.id)?, snapshot.taken_unix_ms, info)?;
    if let Some(id) = &snapshot.consistency_group_id {
        request.label.group = Some(Group {
            id: parse(id)?,
            volumes: order.group_volumes,
        });
    }
    crate::sets::add_to_request(order, &mut request, report)?;
    let done = {
        let disk = VolumeAdapter::new(meta, &opened);
        back_up(job, store, &request, &disk)
            .await
            .map_err(|error| disk.root_cause(error))
    };
    close(opened).await;
    done
}

async fn back_up_metadata(job: &Job, store: &Store) -> Result<BackupOutcome, JobError> {
    let file = Bytes::from(job.mover.meta.backup().await?);
    let info = VolumeInfo {
        size_bytes: file.len() as u64,
        encrypted: false,
        settings: settings::encode(job, None).await?,
        domain: Vec::new(),
    };
    // Each attempt reads a different metadata state, so use a random snapshot id to keep it from resuming the previous
    // attempt (BK7).
    let mut request = request(job, Uuid(*cairn_trust::random()), job.order.created_unix_ms, info)?;
    match back_up(job, store, &request, &file).await {
        // An earlier attempt has already written its catalog. Repeating exactly that backup confirms it (BK2).
        Err(taken) if taken.kind == ErrorKind::Exists => {
            let catalog = store.catalog(request.series).await?.ok_or(taken)?;
            request.label = catalog.find(&job.order.backup)?.label.clone();
            Ok(back_up(job, store, &request, &file).await?)
        }
        done => Ok(done?),
    }
}

/// Makes the backup `request`, and applies the retention that the leader has sent last.
async fn back_up(
    job: &Job,
    store: &Store,
    request: &BackupRequest,
    source: &dyn Source,
) -> cairn_backup::Result<BackupOutcome> {
    let (order, latest) = (&job.order, &job.retention);
    let retention = || crate::expiry::retention_of(&with_retention(order, latest));
    store.backup_with(request, source, &job.progress, &retention).await
}

fn request(job: &Job, snapshot: Uuid, taken_unix_ms: u64, volume: VolumeInfo) -> Result<BackupRequest, JobError> {
    let order = &job.order;
    let owner = owner_of(job, job.order.volume_id);
    let schedule = Some(order.schedule.clone()).filter(|name| !name.is_empty());
    Ok(BackupRequest {
        series: match order.series.is_empty() {
            true => with_last_run(
                order,
                SeriesId {
                    cluster: owner.cluster,
                    volume: owner.volume,
                },
            ),
            false => series_of(order)?,
        },
        owner,
        retention: crate::expiry::retention_of(order),
        label: Label {
            name: order.backup.clone(),
            taken_unix_ms,
            snapshot,
            schedule,
            group: None,
            set: None,
        },
        volume,
        full: order.full,
    })
}

pub(crate) fn owner_of(job: &Job, volume_id: u64) -> Owner {
    Owner {
        cluster: job.mover.meta.identity().cluster(),
        cluster_name: job.order.cluster_name.clone(),
        volume: VolumeId(volume_id),
        name: job.order.volume.clone(),
        tenant: Some(job.order.tenant.clone()).filter(|name| !name.is_empty()),
    }
}

/// Compares a backup with its volume, over all blocks that have not been written since the backup.
pub(crate) async fn compare(job: &Job, store: &Store, report: &mut FinishJobRequest) -> Result<(), JobError> {
    let catalog = catalog_of(store, series_of(&job.order)?).await?;
    let volume = &job.order.volume;
    let backup = catalog.find(if job.order.backup.is_empty() {
        cairn_api::names::LATEST
    } else {
        &job.order.backup
    })?;
    let name = &backup.label.name;
    let since = backup.label.snapshot;
    let mut reader = store.reader(catalog.series, backup, false).await?;
    let (_, opened) = open_snapshot(job).await?;
    let disk = VolumeAdapter::new(&job.mover.meta, &opened);
    if !disk.has_base(since).await.map_err(|error| disk.root_cause(error))? {
        let message = format!(
            "can't compare volume `{volume}` with backup `{name}`, because it has no usable bookmark \
             (change-tracking point) for it: create a new backup and verify that one"
        );
        return Err(JobError::new(Code::MarkUnusable, message));
    }
    let compared = reader.compare(&disk, Some(since), &job.progress).await;
    let differing = compared.map_err(|error| disk.root_cause(error))?;
    drop(disk);
    close(opened).await;
    report.result.get_or_insert_default().volume_bytes = job.progress.get().read_bytes;
    if differing.bytes == 0 {
        return Ok(());
    }
    let message =
        format!("backup {volume}@{name} differs from the volume ({differing}): create a new backup with --full");
    require_full_backup(report, catalog.series, volume, &message);
    Err(JobError::new(Code::BackupDamaged, message))
}

async fn open_snapshot(job: &Job) -> Result<(admin::Snapshot, Volume), JobError> {
    let id = job.order.volume_id;
    let layer = job.order.layer;
    let found = snapshots_of(&job.mover.meta, id)
        .await?
        .find(|it| it.layer == layer && !it.bookmark);
    let gone = || {
        JobError::new(
            Code::SnapshotNotFound,
            "the snapshot that this job was reading was deleted: start the job again",
        )
    };
    let snapshot = found.ok_or_else(gone)?;
    let name = format!("{}@{}", snapshot.volume, snapshot.name);
    let opened = job.start_client().await?.open_read_only(&name).await?;
    if opened.id() != (VolumeId(id), Some(Layer(layer))) {
        return Err(JobError::new(
            Code::Busy,
            format!("snapshot {name} was just replaced by another snapshot with the same name"),
        ));
    }
    Ok((snapshot, opened))
}

/// Closes the snapshot that a job has read. Must precede the job's final report, because the metadata leader deletes
/// the snapshot when it receives that report.
async fn close(snapshot: Volume) {
    let _ = tokio::time::timeout(CLOSE_BOUND, snapshot.close()).await;
}
