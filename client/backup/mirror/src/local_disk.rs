//! Access to a local disk in whole blocks. The last block of a disk may be short, and is then padded with zeroes.

use std::ops::Range;

use bytes::Bytes;
use cairn_api::Code;
use cairn_api::internal::{MemberState, PointSnapshot};
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::block_set::{BLOCK, BlockSet};
use crate::limits::{LIST_QUERIES_MAX, OPERATIONS_AT_ONCE};
use crate::{Disk, Error, Result, Site};

/// The first `size_bytes` of a disk.
pub(crate) struct LocalDisk<'a> {
    site: &'a dyn Site,
    disk: Disk,
    size_bytes: u64,
}

/// A list of blocks that is complete from the start of the requested range up to the block `end`.
pub(crate) struct Listing {
    pub(crate) blocks: BlockSet,
    pub(crate) end: u64,
}

impl<'a> LocalDisk<'a> {
    pub(crate) fn new(
        site: &'a dyn Site,
        member: &MemberState,
        snapshot: Option<PointSnapshot>,
        size_bytes: u64,
    ) -> Self {
        let disk = Disk {
            volume: VolumeId(member.volume_id),
            name: member.name.clone(),
            snapshot,
        };
        LocalDisk { site, disk, size_bytes }
    }

    pub(crate) fn block_count(&self) -> u64 {
        self.size_bytes.div_ceil(BLOCK)
    }

    fn bytes_of(&self, blocks: &Range<u64>) -> Range<u64> {
        blocks.start * BLOCK..self.size_bytes.min(blocks.end * BLOCK)
    }

    /// Lists at most `runs_max` runs of `blocks` that have changed `since` a point, or for `None` that hold data.
    pub(crate) async fn list(
        &self,
        since: Option<&PointSnapshot>,
        blocks: Range<u64>,
        runs_max: usize,
    ) -> Result<Listing> {
        let mut rest = self.bytes_of(&blocks);
        let mut listed = BlockSet::default();
        let mut queries = 0;
        // A query may end inside a block, at the former size of a volume that has grown.
        while !rest.is_empty() && (queries < LIST_QUERIES_MAX || !rest.start.is_multiple_of(BLOCK)) {
            let extents = self.site.extents(&self.disk, since, rest.clone()).await?;
            for range in extents.ranges {
                listed.push(range.start / BLOCK..range.end.div_ceil(BLOCK));
            }
            rest.start = extents.end;
            queries += 1;
        }
        let end = listed
            .runs()
            .get(runs_max)
            .map_or(rest.start.div_ceil(BLOCK), |excess| excess.start);
        Ok(Listing {
            blocks: listed.within(0..end),
            end,
        })
    }

    /// Returns the contents of `blocks`, in order. Fails with `point-damaged` if the cluster has lost one (MR15).
    pub(crate) async fn read(&self, blocks: &BlockSet) -> Result<Vec<u8>> {
        let length = blocks.count() as usize * BLOCK_BYTES;
        let mut data = Vec::with_capacity(length);
        let mut reads = stream::iter(blocks.runs())
            .map(|run| self.read_run(run))
            .buffered(OPERATIONS_AT_ONCE);
        while let Some(bytes) = reads.try_next().await? {
            data.extend_from_slice(&bytes);
        }
        data.resize(length, 0);
        Ok(data)
    }

    async fn read_run(&self, run: &Range<u64>) -> Result<Bytes> {
        let Range { start, end } = self.bytes_of(run);
        self.site.read(&self.disk, start..end).await?.ok_or_else(|| {
            let message = format!(
                "volume `{}` has a block between the bytes {start} and {end} that is damaged on all replicas: \
                 overwrite or discard it; `cairn status` in that cluster has the details",
                self.disk.name
            );
            Error::new(Code::PointDamaged, message)
        })
    }

    /// Writes `data`, which has the contents of `blocks` in order.
    pub(crate) async fn write(&self, blocks: &BlockSet, mut data: Bytes) -> Result<()> {
        let writes = blocks.runs().iter().map(|run| {
            let Range { start, end } = self.bytes_of(run);
            self.site
                .write(&self.disk, start, data.split_to((end - start) as usize))
        });
        stream::iter(writes)
            .buffer_unordered(OPERATIONS_AT_ONCE)
            .try_collect()
            .await
    }

    pub(crate) async fn clear(&self, blocks: &BlockSet) -> Result<()> {
        let pieces = blocks.runs().iter().flat_map(|run| {
            let starts = run.clone().step_by(BLOCKS_PER_CHUNK as usize);
            starts.map(|start| start..run.end.min(start + u64::from(BLOCKS_PER_CHUNK)))
        });
        let clears = pieces.map(|piece| self.site.clear(&self.disk, self.bytes_of(&piece)));
        stream::iter(clears)
            .buffer_unordered(OPERATIONS_AT_ONCE)
            .try_collect()
            .await
    }

    /// Clears all data from the byte `offset` on, which need not be the start of a block.
    pub(crate) async fn clear_from(&self, offset: u64, runs_max: usize) -> Result<()> {
        let mut from = offset.div_ceil(BLOCK);
        let partial = offset..self.size_bytes.min(from * BLOCK);
        if !partial.is_empty() {
            self.site.clear(&self.disk, partial).await?;
        }
        while from < self.block_count() {
            let data = self.list(None, from..self.block_count(), runs_max).await?;
            self.clear(&data.blocks).await?;
            from = data.end;
        }
        Ok(())
    }
}
