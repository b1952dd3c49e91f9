//! Schedules of snapshots and backups: their records, and the volumes that each applies to. Rules SC1 to SC6 are in
//! `meta/DESIGN.md`.
//!
//! A schedule belongs either to one volume ([`VolumeAttributes`](super::volumes::labels::VolumeAttributes)), or to the
//! cluster, and then has a [`Selector`].

mod check;
#[cfg(test)]
mod tests;
mod timing;
pub mod upkeep;

use std::collections::BTreeMap;

use cairn_proto::ids::VolumeId;
pub(in crate::state) use check::check_backups_fit;
pub use timing::Timing;

use super::backups::METADATA_ID;
use super::codec::{record, variants};
use super::collections::map::Set;
use super::events::{Event, EventDetails};
use super::model::{State, Volume};
use super::volumes::labels::{Edits, check_count, edited};
use super::{Outcome, Refusal};
use crate::limits::CLUSTER_SCHEDULES_MAX;

record! {
    /// A schedule that regularly takes snapshots or makes backups, and deletes old ones.
    #[derive(Default)]
    pub struct Schedule {
        /// Interval between two runs, in milliseconds. With a start time, it is measured in local time.
        pub every_ms: u64,
        /// Number of newest snapshots or backups to retain. May be 0 if `options` has another rule; the newest one is
        /// retained even then.
        pub keep: u32,
        /// Time in milliseconds for which each snapshot is locked against deletion; `None` for no lock.
        pub lock_ms: Option<u64>,
        /// Whether the guest's file systems are frozen for each snapshot.
        pub freeze: bool,
        /// If set, the schedule makes backups in the backup store of this name instead of keeping snapshots.
        pub store: Option<String>,
        /// The calendar, further rules of retention, and upkeep.
        pub options: ScheduleOptions,
    }
}

record! {
    /// The optional settings of a schedule. The default sets none of them.
    #[derive(Default)]
    pub struct ScheduleOptions {
        /// The local times at which runs may start. With `None`, each volume has its own time within the interval.
        pub window: Option<StartWindow>,
        /// IANA name of the time zone of `window`, and of the days, weeks and months to keep; empty for UTC.
        pub time_zone: String,
        /// Retains the snapshots or backups that are younger than this many milliseconds.
        pub keep_within_ms: Option<u64>,
        /// Number of days for each of which one snapshot or backup is retained.
        pub keep_daily: u32,
        /// Number of weeks for each of which one snapshot or backup is retained.
        pub keep_weekly: u32,
        /// Number of months for each of which one snapshot or backup is retained.
        pub keep_monthly: u32,
        /// Interval in milliseconds at which all backups of each volume in the store are verified.
        pub verify_every_ms: Option<u64>,
        /// Time in milliseconds after the permanent deletion of a volume at which the schedule's backups of it are
        /// deleted. With `None` they stay.
        pub expire_deleted_ms: Option<u64>,
        /// The property by which the volumes of one VM are backed up at the same instant. With `None`, each volume is
        /// backed up alone.
        pub group_by: Option<super::sets::GroupBy>,
    }
}

record! {
    /// The recurring period in which a schedule may start a run.
    #[derive(Copy)]
    pub struct StartWindow {
        /// Local time at which the window opens, in minutes after midnight.
        pub minute: u16,
        /// Day on which the window opens, from 0 for Monday, if the interval is a number of weeks.
        pub weekday: Option<u8>,
        /// Time in milliseconds for which the window stays open.
        pub length_ms: u64,
    }
}

variants! {
    /// The objects to which a schedule of the cluster applies.
    pub enum Selector {
        /// The cluster's metadata.
        Metadata = 1,
        /// The present and future volumes that have a label.
        Label {
            /// Key of the label.
            key: String,
            /// Value that the label must have.
            value: String,
        } = 2,
        /// All present and future volumes, of all tenants.
        All = 3,
    }
}

record! {
    /// A schedule that belongs to the cluster instead of one volume.
    pub struct ClusterSchedule {
        /// The objects to which the schedule applies.
        pub selector: Selector,
        /// The schedule of each of these objects.
        pub schedule: Schedule,
    }
}

record! {
    /// Command that changes the schedules of the cluster.
    pub struct ChangeSchedules {
        /// Schedules to set or remove, by schedule name.
        pub schedules: Edits<ClusterSchedule>,
    }
}

/// Returns the own schedules of `volume`, and those of `shared` that select it and have other names.
fn schedules_among<'a>(
    shared: &'a BTreeMap<String, ClusterSchedule>,
    volume: &'a Volume,
) -> BTreeMap<&'a str, &'a Schedule> {
    let selecting = shared.iter().filter(|(_, it)| it.selector.selects(volume));
    let all = selecting
        .map(|(name, it)| (name, &it.schedule))
        .chain(&volume.attributes.schedules);
    all.map(|(name, schedule)| (name.as_str(), schedule)).collect()
}

impl Selector {
    /// Returns whether the selector includes all that `other` does.
    fn includes(&self, other: &Selector) -> bool {
        self == other || (*self == Selector::All && *other != Selector::Metadata)
    }

    /// Returns whether the selector includes `volume`.
    pub fn selects(&self, volume: &Volume) -> bool {
        match self {
            Selector::Metadata => false,
            Selector::Label { key, value } => volume.attributes.labels.get(key) == Some(value),
            // A volume that a copy or a restore is still filling has nothing worth keeping.
            Selector::All => !volume.is_partial(),
        }
    }
}

