//! Merges what a holder knows about its volume's guests into recovered metadata, if that holder reports only after the
//! volume is back in service (rule D7).

use cairn_proto::ids::{GuestName, GuestTurn};

use super::{Guests, LastClaim};

impl Guests {
    /// Merges `reported`, the guests in a late holder's descriptor, into this record. That descriptor is newer than the
    /// recovered one, and names no owner if that guest has disconnected since. `first_turn` is the turn that the
    /// recovery has started.
    ///
    /// No client has attached the volume after the recovery, so a guest that was granted it meanwhile has not used it.
    /// Such a grant is revoked if the holder knows that the guest has lost the disk. Any other grant, and an eviction,
    /// take the disk from the holder's guest.
    pub(in crate::state) fn merge_late(&mut self, reported: &Guests, first_turn: GuestTurn, time_ms: u64) {
        // The missing names come first, so that they push no entry of this merge out of a full list.
        let mut missing = reported.lost_names();
        missing.retain(|name| !self.lists_as_lost(*name) && self.name() != Some(*name));
        for name in missing {
            self.record_lost(name, LastClaim::default(), "another guest", 0);
        }
        let is_first_turn = self.turn == first_turn;
        if is_first_turn {
            self.shared = reported.shared;
        }
        if self.name() == reported.name() {
            return;
        }
        let has_owner_lost = self.name().is_some_and(|name| reported.lists_as_lost(name));
        if !has_owner_lost && !is_first_turn {
            if let Some(name) = reported.name().filter(|name| !self.lists_as_lost(*name)) {
                let owner = self.named().map_or("another guest", |it| &it.description).to_string();
                self.record_lost(name, LastClaim::default(), &owner, time_ms);
            }
            return;
        }
        if !has_owner_lost {
            // The recovered guest had disconnected cleanly.
            self.guest = None;
        }
        self.take_disk("a guest from before the recovery", time_ms);
        if is_first_turn {
            // There is no grant to revoke, and the holder's guest may attach the volume again in this turn.
            self.turn = first_turn;
        }
        // The older record may list the holder's guest as a reader, or as the target of a migration. Recovered entries
        // have no time, unlike those of guests that were refused after the recovery.
        let entry = self.lost.iter().find(|it| Some(it.name) == reported.name());
        if entry.is_none_or(|it| it.time_ms == 0) {
            self.lost.retain(|it| Some(it.name) != reported.name());
            (self.guest, self.last_family) = (reported.guest.clone(), reported.last_family);
        }
    }

    fn lists_as_lost(&self, name: GuestName) -> bool {
        self.lost.iter().any(|loser| loser.name == name)
    }
}
