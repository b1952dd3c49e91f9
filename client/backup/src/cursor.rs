//! Positions from which an interrupted restore, verification or comparison continues (rule JC1). A backup needs none,
//! because it commits itself to the store (BK7).

use cairn_proto::codec::{Put as _, Reader};

use crate::format::names::ObjectId;
use crate::format::{FormatResult, Record, invalid};
use crate::limits::{DAMAGED_OBJECTS_MAX, RANGES_MAX};
use crate::{Ranges, RunId, SeriesId};

/// The work that a job has completed. The default value is the start of any job. A job ignores a cursor of another
/// backup, or of another kind of job.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Cursor(pub(crate) Option<(SeriesId, Position)>);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Position {
    Restore(RestorePosition),
    Verify(VerifyPosition),
    /// The backup that `run` has made equals the volume in all chunks below `chunk`.
    Compare {
        run: RunId,
        chunk: u32,
    },
}

/// The part of a backup that is durable in the target volume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct RestorePosition {
    /// The run that has made the backup.
    pub(crate) run: RunId,
    /// Number of complete sections, in the order in which the restore visits them.
    pub(crate) sections: u32,
    /// Number of complete packs in the next section.
    pub(crate) packs: u32,
    pub(crate) written_bytes: u64,
    pub(crate) zeroed: Ranges,
    /// The damaged objects whose data was replaced with zeroes.
    pub(crate) damaged: Vec<ObjectId>,
}

/// The objects of a series that a verification has read.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct VerifyPosition {
    /// The last object that was read. The order is that of `ReachableSet::pop`.
    last: Option<ObjectId>,
    /// The damaged objects up to `last`. The next attempt reads them again, so that it reports them too.
    damaged: Vec<ObjectId>,
}

impl VerifyPosition {
    fn has_passed(&self, id: ObjectId) -> bool {
        let order = |id: ObjectId| (std::cmp::Reverse(id.run), id.item);
        self.last.is_some_and(|last| order(id) <= order(last))
    }

    pub(crate) fn is_known_intact(&self, id: ObjectId) -> bool {
        self.has_passed(id) && !self.damaged.contains(&id)
    }

    /// Moves past the object `id`. The position stays where it is once it can't list more damage.
    pub(crate) fn advance(&mut self, id: ObjectId, is_damaged: bool) {
        if !self.has_passed(id) && self.damaged.len() < DAMAGED_OBJECTS_MAX {
            self.last = Some(id);
            self.damaged.extend(is_damaged.then_some(id));
        }
    }
}

impl Cursor {
    /// Encodes the cursor, so that another process can continue the job.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        if let Some((series, position)) = &self.0 {
            series.to_string().put(&mut out);
            position.put(&mut out);
        }
        out
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes). Any other bytes, such as those of a newer version, give the
    /// start of the job.
    pub fn from_bytes(bytes: &[u8]) -> Cursor {
        let mut input = Reader::new(bytes);
        let series = String::take(&mut input).ok().and_then(|text| text.parse().ok());
        let position = Position::take(&mut input).ok();
        Cursor(series.zip(position).filter(|_| input.finish().is_ok()))
    }

    /// Returns the run that has made the backup, if this is the cursor of a restore.
    pub fn restored_run(&self) -> Option<RunId> {
        match &self.0 {
            Some((_, Position::Restore(position))) => Some(position.run),
            _ => None,
        }
    }
}

impl Record for Position {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Position::Restore(position) => {
                out.put_u8(1);
                position.run.put(out);
                out.put_u32(position.sections);
                out.put_u32(position.packs);
                out.put_u64(position.written_bytes);
                out.put_u64(position.zeroed.bytes);
                out.put_u32(position.zeroed.first.len() as u32);
                for range in &position.zeroed.first {
                    out.put_u64(range.start);
                    out.put_u64(range.end);
                }
                put_objects(out, &position.damaged);
            }
            Position::Verify(position) => {
                out.put_u8(2);
                position.last.put(out);
                put_objects(out, &position.damaged);
            }
            Position::Compare { run, chunk } => {
                out.put_u8(3);
                run.put(out);
                out.put_u32(*chunk);
            }
        }
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        Ok(match input.u8()? {
            1 => Position::Restore(RestorePosition {
                run: Record::take(input)?,
                sections: input.u32()?,
                packs: input.u32()?,
                written_bytes: input.u64()?,
                zeroed: Ranges {
                    bytes: input.u64()?,
                    first: (0..input.count("ranges", RANGES_MAX)?)
                        .map(|_| Ok(input.u64()?..input.u64()?))
                        .collect::<FormatResult<_>>()?,
                },
                damaged: take_objects(input)?,
            }),
            2 => Position::Verify(VerifyPosition {
                last: Record::take(input)?,
                damaged: take_objects(input)?,
            }),
            3 => Position::Compare {
                run: Record::take(input)?,
                chunk: input.u32()?,
            },
            _ => return Err(invalid("position")),
        })
    }
}

fn put_objects(out: &mut Vec<u8>, objects: &[ObjectId]) {
    out.put_u32(objects.len() as u32);
    objects.iter().for_each(|id| id.put(out));
}

fn take_objects(input: &mut Reader<'_>) -> FormatResult<Vec<ObjectId>> {
    (0..input.count("objects", DAMAGED_OBJECTS_MAX)?)
        .map(|_| ObjectId::take(input))
        .collect()
}
