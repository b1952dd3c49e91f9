//! What the leader deletes.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::ids::{DeviceId, Layer, VolumeId};

use super::Moment;
use crate::limits::{ROOM_FREE_PERCENT, UPKEEP_COMMANDS_MAX};
use crate::state::command::{Command, DeleteSnapshots, PurgeVolume, Selector};
use crate::state::history::{Kind, Snapshot};
use crate::state::model::DeviceState;

/// A snapshot, or without a layer a volume in the trash.
type Victim = (VolumeId, Option<Layer>);

impl Moment<'_> {
    /// Deletes what has had its time. Snapshots in the trash stay, so that a restore brings all back.
    pub(super) fn outdated(&self) -> impl Iterator<Item = Command> {
        let volumes = self.state.volumes().iter().filter(|(id, volume)| {
            (volume.trash.is_some() || !volume.history.snapshots.is_empty()) && !(self.is_in_doubt)(**id)
        });
        volumes.flat_map(move |(id, volume)| {
            let is_over = |end: Option<u64>| end.is_some_and(|end| end <= self.unix_ms);
            if let Some(stay) = volume.trash {
                return Vec::from_iter(
                    is_over(stay.until_ms).then(|| self.delete((*id, None), "its time in the trash was over")),
                );
            }
            let schedules = self.state.schedules_of(volume);
            let outdated = self.ranked(*id).filter_map(|(layer, snapshot, newer)| {
                let cause = match schedules.get(snapshot.schedule.as_str()) {
                    _ if is_over(snapshot.expires_ms) => "it has expired".to_string(),
                    Some(schedule) if newer >= schedule.keep && !snapshot.is_cloned() => {
                        format!("schedule `{}` keeps {}", snapshot.schedule, schedule.keep)
                    }
                    _ => return None,
                };
                (!(self.is_read)(*id, layer)).then(|| self.delete((*id, Some(layer)), &cause))
            });
            outdated.collect()
        })
    }

    /// Deletes just so much that each device has enough free space again.
    pub(super) fn make_room(&self) -> Vec<Command> {
        let (mut chosen, mut commands) = (BTreeSet::new(), Vec::new());
        let working = self
            .state
            .devices()
            .iter()
            .filter(|(_, device)| device.state == DeviceState::Active && !device.silent);
        for (id, device) in working {
            let free = device.capacity_bytes.saturating_sub(device.used_bytes);
            let mut lacking = (device.capacity_bytes / 100 * ROOM_FREE_PERCENT).saturating_sub(free);
            if lacking == 0 {
                continue;
            }
            let cause = format!(
                "{} had less than {ROOM_FREE_PERCENT} % free",
                self.state.device_words(id)
            );
            for victim @ (volume, layer) in self.victims_on(id) {
                if lacking == 0 || commands.len() >= UPKEEP_COMMANDS_MAX {
                    break;
                }
                commands.extend(chosen.insert(victim).then(|| self.delete(victim, &cause)));
                // What is not reported may be enough.
                let bytes = self.usage.sum(self.state, volume, layer, Some(id));
                lacking = bytes.map_or(0, |bytes| {
                    lacking.saturating_sub(if layer.is_some() { bytes.exclusive } else { bytes.new })
                });
            }
        }
        commands
    }

    /// The trash, then scheduled snapshots, each the oldest first. A volume offers one snapshot at a time, because
    /// nobody knows what two of them free together.
    fn victims_on(&self, device: &DeviceId) -> impl Iterator<Item = Victim> {
        let volumes = BTreeSet::from_iter(self.state.groups_on(device).iter().map(|group| group.volume));
        let by_age = volumes
            .into_iter()
            .filter(|id| !(self.is_in_doubt)(*id))
            .filter_map(|id| match self.state.volumes()[&id].trash {
                Some(_)
                    if self
                        .usage
                        .sum(self.state, id, None, Some(device))
                        .is_some_and(|bytes| bytes.new == 0) =>
                {
                    None
                }
                Some(stay) => stay.until_ms.map(|_| (false, stay.since_ms, (id, None))),
                // The devices have not carried out the last deletion yet, which may be enough.
                None if self.state.volumes()[&id].history.is_untold()
                    && !self.state.volumes()[&id].is_held_for_guest() =>
                {
                    None
                }
                None => {
                    let spare = self.ranked(id).filter(|(layer, snapshot, newer)| {
                        !snapshot.schedule.is_empty()
                            && *newer > 0
                            && !snapshot.is_cloned()
                            && !(self.is_read)(id, *layer)
                    });
                    spare
                        .last()
                        .map(|(layer, snapshot, _)| (true, snapshot.taken_ms, (id, Some(layer))))
                }
            });
        BTreeSet::from_iter(by_age).into_iter().map(|(_, _, victim)| victim)
    }

    /// The snapshots of a volume, the newest first, each with the number of newer ones from its schedule. Those that
    /// a recovery protects are left out.
    fn ranked(&self, id: VolumeId) -> impl Iterator<Item = (Layer, &Snapshot, u32)> {
        let (volume, mut counts) = (&self.state.volumes()[&id], BTreeMap::new());
        let all = volume.history.snapshots.iter().rev();
        let kept =
            all.filter(|(_, snapshot)| snapshot.kind == Kind::Kept && !snapshot.may_have_clones && !volume.unclaimed);
        kept.map(move |(layer, snapshot)| {
            let newer = counts
                .entry(&snapshot.schedule)
                .and_modify(|count| *count += 1)
                .or_insert(0);
            (*layer, snapshot, *newer)
        })
    }

    fn delete(&self, (id, layer): Victim, cause: &str) -> Command {
        let cause = cause.to_string();
        match layer {
            Some(layer) => DeleteSnapshots {
                snapshots: vec![(id, layer)],
                when_unused: true,
                cause,
                ..Default::default()
            }
            .into(),
            None => PurgeVolume {
                volume: Selector::Id(id),
                stay: self.state.volumes()[&id].trash,
                cause,
            }
            .into(),
        }
    }
}
