//! State shared by the threads of one export: the thread that serves each volume, and the open disks.
//!
//! Guest I/O never accesses this state. The lock is taken only when a connection selects its disk, and when a disk is
//! closed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use cairn_crypt::VolumeKey;
use cairn_proto::ids::VolumeId;

use super::limits::HOMES_MAX;
use super::volumes::{DiskId, disk_id};
use crate::core::api::VolumeDescription;
use crate::volume::crypt::Encryption;

/// Zero-based index of one of an export's threads. Thread 0 owns the listeners.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ThreadIndex(pub(super) usize);

impl ThreadIndex {
    /// Returns the one-based thread number shown to users.
    pub(super) fn number(self) -> usize {
        self.0 + 1
    }
}

pub(super) struct Directory(Mutex<Entries>);

struct Entries {
    /// The I/O thread assigned to each volume. Entries never change, because a thread remembers a volume's VMs even
    /// after closing it, and each thread acts as a separate client, so two of them would keep fencing each other.
    threads: BTreeMap<VolumeId, ThreadIndex>,
    /// Number of volumes assigned to each thread.
    volume_counts: Vec<usize>,
    open: BTreeMap<DiskId, VolumeDescription>,
}

impl Directory {
    pub(super) fn new(threads: usize) -> Directory {
        assert!(threads > 0, "a client has a thread");
        Directory(Mutex::new(Entries {
            threads: BTreeMap::new(),
            volume_counts: vec![0; threads],
            open: BTreeMap::new(),
        }))
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the thread that serves `volume` and its snapshots, assigning one at the first call. A new volume goes to
    /// the thread with the fewest assigned volumes, where open ones count double. Closed volumes count too, because
    /// management tools open and close volumes one by one before the VMs start, and all of them would otherwise get the
    /// same thread.
    pub(super) fn thread_of(&self, volume: VolumeId) -> ThreadIndex {
        let Entries {
            threads: homes,
            volume_counts: homed,
            open,
        } = &mut *self.entries();
        if let Some(home) = homes.get(&volume) {
            return *home;
        }
        if homed.len() == 1 || homes.len() >= HOMES_MAX {
            return ThreadIndex((volume.0 % homed.len() as u64) as usize);
        }
        let mut load = homed.clone();
        for home in open.keys().filter_map(|(volume, _)| homes.get(volume)) {
            load[home.0] += 1;
        }
        // Break ties against the first thread, because it also does all handshakes.
        let index = (0..homed.len()).min_by_key(|index| (load[*index], Reverse(*index)));
        let home = ThreadIndex(index.expect("a client has a thread"));
        homed[home.0] += 1;
        homes.insert(volume, home);
        home
    }

    /// Records or updates the description of an open disk.
    pub(super) fn opened(&self, disk: &VolumeDescription) {
        let open = &mut self.entries().open;
        // After a rename, a guest that connects while the metadata servers are down must not get the volume that had
        // the name before.
        for other in open.values_mut().filter(|other| other.name == disk.name) {
            other.name.push_str(" (former)");
        }
        open.insert(disk_id(disk), disk.clone());
    }

    pub(super) fn unlocked(&self, id: DiskId, key: &VolumeKey) {
        if let Some(disk) = self.entries().open.get_mut(&id) {
            disk.encryption = Encryption::Unlocked(key.clone());
        }
    }

    pub(super) fn closed(&self, id: DiskId) {
        self.entries().open.remove(&id);
    }

    /// Returns the description of the open disk called `name`, if any.
    pub(super) fn find_open(&self, name: &str) -> Option<VolumeDescription> {
        self.entries().open.values().find(|disk| disk.name == name).cloned()
    }

    /// Returns the key of the disk `id`, if it is open, encrypted and unlocked.
    pub(super) fn key_of(&self, id: DiskId) -> Option<VolumeKey> {
        match &self.entries().open.get(&id)?.encryption {
            Encryption::Unlocked(key) => Some(key.clone()),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::testing::description;

    fn disk(id: u64, name: &str) -> VolumeDescription {
        VolumeDescription {
            id: VolumeId(id),
            name: name.to_string(),
            ..description("disk").unwrap()
        }
    }

    #[test]
    fn a_new_volume_goes_to_the_thread_with_the_fewest_volumes_and_stays_there() {
        let directory = Directory::new(3);
        let home = |id| directory.thread_of(VolumeId(id)).0;
        assert_eq!([1, 2, 3, 4].map(home), [2, 1, 0, 2]);
        directory.opened(&disk(2, "b"));
        directory.opened(&disk(3, "c"));
        assert_eq!(home(5), 2);
        directory.closed((VolumeId(3), None));
        assert_eq!([6, 1, 2, 3, 4, 5].map(home), [0, 2, 1, 0, 2, 2]);
    }

    #[test]
    fn sequentially_opened_volumes_are_spread_across_threads() {
        let directory = Directory::new(2);
        directory.thread_of(VolumeId(1));
        directory.opened(&disk(1, "busy"));
        let on_first = (2..22).filter(|id| directory.thread_of(VolumeId(*id)).0 == 0);
        assert_eq!(on_first.count(), 11);
    }

    #[test]
    fn thread_assignment_stays_stable_when_the_directory_is_full() {
        let directory = Directory::new(3);
        let homes = || (0..HOMES_MAX as u64 + 9).map(|id| directory.thread_of(VolumeId(id)));
        let first: Vec<ThreadIndex> = homes().collect();
        directory.opened(&disk(1, "a"));
        assert!(homes().eq(first));
        assert_eq!(directory.entries().threads.len(), HOMES_MAX);
    }

    #[test]
    fn name_resolves_to_most_recently_opened_disk() {
        let directory = Directory::new(2);
        directory.opened(&disk(1, "a"));
        directory.opened(&disk(2, "a"));
        assert_eq!(directory.find_open("a").map(|disk| disk.id), Some(VolumeId(2)));
        directory.closed((VolumeId(2), None));
        assert!(directory.find_open("a").is_none());
    }
}
