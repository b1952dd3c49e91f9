//! The free space of a file system, and the classes of file errors that can pass without any change to Cairn's data.

use std::io::{self, ErrorKind};
use std::path::Path;

use rustix::io::Errno;

/// The size and the free space of a file system, as available to an unprivileged process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Usage {
    /// Total size in bytes.
    pub size_bytes: u64,
    /// Free bytes.
    pub free_bytes: u64,
    /// Total number of inodes. 0 if the file system has no fixed number.
    pub inodes: u64,
    /// Number of free inodes. `u64::MAX` if the file system has no fixed number.
    pub free_inodes: u64,
}

impl Usage {
    /// Measures the file system that holds `path`. Returns `None` if that fails, or if it does not report a size.
    pub fn of(path: &Path) -> Option<Usage> {
        let found = rustix::fs::statvfs(path).ok().filter(|found| found.f_blocks > 0)?;
        Some(Usage {
            size_bytes: found.f_blocks.saturating_mul(found.f_frsize),
            free_bytes: found.f_bavail.saturating_mul(found.f_frsize),
            inodes: found.f_files,
            free_inodes: if found.f_files == 0 { u64::MAX } else { found.f_favail },
        })
    }
}

/// Publishes the free space of the file system that holds `path` as the metrics of the system disk.
pub fn publish_system_disk(path: &Path) {
    let Some(usage) = Usage::of(path) else { return };
    metrics::gauge!("cairn_system_disk_free_bytes").set(usage.free_bytes as f64);
    if usage.inodes > 0 {
        metrics::gauge!("cairn_system_disk_free_inodes").set(usage.free_inodes as f64);
    }
}

/// Whether `error` means that the file system, or the user's quota on it, has no free block or no free inode.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Whether `error` means that a resource has run out: disk space, inodes, file descriptors or kernel memory.
pub fn is_exhausted(error: &io::Error) -> bool {
    is_full(error)
        || matches!(
            Errno::from_io_error(error),
            Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM)
        )
}

/// Whether `error` is a fault of the host that may pass. Such an error must never be reported as an invalid
/// configuration or as corrupt data, because neither is retried.
pub fn is_transient(error: &io::Error) -> bool {
    const FAULTS: [Errno; 5] = [Errno::IO, Errno::ROFS, Errno::STALE, Errno::TIMEDOUT, Errno::NOTCONN];
    is_exhausted(error) || Errno::from_io_error(error).is_some_and(|errno| FAULTS.contains(&errno))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_path_is_not_a_transient_error() {
        let classes = |errno: Errno| [is_full, is_exhausted, is_transient].map(|is_class| is_class(&errno.into()));
        assert_eq!(classes(Errno::NOSPC), [true; 3]);
        assert_eq!(classes(Errno::DQUOT), [true; 3]);
        assert_eq!(classes(Errno::MFILE), [false, true, true]);
        assert_eq!(classes(Errno::ROFS), [false, false, true]);
        for errno in [Errno::NOENT, Errno::ACCESS, Errno::LOOP] {
            assert_eq!(classes(errno), [false; 3]);
        }
    }
}
