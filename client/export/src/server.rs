//! Configuration, startup and shutdown of an export server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use cairn_api::impairments::{self, OptionalPart};
use cairn_client::MetaClient;
use cairn_client::driver::limits::THREADS_MAX;
use cairn_client::driver::{DriverHandle, Settings, ShutdownSummary, StartError, ThreadDied};
use cairn_client::frontend::Frontend;
use cairn_client::keys::Keks;
use cairn_proto::units::ByteSize;

use crate::acceptor::{Acceptor, PendingAcceptor, Protocol};
use crate::access::{Access, SocketAccess};
use crate::control::{self, CONTROL_SOCKET};
use crate::guests::{self, Libvirt};
use crate::limits::THREADS_DEFAULT_MAX;
use crate::listen::{ListenAddress, ListenError, Listener, PassedListener};
use crate::shared::ExportState;
use crate::takeover::{self, Predecessor, TakeoverSender};
use crate::{block, nvme, vhost};

/// Configuration of an export server: which volumes it serves, to whom, and on which sockets.
#[derive(Clone, Debug, Default)]
pub struct ExportConfig {
    /// Addresses on which to serve NBD. Must not be empty.
    pub listen: Vec<ListenAddress>,
    /// Address on which to serve NVMe over TCP, without encryption, to the hosts that volumes allow.
    pub nvme: Option<SocketAddr>,
    /// An existing directory for the control socket, and for the vhost-user sockets that [`attach`](crate::attach)
    /// creates. `None` disables both.
    pub dir: Option<PathBuf>,
    /// Whether the export can create [block devices](crate::block). Requires `dir` and `CAP_SYS_ADMIN`.
    pub block_devices: bool,
    /// If set, the export creates vhost-user sockets for libvirt VMs automatically, and freezes guests for snapshots.
    pub libvirt: Option<Libvirt>,
    /// Names of the volumes to serve. `None` serves every volume of the cluster.
    pub only: Option<BTreeSet<String>>,
    /// Policy that decides which clients may open which volumes.
    pub access: Access,
    /// Volume to serve to an NBD client that does not name one.
    pub default_export: Option<String>,
    /// Whether the export rejects all writes.
    pub read_only: bool,
    /// Number of I/O threads, from 1 to [`THREADS_MAX`]. Defaults to one per two cores, at most four.
    pub threads: Option<usize>,
    /// Maximum number of concurrent NBD connections; 4,096 by default. One user gets at most half of those that other
    /// users leave free.
    pub nbd_connections: Option<usize>,
    /// Size of each thread's cache for blocks that clones read from their origin snapshots; 256 MiB by default.
    pub snapshot_cache: Option<ByteSize>,
    /// Source of the key-encryption keys needed to open encrypted volumes.
    pub keys: Keks,
    /// Human-readable description of this server, by which operators can see which client has a volume attached. At
    /// most 230 bytes.
    pub description: String,
    /// Maximum time that an I/O thread busy-polls before it sleeps. Zero disables busy polling.
    pub busy_poll: Duration,
    /// Whether a new export process may take over this export's sockets and connections (a live restart); see
    /// [`ExportServer::hand_over`]. Requires a Unix socket in `listen`.
    pub allows_takeover: bool,
    /// Whether to take over from an export that is already running on the same Unix socket; see
    /// [`ExportServer::take_over`].
    pub takes_over: bool,
}

