//! Registry of an export's connections by volume, through which a take-over pauses, resumes and closes them. Guest I/O
//! never takes the registry's lock.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_client::core::api::VolumeDescription;
use cairn_client::driver::OpenError;
use cairn_client::frontend::{Address, Context, Departure, Event};
use tokio::sync::{mpsc, oneshot};

use super::{Client, Connection, Disk};

const HAS_READER: &str = "a second program is reading the volume while a guest has it attached";

/// The state and socket of a connection that is being passed to the new process.
pub(crate) struct PassedConnection {
    pub(crate) state: Box<Connection>,
    pub(crate) socket: OwnedFd,
}

/// Message that tells a waiting connection to retry opening its volume, because the old export process has now handed
/// that volume over to this one.
pub(crate) struct VolumeArrived;

/// A connection's response to a request to pause for transfer to the new export process, sent once it has no requests
/// in flight. `Ok(None)` means that its socket is not transferred, because its client reconnects by itself. `Err` is
/// the reason why it cannot move now.
type PauseResponse = Result<Option<PassedConnection>, String>;

enum TakeoverCommand {
    Pause(oneshot::Sender<PauseResponse>),
    Resume,
    /// Closes the connection. The channel fires once this process has released its exclusive write access to the
    /// volume.
    Close(oneshot::Sender<()>),
}

#[derive(Clone, Default)]
pub(crate) struct ConnectionRegistry(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    /// All client connections, keyed by the order in which they were accepted. A live restart transfers them in this
    /// order, because a guest's latest connection to arrive cuts off its earlier ones (rule D4), and a stale connection
    /// must not cut off the current one.
    entries: BTreeMap<u64, Entry>,
    last_key: u64,
    /// Whether connections are barred from opening a disk. Set in the old export process during a take-over, because
    /// the new process may already serve that disk.
    is_sealed: bool,
    /// Ids of the volumes that this process must not open yet, because the old export process that it is replacing
    /// still serves them.
    withheld: BTreeSet<u64>,
    /// Connections waiting for a volume that the old export process still serves (see `withheld`). Maps each
    /// connection's key to the volume id and the address at which to wake the connection.
    waiting: BTreeMap<u64, (u64, Address)>,
}

#[derive(Clone)]
struct Entry {
    disk: Option<Disk>,
    /// Whether the connection's protocol can't notify its client of a new size.
    has_fixed_size: bool,
    address: Option<Address>,
    /// Channel for the commands that pause, resume or close the connection during a live restart. Messages to `address`
    /// are not used for this, because they are lost while a connection moves between I/O threads. The channel can be
    /// unbounded because each restart attempt sends only two commands.
    commands: mpsc::UnboundedSender<TakeoverCommand>,
}

impl Entry {
    fn send(&self, step: TakeoverCommand) {
        let _ = self.commands.send(step);
        if let Some(address) = &self.address {
            address.send(());
        }
    }
}

