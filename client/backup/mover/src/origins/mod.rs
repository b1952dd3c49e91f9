//! Serves backups to the volumes that are being filled from them (IR3 to IR6). To a client, the mover is a device that
//! has one snapshot of each such volume. Invariants:
//!
//! 1. Each request gets a response within `ORIGIN_RESPONSE_BOUND`. Its download continues, so a retry finds the data
//!    however slow the store is.
//! 2. Caches and downloads are bounded for each store, so a hanging store delays no other.
//! 3. A guest's download never waits behind one that fills a volume.
//! 4. An open backup is served without the metadata servers.
//!
//! Reading order: `listener` (connections), `request` (responses), `origin` (one backup), `cache`.

mod cache;
mod listener;
mod origin;
mod request;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};

use cairn_api::internal::BackupOrigin;
use tokio::runtime::{Builder, Runtime};

use self::origin::Origin;
use crate::Mover;
use crate::limits::ORIGIN_THREADS;
use crate::stores::lock;

/// The socket at which a mover serves backups to the clients of its cluster.
#[derive(Clone, Debug)]
pub struct RestoreListener {
    socket: Arc<TcpListener>,
    advertised: String,
}

impl RestoreListener {
    /// Listens on `address`. Clients connect to `advertised` (`host:port`), or else to the bound address.
    ///
    /// # Errors
    /// The address can't be bound.
    pub fn bind(address: SocketAddr, advertised: Option<String>) -> io::Result<RestoreListener> {
        let socket = TcpListener::bind(address)?;
        socket.set_nonblocking(true)?;
        Ok(RestoreListener {
            advertised: advertised.unwrap_or(socket.local_addr()?.to_string()),
            socket: Arc::new(socket),
        })
    }
}

/// The served backups, by the id of the volume that reads each.
type OriginTable = Arc<Mutex<BTreeMap<u64, Arc<Origin>>>>;

/// The running listener and its backups. Dropping it closes all connections.
pub(crate) struct OriginServer {
    mover: Mover,
    address: String,
    origins: OriginTable,
    last_serial: u64,
    /// Separate threads, so that decompression does not delay the mover's reports. `None` only during the drop.
    runtime: Option<Runtime>,
}

impl OriginServer {
    /// Returns `None` if the mover has no listener, or can't start it.
    pub(crate) fn start(mover: &Mover) -> Option<OriginServer> {
        let started = OriginServer::listen(mover, mover.restore_listener.as_ref()?);
        started
            .inspect_err(|error| tracing::error!("can't serve backups to volumes: {error}"))
            .ok()
    }

    fn listen(mover: &Mover, listener: &RestoreListener) -> io::Result<OriginServer> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(ORIGIN_THREADS)
            .thread_name("cairn-origin")
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        let server = OriginServer {
            mover: mover.clone(),
            address: listener.advertised.clone(),
            origins: OriginTable::default(),
            last_serial: 0,
            runtime: Some(runtime),
        };
        let _context = handle.enter();
        let socket = tokio::net::TcpListener::from_std(listener.socket.try_clone()?)?;
        handle.spawn(listener::accept(
            socket,
            mover.meta.identity().clone(),
            server.origins.clone(),
        ));
        Ok(server)
    }

    pub(crate) fn address(&self) -> String {
        self.address.clone()
    }

    /// Returns the ids of the served volumes, each with the reason why its reads wait, or an empty string.
    pub(crate) fn errors(&self) -> BTreeMap<u64, String> {
        lock(&self.origins)
            .iter()
            .map(|(id, origin)| (*id, origin.error().unwrap_or_default()))
            .collect()
    }

    /// Serves exactly the backups in `wanted` from now on.
    pub(crate) fn update(&mut self, wanted: &[BackupOrigin]) {
        let Some(runtime) = &self.runtime else { return };
        let mut origins = lock(&self.origins);
        let mut former = std::mem::take(&mut *origins);
        for spec in wanted {
            let id = spec.volume_id;
            if former.get(&id).is_some_and(|it| it.spec == *spec) {
                origins.extend(former.remove_entry(&id));
                continue;
            }
            let sibling = origins
                .values()
                .chain(former.values())
                .find(|it| it.spec.store == spec.store);
            let caches = sibling.map(|it| it.caches.clone()).unwrap_or_default();
            self.last_serial += 1;
            let origin = Arc::new(Origin::new(self.mover.clone(), spec.clone(), self.last_serial, caches));
            runtime.spawn(origin.clone().keep_pinned());
            origins.insert(id, origin);
        }
        former.values().for_each(|origin| origin.close());
        metrics::gauge!("cairn_mover_origins").set(origins.len() as f64);
    }
}

impl Drop for OriginServer {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
