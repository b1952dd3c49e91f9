//! Snapshots, dirty bitmaps and clones as libnbd, QEMU and the library see them. The stories share one cluster.

use std::process::Command;

use cairn_client::driver::OpenError;
use cairn_client::{Client, Credential};
use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{Ran, run};
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use crate::nbd_clients::python_with_libnbd;
use crate::support::cluster::{WHOLE_BOUND, is_held};
use crate::support::start;

const SIZE: usize = 4 << 20;

#[test]
fn snapshots_and_clones_work_with_standard_tools() {
    if !tools::available(&[("nbdinfo", "libnbd-bin"), ("qemu-img", "qemu-utils")]) {
        return;
    }
    let Some(python) = python_with_libnbd() else {
        tools::skip("needs libnbd for Python (package python3-libnbd)");
        return;
    };
    let mut dev = start(&["vm:4M"]);
    let mut vm = Disk::open(&dev, "vm", &vec![0; SIZE]);
    vm.write(0, 256 << 10, 1);
    must(&dev, "snapshot create vm@a");
    let a = vm.image.clone();
    vm.write(1 << 20, 8192, 2);
    vm.trim(4096, 4096);
    must(&dev, "snapshot create vm@b");
    let b = vm.image.clone();
    vm.write(2 << 20, 4096, 3);
    compare(&dev, "vm@a", &a);
    compare(&dev, "vm@b", &b);
    tools_find_snapshots_and_their_changes(&dev, python);
    drop(vm);
    the_library_lists_changes_across_a_rollback(&dev);
    a_chain_of_clones_outlives_its_origins(&dev, "vm@b", &b, "plain");

    must(&dev, "volume create secret 4M --encrypt");
    let mut secret = Disk::open(&dev, "secret", &vec![0; SIZE]);
    secret.write(0, 128 << 10, 4);
    must(&dev, "snapshot create secret@a");
    a_clone_does_not_open_without_the_key_of_its_origin(&dev);
    a_chain_of_clones_outlives_its_origins(&dev, "secret@a", &secret.image, "locked");

    dev.kill("node-1");
    compare(&dev, "vm@a", &a);
}

