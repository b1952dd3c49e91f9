//! The FUSE device that injects disk faults. Mounting it needs root or `fusermount3`, so these are no quick tests.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_testkit::inject::shim::{Effect, Kind, Rule, Shim};
use cairn_testkit::{tools, wait};
use rustix::fs::OFlags;

const BYTES: u64 = 16 << 20;
const BOUND: Duration = Duration::from_secs(30);

/// Whether a shim can be mounted here.
fn can_mount() -> bool {
    let root = rustix::process::geteuid().is_root();
    let fuse = Path::new("/dev/fuse").exists() || tools::skip("needs /dev/fuse");
    fuse && (root || tools::available(&[("fusermount3", "fuse3")]))
}

struct Place {
    // In this order: the mount goes before its directory.
    shim: Shim,
    backing: PathBuf,
    _dir: tempfile::TempDir,
}

fn place() -> Place {
    let dir = tempfile::tempdir().unwrap();
    let backing = dir.path().join("backing");
    let mount = dir.path().join("mount");
    std::fs::create_dir(&mount).unwrap();
    File::create(&backing).unwrap().set_len(BYTES).unwrap();
    let shim = Shim::start(&backing, &mount, 1).unwrap();
    Place {
        shim,
        backing,
        _dir: dir,
    }
}

fn open(shim: &Shim) -> File {
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(true)
        .custom_flags(OFlags::DIRECT.bits() as i32);
    options.open(shim.device()).unwrap()
}

#[test]
fn shim_file_supports_direct_read_write_and_flush() {
    if !can_mount() {
        return;
    }
    let place = place();
    let file = open(&place.shim);
    assert_eq!(file.metadata().unwrap().len(), BYTES);
    let bytes: Vec<u8> = (0..3 << 20).map(|i: u32| (i / 512) as u8).collect();
    file.write_all_at(&bytes, 4096).unwrap();
    let mut found = vec![0; bytes.len()];
    file.read_exact_at(&mut found, 4096).unwrap();
    assert!(found == bytes);
    let below = File::open(&place.backing).unwrap();
    below.read_exact_at(&mut found, 4096).unwrap();
    assert!(found.iter().all(|byte| *byte == 0), "nothing is durable before a flush");
    file.sync_data().unwrap();
    below.read_exact_at(&mut found, 4096).unwrap();
    assert!(found == bytes);
    assert_eq!(place.shim.counters().flushes, 1);
    assert_eq!(file.read_at(&mut found, BYTES).unwrap(), 0, "behind its end is nothing");
}

#[test]
fn dsync_write_is_durable_on_completion() {
    if !can_mount() {
        return;
    }
    let place = place();
    let file = open(&place.shim);
    let bytes = vec![7; 4096];
    let flags = rustix::io::ReadWriteFlags::DSYNC;
    let written = rustix::io::pwritev2(&file, &[io::IoSlice::new(&bytes)], 8192, flags);
    assert_eq!(written, Ok(4096));
    let mut found = vec![0; 4096];
    let below = File::open(&place.backing).unwrap();
    below.read_exact_at(&mut found, 8192).unwrap();
    assert!(found == bytes);
    assert_eq!((place.shim.counters().writes, place.shim.counters().flushes), (1, 1));
    // A flush that fails fails the write.
    place.shim.add(Rule::always(Some(Kind::Flush), Effect::Eio)).unwrap();
    let failed = rustix::io::pwritev2(&file, &[io::IoSlice::new(&bytes)], 8192, flags);
    assert_eq!(failed, Err(rustix::io::Errno::IO));
}

