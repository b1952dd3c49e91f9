//! Starts and ends an export.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use cairn_client::MetaClient;
use cairn_client::driver::limits::THREADS_MAX;
use cairn_client::driver::{Died, Ended, Running, Settings, StartError};
use cairn_client::frontend::Frontend;
use cairn_client::keys::Keks;
use cairn_proto::units::ByteSize;

use crate::access::{Access, SocketAccess};
use crate::control::{self, CONTROL_SOCKET};
use crate::guests::{self, Libvirt};
use crate::limits::THREADS_DEFAULT_MAX;
use crate::listen::{Listen, ListenError, Listener, Passed};
use crate::shared::Shared;
use crate::takeover::{self, Giver, Predecessor};
use crate::{block, nbd, vhost};

/// What is served, and where.
#[derive(Clone, Debug, Default)]
pub struct ExportConfig {
    /// Where to serve NBD; at least one place.
    pub listen: Vec<Listen>,
    /// An existing directory for the control socket, and for the vhost-user sockets that [`attach`](crate::attach) makes.
    pub dir: Option<PathBuf>,
    /// Whether it makes [block devices](crate::block). That needs `dir`, and `CAP_SYS_ADMIN`.
    pub block_devices: bool,
    /// Makes the vhost-user sockets by itself, and freezes guests for snapshots.
    pub libvirt: Option<Libvirt>,
    /// Names of the volumes that are served; every volume of the cluster if there is no list.
    pub only: Option<BTreeSet<String>>,
    /// Who may open them.
    pub access: Access,
    /// The volume that a client gets that names none.
    pub default_export: Option<String>,
    /// Whether writes are refused.
    pub read_only: bool,
    /// How many threads serve the volumes, from 1 to [`THREADS_MAX`]. By default one for two cores, and at most four.
    pub threads: Option<usize>,
    /// NBD connections at a time; 4,096 by default. One user gets at most half of what the others leave.
    pub nbd_connections: Option<usize>,
    /// Memory of each thread for blocks that clones read from their origins; 256 MiB by default.
    pub snapshot_cache: Option<ByteSize>,
    /// Opens encrypted volumes.
    pub keys: Keks,
    /// What the server says of itself to people who ask who holds a volume; at most 230 bytes.
    pub words: String,
    /// How long a thread looks for work before it sleeps, at the most; zero to sleep at once.
    pub busy_poll: Duration,
    /// Whether another process may take it over: see [`ExportServer::hand_over`]. That needs a Unix socket.
    pub hands_over: bool,
    /// Whether it takes over from the export that runs at its Unix socket: see [`ExportServer::take_over`].
    pub takes_over: bool,
}

