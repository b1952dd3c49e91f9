//! Decides how long the writes that full devices have refused wait: by the volume's `on_full`, by the kind of guest,
//! and by the metadata leader's forecast of free space. See DESIGN.md, "Full devices".

use cairn_proto::planted::Planted;
use cairn_proto::replication::{OnFull, Room};
use cairn_proto::time::Time;

use super::ClientCore;
use super::api::VolumeHandle;
use super::volume::Volume;
use crate::volume::Patience;
use crate::volume::api::{OpId, VolumeError, VolumeOp};
use crate::volume::limits::{SPACE_FORECAST_AGE_MAX, SPACE_RETRY_INTERVAL, SPACE_SETTING_INTERVAL};

/// The metadata servers' latest statements about a volume on full devices.
#[derive(Default)]
pub(super) struct SpaceOutlook {
    pub(super) on_full: OnFull,
    forecast: Option<Forecast>,
}

/// The leader's statement on whether replica moves can make room for the writes of one volume.
pub(super) struct Forecast {
    /// One entry for each group. Empty if the leader is too old to make forecasts.
    pub(super) groups: Vec<Room>,
    pub(super) requested_at: Time,
    pub(super) received_at: Time,
}

impl Forecast {
    /// Returns the forecast for a write to `group` that was first refused at `refused_at`. Only a forecast that was
    /// requested after the refusal rules out room, because an earlier one may not know of a new device.
    fn room(&self, group: usize, refused_at: Time) -> Room {
        match self.groups.get(group) {
            Some(Room::Exhausted) if self.requested_at < refused_at => Room::Unknown,
            Some(room) => *room,
            None => Room::Exhausted,
        }
    }
}

impl SpaceOutlook {
    fn recent_forecast(&self, now: Time) -> Option<&Forecast> {
        let is_recent = |forecast: &&Forecast| now <= forecast.received_at + SPACE_FORECAST_AGE_MAX;
        self.forecast.as_ref().filter(is_recent)
    }
}

impl Volume {
    pub(super) fn take_forecast(&mut self, on_full: OnFull, forecast: Forecast) {
        if self.layer.has_parked() {
            self.retry_at = Some(forecast.received_at);
        }
        self.space = SpaceOutlook {
            on_full,
            forecast: Some(forecast),
        };
    }

    /// Schedules the next retry of the parked writes, of which there must be some. A write that has just been refused
    /// is judged as soon as there is a forecast.
    pub(super) fn schedule_retry(&mut self, now: Time) {
        let mut due = now + SPACE_RETRY_INTERVAL;
        if self.layer.take_newly_parked() {
            match self.space.recent_forecast(now) {
                Some(forecast) if forecast.groups.is_empty() => due = now,
                Some(forecast) if forecast.groups.contains(&Room::Exhausted) => self.renew_forecast(),
                Some(_) => {}
                None => self.request_forecast(),
            }
        }
        self.retry_at = Some(self.retry_at.map_or(due, |at| at.min(due)));
    }

    /// Requests a forecast soon, even if a request is in flight.
    fn renew_forecast(&mut self) {
        if let Some(attachment) = self.attachment() {
            attachment.refresh.is_wanted = true;
            attachment.refresh.is_urgent = true;
        }
    }

    fn request_forecast(&mut self) {
        if let Some(attachment) = self.attachment() {
            attachment.refresh.is_wanted |= attachment.refresh.request.is_none();
        }
    }
}

impl ClientCore {
    /// Returns whether any pending operation of the volume has been refused for lack of space.
    pub fn lacks_space(&self, volume: VolumeHandle) -> bool {
        self.volumes.get(&volume).is_some_and(|it| it.layer.lacks_space())
    }

    /// Returns the pending operations of the volume that have been refused for lack of space.
    pub fn waiting_writes(&self, volume: VolumeHandle) -> Vec<(OpId, VolumeOp)> {
        let volume = self.volumes.get(&volume);
        volume.map(|it| it.layer.waiting_writes()).unwrap_or_default()
    }

    pub(super) fn withdraw(&mut self, handle: VolumeHandle, ops: &[OpId]) {
        if let Some(volume) = self.volumes.get_mut(&handle) {
            volume.layer.withdraw_parked(|op| ops.contains(&op));
            self.touched.insert(handle);
        }
    }

    pub(super) fn retry_parked(&mut self, handle: VolumeHandle) {
        let now = self.now;
        let planted = self.config.limits.replication.planted;
        let is_job = self.config.limits.replication.is_job;
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        let id = volume.description.id;
        let patience = |op| {
            let session = volume.guest_writes.get(&op).copied();
            let hides_no_space = session.is_some_and(|it| self.hiding_no_space.contains(&(id, it)));
            match volume.space.on_full {
                _ if volume.closing.is_some() => Patience::Abandoned(VolumeError::Shutdown),
                // The next guest waits for the writes of a departed one, and may be about to free space.
                _ if session.is_some_and(|it| self.gates.is_orphaned(id, it)) => {
                    Patience::Abandoned(VolumeError::Fenced)
                }
                // A job must fail, because only that frees the space that it has taken.
                _ if is_job => Patience::WhileRoomExpected,
                OnFull::Wait => Patience::Unlimited,
                OnFull::Auto if hides_no_space && !planted.is(Planted::FullFailsGuest) => Patience::Unlimited,
                OnFull::Auto | OnFull::Error => Patience::WhileRoomExpected,
            }
        };
        let room = |chunk, refused_at| {
            let group = usize::from(volume.description.layout.group_of(chunk).0);
            match volume.space.recent_forecast(now) {
                _ if planted.is(Planted::RoomIgnored) => Room::Exhausted,
                Some(forecast) => forecast.room(group, refused_at),
                None => Room::Unknown,
            }
        };
        let interval = match volume.layer.retry_parked(now, patience, room) {
            true => SPACE_RETRY_INTERVAL,
            false => SPACE_SETTING_INTERVAL,
        };
        let is_outdated = volume
            .space
            .forecast
            .as_ref()
            .is_none_or(|it| now >= it.received_at + interval);
        if is_outdated && volume.layer.lacks_space() {
            volume.request_forecast();
        }
    }
}
