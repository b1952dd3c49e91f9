//! Gate sessions of host block devices (D7, D8). Unlike other guests, they claim the disk without waiting for a
//! request, and are notified of their state.

use cairn_proto::guests::ClaimKind;
use cairn_proto::ids::{GuestName, GuestTurn};

use super::api::{ClaimMode, DeviceState, Effect, GuestAction, PlugPolicy, RequiredAccess};
use super::{AttachState, Decision, Gate, Session, Stage};
use crate::volume::api::VolumeError;

/// The additional state of a session that belongs to a block device.
pub(super) struct Device {
    plug: PlugPolicy,
    is_following: bool,
    /// Whether the device was refused because a live guest has the disk (D7).
    pub(super) is_busy: bool,
    reported: DeviceState,
}

impl Device {
    pub(super) fn of(mode: ClaimMode) -> Option<Device> {
        let ClaimMode::Device(plug) = mode else { return None };
        Some(Device {
            plug,
            is_following: false,
            is_busy: false,
            reported: DeviceState::Waiting,
        })
    }

    /// Returns the kind of request for the disk that this block device should send to the metadata servers now, if any.
    /// `need` is the access that its oldest waiting operation requires. `is_due` is false while the device
    /// pauses between two requests.
    pub(super) fn want(&self, need: Option<RequiredAccess>, is_due: bool) -> Option<ClaimKind> {
        match self.plug {
            PlugPolicy::New => is_due.then_some(ClaimKind::Plug),
            PlugPolicy::Forced => Some(ClaimKind::Take),
            PlugPolicy::Resumed if self.is_following && need == Some(RequiredAccess::Write) => Some(ClaimKind::Follow),
            PlugPolicy::Resumed => is_due.then_some(ClaimKind::Resume),
            PlugPolicy::ReadOnly => None,
        }
    }

    /// Returns the notice to send to the metadata servers when this block device is removed; `None` for a read-only
    /// device. A block device's identity is never reused, so the notice says that it is gone for good, even if this
    /// export process has not served it.
    pub(super) fn leave_notice(&self) -> Option<ClaimKind> {
        (self.plug != PlugPolicy::ReadOnly).then_some(ClaimKind::Exited)
    }

    /// Decides on an operation for which the block device need not own the disk: a read by a read-only device or by a
    /// migration target, or a write to a read-only device, which fails. Returns `None` if the operation must wait until
    /// the disk is granted.
    pub(super) fn step(&self, need: RequiredAccess) -> Option<Decision> {
        let is_read_only = self.plug == PlugPolicy::ReadOnly;
        match need {
            RequiredAccess::Write => {
                is_read_only.then_some(Decision::Fail(VolumeError::Invalid("the device is read-only")))
            }
            RequiredAccess::Read | RequiredAccess::Nothing => {
                (is_read_only || self.is_following).then_some(Decision::Probe)
            }
        }
    }
}

impl<T> Session<T> {
    /// Returns whether the session is a block device that takes the disk from any guest.
    pub(super) fn is_forced_device(&self) -> bool {
        self.device.as_ref().is_some_and(|it| it.plug == PlugPolicy::Forced)
    }

    /// Records that the metadata servers have accepted this block device, as the disk's owner or (`is_following`) as a
    /// reader beside the source of a live migration. The device may hold cached data from now on, so its later requests
    /// only resume that access and never count as those of a new device.
    pub(super) fn note_admitted(&mut self, is_following: bool) {
        if let Some(device) = &mut self.device {
            (device.plug, device.is_following) = (PlugPolicy::Resumed, is_following);
        }
    }

    /// Returns whether the session fails when this client loses write access to the volume. A block device requests the
    /// disk again instead, except on a shared volume, where two exports would keep taking the volume from each other.
    pub(super) fn ends_with_attachment(&self, is_shared: bool) -> bool {
        match &self.device {
            Some(device) => is_shared && device.plug != PlugPolicy::ReadOnly && device.reported == DeviceState::Serving,
            None => self.stage == Stage::Served && self.path.is_none(),
        }
    }
}

impl<T> Gate<T> {
    /// If a host block device owns the disk, returns the value that the volume's counter of ownership changes had when
    /// it became the owner. While the counter is unchanged, no other VM or host has had the disk, so lost write access
    /// may be reacquired without failing the operations in flight.
    pub fn device_turn(&self) -> Option<GuestTurn> {
        self.owning_device().map(|_| self.granted_turn)
    }

    /// Returns the name of the host block device that owns the disk, if one does.
    pub fn owning_device(&self) -> Option<GuestName> {
        let is_owner = |it: &Session<T>| it.device.is_some() && self.owner == Some(it.arrival.guest.name);
        self.owner.filter(|_| self.sessions.values().any(is_owner))
    }

    /// Notifies the driver of each block device whose state has changed.
    pub(super) fn notify_devices(&mut self) {
        for (id, session) in &mut self.sessions {
            let Some(device) = &mut session.device else { continue };
            let has_disk = self.is_shared || self.owner == Some(session.arrival.guest.name);
            let state = match &session.stage {
                Stage::Refused(VolumeError::Lost(why)) if device.is_busy => DeviceState::Busy(why.clone()),
                Stage::Refused(error) => DeviceState::Lost(error.to_string()),
                _ if device.plug == PlugPolicy::ReadOnly || (has_disk && self.link == AttachState::Attached) => {
                    DeviceState::Serving
                }
                _ if device.is_following => DeviceState::Following,
                _ => DeviceState::Waiting,
            };
            if device.reported != state {
                device.reported = state.clone();
                self.effects.push_back(Effect::Driver(GuestAction::Device(*id, state)));
            }
        }
    }
}
