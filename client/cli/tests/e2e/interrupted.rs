//! The metadata is lost in the middle of a long operation, and is recovered from the devices or from an older backup.
//! Each volume then has its old contents or its new ones, or is blocked and reported (rules M6 to M13).
//!
//! | operation | what keeps it from finishing | tests |
//! |---|---|---|
//! | flatten, copy, more replicas | a node with a part of the source is down | here |
//! | rollback, deletion of a snapshot, resize, rekey, purge | a node with a replica is down | here |
//! | import, incremental import | its input stalls | here |
//! | compaction | a node's rate limit | here |
//! | move of a replica, fewer replicas | the holder is frozen | here |
//! | backup, restore, restore in place, instant restore | the store's rate limit | `movers::lost_metadata` |
//! | round of a mirror | a slow link | `mirrors::recovery` |

use std::fs;
use std::io::Write as _;
use std::process::Stdio;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{Guarded, freeze};
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use crate::compression::commands::set_rate;
use crate::one_guest::wait_unused;
use crate::recover::{ask, disk, recover, wait_for, wait_heard};
use crate::support::cluster::{WHOLE_BOUND, ends};
use crate::support::model::MIB;
use crate::support::{cairn, start_with};

const CHUNK: usize = 64 * MIB;

fn start(nodes: &str) -> Dev {
    let options = DevOptions::new(cairn()).volumes(&["demo:1M"]);
    start_with(options.args(&["--metas", "1", "--nodes", nodes]))
}

/// Returns the offset of each MiB that the tests use: all of a small volume, or the first of each chunk.
fn offsets(size: u64) -> impl Iterator<Item = u64> {
    (0..size).step_by(if size > CHUNK as u64 { CHUNK } else { MIB })
}

fn fill(dev: &Dev, name: &str, byte: u8) -> Connection {
    let mut guest = disk(dev, name);
    offsets(guest.size).for_each(|offset| guest.write(offset, &vec![byte; MIB]));
    guest
}

/// Creates a volume, and fills it with ones.
fn create(dev: &Dev, name: &str, args: &str) {
    ask(dev, &format!("volume create {name} {args}"));
    fill(dev, name, 1);
}

/// Returns the byte that fills each MiB of [`offsets`].
fn contents(dev: &Dev, name: &str) -> Vec<u8> {
    let mut guest = disk(dev, name);
    Vec::from_iter(offsets(guest.size).map(|offset| {
        let data = guest.read(offset, MIB as u32);
        assert!(data == vec![data[0]; MIB], "{name} has mixed data at {offset}");
        data[0]
    }))
}

/// Starts a command, which is killed when the result is dropped.
fn spawn(dev: &Dev, line: &str) -> Guarded {
    let mut command = dev.cairn(&Vec::from_iter(line.split(' ')));
    Guarded::new(command.stdin(Stdio::piped()).spawn().unwrap())
}

#[track_caller]
fn await_volume(dev: &Dev, name: &str, condition: impl Fn(&Value) -> bool) {
    wait_for(dev, &format!("volume show {name}"), |it| {
        it["name"] == name && condition(it)
    });
}

#[track_caller]
fn await_problem(dev: &Dev, words: &str) {
    wait_for(dev, "status", |it| it["problems"].to_string().contains(words));
}

/// Returns a node of each group of the volume.
fn nodes_of(dev: &Dev, name: &str) -> Vec<String> {
    let volume = ask(dev, &format!("volume show {name}"));
    let groups = volume["placement"]["groups"].as_array().unwrap().iter();
    Vec::from_iter(groups.map(|it| it["in_sync"][0]["host"].as_str().unwrap().to_string()))
}

fn finish_recovery(dev: &Dev, nodes: usize) -> Value {
    wait_heard(dev, nodes);
    let status = ask(dev, "meta recover finish");
    // The cluster takes over from a killed client only once that counts as dead.
    ask(dev, "setting set dead-after 5s");
    status
}

/// An operation that is committed at once, and reaches the devices later. It runs on two volumes that hold twos, and
/// whose snapshot `s` holds ones. `NAME-idle` may lose it. `NAME-used` must not, because a guest has written since.
struct Change {
    name: &'static str,
    create_args: &'static str,
    command: &'static str,
    new_contents: &'static [u8],
}

