//! Runs one mover job: retries it after transient failures, and reports the result to the metadata leader.

use std::cell::Cell;
use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;

use cairn_api::Code;
use cairn_api::admin::JobKind;
use cairn_api::internal::{FinishJobRequest, KnownSeries, ListLastRunsRequest, MoverJob};
use cairn_backup::{Progress, Store, Tuning};
use cairn_client::Client;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::job_error::JobError;
use crate::limits::{ATTEMPT_PAUSE, ATTEMPTS_MAX, CALL_PAUSE};
use crate::{Mover, backup, maintenance, restore};

pub(crate) struct Job {
    pub(crate) mover: Mover,
    mover_id: u64,
    pub(crate) order: MoverJob,
    pub(crate) progress: Arc<Progress>,
    /// The cluster client of the current attempt, if one has been started.
    client: Cell<Option<Client>>,
    /// Whether the job's final report to the metadata leader is in flight. On receiving it the leader removes the job
    /// from its list, possibly before its response arrives here, and that removal must not be taken for a cancellation.
    is_reporting: Cell<bool>,
}

impl Job {
    pub(crate) fn new(mover: Mover, mover_id: u64, order: MoverJob) -> Job {
        Job {
            mover,
            mover_id,
            order,
            progress: Arc::default(),
            client: Cell::default(),
            is_reporting: Cell::default(),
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
        };
        tracing::info!(job = id, "{kind} {result}");
        metrics::counter!("cairn_mover_jobs_total", "kind" => kind, "result" => result).increment(1);
        self.stop_client().await;
    }

    async fn run_with_retries(&self) -> &'static str {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut report = FinishJobRequest {
                mover: self.mover_id,
                id: self.order.id,
                ..Default::default()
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
            if !fault.is_retryable() || attempts == ATTEMPTS_MAX {
                self.mover
                    .stores
                    .get(&self.order.store)
                    .iter()
                    .for_each(|place| place.close());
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
            }
            metrics::counter!("cairn_mover_retries_total").increment(1);
            sleep(ATTEMPT_PAUSE * attempts).await;
        }
    }

    async fn attempt(&self, report: &mut FinishJobRequest) -> Result<(), JobError> {
        let order = &self.order;
        let store = self
            .open_store(order.restore.as_ref().and_then(|it| it.as_of_unix_ms))
            .await?;
        report.store_id = store.id().to_string();
        match order.kind() {
            JobKind::Backup => backup::run(self, &store, report).await?,
            JobKind::Restore => return restore::run(self, &store, report).await,
            JobKind::Delete => maintenance::delete(&store, order, report).await?,
            JobKind::Verify => {
                maintenance::verify(&store, order, &self.known_series().await?, &self.progress, report).await?;
                if order.against_volume {
                    backup::compare(self, &store, report).await?;
                }
            }
            JobKind::Sweep => {
                let place = self.mover.stores.get(&order.store)?;
                let known = self.known_series().await?;
                maintenance::sweep(&store, &place.remote, order, &known, report).await?;
            }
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
    /// harmless: the work is done, and without a leader the job cannot be reassigned to another worker.
    pub(crate) async fn send(&self, report: &FinishJobRequest) -> Result<(), JobError> {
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
        let client = client.map_err(|error| JobError::new(Code::JobFailed, error.to_string()))?;
        self.client.set(Some(client.clone()));
        Ok(client)
    }

    async fn stop_client(&self) {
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
