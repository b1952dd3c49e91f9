//! Restore jobs. A restore imports the backup into a new volume `NAME.restoring`, which the metadata leader renames on
//! success and deletes on failure. `target` has the restores that continue in an existing volume.

use cairn_api::admin::VolumeSelector;
use cairn_api::internal::FinishJobRequest;
use cairn_api::names::RESTORING;
use cairn_api::{Code, MetaClient, admin};
use cairn_backup::{Backup, Label, Sink as _};
use cairn_backup::{Source as _, Store, VolumeInfo};
use cairn_client::Volume;
use cairn_proto::limits::SECTOR_BYTES;

use crate::adapter::VolumeAdapter;
use crate::backup::owner_of;
use crate::job::Job;
use crate::job_error::JobError;
use crate::limits::CLOSE_BOUND;
use crate::maintenance::{append_note, catalog_of, confirm, series_of};
use crate::settings;
use crate::target::{self, Target, TargetSink};

/// Restores a backup, and sends the job's final report.
pub(crate) async fn run(job: &Job, store: &Store, report: &mut FinishJobRequest) -> Result<(), JobError> {
    let meta = &job.mover.meta;
    let options = job.order.restore.clone().unwrap_or_default();
    let series = series_of(&job.order)?;
    let catalog = catalog_of(store, series).await?;
    let backup = match (catalog.find(&job.order.backup), job.progress.cursor().restored_run()) {
        (Ok(backup), _) => backup.clone(),
        // Retention has dropped the backup since the restore began. Its objects stay for the grace period (BK10).
        (Err(_), Some(run)) => Backup {
            run,
            label: Label {
                name: job.order.backup.clone(),
                ..Label::default()
            },
            ..Backup::default()
        },
        (Err(error), None) => return Err(error.into()),
    };
    let mut reader = store.reader(series.id, &backup, options.skip_damaged).await?;
    let target = match target::claim(job, reader.volume(), &options).await? {
        Some(target) => target,
        None => {
            *report = FinishJobRequest {
                result: None,
                ..report.clone()
            };
            let created = create(job, reader.volume(), &options, report).await?;
            Target {
                volume: begin_import(job, &created).await?,
                is_new: true,
                undo_snapshot: None,
            }
        }
    };
    let volume_id = target.volume.id().0.0;
    if volume_id != job.checkpoints.volume_id() {
        job.checkpoints.begin_volume(volume_id, report, &job.progress);
    }
    let disk = VolumeAdapter::new(meta, &target.volume);
    let sink = TargetSink {
        disk: &disk,
        target: &target,
    };
    let restored = reader
        .restore(&sink, &job.progress)
        .await
        .map_err(|error| disk.root_cause(error))?;
    if let Some(snapshot) = &target.undo_snapshot {
        let excess = reader.volume().size_bytes..target.volume.size().0;
        sink.clear(&[excess]).await.map_err(|error| disk.root_cause(error))?;
        let name = target.volume.name();
        append_note(
            report,
            format_args!("to undo this within a day, run `cairn snapshot rollback {name}@{snapshot}`"),
        );
    }
    let result = report.result.get_or_insert_default();
    (result.volume_bytes, result.lost_bytes) = (restored.written_bytes, restored.zeroed.bytes);
    result.store_bytes = job.progress.get().transferred_bytes;
    if restored.zeroed.bytes > 0 {
        append_note(
            report,
            format_args!("unrecoverable data was replaced with zeroes: {}", restored.zeroed),
        );
    }
    if !options.in_place {
        settings::restore(job, store, &catalog, &backup, volume_id, report).await?;
    }
    if options.take_over {
        confirm(report, &store.take_over(series, &owner_of(job, volume_id), None).await?);
    }
    // The report ends the mover's right to release the volume, so the first guest would have to wait for a timeout.
    drop(disk);
    let _ = tokio::time::timeout(CLOSE_BOUND, target.volume.close()).await;
    job.send(&FinishJobRequest {
        restored_volume_id: volume_id,
        ..report.clone()
    })
    .await
}