const CHANGES: [Change; 4] = [
    Change {
        name: "rolled",
        create_args: "2M",
        command: "snapshot rollback VOLUME@s --yes",
        new_contents: &[1, 1],
    },
    Change {
        name: "pruned",
        create_args: "2M",
        command: "snapshot delete VOLUME@s --yes",
        new_contents: &[2, 2],
    },
    Change {
        name: "grown",
        create_args: "2M",
        command: "volume resize VOLUME 3M",
        new_contents: &[2, 2, 0],
    },
    Change {
        name: "rekeyed",
        create_args: "2M --encrypt",
        command: "volume rekey VOLUME --kek new",
        new_contents: &[2, 2],
    },
];

impl Change {
    fn volumes(&self) -> [String; 2] {
        ["idle", "used"].map(|suffix| format!("{}-{suffix}", self.name))
    }

    fn prepare(&self, dev: &Dev) {
        for name in self.volumes() {
            create(dev, &name, self.create_args);
            ask(dev, &format!("snapshot create {name}@s"));
            fill(dev, &name, 2);
        }
    }

    fn begin(&self, dev: &Dev) {
        let [idle, used] = self.volumes();
        for name in [&idle, &used] {
            ask(dev, &self.command.replace("VOLUME", name));
        }
        disk(dev, &used).write(0, &vec![3; MIB]);
    }

    fn check(&self, dev: &Dev) {
        let [idle, used] = self.volumes().map(|name| contents(dev, &name));
        assert!(idle == [2, 2] || idle == self.new_contents, "{}: {idle:?}", self.name);
        assert!(
            used[0] == 3 && used[1..] == self.new_contents[1..],
            "{}: {used:?}",
            self.name
        );
    }
}

/// Starts the operations that read all of `source`, and waits until they are under way. Returns the command that makes
/// an encrypted copy.
fn begin_copies(dev: &Dev) -> Guarded {
    ask(dev, "volume clone source@s flat");
    ask(dev, "volume flatten flat --no-wait");
    ask(dev, "volume copy source@s copy --no-wait");
    ask(dev, "volume set source --replicas 2 --yes");
    let copier = spawn(dev, "volume copy source@s secret --encrypt");
    for name in ["flat", "copy"] {
        await_volume(dev, name, |it| {
            it["flatten"] == true && it["used_bytes"].as_u64() > Some(0)
        });
    }
    await_volume(dev, "secret.copying", |it| it["attachment"].is_object());
    await_volume(dev, "source", |it| it["replica_change"].is_object());
    disk(dev, "flat").write(0, &vec![3; MIB]);
    copier
}

fn check_copies(dev: &Dev) {
    for (name, expected) in [("source", [1, 1, 1]), ("flat", [3, 1, 1]), ("copy", [1, 1, 1])] {
        assert_eq!(contents(dev, name), expected, "{name}");
        await_volume(dev, name, |it| it["origin"].is_null());
        assert_eq!(contents(dev, name), expected, "{name}, without an origin");
    }
    ends(dev, 3, "volume show secret");
    await_problem(dev, "`secret.copying` is incomplete");
}

fn interrupt_while_a_node_is_down(recover_args: &str) {
    let dev = &mut start("3");
    create(dev, "source", "192M --replicas 1 --group-size 64M");
    ask(dev, "snapshot create source@s");
    create(dev, "purged", "2M");
    ask(dev, "key create keys/new.kek");
    CHANGES.iter().for_each(|it| it.prepare(dev));
    for name in CHANGES.iter().flat_map(Change::volumes) {
        wait_unused(dev, &name);
    }
    wait_unused(dev, "purged");
    wait_unused(dev, "source");
    ask(dev, "meta backup before");

    // The first chunk of `source` stays readable, so that its copies make some progress.
    let nodes = nodes_of(dev, "source");
    let node = nodes.iter().rfind(|it| **it != nodes[0]).unwrap();
    let line = dev.kill(node);
    wait_for(dev, &format!("node show {node}"), |it| it["state"] == "down");
    CHANGES.iter().for_each(|it| it.begin(dev));
    ask(dev, "volume delete purged --yes");
    ask(dev, "trash purge purged --yes");
    drop(begin_copies(dev));

    recover(dev, recover_args);
    dev.restart(node, &line);
    let left_out = finish_recovery(dev, 3)["volumes"].take();
    // This depends on whether the running nodes have dropped their replicas yet.
    if left_out[0]["name"] == "purged" {
        await_problem(dev, "volumes-not-served");
    } else {
        assert_eq!(contents(dev, "purged"), [1, 1]);
    }
    CHANGES.iter().for_each(|it| it.check(dev));
    assert_eq!(ask(dev, "volume show rekeyed-used")["key"]["kek"], "new");
    check_copies(dev);
}

