//! The store's decoders, for the golden files.

use cairn_proto::codec::{DecodeError, Reader};

use super::image::{Kind, contents_of};
use crate::store::format::directory;
use crate::store::format::record::{BatchHeader, Record};
use crate::store::limits::DEVICE_BLOCKS_MAX;
use crate::testing::MemoryDevice;

/// The records on a device that follow a commit. Each begins with its type. Panics unless this program would write
/// their batches as they stand there.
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

/// Decodes an entry of a checkpoint's directory.
pub fn decode_entry(bytes: &[u8]) -> Result<(), DecodeError> {
    directory::decode_entry(&mut Reader::new(bytes), DEVICE_BLOCKS_MAX).map(drop)
}