impl ConnectionRegistry {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self) -> Registration {
        let mut table = self.table();
        let (sender, steps) = mpsc::unbounded_channel();
        table.last_key += 1;
        let key = table.last_key;
        table.entries.insert(
            key,
            Entry {
                disk: None,
                has_fixed_size: false,
                address: None,
                commands: sender,
            },
        );
        Registration {
            registry: self.clone(),
            key,
            commands: steps,
            is_paused: false,
            pause_reply: None,
            close_reply: None,
        }
    }

    /// Updates the set of volumes that the old process still serves, and wakes the connections whose volume is no
    /// longer in it.
    pub(super) fn withhold(&self, change: impl FnOnce(&mut BTreeSet<u64>)) {
        let Table { withheld, waiting, .. } = &mut *self.table();
        change(withheld);
        waiting.retain(|_, (volume, address)| {
            let waits = withheld.contains(volume);
            if !waits {
                address.send(VolumeArrived);
            }
            waits
        });
    }

    pub(super) fn seal(&self, is_sealed: bool) {
        self.table().is_sealed = is_sealed;
    }

    /// Returns the open disks (volumes and their snapshots), keyed by volume id.
    pub(super) fn disks(&self) -> BTreeMap<u64, BTreeSet<Disk>> {
        let mut disks: BTreeMap<u64, BTreeSet<Disk>> = BTreeMap::new();
        for disk in self.table().entries.values().filter_map(|it| it.disk.clone()) {
            disks.entry(disk.volume).or_default().insert(disk);
        }
        disks
    }

    /// Returns, for each volume that is open for writing, whether one of its clients would miss a resize.
    pub(crate) fn fixed_sizes(&self) -> BTreeMap<u64, bool> {
        let mut volumes = BTreeMap::new();
        for entry in self.table().entries.values() {
            if let Some(disk) = entry.disk.as_ref().filter(|disk| !disk.read_only) {
                *volumes.entry(disk.volume).or_insert(false) |= entry.has_fixed_size;
            }
        }
        volumes
    }

    /// Returns the connections to `volume`, or for `None` the connections that have not selected a volume yet.
    pub(super) fn of(&self, volume: Option<u64>) -> ConnectionSet {
        let is_meant = |it: &&Entry| it.disk.as_ref().map(|disk| disk.volume) == volume;
        ConnectionSet(self.table().entries.values().filter(is_meant).cloned().collect())
    }
}

/// A set of connections that are paused, resumed or closed together while they are handed over to a new export process.
pub(super) struct ConnectionSet(Vec<Entry>);

impl ConnectionSet {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn request<T>(&self, step: fn(oneshot::Sender<T>) -> TakeoverCommand) -> Vec<oneshot::Receiver<T>> {
        let request = |entry: &Entry| {
            let (reply, response) = oneshot::channel();
            entry.send(step(reply));
            response
        };
        self.0.iter().map(request).collect()
    }

    /// Pauses the connections and waits until each has finished its in-flight requests or closed. Returns those that
    /// can be transferred.
    pub(super) async fn pause(&self) -> Result<Vec<PassedConnection>, String> {
        let mut parcels = Vec::new();
        for rest in self.request(TakeoverCommand::Pause) {
            parcels.extend(rest.await.unwrap_or(Ok(None))?);
        }
        Ok(parcels)
    }

    pub(super) fn resume(&self) {
        self.0.iter().for_each(|entry| entry.send(TakeoverCommand::Resume));
    }

    pub(super) async fn close(&self) {
        for left in self.request(TakeoverCommand::Close) {
            let _ = left.await;
        }
    }
}

/// A connection's entry in the export's connection registry. While the export is handed over to a new process, the
/// connection receives commands to pause, resume or close through it.
pub(crate) struct Registration {
    registry: ConnectionRegistry,
    key: u64,
    commands: mpsc::UnboundedReceiver<TakeoverCommand>,
    is_paused: bool,
    pause_reply: Option<oneshot::Sender<PauseResponse>>,
    close_reply: Option<oneshot::Sender<()>>,
}

