//! Operations on a series, the backups of one volume in a store: lookup, retention (BK11), deletion, and change of
//! owner (BK14).

use std::collections::{BTreeMap, BTreeSet};

use cairn_calendar::{RestorePoint, TimeRules};
use cairn_proto::planted::Planted;
use cairn_proto::units::utc;

use crate::error::join_truncated;
use crate::format::catalog::Adoption;
use crate::limits::{
    BACKUPS_MAX, CLOCK_ERROR_MS, MANUAL_BACKUPS_MAX, RETAINED_BACKUPS_MAX, SCHEDULED_BACKUPS_MAX, STORE_REQUESTS_MAX,
};
use crate::store::check_texts;
use crate::window::Window;
use crate::{Backup, Catalog, Error, ErrorKind, Label, Owner, Result, RunId, SeriesId, SetState, Store, Uuid};

/// Reserved backup name that selects the backup with the newest snapshot.
const LATEST: &str = "latest";

/// Identifies a backup series (all backups of one volume in a store), together with the last change to it that the
/// cluster's metadata knows to be committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Series {
    /// Id of the backup series (all backups of one volume in a store).
    pub id: SeriesId,
    /// Id of a change to the volume's backups that is known to have been committed. If the store's change log ends
    /// before it, the store has lost data (BK9).
    pub confirmed: Option<RunId>,
}

impl From<SeriesId> for Series {
    fn from(id: SeriesId) -> Series {
        Series { id, confirmed: None }
    }
}

/// Retention policy: which of a schedule's backups are kept. The newest backup, and the newest one without lost or
/// damaged blocks, are always kept as well.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Retention {
    /// Number of newest backups to keep, including the new one.
    pub keep: u32,
    /// Rules that keep further backups by their age, day, week or month.
    pub rules: TimeRules,
    /// Id of a set of simultaneous snapshots of several volumes. The backup that belongs to this set is kept regardless
    /// of age, so that the volumes can be restored together.
    pub protect_group: Option<Uuid>,
    /// Id of the set of the volume's last backup, as far as the cluster knows.
    pub latest_group: Option<Uuid>,
    /// Id of an incomplete set that the new backup repeats. An intact new backup replaces the backup of that set.
    pub superseded_group: Option<Uuid>,
}

impl Store {
    /// Lists the ids of all backup series (one per backed-up volume) in the store, sorted.
    pub async fn series(&self) -> Result<Vec<SeriesId>> {
        let folders = self.objects.folders().await?;
        let mut all: Vec<SeriesId> = folders.iter().filter_map(|folder| folder.parse().ok()).collect();
        if all.is_empty() {
            self.check().await?;
        }
        all.sort();
        Ok(all)
    }

    /// Reads the latest catalog (list of backups) of the volume that `series` identifies. Returns `None` if none has
    /// been written yet.
    pub async fn catalog(&self, series: Series) -> Result<Option<Catalog>> {
        let folder = self.folder(series.id);
        let confirmed = series.confirmed.filter(|_| self.as_of_unix_ms.is_none());
        folder.latest_catalog(&folder.log(confirmed).await?, confirmed).await
    }

    /// Reads the latest catalog (list of backups) of every volume backed up in the store. Also returns an error for
    /// each catalog that is damaged, is archived or has a newer format.
    pub async fn catalogs(&self) -> Result<(Vec<Catalog>, Vec<Error>)> {
        let mut all = self.series().await?.into_iter();
        let mut gets = Window::new(STORE_REQUESTS_MAX);
        let mut catalogs = Vec::new();
        let mut unreadable = Vec::new();
        loop {
            while gets.has_room()
                && let Some(id) = all.next()
            {
                gets.push(0, self.catalog(id.into()));
            }
            match gets.next().await {
                Ok(None) => return Ok((catalogs, unreadable)),
                Ok(Some(catalog)) => catalogs.extend(catalog),
                Err(error) if error.concerns_one_series() => unreadable.push(error),
                Err(error) => return Err(error),
            }
        }
    }

    /// Removes the backups `names` from the catalog (list of backups) of `series`; a later garbage collection frees
    /// their space. Any unfinished backup is also removed if `names` is empty or no backup remains.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if one of the backups does not exist. Nothing is deleted in that case.
    pub async fn delete(&self, series: Series, names: &[String]) -> Result<Catalog> {
        self.change(series, &|catalog| {
            let runs: Vec<RunId> = names
                .iter()
                .map(|name| Ok(catalog.find(name)?.run))
                .collect::<Result<_>>()?;
            catalog.backups.retain(|backup| !runs.contains(&backup.run));
            if names.is_empty() || catalog.backups.is_empty() {
                catalog.unfinished = None;
            }
            Ok(())
        })
        .await
    }

