//! Exposes the store's decoders to the golden file tests.

use cairn_proto::codec::{DecodeError, Reader};

use super::image::{Kind, contents_of};
use crate::store::format::directory;
use crate::store::format::record::{BatchHeader, Record};
use crate::store::limits::DEVICE_BLOCKS_MAX;
use crate::testing::MemoryDevice;

/// Returns the encoded log records on `device` that follow `commit`. Each begins with its type. Panics if re-encoding a
/// batch does not reproduce its bytes on the device.
pub fn records_after(device: &MemoryDevice, commit: u64) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    for batch in contents_of(device, Kind::Record) {
        if let Ok((header, _, records)) = BatchHeader::decode(&batch, DEVICE_BLOCKS_MAX)
            && header.seq > commit
        {
            assert!(
                header.encode(&records).0 == batch,
                "the encoding has changed: {records:?}"
            );
            found.extend(records.iter().map(|record| {
                let mut bytes = Vec::new();
                record.encode(&mut bytes);
                bytes
            }));
        }
    }
    found
}

/// Decodes a record of the log.
pub fn decode_record(bytes: &[u8]) -> Result<(), DecodeError> {
    Record::decode(&mut Reader::new(bytes), DEVICE_BLOCKS_MAX).map(drop)
}

/// Decodes an entry of a checkpoint's directory, the on-disk root structure that lists the store's replicas and index
/// parts.
pub fn decode_entry(bytes: &[u8]) -> Result<(), DecodeError> {
    directory::decode_entry(&mut Reader::new(bytes), DEVICE_BLOCKS_MAX).map(drop)
}
