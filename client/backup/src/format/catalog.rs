//! The catalog object, which lists all backups of a series (one volume's backups in one store). Each change to the
//! series, called a run, writes a new catalog.

use std::collections::BTreeMap;

use cairn_proto::codec::{Put, Reader};
use cairn_proto::ids::{ClusterId, VolumeId};
use cairn_proto::level::Level;

use super::names::{ObjectId, RunId, SeriesId, Uuid};
use super::{FormatResult, Record, invalid, put_pairs, take_pairs};
use crate::limits::{BACKUPS_MAX, DAMAGED_OBJECTS_MAX, FIRST_FORMAT};
use crate::owners::FormerOwner;

/// The list of all backups of one volume in a store (a series). Catalogs are immutable: every change to the series,
/// such as adding or deleting a backup, writes a new one.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Catalog {
    /// Id of the backup series (all backups of one volume in the store) that this catalog describes.
    pub series: SeriesId,
    /// Id of the commit, such as a backup or a deletion, that wrote this version of the volume's list of backups.
    pub run: RunId,
    /// The only volume that is allowed to add backups to this catalog (BK14).
    pub owner: Owner,
    /// The complete backups, in the order in which they were added.
    pub backups: Vec<Backup>,
    /// An incomplete backup that can be resumed (BK7) but not restored.
    pub unfinished: Option<UnfinishedBackup>,
    /// Format version of this catalog, expressed as a cluster feature level. Determines which fields its encoding
    /// contains.
    pub(crate) level: Level,
    pub(crate) adopted: Option<Adoption>,
    /// Known damaged objects, each with the id of the catalog update that recorded the damage. Backups made after that
    /// update do not reference the object (BK12).
    pub(crate) damaged: BTreeMap<ObjectId, RunId>,
    /// The earlier owners that have made listed backups, oldest first.
    pub(crate) former_owners: Vec<FormerOwner>,
}

/// The volume that owns a backup series (one volume's backup history in a store), and alone may add backups to it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Owner {
    /// Id of the cluster that contains the volume.
    pub cluster: ClusterId,
    /// Name of that cluster at the time of the volume's last backup.
    pub cluster_name: String,
    /// Id of the volume.
    pub volume: VolumeId,
    /// Name of the volume at the time of the last backup.
    pub name: String,
    /// Tenant that the volume belongs to, if any.
    pub tenant: Option<String>,
}

/// A consistency group: snapshots of several volumes taken at the same instant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Group {
    /// Id shared by all snapshots of the consistency group.
    pub id: Uuid,
    /// Number of volumes in the consistency group.
    pub volumes: u32,
}

/// Name of a backup, and the identity of the snapshot that it was made from.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Label {
    /// Name of the backup, unique among the backups of its volume in the store.
    pub name: String,
    /// Time at which the snapshot was taken, in Unix milliseconds.
    pub taken_unix_ms: u64,
    /// Id of the snapshot. The same id must always refer to the same content.
    pub snapshot: Uuid,
    /// Name of the schedule that created the backup and whose retention may drop it. `None` for a manual backup.
    pub schedule: Option<String>,
    /// Consistency group that the snapshot belongs to, if any.
    pub group: Option<Group>,
    /// Name of the VM, if a schedule has backed up its volumes as a set.
    pub set: Option<String>,
}

/// The catalog entry of a complete backup.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Backup {
    /// Name of the backup and identity of its snapshot.
    pub label: Label,
    /// Id of the commit that completed this backup. The name of the backup's top-level index object is derived from it.
    pub run: RunId,
    /// Size of the volume in bytes.
    pub size_bytes: u64,
    /// Whether the volume was encrypted in its cluster.
    pub encrypted: bool,
    /// Bytes of data in the backup, which is the amount that a restore writes.
    pub data_bytes: u64,
    /// Bytes that are missing from the backup because the cluster could not read them.
    pub lost_bytes: u64,
    /// Total size in bytes of the block data objects (packs) and block maps that this backup added to the store.
    pub uploaded_bytes: u64,
    /// Whether an object that this backup needs was found to be damaged.
    pub damaged: bool,
    /// Version of the Cairn program that completed the backup. `None` if unknown.
    pub written_by: Option<String>,
    /// Whether all backups of this backup's set have succeeded. The volume's next scheduled backup sets it.
    pub set_state: SetState,
}

/// What a catalog knows about the set of one of its backups.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SetState {
    /// The set is incomplete or was still running, or the backup belongs to no set.
    #[default]
    Incomplete = 0,
    /// The backups of all volumes of the set have succeeded.
    Complete = 1,
    /// The cluster had no record of the backup when it made the next one, for example after a recovery of its metadata.
    Unknown = 2,
}

