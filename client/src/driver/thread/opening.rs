//! The way from the name of a volume or a snapshot to its description and key.

use super::{Asker, Driver, Phase};
use crate::core::api::{Encryption, VolumeDescription};
use crate::driver::Core;
use crate::driver::mailbox::{Command, OpenReply, Usage, UserId};
use crate::driver::meta::{Job, OpenError};
use crate::driver::volumes::{User, disk_id};

impl<C: Core> Driver<C> {
    pub(super) fn open(&mut self, name: String, reply: OpenReply) {
        if self.phase != Phase::Running {
            let _ = reply.send(Err(OpenError::Shutdown));
            return;
        }
        let asker = Asker::Library {
            name: name.clone(),
            reply,
        };
        self.describe(asker, name);
    }

    pub(in crate::driver) fn describe(&mut self, asker: Asker, name: String) {
        let ticket = self.asks.insert(asker);
        let deadline = self.volumes.describe_deadline(&name);
        if let Err(error) = self.ask(Job::Describe { ticket, name, deadline }) {
            // Not at once: the connection that asks is out of the table.
            let answer = Err(error.into());
            self.peers.own_mailbox().send(Command::Described { ticket, answer });
        }
    }

    /// Adds the key to the description of an encrypted volume. If the volume is open, that needs no KEK.
    pub(super) fn unlock(&mut self, ticket: usize, mut volume: VolumeDescription) {
        let answer = if let Some(key) = self.peers.directory.key_of(disk_id(&volume)) {
            volume.encryption = Encryption::Unlocked(key);
            Ok(volume)
        } else if let Err(error) = self.ask(Job::Unlock { ticket, volume }) {
            Err(error.into())
        } else {
            return;
        };
        self.obey(Command::Described { ticket, answer });
    }

    pub(super) fn library_described(
        &mut self,
        name: &str,
        answer: Result<VolumeDescription, OpenError>,
        reply: OpenReply,
    ) {
        let description = match self.volumes.or_known(name, answer) {
            Ok(description) if self.phase == Phase::Running => description,
            Ok(_) => return drop(reply.send(Err(OpenError::Shutdown))),
            Err(error) => return drop(reply.send(Err(error))),
        };
        let user = UserId(self.peers.next_serial());
        match self.enter(User::Library(user), &description) {
            Ok(()) => {
                self.program_arrives(user, &description);
                let usage = Usage::new(user, self.peers.own_mailbox().clone());
                self.volumes.when_open(usage, reply, description);
            }
            Err(error) => drop(reply.send(Err(error))),
        }
    }
}
