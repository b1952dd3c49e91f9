//! A vhost-user connection moves to the thread of its volume, before its guest's first request.

use std::io;
use std::os::fd::AsRawFd as _;

use mio::Interest;
use mio::unix::SourceFd;

use super::disk::Disk;
use super::{Connection, Over};
use crate::core::api::VolumeDescription;
use crate::driver::Core;
use crate::driver::directory::ThreadIndex;
use crate::driver::mailbox::Command;
use crate::driver::thread::{Driver, Phase, kick_token, token_of};

impl<C: Core> Driver<C> {
    pub(super) fn send_vhost(
        &mut self,
        key: usize,
        mut connection: Box<Connection>,
        home: ThreadIndex,
        volume: VolumeDescription,
    ) {
        if let Err(error) = self.poll.registry().deregister(&mut connection.channel.stream) {
            return self.end_vhost(key, connection, &Over::Io(error));
        }
        self.forget_vhost(key, &mut connection);
        connection.disk = Disk::Arrived(Box::new(volume));
        connection.readiness.moved();
        self.peers.send(home, Command::Vhost(connection));
    }

    /// Takes a connection from another thread. Its volume is opened in its first turn after the kernel has reported it.
    pub(in crate::driver) fn receive_vhost(&mut self, mut connection: Box<Connection>) {
        let key = self.sources.insert(None);
        self.vhost.connections.insert(key);
        match self.watch_vhost(key, &mut connection) {
            Ok(()) if self.phase == Phase::Running => self.with_vhost(key, connection, false),
            Ok(()) => self.end_vhost(key, connection, &Over::Shutdown),
            Err(error) => self.end_vhost(key, connection, &Over::Io(error)),
        }
    }

    /// Nobody reads the eventfds. So the kernel reports at once each ring that was ever kicked, and no kick is lost.
    fn watch_vhost(&self, key: usize, connection: &mut Connection) -> io::Result<()> {
        let registry = self.poll.registry();
        let interests = Interest::READABLE | Interest::WRITABLE;
        registry.register(&mut connection.channel.stream, token_of(key), interests)?;
        for (ring, files) in &connection.files {
            if let Some(kick) = &files.kick {
                registry.register(
                    &mut SourceFd(&kick.as_raw_fd()),
                    kick_token(key, *ring),
                    Interest::READABLE,
                )?;
            }
        }
        Ok(())
    }
}
