//! Who is connected to a vhost-user socket. The socket stays on the first thread. Its connection may move to another.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_proto::ids::{GuestName, VolumeId};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// A guest that has left this volume without a goodbye.
pub(super) type Absent = (VolumeId, GuestName);

/// The place of a socket's client.
#[derive(Clone, Default)]
pub(super) struct Seat(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// By their serials. At most one is open. The others are closed, and their threads have not noticed it yet.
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
    /// Asks the kernel: a hypervisor may have closed its connection just now, to make a new one.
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

/// A connection's hold of its seat, until it is dropped.
pub(super) struct Sitting {
    seat: Seat,
    serial: u64,
}

impl Seat {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Describes the guest whose connection is open.
    pub(super) fn client(&self) -> Option<String> {
        let state = self.state();
        let open = state.clients.values().find(|client| client.is_open());
        open.map(|client| client.description.clone())
    }

    pub(super) fn take(&self, description: &str, socket: BorrowedFd<'_>) -> io::Result<Sitting> {
        let (description, socket) = (description.to_string(), socket.try_clone_to_owned()?);
        let mut state = self.state();
        state.last_serial += 1;
        let serial = state.last_serial;
        state.clients.insert(serial, Client { description, socket });
        let seat = self.clone();
        Ok(Sitting { seat, serial })
    }

    /// The socket is detached, which is the goodbye of its last guest (D2). Returns that guest, unless a connection has
    /// still to [leave](Sitting::leave).
    pub(super) fn detach(&self) -> Option<Absent> {
        let mut state = self.state();
        state.is_detached = true;
        state.goodbye()
    }
}

impl Sitting {
    /// The connection ends. Returns the guest whose goodbye a detach has said meanwhile.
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
            let (seat, (ours, theirs)) = (Seat::default(), UnixStream::pair().unwrap());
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
