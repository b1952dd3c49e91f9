//! Schedules that back up all volumes of a VM at one instant, and the command that restores such a set.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::{self, Connection};
use cairn_testkit::process::Guarded;
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use crate::support::cluster::{WHOLE_BOUND, ends, json, says};
use crate::support::export::Export;
use crate::support::{cairn, start_with};

const RUNS: usize = 20;
const UUID: &str = "6f1f0c7e-52f5-4a59-9d3c-0d2a4c1b7e01";

fn start(volumes: &[&str]) -> Dev {
    start_with(DevOptions::new(cairn()).volumes(volumes).args(&["--metas", "1"]))
}

/// Waits until `schedule` has made `count` backups, and returns them.
#[track_caller]
fn backups_of(dev: &Dev, schedule: &str, count: usize) -> Vec<Value> {
    let mut backups = Vec::new();
    let has_all = wait_until(WHOLE_BOUND, || {
        let listed = json(dev, &["backup", "list"]);
        backups = listed["backups"].as_array().cloned().unwrap_or_default();
        backups.retain(|it| it["schedule"] == schedule);
        backups.len() >= count
    });
    assert!(has_all, "{backups:#?}\n{}", ends(dev, 0, "backup jobs --all"));
    backups
}

fn first_block(dev: &Dev, volume: &str) -> Vec<u8> {
    Connection::open(&dev.socket(), volume).unwrap().read(0, 4096)
}

fn counter(dev: &Dev, volume: &str) -> u64 {
    u64::from_le_bytes(first_block(dev, volume)[..8].try_into().unwrap())
}

