//! Commands report what is the case, not what is usually the case.

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::process::{freeze, resume, run};
use cairn_testkit::vhost::{Client, Request};
use cairn_testkit::wait::wait_until;

use crate::support::cluster::{WHOLE_BOUND, ends, says};
use crate::support::{cairn, start_with};

fn cluster(metas: &str, nodes: &str) -> Dev {
    let options = DevOptions::new(cairn()).volumes(&["v:16M", "w:16M"]);
    start_with(options.args(&["--metas", metas, "--nodes", nodes]))
}

/// Repeats a command until it prints `text`, and returns all that it printed then.
#[track_caller]
fn wait_for_output(dev: &Dev, line: &str, text: &str) -> String {
    let mut output = String::new();
    let has_printed = wait_until(WHOLE_BOUND, || {
        let ran = run(&mut dev.cairn(&Vec::from_iter(line.split(' '))));
        output = ran.out + &ran.err;
        output.contains(text)
    });
    assert!(has_printed, "{line}: {output}");
    output
}

#[test]
fn status_reports_no_spare_device_for_rebuild_when_one_of_three_nodes_is_down() {
    let mut dev = cluster("1", "3");
    dev.kill("node-3");
    let status = wait_for_output(&dev, "status", "node-3  down");
    assert!(status.contains("no spare device to rebuild on"), "{status}");
    assert!(
        status.contains("No other device can hold the missing replicas"),
        "{status}"
    );
    says(&dev, 0, "volume show v", "no spare device to rebuild on");
    says(&dev, 0, "explain heal v", "no device can hold the replica");
}

#[test]
fn a_cut_off_metadata_server_still_reports_blocked_guest_io() {
    let mut dev = cluster("3", "1");
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    guest.write(0, b"data");
    dev.kill("meta-2");
    dev.kill("meta-3");
    let status = wait_for_output(&dev, "status", "no leader");
    assert!(status.contains("reports no blocked guest I/O"), "{status}");

    freeze(dev.pid("node-1"));
    guest.submit(Command::Read, 0, 4096, &[]).unwrap();
    let status = wait_for_output(&dev, "status", "guest I/O is blocked on 1 volume: `v` has waited");
    assert!(
        status.contains("reaches 0 of the 2 others") && !status.contains("continue"),
        "{status}"
    );
    resume(dev.pid("node-1"));
    wait_for_output(&dev, "status", "reports no blocked guest I/O");
}

#[test]
fn resize_reports_whether_guest_sees_new_size() {
    let dev = cluster("1", "1");
    let mut nbd = Connection::open(&dev.socket(), "v").unwrap();
    nbd.write(0, b"data");
    let mut vhost = Client::connect(&dev.vhost_socket("w"), 1, 1, 4096).unwrap();
    vhost.submit(0, Request::Write, 0, 4096);
    assert_eq!(vhost.wait(0, 1, WHOLE_BOUND).unwrap(), [(0, true)]);
    says(&dev, 0, "volume resize v +1M", "keeps the old size");
    wait_for_output(&dev, "volume resize v +1M", "Its guest is connected over NBD");
    wait_for_output(&dev, "volume resize w +1M", "Its guest sees the new size");
}

#[test]
fn top_does_not_show_a_frozen_export_as_idle() {
    let dev = cluster("1", "1");
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    guest.write(0, b"data");
    wait_for_output(&dev, "export list", " up ");
    assert!(!ends(&dev, 0, "top").contains("stalled"));
    freeze(dev.pid("export"));
    let top = wait_for_output(&dev, "top", "1 volume stalled or not reporting");
    assert!(top.contains("is down or frozen"), "{top}");
    says(&dev, 0, "explain slow v", "is down or frozen");
    resume(dev.pid("export"));
    assert!(wait_until(WHOLE_BOUND, || !ends(&dev, 0, "top").contains("stalled")));
}

#[test]
fn support_bundle_fails_if_a_requested_log_is_missing() {
    let mut dev = cluster("1", "1");
    let dir = dev.path().display().to_string();
    let line = format!("support-bundle {dir}/denied --credential {dir}/export.cairn");
    says(&dev, 1, &line, "does not contain the log of any server");
    dev.kill("node-1");
    wait_for_output(&dev, "status", "node-down");
    let line = format!("support-bundle {dir}/only --only node-1");
    says(&dev, 1, &line, "does not contain the log of node-1");
    says(
        &dev,
        0,
        &format!("support-bundle {dir}/rest"),
        "not collected: node/node-1",
    );
}
