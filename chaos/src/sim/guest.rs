//! The workload generator of a simulated guest: the I/O that one client issues to one volume.

use std::collections::BTreeMap;

use cairn_client::volume::api::{OpId, VolumeOp};
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::{CHUNK_BYTES, SECTOR_BYTES};
use cairn_testkit::rng::Rng;

use super::options::VolumeOptions;
use crate::checker::history::{OpKind, OpNumber};
use crate::checker::pattern::{SECTORS_PER_BLOCK, fill_scrambled};

/// Maximum number of operations in flight on one block. The time to check a history is exponential in it.
const OVERLAP_MAX: u32 = 4;

/// Partial-block writes that begin a series of adjacent writes, per thousand. The client may combine such writes.
const RUN_PERMILLE: u32 = 100;

/// Maximum length of a sequential scan in blocks. A longer scan would seldom read blocks that are being written.
const SCAN_BLOCKS_MAX: u64 = 64;

/// One operation that a simulated guest is about to submit.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The kind of operation that the history records.
    pub kind: OpKind,
    /// First sector.
    pub sector: u64,
    /// Length in sectors.
    pub sectors: u64,
    /// The request with which the operation is carried out.
    how: How,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum How {
    Read,
    Write,
    Discard,
    WriteZeroes { may_discard: bool },
    Flush,
    Status,
}

impl Plan {
    /// Whether this is a flush, which has no effect because each acknowledged write is durable.
    pub(super) fn is_flush(&self) -> bool {
        self.how == How::Flush
    }

    /// Reads a run of blocks.
    pub fn read(first_block: u64, blocks: u64) -> Plan {
        let per_block = SECTORS_PER_BLOCK as u64;
        Plan {
            kind: OpKind::Read,
            sector: first_block * per_block,
            sectors: blocks * per_block,
            how: How::Read,
        }
    }

    /// Writes a run of blocks.
    pub fn write(first_block: u64, blocks: u64) -> Plan {
        Plan {
            kind: OpKind::Write,
            how: How::Write,
            ..Plan::read(first_block, blocks)
        }
    }

    /// Discards a run of blocks.
    pub fn discard(first_block: u64, blocks: u64) -> Plan {
        Plan {
            kind: OpKind::Zero,
            how: How::Discard,
            ..Plan::read(first_block, blocks)
        }
    }

    /// Returns the request for the client. A write has `scrambled` incompressible words in each sector.
    pub fn request(&self, volume: VolumeId, number: OpNumber, scrambled: u32) -> VolumeOp {
        let offset = self.sector * SECTOR_BYTES as u64;
        let length = self.sectors * SECTOR_BYTES as u64;
        let short = u32::try_from(length).expect("reads are short");
        match self.how {
            How::Read => VolumeOp::Read { offset, length: short },
            How::Write => VolumeOp::Write {
                offset,
                data: fill_scrambled(volume, self.sector, self.sectors as usize, number, scrambled),
            },
            How::Discard => VolumeOp::Discard { offset, length },
            How::WriteZeroes { may_discard } => VolumeOp::WriteZeroes {
                offset,
                length,
                may_discard,
            },
            How::Flush => VolumeOp::Flush,
            How::Status => VolumeOp::BlockStatus { offset, length },
        }
    }

    fn blocks(&self) -> std::ops::Range<u64> {
        let per_block = SECTORS_PER_BLOCK as u64;
        self.sector / per_block..(self.sector + self.sectors).div_ceil(per_block)
    }
}

/// A workload focused on a few blocks, which a scripted fault scenario (*play*) substitutes for the volume's normal
/// workload.
#[derive(Clone, Copy, Debug)]
pub struct Aim {
    /// The first block and the number of blocks.
    pub focus: (u64, u64),
    /// The weight of each kind of operation, as in `VolumeOptions::mix`.
    pub mix: [u32; 7],
}

/// Workload state of one client's use of one volume, from the open until the close or the client's death.
pub struct Guest {
    /// The number of the guest's session in the history.
    pub session: u32,
    /// The operations in flight.
    pub in_flight: BTreeMap<OpId, (OpNumber, Plan)>,
    /// How many operations are under way on each block.
    busy: BTreeMap<u64, u32>,
    /// The workload that replaces the usual one during a play.
    pub aim: Option<Aim>,
    /// The blocks that the guest's current sequential scan has yet to read.
    scan: std::ops::Range<u64>,
    /// The sectors that the guest's current series of adjacent partial writes has yet to write.
    run: std::ops::Range<u64>,
    next_op: u64,
    rng: Rng,
}

impl Guest {
    /// Creates a guest that has submitted nothing yet.
    pub fn new(session: u32, rng: Rng) -> Guest {
        Guest {
            session,
            in_flight: BTreeMap::new(),
            busy: BTreeMap::new(),
            aim: None,
            scan: 0..0,
            run: 0..0,
            next_op: 0,
            rng,
        }
    }

