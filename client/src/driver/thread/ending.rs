//! The orderly end: requests in flight end, then the attachments are released.

use super::{Driver, Ended, Phase, Source};
use crate::core::api::{Event, VolumeHandle};
use crate::driver::Core;
use crate::driver::limits::{DRAIN_DEADLINE, RELEASE_DEADLINE, WATCHED_MAX};
use crate::driver::volumes::User;
use crate::volume::api::{OpId, VolumeError};

impl<C: Core> Driver<C> {
    pub(super) fn shut_down(&mut self) {
        if self.phase != Phase::Running {
            return;
        }
        self.peers.pass_on_shutdown();
        self.phase = Phase::Draining(self.now + DRAIN_DEADLINE);
        self.look_at_processes(WATCHED_MAX);
        self.vhost.sockets.clear();
        for key in self.keys_of(|source| matches!(source, Source::Listener(_) | Source::VhostSocket(_))) {
            self.sources.remove(key);
        }
        for key in self.keys_of(|source| matches!(source, Source::Guest(_) | Source::Vhost(_))) {
            self.resumed.insert(key);
        }
    }

    fn keys_of(&self, is_it: impl Fn(&Source) -> bool) -> Vec<usize> {
        let matching = self
            .sources
            .iter()
            .filter(|(_, source)| source.as_ref().is_some_and(&is_it));
        matching.map(|(key, _)| key).collect()
    }

    /// Goes from one phase of the end to the next.
    pub(super) fn ended(&mut self) -> Option<Ended> {
        if let Phase::Draining(deadline) = self.phase {
            let late = self.now >= deadline;
            if !late && (self.guests > 0 || !self.vhost.connections.is_empty() || !self.pending.is_empty()) {
                return None;
            }
            self.unfinished = self.pending.len();
            // Guests are told nothing of what did not end: they ask again elsewhere, or later.
            for key in self.keys_of(|source| matches!(source, Source::Guest(_))) {
                self.drop_guest(key);
            }
            self.drop_vhost_connections();
            let unfinished: Vec<usize> = self.pending.iter().map(|(index, _)| index).collect();
            for index in unfinished {
                self.reply(OpId(index as u64), Err(VolumeError::Shutdown));
            }
            // What the guests did not take is left for devices that say nothing.
            self.phase = Phase::Releasing(deadline + RELEASE_DEADLINE);
            self.settle();
            for user in self.volumes.users() {
                if let User::Library(user) = user {
                    self.program_leaves(user, false);
                }
                self.leave(user);
            }
            let repairing: Vec<VolumeHandle> = self.repairing.keys().copied().collect();
            for volume in repairing {
                self.core.handle(self.now, Event::CloseVolume { volume });
            }
            self.settle();
        }
        match self.phase {
            Phase::Releasing(deadline) => {
                let unreleased = self.volumes.len() + self.repairing.len();
                let unfinished = self.unfinished;
                ((unreleased == 0 && self.claims == 0) || self.now >= deadline)
                    .then_some(Ended { unfinished, unreleased })
            }
            Phase::Running | Phase::Draining(_) => None,
        }
    }
}
