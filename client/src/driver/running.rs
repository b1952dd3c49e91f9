//! Starts and stops the driver threads of a client, and reports how they exited.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fmt, io};

use cairn_api::{ClientError, Code, MetaClient};
use cairn_proto::ids::{ClientId, ExportId};
use cairn_proto::units::ByteSize;
use mio::{Poll, Waker};
use tokio::sync::{oneshot, watch};

use super::directory::ThreadIndex;
use super::host::Host;
use super::limits::{REVOKED_KEYS_DEADLINE, START_DEADLINE};
use super::mailbox::{Command, Mailbox, RepairOutcome};
use super::meta::{Identity, permits, spawn_job_runners, watch};
use super::peers::Peers;
use super::stalls::StalledVolumes;
use super::thread::{Driver, ShutdownSummary, WAKER};
use super::{Core, meta};
use crate::core::ClientCore;
use crate::core::api::{CoreConfig, VolumeDescription};
use crate::core::limits::CoreLimits;
use crate::core::window::SharedWindow;
use crate::frontend::Frontend;
use crate::keys::Keks;

/// Startup options of a client.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Number of threads that serve volumes; 0 means one.
    pub threads: usize,
    /// Maximum time for which a thread busy-polls for work before it sleeps; zero disables busy polling.
    pub busy_poll: Duration,
    /// Size of each thread's cache for the origin snapshots of clones; `None` uses the default.
    pub snapshot_cache: Option<ByteSize>,
    /// Key-encryption keys, used to open encrypted volumes.
    pub keys: Keks,
    /// Path of the Unix socket that identifies an export across its restarts. Without it, guests are not identified by
    /// process.
    pub socket: Option<PathBuf>,
    /// The first TCP address on which an export listens. Identifies the export if it has no Unix socket.
    pub tcp_address: Option<String>,
    /// Whether a frontend verifies its guests' certificates. If so, startup waits briefly for the list of revoked keys.
    pub checks_certificates: bool,
    /// Whether the client is an administrative command rather than a server of guests.
    pub is_command: bool,
    /// Whether the client's snapshot reads have lower priority than guest I/O, like repair traffic.
    pub is_background: bool,
    /// Whether the client periodically checks its network paths to all nodes and metadata servers. Meant for servers,
    /// which may need any of them at any time.
    pub checks_paths: bool,
    /// Id of the storage node on which this client runs, if it is a background client that repairs volumes;
    /// otherwise 0.
    pub node_id: u64,
}

/// The reason why a client could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The metadata servers refuse the credential.
    #[error("can't access the metadata servers: {0}")]
    Meta(ClientError),
    /// The operating system could not provide a thread or a file descriptor.
    #[error("the client can't start: {0}")]
    System(#[source] io::Error),
}

/// The error for a driver thread that has exited unexpectedly.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("an I/O thread exited unexpectedly: {0}; restart the process")]
pub struct ThreadDied(String);

/// The combined exit status of the driver threads so far.
struct ExitState {
    running: usize,
    sum: Result<ShutdownSummary, ThreadDied>,
}

impl ExitState {
    /// Returns whether the outcome is final: all threads have exited, or one has died. A dead thread's volumes can be
    /// served only after a process restart.
    fn is_final(&self) -> bool {
        self.running == 0 || self.sum.is_err()
    }
}

/// A guard that reports a thread's exit when it is dropped, including on a panic.
struct ExitGuard {
    exit_state: watch::Sender<ExitState>,
    result: Result<ShutdownSummary, ThreadDied>,
}

impl ExitGuard {
    fn report(mut self, result: io::Result<ShutdownSummary>) {
        self.result = result.map_err(|error| ThreadDied(error.to_string()));
    }
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.exit_state.send_modify(|ends| {
            ends.running -= 1;
            match (&mut ends.sum, &self.result) {
                (Ok(sum), Ok(ended)) => {
                    sum.unfinished += ended.unfinished;
                    sum.unreleased += ended.unreleased;
                }
                (Ok(_), Err(died)) => ends.sum = Err(died.clone()),
                (Err(_), _) => {}
            }
        });
    }
}

/// A handle to the running driver threads of a client. Dropping it requests a shutdown without waiting for it.
pub struct DriverHandle {
    pub(super) identity: cairn_trust::Identity,
    ids: Vec<[u8; 16]>,
    export: ExportId,
    /// The mailbox of the first thread.
    mailbox: Arc<Mailbox>,
    stalled: StalledVolumes,
    threads: Vec<JoinHandle<()>>,
    exit_state: watch::Receiver<ExitState>,
}