fn tools_find_snapshots_and_their_changes(dev: &Dev, python: &str) {
    let listed = run(Command::new("nbdinfo").args(["--list", &dev.uri("")]))
        .expect_success()
        .out;
    let (_, of_b) = listed.split_once("export=\"vm@b\"").expect(&listed);
    assert!(
        of_b.contains("qemu:dirty-bitmap:a") && of_b.contains("is_read_only: true"),
        "{listed}"
    );
    let script = r#"
import nbd, sys
def runs(uri):
    h, found = nbd.NBD(), {}
    for name in ["base:allocation", "qemu:dirty-bitmap:a", "qemu:dirty-bitmap:b"]:
        h.add_meta_context(name)
    h.connect_uri(uri)
    def take(name, offset, entries, error):
        found[name.split(":")[-1]] = [(n // 4096, flags) for n, flags in zip(entries[::2], entries[1::2])]
    h.block_status(h.get_size(), 0, take)
    h.shutdown()
    return found
a, b, head = map(runs, sys.argv[1:])
assert a == {"allocation": [(64, 0), (960, 3)], "a": [(1024, 0)]}, a
assert b["a"] == [(1, 0), (1, 1), (254, 0), (2, 1), (766, 0)], b
assert head["b"] == [(512, 0), (1, 1), (511, 0)], head
"#;
    run(Command::new(python)
        .args(["-c", script])
        .args(["vm@a", "vm@b", "vm"].map(|name| dev.uri(name))))
    .expect_success();
    // QEMU shows a dirty extent as one without data.
    let socket = dev.socket();
    let image = format!(
        "driver=nbd,path={},export=vm@b,x-dirty-bitmap=qemu:dirty-bitmap:a",
        socket.display()
    );
    let map = run(Command::new("qemu-img").args(["map", "--output=json", "--image-opts", &image])).expect_success();
    let map: Vec<serde_json::Value> = serde_json::from_str(&map.out).unwrap();
    let dirty = map
        .iter()
        .filter(|extent| extent["data"] == false)
        .map(|extent| extent["start"].as_u64().unwrap());
    assert_eq!(dirty.collect::<Vec<_>>(), [4096, 1 << 20]);
    for name in ["vm@none", "vm@", "@a"] {
        assert!(Connection::open(&socket, name).is_err(), "{name}");
    }
}

#[tokio::main(worker_threads = 1)]
async fn the_library_lists_changes_across_a_rollback(dev: &Dev) {
    must(dev, "snapshot create vm@c");
    must(dev, "snapshot rollback vm@a --yes --force");
    Connection::open(&dev.socket(), "vm:second")
        .unwrap()
        .write(3 << 20, &[5; 4096]);
    must(dev, "snapshot create vm@d");
    let credential = Credential::load(dev.path().join("operator.cairn")).unwrap();
    let client = Client::start(&credential, "test").await.unwrap();
    let d = client.open("vm@d").await.unwrap();
    let changes = d.changes_since("c").await.unwrap();
    let extents = changes.list(0, SIZE as u64).await.unwrap();
    let blocks = extents
        .iter()
        .flat_map(|extent| vec![extent.data; extent.length as usize / 4096]);
    let changed = blocks
        .enumerate()
        .filter_map(|(block, is_changed)| is_changed.then_some(block));
    assert_eq!(changed.collect::<Vec<_>>(), [1, 256, 257, 512, 768]);
    changes.close().await;
    must(dev, "snapshot delete vm@c --yes --keep-bookmark");
    assert!(matches!(d.changes_since("c").await, Err(OpenError::MarkUnusable(_))));
    let refused = ask(dev, "snapshot delete vm@d --yes");
    assert!(
        !refused.status.success() && refused.err.contains("is open in"),
        "{refused:?}"
    );
    d.close().await;
    must(dev, "snapshot delete vm@d --yes");
    client.shut_down().await.unwrap();
}

fn a_clone_does_not_open_without_the_key_of_its_origin(dev: &Dev) {
    let kek = dev.path().join("keys/other.kek");
    let away = dev.path().join("away");
    run(dev.cairn(&["key", "create"]).arg(&kek)).expect_success();
    must(dev, "volume clone secret@a keyless");
    must(dev, "volume rekey secret --kek other");
    std::fs::rename(&kek, &away).unwrap();
    assert!(Connection::open(&dev.socket(), "keyless").is_err());
    std::fs::rename(&away, &kek).unwrap();
    assert!(Connection::open(&dev.socket(), "keyless").is_ok());
    must(dev, "volume delete keyless --now --yes");
}

fn a_chain_of_clones_outlives_its_origins(dev: &Dev, origin: &str, image: &[u8], name: &str) {
    let snapshot = format!("{name}@s");
    let second = format!("{name}2");
    must(dev, &format!("volume clone {origin} {name}"));
    let mut middle = Disk::open(dev, name, image);
    middle.write(9000, 100, 6);
    middle.trim(20_000, 10_000);
    must(dev, &format!("snapshot create {snapshot}"));
    must(dev, &format!("volume clone {snapshot} {second}"));
    let mut last = Disk::open(dev, &second, &middle.image);
    last.write(70_000, 5000, 7);
    compare(dev, &snapshot, &middle.image);
    compare(dev, &second, &last.image);

    // Its holder flattens the first clone, while the second one is open.
    must(dev, &format!("volume flatten {name}"));
    must(dev, &format!("snapshot delete {origin} --yes"));
    compare(dev, &snapshot, &middle.image);
    compare(dev, name, &middle.image);
    compare(dev, &second, &last.image);

    // Nobody holds the second one.
    drop(last.nbd);
    let says_goodbye = ["-f", "raw", "-c", "write -P 7 70000 1", &dev.uri(&second)];
    run(Command::new("qemu-io").args(says_goodbye)).expect_success();
    assert!(wait_until(WHOLE_BOUND, || !is_held(dev, &second)));
    must(dev, &format!("volume flatten {second}"));
    must(dev, &format!("snapshot delete {snapshot} --yes"));
    compare(dev, &second, &last.image);
}

/// A volume, and what it should hold.
struct Disk {
    nbd: Connection,
    image: Vec<u8>,
}

impl Disk {
    fn open(dev: &Dev, name: &str, image: &[u8]) -> Disk {
        Disk {
            nbd: Connection::open(&dev.socket(), name).unwrap(),
            image: image.to_vec(),
        }
    }

    fn write(&mut self, offset: usize, length: usize, byte: u8) {
        self.nbd.write(offset as u64, &vec![byte; length]);
        self.image[offset..][..length].fill(byte);
    }

    fn trim(&mut self, offset: usize, length: usize) {
        self.nbd.trim(offset as u64, length as u32);
        self.image[offset..][..length].fill(0);
    }
}

/// QEMU skips holes, so this checks the block status too.
#[track_caller]
fn compare(dev: &Dev, name: &str, image: &[u8]) {
    let file = dev.path().join("expected.raw");
    std::fs::write(&file, image).unwrap();
    run(Command::new("qemu-img")
        .args(["compare", "-f", "raw", "-F", "raw", &dev.uri(name)])
        .arg(file))
    .expect_success();
}

fn ask(dev: &Dev, line: &str) -> Ran {
    run(&mut dev.cairn(&line.split(' ').collect::<Vec<_>>()))
}

#[track_caller]
fn must(dev: &Dev, line: &str) {
    ask(dev, line).expect_success();
}
