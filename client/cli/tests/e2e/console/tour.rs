//! Runs the tour of the README, and checks that each step shows what the text claims.
//!
//! The commands are taken from the README. The cloud image is replaced by one that boots the small kernel of the tests,
//! and both the image's data and the devices are a quarter of their size.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::machine::{BOOT_IMAGE_BYTES, Guest};
use cairn_testkit::process::run;
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use super::{Server, Session, word_after};
use crate::support::{cairn, cluster, noise, start_with};

const MARKER: &str = "<!-- run by console_tour_works_as_documented -->\n```sh\n";
const DIRECTORY: &str = "/var/tmp/cairn";
const DEVICE_SIZE: &str = "--device-size 4GiB";
const IMAGE_BYTES: u64 = 3 << 30;
/// Debian's image has about 1 GiB of data.
const IMAGE_DATA_MIB: u64 = 256;
/// Time for an import and an emulated boot, or for the moves to new nodes, beside other tests.
const STEP_BOUND: Duration = Duration::from_secs(300);

/// `curl` delivers the test's image. The guest's kernel does not boot under every nested KVM, so QEMU emulates.
const PRELUDE: &str = r#"
curl() { qemu-img convert -O qcow2 boot.raw "${2##*/}"; }
qemu-system-x86_64() { [[ "$1 $2" == '-accel kvm' ]]; exec qemu-system-x86_64 "${@:3}"; }
"#;

/// Writes a block and reads it back, past the page cache.
const SCENARIO: &str = r#"
round=0
while :; do
  round=$((round + 1))
  yes $round | head -c 4096 >/tmp/block
  must dd if=/tmp/block of=/dev/vda bs=4096 seek=$((20000 + round * 1000 % 700000)) oflag=direct conv=fsync
  must dd if=/dev/vda of=/tmp/read bs=4096 skip=$((20000 + round * 1000 % 700000)) count=1 iflag=direct
  must cmp /tmp/block /tmp/read
  say verified
  sleep 0.2
done
"#;

fn steps() -> [String; 5] {
    let readme = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../README.md")).unwrap();
    let blocks = readme.split(MARKER).skip(1);
    let blocks = Vec::from_iter(blocks.map(|rest| rest.split_once("\n```").unwrap().0.to_string()));
    blocks.try_into().expect("the tour has five steps")
}

/// Returns a shell that runs the commands of a step, like a terminal in which the tour's variables are set.
fn terminal(dev: &Dev, step: &str) -> Command {
    let programs = Path::new(cairn()).parent().unwrap().display();
    let script = step
        .replace(DIRECTORY, &dev.path().display().to_string())
        .replace(DEVICE_SIZE, "--device-size 1GiB");
    let mut bash = Command::new("bash");
    bash.args(["-euc", &format!("{PRELUDE}{script}")])
        .current_dir(dev.path())
        .env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()))
        .env("CAIRN_CONFIG", dev.path().join("cairn.toml"))
        .env_remove("CAIRN_CREDENTIAL");
    bash
}

fn write_image(guest: &Guest, path: &Path) {
    guest.write_boot_image(path, SCENARIO);
    let image = File::options().write(true).open(path).unwrap();
    image.set_len(IMAGE_BYTES).unwrap();
    let data = noise(0xa5, 1 << 20);
    for mib in 0..IMAGE_DATA_MIB {
        image.write_all_at(&data, BOOT_IMAGE_BYTES + (mib << 20)).unwrap();
    }
}

/// Waits until the guest has verified ten more writes.
#[track_caller]
fn expect_guest_progress(qemu: &Server) {
    let serial = || String::from_utf8_lossy(&fs::read(qemu.log.path()).unwrap()).into_owned();
    let writes = || serial().matches("GUEST verified").count();
    let before = writes();
    assert!(wait_until(STEP_BOUND, || writes() >= before + 10), "{}", serial());
}

fn bytes_on_new_nodes(dev: &Dev) -> u64 {
    let list = cluster::json(dev, &["node", "list"]);
    let nodes = list["nodes"].as_array().unwrap().iter();
    let new = nodes.filter(|node| node["name"].as_str().unwrap() > "node-3");
    let devices = new.flat_map(|node| node["devices"].as_array().unwrap());
    devices.map(|device| device["used_bytes"].as_u64().unwrap_or(0)).sum()
}

#[test]
fn console_tour_works_as_documented() {
    let needed = [
        ("curl", "curl"),
        ("mformat", "mtools"),
        ("qemu-img", "qemu-utils"),
        ("syslinux", "syslinux"),
    ];
    let Some(guest) = Guest::new().filter(|_| tools::available(&needed)) else {
        return;
    };
    let [start, boot, kill, restart, grow] = steps();

    assert_eq!(start, format!("cargo run -- dev --dir {DIRECTORY} {DEVICE_SIZE}"));
    let mut dev = start_with(DevOptions::new(cairn()).device_size("1GiB"));
    let console = Session::open(&word_after("the web console is at ", || dev.output()));
    console.sees("", "Overview");

    write_image(&guest, &dev.path().join("boot.raw"));
    let qemu = Server::start(&mut terminal(&dev, &boot));
    expect_guest_progress(&qemu);

    let printed = run(&mut terminal(&dev, &kill)).expect_success().out;
    let (_, volume) = printed.split_once('\n').unwrap();
    let is_shown_down = volume
        .lines()
        .any(|line| line.contains("node-2") && line.contains("down"));
    assert!(is_shown_down && !volume.contains("all replicas in sync"), "{volume}");
    console.sees("", "node-down");
    expect_guest_progress(&qemu);

    run(&mut terminal(&dev, &restart)).expect_success();
    let volume = run(&mut dev.cairn(&["volume", "show", "vm1"])).expect_success().out;
    assert!(volume.contains("all replicas in sync"), "{volume}");

    let printed = run(&mut terminal(&dev, &grow)).expect_success().out;
    assert!(printed.contains("node-6"), "{printed}");
    let has_moved = || bytes_on_new_nodes(&dev) >= (IMAGE_DATA_MIB << 20) / 2;
    assert!(wait_until(STEP_BOUND, has_moved), "{printed}");
    expect_guest_progress(&qemu);
}
