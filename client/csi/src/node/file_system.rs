//! Detects, checks and grows ext4 and XFS file systems.

use std::fs::File;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::process::Command;

use cairn_export::block::AttachOutcome;
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use tonic::Status;

use super::format::{self, Block};
use super::internal_error;
use super::mounts::Entry;
use super::volume::Volume;
use crate::capability::FileSystem;
use crate::limits::TOOL_MESSAGE_CHARS_MAX;
use crate::locks::VolumeGuard;

/// Prepares an attached device for mounting and returns its file system type. Formats the volume only if it has no data
/// or an earlier format was interrupted (rule C2).
pub(super) fn prepare(
    volume: &Volume,
    attached: &AttachOutcome,
    wanted: Option<FileSystem>,
) -> Result<FileSystem, Status> {
    let device = &attached.device;
    let name = &attached.device.name;
    let turn = &volume.guard;
    let file = lock(turn, &device.path)?;
    turn.waits_for(format!("a read of {}", device.path.display()));
    let mut first: Block = format::ZEROS;
    file.read_exact_at(&mut first, 0)
        .map_err(internal_error(format!("read `{name}`")))?;
    let is_unfinished = first == format::mark(volume.id);
    let refuse = |why: &str| Err(Status::failed_precondition(format!("volume `{name}` {why}")));
    if is_unfinished || (!attached.has_data && first == format::ZEROS) {
        if device.read_only {
            return refuse("has no file system yet: mount it once with a read-write access mode to format it");
        }
        let file_system = wanted.unwrap_or_default();
        return format::format(volume, device, &file, file_system, is_unfinished).map(|()| file_system);
    }
    let Some(found) = recognise(&first) else {
        return refuse(
            "contains data that is neither ext4 nor XFS, and will not be formatted: use it as a raw block volume",
        );
    };
    if let Some(wanted) = wanted.filter(|it| *it != found) {
        let found = found.name();
        let wanted = wanted.name();
        return refuse(&format!(
            "already contains {found}, and will not be reformatted as {wanted}: request {found} instead"
        ));
    }
    // Run `e2fsck`, because ext4 cannot grow while it has a recorded error. XFS checks its log at mount time.
    let is_unused = || {
        File::options()
            .read(true)
            .custom_flags(libc::O_EXCL)
            .open(&device.path)
            .is_ok()
    };
    if found == FileSystem::Ext4 && !device.read_only && is_unused() {
        run(turn, &file, Command::new("e2fsck").arg("-p").arg(&device.path))?;
    }
    Ok(found)
}

fn recognise(first: &Block) -> Option<FileSystem> {
    if first.starts_with(b"XFSB") {
        return Some(FileSystem::Xfs);
    }
    (first[1080..1082] == 0xef53_u16.to_le_bytes()).then_some(FileSystem::Ext4)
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
