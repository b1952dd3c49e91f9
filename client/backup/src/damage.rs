//! Finds damaged objects in a backup store, determines which backups they affect, and records them so that later
//! backups do not reuse them (BK12).

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use crate::cursor::{Cursor, Position, VerifyPosition};
use crate::error::join_truncated;
use crate::fetch::SeriesFolder;
use crate::format::manifest::Section;
use crate::format::map::Map;
use crate::format::names::{Item, ObjectId};
use crate::format::{FormatError, pack};
use crate::limits::{DAMAGED_OBJECTS_MAX, RANGES_MAX, STORE_REQUESTS_MAX};
use crate::reachable::ReachableSet;
use crate::window::Window;
use crate::{Backup, Catalog, Error, ErrorKind, Phase, Progress, Result, Series, Store, VolumeInfo};

/// A summary of byte ranges of a volume: the first few ranges, and the total size of all.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ranges {
    /// The first ranges that were added, at most [`RANGES_MAX`].
    pub first: Vec<Range<u64>>,
    /// Total size in bytes of all ranges, including those not listed in `first`.
    pub bytes: u64,
}

impl Ranges {
    pub(crate) fn add(&mut self, range: Range<u64>) {
        self.bytes += range.end - range.start;
        let has_room = self.first.len() < RANGES_MAX;
        match self.first.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ if has_room && !range.is_empty() => self.first.push(range),
            _ => {}
        }
    }

    pub(crate) fn append(&mut self, other: Ranges) {
        let bytes = self.bytes + other.bytes;
        other.first.into_iter().for_each(|range| self.add(range));
        self.bytes = bytes;
    }
}

impl From<Range<u64>> for Ranges {
    fn from(range: Range<u64>) -> Ranges {
        let mut ranges = Ranges::default();
        ranges.add(range);
        ranges
    }
}

impl fmt::Display for Ranges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} bytes at {}",
            self.bytes,
            join_truncated(self.first.iter().map(|range| format!("{range:?}")))
        )
    }
}

/// A damaged object in a backup store, and the backups that it affects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damage {
    /// Name of the object in the store.
    pub object: String,
    /// Human-readable description of the damage.
    pub reason: String,
    /// Names of the complete backups that need the object, newest first. Empty if only an unfinished backup needs it.
    pub backups: Vec<String>,
    /// Byte ranges of the volume that the damage affects in the newest backup that needs the object.
    pub ranges: Ranges,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "backup object {} is damaged: {}. ", self.object, self.reason)?;
        match &self.backups[..] {
            [] => write!(f, "Only an unfinished backup is affected"),
            backups => write!(
                f,
                "It affects up to {} of backup {}",
                self.ranges,
                join_truncated(backups)
            ),
        }
    }
}

/// Result of [`Store::verify`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VerifyReport {
    /// Number of backups checked.
    pub backups: u64,
    /// Number of objects checked.
    pub objects: u64,
    /// Total size in bytes of the checked objects.
    pub read_bytes: u64,
    /// Bytes that are missing because the cluster could not read them at backup time, summed over the checked backups.
    pub lost_bytes: u64,
    /// The damaged objects found. Pass them to [`Store::record_damage`].
    pub damage: Vec<Damage>,
}

impl VerifyReport {
    /// Converts the verification report to a result: fails with [`ErrorKind::Damaged`] if any object is damaged, or if
    /// any backup lacks blocks that were unreadable when it was made.
    pub fn check(&self) -> Result<()> {
        let what = match &self.damage[..] {
            [] if self.lost_bytes == 0 => return Ok(()),
            [] => format!(
                "the backups are missing {} bytes that were unreadable in the cluster at backup time",
                self.lost_bytes
            ),
            [one] => one.to_string(),
            [first, ..] => format!("{first}. In total, {} objects are damaged", self.damage.len()),
        };
        Err(Error::new(ErrorKind::Damaged, what)
            .hint("Create a new backup. Use `--skip-damaged` to restore the intact parts of a damaged backup."))
    }
}

