//! The mover's main loop. It reports progress to the metadata leader, starts the newly assigned jobs and tasks of
//! mirrors, and stops those that are no longer assigned to this mover.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::Mutex;
use std::thread::JoinHandle;
use std::time::Instant;

use cairn_api::limits::JOBS_PER_STORE_MAX;
use cairn_api::{Code, admin, internal};
use cairn_backup::Progress;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::job::{Job, SharedRetention};
use crate::job_error::JobError;
use crate::limits::{CALL_INTERVAL_MIN, CALL_PAUSE, LEAVE_BOUND, QUERIES_MAX, QUERY_BOUND};
use crate::meter::ProgressMeter;
use crate::mirror::{MirrorTasks, Peers};
use crate::origins::OriginServer;
use crate::retry::Retries;
use crate::stores::lock;
use crate::{Mover, maintenance};

impl Mover {
    /// Runs jobs and mirrors until `stop` completes, then stops them so that other workers can take them over.
    /// Requires a multi-threaded tokio runtime.
    pub async fn run(self, stop: impl Future<Output = ()>) {
        let peers = Peers::default();
        let mut work = JobScheduler {
            origins: OriginServer::start(&self),
            tasks: MirrorTasks::new(self.clone(), &peers),
            mover: self.clone(),
            id: u64::from_le_bytes(*cairn_trust::random()),
            jobs: BTreeMap::new(),
            queries: BTreeMap::new(),
        };
        tokio::select! {
            never = work.poll_jobs() => match never {},
            never = peers.serve(&self) => match never {},
            never = self.meta.watch() => match never {},
            () = stop => {}
        }
        drop(peers);
        work.shut_down().await;
    }

    async fn handle_query(&self, query: &internal::CatalogQuery) {
        let listed = timeout(QUERY_BOUND, async {
            let place = self.stores.get(&query.store)?;
            let store = place
                .open_for_list(&self.keys, &query.store_id, query.as_of_unix_ms)
                .await?;
            Ok(maintenance::list(&store, query).await?)
        });
        let late = format!(
            "backup store `{}` is not responding: see the log of mover {}",
            query.store, self.name
        );
        let listed = listed.await.unwrap_or(Err(JobError::new(Code::StoreUnreachable, late)));
        let mut response = listed.unwrap_or_else(|fault| internal::FinishQueryRequest {
            failure: Some(fault.into()),
            ..Default::default()
        });
        response.id = query.id;
        if let Err(error) = self.meta.finish_query(response).await {
            tracing::warn!("can't send the backup list to the metadata servers: {error}");
        }
    }
}

struct JobScheduler {
    mover: Mover,
    id: u64,
    /// Jobs by id. A stopped job stays listed until its thread has exited, so that it never runs twice in one process.
    jobs: BTreeMap<u64, RunningJob>,
    queries: BTreeMap<u64, RunningQuery>,
    origins: Option<OriginServer>,
    tasks: MirrorTasks,
}

struct RunningQuery {
    store: String,
    thread: JoinHandle<()>,
}

struct RunningJob {
    store: String,
    thread: JoinHandle<()>,
    /// Cancellation handle: dropping this sender stops the job.
    cancel: Option<oneshot::Sender<Infallible>>,
    progress: Arc<Progress>,
    retries: Arc<Mutex<Retries>>,
    retention: SharedRetention,
    meter: ProgressMeter,
}

impl JobScheduler {
    async fn poll_jobs(&mut self) -> Infallible {
        let mut complaint = None;
        loop {
            let request = self.build_report();
            let pause = sleep(CALL_INTERVAL_MIN);
            let response = tokio::select! {
                response = self.mover.meta.poll_jobs(request) => response,
                // A command may be waiting for this change, so it replaces the pending poll.
                () = self.tasks.changed() => continue,
            };
            match response {
                Ok(response) => {
                    complaint = None;
                    if let Some(server) = &mut self.origins {
                        server.update(&response.origins);
                    }
                    self.apply(response);
                    pause.await;
                }
                Err(error) => {
                    if complaint.replace(error.code) != Some(error.code) {
                        tracing::warn!("can't fetch jobs from the metadata servers: {error}");
                    }
                    sleep(CALL_PAUSE).await;
                }
            }
        }
    }

