//! The name of an NBD client, and its goodbye.

use cairn_proto::ids::GuestName;

use super::{Caller, Guest, Over, Stage};
use crate::core::api::VolumeDescription;
use crate::driver::Core;
use crate::driver::limits::ROUNDS_MAX;
use crate::driver::socket::Calls;
use crate::driver::thread::Driver;
use crate::fencing::api::{ClaimMode, SessionId};
use crate::nbd::{CloseReason, Input};

/// Splits the export name `VOLUME:ID`. An empty ID stays a part of the volume's name, so the client is refused:
/// a script with an unset variable must not run its VM without a name.
pub(in crate::driver) fn split_name(export: &str) -> (String, Option<String>) {
    match export.split_once(':') {
        Some((volume, id)) if !id.is_empty() => (volume.to_string(), Some(id.to_string())),
        _ => (export.to_string(), None),
    }
}

impl Guest {
    /// Whether each connection of this client claims the volume for itself (D4).
    pub(super) fn is_remote(&self) -> bool {
        self.id.is_some() && matches!(self.caller, Caller::Tcp(_))
    }

    /// Whether the client has sent `NBD_CMD_DISC`. Most clients close right behind it, so it may still be unread.
    /// Requests in front of it are dropped: call this only when the connection ends.
    pub(super) fn has_said_goodbye(&mut self, calls: &mut Calls) -> bool {
        let Stage::Transmission(transmission) = &mut self.stage else {
            return false;
        };
        for _ in 0..ROUNDS_MAX {
            while let Some(input) = transmission.next_input() {
                self.said_goodbye |= matches!(input, Input::End(CloseReason::Finished));
            }
            let Some((payload, ahead)) = transmission.read_target() else {
                break;
            };
            match self.channel.read_into(payload, ahead, calls) {
                Ok(outcome) if outcome.count() > 0 => transmission.received(outcome.count()),
                _ => break,
            }
        }
        self.said_goodbye
    }
}

impl<C: Core> Driver<C> {
    /// Tells the volume's gate who has connected.
    pub(super) fn introduce(&mut self, guest: &Guest, volume: &VolumeDescription) {
        let process = match guest.caller {
            Caller::User(_) => cairn_wire::local::peer_process(&guest.channel.stream),
            Caller::Tcp(_) => None,
        };
        let named = self.name_guest(guest.id.as_deref(), process, guest.caller);
        let mode = match named.name {
            GuestName::NONE => ClaimMode::Direct,
            _ if guest.is_remote() => ClaimMode::Remote,
            _ => ClaimMode::Local,
        };
        if mode == ClaimMode::Direct && !self.settings.read_only {
            let (words, name) = (&named.words, &volume.name);
            tracing::warn!("{words} has connected, and can take back a disk that it has lost: let it open `{name}:ID`");
        }
        self.arrive(SessionId(guest.serial), volume, named, mode, None);
    }

    pub(in crate::driver) fn close_outdated(&mut self, session: SessionId) {
        let found = self.all_guests().find(|(_, guest)| guest.serial == session.0);
        if let Some((key, _)) = found {
            self.expel(key, &Over::Outdated);
        }
    }
}