    /// Makes the volume `owner`, such as a restored copy, the only one that may add backups to the backup history
    /// `series`.
    ///
    /// `base` lets the next backup be incremental: it pairs an existing backup with the id of a change-tracking
    /// bookmark at which `owner` had exactly the same content. Without it, the next backup compares the entire volume.
    pub async fn take_over(&self, series: Series, owner: &Owner, base: Option<(&Backup, Uuid)>) -> Result<Catalog> {
        check_texts(owner.tenant.iter().chain([&owner.cluster_name, &owner.name]))?;
        let adopted = base.map(|(backup, bookmark)| Adoption {
            run: backup.run,
            bookmark,
        });
        self.change(series, &|catalog| {
            // Never give the series back to an older volume of the same cluster. Otherwise:
            // 1. A mover stalls at the end of a restore.
            // 2. Another mover deletes that volume, restores again and takes the series over.
            // 3. The first mover resumes and gives the series to the deleted volume.
            if catalog.owner.cluster == owner.cluster && catalog.owner.volume > owner.volume {
                return Err(self.folder(series.id).superseded());
            }
            catalog.hand_over(owner, adopted);
            Ok(())
        })
        .await
    }

    /// Applies `edit` to the latest catalog (list of backups) of `series`, and commits the result as a new catalog.
    /// Uploads no block data, so it may use the store's reserve (SF1).
    pub(crate) async fn change(
        &self,
        series: Series,
        edit: &(dyn Fn(&mut Catalog) -> Result<()> + Sync),
    ) -> Result<Catalog> {
        let admit = |parent: Option<&Catalog>| match parent {
            Some(parent) => edit(&mut parent.clone()),
            None => Err(no_series(&series.id.to_string())),
        };
        let folder = self.folder(series.id);
        let run = || async {
            let mut catalog = folder.begin(series.confirmed, false, &admit).await?;
            edit(&mut catalog)?;
            folder.commit(&mut catalog).await?;
            Ok(catalog)
        };
        self.with_reserve(run).await
    }
}

impl Retention {
    /// Returns the names of the backups that no rule keeps. `own` has the backups of one schedule, in the order in
    /// which they were added.
    pub(crate) fn outdated(&self, own: &[&Backup]) -> Vec<String> {
        // Sort by snapshot time, so that a job that finishes late does not displace a newer backup.
        let mut by_time = Vec::from_iter(in_time_order(own.iter().copied()).map(|(_, backup)| backup));
        // "Newest" is taken in both orders, because a wrong clock may have stamped an older backup with a later time.
        let mut newest = Vec::from_iter(own.last().copied());
        if !self.rules.planted.is(Planted::NewestGoodExpires) {
            newest.extend(own.iter().copied().rfind(|backup| backup.is_intact()));
            let intact = own.iter().copied().filter(|backup| backup.is_intact());
            newest.extend(intact.max_by_key(|backup| backup.label.taken_unix_ms));
        }
        let mut kept = self.select(&by_time);
        if !self.rules.planted.is(Planted::IncompleteSetsCount) {
            // Rule VS6: the rules apply a second time, to the backups that can be restored with the rest of their VM.
            // The last backup's set may still be running.
            let (restorable, incomplete): (Vec<&Backup>, Vec<&Backup>) = by_time.iter().copied().partition(|backup| {
                backup.label.set.is_none()
                    || backup.set_state == SetState::Complete
                    || own.last() == Some(backup)
                    || self.protects(backup)
            });
            kept.extend(self.select(&restorable));
            // A set that may be complete stays as long as a complete one would, but takes the place of no other.
            for unknown in incomplete.iter().filter(|it| it.set_state == SetState::Unknown) {
                let rank = |backup: &Backup| by_time.iter().position(|it| it.label.name == backup.label.name);
                let place = restorable.partition_point(|it| rank(it) < rank(unknown));
                let mut with_unknown = restorable.clone();
                with_unknown.insert(place, unknown);
                kept.extend(self.select(&with_unknown).take(unknown.label.name.as_str()));
            }
            for backup in incomplete {
                if kept.len() > RETAINED_BACKUPS_MAX {
                    kept.remove(backup.label.name.as_str());
                }
            }
        }
        by_time.retain(|backup| {
            !kept.contains(backup.label.name.as_str())
                && !newest.contains(backup)
                && (!self.protects(backup) || self.rules.planted.is(Planted::CompleteSetExpires))
        });
        Vec::from_iter(by_time.into_iter().map(|backup| backup.label.name.clone()))
    }

