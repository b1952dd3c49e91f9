//! A sparse in-memory volume for tests. The content of each block is represented by a number.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use cairn_proto::ids::{ChunkIndex, VolumeId};
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use cairn_proto::units::BlockRange;

use super::{finish, lock, pause};
use crate::format::BLOCK;
use crate::{
    Backup, BackupImage, BackupRequest, Error, ErrorKind, Extents, ImageBlock, Label, Owner, Progress, RestoreOutcome,
    Result, SeriesId, Sink, Source, Store, Uuid, VolumeInfo,
};

/// The written blocks of a test volume, by block index. Each value holds the seed from which the block's bytes are
/// generated, and the sequence number of the write that set it.
type Blocks = Arc<BTreeMap<u64, (u64, u64)>>;

/// An in-memory volume for tests. Calling `clone` takes a snapshot.
#[derive(Clone, Default)]
pub struct Volume {
    /// Id of the volume.
    pub id: u64,
    /// Size of the volume in bytes.
    pub size: u64,
    /// Id and blocks of the one earlier snapshot, if any, against which this test volume can list its changed blocks
    /// for an incremental backup.
    pub bookmark: Option<(Uuid, Blocks)>,
    /// Indexes of the blocks whose reads fail as if they were damaged in the cluster.
    pub unreadable: BTreeSet<u64>,
    blocks: Blocks,
    version: u64,
}

impl Volume {
    /// Lowest `content` value for which `write` fills a block with pseudo-random bytes. Lower values fill the block by
    /// repeating their own eight bytes, and 0 means a discard.
    pub const RANDOM: u64 = 1 << 32;

    /// Creates an empty volume of `size` bytes, with id 1.
    pub fn new(size: u64) -> Volume {
        Volume {
            id: 1,
            size,
            ..Volume::default()
        }
    }

    /// Overwrites each of `blocks` with bytes generated from the number `content`; 0 discards them. See `RANDOM`.
    pub fn write(&mut self, blocks: impl IntoIterator<Item = u64>, content: u64) {
        self.version += 1;
        Arc::make_mut(&mut self.blocks).extend(blocks.into_iter().map(|block| (block, (content, self.version))));
    }

    /// Rolls the volume back to `snapshot`.
    pub fn roll_back(&mut self, snapshot: &Volume) {
        (self.size, self.blocks) = (snapshot.size, snapshot.blocks.clone());
    }

    /// Makes `snapshot`, under the id `id`, the one snapshot against which this test volume can list its changed blocks
    /// for an incremental backup.
    pub fn mark(&mut self, id: Uuid, snapshot: &Volume) {
        self.bookmark = Some((id, snapshot.blocks.clone()));
    }

    /// Builds a request for a backup of this volume, named `b` followed by `number`. The backup always goes into the
    /// backup history (series) that was created for volume 1.
    pub fn request(&self, number: u64) -> BackupRequest {
        BackupRequest {
            series: SeriesId {
                volume: VolumeId(1),
                ..SeriesId::default()
            }
            .into(),
            owner: Owner {
                cluster_name: "berlin".into(),
                volume: VolumeId(self.id),
                name: format!("vm{}", self.id),
                ..Owner::default()
            },
            label: Label {
                name: format!("b{number}"),
                taken_unix_ms: number,
                snapshot: Uuid(u128::from(number).to_be_bytes()),
                ..Label::default()
            },
            volume: VolumeInfo {
                size_bytes: self.size,
                ..VolumeInfo::default()
            },
            full: false,
            retention: None,
        }
    }

    /// Returns the content of `range`, which must start at a block boundary.
    pub fn bytes(&self, range: Range<u64>) -> Vec<u8> {
        assert!(
            range.start.is_multiple_of(BLOCK) && range.end <= self.size,
            "{range:?} of {} bytes",
            self.size
        );
        let mut bytes = vec![0; (range.end - range.start) as usize];
        for (block, out) in (range.start / BLOCK..).zip(bytes.chunks_mut(BLOCK_BYTES)) {
            let content = self.blocks.get(&block).map_or(0, |(content, _)| *content);
            if content < Volume::RANDOM {
                out.copy_from_slice(&content.to_le_bytes().repeat(BLOCK_BYTES / 8)[..out.len()]);
            } else {
                blake3::Hasher::new()
                    .update(&content.to_le_bytes())
                    .update(&block.to_le_bytes())
                    .finalize_xof()
                    .fill(out);
            }
        }
        bytes
    }

