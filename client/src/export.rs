//! Exports: volumes served to hypervisors and other programs over NBD and vhost-user-blk.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use cairn_api::MetaClient;
use cairn_proto::units::ByteSize;

use crate::core::ClientCore;
use crate::driver::library::{StartError, start_client};
use crate::driver::limits::{THREADS_DEFAULT_MAX, THREADS_MAX};
pub use crate::driver::{
    Access, AttachError, CONTROL_SOCKET, Died, Ended, Listen, ListenError, SocketAccess, attach, detach,
};
use crate::driver::{Listener, Running, Settings};
use crate::keys::Keks;

/// What is served, and where.
#[derive(Clone, Debug, Default)]
pub struct ExportConfig {
    /// Where to serve NBD; at least one place.
    pub listen: Vec<Listen>,
    /// An existing directory for the control socket, and for the vhost-user sockets that [`attach`] makes.
    pub dir: Option<PathBuf>,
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
#[derive(Debug)]
pub enum ExportError {
    /// It can't listen.
    Listen(ListenError),
    /// It was not told where to listen.
    NowhereToListen,
    /// It can't have so many threads.
    Threads(usize),
    /// It can't start.
    Start(StartError),
}

impl fmt::Display for ExportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExportError::Listen(error) => error.fmt(f),
            ExportError::NowhereToListen => f.write_str("no place to listen at: give a unix socket or a TCP address"),
            ExportError::Threads(count) => write!(
                f,
                "an export can't have {count} threads: set `threads` under [export] to a number from 1 to {THREADS_MAX}"
            ),
            ExportError::Start(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for ExportError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            ExportError::Listen(error) => Some(error),
            ExportError::NowhereToListen | ExportError::Threads(_) => None,
            ExportError::Start(error) => Some(error),
        }
    }
}

/// A running export.
#[derive(Debug)]
pub struct ExportServer {
    running: Running,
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
        if config.listen.is_empty() {
            return Err(ExportError::NowhereToListen);
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = config.threads.unwrap_or((cores / 2).clamp(1, THREADS_DEFAULT_MAX));
        if !(1..=THREADS_MAX).contains(&threads) {
            return Err(ExportError::Threads(threads));
        }
        let bind = |listen| Listener::bind(listen, config.access.socket);
        let bound: Result<Vec<Listener>, ListenError> = config.listen.iter().map(bind).collect();
        let listeners = bound.map_err(ExportError::Listen)?;
        let places = listeners.iter().map(|listener| listener.place().clone()).collect();
        let control = config.dir.as_ref().map(|dir| Listen::Unix(dir.join(CONTROL_SOCKET)));
        let control = control.map(|place| Listener::bind(&place, SocketAccess::default()));
        let control = control.transpose().map_err(ExportError::Listen)?;
        let settings = Settings {
            vhost_dir: config.dir.map(|dir| dir.join("vhost")),
            only: config.only,
            access: config.access,
            default_export: config.default_export,
            read_only: config.read_only,
            keys: config.keys,
            snapshot_cache: config.snapshot_cache,
            threads,
            node_id: 0,
            program: Default::default(),
            is_command: false,
            busy_poll: config.busy_poll,
        };
        let running = start_client(meta, config.words, settings, listeners, ClientCore::new).await;
        let running = running.map_err(ExportError::Start)?;
        if let Some(control) = control {
            let serving = running.serve_control(control);
            serving.map_err(|error| ExportError::Start(StartError::System(error)))?;
        }
        Ok(ExportServer { running, places })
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
        self.running.shut_down().await
    }
}
