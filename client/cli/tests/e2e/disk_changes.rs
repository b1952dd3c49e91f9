//! `cairn device add` and `cairn device replace` under a guest, with only the node's credential.
//! `.ci/hosts/steps/devices` runs them with systemd and block devices.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cairn_cli::config::Config;
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::loop_device::LoopDevice;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{Guarded, run};
use cairn_testkit::stamped::Stamped;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use crate::reload::{REFUSED, TAKEN, edit, hang_up};
use crate::support::cluster::{WHOLE_BOUND, assert_on_device, device_file, json, log_of, wait_healthy};
use crate::support::{cairn, start_with};

const NODE: &str = "node-1";
const BLOCKS: u64 = 20;

fn cluster() -> (Dev, Connection, Stamped) {
    let options = DevOptions::new(cairn()).volumes(&["demo:16M"]).device_size("256M");
    let dev = start_with(options.args(&["--metas", "1"]));
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    let mut region = Stamped::new(0, BLOCKS, 1);
    region.write_all(&mut guest).unwrap();
    let has_path = || devices(&dev).iter().any(|device| device["path"].is_string());
    assert!(wait_until(WHOLE_BOUND, has_path));
    (dev, guest, region)
}

fn config_file(dev: &Dev) -> PathBuf {
    dev.path().join(format!("conf/{NODE}.toml"))
}

fn listed(dev: &Dev) -> Vec<PathBuf> {
    let node = Config::load(&config_file(dev)).unwrap().node.unwrap();
    Vec::from_iter(node.devices.into_iter().map(|device| device.path))
}

fn devices(dev: &Dev) -> Vec<Value> {
    json(dev, &["node", "show", NODE])["devices"]
        .as_array()
        .unwrap()
        .clone()
}

fn new_disk(dev: &Dev, name: &str) -> PathBuf {
    let path = dev.path().join(NODE).join(name);
    File::create(&path).unwrap().set_len(256 << 20).unwrap();
    path
}

/// Returns `cairn device LINE DISK`, as on the node's host.
fn on_host(dev: &Dev, line: &str, disk: &Path) -> Command {
    let mut command = Command::new(cairn());
    command.arg("device").args(line.split(' ')).arg(disk);
    command.arg("--config").arg(config_file(dev));
    command
}

#[track_caller]
fn assert_refused(dev: &Dev, line: &str, disk: &Path, code: i32, message: &str) {
    let before = fs::read_to_string(config_file(dev)).unwrap();
    let ran = run(&mut on_host(dev, line, disk));
    assert!(ran.status.code() == Some(code) && ran.err.contains(message), "{ran:#?}");
    assert_eq!(fs::read_to_string(config_file(dev)).unwrap(), before);
}

/// Checks that `disk` is the node's only device, and has all data of the guest.
fn assert_replaced(mut dev: Dev, disk: &Path, mut guest: Connection, mut region: Stamped) {
    assert_eq!(listed(&dev), [disk]);
    let devices = devices(&dev);
    assert!(
        devices.len() == 1 && devices[0]["path"] == disk.to_str().unwrap(),
        "{devices:?}"
    );
    wait_healthy(&dev);
    region.check(&mut guest);
    dev.kill(NODE);
    assert_on_device(&dev, NODE, &mut guest, 0..BLOCKS);
}

#[test]
fn device_add_works_on_a_running_node_and_refuses_unsuitable_disks() {
    let (dev, mut guest, mut region) = cluster();
    let first = device_file(&dev, NODE);
    let process = dev.pid(NODE);
    let text = fs::read_to_string(config_file(&dev)).unwrap() + "# a comment\n";
    fs::write(config_file(&dev), text).unwrap();
    fs::set_permissions(config_file(&dev), fs::Permissions::from_mode(0o640)).unwrap();

    assert_refused(&dev, "add", &dev.path().join("typo"), 6, "does not exist");
    assert_refused(&dev, "add", &device_file(&dev, "node-2"), 6, "in use");
    let used = new_disk(&dev, "used");
    let file = File::options().write(true).open(&used).unwrap();
    file.write_all_at(b"QFI\xfb", 0).unwrap();
    assert_refused(&dev, "add", &used, 6, "is not empty");
    // Only the first MiB is copied: it identifies the device.
    let mut start = vec![0; 1 << 20];
    let original = File::open(&first).unwrap();
    original.read_exact_at(&mut start, 0).unwrap();
    file.write_all_at(&start, 0).unwrap();
    file.set_len(original.metadata().unwrap().len()).unwrap();
    assert_refused(&dev, "add", &used, 6, "is a copy of device");

    let second = new_disk(&dev, "second");
    let add = || run(&mut on_host(&dev, "add --json --write-cache volatile", &second)).expect_success();
    let added: Value = serde_json::from_str(&add().out).unwrap();
    assert_eq!(added["state"], "up");
    let repeated: Value = serde_json::from_str(&add().out).unwrap();
    assert_eq!(repeated["uuid"], added["uuid"]);
    assert_eq!(listed(&dev), [first, second.clone()]);
    assert_eq!(devices(&dev).len(), 2);
    assert_eq!(dev.pid(NODE), process);
    assert!(
        fs::read_to_string(config_file(&dev))
            .unwrap()
            .ends_with("# a comment\n")
    );
    assert_eq!(fs::metadata(config_file(&dev)).unwrap().mode() & 0o777, 0o640);
    region.write_all(&mut guest).unwrap();
    region.check(&mut guest);
}

