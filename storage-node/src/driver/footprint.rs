//! Finds out through sysfs whether two paths lead to the same storage. Locks and `O_EXCL` can't tell, because each loop
//! device and each path of a multipath disk is a block device of its own. See "One disk by two paths" in DESIGN.md.

use std::fs::{self, Metadata};
use std::ops::Range;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::limits::FOOTPRINT_EXTENTS_MAX;
use crate::hardware::SECTOR_BYTES;

/// Directory with a link to each block device, named by its device number.
const SYS_BLOCK_DEVICES: &str = "/sys/dev/block";
/// Prefixes of the sysfs directories above a disk on Fibre Channel, iSCSI and SAS, where it can have several paths.
const MULTIPATH_TRANSPORTS: [&str; 3] = ["rport-", "session", "end_device-"];
const EVERYTHING: Range<u64> = 0..u64::MAX;

/// Something that stores bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Backing {
    /// A block device, by its directory in sysfs.
    Block(PathBuf),
    /// A regular file, by its file system and inode.
    File(u64, u64),
    /// Storage that is known only by a name, which other storage might have too. The text is for the operator.
    Named(String),
}

#[derive(Clone, Debug)]
struct Extent {
    backing: Backing,
    bytes: Range<u64>,
    /// Whether the device occupies all of `bytes`. A logical volume or a RAID array occupies an unknown part of them.
    is_exact: bool,
}

impl Extent {
    fn overlaps(&self, other: &Extent) -> bool {
        let covers = |outer: &Range<u64>, inner: &Range<u64>| outer.start <= inner.start && inner.end <= outer.end;
        self.backing == other.backing
            && self.bytes.start.max(other.bytes.start) < self.bytes.end.min(other.bytes.end)
            && match (self.is_exact, other.is_exact) {
                (true, true) => true,
                (true, false) => covers(&self.bytes, &other.bytes),
                (false, true) => covers(&other.bytes, &self.bytes),
                (false, false) => false,
            }
    }
}

/// Evidence that two paths share storage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Overlap {
    /// The kernel maps both to the same bytes.
    Certain,
    /// Both report this identifier, such as `the WWID naa.5000c500a1b2c3d4`. Only their content can confirm it.
    Presumed(String),
}

/// The bytes that a block device or file occupies, in each of the layers below it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Footprint {
    extents: Vec<Extent>,
    /// Canonical paths of the regular files among the layers.
    files: Vec<PathBuf>,
}

impl Footprint {
    /// Returns the footprint of `path`, which is empty if nothing is there. Needs no permission to open the path, and
    /// reads nothing from a disk, but may block on a file system.
    pub(crate) fn of(path: &Path) -> Footprint {
        let mut walk = Walk::new(Path::new(SYS_BLOCK_DEVICES), &|_| true);
        walk.add_path(path, EVERYTHING, true);
        walk.found
    }

    /// Returns the strongest evidence that this footprint and `other` share storage.
    pub(crate) fn overlap(&self, other: &Footprint) -> Option<Overlap> {
        let mut presumed = None;
        for extent in &self.extents {
            match &extent.backing {
                _ if !other.extents.iter().any(|theirs| extent.overlaps(theirs)) => {}
                Backing::Named(name) => presumed = Some(Overlap::Presumed(name.clone())),
                Backing::Block(_) | Backing::File(..) => return Some(Overlap::Certain),
            }
        }
        presumed
    }

    /// Returns the host's block devices and files that share storage with this footprint, including its own.
    pub(crate) fn paths(&self) -> Vec<(PathBuf, Overlap)> {
        self.paths_in(Path::new(SYS_BLOCK_DEVICES))
    }

    fn paths_in(&self, sys: &Path) -> Vec<(PathBuf, Overlap)> {
        // The file of an unrelated loop device may be on a mount that hangs, so it is not examined.
        let is_related =
            |file: &Path| file.starts_with("/dev") || self.files.iter().any(|own| own.file_name() == file.file_name());
        let devices = entries(sys).filter_map(|link| {
            let mut walk = Walk::new(sys, &is_related);
            walk.add_block(&link, EVERYTHING, true);
            let overlap = self.overlap(&walk.found)?;
            let name = fs::canonicalize(link).ok()?.file_name()?.to_str()?.replace('!', "/");
            Some((Path::new("/dev").join(name), overlap))
        });
        let files = self.files.iter().map(|file| (file.clone(), Overlap::Certain));
        devices.chain(files).collect()
    }
}