/// Writes 1, 2, 3 and so on, first to `a` and then to `b`, with a flush after each write.
fn count_until(socket: &Path, is_over: &AtomicBool) {
    let mut disks = ["a", "b"].map(|name| Connection::open(socket, name).unwrap());
    for number in (1u64..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
        for disk in &mut disks {
            disk.write(0, &number.to_le_bytes().repeat(512));
            disk.flush();
        }
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn backup_sets_are_crash_consistent_across_two_volumes() {
    let dev = &start(&["a:1M", "b:1M"]);
    for volume in ["a", "b"] {
        ends(dev, 0, &format!("volume set {volume} --label vm=web"));
    }
    let is_over = Arc::new(AtomicBool::new(false));
    let writer = thread::spawn({
        let socket = dev.socket();
        let is_over = is_over.clone();
        move || count_until(&socket, &is_over)
    });
    // The shortest interval is a minute. New schedules are due immediately, and run one after the other.
    for run in 0..RUNS {
        let options = "--label vm=web --group-by label:vm --every 365d --keep 1 --to local";
        ends(dev, 0, &format!("schedule set s{run:02} {options}"));
    }
    let counters = Vec::from_iter((0..RUNS).map(|run| {
        let backups = backups_of(dev, &format!("s{run:02}"), 2);
        let name = backups[0]["name"].as_str().unwrap();
        ends(dev, 0, &format!("backup restore web@{name} --set --suffix -{run}"));
        ["a", "b"].map(|volume| counter(dev, &format!("{volume}-{run}")))
    }));
    is_over.store(true, Ordering::Relaxed);
    writer.join().unwrap();
    assert!(counters.iter().all(|[a, b]| a == b || *a == b + 1), "{counters:?}");
    assert!(counters.is_sorted_by(|old, new| old[0] < new[0]), "{counters:?}");
}

#[test]
fn a_set_is_restored_entirely_or_not_at_all() {
    let dev = &start(&["a:1M", "b:1M"]);
    let back_up = |byte: u8| {
        for volume in ["a", "b"] {
            Connection::open(&dev.socket(), volume).unwrap().write(0, &[byte; 4096]);
        }
        let jobs = json(dev, &["backup", "create", "a", "b"]);
        jobs["jobs"][0]["backup"].as_str().unwrap().to_string()
    };
    back_up(1);
    let second = back_up(2);
    ends(dev, 0, &format!("backup delete b@{second} --yes"));
    says(
        dev,
        9,
        &format!("backup restore a@{second} --set --suffix 2"),
        "only 1 of its 2 volumes",
    );

    ends(dev, 0, "volume create b2 1M");
    says(
        dev,
        4,
        "backup restore a@latest --set --suffix 2",
        "`b2` already exists",
    );
    assert!(!ends(dev, 0, "volume list").contains("a2"));
    says(
        dev,
        0,
        "backup restore a@latest --set --suffix 3",
        &format!("set a@{second} has only"),
    );
    assert!(["a3", "b3"].iter().all(|name| first_block(dev, name) == [1; 4096]));

    ends(dev, 0, "backup restore a@latest --set --in-place --yes");
    assert!(["a", "b"].iter().all(|name| first_block(dev, name) == [1; 4096]));
    let schedule = "schedule set s --every 1d --keep 1 --all --group-by";
    says(dev, 2, &format!("{schedule} vm --to local"), "`domain` or `label:KEY`");
    says(dev, 2, &format!("{schedule} domain"), "--to");
}

/// harvester#9357
#[test]
fn a_restore_in_place_changes_nothing_if_a_member_is_in_use_or_its_name_is_reused() {
    let dev = &start(&["a:1M", "b:1M"]);
    ends(dev, 0, "backup create a b");
    Connection::open(&dev.socket(), "a").unwrap().write(0, &[2; 4096]);
    let mut guest = Connection::open(&dev.socket(), "b").unwrap();
    guest.write(0, &[2; 4096]);
    let restore = "backup restore a@latest --set --in-place --yes";
    ends(dev, 6, restore);
    assert!(!ends(dev, 0, "snapshot list a").contains("undone"));
    drop(guest);

    let is_unused = || json(dev, &["volume", "show", "b"])["guest"].is_null();
    assert!(wait_until(WHOLE_BOUND, is_unused));
    ends(dev, 0, "volume rename b old");
    ends(dev, 0, "volume create b 1M");
    says(dev, 6, restore, "is now named `old`");
    assert_eq!(first_block(dev, "a"), [2; 4096]);
}

fn domain_xml() -> String {
    let disk = |source: &str, target: &str| {
        format!("<disk device='disk'>\n<source {source}/>\n<target dev='{target}'/>\n</disk>\n")
    };
    format!(
        "<domain type='qemu'>\n<name>web</name>\n<uuid>{UUID}</uuid>\n<description>{}</description>\n{}{}{}</domain>\n",
        "é".repeat(5000),
        disk("protocol='nbd' name='root'", "vda"),
        disk("protocol='nbd' name='data'", "vdb"),
        disk("file='/srv/scratch.raw'", "vdc"),
    )
}

/// Plays the service `cairn-libvirt` for the rest of the test, and counts its freezes.
fn serve_helper(listener: UnixListener, process: u32) -> Arc<AtomicUsize> {
    let freezes = Arc::new(AtomicUsize::new(0));
    let count = freezes.clone();
    thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let mut request = [0; 64];
            let length = stream.read(&mut request).unwrap();
            if request[..length] == *format!("describe {process}\n").as_bytes() {
                write!(stream, "described\n{}", domain_xml()).unwrap();
            } else {
                assert_eq!(request[..length], *format!("freeze {process}\n").as_bytes());
                count.fetch_add(1, Ordering::Relaxed);
                stream.write_all(b"frozen\n").unwrap();
                stream.read_exact(&mut request[.."thaw\n".len()]).unwrap();
                stream.write_all(b"thawed\n").unwrap();
            }
        }
    });
    freezes
}

