//! Starts and ends an export.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_client::MetaClient;
use cairn_client::driver::limits::THREADS_MAX;
use cairn_client::driver::{Died, Ended, Running, Settings, StartError};
use cairn_client::frontend::Frontend;
use cairn_client::keys::Keks;
use cairn_proto::units::ByteSize;

use crate::access::{Access, SocketAccess};
use crate::control::{self, CONTROL_SOCKET};
use crate::guests::{self, Libvirt, Roster};
use crate::limits::THREADS_DEFAULT_MAX;
use crate::listen::{Listen, ListenError, Listener};
use crate::shared::Shared;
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
    /// It can't start.
    #[error("{0}")]
    Start(#[from] StartError),
}

/// A running export.
#[derive(Debug)]
pub struct ExportServer {
    running: Running,
    roster: Arc<Roster>,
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
        let parts = Parts::bind(config)?;
        let running = Running::start(
            meta.clone(),
            &parts.export.config.words,
            parts.settings,
            parts.frontends,
        )
        .await?;
        if let Some(id) = running.export_id() {
            let (ended, tending) = (running.ended(), guests::tend(parts.export.clone(), meta.clone(), id));
            tokio::spawn(async move {
                tokio::select! {
                    _ = ended => {}
                    () = tending => {}
                }
            });
        }
        let config = &parts.export.config;
        let dir = config.dir.as_ref().filter(|_| config.block_devices);
        let devices = dir.map(|dir| block::Devices::start(parts.export.clone(), dir, meta.identity().cluster()));
        let devices = devices.transpose().map_err(StartError::System)?;
        if let Some((socket, sockets)) = parts.control.zip(parts.export.vhost_sockets.get()) {
            let serving = control::serve(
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
        let places = parts.places;
        Ok(ExportServer {
            running,
            roster: parts.export.roster.clone(),
            devices,
            places,
        })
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
        if let Some(devices) = &self.devices {
            devices.end().await;
        }
        let ended = self.running.shut_down().await;
        self.roster.save();
        ended
    }
}

/// An export that has its sockets, and no threads yet.
pub(crate) struct Parts {
    export: Arc<Shared>,
    pub(crate) settings: Settings,
    pub(crate) frontends: Vec<Box<dyn Frontend>>,
    pub(crate) places: Vec<Listen>,
    control: Option<Listener>,
}

impl Parts {
    pub(crate) fn bind(config: ExportConfig) -> Result<Parts, ExportError> {
        let export = Arc::new(Shared::new(config));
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
        for place in &config.listen {
            let listener = Listener::bind(place, config.access.socket)?;
            places.push(listener.place().clone());
            frontends.push(Box::new(nbd::Port::new(export.clone(), listener)));
        }
        let mut control = None;
        if let Some(dir) = &config.dir {
            control = Some(Listener::bind(
                &Listen::Unix(dir.join(CONTROL_SOCKET)),
                SocketAccess::default(),
            )?);
            frontends.push(Box::new(vhost::Sockets::new(export.clone(), dir.join("vhost"))));
        }
        if config.block_devices {
            frontends.push(Box::new(block::Port(export.clone())));
        }
        let settings = Settings {
            threads,
            busy_poll: config.busy_poll,
            snapshot_cache: config.snapshot_cache,
            keys: config.keys.clone(),
            socket: places.iter().find_map(|place| match place {
                Listen::Unix(path) => Some(path.clone()),
                Listen::Tcp(_) => None,
            }),
            checks_certificates: places.iter().any(|place| matches!(place, Listen::Tcp(_))),
            ..Settings::default()
        };
        Ok(Parts {
            export,
            settings,
            frontends,
            places,
            control,
        })
    }
}
