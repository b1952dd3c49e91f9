//! The number of replicas of a volume changes while its guest writes.

use std::sync::atomic::{AtomicBool, Ordering};

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{freeze, resume, run};
use cairn_testkit::rng::Rng;
use cairn_testkit::stamped::Stamped;
use cairn_testkit::wait::wait_until;

use crate::damage::rot;
use crate::support::cluster::{
    WHOLE_BOUND, assert_on_device, device_file, ends, is_held, json, leader, says, settled_hosts, wait_healthy,
};
use crate::support::runbook::Runbook;
use crate::support::{cairn, start, start_with};

const BLOCKS: u64 = 200;

/// Ends the guest's loop, also if the test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Repeats `volume set` until it succeeds. A lowering is refused while a restarted node still counts as down.
#[track_caller]
fn set_replicas(dev: &Dev, volume: &str, replicas: usize) {
    let mut last = None;
    let is_set = wait_until(WHOLE_BOUND, || {
        let mut command = dev.cairn(&["volume", "set", volume, "--replicas", &replicas.to_string()]);
        last.insert(run(&mut command)).status.success()
    });
    assert!(is_set, "{last:?}");
}

/// Waits until the change has finished, and the volume is on exactly `replicas` hosts.
#[track_caller]
fn wait_replicas(dev: &Dev, volume: &str, replicas: usize) {
    let show = || json(dev, &["volume", "show", volume]);
    let has_finished = wait_until(WHOLE_BOUND, || {
        let shown = show();
        let is_set = shown["replicas"] == replicas && shown["write_quorum"] == replicas / 2 + 1;
        let is_placed = || settled_hosts(dev, volume).is_some_and(|hosts| hosts.len() == replicas);
        is_set && shown["replica_change"].is_null() && is_placed()
    });
    assert!(has_finished, "{}\n{}", show(), json(dev, &["explain", "heal"]));
}

fn restart(dev: &mut Dev, part: &str) {
    let line = dev.kill(part);
    dev.restart(part, &line);
}

#[test]
fn replica_count_changes_under_checked_writes_while_nodes_and_leaders_are_killed() {
    let mut dev = start_with(DevOptions::new(cairn()).volumes(&["demo:8M"]).args(&["--metas", "3"]));
    ends(&dev, 0, "volume create vm 8MiB --replicas 1");
    let mut nbd = Connection::open(&dev.socket(), "vm").unwrap();
    let mut region = Stamped::new(0, BLOCKS, 1);
    region.write_all(&mut nbd).unwrap();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                (0..20).for_each(|_| region.step(&mut nbd).unwrap());
                region.check(&mut nbd);
                // The pause keeps the load low. Nothing depends on its length.
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
        });
        for (replicas, node) in [(3, "node-1"), (2, "node-2"), (3, "node-3")] {
            set_replicas(&dev, "vm", replicas);
            let leader = leader(&dev);
            restart(&mut dev, &leader);
            restart(&mut dev, node);
            wait_replicas(&dev, "vm", replicas);
        }
    });
    wait_healthy(&dev);
    region.check(&mut nbd);
    for node in ["node-1", "node-2", "node-3"] {
        assert_on_device(&dev, node, &mut nbd, 0..BLOCKS);
    }
    // The volume now outlives the loss of any node.
    dev.kill("node-1");
    region.write_all(&mut nbd).unwrap();
    region.check(&mut nbd);
}

#[test]
fn detached_volume_with_too_few_replicas_is_reported_and_adopts_profile_replica_count() {
    let dev = start(&["demo:8M"]);
    ends(&dev, 0, "volume create vm 8MiB --replicas 1");
    let mut region = Stamped::new(0, BLOCKS, 2);
    region
        .write_all(&mut Connection::open(&dev.socket(), "vm").unwrap())
        .unwrap();

    let notice = Runbook::of(&dev).sees("few-replicas");
    assert_eq!(notice.subject(), "vm");
    wait_healthy(&dev);
    notice.follow(|| ());
    wait_replicas(&dev, "vm", 3);

    ends(&dev, 0, "profile create small --replicas 2");
    ends(&dev, 0, "volume set vm --profile small");
    wait_replicas(&dev, "vm", 2);
    assert!(!json(&dev, &["status"]).to_string().contains("few-replicas"));
    ends(&dev, 0, "profile set small --replicas 1");
    wait_replicas(&dev, "vm", 1);
    region.check(&mut Connection::open(&dev.socket(), "vm").unwrap());
}

