//! One disk is faulty while another device is down. As long as any device has an intact copy of an acknowledged write,
//! a guest gets neither older data nor an error.
//!
//! In each test, `FAULTY` has the faulty disk, `LATE` has the good copy and returns last, and `BEHIND` lacks the write.

use std::collections::BTreeMap;
use std::thread::JoinHandle;
use std::time::Duration;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::process::{self, CommandLine, freeze, resume};
use cairn_testkit::rng::Rng;
use cairn_testkit::wait::wait_until;
use rustix::process::Signal;
use serde_json::Value;

use crate::damage::rot;
use crate::recover::copy;
use crate::support::cluster::{WHOLE_BOUND, device_file, ends, events, json, says, settled_hosts, wait_healthy};
use crate::support::runbook::Runbook;
use crate::support::{cairn, start_with};

const FAULTY: &str = "node-1";
const LATE: &str = "node-2";
const BEHIND: &str = "node-3";
const BLOCK: usize = 4096;
/// The offset of the blocks under test.
const AT: u64 = 16 * BLOCK as u64;
/// The metadata servers store a device's number of commits within 3 s, and no command shows when they have.
const COMMITS_STORED_AFTER: Duration = Duration::from_secs(15);

/// A cluster of three nodes with the volume `demo`, and the command lines of its processes.
struct Cluster {
    dev: Dev,
    lines: BTreeMap<&'static str, CommandLine>,
}

/// A read of a guest that may be blocked.
struct Read(JoinHandle<Result<Vec<u8>, u32>>);

impl Read {
    fn by(mut guest: Connection, bytes: usize) -> Read {
        let read = move || {
            guest
                .ask_plainly(Command::Read, AT, bytes as u32, &[], 3 * WHOLE_BOUND)
                .unwrap()
        };
        Read(std::thread::spawn(read))
    }

    #[track_caller]
    fn expect(self, expected: &[u8]) {
        let data = self.0.join().unwrap().expect("the read succeeds");
        let wrong = data.chunks(BLOCK).zip(expected.chunks(BLOCK)).filter(|(a, b)| a != b);
        assert_eq!(wrong.count(), 0, "blocks with other data");
    }
}

/// Returns `blocks` blocks that differ from each other, and do not compress.
fn content(seed: u64, blocks: usize) -> Vec<u8> {
    let mut data = vec![0; blocks * BLOCK];
    Rng::new(seed).fill(&mut data);
    data
}

impl Cluster {
    /// Starts a cluster whose volume has `old` on all three replicas. Returns it with the guest that has written that.
    fn start(args: &[&str], old: &[u8]) -> (Cluster, Connection) {
        let options = DevOptions::new(cairn()).volumes(&["demo:8M"]).device_size("64M");
        let dev = start_with(options.args(&[args, &["--metas", "1"]].concat()));
        let parts = [FAULTY, LATE, BEHIND, "export", "meta-1"];
        let lines = BTreeMap::from(parts.map(|part| (part, CommandLine::of(dev.pid(part)).unwrap())));
        let cluster = Cluster { dev, lines };
        let mut guest = Connection::open(&cluster.dev.socket(), "demo").unwrap();
        guest.write(AT, old);
        wait_healthy(&cluster.dev);
        for node in [FAULTY, LATE, BEHIND] {
            cluster.wait_for_block(node, &old[old.len() - BLOCK..]);
        }
        (cluster, guest)
    }

    /// Kills all `parts` at the same moment, as a power failure does.
    fn kill(&mut self, parts: &[&str]) {
        let pids = Vec::from_iter(parts.iter().map(|part| self.dev.pid(part)));
        for pid in &pids {
            process::signal(*pid, Signal::KILL);
        }
        assert!(wait_until(WHOLE_BOUND, || pids
            .iter()
            .all(|pid| process::is_gone(*pid))));
    }

    fn restart(&mut self, parts: &[&str]) {
        for part in parts {
            self.dev.restart(part, &self.lines[*part]);
        }
    }

    /// Kills `BEHIND`, and writes other blocks until it is ejected.
    fn eject_behind(&mut self, guest: &mut Connection) {
        self.kill(&[BEHIND]);
        assert!(wait_until(WHOLE_BOUND, || {
            guest.write(0, &[1; BLOCK]);
            self.volume()["placement"]["groups"][0]["stale"][0].is_object()
        }));
    }

