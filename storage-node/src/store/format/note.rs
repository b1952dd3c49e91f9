//! Notes: bytes that the store keeps for its host, and does not read. The layout is in DESIGN.md, "Notes".

use bytes::Bytes;
use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{ClusterIncarnation, GroupId, GroupIndex, Revision, VolumeId};
use cairn_proto::level::Level;

use crate::store::limits::NOTE_BYTES_MAX;

/// What a note is about. It says how long the note lives.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Subject {
    /// The cluster's incarnation card. The note stays for ever.
    Cluster,
    /// A volume's descriptor. The note goes with the volume's seal.
    Volume(VolumeId),
    /// A group's configuration. The note comes and goes with the replica.
    Group(GroupId),
    /// A page of the list of revoked keys. The note stays for ever.
    Revoked(u8),
    /// Which node has served the device last, as text. The note stays for ever.
    Server,
}

/// Bytes, and how new they are. The default is no note.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Note {
    /// The note of the higher incarnation is newer.
    pub incarnation: ClusterIncarnation,
    /// Within one incarnation the higher revision is newer. For a group the replica's epoch counts instead.
    pub revision: Revision,
    /// At most [`NOTE_BYTES_MAX`].
    pub bytes: Bytes,
}

impl Subject {
    pub(crate) const BYTES: usize = 12;

    /// The feature level that a device needs for such a note.
    pub fn level(self) -> Level {
        match self {
            Subject::Cluster | Subject::Volume(_) | Subject::Group(_) | Subject::Revoked(_) => Level::FIRST,
            Subject::Server => Level(2),
        }
    }

    pub(crate) fn encode(self, out: &mut impl Put) {
        let (kind, volume, index) = match self {
            Subject::Cluster => (0, 0, 0),
            Subject::Revoked(page) => (3, 0, page),
            Subject::Server => (4, 0, 0),
            Subject::Volume(volume) => (1, volume.0, 0),
            Subject::Group(group) => (2, group.volume.0, group.index.0),
        };
        out.put_u64(volume);
        out.put_bytes(&[index, kind, 0, 0]);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Subject, DecodeError> {
        match (VolumeId(reader.u64()?), reader.array()?) {
            (VolumeId(0), [0, 0, 0, 0]) => Ok(Subject::Cluster),
            (VolumeId(0), [page, 3, 0, 0]) => Ok(Subject::Revoked(page)),
            (VolumeId(0), [0, 4, 0, 0]) => Ok(Subject::Server),
            (volume, [0, 1, 0, 0]) => Ok(Subject::Volume(volume)),
            (volume, [index, 2, 0, 0]) => Ok(Subject::Group(GroupId {
                volume,
                index: GroupIndex(index),
            })),
            _ => Err(DecodeError::Invalid("subject")),
        }
    }
}

impl Note {
    pub(crate) const HEAD_BYTES: usize = 16;

    /// Whether this note may not replace the other one.
    pub fn is_older_than(&self, other: &Note) -> bool {
        (self.incarnation, self.revision) < (other.incarnation, other.revision)
    }

    /// What the bytes stand for; `None` if `decode` refuses them.
    pub fn read<T>(&self, decode: impl FnOnce(&mut Reader<'_>) -> Result<T, DecodeError>) -> Option<T> {
        decode(&mut Reader::new(&self.bytes)).ok()
    }

    pub(crate) fn encoded_bytes(&self) -> usize {
        Note::HEAD_BYTES + self.bytes.len()
    }

    pub(crate) fn encode(&self, out: &mut impl Put) {
        out.put_u64(self.incarnation.0);
        out.put_u32(self.revision.0);
        out.put_u32(self.bytes.len() as u32);
        out.put_bytes(&self.bytes);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Note, DecodeError> {
        let (incarnation, revision) = (ClusterIncarnation(reader.u64()?), Revision(reader.u32()?));
        let length = reader.count("note", NOTE_BYTES_MAX)?;
        let bytes = Bytes::copy_from_slice(reader.bytes(length)?);
        Ok(Note {
            incarnation,
            revision,
            bytes,
        })
    }
}
