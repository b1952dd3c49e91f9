//! Runs each round and probe on a thread, and keeps its result for the next poll. The leader retries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairn_api::Code;
use cairn_api::internal::{MirrorTask, MirrorTaskResult, PeerMirror, PollJobsRequest};
use cairn_backup::Progress;
use cairn_mirror::{Error, Result, Round};
use futures_util::future::{self, select_all};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::Peers;
use super::limits::PROBE_TIMEOUT;
use super::link::PeerLink;
use super::peers::{PeerEntry, PeerTable};
use super::site::ClusterSite;
use crate::Mover;
use crate::meter::ProgressMeter;
use crate::scheduler::spawn;

pub(crate) struct MirrorTasks {
    mover: Mover,
    peers: watch::Receiver<PeerTable>,
    /// The names of the peers in the last report.
    reported_peers: Vec<String>,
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

impl MirrorTasks {
    pub(crate) fn new(mover: Mover, peers: &Peers) -> MirrorTasks {
        MirrorTasks {
            mover,
            peers: peers.0.subscribe(),
            reported_peers: Vec::new(),
            running: BTreeMap::new(),
            ended: BTreeMap::new(),
        }
    }

    /// Returns the fields of a poll that concern mirrors.
    pub(crate) fn report(&mut self) -> PollJobsRequest {
        self.reported_peers = self.peers.borrow().keys().cloned().collect();
        let running = self.running.iter_mut();
        PollJobsRequest {
            peers: self.reported_peers.clone(),
            tasks: running
                .map(|(id, task)| (*id, task.meter.sample(task.progress.get())))
                .collect(),
            ended_tasks: self.ended.clone(),
            ..Default::default()
        }
    }

    /// Waits until the peers change or a task ends.
    pub(crate) async fn changed(&mut self) {
        let first_result = async {
            if self.running.is_empty() {
                future::pending::<()>().await;
            }
            let (received, index, _) = select_all(self.running.values_mut().map(|task| &mut task.result)).await;
            (received, index)
        };
        let (received, index) = tokio::select! {
            result = first_result => result,
            Ok(_) = self.peers.wait_for(|table| table.keys().ne(&self.reported_peers)) => return,
        };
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

    /// Starts the new ones of `tasks`, and stops all others.
    pub(crate) fn apply(&mut self, tasks: Vec<MirrorTask>) {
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