impl State {
    /// Returns the schedules that belong to no single volume, by schedule name.
    pub fn cluster_schedules(&self) -> &BTreeMap<String, ClusterSchedule> {
        &self.settings.schedules
    }

    /// Returns the schedules that apply to `volume`, by name. The volume's own schedule overrides a schedule of the
    /// cluster with the same name.
    pub fn schedules_of<'a>(&'a self, volume: &'a Volume) -> BTreeMap<&'a str, &'a Schedule> {
        // A follower takes no snapshots, so its schedules rest until it is promoted.
        if volume.is_follower() {
            return BTreeMap::new();
        }
        self.configured_schedules(volume)
    }

    /// Like [`schedules_of`](Self::schedules_of), but includes the resting schedules of a follower.
    pub(in crate::state) fn configured_schedules<'a>(&'a self, volume: &'a Volume) -> BTreeMap<&'a str, &'a Schedule> {
        schedules_among(self.cluster_schedules(), volume)
    }

    /// Iterates over the schedules of `volume` that keep snapshots, as opposed to making backups.
    pub(crate) fn snapshot_schedules<'a>(
        &'a self,
        volume: &'a Volume,
    ) -> impl Iterator<Item = (&'a str, &'a Schedule)> {
        self.schedules_of(volume)
            .into_iter()
            .filter(|(_, it)| it.store.is_none())
    }

    /// Returns the backup schedules of volume `id`, or of the metadata for `METADATA_ID`, as (schedule name, store
    /// name, schedule).
    pub(crate) fn backup_schedules(&self, id: VolumeId) -> Vec<(&str, &str, &Schedule)> {
        let all = match self.volumes.get(&id) {
            Some(volume) => self.schedules_of(volume),
            None => {
                let shared = self.cluster_schedules().iter();
                let own = shared.filter(|(_, it)| id == METADATA_ID && it.selector == Selector::Metadata);
                own.map(|(name, it)| (name.as_str(), &it.schedule)).collect()
            }
        };
        all.into_iter()
            .filter_map(|(name, it)| Some((name, it.store.as_deref()?, it)))
            .collect()
    }

    /// Returns the schedule `name` of volume `id`, if it makes backups in `store`.
    pub(crate) fn backup_schedule(&self, id: VolumeId, store: &str, name: &str) -> Option<&Schedule> {
        let mut all = self.backup_schedules(id).into_iter();
        all.find(|it| it.0 == name && it.1 == store).map(|it| it.2)
    }

    /// Returns a superset of the volumes outside the trash to which a schedule applies.
    pub(crate) fn maybe_scheduled(&self) -> &Set<VolumeId> {
        let mut selectors = self.cluster_schedules().values().map(|it| &it.selector);
        if selectors.clone().any(|it| *it == Selector::All) {
            &self.watchlist().live
        } else if selectors.all(|it| *it == Selector::Metadata) {
            &self.watchlist().scheduled
        } else {
            &self.watchlist().schedulable
        }
    }

    pub(super) fn change_schedules(&mut self, time_ms: u64, command: &ChangeSchedules) -> Result<Outcome, Refusal> {
        let new = edited(self.cluster_schedules(), &command.schedules);
        check_count(new.len(), CLUSTER_SCHEDULES_MAX, "cluster-wide schedules")?;
        new.iter().try_for_each(|(name, it)| it.check(name))?;
        for ClusterSchedule { selector, .. } in command.schedules.values().flatten() {
            for narrow in new.values().map(|it| &it.selector).filter(|it| selector.includes(it)) {
                let [before, after] = [self.cluster_schedules(), &new].map(|all| {
                    let meeting = all.values().filter(|it| it.selector.includes(narrow));
                    Vec::from_iter(meeting.map(|it| &it.schedule))
                });
                check_backups_fit(&before, &after)?;
            }
        }
        // Several labels of a volume, or its own schedules, combine schedules whose selectors do not.
        let changed = Vec::from_iter(
            command
                .schedules
                .values()
                .flatten()
                .filter(|it| it.schedule.store.is_some()),
        );
        for id in self.watchlist().schedulable.iter().filter(|_| !changed.is_empty()) {
            let volume = &self.volumes[id];
            if changed.iter().any(|it| it.selector.selects(volume)) {
                let [before, after] = [self.cluster_schedules(), &new].map(|all| schedules_among(all, volume));
                check_backups_fit(
                    &Vec::from_iter(before.into_values()),
                    &Vec::from_iter(after.into_values()),
                )?;
            }
        }
        let old = std::mem::replace(&mut self.settings.schedules, new);
        for (name, edit) in &command.schedules {
            if old.get(name) == edit.as_ref() {
                continue;
            }
            self.upkeep.follow_schedule(name, edit.as_ref().map(|it| &it.schedule));
            let schedule = name.clone();
            let details = match edit.as_ref().map(|it| it.selector.clone()) {
                Some(Selector::Metadata) => EventDetails::MetadataScheduleSet { schedule },
                Some(Selector::Label { key, value }) => EventDetails::LabelScheduleSet { schedule, key, value },
                Some(Selector::All) => EventDetails::AllVolumesScheduleSet { schedule },
                None => EventDetails::ScheduleRemoved { schedule },
            };
            self.log_event(Event::new(time_ms, details));
        }
        Ok(Outcome::Done)
    }
}