    /// Returns the names of the backups in `by_time`, which is sorted by time, that `keep` and the time rules select.
    fn select<'a>(&self, by_time: &[&'a Backup]) -> BTreeSet<&'a str> {
        let points = Vec::from_iter(by_time.iter().map(|backup| RestorePoint {
            taken_ms: backup.label.taken_unix_ms,
            is_good: backup.is_intact(),
        }));
        let newest = by_time.len().saturating_sub(self.keep as usize)..by_time.len();
        let indexes = self.rules.kept(&points).into_iter().chain(newest);
        indexes.map(|index| by_time[index].label.name.as_str()).collect()
    }

    /// Returns whether `backup` belongs to the last complete set.
    fn protects(&self, backup: &Backup) -> bool {
        let group = backup.label.group;
        group.is_some_and(|group| Some(group.id) == self.protect_group)
    }
}

impl Backup {
    fn is_intact(&self) -> bool {
        self.lost_bytes == 0 && !self.damaged
    }
}

impl Catalog {
    /// Returns the backup named `name`. The name `latest` selects the backup with the newest snapshot.
    pub fn find(&self, name: &str) -> Result<&Backup> {
        let found = match name {
            LATEST => in_time_order(&self.backups).next_back().map(|(_, backup)| backup),
            _ => self.backups.iter().find(|backup| backup.label.name == name),
        };
        found.ok_or_else(|| {
            Error::new(
                ErrorKind::NotFound,
                format!("backup {}@{name} not found", self.owner.name),
            )
            .hint("Run `cairn backup list` to see the available backups.")
        })
    }

    /// Returns, for each listed backup including the unfinished one, the id that locates its top-level index object in
    /// the store.
    pub(crate) fn manifests(&self) -> Vec<RunId> {
        let complete = self.backups.iter().map(|backup| backup.run);
        complete
            .chain(self.unfinished.map(|unfinished| unfinished.run))
            .collect()
    }

    /// Adds a complete backup, and drops the backups of its schedule that `retention` no longer keeps (BK11). Returns
    /// the names of the dropped backups.
    pub fn add(&mut self, backup: Backup, retention: Option<&Retention>) -> Result<Vec<String>> {
        if let Some(retention) = retention.filter(|_| self.find(&backup.label.name).is_err()) {
            self.record_set_states(&backup, retention);
        }
        let mut dropped = retention.map_or_else(Vec::new, |retention| self.expired(&backup, retention));
        if let Some(retention) = retention {
            self.make_room(&backup, retention, &mut dropped);
        }
        self.spare_foreign(&mut dropped, backup.label.taken_unix_ms);
        let volume = &self.owner.name;
        let name = &backup.label.name;
        if name == LATEST || self.find(name).is_ok() {
            return Err(Error::new(
                ErrorKind::Exists,
                format!("a backup named {volume}@{name} already exists"),
            )
            .hint("Choose another name."));
        }

        let is_scheduled = backup.label.schedule.is_some();
        if is_scheduled && !self.has_room_for_schedules(&dropped) {
            dropped.extend(self.most_dispensable(&backup, &dropped));
        }
        let manual = self.backups.iter().filter(|it| it.label.schedule.is_none()).count();
        if self.backups.len() - dropped.len() >= BACKUPS_MAX || (!is_scheduled && manual >= MANUAL_BACKUPS_MAX) {
            let what = format!(
                "{volume} has reached the limit of {BACKUPS_MAX} backups in this store, or that of \
                 {MANUAL_BACKUPS_MAX} without a schedule"
            );
            return Err(Error::new(ErrorKind::Refused, what).hint("Delete some with `cairn backup delete`."));
        }
        self.backups.retain(|older| !dropped.contains(&older.label.name));
        self.backups.push(backup);
        (self.unfinished, self.adopted) = (None, None);
        Ok(dropped)
    }

