//! Hands guest sessions over to the next process of an export, keeping their connections open (D9).

use cairn_proto::ids::GuestName;

use super::api::{ClaimMode, SessionId, TakeoverState};
use super::{Gate, ReaderState, Stage};
use crate::volume::api::VolumeError;

impl<T> Gate<T> {
    /// Returns the state that a new export process needs to continue the session `id` after a live restart. `None` if
    /// the session's VM is reading a disk that another VM owns, because only this process can tell whether those reads
    /// are still current.
    pub fn takeover_state(&self, id: SessionId) -> Option<TakeoverState> {
        let session = &self.sessions[&id];
        let is_refused = match (&session.stage, self.guests[&session.arrival.guest.name].reader_state) {
            (Stage::Refused(_) | Stage::Closed, _) | (_, ReaderState::Invalidated) => true,
            (_, ReaderState::Permitted | ReaderState::Reading(_)) => return None,
            (_, ReaderState::None) => false,
        };
        let has_disk = !is_refused && (session.stage == Stage::Served || self.is_entitled(session));
        let turn = match session.arrival.mode {
            // The metadata servers decide on these guests by name, so no turn is needed.
            ClaimMode::Local | ClaimMode::Device(_) if !self.is_shared => None,
            _ if has_disk => Some(self.granted_turn),
            _ if session.is_bound_to_turn(self.is_shared) => session.only_in.or(Some(session.arrival.turn)),
            _ => session.only_in,
        };
        Some(TakeoverState {
            is_refused,
            has_disk,
            turn,
        })
    }

    pub(super) fn transfer_in(&mut self, id: SessionId, carried: TakeoverState) {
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

    /// Removes a session that was handed to a new export process in a live restart. Its VM is still connected, so this
    /// process does not report it as gone or watch for its exit. The exception is a VM that can't be identified. It is
    /// reported as gone, which does not affect it, because the metadata servers would otherwise mistake its next
    /// session for another VM that has taken the disk.
    pub(super) fn transfer_out(&mut self, id: SessionId) {
        let name = self.sessions[&id].arrival.guest.name;
        self.guest_record(name).was_served &= name == GuestName::NONE;
        self.left(id, None, None);
    }
}
