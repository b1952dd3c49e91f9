//! An NBD connection moves to the thread of its volume, at the end of its handshake.

use mio::Interest;

use super::{Guest, Over};
use crate::driver::Core;
use crate::driver::directory::ThreadIndex;
use crate::driver::mailbox::Command;
use crate::driver::thread::{Driver, Phase, Source, token_of};

impl<C: Core> Driver<C> {
    /// The last answer of the handshake moves with the connection. So the client hears it when the volume is open.
    pub(super) fn send_guest(&mut self, key: usize, mut guest: Box<Guest>, home: ThreadIndex) {
        if let Err(error) = self.poll.registry().deregister(&mut guest.channel.stream) {
            return self.end_guest(key, &mut guest, &Over::Lost(error));
        }
        self.forget_guest(key, &guest);
        guest.readiness.moved();
        self.peers.send(home, Command::Guest(guest));
    }

    /// Takes a connection from another thread. The connection goes on when the kernel reports it. By then the kernel
    /// has reported the ends of older connections. So a client's old session ends before its new one begins.
    pub(in crate::driver) fn receive_guest(&mut self, mut guest: Box<Guest>) {
        let key = self.sources.insert(None);
        self.guests += 1;
        let (registry, interests) = (self.poll.registry(), Interest::READABLE | Interest::WRITABLE);
        match registry.register(&mut guest.channel.stream, token_of(key), interests) {
            Ok(()) if self.phase == Phase::Running => self.sources[key] = Some(Source::Guest(guest)),
            Ok(()) => self.end_guest(key, &mut guest, &Over::Shutdown),
            Err(error) => self.end_guest(key, &mut guest, &Over::Lost(error)),
        }
    }
}
