//! Tracks the connections of guests that are identified by an ID, so that the export can report to the leader that such
//! a guest is gone (rule D10). For other guests the kernel shows whether their process exists.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_api::internal::ContestedGuest;
use cairn_client::driver::has_guest_ended;
use cairn_proto::guests::Guest;
use cairn_proto::ids::{GuestName, VolumeId};
use tokio::time::Instant;

use crate::limits::{RECONNECT_GRACE, REMEMBERED_MAX};

type Key = (VolumeId, GuestName);

#[derive(Debug, Default)]
struct Entry {
    connections: usize,
    /// Time at which the guest's last connection ended, unless the export ended it.
    left_at: Option<Instant>,
}

/// The connections of the guests with an ID that this process has served.
#[derive(Clone, Debug, Default)]
pub(crate) struct Presence(Arc<Mutex<BTreeMap<Key, Entry>>>);

/// Counts as a connection of its guest until it is dropped.
pub(crate) struct PresenceGuard {
    presence: Presence,
    key: Key,
    has_left: bool,
}

impl Presence {
    fn entries(&self) -> MutexGuard<'_, BTreeMap<Key, Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a connection of `guest`. Returns `None` if the guest has no ID.
    pub(crate) fn connect(&self, volume: VolumeId, guest: &Guest) -> Option<PresenceGuard> {
        if guest.process.is_some() || guest.name == GuestName::NONE {
            return None;
        }
        let key = (volume, guest.name);
        let mut entries = self.entries();
        if entries.len() >= REMEMBERED_MAX {
            let absent = entries.iter().filter(|(_, entry)| entry.connections == 0);
            if let Some(oldest) = absent.min_by_key(|(_, entry)| entry.left_at).map(|(key, _)| *key) {
                entries.remove(&oldest);
            }
        }
        entries.entry(key).or_default().connections += 1;
        Some(PresenceGuard {
            presence: self.clone(),
            key,
            has_left: false,
        })
    }

    /// Returns whether the guest has certainly ended. A guest with an ID that this process has never served does not
    /// count, because it may be about to reconnect after a restart of the export.
    pub(super) fn is_gone(&self, guest: &ContestedGuest) -> bool {
        let Ok(name) = guest.guest_id.parse() else {
            return false;
        };
        if let Some(process) = guest.process {
            return has_guest_ended(name, process);
        }
        let entries = self.entries();
        let absent = entries.get(&(VolumeId(guest.volume_id), name));
        absent.is_some_and(|it| it.connections == 0 && it.left_at.is_some_and(|at| at.elapsed() >= RECONNECT_GRACE))
    }
}

impl PresenceGuard {
    /// Records that the guest, and not the export, has ended the connection.
    pub(crate) fn leave(mut self) {
        self.has_left = true;
    }
}

impl Drop for PresenceGuard {
    fn drop(&mut self) {
        if let Some(entry) = self.presence.entries().get_mut(&self.key) {
            entry.connections -= 1;
            entry.left_at = self.has_left.then(Instant::now);
        }
    }
}