/// Starts an export for libvirt, and a paused VM that has written sevens to its disks `root` and `data`.
fn start_vm(dev: &Dev) -> (Export, Guarded) {
    let dir = dev.path().display();
    let file = dev.path().join("x.toml");
    let common = fs::read_to_string(dev.path().join("cairn.toml")).unwrap();
    let own = format!("[export]\nlibvirt = true\ndir = '{dir}/x'\nhelper_socket = '{dir}/helper.sock'");
    fs::write(&file, format!("{common}\n{own}\n")).unwrap();
    let mut export = Command::new(dev.cairn(&[]).get_program());
    export.args(["serve", "export", "--config"]).arg(file);
    let export = Export::start(export.env("STATE_DIRECTORY", dev.path()));

    let mut qemu = Command::new("qemu-system-x86_64");
    qemu.args(["-name", "guest=web", "-uuid", UUID, "-S", "-nodefaults", "-m", "32M"]);
    qemu.args(["-display", "none", "-monitor", "stdio"]);
    for name in ["root", "data"] {
        let uri = nbd::uri(&dev.path().join("x/nbd.sock"), name);
        qemu.args(["-drive", &format!("if=none,id={name},format=raw,file={uri}")]);
    }
    let mut vm = Guarded::new(qemu.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());
    for name in ["root", "data"] {
        let monitor = vm.child().stdin.as_mut().unwrap();
        writeln!(monitor, "qemu-io {name} \"write -P 7 0 4k\"").unwrap();
    }
    // The monitor runs one command at a time, so this file appears after both writes.
    let marker = dev.path().join("written");
    writeln!(
        vm.child().stdin.as_mut().unwrap(),
        "pmemsave 0 1 \"{}\"",
        marker.display()
    )
    .unwrap();
    assert!(wait_until(WHOLE_BOUND, || marker.exists()));
    (export, vm)
}

#[test]
fn a_domain_is_backed_up_with_its_xml_while_it_runs_and_after_it_has_stopped() {
    if !tools::available(&[("qemu-system-x86_64", "qemu-system-x86")]) {
        return;
    }
    let dev = &start(&["root:1M", "data:1M", "other:1M"]);
    let (_export, mut vm) = start_vm(dev);
    let freezes = serve_helper(
        UnixListener::bind(dev.path().join("helper.sock")).unwrap(),
        vm.child().id(),
    );
    let options = "--all --group-by domain --every 365d --keep 1 --to local";
    ends(dev, 0, &format!("schedule set running {options} --freeze"));
    for backup in backups_of(dev, "running", 3) {
        assert_eq!(backup["set"] == "web", backup["volume"] != "other", "{backup}");
    }
    assert_eq!(freezes.load(Ordering::Relaxed), 1);
    says(dev, 0, "backup list root", "set web");

    let file = dev.path().join("web.xml");
    let restore = format!("backup restore web@latest --set --xml {}", file.display());
    says(dev, 0, &format!("{restore} --suffix -copy"), "disk vdc");
    let copy = fs::read_to_string(&file).unwrap();
    for text in ["<name>web-copy</name>", "name='root-copy'", "name='data-copy'"] {
        assert!(copy.contains(text) && !copy.contains(UUID), "{copy}");
    }
    assert_eq!(first_block(dev, "data-copy"), [7; 4096]);

    writeln!(vm.child().stdin.as_mut().unwrap(), "quit").unwrap();
    let is_unused = |name: &&str| json(dev, &["volume", "show", name])["guest"].is_null();
    assert!(wait_until(WHOLE_BOUND, || ["root", "data"].iter().all(is_unused)));
    // A tool that uses a disk does not take it out of its domain.
    Connection::open(&dev.socket(), "data").unwrap().write(0, &[8; 4096]);
    ends(dev, 0, "schedule remove running");
    ends(dev, 0, &format!("schedule set stopped {options}"));
    backups_of(dev, "stopped", 5);
    for name in ["root", "data"] {
        ends(dev, 0, &format!("volume delete {name} --now --yes"));
    }
    ends(dev, 0, &format!("{restore} --take-over --yes"));
    assert_eq!(fs::read_to_string(&file).unwrap(), domain_xml());
    assert_eq!(
        [first_block(dev, "root"), first_block(dev, "data")],
        [[7; 4096], [8; 4096]]
    );
}