impl Store {
    /// Reads and checks every byte needed by the backup `name`, or by all backups in `catalog` if `name` is `None`.
    /// Starts at the cursor of `progress`. Does not modify the store.
    pub async fn verify(&self, catalog: &Catalog, name: Option<&str>, progress: &Progress) -> Result<VerifyReport> {
        let backups = match name {
            Some(name) => std::slice::from_ref(catalog.find(name)?),
            None => &catalog.backups[..],
        };
        let folder = self.folder(catalog.series);
        let mut needed = ReachableSet::default();
        let runs = backups.iter().map(|backup| backup.run).collect();
        needed.add(folder, runs).await?;
        let mut verified = VerifyReport {
            backups: backups.len() as u64,
            read_bytes: needed.bytes(),
            lost_bytes: backups
                .iter()
                .fold(0, |sum, backup| backup.lost_bytes.saturating_add(sum)),
            ..VerifyReport::default()
        };
        progress.enter(Phase::Verifying, 0, verified.read_bytes);
        let mut position = match progress.position_in(catalog.series) {
            Some(Position::Verify(position)) => position,
            _ => VerifyPosition::default(),
        };
        let mut gets = Window::new(STORE_REQUESTS_MAX);
        loop {
            while gets.has_room()
                && let Some((id, length)) = needed.pop()
            {
                // Another job may have recorded damage since the earlier attempt read the object.
                if position.is_known_intact(id) && !catalog.damaged.contains_key(&id) {
                    verified.objects += 1;
                    progress.status().done_bytes += u64::from(length);
                    continue;
                }
                gets.push(length.into(), async move {
                    Ok((id, length, folder.check_object(id, length).await?))
                });
            }
            let Some((id, length, error)) = gets.next().await? else {
                break;
            };
            position.advance(id, error.is_some());
            progress.set_position(catalog.series, Position::Verify(position.clone()));
            if let Some(error) = error {
                needed.record_damage(id, error);
            }
            verified.objects += 1;
            progress.status().done_bytes += u64::from(length);
            progress.status().transferred_bytes += u64::from(length);
        }
        verified.damage = folder.locate(catalog, &needed.damaged).await?;
        progress.set_cursor(Cursor::default());
        Ok(verified)
    }

    /// Records `damage` in the catalog (list of backups) of `series`, so that the next backup uploads the affected
    /// blocks again. Returns the new catalog, or `None` if all the damage was already recorded.
    pub async fn record_damage(&self, series: Series, damage: &[Damage]) -> Result<Option<Catalog>> {
        let ids: Vec<ObjectId> = damage
            .iter()
            .filter_map(|one| ObjectId::from_name(series.id, &one.object))
            .collect();
        let is_hit = |backup: &Backup| damage.iter().any(|one| one.backups.contains(&backup.label.name));
        let is_known = |catalog: Catalog| {
            // A full list implicitly covers all objects of the backups that are marked as damaged.
            let is_full = catalog.damaged.len() == DAMAGED_OBJECTS_MAX && catalog.unfinished.is_none();
            (is_full || ids.iter().all(|id| catalog.damaged.contains_key(id)))
                && catalog.backups.iter().all(|backup| backup.damaged || !is_hit(backup))
        };
        if ids.is_empty() || self.catalog(series).await?.is_none_or(is_known) {
            return Ok(None);
        }
        let record = |catalog: &mut Catalog| {
            let run = catalog.run;
            catalog.damaged.extend(ids.iter().map(|id| (*id, run)));
            if catalog.damaged.len() >= DAMAGED_OBJECTS_MAX {
                // The list has overflowed. Stamp all entries with this run, so that it stays full for as long as any
                // current backup exists.
                let newest = catalog.damaged.keys().rev().take(DAMAGED_OBJECTS_MAX);
                catalog.damaged = newest.map(|id| (*id, run)).collect();
            }
            for backup in &mut catalog.backups {
                backup.damaged |= is_hit(backup);
            }
            // Restart the unfinished backup, because the damage may be in the part that is already done.
            if let Some(unfinished) = &mut catalog.unfinished {
                (unfinished.cursor, unfinished.base) = (0, None);
            }
            Ok(())
        };
        self.change(series, &record).await.map(Some)
    }