    /// Draws the guest's next operation. Returns `None` if its blocks have too many operations in flight.
    pub fn plan(&mut self, options: &VolumeOptions) -> Option<Plan> {
        for _ in 0..4 {
            let plan = self.draw(options);
            let crowded =
                plan.kind != OpKind::Other && self.busy.range(plan.blocks()).any(|(_, count)| *count >= OVERLAP_MAX);
            if !crowded {
                return Some(plan);
            }
        }
        None
    }

    /// Returns the next write of the current series of adjacent writes. It begins where the previous one ended.
    fn continue_run(&mut self) -> Plan {
        let sector = self.run.start;
        let sectors = self.rng.within(1, (self.run.end - sector).div_ceil(2));
        self.run.start += sectors;
        Plan {
            kind: OpKind::Write,
            sector,
            sectors,
            how: How::Write,
        }
    }

    fn draw(&mut self, options: &VolumeOptions) -> Plan {
        if !self.run.is_empty() && self.aim.is_none() {
            return self.continue_run();
        }
        let rng = &mut self.rng;
        let per_block = SECTORS_PER_BLOCK as u64;
        let (first, count) = match self.aim {
            Some(aim) => aim.focus,
            None => *rng.pick(&options.regions),
        };
        if options.scan_permille > 0 && rng.permille(options.scan_permille) {
            if self.scan.is_empty() {
                self.scan = first..first + count.min(SCAN_BLOCKS_MAX);
            }
            let block = self.scan.start;
            let blocks = rng.within(1, 3).min(self.scan.end - self.scan.start);
            self.scan.start += blocks;
            return Plan::read(block, blocks);
        }
        let mix = self.aim.map_or(options.mix, |aim| aim.mix);
        let blocks = rng.within(1, options.blocks_max.min(count));
        let block = first + rng.below(count - blocks + 1);
        let mut sector = block * per_block;
        let mut sectors = blocks * per_block;
        let (kind, how) = match rng.weighted(&mix) {
            0 => (OpKind::Read, How::Read),
            1 => (OpKind::Write, How::Write),
            2 if self.aim.is_none() && rng.permille(RUN_PERMILLE) => {
                self.run = sector..sector + sectors;
                return self.continue_run();
            }
            2 => {
                (sector, sectors) = part(rng, sector, sectors);
                match rng.permille(200) {
                    true => (OpKind::Read, How::Read),
                    false => (OpKind::Write, How::Write),
                }
            }
            3 => {
                if rng.permille(300) {
                    (sector, sectors) = part(rng, sector, sectors);
                } else if rng.permille(50) {
                    (sector, sectors) = chunk_around(sector, options.bytes);
                }
                (OpKind::Zero, How::Discard)
            }
            4 => {
                if rng.permille(300) {
                    (sector, sectors) = part(rng, sector, sectors);
                }
                let may_discard = rng.permille(500);
                (OpKind::Zero, How::WriteZeroes { may_discard })
            }
            5 => (OpKind::Other, How::Flush),
            _ => (OpKind::Other, How::Status),
        };
        Plan {
            kind,
            sector,
            sectors,
            how,
        }
    }

    /// Records that operation `number` is in flight, and returns its id for the client.
    pub fn begin(&mut self, number: OpNumber, plan: Plan) -> OpId {
        self.next_op += 1;
        let op = OpId(self.next_op);
        self.in_flight.insert(op, (number, plan));
        self.count(&plan, true);
        op
    }

    /// Records the end of `op`, and returns its number and its plan.
    pub fn end(&mut self, op: OpId) -> Option<(OpNumber, Plan)> {
        let (number, plan) = self.in_flight.remove(&op)?;
        self.count(&plan, false);
        Some((number, plan))
    }

    fn count(&mut self, plan: &Plan, begin: bool) {
        let blocks = plan.blocks();
        // Very long discards are not counted, because they would add too many entries to `busy`. So they may exceed
        // `OVERLAP_MAX`.
        if plan.kind == OpKind::Other || blocks.end - blocks.start > 1024 {
            return;
        }
        for block in blocks {
            let count = self.busy.entry(block).or_default();
            *count = if begin { *count + 1 } else { *count - 1 };
            if *count == 0 {
                self.busy.remove(&block);
            }
        }
    }
}

/// Returns the first sector and the length of the chunk that contains `sector`, cut off at the end of the volume.
fn chunk_around(sector: u64, volume_bytes: u64) -> (u64, u64) {
    let per_chunk = CHUNK_BYTES / SECTOR_BYTES as u64;
    let first = sector / per_chunk * per_chunk;
    let end = volume_bytes / SECTOR_BYTES as u64;
    (first, per_chunk.min(end - first))
}

/// Draws a non-empty part of a run of sectors.
fn part(rng: &mut Rng, sector: u64, sectors: u64) -> (u64, u64) {
    let from = rng.below(sectors);
    let count = rng.within(1, sectors - from);
    (sector + from, count)
}
