//! The state that the NVMe frontends of an export share: its controllers, and its unauthenticated connections. Guest
//! I/O never takes these locks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use cairn_client::frontend::Address;
use cairn_proto::identity::DiskIdentity;
use cairn_proto::ids::{GuestName, VolumeId};
use cairn_proto::nvme::CONTROLLERS_MAX;
use cairn_trust::chap::ChapSecret;
use cairn_trust::pending_connections::PendingConnections;
use cairn_trust::pool::{Charge, Pool};
use metrics::{Counter, Gauge, counter, gauge};
use tokio::sync::Notify;

use super::meta::{Lookups, VolumeUpdate};
use super::protocol::ConnectRequest;
use crate::limits::NVME_CONTROLLERS_PER_HOST_MAX;
use crate::shared::GaugeGuard;

/// Identifies a controller within its export: its volume, and its id in that volume's subsystem.
type ControllerKey = (VolumeId, u16);

pub(crate) struct Target {
    /// The address on which the export listens, once it is bound.
    pub(crate) address: OnceLock<SocketAddr>,
    table: Mutex<Table>,
    slots: Pool<IpAddr>,
    pub(super) lookups: Lookups,
    /// Signals that the set of connected hosts has changed.
    pub(super) changed: Notify,
    controllers: Gauge,
    pub(super) path_errors: Counter,
    pub(super) terminations: Counter,
}

#[derive(Default)]
struct Table {
    controllers: BTreeMap<ControllerKey, Entry>,
    /// The lower byte of the controller id that was proposed last.
    last_number: u8,
    unauthenticated: PendingConnections<Address>,
}

/// A host that the metadata servers have admitted to a volume.
#[derive(Clone)]
pub(super) struct AdmittedHost {
    pub(super) volume: VolumeId,
    pub(super) identity: DiskIdentity,
    pub(super) guest: GuestName,
    pub(super) secret: Option<ChapSecret>,
}

struct Entry {
    host: AdmittedHost,
    request: ConnectRequest,
    peer: IpAddr,
    /// The controller's frontend, once it runs on its volume's thread.
    frontend: Option<Address>,
    /// The ids of the I/O queues that were handed to the frontend.
    queues: BTreeSet<u16>,
}

/// Message that tells an unauthenticated connection to close, because a newer one has taken its slot.
pub(super) struct EvictionNotice;

impl Default for Target {
    fn default() -> Target {
        Target {
            address: OnceLock::new(),
            table: Mutex::default(),
            slots: Pool::new(CONTROLLERS_MAX),
            lookups: Lookups::default(),
            changed: Notify::new(),
            controllers: gauge!("cairn_export_nvme_controllers"),
            path_errors: counter!("cairn_export_nvme_path_errors_total"),
            terminations: counter!("cairn_export_nvme_terminations_total"),
        }
    }
}

impl Table {
    fn of(&self, volume: VolumeId) -> impl Iterator<Item = &Entry> {
        self.controllers
            .range((volume, 0)..=(volume, u16::MAX))
            .map(|(_, entry)| entry)
    }

    fn has_room_for(&self, host: &AdmittedHost) -> bool {
        self.of(host.volume).filter(|it| it.host.guest == host.guest).count() < NVME_CONTROLLERS_PER_HOST_MAX
    }
}

impl Target {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts `frontend` as an unauthenticated connection from `peer`, which may evict another one.
    pub(super) fn add_unauthenticated(self: &Arc<Self>, frontend: Address, peer: IpAddr) -> UnauthenticatedSlot {
        let evicted = self.table().unauthenticated.admit(frontend.clone(), peer);
        if let Some(evicted) = evicted {
            evicted.send(EvictionNotice);
        }
        UnauthenticatedSlot {
            target: self.clone(),
            frontend,
        }
    }

    /// Returns a free controller id, or `None` if a limit is reached. The id is not reserved, because the host has not
    /// proven its name yet.
    pub(super) fn propose_id(&self, host: &AdmittedHost, peer: IpAddr, export_number: u8) -> Option<u16> {
        let mut table = self.table();
        if !table.has_room_for(host) || !self.slots.share(peer).has_room(1) {
            return None;
        }
        (0..=u8::MAX).find_map(|_| {
            table.last_number = table.last_number.wrapping_add(1);
            let id = u16::from_be_bytes([export_number, table.last_number]);
            (!table.controllers.contains_key(&(host.volume, id))).then_some(id)
        })
    }