/// Why nothing is served.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// It can't listen.
    #[error("{0}")]
    Listen(#[from] ListenError),
    /// It was not told where to listen.
    #[error("no place to listen at: give a unix socket or a TCP address")]
    NowhereToListen,
    /// It can't have so many threads.
    #[error("an export can't have {0} threads: set `threads` under [export] to a number from 1 to {THREADS_MAX}")]
    Threads(usize),
    /// The running export has handed nothing over.
    #[error("can't take the export over: {0}")]
    TakeOver(#[source] io::Error),
    /// It can't start.
    #[error("{0}")]
    Start(#[from] StartError),
}

/// A running export.
pub struct ExportServer {
    running: Running,
    export: Arc<Shared>,
    predecessor: Mutex<Option<Predecessor>>,
    giver: Option<(Giver, Listener)>,
    devices: Option<Arc<block::Devices>>,
    places: Vec<Listen>,
}

impl ExportServer {
    /// Listens, finds the cluster and serves. A volume's attachment is taken at the first I/O to it, and released when its
    /// last connection ends. Must be called within a tokio runtime, which then speaks to the metadata servers, and after the
    /// process's recorder of metrics is installed.
    ///
    /// # Errors
    /// A place is taken, the number of threads is wrong, or the metadata servers refuse the credential.
    pub async fn start(meta: MetaClient, config: ExportConfig) -> Result<ExportServer, ExportError> {
        let (export, cluster) = (Arc::new(Shared::new(config)), meta.identity().cluster().to_string());
        let mut old = match takeover::socket_of(&export.config.listen).filter(|_| export.config.takes_over) {
            Some(socket) => Predecessor::meet(&export, &socket, cluster.clone())
                .await
                .map_err(ExportError::TakeOver)?,
            None => None,
        };
        let passed = old.as_mut().map(|old| std::mem::take(&mut old.listeners));
        let parts = Parts::bind(export.clone(), passed.unwrap_or_default())?;
        let running = Running::start(meta.clone(), &export.config.words, parts.settings, parts.frontends).await?;
        if let Some(id) = running.export_id() {
            let (ended, tending) = (running.ended(), guests::tend(export.clone(), meta.clone(), id));
            tokio::spawn(async move {
                tokio::select! {
                    _ = ended => {}
                    () = tending => {}
                }
            });
        }
        let config = &export.config;
        let dir = config.dir.as_ref().filter(|_| config.block_devices);
        let devices = dir.map(|dir| block::Devices::start(export.clone(), dir, meta.identity().cluster()));
        let devices = devices.transpose().map_err(StartError::System)?;
        if let Some((socket, sockets)) = parts.control.zip(export.vhost_sockets.get()) {
            let serving = control::serve(
                export.clone(),
                socket.for_tokio().map_err(StartError::System)?,
                sockets.clone(),
                devices.clone(),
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
            let (listener, listeners) = (socket.for_tokio().map_err(StartError::System)?, parts.listeners);
            let (export, devices) = (export.clone(), devices.clone());
            giver = Some((
                Giver {
                    export,
                    devices,
                    cluster,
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
            giver,
            devices,
            places: parts.places,
        })
    }

    /// Takes the volumes of the old process, if there is one. Calls `succeed` once this process serves all volumes,
    /// and before the old one ends in order.
    ///
    /// # Errors
    /// The old process has ended early, and its connections with it. This one serves on.
    pub async fn take_over(&self, succeed: impl FnOnce()) -> io::Result<()> {
        let old = self.predecessor.lock().unwrap_or_else(PoisonError::into_inner).take();
        match old {
            Some(old) => old.finish(self.devices.as_ref(), succeed).await?,
            None => succeed(),
        }
        Ok(())
    }

    /// Returns when a new process has taken everything over. Shut down then, or after giving up this wait.
    pub async fn hand_over(&self) {
        match &self.giver {
            Some((giver, _)) => giver.run().await,
            None => std::future::pending().await,
        }
    }

    /// See [`Running::ids`].
    pub fn ids(&self) -> &[[u8; 16]] {
        self.running.ids()
    }

    /// Where it listens, with the real port where 0 was asked for.
    pub fn places(&self) -> &[Listen] {
        &self.places
    }

    /// Waits until it has ended, which it does not do by itself unless something is very wrong.
    ///
    /// # Errors
    /// A thread has died.
    pub async fn ended(&self) -> Result<Ended, Died> {
        self.running.ended().await
    }

    /// Ends in order: takes no more requests, lets what is in flight end (5 s at the most), releases the attachments
    /// (2 s at the most).
    ///
    /// # Errors
    /// A thread had died before.
    pub async fn shut_down(self) -> Result<Ended, Died> {
        // It has handles of the listeners, which must refuse clients from now on.
        drop(self.giver);
        if let Some(devices) = &self.devices {
            devices.end().await;
        }
        let ended = self.running.shut_down().await;
        if self.export.is_accepting() {
            self.export.roster.save();
        }
        ended
    }
}

impl fmt::Debug for ExportServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ExportServer").field(&self.places).finish()
    }
}

/// An export that has its sockets, and no threads yet.
pub(crate) struct Parts {
    pub(crate) settings: Settings,
    pub(crate) frontends: Vec<Box<dyn Frontend>>,
    pub(crate) places: Vec<Listen>,
    control: Option<Listener>,
    takeover: Option<Listener>,
    /// For the next process.
    listeners: Vec<Passed>,
}

impl Parts {
    /// `passed` has the listeners of the old process.
    pub(crate) fn bind(export: Arc<Shared>, mut passed: Vec<Passed>) -> Result<Parts, ExportError> {
        let config = &export.config;
        if config.listen.is_empty() {
            return Err(ExportError::NowhereToListen);
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = config.threads.unwrap_or((cores / 2).clamp(1, THREADS_DEFAULT_MAX));
        if !(1..=THREADS_MAX).contains(&threads) {
            return Err(ExportError::Threads(threads));
        }
        let (mut frontends, mut places) = (Vec::<Box<dyn Frontend>>::new(), Vec::new());
        let mut listeners = Vec::new();
        let mut bind = |place: &Listen, access| {
            let mut listener =
                Listener::inherit(place, &mut passed).map_or_else(|| Listener::bind(place, access), Ok)?;
            listener.is_lasting = export.shares_sockets.clone();
            listeners.push(
                listener
                    .pass(place)
                    .map_err(|error| ListenError::Io(place.clone(), error))?,
            );
            Ok::<_, ListenError>(listener)
        };
        for place in &config.listen {
            let listener = bind(place, config.access.socket)?;
            places.push(listener.place().clone());
            frontends.push(Box::new(nbd::Port::new(export.clone(), listener)));
        }
        let mut control = None;
        if let Some(dir) = &config.dir {
            control = Some(bind(&Listen::Unix(dir.join(CONTROL_SOCKET)), SocketAccess::default())?);
            frontends.push(Box::new(vhost::Sockets::new(export.clone(), dir.join("vhost"))));
        }
        if config.block_devices {
            frontends.push(Box::new(block::Port(export.clone())));
        }
        let takeover = takeover::socket_of(&config.listen)
            .filter(|_| config.hands_over)
            .and_then(|path| {
                let bound = bind(&Listen::Unix(path), SocketAccess::default());
                bound
                    .inspect_err(|error| tracing::warn!("no process can take this export over: {error}"))
                    .ok()
            });
        if config.takes_over {
            frontends.push(Box::new(takeover::Port(export.clone())));
        }
        let settings = Settings {
            threads,
            busy_poll: config.busy_poll,
            snapshot_cache: config.snapshot_cache,
            keys: config.keys.clone(),
            socket: places.iter().find_map(Listen::path).map(PathBuf::from),
            checks_certificates: places.iter().any(|place| matches!(place, Listen::Tcp(_))),
            ..Settings::default()
        };
        Ok(Parts {
            settings,
            frontends,
            places,
            control,
            takeover,
            listeners,
        })
    }
}
