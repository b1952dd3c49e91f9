//! The roster: shared state in which connections record their guests, disk sizes and sockets. Guest I/O never takes the
//! roster's lock, and no thread blocks while holding it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use cairn_api::impairments::{self, OptionalPart};
use cairn_api::internal::DeadGuest;
use cairn_api::limits::REPORTED_GUESTS_MAX;
use cairn_client::driver::has_guest_ended;
use cairn_proto::guests::Guest;
use cairn_proto::ids::{GuestName, VolumeId};
use slab::Slab;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Libvirt;
use super::presence::Presence;
use crate::limits::{RECONNECT_PAUSE, REMEMBERED_MAX, SIZE_GUESSED_AFTER, START_REFUSED_AFTER};

#[derive(Debug)]
pub(crate) struct Roster {
    is_for_libvirt: bool,
    /// File that preserves across restarts the known disk sizes, the VMs that use each volume, and the VM last
    /// connected to each vhost-user socket. The line formats are, respectively, `size NAME BYTES`, `guest VOLUME GUEST
    /// PROCESS` and `link SOCKET GUEST PROCESS USER`.
    file: Option<Mutex<PathBuf>>,
    state: Mutex<State>,
    /// Signalled when a disk is plugged into or unplugged from a guest, so that the change is reported to the metadata
    /// leader at once.
    pub(super) changed: Notify,
    pub(crate) presence: Presence,
}

#[derive(Debug)]
struct State {
    /// Plugged-in disks, as pairs of volume name and human-readable guest description.
    plugged: Slab<(String, String)>,
    /// Name and size in bytes of each disk opened on this host, most recent last.
    sizes: Vec<(String, u64)>,
    /// Guests that the metadata servers may still list as the user of a volume, each with its process id and whether
    /// that process has exited.
    guests: BTreeMap<(VolumeId, GuestName), (u32, bool)>,
    /// For each vhost-user socket name: the libvirt domain that last connected, a weak reference that is alive while it
    /// is connected, and the time of the next reconnect attempt.
    links: BTreeMap<String, (DomainProcess, Weak<()>, Option<Instant>)>,
    is_unsaved: bool,
    /// Time of the metadata leader's last response, or of the export's start if there has been none.
    last_response_at: Instant,
}

/// Identity of a libvirt domain's process, as reported by the kernel when the process connected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DomainProcess {
    pub(crate) name: GuestName,
    pub(crate) process: u32,
    pub(crate) user: u32,
}

/// Guard that keeps a volume listed as plugged into a guest until the guard is dropped.
pub(crate) struct PlugGuard(Arc<Roster>, usize);

impl Drop for PlugGuard {
    fn drop(&mut self) {
        self.0.state().plugged.remove(self.1);
        self.0.changed.notify_one();
    }
}

impl State {
    fn parse_line(&mut self, line: &str) -> Option<()> {
        match Vec::from_iter(line.split(' '))[..] {
            ["size", name, bytes] => self.sizes.push((name.to_string(), bytes.parse().ok()?)),
            ["guest", volume, name, process] => {
                self.guests.insert(
                    (VolumeId(volume.parse().ok()?), name.parse().ok()?),
                    (process.parse().ok()?, false),
                );
            }
            ["link", socket, name, process, user] => {
                let link = DomainProcess {
                    name: name.parse().ok()?,
                    process: process.parse().ok()?,
                    user: user.parse().ok()?,
                };
                self.links.insert(socket.to_string(), (link, Weak::new(), None));
            }
            _ => return None,
        }
        Some(())
    }
}

impl Roster {
    pub(crate) fn new(libvirt: Option<&Libvirt>) -> Roster {
        let file = libvirt.and_then(|libvirt| Some(libvirt.state_dir.as_ref()?.join("guests")));
        let state = State {
            plugged: Slab::new(),
            sizes: Vec::new(),
            guests: BTreeMap::new(),
            links: BTreeMap::new(),
            is_unsaved: false,
            last_response_at: Instant::now(),
        };
        let roster = Roster {
            is_for_libvirt: libvirt.is_some(),
            file: file.map(Mutex::new),
            state: Mutex::new(state),
            changed: Notify::new(),
            presence: Presence::default(),
        };
        roster.load();
        roster
    }