/// Collects a footprint, from the top layer downwards.
struct Walk<'a> {
    sys: &'a Path,
    /// Whether the walk may examine the file behind a loop device.
    may_examine: &'a dyn Fn(&Path) -> bool,
    found: Footprint,
}

impl<'a> Walk<'a> {
    fn new(sys: &'a Path, may_examine: &'a dyn Fn(&Path) -> bool) -> Walk<'a> {
        Walk {
            sys,
            may_examine,
            found: Footprint::default(),
        }
    }

    fn add(&mut self, backing: Backing, bytes: &Range<u64>, is_exact: bool) {
        self.found.extents.push(Extent {
            backing,
            bytes: bytes.clone(),
            is_exact,
        });
    }

    /// Adds `bytes` of the block device or file at `path`. Returns `false` if the path can't be examined.
    fn add_path(&mut self, path: &Path, bytes: Range<u64>, is_exact: bool) -> bool {
        let Ok(found) = fs::metadata(path) else { return false };
        if found.file_type().is_block_device() {
            self.add_block(&self.sys.join(device_number(&found)), bytes, is_exact);
        } else if found.is_file() {
            self.add(Backing::File(found.dev(), found.ino()), &bytes, is_exact);
            self.found.files.extend(fs::canonicalize(path));
        }
        true
    }

    /// Adds `bytes` of the block device with the sysfs directory `link`, and what they occupy in the layers below.
    fn add_block(&mut self, link: &Path, bytes: Range<u64>, is_exact: bool) {
        let Ok(dir) = fs::canonicalize(link) else { return };
        let number = |name: &str| text(&dir.join(name))?.parse::<u64>().ok();
        let size = number("size").unwrap_or(0).saturating_mul(SECTOR_BYTES);
        let bytes = bytes.start..bytes.end.min(size);
        if bytes.is_empty() || self.found.extents.len() >= FOOTPRINT_EXTENTS_MAX {
            return;
        }
        self.add(Backing::Block(dir.clone()), &bytes, is_exact);
        let shifted = |offset: u64| bytes.start.saturating_add(offset)..bytes.end.saturating_add(offset);

        if let Some(start) = number("start").filter(|_| dir.join("partition").exists()) {
            let bytes = shifted(start.saturating_mul(SECTOR_BYTES));
            self.add_block(&dir.join(".."), bytes, is_exact);
        } else if let Some(name) = text(&dir.join("loop/backing_file")) {
            let bytes = shifted(number("loop/offset").unwrap_or(0));
            let file = Path::new(&name);
            // A sandbox or a container may hide the file. Deleted files often share a name, so theirs says nothing.
            let is_added = (self.may_examine)(file) && self.add_path(file, bytes.clone(), is_exact);
            if !is_added && !name.ends_with(" (deleted)") {
                self.add(Backing::Named(format!("the backing file {name}")), &bytes, is_exact);
            }
        } else if let Some(name) = world_wide_name(&dir) {
            self.add(Backing::Named(format!("{name} and {size} bytes")), &bytes, is_exact);
        }

        // Sysfs does not show the tables of the device mapper. Only for a multipath map is the layout known.
        let is_multipath = text(&dir.join("dm/uuid")).is_some_and(|uuid| uuid.starts_with("mpath-"));
        for lower in entries(&dir.join("slaves")) {
            match is_multipath {
                true => self.add_block(&lower, bytes.clone(), is_exact),
                false => self.add_block(&lower, EVERYTHING, false),
            }
        }
    }
}

/// Describes the WWID of the disk with the sysfs directory `dir`, if the disk is of a kind that can have several paths.
/// SATA, USB and virtual disks are not, and many of them report a constant.
fn world_wide_name(dir: &Path) -> Option<String> {
    let read = |name: &str| text(&dir.join(name));
    // Linux accepts two NVMe controllers with one NQN only if their subsystem declares that it has several.
    if let (Some(wwid), Some(subsystem)) = (read("wwid"), read("device/subsysnqn")) {
        return Some(format!("the WWID {wwid} in {subsystem}"));
    }
    let is_transport = |name: &str| MULTIPATH_TRANSPORTS.iter().any(|prefix| name.starts_with(prefix));
    let has_transport = dir.iter().filter_map(|name| name.to_str()).any(is_transport);
    let is_sata = read("device/vendor").is_some_and(|vendor| vendor == "ATA");
    // The other forms are made from a serial number.
    let wwid = read("device/wwid").filter(|wwid| wwid.starts_with("naa.") || wwid.starts_with("eui."))?;
    (has_transport && !is_sata).then(|| format!("the WWID {wwid}"))
}

fn device_number(device: &Metadata) -> String {
    let number = device.rdev();
    format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number))
}

