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
use crate::access::{Authorization, volume_of};
use crate::guests::{DomainTable, FreezingGuests, Roster};
use crate::listen::PassedListener;
use crate::nbd::Admission;
use crate::takeover::{Channel, ConnectionRegistry};
use crate::{nvme, vhost};

pub(crate) struct ExportState {
    pub(crate) config: ExportConfig,
    admission: Mutex<Admission>,
    pub(crate) nvme: Arc<nvme::Target>,
    pub(crate) roster: Arc<Roster>,
    pub(crate) domains: Arc<DomainTable>,
    pub(crate) freezing: FreezingGuests,
    pub(crate) freeze_failures: Counter,
    /// Address for sending messages to the event handler that owns the vhost-user sockets.
    pub(crate) vhost_sockets: OnceLock<Address>,
    /// Address for sending new block device connections to the event handler that starts them on an I/O thread.
    pub(crate) block_spawner: OnceLock<Address>,
    /// Address for sending the connections inherited in a live restart to the event handler that starts them on an I/O
    /// thread.
    pub(crate) takeover_spawner: OnceLock<Address>,
    pub(crate) connections: ConnectionRegistry,
    /// Whether this process accepts connections and control requests and maintains the export's files. While a new
    /// export process takes over from an old one, only one of the two does (TK1).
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
            domains: Arc::default(),
            nvme: Arc::default(),
            freezing: FreezingGuests::default(),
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

    /// Keeps `channel`, the socket between the old and the new server process in a live restart, open for as long as
    /// this process serves any connection. The other process interprets the socket closing as proof that this one has
    /// stopped serving (TK4).
    pub(crate) fn keep_open(&self, channel: Channel) -> Arc<Channel> {
        let mut kept = self.channel.lock().unwrap_or_else(PoisonError::into_inner);
        kept.insert(Arc::new(channel)).clone()
    }

    pub(crate) fn forget_channel(&self) {
        *self.channel.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Authorizes `user`, the peer of a Unix socket. On rejection, returns an error message for the client.
    pub(crate) fn authorize_user(&self, user: u32) -> Result<Authorization, String> {
        let own_user = rustix::process::geteuid().as_raw();
        match self.config.libvirt {
            Some(_) => Ok(Authorization::for_libvirt_user(&self.config.access, own_user, user)),
            None => Authorization::for_user(&self.config.access, own_user, user),
        }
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

/// Splits an NBD export name `VOLUME:ID` into the volume name and the id by which the client identifies its VM. An
/// empty ID is not split off, so the volume lookup fails and the client is rejected: a script with an unset variable
/// must not start its VM without an ID.
pub(crate) fn split_name(export: &str) -> (String, Option<String>) {
    match export.split_once(':') {
        Some((volume, id)) if !id.is_empty() => (volume.to_string(), Some(id.to_string())),
        _ => (export.to_string(), None),
    }
}

/// Selects the policy by which the VM or tool `guest` acquires exclusive access to its volume:
/// - `Direct` if it is anonymous: its first operation acquires access.
/// - `Remote` if it is named and connected over TCP (`is_remote`): each connection acquires access separately.
/// - `Local` otherwise: it may read while another client has exclusive access.
pub(crate) fn claim_mode(guest: &Guest, is_remote: bool) -> ClaimMode {
    match guest.name {
        GuestName::NONE => ClaimMode::Direct,
        _ if is_remote => ClaimMode::Remote,
        _ => ClaimMode::Local,
    }
}