#[test]
fn interrupted_copies_and_changes_leave_volumes_intact_after_recovery_from_devices() {
    interrupt_while_a_node_is_down("");
}

#[test]
fn interrupted_copies_and_changes_leave_volumes_intact_after_recovery_from_older_backup() {
    interrupt_while_a_node_is_down("--backup before");
}

/// Starts an import that never gets the last MiB of `image`.
fn stall_import(dev: &Dev, image: &str, args: &str) -> Guarded {
    let bytes = fs::read(dev.path().join(image)).unwrap();
    let mut importer = spawn(dev, &format!("volume import - {args}"));
    let input = importer.child().stdin.as_mut().unwrap();
    input.write_all(&bytes[..bytes.len() - MIB]).unwrap();
    importer
}

fn interrupt_imports_and_compaction(recover_args: &str) {
    let dev = &mut start("3");
    create(dev, "base", "8M");
    ask(dev, "snapshot create base@1");
    fill(dev, "base", 2);
    ask(dev, "snapshot create base@2");
    ask(dev, "volume export base@1 -o 1.qcow2");
    ask(dev, "volume export base@2 --since 1 --base 1.qcow2 -o 2.qcow2");
    ask(dev, "volume import 1.qcow2 onto --replicas 1");
    wait_unused(dev, "onto");
    ask(dev, "meta backup before");
    // A node only reports whether its rate is 0, so this detour proves that it has the new one.
    set_rate(dev, "0");
    set_rate(dev, "64K");

    let importers = [
        stall_import(dev, "1.qcow2", "new --replicas 1"),
        stall_import(dev, "2.qcow2", "--onto onto"),
    ];
    let temporary = format!("new.importing-{}", importers[0].pid());
    for (name, old_bytes) in [(temporary.as_str(), 0), ("onto", 8 * MIB as u64)] {
        await_volume(dev, name, |it| {
            it["importing"] == true && it["used_bytes"].as_u64() > Some(old_bytes)
        });
    }
    ask(dev, "volume compact base --no-wait");
    await_volume(dev, "base", |it| {
        it["compaction"]["running"] == true && it["compaction"]["percent"].as_u64() > Some(0)
    });
    drop(importers);

    recover(dev, recover_args);
    finish_recovery(dev, 3);
    await_problem(dev, &format!("`{temporary}` is incomplete"));
    ends(dev, 3, "volume show new");
    assert_eq!(contents(dev, "base"), [2; 8]);
    await_volume(dev, "onto", |it| it["importing"] == false);
    assert_eq!(contents(dev, "onto"), [1; 8]);
}

#[test]
fn imports_and_compaction_change_no_contents_after_a_recovery_from_the_devices() {
    interrupt_imports_and_compaction("");
}

#[test]
fn imports_and_compaction_change_no_contents_after_a_recovery_from_an_older_backup() {
    interrupt_imports_and_compaction("--backup before");
}

fn interrupt_moves(recover_args: &str) {
    let dev = &mut start("4");
    create(dev, "moved", "2M --replicas 2");
    create(dev, "fewer", "2M");
    ask(dev, "meta backup before");
    let _guests = ["moved", "fewer"].map(|name| fill(dev, name, 2));

    freeze(dev.pid("export"));
    ask(dev, "volume set fewer --replicas 2");
    ask(dev, &format!("node drain {} --yes", nodes_of(dev, "moved")[0]));
    await_volume(dev, "moved", |it| it["placement"]["groups"][0]["stale"][0].is_object());
    await_volume(dev, "fewer", |it| it["replica_change"].is_object());
    let line = dev.kill("export");

    recover(dev, recover_args);
    dev.restart("export", &line);
    finish_recovery(dev, 4);
    assert!(wait_until(WHOLE_BOUND, || Connection::open(&dev.socket(), "demo").is_ok()));
    for name in ["moved", "fewer"] {
        assert_eq!(contents(dev, name), [2, 2], "{name}");
    }
}

#[test]
fn moves_lose_no_writes_after_a_recovery_from_the_devices() {
    interrupt_moves("");
}

#[test]
fn moves_lose_no_writes_after_a_recovery_from_an_older_backup() {
    interrupt_moves("--backup before");
}
