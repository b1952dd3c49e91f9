//! Guests with names. They connect again after their client has restarted, and a zombie must get nothing then.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::ids::{Generation, VolumeId};
use cairn_proto::limits::LOST_GUESTS_MAX;

use super::actors::Input;
use super::actors::client::Wish;
use super::faulting::Strike;
use super::process::Process;
use super::world::{Event, SessionPhase, World};
use crate::checker::history::Broken;
use crate::rng::Rng;

/// How long the client of a zombie is down.
const RESTART_PAUSE: Duration = Duration::from_millis(50);
/// Only guests of so many last sessions come back: meta forgets its oldest losers.
const RECENT_SESSIONS: usize = LOST_GUESTS_MAX / 4;

/// The guest of a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Named {
    /// Its volume.
    pub volume: VolumeId,
    /// Its name.
    pub first_session: usize,
    /// It leaves without a goodbye.
    pub comes_back: bool,
}

pub(super) struct Names {
    rng: Rng,
    /// By session.
    guests: Vec<Named>,
    /// Who was served under each grant.
    served: BTreeMap<VolumeId, BTreeMap<Generation, usize>>,
}

impl Names {
    pub(super) fn new(seed: u64) -> Names {
        Names {
            rng: Rng::stream(seed, "returns"),
            guests: Vec::new(),
            served: BTreeMap::new(),
        }
    }
}

impl World {
    /// Gives a new session its guest: a new one, unless one is just coming back.
    pub(super) fn name_guest(&mut self, index: usize) -> Result<(), Broken> {
        if !self.options.names {
            return Ok(());
        }
        let session = &self.sessions[index];
        if self.names.guests.len() == index {
            let (volume, comes_back) = (self.volumes[session.volume].created.id, self.names.rng.permille(800));
            self.names.guests.push(Named {
                volume,
                first_session: index,
                comes_back,
            });
        }
        let wish = Wish::Name(session.handle, self.names.guests[index]);
        self.deliver(Process::Client(session.client), Input::Guest(wish))
    }

    /// Now and then restarts the client of a former guest, or connects that guest again.
    pub(super) fn bring_guest_back(&mut self) -> Result<(), Broken> {
        let names = &mut self.names;
        if names.guests.is_empty() {
            return Ok(());
        }
        let guest = *names
            .rng
            .pick(&names.guests[names.guests.len().saturating_sub(RECENT_SESSIONS)..]);
        let of_guest = || {
            self.sessions
                .iter()
                .zip(&names.guests)
                .filter(|(_, other)| **other == guest)
        };
        let is_away = of_guest().all(|(session, _)| session.phase == SessionPhase::Over);
        let first = &self.sessions[guest.first_session];
        let (client, volume) = (first.client, first.volume);
        let last_served = names
            .served
            .get(&guest.volume)
            .and_then(|served| served.values().next_back());
        let is_zombie = last_served.is_some_and(|last| *last > guest.first_session);
        if !guest.comes_back || guest.first_session + RECENT_SESSIONS < names.guests.len() {
            return Ok(());
        }
        if is_zombie && names.rng.permille(150) {
            let process = Process::Client(client);
            self.kill(process, false);
            self.schedule
                .at(self.now() + RESTART_PAUSE, Event::Nemesis(Strike::Restart(process)));
        } else if is_away && self.free_clients(volume).contains(&client) {
            self.names.guests.push(guest);
            self.open(client, volume)?;
        }
        Ok(())
    }

    /// An operation was done under this grant. No other guest may have been served between two grants of one guest.
    pub(super) fn check_guest(&mut self, session: usize, generation: Generation) -> Result<(), Broken> {
        let Some(guest) = self
            .names
            .guests
            .get(session)
            .filter(|_| generation != Generation::NONE)
        else {
            return Ok(());
        };
        let served = self.names.served.entry(guest.volume).or_default();
        if served.insert(generation, guest.first_session).is_some() {
            return Ok(());
        }
        let mut order: Vec<usize> = served.values().copied().collect();
        order.dedup();
        if (1..order.len()).all(|at| !order[..at].contains(&order[at])) {
            return Ok(());
        }
        let words = format!("volume {} has served guests {order:?} in this order", guest.volume);
        Err(self.broken("a guest that has lost its disk never gets it back", words))
    }

    /// Whether another guest has opened the session's volume.
    pub(super) fn has_rival(&self, session: usize) -> bool {
        let guests = &self.names.guests;
        guests
            .iter()
            .any(|other| other.volume == guests[session].volume && *other != guests[session])
    }
}
