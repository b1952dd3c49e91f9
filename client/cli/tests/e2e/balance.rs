//! An operator adds nodes, and the cluster uses them.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::stamped::{BLOCK, Stamped};
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use crate::support::cluster::{ends, events, json, leader, metric, says, settled_hosts, wait_healthy};
use crate::support::runbook::Runbook;
use crate::support::{cairn, noise, start_with};

const MIB: u64 = 1 << 20;
const ENOSPC: u32 = 28;
const BALANCE_BOUND: Duration = Duration::from_secs(400);

pub(crate) fn grow(dev: &Dev, nodes: u8, size: &str) {
    ends(
        dev,
        0,
        &format!(
            "dev --dir {} --nodes {nodes} --device-size {size}",
            dev.path().display()
        ),
    );
}

#[track_caller]
fn wait(dev: &Dev, holds: impl FnMut() -> bool) {
    let report = || {
        ["status", "explain heal", "device list"]
            .map(|line| ends(dev, 0, line))
            .join("\n")
    };
    assert!(wait_until(BALANCE_BOUND, holds), "{}", report());
}

fn pool(dev: &Dev) -> Value {
    json(dev, &["balance", "status"])["pools"][0].take()
}

/// Used bytes and capacity, in the order of the nodes.
fn devices(dev: &Dev) -> Vec<[f64; 2]> {
    let listed = json(dev, &["device", "list"]);
    let all = listed["devices"].as_array().into_iter().flatten();
    all.map(|it| ["used_bytes", "capacity_bytes"].map(|key| it[key].as_f64().unwrap()))
        .collect()
}

fn levels(dev: &Dev) -> Vec<f64> {
    devices(dev)
        .iter()
        .map(|[used, capacity]| (used / capacity * 1000.0).round() / 10.0)
        .collect()
}

fn moves(dev: &Dev) -> usize {
    events(dev).get("moving").copied().unwrap_or(0)
}

/// Writes all over a volume until it is told to check it.
struct Guest(mpsc::Sender<()>, JoinHandle<()>);

impl Guest {
    fn check(self) {
        drop(self.0);
        self.1.join().unwrap();
    }
}

/// Three nodes with devices of 2 GiB at 70 %, and three more that were just added.
fn grown_cluster() -> (Dev, Guest) {
    let dev = start_with(DevOptions::new(cairn()).volumes(&["demo:1424M"]).device_size("2G"));
    let mut nbd = Connection::open(&dev.socket(), "demo").unwrap();
    let mut blocks = Stamped::new(0, 1424 * MIB / BLOCK, 1);
    blocks.write_all(&mut nbd).unwrap();
    wait(&dev, || levels(&dev).iter().all(|level| (69.0..73.0).contains(level)));
    let (stop, stopped) = mpsc::channel();
    let writer = thread::spawn(move || {
        while stopped.recv_timeout(Duration::from_millis(40)) == Err(RecvTimeoutError::Timeout) {
            blocks.step(&mut nbd).unwrap();
        }
        blocks.check(&mut nbd);
    });
    grow(&dev, 6, "2G");
    (dev, Guest(stop, writer))
}

fn wait_balanced(dev: &Dev) {
    wait(dev, || {
        let levels = levels(dev);
        pool(dev)["balance"] == "balanced"
            && levels.len() == 6
            && levels.iter().all(|a| levels.iter().all(|b| a - b <= 10.0))
    });
}

/// A replica leaves only in the change that admits another one, unless its node was killed.
fn assert_no_move_has_cost_a_replica(dev: &Dev, killed: &[&str]) {
    let listed = json(dev, &["events", "--limit", "1000"]);
    let of_kind = |kind: &'static str| {
        listed["events"]
            .as_array()
            .unwrap()
            .iter()
            .filter(move |it| it["kind"] == kind)
    };
    assert!(
        listed["events"][0]["id"] == 1 && of_kind("ejected").count() >= 10,
        "{listed}"
    );
    for ejected in of_kind("ejected") {
        let is_replaced = ejected["cause"] == "the replica was moved to another device"
            && of_kind("admitted").any(|it| it["unix_ms"] == ejected["unix_ms"]);
        assert!(
            is_replaced || killed.iter().any(|node| ejected["message"].to_string().contains(node)),
            "{ejected}"
        );
    }
}

#[test]
fn new_nodes_fill_with_near_minimal_data_movement_and_drain_moves_replicas_back() {
    let (dev, guest) = grown_cluster();
    wait_balanced(&dev);
    let count = moves(&dev);
    let least = devices(&dev)[3..].iter().map(|[used, _]| used).sum::<f64>();
    let moved: f64 = (1..=6)
        .map(|node| metric(&dev, &format!("node-{node}"), "cairn_node_copied_bytes_total"))
        .sum();
    assert!(
        (0.9..=1.2).contains(&(moved / least)),
        "{moved} bytes have moved, and {least} had to"
    );
    assert!(!wait_until(Duration::from_secs(15), || moves(&dev) > count));
    println!(
        "{count} moves, {:.2} times the least bytes, levels {:?}",
        moved / least,
        levels(&dev)
    );

    (4..=6).for_each(|node| drop(ends(&dev, 0, &format!("node drain node-{node} --yes"))));
    wait(&dev, || {
        settled_hosts(&dev, "demo").is_some_and(|hosts| hosts.iter().eq(["node-1", "node-2", "node-3"]))
    });
    assert_no_move_has_cost_a_replica(&dev, &[]);
    guest.check();
}