#[test]
fn a_disk_with_two_paths_is_never_used_through_both() {
    if !LoopDevice::is_available() {
        return;
    }
    let (mut dev, mut guest, mut region) = cluster();
    let own = device_file(&dev, NODE);
    let file = new_disk(&dev, "shared");
    let loops = [(); 2].map(|()| LoopDevice::attach(&file).unwrap());
    let (first, second) = (loops[0].path(), loops[1].path());
    let list = |dev: &Dev, paths: &[&Path]| {
        let devices = Vec::from_iter(paths.iter().map(|path| path.to_path_buf().into()));
        edit(dev, NODE, |config| config.node.as_mut().unwrap().devices = devices);
    };
    let same_disk = |one: &Path, other: &Path| format!("{} and {} are two paths", one.display(), other.display());

    // The node starts with both paths of the blank disk. It serves its other disk, and writes nothing to this one.
    let line = dev.kill(NODE);
    list(&dev, &[&own, first, second]);
    dev.restart(NODE, &line);
    let is_written = || fs::metadata(&file).unwrap().blocks() > 0;
    let is_refused = |one, other| log_of(&dev, NODE).contains(&same_disk(one, other));
    let has_decided = || is_written() || (is_refused(first, second) && is_refused(second, first));
    assert!(wait_until(WHOLE_BOUND, has_decided), "{}", log_of(&dev, NODE));
    assert!(!is_written(), "{}", log_of(&dev, NODE));
    wait_healthy(&dev);

    // A reload refuses them too.
    list(&dev, &[&own]);
    hang_up(&dev, NODE, TAKEN);
    list(&dev, &[&own, first, second]);
    hang_up(&dev, NODE, REFUSED);
    assert!(!is_written());
    assert!(fs::read(&file).unwrap() == vec![0; 256 << 20]);

    // Once the node serves the disk, no command accepts its other paths.
    list(&dev, &[&own]);
    let added: Value =
        serde_json::from_str(&run(&mut on_host(&dev, "add --json", first)).expect_success().out).unwrap();
    let uuid = added["uuid"].as_str().unwrap();
    for alias in [second, &file] {
        assert_refused(&dev, "add", alias, 6, &same_disk(alias, first));
        assert_refused(
            &dev,
            &format!("replace --yes {uuid}"),
            alias,
            6,
            &same_disk(alias, first),
        );
        for line in [&["format", "--blank", "--wipe", uuid][..], &["inspect"]] {
            let ran = run(Command::new(cairn()).arg("device").args(line).arg(alias));
            let in_use = format!("in use as {}", first.display());
            assert!(ran.status.code() == Some(7) && ran.err.contains(&in_use), "{ran:#?}");
        }
    }
    region.write_all(&mut guest).unwrap();
    region.check(&mut guest);
    wait_healthy(&dev);
}

#[test]
fn a_working_disk_is_replaced_although_the_command_is_killed() {
    let (dev, mut guest, mut region) = cluster();
    let old = device_file(&dev, NODE);
    let process = dev.pid(NODE);
    let line = format!("replace --yes {}", &devices(&dev)[0]["uuid"].as_str().unwrap()[..8]);
    let new = new_disk(&dev, "new");
    let foreign = json(&dev, &["node", "show", "node-2"])["devices"][0]["uuid"].clone();
    let of_other_node = format!("replace --yes {}", foreign.as_str().unwrap());
    assert_refused(&dev, &of_other_node, &new, 3, "this host has no device");
    assert_refused(&dev, &line, &old, 6, "holds the device that is to be replaced");
    assert_refused(&dev, &line.replace(" --yes", ""), &new, 6, "confirmation required");

    // Each run is killed after the step that prints this line, or ends by itself if an earlier run got further.
    for step in ["to the configuration", " is up", "draining device"] {
        let mut command = on_host(&dev, &line, &new);
        let mut running = Guarded::new(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(running.child().stderr.take().unwrap()).lines();
        if !lines.any(|line| line.unwrap().contains(step)) {
            assert!(running.wait(WHOLE_BOUND).unwrap().success(), "{step}");
        }
        drop(running);
        region.write_all(&mut guest).unwrap();
    }
    for _ in 0..2 {
        run(&mut on_host(&dev, &line, &new)).expect_success();
    }
    assert_eq!(dev.pid(NODE), process);
    let is_closed = || run(dev.cairn(&["device", "inspect"]).arg(&old)).status.success();
    assert!(wait_until(WHOLE_BOUND, is_closed));
    assert_refused(&dev, "add", &old, 6, "was removed");
    fs::remove_file(old).unwrap();
    assert_replaced(dev, &new, guest, region);
}

#[test]
fn a_dead_disk_is_replaced_by_one_at_the_same_path() {
    let (dev, mut guest, mut region) = cluster();
    let path = device_file(&dev, NODE);
    let old = devices(&dev)[0]["uuid"].clone();
    fs::rename(new_disk(&dev, "new"), &path).unwrap();
    let line = format!("replace --yes --json {}", path.display());
    for _ in 0..2 {
        let ran = run(&mut on_host(&dev, &line, &path)).expect_success();
        let result: Value = serde_json::from_str(&ran.out).unwrap();
        assert_eq!(result["replaced"], old);
        assert_eq!(result["released_path"], Value::Null);
        region.write_all(&mut guest).unwrap();
    }
    assert_replaced(dev, &path, guest, region);
}
