//! The requests that an export has taken and not answered. The hypervisor keeps this memory while there is no export,
//! so the next export takes them up.
//!
//! The memory begins with the id of the volume (`u64`; 0 until it is known) and 56 bytes of zeroes. One part for each
//! ring follows, in the layout of "Inflight I/O tracking" in the specification of vhost-user:
//!
//! | offset | |
//! |---|---|
//! | 8 | `u16` version: 1 |
//! | 10 | `u16` entries |
//! | 12 | `u16` the request that was answered last |
//! | 14 | `u16` the used index up to which marks are cleared |
//! | 16 | 16 bytes for each descriptor: `u8` marked, 7 unused, `u64` order |

use cairn_proto::ids::VolumeId;

use super::memory::{Fault, Memory};

const STAMP_BYTES: u64 = 64;
const VERSION: u64 = 8;
const ENTRIES: u64 = 10;
const LAST: u64 = 12;
const USED: u64 = 14;
const ENTRY_BYTES: u64 = 16;
const ORDER: u64 = 8;

/// The marks of all rings of a disk.
pub(super) struct AllMarks<M> {
    memory: M,
    rings: u16,
    ring_size: u16,
}

/// The marks of one ring.
pub(super) struct Marks<'a, M> {
    memory: &'a M,
    start: u64,
    entries: u16,
}

/// Bytes of the memory for so many rings of this size.
pub(super) fn bytes_for(rings: u16, ring_size: u16) -> u64 {
    STAMP_BYTES + u64::from(rings) * (ENTRY_BYTES * (1 + u64::from(ring_size))).next_multiple_of(64)
}

impl<M: Memory> AllMarks<M> {
    pub(super) fn new(memory: M, rings: u16, ring_size: u16) -> AllMarks<M> {
        AllMarks {
            memory,
            rings,
            ring_size,
        }
    }

    /// The volume that an export has served with these marks. The hypervisor can forge it.
    pub(super) fn volume(&self) -> Option<VolumeId> {
        let mut id = [0; 8];
        self.memory.read(0, &mut id).ok()?;
        Some(VolumeId(u64::from_le_bytes(id))).filter(|id| id.0 != 0)
    }

    pub(super) fn stamp(&self, volume: VolumeId) -> Result<(), Fault> {
        self.memory.write(0, &volume.0.to_le_bytes())
    }

    /// Whether there is room for this ring.
    pub(super) fn covers(&self, ring: usize, size: u16) -> bool {
        ring < self.rings.into() && size <= self.ring_size
    }

    pub(super) fn of(&self, ring: usize) -> Marks<'_, M> {
        Marks {
            memory: &self.memory,
            start: bytes_for(ring as u16, self.ring_size),
            entries: self.ring_size,
        }
    }
}

impl<M: Memory> Marks<'_, M> {
    fn entry(&self, head: u16) -> u64 {
        self.start + ENTRY_BYTES * (1 + u64::from(head))
    }

    /// Returns the marked requests with their order, the oldest first. `used` is the ring's used index.
    pub(super) fn recover(&self, size: u16, used: u16) -> Result<Vec<(u64, u16)>, Fault> {
        // The last export died between its answer and the clearing of the mark. In fresh memory this clears nothing.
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

    pub(super) fn mark(&self, head: u16, order: u64) -> Result<(), Fault> {
        self.memory.write(self.entry(head) + ORDER, &order.to_le_bytes())?;
        self.memory.store(self.entry(head), 1)
    }

    /// Comes before the used index shows the answer.
    pub(super) fn announce(&self, head: u16) -> Result<(), Fault> {
        self.memory.store(self.start + LAST, head)
    }

    /// Comes after the used index has become `used`.
    pub(super) fn clear(&self, head: u16, used: u16) -> Result<(), Fault> {
        self.memory.store(self.entry(head), 0)?;
        self.memory.store(self.start + USED, used)
    }
}
