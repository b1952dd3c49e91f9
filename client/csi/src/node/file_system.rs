//! Detects, checks and grows ext4 and XFS file systems.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::process::Command;

use cairn_export::block::AttachOutcome;
use cairn_proto::units::ByteSize;
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use rustix::ioctl::{Getter, Opcode, opcode};
use tonic::Status;

use super::format::{self, Block};
use super::mounts::Entry;
use super::volume::Volume;
use super::{internal_error, superblock};
use crate::capability::FileSystem;
use crate::limits::{TOOL_MESSAGE_CHARS_MAX, UNUSED_TAIL_BYTES_MAX};
use crate::locks::VolumeGuard;

/// Advice for a file system that can't be repaired automatically. A user of Kubernetes can follow it.
pub(super) const REPAIR_ADVICE: &str =
    "Restore a snapshot, or ask the storage administrator to repair the volume as a raw block device";

/// Prepares an attached device for mounting and returns its file system type. Formats the volume only if it has no data
/// or an earlier format was interrupted (rule C2). Returns `None` if that is necessary, but the device is read-only.
pub(super) fn prepare(
    volume: &Volume,
    attached: &AttachOutcome,
    wanted: Option<FileSystem>,
) -> Result<Option<FileSystem>, Status> {
    let device = &attached.device;
    let name = &attached.device.name;
    let turn = &volume.guard;
    let file = lock(turn, &device.path)?;
    turn.waits_for(format!("a read of {}", device.path.display()));
    let read = || read_first_block(&file).map_err(internal_error(format!("read `{name}`")));
    let first = read()?;
    let is_unfinished = first == format::mark(volume.id);
    let refusal = |why: &str| Status::failed_precondition(format!("volume `{name}` {why}"));
    if is_unfinished || (!attached.has_data && first == format::ZEROS) {
        if device.read_only {
            return Ok(None);
        }
        let file_system = wanted.unwrap_or_default();
        return format::format(volume, device, &file, file_system, is_unfinished).map(|()| Some(file_system));
    }
    let Some(found) = superblock::recognise(&first) else {
        return Err(refusal(
            "contains data that is neither ext4 nor XFS, and will not be formatted: use it, or a new clone of its \
             source, as a raw block volume (volumeMode: Block)",
        ));
    };
    if let Some(wanted) = wanted.filter(|it| *it != found) {
        let found = found.name();
        let wanted = wanted.name();
        return Err(refusal(&format!(
            "already contains {found}, and will not be reformatted as {wanted}: clone it with a storage class that \
             has the file system type {found}"
        )));
    }
    let check_safe = |first: &Block| match superblock::find_hazard(first, found) {
        Some(why) => Err(refusal(&format!("will not be mounted, because {why}. {REPAIR_ADVICE}"))),
        None => Ok(()),
    };
    check_safe(&first)?;
    // Run `e2fsck`, because ext4 cannot grow while it has a recorded error. XFS checks its log at mount time.
    let is_unused = || {
        File::options()
            .read(true)
            .custom_flags(libc::O_EXCL)
            .open(&device.path)
            .is_ok()
    };
    if found == FileSystem::Ext4 && !device.read_only && is_unused() {
        run(turn, &file, Command::new("e2fsck").arg("-p").arg(&device.path)).map_err(|status| {
            let message = format!(
                "can't check volume `{name}`: {}. If this persists: {REPAIR_ADVICE}",
                status.message()
            );
            Status::new(status.code(), message)
        })?;
        // The journal, or a backup superblock, may have replaced the superblock.
        check_safe(&read()?)?;
    }
    Ok(Some(found))
}

fn read_first_block(file: &File) -> io::Result<Block> {
    let mut first = format::ZEROS;
    file.read_exact_at(&mut first, 0).map(|()| first)
}

