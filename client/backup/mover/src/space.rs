//! The space in backup stores: frees that of dead jobs during a sweep, and reports sizes to the metadata leader.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::MetaClient;
use cairn_api::internal::{
    self, FinishJobRequest, GetSeriesStateRequest, MoverJob, ReportStoreUsageRequest, SeriesState,
};
use cairn_api::limits::USAGE_SERIES_MAX;
use cairn_backup::limits::RUN_ABANDONED_AFTER;
use cairn_backup::{Error, ErrorKind, Result, Series, SeriesId, SeriesSize, Store, SweepReport};
use cairn_proto::ids::VolumeId;
use cairn_stores::Remote;
use futures_util::{StreamExt as _, stream};

use crate::job::Job;
use crate::job_error::JobError;
use crate::limits::{CHECKPOINT_KEPT, SERIES_AT_ONCE};

/// The settings of one sweep.
#[derive(Clone, Copy)]
pub(crate) struct SweepPolicy<'a> {
    order: &'a MoverJob,
    /// The cluster that has ordered the sweep, which knows whether its own jobs are still running.
    meta: Option<&'a MetaClient>,
    grace: Duration,
}

impl<'a> SweepPolicy<'a> {
    pub(crate) fn new(remote: &Remote, order: &'a MoverJob, meta: Option<&'a MetaClient>) -> Result<SweepPolicy<'a>> {
        let settings = remote.settings();
        let grace = order.grace_ms.map_or(settings.grace, Duration::from_millis);
        if grace < settings.min_grace {
            let what = format!(
                "the mover allows no grace period below {} s for this store",
                settings.min_grace.as_secs()
            );
            return Err(Error::new(ErrorKind::Refused, what)
                .hint("Use a longer --grace, or lower `min_grace` in the movers' configuration."));
        }
        Ok(SweepPolicy { order, meta, grace })
    }

    /// Sweeps `series`. If a dead job holds space in it or blocks the sweep, ends that job's run and sweeps again.
    pub(crate) async fn sweep(self, store: &Store, series: Series) -> Result<SweepReport> {
        let first = store.sweep(series, self.grace).await?;
        if first.open_run_age.is_none() && first.unfinished_age.is_none() {
            return Ok(first);
        }
        let is_busy = self.is_busy(store, series).await?;
        let requested = self.order.grace_ms.map(Duration::from_millis);
        let is_dead = |age| is_busy == Some(false) || age >= requested.unwrap_or(RUN_ABANDONED_AFTER);
        let is_expired = |age| age >= requested.unwrap_or(CHECKPOINT_KEPT);
        let drop_unfinished = first.unfinished_age.is_some_and(is_expired);
        if is_busy == Some(true) || !first.open_run_age.map_or(drop_unfinished, is_dead) {
            return Ok(first);
        }
        let abandoned_bytes = match store.abandon_runs(series, drop_unfinished).await {
            Ok(bytes) => bytes,
            // A new job has begun, or not even a catalog fits. The sweep of other series may still free space.
            Err(error) if matches!(error.kind, ErrorKind::Superseded | ErrorKind::StoreFull) => {
                let skipped = Some(error.what);
                return Ok(SweepReport { skipped, ..first });
            }
            Err(error) => return Err(error),
        };
        let mut second = store.sweep(series, self.grace).await?;
        second.deleted_bytes += first.deleted_bytes + abandoned_bytes;
        Ok(second)
    }

    /// Returns whether a job is queued or running for `series`. `None` if the series belongs to another cluster, or no
    /// cluster responds.
    async fn is_busy(self, store: &Store, series: Series) -> Result<Option<bool>> {
        let Some(meta) = self.meta else { return Ok(None) };
        let first_owner = (series.id.cluster, series.id.volume);
        let catalog = store.catalog(series).await?;
        let (cluster, volume) = catalog.map_or(first_owner, |it| (it.owner.cluster, it.owner.volume));
        let state = series_state(meta, self.order, series.id, volume).await.ok();
        Ok(state.map(|it| it.busy).filter(|_| cluster == meta.identity().cluster()))
    }
}

async fn series_state(
    meta: &MetaClient,
    order: &MoverJob,
    series: SeriesId,
    owner: VolumeId,
) -> Result<SeriesState, JobError> {
    let request = GetSeriesStateRequest {
        store: order.store.clone(),
        series: series.to_string(),
        volume_id: owner.0,
    };
    Ok(meta.get_series_state(request).await?)
}

/// Reports the size of the series that a backup has written to, whether it has succeeded or not.
pub(crate) async fn report_series(job: &Job, store: &Store, report: &FinishJobRequest) {
    let order = &job.order;
    let meta = &job.mover.meta;
    let first = SeriesId {
        cluster: meta.identity().cluster(),
        volume: VolumeId(order.volume_id),
    };
    let id = report.series.parse().or(order.series.parse()).unwrap_or(first);
    let reported = async {
        let earlier = series_state(meta, order, id, first.volume)
            .await?
            .size
            .unwrap_or_default();
        let earlier = SeriesSize {
            stored_bytes: earlier.stored_bytes,
            settled_run: earlier.settled_run.parse().ok(),
            settled_bytes: earlier.settled_bytes,
        };
        let size = store.measure(id, earlier, report.run.parse().ok()).await?;
        let series = [(id.to_string(), to_message(order.volume.clone(), size))];
        send(job, series.into(), false).await
    };
    log_failure(job, reported).await;
}

/// Reports the sizes of all series in the store.
pub(crate) async fn report_store(job: &Job, store: &Store) {
    let measure = |id: SeriesId| async move {
        // A series with a damaged catalog still takes space.
        let catalog = store.catalog(id.into()).await.ok().flatten();
        let committed = catalog.as_ref().map(|it| it.run);
        let size = store.measure(id, SeriesSize::default(), committed).await?;
        let volume = catalog.map(|it| it.owner.name).unwrap_or_default();
        Ok::<_, Error>((id.to_string(), to_message(volume, size)))
    };
    let reported = async {
        let mut sizes = stream::iter(store.series().await?)
            .map(measure)
            .buffered(SERIES_AT_ONCE);
        let mut page = BTreeMap::new();
        while let Some(size) = sizes.next().await {
            page.extend([size?]);
            if page.len() == USAGE_SERIES_MAX {
                send(job, std::mem::take(&mut page), false).await?;
            }
        }
        send(job, page, true).await
    };
    log_failure(job, reported).await;
}

/// Runs `report`. A failure does not fail the job, because the next sweep measures again.
async fn log_failure(job: &Job, report: impl Future<Output = Result<(), JobError>>) {
    if let Err(error) = report.await {
        tracing::warn!(job = job.order.id, "can't report the store's size: {}", error.message);
    }
}

async fn send(job: &Job, series: BTreeMap<String, internal::SeriesSize>, complete: bool) -> Result<(), JobError> {
    let place = job.mover.stores.get(&job.order.store)?;
    let file_system = place.remote.file_system_space().await?;
    let request = ReportStoreUsageRequest {
        job: job.order.id,
        series,
        complete,
        free_bytes: file_system.map(|it| it.free_bytes),
        total_bytes: file_system.map(|it| it.total_bytes),
        capacity_bytes: place.remote.settings().capacity,
    };
    job.mover.meta.report_store_usage(request).await?;
    Ok(())
}

fn to_message(volume: String, size: SeriesSize) -> internal::SeriesSize {
    internal::SeriesSize {
        volume,
        stored_bytes: size.stored_bytes,
        settled_run: size.settled_run.map(|run| run.to_string()).unwrap_or_default(),
        settled_bytes: size.settled_bytes,
    }
}
