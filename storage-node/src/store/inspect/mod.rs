//! Offline, read-only inspection of a device: its identity, its contents, and whether everything is readable.
//!
//! The device goes through the same recovery as in [`Store::open`](super::Store::open), up to the point where that
//! would write. Then the index is scanned, and with `verify` every data block is read. Nothing can be written, because
//! [`BlockReader`] offers only reads.
//!
//! Suggested reading order: `report` (the result), this file (superblocks and opening), `walk` (index), `verify`
//! (data), `owners` (accounting of all blocks).

mod owners;
mod report;
mod verify;
mod walk;

use bytes::Bytes;
use cairn_proto::disk::{DeviceBlock, DiskCompletion, DiskError, DiskGeometry, DiskOp};
use cairn_proto::ids::VolumeId;
use cairn_proto::level::{FEATURE_LEVEL, Level};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;
pub use report::{
    CheckpointContent, CheckpointSlot, CheckpointSummary, Contents, Damage, DamageKind, DamageList, DamagedBlocks,
    Inspection, LayerSummary, LogSummary, ReplicaSummary, SuperblockCopy, VerifiedCounts,
};
use walk::Walk;

use crate::store::api::StoreAction;
use crate::store::engine::Engine;
use crate::store::format::checkpoint_header::{CheckpointHeader, HeaderSlot};
use crate::store::format::superblock::{
    EDGE_BLOCKS, Identity, PROBE_BLOCKS, Probe, Superblock, SuperblockError, probe, probe_edges,
};
use crate::store::limits::{DEVICE_BLOCKS_MAX, DEVICE_BLOCKS_MIN, StoreLimits};
use crate::store::recovery::{Outcome, Recovery};
use crate::store::status::{OpenError, OpenExpectation};

/// Maximum number of damage findings that an inspection lists individually. Further ones are only counted.
pub const DAMAGE_LISTED_MAX: usize = 10_000;

/// Read-only access to a device, for inspection.
pub trait BlockReader {
    /// Returns the size and cache properties of the device.
    fn geometry(&self) -> DiskGeometry;

    /// Reads each range in `wanted`, given as first block and block count. The reads may run concurrently or in any
    /// order, but the results are in the order of `wanted`. A successful result has exactly the requested length.
    fn read(&mut self, wanted: &[(DeviceBlock, u32)]) -> Vec<Result<Bytes, DiskError>>;
}

/// Options that set the scope of a device inspection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InspectOptions {
    /// Whether to also verify every data block against its checksum, and check that every allocated block has exactly
    /// one owner.
    pub verify: bool,
    /// Restricts the inspection to the replicas of this volume. Device-wide space accounting is then not checked.
    pub volume: Option<VolumeId>,
    /// Feature level of the program. A device that it does not support is not read.
    pub program_level: Level,
}

impl InspectOptions {
    /// Verifies the entire device.
    pub const VERIFY: InspectOptions = InspectOptions {
        verify: true,
        volume: None,
        program_level: FEATURE_LEVEL,
    };
}

impl Default for InspectOptions {
    fn default() -> InspectOptions {
        InspectOptions {
            verify: false,
            volume: None,
            program_level: FEATURE_LEVEL,
        }
    }
}

/// Progress of a device inspection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InspectProgress {
    /// Reading the checkpoint and replaying the log.
    Opening,
    /// Scanning the index: pages read so far, and total pages.
    Index(u64, u64),
    /// Verifying data: blocks verified so far, total data blocks of all volumes, and number of damage findings so far.
    Data(u64, u64, u64),
}

/// Inspects a device without modifying it, calling `progress` periodically. Never fails, whatever the device contains:
/// all problems are listed in the report.
pub fn inspect(
    reader: &mut dyn BlockReader,
    options: InspectOptions,
    progress: &mut dyn FnMut(InspectProgress),
) -> Inspection {
    let geometry = reader.geometry();
    let mut inspection = Inspection {
        geometry,
        probe: Probe::Blank,
        identity: None,
        superblocks: Vec::new(),
        checkpoints: Vec::new(),
        contents: Err(OpenError::Length {
            blocks: geometry.blocks,
        }),
        damage: DamageList::default(),
    };
    if geometry.blocks < DEVICE_BLOCKS_MIN {
        return inspection;
    }
    progress(InspectProgress::Opening);
    let ends = FixedBlocks::read(reader, geometry);
    inspection.probe = ends.probe.clone();
    inspection.superblocks = ends.superblocks(&mut inspection.damage);
    inspection.identity = ends.identity;
    if let Probe::Foreign { description } = &ends.probe {
        let description = description.clone();
        inspection.contents = Err(OpenError::Foreign { description });
        return inspection;
    }
    let mut engine = match open(reader, geometry, options.program_level) {
        Ok(engine) => engine,
        Err(error) => {
            inspection.checkpoints = ends.checkpoints(None, &mut inspection.damage);
            inspection.contents = Err(error);
            return inspection;
        }
    };
    inspection.checkpoints = ends.checkpoints(Some(engine.checkpoints.sequence()), &mut inspection.damage);
    let map_copies = engine.cx.io.counters.map_copies_damaged;
    if map_copies > 0 {
        let description = format!(
            "{map_copies} copies of free-space map pages are corrupt; the other copies are intact, and the pages are \
             rewritten when the device is next used"
        );
        inspection.damage.add_metadata(DamageKind::MapPage, None, description);
    }
    if engine.cx.io.counters.lost_at_open > 0 {
        let description = format!(
            "commit {} is corrupt or missing, and may have been acknowledged; when the device is next used, its \
             replicas are compared with the others",
            engine.log.recovered() + 1
        );
        inspection.damage.add_metadata(DamageKind::Log, None, description);
    }
    let mut walk = Walk::new(&mut engine, reader, options, &mut inspection.damage, progress);
    let replicas = walk.replicas();
    let verified = walk.finish(&replicas);
    inspection.contents = Ok(contents(&engine, replicas, options.verify.then_some(verified)));
    inspection
}

