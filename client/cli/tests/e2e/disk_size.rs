//! A device that has grown is used while its node runs, and one that has shrunk is not served.

use std::fs::File;
use std::path::Path;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::wait::wait_until;

use crate::support::cluster::{WHOLE_BOUND, device_file, ends, held_on, json, log_of, metric, wait_healthy};
use crate::support::{cairn, noise, start_with};

const MIB: u32 = 1 << 20;
const ENOSPC: u32 = 28;

fn start(nodes: &str, device_size: &str) -> Dev {
    let options = DevOptions::new(cairn()).volumes(&["v:128M"]).device_size(device_size);
    start_with(options.args(&["--metas", "1", "--nodes", nodes]))
}

fn resize(file: &Path, mib: u64) {
    File::options()
        .write(true)
        .open(file)
        .unwrap()
        .set_len(mib << 20)
        .unwrap();
}

/// Returns the content of the volume's mebibyte number `mib`.
fn content(mib: u64) -> Vec<u8> {
    noise(mib, MIB as usize)
}

#[test]
fn a_full_device_that_has_grown_takes_new_data_without_a_restart() {
    let dev = start("1", "64M");
    ends(&dev, 0, "volume set v --on-full error");
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    let refusal = (0..128).find_map(|mib| Some((mib, guest.try_write(mib << 20, &content(mib)).unwrap().err()?)));
    let (written, error) = refusal.expect("the device is smaller than the volume");
    assert_eq!(error, ENOSPC);

    resize(&device_file(&dev, "node-1"), 192);
    let has_grown = || json(&dev, &["status"])["capacity_bytes"].as_u64() > Some(160 << 20);
    assert!(wait_until(WHOLE_BOUND, has_grown), "{}", log_of(&dev, "node-1"));
    // The export rejects new data until it has learned that there is space.
    let is_accepted = || guest.try_write(written << 20, &content(written)).unwrap().is_ok();
    assert!(wait_until(WHOLE_BOUND, is_accepted));
    (written..100).for_each(|mib| guest.write(mib << 20, &content(mib)));
    assert_eq!(log_of(&dev, "node-1").matches("device opened").count(), 1);
    let is_logged = || log_of(&dev, "node-1").contains("the device has grown to 192");
    assert!(wait_until(WHOLE_BOUND, is_logged));
    assert!(wait_until(WHOLE_BOUND, || metric(
        &dev,
        "node-1",
        "cairn_node_unused_bytes"
    ) == 0.0));

    drop(guest);
    let mut dev = dev.kill_all_and_start_again().unwrap();
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    for mib in 0..100 {
        assert!(guest.read(mib << 20, MIB) == content(mib), "MiB {mib} differs");
    }
    dev.kill("node-1");
    assert_eq!(held_on(&dev, "node-1").values().sum::<u64>(), 100 << 20);
}

#[test]
fn a_device_that_has_grown_while_its_node_was_down_is_used() {
    let mut dev = start("1", "64M");
    let line = dev.kill("node-1");
    resize(&device_file(&dev, "node-1"), 192);
    dev.restart("node-1", &line);
    let has_grown = || json(&dev, &["status"])["capacity_bytes"].as_u64() > Some(160 << 20);
    assert!(wait_until(WHOLE_BOUND, has_grown), "{}", log_of(&dev, "node-1"));
}

#[test]
fn a_device_that_has_shrunk_is_not_served_until_its_size_is_restored() {
    let dev = start("3", "512M");
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    guest.write(0, &content(0));
    let file = device_file(&dev, "node-2");
    // Only the unused end is cut off, so no I/O fails.
    resize(&file, 400);
    let status = || run(&mut dev.cairn(&["status"])).out;
    let is_reported = || status().contains("the device has shrunk");
    assert!(wait_until(WHOLE_BOUND, is_reported), "{}", status());
    guest.write(1 << 20, &content(1));
    assert_eq!(file.metadata().unwrap().len(), 400 << 20);

    resize(&file, 512);
    wait_healthy(&dev);
    assert!(guest.read(0, 2 * MIB) == [content(0), content(1)].concat());
}
