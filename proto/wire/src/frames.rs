//! Parses frames from a byte stream. The header and control part of a frame are parsed from a staging buffer; its data
//! part goes into a separate block-aligned buffer.

use std::ops::DerefMut;

use bytes::Bytes;
use cairn_proto::frame::{ChannelId, FrameError, FrameHeader};
use cairn_proto::limits::FRAME_HEADER_BYTES;
use cairn_proto::message::Envelope;

use crate::limits::LONG_FRAME_BYTES_MIN;

/// Number of bytes that `direct_buffers` stages while the length of the next frame's head is unknown. Enough for the
/// head of a small request or response.
const SHORT_HEAD_BYTES: usize = 192;
/// Maximum number of bytes received into the staging buffer at a time after a frame with a large payload. Enough for
/// the next frame's header and message fields, but little of its payload, which would need an extra copy out of that
/// buffer.
const AFTER_LONG_BYTES_MAX: usize = 5 << 10;

/// Result of trying to parse the next frame from the received bytes.
#[derive(Debug)]
pub enum FrameProgress {
    /// A complete frame.
    Frame(Envelope),
    /// The next frame is incomplete: more bytes must be received.
    Incomplete,
    /// No buffer is available for the data part of the next frame. Retry later.
    NoMemory,
}

/// A frame whose data part is only partly received.
#[derive(Debug)]
struct PartialFrame<B> {
    header: FrameHeader,
    data: B,
    filled: usize,
}

/// Parses frames from the bytes received on a connection. It owns the receive buffers, so a caller that receives
/// asynchronously must hand the reader over to that operation until it completes.
#[derive(Debug)]
pub struct FrameReader<B> {
    /// Staging buffer for all received bytes except the data part of the partly received frame.
    /// `staging[parsed..filled]` is not yet parsed.
    staging: Box<[u8]>,
    parsed: usize,
    filled: usize,
    partial: Option<PartialFrame<B>>,
    /// Header and control part of the frame in `partial`. The memory is reused, because with TLS most frames with data
    /// are partial at first.
    partial_head: Vec<u8>,
    /// Whether the last frame had at least `LONG_FRAME_BYTES_MIN` bytes of data. If so, the next one probably has too.
    was_long: bool,
    /// Length of the next frame's header and control part, if only its header has been received. Otherwise zero.
    head_bytes: usize,
    last: (ChannelId, usize),
}

impl<B: DerefMut<Target = [u8]> + Into<Bytes>> FrameReader<B> {
    /// Creates a reader with a staging buffer of `stage_bytes`. The header and control part of each frame must fit in
    /// that buffer.
    pub fn new(stage_bytes: usize) -> FrameReader<B> {
        FrameReader {
            staging: vec![0; stage_bytes].into(),
            parsed: 0,
            filled: 0,
            partial: None,
            partial_head: Vec::new(),
            was_long: false,
            head_bytes: 0,
            last: (ChannelId::FIRST, 0),
        }
    }

    /// Enlarges the staging buffer to `stage_bytes`, if it is smaller.
    pub fn grow(&mut self, stage_bytes: usize) {
        if self.staging.len() < stage_bytes {
            let mut stage = vec![0; stage_bytes].into_boxed_slice();
            stage[..self.filled].copy_from_slice(&self.staging[..self.filled]);
            self.staging = stage;
        }
    }

    /// Returns the two buffers to receive into: first the rest of the current frame's data (possibly empty), then the
    /// free part of the staging buffer. At least one is non-empty once [`next_frame`](FrameReader::next_frame) has
    /// returned all complete frames.
    pub fn spare_buffers(&mut self) -> [&mut [u8]; 2] {
        self.staging.copy_within(self.parsed..self.filled, 0);
        self.filled -= self.parsed;
        self.parsed = 0;
        let data = match &mut self.partial {
            Some(begun) => &mut begun.data[begun.filled..],
            None => &mut [],
        };
        let stage = &mut self.staging[self.filled..];
        let bytes = if self.was_long {
            stage.len().min(AFTER_LONG_BYTES_MAX)
        } else {
            stage.len()
        };
        [data, &mut stage[..bytes]]
    }

    /// Like [`spare_buffers`](FrameReader::spare_buffers), but with staging room for little more than the next head.
    /// Use it where a call is cheap, as in decryption: data then goes straight into its own buffer.
    pub fn direct_buffers(&mut self) -> [&mut [u8]; 2] {
        let missing = self.head_bytes.saturating_sub(self.filled - self.parsed);
        let [data, stage] = self.spare_buffers();
        let bytes = stage.len().min(missing.max(SHORT_HEAD_BYTES));
        [data, &mut stage[..bytes]]
    }

    /// Records that `count` bytes were received into the buffers returned by `spare_buffers` or `direct_buffers`,
    /// filling them in order.
    pub fn received(&mut self, mut count: usize) {
        if let Some(begun) = &mut self.partial {
            let for_data = count.min(begun.data.len() - begun.filled);
            begun.filled += for_data;
            count -= for_data;
        }
        self.filled += count;
        assert!(
            self.filled <= self.staging.len(),
            "more was received than there was room"
        );
    }