/// Runs recovery up to the point where it would first write to the device.
fn open(reader: &mut dyn BlockReader, geometry: DiskGeometry, program_level: Level) -> Result<Box<Engine>, OpenError> {
    let limits = StoreLimits {
        program_level,
        ..StoreLimits::default()
    };
    let mut recovery = Recovery::new(OpenExpectation::default(), geometry, limits).for_inspection();
    if let Some(error) = recovery.size_error() {
        return Err(error);
    }
    loop {
        let mut wanted = Vec::new();
        let mut tokens = Vec::new();
        while let Some(action) = recovery.io.pop() {
            match action {
                StoreAction::Disk(DiskOp::Read { token, at, blocks }) => {
                    wanted.push((at, blocks));
                    tokens.push(token);
                }
                other => unreachable!("recovery only reads, and wants {other:?}"),
            }
        }
        assert!(!tokens.is_empty(), "recovery ends or goes on");
        for (token, result) in tokens.into_iter().zip(reader.read(&wanted)) {
            match recovery.handle_disk(Time::ZERO, DiskCompletion { token, result }) {
                Outcome::Pending => {}
                Outcome::Refused(error) => return Err(error),
                Outcome::Ready(engine, _) => return Ok(engine),
            }
        }
    }
}

fn contents(engine: &Engine, replicas: Vec<ReplicaSummary>, verified: Option<VerifiedCounts>) -> Contents {
    let checkpoint_commit = engine.checkpoints.covered();
    let notes = engine.cx.index.notes().iter();
    Contents {
        log: LogSummary {
            checkpoint_commit,
            last_commit: engine.log.recovered(),
            batches: engine.log.recovered() - checkpoint_commit,
            record_pages: engine.checkpoints.log_pages().count() as u64,
            skipped: engine.cx.io.counters.skipped_at_open,
        },
        space: engine.space(),
        scrub: engine.cx.index.scrub(),
        seals: engine
            .cx
            .index
            .seals()
            .iter()
            .map(|(volume, at)| (*volume, *at))
            .collect(),
        notes: notes.map(|(subject, note)| (*subject, note.clone())).collect(),
        replicas,
        verified,
    }
}

/// The fixed blocks at both ends of a device: superblock copies and checkpoint headers.
struct FixedBlocks {
    probe: Probe,
    /// Location and read result of each superblock copy.
    copies: Vec<(DeviceBlock, Result<Bytes, DiskError>)>,
    headers: Vec<Result<Bytes, DiskError>>,
    identity: Option<Identity>,
}

impl FixedBlocks {
    fn read(reader: &mut dyn BlockReader, geometry: DiskGeometry) -> FixedBlocks {
        let last = DeviceBlock(geometry.blocks.min(DEVICE_BLOCKS_MAX) - 1);
        let first = (0..u64::from(PROBE_BLOCKS)).map(DeviceBlock);
        let places: Vec<DeviceBlock> = first.chain([last]).collect();
        let wanted: Vec<(DeviceBlock, u32)> = places.iter().map(|place| (*place, 1)).collect();
        let blocks = reader.read(&wanted);
        let unreadable = Bytes::from(vec![0xff; BLOCK_BYTES]);
        let content: Vec<Bytes> = blocks
            .iter()
            .map(|block| block.clone().unwrap_or(unreadable.clone()))
            .collect();
        let (first, end) = content.split_at(PROBE_BLOCKS as usize);
        let probe = match probe(&first.concat(), &end[0], geometry) {
            Probe::Blank => check_edges(reader, geometry),
            found => found,
        };
        let superblocks = [0, 1, PROBE_BLOCKS as usize];
        let decoded = superblocks
            .iter()
            .filter_map(|at| Superblock::decode(&content[*at]).ok());
        let best = match &probe {
            Probe::Cairn(found) => Some(*found),
            _ => decoded.max_by_key(|superblock| superblock.sequence),
        };
        let mut copies: Vec<_> = superblocks
            .iter()
            .map(|at| (places[*at], blocks[*at].clone()))
            .collect();
        // If the device is larger than its store, the last superblock copy is at the end of the store.
        if let Some(best) = best {
            let expected = Superblock::copies(best.identity.blocks)[2];
            if expected.0 < last.0 {
                let block = reader.read(&[(expected, 1)]).pop().expect("one read");
                copies[2] = (expected, block);
            }
        }
        FixedBlocks {
            probe,
            copies,
            headers: HeaderSlot::ALL
                .map(|slot| blocks[slot.place().0 as usize].clone())
                .to_vec(),
            identity: best.map(|superblock| superblock.identity),
        }
    }

