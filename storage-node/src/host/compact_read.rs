//! Read-triggered compaction. When large guest reads find the same range fragmented twice, it is compacted at once, so
//! that the next read is sequential. See "Background work" in DESIGN.md.

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use cairn_proto::frame::Class;
use cairn_proto::ids::{GroupId, Layer};
use cairn_proto::units::BlockRange;

use super::background::{BackgroundTask, queue_of};
use super::limits::{COMPACT_READ_BLOCKS_MIN, COMPACT_READ_PIECE_BLOCKS, FOUND_ONCE_SLOTS};
use super::{DeviceHost, InFlightRequest, QueuedRequest, ReplicaStore, Request, Task};
use crate::store::api::{BlockState, StoreRequest};
use crate::store::limits::REQUEST_BLOCKS_MAX;

/// Approximate set of the block ranges that a large read has found fragmented once, so that a second such read can
/// trigger compaction. A direct-mapped table of hashes, in which a collision overwrites the older entry.
#[derive(Debug)]
pub(super) struct FragmentedRanges {
    tags: Vec<u32>,
}

impl Default for FragmentedRanges {
    fn default() -> FragmentedRanges {
        FragmentedRanges {
            tags: vec![0; FOUND_ONCE_SLOTS],
        }
    }
}

impl FragmentedRanges {
    fn slot(&mut self, group: GroupId, layer: Layer, range: BlockRange) -> (&mut u32, u32) {
        let mut hasher = DefaultHasher::new();
        (group, layer, range.chunk(), range.start() / REQUEST_BLOCKS_MAX).hash(&mut hasher);
        let hash = hasher.finish();
        // Make the tag non-zero, because zero marks an empty slot.
        let tag = (hash >> 32) as u32 | 1;
        (&mut self.tags[hash as usize % FOUND_ONCE_SLOTS], tag)
    }
}

impl<S: ReplicaStore> DeviceHost<S> {
    /// Inspects the result of a read, and considers compacting the range if the read was large and fragmented.
    pub(super) fn check_fragmentation(&mut self, read: &InFlightRequest, blocks: &[BlockState], bytes: &[Bytes]) {
        // The store returns one buffer for each extent that it read from the disk.
        let is_scattered = bytes.len() * COMPACT_READ_PIECE_BLOCKS as usize > blocks.len();
        if blocks.len() >= COMPACT_READ_BLOCKS_MIN as usize && is_scattered {
            self.compact_read(read, blocks, bytes);
        }
    }

    /// Enqueues compaction of a range that a guest's read has found fragmented for the second time, unless a client is
    /// waiting for anything other than large reads.
    fn compact_read(&mut self, read: &InFlightRequest, blocks: &[BlockState], bytes: &[Bytes]) {
        let Task::Read { group, layer, range } = read.task else {
            return;
        };
        let (found, tag) = self.fragmented.slot(group, layer, range);
        if std::mem::replace(found, tag) != tag {
            return;
        }
        let disturbs = |request: Option<Request>, task: Task| request.is_some() && !task.is_large_read();
        if read.request.is_none_or(|request| request.class != Class::Guest)
            || self.in_flight.values().any(|other| disturbs(other.request, other.task))
            || self.queues.any(|other| disturbs(other.request, other.task))
            || !self.background.begin_compact_read(self.now)
        {
            return;
        }
        *self.fragmented.slot(group, layer, range).0 = 0;
        let queued = QueuedRequest {
            request: None,
            task: Task::Background(BackgroundTask::CompactRead),
            work: StoreRequest::CompactRead {
                group,
                layer,
                range,
                blocks: blocks.to_vec(),
                bytes: bytes.to_vec(),
            },
        };
        let key = (queue_of(BackgroundTask::CompactRead), Class::Scrub);
        self.queues.push(key, range.count(), queued);
    }
}

impl Task {
    fn is_large_read(self) -> bool {
        matches!(self, Task::Read { range, .. } if range.count() >= COMPACT_READ_BLOCKS_MIN)
    }
}
