//! Builds *hollow* devices: sparse files with the real, dense index of terabytes of data, but without the data.
//!
//! The store itself writes the file, through its public interface, so this code does not depend on the on-disk format.
//! All data is zeroes and is not written: a hole reads back as zeroes, with the right checksum.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::checksum::{Checksums, ContentHash};
use cairn_proto::disk::{DiskCompletion, DiskGeometry, DiskOp};
use cairn_proto::ids::{ChunkIndex, CommitSeq, Generation, GroupId, Layer, Seq, Version, VolumeId};
use cairn_proto::layout::Layout;
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use cairn_proto::message::WritePurpose;
use cairn_proto::time::Time;
use cairn_proto::units::BlockRange;
use cairn_storage_node::store::api::WriteContent;
use cairn_storage_node::store::{
    OpenExpectation, Store, StoreAction, StoreLimits, StoreReply, StoreRequest, StoreState, Ticket,
};
use cairn_testkit::tools;
use rustix::fs::{FallocateFlags, fallocate};

use crate::live::stop;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// Blocks of one write: 1 MiB.
const WRITE_BLOCKS: u32 = 256;
/// Duration of one operation in the store's virtual time.
const OPERATION_TIME: Duration = Duration::from_micros(100);

/// Description of a volume to be written completely to a test device, which gets a replica of each of its groups.
#[derive(Clone, Copy, Debug)]
pub struct Filling {
    /// The volume's id.
    pub volume: VolumeId,
    /// The volume's layout of groups.
    pub layout: Layout,
    /// The volume's length in chunks.
    pub chunks: u32,
    /// The generation in the versions of the writes. Meta must have granted it, and its holder must have written
    /// nothing.
    pub generation: Generation,
    /// Whether the device gets a watermark that covers these writes. If not, the next holder compares everything.
    pub is_stable: bool,
}

/// Writes volumes into the store in this file, which no node may be serving. Returns the size of the store's metadata
/// in bytes, nearly all of which is its index.
///
/// # Errors
/// The file is unusable, the store refuses a request, or a signal has requested a stop.
pub fn fill(path: &Path, fillings: &[Filling]) -> io::Result<u64> {
    let chunks: u32 = fillings.iter().map(|filling| filling.chunks).sum();
    let writes = chunks as usize * (BLOCKS_PER_CHUNK / WRITE_BLOCKS) as usize;
    let mut limits = StoreLimits::default();
    // Keep the list of recent changes too short to reach back to the first write, as on a device that is years old.
    limits.recent_changes_max = limits.recent_changes_max.min(writes / 2);
    let mut filler = Filler::open(File::options().read(true).write(true).open(path)?, limits)?;
    for filling in fillings {
        let checksums = ZeroChecksums::new(filling.volume);
        for chunk in 0..filling.chunks {
            stop::check().map_err(io::Error::other)?;
            filler.write_chunk(filling, ChunkIndex(chunk), &checksums)?;
        }
    }
    filler.finish()
}

/// Computes the checksums of all-zero blocks quickly, because it hashes their content only once.
struct ZeroChecksums {
    volume: VolumeId,
    zeroes: ContentHash,
}

impl ZeroChecksums {
    fn new(volume: VolumeId) -> ZeroChecksums {
        let zeroes = ContentHash::of(&[0; BLOCK_BYTES]);
        ZeroChecksums { volume, zeroes }
    }

    fn of_write(&self, first_block: u64) -> Checksums {
        let blocks = first_block..first_block + u64::from(WRITE_BLOCKS);
        blocks.map(|block| self.zeroes.at(self.volume, block)).collect()
    }
}

/// Drives a store on a sparse file, writing its metadata but discarding the data blocks.
struct Filler {
    store: Store,
    now: Time,
    file: File,
    /// The buffer that all writes use as their data. Disk writes from its address are recognised as data, and are
    /// skipped.
    zeroes: Bytes,
    /// The blocks that are allocated in the file.
    written: BTreeSet<u64>,
    /// The log blocks that are not in the file yet, by block number, each with its commit. The store writes them in the
    /// same disk operations as the data. The whole log would be larger than the index, so only the tail that the last
    /// two checkpoints need is kept, and written to the file at the end.
    log: BTreeMap<u64, (CommitSeq, Bytes)>,
    checkpointed: CommitSeq,
    unanswered: u32,
}

impl Filler {
    fn open(file: File, limits: StoreLimits) -> io::Result<Filler> {
        let geometry = DiskGeometry {
            blocks: file.metadata()?.len() / BLOCK,
            volatile_cache: false,
        };
        let mut filler = Filler {
            store: Store::open(OpenExpectation::default(), geometry, limits, Time::ZERO),
            now: Time::ZERO,
            written: allocated_blocks(&file)?,
            file,
            zeroes: BlockBuf::zeroed(WRITE_BLOCKS as usize).freeze(),
            log: BTreeMap::new(),
            checkpointed: CommitSeq(0),
            unanswered: 0,
        };
        filler.settle()?;
        match filler.store.state() {
            StoreState::Open => Ok(filler),
            state => Err(io::Error::other(format!("the store does not open: {state:?}"))),
        }
    }

