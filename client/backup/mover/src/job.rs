//! Runs one mover job: retries it after transient failures, and reports the result to the metadata leader.

use std::cell::Cell;
use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Instant;

use cairn_api::Code;
use cairn_api::admin::JobKind;
use cairn_api::internal::SaveCheckpointRequest;
use cairn_api::internal::{FinishJobRequest, JobRetention, KnownSeries, ListLastRunsRequest, MoverJob};
use cairn_backup::{Cursor, ErrorKind, SeriesId};
use cairn_backup::{Progress, Store, Tuning};
use cairn_client::Client;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::checkpoint::Checkpoints;
use crate::evidence::{record_findings, report_key_damage};
use crate::job_error::JobError;
use crate::limits::{
    ATTEMPT_PAUSE, CALL_PAUSE, CHECKPOINT_INTERVAL, CHECKPOINT_PART_BYTES_MIN, CHECKPOINT_PARTS, CHECKPOINT_POLL,
};
use crate::retry::Retries;
use crate::stores::lock;
use crate::{Mover, backup, maintenance, restore, space};

pub(crate) struct Job {
    pub(crate) mover: Mover,
    pub(crate) mover_id: u64,
    pub(crate) order: MoverJob,
    pub(crate) progress: Arc<Progress>,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) retries: Arc<Mutex<Retries>>,
    pub(crate) retention: SharedRetention,
    /// The job's position when its progress was last checked.
    position: Mutex<Position>,
    /// The cluster client of the current attempt, if one has been started.
    client: Cell<Option<Client>>,
    /// Whether the job's final report to the metadata leader is in flight. On receiving it the leader removes the job
    /// from its list, possibly before its response arrives here, and that removal must not be taken for a cancellation.
    is_reporting: Cell<bool>,
    /// The store as the current attempt has opened it. It holds the damage that the attempt has met.
    store: Cell<Option<Store>>,
}

/// The fields `keep` and `retention` of a job, as the leader has sent them in its latest response.
pub(crate) type SharedRetention = Arc<Mutex<(u32, Option<JobRetention>)>>;

/// The last complete series, the cursor, and the highest offset that any attempt of a backup has reached. Repeated work
/// changes none of them.
type Position = (Option<SeriesId>, Cursor, u64);

/// Returns `order` with the latest `retention`. A job deletes by that, and not by the one it began with (rule SC6).
pub(crate) fn with_retention(order: &MoverJob, retention: &SharedRetention) -> MoverJob {
    let (keep, retention) = lock(retention).clone();
    MoverJob {
        keep,
        retention,
        ..order.clone()
    }
}

impl Job {
    pub(crate) fn new(mover: Mover, mover_id: u64, mut order: MoverJob) -> Job {
        let progress = Arc::<Progress>::default();
        let retries = Retries::new(order.kind(), order.checkpoint.is_some(), Instant::now());
        let checkpoints = Checkpoints::resume(order.checkpoint.take().unwrap_or_default(), &progress);
        let position = (checkpoints.finished_series(), progress.cursor(), 0);
        Job {
            mover,
            mover_id,
            retention: Arc::new(Mutex::new((order.keep, order.retention.clone()))),
            order,
            progress,
            checkpoints,
            retries: Arc::new(Mutex::new(retries)),
            position: Mutex::new(position),
            client: Cell::default(),
            is_reporting: Cell::default(),
            store: Cell::default(),
        }
    }

    /// Runs the job until the metadata leader has received its result, or until it is cancelled by dropping the sender
    /// of `unwanted`.
    pub(crate) async fn run(&self, unwanted: oneshot::Receiver<Infallible>) {
        let MoverJob {
            id,
            store,
            volume,
            backup,
            ..
        } = &self.order;
        let kind = format!("{:?}", self.order.kind()).to_lowercase();
        tracing::info!(job = id, store, volume, backup, "{kind} job started");
        let stopped = async {
            let _ = unwanted.await;
            while self.is_reporting.get() {
                sleep(CALL_PAUSE).await;
            }
        };
        let result = tokio::select! {
                    result = self.run_with_retries() => result,
                    () = stopped => "stopped",
        never = self.save_checkpoints() => match never {},
                };
        tracing::info!(job = id, "{kind} {result}");
        metrics::counter!("cairn_mover_jobs_total", "kind" => kind, "result" => result).increment(1);
        self.stop_client().await;
    }