    fn volume(&self) -> Value {
        json(&self.dev, &["volume", "show", "demo"])
    }

    fn wait_for_block(&self, node: &str, block: &[u8]) {
        let device = device_file(&self.dev, node);
        let has_block = || std::fs::read(&device).unwrap().chunks(BLOCK).any(|it| it == block);
        assert!(wait_until(WHOLE_BOUND, has_block), "{node} lacks the block");
    }

    fn wait_for_three_replicas(&self) {
        let is_whole = || settled_hosts(&self.dev, "demo").is_some_and(|hosts| hosts.len() == 3);
        assert!(wait_until(WHOLE_BOUND, is_whole), "{}", self.volume());
    }

    /// Starts a guest that reads `bytes` bytes at `AT`.
    fn read(&self, bytes: usize) -> Read {
        let mut guest = None;
        let is_connected = wait_until(WHOLE_BOUND, || {
            guest = Connection::open(&self.dev.socket(), "demo").ok();
            guest.is_some()
        });
        assert!(is_connected);
        Read::by(guest.unwrap(), bytes)
    }

    /// Checks that `read` is still blocked after `seconds`, and that `guest-waits` names the node of the good copy.
    #[track_caller]
    fn expect_blocked(&self, read: Read, seconds: u64) -> Read {
        let mut status = Value::Null;
        let is_reported = wait_until(WHOLE_BOUND, || {
            status = json(&self.dev, &["status"]);
            let wait = &status["waits"][0];
            let names_device = wait["message"].as_str().is_some_and(|it| it.contains(LATE));
            read.0.is_finished() || (names_device && wait["waited_ms"].as_u64() >= Some(seconds * 1000))
        });
        if read.0.is_finished() {
            panic!(
                "the read has not waited: {:?}",
                read.0.join().unwrap().map(|data| data.len())
            );
        }
        assert!(is_reported, "{status}");
        says(&self.dev, 0, "volume show demo", "Bring the device back online");
        read
    }
}

/// Returns a cluster in which `FAULTY` and `LATE` have acknowledged `new`, and the disk of `FAULTY` has then returned
/// to its state with `old`. All but `LATE` run again, and the returned read waits.
fn with_reverted_disk(old: &[u8], new: &[u8]) -> (Cluster, Read) {
    let (mut cluster, mut guest) = Cluster::start(&[], old);
    cluster.eject_behind(&mut guest);
    let (device, image) = (device_file(&cluster.dev, FAULTY), cluster.dev.path().join("image"));
    freeze(cluster.dev.pid(FAULTY));
    copy(&device, &image);
    resume(cluster.dev.pid(FAULTY));
    for (offset, block) in (AT..).step_by(BLOCK).zip(new.chunks(BLOCK)) {
        guest.write(offset, block);
    }
    std::thread::sleep(COMMITS_STORED_AFTER);

    cluster.kill(&["export", FAULTY, LATE]);
    std::fs::rename(image, device).unwrap();
    cluster.restart(&[FAULTY]);
    drop(Runbook::of(&cluster.dev).sees("device-lost-writes"));
    cluster.restart(&[BEHIND, "export"]);
    let read = cluster.expect_blocked(cluster.read(new.len()), 5);
    (cluster, read)
}

#[test]
fn a_reverted_disk_does_not_overwrite_the_good_replica() {
    let (old, new) = (content(1, 200), content(2, 200));
    let (mut cluster, read) = with_reverted_disk(&old, &new);
    let wait = &cluster.volume()["health"]["replica_waits"][0];
    assert!(
        wait["cause"] == "lost_commits" && wait["needs_operator"] == true,
        "{wait}"
    );

    cluster.restart(&[LATE]);
    read.expect(&new);
    cluster.wait_for_three_replicas();
    for node in [FAULTY, BEHIND] {
        cluster.wait_for_block(node, &new[..BLOCK]);
    }
    cluster.read(new.len()).expect(&new);
    says(
        &cluster.dev,
        6,
        "volume adopt demo --accept-loss --yes",
        "no loss to accept",
    );
}

