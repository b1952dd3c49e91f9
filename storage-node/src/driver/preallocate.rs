//! Preallocates space for a file-backed device with `fallocate`, before the store uses it. A call takes about 100 µs.
//!
//! A device leaves [`FILE_SYSTEM_RESERVE_BYTES`] free. *Why:* 1. A guest overwrites a small volume again and again, and
//! the file grows. 2. The file takes the last free block. 3. A metadata server on that file system exits. 4. No guest
//! can start.

use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};

use cairn_proto::limits::BLOCK_BYTES;
use rustix::fs::{FallocateFlags, fallocate, fstat, fstatvfs};
use rustix::io::Errno;

use super::limits::{FILE_SYSTEM_RESERVE_BYTES, ROOM_STEP_BLOCKS};
use super::serve::DeviceLoop;

impl DeviceLoop {
    /// Preallocates more of the device file if the store requests space. Returns whether there was such a request.
    pub(super) fn preallocate(&mut self) -> bool {
        let Some(wanted) = self.host.room_wanted(self.now) else {
            return false;
        };
        if self.host.set_room(self.now, preallocate(&self.file, wanted)) {
            tracing::warn!(
                device = %self.device,
                "the file system that holds the device file is nearly full, so the device accepts no new data: free \
                 up space on that file system"
            );
        }
        true
    }
}

/// Preallocates the block range `wanted` of a file, leaving at least `FILE_SYSTEM_RESERVE_BYTES` free in its file
/// system. Returns the first block that could not be allocated, or the end of the range.
fn preallocate(file: &OwnedFd, wanted: Range<u64>) -> u64 {
    match spare_blocks(file) {
        0 => wanted.start,
        spare => allocate(file, wanted.start..wanted.end.min(wanted.start + spare)),
    }
}

/// Returns the number of free blocks in the file system of `file`, beyond `FILE_SYSTEM_RESERVE_BYTES`.
pub(super) fn spare_blocks(file: impl AsFd) -> u64 {
    // Some file systems do not report their size.
    let known = fstatvfs(file).ok().filter(|found| found.f_blocks > 0);
    let free = known.map_or(u64::MAX, |found| found.f_bavail.saturating_mul(found.f_frsize));
    free.saturating_sub(FILE_SYSTEM_RESERVE_BYTES) / BLOCK_BYTES as u64
}

/// Like [`preallocate`], but also rediscovers space that the file had preallocated before the restart, even if the file
/// system is nearly full. Probing for it may take up to `ROOM_STEP_BLOCKS` blocks of the space that is normally left
/// free.
pub(super) fn preallocate_on_open(file: &OwnedFd, wanted: Range<u64>) -> u64 {
    let taken = || fstat(file).map(|found| found.st_blocks);
    let mut end = preallocate(file, wanted.clone());
    let before = taken();
    while end < wanted.end && taken() == before {
        let step = wanted.end.min(end + ROOM_STEP_BLOCKS);
        end = allocate(file, end..step);
        if end < step {
            break;
        }
    }
    end
}

/// Calls `fallocate` for the block range `wanted`. Returns the first block that could not be allocated, or the end of
/// the range. A file system without `fallocate` counts as having space.
fn allocate(file: &OwnedFd, wanted: Range<u64>) -> u64 {
    preallocate_with(wanted, |blocks| {
        let bytes = |blocks: u64| blocks * BLOCK_BYTES as u64;
        fallocate(
            file,
            FallocateFlags::empty(),
            bytes(blocks.start),
            bytes(blocks.end - blocks.start),
        )
    })
}

fn preallocate_with(wanted: Range<u64>, take: impl Fn(Range<u64>) -> Result<(), Errno>) -> u64 {
    let has_room = |blocks: Range<u64>| loop {
        match take(blocks.clone()) {
            Err(Errno::INTR) => {}
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => return true,
            Err(_) => return false,
        }
    };
    if has_room(wanted.clone()) {
        return wanted.end;
    }
    // Binary search for the exact block: space preallocated earlier must be found again, and a full device may have
    // none to spare.
    let mut end = wanted.start;
    let mut refused = wanted.end;
    while end + 1 < refused {
        let middle = end + (refused - end) / 2;
        if has_room(end..middle) {
            end = middle;
        } else {
            refused = middle;
        }
    }
    end
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn preallocation_finds_free_space_to_the_last_block() {
        for room in [0, 1, 7, 500, 999, 1000] {
            let taken = Cell::new(300);
            let take = |blocks: Range<u64>| {
                // As a file system does it, that keeps what it got before there was no more.
                taken.set(taken.get().max(blocks.end.min(300 + room)));
                if blocks.end <= 300 + room {
                    Ok(())
                } else {
                    Err(Errno::NOSPC)
                }
            };
            assert_eq!(preallocate_with(300..1300, take), 300 + room);
        }
        assert_eq!(preallocate_with(300..1300, |_| Err(Errno::OPNOTSUPP)), 1300);
    }

    #[test]
    fn preallocation_allocates_the_requested_range_and_keeps_the_file_size() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(64 << 20).unwrap();
        let file = OwnedFd::from(file);
        assert_eq!(preallocate(&file, 16..272), 272);
        let metadata = std::fs::File::from(file).metadata().unwrap();
        assert_eq!(metadata.len(), 64 << 20);
        assert!((1 << 20..2 << 20).contains(&(metadata.blocks() * 512)), "{metadata:?}");
    }
}
