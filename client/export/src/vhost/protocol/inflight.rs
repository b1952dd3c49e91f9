//! In-flight tracking: shared memory in which the export *marks* each request that it has taken but not completed. The
//! hypervisor keeps this memory while no export is connected, so that the next export can replay those requests.
//!
//! The memory starts with the volume id (`u64`; 0 until it is known) and 56 zero bytes. One section per virtqueue
//! follows, in the layout of "Inflight I/O tracking" in the vhost-user specification:
//!
//! | offset | content |
//! |---|---|
//! | 8 | `u16` version: 1 |
//! | 10 | `u16` number of entries |
//! | 12 | `u16` head descriptor of the most recently completed request |
//! | 14 | `u16` used index up to which marks are cleared |
//! | 16 | 16 bytes for each descriptor: `u8` marked, 7 unused, `u64` order |

use cairn_proto::ids::VolumeId;

use super::memory::{Memory, MemoryFault};

const STAMP_BYTES: u64 = 64;
const VERSION: u64 = 8;
const ENTRIES: u64 = 10;
const LAST: u64 = 12;
const USED: u64 = 14;
const ENTRY_BYTES: u64 = 16;
const ORDER: u64 = 8;

/// The shared memory that tracks the in-flight requests of all virtqueues of a disk.
pub(super) struct InflightRegion<M> {
    memory: M,
    rings: u16,
    ring_size: u16,
}

/// One virtqueue's section of the in-flight tracking memory.
pub(super) struct InflightQueue<'a, M> {
    memory: &'a M,
    start: u64,
    entries: u16,
}

/// Returns the size in bytes of the in-flight tracking memory for `rings` virtqueues of `ring_size` descriptors each.
pub(super) fn bytes_for(rings: u16, ring_size: u16) -> u64 {
    STAMP_BYTES + u64::from(rings) * (ENTRY_BYTES * (1 + u64::from(ring_size))).next_multiple_of(64)
}

impl<M: Memory> InflightRegion<M> {
    pub(super) fn new(memory: M, rings: u16, ring_size: u16) -> InflightRegion<M> {
        InflightRegion {
            memory,
            rings,
            ring_size,
        }
    }

    /// Returns the volume id that an export has stored in this memory, if any. The hypervisor can forge it.
    pub(super) fn volume(&self) -> Option<VolumeId> {
        let mut id = [0; 8];
        self.memory.read(0, &mut id).ok()?;
        Some(VolumeId(u64::from_le_bytes(id))).filter(|id| id.0 != 0)
    }

    pub(super) fn set_volume(&self, volume: VolumeId) -> Result<(), MemoryFault> {
        self.memory.write(0, &volume.0.to_le_bytes())
    }

    /// Returns whether the tracking memory is large enough for virtqueue `ring` with `size` descriptors.
    pub(super) fn covers(&self, ring: usize, size: u16) -> bool {
        ring < self.rings.into() && size <= self.ring_size
    }

    pub(super) fn of(&self, ring: usize) -> InflightQueue<'_, M> {
        InflightQueue {
            memory: &self.memory,
            start: bytes_for(ring as u16, self.ring_size),
            entries: self.ring_size,
        }
    }
}

impl<M: Memory> InflightQueue<'_, M> {
    fn entry(&self, head: u16) -> u64 {
        self.start + ENTRY_BYTES * (1 + u64::from(head))
    }

    /// Returns the requests that a previous export process left marked as in flight, oldest first. Each is a pair of
    /// its sequence number and its head descriptor index. `used` is the virtqueue's used index.
    pub(super) fn recover(&self, size: u16, used: u16) -> Result<Vec<(u64, u16)>, MemoryFault> {
        // The previous export died between completing a request and clearing its mark. In fresh memory this clears
        // nothing.
        if self.memory.load(self.start + USED)? != used {
            let last = self.memory.load(self.start + LAST)?;
            self.clear(last % size, used)?;
        }
        self.memory.store(self.start + ENTRIES, self.entries)?;
        self.memory.store(self.start + VERSION, 1)?;
        let mut marked = Vec::new();
        for head in 0..size {
            if self.memory.load(self.entry(head))? != 0 {
                let mut order = [0; 8];
                self.memory.read(self.entry(head) + ORDER, &mut order)?;
                marked.push((u64::from_le_bytes(order), head));
            }
        }
        marked.sort_unstable();
        Ok(marked)
    }

    pub(super) fn mark(&self, head: u16, order: u64) -> Result<(), MemoryFault> {
        self.memory.write(self.entry(head) + ORDER, &order.to_le_bytes())?;
        self.memory.store(self.entry(head), 1)
    }

    /// Records `head` as the most recently completed request. Must be called before the used index is advanced.
    pub(super) fn set_last_completed(&self, head: u16) -> Result<(), MemoryFault> {
        self.memory.store(self.start + LAST, head)
    }

    /// Clears the in-flight mark of request `head`. Must be called after the used index has been advanced to `used`.
    pub(super) fn clear(&self, head: u16, used: u16) -> Result<(), MemoryFault> {
        self.memory.store(self.entry(head), 0)?;
        self.memory.store(self.start + USED, used)
    }
}