#[test]
fn shim_commands_have_documented_effects() {
    if !can_mount() {
        return;
    }
    let place = place();
    let shim = &place.shim;
    let file = open(&place.shim);
    let kind = |result: io::Result<()>| result.unwrap_err().raw_os_error().unwrap();
    let eio = 5;
    let enospc = 28;
    shim.handle_command("on write enospc once").unwrap();
    assert_eq!(kind(file.write_all_at(&[1; 4096], 0)), enospc);
    file.write_all_at(&[1; 4096], 0).unwrap();
    shim.handle_command("on flush eio once").unwrap();
    assert_eq!(kind(file.sync_data()), eio);
    file.sync_data().unwrap();
    file.write_all_at(&[2; 4096], 4096).unwrap();
    let cut = shim.handle_command("power-cut 1").unwrap();
    assert!(cut.starts_with("kept "), "{cut}");
    assert_eq!(kind(file.read_exact_at(&mut [0; 4096], 0)), eio);
    shim.handle_command("power-on").unwrap();
    let mut found = [0; 4096];
    file.read_exact_at(&mut found, 0).unwrap();
    assert_eq!(found, [1; 4096], "what was flushed is there");
    assert_eq!(shim.handle_command("rot 3 0..4096").unwrap(), "rotten 3");
    file.read_exact_at(&mut found, 0).unwrap();
    assert_ne!(found, [1; 4096]);
    shim.handle_command("wipe").unwrap();
    file.read_exact_at(&mut found, 0).unwrap();
    assert_eq!(found, [0; 4096]);
    let status = shim.handle_command("status").unwrap();
    assert!(status.starts_with("power on waiting 0 unflushed 0 "), "{status}");
    for nonsense in ["", "explode", "power-cut x", "on read", "rot", "swap /nowhere/at/all"] {
        assert!(shim.handle_command(nonsense).is_err(), "{nonsense}");
    }
}

#[test]
fn slow_io_is_delayed_and_stuck_io_completes_after_heal() {
    if !can_mount() {
        return;
    }
    let place = place();
    let file = open(&place.shim);
    place.shim.handle_command("on read delay 80 once").unwrap();
    let start = std::time::Instant::now();
    file.read_exact_at(&mut [0; 4096], 0).unwrap();
    assert!(start.elapsed() >= Duration::from_millis(80));
    place.shim.handle_command("on write stick").unwrap();
    let writer = {
        let file = file.try_clone().unwrap();
        std::thread::spawn(move || file.write_all_at(&[3; 4096], 0))
    };
    assert!(wait::wait_until(BOUND, || place.shim.waiting() == 1));
    file.read_exact_at(&mut [0; 4096], 8192).unwrap();
    assert!(!writer.is_finished());
    place.shim.heal();
    writer.join().unwrap().unwrap();
}

#[test]
fn open_file_gets_errors_after_shim_exits_and_no_data_is_lost() {
    if !can_mount() {
        return;
    }
    let place = place();
    let file = open(&place.shim);
    file.write_all_at(&[4; 4096], 0).unwrap();
    place.shim.handle_command("on read stick").unwrap();
    let reader = {
        let file = file.try_clone().unwrap();
        std::thread::spawn(move || file.read_exact_at(&mut [0; 4096], 0))
    };
    assert!(wait::wait_until(BOUND, || place.shim.waiting() == 1));
    let mount = place.shim.device();
    let Place { shim, backing, _dir } = place;
    drop(shim);
    assert!(reader.join().unwrap().is_err());
    assert!(file.read_exact_at(&mut [0; 4096], 0).is_err());
    assert!(!mount.exists());
    let mut found = [0; 4096];
    File::open(backing).unwrap().read_exact_at(&mut found, 0).unwrap();
    assert_eq!(found, [4; 4096]);
}

#[test]
fn devices_are_swapped_by_exchanging_files() {
    if !can_mount() {
        return;
    }
    let one = place();
    let other = place();
    let file_one = open(&one.shim);
    let file_other = open(&other.shim);
    file_one.write_all_at(&[1; 512], 0).unwrap();
    file_other.write_all_at(&[2; 512], 0).unwrap();
    one.shim.settle().unwrap();
    other.shim.settle().unwrap();
    one.shim.swap(&other.backing).unwrap();
    other.shim.swap(&one.backing).unwrap();
    let mut found = [0; 512];
    file_one.read_exact_at(&mut found, 0).unwrap();
    assert_eq!(found, [2; 512]);
    file_other.read_exact_at(&mut found, 0).unwrap();
    assert_eq!(found, [1; 512]);
}
