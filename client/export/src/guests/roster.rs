//! What the connections note of their guests. No I/O of a guest takes its lock, and nobody waits while holding it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use cairn_api::internal::DeadGuest;
use cairn_api::limits::REPORTED_GUESTS_MAX;
use cairn_client::driver::has_guest_ended;
use cairn_proto::guests::Guest;
use cairn_proto::ids::{GuestName, VolumeId};
use slab::Slab;
use tokio::sync::Notify;

use super::Libvirt;
use crate::limits::{REMEMBERED_MAX, SIZE_GUESSED_AFTER, START_REFUSED_AFTER};

pub(crate) struct Roster {
    is_for_libvirt: bool,
    /// Has lines of `size NAME BYTES` and `guest VOLUME GUEST PROCESS`. No data depends on them.
    file: Option<PathBuf>,
    state: Mutex<State>,
    /// The leader should hear of it now.
    pub(super) changed: Notify,
}

struct State {
    /// Names of volumes, and words for their guests.
    plugged: Slab<(String, String)>,
    /// The disks that were opened here, the latest last.
    sizes: Vec<(String, u64)>,
    /// The processes that meta may know as guests, and whether each has ended.
    guests: BTreeMap<(VolumeId, GuestName), (u32, bool)>,
    is_unsaved: bool,
    /// When the leader has answered last, or the export has started.
    heard: Instant,
}

/// A volume counts as plugged in until this is dropped.
pub(crate) struct Plug(Arc<Roster>, usize);

impl Drop for Plug {
    fn drop(&mut self) {
        self.0.state().plugged.remove(self.1);
        self.0.changed.notify_one();
    }
}

impl State {
    fn read(&mut self, line: &str) -> Option<()> {
        match Vec::from_iter(line.split(' '))[..] {
            ["size", name, bytes] => self.sizes.push((name.to_string(), bytes.parse().ok()?)),
            ["guest", volume, name, process] => {
                self.guests.insert(
                    (VolumeId(volume.parse().ok()?), name.parse().ok()?),
                    (process.parse().ok()?, false),
                );
            }
            _ => return None,
        }
        Some(())
    }
}

impl Roster {
    pub(crate) fn new(libvirt: Option<&Libvirt>) -> Roster {
        let file = libvirt.and_then(|libvirt| Some(libvirt.state_dir.as_ref()?.join("guests")));
        let mut state = State {
            plugged: Slab::new(),
            sizes: Vec::new(),
            guests: BTreeMap::new(),
            is_unsaved: false,
            heard: Instant::now(),
        };
        let text = file.as_ref().and_then(|file| fs::read_to_string(file).ok());
        for line in text.unwrap_or_default().lines() {
            state.read(line);
        }
        Roster {
            is_for_libvirt: libvirt.is_some(),
            file,
            state: Mutex::new(state),
            changed: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn plug(self: &Arc<Roster>, volume: &str, guest: String) -> Plug {
        let key = self.state().plugged.insert((volume.to_string(), guest));
        self.changed.notify_one();
        Plug(self.clone(), key)
    }

    pub(crate) fn note_guest(&self, volume: VolumeId, guest: &Guest) {
        let mut state = self.state();
        if let Some(process) = guest
            .process
            .filter(|_| self.is_for_libvirt && state.guests.len() < REMEMBERED_MAX)
        {
            state.guests.insert((volume, guest.name), (process, false));
            state.is_unsaved = true;
        }
    }

    pub(crate) fn note_size(&self, disk: &str, bytes: u64) {
        let mut state = self.state();
        state.sizes.retain(|(name, _)| name != disk);
        if state.sizes.len() >= REMEMBERED_MAX {
            state.sizes.remove(0);
        }
        state.sizes.push((disk.to_string(), bytes));
        state.is_unsaved = true;
    }

    /// For a QEMU that waits for the size of its disk, and libvirt with it: the size to tell it while meta is away,
    /// `None` to wait on, or why it is refused.
    pub(crate) fn guess_size(&self, disk: &str) -> Result<Option<u64>, String> {
        let state = self.state();
        let silence = state.heard.elapsed();
        if !self.is_for_libvirt || silence < SIZE_GUESSED_AFTER {
            return Ok(None);
        }
        match state.sizes.iter().find(|(name, _)| name == disk) {
            None if silence >= START_REFUSED_AFTER => Err(
                "the metadata servers do not answer, and this host has never served the disk: see `cairn status`"
                    .to_string(),
            ),
            known => Ok(known.map(|(_, bytes)| *bytes)),
        }
    }

    pub(super) fn plugged(&self) -> BTreeMap<String, String> {
        self.state()
            .plugged
            .iter()
            .map(|(_, it)| it.clone())
            .take(REPORTED_GUESTS_MAX)
            .collect()
    }

    pub(super) fn dead(&self) -> Vec<DeadGuest> {
        let state = self.state();
        let dead = state
            .guests
            .iter()
            .filter(|(_, (_, has_ended))| *has_ended)
            .take(REPORTED_GUESTS_MAX);
        dead.map(|((volume, name), _)| DeadGuest {
            volume_id: volume.0,
            guest_id: name.to_string(),
        })
        .collect()
    }

    /// The leader has answered. It does not know these guests any more.
    pub(super) fn heard(&self, forgotten: &[DeadGuest]) {
        let mut state = self.state();
        state.heard = Instant::now();
        for dead in forgotten {
            if let Ok(name) = dead.guest_id.parse() {
                state.guests.remove(&(VolumeId(dead.volume_id), name));
                state.is_unsaved = true;
            }
        }
    }

    pub(super) fn find_dead(&self) {
        let guests = self.state().guests.clone();
        for (key, (process, has_ended)) in guests {
            if !has_ended && has_guest_ended(key.1, process) {
                self.state().guests.insert(key, (process, true));
            }
        }
    }

    pub(super) fn save(&self) {
        let mut state = self.state();
        let Some(file) = self.file.as_ref().filter(|_| std::mem::take(&mut state.is_unsaved)) else {
            return;
        };
        let (sizes, guests) = (state.sizes.clone(), state.guests.clone());
        drop(state);
        let sizes = sizes.iter().map(|(name, bytes)| format!("size {name} {bytes}\n"));
        let guests = guests
            .iter()
            .map(|((volume, name), (process, _))| format!("guest {} {name} {process}\n", volume.0));
        if let Err(error) = replace(file, &String::from_iter(sizes.chain(guests))) {
            tracing::warn!(%error, "can't write {}: after a reboot, VMs start only when the cluster answers", file.display());
        }
    }
}

fn replace(path: &Path, text: &str) -> io::Result<()> {
    let draft = path.with_extension("new");
    let mut file = fs::File::create(&draft)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(draft, path)
}
