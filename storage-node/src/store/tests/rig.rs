//! What tests of the store share: see [`crate::testing::store`].

use cairn_proto::block::{ApplyMode, Content};
use cairn_proto::checksum::range_checksums;
use cairn_proto::disk::DeviceBlock;
use cairn_proto::ids::{Epoch, Generation, Layer, Seq, Version};
use cairn_proto::message::{Verifier, WritePurpose};
use cairn_proto::views::{StampedTable, ViewTable};

use crate::store::StoreLimits;
use crate::store::api::{BlockState, StoreReply, StoreRequest, WriteContent};
use crate::store::space::map::{MapPage, MapPointer};
pub(crate) use crate::testing::store::content::*;
pub(crate) use crate::testing::store::rig::*;

impl Rig {
    /// The block of the device that has this content, if there is one.
    pub(crate) fn find(&self, content: &[u8]) -> Option<DeviceBlock> {
        let mut blocks = (0..self.device.geometry().blocks).map(DeviceBlock);
        blocks.find(|at| self.device.peek(*at)[..] == *content)
    }

    /// The store's parts.
    pub(crate) fn engine(&mut self) -> &mut crate::store::engine::Engine {
        let crate::store::Inner::Running(engine) = &mut self.store.inner else {
            panic!("it is open")
        };
        engine
    }

    /// Begins a checkpoint, and completes all operations.
    pub(crate) fn checkpoint(&mut self) {
        self.engine().checkpoints.request_for_space();
        self.store.handle_timeout(self.now);
        self.take_actions();
        self.settle();
    }

    pub(crate) fn create(&mut self) {
        let reply = self.call(StoreRequest::CreateReplica {
            group: GROUP,
            role: 1,
            epoch: Epoch(1),
            config: Default::default(),
        });
        assert!(matches!(reply, StoreReply::Durable { .. }), "{reply:?}");
    }

    pub(crate) fn write(&mut self, chunk: u32, start: u32, blocks: u32, seq: u64) -> StoreReply {
        self.call(write_request(chunk, start, blocks, seq))
    }

    pub(crate) fn read(&mut self, chunk: u32, start: u32, blocks: u32) -> StoreReply {
        self.call(read_request(chunk, start, blocks))
    }
}

/// Tiny limits with which each page has a block of its own, and each write needs its page.
pub(crate) fn page_by_page() -> StoreLimits {
    StoreLimits {
        block_pages_max: 1,
        chunk_changes_max: 0,
        ..StoreLimits::tiny()
    }
}

/// Whether a block holds packed index pages, of which one has a block with this write number.
pub(crate) fn has_page_with(block: &[u8], seq: u64) -> bool {
    let version = version(seq).to_bits().to_le_bytes();
    block[8..12] == *b"PAGE" && block.windows(8).any(|bytes| bytes == version)
}

pub(crate) fn version(seq: u64) -> Version {
    Version::new(Generation::new(1).unwrap(), Seq::new(seq).unwrap())
}

pub(crate) fn write_request(chunk: u32, start: u32, blocks: u32, seq: u64) -> StoreRequest {
    let range = range(chunk, start, blocks);
    write(Layer(0), range, version(seq), data(range, version(seq)))
}

pub(crate) fn hole_request(chunk: u32, start: u32, blocks: u32, seq: u64, content: WriteContent) -> StoreRequest {
    StoreRequest::Write {
        group: GROUP,
        layer: Layer(0),
        range: range(chunk, start, blocks),
        version: version(seq),
        content,
        purpose: WritePurpose::Guest,
    }
}

/// A copy, as another replica has it, of blocks that were written with one version.
pub(crate) fn copy_request(chunk: u32, start: u32, blocks: u32, seq: u64) -> StoreRequest {
    let range = range(chunk, start, blocks);
    let bytes = contents(range, version(seq));
    let state = |checksum| BlockState {
        content: Content::Data(checksum),
        version: version(seq),
    };
    StoreRequest::Copy {
        group: GROUP,
        layer: Layer(0),
        range,
        blocks: range_checksums(GROUP.volume, range, &bytes)
            .into_iter()
            .map(state)
            .collect(),
        bytes,
        apply: ApplyMode::IfNewer,
    }
}

pub(crate) fn read_request(chunk: u32, start: u32, blocks: u32) -> StoreRequest {
    StoreRequest::Read {
        group: GROUP,
        layer: Layer(0),
        range: range(chunk, start, blocks),
        born_only: false,
        verifier: Verifier::Device,
    }
}

/// Where the last checkpoint has the blocks of the free-space map: whole pages, then its journal.
pub(crate) fn map_homes(rig: &Rig) -> Vec<MapPointer> {
    let engine = rig.store.engine().expect("it is open");
    let homes = engine.cx.space.map().pointers(MapPage(0));
    homes.map(|(_, home)| home).collect()
}

pub(crate) fn views_request(table: ViewTable) -> StoreRequest {
    StoreRequest::SetViews {
        volume: GROUP.volume,
        table: StampedTable {
            proof: Default::default(),
            table,
            ..Default::default()
        },
        synced_through: Vec::new(),
        wants_checkpoint: false,
    }
}