pub(crate) async fn create(
    job: &Job,
    old: &VolumeInfo,
    options: &admin::RestoreOptions,
    report: &mut FinishJobRequest,
) -> Result<admin::Volume, JobError> {
    let meta = &job.mover.meta;
    let stored = settings::creation(old)?;
    let old_kek = (old.encrypted && !options.decrypt).then(|| stored.kek().to_string());
    let mut request = admin::CreateVolumeRequest {
        name: format!("{}{RESTORING}", job.order.volume),
        tenant: job.order.tenant.clone(),
        size_bytes: old.size_bytes,
        kek: options.kek.clone().or(old_kek),
        profile: options.profile.as_deref().unwrap_or(&stored.profile).to_string(),
        ..stored.clone()
    };
    delete_leftover(meta, &request.name).await?;
    if !request.profile.is_empty() {
        let with_profile = admin::CreateVolumeRequest {
            replicas: 0,
            write_quorum: 0,
            failure_domain: 0,
            ..request.clone()
        };
        match meta.create_volume(with_profile).await {
            Err(error) if error.code == Code::ProfileNotFound && options.profile.is_none() => {}
            result => return Ok(result?),
        }
        let profile = std::mem::take(&mut request.profile);
        append_note(
            report,
            format_args!(
                "profile `{profile}` does not exist in this cluster, so the volume was restored without a profile"
            ),
        );
    }
    meta.create_volume(request).await.map_err(|error| match error.code {
        Code::NotEnoughDevices => JobError::new(
            error.code,
            format!("{}. Alternatively, restore with --profile.", error.message),
        ),
        // A concurrent attempt of this job has just created the volume.
        Code::NameTaken => JobError::new(Code::Busy, error.message),
        _ => error.into(),
    })
}

/// Deletes the volume `name` if an earlier attempt of this restore left it behind. The volume cannot be a user's,
/// because the name was unused when the metadata leader queued the job.
async fn delete_leftover(meta: &MetaClient, name: &str) -> Result<(), JobError> {
    let volume = VolumeSelector::name(name);
    let force = true;
    match meta.delete_volume(admin::DeleteVolumeRequest { volume, force }).await {
        Err(error) if error.code != Code::VolumeNotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// Opens the new volume and marks it as being imported. From then on no guest can use it, and the leader deletes it if
/// the job fails.
async fn begin_import(job: &Job, created: &admin::Volume) -> Result<Volume, JobError> {
    let meta = &job.mover.meta;
    let update = admin::UpdateVolumeRequest {
        volume: VolumeSelector::id(created.id),
        ..Default::default()
    };
    let disturbed = || {
        JobError::new(
            Code::Busy,
            format!("another client took over volume `{}` during the restore", created.name),
        )
    };
    let failed = |error: cairn_api::ClientError| match error.code {
        Code::VolumeNotFound | Code::StaleGeneration => disturbed(),
        _ => error.into(),
    };

    let volume = job.start_client().await?.open(&created.name).await.map_err(|error| {
        let mut fault = JobError::from(error);
        if fault.code == Code::KeyUnavailable {
            fault.message += ". Add that key to the mover's configuration, or restore with --kek or --decrypt.";
        }
        fault
    })?;
    if volume.id().0.0 != created.id {
        return Err(disturbed());
    }
    // The first operation attaches the volume.
    let disk = VolumeAdapter::new(meta, &volume);
    disk.extents(None, 0..SECTOR_BYTES as u64)
        .await
        .map_err(|error| disk.root_cause(error))?;
    drop(disk);
    let held = meta.get_volume(update.volume.clone().into()).await.map_err(failed)?;
    // Check that no other guest has used the volume. A restore writes no zeroes, so that guest's data would remain.
    let own = held
        .attachment
        .filter(|it| it.address == job.description() && held.guest_turn == created.guest_turn + 1);
    let import = Some(admin::ImportStep {
        client_id: own.ok_or_else(disturbed)?.client_id,
        ..Default::default()
    });
    meta.update_volume(admin::UpdateVolumeRequest { import, ..update })
        .await
        .map_err(failed)?;
    Ok(volume)
}
