//! The files of a host, and the terminal of its operator.

use std::fs;
use std::path::Path;
use std::process::Command;

use cairn_api::MetaClient;
use cairn_api::admin::Location;
use cairn_api::internal::RegisterNodeRequest;
use cairn_testkit::addresses::unused;
use cairn_testkit::process::Guarded;

use super::*;

/// The exit code of a command, and its errors.
fn outcome(dir: &Path, line: &str) -> (Option<i32>, String) {
    let mut command = Command::new(cairn());
    let log = dir.join("stderr");
    command
        .current_dir(dir)
        .args(line.split(' '))
        .args(["--credential", "c"]);
    let child = command
        .stdout(std::process::Stdio::null())
        .stderr(fs::File::create(&log).unwrap())
        .spawn();
    let status = Guarded::new(child.unwrap())
        .wait(BOUND)
        .unwrap_or_else(|| panic!("`{line}` runs"));
    (status.code(), fs::read_to_string(log).unwrap())
}

/// A directory with the first server of a new cluster, and its credential.
fn new_cluster() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let init = format!("meta init --dir m --advertise {} --role node,hypervisor", unused());
    assert_eq!(outcome(dir.path(), &init).0, Some(0));
    dir
}

#[test]
fn nodes_and_exports_refuse_the_cluster_key() {
    let dir = new_cluster();
    for line in [
        "serve export --nbd-unix s",
        "serve node --device d --device-size 256M --listen 127.0.0.1:0",
    ] {
        let (code, text) = outcome(dir.path(), line);
        assert!(
            code == Some(10) && text.contains("contains the cluster key"),
            "{line}: {text}"
        );
    }
}

#[test]
fn service_does_not_write_through_links() {
    let dir = new_cluster();
    let victim = dir.path().join("victim");
    fs::write(&victim, "precious\n").unwrap();
    std::os::unix::fs::symlink(&victim, dir.path().join("planted")).unwrap();
    for flag in ["--log-file", "--pid-file", "--audit-log"] {
        let log = dir.path().join("stderr");
        let mut server = Command::new(cairn());
        server.current_dir(dir.path()).stderr(fs::File::create(&log).unwrap());
        server.args(format!("serve meta --dir m --listen 127.0.0.1:0 --credential c {flag} planted").split(' '));
        let mut server = Guarded::new(server.spawn().unwrap());
        let text = || fs::read_to_string(&log).unwrap();
        let is_refused = cairn_testkit::wait::wait_until(BOUND, || text().contains("symbolic link"));
        assert!(
            is_refused && server.child().try_wait().unwrap().is_none(),
            "{flag}: {}",
            text()
        );
        assert_eq!(fs::read_to_string(&victim).unwrap(), "precious\n");
    }
}

#[test]
fn free_text_cannot_inject_terminal_escapes_or_lines() {
    let dev = start();
    let runtime = runtime();
    let client = MetaClient::of(&mallory(&dev, "hypervisor,node"));
    let text = || "\x1b[2J\u{9b}\r\u{202e}\nforged".to_string();
    let attach = AttachRequest {
        address: text(),
        process: text(),
        ..attachment("evil")
    };
    runtime.block_on(client.attach(attach)).unwrap();
    let node = RegisterNodeRequest {
        name: "evil".to_string(),
        run_id: vec![1; 16],
        location: Some(Location {
            host: text(),
            rack: text(),
            room: text(),
        }),
        version: text(),
        feature_level: cairn_proto::level::FEATURE_LEVEL.0,
        ..Default::default()
    };
    runtime.block_on(client.register_node(node)).unwrap();
    // Meta stores this one as it is.
    ends(&dev, 0, "volume set good --description \u{202e}forged");
    for line in ["volume show evil", "volume show good", "events --all", "node list"] {
        for shown in [ends(&dev, 0, line), ends(&dev, 0, &format!("{line} --json"))] {
            assert!(
                shown.contains("forged") && !shown.contains("\nforged"),
                "{line}: {shown:?}"
            );
            assert!(
                !shown.contains(['\x1b', '\u{9b}', '\r', '\u{202e}']),
                "{line}: {shown:?}"
            );
        }
    }
}