/// Error from starting an export server.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// A listening socket could not be bound.
    #[error("{0}")]
    Listen(#[from] ListenError),
    /// The configuration has no address to listen on.
    #[error("no listen address is configured: specify a unix socket or a TCP address")]
    NoListenAddress,
    /// The configured number of threads is out of range.
    #[error("invalid thread count {0}: set `threads` under [export] to a number from 1 to {THREADS_MAX}")]
    Threads(usize),
    /// Taking over from the running export process (a live restart) failed before that process had handed anything
    /// over.
    #[error("can't take over from the running export process: {0}")]
    TakeOver(#[source] io::Error),
    /// The client library failed to start.
    #[error("{0}")]
    Start(#[from] StartError),
}

/// Handle to a running export server.
pub struct ExportServer {
    running: DriverHandle,
    export: Arc<ExportState>,
    predecessor: Mutex<Option<Predecessor>>,
    takeover_sender: Option<(TakeoverSender, Listener)>,
    devices: Option<Arc<block::Devices>>,
    addresses: Vec<ListenAddress>,
}

impl ExportServer {
    /// Binds the sockets, connects to the cluster and starts serving. The server acquires the right to write a volume
    /// at its first I/O, and releases it when the volume's last connection closes.
    ///
    /// Must be called within a tokio runtime, which is then used for requests to the metadata servers, and after the
    /// process's metrics recorder is installed.
    ///
    /// # Errors
    /// The only TCP address or a Unix socket is in use, the number of threads is invalid,  or the metadata servers
    /// reject the credential.
    pub async fn start(meta: MetaClient, config: ExportConfig) -> Result<ExportServer, ExportError> {
        let export = Arc::new(ExportState::new(config));
        let cluster = meta.identity().cluster().to_string();
        let cluster_description = meta.identity().describe_cluster();
        let mut old = match takeover::socket_of(&export.config.listen).filter(|_| export.config.takes_over) {
            Some(socket) => Predecessor::connect(&export, &socket, cluster.clone())
                .await
                .map_err(ExportError::TakeOver)?,
            None => None,
        };
        let passed = old.as_mut().map(|old| std::mem::take(&mut old.listeners));
        let parts = BoundExport::bind(export.clone(), passed.unwrap_or_default())?;
        let running = DriverHandle::start(
            meta.clone(),
            &export.config.description,
            parts.settings,
            parts.frontends,
        )
        .await?;
        if let Some(id) = running.export_id() {
            let tasks = guests::run_background_tasks(export.clone(), meta.clone(), id, running.ids().to_vec());
            spawn_while_running(&running, tasks);
        }
        if export.config.nvme.is_some() {
            let tasks = nvme::run_background_tasks(export.nvme.clone(), meta.clone(), running.ids().to_vec());
            spawn_while_running(&running, tasks);
        }
        let config = &export.config;
        let dir = config.dir.as_ref().filter(|_| config.block_devices);
        let devices = dir.map(|dir| block::Devices::start(export.clone(), dir, meta.identity()));
        let devices = devices.transpose().map_err(StartError::System)?;
        if let Some((socket, sockets)) = parts.control.zip(export.vhost_sockets.get()) {
            let serving = control::serve(
                export.clone(),
                socket.to_tokio().map_err(StartError::System)?,
                sockets.clone(),
                devices.clone(),
                running.stalled_volumes(),
            );
            let ended = running.ended();
            tokio::spawn(async move {
                tokio::select! {
                    _ = ended => drop(socket),
                    () = serving => {}
                }
            });
        }
        let mut giver = None;
        if let Some(socket) = parts.takeover {
            let listener = socket.to_tokio().map_err(StartError::System)?;
            let listeners = parts.listeners;
            let export = export.clone();
            let devices = devices.clone();
            giver = Some((
                TakeoverSender {
                    export,
                    devices,
                    cluster,
                    cluster_description,
                    listener,
                    listeners,
                },
                socket,
            ));
        }
        if let Some(old) = &mut old {
            old.begin(devices.as_ref()).await.map_err(ExportError::TakeOver)?;
        }
        Ok(ExportServer {
            running,
            export,
            predecessor: Mutex::new(old),
            takeover_sender: giver,
            devices,
            addresses: parts.addresses,
        })
    }

    /// Takes over the volumes of the old export process, if there is one. Calls `succeed` once this process serves all
    /// volumes, before the old process shuts down.
    ///
    /// # Errors
    /// The old process exited early, and its remaining connections were lost. This process keeps serving.
    pub async fn take_over(&self, succeed: impl FnOnce()) -> io::Result<()> {
        let old = self.predecessor.lock().unwrap_or_else(PoisonError::into_inner).take();
        match old {
            Some(old) => old.finish(self.devices.as_ref(), succeed).await?,
            None => succeed(),
        }
        Ok(())
    }

    /// Waits until a new process has taken over all connections. The caller must shut the server down after this
    /// returns, or after cancelling the wait.
    pub async fn hand_over(&self) {
        match &self.takeover_sender {
            Some((giver, _)) => giver.run().await,
            None => std::future::pending().await,
        }
    }

    /// Returns the ids under which the metadata servers know this export and each of its threads. See
    /// [`DriverHandle::ids`].
    pub fn ids(&self) -> &[[u8; 16]] {
        self.running.ids()
    }

    /// Returns the NBD listen addresses, with the actual port where port 0 was requested.
    pub fn addresses(&self) -> &[ListenAddress] {
        &self.addresses
    }

    /// Returns the address on which NVMe is served; `None` if there is none, or it could not be bound yet.
    pub fn nvme_address(&self) -> Option<SocketAddr> {
        self.export.nvme.address.get().copied()
    }

    /// Returns the id of each volume that is open for writing, and whether it has an NBD client. Such a client does not
    /// see a resize until it reconnects.
    pub fn fixed_sizes(&self) -> BTreeMap<u64, bool> {
        self.export.connections.fixed_sizes()
    }

    /// Waits until the export has stopped. It stops by itself only after a fatal error.
    ///
    /// # Errors
    /// An I/O thread has died.
    pub async fn wait_stopped(&self) -> Result<ShutdownSummary, ThreadDied> {
        self.running.ended().await
    }

    /// Shuts down gracefully: stops accepting requests, waits up to 5 s for in-flight requests, and up to 2 s for the
    /// metadata servers to record that this server no longer uses its volumes.
    ///
    /// # Errors
    /// An I/O thread had already died.
    pub async fn shut_down(self) -> Result<ShutdownSummary, ThreadDied> {
        // The `TakeoverSender` holds duplicates of the listening sockets, which must refuse clients from now on.
        drop(self.takeover_sender);
        if let Some(devices) = &self.devices {
            devices.begin_shutdown().await;
        }
        let ended = self.running.shut_down().await;
        if self.export.is_accepting() {
            self.export.roster.save();
        }
        ended
    }
}

/// Runs `task` in the background until the I/O threads have exited.
fn spawn_while_running(running: &DriverHandle, task: impl Future<Output = ()> + Send + 'static) {
    let ended = running.ended();
    tokio::spawn(async move {
        tokio::select! {
            _ = ended => {}
            () = task => {}
        }
    });
}

impl fmt::Debug for ExportServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ExportServer").field(&self.addresses).finish()
    }
}

