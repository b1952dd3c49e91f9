//! The open volumes of one driver and who uses them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use cairn_crypt::VolumeKey;
use cairn_proto::ids::{Layer, VolumeId};
use slab::Slab;
use tokio::sync::oneshot;

use super::directory::Directory;
use super::limits::VOLUMES_MAX;
use super::meta::OpenError;
use crate::core::api::{Event, MetaRequest, VolumeDescription, VolumeHandle};
use crate::volume::crypt::{Draft, Encryption};

/// A volume, or one of its snapshots.
pub type DiskId = (VolumeId, Option<Layer>);

/// Which disk a description is of.
pub fn disk_id(description: &VolumeDescription) -> DiskId {
    (description.id, description.kind.snapshot())
}

/// Who uses a volume: the key of a frontend.
pub(super) type User = usize;

struct Entry {
    handle: VolumeHandle,
    description: VolumeDescription,
    users: BTreeSet<User>,
    /// It is being closed; who has come since then waits until it can be opened again.
    closing: bool,
    leaving: Vec<oneshot::Sender<()>>,
    /// Lives while the last question for a grant is [`Wanted`].
    question: Option<Arc<()>>,
}

impl Entry {
    fn new(handle: VolumeHandle, description: VolumeDescription) -> Entry {
        Entry {
            handle,
            description,
            users: BTreeSet::new(),
            closing: false,
            leaving: Vec::new(),
            question: None,
        }
    }
}

/// Tells the task that asks meta for a grant whether the volume still waits for it.
#[derive(Debug, Default)]
pub(super) struct Wanted(Option<Weak<()>>);

impl Wanted {
    pub(super) fn is_withdrawn(&self) -> bool {
        self.0.as_ref().is_some_and(|question| question.strong_count() == 0)
    }
}

/// A volume is open while it has users. Its attachment comes with its first operation and goes with its last user. One whose attachment
/// has ended for good stays with the users that it has, and their errors; whoever comes then gets it opened anew.
pub(super) struct Volumes {
    /// Has a copy of each description in `by_id`, for the other threads.
    directory: Arc<Directory>,
    entries: Slab<Entry>,
    /// The entry that new users of a volume share.
    by_id: BTreeMap<DiskId, usize>,
    by_user: BTreeMap<User, usize>,
    last_handle: u32,
}