    fn check_progress(&self) {
        let mut last = lock(&self.position);
        let offset = match self.order.kind() {
            JobKind::Backup => self.progress.get().done_bytes.max(last.2),
            _ => 0,
        };
        let position = (self.checkpoints.finished_series(), self.progress.cursor(), offset);
        if *last != position {
            *last = position;
            lock(&self.retries).record_progress(Instant::now());
        }
    }

    /// Sends the job's checkpoint to the leader whenever enough work or time has accumulated. The checkpoint of a
    /// backup is empty, and only shows the next mover that the job has begun.
    async fn save_checkpoints(&self) -> Infallible {
        let mut saved = None;
        let mut checked_at = Instant::now();
        let mut checked_bytes = 0;
        loop {
            sleep(CHECKPOINT_POLL).await;
            self.check_progress();
            let status = self.progress.get();
            let part_bytes = CHECKPOINT_PART_BYTES_MIN.max(status.total_bytes / CHECKPOINT_PARTS);
            let is_due =
                checked_at.elapsed() >= CHECKPOINT_INTERVAL || status.transferred_bytes >= checked_bytes + part_bytes;
            if !is_due || !lock(&self.retries).has_begun() {
                continue;
            }
            let checkpoint = Some(self.checkpoints.current(&self.progress));
            if checkpoint == saved {
                continue;
            }
            checked_at = Instant::now();
            checked_bytes = status.transferred_bytes;
            let request = SaveCheckpointRequest {
                mover: self.mover_id,
                id: self.order.id,
                checkpoint: checkpoint.clone(),
            };
            match self.mover.meta.save_checkpoint(request).await {
                Ok(_) => saved = checkpoint,
                Err(error) if error.code == Code::JobNotFound => {}
                Err(error) => tracing::warn!(job = self.order.id, "can't store the job's checkpoint: {error}"),
            }
        }
    }