impl Registration {
    fn entry<'a>(&self, table: &'a mut Table) -> &'a mut Entry {
        table.entries.get_mut(&self.key).expect("it goes with the member")
    }

    /// Records that the connection's protocol can't notify its client of a new size.
    pub(crate) fn with_fixed_size(self) -> Registration {
        self.entry(&mut self.registry.table()).has_fixed_size = true;
        self
    }

    /// Turns a volume lookup result into `OpenError::Withheld` if the old export process that this one is replacing
    /// still serves the volume, since only one process may do so at a time (rule TK1). The connection then waits, and
    /// receives [`VolumeArrived`] when the volume has been handed over.
    pub(crate) fn filter_lookup(
        &self,
        cx: &Context<'_>,
        response: Result<Box<VolumeDescription>, OpenError>,
    ) -> Result<Box<VolumeDescription>, OpenError> {
        let volume = response?;
        let mut table = self.registry.table();
        if !table.withheld.contains(&volume.id.0) {
            return Ok(volume);
        }
        table.waiting.insert(self.key, (volume.id.0, cx.address()));
        Err(OpenError::Withheld)
    }

    /// Records the disk that the connection is about to open. Returns false if the connection must close instead,
    /// because this export process is being replaced and its successor may already serve the disk.
    pub(crate) fn register_disk(&self, disk: Disk) -> bool {
        let mut table = self.registry.table();
        let is_sealed = table.is_sealed;
        let entry = self.entry(&mut table);
        if !is_sealed {
            entry.disk = Some(disk);
        }
        entry.disk.is_some()
    }

    /// Processes pending pause, resume and close commands from a handover to a new export process; call this first for
    /// every event. Returns whether [`is_paused`](Self::is_paused) or [`must_close`](Self::must_close) may have
    /// changed.
    #[inline]
    pub(crate) fn poll_commands(&mut self, cx: &Context<'_>, event: &Event) -> bool {
        !matches!(event, Event::Turn | Event::Resume) && self.take_commands(cx, event)
    }

    fn take_commands(&mut self, cx: &Context<'_>, event: &Event) -> bool {
        if matches!(event, Event::Opened(_)) {
            self.entry(&mut self.registry.table()).address = Some(cx.address());
        }
        let mut has_changed = false;
        while let Ok(step) = self.commands.try_recv() {
            has_changed = true;
            match step {
                TakeoverCommand::Pause(reply) if cx.takeover_state().is_none() => {
                    drop(reply.send(Err(HAS_READER.to_string())))
                }
                TakeoverCommand::Pause(reply) => (self.is_paused, self.pause_reply) = (true, Some(reply)),
                TakeoverCommand::Resume => (self.is_paused, self.pause_reply) = (false, None),
                TakeoverCommand::Close(reply) => self.close_reply = Some(reply),
            }
        }
        has_changed
    }

    /// Returns whether the connection is paused for a handover to a new export process, so that it must not start new
    /// requests.
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Returns whether a handover to a new export process is waiting for this connection to finish its requests and
    /// call `report_quiescent` or [`transfer`](Self::transfer).
    pub(crate) fn is_awaited(&self) -> bool {
        self.pause_reply.is_some()
    }

    /// Responds to a pause command: reports that the connection has no requests in flight, and that its socket will not
    /// be transferred to the new export process. Its client will reconnect instead.
    pub(crate) fn report_quiescent(&mut self, cx: &Context<'_>) {
        self.reply(cx.takeover_state().map(|_| None).ok_or(HAS_READER.to_string()));
    }

    /// Responds to a pause command with the connection's state and a duplicate of its socket, for transfer to the new
    /// export process. The connection must have no requests in flight, and must not use its socket until the pause
    /// ends.
    pub(crate) fn transfer(&mut self, cx: &Context<'_>, client: Client, unread: Vec<u8>, socket: impl AsFd) {
        let disk = self.entry(&mut self.registry.table()).disk.clone();
        let Some((carried, disk)) = cx.takeover_state().zip(disk) else {
            return self.report_quiescent(cx);
        };
        let state = Box::new(Connection {
            disk,
            client,
            unread,
            is_refused: carried.is_refused,
            has_disk: carried.has_disk,
            turn: carried.turn.map(|turn| turn.0),
        });
        let socket = socket.as_fd().try_clone_to_owned().map_err(|error| error.to_string());
        self.reply(socket.map(|socket| Some(PassedConnection { state, socket })));
    }

    fn reply(&mut self, rest: PauseResponse) {
        if let Some(reply) = self.pause_reply.take() {
            let _ = reply.send(rest);
        }
    }

    /// Returns whether the connection must now call [`close`](Self::close) and terminate, because the export is being
    /// handed over to a new process.
    pub(crate) fn must_close(&self) -> bool {
        self.close_reply.is_some()
    }

    pub(crate) fn close(&mut self, cx: &mut Context<'_>) {
        if let Some(reply) = self.close_reply.take() {
            cx.end_session(Departure::Transferred);
            cx.leave_and_notify(reply);
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut table = self.registry.table();
        table.entries.remove(&self.key);
        table.waiting.remove(&self.key);
    }
}
