//! Volumes are created while one of three nodes is down.

use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::stamped::Stamped;
use cairn_testkit::wait::wait_until;

use crate::support::cluster::{WHOLE_BOUND, assert_on_device, json, settled_hosts, wait_healthy};
use crate::support::start;

#[test]
fn volume_is_created_on_two_of_three_nodes_and_gets_third_replica_later() {
    let mut dev = start(&["demo:8M"]);
    let line = dev.kill("node-3");
    let is_noticed = || json(&dev, &["status"])["problems"].to_string().contains("node-3");
    assert!(wait_until(WHOLE_BOUND, is_noticed));

    let said = run(&mut dev.cairn(&["volume", "create", "used", "64MiB"])).expect_success();
    assert!(said.out.contains("1 of 3 replicas missing"), "{said:?}");
    let idle = json(&dev, &["volume", "create", "idle", "64MiB"]);
    assert_eq!(idle["replicas_missing"], 1, "{idle}");
    let strict = run(&mut dev.cairn(&["volume", "create", "strict", "64MiB", "--write-quorum", "3"]));
    assert_eq!(strict.status.code(), Some(6), "{strict:?}");

    let mut nbd = Connection::open(&dev.socket(), "used").unwrap();
    let mut region = Stamped::new(0, 200, 1);
    for _ in 0..50 {
        region.step(&mut nbd).unwrap();
    }

    dev.restart("node-3", &line);
    for volume in ["used", "idle"] {
        let is_whole = || settled_hosts(&dev, volume).is_some_and(|hosts| hosts.len() == 3);
        assert!(
            wait_until(WHOLE_BOUND, is_whole),
            "{}",
            json(&dev, &["volume", "show", volume])
        );
    }
    wait_healthy(&dev);
    region.check(&mut nbd);
    assert_on_device(&dev, "node-3", &mut nbd, 0..200);
}