    /// Returns whether a scheduled backup fits without displacing another one, once the `dropped` backups are gone.
    pub(crate) fn has_room_for_schedules(&self, dropped: &[String]) -> bool {
        let scheduled = self.backups.iter().filter(|it| it.label.schedule.is_some()).count();
        self.backups.len() - dropped.len() < BACKUPS_MAX
            && scheduled.saturating_sub(dropped.len()) < SCHEDULED_BACKUPS_MAX
    }

    /// Selects the scheduled backup that gives way to `new` in a full series (BK19): one of an incomplete set, or else
    /// one of the schedule that has the most, and the oldest of those. Backups of other clusters come last.
    fn most_dispensable(&self, new: &Backup, dropped: &[String]) -> Option<String> {
        let mut by_schedule = BTreeMap::<&str, Vec<&Backup>>::new();
        for backup in self.backups.iter().chain([new]) {
            if let Some(schedule) = &backup.label.schedule
                && !dropped.contains(&backup.label.name)
            {
                by_schedule.entry(schedule).or_default().push(backup);
            }
        }
        let is_incomplete = |it: &Backup| it.label.set.is_some() && it.set_state == SetState::Incomplete;
        let mut candidates = Vec::new();
        for own in by_schedule.values() {
            let newest = |is_wanted: &dyn Fn(&Backup) -> bool| own.iter().rposition(|it| is_wanted(it));
            let essential = [
                newest(&|_| true),
                newest(&Backup::is_intact),
                newest(&|it| it.set_state == SetState::Complete),
                newest(&|it| it.set_state == SetState::Unknown),
            ];
            let others = own.iter().enumerate().filter(|(at, _)| !essential.contains(&Some(*at)));
            candidates.extend(others.map(|(at, it)| {
                let rank = (!self.is_foreign(it), is_incomplete(it), own.len() - at);
                (rank, &it.label.name)
            }));
        }
        candidates.into_iter().max().map(|(_, name)| name.clone())
    }

    /// Records what the cluster knows about the sets of the backups before `new`. Only the cluster knows that a set is
    /// complete, and only after its last job (rule VS6).
    fn record_set_states(&mut self, new: &Backup, retention: &Retention) {
        let mut own = self
            .backups
            .iter_mut()
            .filter(|it| it.label.schedule == new.label.schedule);
        if let Some(last) = own.next_back()
            && last.label.set.is_some()
            && last.set_state == SetState::Incomplete
            && last.label.group.map(|group| group.id) != retention.latest_group
        {
            last.set_state = SetState::Unknown;
        }
        let in_sets = self.backups.iter_mut().filter(|it| it.label.set.is_some());
        for complete in in_sets.filter(|it| retention.protects(it)) {
            complete.set_state = SetState::Complete;
        }
    }

    fn expired(&self, new: &Backup, retention: &Retention) -> Vec<String> {
        let schedule = &new.label.schedule;
        let mut own: Vec<&Backup> = self.backups.iter().chain([new]).collect();
        own.retain(|backup| schedule.is_some() && backup.label.schedule == *schedule);
        let is_superseded = |backup: &mut &Backup| {
            let group = backup.label.group.filter(|_| new.is_intact() && *backup != new);
            group.is_some_and(|group| Some(group.id) == retention.superseded_group)
        };
        let mut dropped = Vec::from_iter(own.extract_if(.., is_superseded).map(|it| it.label.name.clone()));
        dropped.extend(retention.outdated(&own));
        dropped
    }

    /// Adds backups of incomplete sets to `dropped`, oldest first and of any schedule, while the series would have more
    /// than `RETAINED_BACKUPS_MAX` with `new` (rule VS6). Each schedule keeps its newest backup and its newest intact
    /// one (BK11).
    fn make_room(&self, new: &Backup, retention: &Retention, dropped: &mut Vec<String>) {
        let excess = (self.backups.len() + 1 - dropped.len()).saturating_sub(RETAINED_BACKUPS_MAX);
        // The cluster keeps all backups while it may have lost its record of a complete set.
        if excess == 0 || retention.keep == u32::MAX {
            return;
        }
        let (mut has_newer, mut has_newer_intact) = (BTreeSet::new(), BTreeSet::new());
        let mut spare = Vec::new();
        for backup in self.backups.iter().chain([new]).rev() {
            let Label {
                name, schedule, set, ..
            } = &backup.label;
            if dropped.contains(name) {
                continue;
            }
            let is_newest = has_newer.insert(schedule);
            let is_newest_intact = backup.is_intact() && has_newer_intact.insert(schedule);
            let is_incomplete = set.is_some() && backup.set_state == SetState::Incomplete;
            if is_incomplete && !is_newest && !is_newest_intact && !self.is_foreign(backup) {
                spare.push(name.clone());
            }
        }
        dropped.extend(spare.into_iter().rev().take(excess));
    }