impl Volumes {
    pub(super) fn new(directory: Arc<Directory>) -> Volumes {
        Volumes {
            directory,
            entries: Slab::new(),
            by_id: BTreeMap::new(),
            by_user: BTreeMap::new(),
            last_handle: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// A handle that no volume has had.
    pub(super) fn next_handle(&mut self) -> VolumeHandle {
        self.last_handle += 1;
        VolumeHandle(self.last_handle)
    }

    pub(super) fn name_of(&self, handle: VolumeHandle) -> &str {
        let mut entries = self.entries.iter().map(|(_, entry)| entry);
        let entry = entries.find(|entry| entry.handle == handle);
        entry.map_or("(closed)", |entry| &entry.description.name)
    }

    pub(super) fn name_of_id(&self, id: VolumeId) -> &str {
        self.by_id
            .get(&(id, None))
            .map_or("(closed)", |key| &self.entries[*key].description.name)
    }

    pub(super) fn is_snapshot(&self, handle: VolumeHandle) -> bool {
        self.entries
            .iter()
            .any(|(_, entry)| entry.handle == handle && entry.description.kind.snapshot().is_some())
    }

    /// The snapshots that have users.
    pub(super) fn open_snapshots(&self) -> Vec<(VolumeId, Layer)> {
        let used = self
            .by_id
            .iter()
            .filter(|(_, key)| !self.entries[**key].users.is_empty());
        used.filter_map(|((id, snapshot), _)| Some((*id, (*snapshot)?)))
            .collect()
    }

    /// The draft of an encrypted volume that has no key here yet.
    pub(super) fn draft_of(&self, handle: VolumeHandle) -> Option<Arc<Draft>> {
        let (_, entry) = self.entries.iter().find(|(_, entry)| entry.handle == handle)?;
        match &entry.description.encryption {
            Encryption::Drafted(draft) => Some(draft.clone()),
            _ => None,
        }
    }

    /// Notes a question to meta. One that [may fence](crate::core::api::MetaQuestion::may_fence) a guest withdraws the
    /// one before it.
    pub(super) fn want(&mut self, request: &MetaRequest) -> Wanted {
        if !request.question.may_fence() {
            return Wanted::default();
        }
        let entry = self.entries.iter_mut().find(|(_, it)| it.handle == request.volume);
        Wanted(entry.map(|(_, entry)| Arc::downgrade(entry.question.insert(Arc::default()))))
    }

    /// Replaces the draft of a volume by the key that meta has committed.
    pub(super) fn unlock(&mut self, handle: VolumeHandle, key: &VolumeKey) {
        if let Some((_, entry)) = self.entries.iter_mut().find(|(_, entry)| entry.handle == handle) {
            entry.description.encryption = Encryption::Unlocked(key.clone());
            self.directory.unlocked(disk_id(&entry.description), key);
        }
    }

    /// Whether one more user of this volume is possible.
    pub(super) fn has_room(&self, id: DiskId) -> bool {
        self.by_id.contains_key(&id) || self.entries.len() < VOLUMES_MAX
    }

    /// Adds a user; gives what the core must be told. `is_over`: whether the attachment of an open volume has ended for good.
    pub(super) fn enter(
        &mut self,
        user: User,
        description: &VolumeDescription,
        is_over: impl Fn(VolumeHandle) -> bool,
    ) -> Result<Vec<Event>, OpenError> {
        let id = disk_id(description);
        let is_dead = |key: &usize| !self.entries[*key].closing && is_over(self.entries[*key].handle);
        if self.by_id.get(&id).is_some_and(is_dead) {
            self.by_id.remove(&id);
            self.directory.closed(id);
        }
        if !self.has_room(id) {
            return Err(OpenError::TooMany);
        }
        let mut events = Vec::new();
        let key = match self.by_id.get(&id) {
            Some(key) => *key,
            None => {
                let (volume, description) = (self.next_handle(), description.clone());
                events.push(Event::OpenVolume {
                    volume,
                    description: description.clone(),
                });
                let key = self.entries.insert(Entry::new(volume, description));
                self.by_id.insert(id, key);
                key
            }
        };
        let entry = &mut self.entries[key];
        entry.description.name.clone_from(&description.name);
        // A volume that is opened anew may have been rolled back to a smaller size.
        if description.size > entry.description.size || entry.closing {
            entry.description.size = description.size;
            if !entry.closing {
                let (volume, size) = (entry.handle, description.size);
                events.push(Event::Grown { volume, size });
            }
        }
        self.directory.opened(&entry.description);
        entry.users.insert(user);
        let before = self.by_user.insert(user, key);
        assert_eq!(before, None, "{user:?} uses a volume already");
        Ok(events)
    }

    /// The volume that operations of this user go to; `None` while it is being closed, or when the user has left.
    pub(super) fn handle_of_user(&self, user: User) -> Option<VolumeHandle> {
        let entry = &self.entries[*self.by_user.get(&user)?];
        (!entry.closing).then_some(entry.handle)
    }

    /// Takes a user away; gives a number for [`when_closed`](Self::when_closed), and what the core must be told.
    pub(super) fn leave(&mut self, user: User) -> Option<(usize, Option<Event>)> {
        let key = self.by_user.remove(&user)?;
        let entry = &mut self.entries[key];
        entry.users.remove(&user);
        let close = entry.users.is_empty() && !entry.closing;
        entry.closing |= close;
        entry.question.take_if(|_| close);
        let volume = entry.handle;
        Some((key, close.then_some(Event::CloseVolume { volume })))
    }

    /// Tells who left when the volume is closed, or at once if others use it.
    pub(super) fn when_closed(&mut self, key: usize, reply: oneshot::Sender<()>) {
        match self.entries.get_mut(key) {
            Some(entry) if entry.closing => entry.leaving.push(reply),
            _ => drop(reply.send(())),
        }
    }

    /// A volume is closed. If users have come meanwhile it is opened again; they, and what the core must be told.
    pub(super) fn closed(&mut self, handle: VolumeHandle) -> Vec<(User, Option<Event>)> {
        let Some((key, entry)) = self.entries.iter_mut().find(|(_, entry)| entry.handle == handle) else {
            return Vec::new();
        };
        for reply in entry.leaving.drain(..) {
            let _ = reply.send(());
        }
        if entry.users.is_empty() {
            let id = disk_id(&self.entries.remove(key).description);
            if self.by_id.get(&id) == Some(&key) {
                self.by_id.remove(&id);
                self.directory.closed(id);
            }
            return Vec::new();
        }
        self.last_handle += 1;
        entry.handle = VolumeHandle(self.last_handle);
        (entry.closing, entry.question) = (false, None);
        let description = entry.description.clone();
        let volume = entry.handle;
        let mut event = Some(Event::OpenVolume { volume, description });
        entry.users.iter().map(|user| (*user, event.take())).collect()
    }
}
