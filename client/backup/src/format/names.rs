//! Ids and object names in a backup store. Each id has exactly one valid spelling; an object with any other name is
//! foreign and is never deleted.

use std::fmt;
use std::str::FromStr;

use cairn_proto::codec::{Put, Reader};
use cairn_proto::ids::{ClusterId, VolumeId};

use super::{FormatResult, Record, ensure, invalid};
use crate::limits::RUN_NUMBER_MAX;
use crate::{Error, ErrorKind, Result};

/// The id of a store, a snapshot or a consistency group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Uuid(pub [u8; 16]);

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        ClusterId(self.0).fmt(f)
    }
}

impl FromStr for Uuid {
    type Err = Error;

    fn from_str(text: &str) -> Result<Uuid> {
        parse_canonical(text, "UUID", || Some(Uuid(text.parse::<ClusterId>().ok()?.0)))
    }
}

impl Record for Uuid {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_bytes(&self.0);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        Ok(Uuid(input.array()?))
    }
}

/// Id of a series (all backups of one volume in a store), derived from the volume that first owned it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct SeriesId {
    /// Id of the cluster containing the volume for which this backup series was created. Stays unchanged if another
    /// volume takes the series over.
    pub cluster: ClusterId,
    /// Id of the volume for which this backup series was created. Zero for backups of the cluster's metadata.
    pub volume: VolumeId,
}

impl fmt::Display for SeriesId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.cluster, self.volume)
    }
}

impl FromStr for SeriesId {
    type Err = Error;

    fn from_str(text: &str) -> Result<SeriesId> {
        parse_canonical(text, "backup series id", || {
            let (cluster, volume) = text.rsplit_once('-')?;
            Some(SeriesId {
                cluster: cluster.parse().ok()?,
                volume: VolumeId(volume.parse().ok()?),
            })
        })
    }
}

/// Id of one change to a volume's backups in a store, such as a backup or a deletion. Part of the name of every object
/// that the change writes. Ids sort in the same order as their text form.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct RunId {
    /// Sequence number of this change to a volume's backups: one more than the highest number known when the change
    /// started.
    pub number: u64,
    /// Random bytes that keep the id unique when concurrent jobs pick the same `number`, so that they never overwrite
    /// each other's objects (BK3).
    pub random: [u8; 16],
}

impl RunId {
    pub(crate) fn begin_name(self, series: SeriesId) -> String {
        format!("{series}/log/{self}.begin")
    }

    pub(crate) fn catalog_name(self, series: SeriesId) -> String {
        format!("{series}/log/{self}.catalog")
    }

    pub(crate) fn object(self, item: Item) -> ObjectId {
        ObjectId { run: self, item }
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010}-{:032x}", self.number, u128::from_be_bytes(self.random))
    }
}

impl FromStr for RunId {
    type Err = Error;

    fn from_str(text: &str) -> Result<RunId> {
        parse_canonical(text, "backup run id", || {
            let (number, random) = text.split_once('-')?;
            Some(RunId {
                number: number.parse().ok().filter(|number| *number <= RUN_NUMBER_MAX)?,
                random: u128::from_str_radix(random, 16).ok()?.to_be_bytes(),
            })
        })
    }
}

impl Record for RunId {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.number);
        out.put_bytes(&self.random);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        let number = input.u64()?;
        let random = input.array()?;
        ensure(number <= RUN_NUMBER_MAX, "run")?;
        Ok(RunId { number, random })
    }
}

/// Kind and number of a stored object. Distinguishes the objects that a backup uploads for one commit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Item {
    Manifest,
    /// The block map of the volume's 64 GiB section with this number.
    Map(u32),
    Pack(u32),
}

/// Identifies one of the objects that backups consist of: a top-level index, a block map or a data object. These are
/// stored in the `data/` folder of a volume's backups.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ObjectId {
    pub(crate) run: RunId,
    pub(crate) item: Item,
}

impl ObjectId {
    pub(crate) fn name(self, series: SeriesId) -> String {
        let run = self.run;
        match self.item {
            Item::Manifest => format!("{series}/data/{run}/manifest"),
            Item::Map(section) => format!("{series}/data/{run}/{section}.map"),
            Item::Pack(number) => format!("{series}/data/{run}/{number}.pack"),
        }
    }

    pub(crate) fn from_name(series: SeriesId, name: &str) -> Option<ObjectId> {
        let mut parts = name.rsplit('/');
        let item = match parts.next()?.split_once('.') {
            None => Item::Manifest,
            Some((section, "map")) => Item::Map(section.parse().ok()?),
            Some((number, _)) => Item::Pack(number.parse().ok()?),
        };
        let run = parts.next()?.parse().ok()?;
        Some(ObjectId { run, item }).filter(|id| id.name(series) == name)
    }
}

impl Record for ObjectId {
    fn put(&self, out: &mut Vec<u8>) {
        let (kind, number) = match self.item {
            Item::Manifest => (0, 0),
            Item::Map(section) => (1, section),
            Item::Pack(number) => (2, number),
        };
        self.run.put(out);
        out.put_u8(kind);
        out.put_u32(number);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        Ok(RunId::take(input)?.object(match (input.u8()?, input.u32()?) {
            (0, 0) => Item::Manifest,
            (1, section) => Item::Map(section),
            (2, number) => Item::Pack(number),
            _ => return Err(invalid("object")),
        }))
    }
}

fn parse_canonical<T: fmt::Display>(text: &str, what: &str, parse: impl FnOnce() -> Option<T>) -> Result<T> {
    let id = parse().filter(|id| id.to_string() == text);
    id.ok_or_else(|| Error::new(ErrorKind::Usage, format!("`{text}` is not a valid {what}")))
}