    /// Loads the disk sizes, guests and socket users saved by the previous export process. Must be called before this
    /// process has any connection.
    pub(crate) fn load(&self) {
        let Some(file) = &self.file else { return };
        let text = fs::read_to_string(&*file.lock().unwrap_or_else(PoisonError::into_inner));
        let mut state = self.state();
        (state.sizes, state.guests, state.links) = Default::default();
        state.last_response_at = Instant::now();
        for line in text.unwrap_or_default().lines() {
            state.parse_line(line);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn plug(self: &Arc<Roster>, volume: &str, guest: String) -> PlugGuard {
        let key = self.state().plugged.insert((volume.to_string(), guest));
        self.changed.notify_one();
        PlugGuard(self.clone(), key)
    }

    /// Records that `guest` has connected to `socket`. The guest counts as connected until the returned token is
    /// dropped.
    pub(crate) fn link(&self, socket: &str, guest: &Guest, user: u32) -> Arc<()> {
        let mut state = self.state();
        let connected = Arc::new(());
        let has_room = state.links.len() < REMEMBERED_MAX || state.links.contains_key(socket);
        if let Some(process) = guest.process
            && self.is_for_libvirt
            && has_room
            && guest.description.starts_with("domain ")
        {
            let link = DomainProcess {
                name: guest.name,
                process,
                user,
            };
            state
                .links
                .insert(socket.to_string(), (link, Arc::downgrade(&connected), None));
            state.is_unsaved = true;
        }
        connected
    }

    /// Returns the vhost-user socket whose libvirt domain has disconnected and is most overdue for a reconnect attempt,
    /// if any, along with that domain. Schedules the socket's next attempt.
    pub(super) fn next_broken_link(&self) -> Option<(String, DomainProcess)> {
        let mut state = self.state();
        let now = Instant::now();
        let broken = state.links.iter_mut().filter(|(_, it)| it.1.strong_count() == 0);
        let timed = broken.map(|(socket, (link, _, due))| (socket, *link, due.get_or_insert(now + RECONNECT_PAUSE.0)));
        let (socket, link, due) = timed.min_by_key(|it| *it.2).filter(|it| *it.2 <= now)?;
        *due = now + RECONNECT_PAUSE.1;
        Some((socket.clone(), link))
    }

    /// Stops reconnect attempts for `socket`. Does nothing if a domain has connected to it in the meantime.
    pub(super) fn forget_link(&self, socket: &str, link: DomainProcess) {
        let mut state = self.state();
        if state.links.get(socket).is_some_and(|it| it.0 == link && it.2.is_some()) {
            state.links.remove(socket);
            state.is_unsaved = true;
        }
    }

    pub(crate) fn record_guest(&self, volume: VolumeId, guest: &Guest) {
        let mut state = self.state();
        if let Some(process) = guest
            .process
            .filter(|_| self.is_for_libvirt && state.guests.len() < REMEMBERED_MAX)
        {
            state.guests.insert((volume, guest.name), (process, false));
            state.is_unsaved = true;
        }
    }

    pub(crate) fn record_size(&self, disk: &str, bytes: u64) {
        let mut state = self.state();
        state.sizes.retain(|(name, _)| name != disk);
        if state.sizes.len() >= REMEMBERED_MAX {
            state.sizes.remove(0);
        }
        state.sizes.push((disk.to_string(), bytes));
        state.is_unsaved = true;
    }

    /// Returns a disk size to give QEMU while the metadata servers are unreachable, because QEMU and libvirt block
    /// until they get one. `Ok(Some)` is the last known size in bytes, `Ok(None)` means keep waiting, and `Err` is the
    /// reason for rejecting the VM.
    pub(crate) fn guess_size(&self, disk: &str) -> Result<Option<u64>, String> {
        let state = self.state();
        let silence = state.last_response_at.elapsed();
        if !self.is_for_libvirt || silence < SIZE_GUESSED_AFTER {
            return Ok(None);
        }
        match state.sizes.iter().find(|(name, _)| name == disk) {
            None if silence >= START_REFUSED_AFTER => Err(
                "the metadata servers are unreachable, and this host has not served the volume before: see `cairn \
                 status`"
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

    /// Records that the metadata leader has responded to this host's periodic report of its VMs. Stops tracking the
    /// exited VMs in `forgotten`, which the leader no longer lists as users of their volumes.
    pub(super) fn handle_response(&self, forgotten: &[DeadGuest]) {
        let mut state = self.state();
        state.last_response_at = Instant::now();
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

    pub(crate) fn save(&self) {
        let Some(file) = &self.file else { return };
        let file = file.lock().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.state();
        if !std::mem::take(&mut state.is_unsaved) {
            return;
        }
        let sizes = state.sizes.clone();
        let guests = state.guests.clone();
        let links = state.links.clone();
        drop(state);
        let links = links
            .iter()
            .map(|(socket, (it, ..))| format!("link {socket} {} {} {}\n", it.name, it.process, it.user));
        let sizes = sizes.iter().map(|(name, bytes)| format!("size {name} {bytes}\n"));
        let guests = guests
            .iter()
            .map(|((volume, name), (process, _))| format!("guest {} {name} {process}\n", volume.0));
        let saved = replace(&file, &String::from_iter(sizes.chain(guests).chain(links)));
        self.state().is_unsaved |= saved.is_err();
        let path = file.display();
        let describe =
            |error| format!("can't write {path} ({error}): hot-plugged disks may not reconnect after a restart");
        impairments::record(OptionalPart::GuestRoster, saved.map_err(describe));
    }
}

fn replace(path: &Path, text: &str) -> io::Result<()> {
    let draft = path.with_extension("new");
    let mut file = fs::File::create(&draft)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(draft, path)
}
