//! Polls the leader for rounds and probes, runs each on a thread, and reports its result. The leader retries.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairn_api::Code;
use cairn_api::internal::{MirrorTask, MirrorTaskResult, PeerMirror, PollMirrorsRequest};
use cairn_backup::Progress;
use cairn_mirror::{Error, Result, Round};
use futures_util::future::{self, select_all};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::limits::PROBE_TIMEOUT;
use super::link::PeerLink;
use super::peers::{PeerEntry, PeerTable};
use super::site::ClusterSite;
use crate::Mover;
use crate::limits::{CALL_INTERVAL_MIN, CALL_PAUSE, LEAVE_BOUND};
use crate::meter::ProgressMeter;
use crate::scheduler::spawn;

pub(super) struct TaskScheduler {
    mover: Mover,
    id: u64,
    peers: watch::Receiver<PeerTable>,
    running: BTreeMap<u64, RunningTask>,
    /// The results of the tasks that the leader still lists.
    ended: BTreeMap<u64, MirrorTaskResult>,
}

struct RunningTask {
    /// Dropping this receiver stops the task.
    result: oneshot::Receiver<Result<Option<PeerMirror>>>,
    progress: Arc<Progress>,
    meter: ProgressMeter,
}

impl TaskScheduler {
    pub(super) fn new(mover: Mover, peers: watch::Receiver<PeerTable>) -> TaskScheduler {
        TaskScheduler {
            mover,
            id: u64::from_le_bytes(*cairn_trust::random()),
            peers,
            running: BTreeMap::new(),
            ended: BTreeMap::new(),
        }
    }

    pub(super) async fn poll(&mut self) -> Infallible {
        let meta = self.mover.meta.clone();
        let mut logged = None;
        loop {
            if self.running.is_empty() && self.ended.is_empty() {
                drop(self.peers.wait_for(|table| !table.is_empty()).await);
            }
            let request = self.build_report();
            let mut pause = Box::pin(sleep(CALL_INTERVAL_MIN));
            tokio::select! {
                response = meta.poll_mirrors(request) => match response {
                    Ok(response) => {
                        logged = None;
                        self.apply(response.tasks);
                    }
                    Err(error) => {
                        if logged.replace(error.code) != Some(error.code) {
                            tracing::warn!("can't fetch the tasks of mirrors from the metadata servers: {error}");
                        }
                        pause = Box::pin(sleep(CALL_PAUSE));
                    }
                },
                // A command may be waiting for this result, so it replaces the pending poll.
                () = self.collect_result() => continue,
            }
            pause.await;
        }
    }

    /// Stops all tasks, and lets the leader reassign them without waiting for a timeout.
    pub(super) async fn shut_down(mut self) {
        self.running.clear();
        let request = PollMirrorsRequest {
            leaving: true,
            ..self.build_report()
        };
        if !request.peers.is_empty() {
            let _ = timeout(LEAVE_BOUND, self.mover.meta.poll_mirrors(request)).await;
        }
    }

    fn build_report(&mut self) -> PollMirrorsRequest {
        let running = self.running.iter_mut();
        PollMirrorsRequest {
            mover: self.id,
            host: self.mover.name.clone(),
            peers: self.peers.borrow().keys().cloned().collect(),
            running: running
                .map(|(id, task)| (*id, task.meter.sample(task.progress.get())))
                .collect(),
            ended: self.ended.clone(),
            leaving: false,
        }
    }

    /// Waits until a task ends, and moves it to `ended`.
    async fn collect_result(&mut self) {
        if self.running.is_empty() {
            return future::pending().await;
        }
        let (received, index, _) = select_all(self.running.values_mut().map(|task| &mut task.result)).await;
        let (&id, task) = self.running.iter().nth(index).expect("each receiver belongs to a task");
        let crashed = |_| {
            Err(Error::new(
                Code::JobFailed,
                "internal error in the mover: see its log, and report this",
            ))
        };
        let result = received.unwrap_or_else(crashed);
        let report = MirrorTaskResult {
            failure: result.as_ref().err().cloned().map(Into::into),
            peer: result.unwrap_or_default(),
            transferred_bytes: task.progress.get().transferred_bytes,
        };
        self.running.remove(&id);
        self.ended.insert(id, report);
    }

    fn apply(&mut self, tasks: Vec<MirrorTask>) {
        let is_assigned = |id: &u64| tasks.iter().any(|task| task.id == *id);
        self.running.retain(|id, _| is_assigned(id));
        self.ended.retain(|id, _| is_assigned(id));
        for task in tasks {
            if !self.running.contains_key(&task.id) && !self.ended.contains_key(&task.id) {
                self.start(task);
            }
        }
    }

    fn start(&mut self, task: MirrorTask) {
        let (mut sender, result) = oneshot::channel();
        let progress = Arc::<Progress>::default();
        let running = RunningTask {
            result,
            progress: progress.clone(),
            meter: ProgressMeter::default(),
        };
        self.running.insert(task.id, running);
        let Some(peer) = self.peers.borrow().get(&task.peer).cloned() else {
            let message = format!("mover {} is no longer paired with `{}`", self.mover.name, task.peer);
            return drop(sender.send(Err(Error::new(Code::NoMover, message))));
        };
        let mover = self.mover.clone();
        spawn(async move || {
            let site = ClusterSite::for_round(&mover, &task.mirror);
            tokio::select! {
                result = run(&task, &site, &peer, &progress) => drop(sender.send(result)),
                () = sender.closed() => {}
            }
            site.shut_down().await;
        });
    }
}

/// Runs a task. A probe returns the peer's description.
async fn run(
    task: &MirrorTask,
    site: &ClusterSite<'_>,
    peer: &PeerEntry,
    progress: &Progress,
) -> Result<Option<PeerMirror>> {
    let link = PeerLink::new(peer, task.bytes_per_second, progress);
    let address = peer.preferred_address.load(Ordering::Relaxed);
    let result = if task.round {
        let result = Round::new(site, &link, &peer.name, &task.mirror, progress).run().await;
        if let Err(error) = &result {
            tracing::warn!(
                mirror = task.mirror,
                code = error.code.as_str(),
                "round failed: {error}"
            );
        }
        let outcome = if result.is_ok() { "done" } else { "failed" };
        metrics::counter!("cairn_mirror_rounds_total", "peer" => peer.name.clone(), "result" => outcome).increment(1);
        result.map(|()| None)
    } else {
        let message = format!("peer `{}` is not responding: run `cairn status` there", peer.name);
        let probed = timeout(PROBE_TIMEOUT, cairn_mirror::probe(&link, &peer.name, &task.mirror)).await;
        probed
            .unwrap_or(Err(Error::new(Code::PeerUnreachable, message)))
            .map(Some)
    };
    if result.is_err() || site.has_skipped.get() {
        // The peer's mover may accept connections, but lack a key or be cut off from its own cluster.
        peer.preferred_address.store(address + 1, Ordering::Relaxed);
    }
    result
}
