//! The report produced by an offline inspection of a device.

use std::collections::BTreeMap;
use std::fmt;

use cairn_proto::disk::{DeviceBlock, DiskGeometry};
use cairn_proto::doubt::Doubts;
use cairn_proto::ids::{ChunkIndex, Epoch, Generation, GroupId, Layer, Version, VolumeId};
use cairn_proto::limits::BLOCKS_PER_CHUNK;

use crate::store::format::note::{Note, NoteSubject};
use crate::store::format::scrub_state::ScrubState;
use crate::store::format::superblock::{Identity, Probe, Superblock};
use crate::store::status::{OpenError, Space};

/// Result of an offline inspection of a device.
#[derive(Clone, Debug)]
pub struct Inspection {
    /// Size and cache properties of the device.
    pub geometry: DiskGeometry,
    /// Classification of the device's content, from its first and last blocks.
    pub probe: Probe,
    /// Identity from the authoritative superblock copy, or `None` if no copy is usable.
    pub identity: Option<Identity>,
    /// State of each superblock copy. Empty if the device is blank, partly formatted or holds foreign data.
    pub superblocks: Vec<SuperblockCopy>,
    /// State of the two checkpoint header slots. Empty if the device's identity is unknown.
    pub checkpoints: Vec<CheckpointSlot>,
    /// Contents of the device, or the error that prevented recovery.
    pub contents: Result<Contents, OpenError>,
    /// All damage found, including damaged superblocks and checkpoint headers.
    pub damage: DamageList,
}

/// Inspection result for one superblock copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SuperblockCopy {
    /// Location of the copy on the device.
    pub place: DeviceBlock,
    /// The decoded superblock, or a message that explains why it is unusable.
    pub content: Result<Superblock, String>,
}

/// Inspection result for one of the two checkpoint header slots.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckpointSlot {
    /// Location of the slot on the device.
    pub place: DeviceBlock,
    pub content: CheckpointContent,
}

/// Content of a checkpoint header slot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CheckpointContent {
    /// All zeroes: no checkpoint was written here yet, or the header was erased when the device was opened from the
    /// other slot.
    Empty,
    /// A valid checkpoint header.
    Valid(CheckpointSummary),
    /// The header is unreadable or invalid, for the given reason.
    Damaged(String),
}

/// Summary of a valid checkpoint header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CheckpointSummary {
    /// Sequence number of the checkpoint.
    pub sequence: u64,
    /// Last commit covered by the checkpoint.
    pub commit: u64,
    /// Number of device blocks in the checkpoint's top-level directory.
    pub directory_blocks: u64,
    /// Number of volumes for which the checkpoint has a seal: a record of the highest writer generation seen, which
    /// fences off older writers.
    pub seals: u64,
    /// Number of replicas in the checkpoint.
    pub replicas: u64,
    /// Number of index leaves in the checkpoint.
    pub leaves: u64,
    /// Number of data blocks as of the checkpoint.
    pub data_blocks: u64,
    /// Whether the inspection loaded the device's contents from this checkpoint.
    pub used: bool,
}

/// Contents of a device after recovery, as reported by an inspection.
#[derive(Clone, Debug)]
pub struct Contents {
    /// Summary of the log that was replayed after the checkpoint.
    pub log: LogSummary,
    /// Capacity and space usage of the device.
    pub space: Space,
    /// Saved scrub progress, or `None` if the device has never been scrubbed.
    pub scrub: Option<ScrubState>,
    /// Highest writer generation that the device has seen for each volume. Clients with an older generation are fenced
    /// off.
    pub seals: Vec<(VolumeId, Generation)>,
    /// Metadata blobs that the node has stored on the device, such as the signed cluster certificate, volume
    /// descriptors and group configurations.
    pub notes: BTreeMap<NoteSubject, Note>,
    /// The replicas, ordered by group. Limited to `InspectOptions::volume` if that is set.
    pub replicas: Vec<ReplicaSummary>,
    /// Amount verified, or `None` if verification was not requested.
    pub verified: Option<VerifiedCounts>,
}

/// Summary of the log that follows the checkpoint used for recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogSummary {
    /// Last commit covered by the checkpoint. Replay starts after it.
    pub checkpoint_commit: u64,
    /// Last commit that recovery accepted.
    pub last_commit: u64,
    /// Number of batches replayed from the log.
    pub batches: u64,
    /// Number of log pages that the replayed batches occupy.
    pub record_pages: u64,
    /// Number of changes in the last batch that recovery skips, because their data does not match its checksums.
    pub skipped: u64,
}

/// Inspection result for one replica on the device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaSummary {
    pub group: GroupId,
    /// Role of the replica in its group, as stored by the node. Opaque to the store.
    pub role: u8,
    /// Epoch of the last group configuration that included this replica.
    pub epoch: Epoch,
    /// Number of data blocks according to the replica's stored counter.
    pub blocks_counted: u64,
    /// The writes that the replica may have lost.
    pub doubts: Doubts,
    /// Statistics for each layer (the writes between two snapshots), obtained by scanning the replica's index.
    pub layers: Vec<LayerSummary>,
}

