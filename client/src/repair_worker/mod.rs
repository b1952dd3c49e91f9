//! The repair worker: a storage node repairs volumes that no guest holds.
//!
//! In the answers to a node's heartbeats meta says which volumes the node shall repair. The node attaches each of them
//! with the same coordinator that guests use, and submits no operation. That is enough: attaching makes the members of
//! each group equal, and the coordinator fills joining members by itself. When all groups have been whole for a while
//! the node releases the volume.
//!
//! Meta grants such an attachment only where it can't hurt a guest. A guest that attaches the volume takes it over at
//! once.
//!
//! `plan` decides without I/O which volumes are taken. This file does the I/O. The [core](crate::core) serves a volume
//! once it is attached.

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
use crate::driver::{RepairEnded, Running, Settings, describe_id};

/// A volume to repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Task {
    /// Which.
    pub volume: VolumeId,
    /// The last generation granted when the task was given.
    pub generation_seen: Generation,
}

/// All volumes that this node shall repair.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tasks {
    /// The node, as meta calls it.
    pub node_id: u64,
    /// The volumes; at most 4.
    pub tasks: Vec<Task>,
}

/// The client that attaches the volumes. It is started with the first task.
struct Client {
    running: std::sync::Arc<Running>,
    node_id: u64,
}

/// Repairs what meta wants, until `shutdown` ends; then releases what is held. `meta` is the node's client,
/// `name` the node's name, for people who ask who holds a volume. It never fails: what can't be done now is
/// tried later.
pub async fn run(meta: MetaClient, name: String, tasks: watch::Receiver<Tasks>, shutdown: impl Future<Output = ()>) {
    let mut repair_worker = RepairWorker {
        meta,
        words: format!("repair worker on node {name}"),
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
        // Each task ends when its volume is released, or when the client's thread has given up releasing it.
        while repair_worker.work.join_next().await.is_some() {}
    }
}

struct RepairWorker {
    meta: MetaClient,
    words: String,
    tasks: watch::Receiver<Tasks>,
    began: tokio::time::Instant,
    plan: Plan,
    client: Option<Client>,
    work: JoinSet<(VolumeId, RepairEnded)>,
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
                    let told = self.tasks.borrow_and_update().clone();
                    self.plan.told(self.now(), &told.tasks);
                }
                () = tokio::time::sleep(TICK), if self.plan.wake().is_some() => {}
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
                // The process ends, so the volume can't be attached any more.
                _ = running.ended() => return (volume, RepairEnded { granted: None }),
            };
            let ended = match described {
                Ok(description) => running.repair(description).await,
                Err(error) => {
                    tracing::info!(volume = volume.0, %error, "can't repair a volume");
                    RepairEnded { granted: None }
                }
            };
            (volume, ended)
        });
    }

    /// The client, started if necessary. Meta may have given the node a new id since the last task.
    async fn client(&mut self) -> Option<std::sync::Arc<Running>> {
        let node_id = self.tasks.borrow().node_id;
        if let Some(client) = self
            .client
            .as_ref()
            .filter(|client| client.node_id == node_id && !client.running.is_over())
        {
            return Some(client.running.clone());
        }
        let settings = Settings {
            node_id,
            ..Settings::default()
        };
        let started = Running::start(self.meta.clone(), &self.words, settings, Vec::new());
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

    #[tokio::test]
    async fn a_node_that_ends_does_not_wait_for_metadata_servers_that_say_nothing() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let core = ClientCore::new(CoreConfig {
            cluster: ClusterId([1; 16]),
            client: ClientId([2; 16]),
            limits: CoreLimits::DEFAULT,
        });
        let mut bootstrap = cairn_meta::Bootstrap::new(1, &silent.local_addr().unwrap().to_string()).unwrap();
        let credential = bootstrap.principal("n", &[cairn_trust::Role::Node], &[]).unwrap();
        let (running, _questions) = spawn(
            vec![core],
            cairn_trust::Identity::new(&credential),
            &Settings::default(),
            Vec::new(),
        )
        .unwrap();
        let running = Arc::new(running);
        let mut repair_worker = RepairWorker {
            meta: MetaClient::of(&credential),
            words: String::new(),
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
        let ended = tokio::time::timeout(Duration::from_secs(5), repair_worker.work.join_next()).await;
        let ended = ended.expect("it waits for them").unwrap().unwrap();
        assert_eq!(ended, (VolumeId(1), RepairEnded { granted: None }));
    }
}
