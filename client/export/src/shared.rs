//! State shared by all frontends of one export, across its threads. Guest I/O never takes its locks.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use cairn_client::fencing::api::ClaimMode;
use cairn_client::frontend::{Address, Context};
use cairn_proto::guests::Guest;
use cairn_proto::ids::GuestName;
use metrics::{Counter, Gauge, counter, gauge};
use tokio::sync::{RwLock, watch};

use crate::ExportConfig;
use crate::access::volume_of;
use crate::guests::Roster;
use crate::listen::PassedListener;
use crate::nbd::Admission;
use crate::takeover::{Channel, ConnectionRegistry};
use crate::vhost;

pub(crate) struct ExportState {
    pub(crate) config: ExportConfig,
    admission: Mutex<Admission>,
    pub(crate) roster: Arc<Roster>,
    pub(crate) freeze_failures: Counter,
    /// Message address of the frontend (event handler on an I/O thread) that owns the vhost-user sockets.
    pub(crate) vhost_sockets: OnceLock<Address>,
    /// Message address of the frontend (event handler on an I/O thread) that starts block device connections.
    pub(crate) block_spawner: OnceLock<Address>,
    /// Message address of the frontend (event handler on an I/O thread) that starts the connections inherited from the
    /// previous export process during a live restart.
    pub(crate) takeover_spawner: OnceLock<Address>,
    pub(crate) connections: ConnectionRegistry,
    /// Whether this process accepts connections and control requests and maintains the export's files. While a new
    /// export process takes over from an old one, only one of the two does (T1).
    pub(crate) accepts: watch::Sender<bool>,
    /// Whether another process also uses the listening sockets, so that their files must not be removed on exit.
    pub(crate) shares_sockets: Arc<AtomicBool>,
    /// Read-locked by each request on the control socket, so that the export can wait for all requests to finish before
    /// it hands over to a new process.
    pub(crate) control_calls: Arc<RwLock<()>>,
    channel: Mutex<Option<Arc<Channel>>>,
    pub(crate) nbd_connections: Gauge,
    pub(crate) vhost_connections: Gauge,
    pub(crate) rings_broken: Counter,
    refused: Counter,
}

impl ExportState {
    pub(crate) fn new(config: ExportConfig) -> ExportState {
        ExportState {
            roster: Arc::new(Roster::new(config.libvirt.as_ref())),
            freeze_failures: counter!("cairn_export_freeze_failures_total"),
            config,
            admission: Mutex::default(),

            vhost_sockets: OnceLock::new(),
            block_spawner: OnceLock::new(),
            takeover_spawner: OnceLock::new(),
            connections: ConnectionRegistry::default(),
            accepts: watch::Sender::new(true),
            shares_sockets: Arc::default(),
            control_calls: Arc::default(),
            channel: Mutex::default(),
            nbd_connections: gauge!("cairn_export_connections"),
            vhost_connections: gauge!("cairn_export_vhost_connections"),
            rings_broken: counter!("cairn_export_broken_rings_total"),
            refused: counter!("cairn_export_refused_total"),
        }
    }

    pub(crate) fn admission(&self) -> MutexGuard<'_, Admission> {
        self.admission.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_accepting(&self) -> bool {
        *self.accepts.borrow()
    }

    /// Waits until [`is_accepting`](Self::is_accepting) returns the given value.
    pub(crate) async fn until_accepting(&self, is_accepting: bool) {
        let _ = self.accepts.subscribe().wait_for(|it| *it == is_accepting).await;
    }

    /// Starts accepting connections. `sockets` are the vhost-user listeners inherited from the old process.
    pub(crate) fn begin_accepting(&self, sockets: Vec<PassedListener>) {
        vhost::take_sockets(self, sockets);
        self.accepts.send_replace(true);
    }

    /// Stores `channel`, the socket between the old and the new export process in a live restart, so that it stays open
    /// as long as this process serves any connection. The other process takes its closing to mean that this one serves
    /// nothing any more (T4).
    pub(crate) fn keep_open(&self, channel: Channel) -> Arc<Channel> {
        let mut kept = self.channel.lock().unwrap_or_else(PoisonError::into_inner);
        kept.insert(Arc::new(channel)).clone()
    }

    pub(crate) fn forget_channel(&self) {
        *self.channel.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Returns whether the configuration allows this export to serve the volume or snapshot `name`.
    pub(crate) fn serves(&self, name: &str) -> bool {
        let only = self.config.only.as_ref();
        only.is_none_or(|only| only.contains(name) || only.contains(volume_of(name)))
    }

    /// Like `serves`, but returns an error message for the client if `name` is not served.
    pub(crate) fn check_serves(&self, name: &str) -> Result<(), String> {
        match self.serves(name) {
            true => Ok(()),
            false => Err(format!(
                "this export does not serve `{name}`: add it to `volumes` under [export]"
            )),
        }
    }

    /// Returns whether writes to the volume or snapshot `name` are rejected.
    pub(crate) fn is_read_only(&self, name: &str) -> bool {
        self.config.read_only || volume_of(name) != name
    }

    /// Counts a rejected client in the metrics. Returns whether the log rate limit allows a warning.
    pub(crate) fn count_refusal(&self, cx: &mut Context<'_>) -> bool {
        self.refused.increment(1);
        cx.may_log()
    }
}

/// Guard that increments a gauge on creation and decrements it on drop.
pub(crate) struct GaugeGuard(Gauge);

impl GaugeGuard {
    pub(crate) fn new(gauge: &Gauge) -> GaugeGuard {
        gauge.increment(1);
        GaugeGuard(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

/// Splits an export name `VOLUME:ID` into the volume name and the ID by which the client identifies its guest. An empty
/// ID is not split off, so the volume lookup fails and the client is rejected: a script with an unset variable must not
/// start its VM without an ID.
pub(crate) fn split_name(export: &str) -> (String, Option<String>) {
    match export.split_once(':') {
        Some((volume, id)) if !id.is_empty() => (volume.to_string(), Some(id.to_string())),
        _ => (export.to_string(), None),
    }
}

/// Returns the mode in which `guest` claims ownership of its volume: `Direct` if the guest is anonymous, `Remote` if it
/// is named and `is_remote` (connected over TCP), and otherwise `Local`.
pub(crate) fn claim_mode(guest: &Guest, is_remote: bool) -> ClaimMode {
    match guest.name {
        GuestName::NONE => ClaimMode::Direct,
        _ if is_remote => ClaimMode::Remote,
        _ => ClaimMode::Local,
    }
}