/// An export whose sockets are bound but whose threads have not started yet.
pub(crate) struct BoundExport {
    pub(crate) settings: Settings,
    pub(crate) frontends: Vec<Box<dyn Frontend>>,
    pub(crate) addresses: Vec<ListenAddress>,
    control: Option<Listener>,
    takeover: Option<Listener>,
    /// Duplicates of the listening sockets, to be passed to a new export process that takes over from this one.
    listeners: Vec<PassedListener>,
}

impl BoundExport {
    /// Binds all sockets and creates the event handlers that accept connections on them. Reuses the listeners in
    /// `passed`, inherited from the previous server process in a live restart.
    pub(crate) fn bind(export: Arc<ExportState>, mut passed: Vec<PassedListener>) -> Result<BoundExport, ExportError> {
        let config = &export.config;
        if config.listen.is_empty() {
            return Err(ExportError::NoListenAddress);
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = config.threads.unwrap_or((cores / 2).clamp(1, THREADS_DEFAULT_MAX));
        if !(1..=THREADS_MAX).contains(&threads) {
            return Err(ExportError::Threads(threads));
        }
        let mut frontends = Vec::<Box<dyn Frontend>>::new();
        let mut places = Vec::new();
        let mut listeners = Vec::new();
        let mut bind = |place: &ListenAddress, access| {
            let mut listener =
                Listener::inherit(place, &mut passed).map_or_else(|| Listener::bind(place, access), Ok)?;
            listener.is_persistent = export.shares_sockets.clone();
            listeners.push(
                listener
                    .duplicate(place)
                    .map_err(|error| ListenError::Io(place.clone(), error))?,
            );
            Ok::<_, ListenError>(listener)
        };
        for place in &config.listen {
            let listener = match bind(place, config.access.socket) {
                // The guests of this host use the Unix socket, and must not lose their disks to a network address.
                Err(error) if place.path().is_none() && config.listen.iter().any(|it| it.path().is_some()) => {
                    frontends.push(Box::new(PendingAcceptor::new(
                        export.clone(),
                        Protocol::Nbd,
                        place.clone(),
                        &error,
                    )));
                    continue;
                }
                bound => bound?,
            };
            places.push(listener.local_address().clone());
            frontends.push(Box::new(Acceptor::new(export.clone(), Protocol::Nbd, listener)));
        }
        if let Some(place) = config.nvme.map(ListenAddress::Tcp) {
            frontends.push(match bind(&place, SocketAccess::default()) {
                Ok(listener) => Box::new(Acceptor::new(export.clone(), Protocol::Nvme, listener)),
                Err(error) => Box::new(PendingAcceptor::new(export.clone(), Protocol::Nvme, place, &error)),
            });
        }
        let mut control = None;
        if let Some(dir) = &config.dir {
            control = Some(bind(
                &ListenAddress::Unix(dir.join(CONTROL_SOCKET)),
                SocketAccess::default(),
            )?);
            frontends.push(Box::new(vhost::Sockets::new(export.clone(), dir.join("vhost"))));
        }
        if config.block_devices {
            frontends.push(Box::new(block::Spawner(export.clone())));
        }
        let takeover = takeover::socket_of(&config.listen)
            .filter(|_| config.allows_takeover)
            .and_then(|path| {
                let bound = bind(&ListenAddress::Unix(path), SocketAccess::default());
                bound
                    .inspect_err(|error| {
                        let message = format!("live takeover of this export by a new process is unavailable: {error}");
                        impairments::record(OptionalPart::TakeOver, Err(message));
                    })
                    .ok()
            });
        if config.takes_over {
            frontends.push(Box::new(takeover::Spawner(export.clone())));
        }
        let settings = Settings {
            threads,
            busy_poll: config.busy_poll,
            checks_paths: true,
            snapshot_cache: config.snapshot_cache,
            keys: config.keys.clone(),
            socket: places.iter().find_map(ListenAddress::path).map(PathBuf::from),
            tcp_address: places
                .iter()
                .find(|place| place.path().is_none())
                .map(ToString::to_string),
            checks_certificates: config.listen.iter().any(|place| matches!(place, ListenAddress::Tcp(_))),
            ..Settings::default()
        };
        Ok(BoundExport {
            settings,
            frontends,
            addresses: places,
            control,
            takeover,
            listeners,
        })
    }
}