#[test]
fn accepting_data_loss_unblocks_reads_after_a_disk_reverts_to_old_contents() {
    let (old, new) = (content(1, 200), content(2, 200));
    let (mut cluster, read) = with_reverted_disk(&old, &new);
    let seen = Runbook::of(&cluster.dev).sees("writes-missing");
    let question = ends(&cluster.dev, 6, "volume adopt demo --accept-loss");
    assert!(question.contains("any block") && question.contains(LATE), "{question}");
    assert!(!read.0.is_finished());

    seen.follow(|| ());
    read.expect(&old);
    assert_eq!(events(&cluster.dev).get("loss-accepted"), Some(&1));

    // The writes that were given up do not reappear.
    cluster.restart(&[LATE]);
    cluster.wait_for_three_replicas();
    cluster.kill(&[FAULTY]);
    cluster.read(old.len()).expect(&old);
}

/// Returns a cluster in which `FAULTY` and `LATE` have acknowledged `new` just before a power failure, and a bit of it
/// has then flipped on `FAULTY`. All but `LATE` run again.
fn with_damaged_last_commit(args: &[&str], old: &[u8], new: &[u8]) -> Cluster {
    let (mut cluster, mut guest) = Cluster::start(args, old);
    freeze(cluster.dev.pid(BEHIND));
    guest.write(AT, new);
    cluster.kill(&[FAULTY, LATE, BEHIND, "export", "meta-1"]);
    rot(&device_file(&cluster.dev, FAULTY), &[new]);
    cluster.restart(&["meta-1", FAULTY, BEHIND, "export"]);
    cluster
}

#[test]
fn a_flipped_bit_in_the_last_commit_does_not_undo_the_write() {
    let (old, new) = (content(1, 1), content(2, 1));
    let mut cluster = with_damaged_last_commit(&[], &old, &new);
    let read = cluster.expect_blocked(cluster.read(BLOCK), 5);
    let wait = &cluster.volume()["health"]["replica_waits"][0];
    assert!(
        wait["needs_operator"] == false && wait["ranges"][0]["offset_bytes"] == AT,
        "{wait}"
    );

    cluster.restart(&[LATE]);
    read.expect(&new);
    wait_healthy(&cluster.dev);
    cluster.wait_for_block(BEHIND, &new);
    assert_eq!(events(&cluster.dev).get("wait-timed-out"), None);
}

#[test]
fn in_doubt_write_is_discarded_after_timeout_and_saved_to_a_file_when_its_node_returns() {
    let (old, new) = (content(1, 1), content(2, 1));
    let mut cluster = with_damaged_last_commit(&["--rebuild-after", "20s"], &old, &new);
    cluster.read(BLOCK).expect(&old);
    let listed = ends(&cluster.dev, 0, "events --all");
    let event = listed.lines().find(|line| line.contains("no longer waits for"));
    let names_all = |line: &str| {
        ["`demo`", LATE, "4 KiB at offset 65536"]
            .iter()
            .all(|it| line.contains(it))
    };
    assert!(event.is_some_and(names_all), "{listed}");
    let only_lacks_a_node = || {
        let problems = json(&cluster.dev, &["status"])["problems"].clone();
        let is_expected = |it: &Value| {
            ["node-down", "volumes-degraded", "no-spare"]
                .iter()
                .any(|code| it["code"] == *code)
        };
        problems.as_array().is_some_and(|all| all.iter().all(is_expected))
    };
    assert!(
        wait_until(WHOLE_BOUND, only_lacks_a_node),
        "{}",
        json(&cluster.dev, &["status"])
    );

    cluster.restart(&[LATE]);
    cluster.wait_for_three_replicas();
    cluster.read(BLOCK).expect(&old);

    // The device has brought the write back, and its node has saved it before the resync.
    let problem = Runbook::of(&cluster.dev).sees("newer-replica").problem;
    assert!(problem["message"].as_str().is_some_and(names_all), "{problem}");
    let directory = cluster.volume()["health"]["late_writes"][0]["directory"].clone();
    let file = std::fs::read_dir(directory.as_str().unwrap())
        .unwrap()
        .next()
        .unwrap()
        .unwrap();
    assert!(file.file_name().to_string_lossy().starts_with(&format!("{AT}-")));
    assert!(std::fs::read(file.path()).unwrap() == new);
    says(
        &cluster.dev,
        0,
        "volume adopt demo --accept-loss --yes",
        "until you delete them",
    );
    wait_healthy(&cluster.dev);
}

