//! A catalog: the state of a series after one run.

use std::collections::BTreeMap;

use cairn_proto::codec::{Put, Reader};
use cairn_proto::ids::{ClusterId, VolumeId};
use cairn_proto::level::Level;

use super::names::{ObjectId, RunId, SeriesId, Uuid};
use super::{Checked, Record, demand, put_pairs, take_pairs};
use crate::limits::{BACKUPS_MAX, DAMAGED_OBJECTS_MAX, FIRST_FORMAT};

/// The state of a series after one run.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Catalog {
    /// Its series.
    pub series: SeriesId,
    /// The run that has put it.
    pub run: RunId,
    /// Who may add backups (BK14).
    pub owner: Owner,
    /// The complete backups, in the order in which they were added.
    pub backups: Vec<Backup>,
    /// A backup that can resume (BK7). It can't be restored.
    pub unfinished: Option<Unfinished>,
    /// It has the fields up to this feature level.
    pub(crate) level: Level,
    pub(crate) adopted: Option<Adopted>,
    /// Each damaged object, with the run that has recorded it. A backup of a higher run does not name it (BK12).
    pub(crate) damaged: BTreeMap<ObjectId, RunId>,
}

/// The volume that a series belongs to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Owner {
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its id.
    pub volume: VolumeId,
    /// Its name at the last backup.
    pub name: String,
    /// Its tenant.
    pub tenant: Option<String>,
}

/// The snapshots of several volumes at one instant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Group {
    /// The id that they share.
    pub id: Uuid,
    /// How many they are.
    pub volumes: u32,
}

/// What a backup is of.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Label {
    /// Unique in its series.
    pub name: String,
    /// When the snapshot was taken.
    pub taken_unix_ms: u64,
    /// The snapshot's id. One id must always mean the same bytes.
    pub snapshot: Uuid,
    /// The schedule that made it, and may drop it.
    pub schedule: Option<String>,
    /// Its consistency group.
    pub group: Option<Group>,
}

/// A complete backup.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Backup {
    /// What it is of.
    pub label: Label,
    /// The run that has put its manifest.
    pub run: RunId,
    /// The volume's size.
    pub size_bytes: u64,
    /// Whether the volume was encrypted in its cluster.
    pub encrypted: bool,
    /// What a restore writes.
    pub data_bytes: u64,
    /// What the cluster could not read.
    pub lost_bytes: u64,
    /// The packs and maps that it has added to the store.
    pub uploaded_bytes: u64,
    /// Whether an object that it needs was found damaged.
    pub damaged: bool,
    /// The version of the program that has completed it. Catalogs have it from feature level 2 on.
    pub written_by: Option<String>,
}

/// A backup that has come up to a cursor.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Unfinished {
    /// The snapshot that the part before the cursor shows.
    pub snapshot: Uuid,
    pub(crate) run: RunId,
    /// The first chunk that is not done.
    pub(crate) cursor: u32,
    /// The snapshot that the rest shows, if it shows one.
    pub(crate) base: Option<Uuid>,
    pub(crate) full: bool,
    pub(crate) uploaded_bytes: u64,
}

/// After a take-over: the backup of this run equals this bookmark of the new owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Adopted {
    pub(crate) run: RunId,
    pub(crate) bookmark: Uuid,
}

const WRITERS_LEVEL: Level = Level(2);

impl Catalog {
    pub(crate) fn names_writers(&self) -> bool {
        self.level >= WRITERS_LEVEL
    }
}

/// Series and run are in the object's name, and so in its key.
impl Record for Catalog {
    fn format(&self) -> u32 {
        self.level.0.max(FIRST_FORMAT)
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.put_bytes(&self.owner.cluster.0);
        out.put_u64(self.owner.volume.0);
        self.owner.name.put(out);
        self.owner.tenant.put(out);
        out.put_u32(self.backups.len() as u32);
        self.backups.iter().for_each(|backup| backup.put(out));
        self.unfinished.put(out);
        self.adopted.put(out);
        put_pairs(out, self.damaged.iter());
        if self.names_writers() {
            out.put_u32(self.backups.len() as u32);
            self.backups.iter().for_each(|backup| backup.written_by.put(out));
        }
    }

    fn take(input: &mut Reader<'_>) -> Checked<Self> {
        let mut catalog = Catalog {
            owner: Owner {
                cluster: ClusterId(input.array()?),
                volume: VolumeId(input.u64()?),
                name: Record::take(input)?,
                tenant: Record::take(input)?,
            },
            backups: (0..input.count("backups", BACKUPS_MAX)?)
                .map(|_| Backup::take(input))
                .collect::<Checked<_>>()?,
            unfinished: Record::take(input)?,
            adopted: Record::take(input)?,
            damaged: take_pairs(input, "damaged", DAMAGED_OBJECTS_MAX)?,
            level: Level::FIRST,
            ..Catalog::default()
        };
        if input.remaining() > 0 {
            catalog.level = WRITERS_LEVEL;
            demand(input.u32()? as usize == catalog.backups.len(), "writers")?;
            for backup in &mut catalog.backups {
                backup.written_by = Record::take(input)?;
            }
        }
        Ok(catalog)
    }
}

impl Record for Group {
    fn put(&self, out: &mut Vec<u8>) {
        self.id.put(out);
        out.put_u32(self.volumes);
    }

    fn take(input: &mut Reader<'_>) -> Checked<Self> {
        Ok(Group {
            id: Record::take(input)?,
            volumes: input.u32()?,
        })
    }
}

impl Record for Backup {
    fn put(&self, out: &mut Vec<u8>) {
        self.label.name.put(out);
        out.put_u64(self.label.taken_unix_ms);
        self.label.snapshot.put(out);
        self.label.schedule.put(out);
        self.label.group.put(out);
        self.run.put(out);
        out.put_u64(self.size_bytes);
        out.put_u8(self.encrypted.into());
        out.put_u64(self.data_bytes);
        out.put_u64(self.lost_bytes);
        out.put_u64(self.uploaded_bytes);
        out.put_u8(self.damaged.into());
    }

    fn take(input: &mut Reader<'_>) -> Checked<Self> {
        Ok(Backup {
            label: Label {
                name: Record::take(input)?,
                taken_unix_ms: input.u64()?,
                snapshot: Record::take(input)?,
                schedule: Record::take(input)?,
                group: Record::take(input)?,
            },
            run: Record::take(input)?,
            size_bytes: input.u64()?,
            encrypted: input.bool("encrypted")?,
            data_bytes: input.u64()?,
            lost_bytes: input.u64()?,
            uploaded_bytes: input.u64()?,
            damaged: input.bool("damaged")?,
            written_by: None,
        })
    }
}

impl Record for Unfinished {
    fn put(&self, out: &mut Vec<u8>) {
        self.snapshot.put(out);
        self.run.put(out);
        out.put_u32(self.cursor);
        self.base.put(out);
        out.put_u8(self.full.into());
        out.put_u64(self.uploaded_bytes);
    }

    fn take(input: &mut Reader<'_>) -> Checked<Self> {
        Ok(Unfinished {
            snapshot: Record::take(input)?,
            run: Record::take(input)?,
            cursor: input.u32()?,
            base: Record::take(input)?,
            full: input.bool("full")?,
            uploaded_bytes: input.u64()?,
        })
    }
}

impl Record for Adopted {
    fn put(&self, out: &mut Vec<u8>) {
        self.run.put(out);
        self.bookmark.put(out);
    }

    fn take(input: &mut Reader<'_>) -> Checked<Self> {
        Ok(Adopted {
            run: Record::take(input)?,
            bookmark: Record::take(input)?,
        })
    }
}
