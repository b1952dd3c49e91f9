//! Detects whether a device is a hard disk or flash.

use std::os::fd::AsFd;

use crate::host::limits::Medium;

/// Classifies a block device as a hard disk if it reports a rotation rate. Everything else, including files, counts as
/// flash. `queue/rotational` is not used, because most virtual disks set it regardless of their backing storage.
pub(super) fn medium_of(file: impl AsFd) -> Medium {
    let page = rustix::fs::fstat(file).ok().and_then(|stat| {
        let major = rustix::fs::major(stat.st_rdev);
        let minor = rustix::fs::minor(stat.st_rdev);
        let read = |disk: &str| std::fs::read(format!("/sys/dev/block/{major}:{minor}/{disk}/device/vpd_pgb1")).ok();
        // For a partition, the disk's sysfs directory is the parent directory.
        read(".").or_else(|| read(".."))
    });
    parse(&page.unwrap_or_default())
}

/// Parses the MEDIUM ROTATION RATE field of the SCSI VPD page "Block Device Characteristics" (SBC-3). 0 means unknown,
/// and 1 means flash.
fn parse(page: &[u8]) -> Medium {
    match page {
        [_, 0xb1, _, _, high, low, ..] if (0x401..0xffff).contains(&u16::from_be_bytes([*high, *low])) => {
            Medium::HardDisk
        }
        _ => Medium::Flash,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_hard_disk_only_if_it_reports_rotation_rate() {
        let of_rate = |rate: u16| parse(&[[0, 0xb1], [0, 0x3c], rate.to_be_bytes()].concat());
        assert_eq!(
            [0, 1, 7200].map(of_rate),
            [Medium::Flash, Medium::Flash, Medium::HardDisk]
        );
        assert_eq!(medium_of(tempfile::tempfile().unwrap()), Medium::Flash);
    }
}
