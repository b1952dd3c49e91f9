//! Finds the physical disks behind a device's path, through `/sys`.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Maximum number of stacked block devices that are followed, such as LVM on dm-crypt on RAID on partitions.
const LAYERS_MAX: usize = 8;

/// A whole disk, as opposed to a partition or a device that is built from others.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PhysicalDisk {
    /// The kernel's name, such as `sda` or `nvme0n1`.
    pub name: String,
    /// The kernel's sequence number of the disk, which is never reused. `None` before Linux 5.15.
    sequence: Option<u64>,
}

impl PhysicalDisk {
    /// Returns the disk's path in `/dev`.
    pub fn path(&self) -> PathBuf {
        Path::new("/dev").join(self.name.replace('!', "/"))
    }

    /// Returns the file name of the disk's report. A new disk that gets the name of a pulled one has another file
    /// name, so it does not inherit that disk's warnings.
    pub fn report_name(&self) -> String {
        match self.sequence {
            Some(sequence) => format!("{}.{sequence}.json", self.name),
            None => format!("{}.json", self.name),
        }
    }
}

/// Returns the disks that store the block device or file at `path`, sorted by name. Follows partitions, LVM, other
/// device-mapper targets and software RAID. The list is empty for a file system without one block device, such as
/// tmpfs, Btrfs or ZFS. May block on a failing disk.
///
/// # Errors
/// `path` can't be examined.
pub fn disks_behind(path: &Path) -> io::Result<Vec<PhysicalDisk>> {
    let found = fs::metadata(path)?;
    let number = match found.file_type().is_block_device() {
        true => found.rdev(),
        false => found.dev(),
    };
    let major = rustix::fs::major(number);
    let minor = rustix::fs::minor(number);
    Ok(disks_below(Path::new(&format!("/sys/dev/block/{major}:{minor}"))))
}

/// Returns the disks at the bottom of the block device with the sysfs directory `block`.
fn disks_below(block: &Path) -> Vec<PhysicalDisk> {
    let mut disks = BTreeSet::new();
    let mut layer = vec![block.to_path_buf()];
    for _ in 0..LAYERS_MAX {
        let dirs = BTreeSet::from_iter(layer.drain(..).filter_map(|dir| without_partition(&dir)));
        for dir in dirs {
            let entries = fs::read_dir(dir.join("slaves")).into_iter().flatten().flatten();
            let lower = Vec::from_iter(entries.map(|entry| entry.path()));
            if lower.is_empty() {
                let sequence = fs::read_to_string(dir.join("diskseq")).ok();
                disks.insert(PhysicalDisk {
                    name: dir.file_name().unwrap_or_default().to_string_lossy().into_owned(),
                    sequence: sequence.and_then(|text| text.trim().parse().ok()),
                });
            }
            layer.extend(lower);
        }
    }
    disks.into_iter().collect()
}

/// Returns the sysfs directory of the block device `block`, or of the device that contains it if it is a partition.
fn without_partition(block: &Path) -> Option<PathBuf> {
    let mut dir = fs::canonicalize(block).ok()?;
    if dir.join("partition").exists() {
        dir.pop();
    }
    Some(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_and_stacked_devices_resolve_to_their_disks() {
        let dir = tempfile::tempdir().unwrap();
        let sys = dir.path();
        for (file, content) in [
            ("sda/diskseq", "7\n"),
            ("sda/sda1/partition", "1\n"),
            ("sda/sda2/partition", "2\n"),
            ("nvme0n1/size", "8\n"),
            ("md0/md0p1/partition", "1\n"),
        ] {
            fs::create_dir_all(sys.join(file).parent().unwrap()).unwrap();
            fs::write(sys.join(file), content).unwrap();
        }
        for (upper, lower) in [
            ("md0", "sda/sda1"),
            ("md0", "nvme0n1"),
            ("dm-0", "md0/md0p1"),
            ("dm-0", "sda/sda2"),
        ] {
            let slaves = sys.join(upper).join("slaves");
            fs::create_dir_all(&slaves).unwrap();
            let lower = sys.join(lower);
            std::os::unix::fs::symlink(&lower, slaves.join(lower.file_name().unwrap())).unwrap();
        }
        let reports = |block: &str| Vec::from_iter(disks_below(&sys.join(block)).iter().map(PhysicalDisk::report_name));
        assert_eq!(reports("sda/sda2"), ["sda.7.json"]);
        assert_eq!(reports("dm-0"), ["nvme0n1.json", "sda.7.json"]);
        assert!(reports("missing").is_empty());
    }
}
