//! Disk space that a metadata server holds back, so that it keeps working when other programs fill its file system
//! (rule F5 in `meta/DESIGN.md`). The reserve has two parts:
//!
//! - Blocks beyond the end of the log's data file. Appends use them directly, so no other program can take them.
//! - The files in `DIR/reserve`. The server deletes one only when one of its own writes needs the space or the inode,
//!   because whatever has filled the disk soon takes the rest of it.
//!
//! Both are allocated without changing the length of the file, so a copy of the directory does not contain them. The
//! directory is the only state, and any thread may call these functions.

use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use cairn_meta::limits::{
    DISK_FULL_BYTES, DISK_FULL_INODES, LOG_RESERVE_BYTES, RESERVE_BYTES, RESERVE_FILES, START_BYTES, WRITE_BYTES,
    WRITE_INODES,
};
use cairn_trust::atomic_file::no_follow;
use cairn_wire::file_system::{Usage, is_full};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use crate::log::{database, snapshot_file};

const NAME: &str = "reserve";
/// Name of the directory, in the reserve, in which [`check_room`] writes.
const PROBE: &str = "probe";

fn files(dir: &Path) -> impl DoubleEndedIterator<Item = PathBuf> {
    (0..RESERVE_FILES).map(move |number| dir.join(NAME).join(number.to_string()))
}

fn log_file(dir: &Path) -> PathBuf {
    dir.join(database::NAME).join(database::DATA_FILE)
}

fn allocated_bytes(file: &Metadata) -> u64 {
    file.blocks() * 512
}

/// Returns the bytes by which the log can grow without taking free space.
fn log_reserve_bytes(dir: &Path) -> u64 {
    fs::metadata(log_file(dir)).map_or(0, |file| allocated_bytes(&file).saturating_sub(file.len()))
}

/// Returns the present size in bytes of the reserve of the data directory `dir`.
pub(crate) fn bytes(dir: &Path) -> u64 {
    let held = files(dir).filter_map(|path| fs::metadata(path).ok());
    log_reserve_bytes(dir) + held.map(|file| allocated_bytes(&file)).sum::<u64>()
}

/// Brings the reserve to its full size, as far as that leaves the file system some free space. The next call repeats
/// whatever fails.
pub(crate) fn refill(dir: &Path) {
    let snapshot_bytes = snapshot_file::size(dir);
    let can_take = |bytes: u64| {
        let needed = bytes + DISK_FULL_BYTES + snapshot_bytes;
        Usage::of(dir).is_some_and(|usage| usage.free_bytes >= needed && usage.free_inodes > DISK_FULL_INODES)
    };
    if log_reserve_bytes(dir) < LOG_RESERVE_BYTES / 2 && can_take(LOG_RESERVE_BYTES) {
        let _ = extend_log(dir, LOG_RESERVE_BYTES);
    }
    let file_bytes = (RESERVE_BYTES + 2 * snapshot_bytes.next_multiple_of(WRITE_BYTES)) / RESERVE_FILES;
    for path in files(dir) {
        let held = fs::metadata(&path).map_or(0, |file| allocated_bytes(&file).max(file.len()));
        if held >= file_bytes {
            continue;
        }
        if !can_take(file_bytes - held) {
            return;
        }
        let _ = fs::create_dir(dir.join(NAME));
        if allocate(&path, file_bytes).is_err() {
            // A quota has no more room, and a failed allocation keeps the blocks that it got.
            let _ = fs::remove_file(path);
            return;
        }
    }
}

fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    let file = no_follow().write(true).create(true).truncate(false).open(path)?;
    match fallocate(&file, FallocateFlags::KEEP_SIZE, 0, bytes) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => write_zeroes(&file, bytes),
        allocated => Ok(allocated?),
    }
}

fn write_zeroes(mut file: &File, bytes: u64) -> io::Result<()> {
    let mut zeroes = io::BufReader::with_capacity(WRITE_BYTES as usize, io::repeat(0).take(bytes));
    io::copy(&mut zeroes, &mut file).map(drop)
}

/// Allocates the log's data file up to `bytes` beyond its end.
fn extend_log(dir: &Path, bytes: u64) -> io::Result<()> {
    let file = no_follow().write(true).open(log_file(dir))?;
    Ok(fallocate(
        &file,
        FallocateFlags::KEEP_SIZE,
        0,
        file.metadata()?.len() + bytes,
    )?)
}

/// Deletes one file of the reserve. Returns false if there is none left.
pub(crate) fn release(dir: &Path) -> bool {
    let is_released = files(dir).rev().any(|path| fs::remove_file(path).is_ok());
    if is_released {
        tracing::warn!("the file system of {} is full: using the reserved space", dir.display());
    }
    is_released
}

/// Releases as much of the reserve as a new file of `bytes` needs. The write may still fail.
pub(crate) fn make_room(dir: &Path, bytes: u64) {
    let is_short = |usage: Usage| usage.free_bytes < bytes || usage.free_inodes < WRITE_INODES;
    while Usage::of(dir).is_some_and(is_short) && release(dir) {}
}

/// Provides the space for appending entries of `bytes` in total to the log.
pub(super) fn make_room_in_log(dir: &Path, bytes: u64) {
    // `sled` writes an entry, and later the page that holds it.
    let needed = WRITE_BYTES + 2 * bytes;
    if log_reserve_bytes(dir) < needed {
        make_room(dir, needed + WRITE_BYTES);
        // Without `fallocate`, the append takes the free space itself.
        let _ = extend_log(dir, needed + WRITE_BYTES);
    }
}

/// Checks that the existing directory `dir` has the blocks and inodes for the start of a server, and releases the
/// reserve as far as necessary. The check writes, because the free space does not show quotas or blocks kept for root.
pub(crate) fn check_room(dir: &Path) -> io::Result<()> {
    let probe = dir.join(NAME).join(PROBE);
    let write = || {
        fs::create_dir_all(&probe)?;
        (0..WRITE_INODES).try_for_each(|number| {
            let path = probe.join(number.to_string());
            let file = no_follow().write(true).create(true).truncate(true).open(path)?;
            write_zeroes(&file, START_BYTES / WRITE_INODES)
        })
    };
    loop {
        let written = write();
        let _ = fs::remove_dir_all(&probe);
        match written {
            Err(error) if is_full(&error) && release(dir) => {}
            written => return written,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::sled::SledLogStore;

    #[test]
    fn reserve_is_released_only_on_demand_and_is_restored() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        let _store = SledLogStore::open(dir).unwrap();
        refill(dir);
        make_room(dir, WRITE_BYTES);
        check_room(dir).unwrap();
        assert!(bytes(dir) >= RESERVE_BYTES + LOG_RESERVE_BYTES);
        make_room(dir, u64::MAX);
        assert!(!release(dir));
        assert!((LOG_RESERVE_BYTES..RESERVE_BYTES).contains(&bytes(dir)));
        refill(dir);
        assert!(bytes(dir) >= RESERVE_BYTES + LOG_RESERVE_BYTES);
    }
}
