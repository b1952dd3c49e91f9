//! The messages of the data plane, with one submodule per request and its response. DESIGN.md, "Messages", has the byte
//! layouts.

mod channel;
mod collect;
mod copy;
mod copy_hole;
mod damaged;
mod echo;
mod failed;
mod fetch;
mod hello;
mod membership;
mod read;
mod read_data;
mod recovery;
mod snapshot;
mod views;
mod write;

use bytes::Bytes;
pub use channel::{After, Credit, Ticket};
pub use collect::{Collect, Collected};
pub use copy::{Copy, CopySource};
pub use copy_hole::CopyHole;
pub use damaged::Damaged;
pub use echo::Padding;
pub use failed::{Failed, FailureKind};
pub use fetch::Fetch;
pub use hello::{DeviceStart, Hello, PeerLimits, Purpose, features};
pub use membership::{Confirm, Join, Joined, Release, ReplicaRole, Seal, Sealed};
pub use read::{Read, ReadResponse, Verifier};
pub use read_data::ReadData;
pub use recovery::{Describe, ShownIncarnation};
pub use snapshot::{CollectSnapshot, ReadSnapshot};
pub use views::{Blocks, Viewed, Views};
pub use write::{Durable, Write, WriteData, WritePurpose};

use crate::codec::{DecodeError, Put, Reader};
use crate::frame::{ChannelId, Class, DataPart, EncodedFrame, Flags, FrameError, FrameHeader};
use crate::ids::{Correlation, Generation, GroupId, GroupIndex, Layer, VolumeId};
use crate::level::Level;
use crate::limits::{BLOCK_BYTES, BULK_BYTES_MIN, FRAME_BLOCKS_MAX, FRAME_HEADER_BYTES};
use crate::units::BlockRange;

/// A message together with the fields of its frame header.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Envelope {
    /// Id that matches a response to its request. Chosen by the requester; unique among its in-flight requests.
    pub correlation: Correlation,
    /// Traffic class for I/O scheduling.
    pub class: Class,
    pub flags: Flags,
    /// Id under which a traced message is logged; zero unless the trace flag is set.
    pub trace_id: u64,
    pub message: Message,
}

