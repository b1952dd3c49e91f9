//! The threads of one client, as each of them sees the others. `DESIGN.md`, "Threads", has the invariants.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairn_proto::ids::VolumeId;

use super::directory::{Directory, ThreadIndex};
use super::mailbox::{Command, Mailbox};

/// One thread's ways to the others.
pub(super) struct Peers {
    pub(super) own: ThreadIndex,
    pub(super) directory: Arc<Directory>,
    mailboxes: Arc<[Arc<Mailbox>]>,
    last_serial: Arc<AtomicU64>,
}

impl Peers {
    /// One for each mailbox, in their order.
    pub(super) fn of(mailboxes: &[Arc<Mailbox>]) -> impl Iterator<Item = Peers> {
        let mailboxes: Arc<[Arc<Mailbox>]> = mailboxes.into();
        let (directory, last_serial) = (Arc::new(Directory::new(mailboxes.len())), Arc::<AtomicU64>::default());
        (0..mailboxes.len()).map(move |index| Peers {
            own: ThreadIndex(index),
            directory: directory.clone(),
            mailboxes: mailboxes.clone(),
            last_serial: last_serial.clone(),
        })
    }

    pub(super) fn own_mailbox(&self) -> &Arc<Mailbox> {
        &self.mailboxes[self.own.0]
    }

    /// A number above all that any thread has got. Connections keep theirs when they move.
    pub(super) fn next_serial(&self) -> u64 {
        self.last_serial.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// The thread that serves this volume, if it is another one.
    pub(super) fn elsewhere(&self, volume: VolumeId) -> Option<ThreadIndex> {
        Some(self.directory.home_of(volume)).filter(|home| *home != self.own)
    }

    /// The first thread tells the others to end. So they get all that it has sent them before, such as a goodbye.
    pub(super) fn pass_on_shutdown(&self) {
        if self.own == ThreadIndex(0) {
            for mailbox in &self.mailboxes[1..] {
                mailbox.send(Command::Shutdown);
            }
        }
    }

    /// A thread that has ended drops the command, and so closes a connection in it.
    pub(super) fn send(&self, to: ThreadIndex, command: Command) {
        self.mailboxes[to.0].send(command);
    }
}
