//! The job of `restore --now`. It copies no data: it creates the volume, and tells the leader which backup is its
//! origin. `origins` then serves that backup.

use cairn_api::Code;
use cairn_api::admin::VolumeSelector;
use cairn_api::internal::{FinishJobRequest, OriginLink};
use cairn_backup::{Catalog, RunId, SeriesId, Store};
use cairn_proto::ids::VolumeId;

use crate::backup::owner_of;
use crate::job::Job;
use crate::job_error::JobError;
use crate::maintenance::{append_note, catalog_of, confirm, series_of};
use crate::{restore, settings};

pub(crate) async fn run(job: &Job, store: &Store, report: &mut FinishJobRequest) -> Result<(), JobError> {
    let catalog = catalog_of(store, series_of(&job.order)?).await?;
    let run = match job.order.resumed_volume_id {
        0 => create(job, store, &catalog, report).await?,
        _ => resume(job, store, &catalog, report).await?,
    };
    if let Err(error) = pin(job, store, run, report.restored_volume_id).await {
        let warning = "warning: can't pin the backup, so no other cluster may delete it until the volume is filled";
        append_note(report, format_args!("{warning}: {}", error.message));
    }
    job.send(report).await
}

async fn create(job: &Job, store: &Store, catalog: &Catalog, report: &mut FinishJobRequest) -> Result<RunId, JobError> {
    let options = job.order.restore.clone().unwrap_or_default();
    let backup = catalog.find(&job.order.backup)?;
    let reader = store.reader(catalog.series, backup, false).await?;
    let volume = restore::create(job, reader.volume(), &options, report).await?;
    let key = job
        .mover
        .keys
        .generate_key(job.mover.meta.identity().cluster(), &volume)
        .await;
    let key = key.map_err(|error| {
        let hint = "Add that key to the mover's configuration, or restore with --kek or --decrypt.";
        JobError::new(error.code, format!("{}. {hint}", error.message))
    })?;
    if key.is_some() {
        append_note(
            report,
            "an encrypted volume is filled only while a guest uses it, or by `cairn volume flatten`",
        );
    }
    settings::restore(job, store, catalog, backup, volume.id, report).await?;
    if options.take_over {
        confirm(
            report,
            &store
                .take_over(series_of(&job.order)?, &owner_of(job, volume.id), None)
                .await?,
        );
    }
    report.restored_volume_id = volume.id;
    report.link = Some(OriginLink {
        key,
        ..link_to(backup.run, &backup.label.name)
    });
    Ok(backup.run)
}

/// Finds the backup of an existing volume by its tag, whichever backup of the series the user has named (IR7).
async fn resume(job: &Job, store: &Store, catalog: &Catalog, report: &mut FinishJobRequest) -> Result<RunId, JobError> {
    let volume = job
        .mover
        .meta
        .get_volume(VolumeSelector::id(job.order.resumed_volume_id).into())
        .await?;
    let Some(origin) = &volume.origin else {
        return Err(JobError::new(
            Code::InvalidArgument,
            format!("volume `{}` is already filled", volume.name),
        ));
    };
    let found = match catalog.backups.iter().find(|it| it.run.tag() == origin.cut) {
        Some(backup) => Some((backup.run, backup.label.name.as_str())),
        None => store
            .find_pinned(catalog.series, origin.cut)
            .await?
            .zip(Some("(deleted)")),
    };
    let Some((run, name)) = found else {
        let message = format!(
            "`{}` was not restored from any of these backups of `{}`: check the original's name, --store, --series and \
             --as-of",
            volume.name, catalog.owner.name
        );
        return Err(JobError::new(Code::BackupNotFound, message));
    };
    store.image(catalog.series, run, Default::default()).await?;
    append_note(
        report,
        format_args!("the volume continues with its backup {}@{name}", catalog.owner.name),
    );
    report.restored_volume_id = volume.id;
    report.link = Some(link_to(run, name));
    Ok(run)
}

fn link_to(run: RunId, name: &str) -> OriginLink {
    OriginLink {
        run: run.to_string(),
        backup: name.to_string(),
        tag: run.tag(),
        key: None,
    }
}

async fn pin(job: &Job, store: &Store, run: RunId, volume_id: u64) -> Result<(), JobError> {
    let Job { mover, order, .. } = job;
    // A past state of the store is read-only.
    let present = match order.restore.as_ref().and_then(|it| it.as_of_unix_ms) {
        Some(_) => {
            mover
                .stores
                .get(&order.store)?
                .open(&mover.keys, &order.store_id, None)
                .await?
        }
        None => store.clone(),
    };
    let user = SeriesId {
        cluster: mover.meta.identity().cluster(),
        volume: VolumeId(volume_id),
    };
    Ok(present.pin(series_of(order)?.id, run, user).await?)
}