    /// Withdraws the damage that `verified` records, after [`verify`](Self::verify) has found all backups of that
    /// catalog intact: the objects have been put back, or are readable again. Keeps records that were added since.
    pub async fn clear_damage(&self, series: Series, verified: &Catalog) -> Result<()> {
        // A verification does not read an unfinished backup, which may need a recorded object.
        if verified.unfinished.is_some() || verified.backups.iter().all(|backup| !backup.damaged) {
            return Ok(());
        }
        let clear = |catalog: &mut Catalog| {
            if catalog.damaged == verified.damaged && catalog.manifests() == verified.manifests() {
                catalog.damaged.clear();
                catalog.backups.iter_mut().for_each(|backup| backup.damaged = false);
            }
            Ok(())
        };
        self.change(series, &clear).await.map(drop)
    }
}

impl SeriesFolder<'_> {
    async fn check_object(self, id: ObjectId, length: u32) -> Result<Option<FormatError>> {
        // Manifests have already been read in full to find the objects that they reference.
        if id.item == Item::Manifest {
            return Ok(None);
        }
        let checked = self.get_tail(id, 0, length).await?.and_then(|object| match id.item {
            Item::Map(section) => Map::open(&object, section)?.check(u64::MAX),
            _ => pack::check(&object, &self.store.key),
        });
        Ok(checked.err())
    }

    /// Finds the backups and volume ranges affected by each damaged object in `flaws`. Objects that no backup in
    /// `catalog` needs are omitted.
    pub(crate) async fn locate(
        self,
        catalog: &Catalog,
        flaws: &BTreeMap<ObjectId, FormatError>,
    ) -> Result<Vec<Damage>> {
        if flaws.is_empty() {
            return Ok(Vec::new());
        }
        let mut found = BTreeMap::new();
        let mut sections = BTreeMap::new();
        for run in catalog.manifests().into_iter().rev() {
            let backup = catalog.backups.iter().find(|backup| backup.run == run);
            let mut note = |id: ObjectId, error: FormatError, ranges: &Ranges| {
                let damage = found.entry(id).or_insert_with(|| Damage {
                    object: id.name(self.series),
                    reason: error.to_string(),
                    backups: Vec::new(),
                    ranges: Ranges::default(),
                });
                if damage.backups.is_empty() {
                    damage.ranges = ranges.clone();
                }
                damage.backups.extend(backup.map(|backup| backup.label.name.clone()));
            };
            let id = run.object(Item::Manifest);
            let manifest = match (flaws.get(&id).copied(), self.manifest(run).await?) {
                (None, Ok((manifest, _))) => manifest,
                (Some(error), _) | (_, Err(error)) => {
                    note(id, error, &(0..backup.map_or(0, |backup| backup.size_bytes)).into());
                    continue;
                }
            };
            for (number, section) in manifest.sections {
                if sections.get(&number).is_none_or(|(known, _)| *known != section) {
                    sections.insert(
                        number,
                        (
                            section,
                            self.damage_in_section(&manifest.volume, number, section, flaws).await?,
                        ),
                    );
                }
                sections[&number]
                    .1
                    .iter()
                    .for_each(|(id, error, ranges)| note(*id, *error, ranges));
            }
        }
        Ok(found.into_values().collect())
    }

    /// Returns the objects in `flaws` that hold the block map or data of the volume's 64 GiB section `number`, each
    /// with the volume ranges that its damage affects.
    async fn damage_in_section(
        self,
        volume: &VolumeInfo,
        number: u32,
        section: Section,
        flaws: &BTreeMap<ObjectId, FormatError>,
    ) -> Result<Vec<(ObjectId, FormatError, Ranges)>> {
        let id = section.run.object(Item::Map(number));
        let entire_section = |error| vec![(id, error, volume.bytes_of(number).into())];
        let packs = match (flaws.get(&id).copied(), self.map_index(number, section).await?) {
            (None, Ok(index)) => index.packs,
            (Some(error), _) | (_, Err(error)) => return Ok(entire_section(error)),
        };
        let mut hits = BTreeMap::new();
        for (place, pack) in packs {
            hits.extend(
                flaws
                    .get(&pack.id())
                    .map(|error| (place, (pack.id(), *error, Ranges::default()))),
            );
        }
        if hits.is_empty() {
            return Ok(Vec::new());
        }
        let visited = self.map(number, section).await?.and_then(|map| {
            map.visit(volume.size_bytes, |bytes, place| {
                if let Some((_, _, ranges)) = hits.get_mut(&place) {
                    ranges.add(bytes);
                }
            })
        });
        Ok(hits
            .into_values()
            .chain(visited.err().into_iter().flat_map(entire_section))
            .collect())
    }
}
