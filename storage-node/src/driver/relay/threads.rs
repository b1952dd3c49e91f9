//! Starts and stops the relay threads of one kind, and spreads connections over them.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread::JoinHandle;

use cairn_trust::Identity;
use cairn_trust::pending_connections::PendingConnections;
use cairn_wire::bulk::become_bulk_thread;
use cairn_wire::network_threads::NETWORK_THREAD_NAME;
use rustix::event::{EventfdFlags, eventfd};

use super::Relay;
use crate::driver::budget::Budget;
use crate::driver::engine::{Engine, IoEngineSetting};
use crate::driver::limits::{DriverLimits, RELAYS_MAX};
use crate::driver::mailbox::{Mailbox, Receiver, RelayMessage, WakeBatch};
use crate::driver::network::Network;
use crate::driver::port::DeviceRegistry;

/// The connections that a relay serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::driver) enum RelayKind {
    /// New connections of a node with several devices.
    Main,
    /// Bulk connections. The thread has a low CPU weight.
    Bulk,
    /// The connections with deep queues that one device has lent to the thread.
    Network,
}

/// A relay thread that has been started.
struct StartedRelay {
    mailbox: Arc<Mailbox<RelayMessage>>,
    thread: JoinHandle<()>,
    /// Set by the thread when it has its I/O engine, so that it will not drop a connection for lack of one.
    has_engine: Arc<AtomicBool>,
}

/// Returns the maximum number of relays of one kind on this machine.
pub(in crate::driver) fn relays_max() -> usize {
    static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    (*CORES / 2).clamp(1, RELAYS_MAX)
}

/// The running relays of one kind.
pub(in crate::driver) struct RelayThreads {
    kind: RelayKind,
    identity: Identity,
    limits: DriverLimits,
    /// The last one has received the most recent connection.
    running: Vec<StartedRelay>,
    /// Set by a relay that could not create its I/O engine. A further one would fail too, and lose its connection.
    /// [`start_up_to`](Self::start_up_to) reports and clears it, because a network thread gets no connection before
    /// it has its engine.
    lacks_engines: Arc<AtomicBool>,
}

impl RelayThreads {
    pub(in crate::driver) fn new(kind: RelayKind, identity: Identity, limits: DriverLimits) -> RelayThreads {
        RelayThreads {
            kind,
            identity,
            limits,
            running: Vec::new(),
            lacks_engines: Arc::default(),
        }
    }

    /// Returns the mailbox of the relay that is to serve the next connection, round-robin. Starts a relay while fewer
    /// than `wanted` run, which also replaces one that has panicked.
    ///
    /// # Errors
    /// No relay runs, and none can be started.
    pub(in crate::driver) fn next(
        &mut self,
        devices: &Arc<DeviceRegistry>,
        wanted: usize,
    ) -> io::Result<Arc<Mailbox<RelayMessage>>> {
        self.running.retain(|relay| !relay.mailbox.is_closed());
        let wanted = if self.lacks_engines.load(Ordering::Relaxed) {
            1
        } else {
            wanted
        };
        match (self.running.len() < wanted).then(|| self.start(devices.clone())) {
            Some(Ok(relay)) => self.running.push(relay),
            Some(Err(error)) if self.running.is_empty() => return Err(error),
            Some(Err(_)) | None => self.running.rotate_left(1),
        }
        Ok(self.running.last().expect("there is at least one").mailbox.clone())
    }

    /// Starts relays until `wanted` run. Also replaces those that have panicked.
    ///
    /// # Errors
    /// A thread can't be started, or one that an earlier call has started has found no I/O engine.
    pub(in crate::driver) fn start_up_to(&mut self, devices: &Arc<DeviceRegistry>, wanted: usize) -> io::Result<()> {
        self.running.retain(|relay| !relay.mailbox.is_closed());
        if self.lacks_engines.swap(false, Ordering::Relaxed) {
            return Err(io::Error::other("the last thread could not create its I/O engine"));
        }
        while self.running.len() < wanted {
            let relay = self.start(devices.clone())?;
            self.running.push(relay);
        }
        Ok(())
    }

    /// Returns the mailbox that the fewest others hold. Returns `None` if no relay runs, or if that one is still
    /// starting.
    pub(in crate::driver) fn least_used(&self) -> Option<Arc<Mailbox<RelayMessage>>> {
        let running = self.running.iter().filter(|relay| !relay.mailbox.is_closed());
        let relay = running.min_by_key(|relay| Arc::strong_count(&relay.mailbox))?;
        relay.has_engine.load(Ordering::Relaxed).then(|| relay.mailbox.clone())
    }

    fn start(&self, devices: Arc<DeviceRegistry>) -> io::Result<StartedRelay> {
        let (kind, identity, limits) = (self.kind, self.identity.clone(), self.limits);
        let event = eventfd(0, EventfdFlags::CLOEXEC)?;
        let mail = Receiver::new(event.try_clone()?);
        let mailbox = mail.mailbox.clone();
        let lacks_engines = self.lacks_engines.clone();
        let has_engine = Arc::<AtomicBool>::default();
        let engine_flag = has_engine.clone();
        let (name, io_engine) = match kind {
            RelayKind::Main => ("cairn-relay", limits.io_engine),
            RelayKind::Bulk => ("cairn-bulk", limits.io_engine),
            // Only this engine can withdraw the operations on a socket that is to be returned.
            RelayKind::Network => (NETWORK_THREAD_NAME, IoEngineSetting::Threads),
        };
        let thread = std::thread::Builder::new().name(name.to_string()).spawn(move || {
            if kind == RelayKind::Bulk {
                become_bulk_thread();
            }
            let budget = match kind {
                RelayKind::Main | RelayKind::Bulk => Budget::for_incomplete_frames(limits.receive_bytes),
                RelayKind::Network => Budget::for_lent_connections(),
            };
            let relay = Relay {
                kind,
                network: Network::new("all".to_string(), identity, limits, budget),
                devices,
                mail,
                batch: WakeBatch::default(),
                clients: BTreeMap::new(),
                unused: PendingConnections::default(),
                routes: BTreeMap::new(),
                peers: BTreeMap::new(),
                loans: BTreeMap::new(),
                is_stopping: false,
            };
            let engine = match Engine::new(io_engine) {
                // No other thread could serve the fetches and the readers of snapshots.
                Err(_) if kind == RelayKind::Bulk => Engine::new(IoEngineSetting::Threads),
                engine => engine,
            };
            let engine = engine.map_err(io::Error::other);
            lacks_engines.fetch_or(engine.is_err(), Ordering::Relaxed);
            engine_flag.store(engine.is_ok(), Ordering::Relaxed);
            if let Err(error) = engine.and_then(|engine| relay.run(engine, &Rc::new(event))) {
                tracing::error!(%error, "the I/O engine of a relay thread failed; its clients will reconnect");
            }
        })?;
        Ok(StartedRelay {
            mailbox,
            thread,
            has_engine,
        })
    }

    /// Asks the relays to close their connections and to end, without waiting for them.
    pub(in crate::driver) fn request_stop(&self) {
        for relay in &self.running {
            relay.mailbox.send(RelayMessage::Stop);
        }
    }

    /// Stops the relays, and waits for them.
    pub(in crate::driver) fn stop(self) {
        self.request_stop();
        self.running.into_iter().for_each(|relay| drop(relay.thread.join()));
    }
}