    /// Builds the next progress report for the metadata leader, and removes finished jobs from `jobs`. Jobs may be
    /// removed only here, between two requests, or this could happen:
    /// 1. The leader sends a response that lists a job.
    /// 2. The job finishes and is removed.
    /// 3. The response arrives and starts the job again.
    fn build_report(&mut self) -> internal::PollJobsRequest {
        self.jobs.retain(|_, job| !job.thread.is_finished());
        self.queries.retain(|_, query| !query.thread.is_finished());
        metrics::gauge!("cairn_mover_jobs").set(self.jobs.len() as f64);
        self.mover.stores.count_traffic();
        internal::PollJobsRequest {
            mover: self.id,
            host: self.mover.name.clone(),
            stores: self.mover.stores.names(),
            jobs: self.jobs.iter_mut().map(|(id, job)| (*id, job.report())).collect(),
            queries: self.queries.keys().copied().collect(),
            leaving: false,
            restore_address: self.origins.as_ref().map(OriginServer::address).unwrap_or_default(),
            origins: self.origins.as_ref().map(OriginServer::errors).unwrap_or_default(),
            instance_id: cairn_api::instance::of_machine(),
            version: cairn_api::version().to_string(),
            ..self.tasks.report()
        }
    }

    fn apply(&mut self, response: internal::PollJobsResponse) {
        self.tasks.apply(response.tasks);
        for (id, job) in &mut self.jobs {
            job.cancel.take_if(|_| response.jobs.iter().all(|it| it.id != *id));
        }
        // Threads are counted for each store, because those of a hanging store may never exit.
        for order in response.jobs {
            let running = self.jobs.values().filter(|it| it.store == order.store).count();
            if let Some(job) = self.jobs.get(&order.id) {
                *lock(&job.retention) = (order.keep, order.retention);
            } else if running < JOBS_PER_STORE_MAX {
                self.start(order);
            }
        }
        for query in response.queries {
            let running = self.queries.values().filter(|it| it.store == query.store).count();
            if running < QUERIES_MAX && !self.queries.contains_key(&query.id) {
                let id = query.id;
                let mover = self.mover.clone();
                let store = query.store.clone();
                let thread = spawn(async move || mover.handle_query(&query).await);
                self.queries
                    .extend(thread.map(|thread| (id, RunningQuery { store, thread })));
            }
        }
    }

    fn start(&mut self, order: internal::MoverJob) {
        let id = order.id;
        let store = order.store.clone();
        let (wanted, unwanted) = oneshot::channel();
        let job = Job::new(self.mover.clone(), self.id, order);
        let progress = job.progress.clone();
        let retries = job.retries.clone();
        let retention = job.retention.clone();
        if let Some(thread) = spawn(async move || job.run(unwanted).await) {
            self.jobs.insert(
                id,
                RunningJob {
                    store,
                    thread,
                    cancel: Some(wanted),
                    progress,
                    retries,
                    retention,
                    meter: ProgressMeter::default(),
                },
            );
        }
    }

    async fn shut_down(mut self) {
        self.apply(internal::PollJobsResponse::default());
        let began = Instant::now();
        while !self.build_report().jobs.is_empty() && began.elapsed() < LEAVE_BOUND {
            sleep(CALL_INTERVAL_MIN).await;
        }
        let final_report = internal::PollJobsRequest {
            leaving: true,
            ..self.build_report()
        };
        // Without this notice, other movers must wait for the lease to expire.
        let _ = timeout(LEAVE_BOUND, self.mover.meta.poll_jobs(final_report)).await;
    }
}

impl RunningJob {
    fn report(&mut self) -> admin::JobProgress {
        let (retry_reason, stalled) = lock(&self.retries).stall(Instant::now()).unzip();
        admin::JobProgress {
            retry_reason,
            stalled_seconds: stalled.unwrap_or_default().as_secs(),
            ..self.meter.sample(self.progress.get())
        }
    }
}

/// Runs `work` on a dedicated thread. Jobs do CPU-heavy compression and encryption; on the tokio threads this would
/// delay the heartbeats to the metadata leader, which would then reassign the jobs.
pub(crate) fn spawn(work: impl AsyncFnOnce() + Send + 'static) -> Option<JoinHandle<()>> {
    let runtime = tokio::runtime::Handle::current();
    let thread = std::thread::Builder::new().name("cairn-job".into());
    let spawned = thread.spawn(move || runtime.block_on(work()));
    spawned
        .inspect_err(|error| tracing::error!("can't start a thread: {error}"))
        .ok()
}
