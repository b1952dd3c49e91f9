//! Finds the existing snapshots and backups that a change of schedules or labels would let expire, so that the caller
//! can be asked first (rule SC7).
//!
//! The check compares the schedules that apply to each volume before and after the change. So it does not matter how a
//! volume comes under other rules: by an edit, a new label, or the removal of a schedule that hid another.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_api::admin::StoredBackup;
use cairn_api::names::METADATA;
use cairn_calendar::RestorePoint;
use cairn_proto::ids::VolumeId;
use cairn_proto::units::utc;

use super::purge::by_priority;
use crate::convert::schedules::to_schedule;
use crate::limits::{LOSS_FORECASTS_MAX, LOSSES_SHOWN_MAX};
use crate::state::backups::METADATA_ID;
use crate::state::command::{ChangeSchedules, UpdateVolume};
use crate::state::schedules::{ClusterSchedule, Schedule, Selector};
use crate::state::volumes::labels::{VolumeAttributes, edited};
use crate::state::{Refusal, State};

/// What a change may delete.
#[derive(Debug, Default)]
pub struct Losses {
    now_ms: u64,
    /// Descriptions of the first losses.
    texts: Vec<String>,
    /// The first series that may lose backups. Only their stores know which.
    series: Vec<SeriesLoss>,
    /// Further series, whose records may be incomplete. Most of them lose nothing.
    unrecorded: Vec<SeriesLoss>,
    /// Number of further schedules of volumes that may lose something.
    more: usize,
    /// Number of volumes whose snapshots or unrecorded backups are examined one by one.
    forecasts: usize,
}

/// A series whose backups come under lower rules.
#[derive(Debug)]
pub struct SeriesLoss {
    /// Name of the store.
    pub store: String,
    /// Id of the series.
    pub series: String,
    lowering: Lowering,
}

/// The rules of one schedule of one volume, before and after a change that may keep less.
#[derive(Debug)]
struct Lowering {
    volume: String,
    name: String,
    /// `None` if no rule has applied, so that everything was kept.
    old: Option<Schedule>,
    new: Schedule,
}

/// The inputs that decide which schedules apply to a volume.
#[derive(Clone, Copy)]
struct Rules<'a> {
    cluster: &'a BTreeMap<String, ClusterSchedule>,
    /// `None` for the cluster's metadata.
    volume: Option<&'a VolumeAttributes>,
}

impl<'a> Rules<'a> {
    /// Returns the schedule `name`. Unlike [`State::schedules_of`], it includes one that rests, as on a follower: that
    /// one deletes later, and nobody is asked then.
    fn get(self, name: &str) -> Option<&'a Schedule> {
        let shared = self.cluster.get(name).filter(|it| match (&it.selector, self.volume) {
            (Selector::Metadata, volume) => volume.is_none(),
            (Selector::All, volume) => volume.is_some(),
            (Selector::Label { key, value }, volume) => volume.is_some_and(|it| it.labels.get(key) == Some(value)),
        });
        let own = self.volume.and_then(|it| it.schedules.get(name));
        own.or(shared.map(|it| &it.schedule))
    }
}

/// Returns whether the rules `new` keep each snapshot or backup for at least as long as `old`.
fn keeps_all_of(new: &Schedule, old: &Schedule) -> bool {
    let [new_rules, old_rules] = [new, old].map(|it| it.time_rules(None));
    // With a shorter interval, the same number covers less time.
    let span_ms = |it: &Schedule| u64::from(it.keep_newest() - 1).saturating_mul(it.every_ms);
    let keeps_newest = new.keep_newest() >= old.keep_newest() && span_ms(new) >= span_ms(old);
    // A point ages from one interval before the next point.
    let longer_ms = new.every_ms.saturating_sub(old.every_ms);
    let keeps_young = new_rules.within_ms >= old_rules.within_ms.map(|ms| ms.saturating_add(longer_ms));
    let [new_periods, old_periods] = [&new_rules, &old_rules].map(|it| [it.daily, it.weekly, it.monthly]);
    let has_same_days = new_rules.time_zone == old_rules.time_zone
        && new_rules.start_ms == old_rules.start_ms
        && (new_rules.start_ms.is_none() || new.every_ms == old.every_ms);
    let keeps_periods = new_periods.iter().zip(&old_periods).all(|(new, old)| new >= old);
    keeps_newest && keeps_young && keeps_periods && (has_same_days || old_periods == [0; 3])
}

