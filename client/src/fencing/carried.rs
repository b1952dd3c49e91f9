//! Sessions that go on in the next run of their export, over the same connection (D9).

use cairn_proto::ids::GuestName;

use super::api::{Carried, ClaimMode, SessionId};
use super::{Gate, Stage, Standing};
use crate::volume::api::VolumeError;

impl<T> Gate<T> {
    /// What the next run must know of a session. `None` for a reader beside another guest: only this run can serve it.
    pub fn carried(&self, id: SessionId) -> Option<Carried> {
        let session = &self.sessions[&id];
        let is_refused = match (&session.stage, self.guests[&session.arrival.guest.name].standing) {
            (Stage::Refused(_) | Stage::Closed, _) | (_, Standing::Spoiled) => true,
            (_, Standing::Beside | Standing::Reading(_)) => return None,
            (_, Standing::None) => false,
        };
        let has_disk = !is_refused && (session.stage == Stage::Served || self.is_entitled(session));
        let turn = match session.arrival.mode {
            // Meta judges these by their names.
            ClaimMode::Local | ClaimMode::Device(_) if !self.is_shared => None,
            _ if has_disk => Some(self.granted_turn),
            ClaimMode::Remote if !self.is_shared => session.only_in.or(Some(session.arrival.turn)),
            _ => session.only_in,
        };
        Some(Carried {
            is_refused,
            has_disk,
            turn,
        })
    }

    pub(super) fn carried_in(&mut self, id: SessionId, carried: Carried) {
        if let Some(turn) = carried.turn.filter(|turn| *turn > self.turn) {
            (self.turn, self.is_vacant) = (turn, false);
            self.session(id).arrival.turn = turn;
        }
        let session = self.session(id);
        session.only_in = carried.turn;
        if carried.is_refused {
            session.stage = Stage::Refused(VolumeError::Fenced);
        }
    }

    /// The guest is still connected. So this run says no goodbye for it, and does not watch its process. One without
    /// a name loses nothing by its goodbye, and meta would else report that another guest has taken its disk.
    pub(super) fn carried_out(&mut self, id: SessionId) {
        let name = self.sessions[&id].arrival.guest.name;
        self.known(name).is_answered &= name == GuestName::NONE;
        self.left(id, None, None);
    }
}