macro_rules! messages {
    ($($(#[$doc:meta])* $name:ident($inner:ty) = $kind:literal,)*) => {
        /// A data plane message. The type numbers are stable and never reused.
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub enum Message {
            $($(#[$doc])* $name($inner),)*
        }

        impl Message {
            /// Returns the message's type number, as used in the frame header.
            pub fn kind(&self) -> u8 {
                match self {
                    $(Message::$name(_) => $kind,)*
                }
            }

            /// Returns the name of the message type, for logs and metrics.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Message::$name(_) => stringify!($name),)*
                }
            }

            fn encode(&self, control: &mut Vec<u8>) -> DataPart {
                match self {
                    $(Message::$name(message) => message.encode(control),)*
                }
            }
        }

        impl Envelope {
            /// Decodes the message of a frame whose lengths and CRC have been checked.
            fn decode_message(header: &FrameHeader, control: &[u8], data: Bytes) -> Result<Envelope, FrameError> {
                match header.kind {
                    $($kind => Envelope::decode_as(header, control, data, <$inner>::decode, Message::$name),)*
                    kind => Err(FrameError::Kind(kind)),
                }
            }
        }
    };
}

messages! {
    /// First message in each direction: identifies the sender and its supported versions and features.
    Hello(Hello) = 0x01,
    /// Liveness check.
    Ping(Empty) = 0x02,
    /// Response to `Ping`.
    Pong(Empty) = 0x03,
    /// Announces the cluster's incarnation, a number that increases with each disaster recovery of the metadata. Either
    /// side may send it after the `Hello` exchange; there is no response.
    Incarnation(ShownIncarnation) = 0x04,
    /// Flow control: allows the client to send more on this channel (its session with one device on a shared
    /// connection).
    Credit(Credit) = 0x05,
    /// Closes this channel (the session with one device on a shared connection). Either side may send it.
    Close(Empty) = 0x06,
    /// Notice that the device is shutting down cleanly and will close the connection. There is no response.
    Stopping(Empty) = 0x07,
    /// Request that tests whether the network carries large packets.
    Echo(Padding) = 0x08,
    /// Response to `Echo`, with the same padding.
    Echoed(Padding) = 0x09,
    /// Invites the client to move this channel's session to a dedicated connection. The client may ignore it.
    Invite(Ticket) = 0x0a,
    /// The client's first frame on a dedicated connection, or on the channel of a bulk lane.
    Accept(Ticket) = 0x0b,
    /// The sender's last frame before its session continues on the other path: on the dedicated connection if this
    /// frame is on the channel, and the other way round.
    Switch(Empty) = 0x0c,
    /// Request that a device fence a volume's earlier writers: it durably records the sender's fencing token, and
    /// rejects all lower ones from then on.
    Seal(Seal) = 0x10,
    /// Response to `Seal`: the device has durably recorded the sender's fencing token for the volume, and rejects
    /// writers with lower tokens.
    Sealed(Sealed) = 0x11,
    /// Request to become a member of a group, creating the replica if it does not exist.
    Join(Join) = 0x12,
    /// Response to `Join`: the device is a member of the group.
    Joined(Joined) = 0x13,
    /// Request to confirm that the sender's fencing token is still the device's current one for the volume, that is, no
    /// newer writer has taken over.
    Confirm(Confirm) = 0x14,
    /// Response to `Confirm`: no newer writer had taken over the volume on this device when it handled the request.
    Confirmed(Confirm) = 0x15,
    /// Request to end the sender's read leases immediately, because it is detaching from the volume. The next client to
    /// attach then need not wait for them to expire.
    Release(Release) = 0x16,
    /// Response to `Release`: the device has ended the detaching client's read leases.
    Released(Confirm) = 0x17,
    /// Request to store the volume's descriptor (the signed record of its name, size, key and settings), from which
    /// lost metadata can be recovered.
    Describe(Describe) = 0x18,
    /// Response to `Describe`: the device has durably stored the signed record of the volume's name, size, key and
    /// settings that was sent, or a newer one.
    Described(Empty) = 0x19,
    /// Request that the device install the volume's table of snapshots, which says which writes belong to each
    /// snapshot.
    Views(Views) = 0x1a,
    /// Response to `Views`: the device has durably stored the volume's table of snapshots.
    Viewed(Viewed) = 0x1b,
    /// Request to write a range of blocks. All of them are stamped with the same version, which orders the write among
    /// others.
    Write(Write) = 0x20,
    /// Response to a write or copy: it is durable, or a newer write that superseded it is.
    Durable(Durable) = 0x21,
    /// Request to write blocks copied from another replica, with their original versions.
    Copy(Copy) = 0x22,
    /// Request to make a range a hole (absent or zero), as it is on another replica.
    CopyHole(CopyHole) = 0x23,
    /// Request to read a range of blocks.
    Read(Read) = 0x24,
    /// Response to a read, with block states and data.
    ReadAnswer(ReadResponse) = 0x25,
    /// Request to list a replica's blocks, each with the version of the write that produced it.
    Collect(Collect) = 0x26,
    /// Response to `Collect`: one page of the list of a replica's blocks and their write versions.
    Collected(Collected) = 0x27,
    /// Unsolicited report of blocks that the device can no longer read. There is no response.
    Damaged(Damaged) = 0x28,
    /// Request to copy blocks directly from another device, with their original versions.
    Fetch(Fetch) = 0x29,
    /// Request to read a range of a snapshot.
    ReadSnapshot(ReadSnapshot) = 0x2a,
    /// Request to list the blocks that are visible in a snapshot, each with the version of the write that produced it.
    CollectSnapshot(CollectSnapshot) = 0x2b,
    /// The first frame of a bulk connection. The node passes the connection to one of its bulk threads.
    Bulk(Empty) = 0x30,
    /// Asks the device for a bulk lane for this session.
    LaneRequest(Empty) = 0x31,
    /// The device's reaction to `LaneRequest`: the ticket with which the client opens the lane.
    LaneOffer(Ticket) = 0x32,
    /// Says on a new bulk lane that the sender is ready to receive there. The device sends it first.
    LaneReady(Empty) = 0x33,
    /// Holds back the later frames of this lane until the device has handled earlier ones of the session's other lane.
    After(After) = 0x34,
    /// The message of [`Level::TEST_ONLY`]. A client sends it after the hellos; there is no response.
    TestOnly(Empty) = 0x3e,
    /// Error response to any request.
    Failed(Failed) = 0x3f,
}

/// A message without content.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Empty;

impl Empty {
    fn encode(&self, _control: &mut Vec<u8>) -> DataPart {
        DataPart::new()
    }

    fn decode(_control: &mut Reader<'_>, data: Bytes) -> Result<Empty, DecodeError> {
        no_data(&data)?;
        Ok(Empty)
    }
}

impl Message {
    /// Returns the oldest protocol version that has this message. A peer on an older version would close the connection
    /// on receiving it.
    pub fn first_version(&self) -> u16 {
        match self {
            Message::TestOnly(_) => Level::TEST_ONLY.version(),
            _ => Level::FIRST.version(),
        }
    }

    /// Returns true if the message expects a response.
    pub fn is_request(&self) -> bool {
        use Message as M;
        match self {
            M::Ping(_) | M::Seal(_) | M::Describe(_) | M::Join(_) | M::Confirm(_) | M::Release(_) => true,
            M::Write(_) | M::Copy(_) | M::CopyHole(_) | M::Fetch(_) | M::Read(_) | M::Collect(_) => true,
            M::Views(_) | M::ReadSnapshot(_) | M::CollectSnapshot(_) | M::Echo(_) => true,
            M::Echoed(_) | M::TestOnly(_) | M::Invite(_) | M::Accept(_) | M::Switch(_) => false,
            M::Hello(_) | M::Pong(_) | M::Sealed(_) | M::Joined(_) | M::Confirmed(_) | M::Released(_) => false,
            M::Durable(_) | M::ReadAnswer(_) | M::Collected(_) | M::Damaged(_) | M::Failed(_) => false,
            M::Incarnation(_) | M::Described(_) | M::Viewed(_) | M::Credit(_) | M::Close(_) | M::Stopping(_) => false,
            M::Bulk(_) | M::LaneRequest(_) | M::LaneOffer(_) | M::LaneReady(_) | M::After(_) => false,
        }
    }

    /// Returns the number of bytes of block data in the message.
    #[inline]
    pub fn data_bytes(&self) -> usize {
        match self {
            Message::Write(Write {
                data: WriteData::Data { bytes, .. },
                ..
            }) => bytes.len(),
            Message::Copy(copy) => copy.bytes.len(),
            Message::ReadAnswer(response) => response.bytes.iter().map(Bytes::len).sum(),
            _ => 0,
        }
    }

    /// Hashes the blocks of a long read response in advance, and leaves other messages unchanged. A bulk thread calls
    /// this for each message that it receives, so that the volume's or device's thread need not touch the data.
    pub fn hash_data(&mut self) {
        if self.data_bytes() >= BULK_BYTES_MIN
            && let Message::ReadAnswer(response) = self
        {
            response.bytes.hash_in_advance();
        }
    }

    /// Returns the buffer capacity, in bytes, to reserve for the encoded message without its block data. Exact for
    /// messages on the I/O path, so that their buffer is allocated only once.
    fn control_capacity(&self) -> usize {
        match self {
            Message::Write(write) => 56 + write.checksums().len() * 4,
            Message::Durable(_) => 24,
            Message::Read(_) => 44,
            Message::ReadSnapshot(_) => 156,
            Message::ReadAnswer(response) => 24 + response.blocks.len() * 16,
            _ => 128,
        }
    }
}

impl Envelope {
    /// Wraps `message` with traffic class `Guest` and no flags.
    pub fn new(correlation: Correlation, message: Message) -> Envelope {
        Envelope {
            correlation,
            class: Class::Guest,
            flags: Flags::default(),
            trace_id: 0,
            message,
        }
    }

    /// Encodes the message as a frame. Panics if a protocol limit is exceeded, which is a bug in the sender.
    pub fn encode(&self) -> EncodedFrame {
        let mut head = Vec::with_capacity(FRAME_HEADER_BYTES + self.message.control_capacity());
        head.put_bytes(&FrameHeader::UNWRITTEN);
        let data = self.message.encode(&mut head);
        let data_bytes = data.iter().map(Bytes::len).sum::<usize>();
        let header = FrameHeader {
            kind: self.message.kind(),
            class: self.class,
            flags: self.flags,
            control_bytes: 0,
            data_bytes: u32::try_from(data_bytes).expect("a data part is bounded"),
            correlation: self.correlation,
            trace_id: self.trace_id,
            channel: ChannelId::FIRST,
            crc: 0,
        };
        header.encode_before_control(&mut head);
        EncodedFrame {
            head: head.into(),
            data,
        }
    }

    /// Decodes a complete frame. `head` holds the header and the control part; `data` is the data part, which is not
    /// copied. Block checksums are not verified here: the code that stores or uses the blocks does that.
    pub fn decode(header: &FrameHeader, head: &[u8], data: Bytes) -> Result<Envelope, FrameError> {
        let (start, control) = head
            .split_first_chunk::<FRAME_HEADER_BYTES>()
            .ok_or(FrameError::Header(DecodeError::Truncated))?;
        assert_eq!(
            control.len(),
            header.control_bytes as usize,
            "the caller reads as much as the header says"
        );
        assert_eq!(
            data.len(),
            header.data_bytes as usize,
            "the caller reads as much as the header says"
        );
        header.check_crc(start, control)?;
        Envelope::decode_message(header, control, data)
    }

    /// Decodes a message of type `T`, which `wrap` turns into its variant.
    // A separate function for each type writes the message straight into the result. Merged into one function, all
    // types share a temporary of the largest size, which is then copied twice.
    #[inline(never)]
    fn decode_as<T>(
        header: &FrameHeader,
        control: &[u8],
        data: Bytes,
        decode: impl FnOnce(&mut Reader<'_>, Bytes) -> Result<T, DecodeError>,
        wrap: impl FnOnce(T) -> Message,
    ) -> Result<Envelope, FrameError> {
        let kind = header.kind;
        let malformed = |error| FrameError::Control { kind, error };
        let mut reader = Reader::new(control);
        let message = decode(&mut reader, data).map_err(malformed)?;
        reader.finish().map_err(malformed)?;
        Ok(Envelope {
            correlation: header.correlation,
            class: header.class,
            flags: header.flags,
            trace_id: header.trace_id,
            message: wrap(message),
        })
    }
}

/// Identifies a volume's writer by the volume id and its fencing token; the first field of every message about a
/// volume. A device rejects the message unless the token is the highest it has seen.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Holder {
    pub volume: VolumeId,
    /// Fencing token that the client was granted when it attached the volume. Each attach gets a higher one.
    pub generation: Generation,
}

impl Holder {
    #[inline]
    fn encode(&self, out: &mut impl Put) {
        out.put_u64(self.volume.0);
        out.put_u32(self.generation.get());
    }

    #[inline]
    fn decode(reader: &mut Reader<'_>) -> Result<Holder, DecodeError> {
        let volume = VolumeId(reader.u64()?);
        Ok(Holder {
            volume,
            generation: get_generation(reader)?,
        })
    }

    /// Returns the id of this volume's group `index`.
    pub fn group(&self, index: GroupIndex) -> GroupId {
        GroupId {
            volume: self.volume,
            index,
        }
    }
}

fn get_generation(reader: &mut Reader<'_>) -> Result<Generation, DecodeError> {
    let number = reader.u32()?;
    Generation::new(number)
        .filter(|g| *g > Generation::NONE)
        .ok_or(DecodeError::Invalid("generation"))
}

/// Encodes a block location: the group index as `u8`, three zero bytes, then the snapshot number `layer`, chunk, start
/// and count as `u32`.
#[inline]
fn put_location(out: &mut impl Put, index: GroupIndex, layer: Layer, range: BlockRange) {
    out.put_u8(index.0);
    out.put_bytes(&[0; 3]);
    out.put_u32(layer.0);
    out.put_u32(range.chunk().0);
    out.put_u32(range.start());
    out.put_u32(range.count());
}

#[inline(always)]
fn get_location(reader: &mut Reader<'_>) -> Result<(GroupIndex, Layer, BlockRange), DecodeError> {
    let index = get_group_index(reader)?;
    let layer = Layer(reader.u32()?);
    let chunk = crate::ids::ChunkIndex(reader.u32()?);
    let range = BlockRange::new(chunk, reader.u32()?, reader.u32()?).ok_or(DecodeError::Invalid("range"))?;
    Ok((index, layer, range))
}

#[inline]
fn get_group_index(reader: &mut Reader<'_>) -> Result<GroupIndex, DecodeError> {
    let index = reader.u8()?;
    if index >= crate::limits::GROUPS_PER_VOLUME_MAX {
        return Err(DecodeError::Invalid("group"));
    }
    reader.zeroes(3)?;
    Ok(GroupIndex(index))
}

/// Checks that `range` fits in one frame, for messages that carry data or a state for each block.
fn check_blocks_bounded(range: BlockRange) -> Result<(), DecodeError> {
    if range.count() > FRAME_BLOCKS_MAX {
        let value = range.count().into();
        let limit = FRAME_BLOCKS_MAX.into();
        return Err(DecodeError::TooLarge {
            field: "blocks",
            value,
            limit,
        });
    }
    Ok(())
}

fn no_data(data: &Bytes) -> Result<(), DecodeError> {
    if data.is_empty() {
        Ok(())
    } else {
        Err(DecodeError::Invalid("data length"))
    }
}

fn data_of_blocks(data: &Bytes, blocks: usize) -> Result<(), DecodeError> {
    if data.len() == blocks * BLOCK_BYTES {
        Ok(())
    } else {
        Err(DecodeError::Invalid("data length"))
    }
}

#[cfg(test)]
mod tests;