    /// Adds the controller of an authenticated host. Fails if another one has taken its id or the last slot meanwhile.
    pub(super) fn add_controller(
        self: &Arc<Self>,
        host: AdmittedHost,
        request: ConnectRequest,
        peer: IpAddr,
    ) -> Option<ControllerSlot> {
        let key = (host.volume, request.controller);
        let charge = self.slots.share(peer).try_charge(1)?;
        let mut table = self.table();
        if !table.has_room_for(&host) || table.controllers.contains_key(&key) {
            return None;
        }
        table.controllers.insert(
            key,
            Entry {
                host,
                request,
                peer,
                frontend: None,
                queues: BTreeSet::new(),
            },
        );
        Some(ControllerSlot {
            target: self.clone(),
            key,
            _charge: charge,
            _gauge: GaugeGuard::new(&self.controllers),
        })
    }

    /// Returns the host and the frontend of the controller that the I/O queue `request` may join. Only the admin
    /// queue's address was checked against the allowed networks, so the queue must come from there too.
    pub(super) fn find_controller(&self, request: &ConnectRequest, peer: IpAddr) -> Option<(AdmittedHost, Address)> {
        let table = self.table();
        let (_, entry) = table.controllers.iter().find(|((_, id), it)| {
            *id == request.controller
                && it.peer == peer
                && it.request.subsystem == request.subsystem
                && it.request.host == request.host
                && it.request.host_id == request.host_id
        })?;
        let frontend = entry
            .frontend
            .clone()
            .filter(|_| !entry.queues.contains(&request.queue))?;
        Some((entry.host.clone(), frontend))
    }

    /// Records that the authenticated I/O queue `request` goes to `frontend`. Returns false if that controller has
    /// ended or has such a queue, which bounds the messages to it.
    pub(super) fn add_queue(&self, volume: VolumeId, request: &ConnectRequest, frontend: &Address) -> bool {
        let mut table = self.table();
        let entry = table.controllers.get_mut(&(volume, request.controller));
        entry.is_some_and(|it| it.frontend.as_ref() == Some(frontend) && it.queues.insert(request.queue))
    }

    /// Returns the hosts of the running controllers, by volume.
    pub(super) fn connected(&self) -> BTreeMap<VolumeId, BTreeSet<GuestName>> {
        let mut volumes = BTreeMap::<_, BTreeSet<_>>::new();
        for entry in self.table().controllers.values().filter(|it| it.frontend.is_some()) {
            volumes.entry(entry.host.volume).or_default().insert(entry.host.guest);
        }
        volumes
    }

    /// Sends `update` to the running controllers of `volume`.
    pub(super) fn distribute(&self, volume: VolumeId, update: &VolumeUpdate) {
        let frontends = Vec::from_iter(self.table().of(volume).filter_map(|it| it.frontend.clone()));
        frontends.iter().for_each(|frontend| frontend.send(update.clone()));
    }
}

/// A controller's entry in the table, which is removed on drop.
pub(super) struct ControllerSlot {
    target: Arc<Target>,
    key: ControllerKey,
    _charge: Charge,
    _gauge: GaugeGuard,
}

impl ControllerSlot {
    /// Sets the frontend that takes the controller's I/O queues. With `None` the host no longer counts as connected.
    pub(super) fn set_frontend(&self, frontend: Option<Address>) {
        let mut table = self.target.table();
        table
            .controllers
            .get_mut(&self.key)
            .expect("the slot owns the entry")
            .frontend = frontend;
        self.target.changed.notify_one();
    }
}

impl Drop for ControllerSlot {
    fn drop(&mut self) {
        self.target.table().controllers.remove(&self.key);
        self.target.changed.notify_one();
    }
}

/// A connection's place among the unauthenticated ones, which is freed on drop.
pub(super) struct UnauthenticatedSlot {
    target: Arc<Target>,
    frontend: Address,
}

impl UnauthenticatedSlot {
    /// Records that the peer has sent data, which makes its eviction less likely.
    pub(super) fn mark_active(&self) {
        self.target.table().unauthenticated.mark_active(&self.frontend);
    }
}

impl Drop for UnauthenticatedSlot {
    fn drop(&mut self) {
        self.target.table().unauthenticated.remove(&self.frontend);
    }
}
