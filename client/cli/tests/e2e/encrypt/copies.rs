//! `cairn volume copy` resumes after an interruption, but never joins two states of its source.

use std::process::Stdio;
use std::time::Duration;

use cairn_testkit::{process, tools};
use rustix::process::Signal;

use cairn_testkit::wait::busy_wait_until;

use super::*;
use crate::nbd_clients::{GUEST_WITHOUT_GOODBYE, python_with_libnbd};

/// Bytes of data in the source: six stages of a copy.
const DATA_BYTES: u64 = 96 << 20;
const PIECE_BYTES: u32 = 1 << 20;

fn pieces() -> impl Iterator<Item = (u64, Vec<u8>)> {
    let offsets = (0..DATA_BYTES).step_by(PIECE_BYTES as usize);
    offsets.map(|offset| (offset, block(&format!("at {offset};")).repeat(256)))
}

#[track_caller]
fn assert_copied(dev: &Dev, volume: &str) {
    let mut copy = connect(dev, volume);
    for (offset, piece) in pieces() {
        assert!(copy.read(offset, PIECE_BYTES) == piece, "{volume} at {offset}");
    }
}

/// The offset that the labels of the partial volume name.
fn progress(dev: &Dev, target: &str) -> u64 {
    let shown = ask(dev, &format!("volume show {target}.copying --json")).out;
    let shown: Value = serde_json::from_str(&shown).unwrap_or_default();
    let done = shown["labels"]["cairn/copy-done"].as_str();
    done.map_or(0, |done| done.parse().unwrap())
}

/// Starts an encrypted copy. Returns its process, and the file that gets its messages.
fn start_copy(dev: &Dev, source: &str, target: &str) -> (Guarded, PathBuf) {
    let log = dev.path().join("log/copy.log");
    let mut command = dev.cairn(&["volume", "copy", source, target, "--encrypt"]);
    command.stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap());
    (Guarded::new(command.spawn().unwrap()), log)
}

/// Lets a copy run in short slices until it has got further, and then ends it. Returns how far it is.
fn interrupt(dev: &Dev, source: &str, target: &str) -> u64 {
    let before = progress(dev, target);
    let (mut copy, log) = start_copy(dev, source, target);
    let said = || fs::read_to_string(&log).unwrap();
    let has_moved = busy_wait_until(WHOLE_BOUND, || {
        process::resume(copy.pid());
        std::thread::sleep(Duration::from_millis(25));
        assert!(copy.child().try_wait().unwrap().is_none(), "{}", said());
        process::freeze(copy.pid());
        progress(dev, target) > before
    });
    assert!(has_moved, "{}", said());
    process::signal(copy.pid(), Signal::TERM);
    process::resume(copy.pid());
    assert_eq!(copy.wait(WHOLE_BOUND).unwrap().code(), Some(1));
    assert!(said().contains("again to resume"), "{}", said());
    assert_failed(
        &ask(dev, &format!("volume show {target}")),
        3,
        &format!("volume `{target}` not found"),
    );
    progress(dev, target)
}

#[test]
fn interrupted_copy_resumes_unless_written_to_since() {
    let dev = &start(&["vm:128M"]);
    let mut guest = connect(dev, "vm");
    pieces().for_each(|(offset, piece)| guest.write(offset, &piece));
    drop(guest);
    wait_released(dev, "vm");
    a_copy_by_the_command_resumes(dev);
    a_copy_by_the_cluster_resumes(dev);
    a_copy_does_not_resume_after_a_change(dev);
}

/// An export releases the volume when the connection breaks, and says goodbye only when the process has ended.
#[test]
fn copy_waits_for_exit_of_a_guest_that_disconnected_uncleanly() {
    let Some(python) = python_with_libnbd() else {
        tools::skip("needs the package python3-libnbd");
        return;
    };
    let dev = &start(&["vm:8M"]);
    let mut command = Command::new(python);
    command
        .args(["-c", GUEST_WITHOUT_GOODBYE, &dev.uri("vm")])
        .stdin(Stdio::piped());
    let guest = Guarded::new(command.spawn().unwrap());
    let is_away = |volume: Value| {
        !volume["guest"].is_null() && volume["attachment"]["repair_worker"] != false && volume["generation"] != 0
    };
    assert!(wait_until(WHOLE_BOUND, || is_away(shown(dev, "vm"))));
    let refused = ask(dev, "volume copy vm a --encrypt");
    assert_failed(&refused, 6, "has not disconnected cleanly");
    assert!(refused.err.contains("create a snapshot"), "{refused:#?}");

    let (mut copy, log) = start_copy(dev, "vm", "a");
    let said = || fs::read_to_string(&log).unwrap();
    assert!(wait_until(WHOLE_BOUND, || said().contains("to disconnect from volume `vm`")));
    drop(guest);
    assert!(copy.wait(WHOLE_BOUND).unwrap().success(), "{}", said());
    assert_eq!(connect(dev, "a").read(0, 4096), block("last"));
}

fn a_copy_by_the_command_resumes(dev: &Dev) {
    interrupt(dev, "vm", "a");
    let done = interrupt(dev, "vm", "a");
    assert_failed(&ask(dev, "volume copy vm a --encrypt --size 1G"), 4, "a different size");
    let copy = json(dev, &["volume", "copy", "vm", "a", "--encrypt"]);
    assert_eq!(copy["copied_bytes"], DATA_BYTES - done);
    assert!(
        copy["name"] == "a" && !copy.to_string().contains("cairn/copy"),
        "{copy}"
    );
    assert_copied(dev, "a");
}

fn a_copy_by_the_cluster_resumes(dev: &Dev) {
    let first = json(dev, &["volume", "copy", "vm", "b", "--no-wait"]);
    // The nodes would finish the copy by themselves.
    let pids = dev.pids();
    let nodes = pids.iter().filter(|(part, _)| part.starts_with("node"));
    nodes.clone().for_each(|(_, pid)| process::freeze(*pid));
    let again = ask(dev, "volume copy vm b --no-wait --json").expect_success();
    assert_failed(&ask(dev, "volume copy a b --decrypt"), 4, "already");
    assert_failed(&ask(dev, "volume copy vm b --size 1G"), 4, "already");
    nodes.for_each(|(_, pid)| process::resume(*pid));
    assert!(again.err.contains("resuming the copy of vm as of"), "{again:#?}");
    assert_eq!(serde_json::from_str::<Value>(&again.out).unwrap()["id"], first["id"]);
    assert_copied(dev, "b");
}

fn a_copy_does_not_resume_after_a_change(dev: &Dev) {
    let write = |volume: &str| {
        connect(dev, volume).write(0, &block("later"));
        wait_released(dev, volume);
    };
    let refused = |source: &str, why: &str| {
        assert_failed(&ask(dev, &format!("volume copy {source} c --encrypt")), 4, why);
        must(dev, "volume delete c.copying --now --yes");
    };
    must(dev, "snapshot create vm@old");
    interrupt(dev, "vm", "c");
    write("vm");
    refused("vm", "was used by a guest");
    interrupt(dev, "vm", "c");
    must(dev, "snapshot rollback vm@old --yes");
    refused("vm", "rolled back");
    interrupt(dev, "vm@old", "c");
    write("vm");
    interrupt(dev, "vm@old", "c");
    write("c.copying");
    refused("vm@old", "a client used the target volume");
}
