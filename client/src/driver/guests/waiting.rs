//! NBD clients wait while the metadata servers do not answer. After a loss of power these may start last, and a VM
//! whose disk is refused does not start again by itself.

use cairn_proto::time::Time;

use crate::driver::limits::{DESCRIBE_PAUSE, HANDSHAKE_IDLE, REFUSAL_LOG_PERIOD};
use crate::driver::thread::{Asker, Driver};
use crate::driver::{Core, Listen};

/// The handshakes whose question got no answer.
#[derive(Default)]
pub(in crate::driver) struct Waiting {
    /// Their tickets, at most one for each connection.
    tickets: Vec<usize>,
    next_round: Time,
    next_log: Time,
}

impl<C: Core> Driver<C> {
    /// Meta did not answer the question with this ticket. Returns whether it will be asked again.
    pub(in crate::driver) fn keeps_waiting(&mut self, ticket: usize, why: &str) -> bool {
        let Some(Asker::Guest { key, serial, name, .. }) = self.asks.get(ticket) else {
            return false;
        };
        let (key, serial, name, now) = (*key, *serial, name.clone(), self.now);
        if self.peers.directory.known(&name).is_some() {
            return false;
        }
        let Some(guest) = self.handshaking(key, serial).filter(|guest| !guest.readiness.closed) else {
            return false;
        };
        guest.deadline = now + HANDSHAKE_IDLE;
        self.waiting.tickets.push(ticket);
        if now >= self.waiting.next_log {
            self.waiting.next_log = now + REFUSAL_LOG_PERIOD;
            tracing::warn!(
                volume = name,
                "NBD clients wait until the metadata servers answer: {why}"
            );
        }
        true
    }

    /// Asks meta again for those that wait, if it is time.
    pub(in crate::driver) fn ask_for_waiting(&mut self) {
        if self.now < self.waiting.next_round {
            return;
        }
        self.waiting.next_round = self.now + DESCRIBE_PAUSE;
        for ticket in std::mem::take(&mut self.waiting.tickets) {
            let asker = self.asks.remove(ticket);
            let Asker::Guest { name, .. } = &asker else {
                unreachable!("only NBD clients wait here")
            };
            let name = name.clone();
            self.describe(asker, name);
        }
    }

    /// Whether clients must stay in the listen queue. No certificate counts until meta has told the revoked keys.
    pub(in crate::driver) fn keeps_queued(&self, place: &Listen) -> bool {
        matches!(place, Listen::Tcp(_)) && !self.settings.access.plain_tcp && !self.keyring.identity.is_revoked_known()
    }
}
