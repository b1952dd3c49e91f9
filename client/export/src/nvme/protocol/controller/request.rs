//! Validates I/O commands, and translates them to operations on the volume.

use std::ops::Range;

use bytes::{Buf as _, Bytes};
use cairn_client::volume::api::{Comparison, VolumeError, VolumeOp};
use cairn_proto::limits::{BLOCK_BYTES, SECTOR_BYTES};

use crate::nvme::protocol::command::{ALL_NAMESPACES, Command, Fields, NAMESPACE, Status, nvm};
use crate::nvme::protocol::limits::{CAPSULE_DATA_BYTES_MAX, DISCARD_STEP_BYTES_MAX, TRANSFER_BYTES_MAX};

/// Size of one range of a Dataset Management command.
const RANGE_BYTES: usize = 16;
const ATTRIBUTE_DEALLOCATE: u32 = 1 << 2;
const ZEROES_DEALLOCATE: u32 = 1 << 25;

/// A valid I/O command, or a fused pair of them.
pub(super) struct Request {
    pub(super) queue: u16,
    pub(super) command: Command,
    /// The Write that is fused to `command`, which is then a Compare.
    pub(super) fused_write: Option<Box<Command>>,
    /// The bytes of the volume that the command addresses. For a deallocation, the rest of its current range.
    range: Range<u64>,
    /// Number of requested transfers that have not arrived.
    pub(super) missing_transfers: u8,
}

impl Request {
    /// Validates `command` and `fused_write` for a volume of `size_bytes` bytes.
    pub(super) fn new(
        queue: u16,
        command: Command,
        fused_write: Option<Command>,
        size_bytes: u64,
    ) -> Result<Request, Status> {
        let range = validate(&command, size_bytes)?;
        if let Some(write) = &fused_write {
            if command.opcode() != nvm::COMPARE || write.opcode() != nvm::WRITE || validate(write, size_bytes)? != range
            {
                return Err(Status::INVALID_FIELD);
            }
            if range.start / BLOCK_BYTES as u64 != (range.end - 1) / BLOCK_BYTES as u64 {
                return Err(Status::ATOMIC_UNIT_EXCEEDED);
            }
        }
        Ok(Request {
            queue,
            command,
            fused_write: fused_write.map(Box::new),
            range,
            missing_transfers: 0,
        })
    }

    pub(super) fn commands(&mut self) -> impl Iterator<Item = &mut Command> {
        std::iter::once(&mut self.command).chain(self.fused_write.as_deref_mut())
    }

    /// Returns the memory that the request needs once it is started. A Compare has two buffers.
    pub(super) fn cost_bytes(&self) -> u64 {
        let buffers = 1 + usize::from(self.command.opcode() == nvm::COMPARE);
        (buffers * self.command.buffer_bytes()) as u64
    }

    /// Checks the data, once all of it has arrived. One bad range fails a deallocation before it has any effect.
    pub(super) fn check_data(&mut self, size_bytes: u64) -> Result<(), Status> {
        if self.command.opcode() != nvm::DATASET_MANAGEMENT {
            return Ok(());
        }
        // Without the attribute the ranges are only hints.
        let deallocates = self.command.dword(11) & ATTRIBUTE_DEALLOCATE != 0;
        self.command
            .data
            .truncate(usize::from(deallocates) * listed_bytes(&self.command));
        let mut ranges = self.command.data.chunks(RANGE_BYTES);
        ranges.try_for_each(|range| byte_range(range.u64_at(8), range.u32_at(4), size_bytes).map(drop))?;
        self.skip_empty_ranges();
        Ok(())
    }

    /// Advances a deallocation to its next byte. Empty ranges must not become operations: those complete at once, so a
    /// host could occupy the thread with them.
    fn skip_empty_ranges(&mut self) {
        while self.range.is_empty() && !self.command.data.is_empty() {
            let listed = &self.command.data;
            self.range = byte_range(listed.u64_at(8), listed.u32_at(4), u64::MAX).expect("the ranges were checked");
            self.command.data.advance(RANGE_BYTES);
        }
    }

    /// Returns whether the request needs another operation after the current one.
    pub(super) fn has_more(&self) -> bool {
        self.command.opcode() == nvm::DATASET_MANAGEMENT && !self.range.is_empty()
    }