    fn superblocks(&self, damage: &mut DamageList) -> Vec<SuperblockCopy> {
        if matches!(self.probe, Probe::Blank | Probe::Unfinished | Probe::Foreign { .. }) {
            return Vec::new();
        }
        let copy = |(number, (place, block)): (usize, &(DeviceBlock, Result<Bytes, DiskError>))| {
            let content = match block {
                Err(error) => Err(error.to_string()),
                Ok(block) if is_zero(block) => Err("the block is all zeros".to_string()),
                Ok(block) => Superblock::decode(block).map_err(|error: SuperblockError| error.to_string()),
            };
            let content = content.and_then(|superblock| match self.identity {
                // After an interrupted growth a copy has the old size, which the next opening corrects.
                Some(identity) if !superblock.identity.is_same_device(&identity) => Err(format!(
                    "the superblock belongs to a different device ({})",
                    superblock.identity.device
                )),
                _ if usize::from(superblock.copy) != number => Err(format!(
                    "the superblock is in the wrong position: it is labelled as copy {}",
                    superblock.copy
                )),
                _ => Ok(superblock),
            });
            SuperblockCopy { place: *place, content }
        };
        let copies: Vec<SuperblockCopy> = self.copies.iter().enumerate().map(copy).collect();
        for (number, copy) in copies.iter().enumerate() {
            if let Err(description) = &copy.content {
                let description = format!("superblock copy {number}: {description}");
                damage.add_metadata(DamageKind::Superblock, Some(copy.place), description);
            }
        }
        copies
    }

    /// Describes both checkpoint header slots and reports their damage. `used` is the sequence number of the checkpoint
    /// that recovery loaded.
    fn checkpoints(&self, used: Option<u64>, damage: &mut DamageList) -> Vec<CheckpointSlot> {
        let Some(identity) = self.identity else {
            return Vec::new();
        };
        let mut slots = Vec::new();
        for (slot, block) in HeaderSlot::ALL.into_iter().zip(&self.headers) {
            let place = slot.place();
            let content = match block {
                Err(error) => CheckpointContent::Damaged(error.to_string()),
                Ok(block) if is_zero(block) => CheckpointContent::Empty,
                Ok(block) => match CheckpointHeader::decode(block, slot, identity.device, identity.blocks - 1) {
                    Some(header) => CheckpointContent::Valid(summary(&header, used)),
                    None => CheckpointContent::Damaged("not a valid checkpoint header for this device".to_string()),
                },
            };
            match &content {
                CheckpointContent::Damaged(description) => {
                    let description = format!("checkpoint slot {}: {description}", slot.number());
                    damage.add_metadata(DamageKind::Checkpoint, Some(place), description);
                }
                CheckpointContent::Valid(found) if used.is_some_and(|used| found.sequence > used) => {
                    let description = format!(
                        "checkpoint {} is unreadable; an older checkpoint was used",
                        found.sequence
                    );
                    damage.add_metadata(DamageKind::Checkpoint, Some(place), description);
                }
                _ => {}
            }
            slots.push(CheckpointSlot { place, content });
        }
        slots
    }
}

/// Checks the first and last MiB of a device whose superblock locations are blank, to detect foreign data.
fn check_edges(reader: &mut dyn BlockReader, geometry: DiskGeometry) -> Probe {
    let blocks = EDGE_BLOCKS.min(geometry.blocks);
    let ends = [0, geometry.blocks - blocks].map(|start| (DeviceBlock(start), blocks as u32));
    let mut read = reader.read(&ends).into_iter();
    match (read.next(), read.next()) {
        (Some(Ok(first)), Some(Ok(last))) => probe_edges(&first, &last),
        // Read errors are reported later, by recovery.
        _ => Probe::Blank,
    }
}

fn summary(header: &CheckpointHeader, used: Option<u64>) -> CheckpointSummary {
    CheckpointSummary {
        sequence: header.sequence,
        commit: header.covered,
        directory_blocks: header.directory_blocks.into(),
        seals: header.seals,
        replicas: header.replicas,
        leaves: header.leaves,
        data_blocks: header.data_blocks,
        used: used == Some(header.sequence),
    }
}

fn is_zero(block: &[u8]) -> bool {
    block.iter().all(|byte| *byte == 0)
}

#[cfg(test)]
mod tests;
