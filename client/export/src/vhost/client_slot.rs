//! Tracks which hypervisor is connected to a vhost-user socket. This state is shared between the socket, which stays on
//! the first thread, and its connection, which may move to another.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_proto::ids::{GuestName, VolumeId};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// A guest that has disconnected from a volume without a clean shutdown, and may therefore return.
pub(super) type AbsentGuest = (VolumeId, GuestName);

/// Shared record of the client that is connected to one vhost-user socket.
#[derive(Clone, Default)]
pub(super) struct ClientSlot(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Connections to this vhost-user socket, by serial number. At most one is open; the others have been closed by
    /// their peers, but their I/O threads have not noticed yet.
    clients: BTreeMap<u64, Client>,
    last_serial: u64,
    absent: Option<AbsentGuest>,
    is_detached: bool,
}

struct Client {
    description: String,
    socket: OwnedFd,
}

impl Client {
    /// Returns whether the peer is still connected. Polls the socket, because a hypervisor may have closed it just now
    /// in order to reconnect.
    fn is_open(&self) -> bool {
        let mut watched = [PollFd::new(&self.socket, PollFlags::RDHUP)];
        !poll(&mut watched, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }
}

impl State {
    fn take_departed(&mut self) -> Option<AbsentGuest> {
        self.absent.take_if(|_| self.is_detached && self.clients.is_empty())
    }
}

/// Guard that registers a connection in its socket's `ClientSlot` until the guard is dropped.
pub(super) struct SlotGuard {
    slot: ClientSlot,
    serial: u64,
}

impl ClientSlot {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a description of the currently connected guest, if any.
    pub(super) fn client(&self) -> Option<String> {
        let state = self.state();
        let open = state.clients.values().find(|client| client.is_open());
        open.map(|client| client.description.clone())
    }

    /// Returns whether the socket's last guest has disconnected without a clean shutdown, and may return.
    pub(super) fn has_absent_guest(&self) -> bool {
        self.state().absent.is_some()
    }

    pub(super) fn acquire(&self, description: &str, socket: BorrowedFd<'_>) -> io::Result<SlotGuard> {
        let description = description.to_string();
        let socket = socket.try_clone_to_owned()?;
        let mut state = self.state();
        state.last_serial += 1;
        let serial = state.last_serial;
        state.clients.insert(serial, Client { description, socket });
        let seat = self.clone();
        Ok(SlotGuard { slot: seat, serial })
    }

    /// Marks the vhost-user socket as removed. If its last VM disconnected without a clean shutdown, returns that VM,
    /// which can no longer reconnect, so that the caller reports it to the metadata servers as ended (rule D2). While a
    /// connection is still registered, returns `None` and leaves that to [`SlotGuard::release`].
    pub(super) fn detach(&self) -> Option<AbsentGuest> {
        let mut state = self.state();
        state.is_detached = true;
        state.take_departed()
    }
}

impl SlotGuard {
    /// Unregisters the connection from its vhost-user socket. `absent` is its guest, if that disconnected without a
    /// clean shutdown. If the socket has been removed meanwhile, such a guest cannot reconnect, and is returned for the
    /// caller to report as ended.
    pub(super) fn release(&self, absent: Option<AbsentGuest>) -> Option<AbsentGuest> {
        let mut state = self.slot.state();
        state.clients.remove(&self.serial);
        state.absent = absent.or(state.absent);
        state.take_departed()
    }
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        self.slot.state().clients.remove(&self.serial);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;
    use std::os::fd::AsFd as _;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn absent_guest_is_reported_once_in_either_order_of_detach_and_disconnect() {
        let absent = Some((VolumeId(1), GuestName::of_id("a")));
        for is_detached_first in [false, true] {
            let seat = ClientSlot::default();
            let (ours, theirs) = UnixStream::pair().unwrap();
            let sitting = seat.acquire("a", ours.as_fd()).unwrap();
            assert_eq!(seat.client().as_deref(), Some("a"));
            theirs.shutdown(Shutdown::Both).unwrap();
            assert_eq!(seat.client(), None);
            let goodbyes = match is_detached_first {
                true => [seat.detach(), sitting.release(absent)],
                false => [sitting.release(absent), seat.detach()],
            };
            assert_eq!(goodbyes, [None, absent]);
        }
    }
}
