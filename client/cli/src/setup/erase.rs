//! Erases all data of a device for `cairn setup leave --erase` and `cairn device format --zero`.
//!
//! The superblocks at both ends are cleared last, so that an interrupted run still recognises the device.

use std::fs::{File, OpenOptions};
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use cairn_ops::{Failure, FailureKind};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::shell::quote_path;
use cairn_storage_node::driver::DeviceError;
use cairn_storage_node::process::NodeError;
use cairn_storage_node::process::format::{ExistingContent, FormatPlan};
use rustix::fs::{FallocateFlags, FlockOperation, OFlags};
use rustix::io::Errno;

use crate::commands::device::local::retry_while_in_use;

/// Bytes at each end of a device that hold its superblocks, and that `FormatPlan::clear` zeroes.
const EDGE_BYTES: u64 = 1 << 20;
/// Bytes that one request zeroes on a disk that can't discard.
const WRITE_BYTES: u64 = 4 << 20;

/// Why a disk was not erased.
pub(super) enum Unerased {
    /// The disk is gone or returns I/O errors, so no command can erase it.
    Dead(io::Error),
    Failed(Failure),
}

/// Returns whether `error` means that a disk is gone or broken, and not just busy or off limits.
fn is_dead(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    // A disk that the kernel has taken offline has no blocks.
    error.kind() == io::ErrorKind::UnexpectedEof
        || matches!(
            errno,
            Some(Errno::NOENT | Errno::IO | Errno::NXIO | Errno::NODEV | Errno::NOMEDIUM)
        )
}

/// Makes every byte of the device at `path` read as zero. Refuses a disk that is not blank and does not belong to
/// `cluster`.
pub(super) fn erase(path: &Path, cluster: Option<&str>) -> Result<(), Unerased> {
    let probe = File::open(path).and_then(|file| file.read_exact_at(&mut [0; BLOCK_BYTES], 0));
    if let Some(error) = probe.err().filter(is_dead) {
        return Err(Unerased::Dead(error));
    }
    let failed = |why: String| Unerased::Failed(Failure::failed(format!("can't erase {}: {why}", path.display())));
    let is_in_use = |error: &NodeError| {
        matches!(
            error,
            NodeError::Device {
                error: DeviceError::InUse,
                ..
            }
        )
    };
    let open = || retry_while_in_use(|| FormatPlan::open(path, None), is_in_use).map_err(|it| failed(it.to_string()));
    let content = open()?.loss().clone();
    let foreign = match content {
        ExistingContent::Nothing => return Ok(()),
        ExistingContent::Device(found) if Some(found.cluster.to_string().as_str()) == cluster => None,
        ExistingContent::Device(found) => Some(format!("a device of cluster {}", found.cluster)),
        ExistingContent::Other { description } => Some(description),
    };
    if let Some(foreign) = foreign {
        let what = format!("{} was not erased: it contains {foreign}", path.display());
        let hint = format!(
            "To make it blank anyway, run `cairn device format {} --blank`.",
            quote_path(path)
        );
        return Err(Unerased::Failed(Failure::new(FailureKind::Refused, what).hint(hint)));
    }
    zero_between_edges(path).map_err(|error| match is_dead(&error) {
        true => Unerased::Dead(error),
        false => failed(error.to_string()),
    })?;
    open()?.clear().map(drop).map_err(|error| failed(error.to_string()))
}

/// Zeroes the device at `path`, except for the first and the last MiB, which `FormatPlan::clear` zeroes.
pub(crate) fn zero_between_edges(path: &Path) -> io::Result<()> {
    let exclusive = OFlags::EXCL.bits().cast_signed();
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(exclusive)
        .open(path)?;
    // udev holds a shared lock while it probes a disk that was just closed.
    rustix::fs::flock(&file, FlockOperation::LockExclusive)?;
    let size = file.seek(SeekFrom::End(0))?;
    // The store ignores a partial block at the end.
    let block = BLOCK_BYTES as u64;
    let end = (size / block * block).saturating_sub(EDGE_BYTES);
    if end > EDGE_BYTES && !punch_hole(&file, end)? {
        let zeroes = vec![0; WRITE_BYTES as usize];
        for offset in (EDGE_BYTES..end).step_by(WRITE_BYTES as usize) {
            file.write_all_at(&zeroes[..WRITE_BYTES.min(end - offset) as usize], offset)?;
        }
    }
    file.sync_all()
}

/// Discards the bytes from `EDGE_BYTES` to `end`. Returns whether they read as zero afterwards. Some virtual disks
/// report success and ignore the request, so the range gets a marker first, which must disappear.
fn punch_hole(file: &File, end: u64) -> io::Result<bool> {
    let mut block = [0xff; BLOCK_BYTES];
    file.write_all_at(&block, EDGE_BYTES)?;
    file.sync_all()?;
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    if rustix::fs::fallocate(file, hole, EDGE_BYTES, end - EDGE_BYTES).is_err() {
        return Ok(false);
    }
    file.read_exact_at(&mut block, EDGE_BYTES)?;
    Ok(block == [0; BLOCK_BYTES])
}
