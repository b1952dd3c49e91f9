//! Startup sequence of `cairn dev` after the processes are spawned: waits for a metadata leader and the storage nodes,
//! creates the requested volumes, and waits until each volume can be read.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::future::Future;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use cairn_api::{ClientError, Code, MetaClient, admin};
use cairn_cli::config::Span;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::units::ByteSize;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::layout::{ChildId, Layout};
use super::probe::{ProbeError, read_first_block};
use super::say;
use crate::dev::args::VolumeSpec;
use crate::limits::{MOVER_START_BOUND, POLL_INTERVAL, PROBES_MAX};
use crate::output::{self, count};

/// Name and size of the volume created in a new cluster if the user requested none.
const FIRST_VOLUME: (&str, ByteSize) = ("demo", ByteSize(1 << 30));
/// Number of replicas of volumes created by `cairn dev`, reduced if there are fewer storage nodes.
const COPIES: u32 = 3;

/// Startup progress shared between the startup sequence and the process supervisor: what startup is waiting for, and
/// which processes have died.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    waiting_for: RefCell<String>,
    dead: RefCell<BTreeSet<ChildId>>,
}

impl Progress {
    /// Returns a description of what startup is currently waiting for.
    pub(crate) fn waiting_for(&self) -> String {
        self.waiting_for.borrow().clone()
    }

    /// Records that the process `part` has died and will not be restarted, so that startup stops waiting for it.
    pub(crate) fn mark_dead(&self, part: ChildId) {
        self.dead.borrow_mut().insert(part);
    }

    pub(super) fn wait_for(&self, what: impl Into<String>) {
        *self.waiting_for.borrow_mut() = what.into();
    }

    /// Returns a message suffix that lists the dead processes, or an empty string if there are none.
    pub(crate) fn losses(&self) -> String {
        let names: Vec<String> = self.dead.borrow().iter().map(ChildId::to_string).collect();
        match names.len() {
            0 => String::new(),
            1 => format!(" ({} is not running)", names[0]),
            _ => format!(" ({} are not running)", names.join(", ")),
        }
    }

    /// Returns the number of dead processes whose `cairn serve` subcommand is `command`, such as `meta` or `node`.
    pub(crate) fn dead(&self, command: &str) -> u32 {
        self.dead
            .borrow()
            .iter()
            .filter(|part| part.command() == command)
            .count() as u32
    }

    fn is_dead(&self, part: ChildId) -> bool {
        self.dead.borrow().contains(&part)
    }
}

/// Parameters for bringing a development cluster up to the point where its volumes are usable.
#[derive(Debug)]
pub(crate) struct Startup<'a> {
    pub(crate) layout: &'a Layout,
    pub(crate) meta: MetaClient,
    pub(crate) metas: u32,
    pub(crate) nodes: u32,
    /// True if this is the development cluster's first start, or no earlier start got as far as reporting `cluster
    /// ready`.
    pub(crate) is_new: bool,
    /// True if the cluster's metadata was just rebuilt by `--recover`.
    pub(crate) is_recovered: bool,
    pub(crate) volumes: &'a [VolumeSpec],
    pub(crate) rebuild_after: Option<Span>,
    pub(crate) progress: &'a Progress,
    pub(crate) began: Instant,
}