/// Returns a message for the user if the mounted file system is smaller than its device of `device_bytes`. Both sizes
/// come from the kernel's memory, so this keeps no state (rule C1).
pub(super) fn find_shortfall(mount: &Entry, device_bytes: u64) -> Option<String> {
    let size = match mount.file_system? {
        FileSystem::Ext4 => superblock::ext4_size(&read_first_block(&File::open(&mount.device).ok()?).ok()?),
        FileSystem::Xfs => xfs_size(&mount.path).ok()?,
    };
    (device_bytes.saturating_sub(size) > UNUSED_TAIL_BYTES_MAX).then(|| {
        format!(
            "the file system has not grown to the size of its volume: it has {} of {}",
            ByteSize(size),
            ByteSize(device_bytes)
        )
    })
}

/// Returns the size in bytes of the XFS file system at `path`. Its superblock on the device may be out of date.
#[allow(unsafe_code, reason = "rustix lacks the ioctls of XFS")]
fn xfs_size(path: &Path) -> io::Result<u64> {
    /// `struct xfs_fsop_geom` of Linux, up to the last field that is needed.
    #[repr(C)]
    struct Geometry {
        block_bytes: u32,
        _other_sizes: [u32; 7],
        data_blocks: u64,
        _rest: [u64; 27],
    }
    const XFS_IOC_FSGEOMETRY: Opcode = opcode::read::<Geometry>(b'X', 126);
    const _: () = assert!(size_of::<Geometry>() == 256);
    // SAFETY: this ioctl writes one `xfs_fsop_geom`, which has the size of `Geometry`. Any bytes are valid for it.
    let geometry = unsafe { rustix::ioctl::ioctl(File::open(path)?, Getter::<XFS_IOC_FSGEOMETRY, Geometry>::new()) }?;
    Ok(geometry.data_blocks.saturating_mul(geometry.block_bytes.into()))
}

/// Grows a mounted file system to fill its device. The kernel journals the change, so it is safe to interrupt.
pub(super) fn grow(turn: &VolumeGuard, mount: &Entry) -> Result<(), Status> {
    let (tool, argument) = match mount.file_system {
        Some(FileSystem::Ext4) => ("resize2fs", &mount.device),
        Some(FileSystem::Xfs) => ("xfs_growfs", &mount.path),
        None => return Ok(()),
    };
    run(turn, &lock(turn, &mount.device)?, Command::new(tool).arg(argument))
}

/// Returns whether the mounted file system has failed. The mount table does not show every failure, so this also reads
/// an extended attribute, which ext4 and XFS refuse once they have shut down.
pub(super) fn has_failed(mount: &Entry) -> bool {
    let read = || rustix::fs::getxattr(&mount.path, "trusted.cairn", &mut [0_u8; 1]);
    mount.file_system.is_some() && (mount.has_stopped || read() == Err(Errno::IO))
}

/// Opens `device` and takes an exclusive `flock` on it. Tools such as `e2fsck` inherit the lock, so if the plugin is
/// killed and restarted while a tool still runs, the next CSI call waits for that tool to finish.
fn lock(turn: &VolumeGuard, device: &Path) -> Result<File, Status> {
    turn.waits_for(format!("another program to release its lock on {}", device.display()));
    let file = File::open(device).map_err(internal_error(format!("open {}", device.display())))?;
    let lock = || rustix::fs::flock(&file, FlockOperation::LockExclusive);
    rustix::io::retry_on_intr(lock).map_err(internal_error("lock the device"))?;
    Ok(file)
}

/// Runs the external tool `command` to completion, with `file` as its standard input.
pub(super) fn run(turn: &VolumeGuard, file: &File, command: &mut Command) -> Result<(), Status> {
    let tool = command.get_program().to_string_lossy().into_owned();
    turn.waits_for(&tool);
    let output = file.try_clone().and_then(|file| command.stdin(file).output());
    let output = output.map_err(internal_error(format!(
        "run {tool} (the plugin needs e2fsprogs, xfsprogs and util-linux)"
    )))?;
    let has_repaired = tool == "e2fsck" && output.status.code() == Some(1);
    if output.status.success() || has_repaired {
        return Ok(());
    }
    let said = [output.stderr, output.stdout].concat();
    let said = Vec::from_iter(String::from_utf8_lossy(&said).split_whitespace()).join(" ");
    Err(Status::internal(format!(
        "{tool} failed ({}): {said:.TOOL_MESSAGE_CHARS_MAX$}",
        output.status
    )))
}