/// The runtime's side of one driver thread's job queues and mailbox, to be served by [`meta::spawn_job_runners`].
pub(crate) struct JobEndpoint {
    pub(super) jobs: meta::JobReceivers,
    pub(super) mailbox: Arc<Mailbox>,
}

/// Starts one driver thread for each of `cores`. The caller must execute each thread's jobs, using the returned
/// `JobEndpoint`.
pub(crate) fn spawn<C: Core>(
    cores: Vec<C>,
    identity: cairn_trust::Identity,
    settings: &Settings,
    frontends: Vec<Box<dyn Frontend>>,
) -> io::Result<(DriverHandle, Vec<JobEndpoint>)> {
    let polls: Vec<Poll> = cores.iter().map(|_| Poll::new()).collect::<io::Result<_>>()?;
    let mailbox = |poll: &Poll| Ok(Arc::new(Mailbox::new(Waker::new(poll.registry(), WAKER)?)));
    let mailboxes: Vec<Arc<Mailbox>> = polls.iter().map(mailbox).collect::<io::Result<_>>()?;
    let host = Host::of(settings.socket.as_deref(), settings.tcp_address.as_deref())?;
    let mut drivers = Vec::new();
    let mut endpoints = Vec::new();
    for ((core, poll), peers) in cores.into_iter().zip(polls).zip(Peers::of(&mailboxes)) {
        let (job_senders, jobs) = meta::lanes();
        let mailbox = peers.own_mailbox().clone();
        endpoints.push(JobEndpoint { jobs, mailbox });
        let host = host.part(|volume| peers.other_thread_of(volume).is_none());
        drivers.push(Driver::new(
            Box::new(core),
            identity.clone(),
            poll,
            peers,
            job_senders,
            settings.busy_poll,
            host,
        ));
    }
    for frontend in frontends {
        drivers[0].add(frontend)?;
    }
    let (sender, ends) = watch::channel(ExitState {
        running: drivers.len(),
        sum: Ok(ShutdownSummary::default()),
    });
    let mut running = DriverHandle {
        identity,
        ids: Vec::from_iter(settings.socket.is_some().then_some(host.export.0)),
        export: host.export,
        mailbox: mailboxes[0].clone(),
        stalled: drivers[0].peers.stalled.clone(),
        threads: Vec::new(),
        exit_state: ends,
    };
    for driver in drivers {
        let end = ExitGuard {
            exit_state: sender.clone(),
            result: Err(ThreadDied("the thread panicked (see the log)".to_string())),
        };
        let thread = std::thread::Builder::new().name(format!("cairn-driver-{}", driver.peers.own.number()));
        running.threads.push(thread.spawn(move || end.report(driver.run()))?);
    }
    Ok((running, endpoints))
}

impl DriverHandle {
    /// Returns the live list of the volumes on which I/O is blocked.
    pub fn stalled_volumes(&self) -> StalledVolumes {
        self.stalled.clone()
    }