    fn write_chunk(&mut self, filling: &Filling, chunk: ChunkIndex, checksums: &ZeroChecksums) -> io::Result<()> {
        let group = GroupId {
            volume: filling.volume,
            index: filling.layout.group_of(chunk),
        };
        let mut version = Version::ZERO;
        for start in (0..BLOCKS_PER_CHUNK).step_by(WRITE_BLOCKS as usize) {
            let range = BlockRange::new(chunk, start, WRITE_BLOCKS).expect("within the chunk");
            let number = 1 + range.volume_block(0) / u64::from(WRITE_BLOCKS);
            version = Version::new(filling.generation, Seq::new(number).expect("a volume has fewer"));
            let content = WriteContent::Data {
                bytes: self.zeroes.clone(),
                checksums: checksums.of_write(range.volume_block(0)),
            };
            let request = StoreRequest::Write {
                group,
                layer: Layer(0),
                range,
                version,
                content,
                purpose: WritePurpose::Guest,
            };
            self.store.submit(self.now, Ticket(number), request);
            self.unanswered += 1;
        }
        self.settle()?;
        if filling.is_stable {
            self.store.note_stable(self.now, group, version);
        }
        Ok(())
    }

    /// Executes the store's disk operations until it has responded to all requests and is idle.
    fn settle(&mut self) -> io::Result<()> {
        loop {
            match self.store.poll_action() {
                Some(StoreAction::Disk(op)) => {
                    let done = self.operate(op)?;
                    self.now += OPERATION_TIME;
                    self.store.handle_disk(self.now, done);
                }
                Some(StoreAction::Reply(_, StoreReply::Durable { .. })) => self.unanswered -= 1,
                Some(StoreAction::Reply(_, reply)) => return Err(io::Error::other(format!("a write got {reply:?}"))),
                None if self.unanswered == 0 => break,
                None => {
                    let at = self.store.poll_timeout();
                    self.now = at.ok_or_else(|| io::Error::other("the store is idle, but writes wait"))?;
                    self.store.handle_timeout(self.now);
                }
            }
        }
        if self.store.checkpointed() != self.checkpointed {
            let older = std::mem::replace(&mut self.checkpointed, self.store.checkpointed());
            self.log.retain(|_, (commit, _)| *commit >= older);
        }
        Ok(())
    }

    fn operate(&mut self, op: DiskOp) -> io::Result<DiskCompletion> {
        let (token, content) = match op {
            DiskOp::Flush { token } | DiskOp::Discard { token, .. } => (token, Bytes::new()),
            DiskOp::Read { token, at, blocks } => {
                let mut content = BlockBuf::zeroed(blocks as usize);
                self.file.read_exact_at(&mut content, at.0 * BLOCK)?;
                (token, content.freeze())
            }
            DiskOp::Write { token, at, buffers, .. } => {
                self.write(at.0, &buffers)?;
                (token, Bytes::new())
            }
        };
        let result = Ok(content);
        Ok(DiskCompletion { token, result })
    }

    fn write(&mut self, start: u64, buffers: &[Bytes]) -> io::Result<()> {
        let is_data = |buffer: &Bytes| self.zeroes.as_ptr_range().contains(&buffer.as_ptr());
        let blocks = start..start + buffers.iter().map(|buffer| buffer.len() as u64 / BLOCK).sum::<u64>();
        while let Some((&block, _)) = self.log.range(blocks.clone()).next() {
            self.log.remove(&block);
        }
        if !buffers.iter().any(is_data) {
            self.written.extend(blocks);
            return self.file.write_all_at(&buffers.concat(), start * BLOCK);
        }
        let mut at = start;
        let commit = CommitSeq(self.store.commit_seq().0 + 1);
        for buffer in buffers {
            if !is_data(buffer) {
                let pages = buffer.chunks(BLOCK_BYTES).map(|page| (commit, buffer.slice_ref(page)));
                self.log.extend((at..).zip(pages));
            }
            at += buffer.len() as u64 / BLOCK;
        }
        self.punch(blocks)
    }

    fn punch(&mut self, blocks: Range<u64>) -> io::Result<()> {
        let written: Vec<u64> = self.written.range(blocks.clone()).copied().collect();
        if written.is_empty() {
            return Ok(());
        }
        written.iter().for_each(|block| _ = self.written.remove(block));
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let count = blocks.end - blocks.start;
        Ok(fallocate(&self.file, flags, blocks.start * BLOCK, count * BLOCK)?)
    }

    fn finish(self) -> io::Result<u64> {
        for (block, (_, page)) in &self.log {
            self.file.write_all_at(page, block * BLOCK)?;
        }
        self.file.sync_all()?;
        let space = self.store.space();
        Ok((space.capacity - space.free - space.data) * BLOCK)
    }
}

