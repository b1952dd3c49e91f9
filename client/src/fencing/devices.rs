//! Gate sessions of host block devices (D7, D8). Unlike other guests, they claim the disk without waiting for a
//! request, and are notified of their state.

use cairn_proto::guests::Want;
use cairn_proto::ids::GuestTurn;

use super::api::{ClaimMode, DeviceState, Effect, GuestAction, Need, Plug};
use super::{Gate, Link, Session, Stage, Step};
use crate::volume::api::VolumeError;

/// The additional state of a session that belongs to a block device.
pub(super) struct Device {
    plug: Plug,
    is_following: bool,
    /// Whether the device was refused because a live guest has the disk (D7).
    pub(super) is_busy: bool,
    told: DeviceState,
}

impl Device {
    pub(super) fn of(mode: ClaimMode) -> Option<Device> {
        let ClaimMode::Device(plug) = mode else { return None };
        Some(Device {
            plug,
            is_following: false,
            is_busy: false,
            told: DeviceState::Waiting,
        })
    }

    /// Returns the claim that the device should send now, if any. `need` is the access that its oldest waiting
    /// operation requires.
    pub(super) fn want(&self, need: Option<Need>, is_due: bool) -> Option<Want> {
        match self.plug {
            Plug::New => Some(Want::Plug),
            Plug::Forced => Some(Want::Take),
            Plug::Resumed if self.is_following && need == Some(Need::Write) => Some(Want::Follow),
            Plug::Resumed => (is_due || !self.is_following).then_some(Want::Resume),
            Plug::ReadOnly => None,
        }
    }

    /// Returns the notice to send when the device leaves. Its name is never reused, so the notice counts from any run
    /// of the export.
    pub(super) fn goodbye(&self) -> Option<Want> {
        (self.plug != Plug::ReadOnly).then_some(Want::Ended)
    }

    /// Decides on an operation that needs no grant. Returns `None` if the operation does need one.
    pub(super) fn step(&self, need: Need) -> Option<Step> {
        let is_read_only = self.plug == Plug::ReadOnly;
        match need {
            Need::Write => is_read_only.then_some(Step::Fail(VolumeError::Invalid("the device is read-only"))),
            Need::Read | Need::Nothing => (is_read_only || self.is_following).then_some(Step::Probe),
        }
    }
}

impl<T> Session<T> {
    /// Records that the metadata servers have accepted a block device. It may have read from now on, so it never claims
    /// as a new device again.
    pub(super) fn note_admitted(&mut self, is_following: bool) {
        if let Some(device) = &mut self.device {
            (device.plug, device.is_following) = (Plug::Resumed, is_following);
        }
    }

    /// Returns whether the session fails when the attachment ends. A block device claims the disk again instead, except
    /// on a shared volume, where two exports would take the volume from each other forever.
    pub(super) fn ends_with_attachment(&self, is_shared: bool) -> bool {
        match &self.device {
            Some(device) => is_shared && device.plug != Plug::ReadOnly && device.told == DeviceState::Serving,
            None => self.stage == Stage::Served,
        }
    }
}

impl<T> Gate<T> {
    /// Returns the guest turn of the grant, if a block device owns the disk. While that turn lasts, no other guest has
    /// had the disk, so a fenced attachment may be replaced without failing its operations in flight.
    pub fn device_turn(&self) -> Option<GuestTurn> {
        let is_owner = |it: &Session<T>| it.device.is_some() && self.owner == Some(it.arrival.guest.name);
        self.sessions.values().any(is_owner).then_some(self.granted_turn)
    }

    /// Notifies the driver of each block device whose state has changed.
    pub(super) fn tell_devices(&mut self) {
        for (id, session) in &mut self.sessions {
            let Some(device) = &mut session.device else { continue };
            let has_disk = self.is_shared || self.owner == Some(session.arrival.guest.name);
            let state = match &session.stage {
                Stage::Refused(VolumeError::Lost(why)) if device.is_busy => DeviceState::Busy(why.clone()),
                Stage::Refused(error) => DeviceState::Lost(error.to_string()),
                _ if device.plug == Plug::ReadOnly || (has_disk && self.link == Link::Attached) => DeviceState::Serving,
                _ if device.is_following => DeviceState::Following,
                _ => DeviceState::Waiting,
            };
            if device.told != state {
                device.told = state.clone();
                self.effects.push_back(Effect::Driver(GuestAction::Device(*id, state)));
            }
        }
    }
}
