//! Implements `BlockReader` for `MemoryDevice`, so that an in-memory device can be inspected.

use bytes::Bytes;
use cairn_proto::disk::{DeviceBlock, DiskError, DiskGeometry};

use super::MemoryDevice;
use crate::store::inspect::BlockReader;

impl BlockReader for MemoryDevice {
    fn geometry(&self) -> DiskGeometry {
        MemoryDevice::geometry(self)
    }

    fn read(&mut self, wanted: &[(DeviceBlock, u32)]) -> Vec<Result<Bytes, DiskError>> {
        let read = |(at, blocks): &(DeviceBlock, u32)| Ok(self.content(*at, *blocks));
        wanted.iter().map(read).collect()
    }
}
