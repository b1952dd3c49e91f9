//! Tracks which hypervisor is connected to a vhost-user socket. This state is shared between the socket, which stays on
//! the first thread, and its connection, which may move to another.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_proto::ids::{GuestName, VolumeId};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// A guest that has disconnected from a volume without a clean shutdown, and may therefore return.
pub(super) type Absent = (VolumeId, GuestName);

/// Shared record of the client that is connected to one vhost-user socket.
#[derive(Clone, Default)]
pub(super) struct Seat(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Connections by serial number. At most one is open; the others have closed, but their threads have not noticed
    /// yet.
    clients: BTreeMap<u64, Client>,
    last_serial: u64,
    absent: Option<Absent>,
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
    fn goodbye(&mut self) -> Option<Absent> {
        self.absent.take_if(|_| self.is_detached && self.clients.is_empty())
    }
}

/// Guard that registers a connection in its socket's `Seat` until the guard is dropped.
pub(super) struct Sitting {
    seat: Seat,
    serial: u64,
}

impl Seat {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a description of the currently connected guest, if any.
    pub(super) fn client(&self) -> Option<String> {
        let state = self.state();
        let open = state.clients.values().find(|client| client.is_open());
        open.map(|client| client.description.clone())
    }

    pub(super) fn take(&self, description: &str, socket: BorrowedFd<'_>) -> io::Result<Sitting> {
        let description = description.to_string();
        let socket = socket.try_clone_to_owned()?;
        let mut state = self.state();
        state.last_serial += 1;
        let serial = state.last_serial;
        state.clients.insert(serial, Client { description, socket });
        let seat = self.clone();
        Ok(Sitting { seat, serial })
    }

    /// Marks the socket as detached, which counts as a clean disconnect of its last guest (D2). Returns that guest for
    /// the caller to report, unless a connection has yet to [leave](Sitting::leave).
    pub(super) fn detach(&self) -> Option<Absent> {
        let mut state = self.state();
        state.is_detached = true;
        state.goodbye()
    }
}

impl Sitting {
    /// Unregisters the connection. `absent` is its guest, if that left without a clean shutdown. Returns the guest to
    /// report as ended if the socket was detached in the meantime.
    pub(super) fn leave(&self, absent: Option<Absent>) -> Option<Absent> {
        let mut state = self.seat.state();
        state.clients.remove(&self.serial);
        state.absent = absent.or(state.absent);
        state.goodbye()
    }
}

impl Drop for Sitting {
    fn drop(&mut self) {
        self.seat.state().clients.remove(&self.serial);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;
    use std::os::fd::AsFd as _;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_detach_is_one_goodbye_whether_it_comes_before_or_after_the_end_of_the_connection() {
        let absent = Some((VolumeId(1), GuestName::of_id("a")));
        for is_detached_first in [false, true] {
            let seat = Seat::default();
            let (ours, theirs) = UnixStream::pair().unwrap();
            let sitting = seat.take("a", ours.as_fd()).unwrap();
            assert_eq!(seat.client().as_deref(), Some("a"));
            theirs.shutdown(Shutdown::Both).unwrap();
            assert_eq!(seat.client(), None);
            let goodbyes = match is_detached_first {
                true => [seat.detach(), sitting.leave(absent)],
                false => [sitting.leave(absent), seat.detach()],
            };
            assert_eq!(goodbyes, [None, absent]);
        }
    }
}
