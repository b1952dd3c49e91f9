//! Tracks the open volumes of one driver thread, and the frontends that use each.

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

/// Identifies a volume or, if the second element is set, the snapshot of that volume with this number.
pub type DiskId = (VolumeId, Option<Layer>);

/// Returns the id of the volume or snapshot that `description` describes.
pub fn disk_id(description: &VolumeDescription) -> DiskId {
    (description.id, description.kind.snapshot())
}

/// A user of a volume, identified by its frontend's table key.
pub(super) type User = usize;

struct Entry {
    handle: VolumeHandle,
    description: VolumeDescription,
    users: BTreeSet<User>,
    /// Whether the volume is being closed. Users that arrive meanwhile wait until it is reopened.
    closing: bool,
    leaving: Vec<oneshot::Sender<()>>,
    /// Token for the latest attach request. Dropping it cancels the request; see [`CancelToken`].
    attach_token: Option<Arc<()>>,
}

impl Entry {
    fn new(handle: VolumeHandle, description: VolumeDescription) -> Entry {
        Entry {
            handle,
            description,
            users: BTreeSet::new(),
            closing: false,
            leaving: Vec::new(),
            attach_token: None,
        }
    }
}

/// A cancellation token that tells the task executing an attach request whether the volume still needs it.
#[derive(Debug, Default)]
pub(super) struct CancelToken(Option<Weak<()>>);

impl CancelToken {
    pub(super) fn is_cancelled(&self) -> bool {
        self.0.as_ref().is_some_and(|token| token.strong_count() == 0)
    }
}

/// The open volumes of an I/O thread. A volume is open while it has users. Write access is acquired at its first
/// operation, and given up when its last user leaves. If that access is permanently lost, existing users keep getting
/// errors, while new users get the volume reopened.
pub(super) struct Volumes {
    /// State shared with the other threads, which holds a copy of each description in `by_id`.
    directory: Arc<Directory>,
    entries: Slab<Entry>,
    /// For each open volume or snapshot, the key of the entry that new users share. A disk can have further, older
    /// entries, which have lost write access but still have users.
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

    /// Allocates a new, unused volume handle.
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

    /// Returns the snapshots that have users.
    pub(super) fn open_snapshots(&self) -> Vec<(VolumeId, Layer)> {
        let used = self
            .by_id
            .iter()
            .filter(|(_, key)| !self.entries[**key].users.is_empty());
        used.filter_map(|((id, snapshot), _)| Some((*id, (*snapshot)?)))
            .collect()
    }

    /// Returns the provisional encryption key that this client will propose for a volume that has no committed key yet;
    /// `None` for any other volume.
    pub(super) fn draft_of(&self, handle: VolumeHandle) -> Option<Arc<Draft>> {
        let (_, entry) = self.entries.iter().find(|(_, entry)| entry.handle == handle)?;
        match &entry.description.encryption {
            Encryption::Drafted(draft) => Some(draft.clone()),
            _ => None,
        }
    }

    /// Returns the cancellation token for a metadata request. A request for write access that could displace another VM
    /// cancels the volume's previous request of that kind; see `MetaCall::may_fence`.
    pub(super) fn cancel_token(&mut self, request: &MetaRequest) -> CancelToken {
        if !request.call.may_fence() {
            return CancelToken::default();
        }
        let entry = self.entries.iter_mut().find(|(_, it)| it.handle == request.volume);
        CancelToken(entry.map(|(_, entry)| Arc::downgrade(entry.attach_token.insert(Arc::default()))))
    }

    /// Replaces a volume's provisional encryption key with the key that the metadata servers have committed.
    pub(super) fn unlock(&mut self, handle: VolumeHandle, key: &VolumeKey) {
        if let Some((_, entry)) = self.entries.iter_mut().find(|(_, entry)| entry.handle == handle) {
            entry.description.encryption = Encryption::Unlocked(key.clone());
            self.directory.unlocked(disk_id(&entry.description), key);
        }
    }

    /// Returns whether the disk `id` can get another user: it is already open, or the limit on open volumes is not
    /// reached.
    pub(super) fn has_room(&self, id: DiskId) -> bool {
        self.by_id.contains_key(&id) || self.entries.len() < VOLUMES_MAX
    }

    /// Adds `user` to a volume, and returns the events to pass to the client core. `is_over` reports whether an already
    /// open volume has permanently lost its write access, so that it must be reopened for the new user.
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
                let volume = self.next_handle();
                let description = description.clone();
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
        // A volume that is being reopened may have been rolled back to a smaller size.
        if description.size > entry.description.size || entry.closing {
            entry.description.size = description.size;
            if !entry.closing {
                let volume = entry.handle;
                let size = description.size;
                events.push(Event::Grown { volume, size });
            }
        }
        self.directory.opened(&entry.description);
        entry.users.insert(user);
        let before = self.by_user.insert(user, key);
        assert_eq!(before, None, "{user:?} uses a volume already");
        Ok(events)
    }

    /// Returns the handle of the volume that `user` uses; `None` while it is being closed, or if the user has left.
    pub(super) fn handle_of_user(&self, user: User) -> Option<VolumeHandle> {
        let entry = &self.entries[*self.by_user.get(&user)?];
        (!entry.closing).then_some(entry.handle)
    }

    /// Removes `user` from its volume. Returns the entry's key for [`when_closed`](Self::when_closed), and the close
    /// event for the core if this was the last user.
    pub(super) fn leave(&mut self, user: User) -> Option<(usize, Option<Event>)> {
        let key = self.by_user.remove(&user)?;
        let entry = &mut self.entries[key];
        entry.users.remove(&user);
        let close = entry.users.is_empty() && !entry.closing;
        entry.closing |= close;
        entry.attach_token.take_if(|_| close);
        let volume = entry.handle;
        Some((key, close.then_some(Event::CloseVolume { volume })))
    }

    /// Signals `reply` when the volume with the entry `key` is closed, or immediately if it still has users.
    pub(super) fn when_closed(&mut self, key: usize, reply: oneshot::Sender<()>) {
        match self.entries.get_mut(key) {
            Some(entry) if entry.closing => entry.leaving.push(reply),
            _ => drop(reply.send(())),
        }
    }

    /// Handles the completed close of a volume, and reopens it if users have arrived meanwhile. Returns these users,
    /// the first one with the open event for the core.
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
        (entry.closing, entry.attach_token) = (false, None);
        let description = entry.description.clone();
        let volume = entry.handle;
        let mut event = Some(Event::OpenVolume { volume, description });
        entry.users.iter().map(|user| (*user, event.take())).collect()
    }
}
