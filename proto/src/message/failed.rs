//! The `Failed` message: a device's error response to any request.

use std::fmt;

use bytes::Bytes;

use super::no_data;
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;
use crate::ids::Generation;

/// Maximum length of the error text.
const MESSAGE_BYTES_MAX: usize = 512;

/// Reason why a device rejected a request. The numeric values are stable and never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u16)]
pub enum FailureKind {
    /// The device has seen a higher fencing token for the volume, so the sender has lost its write access (rule 5).
    Fenced = 1,
    /// The sender has not yet registered its fencing token for the volume on this device, which it must do first with a
    /// `Seal` request.
    NotSealed = 2,
    /// This device has no replica of the group.
    NoReplica = 3,
    /// The request lacks a valid capability from this cluster's metadata servers.
    Unauthorized = 4,
    /// The device is full.
    NoSpace = 5,
    /// The device has failed, and acknowledges nothing until it is reopened.
    DeviceFailed = 6,
    /// A disk read failed on the device.
    Unreadable = 7,
    /// The request violates the protocol.
    Invalid = 8,
    /// A block's checksum does not match, so it was corrupted in transit.
    ChecksumMismatch = 9,
    /// The client expected a different device, or a different incarnation (format) of it.
    WrongDevice = 10,
    /// This device belongs to a different cluster.
    WrongCluster = 11,
    /// The two sides have no protocol version in common.
    VersionUnsupported = 12,
    /// The client has more requests or bytes in flight than the device's `Hello` allows.
    TooManyInFlight = 13,
    /// The device is still starting; retry later.
    Starting = 14,
    /// Response to `Fetch`: the source device is unreachable from this one, or timed out.
    PeerUnreachable = 15,
    /// Response to `Fetch`: this fetch failed, but others may succeed. The source rejected it or has damaged blocks in
    /// the range, or too many fetches are in flight.
    NotFetched = 16,
    /// The request is based on data from metadata servers that a disaster recovery has replaced (rules 61 and 62). The
    /// sender keeps its write access to the volume.
    Outdated = 17,
    /// The request does not match the device's table of the volume's snapshots (rules V8 and V16). The client must send
    /// its current table, then retry.
    OtherTable = 18,
    /// The device does not know this snapshot, or its replica may be missing part of it. Retry on another member.
    NotWhole = 19,
}

impl FailureKind {
    const ALL: [FailureKind; 19] = [
        FailureKind::Fenced,
        FailureKind::NotSealed,
        FailureKind::NoReplica,
        FailureKind::Unauthorized,
        FailureKind::NoSpace,
        FailureKind::DeviceFailed,
        FailureKind::Unreadable,
        FailureKind::Invalid,
        FailureKind::ChecksumMismatch,
        FailureKind::WrongDevice,
        FailureKind::WrongCluster,
        FailureKind::VersionUnsupported,
        FailureKind::TooManyInFlight,
        FailureKind::Starting,
        FailureKind::PeerUnreachable,
        FailureKind::NotFetched,
        FailureKind::Outdated,
        FailureKind::OtherTable,
        FailureKind::NotWhole,
    ];
}

/// Error response: the request was not executed and has no visible effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failed {
    pub kind: FailureKind,
    /// If the request was rejected as `Fenced`: the highest fencing token that the device has seen for the volume.
    /// Otherwise `Generation::NONE`.
    pub seen: Generation,
    /// Human-readable message: what failed, on which object, and what to do.
    pub message: String,
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.message)
    }
}

impl Failed {
    /// Creates an error response. `message` is truncated to `MESSAGE_BYTES_MAX`.
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Failed {
        let mut message = message.into();
        let mut end = message.len().min(MESSAGE_BYTES_MAX);
        while !message.is_char_boundary(end) {
            end -= 1;
        }
        message.truncate(end);
        Failed {
            kind,
            seen: Generation::NONE,
            message,
        }
    }

    /// Creates a `Fenced` response, which reports that a writer with the newer fencing token `seen` has taken over the
    /// volume.
    pub fn fenced(seen: Generation) -> Failed {
        let message = format!("a newer attachment (generation {seen}) has taken over the volume");
        Failed {
            kind: FailureKind::Fenced,
            seen,
            message,
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        out.put_u16(self.kind as u16);
        out.put_u16(0);
        out.put_u32(self.seen.get());
        out.put_u32(self.message.len() as u32);
        out.put_bytes(self.message.as_bytes());
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Failed, DecodeError> {
        no_data(&data)?;
        let number = reader.u16()?;
        let kind = FailureKind::ALL.into_iter().find(|kind| *kind as u16 == number);
        let kind = kind.ok_or(DecodeError::Invalid("failure kind"))?;
        reader.zeroes(2)?;
        let seen = Generation::new(reader.u32()?).ok_or(DecodeError::Invalid("generation"))?;
        let length = reader.count("words", MESSAGE_BYTES_MAX)?;
        let message = std::str::from_utf8(reader.bytes(length)?).map_err(|_| DecodeError::Invalid("words"))?;
        Ok(Failed {
            kind,
            seen,
            message: message.to_string(),
        })
    }
}
