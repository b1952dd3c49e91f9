//! When `cairn volume deny` returns, no write of the host can take effect any more (rule NV2).

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;

use cairn_testkit::nvme::limits::{COMMAND_TIMEOUT, LINUX_KEEP_ALIVE};
use cairn_testkit::nvme::{Command, Error, Response, Status};
use cairn_testkit::process::{self, Guarded};
use cairn_testkit::wait::busy_wait_for;

use super::{AT, BLOCK, Rig, eventually, nqn};

fn deny_a(volume: &str) -> String {
    format!("volume deny {volume} --host {} --yes", nqn("a"))
}

pub(super) fn a_running_export_fences_one_host_and_serves_the_other(rig: &Rig) {
    let options = rig.create_for_host("denied", "--shared");
    let mut denied = rig.host(&options, &[1, 2]);
    let mut other = rig.host(&rig.allow("denied", "b", ""), &[1, 2]);
    other.write(AT, &[2; BLOCK]).unwrap();
    let writes = AtomicU64::new(0);
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            busy_wait_for(COMMAND_TIMEOUT, || {
                writes.fetch_add(1, SeqCst);
                denied.write(AT, &[1; BLOCK]).err()
            })
        });
        eventually(|| writes.load(SeqCst) > 1);
        rig.cairn(&deny_a("denied"));
        other.write(AT, &[3; BLOCK]).unwrap();
        assert_eq!(writer.join().unwrap(), Some(Error::NoPath));
    });
    assert_eq!(other.read(AT, BLOCK).unwrap(), [3; BLOCK]);
    assert_eq!(other.retries(), 0, "the other host was not disturbed");
    assert_eq!(
        rig.connect(&options, 1).err(),
        Some(Error::Failed(Status::HOST_REFUSED))
    );

    let mut allowed_again = rig.host(&rig.allow("denied", "a", ""), &[1]);
    assert_eq!(allowed_again.read(AT, BLOCK).unwrap(), [3; BLOCK]);
}

#[test]
fn denying_a_host_completes_only_after_its_in_flight_writes_end_or_are_fenced() {
    let rig = &Rig::start(3);
    a_frozen_export_is_fenced_and_the_other_host_goes_on(rig);
    a_denial_is_pending_while_a_write_waits_for_the_nodes(rig);
}

fn a_frozen_export_is_fenced_and_the_other_host_goes_on(rig: &Rig) {
    let mut denied = rig.connect(&rig.create_for_host("frozen", "--shared"), 1).unwrap();
    let mut options = rig.allow("frozen", "b", "");
    options.keep_alive = LINUX_KEEP_ALIVE;
    let mut other = rig.host(&options, &[1, 2]);
    denied.io.execute(Command::write(AT, &[1; BLOCK])).unwrap();
    assert_eq!(other.read(AT, BLOCK).unwrap(), [1; BLOCK]);

    process::freeze(rig.export_pid(1));
    denied.io.submit(Command::write(AT, &[2; BLOCK])).unwrap();
    // The other host is idle, so the denial itself has to fence the export.
    rig.cairn(&deny_a("frozen"));
    process::resume(rig.export_pid(1));
    assert!(denied.io.receive(COMMAND_TIMEOUT).and_then(Response::checked).is_err());
    eventually(|| denied.is_closed());
    assert_eq!(other.read(AT, BLOCK).unwrap(), [1; BLOCK]);
    other.write(AT, &[3; BLOCK]).unwrap();
}

fn a_denial_is_pending_while_a_write_waits_for_the_nodes(rig: &Rig) {
    let mut denied = rig.connect(&rig.create_for_host("pending", ""), 2).unwrap();
    denied.io.execute(Command::write(AT, &[1; BLOCK])).unwrap();
    let nodes = || rig.cluster.nodes().map(|node| rig.cluster.pid(node));
    nodes().for_each(process::freeze);
    denied.io.submit(Command::write(AT, &[2; BLOCK])).unwrap();
    rig.fails(5, &format!("{} --timeout 2s", deny_a("pending")), "may still write");
    let mut repeated = Guarded::new(rig.command(&deny_a("pending")).spawn().unwrap());

    let seen = rig.runbook().sees("nvme-denial-pending");
    assert_eq!(seen.subject(), "pending");
    assert_eq!(rig.json("volume show pending")["nvme"]["hosts"][0]["denied"], true);
    assert_eq!(repeated.child().try_wait().unwrap(), None);
    seen.follow(|| nodes().for_each(process::resume));
    assert!(repeated.wait(COMMAND_TIMEOUT).unwrap().success());
    rig.host(&rig.allow("pending", "b", ""), &[1])
        .write(AT, &[3; BLOCK])
        .unwrap();
}

#[test]
fn deny_fails_if_a_recovery_of_the_metadata_begins_while_it_waits() {
    let error = deny_across_recovery(false);
    assert!(error.contains("recovery is in progress"), "{error}");
}

/// The recovered metadata lacks the denial, so a command that only waited for it to disappear would report success.
#[test]
fn deny_fails_if_the_metadata_was_recovered_between_two_polls() {
    let error = deny_across_recovery(true);
    assert!(error.contains("the metadata was recovered"), "{error}");
}

/// Recovers the metadata while `volume deny` waits, and returns the command's error message. If `misses_recovery`, the
/// command is frozen until the recovery has finished. Checks that the command succeeds when it is repeated.
fn deny_across_recovery(misses_recovery: bool) -> String {
    let rig = &mut Rig::start(1);
    let mut denied = rig.connect(&rig.create_for_host("pending", ""), 1).unwrap();
    denied.io.execute(Command::write(AT, &[1; BLOCK])).unwrap();
    rig.cairn("meta backup meta.backup");
    let nodes = Vec::from_iter(rig.cluster.nodes().map(|node| rig.cluster.pid(node)));
    nodes.iter().copied().for_each(process::freeze);
    denied.io.submit(Command::write(AT, &[2; BLOCK])).unwrap();
    // A frozen export can't confirm the denial, even if it has not received the write yet.
    process::freeze(rig.export_pid(1));
    let spawned = rig.command(&deny_a("pending")).stderr(Stdio::piped()).spawn();
    let mut deny = Guarded::new(spawned.unwrap());
    let mut stderr = BufReader::new(deny.child().stderr.take().unwrap());
    let mut progress = String::new();
    stderr.read_line(&mut progress).unwrap();
    assert!(progress.starts_with("waiting for the export"), "{progress}");
    if misses_recovery {
        process::freeze(deny.pid());
    }

    rig.begin_recovery_from("meta.backup");
    nodes.into_iter().for_each(process::resume);
    process::resume(rig.export_pid(1));
    rig.wait_for("meta recover status", |status| !status["nodes_heard"][0].is_null());
    if misses_recovery {
        rig.cairn("meta recover finish");
        process::resume(deny.pid());
    }
    assert!(!deny.wait(COMMAND_TIMEOUT).unwrap().success());
    let error = std::io::read_to_string(stderr).unwrap();
    assert!(error.contains("may still write: repeat this command"), "{error}");
    if !misses_recovery {
        rig.cairn("meta recover finish");
    }

    rig.cairn(&deny_a("pending"));
    assert!(denied.io.execute(Command::write(AT, &[3; BLOCK])).is_err());
    error
}