impl Startup<'_> {
    /// Waits until every volume is usable and returns the volume names. Has no timeout; the caller must apply one.
    pub(crate) async fn bring_up(&self) -> Result<Vec<String>, Failure> {
        self.wait_for_leader().await;
        self.wait_for_nodes().await?;
        let settings = Some(admin::Settings {
            rebuild_after_ms: self.rebuild_after.map(|span| span.as_ms()),
            // Allow overcommit: a development cluster typically has large volumes on small device files.
            refuse_overcommit: Some(false),
            ..Default::default()
        });
        let change = || {
            self.meta.change_settings(admin::ChangeSettingsRequest {
                settings: settings.clone(),
            })
        };
        self.retry_transient("change the settings", change, |_| ()).await?;
        super::recover::finish(self.layout, &self.meta, self.nodes, self.progress).await;
        let (existing, missing) = self.look_for_volumes().await?;
        let made = missing.iter().map(|spec| spec.name.clone());
        let all: BTreeSet<String> = existing.iter().cloned().chain(made).collect();
        let volumes = Volumes {
            existing: watch::Sender::new(existing),
            last_error: Arc::default(),
        };
        // Probe and create concurrently: a new volume may not fit while a node is down, and must not hold up the
        // existing volumes.
        let (ready, ()) = tokio::try_join!(self.probe(all, &volumes), self.create_all(&missing, &volumes))?;
        // The volumes are usable without the mover, so a timeout is only a warning.
        if tokio::time::timeout(MOVER_START_BOUND, self.wait_for_mover())
            .await
            .is_err()
        {
            say!(
                "the mover (backup service) is not responding: check {} for the cause",
                self.layout.log(ChildId::Mover).display()
            );
        }
        Ok(ready)
    }

    async fn wait_for_mover(&self) {
        self.progress.wait_for("the mover");
        while !self.progress.is_dead(ChildId::Mover) {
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
        self.progress.wait_for("the metadata servers to elect a leader");
        loop {
            match self.meta.status().await {
                Ok(status)
                    if status.leader_id.is_some()
                        && (!(self.is_new || self.is_recovered) || self.have_joined(&status)) =>
                {
                    say!(
                        "metadata servers are up, meta-{} is the leader ({})",
                        status.leader_id(),
                        self.elapsed()
                    );
                    return;
                }
                Ok(_) => (),
                Err(error) => self
                    .progress
                    .wait_for(format!("the metadata servers to elect a leader: {error}")),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether all metadata servers have joined and replicated the committed log, so that any one of them may
    /// fail.
    fn have_joined(&self, status: &cairn_api::admin::ClusterStatus) -> bool {
        let joined = status
            .members
            .iter()
            .filter(|member| member.matched_index >= Some(status.commit_index));
        joined.count() == self.metas as usize
    }

    async fn wait_for_nodes(&self) -> Result<(), Failure> {
        self.progress.wait_for("the storage nodes to register");
        let report = |error: &ClientError| {
            let what = format!("the storage nodes to register: {error}");
            self.progress.wait_for(what);
        };
        loop {
            let alive: Vec<String> = self
                .retry_transient("list the nodes", || self.meta.all_nodes(), report)
                .await?
                .nodes
                .into_iter()
                // `Unknown` counts as alive, so that after a restart a broken node does not hold up volumes that can do
                // without it.
                .filter(|node| {
                    node.devices
                        .iter()
                        .any(|device| matches!(device.state(), admin::State::Up | admin::State::Unknown))
                })
                .map(|node| node.name)
                .collect();
            let is_missing = |part: &ChildId| !alive.contains(&part.to_string()) && !self.progress.is_dead(*part);
            let missing: Vec<String> = (1..=self.nodes)
                .map(ChildId::Node)
                .filter(is_missing)
                .map(|part| part.to_string())
                .collect();
            if missing.is_empty() {
                say!(
                    "{} up ({})",
                    count_with_verb(alive.len(), "storage node"),
                    self.elapsed()
                );
                return Ok(());
            }
            self.progress.wait_for(format!("{} to register", missing.join(", ")));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the names of the existing volumes to probe, and the requested volumes that do not exist yet.
    async fn look_for_volumes(&self) -> Result<(BTreeSet<String>, Vec<VolumeSpec>), Failure> {
        self.progress.wait_for("the list of volumes");
        let report = |error: &ClientError| self.progress.wait_for(format!("the list of volumes: {error}"));
        let existing = self
            .retry_transient("list volumes", || self.meta.all_volumes(), report)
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
                        "volume {} already exists with size {size}, not {}: use `cairn volume resize` to grow it",
                        spec.name,
                        spec.size
                    );
                }
            } else if missing.iter().all(|other| other.name != spec.name) {
                missing.push(spec);
            }
        }
        // A volume that is being filled may wait for its backup store, or for a command that needs the running cluster.
        let is_filling = |volume: &admin::Volume| volume.origin.as_ref().is_some_and(|it| it.volume_id == 0);
        let independent = existing.into_iter().filter(|volume| !is_filling(volume));
        Ok((independent.map(|volume| volume.name).collect(), missing))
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
        let report = |error: &ClientError| note(&volumes.last_error, &spec.name, error);
        match self
            .retry_transient(&doing, || self.meta.create_volume(request.clone()), report)
            .await
        {
            // An earlier attempt created the volume, but its response was lost.
            Err(failure) if failure.kind == FailureKind::Exists => (),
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

    /// Retries `call` for as long as it fails with a transient error, reporting each such error to `report`. Any other
    /// error is returned.
    async fn retry_transient<T, F>(
        &self,
        doing: &str,
        call: impl Fn() -> F,
        report: impl Fn(&ClientError),
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        loop {
            let error = match call().await {
                Ok(response) => return Ok(response),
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
            report(&error);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until each volume in `all` exists and serves a test read, and prints `ready` with its NBD URI as soon as
    /// it does. Volumes are probed concurrently, so one that waits for a lost node or for free space does not delay the
    /// others. Returns the ready volumes, which excludes any that were deleted in the meantime or whose encryption key
    /// is missing.
    async fn probe(&self, all: BTreeSet<String>, volumes: &Volumes) -> Result<Vec<String>, Failure> {
        let mut probes = JoinSet::new();
        let permits = Arc::new(Semaphore::new(PROBES_MAX));
        for volume in all.iter().cloned() {
            let socket = self.layout.socket();
            let meta = self.meta.clone();
            let permits = permits.clone();
            let last_error = volumes.last_error.clone();
            let mut existing = volumes.existing.subscribe();
            probes.spawn(async move {
                // An error means that the volume could not be created, which aborts startup anyway.
                let _ = existing.wait_for(|existing| existing.contains(&volume)).await;
                let _permit = permits.acquire().await;
                let exists = wait_until_readable(&socket, &meta, &volume, &last_error).await;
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
                .wait_for(format!("{waiting_for} to become readable: {names}{error}"));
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

/// State shared between volume creation and volume probing during startup.
struct Volumes {
    /// Names of the volumes that already existed or have been created since startup. Each probe task waits for its
    /// volume to appear here.
    existing: watch::Sender<BTreeSet<String>>,
    last_error: Arc<Mutex<String>>,
}

/// Records in `last_error` why `volume` is not usable yet, for progress messages.
fn note(last_error: &Mutex<String>, volume: &str, error: &dyn Display) {
    if let Ok(mut last) = last_error.lock() {
        *last = format!(" (volume {volume}: {error})");
    }
}

/// Retries a test read of `volume` until it succeeds, then returns true. Returns false if the volume was deleted, if it
/// follows a mirror, or if its encryption key is unavailable.
async fn wait_until_readable(socket: &Path, meta: &MetaClient, volume: &str, last_error: &Mutex<String>) -> bool {
    while let Err(error) = read_first_block(socket, volume).await {
        note(last_error, volume, &error);
        if let ProbeError::Refused(message) = &error {
            if message.ends_with(&format!("({})", Code::KeyUnavailable.as_str())) {
                say!("{message}");
                return false;
            }
            let look = meta
                .get_volume(cairn_api::admin::VolumeSelector::name(volume).into())
                .await;
            if look.map_or_else(|error| error.code == Code::VolumeNotFound, |found| found.follower) {
                return false;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// Formats a count with its noun and verb, such as `1 node is` or `2 nodes are`.
fn count_with_verb(number: usize, one: &str) -> String {
    format!(
        "{} {}",
        count(number as u64, one),
        if number == 1 { "is" } else { "are" }
    )
}
