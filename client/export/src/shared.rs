//! What the frontends of one export have in common, on all its threads. No I/O of a guest takes its lock.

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
use crate::listen::Passed;
use crate::nbd::Admission;
use crate::takeover::{Channel, Members};
use crate::vhost;

pub(crate) struct Shared {
    pub(crate) config: ExportConfig,
    admission: Mutex<Admission>,
    pub(crate) roster: Arc<Roster>,
    pub(crate) freeze_failures: Counter,
    /// The frontend that has the vhost-user sockets.
    pub(crate) vhost_sockets: OnceLock<Address>,
    /// The frontend that starts the connections of block devices.
    pub(crate) block_port: OnceLock<Address>,
    /// The frontend that starts the connections of the old process.
    pub(crate) takeover_port: OnceLock<Address>,
    pub(crate) members: Members,
    /// Whether this process accepts connections and calls, and looks after the files of the export (T1).
    pub(crate) accepts: watch::Sender<bool>,
    /// Whether another process needs the files of the listening sockets.
    pub(crate) shares_sockets: Arc<AtomicBool>,
    /// Each call on the control socket holds it for reading.
    pub(crate) control_calls: Arc<RwLock<()>>,
    channel: Mutex<Option<Arc<Channel>>>,
    pub(crate) nbd_connections: Gauge,
    pub(crate) vhost_connections: Gauge,
    pub(crate) rings_broken: Counter,
    refused: Counter,
}

impl Shared {
    pub(crate) fn new(config: ExportConfig) -> Shared {
        Shared {
            roster: Arc::new(Roster::new(config.libvirt.as_ref())),
            freeze_failures: counter!("cairn_export_freeze_failures_total"),
            config,
            admission: Mutex::default(),

            vhost_sockets: OnceLock::new(),
            block_port: OnceLock::new(),
            takeover_port: OnceLock::new(),
            members: Members::default(),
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

    /// Waits until [`is_accepting`](Self::is_accepting) says so.
    pub(crate) async fn until_accepting(&self, is_accepting: bool) {
        let _ = self.accepts.subscribe().wait_for(|it| *it == is_accepting).await;
    }

    /// `sockets` are the vhost-user sockets of the old process.
    pub(crate) fn begin_accepting(&self, sockets: Vec<Passed>) {
        vhost::take_sockets(self, sockets);
        self.accepts.send_replace(true);
    }

    /// T4: the channel of a take-over stays open for as long as a frontend lives.
    pub(crate) fn keep_open(&self, channel: Channel) -> Arc<Channel> {
        let mut kept = self.channel.lock().unwrap_or_else(PoisonError::into_inner);
        kept.insert(Arc::new(channel)).clone()
    }

    pub(crate) fn forget_channel(&self) {
        *self.channel.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Whether this volume or snapshot is served here.
    pub(crate) fn serves(&self, name: &str) -> bool {
        let only = self.config.only.as_ref();
        only.is_none_or(|only| only.contains(name) || only.contains(volume_of(name)))
    }

    /// The same, with words for a refusal.
    pub(crate) fn check_serves(&self, name: &str) -> Result<(), String> {
        match self.serves(name) {
            true => Ok(()),
            false => Err(format!(
                "this export does not serve `{name}`: add it to `volumes` under [export]"
            )),
        }
    }

    /// Whether writes to this volume or snapshot are refused.
    pub(crate) fn is_read_only(&self, name: &str) -> bool {
        self.config.read_only || volume_of(name) != name
    }

    /// Counts a refusal. Returns whether to log it.
    pub(crate) fn count_refusal(&self, cx: &mut Context<'_>) -> bool {
        self.refused.increment(1);
        cx.may_log()
    }
}

/// Adds one to a gauge for as long as it lives.
pub(crate) struct Counted(Gauge);

impl Counted {
    pub(crate) fn new(gauge: &Gauge) -> Counted {
        gauge.increment(1);
        Counted(gauge.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

/// Splits the name `VOLUME:ID`. An empty ID stays a part of the volume's name, so the client is refused: a script with
/// an unset variable must not run its VM without a name.
pub(crate) fn split_name(export: &str) -> (String, Option<String>) {
    match export.split_once(':') {
        Some((volume, id)) if !id.is_empty() => (volume.to_string(), Some(id.to_string())),
        _ => (export.to_string(), None),
    }
}

/// How a guest gets its disk.
pub(crate) fn claim_mode(guest: &Guest, is_remote: bool) -> ClaimMode {
    match guest.name {
        GuestName::NONE => ClaimMode::Direct,
        _ if is_remote => ClaimMode::Remote,
        _ => ClaimMode::Local,
    }
}
