//! Notes: small metadata blobs that the store persists for its owner without interpreting them. The layout is in
//! DESIGN.md, "Notes".

use bytes::Bytes;
use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{ClusterIncarnation, GroupId, GroupIndex, Revision, VolumeId};
use cairn_proto::level::Level;

use crate::store::limits::NOTE_BYTES_MAX;

/// Key under which a note (an opaque metadata blob) is stored. It also determines the note's lifetime.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum NoteSubject {
    /// The signed certificate that states the cluster's incarnation, a number that increases with each disaster
    /// recovery of the cluster's metadata. The device keeps it permanently.
    Cluster,
    /// A volume's descriptor: its name, size, key and settings. The device keeps it until it removes the volume's seal,
    /// its record of the volume's latest writer generation.
    Volume(VolumeId),
    /// The configuration of a replication group. It is stored and removed together with this device's replica of the
    /// group.
    Group(GroupId),
    /// A page of the list of revoked keys, by page number. This note is kept permanently.
    Revoked(u8),
    /// Text that names the node that last served the device. This note is kept permanently.
    Server,
    /// The record of [`Level::TEST_ONLY`]: a second copy of `Server`.
    TestOnly,
}

/// A versioned metadata blob that the store persists without interpreting it. The default value means no note.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Note {
    /// Number that increases with each disaster recovery of the cluster's metadata. A note with a higher value is
    /// newer, whatever its `revision`.
    pub incarnation: ClusterIncarnation,
    /// Revision of the stored metadata: of two notes with equal `incarnation`, the one with the higher revision is
    /// newer. Notes that hold a group's configuration are ordered by the replica's epoch instead.
    pub revision: Revision,
    /// Opaque content, at most [`NOTE_BYTES_MAX`] bytes.
    pub bytes: Bytes,
}

impl NoteSubject {
    pub(crate) const BYTES: usize = 12;

    /// Returns the minimum on-disk feature level that a device needs in order to store this kind of metadata blob.
    pub fn level(self) -> Level {
        match self {
            NoteSubject::Cluster
            | NoteSubject::Volume(_)
            | NoteSubject::Group(_)
            | NoteSubject::Revoked(_)
            | NoteSubject::Server => Level::FIRST,
            NoteSubject::TestOnly => Level::TEST_ONLY,
        }
    }

    pub(crate) fn encode(self, out: &mut impl Put) {
        let (kind, volume, index) = match self {
            NoteSubject::Cluster => (0, 0, 0),
            NoteSubject::Revoked(page) => (3, 0, page),
            NoteSubject::Server => (4, 0, 0),
            NoteSubject::TestOnly => (255, 0, 0),
            NoteSubject::Volume(volume) => (1, volume.0, 0),
            NoteSubject::Group(group) => (2, group.volume.0, group.index.0),
        };
        out.put_u64(volume);
        out.put_bytes(&[index, kind, 0, 0]);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<NoteSubject, DecodeError> {
        match (VolumeId(reader.u64()?), reader.array()?) {
            (VolumeId(0), [0, 0, 0, 0]) => Ok(NoteSubject::Cluster),
            (VolumeId(0), [page, 3, 0, 0]) => Ok(NoteSubject::Revoked(page)),
            (VolumeId(0), [0, 4, 0, 0]) => Ok(NoteSubject::Server),
            (VolumeId(0), [0, 255, 0, 0]) => Ok(NoteSubject::TestOnly),
            (volume, [0, 1, 0, 0]) => Ok(NoteSubject::Volume(volume)),
            (volume, [index, 2, 0, 0]) => Ok(NoteSubject::Group(GroupId {
                volume,
                index: GroupIndex(index),
            })),
            _ => Err(DecodeError::Invalid("subject")),
        }
    }
}

impl Note {
    pub(crate) const HEAD_BYTES: usize = 16;

    /// Whether this note is older than `other`, and so must not replace it.
    pub fn is_older_than(&self, other: &Note) -> bool {
        (self.incarnation, self.revision) < (other.incarnation, other.revision)
    }

    /// Decodes the note's content with `decode`. Returns `None` if that fails.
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
        let incarnation = ClusterIncarnation(reader.u64()?);
        let revision = Revision(reader.u32()?);
        let length = reader.count("note", NOTE_BYTES_MAX)?;
        let bytes = Bytes::copy_from_slice(reader.bytes(length)?);
        Ok(Note {
            incarnation,
            revision,
            bytes,
        })
    }
}