    /// Removes the records of damaged objects and of a change of owner from this list of backups, if they concern only
    /// backups that no longer exist.
    pub(crate) fn prune_stale_records(&mut self) {
        self.prune_former_owners();
        let runs = self.manifests();
        self.adopted = self.adopted.filter(|adopted| runs.contains(&adopted.run));
        if self.unfinished.is_none() {
            let oldest = runs.iter().min();
            self.damaged
                .retain(|_, recorded| oldest.is_some_and(|oldest| *oldest < *recorded));
        }
    }
}

/// Returns the times by which the backups of a series are ordered. `taken_ms` has the times of their snapshots, in the
/// order in which they were added.
///
/// A backup that is stamped long after one that was added later had a wrong clock, or that one had. It is ordered
/// before that one (BK18).
pub fn ordering_times(mut taken_ms: Vec<u64>) -> Vec<u64> {
    let mut later_ms = u64::MAX;
    for time_ms in taken_ms.iter_mut().rev() {
        if time_ms.saturating_sub(later_ms) > CLOCK_ERROR_MS {
            *time_ms = later_ms.saturating_sub(1);
        }
        later_ms = later_ms.min(*time_ms);
    }
    taken_ms
}

/// Iterates over `backups`, which are in the order in which they were added, from the oldest to the newest. Each comes
/// with its entry of [`ordering_times`].
pub(crate) fn in_time_order<'a>(
    backups: impl IntoIterator<Item = &'a Backup>,
) -> impl DoubleEndedIterator<Item = (u64, &'a Backup)> {
    let backups = Vec::from_iter(backups);
    let times = ordering_times(backups.iter().map(|it| it.label.taken_unix_ms).collect());
    let mut all = Vec::from_iter(times.into_iter().zip(backups));
    all.sort_by_key(|(time_ms, _)| *time_ms);
    all.into_iter()
}

/// Finds in `all` the catalog of the backup series (one volume's backups) whose id or volume name is `name`. A series
/// without backups is chosen only if no other series has that name.
///
/// # Errors
/// [`ErrorKind::NotFound`] if none matches; [`ErrorKind::Usage`] if several series have the name.
pub fn find_series<'a>(all: &'a [Catalog], name: &str) -> Result<&'a Catalog> {
    let id = name
        .parse()
        .ok()
        .filter(|id| all.iter().any(|catalog| catalog.series == *id));
    let is_meant = |catalog: &&Catalog| id.map_or(catalog.has_name(name), |id: SeriesId| catalog.series == id);
    let dated = |catalog: &'a Catalog| Some((catalog, catalog.find(LATEST).ok()?.label.taken_unix_ms));
    let mut matches = Vec::from_iter(all.iter().filter(is_meant).filter_map(dated));
    if id.is_none() && matches.iter().any(|(it, _)| it.owner.name == name) {
        // A name that has passed to another volume of its cluster means that volume (ID1).
        let had_it_elsewhere = |it: &Catalog| {
            let mut formers = it.former_owners.iter();
            formers.any(|former| former.name == name && former.cluster != it.owner.cluster)
        };
        matches.retain(|(it, _)| it.owner.name == name || had_it_elsewhere(it));
    }
    match &matches[..] {
        [] => all.iter().find(is_meant).ok_or_else(|| no_series(name)),
        [(one, _)] => Ok(one),
        several => {
            let each = several
                .iter()
                .map(|(one, time)| format!("{} (last backup {})", one.series, utc(*time)));
            Err(Error::new(
                ErrorKind::Usage,
                format!(
                    "the name {name} is ambiguous, it matches several backup series: {}",
                    join_truncated(each)
                ),
            )
            .hint("Specify the backup series by its id."))
        }
    }
}

fn no_series(name: &str) -> Error {
    Error::new(ErrorKind::NotFound, format!("the store has no backups of {name}"))
        .hint("Run `cairn backup list` to see the available backups.")
}