/// Returns the blocks of a sparse file that are not holes.
fn allocated_blocks(file: &File) -> io::Result<BTreeSet<u64>> {
    use rustix::fs::{SeekFrom, seek};
    let mut blocks = BTreeSet::new();
    let mut at = 0;
    loop {
        let start = match seek(file, SeekFrom::Data(at)) {
            Err(rustix::io::Errno::NXIO) => return Ok(blocks),
            start => start?,
        };
        at = seek(file, SeekFrom::Hole(start))?;
        blocks.extend(start / BLOCK..at.div_ceil(BLOCK));
    }
}

/// A loop device over a sparse file. A node preallocates no space on a block device, so the file stays sparse. Requires
/// root.
pub struct LoopDevice {
    /// Path of the loop device.
    pub path: PathBuf,
    /// Keeps the loop device open. The kernel removes the device when its last user closes it, so it is cleaned up
    /// however this process ends.
    _open: File,
}

impl LoopDevice {
    /// Attaches the file as a loop device. A missing file is created with the length `bytes`.
    ///
    /// # Errors
    /// The file is unusable, or `losetup` fails.
    pub fn attach(file: &Path, bytes: u64) -> io::Result<LoopDevice> {
        File::options().create(true).append(true).open(file)?.set_len(bytes)?;
        let losetup = |args: &[&str]| tools::run("losetup", args).map_err(io::Error::other);
        let path = losetup(&["--direct-io=on", "--find", "--show", &file.display().to_string()])?;
        let open = File::open(&path);
        losetup(&["--detach", &path])?;
        let path = path.into();
        let _open = open?;
        Ok(LoopDevice { path, _open })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use cairn_proto::block::Content;
    use cairn_proto::checksum::range_checksums;
    use cairn_proto::ids::Epoch;
    use cairn_proto::message::Verifier;
    use cairn_storage_node::store::Note;
    use cairn_storage_node::testing::store::content::params;

    use super::*;

    const VOLUME: VolumeId = VolumeId(7);

    #[test]
    fn combined_checksums_match_computed_ones() {
        let range = BlockRange::new(ChunkIndex(70_001), 768, WRITE_BLOCKS).unwrap();
        assert_eq!(
            ZeroChecksums::new(VOLUME).of_write(range.volume_block(0)),
            range_checksums(VOLUME, range, &vec![0; range.bytes()])
        );
    }

    /// A formatted file with a replica of the volume's only group.
    fn device(path: &Path, bytes: u64, group: GroupId) {
        let file = File::create_new(path).unwrap();
        file.set_len(bytes).unwrap();
        let geometry = DiskGeometry {
            blocks: bytes / BLOCK,
            volatile_cache: false,
        };
        let mut formatter = Store::format(params(), geometry).unwrap();
        while let Some(op) = formatter.poll_op() {
            if let DiskOp::Write { at, buffers, .. } = &op {
                file.write_all_at(&buffers.concat(), at.0 * BLOCK).unwrap();
            }
            let token = op.token();
            let result = Ok(Bytes::new());
            formatter.handle_disk(DiskCompletion { token, result });
        }
        let mut filler = Filler::open(file, StoreLimits::default()).unwrap();
        let create = StoreRequest::CreateReplica {
            group,
            role: 1,
            epoch: Epoch(1),
            config: Note::default(),
        };
        filler.store.submit(filler.now, Ticket(0), create);
        filler.unanswered += 1;
        filler.settle().unwrap();
    }

    #[test]
    fn sparse_device_uses_little_disk_space_and_reads_back_with_valid_checksums() {
        if !cairn_testkit::runs_long_tests() {
            return;
        }
        const CHUNKS: u32 = 512;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("device");
        let layout = Layout::fixed(1);
        let group = GroupId {
            volume: VOLUME,
            index: layout.group_of(ChunkIndex(0)),
        };
        device(&path, 40 << 30, group);
        let filling = Filling {
            volume: VOLUME,
            layout,
            chunks: CHUNKS,
            generation: Generation::new(1).unwrap(),
            is_stable: true,
        };
        fill(&path, &[filling]).unwrap();
        let taken = std::fs::metadata(&path).unwrap().blocks() * 512;
        assert!(taken < 320 << 20, "32 GiB take {taken} bytes");

        let file = File::options().read(true).write(true).open(&path).unwrap();
        let mut filler = Filler::open(file, StoreLimits::default()).unwrap();
        assert_eq!(filler.store.space().data, u64::from(CHUNKS * BLOCKS_PER_CHUNK));
        for chunk in 0..CHUNKS {
            let read = StoreRequest::Read {
                group,
                layer: Layer(0),
                range: BlockRange::new(ChunkIndex(chunk), chunk * 31, 16).unwrap(),
                born_only: false,
                verifier: Verifier::Device,
            };
            filler.store.submit(filler.now, Ticket(0), read);
            let reply = loop {
                match filler.store.poll_action().unwrap() {
                    StoreAction::Reply(_, reply) => break reply,
                    StoreAction::Disk(op) => {
                        let done = filler.operate(op).unwrap();
                        filler.store.handle_disk(filler.now, done);
                    }
                }
            };
            let StoreReply::Read { blocks, .. } = reply else {
                panic!("{reply:?}")
            };
            assert!(blocks.iter().all(|block| matches!(block.content, Content::Data(_))));
        }
    }
}
