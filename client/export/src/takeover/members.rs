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

const HAS_READER: &str = "a program reads it beside its guest";

/// The state and socket of a connection that is being passed to the new process.
pub(crate) struct Parcel {
    pub(crate) state: Box<Connection>,
    pub(crate) socket: OwnedFd,
}

/// Message to a connection that was waiting for a volume still served by the old process: the lookup can be retried
/// now.
pub(crate) struct VolumeArrived;

/// A paused connection's response once it has no requests in flight. `Ok(None)` means that its socket is not
/// transferred, because its client reconnects by itself.
type Rest = Result<Option<Parcel>, String>;

enum Step {
    Pause(oneshot::Sender<Rest>),
    Resume,
    /// Closes the connection. The channel fires once the volume's attachment is released.
    Leave(oneshot::Sender<()>),
}

#[derive(Clone, Default)]
pub(crate) struct Members(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    /// All connections, in the order in which they were accepted. Rule D4 depends on that order.
    entries: BTreeMap<u64, Entry>,
    last_key: u64,
    /// Set in the old process during a take-over: no further connection may open a disk.
    is_sealed: bool,
    /// In the new process, the ids of the volumes that the old process still serves.
    withheld: BTreeSet<u64>,
    /// Connections waiting for a volume in `withheld`: maps the connection's key to the volume id and the connection's
    /// address.
    waiting: BTreeMap<u64, (u64, Address)>,
}

#[derive(Clone)]
struct Entry {
    disk: Option<Disk>,
    address: Option<Address>,
    /// Commands for the connection. Frontend messages are not used, because they are lost while a frontend moves to its
    /// volume's thread. Each take-over attempt sends only two commands.
    steps: mpsc::UnboundedSender<Step>,
}

impl Entry {
    fn send(&self, step: Step) {
        let _ = self.steps.send(step);
        if let Some(address) = &self.address {
            address.send(());
        }
    }
}

impl Members {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self) -> Member {
        let mut table = self.table();
        let (sender, steps) = mpsc::unbounded_channel();
        table.last_key += 1;
        let key = table.last_key;
        table.entries.insert(
            key,
            Entry {
                disk: None,
                address: None,
                steps: sender,
            },
        );
        Member {
            members: self.clone(),
            key,
            steps,
            is_paused: false,
            rest: None,
            left: None,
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

    /// Returns the connections to `volume`, or for `None` the connections that have not selected a volume yet.
    pub(super) fn of(&self, volume: Option<u64>) -> Group {
        let is_meant = |it: &&Entry| it.disk.as_ref().map(|disk| disk.volume) == volume;
        Group(self.table().entries.values().filter(is_meant).cloned().collect())
    }
}

/// A set of connections that a take-over pauses, resumes or closes together.
pub(super) struct Group(Vec<Entry>);

impl Group {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn request<T>(&self, step: fn(oneshot::Sender<T>) -> Step) -> Vec<oneshot::Receiver<T>> {
        let request = |entry: &Entry| {
            let (reply, answer) = oneshot::channel();
            entry.send(step(reply));
            answer
        };
        self.0.iter().map(request).collect()
    }

    /// Pauses the connections and waits until each has finished its in-flight requests or closed. Returns those that
    /// can be transferred.
    pub(super) async fn pause(&self) -> Result<Vec<Parcel>, String> {
        let mut parcels = Vec::new();
        for rest in self.request(Step::Pause) {
            parcels.extend(rest.await.unwrap_or(Ok(None))?);
        }
        Ok(parcels)
    }

    pub(super) fn resume(&self) {
        self.0.iter().for_each(|entry| entry.send(Step::Resume));
    }

