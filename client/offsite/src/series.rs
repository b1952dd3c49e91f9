//! The backups of one volume: finding them, keeping them (BK11), deleting them, and changing their owner (BK14).

use std::collections::BTreeMap;

use cairn_proto::units::utc;

use crate::error::some_of;
use crate::format::catalog::Adopted;
use crate::limits::{BACKUPS_MAX, STORE_REQUESTS_MAX};
use crate::store::check_texts;
use crate::window::Window;
use crate::{Backup, Catalog, Error, ErrorKind, Owner, Result, RunId, SeriesId, Store, Uuid};

/// Stands for the backup with the newest snapshot.
const LATEST: &str = "latest";

/// A series, with what the metadata knows of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Series {
    /// Its id.
    pub id: SeriesId,
    /// A run that was confirmed. A log that ends before it has lost something (BK9).
    pub confirmed: Option<RunId>,
}

impl From<SeriesId> for Series {
    fn from(id: SeriesId) -> Series {
        Series { id, confirmed: None }
    }
}

/// Which backups of a schedule stay when it adds one. Its newest backup without lost or damaged blocks stays too.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    /// So many of the newest, with the new one.
    pub keep: u32,
    /// And that of this group: see [`last_complete_group`].
    pub protect_group: Option<Uuid>,
}

impl Store {
    /// All series.
    pub async fn series(&self) -> Result<Vec<SeriesId>> {
        let folders = self.objects.folders().await?;
        let mut all: Vec<SeriesId> = folders.iter().filter_map(|folder| folder.parse().ok()).collect();
        if all.is_empty() {
            self.check().await?;
        }
        all.sort();
        Ok(all)
    }

    /// The highest catalog of a series. `None` if no run has ended.
    pub async fn catalog(&self, series: Series) -> Result<Option<Catalog>> {
        let (folder, confirmed) = (
            self.folder(series.id),
            series.confirmed.filter(|_| self.as_of_unix_ms.is_none()),
        );
        folder.top(&folder.log(confirmed).await?, confirmed).await
    }