    /// Whether no byte of the next frame has been received yet.
    pub fn is_empty(&self) -> bool {
        self.parsed == self.filled && self.partial.is_none()
    }

    /// Whether a frame is partly received and already holds a buffer for its data.
    pub fn has_partial_frame(&self) -> bool {
        self.partial.is_some()
    }

    /// Returns the channel and the total length in bytes of the frame that `next_frame` has just returned.
    pub fn last_frame(&self) -> (ChannelId, usize) {
        self.last
    }

    /// Parses the next frame. `admit` can reject the frame by its header, before any memory is allocated. `buffer`
    /// allocates the given number of bytes for the data part, or returns `None` if no memory is available.
    ///
    /// # Errors
    /// The received bytes are not a valid frame, or `admit` rejected it. The connection is then unusable.
    pub fn next_frame(
        &mut self,
        admit: impl FnOnce(&FrameHeader) -> Result<(), FrameError>,
        buffer: impl FnOnce(usize) -> Option<B>,
    ) -> Result<FrameProgress, FrameError> {
        if self.partial.is_none() {
            let waiting = &self.staging[self.parsed..self.filled];
            let Some(start) = waiting.first_chunk::<FRAME_HEADER_BYTES>() else {
                return Ok(FrameProgress::Incomplete);
            };
            let header = FrameHeader::decode(start)?;
            admit(&header)?;
            let head_bytes = FRAME_HEADER_BYTES + header.control_bytes as usize;
            let Some((head, rest)) = waiting.split_at_checked(head_bytes) else {
                self.head_bytes = head_bytes;
                return Ok(FrameProgress::Incomplete);
            };
            self.head_bytes = 0;
            self.last = (header.channel, head_bytes + header.data_bytes as usize);
            self.was_long = header.data_bytes as usize >= LONG_FRAME_BYTES_MIN;
            if header.data_bytes == 0 {
                let envelope = Envelope::decode(&header, head, Bytes::new())?;
                self.parsed += head_bytes;
                return Ok(FrameProgress::Frame(envelope));
            }
            let Some(mut data) = buffer(header.data_bytes as usize) else {
                return Ok(FrameProgress::NoMemory);
            };
            let filled = rest.len().min(data.len());
            data[..filled].copy_from_slice(&rest[..filled]);
            self.parsed += head_bytes + filled;
            if filled == data.len() {
                return Envelope::decode(&header, head, data.into()).map(FrameProgress::Frame);
            }
            head.clone_into(&mut self.partial_head);
            self.partial = Some(PartialFrame { header, data, filled });
        }
        let complete = self.partial.take_if(|begun| begun.filled == begun.data.len());
        let Some(PartialFrame { header, data, .. }) = complete else {
            return Ok(FrameProgress::Incomplete);
        };
        Envelope::decode(&header, &self.partial_head, data.into()).map(FrameProgress::Frame)
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::buffer::{BlockBuf, is_aligned};
    use cairn_proto::checksum::Checksum;
    use cairn_proto::ids::*;
    use cairn_proto::limits::{BLOCK_BYTES, FRAME_CONTROL_BYTES_MAX};
    use cairn_proto::message::{Empty, Holder, Message, Write, WriteData, WritePurpose};
    use cairn_proto::units::BlockRange;
    use proptest::prelude::*;

    use super::*;

    const STAGE_BYTES: usize = FRAME_HEADER_BYTES + FRAME_CONTROL_BYTES_MAX;

    fn write(blocks: u32) -> Message {
        let volume = VolumeId(7);
        let generation = Generation::new(3).unwrap();
        let bytes = BlockBuf::copied_from(&vec![blocks as u8; blocks as usize * BLOCK_BYTES]).freeze();
        let checksums = vec![Checksum(5); blocks as usize].into();
        Message::Write(Write {
            holder: Holder { volume, generation },
            group: GroupIndex(0),
            layer: Layer(0),
            range: BlockRange::new(ChunkIndex(1), 9, blocks).unwrap(),
            version: Version::new(generation, Seq::new(1).unwrap()),
            stable: Version::ZERO,
            data: WriteData::Data { bytes, checksums },
            purpose: WritePurpose::Guest,
        })
    }

    /// Frames with and without data, and their bytes.
    fn frames() -> Vec<(Envelope, Vec<u8>)> {
        let ping = Message::Ping(Empty);
        let pong = Message::Pong(Empty);
        let messages = [ping, write(2), write(1), pong, write(256), write(3)];
        let wire = |(index, message): (usize, Message)| {
            let envelope = Envelope::new(Correlation(index as u64), message);
            let encoded = envelope.encode();
            let bytes = [&[encoded.head][..], &encoded.data].concat().concat();
            (envelope, bytes)
        };
        messages.into_iter().enumerate().map(wire).collect()
    }

    fn next(reader: &mut FrameReader<BlockBuf>) -> Result<FrameProgress, FrameError> {
        reader.next_frame(|_| Ok(()), |bytes| Some(BlockBuf::for_overwrite(bytes / BLOCK_BYTES)))
    }

    fn feed(mut bytes: &[u8], cut: usize) -> Result<Vec<Envelope>, FrameError> {
        let mut reader = FrameReader::new(STAGE_BYTES);
        let mut out = Vec::new();
        while !bytes.is_empty() {
            let mut count = 0;
            for target in reader.spare_buffers() {
                let n = target.len().min(bytes.len()).min(cut - count);
                target[..n].copy_from_slice(&bytes[..n]);
                bytes = &bytes[n..];
                count += n;
            }
            assert!(count > 0, "there is always room for more");
            reader.received(count);
            while let FrameProgress::Frame(envelope) = next(&mut reader)? {
                out.push(envelope);
            }
        }
        assert!(reader.is_empty());
        Ok(out)
    }

    proptest! {
        #[test]
        fn frames_decode_across_any_split(cut in prop_oneof![60usize..200, 1000usize..300_000]) {
            let frames = frames();
            let bytes: Vec<u8> = frames.iter().flat_map(|(_, bytes)| bytes.clone()).collect();
            let got = feed(&bytes, cut).unwrap();
            prop_assert_eq!(got.len(), frames.len());
            for (got, (sent, _)) in got.iter().zip(&frames) {
                prop_assert_eq!(got, sent);
                if let Message::Write(Write { data: WriteData::Data { bytes, .. }, .. }) = &got.message {
                    prop_assert!(is_aligned(bytes));
                }
            }
        }

        #[test]
        fn garbage_is_rejected_without_panic(bytes in prop::collection::vec(any::<u8>(), 64..300), cut in 1usize..99) {
            prop_assert!(feed(&bytes, cut).is_err());
        }
    }

    #[test]
    fn consecutive_large_frames_are_received_with_little_copying() {
        let frames = frames();
        let long = &frames[4].1;
        let short = &frames[2].1;
        let bytes = [&long[..]; 4].concat();
        let mut reader = FrameReader::new(STAGE_BYTES);
        let mut rest = &bytes[..];
        let mut staged = 0;
        while !rest.is_empty() {
            let counts = reader
                .spare_buffers()
                .map(|room| std::io::Read::read(&mut rest, room).unwrap());
            staged += counts[1];
            reader.received(counts[0] + counts[1]);
            while let FrameProgress::Frame(_) = next(&mut reader).unwrap() {}
        }
        assert_eq!(staged, STAGE_BYTES + 3 * AFTER_LONG_BYTES_MAX);
        reader.spare_buffers()[1][..short.len()].copy_from_slice(short);
        reader.received(short.len());
        assert!(matches!(next(&mut reader), Ok(FrameProgress::Frame(_))));
        assert_eq!(
            reader.spare_buffers()[1].len(),
            STAGE_BYTES,
            "short frames share a receive again"
        );
    }

    #[test]
    fn direct_receive_copies_little_more_than_frame_headers() {
        let frames = frames();
        let bytes: Vec<u8> = frames.iter().flat_map(|(_, bytes)| bytes.clone()).collect();
        let mut reader = FrameReader::new(STAGE_BYTES);
        let mut rest = &bytes[..];
        let mut staged = 0;
        let mut got = Vec::new();
        while !rest.is_empty() {
            let buffers = reader.direct_buffers();
            let counts = buffers.map(|room| std::io::Read::read(&mut rest, room).unwrap());
            staged += counts[1];
            reader.received(counts[0] + counts[1]);
            while let FrameProgress::Frame(envelope) = next(&mut reader).unwrap() {
                got.push(envelope);
            }
        }
        assert!(got.iter().eq(frames.iter().map(|(sent, _)| sent)));
        let heads: usize = got.iter().map(|envelope| envelope.encode().head.len()).sum();
        assert!(staged <= heads + got.len() * SHORT_HEAD_BYTES, "{staged} bytes staged");
    }

    #[test]
    fn frame_waits_for_memory_and_can_be_rejected_before_allocation() {
        let (_, bytes) = &frames()[1];
        let mut reader = FrameReader::<BlockBuf>::new(STAGE_BYTES);
        reader.spare_buffers()[1][..200].copy_from_slice(&bytes[..200]);
        reader.received(200);
        let refuse = |header: &FrameHeader| Err(FrameError::Kind(header.kind));
        assert!(reader.next_frame(refuse, |_| panic!("it was refused")).is_err());
        assert!(matches!(
            reader.next_frame(|_| Ok(()), |_| None),
            Ok(FrameProgress::NoMemory)
        ));
        assert!(!reader.has_partial_frame() && !reader.is_empty());
        assert!(matches!(next(&mut reader), Ok(FrameProgress::Incomplete)));
        assert!(reader.has_partial_frame());
    }
}
