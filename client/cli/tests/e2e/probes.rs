//! `--probes`: what an orchestrator sees of a process.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use cairn_csi::v1::{DeleteVolumeRequest, DeleteVolumeResponse, ProbeRequest, ProbeResponse};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{self, Guarded, run};
use cairn_testkit::wait::{wait_for, wait_until};

use crate::csi::Plugin;
use crate::support::cluster::{WHOLE_BOUND, ends, json, says, wait_healthy};
use crate::support::{cairn, start};

/// Returns the URL of the probe port that the process with this log has opened.
fn probe_url(log: &Path) -> String {
    let url = wait_for(WHOLE_BOUND, || {
        let text = fs::read_to_string(log).ok()?;
        Some(
            text.split_once("serving probes on ")?
                .1
                .split_once("/livez")?
                .0
                .to_string(),
        )
    });
    url.unwrap_or_else(|| panic!("{}", fs::read_to_string(log).unwrap()))
}

/// Returns the body of the response, followed by its status code.
fn fetch(url: &str, path: &str) -> String {
    run(Command::new("curl").args(["-s", "--noproxy", "*", "-w", "%{http_code}", &format!("{url}{path}")])).out
}

#[track_caller]
fn await_response(url: &str, path: &str, expected: &str) {
    let has_arrived = wait_until(WHOLE_BOUND, || fetch(url, path) == expected);
    assert!(has_arrived, "{}", fetch(url, path));
}

#[test]
fn a_node_is_ready_only_when_its_replicas_have_caught_up() {
    const BEHIND: &str = "the node's replicas have not caught up\n503";
    let mut dev = start(&["vm1:16M"]);
    let mut guest = Connection::open(&dev.socket(), "vm1").unwrap();
    guest.write(0, &[1; 4096]);
    dev.kill("node-1");
    guest.write(0, &[2; 4096]);
    assert!(wait_until(WHOLE_BOUND, || json(&dev, &["status"])["groups_degraded"] != 0));
    // Only the holder can copy what the replica has missed.
    process::freeze(dev.pid("export"));

    let config = dev.path().join("conf/node-1.toml");
    let log = dev.path().join("probed.log");
    let mut command = Command::new(cairn());
    command
        .args(["serve", "node", "--probes", "[127.0.0.1]:0", "--config"])
        .arg(&config);
    command.arg("--log-file").arg(&log);
    let _node = Guarded::new(
        command
            .stderr(File::create(dev.path().join("probed.err")).unwrap())
            .spawn()
            .unwrap(),
    );
    let url = probe_url(&log);
    await_response(&url, "/readyz", BEHIND);
    assert_eq!(fetch(&url, "/livez"), "ok\n200");
    assert_eq!(fetch(&url, "/metrics"), "404", "a node's metrics name volumes");
    process::resume(dev.pid("export"));
    await_response(&url, "/readyz", "ok\n200");
    wait_healthy(&dev);

    // The node's own credential reserves its restart, but not that of a metadata server.
    let credential = format!("--credential {}", dev.path().join("node.cairn").display());
    says(&dev, 10, &format!("upgrade wait meta/1 {credential}"), "role operator");
    ends(&dev, 0, &format!("upgrade wait node/node-1 {credential}"));
    await_response(&url, "/readyz", BEHIND);
}

#[test]
fn csi_plugin_exports_call_counts_as_metrics() {
    let dir = tempfile::tempdir().unwrap();
    let export = dir.path().display().to_string();
    let plugin = Plugin::start(
        dir.path(),
        &["--node", "a", "--dir", &export, "--probes", "127.0.0.1:0"],
    );
    let url = probe_url(&dir.path().join("csi.log"));
    await_response(&url, "/readyz", "ok\n200");
    plugin
        .call::<_, ProbeResponse>("Identity/Probe", ProbeRequest {})
        .unwrap();
    for call in ["Controller/DeleteVolume", "Node/Invented", "Node/NodeUnstageVolume"] {
        let response = plugin.call::<_, DeleteVolumeResponse>(call, DeleteVolumeRequest::default());
        assert!(response.is_err(), "{call}");
    }
    let metrics = fetch(&url, "/metrics");
    for series in [
        r#"{call="Probe",code="Ok"} 1"#,
        r#"{call="other",code="Unimplemented"} 2"#,
        r#"{call="NodeUnstageVolume",code="InvalidArgument"} 1"#,
    ] {
        assert!(metrics.contains(&format!("cairn_csi_calls_total{series}")), "{metrics}");
    }
}
