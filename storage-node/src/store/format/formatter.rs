//! Formats a device, in three stages:
//!
//! 1. Marks are written to the superblock locations. A partly formatted device is therefore never mistaken for a store,
//!    and can be formatted again without another confirmation.
//! 2. An empty checkpoint is written, and the location of the first log record is zeroed.
//! 3. The superblocks are written over the marks.

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::disk::{DiskCompletion, DiskGeometry, DiskOp};
use cairn_proto::ids::DeviceId;
use cairn_proto::level::Level;

use crate::store::api::StoreAction;
use crate::store::format::checkpoint_header::CheckpointHeader;
use crate::store::format::record::LogAhead;
use crate::store::format::superblock::{Identity, SPACE_START, Superblock, mark};
use crate::store::io::Io;
use crate::store::limits::{DEVICE_BLOCKS_MAX, DEVICE_BLOCKS_MIN};
use crate::store::status::{FormatParams, OpenError};

/// State machine that formats a device. Call `poll_op` and `handle_disk` until `result` returns `Some`. Formatting
/// destroys all existing content, so the caller must probe the device first.
#[derive(Debug)]
pub struct Formatter {
    identity: Identity,
    program_level: Level,
    volatile_cache: bool,
    io: Io,
    in_flight: usize,
    stage: Stage,
    flushed: bool,
    failed: Option<OpenError>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Mark,
    Content,
    Superblocks,
    Done,
}

impl Formatter {
    pub(crate) fn new(params: FormatParams, geometry: DiskGeometry) -> Result<Formatter, OpenError> {
        if geometry.blocks < DEVICE_BLOCKS_MIN {
            return Err(OpenError::Length {
                blocks: geometry.blocks,
            });
        }
        let mut formatter = Formatter {
            identity: Identity {
                cluster: params.cluster,
                device: DeviceId {
                    uuid: params.device,
                    incarnation: params.incarnation,
                },
                checksum: params.checksum,
                blocks: geometry.blocks.min(DEVICE_BLOCKS_MAX),
                iops: 0,
            },
            program_level: params.program_level,
            volatile_cache: geometry.volatile_cache,
            io: Io::default(),
            in_flight: 0,
            stage: Stage::Mark,
            flushed: false,
            failed: None,
        };
        formatter.write_stage();
        Ok(formatter)
    }

    fn write_stage(&mut self) {
        let zero = BlockBuf::zeroed(1).freeze();
        let copies = Superblock::copies(self.identity.blocks).map(|place| place.0);
        let writes: Vec<(u64, Bytes)> = match self.stage {
            Stage::Mark => copies.into_iter().map(|place| (place, mark())).collect(),
            Stage::Content => {
                let header = self.empty_checkpoint();
                let other = header.slot().other().place().0;
                let place = header.slot().place().0;
                vec![(place, header.encode()), (other, zero.clone()), (SPACE_START, zero)]
            }
            Stage::Superblocks => {
                // Format at the older of the two supported feature levels, since the cluster may be at either. The node
                // raises the level once it learns the cluster's.
                let superblock = |copy| {
                    Superblock {
                        identity: self.identity,
                        copy,
                        sequence: 0,
                        compat: 0,
                        ro_compat: 0,
                        incompat: 0,
                    }
                    .raised_to(self.program_level.previous())
                };
                (0..)
                    .zip(copies)
                    .map(|(copy, place)| (place, superblock(copy).encode()))
                    .collect()
            }
            Stage::Done => Vec::new(),
        };
        for (place, block) in writes {
            self.in_flight += 1;
            self.io.write(place, vec![block], false);
        }
    }

    fn empty_checkpoint(&self) -> CheckpointHeader {
        CheckpointHeader {
            device: self.identity.device,
            sequence: 1,
            covered: 0,
            covered_crc: 0,
            ahead: LogAhead {
                next: SPACE_START,
                run_left: 0,
                next_run: SPACE_START + 1,
            },
            directory: 0,
            directory_blocks: 0,
            seals: 0,
            replicas: 0,
            leaves: 0,
            map_blocks: 0,
            map_page_blocks: 0,
            last_durable: 0,
            data_blocks: 0,
            index_blocks: 0,
            used_end: SPACE_START + 2,
        }
    }

    /// Handles the completion of an operation returned by `poll_op`.
    pub fn handle_disk(&mut self, done: DiskCompletion) {
        self.in_flight -= 1;
        if let Err(error) = done.result {
            let doing = "formatting the device";
            self.failed.get_or_insert(OpenError::Device {
                operation: doing,
                error,
            });
        }
        if self.in_flight > 0 || self.failed.is_some() || self.stage == Stage::Done {
            return;
        }
        // On a device with a volatile cache, each stage has two rounds: the writes, then a flush.
        if self.volatile_cache && !std::mem::replace(&mut self.flushed, true) {
            self.in_flight += 1;
            self.io.flush();
            return;
        }
        self.flushed = false;
        self.stage = match self.stage {
            Stage::Mark => Stage::Content,
            Stage::Content => Stage::Superblocks,
            Stage::Superblocks | Stage::Done => Stage::Done,
        };
        self.write_stage();
    }

    /// Whether the "formatting in progress" markers in the superblock locations are durable. If so, the caller may
    /// write to the data area to benchmark the device, until it polls the next operation.
    pub fn is_marked(&self) -> bool {
        self.stage != Stage::Mark
    }

    /// Sets [`Identity::iops`], the measured write rate to record in the superblock. Call it as soon as `is_marked`
    /// returns `true`, before polling the next operation.
    pub fn set_iops(&mut self, iops: u32) {
        self.identity.iops = iops;
    }

    /// Returns the next operation to submit to the device.
    pub fn poll_op(&mut self) -> Option<DiskOp> {
        match self.io.pop()? {
            StoreAction::Disk(op) => Some(op),
            StoreAction::Reply(..) => unreachable!("formatting answers nobody"),
        }
    }

    /// Returns the device's new identity or the error, or `None` while formatting is in progress.
    pub fn result(&self) -> Option<Result<Identity, OpenError>> {
        match &self.failed {
            Some(error) => Some(Err(error.clone())),
            None => (self.stage == Stage::Done).then_some(Ok(self.identity)),
        }
    }
}