    /// The highest catalog of each series, and an error for each that is damaged or has a newer format.
    pub async fn catalogs(&self) -> Result<(Vec<Catalog>, Vec<Error>)> {
        let (mut all, mut gets) = (self.series().await?.into_iter(), Window::new(STORE_REQUESTS_MAX));
        let (mut catalogs, mut unreadable) = (Vec::new(), Vec::new());
        loop {
            while gets.has_room()
                && let Some(id) = all.next()
            {
                gets.push(0, self.catalog(id.into()));
            }
            match gets.next().await {
                Ok(None) => return Ok((catalogs, unreadable)),
                Ok(Some(catalog)) => catalogs.extend(catalog),
                Err(error) if matches!(error.kind, ErrorKind::Damaged | ErrorKind::NewerFormat) => {
                    unreadable.push(error)
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Deletes backups from the catalog; the sweep frees their space. The unfinished backup goes if no name is given,
    /// or no backup is left.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if one of them is not there. None is deleted then.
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

    /// Makes a volume the owner of a series. `base` is a backup, and the id of a bookmark of that volume with exactly
    /// its bytes. Without it the volume's first backup compares.
    pub async fn take_over(&self, series: Series, owner: &Owner, base: Option<(&Backup, Uuid)>) -> Result<Catalog> {
        check_texts(owner.tenant.iter().chain([&owner.name]))?;
        let adopted = base.map(|(backup, bookmark)| Adopted {
            run: backup.run,
            bookmark,
        });
        self.change(series, &|catalog| {
            // 1. A mover sleeps at the end of a restore. 2. Another deletes its volume, restores anew and takes over.
            // 3. The first wakes, and gives the series to the deleted volume.
            if catalog.owner.cluster == owner.cluster && catalog.owner.volume > owner.volume {
                return Err(self.folder(series.id).overtaken());
            }
            (catalog.owner, catalog.adopted, catalog.unfinished) = (owner.clone(), adopted, None);
            Ok(())
        })
        .await
    }

    /// A run that only edits the catalog.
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
        let mut catalog = folder.begin(series.confirmed, false, &admit).await?;
        edit(&mut catalog)?;
        folder.commit(&mut catalog).await?;
        Ok(catalog)
    }
}

impl Backup {
    fn is_sound(&self) -> bool {
        self.lost_bytes == 0 && !self.damaged
    }
}

impl Catalog {
    /// The backup of this name, or for `latest` that with the newest snapshot.
    pub fn find(&self, name: &str) -> Result<&Backup> {
        let named = self
            .backups
            .iter()
            .filter(|backup| name == LATEST || backup.label.name == name);
        named.max_by_key(|backup| backup.label.taken_unix_ms).ok_or_else(|| {
            Error::new(
                ErrorKind::NotFound,
                format!("there is no backup {}@{name}", self.owner.name),
            )
            .hint("`cairn backup list` shows the backups.")
        })
    }

    /// The runs of all manifests that it names.
    pub(crate) fn manifests(&self) -> Vec<RunId> {
        let complete = self.backups.iter().map(|backup| backup.run);
        complete
            .chain(self.unfinished.map(|unfinished| unfinished.run))
            .collect()
    }

    /// Adds a complete backup, and drops what its schedule no longer keeps (BK11). Returns the names of those.
    pub(crate) fn add(&mut self, backup: Backup, retention: Option<Retention>) -> Result<Vec<String>> {
        let (volume, name) = (&self.owner.name, &backup.label.name);
        if name == LATEST || self.find(name).is_ok() {
            return Err(
                Error::new(ErrorKind::Exists, format!("the name {volume}@{name} is taken"))
                    .hint("Choose another name."),
            );
        }
        let dropped = retention.map_or_else(Vec::new, |retention| self.expired(&backup, retention));
        if self.backups.len() - dropped.len() >= BACKUPS_MAX {
            return Err(Error::new(
                ErrorKind::Refused,
                format!("{volume} has {BACKUPS_MAX} backups in this store"),
            )
            .hint("Delete some with `cairn backup delete`."));
        }
        self.backups.retain(|older| !dropped.contains(&older.label.name));
        self.backups.push(backup);
        (self.unfinished, self.adopted) = (None, None);
        Ok(dropped)
    }

    fn expired(&self, new: &Backup, retention: Retention) -> Vec<String> {
        let schedule = &new.label.schedule;
        let mut own: Vec<&Backup> = self.backups.iter().chain([new]).collect();
        own.retain(|backup| schedule.is_some() && backup.label.schedule == *schedule);
        // By the time of the snapshot: a job that wakes up late must not push out a newer backup.
        own.sort_by_key(|backup| backup.label.taken_unix_ms);
        let sound = own.iter().copied().rfind(|backup| backup.is_sound());
        own.truncate(own.len().saturating_sub(retention.keep as usize));
        own.retain(|backup| {
            let is_protected = backup
                .label
                .group
                .is_some_and(|group| Some(group.id) == retention.protect_group);
            *backup != new && Some(*backup) != sound && !is_protected
        });
        own.iter().map(|backup| backup.label.name.clone()).collect()
    }

    /// Forgets what concerns only backups that are gone.
    pub(crate) fn tidy(&mut self) {
        let runs = self.manifests();
        self.adopted = self.adopted.filter(|adopted| runs.contains(&adopted.run));
        if self.unfinished.is_none() {
            let oldest = runs.iter().min();
            self.damaged
                .retain(|_, recorded| oldest.is_some_and(|oldest| *oldest < *recorded));
        }
    }
}

/// The series with this id, or whose owner has this name. One without backups counts only if no other has the name.
///
/// # Errors
/// [`ErrorKind::NotFound`]; [`ErrorKind::Usage`] if several have the name.
pub fn find_series<'a>(all: &'a [Catalog], name: &str) -> Result<&'a Catalog> {
    let id = name
        .parse()
        .ok()
        .filter(|id| all.iter().any(|catalog| catalog.series == *id));
    let is_meant = |catalog: &&Catalog| id.map_or(catalog.owner.name == name, |id: SeriesId| catalog.series == id);
    let dated = |catalog: &'a Catalog| Some((catalog, catalog.find(LATEST).ok()?.label.taken_unix_ms));
    match &all.iter().filter(is_meant).filter_map(dated).collect::<Vec<_>>()[..] {
        [] => all.iter().find(is_meant).ok_or_else(|| no_series(name)),
        [(one, _)] => Ok(one),
        several => {
            let each = several
                .iter()
                .map(|(one, time)| format!("{} (last backup {})", one.series, utc(*time)));
            Err(Error::new(
                ErrorKind::Usage,
                format!("several series have the name {name}: {}", some_of(each)),
            )
            .hint("Choose one by its id."))
        }
    }
}

/// The newest group of a schedule of which every volume has a sound backup.
pub fn last_complete_group(all: &[Catalog], schedule: &str) -> Option<Uuid> {
    let (mut counts, mut newest) = (BTreeMap::<Uuid, u32>::new(), None);
    for backup in all.iter().flat_map(|catalog| &catalog.backups) {
        if let Some(group) = backup.label.group
            && backup.label.schedule.as_deref() == Some(schedule)
            && backup.is_sound()
        {
            let count = counts.entry(group.id).or_default();
            *count += 1;
            if *count == group.volumes {
                newest = newest.max(Some((backup.label.taken_unix_ms, group.id)));
            }
        }
    }
    newest.map(|(_, id)| id)
}

fn no_series(name: &str) -> Error {
    Error::new(ErrorKind::NotFound, format!("the store has no backups of {name}"))
        .hint("`cairn backup list` shows the backups.")
}