#[test]
fn balancing_completes_despite_killed_nodes_and_leaders() {
    let (mut dev, guest) = grown_cluster();
    let killed = ["node-4", "node-1"];
    for node in killed {
        wait(&dev, || pool(&dev)["balance"] == "moving");
        let leader = leader(&dev);
        let lines = [node, &leader].map(|part| (part, dev.kill(part)));
        wait(&dev, || {
            json(&dev, &["status"])["problems"].to_string().contains("node-down")
        });
        lines.iter().for_each(|(part, line)| dev.restart(part, line));
        wait(&dev, || json(&dev, &["status"])["devices_up"] == 6);
    }
    wait_balanced(&dev);
    println!("{} moves, levels {:?}", moves(&dev), levels(&dev));
    assert_no_move_has_cost_a_replica(&dev, &killed);
    guest.check();
}

#[test]
fn grown_volumes_fill_unequal_devices_to_capacity_reported_by_status() {
    let options = DevOptions::new(cairn()).volumes(&["a:64M", "b:256M"]).device_size("1G");
    let dev = start_with(options.args(&["--metas", "1"]));
    says(&dev, 0, "volume resize a 4G", "of this volume will fit");
    grow(&dev, 4, "512M");
    grow(&dev, 5, "3G");
    says(&dev, 0, "volume resize b 100G", "warning: overcommit limit exceeded");
    // The large device can take only one replica of each block. The others share the two that are left.
    let allowed = devices(&dev)[..4].iter().map(|[_, capacity]| capacity).sum::<f64>() / 2.0;
    wait(&dev, || pool(&dev)["medium"] == "file");
    let writable = || json(&dev, &["status"])["pools"][0]["writable_bytes"].as_f64().unwrap();
    let mut guests = ["a", "b"].map(|name| Connection::open(&dev.socket(), name).unwrap());
    let data = noise(7, MIB as usize);
    let mut written = 0;
    let mut promises = vec![(0, writable())];
    let error = loop {
        if let Err(error) = guests[written as usize % 2]
            .try_write(written / 2 * MIB, &data)
            .unwrap()
        {
            break error;
        }
        written += 1;
        if [512, 896, 1152, 1280, 1408, 1472, 1536, 1600].contains(&written) {
            let reported = |name| {
                json(&dev, &["volume", "show", name])["used_bytes"]
                    .as_u64()
                    .unwrap_or(0)
            };
            wait(&dev, || reported("a") + reported("b") >= written * MIB);
            let works = || matches!(pool(&dev)["balance"].as_str(), Some("moving" | "waiting" | "freeing"));
            wait(&dev, || !wait_until(Duration::from_secs(4), works));
            promises.extend((written < 1000).then(|| (written, writable())));
        }
    };
    let share = (written * MIB) as f64 / allowed;
    let truths = Vec::from_iter(
        promises
            .iter()
            .map(|(then, writable)| ((written - then) * MIB) as f64 / writable),
    );
    println!(
        "ENOSPC at {share:.2} of what the hosts allow; written / writable {truths:.2?}; levels {:?}",
        levels(&dev)
    );
    assert!(error == ENOSPC && share > 0.85 && truths.iter().all(|truth| (0.9..=1.1).contains(truth)));
    wait(&dev, || ends(&dev, 0, "status").contains("pool-full"));
}

/// Copies are compressed within seconds, and the guest's writes only after an hour (rule L3).
#[test]
fn balancing_of_compressible_data_converges() {
    let options = DevOptions::new(cairn()).volumes(&["v:128M"]).device_size("768M");
    let dev = start_with(options.args(&["--metas", "1"]));
    ends(&dev, 0, "volume resize v 1536M");
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    (0..448).for_each(|mib| guest.write(mib * MIB, &vec![1; MIB as usize]));
    wait(&dev, || levels(&dev).iter().all(|level| *level > 55.0));
    grow(&dev, 6, "768M");
    wait_balanced(&dev);
    let replicas = 3 * 24;
    assert!(moves(&dev) <= 2 * replicas, "{} moves", moves(&dev));
}

