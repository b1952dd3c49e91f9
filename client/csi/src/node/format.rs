//! Atomically formats an empty volume with a file system. The plugin may be killed at any moment (rule C1), and never
//! formats a volume that has data (rule C2).
//!
//! `mkfs` must not write to the volume directly, because of this failure:
//! 1. It writes part of the file system, and then the plugin's container or the node dies.
//! 2. The volume has data but no file system. The plugin must not format it again, so its pod waits forever.
//!
//! Instead, `mkfs` writes to a sparse file in memory. The plugin then writes a marker to the volume's first block,
//! copies all other blocks, and finally overwrites the marker with the real first block, which holds the superblock. A
//! volume that still has its marker contains only blocks from an unfinished format.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::process::Command;

use cairn_export::block::Device;
use rustix::fs::{MemfdFlags, SeekFrom};
use rustix::io::Errno;
use tokio::sync::Semaphore;
use tonic::Status;

use super::file_system::run;
use super::internal_error;
use super::volume::Volume;
use crate::capability::FileSystem;
use crate::ids::VolumeHandle;
use crate::limits::{LARGE_FILE_SYSTEM_BYTES, MKFS_AT_ONCE_MAX};

const BLOCK_BYTES: usize = 4096;
pub(super) type Block = [u8; BLOCK_BYTES];
pub(super) const ZEROS: Block = [0; BLOCK_BYTES];

/// A file system image, as its nonzero blocks with their byte offsets, in ascending order.
type Image = Vec<(u64, Block)>;

/// Returns the marker that is written to the first block of volume `id` while it is being formatted, to identify an
/// unfinished format. The marker includes the id, so that a copy of it on another volume does not cause that volume to
/// be formatted.
pub(super) fn mark(id: VolumeHandle) -> Block {
    let mut block = ZEROS;
    let text = format!("cairn csi is formatting volume {id}\n");
    block[..text.len()].copy_from_slice(text.as_bytes());
    block
}

pub(super) fn format(
    volume: &Volume,
    device: &Device,
    lock: &File,
    file_system: FileSystem,
    is_unfinished: bool,
) -> Result<(), Status> {
    let image = make_image(volume, device.size, file_system)?;
    let discard = |part| {
        let mut command = Command::new("blkdiscard");
        run(
            &volume.guard,
            lock,
            command
                .args(["--force", part, &BLOCK_BYTES.to_string()])
                .arg(&device.path),
        )
    };
    if is_unfinished {
        discard("--offset")?;
    }
    volume
        .guard
        .waits_for(format!("the formatting of {} to finish", device.path.display()));
    let what = format!("format `{}`", device.name);
    let file = File::options()
        .write(true)
        .custom_flags(libc::O_EXCL)
        .open(&device.path)
        .map_err(internal_error(&what))?;
    let write = |blocks: &[(u64, Block)]| {
        blocks
            .iter()
            .try_for_each(|(offset, block)| file.write_all_at(block, *offset))?;
        file.sync_data()
    };
    let (first, rest) = image.split_at(1);
    let written = write(&[(0, mark(volume.id))]).and_then(|()| write(rest));
    if let Err(error) = written {
        drop(file);
        // Discard the marker last. If this cleanup fails too, the next stage call finds the marker.
        let _ = discard("--offset").and_then(|()| discard("--length"));
        return Err(internal_error(what)(error));
    }
    // The volume is consistent whether or not this write succeeds: it has either the marker or a complete file system.
    write(first).map_err(internal_error(what))
}

fn make_image(volume: &Volume, size: u64, file_system: FileSystem) -> Result<Image, Status> {
    static PLACES: Semaphore = Semaphore::const_new(MKFS_AT_ONCE_MAX);
    volume.guard.waits_for("memory for mkfs");
    let _place = volume.runtime.block_on(PLACES.acquire());
    let file = rustix::fs::memfd_create("mkfs", MemfdFlags::CLOEXEC).map(File::from);
    let file = file.map_err(internal_error("create a temporary file for mkfs"))?;
    file.set_len(size)
        .map_err(internal_error("create a temporary file for mkfs"))?;
    let (tool, options, if_large) = match file_system {
        FileSystem::Ext4 => (
            "mke2fs",
            "-q -t ext4 -b 4096 -m 0 -e remount-ro -E lazy_journal_init",
            "-O meta_bg,^resize_inode",
        ),
        FileSystem::Xfs => ("mkfs.xfs", "-q -s size=4096", "-l size=256m"),
    };
    let mut command = Command::new(tool);
    command.args(options.split(' '));
    if size > LARGE_FILE_SYSTEM_BYTES {
        command.args(if_large.split(' '));
    }
    run(&volume.guard, &file, command.arg("/proc/self/fd/0"))?;
    read_image(&file).map_err(internal_error(format!("read the file system image created by {tool}")))
}

fn read_image(file: &File) -> io::Result<Image> {
    let mut image = Image::new();
    let mut offset = 0;
    let mut block = ZEROS;
    loop {
        offset = match rustix::fs::seek(file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) if matches!(image.first(), Some((0, _))) => return Ok(image),
            Err(Errno::NXIO) => return Err(io::Error::other("no superblock found")),
            found => found?,
        };
        file.read_exact_at(&mut block, offset)?;
        if block != ZEROS {
            image.push((offset, block));
        }
        offset += BLOCK_BYTES as u64;
    }
}
