//! A node discards the free space of a block device, and never that of a file.

use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;
use std::time::Duration;

use cairn_testkit::dev::DevOptions;
use cairn_testkit::loop_device::LoopDevice;
use cairn_testkit::nbd::Connection;
use cairn_testkit::wait::wait_until;

use crate::support::cluster::{device_file, ends, json, log_of, metric, wait_healthy};
use crate::support::{cairn, start_with};

const MIB: u32 = 1 << 20;
/// Mebibytes that the guest frees, from the start of its volume. It keeps `KEPT` more.
const FREED: u64 = 64;
const KEPT: u64 = 8;
/// Time in which freed blocks must be discarded. They are due after 75 s.
const DISCARD_BOUND: Duration = Duration::from_secs(200);

fn content(mib: u64) -> Vec<u8> {
    vec![mib as u8 + 1; MIB as usize]
}

fn allocated_mib(file: &Path) -> u64 {
    std::fs::metadata(file).unwrap().blocks() * 512 / u64::from(MIB)
}

#[test]
fn freed_space_is_discarded_on_a_block_device_and_stays_reserved_in_a_file() {
    if !LoopDevice::is_available() {
        return;
    }
    let options = DevOptions::new(cairn()).volumes(&[]).device_size("512M");
    let mut dev = start_with(options.args(&["--metas", "1", "--nodes", "3"]));
    ends(&dev, 0, "volume create v 128M --write-quorum 3");
    // The loop device is another medium than the files, so its replicas would be reported as misplaced.
    let device = &json(&dev, &["node", "show", "node-1"])["devices"][0];
    let uuid = device["uuid"].as_str().unwrap();
    ends(&dev, 0, &format!("device set {uuid} --medium file"));
    let line = dev.kill("node-1");
    let path = device_file(&dev, "node-1");
    let backing = path.with_extension("backing");
    std::fs::rename(&path, &backing).unwrap();
    let disk = LoopDevice::attach(&backing).unwrap();
    symlink(disk.path(), &path).unwrap();
    dev.restart("node-1", &line);
    wait_healthy(&dev);

    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    (0..FREED + KEPT).for_each(|mib| guest.write(mib << 20, &content(mib)));
    let has_all = |node| metric(&dev, node, "cairn_node_used_bytes") >= ((FREED + KEPT) << 20) as f64;
    assert!(wait_until(DISCARD_BOUND, || has_all("node-1") && has_all("node-2")));
    // Pages of the log lie between the data, and can split it into runs that are too short for discards. Only a
    // checkpoint frees these pages, and a restart writes one.
    let line = dev.kill("node-1");
    dev.restart("node-1", &line);
    wait_healthy(&dev);
    let file = device_file(&dev, "node-2");
    let file_before = allocated_mib(&file);
    let disk_before = allocated_mib(&backing);
    guest.trim(0, FREED as u32 * MIB);

    let freed_min = FREED * 3 / 4;
    let is_discarded = || {
        allocated_mib(&backing) + freed_min <= disk_before
            && metric(&dev, "node-1", "cairn_node_discarded_bytes_total") >= (freed_min << 20) as f64
    };
    // A loaded machine may be so slow at discards that the node suspends them.
    let is_suspended = || log_of(&dev, "node-1").contains("the disk is slow at discards");
    let has_ended = || is_discarded() || (is_suspended() && allocated_mib(&backing) < disk_before);
    assert!(
        wait_until(DISCARD_BOUND, has_ended),
        "{} of {disk_before} MiB are still allocated, and {} bytes were discarded:\n{}",
        allocated_mib(&backing),
        metric(&dev, "node-1", "cairn_node_discarded_bytes_total"),
        log_of(&dev, "node-1")
    );
    assert!(allocated_mib(&file) >= file_before);
    assert_eq!(metric(&dev, "node-2", "cairn_node_discards_enabled"), 0.0);

    for mib in FREED..FREED + KEPT {
        assert!(guest.read(mib << 20, MIB) == content(mib), "MiB {mib} differs");
    }
    dev.kill("node-1");
    let path = path.to_str().unwrap();
    let inspection = json(&dev, &["device", "inspect", "--verify", path]);
    assert_eq!(inspection["damage_total"], 0, "{inspection}");
}
