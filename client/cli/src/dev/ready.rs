//! From started processes to volumes that can be used.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::future::Future;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use cairn_api::{ClientError, Code, MetaClient, admin};
use cairn_cli::config::Span;
use cairn_ops::{Failure, Kind};
use cairn_proto::units::ByteSize;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::layout::{Layout, Part};
use super::probe::{ProbeError, read_first_block};
use super::say;
use crate::dev::args::VolumeSpec;
use crate::limits::{MOVER_START_BOUND, POLL_INTERVAL, PROBES_MAX};
use crate::output::{self, count};

/// The volume of a new cluster for which none was asked.
const FIRST_VOLUME: (&str, ByteSize) = ("demo", ByteSize(1 << 30));
/// Replicas of a volume, if there are as many nodes.
const COPIES: u32 = 3;

/// How far the start has come: for those who give up, and for those who look after the processes meanwhile.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    waiting_for: RefCell<String>,
    dead: RefCell<BTreeSet<Part>>,
}

impl Progress {
    /// What is waited for.
    pub(crate) fn waiting_for(&self) -> String {
        self.waiting_for.borrow().clone()
    }

    /// A part has died and will not come back by itself: it is not waited for.
    pub(crate) fn without(&self, part: Part) {
        self.dead.borrow_mut().insert(part);
    }

    pub(super) fn wait_for(&self, what: impl Into<String>) {
        *self.waiting_for.borrow_mut() = what.into();
    }

    /// What has died, in words; empty when nothing has.
    pub(crate) fn losses(&self) -> String {
        let names: Vec<String> = self.dead.borrow().iter().map(Part::to_string).collect();
        match names.len() {
            0 => String::new(),
            1 => format!(" ({} does not run)", names[0]),
            _ => format!(" ({} do not run)", names.join(", ")),
        }
    }

    /// How many parts have died that are run by this command.
    pub(crate) fn dead(&self, command: &str) -> u32 {
        self.dead
            .borrow()
            .iter()
            .filter(|part| part.command() == command)
            .count() as u32
    }

    fn is_dead(&self, part: Part) -> bool {
        self.dead.borrow().contains(&part)
    }
}

/// What is to be brought up.
#[derive(Debug)]
pub(crate) struct Start<'a> {
    pub(crate) layout: &'a Layout,
    pub(crate) meta: MetaClient,
    pub(crate) metas: u32,
    pub(crate) nodes: u32,
    /// Whether the cluster was never started before.
    pub(crate) is_new: bool,
    /// Whether its metadata was just made anew.
    pub(crate) is_recovered: bool,
    pub(crate) volumes: &'a [VolumeSpec],
    pub(crate) rebuild_after: Option<Span>,
    pub(crate) progress: &'a Progress,
    pub(crate) began: Instant,
}