fn text(file: &Path) -> Option<String> {
    Some(fs::read_to_string(file).ok()?.trim().to_string()).filter(|text| !text.is_empty())
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const CERTAIN: Option<Overlap> = Some(Overlap::Certain);
    const WWID: (&str, &str) = ("device/wwid", "naa.600a098038303053");

    /// A sysfs tree in a temporary directory. `block/` links to each device by its name.
    struct Sysfs(tempfile::TempDir);

    impl Sysfs {
        fn new() -> Sysfs {
            let sys = Sysfs(tempfile::tempdir().unwrap());
            fs::create_dir(sys.path("block")).unwrap();
            sys
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        /// Adds the device at `place`, which has 100 sectors unless `attributes` has a size.
        fn device(&self, place: &str, attributes: &[(&str, &str)]) {
            let dir = self.path(place);
            for (name, value) in [("size", "100")].iter().chain(attributes) {
                fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
                fs::write(dir.join(name), format!("{value}\n")).unwrap();
            }
            symlink(&dir, self.path("block").join(dir.file_name().unwrap())).unwrap();
        }

        fn partition(&self, place: &str, start: &str, size: &str) {
            self.device(place, &[("partition", "1"), ("start", start), ("size", size)]);
        }

        fn loop_device(&self, name: &str, file: &str, start_sector: u64) {
            let (file, offset) = (self.path(file), (start_sector * SECTOR_BYTES).to_string());
            let file = file.to_str().unwrap();
            self.device(name, &[("loop/backing_file", file), ("loop/offset", &offset)]);
        }

        fn map(&self, name: &str, uuid: &str, slaves: &[&str]) {
            self.device(name, &[("dm/uuid", uuid)]);
            let dir = self.path(name).join("slaves");
            fs::create_dir(&dir).unwrap();
            for slave in slaves {
                symlink(self.path("block").join(slave), dir.join(slave)).unwrap();
            }
        }

        /// Returns the footprint of the block device `name`, or else of the file with that name.
        fn footprint(&self, name: &str) -> Footprint {
            let block = self.path("block");
            let mut walk = Walk::new(&block, &|_| true);
            match block.join(name).exists() {
                true => walk.add_block(&block.join(name), EVERYTHING, true),
                false => _ = walk.add_path(&self.path(name), EVERYTHING, true),
            }
            walk.found
        }

        #[track_caller]
        fn overlap(&self, one: &str, other: &str) -> Option<Overlap> {
            let (one, other) = (self.footprint(one), self.footprint(other));
            assert_eq!(one.overlap(&other), other.overlap(&one));
            one.overlap(&other)
        }

        #[track_caller]
        fn is_presumed(&self, one: &str, other: &str) -> bool {
            matches!(self.overlap(one, other), Some(Overlap::Presumed(_)))
        }
    }

    #[test]
    fn links_and_loop_devices_overlap_where_they_share_bytes_of_a_file() {
        let sys = Sysfs::new();
        for file in ["image", "other"] {
            fs::write(sys.path(file), "").unwrap();
        }
        fs::hard_link(sys.path("image"), sys.path("hard")).unwrap();
        symlink(sys.path("image"), sys.path("soft")).unwrap();
        sys.loop_device("loop0", "image", 0);
        sys.loop_device("loop1", "hard", 0);
        sys.loop_device("loop2", "image", 99);
        sys.loop_device("loop3", "image", 100);
        sys.loop_device("loop4", "other", 0);
        sys.partition("loop2/loop2p1", "1", "10");
        for alias in ["image", "hard", "soft", "loop0", "loop1", "loop2"] {
            assert_eq!(sys.overlap("loop0", alias), CERTAIN, "{alias}");
            assert_eq!(sys.overlap("image", alias), CERTAIN, "{alias}");
        }
        for distinct in ["loop3", "loop4", "loop2p1", "other", "missing"] {
            assert_eq!(sys.overlap("loop0", distinct), None, "{distinct}");
        }
        assert_eq!(sys.overlap("loop3", "loop2p1"), CERTAIN);
        assert_eq!(sys.overlap("missing", "missing"), None);

        let mut paths = sys.footprint("loop3").paths_in(&sys.path("block"));
        paths.sort_by(|one, other| one.0.file_name().cmp(&other.0.file_name()));
        let image = sys.path("image").canonicalize().unwrap();
        let expected = [image.to_str().unwrap(), "/dev/loop2", "/dev/loop2p1", "/dev/loop3"];
        assert_eq!(paths, expected.map(|path| (PathBuf::from(path), Overlap::Certain)));
    }

    #[test]
    fn inaccessible_loop_backing_files_are_compared_by_name_unless_deleted() {
        let sys = Sysfs::new();
        for (name, file) in [
            ("a", "hidden"),
            ("b", "hidden"),
            ("c", "x (deleted)"),
            ("d", "x (deleted)"),
        ] {
            sys.loop_device(name, file, 0);
        }
        assert!(sys.is_presumed("a", "b"));
        assert_eq!(sys.overlap("c", "d"), None);
    }

    #[test]
    fn partitions_and_logical_volumes_overlap_their_disk_but_not_each_other() {
        let sys = Sysfs::new();
        sys.device("sda", &[]);
        sys.partition("sda/sda1", "10", "40");
        sys.partition("sda/sda2", "50", "50");
        sys.map("dm-0", "LVM-a", &["sda2"]);
        sys.map("dm-1", "LVM-b", &["sda2"]);
        sys.map("dm-2", "part1-mpath-a", &["sda"]);
        sys.map("dm-3", "CRYPT-a", &["dm-0"]);
        for (one, other) in [("sda", "sda1"), ("sda", "dm-0"), ("sda2", "dm-3"), ("dm-0", "dm-3")] {
            assert_eq!(sys.overlap(one, other), CERTAIN, "{one} {other}");
        }
        for (one, other) in [("sda1", "sda2"), ("sda1", "dm-0"), ("dm-1", "dm-3"), ("sda1", "dm-2")] {
            assert_eq!(sys.overlap(one, other), None, "{one} {other}");
        }
    }

    #[test]
    fn paths_of_a_multipath_disk_overlap_each_other_and_their_map() {
        let sys = Sysfs::new();
        sys.device("host1/rport-1:0-0/sda", &[WWID]);
        sys.device("host2/session4/sdb", &[WWID]);
        sys.device("host3/end_device-3:0/sdc", &[WWID]);
        sys.device("host1/rport-1:0-0/sdd", &[("device/wwid", "naa.600a098038303054")]);
        sys.partition("host1/rport-1:0-0/sda/sda1", "0", "50");
        sys.partition("host2/session4/sdb/sdb2", "50", "50");
        sys.map("dm-0", "mpath-3600a098038303053", &["sda", "sdb"]);
        assert_eq!(sys.overlap("dm-0", "sdb"), CERTAIN);
        assert_eq!(sys.overlap("dm-0", "sda1"), CERTAIN);
        assert!(sys.is_presumed("sda", "sdb") && sys.is_presumed("dm-0", "sdc") && sys.is_presumed("sda1", "sdc"));
        assert_eq!(sys.overlap("sda", "sdd"), None);
        assert_eq!(sys.overlap("sda1", "sdb2"), None);

        for (name, wwid) in [("nvme0n1", "eui.01"), ("nvme1n1", "eui.01"), ("nvme1n2", "eui.02")] {
            sys.device(name, &[("wwid", wwid), ("device/subsysnqn", "nqn.a")]);
        }
        assert!(sys.is_presumed("nvme0n1", "nvme1n1"));
        assert_eq!(sys.overlap("nvme0n1", "nvme1n2"), None);
    }

    #[test]
    fn disks_that_report_a_constant_identifier_are_distinct() {
        type Attributes = &'static [(&'static str, &'static str)];
        let same: [(&str, Attributes); 6] = [
            ("usb2", &[WWID]),
            ("virtio1/host0", &[WWID]),
            ("virtio2", &[("serial", "disk")]),
            ("end_device-0:1", &[WWID, ("device/vendor", "ATA     ")]),
            ("session1", &[("device/wwid", "t10.QEMU HARDDISK")]),
            ("rport-1:0-0", &[("device/wwid", "")]),
        ];
        for (bus, attributes) in same {
            let sys = Sysfs::new();
            sys.device(&format!("{bus}/a"), attributes);
            sys.device(&format!("{bus}/b"), attributes);
            assert_eq!(sys.overlap("a", "b"), None, "{bus}");
        }
        let sys = Sysfs::new();
        sys.device("session1/sda", &[WWID]);
        sys.device("session2/sdb", &[WWID, ("size", "200")]);
        assert_eq!(sys.overlap("sda", "sdb"), None);
        sys.device("nvme0n1", &[("wwid", "eui.01"), ("device/subsysnqn", "nqn.a")]);
        sys.device("nvme1n1", &[("wwid", "eui.01"), ("device/subsysnqn", "nqn.b")]);
        assert_eq!(sys.overlap("nvme0n1", "nvme1n1"), None);
    }
}