/// Saved progress of an incomplete backup, from which it can resume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct UnfinishedBackup {
    /// Id of the snapshot being backed up. The volume's chunks before `cursor` have already been copied from it.
    pub snapshot: Uuid,
    pub(crate) run: RunId,
    /// Index of the first chunk that has not been backed up yet.
    pub(crate) cursor: u32,
    /// Id of the snapshot that this incremental backup started from. The backup's chunks from `cursor` on still hold
    /// that snapshot's data. `None` if they match no single snapshot.
    pub(crate) base: Option<Uuid>,
    pub(crate) full: bool,
    pub(crate) uploaded_bytes: u64,
}

/// Record that lets a volume continue another volume's backups incrementally after taking them over. States that the
/// existing backup `run` has the same content as the new volume had at `bookmark`, so only blocks changed since then
/// need uploading.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Adoption {
    pub(crate) run: RunId,
    pub(crate) bookmark: Uuid,
}

/// Binary encoding of a volume's list of backups. Omits the `series` and `run` fields: they are part of the stored
/// object's name, and are authenticated because the object's encryption key is derived from that name.
impl Record for Catalog {
    fn format(&self) -> u32 {
        self.level.0.max(FIRST_FORMAT)
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.put_bytes(&self.owner.cluster.0);
        self.owner.cluster_name.put(out);
        out.put_u64(self.owner.volume.0);
        self.owner.name.put(out);
        self.owner.tenant.put(out);
        out.put_u32(self.backups.len() as u32);
        self.backups.iter().for_each(|backup| backup.put(out));
        self.unfinished.put(out);
        self.adopted.put(out);
        put_pairs(out, self.damaged.iter());
        out.put_u32(self.former_owners.len() as u32);
        self.former_owners.iter().for_each(|owner| owner.put(out));
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        Ok(Catalog {
            owner: Owner {
                cluster: ClusterId(input.array()?),
                cluster_name: Record::take(input)?,
                volume: VolumeId(input.u64()?),
                name: Record::take(input)?,
                tenant: Record::take(input)?,
            },
            backups: (0..input.count("backups", BACKUPS_MAX)?)
                .map(|_| Backup::take(input))
                .collect::<FormatResult<_>>()?,
            unfinished: Record::take(input)?,
            adopted: Record::take(input)?,
            damaged: take_pairs(input, "damaged", DAMAGED_OBJECTS_MAX)?,
            former_owners: (0..input.count("former owners", BACKUPS_MAX)?)
                .map(|_| FormerOwner::take(input))
                .collect::<FormatResult<_>>()?,
            level: Level::FIRST,
            ..Catalog::default()
        })
    }
}

impl Record for Group {
    fn put(&self, out: &mut Vec<u8>) {
        self.id.put(out);
        out.put_u32(self.volumes);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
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
        self.label.set.put(out);
        self.run.put(out);
        out.put_u64(self.size_bytes);
        out.put_u8(self.encrypted.into());
        out.put_u64(self.data_bytes);
        out.put_u64(self.lost_bytes);
        out.put_u64(self.uploaded_bytes);
        out.put_u8(self.damaged.into());
        self.written_by.put(out);
        out.put_u8(self.set_state as u8);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        Ok(Backup {
            label: Label {
                name: Record::take(input)?,
                taken_unix_ms: input.u64()?,
                snapshot: Record::take(input)?,
                schedule: Record::take(input)?,
                group: Record::take(input)?,
                set: Record::take(input)?,
            },
            run: Record::take(input)?,
            size_bytes: input.u64()?,
            encrypted: input.bool("encrypted")?,
            data_bytes: input.u64()?,
            lost_bytes: input.u64()?,
            uploaded_bytes: input.u64()?,
            damaged: input.bool("damaged")?,
            written_by: Record::take(input)?,
            set_state: match input.u8()? {
                0 => SetState::Incomplete,
                1 => SetState::Complete,
                2 => SetState::Unknown,
                _ => return Err(invalid("set state")),
            },
        })
    }
}

impl Record for UnfinishedBackup {
    fn put(&self, out: &mut Vec<u8>) {
        self.snapshot.put(out);
        self.run.put(out);
        out.put_u32(self.cursor);
        self.base.put(out);
        out.put_u8(self.full.into());
        out.put_u64(self.uploaded_bytes);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        Ok(UnfinishedBackup {
            snapshot: Record::take(input)?,
            run: Record::take(input)?,
            cursor: input.u32()?,
            base: Record::take(input)?,
            full: input.bool("full")?,
            uploaded_bytes: input.u64()?,
        })
    }
}

impl Record for Adoption {
    fn put(&self, out: &mut Vec<u8>) {
        self.run.put(out);
        self.bookmark.put(out);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        Ok(Adoption {
            run: Record::take(input)?,
            bookmark: Record::take(input)?,
        })
    }
}
