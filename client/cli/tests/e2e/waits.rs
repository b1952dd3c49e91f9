//! A guest that waits is a problem, with its reason (promise 9).

use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::wait::wait_until;

use crate::support::cluster::{WHOLE_BOUND, events, json, metric, wait_healthy};
use crate::support::runbook::Runbook;
use crate::support::start;

#[test]
fn status_names_volume_of_blocked_guest_until_io_completes() {
    let mut dev = start(&["stuck:8M", "idle:8M"]);
    let mut nbd = Connection::open(&dev.socket(), "stuck").unwrap();
    nbd.write(0, &[1; 4096]);
    for node in ["node-2", "node-3"] {
        dev.kill(node);
    }
    let guest = std::thread::spawn(move || nbd.write(0, &[2; 4096]));

    assert!(wait_until(WHOLE_BOUND, || json(&dev, &["status"])["waits"][0].is_object()));
    let waits = json(&dev, &["status"])["waits"].clone();
    assert!(
        waits[0]["volume"] == "stuck" && waits[0]["reason"] == "replicas",
        "{waits}"
    );
    assert!(
        waits[0]["waited_ms"].as_u64() >= Some(5000) && waits[1].is_null(),
        "{waits}"
    );
    let checked = run(&mut dev.cairn(&["status", "--check"]));
    let problem = "guest-waits: guest I/O on volume `stuck` has been blocked";
    assert!(
        !checked.status.success() && checked.out.contains(problem),
        "{checked:?}"
    );
    let shown = run(&mut dev.cairn(&["volume", "show", "stuck"])).expect_success();
    assert!(shown.out.contains("s, waiting for enough replicas"), "{shown:?}");
    assert!(wait_until(WHOLE_BOUND, || events(&dev).get("guest-waits") == Some(&1)));
    let waiting = |meta| metric(&dev, meta, "cairn_meta_volumes_waiting");
    let waiting = || ["meta-1", "meta-2", "meta-3"].into_iter().map(waiting).sum::<f64>();
    assert!(wait_until(WHOLE_BOUND, || waiting() == 1.0));

    Runbook::of(&dev).sees("guest-waits").on("node-2 node-3").follow(|| ());
    guest.join().unwrap();
    wait_healthy(&dev);
    assert!(json(&dev, &["status"])["waits"][0].is_null());
}
