//! The repair worker, with which a storage node repairs volumes that no guest holds.
//!
//! The metadata servers assign volumes to a node in their responses to its heartbeats. The node attaches each volume
//! with the same coordinator that guests use, and submits no operations. That is enough: attaching makes the members of
//! each group equal, and the coordinator fills joining members by itself. When all groups have been healthy for a
//! while, the node releases the volume. It does so sooner, and with replicas missing, if the leader has no repair for
//! it (rule RW1).
//!
//! The metadata servers grant such an attachment only if it can't harm a guest. A guest that attaches the volume takes
//! it over immediately.
//!
//! `plan` decides, without I/O, which volumes to attach. This file does the I/O. The [core](crate::core) repairs a
//! volume once it is attached.

pub mod limits;
pub mod plan;

use std::future::Future;

use cairn_api::MetaClient;
use cairn_proto::ids::{Generation, VolumeId};
use cairn_proto::time::Time;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::limits::TICK;
use self::plan::Plan;
use crate::driver::{DriverHandle, RepairOutcome, Settings, describe_id};

/// An assignment from the metadata servers to repair one volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Task {
    /// The volume to repair.
    pub volume: VolumeId,
    /// Generation number of the volume's latest grant of write access when the task was assigned. Distinguishes a new
    /// assignment from a duplicate of a finished one.
    pub generation_seen: Generation,
}

/// The repair tasks currently assigned to this node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tasks {
    /// This node's id, as assigned by the metadata servers.
    pub node_id: u64,
    /// The volumes to repair; at most 4.
    pub tasks: Vec<Task>,
}

/// The client that attaches volumes for repair. Started with the first task.
struct Client {
    running: std::sync::Arc<DriverHandle>,
    node_id: u64,
}

/// Repairs the volumes assigned through `tasks` until `shutdown` completes, and then releases those that it still has
/// attached. `meta` is the node's metadata client. `name` is the node's name, shown to operators as the client that has
/// these volumes attached. Never fails: failed repairs are retried later.
pub async fn run(meta: MetaClient, name: String, tasks: watch::Receiver<Tasks>, shutdown: impl Future<Output = ()>) {
    let mut repair_worker = RepairWorker {
        meta,
        description: format!("repair worker on node {name}"),
        tasks,
        began: tokio::time::Instant::now(),
        plan: Plan::default(),
        client: None,
        work: JoinSet::new(),
    };
    tokio::select! {
        biased;
        () = shutdown => {}
        () = repair_worker.serve() => {}
    }
    if let Some(client) = repair_worker.client.take() {
        client.running.stop();
        // Each task ends when its volume is released, or when the client's thread has abandoned the release.
        while repair_worker.work.join_next().await.is_some() {}
    }
}

struct RepairWorker {
    meta: MetaClient,
    description: String,
    tasks: watch::Receiver<Tasks>,
    began: tokio::time::Instant,
    plan: Plan,
    client: Option<Client>,
    work: JoinSet<(VolumeId, RepairOutcome)>,
}

impl RepairWorker {
    fn now(&self) -> Time {
        Time::ZERO + self.began.elapsed()
    }

    async fn serve(&mut self) {
        loop {
            tokio::select! {
                Some(ended) = self.work.join_next() => {
                    if let Ok((volume, ended)) = ended {
                        tracing::info!(volume = volume.0, granted = ?ended.granted, "repaired a volume");
                        self.plan.ended(self.now(), volume, ended.granted);
                    }
                }
                changed = self.tasks.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let assigned = self.tasks.borrow_and_update().clone();
                    self.plan.update(self.now(), &assigned.tasks);
                }
                () = tokio::time::sleep(TICK), if self.plan.next_start().is_some() => {}
            }
            while let Some(volume) = self.plan.begin(self.now()) {
                self.begin(volume).await;
            }
        }
    }

    async fn begin(&mut self, volume: VolumeId) {
        let Some(running) = self.client().await else {
            return self.plan.ended(self.now(), volume, None);
        };
        let meta = self.meta.clone();
        self.work.spawn(async move {
            let described = tokio::select! {
                described = describe_id(&meta, volume) => described,
                // The client is shutting down, so the volume can no longer be attached.
                _ = running.ended() => return (volume, RepairOutcome { granted: None }),
            };
            let ended = match described {
                Ok(description) => running.repair(description).await,
                Err(error) => {
                    tracing::info!(volume = volume.0, %error, "can't repair a volume");
                    RepairOutcome { granted: None }
                }
            };
            (volume, ended)
        });
    }

    /// Returns the running client, starting a new one if there is none or if the node has been assigned a new id.
    async fn client(&mut self) -> Option<std::sync::Arc<DriverHandle>> {
        let node_id = self.tasks.borrow().node_id;
        if let Some(client) = self
            .client
            .as_ref()
            .filter(|client| client.node_id == node_id && !client.running.has_ended())
        {
            return Some(client.running.clone());
        }
        let settings = Settings {
            node_id,
            ..Settings::default()
        };
        let started = DriverHandle::start(self.meta.clone(), &self.description, settings, Vec::new());
        match started.await {
            Ok(running) => {
                let running = std::sync::Arc::new(running);
                self.client = Some(Client {
                    running: running.clone(),
                    node_id,
                });
                Some(running)
            }
            Err(error) => {
                tracing::warn!(%error, "can't repair volumes");
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use cairn_proto::ids::{ClientId, ClusterId};

    use super::*;
    use crate::core::ClientCore;
    use crate::core::api::CoreConfig;
    use crate::core::limits::CoreLimits;
    use crate::driver::spawn;
    use crate::driver::testing::{BOUND, HOST};

    #[tokio::test]
    async fn node_shutdown_does_not_wait_for_unresponsive_metadata_servers() {
        let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let core = ClientCore::new(CoreConfig {
            level: cairn_proto::level::FEATURE_LEVEL,
            cluster: ClusterId([1; 16]),
            client: ClientId([2; 16]),
            limits: CoreLimits::DEFAULT,
        });
        let (running, _endpoints) = spawn(vec![core], HOST.clone(), &Settings::default(), Vec::new()).unwrap();
        let running = Arc::new(running);
        let mut repair_worker = RepairWorker {
            meta: MetaClient::new(vec![unresponsive.local_addr().unwrap().to_string()], HOST.clone())
                .with_deadline(Duration::from_secs(3600)),
            description: String::new(),
            tasks: watch::channel(Tasks::default()).1,
            began: tokio::time::Instant::now(),
            plan: Plan::default(),
            client: Some(Client {
                running: running.clone(),
                node_id: 0,
            }),
            work: JoinSet::new(),
        };
        repair_worker.begin(VolumeId(1)).await;
        running.stop();
        let ended = tokio::time::timeout(BOUND, repair_worker.work.join_next()).await;
        let ended = ended.expect("it waits for them").unwrap().unwrap();
        assert_eq!(ended, (VolumeId(1), RepairOutcome { granted: None }));
    }
}
