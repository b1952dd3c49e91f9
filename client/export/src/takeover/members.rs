//! The connections of an export by volume, and how they pause. No I/O of a guest takes the lock.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_client::core::api::VolumeDescription;
use cairn_client::driver::OpenError;
use cairn_client::frontend::{Address, Context, Departure, Event};
use tokio::sync::{mpsc, oneshot};

use super::{Client, Connection, Disk};

const HAS_READER: &str = "a program reads it beside its guest";

/// A connection on its way to the new process.
pub(crate) struct Parcel {
    pub(crate) state: Box<Connection>,
    pub(crate) socket: OwnedFd,
}

/// The message to a connection whose volume was withheld: it can be described again.
pub(crate) struct VolumeArrived;

/// The answer of a connection without open requests. `None` if its client connects again by itself.
type Rest = Result<Option<Parcel>, String>;

enum Step {
    Pause(oneshot::Sender<Rest>),
    Resume,
    /// Tells when the attachment is released.
    Leave(oneshot::Sender<()>),
}

#[derive(Clone, Default)]
pub(crate) struct Members(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    /// In the order in which they were accepted, which rule D4 needs.
    entries: BTreeMap<u64, Entry>,
    last_key: u64,
    /// In the old process: no further connection gets a disk.
    is_sealed: bool,
    /// In the new process: the volumes that the old one still serves.
    withheld: BTreeSet<u64>,
    /// The connections that wait for one of these, by key.
    waiting: BTreeMap<u64, (u64, Address)>,
}

#[derive(Clone)]
struct Entry {
    disk: Option<Disk>,
    address: Option<Address>,
    /// Not messages, which get lost while a frontend moves to its volume's thread. Each attempt sends two.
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
        let (mut table, (sender, steps)) = (self.table(), mpsc::unbounded_channel());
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

    /// Changes the volumes that the old process still serves. Wakes the connections that need not wait any longer.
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

    /// The disks in use, by volume.
    pub(super) fn disks(&self) -> BTreeMap<u64, BTreeSet<Disk>> {
        let mut disks: BTreeMap<u64, BTreeSet<Disk>> = BTreeMap::new();
        for disk in self.table().entries.values().filter_map(|it| it.disk.clone()) {
            disks.entry(disk.volume).or_default().insert(disk);
        }
        disks
    }

    /// The connections of a volume, or those that have none yet.
    pub(super) fn of(&self, volume: Option<u64>) -> Group {
        let is_meant = |it: &&Entry| it.disk.as_ref().map(|disk| disk.volume) == volume;
        Group(self.table().entries.values().filter(is_meant).cloned().collect())
    }
}

/// Some connections.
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

    /// Returns when each has answered its open requests, or has ended.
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

/// A connection's part in a take-over.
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

    /// T1. A frontend waits for a withheld volume as it does for meta, but gets [`VolumeArrived`] at the end.
    pub(crate) fn screen(
        &self,
        cx: &Context<'_>,
        answer: Result<Box<VolumeDescription>, OpenError>,
    ) -> Result<Box<VolumeDescription>, OpenError> {
        let (volume, mut table) = (answer?, self.members.table());
        if !table.withheld.contains(&volume.id.0) {
            return Ok(volume);
        }
        table.waiting.insert(self.key, (volume.id.0, cx.address()));
        Err(OpenError::Withheld)
    }

    /// Call it before the disk is opened. Returns false if the connection must end: the new process may have the disk.
    pub(crate) fn enter(&self, disk: Disk) -> bool {
        let mut table = self.members.table();
        let (is_sealed, entry) = (table.is_sealed, self.entry(&mut table));
        if !is_sealed {
            entry.disk = Some(disk);
        }
        entry.disk.is_some()
    }

    /// Sees each event first. Returns whether [`is_paused`](Self::is_paused) or [`must_leave`](Self::must_leave) may
    /// have changed.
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

    /// Whether the connection must begin no request.
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Whether the take-over waits for [`rest`](Self::rest) or [`pack`](Self::pack).
    pub(crate) fn is_awaited(&self) -> bool {
        self.rest.is_some()
    }

    /// The connection has no open request. Its client will connect again.
    pub(crate) fn rest(&mut self, cx: &Context<'_>) {
        self.reply(cx.carried().map(|_| None).ok_or(HAS_READER.to_string()));
    }

    /// The connection has no open request, and does not touch its socket until the pause ends.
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

    /// Whether the connection must [`leave`](Self::leave) and end.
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
