//! Exports report to the metadata servers.

use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{is_running, signal};
use cairn_testkit::wait::{busy_wait_until, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use crate::support::cluster::{WHOLE_BOUND, ends, is_held, json, leader, says, wait_healthy};
use crate::support::export::Export;
use crate::support::runbook::Runbook;
use crate::support::start;

fn exports(dev: &Dev) -> Value {
    json(dev, &["export", "list"])["exports"].take()
}

#[track_caller]
fn wait_state(dev: &Dev, index: usize, state: &str) -> String {
    assert!(
        wait_until(WHOLE_BOUND, || exports(dev)[index]["state"] == state),
        "{}",
        exports(dev)
    );
    exports(dev)[index]["name"].as_str().unwrap().to_string()
}

#[test]
fn down_export_with_guest_is_reported_until_restart_guest_move_or_removal() {
    let mut dev = start(&["vm1:16M"]);
    let name = wait_state(&dev, 0, "up");
    each_process_has_its_version(&dev);
    ends(&dev, 0, &format!("explain stop {name}"));
    let mut guest = Connection::open(&dev.socket(), "vm1:web").unwrap();
    guest.write(0, &[7; 4096]);
    says(
        &dev,
        6,
        &format!("explain stop {name}"),
        "guests that would lose their disk  vm1: ",
    );
    says(&dev, 6, &format!("export remove {name}"), "is still up");
    says(&dev, 3, "export remove nobody", "export `nobody` not found");
    says(&dev, 3, "explain stop nobody", "node or export `nobody` not found");

    // An orderly stop leaves no attachment that could tell of the guest.
    let pid = dev.pid("export");
    signal(pid, Signal::TERM);
    assert!(wait_until(WHOLE_BOUND, || !is_running(pid) && !is_held(&dev, "vm1")));
    let seen = Runbook::of(&dev).sees("export-down");
    assert_eq!(seen.subject(), name);
    says(&dev, 8, "status --check", "guests can't access `vm1`");
    a_new_leader_never_says_that_all_is_well(&mut dev);
    seen.on("export").follow(|| ());
    assert_eq!((wait_state(&dev, 0, "up"), &exports(&dev)[1]), (name, &Value::Null));

    // The guest has sent nothing to the new run, and still depends on it.
    dev.kill("export");
    let _ = Runbook::of(&dev).sees("export-down");
    let socket = dev.path().join("other.sock");
    let other = Export::start(dev.cairn(&["serve", "export", "--nbd-unix"]).arg(&socket));
    let mut moved = Connection::open(&socket, "vm1:web").unwrap();
    moved.write(0, &[8; 4096]);
    wait_healthy(&dev);
    wait_state(&dev, 0, "down");

    let second = wait_state(&dev, 1, "up");
    drop(other);
    assert_eq!(Runbook::of(&dev).sees("export-down").subject(), second);
    ends(&dev, 0, &format!("export remove {second}"));
    assert!(!ends(&dev, 0, "status").contains("export-down"));
    says(&dev, 0, "events", &format!("export `{second}` removed"));
    ends(&dev, 0, "access revoke export --yes");
    says(&dev, 0, "export list", "no exports");
}

#[test]
fn explain_stop_includes_guests_on_the_nodes_host() {
    let mut dev = start(&["vm1:16M"]);
    let host = wait_state(&dev, 0, "up");
    let mut line = dev.kill("node-3");
    line.args.extend(["--host".into(), host.clone().into()]);
    dev.restart("node-3", &line);
    assert!(wait_until(
        WHOLE_BOUND,
        || json(&dev, &["node", "show", "node-3"])["location"]["host"] == host
    ));
    let mut guest = Connection::open(&dev.socket(), "vm1:web").unwrap();
    guest.write(0, &[7; 4096]);
    wait_healthy(&dev);
    ends(&dev, 0, "explain stop node-1");
    says(
        &dev,
        6,
        "explain stop node-3",
        "the guests (VMs) using 1 volume would lose access",
    );
    assert_eq!(
        json(&dev, &["explain", "stop", "node-1", &host])["stopped"]["names"][0],
        "vm1"
    );
    drop(guest);
    assert!(wait_until(
        WHOLE_BOUND,
        || json(&dev, &["explain", "stop", "node-3"])["guest_count"] == 0
    ));
}

fn each_process_has_its_version(dev: &Dev) {
    let version = ends(dev, 0, "--version");
    for (noun, count) in [("meta", 3), ("node", 3), ("export", 1)] {
        let table = ends(dev, 0, &format!("{noun} list"));
        assert_eq!(
            table.matches(version.trim().strip_prefix("cairn ").unwrap()).count(),
            count,
            "{table}"
        );
    }
}

fn a_new_leader_never_says_that_all_is_well(dev: &mut Dev) {
    let leader = leader(dev);
    let line = dev.kill(&leader);
    dev.restart(&leader, &line);
    assert!(busy_wait_until(WHOLE_BOUND, || {
        let status = json(dev, &["status"]);
        assert_ne!(status["state"], "healthy", "{status}");
        status["problems"].to_string().contains("export-down")
    }));
}
