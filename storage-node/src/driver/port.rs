//! The one port of a node. A thread accepts connections. It gives them to the node's only device, or else to a relay.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use cairn_proto::ids::DeviceUuid;
use cairn_trust::Identity;
use cairn_trust::pool::Pool;
use rustix::event::{EventfdFlags, eventfd};

use super::budget::Owner;
use super::control::ControlQueue;
use super::limits::{ACCEPT_PAUSE, DriverLimits, NEW_CHANNELS_MAX, RELAYS_MAX};
use super::listeners::{Accepted, Listeners};
use super::mailbox::{Mailbox, ToDevice, ToRelay};
use super::relay::RelayThread;

/// The way to a device's thread.
pub(super) struct Entrance {
    pub(super) mailbox: Arc<Mailbox<ToDevice>>,
    control: Arc<ControlQueue>,
    /// The cost of the frames that it has not taken yet.
    pub(super) backlog: Pool<Owner>,
    /// Channels that it has not heard of yet.
    pub(super) new_channels: Pool<Owner>,
}

/// The devices that a port leads to.
#[derive(Default)]
pub(super) struct Devices {
    entrances: Mutex<BTreeMap<DeviceUuid, Arc<Entrance>>>,
    /// How many the configuration has, served or not.
    configured: AtomicUsize,
    is_closed: AtomicBool,
}

impl Devices {
    fn served(&self) -> MutexGuard<'_, BTreeMap<DeviceUuid, Arc<Entrance>>> {
        let mut entrances = self.entrances.lock().unwrap_or_else(PoisonError::into_inner);
        entrances.retain(|_, it| !it.control.is_stopping() && !it.mailbox.is_closed());
        entrances
    }

    pub(super) fn find(&self, device: DeviceUuid) -> Option<Arc<Entrance>> {
        self.served().get(&device).cloned()
    }

    /// The device, if the node has just one and serves it.
    pub(super) fn only(&self) -> Option<Arc<Entrance>> {
        let is_alone = self.configured.load(Ordering::Relaxed) == 1;
        self.served().values().next().filter(|_| is_alone).cloned()
    }
}

/// Where clients reach all devices of a node. Dropping it ends the relays, and waits for them.
pub struct Port {
    address: SocketAddr,
    backlog_bytes: usize,
    devices: Arc<Devices>,
    event: Arc<OwnedFd>,
    /// The thread begins to accept when this is dropped.
    start: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<Vec<RelayThread>>>,
}

impl Port {
    /// Binds it. Connections wait until [`serve`](Self::serve).
    ///
    /// # Errors
    /// The address is taken, or no thread is to be had.
    pub fn bind(address: SocketAddr, identity: &Identity, limits: DriverLimits) -> io::Result<Port> {
        let listeners = Listeners::bind(address)?;
        let (devices, event) = (Arc::<Devices>::default(), Arc::new(eventfd(0, EventfdFlags::CLOEXEC)?));
        let acceptor = Acceptor {
            devices: devices.clone(),
            identity: identity.clone(),
            limits,
            relays: Vec::new(),
            relays_max: std::thread::available_parallelism()
                .map_or(1, |cores| cores.get() / 2)
                .clamp(1, RELAYS_MAX),
        };
        let (address, (start, started), woken) = (listeners.address, mpsc::channel(), event.clone());
        let thread = std::thread::Builder::new()
            .name("cairn-port".to_string())
            .spawn(move || {
                let _ = started.recv();
                acceptor.run(listeners, &woken)
            })?;
        Ok(Port {
            address,
            backlog_bytes: limits.backlog_bytes,
            devices,
            event,
            start: Some(start),
            thread: Some(thread),
        })
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Accepts connections for a node that is configured with so many devices.
    pub fn serve(&mut self, devices: usize) {
        self.devices.configured.store(devices, Ordering::Relaxed);
        self.start = None;
    }

    /// Refuses new connections. Those that stand go on.
    pub fn close(&mut self) {
        self.devices.is_closed.store(true, Ordering::SeqCst);
        self.start = None;
        let _ = rustix::io::write(&self.event, &1u64.to_ne_bytes());
    }

    /// Leads to a device until its thread stops. Its clients wait while it is opened.
    pub(super) fn add(&self, device: DeviceUuid, mailbox: Arc<Mailbox<ToDevice>>, control: Arc<ControlQueue>) {
        let entrance = Entrance {
            mailbox,
            control,
            backlog: Pool::new(self.backlog_bytes),
            new_channels: Pool::new(NEW_CHANNELS_MAX),
        };
        self.devices.served().insert(device, Arc::new(entrance));
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        self.close();
        let relays = self
            .thread
            .take()
            .and_then(|thread| thread.join().ok())
            .unwrap_or_default();
        relays.iter().for_each(|relay| relay.mailbox.send(ToRelay::Stop));
        relays.into_iter().for_each(|relay| drop(relay.thread.join()));
    }
}

impl std::fmt::Debug for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Port({})", self.address)
    }
}

/// The port's thread.
struct Acceptor {
    devices: Arc<Devices>,
    identity: Identity,
    limits: DriverLimits,
    /// The last one has got the last connection.
    relays: Vec<RelayThread>,
    relays_max: usize,
}

impl Acceptor {
    fn is_closed(&self) -> bool {
        self.devices.is_closed.load(Ordering::SeqCst)
    }

    fn run(mut self, mut listeners: Listeners, event: &OwnedFd) -> Vec<RelayThread> {
        while !self.is_closed() {
            for accepted in listeners.accept() {
                if let Err(error) = accepted.and_then(|(socket, origin)| self.hand_over(socket, origin)) {
                    tracing::warn!(%error, "can't accept a connection; trying again soon");
                    std::thread::park_timeout(ACCEPT_PAUSE);
                }
            }
            listeners.wait(event);
        }
        self.relays
    }

    fn hand_over(&mut self, socket: OwnedFd, origin: Option<SocketAddr>) -> io::Result<()> {
        let (_turn, taken) = mpsc::channel();
        let accepted = Accepted { socket, origin, _turn };
        let only = self.devices.only();
        match &only {
            Some(device) => device.mailbox.send(ToDevice::Accepted(accepted)),
            None => self.next_relay()?.mailbox.send(ToRelay::Accepted(accepted)),
        }
        // A device that hangs holds up the port only while it is the only one.
        let is_same = || self.devices.only().as_ref().map(Arc::as_ptr) == only.as_ref().map(Arc::as_ptr);
        while taken.recv_timeout(ACCEPT_PAUSE) == Err(RecvTimeoutError::Timeout) && is_same() && !self.is_closed() {}
        Ok(())
    }

    /// The relays take turns. They start when they are needed, also in the place of one that a bug has ended.
    fn next_relay(&mut self) -> io::Result<&RelayThread> {
        self.relays.retain(|relay| !relay.mailbox.is_closed());
        if self.relays.len()
            < self
                .devices
                .configured
                .load(Ordering::Relaxed)
                .clamp(1, self.relays_max)
        {
            let relay = RelayThread::start(self.devices.clone(), self.identity.clone(), self.limits)?;
            self.relays.push(relay);
        } else {
            self.relays.rotate_left(1);
        }
        Ok(self.relays.last().expect("there is at least one"))
    }
}
