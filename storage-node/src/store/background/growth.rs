//! The growth of a store into space that was added to its device. See "Growth" in DESIGN.md.

use cairn_proto::planted::Planted;

use crate::store::format::superblock::Superblock;
use crate::store::limits::{GROWTH_BLOCKS_MIN, MAP_SLACK_PART};

/// Returns an upper bound for the number of blocks by which the reserve for the free-space map rises when a store
/// grows by `added` blocks. The file system of a sparse file must have that much space.
pub fn growth_reserve_blocks(added: u64) -> u64 {
    2 * added / MAP_SLACK_PART + GROWTH_BLOCKS_MIN
}

/// Progress in writing a new size to the superblock copies.
#[derive(Debug)]
pub(super) struct Growth {
    pub(super) superblock: Superblock,
    /// Numbers of the copies to write, in order.
    order: &'static [u8],
    /// Number of the copies in `order` that are durable.
    durable: usize,
    /// Whether a write has failed. The growth then waits until it is requested again.
    pub(super) is_paused: bool,
}

impl Growth {
    pub(super) fn new(superblock: Superblock, planted: Planted) -> Growth {
        let order: &[u8] = if planted.is(Planted::GrowthEndLast) {
            &[0, 1, 2]
        } else if planted.is(Planted::GrowthUsedEarly) {
            &[2, 0]
        } else {
            // The copy at the new end is first: its flush makes the length of a file durable (rule DG1).
            &[2, 0, 1]
        };
        Growth {
            superblock,
            order,
            durable: 0,
            is_paused: false,
        }
    }

    /// Returns the number of the copy to write next, if one is due.
    pub(super) fn next_copy(&self) -> Option<u8> {
        self.order.get(self.durable).copied().filter(|_| !self.is_paused)
    }

    pub(super) fn copy_durable(&mut self) {
        self.durable += 1;
    }

    /// Whether the first copies may have the new size, so that the growth can't be abandoned.
    pub(super) fn has_begun(&self) -> bool {
        self.durable > 0
    }

    /// Whether all copies have the new size, so that the store may use the new space (rule DG2).
    pub(super) fn is_durable(&self) -> bool {
        self.durable == self.order.len()
    }
}
