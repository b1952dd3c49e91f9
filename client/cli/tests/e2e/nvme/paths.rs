//! A volume moves between the exports that are its paths (rules NV4, NV5 and NV8).

use std::sync::mpsc::{self, TryRecvError};
use std::thread;

use cairn_testkit::cluster::Part;
use cairn_testkit::nvme::limits::COMMAND_TIMEOUT;
use cairn_testkit::nvme::{Command, Error, Host, Response, Status};
use cairn_testkit::process;

use super::{AT, BLOCK, Rig, eventually};

const PATH_ERROR: Result<Response, Error> = Err(Error::Failed(Status::ANA_TRANSITION));

/// Fails with the planted bug `path-unchallenged`.
#[test]
fn a_stale_write_from_a_frozen_export_is_never_applied() {
    let rig = Rig::start(1);
    let options = rig.create_for_host("v", "");
    let mut abandoned = rig.connect(&options, 1).unwrap();
    let mut host = rig.host(&options, &[2]);
    abandoned.io.execute(Command::write(AT, &[7; BLOCK])).unwrap();
    rig.wait_for_connections("v", 2);

    process::freeze(rig.export_pid(1));
    let stale = Command::write(AT, &[1; BLOCK]);
    abandoned.io.submit(stale.clone()).unwrap();
    abandoned.fall_silent();
    host.write(AT, &[1; BLOCK]).unwrap();
    host.write(AT, &[2; BLOCK]).unwrap();

    process::resume(rig.export_pid(1));
    // The network may deliver more old commands at any time, also when meta is ready to move the volume back.
    let mut outcome = abandoned.io.receive(COMMAND_TIMEOUT).and_then(Response::checked);
    eventually(|| {
        if outcome == PATH_ERROR {
            outcome = abandoned.io.execute(stale.clone());
        }
        outcome != PATH_ERROR
    });
    assert_eq!(host.read(AT, BLOCK).unwrap()[0], 2);
    assert_eq!(outcome, Err(Error::Disconnected));
}

#[test]
fn a_volume_moves_only_to_an_export_that_all_its_hosts_reach() {
    let rig = Rig::start(1);
    let options = rig.create_for_host("v", "--shared");
    let mut first = rig.connect(&options, 1).unwrap();
    let mut second = rig.host(&rig.allow("v", "b", ""), &[2]);
    first.io.execute(Command::write(AT, &[1; BLOCK])).unwrap();
    eventually(|| first.is_optimized());
    let writer = thread::spawn(move || second.write(AT, &[2; BLOCK]).map(|()| second));

    let seen = rig.runbook().sees("nvme-path-missing");
    assert_eq!(seen.subject(), "v");
    assert!(rig.cairn("status").contains(&options.host), "{}", seen.problem);
    assert!(rig.metric(2, "cairn_export_nvme_path_errors_total") > 0.0);
    assert_eq!(first.io.execute(Command::read(AT, BLOCK)).unwrap().data, [1; BLOCK]);
    assert!(!writer.is_finished());

    let mut added = None;
    seen.follow(|| added = rig.connect(&options, 2).ok());
    let mut added = added.unwrap();
    let _second = writer.join().unwrap().unwrap();
    assert_ne!(first.id >> 8, added.id >> 8, "each export has its own controller ids");
    eventually(|| added.is_optimized() && !first.is_optimized());
    assert_eq!(added.io.execute(Command::read(AT, BLOCK)).unwrap().data, [2; BLOCK]);
}

#[test]
fn host_writes_continue_during_export_restart_and_takeover() {
    let mut rig = Rig::start(1);
    let mut host = rig.host(&rig.create_for_host("v", ""), &[1, 2]);
    for is_take_over in [false, false, true, true] {
        host.wait_for_paths().unwrap();
        host.write(AT, &[0; BLOCK]).unwrap();
        let export = Part::Export(host.current_path() as u8 + 1);
        if is_take_over {
            write_during(&mut host, || rig.cluster.take_over(export).unwrap());
        } else {
            write_during(&mut host, || {
                assert!(rig.cluster.stop(export, COMMAND_TIMEOUT).unwrap().success())
            });
            rig.cluster.start(export).unwrap();
        }
    }

    // The volume is given up at once: the first command on the other path succeeds, although a host lacks that path.
    let options = rig.create_for_host("w", "--shared");
    let mut lone = rig.host(&rig.allow("w", "b", ""), &[1]);
    let mut standby = rig.host(&options, &[2]);
    lone.write(AT, &[1; BLOCK]).unwrap();
    rig.cluster.take_over(Part::Export(1)).unwrap();
    assert_eq!(standby.read(AT, BLOCK).unwrap(), [1; BLOCK]);
    assert_eq!(standby.retries(), 0);
    lone.wait_for_paths().unwrap();
    let retries = lone.retries();
    assert!(rig.cluster.stop(Part::Export(2), COMMAND_TIMEOUT).unwrap().success());
    assert_eq!(lone.read(AT, BLOCK).unwrap(), [1; BLOCK]);
    assert_eq!(lone.retries(), retries);
    let seen = rig.runbook().sees("nvme-path-down");
    seen.follow(|| rig.cluster.start(Part::Export(2)).unwrap());
}

/// Writes and reads back during `event`, and once more after it. The writes are too large for a capsule.
fn write_during(host: &mut Host, event: impl FnOnce()) {
    thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            for byte in (1..=u8::MAX).cycle() {
                let is_last = ended.try_recv() == Err(TryRecvError::Disconnected);
                let data = vec![byte; 20 * BLOCK];
                host.write(AT, &data).unwrap();
                assert!(host.read(AT, data.len()).unwrap() == data);
                if is_last {
                    break;
                }
            }
        });
        event();
    });
}