/// Index statistics for one layer of a replica, that is, for the writes between two snapshots.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LayerSummary {
    pub layer: Layer,
    /// Number of chunks that the index lists for this interval between two snapshots.
    pub chunks: u64,
    /// Number of chunks that have data for this interval between two snapshots.
    pub data_chunks: u64,
    /// Number of index pages with per-block entries, whether on the device or awaiting the next checkpoint.
    pub index_pages: u64,
    /// Number of data blocks that the index references for this interval between two snapshots, excluding blocks shared
    /// with earlier intervals.
    pub data_blocks: u64,
    /// Number of contiguous device extents that hold the data of this interval between two snapshots, counted per
    /// chunk. Equals `data_chunks` if nothing is fragmented.
    pub extents: u64,
}

/// Amount of data and metadata that an inspection has verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VerifiedCounts {
    /// Number of data blocks read and verified against their checksums.
    pub blocks: u64,
    /// Number of index pages that were verified against their CRCs or rebuilt from the log.
    pub index_pages: u64,
}

/// Category of damage found by an inspection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DamageKind {
    /// A superblock copy is damaged.
    Superblock,
    /// A checkpoint header, or the checkpoint that it refers to, is damaged.
    Checkpoint,
    /// The last commit of the log is corrupt or missing.
    Log,
    /// One copy of a free-space map page is damaged; the other copy is valid.
    MapPage,
    /// An index page or leaf is unusable, so the state of its blocks is unknown.
    IndexPage,
    /// The content of a block does not match its checksum.
    Checksum,
    /// The device returned an error when reading a data block.
    Unreadable,
    /// The index already marks a block's content as lost.
    Lost,
    /// Two owners, such as index entries or metadata structures, claim the same device block.
    DoubleAllocation,
    /// A block is in use but recorded as free, so it may be overwritten.
    Unmapped,
    /// Blocks are recorded as used, but nothing references them.
    Leak,
    /// A replica's stored block count differs from the number of blocks in its index.
    Count,
}

impl DamageKind {
    /// Returns a stable name for machine-readable output.
    pub fn name(self) -> &'static str {
        match self {
            DamageKind::Superblock => "superblock",
            DamageKind::Checkpoint => "checkpoint",
            DamageKind::Log => "log",
            DamageKind::MapPage => "map_page",
            DamageKind::IndexPage => "index_page",
            DamageKind::Checksum => "checksum",
            DamageKind::Unreadable => "unreadable",
            DamageKind::Lost => "lost",
            DamageKind::DoubleAllocation => "double",
            DamageKind::Unmapped => "unmapped",
            DamageKind::Leak => "leak",
            DamageKind::Count => "count",
        }
    }
}

/// The range of volume blocks affected by a damage finding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DamagedBlocks {
    pub group: GroupId,
    pub layer: Layer,
    /// Chunk of the volume that contains the blocks.
    pub chunk: ChunkIndex,
    /// First affected block, counted from the start of the chunk.
    pub block: u32,
    /// Number of affected blocks.
    pub count: u32,
    /// Version stamp of the last acknowledged write to the damaged blocks, or `None` if unknown.
    pub version: Option<Version>,
}

impl DamagedBlocks {
    /// Returns the first affected block, counted from the start of the volume.
    pub fn volume_block(&self) -> u64 {
        u64::from(self.chunk.0) * u64::from(BLOCKS_PER_CHUNK) + u64::from(self.block)
    }
}

/// One instance of damage found by an inspection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damage {
    pub kind: DamageKind,
    /// Affected volume blocks, or `None` if the damage is in the device's own metadata.
    pub blocks: Option<DamagedBlocks>,
    /// Location of the damage on the device, or `None` if it has no specific location.
    pub place: Option<DeviceBlock>,
    /// Human-readable description of the damage.
    pub description: String,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(blocks) = &self.blocks {
            write!(
                f,
                "volume {} group {} layer {} chunk {} block {}",
                blocks.group.volume, blocks.group.index, blocks.layer, blocks.chunk, blocks.block
            )?;
            if blocks.count > 1 {
                write!(f, " to {}", blocks.block + blocks.count - 1)?;
            }
            if let Some(version) = blocks.version {
                write!(f, " version {version}")?;
            }
            f.write_str(": ")?;
        }
        f.write_str(&self.description)?;
        match self.place {
            Some(place) => write!(f, " (device block {})", place.0),
            None => Ok(()),
        }
    }
}

/// Damage found by an inspection: a bounded list of findings, and their total number.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DamageList {
    /// The first findings, at most `DAMAGE_LISTED_MAX`.
    pub listed: Vec<Damage>,
    /// Total number of findings, including those not listed.
    pub total: u64,
}

impl DamageList {
    pub(super) fn add(&mut self, damage: Damage) {
        self.total += 1;
        if self.listed.len() < super::DAMAGE_LISTED_MAX {
            self.listed.push(damage);
        }
    }

    /// Adds a finding about the device's own metadata, as opposed to a volume's blocks.
    pub(super) fn add_metadata(
        &mut self,
        kind: DamageKind,
        place: Option<DeviceBlock>,
        description: impl Into<String>,
    ) {
        self.add(Damage {
            kind,
            blocks: None,
            place,
            description: description.into(),
        });
    }
}
