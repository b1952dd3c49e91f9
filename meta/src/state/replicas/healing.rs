//! Applies the commands that the leader proposes on its own to restore redundancy: replacing lost group members, moving
//! replicas, and recording unresponsive devices.

use cairn_api::Code;
use cairn_proto::ids::*;

use crate::limits::{REPORTS_MAX, STALE_MAX, TEXT_BYTES_MAX};
use crate::state::command::{MoveMember, NoteDevices, ReplaceMember};
use crate::state::events::{Event, EventCause, EventDetails};
use crate::state::model::{DeviceState, Group, Move, MovePurpose, State, Volume};
use crate::state::{Outcome, Refusal, placement};

impl State {
    /// Replaces a group member that is not in sync with a spare device. Never changes the in-sync set, or the record of
    /// the last in-sync set that had a write quorum: their devices may have the only copy of some write, and only the
    /// client that has attached the volume can know whether they do.
    pub(in crate::state) fn replace_member(
        &mut self,
        time_ms: u64,
        command: &ReplaceMember,
    ) -> Result<Outcome, Refusal> {
        let ReplaceMember {
            volume: volume_id,
            index,
            lost,
            spare,
            ..
        } = *command;
        let id = GroupId {
            volume: volume_id,
            index,
        };
        let (volume, now) = self.group_at(id, command.epoch, &command.cause)?;
        let group = self.replaced(id, volume, now, command)?;
        let name = volume.name.clone();
        let details = match spare {
            Some(spare) => EventDetails::Replaced {
                group: index,
                lost: self.device_name(&lost),
                spare: self.device_name(&spare),
            },
            None => EventDetails::Released {
                group: index,
                device: self.device_name(&lost),
            },
        };
        let mut event = Event::new(time_ms, details)
            .of_volume(volume_id, &name)
            .with_cause(EventCause::text(&command.cause));
        event.group = Some(index);
        self.log_device_event(event, lost);
        self.put_group(id, group.clone());
        self.releases += 1;
        Ok(Outcome::Configured(vec![(index, group, None)]))
    }

    /// Looks up the volume and group that a leader's proposal refers to. Fails unless the group is still at `epoch`.
    pub(super) fn group_at(&self, id: GroupId, epoch: Epoch, cause: &str) -> Result<(&Volume, &Group), Refusal> {
        if cause.len() > TEXT_BYTES_MAX {
            return Err(Refusal::new(
                Code::InvalidArgument,
                format!("the reason must be at most {TEXT_BYTES_MAX} bytes long"),
            ));
        }
        let (Some(volume), Some(now)) = (self.volumes.get(&id.volume), self.groups.get(&id)) else {
            return Err(Refusal::new(
                Code::VolumeNotFound,
                format!("group {id} no longer exists"),
            ));
        };
        if now.epoch != epoch {
            return Err(Refusal::new(
                Code::StaleEpoch,
                format!(
                    "group {id} has changed (current epoch {}, requested epoch {epoch}): reload its configuration \
                     and try again",
                    now.epoch
                ),
            ));
        }
        Ok((volume, now))
    }

    /// Returns the group configuration that results from `command`.
    fn replaced(&self, id: GroupId, volume: &Volume, now: &Group, command: &ReplaceMember) -> Result<Group, Refusal> {
        let (lost, spare) = (command.lost, command.spare);
        let refuse = |why: String| Err(Refusal::new(Code::InvalidConfiguration, format!("group {id}: {why}")));
        if !now.joining.contains(&lost) && !now.stale.contains(&lost) {
            return refuse(format!(
                "the replica on {} cannot be replaced, because it is neither joining nor stale",
                self.describe_device(&lost)
            ));
        }
        let mut next = now.clone();
        next.epoch = Epoch(now.epoch.0 + 1);
        for list in [&mut next.joining, &mut next.stale, &mut next.rebuilding] {
            list.retain(|device| *device != lost);
        }
        let is_in_rescue_set = now.rescue.contains(&lost);
        if is_in_rescue_set || command.keeps_listed {
            // Keep it listed: it may have the last replica of an acknowledged write, and a device drops a replica that
            // no configuration lists.
            next.stale.push(lost);
        }
        // If a replica was to move to the lost device, it moves to the spare instead.
        next.moving = next.moving.and_then(|moving| match moving.to == lost {
            // The spare is no former member.
            true if moving.purpose == MovePurpose::Reinstatement => spare.map(|to| Move {
                to,
                purpose: MovePurpose::Safety,
                ..moving
            }),
            true => spare.map(|to| Move { to, ..moving }),
            false => Some(moving),
        });
        let Some(spare) = spare else {
            let named = next.in_sync.len() + next.joining.len() + next.stale.len();
            if is_in_rescue_set || named < usize::from(volume.replicas) {
                return refuse(format!(
                    "removing {} would leave too few replicas: specify a replacement device",
                    self.describe_device(&lost)
                ));
            }
            if next.stale.len() > STALE_MAX {
                return refuse(format!("the group has reached the limit of {STALE_MAX} stale replicas"));
            }
            return Ok(next);
        };
        self.check_spare(id, volume, now, &next, (Some(lost), spare))?;
        next.stale.push(spare);
        next.rebuilding.push(spare);
        next.rebuilding.sort_unstable();
        Ok(next)
    }