    pub(super) async fn leave(&self) {
        for left in self.request(Step::Leave) {
            let _ = left.await;
        }
    }
}

/// A connection's registration in the take-over registry, through which it receives commands to pause, resume or close.
pub(crate) struct Member {
    members: Members,
    key: u64,
    steps: mpsc::UnboundedReceiver<Step>,
    is_paused: bool,
    rest: Option<oneshot::Sender<Rest>>,
    left: Option<oneshot::Sender<()>>,
}

impl Member {
    fn entry<'a>(&self, table: &'a mut Table) -> &'a mut Entry {
        table.entries.get_mut(&self.key).expect("it goes with the member")
    }

    /// Filters a volume lookup result: yields `OpenError::Withheld` if the old process still serves the volume (T1).
    /// The frontend then waits as it would for the metadata servers, and receives [`VolumeArrived`] when the volume has
    /// moved.
    pub(crate) fn screen(
        &self,
        cx: &Context<'_>,
        answer: Result<Box<VolumeDescription>, OpenError>,
    ) -> Result<Box<VolumeDescription>, OpenError> {
        let volume = answer?;
        let mut table = self.members.table();
        if !table.withheld.contains(&volume.id.0) {
            return Ok(volume);
        }
        table.waiting.insert(self.key, (volume.id.0, cx.address()));
        Err(OpenError::Withheld)
    }

    /// Registers the disk that the connection is about to open. Returns false if the connection must close instead,
    /// because the new process may already serve the disk.
    pub(crate) fn enter(&self, disk: Disk) -> bool {
        let mut table = self.members.table();
        let is_sealed = table.is_sealed;
        let entry = self.entry(&mut table);
        if !is_sealed {
            entry.disk = Some(disk);
        }
        entry.disk.is_some()
    }

    /// Processes pending take-over commands; call this first for every event. Returns whether
    /// [`is_paused`](Self::is_paused) or [`must_leave`](Self::must_leave) may have changed.
    #[inline]
    pub(crate) fn follow(&mut self, cx: &Context<'_>, event: &Event) -> bool {
        !matches!(event, Event::Turn | Event::Resume) && self.take_steps(cx, event)
    }

    fn take_steps(&mut self, cx: &Context<'_>, event: &Event) -> bool {
        if matches!(event, Event::Opened(_)) {
            self.entry(&mut self.members.table()).address = Some(cx.address());
        }
        let mut has_changed = false;
        while let Ok(step) = self.steps.try_recv() {
            has_changed = true;
            match step {
                Step::Pause(reply) if cx.carried().is_none() => drop(reply.send(Err(HAS_READER.to_string()))),
                Step::Pause(reply) => (self.is_paused, self.rest) = (true, Some(reply)),
                Step::Resume => (self.is_paused, self.rest) = (false, None),
                Step::Leave(reply) => self.left = Some(reply),
            }
        }
        has_changed
    }

    /// Returns whether a take-over has paused the connection, so that it must not start new requests.
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Returns whether a take-over is waiting for this connection to call [`rest`](Self::rest) or [`pack`](Self::pack).
    pub(crate) fn is_awaited(&self) -> bool {
        self.rest.is_some()
    }

    /// Reports to the take-over that the connection has no requests in flight and will not be transferred. Its client
    /// will reconnect.
    pub(crate) fn rest(&mut self, cx: &Context<'_>) {
        self.reply(cx.carried().map(|_| None).ok_or(HAS_READER.to_string()));
    }

    /// Hands the connection's state and a duplicate of its socket to the take-over. The connection must have no
    /// requests in flight, and must not use its socket until the pause ends.
    pub(crate) fn pack(&mut self, cx: &Context<'_>, client: Client, unread: Vec<u8>, socket: impl AsFd) {
        let disk = self.entry(&mut self.members.table()).disk.clone();
        let Some((carried, disk)) = cx.carried().zip(disk) else {
            return self.rest(cx);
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
        self.reply(socket.map(|socket| Some(Parcel { state, socket })));
    }

    fn reply(&mut self, rest: Rest) {
        if let Some(reply) = self.rest.take() {
            let _ = reply.send(rest);
        }
    }

    /// Returns whether the take-over requires the connection to call [`leave`](Self::leave) and close.
    pub(crate) fn must_leave(&self) -> bool {
        self.left.is_some()
    }

    pub(crate) fn leave(&mut self, cx: &mut Context<'_>) {
        if let Some(reply) = self.left.take() {
            cx.end_session(Departure::Carried);
            cx.leave_and_tell(reply);
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let mut table = self.members.table();
        table.entries.remove(&self.key);
        table.waiting.remove(&self.key);
    }
}
