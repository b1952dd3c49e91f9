//! The `Hello` handshake, the first message that each side sends. Its layout is the same in all protocol versions;
//! later messages use the highest version that both sides support.

use bytes::Bytes;

use super::no_data;
use crate::capability::Capability;
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;
use crate::ids::{ClientId, ClusterId, CommitSeq, DeviceId, DeviceUuid, Incarnation};
use crate::level::FEATURE_LEVEL;
use crate::limits::{
    FRAME_CONTROL_BYTES_MAX, FRAME_DATA_BYTES_MAX, REQUEST_BYTES_IN_FLIGHT_MAX, REQUESTS_IN_FLIGHT_MAX,
};

/// Feature bits: optional capabilities of a peer, independent of its protocol version.
pub mod features {
    /// No optional features.
    pub const NONE: u64 = 0;
    /// The device supports [`Fetch`](super::super::Fetch): it can copy blocks directly from another device.
    pub const FETCH: u64 = 1;
    /// The client can multiplex sessions with several devices of the node on this connection.
    pub const CHANNELS: u64 = 2;
    /// The device responds to [`Echo`](super::super::Message::Echo).
    pub const ECHO: u64 = 4;
    /// The client wants an [`Invite`](super::super::Message::Invite) when this session gets busy.
    pub const DEDICATED: u64 = 8;
}

/// Kind of traffic that a connection carries. Repair and scrub never share a connection with guest I/O.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Purpose {
    /// Guest I/O for all volumes that the client has attached on the device.
    Guest = 0,
    /// Copies between replicas.
    Repair = 1,
    /// Background verification of stored data.
    Scrub = 2,
    /// Reading and listing of snapshots.
    Snapshot = 3,
}

/// Limits on the traffic that a peer accepts on this connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerLimits {
    /// Maximum number of in-flight requests.
    pub requests_in_flight: u32,
    /// Maximum total data bytes of in-flight requests.
    pub request_bytes_in_flight: u64,
    /// Maximum size of a frame's control part, which holds the encoded message without its block data.
    pub control_bytes: u32,
    /// Maximum size of the block data in one frame.
    pub data_bytes: u32,
}

impl Default for PeerLimits {
    fn default() -> PeerLimits {
        PeerLimits {
            requests_in_flight: REQUESTS_IN_FLIGHT_MAX,
            request_bytes_in_flight: REQUEST_BYTES_IN_FLIGHT_MAX,
            control_bytes: FRAME_CONTROL_BYTES_MAX as u32,
            data_bytes: FRAME_DATA_BYTES_MAX as u32,
        }
    }
}

/// What a device says about its last start, so that a client can tell whether it has lost commits (rule 27).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DeviceStart {
    /// A number that is new for each start. Two starts from the same image of a disk differ only in this.
    pub id: u64,
    /// The count of durable commits that the device found at this start.
    pub recovered: CommitSeq,
    /// The lowest count with which the device has started since the metadata servers last checked it, or `None` if they
    /// have checked this start (rule FD2). It shows a loss at an earlier start that the client has missed.
    pub unverified_since: Option<CommitSeq>,
}

impl DeviceStart {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.id);
        out.put_u64(self.recovered.0);
        out.put_u8(self.unverified_since.is_some().into());
        out.put_bytes(&[0; 7]);
        out.put_u64(self.unverified_since.unwrap_or_default().0);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<DeviceStart, DecodeError> {
        let (id, recovered) = (reader.u64()?, CommitSeq(reader.u64()?));
        let is_unverified = reader.bool("unverified")?;
        reader.zeroes(7)?;
        let unverified_since = match is_unverified {
            true => Some(CommitSeq(reader.u64()?)),
            false => reader.zeroes(8).map(|()| None)?,
        };
        Ok(DeviceStart {
            id,
            recovered,
            unverified_since,
        })
    }
}