#[test]
fn a_damaged_write_that_was_never_acknowledged_does_not_destroy_its_block() {
    let (old, new) = (content(1, 1), content(2, 1));
    let (mut cluster, mut guest) = Cluster::start(&[], &old);
    for node in [LATE, BEHIND] {
        freeze(cluster.dev.pid(node));
    }
    guest
        .submit(Command::Write { fua: true }, AT, BLOCK as u32, &new)
        .unwrap();
    cluster.wait_for_block(FAULTY, &new);
    cluster.kill(&["export", LATE, BEHIND]);
    rot(&device_file(&cluster.dev, FAULTY), &[&new]);

    cluster.restart(&[LATE, BEHIND]);
    assert!(wait_until(
        WHOLE_BOUND,
        || json(&cluster.dev, &["status"])["devices_up"] == 3
    ));
    cluster.restart(&["export"]);
    cluster.read(BLOCK).expect(&old);
    wait_healthy(&cluster.dev);
    cluster.read(BLOCK).expect(&old);
}

#[test]
fn read_of_corrupt_block_waits_while_the_node_with_the_good_replica_restarts() {
    let (old, new) = (content(1, 1), content(2, 1));
    let (mut cluster, mut guest) = Cluster::start(&[], &old);
    cluster.eject_behind(&mut guest);
    guest.write(AT, &new);
    rot(&device_file(&cluster.dev, FAULTY), &[&new]);

    cluster.kill(&[LATE]);
    cluster.restart(&[BEHIND]);
    // The rebuild of `BEHIND` gives up on the block after 10 s, and the read must outlast that.
    let read = cluster.expect_blocked(Read::by(guest, BLOCK), 25);
    cluster.restart(&[LATE]);
    read.expect(&new);
    cluster.wait_for_three_replicas();
    assert_eq!(events(&cluster.dev).get("guest-errors"), None);
}

#[test]
fn volume_continues_from_a_lagging_survivor_after_two_devices_are_declared_lost() {
    let (old, new) = (content(1, 200), content(2, 200));
    let (mut cluster, mut guest) = Cluster::start(&[], &old);
    let replicas = cluster.volume()["placement"]["groups"][0]["in_sync"].clone();
    let lost = [FAULTY, LATE].map(|node| {
        let replica = replicas.as_array().unwrap().iter().find(|it| it["host"] == node);
        replica.unwrap()["device"].as_str().unwrap()[..8].to_string()
    });
    let adopt = format!("volume adopt demo --accept-loss --lost {} --lost {}", lost[0], lost[1]);
    says(&cluster.dev, 6, &format!("{adopt} --yes"), "can't be declared lost");

    // A frozen node is ejected only after seconds, so `BEHIND` stays in sync without the write.
    freeze(cluster.dev.pid(BEHIND));
    guest.write(AT, &new);
    cluster.kill(&[FAULTY, LATE, BEHIND]);
    cluster.restart(&[BEHIND]);
    let blocked = Read::by(guest, new.len());
    let is_asked = || {
        let said = process::run(&mut cluster.dev.cairn(&Vec::from_iter(adopt.split(' '))));
        said.err.contains("--yes")
    };
    assert!(wait_until(WHOLE_BOUND, is_asked), "{}", cluster.volume());
    says(&cluster.dev, 6, "volume adopt demo --accept-loss --yes", &lost[0]);
    assert!(!blocked.0.is_finished());

    says(&cluster.dev, 0, &format!("{adopt} --yes"), "restart its guest");
    assert!(blocked.0.join().unwrap().is_err(), "the old guest has read older data");
    cluster.read(old.len()).expect(&old);
    assert_eq!(events(&cluster.dev).get("loss-accepted"), Some(&2));

    // The writes that were given up do not reappear.
    cluster.restart(&[FAULTY, LATE]);
    cluster.wait_for_three_replicas();
    cluster.kill(&[BEHIND]);
    cluster.read(old.len()).expect(&old);
}