    /// Returns the request's next operation. Only a deallocation has several.
    pub(super) fn next_op(&mut self) -> VolumeOp {
        let offset = self.range.start;
        let length = self.range.end - offset;
        if let Some(write) = &self.fused_write {
            let expected = self.command.data.clone();
            let data = write.data.clone();
            return VolumeOp::CompareAndWrite(Box::new(Comparison { offset, expected, data }));
        }
        match self.command.opcode() {
            nvm::READ | nvm::COMPARE => VolumeOp::Read {
                offset,
                length: length as u32,
            },
            nvm::WRITE => VolumeOp::Write {
                offset,
                data: std::mem::take(&mut self.command.data),
            },
            nvm::WRITE_ZEROES => VolumeOp::WriteZeroes {
                offset,
                length,
                may_discard: self.command.dword(12) & ZEROES_DEALLOCATE != 0,
            },
            _ if self.has_more() => {
                let length = length.min(DISCARD_STEP_BYTES_MAX - offset % DISCARD_STEP_BYTES_MAX);
                self.range.start += length;
                self.skip_empty_ranges();
                VolumeOp::Discard { offset, length }
            }
            _ => VolumeOp::Flush,
        }
    }

    /// Returns the status of a Compare that has read `found`.
    pub(super) fn compare(&self, found: &[Bytes]) -> Status {
        let mut expected = &self.command.data[..];
        for piece in found {
            if !expected.starts_with(piece) {
                return Status::COMPARE_FAILED;
            }
            expected.advance(piece.len());
        }
        Status::SUCCESS
    }
}

fn validate(command: &Command, size_bytes: u64) -> Result<Range<u64>, Status> {
    use nvm::{COMPARE, DATASET_MANAGEMENT, FLUSH, READ, WRITE, WRITE_ZEROES};
    let opcode = command.opcode();
    if ![READ, WRITE, FLUSH, COMPARE, WRITE_ZEROES, DATASET_MANAGEMENT].contains(&opcode) {
        return Err(Status::INVALID_OPCODE);
    }
    if command.namespace() != NAMESPACE && (opcode, command.namespace()) != (FLUSH, ALL_NAMESPACES) {
        return Err(Status::INVALID_NAMESPACE);
    }
    let sectors = u32::from(command.entry.u16_at(48)) + 1;
    let bytes = sectors as usize * SECTOR_BYTES;
    match opcode {
        FLUSH => return command.check_buffer(0).map(|()| 0..0),
        DATASET_MANAGEMENT => {
            // Linux always sends a whole page, however few ranges it lists.
            let bytes = command
                .buffer_bytes()
                .clamp(listed_bytes(command), CAPSULE_DATA_BYTES_MAX);
            return command.check_payload(bytes).map(|()| 0..0);
        }
        WRITE_ZEROES => command.check_buffer(0)?,
        _ if bytes > TRANSFER_BYTES_MAX => return Err(Status::INVALID_FIELD),
        READ => command.check_buffer(bytes)?,
        _ => command.check_payload(bytes)?,
    }
    byte_range(command.entry.u64_at(40), sectors, size_bytes)
}

/// Returns the size of the ranges that a Dataset Management command lists.
fn listed_bytes(command: &Command) -> usize {
    RANGE_BYTES * (usize::from(command.entry[40]) + 1)
}

fn byte_range(first_sector: u64, sectors: u32, size_bytes: u64) -> Result<Range<u64>, Status> {
    let sector_bytes = SECTOR_BYTES as u64;
    match first_sector.checked_add(sectors.into()) {
        Some(end) if end <= size_bytes / sector_bytes => Ok(first_sector * sector_bytes..end * sector_bytes),
        _ => Err(Status::OUT_OF_RANGE),
    }
}

/// Returns the status for a failed operation. A failure of this export says nothing about the other paths, so the host
/// retries. A host that has lost the volume finds that out when it connects again.
pub(super) fn status_of(error: &VolumeError) -> Status {
    match error {
        VolumeError::Invalid(_) => Status::OUT_OF_RANGE,
        VolumeError::NoSpace => Status::CAPACITY_EXCEEDED,
        VolumeError::Damaged => Status::UNRECOVERED_READ,
        VolumeError::Fenced | VolumeError::Shutdown | VolumeError::Lost(_) | VolumeError::Gone(_) => {
            Status::ANA_TRANSITION
        }
    }
}