/// Returns the indexes of the `points`, newest first, that `schedule` does not keep at `now_ms`.
fn surplus(schedule: &Schedule, points: &[RestorePoint], now_ms: u64) -> BTreeSet<usize> {
    let mut kept = schedule.time_rules(Some(now_ms)).kept(points);
    kept.extend(points.iter().position(|it| it.is_good));
    let older = schedule.keep_newest() as usize..points.len();
    older.filter(|index| !kept.contains(index)).collect()
}

impl Lowering {
    /// Returns the indexes of the `points`, newest first, that only the new rules delete: now, or at their next run.
    fn doomed(&self, points: &[RestorePoint], now_ms: u64) -> BTreeSet<usize> {
        let only_new = |points: &[RestorePoint], at_ms| {
            let anyway = self.old.as_ref().map(|old| surplus(old, points, at_ms));
            &surplus(&self.new, points, at_ms) - &anyway.unwrap_or_default()
        };
        let next = RestorePoint {
            taken_ms: now_ms.saturating_add(self.new.every_ms),
            is_good: true,
        };
        let later = only_new(&[&[next], points].concat(), next.taken_ms);
        let later = later.into_iter().map(|index| index - 1);
        later.chain(only_new(points, now_ms)).collect()
    }

    /// Describes the loss among `items`, which are named and newest first. `None` if there is none to ask about.
    fn describe(&self, items: &[(&str, RestorePoint)], now_ms: u64) -> Option<String> {
        let doomed = self.doomed(&Vec::from_iter(items.iter().map(|it| it.1)), now_ms);
        let (subject, total) = (self.subject(), items.len());
        if doomed.is_empty() {
            let is_sooner = self.old.is_some() && total > 0;
            return is_sooner.then(|| {
                format!(
                    "{} deletes none of the {total} {subject} yet, but each sooner",
                    self.rule()
                )
            });
        }
        let mut names = Vec::from_iter(doomed.iter().rev().take(LOSSES_SHOWN_MAX).map(|index| items[*index].0));
        names.extend((doomed.len() > LOSSES_SHOWN_MAX).then_some("and more"));
        Some(format!(
            "{} deletes {} of the {total} {subject}, at once or by its next run: {}",
            self.rule(),
            doomed.len(),
            names.join(", ")
        ))
    }

    fn subject(&self) -> String {
        match &self.new.store {
            Some(store) => format!("backups of `{}` in store `{store}`", self.volume),
            None => format!("snapshots of `{}`", self.volume),
        }
    }

    fn rule(&self) -> String {
        let keeps = |schedule| to_schedule(&self.name, schedule).describe_retention();
        let before = self.old.as_ref().map(|old| format!("; before: {}", keeps(old)));
        format!(
            "schedule `{}` (keeps {}{})",
            self.name,
            keeps(&self.new),
            before.unwrap_or_default()
        )
    }
}