    /// Starts the I/O threads for the cluster of `meta`, with `frontends` on the first thread. The metadata servers see
    /// each thread as a separate client. `description` is shown to operators who check which client has a volume
    /// attached. Must be called within a tokio runtime, which then runs the metadata requests.
    ///
    /// # Errors
    /// The metadata servers refuse the credential, a thread can't be spawned, or a frontend can't start.
    pub async fn start(
        meta: MetaClient,
        description: &str,
        settings: Settings,
        frontends: Vec<Box<dyn Frontend>>,
    ) -> Result<DriverHandle, StartError> {
        // Start even if no server responds: after a power loss the metadata servers may come up last. An impostor at
        // one of their addresses must not prevent the start either.
        if let Ok(Err(error)) = tokio::time::timeout(START_DEADLINE, meta.status()).await
            && matches!(error.code, Code::Unauthenticated | Code::Denied)
        {
            return Err(StartError::Meta(error));
        }
        // Guests' certificates are refused until the revoked keys are known, so let early guests wait in the listen
        // queue instead.
        if settings.checks_certificates {
            tokio::select! {
                _ = tokio::time::timeout(REVOKED_KEYS_DEADLINE, meta.identity().wait_revoked_known()) => {}
                never = meta.watch() => match never {},
            }
        }
        let cluster = meta.identity().cluster();
        let clients: Vec<ClientId> = (0..settings.threads.max(1))
            .map(|_| ClientId(*cairn_trust::random()))
            .collect();
        let mut limits = CoreLimits::default();
        limits.replication.planted = crate::planted::chosen();
        limits.replication.is_job = settings.is_command;
        limits.snapshots.is_background = settings.is_background;
        if let Some(size) = settings.snapshot_cache {
            limits.snapshots.cache_bytes = size.0;
        }
        let window = SharedWindow::default();
        let cores = clients.iter().map(|&client| {
            let mut core = ClientCore::new(CoreConfig {
                level: cairn_api::program_level(),
                cluster,
                client,
                limits,
            });
            core.share_window(window.clone());
            core
        });
        let started = spawn(cores.collect(), meta.identity().clone(), &settings, frontends);
        let (mut running, endpoints) = started.map_err(StartError::System)?;
        running.ids.extend(clients.iter().map(|client| client.0));
        if settings.checks_paths {
            running.check_paths(meta.clone(), description, &clients);
        }
        let is_wrong_cluster = Arc::<AtomicBool>::default();
        let permits = permits();
        for (index, (JobEndpoint { jobs, mailbox }, &client)) in endpoints.into_iter().zip(&clients).enumerate() {
            let identity = Identity {
                cluster,
                client,
                description: match clients.len() {
                    1 => description.to_string(),
                    count => format!("{description}, thread {} of {count}", ThreadIndex(index).number()),
                },
                process_name: description.to_string(),
                node_id: settings.node_id,
                is_command: settings.is_command,
                keys: settings.keys.clone(),
                is_wrong_cluster: is_wrong_cluster.clone(),
            };
            spawn_job_runners(&meta, identity, jobs, permits.clone(), &mailbox);
            let meta = meta.clone();
            let ended = running.ended();
            tokio::spawn(async move {
                tokio::select! {
                    _ = ended => {}
                    () = watch(&meta, client, &mailbox) => {}
                }
            });
        }
        Ok(running)
    }

    /// Checks the network paths of this process on behalf of its `clients`, until the threads have exited.
    fn check_paths(&self, meta: MetaClient, name: &str, clients: &[ClientId]) {
        let origin = cairn_api::internal::ReportPathsRequest {
            name: name.to_string(),
            client_ids: clients.iter().map(|client| client.0.to_vec()).collect(),
            ..Default::default()
        };
        let ended = self.ended();
        tokio::spawn(async move {
            tokio::select! {
                _ = ended => {}
                never = crate::paths::run(meta, move || Some(origin.clone())) => match never {},
            }
        });
    }

    /// Waits until all threads have exited, or one has died.
    ///
    /// # Errors
    /// A thread has died.
    pub fn ended(&self) -> impl Future<Output = Result<ShutdownSummary, ThreadDied>> + use<> {
        let mut ends = self.exit_state.clone();
        async move {
            let ends = ends.wait_for(ExitState::is_final).await;
            ends.expect("each thread tells its end").sum.clone()
        }
    }

    /// Shuts down gracefully: finishes the operations in flight, gives up write access to all volumes, and joins the
    /// threads.
    ///
    /// # Errors
    /// A thread had already died.
    pub async fn shut_down(mut self) -> Result<ShutdownSummary, ThreadDied> {
        self.stop();
        let ended = self.ended().await?;
        // Joining does not block for long: the threads have already reported their exit.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
        Ok(ended)
    }

    /// Sends a command to the first thread. Only exports have more than one.
    pub(super) fn send(&self, command: Command) {
        self.mailbox.send(command);
    }

    /// Returns the ids under which the metadata servers record this process's use of volumes: its export id, if any,
    /// and the client id of each I/O thread.
    pub fn ids(&self) -> &[[u8; 16]] {
        &self.ids
    }

    /// Returns the export id under which the metadata servers record this client's guests; `None` without a Unix
    /// socket.
    pub fn export_id(&self) -> Option<ExportId> {
        Some(self.export).filter(|id| *id != ExportId::default())
    }

    /// Returns whether all threads have exited, or one has died.
    pub fn has_ended(&self) -> bool {
        self.exit_state.borrow().is_final()
    }

    /// Requests a graceful shutdown of the threads, without waiting for it.
    pub fn stop(&self) {
        self.send(Command::Shutdown);
    }

    /// Repairs a volume's replicas, and returns when the volume is healthy or another client has attached it.
    pub(crate) async fn repair(&self, description: VolumeDescription) -> RepairOutcome {
        let (reply, ended) = oneshot::channel();
        self.send(Command::Repair { description, reply });
        ended.await.unwrap_or(RepairOutcome { granted: None })
    }
}

impl Drop for DriverHandle {
    fn drop(&mut self) {
        self.stop();
    }
}

impl fmt::Debug for DriverHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Running").finish_non_exhaustive()
    }
}
