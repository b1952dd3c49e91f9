//! The devices of `cairn dev` are larger than their file system.

use std::fs::File;
use std::path::PathBuf;
use std::process::Command;

use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use crate::support::cluster::{WHOLE_BOUND, device_file, json, log_of, metric};

struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        run(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

#[test]
fn growing_device_files_leave_room_for_the_metadata_servers() {
    if !tools::available(&[("mount", "mount"), ("mkfs.ext4", "e2fsprogs")]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let image = dir.path().join("image");
    let place = dir.path().join("fs");
    File::create(&image).unwrap().set_len(720 << 20).unwrap();
    std::fs::create_dir(&place).unwrap();
    run(Command::new(tools::find("mkfs.ext4").unwrap()).arg("-qm0").arg(&image)).expect_success();
    if !run(Command::new("mount").arg("-oloop").arg(&image).arg(&place))
        .status
        .success()
    {
        tools::skip("needs root, to mount a file system");
        return;
    }
    let mounted = Mounted(place);
    let options = DevOptions::new(env!("CARGO_BIN_EXE_cairn"))
        .volumes(&["demo:8M"])
        .device_size("512M");
    let dev = Dev::start(options, DevDir::new(&mounted.0).unwrap()).unwrap();
    let overwrite = |dev: &Dev, mib: u8| {
        let mut nbd = Connection::open(&dev.socket(), "demo").unwrap();
        for round in 1..=mib {
            nbd.write(u64::from(round % 8) << 20, &vec![round; 1 << 20]);
        }
        let found = rustix::fs::statvfs(&mounted.0).unwrap();
        let free = (found.f_bavail * found.f_frsize) >> 20;
        // The three devices may take their last room at the same time.
        assert!((128..=260).contains(&free), "{free} MiB are free");
    };

    overwrite(&dev, 200);
    // The reserve of so large a store does not fit into the file system, so the store keeps its size.
    let file = File::options().write(true).open(device_file(&dev, "node-1")).unwrap();
    file.set_len(1 << 40).unwrap();
    let is_logged = || log_of(&dev, "node-1").contains("are not used, because the file system");
    assert!(wait_until(WHOLE_BOUND, is_logged), "{}", log_of(&dev, "node-1"));
    assert_eq!(
        metric(&dev, "node-1", "cairn_node_unused_bytes"),
        ((1u64 << 40) - (512 << 20)) as f64
    );

    let dev = dev.kill_all_and_start_again().unwrap();
    overwrite(&dev, 16);
    json(&dev, &["volume", "create", "next", "8M"]);
}