#[test]
fn continuous_writes_to_thin_volume_use_added_nodes_without_enospc() {
    let options = DevOptions::new(cairn()).volumes(&["v:128M"]).device_size("768M");
    let dev = start_with(options.args(&["--metas", "1"]));
    ends(&dev, 0, "volume resize v 1536M");
    // Compressed, this data would fill no device.
    ends(&dev, 0, "volume set v --compression off");
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    let mut write = |mib: u64| {
        let result = guest.try_write(mib * MIB, &vec![mib as u8 | 1; MIB as usize]).unwrap();
        assert_eq!(result, Ok(()), "after {mib} MiB, at the levels {:?}", levels(&dev));
    };
    (0..448).for_each(&mut write);
    wait(&dev, || levels(&dev).iter().all(|level| *level > 55.0));
    grow(&dev, 6, "768M");
    wait_balanced(&dev);
    let allowed = devices(&dev).iter().map(|[_, capacity]| capacity).sum::<f64>() / 3.0;
    let end = (allowed * 0.85 / MIB as f64).ceil() as u64;
    (448..end).for_each(write);
    for mib in (0..end).step_by(16) {
        assert!(guest.read(mib * MIB, 4096) == [mib as u8 | 1; 4096], "at {mib} MiB");
    }
}

#[test]
fn a_write_to_a_full_device_waits_for_the_move_that_makes_room() {
    let options = DevOptions::new(cairn()).volumes(&["v:64M"]).device_size("256M");
    let dev = start_with(options.args(&["--metas", "1", "--nodes", "1"]));
    ends(&dev, 0, "volume resize v 384M");
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    let mut write = |mib: u64| guest.try_write(mib * MIB, &noise(7, MIB as usize)).unwrap();
    let full_at = (0..).find(|mib| write(*mib).is_err()).unwrap();
    grow(&dev, 2, "256M");
    // The new device takes no replica in its first seconds.
    assert!(wait_until(BALANCE_BOUND, || levels(&dev).len() == 2));
    (full_at..384).for_each(|mib| assert_eq!(write(mib), Ok(()), "after {mib} MiB"));
}

#[test]
fn replicas_follow_their_profile_and_bad_input_is_refused() {
    let dev = start_with(
        DevOptions::new(cairn())
            .volumes(&[])
            .args(&["--metas", "1", "--nodes", "4"]),
    );
    let device = json(&dev, &["node", "show", "node-4"])["devices"][0]["uuid"]
        .as_str()
        .unwrap()
        .to_string();
    says(
        &dev,
        2,
        &format!("device set {device} --weight 101"),
        "must be 0 to 100",
    );
    says(
        &dev,
        6,
        "profile create gold --medium nvme",
        "4 are of a different medium",
    );
    says(
        &dev,
        3,
        "volume create v 64M --profile gold",
        "profile `gold` not found",
    );
    ends(&dev, 0, "setting set on-overcommit refuse");
    says(
        &dev,
        6,
        "volume create v 200TiB",
        "600.0 TiB of provisioned space, more than 4 times",
    );
    for node in 1..=3 {
        says(&dev, 6, "profile create gold --label tier=gold", "without the labels");
        ends(&dev, 0, &format!("node set node-{node} --label tier=gold"));
    }
    ends(&dev, 0, "profile create gold --label tier=gold");
    ends(&dev, 0, "volume create v 128M --profile gold");
    ends(&dev, 0, "volume create v 128M --profile gold --if-missing");
    says(&dev, 6, "volume resize v 6G", "--force");
    says(&dev, 6, "profile delete gold", "--no-profile");
    let is_on = |nodes: [&str; 3]| settled_hosts(&dev, "v").is_some_and(|hosts| hosts.iter().eq(nodes));
    assert!(is_on(["node-1", "node-2", "node-3"]));
    let mut blocks = Stamped::new(63 * MIB / BLOCK, 512, 1);
    blocks
        .write_all(&mut Connection::open(&dev.socket(), "v").unwrap())
        .unwrap();

    ends(&dev, 0, &format!("device set {device} --weight 0"));
    ends(&dev, 0, "node set node-4 --label tier=gold");
    ends(&dev, 0, "node set node-1 --remove-label tier");
    wait(&dev, || ends(&dev, 0, "status").contains("replicas-misplaced"));
    ends(&dev, 0, "balance pause");
    for reason in ["no-place", "paused"] {
        let first = json(&dev, &["explain", "heal", "v"])["replicas"][0].take();
        assert!(first["reason"] == reason && first["node"] == "node-1", "{first}");
        let hint = first["advice"].as_str().unwrap().split('`').nth(1).unwrap();
        ends(&dev, 0, hint.strip_prefix("cairn ").unwrap());
    }
    wait(&dev, || is_on(["node-2", "node-3", "node-4"]));
    wait_healthy(&dev);
    blocks.check(&mut Connection::open(&dev.socket(), "v").unwrap());
    ends(&dev, 0, "node set node-2 --remove-label tier");
    Runbook::of(&dev)
        .sees("replicas-misplaced")
        .with("NODE", "node-2")
        .with("LABEL", "tier=gold")
        .follow(|| ());
    says(&dev, 0, "volume resize v 6G --force", "warning");
    ends(&dev, 0, "volume set v --no-profile");
    ends(&dev, 0, "profile delete gold");
}