/// Handshake message. The client names the device it wants to reach; the device responds with its own identity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// Oldest protocol version that the sender supports.
    pub version_min: u16,
    /// Newest protocol version that the sender supports.
    pub version_max: u16,
    /// Kind of traffic that the connection will carry.
    pub purpose: Purpose,
    /// Bit mask of the sender's optional [`features`].
    pub features: u64,
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// From a client: the requested device. From a device: its own id.
    pub device: DeviceId,
    /// From a device: its last start. The default value from a client.
    pub start: DeviceStart,
    /// From a device: its current count of durable commits. Zero from a client.
    pub commit: CommitSeq,
    /// Id of the client process; zero if the sender is a device.
    pub client: ClientId,
    /// Limits on the traffic that the sender accepts.
    pub limits: PeerLimits,
    /// Signed access token that authorizes the connection, if its purpose requires one. Access to a volume is instead
    /// authorized by the `Seal` request for that volume. Boxed to keep every [`Message`](super::Message) small.
    pub capability: Option<Box<Capability>>,
}

impl Hello {
    /// The protocol version of [`FEATURE_LEVEL`].
    pub const VERSION: u16 = FEATURE_LEVEL.version();

    /// Returns the newest protocol version that both sides support, if any.
    pub fn common_version(&self, other: &Hello) -> Option<u16> {
        let newest = self.version_max.min(other.version_max);
        (newest >= self.version_min.max(other.version_min)).then_some(newest)
    }

    /// Returns whether the sender of this hello responds to `Echo`.
    pub fn answers_echo(&self) -> bool {
        self.features & features::ECHO != 0
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        out.put_u16(self.version_min);
        out.put_u16(self.version_max);
        out.put_u8(self.purpose as u8);
        out.put_u8(u8::from(self.capability.is_some()));
        out.put_u16(0);
        out.put_u64(self.features);
        out.put_bytes(&self.cluster.0);
        out.put_bytes(&self.device.uuid.0);
        out.put_u64(self.device.incarnation.0);
        self.start.encode(out);
        out.put_u64(self.commit.0);
        out.put_bytes(&self.client.0);
        out.put_u32(self.limits.requests_in_flight);
        out.put_u32(self.limits.control_bytes);
        out.put_u32(self.limits.data_bytes);
        out.put_u32(0);
        out.put_u64(self.limits.request_bytes_in_flight);
        if let Some(capability) = &self.capability {
            capability.encode(out);
        }
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Hello, DecodeError> {
        no_data(&data)?;
        let version_min = reader.u16()?;
        let version_max = reader.u16()?;
        if version_min > version_max || version_min == 0 {
            return Err(DecodeError::Invalid("version range"));
        }
        let purpose = match reader.u8()? {
            0 => Purpose::Guest,
            1 => Purpose::Repair,
            2 => Purpose::Scrub,
            3 => Purpose::Snapshot,
            _ => return Err(DecodeError::Invalid("purpose")),
        };
        let with_capability = reader.bool("capability")?;
        reader.zeroes(2)?;
        let features = reader.u64()?;
        let cluster = ClusterId(reader.array()?);
        let device = DeviceId {
            uuid: DeviceUuid(reader.array()?),
            incarnation: Incarnation(reader.u64()?),
        };
        let start = DeviceStart::decode(reader)?;
        let commit = CommitSeq(reader.u64()?);
        let client = ClientId(reader.array()?);
        let requests_in_flight = reader.u32()?;
        let control_bytes = reader.u32()?;
        let data_bytes = reader.u32()?;
        reader.zeroes(4)?;
        let request_bytes_in_flight = reader.u64()?;
        let limits = PeerLimits {
            requests_in_flight,
            request_bytes_in_flight,
            control_bytes,
            data_bytes,
        };
        let capability = with_capability
            .then(|| Capability::decode(reader).map(Box::new))
            .transpose()?;
        Ok(Hello {
            version_min,
            version_max,
            purpose,
            features,
            cluster,
            device,
            start,
            commit,
            client,
            limits,
            capability,
        })
    }
}