impl Losses {
    /// Returns what `change` may delete. `now_ms` is the Unix time.
    pub fn of_schedules(state: &State, change: &ChangeSchedules, now_ms: u64) -> Losses {
        let mut losses = Losses {
            now_ms,
            ..Losses::default()
        };
        let new = edited(state.cluster_schedules(), &change.schedules);
        let volumes = state.volumes().iter().map(|(id, it)| (*id, Some(&it.attributes)));
        for (id, volume) in volumes.chain([(METADATA_ID, None)]) {
            let rules = [state.cluster_schedules(), &new].map(|cluster| Rules { cluster, volume });
            change
                .schedules
                .keys()
                .for_each(|name| losses.compare(state, id, name, rules));
        }
        for (task, backups) in state.upkeep().deleted.iter().filter(|(_, it)| it.is_shared) {
            let schedule = new.get(&task.schedule).map(|it| &it.schedule);
            let schedule = schedule.filter(|it| it.store.as_ref() == Some(&task.store));
            if let Some(kept_ms) = schedule.and_then(|it| it.options.expire_deleted_ms)
                && kept_ms < backups.kept_ms
                && losses.make_room()
            {
                losses.texts.push(format!(
                    "schedule `{}` deletes all its backups of the deleted volume `{}` from {} on, instead of {}",
                    task.schedule,
                    backups.volume,
                    utc(backups.deleted_ms.saturating_add(kept_ms)),
                    utc(backups.expires_ms())
                ));
            }
        }
        losses
    }

    /// Returns what `update` may delete. `now_ms` is the Unix time.
    pub fn of_update(state: &State, update: &UpdateVolume, now_ms: u64) -> Losses {
        let mut losses = Losses {
            now_ms,
            ..Losses::default()
        };
        let Ok((id, volume)) = state.find(&update.volume) else {
            return losses;
        };
        let new = VolumeAttributes {
            labels: edited(&volume.attributes.labels, &update.settings.labels),
            schedules: edited(&volume.attributes.schedules, &update.settings.schedules),
            ..VolumeAttributes::default()
        };
        let cluster = state.cluster_schedules();
        let rules = [&volume.attributes, &new].map(|it| Rules {
            cluster,
            volume: Some(it),
        });
        for name in BTreeSet::from_iter(cluster.keys().chain(new.schedules.keys())) {
            losses.compare(state, id, name, rules);
        }
        losses
    }