    /// Reads one block of `image`, and returns whether it equals this snapshot. `None` if it is reported as damaged.
    pub fn matches_image(&self, image: &BackupImage, block: u64) -> Result<Option<bool>> {
        let per_chunk = u64::from(BLOCKS_PER_CHUNK);
        let range = BlockRange::new(ChunkIndex((block / per_chunk) as u32), (block % per_chunk) as u32, 1);
        let read = finish(image.read(image.store(), range.expect("the block is in its chunk")))?;
        let mut expected = match block * BLOCK < self.size {
            true => self.bytes(block * BLOCK..self.size.min((block + 1) * BLOCK)),
            false => Vec::new(),
        };
        expected.resize(BLOCK_BYTES, 0);
        Ok(match &read.blocks[0] {
            ImageBlock::Zero => Some(expected == [0; BLOCK_BYTES]),
            ImageBlock::Data(data) => Some(*data == expected),
            ImageBlock::Damaged => None,
        })
    }

    /// Restores `backup`, and kills each attempt one step later than the previous one. Returns whether the attempts
    /// together have written all of this snapshot.
    pub fn check_with_kills(&self, store: &Store, series: SeriesId, backup: &Backup) -> Result<bool> {
        let progress = Progress::default();
        let mut written = BTreeSet::new();
        for steps in 1.. {
            let mut reader = finish(store.reader(series, backup, false))?;
            let image = Image {
                expected: self,
                written: Mutex::default(),
                latency: 16,
            };
            let mut job = Box::pin(reader.restore(&image, &progress));
            let outcome = (0..steps).find_map(|_| match super::step(job.as_mut()) {
                std::task::Poll::Ready(outcome) => Some(outcome),
                std::task::Poll::Pending => None,
            });
            written.append(&mut lock(&image.written));
            if outcome.transpose()?.is_some() {
                break;
            }
        }
        let used = self.blocks.iter().filter(|(_, (content, _))| *content != 0);
        Ok(written.iter().eq(used.map(|(block, _)| block)))
    }

    /// Restores `backup` and checks that its content equals this snapshot.
    pub fn check(
        &self,
        store: &Store,
        series: SeriesId,
        backup: &Backup,
        skip_damaged: bool,
    ) -> Result<RestoreOutcome> {
        let mut reader = finish(store.reader(series, backup, skip_damaged))?;
        let image = Image {
            expected: self,
            written: Mutex::default(),
            latency: 1,
        };
        let restored = finish(reader.restore(&image, &Progress::default()))?;
        let used = self
            .blocks
            .iter()
            .filter(|(_, (content, _))| *content != 0)
            .map(|(block, _)| block);
        if reader.volume().size_bytes != self.size || !lock(&image.written).iter().eq(used) {
            return Err(Error::new(
                ErrorKind::Failed,
                "the size is wrong, or blocks are missing",
            ));
        }
        Ok(restored)
    }
}

#[async_trait]
impl Source for Volume {
    async fn has_base(&self, snapshot: Uuid) -> Result<bool> {
        Ok(self.bookmark.as_ref().is_some_and(|(id, _)| *id == snapshot))
    }

    async fn extents(&self, since: Option<Uuid>, range: Range<u64>) -> Result<Extents> {
        let span = range.start / BLOCK..range.end.div_ceil(BLOCK);
        let own = self.blocks.range(span.clone());
        let mut blocks: Vec<u64> = match since.and(self.bookmark.as_ref()) {
            None => own
                .filter(|(_, (content, _))| *content != 0)
                .map(|(block, _)| *block)
                .collect(),
            Some((_, base)) => {
                let mut both = Vec::from_iter(own.chain(base.range(span)));
                both.sort_by_key(|(block, _)| **block);
                both.chunk_by(|a, b| a == b)
                    .filter(|same| same.len() == 1)
                    .map(|one| *one[0].0)
                    .collect()
            }
        };
        blocks.dedup();
        let rows = blocks.chunk_by(|a, b| a + 1 == *b);
        let mut ranges = rows.map(|row| row[0] * BLOCK..(row[0] + row.len() as u64) * BLOCK);
        // Truncate the list, as a real source may.
        Ok(Extents {
            ranges: ranges.by_ref().take(500).collect(),
            end: ranges.next().map_or(range.end, |next| next.start),
        })
    }

    async fn read(&self, range: Range<u64>) -> Result<Option<Bytes>> {
        pause(1).await;
        let is_readable = self
            .unreadable
            .range(range.start / BLOCK..range.end.div_ceil(BLOCK))
            .next()
            .is_none();
        Ok(is_readable.then(|| self.bytes(range).into()))
    }
}

/// A restore target that fails unless the written bytes match the expected snapshot and each block is written only
/// once.
struct Image<'a> {
    expected: &'a Volume,
    written: Mutex<BTreeSet<u64>>,
    /// Number of polls before a write takes effect.
    latency: u64,
}

#[async_trait]
impl Sink for Image<'_> {
    async fn write(&self, offset: u64, data: Bytes) -> Result<()> {
        pause(self.latency).await;
        let end = offset + data.len() as u64;
        let is_new = (offset / BLOCK..end.div_ceil(BLOCK)).all(|block| lock(&self.written).insert(block));
        if is_new && end <= self.expected.size && data[..] == self.expected.bytes(offset..end)[..] {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Failed, format!("wrong content at byte {offset}")))
    }
}