    async fn run_with_retries(&self) -> &'static str {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut report = FinishJobRequest {
                mover: self.mover_id,
                id: self.order.id,
                ..self.checkpoints.report()
            };
            let fault = match catch_panic(self.attempt(&mut report)).await {
                Ok(()) => return "done",
                Err(fault) if fault.code == Code::JobNotFound => return "stopped",
                Err(fault) => fault,
            };
            tracing::warn!(
                job = self.order.id,
                attempts,
                code = fault.code.as_str(),
                "{}",
                fault.message
            );
            self.stop_client().await;
            self.check_progress();
            let pause = lock(&self.retries).record_failure(&fault, Instant::now());
            let Some(pause) = pause else {
                report.failure = Some(fault.into());
                if let Err(refusal) = self.send(&report).await {
                    tracing::warn!(
                        job = self.order.id,
                        "can't report the job's failure to the metadata servers: {}",
                        refusal.message
                    );
                    sleep(ATTEMPT_PAUSE).await;
                }
                return "failed";
            };
            metrics::counter!("cairn_mover_retries_total").increment(1);
            sleep(pause).await;
        }
    }

    async fn attempt(&self, report: &mut FinishJobRequest) -> Result<(), JobError> {
        let order = &self.order;
        let store = self
            .open_store(order.restore.as_ref().and_then(|it| it.as_of_unix_ms))
            .await?;
        report.store_id = store.id().to_string();
        self.store.set(Some(store.clone()));
        match order.kind() {
            JobKind::Backup => {
                let result = backup::run(self, &store, report).await;
                if !result.as_ref().is_err_and(|fault| fault.code == Code::StoreUnreachable) {
                    space::report_series(self, &store, report).await;
                }
                result?;
            }
            JobKind::Restore if order.restore.as_ref().is_some_and(|it| it.now) => {
                return crate::instant::run(self, &store, report).await;
            }
            JobKind::Restore => return restore::run(self, &store, report).await,
            JobKind::Delete => maintenance::delete(&store, order, report).await?,
            JobKind::Verify => {
                let known = self.known_series().await?;
                maintenance::verify(&store, order, &known, &self.progress, &self.checkpoints, report).await?;
                self.checkpoints.verdict()?;
                if order.against_volume {
                    backup::compare(self, &store, report).await?;
                }
            }
            JobKind::Sweep => {
                let place = self.mover.stores.get(&order.store)?;
                let known = self.known_series().await?;
                let meta = Some(&self.mover.meta);
                let checkpoints = &self.checkpoints;
                let result = maintenance::sweep(&store, &place.remote, meta, order, &known, checkpoints, report).await;
                if !result.as_ref().is_err_and(|error| error.kind == ErrorKind::Unreachable) {
                    space::report_store(self, &store).await;
                }
                result?;
                self.checkpoints.verdict()?;
            }
            JobKind::Expire => crate::expiry::run(self, &store, report).await?,
            JobKind::Unspecified => {
                return Err(JobError::new(
                    Code::JobFailed,
                    "this job requires a newer version of the mover (backup service): upgrade the mover",
                ));
            }
        }
        self.send(report).await
    }

    /// Fetches from the metadata servers the list of volumes whose backups should be in the store, so that a store-wide
    /// job can detect missing ones. Empty if the job covers only one volume's backups.
    async fn known_series(&self) -> Result<Vec<KnownSeries>, JobError> {
        let mut known = Vec::new();
        let mut next = self.order.series.is_empty().then_some(0);
        while let Some(from_volume_id) = next {
            let store = self.order.store.clone();
            let page = self
                .mover
                .meta
                .list_last_runs(ListLastRunsRequest { store, from_volume_id })
                .await?;
            known.extend(page.series);
            next = page.next_volume_id;
        }
        Ok(known)
    }

    /// Sends the job's final report to the metadata leader, retrying for as long as there is no leader. Waiting is
    /// harmless: the work is done, and without a leader the job cannot be reassigned to another worker. First records
    /// the damage that the job has met, whether it has succeeded or not (BI4).
    pub(crate) async fn send(&self, report: &FinishJobRequest) -> Result<(), JobError> {
        let mut report = report.clone();
        if let Some(store) = self.store.take() {
            record_findings(&store, &mut report).await;
        }
        let place = self.mover.stores.get(&self.order.store).ok();
        let key_damage = place.as_ref().and_then(|place| place.unreported_key_damage());
        if let Some(what) = &key_damage {
            report_key_damage(&mut report, what);
        }
        self.deliver(&report).await?;
        if let Some((place, what)) = place.zip(key_damage) {
            place.mark_reported(&what);
        }
        Ok(())
    }

    async fn deliver(&self, report: &FinishJobRequest) -> Result<(), JobError> {
        self.mover.stores.count_traffic();
        loop {
            self.is_reporting.set(true);
            let response = self.mover.meta.finish_job(report.clone()).await;
            self.is_reporting.set(false);
            match response.map_err(JobError::from) {
                Err(fault) if fault.is_retryable() => sleep(ATTEMPT_PAUSE).await,
                response => return response.map(drop),
            }
        }
    }

    async fn open_store(&self, as_of_unix_ms: Option<u64>) -> Result<Store, JobError> {
        let place = self.mover.stores.get(&self.order.store)?;
        let store = place
            .open(&self.mover.keys, &self.order.store_id, as_of_unix_ms)
            .await?
            .at_level(self.mover.meta.cluster_level())
            .with_version(cairn_api::version());
        Ok(match self.mover.commit_interval {
            Some(commit_interval) => store.with_tuning(Tuning {
                commit_interval,
                ..Tuning::default()
            }),
            None => store,
        })
    }

    /// Returns the text that identifies this job to users as the client that has a volume attached: job id, worker name
    /// and process id.
    pub(crate) fn description(&self) -> String {
        format!(
            "job {} of mover {:.64} (process {})",
            self.order.id,
            self.mover.name,
            std::process::id()
        )
    }

    /// Starts a cluster client. Each attempt gets a new one, so that no I/O of an earlier attempt is still in flight.
    pub(crate) async fn start_client(&self) -> Result<Client, JobError> {
        let client =
            Client::start_in_background(self.mover.meta.clone(), &self.description(), self.mover.keys.clone()).await;
        let client = client.map_err(|error| JobError::new(Code::Unreachable, error.to_string()))?;
        self.client.set(Some(client.clone()));
        Ok(client)
    }

    pub(crate) async fn stop_client(&self) {
        if let Some(client) = self.client.take() {
            // Shutting down only detaches. If it fails, the leader treats the client as dead.
            let _ = client.shut_down().await;
        }
    }
}

/// Runs `attempt` and converts a panic into a job failure. Otherwise the failure would never be reported, and the
/// metadata leader would keep reassigning the job forever.
async fn catch_panic(attempt: impl Future<Output = Result<(), JobError>>) -> Result<(), JobError> {
    let mut attempt = Box::pin(attempt);
    let bug = |_| {
        Poll::Ready(Err(JobError::new(
            Code::JobFailed,
            "internal error in the mover (backup service): report this bug, and include the mover's log",
        )))
    };
    std::future::poll_fn(|cx| catch_unwind(AssertUnwindSafe(|| attempt.as_mut().poll(cx))).unwrap_or_else(bug)).await
}