#[test]
fn infeasible_or_locked_replica_change_is_refused() {
    let mut dev = start(&["demo:8M", "kept:8M"]);
    says(&dev, 6, "volume set demo --replicas 4", "but the cluster has 3");
    says(
        &dev,
        2,
        "volume set demo --replicas 2 --profile p",
        "cannot be used with",
    );
    ends(&dev, 0, "snapshot create kept@s");
    ends(&dev, 0, "snapshot lock kept@s --until 1d");
    let locked = run(&mut dev.cairn(&["volume", "set", "kept", "--replicas", "2"]));
    assert!(
        !locked.status.success() && locked.err.contains("can't be lowered"),
        "{locked:?}"
    );

    for node in ["node-2", "node-3"] {
        dev.kill(node);
        let is_noticed = || json(&dev, &["status"])["problems"].to_string().contains(node);
        assert!(wait_until(WHOLE_BOUND, is_noticed));
    }
    says(&dev, 6, "volume set demo --replicas 1", "can't spare a replica");
    let shown = json(&dev, &["volume", "show", "demo"]);
    assert!(shown["replicas"] == 3 && shown["replica_change"].is_null(), "{shown}");
}

#[test]
fn fewer_replicas_lose_no_data_when_each_replica_has_a_different_corrupt_block() {
    const BLOCK: usize = 4096;
    const BYTES: usize = 64 * BLOCK;
    let mut dev = start_with(DevOptions::new(cairn()).volumes(&["demo:8M"]).args(&["--metas", "3"]));
    let mut rng = Rng::new(5);
    let mut write = |nbd: &mut Connection| {
        let mut content = vec![0; BYTES];
        rng.fill(&mut content);
        nbd.write(0, &content);
        content
    };
    // With this quorum, each device has a write when it is acknowledged.
    ends(&dev, 0, "volume create used 8MiB --replicas 3 --write-quorum 3");
    ends(&dev, 0, "volume create idle 8MiB --replicas 3 --write-quorum 3");
    let mut guest = Connection::open(&dev.socket(), "used").unwrap();
    let snapshot = write(&mut guest);
    ends(&dev, 0, "snapshot create used@s");
    let used = write(&mut guest);
    let idle = write(&mut Connection::open(&dev.socket(), "idle").unwrap());
    assert!(wait_until(WHOLE_BOUND, || !is_held(&dev, "idle")));
    // Damage in a device's last commit would look like a torn write after the restart.
    guest.write(BYTES as u64, &[1; BLOCK]);
    for (i, node) in ["node-1", "node-2", "node-3"].into_iter().enumerate() {
        let blocks = [&snapshot, &used, &idle].map(|content| &content[i * BLOCK..][..BLOCK]);
        rot(&device_file(&dev, node), &blocks);
    }

    set_replicas(&dev, "used", 1);
    set_replicas(&dev, "idle", 1);
    let leader = leader(&dev);
    restart(&mut dev, &leader);
    restart(&mut dev, "node-2");
    wait_replicas(&dev, "used", 1);
    wait_replicas(&dev, "idle", 1);
    assert!(guest.read(0, BYTES as u32) == used);
    for (name, content) in [("used@s", snapshot), ("idle", idle)] {
        let mut nbd = Connection::open(&dev.socket(), name).unwrap();
        assert!(nbd.read(0, BYTES as u32) == content, "{name}");
    }
}

#[test]
fn a_lock_cancels_a_pending_replica_count_reduction() {
    let dev = start(&["kept:8M"]);
    let mut nbd = Connection::open(&dev.socket(), "kept").unwrap();
    let mut region = Stamped::new(0, BLOCKS, 3);
    region.write_all(&mut nbd).unwrap();
    ends(&dev, 0, "snapshot create kept@s");

    freeze(dev.pid("export"));
    set_replicas(&dev, "kept", 1);
    ends(&dev, 0, "snapshot lock kept@s --until 1d");
    resume(dev.pid("export"));
    let show = || json(&dev, &["volume", "show", "kept"]);
    assert!(wait_until(WHOLE_BOUND, || show()["replica_change"].is_null()));
    assert_eq!(show()["replicas"], 3);
    says(&dev, 0, "events --all", "was cancelled, because a locked snapshot");
    region.write_all(&mut nbd).unwrap();
    wait_replicas(&dev, "kept", 3);
}

#[test]
fn clone_is_reported_while_its_origin_has_fewer_replicas() {
    let dev = start(&["demo:8M"]);
    ends(&dev, 0, "snapshot create demo@s");
    ends(&dev, 0, "volume clone demo@s vm");
    says(&dev, 0, "volume show vm", "3 replicas: met");
    says(&dev, 6, "volume set demo --replicas 1", "will have only 1 replica");
    says(&dev, 0, "volume set demo --replicas 1 --yes", "warning:");
    says(&dev, 0, "volume show vm", "3 replicas: NOT MET");
    let shown = json(&dev, &["volume", "show", "vm"]);
    assert_eq!(shown["protection"][0]["shortfalls"][0]["code"], "protection-lacking");
    let problem = Runbook::of(&dev).sees("protection-lacking");
    assert_eq!(problem.subject(), "vm");
    problem.follow(|| ());
}
