//! The container format of catalogs, manifests, maps and packs: a sequence of compressed and encrypted parts, followed
//! by a trailer.

use std::cell::RefCell;

use bytes::Bytes;
use cairn_proto::codec::{Put, Reader};
use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use zstd::bulk::{Compressor, Decompressor};

use super::{FormatError, FormatResult, Record, invalid};
use crate::limits::{FORMAT, OBJECT_BYTES_MAX, PART_BYTES_MAX};

const MAGIC: [u8; 8] = *b"CAIRNBAK";
const TRAILER_BYTES: usize = 16;
const TAG_BYTES: usize = 16;
const ZSTD_LEVEL: i32 = 3;

/// Type of a part, one separately encrypted piece of a stored object. The cipher authenticates the type, so that one
/// kind of part cannot be substituted for another.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Frame = 1,
    PackIndex = 2,
    Page = 3,
    MapIndex = 4,
    Manifest = 5,
    Catalog = 6,
}

// These zstd contexts hold only scratch memory. They are reused because creating one costs more than a small frame.
thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::new(Compressor::new(ZSTD_LEVEL).expect("a valid level"));
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

pub(crate) fn compress(plain: &[u8]) -> Vec<u8> {
    assert!(plain.len() <= PART_BYTES_MAX, "a part of {} bytes", plain.len());
    COMPRESSOR
        .with_borrow_mut(|zstd| zstd.compress(plain))
        .expect("zstd takes any bytes")
}

pub(crate) fn decompress(packed: &[u8]) -> FormatResult<Vec<u8>> {
    let length = zstd::zstd_safe::get_frame_content_size(packed).ok().flatten();
    let length = length
        .filter(|length| *length <= PART_BYTES_MAX as u64)
        .ok_or(invalid("content size"))?;
    DECOMPRESSOR
        .with_borrow_mut(|zstd| zstd.decompress(packed, length as usize))
        .map_err(|_| invalid("zstd"))
}

/// The encryption key of one stored object. It is derived from the object's name, which is never reused (BK3). Each
/// object thus has its own key, and the byte offset of each encrypted part can serve as a unique nonce.
pub(crate) struct ObjectKey(pub(super) Box<LessSafeKey>);

fn nonce(offset: u32) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..4].copy_from_slice(&offset.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// Builder for a stored object, which consists of separately encrypted parts followed by a trailer.
pub(crate) struct Sealer {
    key: ObjectKey,
    bytes: Vec<u8>,
}

impl Sealer {
    pub(crate) fn new(key: ObjectKey) -> Sealer {
        Sealer { key, bytes: Vec::new() }
    }

    /// Returns the byte offset in the object at which the next encrypted part will start.
    pub(crate) fn offset(&self) -> u32 {
        self.bytes.len() as u32
    }

    /// Encrypts the already compressed bytes `packed`, and appends them to the object as one part. Returns the part's
    /// byte offset.
    pub(crate) fn add(&mut self, kind: Kind, packed: &[u8]) -> u32 {
        let offset = self.offset();
        // Grow in powers of two, so that a pack's buffer never exceeds the pack size limit.
        let capacity = (self.bytes.len() + 4 + packed.len() + TAG_BYTES + TRAILER_BYTES).next_power_of_two();
        assert!(capacity as u64 <= OBJECT_BYTES_MAX, "an object of over {offset} bytes");
        self.bytes.reserve_exact(capacity - self.bytes.len());
        self.bytes.put_u32((packed.len() + TAG_BYTES) as u32);
        self.bytes.put_bytes(packed);
        let body = &mut self.bytes[offset as usize + 4..];
        let tag = self
            .key
            .0
            .seal_in_place_separate_tag(nonce(offset), Aad::from([kind as u8]), body);
        self.bytes.put_bytes(tag.expect("GCM takes a part").as_ref());
        offset
    }

    /// Appends `last` as the object's final encrypted part, then the trailer that points to it. Returns the finished
    /// object.
    pub(crate) fn finish<R: Record>(mut self, kind: Kind, last: &R) -> Bytes {
        let plain = last.encode();
        assert_eq!(
            R::decode(&plain).err(),
            None,
            "no reader would take this part of kind {}",
            kind as u8
        );
        let offset = self.add(kind, &compress(&plain));
        self.bytes.put_u32(offset);
        self.bytes.put_u32(last.format());
        self.bytes.put_bytes(&MAGIC);
        self.bytes.into()
    }
}

/// Encrypted bytes of an object, from offset `start` on, that have not been authenticated yet.
pub(crate) struct SealedBytes {
    pub(crate) key: ObjectKey,
    pub(crate) start: u32,
    pub(crate) bytes: Bytes,
}

impl SealedBytes {
    pub(crate) fn end(&self) -> u64 {
        u64::from(self.start) + self.bytes.len() as u64
    }

    fn ciphertext(&self, offset: u32) -> Option<&[u8]> {
        let (length, rest) = self
            .bytes
            .get(offset.checked_sub(self.start)? as usize..)?
            .split_first_chunk()?;
        rest.get(..u32::from_le_bytes(*length) as usize)
            .filter(|part| part.len() > TAG_BYTES)
    }

    /// Returns the byte offset just past the object's encrypted part that starts at `offset`, or `None` if that part is
    /// malformed or incomplete.
    pub(crate) fn part_end(&self, offset: u32) -> Option<u32> {
        offset.checked_add(4 + self.ciphertext(offset)?.len() as u32)
    }

    /// Decrypts and authenticates the part at `offset`. The result is still compressed.
    pub(crate) fn open(&self, kind: Kind, offset: u32) -> FormatResult<Vec<u8>> {
        let mut part = self.ciphertext(offset).ok_or(FormatError::Part(offset))?.to_vec();
        let opened = self
            .key
            .0
            .open_in_place(nonce(offset), Aad::from([kind as u8]), &mut part);
        opened.map_err(|_| FormatError::Part(offset))?;
        part.truncate(part.len() - TAG_BYTES);
        Ok(part)
    }

    /// Decrypts and decodes the record in the object's last part, whose offset is stored in the object's trailer.
    pub(crate) fn decode_last<R: Record>(&self, kind: Kind) -> FormatResult<R> {
        let trailer = self
            .bytes
            .last_chunk::<TRAILER_BYTES>()
            .filter(|trailer| trailer.ends_with(&MAGIC));
        let mut trailer = Reader::new(trailer.ok_or(FormatError::Trailer)?);
        let offset = trailer.u32()?;
        let format = trailer.u32()?;
        if format > FORMAT {
            return Err(FormatError::Format(format));
        }
        if self.part_end(offset).map(u64::from) != Some(self.end() - TRAILER_BYTES as u64) {
            return Err(FormatError::Trailer);
        }
        let last = R::decode(&decompress(&self.open(kind, offset)?)?)?;
        // The trailer is not authenticated, so check its format against the content.
        (last.format() == format)
            .then_some(last)
            .ok_or(FormatError::Format(format))
    }
}

/// Length of an object and offset of its last part (the index), so that the index can be fetched with one request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ObjectShape {
    pub(crate) length: u32,
    pub(crate) index_offset: u32,
}

impl Record for ObjectShape {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32(self.length);
        out.put_u32(self.index_offset);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        let length = input.count("length", OBJECT_BYTES_MAX as usize)? as u32;
        let index_offset = input.u32()?;
        super::ensure(index_offset < length, "index offset")?;
        Ok(ObjectShape { length, index_offset })
    }
}