impl Start<'_> {
    /// Waits until every volume can be used; gives their names. It has no bound of its own.
    pub(crate) async fn bring_up(&self) -> Result<Vec<String>, Failure> {
        self.wait_for_leader().await;
        self.wait_for_nodes().await?;
        let settings = Some(admin::Settings {
            rebuild_after_ms: self.rebuild_after.map(|span| span.as_ms()),
            // A trial has large volumes on small files.
            refuse_overcommit: Some(false),
            ..Default::default()
        });
        let change = || self.meta.change_settings(admin::ChangeSettingsRequest { settings });
        self.persist("change the settings", change, |_| ()).await?;
        super::recover::finish(self.layout, &self.meta, self.nodes, self.progress).await;
        let (existing, missing) = self.look_for_volumes().await?;
        let made = missing.iter().map(|spec| spec.name.clone());
        let all: BTreeSet<String> = existing.iter().cloned().chain(made).collect();
        let volumes = Volumes {
            existing: watch::Sender::new(existing),
            last_error: Arc::default(),
        };
        // There may be no room for a new one, for as long as a node is broken: the others are of use all the same.
        let (ready, ()) = tokio::try_join!(self.probe(all, &volumes), self.create_all(&missing, &volumes))?;
        // The volumes are of use without it.
        if tokio::time::timeout(MOVER_START_BOUND, self.wait_for_mover())
            .await
            .is_err()
        {
            say!(
                "the mover does not answer: {} may tell why",
                self.layout.log(Part::Mover).display()
            );
        }
        Ok(ready)
    }

    async fn wait_for_mover(&self) {
        self.progress.wait_for("the mover");
        while !self.progress.is_dead(Part::Mover) {
            match self.meta.list_stores(admin::ListStoresRequest {}).await {
                Ok(all) if all.stores.iter().any(|store| !store.movers.is_empty()) => return,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn elapsed(&self) -> String {
        format!("{:.1} s", self.began.elapsed().as_secs_f64())
    }

    async fn wait_for_leader(&self) {
        self.progress.wait_for("the metadata servers to choose a leader");
        loop {
            match self.meta.status().await {
                Ok(status)
                    if status.leader_id.is_some()
                        && (!(self.is_new || self.is_recovered) || self.have_joined(&status)) =>
                {
                    say!("metadata is up, meta-{} leads ({})", status.leader_id(), self.elapsed());
                    return;
                }
                Ok(_) => (),
                Err(error) => self
                    .progress
                    .wait_for(format!("the metadata servers to choose a leader: {error}")),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether all metadata servers have the state, so that any of them may die.
    fn have_joined(&self, status: &cairn_api::admin::ClusterStatus) -> bool {
        let joined = status
            .members
            .iter()
            .filter(|member| member.matched_index >= Some(status.commit_index));
        joined.count() == self.metas as usize
    }

    async fn wait_for_nodes(&self) -> Result<(), Failure> {
        self.progress.wait_for("the storage nodes to register");
        let tell = |error: &ClientError| {
            let what = format!("the storage nodes to register: {error}");
            self.progress.wait_for(what);
        };
        loop {
            let alive: Vec<String> = self
                .persist("list the nodes", || self.meta.all_nodes(), tell)
                .await?
                .nodes
                .into_iter()
                // After a restart a broken node must not hold up the volumes that can do without it.
                .filter(|node| {
                    node.devices
                        .iter()
                        .any(|device| matches!(device.state(), admin::State::Up | admin::State::Unknown))
                })
                .map(|node| node.name)
                .collect();
            let is_missing = |part: &Part| !alive.contains(&part.to_string()) && !self.progress.is_dead(*part);
            let missing: Vec<String> = (1..=self.nodes)
                .map(Part::Node)
                .filter(is_missing)
                .map(|part| part.to_string())
                .collect();
            if missing.is_empty() {
                say!("{} up ({})", are(alive.len(), "storage node"), self.elapsed());
                return Ok(());
            }
            self.progress.wait_for(format!("{} to register", missing.join(", ")));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The names of the volumes that there are, and what was asked for beside them.
    async fn look_for_volumes(&self) -> Result<(BTreeSet<String>, Vec<VolumeSpec>), Failure> {
        self.progress.wait_for("the list of volumes");
        let tell = |error: &ClientError| self.progress.wait_for(format!("the list of volumes: {error}"));
        let existing = self
            .persist("list volumes", || self.meta.all_volumes(), tell)
            .await?
            .volumes;
        let mut wanted = self.volumes.to_vec();
        if self.is_new && wanted.is_empty() && existing.is_empty() {
            wanted.push(VolumeSpec {
                name: FIRST_VOLUME.0.to_string(),
                size: FIRST_VOLUME.1,
            });
        }
        let mut missing: Vec<VolumeSpec> = Vec::new();
        for spec in wanted {
            if let Some(volume) = existing.iter().find(|volume| volume.name == spec.name) {
                if volume.size_bytes != spec.size.0 {
                    let size = ByteSize(volume.size_bytes);
                    say!(
                        "volume {} exists and has {size}, not {}: `cairn volume resize` makes it larger",
                        spec.name,
                        spec.size
                    );
                }
            } else if missing.iter().all(|other| other.name != spec.name) {
                missing.push(spec);
            }
        }
        Ok((existing.into_iter().map(|volume| volume.name).collect(), missing))
    }

    async fn create_all(&self, missing: &[VolumeSpec], volumes: &Volumes) -> Result<(), Failure> {
        for spec in missing {
            self.create(spec, volumes).await?;
            volumes.existing.send_modify(|existing| {
                existing.insert(spec.name.clone());
            });
        }
        Ok(())
    }

    async fn create(&self, spec: &VolumeSpec, volumes: &Volumes) -> Result<(), Failure> {
        let copies = COPIES.min(self.nodes);
        let request = cairn_ops::volumes::create_request(&spec.name, spec.size, copies);
        let doing = format!("create volume `{}`", spec.name);
        let tell = |error: &ClientError| note(&volumes.last_error, &spec.name, error);
        match self
            .persist(&doing, || self.meta.create_volume(request.clone()), tell)
            .await
        {
            // An attempt without an answer had made it.
            Err(failure) if failure.kind == Kind::Exists => (),
            other => drop(other?),
        }
        say!(
            "created volume {} ({}, {})",
            spec.name,
            spec.size,
            if copies == 1 {
                "a single replica".to_string()
            } else {
                format!("{copies} replicas")
            }
        );
        Ok(())
    }

    /// Repeats a call until it succeeds, as long as what it says may pass by itself, which is told.
    async fn persist<T, F>(&self, doing: &str, call: impl Fn() -> F, tell: impl Fn(&ClientError)) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        loop {
            let error = match call().await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let passes = matches!(
                error.code,
                Code::Unreachable
                    | Code::Timeout
                    | Code::NotReady
                    | Code::NotLeader
                    | Code::Busy
                    | Code::NotEnoughDevices
            );
            if !passes {
                return Err(Failure::of_meta(doing, &self.meta.endpoints(), &error));
            }
            tell(&error);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until each volume exists and has answered a read, and says so of each at once: one that waits for a lost
    /// node, or for room, does not hold back the others. Gives those that are ready: all but what was deleted in the
    /// meantime.
    async fn probe(&self, all: BTreeSet<String>, volumes: &Volumes) -> Result<Vec<String>, Failure> {
        let mut probes = JoinSet::new();
        let permits = Arc::new(Semaphore::new(PROBES_MAX));
        for volume in all.iter().cloned() {
            let (socket, meta) = (self.layout.socket(), self.meta.clone());
            let (permits, last_error) = (permits.clone(), volumes.last_error.clone());
            let mut existing = volumes.existing.subscribe();
            probes.spawn(async move {
                // An error means that it can't be made, which ends the start.
                let _ = existing.wait_for(|existing| existing.contains(&volume)).await;
                let _permit = permits.acquire().await;
                let exists = until_it_answers(&socket, &meta, &volume, &last_error).await;
                (volume, exists)
            });
        }
        let mut waiting = all;
        let mut ready = Vec::new();
        while !waiting.is_empty() {
            let names = waiting
                .iter()
                .take(3)
                .map(String::as_str)
                .collect::<Vec<_>>()
                .join(", ");
            let error = volumes.last_error.lock().map(|last| last.clone()).unwrap_or_default();
            let waiting_for = count(waiting.len() as u64, "volume");
            self.progress
                .wait_for(format!("{waiting_for} to answer a read: {names}{error}"));
            tokio::select! {
                probed = probes.join_next() => if let Some(Ok((name, exists))) = probed {
                    waiting.remove(&name);
                    if exists {
                        output::print(&format!("ready {}\n", self.layout.uri(&name)))?;
                        ready.push(name);
                    }
                },
                () = tokio::time::sleep(POLL_INTERVAL) => (),
            }
        }
        Ok(ready)
    }
}

/// The volumes while they come up.
struct Volumes {
    /// Those that have been made.
    existing: watch::Sender<BTreeSet<String>>,
    last_error: Arc<Mutex<String>>,
}

/// Notes why a volume can't be used yet.
fn note(last_error: &Mutex<String>, volume: &str, error: &dyn Display) {
    if let Ok(mut last) = last_error.lock() {
        *last = format!(" (volume {volume}: {error})");
    }
}

/// Whether the volume has answered; if not, it was deleted, or its key is missing.
async fn until_it_answers(socket: &Path, meta: &MetaClient, volume: &str, last_error: &Mutex<String>) -> bool {
    while let Err(error) = read_first_block(socket, volume).await {
        note(last_error, volume, &error);
        if let ProbeError::Refused(words) = &error {
            if words.ends_with(&format!("({})", Code::KeyUnavailable.as_str())) {
                say!("{words}");
                return false;
            }
            let look = meta
                .get_volume(cairn_api::admin::VolumeSelector::name(volume).into())
                .await;
            if look.is_err_and(|error| error.code == Code::VolumeNotFound) {
                return false;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// `1 node is`, `2 nodes are`.
fn are(number: usize, one: &str) -> String {
    format!(
        "{} {}",
        count(number as u64, one),
        if number == 1 { "is" } else { "are" }
    )
}
