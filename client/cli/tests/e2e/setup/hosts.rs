//! `cairn host`: a planned downtime, and the removal of running and dead hosts. `.ci/hosts/steps/host-life` has the
//! real systemd.

use std::fs;

use cairn_testkit::addresses::Loopback;
use cairn_testkit::nbd::Connection;
use cairn_testkit::stamped::Stamped;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use super::{Host, ends};
use crate::support::cluster::WHOLE_BOUND;
use crate::support::runbook::Runbook;

const SERVICES: [&str; 3] = ["meta", "node", "export"];

/// Returns three hosts that each run all of `SERVICES`, and have a replica of the volume `vm`.
fn cluster(network: &Loopback) -> [Host; 3] {
    let mut hosts = [1, 2, 3].map(|number| Host::new(network, number));
    let [first, others @ ..] = &mut hosts;
    first.setup("new --device disk").expect_success();
    SERVICES.into_iter().for_each(|service| first.start(service));
    for host in others {
        join(first, host, "meta,node,hypervisor", &SERVICES);
    }
    first.eventually("status --check");
    first.cairn("volume create vm 8MiB").expect_success();
    hosts
}

fn join(first: &Host, host: &mut Host, roles: &str, services: &[&'static str]) {
    let name = format!("host{}", host.ip.octets()[3]);
    first.invite(host, &name, roles);
    host.setup(&format!("join {name}.cairn --device disk")).expect_success();
    services.iter().for_each(|service| host.start(service));
    await_host(first, &name, |it| states(it) == vec!["up"; services.len()]);
}

fn states(host: &Value) -> Vec<&str> {
    let services = host["services"].as_array().into_iter().flatten();
    services.map(|service| service["state"].as_str().unwrap()).collect()
}

#[track_caller]
fn await_host(first: &Host, name: &str, holds: impl Fn(&Value) -> bool) {
    let show = || first.cairn(&format!("host show {name} --json"));
    let has_held = || serde_json::from_str(&show().out).is_ok_and(|host| holds(&host));
    assert!(wait_until(WHOLE_BOUND, has_held), "{:#?}", show());
}

fn guest_on(host: &Host) -> (Connection, Stamped) {
    let mut guest = Connection::open(&host.path("run/cairn/nbd.sock"), "vm").unwrap();
    let mut region = Stamped::new(0, 20, 1);
    region.write_all(&mut guest).unwrap();
    (guest, region)
}

/// Checks that the cluster of `first` rejects the credential of each of `services` of `removed`.
#[track_caller]
fn assert_locked_out(first: &Host, removed: &Host, services: &[&str]) {
    for service in services {
        let line = format!(
            "volume list --credential etc/cairn/{service}.cairn --meta {}:7401",
            first.ip
        );
        let ran = removed.cairn(&line);
        assert_eq!(ran.status.code(), Some(10), "{service}: {ran:#?}");
    }
}

#[test]
fn host_maintenance_suppresses_alerts_and_ends_when_the_host_has_caught_up() {
    let network = Loopback::lease();
    let [first, _second, mut third] = cluster(&network);
    let (mut guest, mut region) = guest_on(&first);
    first.eventually("host maintenance host3 1h");
    ends(first.cairn("host maintenance host2 1h"), 6, "without host `host2`");
    ends(first.cairn("host maintenance host9 1h"), 3, "`cairn host list`");

    // A loaded machine may cause other problems, such as slow commits.
    let assert_quiet = || {
        let problems = first.cairn("health list --json").out;
        for subject in ["\"subject\": \"3\"", "\"subject\": \"host3\""] {
            assert!(!problems.contains(subject), "{problems}");
        }
    };
    third.servers.clear();
    region.write_all(&mut guest).unwrap();
    await_host(&first, "host3", |host| states(host) == ["down"; 3]);
    assert_quiet();
    first.eventually("status --check");
    ends(first.cairn("status"), 0, "host host3 is in maintenance");

    SERVICES.into_iter().for_each(|service| third.start(service));
    await_host(&first, "host3", |host| {
        assert_quiet();
        host["name"] == "host3" && host["maintenance_until_unix_ms"].is_null()
    });
    ends(first.cairn("events"), 0, "the host has restarted and caught up");
    first.eventually("status --check");
    region.check(&mut guest);
}

#[test]
fn a_running_host_is_drained_and_loses_all_its_credentials() {
    let network = Loopback::lease();
    let [first, _second, third] = cluster(&network);
    let (guest, mut region) = guest_on(&third);
    ends(first.cairn("host remove host3 --yes"), 6, "still serves volume `vm`");
    drop(guest);
    await_host(&first, "host3", |host| host["volume_count"] == 0);
    let mut guest = Connection::open(&first.path("run/cairn/nbd.sock"), "vm").unwrap();
    ends(first.cairn("host remove host3 --yes"), 6, "add a host");
    ends(third.cairn("host remove host3 --yes"), 2, "on another metadata host");

    let mut fourth = Host::new(&network, 4);
    join(&first, &mut fourth, "meta,node", &["meta", "node"]);
    let needs_consent = || first.cairn("host remove host3").err.contains("Pass --yes");
    assert!(wait_until(WHOLE_BOUND, needs_consent));
    // The leader finishes the removal without the command.
    first.eventually("host remove host3 --yes --no-wait");
    let is_removed = || {
        region.write_all(&mut guest).unwrap();
        first.cairn("host show host3").status.code() == Some(3)
    };
    assert!(wait_until(WHOLE_BOUND, is_removed));
    let repeated = first.cairn("host remove host3 --yes");
    ends(repeated, 0, "host3-export, host3-node");
    assert_locked_out(&first, &third, &["node", "export"]);
    assert!(!first.cairn("access list").expect_success().out.contains("host3"));
    assert!(!first.cairn("node list").expect_success().out.contains("host3"));
    assert!(first.path("new-root-host3/host2.cairn").exists());
    region.check(&mut guest);
}

#[test]
fn removing_dead_metadata_host_reports_root_key_as_exposed_until_rotated() {
    let network = Loopback::lease();
    let [first, second, mut third] = cluster(&network);
    let (mut guest, mut region) = guest_on(&first);
    third.servers.clear();
    await_host(&first, "host3", |host| host["state"] == "down");
    // No console runs here that could update its own file during the rotation.
    for name in ["host1-console", "host2-console"] {
        if first.cairn("access list").out.contains(name) {
            first.cairn(&format!("access revoke {name} --yes")).expect_success();
        }
    }
    first.eventually("host remove host3 --yes");
    ends(first.cairn("host remove host3 --yes"), 0, "a rotation has started");
    assert!(!first.path("new-root-host3-2").exists());
    assert_locked_out(&first, &third, &["node", "export"]);
    region.write_all(&mut guest).unwrap();

    let runbook = Runbook::new(
        first.dir.path(),
        "CAIRN_CREDENTIAL",
        &first.path("etc/cairn/meta.cairn"),
    );
    let exposed = runbook.sees("root-exposed");
    assert_eq!(exposed.subject(), "host3");
    exposed.follow(|| {
        for (host, name) in [(&first, "host1"), (&second, "host2")] {
            let new = first.path(&format!("new-root-host3/{name}.cairn"));
            fs::rename(new, host.path("etc/cairn/meta.cairn")).unwrap();
        }
    });
    assert_locked_out(&first, &third, &SERVICES);

    // A successor gets the same name, although a group still lists the old node.
    drop(third);
    let mut successor = Host::new(&network, 3);
    join(&first, &mut successor, "meta,node,hypervisor", &SERVICES);
    first.eventually("status --check");
    let is_gone = || {
        let nodes = first.cairn("node list").out;
        nodes.contains("host3") && !nodes.contains("removed")
    };
    assert!(wait_until(WHOLE_BOUND, is_gone));
    region.check(&mut guest);
}