    /// Adds what the schedule `name` of volume `id` may delete, given the rules before and after the change.
    fn compare(&mut self, state: &State, id: VolumeId, name: &str, [before, after]: [Rules<'_>; 2]) {
        let Some(new) = after.get(name) else { return };
        let old = before.get(name).filter(|old| old.store == new.store);
        if old.is_some_and(|old| keeps_all_of(new, old)) {
            return;
        }
        let lowering = || Lowering {
            volume: state
                .volumes()
                .get(&id)
                .map_or(METADATA.to_string(), |it| it.display_name()),
            name: name.to_string(),
            old: old.cloned(),
            new: new.clone(),
        };
        if let Some(store) = &new.store {
            let record = state.backups().series_in(store, id).filter(|it| !it.id.is_empty());
            // This is the id of the series that the volume's next backup starts or continues without a record.
            let own_id = || format!("{}-{}", state.cluster().unwrap_or_default(), id.0);
            let loss = || SeriesLoss {
                store: store.clone(),
                series: record.map_or_else(own_id, |it| it.id.clone()),
                lowering: lowering(),
            };
            // A series that was taken over may have backups of a schedule that has not run here yet.
            let may_lack_record = || state.backups().may_lack_records(id) || record.is_some_and(|it| it.id != own_id());
            if record.is_some_and(|it| old.is_some() || it.knows_schedule(name)) {
                let has_room = self.make_room();
                self.series.extend(has_room.then(loss));
            } else if may_lack_record() {
                let has_room = self.forecasts < LOSS_FORECASTS_MAX;
                self.unrecorded.extend(has_room.then(loss));
                self.forecasts += usize::from(has_room);
                self.more += usize::from(!has_room);
            }
            return;
        }
        let mut snapshots = state
            .volumes()
            .get(&id)
            .into_iter()
            .flat_map(|it| it.history.snapshots.values());
        if snapshots.any(|it| it.schedule == name) && self.make_room() {
            self.forecasts += 1;
            let items = Vec::from_iter(by_priority(state, id, name).map(|(_, it)| {
                let taken_ms = it.taken_ms;
                (
                    it.name.as_str(),
                    RestorePoint {
                        taken_ms,
                        is_good: true,
                    },
                )
            }));
            self.texts.extend(lowering().describe(&items, self.now_ms));
        }
    }

    /// Returns whether one more loss can be described. If not, counts it.
    fn make_room(&mut self) -> bool {
        let has_room = self.texts.len() + self.series.len() < LOSSES_SHOWN_MAX && self.forecasts < LOSS_FORECASTS_MAX;
        self.more += usize::from(!has_room);
        has_room
    }

    /// Returns whether the change deletes nothing, whatever the stores list.
    pub fn is_empty(&self) -> bool {
        self.texts.is_empty() && self.series().next().is_none() && self.more == 0
    }

    /// Returns the series whose backups [`check`](Self::check) needs.
    pub fn series(&self) -> impl Iterator<Item = &SeriesLoss> {
        self.series.iter().chain(&self.unrecorded)
    }

    /// Checks that the change needs no confirmation. `listed` has the backups of each of [`series`](Self::series), in
    /// the order of the store, or `None` if they could not be listed.
    ///
    /// # Errors
    /// `would-delete`, with a message that says what.
    pub fn check(mut self, listed: &[Option<Vec<StoredBackup>>]) -> Result<(), Refusal> {
        for (index, SeriesLoss { lowering, .. }) in self.series.iter().chain(&self.unrecorded).enumerate() {
            // If the record shows backups, an empty list may only mean that the caller may not see them.
            let is_credible = |backups: &&Vec<StoredBackup>| !backups.is_empty() || index >= self.series.len();
            let Some(backups) = listed.get(index).and_then(Option::as_ref).filter(is_credible) else {
                let (rule, subject) = (lowering.rule(), lowering.subject());
                self.texts
                    .push(format!("{rule} may delete {subject}, which can't be listed now"));
                continue;
            };
            let own = backups.iter().rev().filter(|it| it.schedule() == lowering.name);
            let items = Vec::from_iter(own.map(|it| {
                let (taken_ms, is_good) = (it.taken_unix_ms, !it.damaged && it.lost_bytes == 0);
                (it.name.as_str(), RestorePoint { taken_ms, is_good })
            }));
            self.texts.extend(lowering.describe(&items, self.now_ms));
        }
        self.more += self.texts.drain(self.texts.len().min(2 * LOSSES_SHOWN_MAX)..).count();
        if self.more > 0 {
            self.texts.push(format!(
                "snapshots or backups of up to {} further volumes may be deleted",
                self.more
            ));
        }
        match self.texts.is_empty() {
            true => Ok(()),
            false => Err(Refusal::new(
                Code::WouldDelete,
                format!("after this change, {}", self.texts.join("; ")),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_calendar::{DAY_MS, HOUR_MS, MINUTE_MS};

    use super::*;
    use crate::state::backups::tests::{backup, done};
    use crate::state::command::{ChangeSettings, DeleteVolume, ForgetStore};
    use crate::state::history::tests::V;
    use crate::state::schedules::ScheduleOptions;
    use crate::state::tests::{Fixture, by_name};
    use crate::state::volumes::labels::tests::update;
    use crate::state::volumes::trash::tests::trash;

    const NOW: u64 = 5 * DAY_MS + HOUR_MS;

    fn daily(keep: u32, options: ScheduleOptions) -> Schedule {
        Schedule {
            every_ms: DAY_MS,
            keep,
            options,
            ..Schedule::default()
        }
    }

    fn newest(keep: u32) -> Schedule {
        daily(keep, ScheduleOptions::default())
    }

    fn within(ms: u64) -> Schedule {
        let mut schedule = newest(0);
        schedule.options.keep_within_ms = Some(ms);
        schedule
    }

    fn in_store(schedule: Schedule) -> Schedule {
        Schedule {
            store: Some("s3".into()),
            ..schedule
        }
    }

    fn own(schedule: Option<Schedule>) -> UpdateVolume {
        update("v", |it| it.settings.schedules = [("daily".into(), schedule)].into())
    }

    fn shared(selector: Selector, schedule: Schedule) -> ChangeSchedules {
        ChangeSchedules {
            schedules: [("daily".into(), Some(ClusterSchedule { selector, schedule }))].into(),
        }
    }

    fn gold() -> Selector {
        Selector::Label {
            key: "tier".into(),
            value: "gold".into(),
        }
    }

    /// The schedule `daily` has taken the snapshots `d1` to `d5` of volume `v`, one on each day.
    fn with_snapshots() -> Fixture {
        let mut fixture = Fixture::with_volume();
        for day in 1..=5 {
            let layer = fixture.take(V, &format!("d{day}"));
            let volume = fixture.0.volumes.get_mut(&V).unwrap();
            let mut snapshot = volume.history.snapshots[&layer].clone();
            (snapshot.schedule, snapshot.taken_ms, snapshot.changes) = ("daily".into(), day * DAY_MS, None);
            volume.history.snapshots.insert(layer, snapshot);
        }
        fixture.apply(own(None)).unwrap();
        fixture
    }

    /// The cluster's `schedule` has made a backup of volume `v`.
    fn with_backup(schedule: Schedule) -> Fixture {
        let mut fixture = Fixture::with_volume();
        fixture.apply(shared(Selector::All, schedule)).unwrap();
        let mut command = backup(&fixture.0, &[V]);
        command.details.job.as_mut().unwrap().schedule = "daily".into();
        fixture.apply(command).unwrap();
        let mut finish = done(1);
        finish.series = format!("{}-{}", fixture.0.cluster().unwrap(), V.0);
        fixture.apply(finish).unwrap();
        fixture
    }

    fn listing() -> [Option<Vec<StoredBackup>>; 1] {
        let backup = |day: u64| StoredBackup {
            name: format!("d{day}"),
            taken_unix_ms: day * DAY_MS,
            schedule: (day > 1).then(|| "daily".into()),
            ..StoredBackup::default()
        };
        [Some((1..=5).map(backup).collect())]
    }

    fn question(losses: Losses) -> String {
        losses.check(&listing()).err().map(|it| it.message).unwrap_or_default()
    }

    fn of_update(fixture: &Fixture, update: &UpdateVolume) -> String {
        question(Losses::of_update(&fixture.0, update, NOW))
    }

    fn of_schedules(fixture: &Fixture, change: &ChangeSchedules) -> String {
        question(Losses::of_schedules(&fixture.0, change, NOW))
    }

    #[track_caller]
    fn assert_has(text: &str, part: &str) {
        assert!(text.contains(part), "{text:?}");
    }

    #[test]
    fn a_minute_in_place_of_a_month_names_the_snapshots_that_it_deletes() {
        let mut fixture = with_snapshots();
        fixture.apply(own(Some(within(30 * DAY_MS)))).unwrap();
        assert_eq!(
            of_update(&fixture, &own(Some(within(MINUTE_MS)))),
            "after this change, schedule `daily` (keeps all of 1m; before: all of 30d) deletes 5 of the 5 snapshots \
             of `v`, at once or by its next run: d1, d2, d3, d4, and more"
        );
        assert_has(&of_update(&fixture, &own(Some(within(20 * DAY_MS)))), "none of the 5");
        for harmless in [Some(within(30 * DAY_MS)), Some(within(31 * DAY_MS)), None] {
            assert_eq!(of_update(&fixture, &own(harmless)), "");
        }
    }

    #[test]
    fn each_way_to_bring_snapshots_under_lower_rules_is_noticed() {
        let loss = "deletes 2 of the 5 snapshots of `v";
        let mut fixture = with_snapshots();
        // The schedule is created again.
        assert_has(&of_update(&fixture, &own(Some(newest(4)))), loss);
        assert_has(&of_schedules(&fixture, &shared(Selector::All, newest(4))), loss);
        assert_eq!(of_schedules(&fixture, &shared(Selector::All, newest(6))), "");
        // The volume gets the schedule's label.
        assert_eq!(of_schedules(&fixture, &shared(gold(), newest(4))), "");
        fixture.apply(shared(gold(), newest(4))).unwrap();
        let label = update("v", |it| {
            it.settings.labels = [("tier".into(), Some("gold".into()))].into()
        });
        assert_has(&of_update(&fixture, &label), loss);
        // Its own schedule no longer hides that of the cluster.
        fixture.apply(own(Some(newest(30)))).unwrap();
        assert_eq!(of_update(&fixture, &label), "");
        fixture.apply(label).unwrap();
        assert_has(&of_update(&fixture, &own(None)), loss);
        // It is in the trash, and would lose them when it is restored.
        fixture.apply(shared(gold(), newest(30))).unwrap();
        fixture.apply(own(None)).unwrap();
        fixture.apply(trash("v", false)).unwrap();
        assert_has(&of_schedules(&fixture, &shared(gold(), newest(4))), loss);
    }

    #[test]
    fn rules_that_count_as_no_lower_delete_nothing_that_the_old_ones_keep() {
        let mut all = Vec::new();
        for number in 0..96_u32 {
            let bit = |index: u32| number >> index & 1;
            let options = ScheduleOptions {
                keep_within_ms: [None, Some(2 * DAY_MS), Some(9 * DAY_MS)][(number >> 5) as usize],
                keep_daily: 3 * bit(0),
                keep_weekly: 2 * bit(1),
                time_zone: ["", "Asia/Tokyo"][bit(2) as usize].into(),
                ..ScheduleOptions::default()
            };
            let mut schedule = daily(1 + 3 * bit(3), options);
            schedule.every_ms *= u64::from(1 + 4 * bit(4));
            all.push(schedule);
        }
        let points = [700, 690, 680, 670, 560, 300, 290, 280, 100, 5].map(|hour| RestorePoint {
            taken_ms: hour * HOUR_MS,
            is_good: true,
        });
        let deleted = Vec::from_iter(all.iter().map(|it| surplus(it, &points, 701 * HOUR_MS)));
        for (old, by_old) in all.iter().zip(&deleted) {
            assert!(keeps_all_of(old, old));
            for (new, by_new) in all.iter().zip(&deleted) {
                assert!(!keeps_all_of(new, old) || by_new.is_subset(by_old), "{old:?} {new:?}");
            }
        }
    }

    #[test]
    fn lower_rules_for_backups_name_them_or_say_that_the_store_is_unavailable() {
        let fixture = with_backup(in_store(newest(30)));
        let change = shared(Selector::All, in_store(newest(3)));
        let loss = "2 of the 4 backups of `v` in store `s3`, at once or by its next run: d2, d3";
        assert_has(&of_schedules(&fixture, &change), loss);
        let unlisted = Losses::of_schedules(&fixture.0, &change, NOW).check(&[None]);
        assert_has(&unlisted.unwrap_err().message, "can't be listed");
    }

    #[test]
    fn backups_of_a_removed_schedule_are_remembered_after_later_backups() {
        let mut fixture = with_backup(in_store(newest(30)));
        let mut schedules = BTreeMap::from([("daily".to_string(), None)]);
        let other = shared(Selector::All, in_store(newest(1))).schedules.into_values();
        schedules.extend(other.map(|it| ("other".to_string(), it)));
        let change = ChangeSchedules { schedules };
        assert!(Losses::of_schedules(&fixture.0, &change, NOW).is_empty());
        fixture.apply(change).unwrap();
        fixture.apply(backup(&fixture.0, &[V])).unwrap();
        fixture.apply(done(2)).unwrap();
        assert_has(&of_update(&fixture, &own(Some(in_store(newest(3))))), "d2, d3");
        assert_eq!(of_update(&fixture, &own(Some(in_store(newest(30))))), "");
    }

    #[test]
    fn store_is_consulted_if_the_record_of_a_series_may_be_lost() {
        let change = shared(Selector::All, in_store(newest(3)));
        let losses = |fixture: &Fixture| Losses::of_schedules(&fixture.0, &change, NOW);
        assert!(losses(&Fixture::with_volume()).is_empty());

        let mut forgotten = with_backup(in_store(newest(30)));
        forgotten.apply(ForgetStore { name: "s3".into() }).unwrap();
        // A manual backup creates a record, which knows no schedule.
        let mut taken_over = Fixture::with_volume();
        taken_over.apply(backup(&taken_over.0, &[V])).unwrap();
        let mut finish = done(1);
        finish.series = "series of another volume".into();
        taken_over.apply(finish).unwrap();
        for fixture in [forgotten, taken_over] {
            assert_has(&of_schedules(&fixture, &change), "d2, d3");
            assert_has(&losses(&fixture).check(&[None]).unwrap_err().message, "can't be listed");
            assert_eq!(losses(&fixture).check(&[Some(Vec::new())]), Ok(()));
        }
    }

    #[test]
    fn an_earlier_expiry_of_the_backups_of_a_deleted_volume_is_noticed() {
        let expiring = |ms| {
            let mut schedule = in_store(newest(30));
            schedule.options.expire_deleted_ms = ms;
            schedule
        };
        let mut fixture = with_backup(expiring(Some(90 * DAY_MS)));
        let volume = by_name("v");
        fixture.apply(DeleteVolume { volume, force: true }).unwrap();
        let asked = |ms| of_schedules(&fixture, &shared(Selector::All, expiring(ms)));
        assert_has(&asked(Some(3 * MINUTE_MS)), "all its backups of the deleted volume `v`");
        assert_eq!(asked(Some(91 * DAY_MS)) + &asked(None), "");
    }

    #[test]
    fn a_shorter_trash_period_does_not_apply_to_volumes_that_are_in_the_trash() {
        let mut fixture = Fixture::with_volume();
        fixture.apply(trash("v", false)).unwrap();
        let stay = fixture.0.volumes[&V].trash;
        let change = ChangeSettings {
            trash_keep_ms: Some(0),
            ..ChangeSettings::default()
        };
        fixture.apply(change).unwrap();
        assert_eq!(fixture.0.volumes[&V].trash, stay);
    }

    #[test]
    fn the_schedules_of_a_volume_must_fit_into_one_catalog_together() {
        let mut fixture = Fixture::with_volume();
        fixture.apply(shared(gold(), in_store(newest(500)))).unwrap();
        let second = |keep| ChangeSchedules {
            schedules: BTreeMap::from_iter(
                shared(Selector::All, in_store(newest(keep)))
                    .schedules
                    .into_values()
                    .map(|it| ("second".to_string(), it)),
            ),
        };
        assert_eq!(fixture.refused(second(401)), Code::TooMany);
        fixture.apply(second(400)).unwrap();
        assert_eq!(fixture.refused(own(Some(in_store(newest(501))))), Code::TooMany);
        fixture.apply(own(Some(in_store(newest(500))))).unwrap();
    }

    #[test]
    fn schedule_of_the_cluster_must_fit_with_those_of_a_volume_and_of_its_other_labels() {
        let labelled = |key: &str, keep| {
            let (key, value) = (key.to_string(), "yes".to_string());
            let selector = Selector::Label {
                key: key.clone(),
                value,
            };
            let schedule = in_store(newest(keep));
            ChangeSchedules {
                schedules: [(key, Some(ClusterSchedule { selector, schedule }))].into(),
            }
        };
        let mut fixture = Fixture::with_volume();
        let labels = ["a", "b"].map(|key| (key.to_string(), Some("yes".to_string())));
        fixture
            .apply(update("v", |it| it.settings.labels = labels.into()))
            .unwrap();
        fixture.apply(own(Some(in_store(newest(300))))).unwrap();
        assert_eq!(fixture.refused(labelled("a", 601)), Code::TooMany);
        fixture.apply(labelled("a", 300)).unwrap();
        assert_eq!(fixture.refused(labelled("b", 301)), Code::TooMany);
        fixture.apply(labelled("b", 300)).unwrap();
        fixture.apply(labelled("c", 900)).unwrap();
    }
}