    /// Checks that `spare` may replace `lost` in a group, or be added to it. `now` is the current configuration, and
    /// `without` is that configuration minus the replaced device.
    pub(crate) fn check_spare(
        &self,
        id: GroupId,
        volume: &Volume,
        now: &Group,
        without: &Group,
        (lost, spare): (Option<DeviceId>, DeviceId),
    ) -> Result<(), Refusal> {
        let refuse = |why: String| Err(Refusal::new(Code::InvalidConfiguration, format!("group {id}: {why}")));
        match self.devices.get(&spare) {
            Some(device) if device.state == DeviceState::Active && !device.lost_writes => {}
            Some(_) => {
                return refuse(format!(
                    "{} cannot take the replica: it has failed or was replaced",
                    self.describe_device(&spare)
                ));
            }
            None => {
                return Err(Refusal::new(
                    Code::DeviceNotFound,
                    format!("group {id}: device {spare} is not registered, so it cannot take the replica"),
                ));
            }
        }
        if now.listed_devices().any(|device| *device == spare) {
            return refuse(format!(
                "{} cannot take the replica: it is already in the group",
                self.describe_device(&spare)
            ));
        }
        if self.lacks_admission(id.volume, &spare) {
            return refuse(format!(
                "{} cannot take a replica that a locked snapshot needs: its node is not admitted",
                self.describe_device(&spare)
            ));
        }
        if without.stale.len() >= STALE_MAX {
            return refuse(format!("the group has reached the limit of {STALE_MAX} stale replicas"));
        }
        if !placement::is_apart(self, id, without, lost, spare) {
            return refuse(format!(
                "{} is in the same failure domain as another replica: the volume's replicas must be on distinct {}s",
                self.describe_device(&spare),
                self.spread_of(volume).as_str()
            ));
        }
        Ok(())
    }

    /// Records that another device is to replace an in-sync member of a replica group. The client that has attached the
    /// volume then copies the data to the new device, and removes the old member once the copy is complete.
    pub(in crate::state) fn move_member(&mut self, time_ms: u64, command: &MoveMember) -> Result<Outcome, Refusal> {
        let MoveMember {
            volume: volume_id,
            index,
            from,
            to,
            ..
        } = *command;
        let id = GroupId {
            volume: volume_id,
            index,
        };
        let (volume, now) = self.group_at(id, command.epoch, &command.cause)?;
        let refuse = |why: &str| Err(Refusal::new(Code::InvalidConfiguration, format!("group {id}: {why}")));
        if !now.in_sync.contains(&from) {
            return refuse("only an in-sync replica can be moved to another device");
        }
        let is_needed = match command.purpose {
            // A member that the write quorum needs can't be ejected, so only a move can replace it.
            MovePurpose::Safety => now.in_sync.len() <= volume.quorums().in_sync_min(),
            // A device can't join beside a member of its own failure domain, so only a move can bring it back.
            MovePurpose::Reinstatement => placement::shares_domain(self, volume, &to, &[from]),
            _ => false,
        };
        let is_busy = match command.purpose {
            MovePurpose::Safety => now.has_running_move(volume),
            _ => now.moving.is_some(),
        };
        if (now.in_sync.len() < usize::from(volume.replicas) && !is_needed) || is_busy {
            return refuse("cannot move a replica while the group is degraded or another move is in progress");
        }
        // An ejected member returns in one step, because reads of lost blocks fail while it is not listed (rule FD7).
        let mut now = now.clone();
        now.stale.retain(|device| *device != to || now.rebuilding.contains(&to));
        let mut next = now.clone();
        next.in_sync.retain(|device| *device != from);
        self.check_spare(id, volume, &now, &next, (Some(from), to))?;
        next.in_sync = now.in_sync.clone();
        next.epoch = Epoch(now.epoch.0 + 1);
        next.stale.push(to);
        next.rebuilding.push(to);
        next.rebuilding.sort_unstable();
        next.moving = Some(Move {
            from,
            to,
            purpose: command.purpose,
        });
        let name = volume.name.clone();
        let details = EventDetails::Moving {
            group: index,
            from: self.device_name(&from),
            to: self.device_name(&to),
        };
        let event = Event::new(time_ms, details);
        let mut event = event
            .of_volume(volume_id, &name)
            .with_cause(EventCause::text(&command.cause));
        event.group = Some(index);
        self.log_device_event(event, to);
        self.put_group(id, next.clone());
        Ok(Outcome::Configured(vec![(index, next, None)]))
    }

    /// Records which devices have become unresponsive or have returned, and logs an event for each change.
    pub(in crate::state) fn note_devices(&mut self, time_ms: u64, command: &NoteDevices) -> Result<Outcome, Refusal> {
        let is_long = |cause: &String| cause.len() > TEXT_BYTES_MAX;
        if command.devices.len() > REPORTS_MAX || command.devices.iter().any(|note| is_long(&note.cause)) {
            return Err(Refusal::new(
                Code::InvalidArgument,
                format!(
                    "a request can contain at most {REPORTS_MAX} devices, each with a reason of at most \
                     {TEXT_BYTES_MAX} bytes"
                ),
            ));
        }
        for note in &command.devices {
            let Some(device) = self.devices.get_mut(&note.id) else {
                continue;
            };
            device.attributes.absent_ms = note.absent_ms;
            if device.unresponsive == note.unresponsive {
                continue;
            }
            device.unresponsive = note.unresponsive;
            let device = self.device_name(&note.id);
            let details = match note.unresponsive {
                true => EventDetails::DeviceDown { device },
                false => EventDetails::DeviceBack { device },
            };
            let event = Event::new(time_ms, details).with_cause(EventCause::text(&note.cause));
            self.log_device_event(event, note.id);
        }
        Ok(Outcome::Done)
    }
}
