//! Sessions of block devices (D7, D8). Unlike other guests they claim without a request, and are told how they are.

use cairn_proto::guests::Want;
use cairn_proto::ids::GuestTurn;

use super::api::{ClaimMode, DeviceState, Effect, GuestAction, Need, Plug};
use super::{Gate, Link, Session, Stage, Step};
use crate::volume::api::VolumeError;

/// What a session knows as a block device.
pub(super) struct Device {
    plug: Plug,
    is_following: bool,
    /// Meta has refused it by D7.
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

    /// `need` is that of its oldest waiting operation.
    pub(super) fn want(&self, need: Option<Need>, is_due: bool) -> Option<Want> {
        match self.plug {
            Plug::New => Some(Want::Plug),
            Plug::Forced => Some(Want::Take),
            Plug::Resumed if self.is_following && need == Some(Need::Write) => Some(Want::Follow),
            Plug::Resumed => (is_due || !self.is_following).then_some(Want::Resume),
            Plug::ReadOnly => None,
        }
    }

    /// Its name never comes back, so its goodbye counts at any run of the export.
    pub(super) fn goodbye(&self) -> Option<Want> {
        (self.plug != Plug::ReadOnly).then_some(Want::Ended)
    }

    /// What becomes of an operation that needs no grant.
    pub(super) fn step(&self, need: Need) -> Option<Step> {
        let is_read_only = self.plug == Plug::ReadOnly;
        match need {
            Need::Write => is_read_only.then_some(Step::Fail(VolumeError::Invalid("the device is read-only"))),
            Need::Read | Need::Nothing => (is_read_only || self.is_following).then_some(Step::Probe),
        }
    }
}

impl<T> Session<T> {
    /// Meta knows the name now. A block device may have read from here on, so it never asks as a new one again.
    pub(super) fn note_admitted(&mut self, is_following: bool) {
        if let Some(device) = &mut self.device {
            (device.plug, device.is_following) = (Plug::Resumed, is_following);
        }
    }

    /// Whether the end of the attachment ends it too. A block device asks meta instead. On a shared volume it must
    /// not: two exports would take the volume from each other for ever.
    pub(super) fn ends_with_attachment(&self, is_shared: bool) -> bool {
        match &self.device {
            Some(device) => is_shared && device.plug != Plug::ReadOnly && device.told == DeviceState::Serving,
            None => self.stage == Stage::Served,
        }
    }
}

impl<T> Gate<T> {
    /// The turn of the grant, if a block device has the disk. While that turn lasts no other guest has had it. So a
    /// fenced attachment may be replaced in that turn, with its running operations.
    pub fn device_turn(&self) -> Option<GuestTurn> {
        let is_owner = |it: &Session<T>| it.device.is_some() && self.owner == Some(it.arrival.guest.name);
        self.sessions.values().any(is_owner).then_some(self.granted_turn)
    }

    /// Tells the driver of each block device whose state has changed.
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
