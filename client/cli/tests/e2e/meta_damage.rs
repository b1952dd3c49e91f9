//! The directory of one metadata server is damaged or reverted (rules RL1 to RL8 in `meta/DESIGN.md`).

use std::fs;
use std::path::Path;
use std::time::Duration;

use cairn_testkit::cluster::{Cluster, ClusterOptions, Part};
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use crate::recover::copy;
use crate::support::cairn;

const BOUND: Duration = Duration::from_secs(60);

fn start(dir: &Path, metas: u8) -> Cluster {
    let mut cluster = Cluster::new(ClusterOptions {
        program: cairn().into(),
        dir: dir.to_path_buf(),
        metas,
        nodes: 1,
        device_bytes: 256 << 20,
        rebuild_after: Duration::from_secs(600),
        env: Vec::new(),
    })
    .unwrap();
    cluster.begin().unwrap();
    cluster
}

/// Commits a change of which no device knows.
#[track_caller]
fn create_tenant(cluster: &Cluster, name: &str) {
    let is_created = wait_until(BOUND, || {
        cluster.ask(&["tenant", "create", name]).is_success() || has_tenant(cluster, name)
    });
    assert!(is_created, "{:?}", cluster.problems());
}

fn has_tenant(cluster: &Cluster, name: &str) -> bool {
    cluster.ask(&["tenant", "list"]).json.to_string().contains(name)
}

/// Waits until all servers are up, and have all that is committed now.
#[track_caller]
fn wait_caught_up(cluster: &Cluster) {
    let mut status = Value::Null;
    let is_caught_up = wait_until(BOUND, || {
        status = cluster.ask(&["status"]).json;
        let has_log = |it: &Value| it["state"] == "up" && it["matched_index"] == status["commit_index"];
        status["members"].as_array().is_some_and(|all| all.iter().all(has_log))
    });
    assert!(is_caught_up, "{status}");
}

/// Copies the directory of server `id` to `to`, between a stop and a start.
fn save(cluster: &mut Cluster, id: u8, to: &Path) {
    cluster.kill(&[Part::Meta(id)]);
    copy(&cluster.meta_dir(id), to);
    cluster.start(Part::Meta(id)).unwrap();
}

fn revert(path: &Path, old: &Path) {
    fs::remove_dir_all(path).unwrap();
    copy(old, path);
}

/// Servers 1 and 2 commit a change. Then the power fails, `damage` hits the directory of server 2, and server 1 is the
/// last to return. `damage` also gets an earlier copy of that directory.
fn survives(damage: impl FnOnce(&Path, &Path)) {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), 3);
    let old = root.path().join("old");
    wait_caught_up(&cluster);
    save(&mut cluster, 2, &old);
    // A server learns how far the others have got with the next entry, so server 3 needs a few.
    for name in ["first", "second", "third", "fourth"] {
        create_tenant(&cluster, name);
        wait_caught_up(&cluster);
    }
    assert!(cluster.stop(Part::Meta(3), BOUND).is_some());
    create_tenant(&cluster, "precious");
    cluster.kill(&[Part::Meta(1), Part::Meta(2)]);
    damage(&cluster.meta_dir(2), &old);

    cluster.start(Part::Meta(2)).unwrap();
    cluster.start(Part::Meta(3)).unwrap();
    let is_reported = wait_until(BOUND, || {
        let status = cluster.ask(&["status"]).json;
        assert!(
            status["leader_id"].is_null(),
            "a leader lacks a committed entry: {status}"
        );
        status["problems"]
            .to_string()
            .contains("server 2 lost part of the Raft log")
    });
    assert!(is_reported, "{:?}", fs::read_to_string(cluster.log(Part::Meta(2))));

    cluster.start(Part::Meta(1)).unwrap();
    wait_caught_up(&cluster);
    cluster.kill(&[Part::Meta(1)]);
    create_tenant(&cluster, "later");
    assert!(has_tenant(&cluster, "precious"));
    let is_logged = || cluster.ask(&["events"]).json.to_string().contains("member-lost-writes");
    assert!(wait_until(BOUND, is_logged));
    assert_eq!(cluster.ended(), []);
}

#[test]
fn server_with_truncated_log_helps_elect_no_stale_leader_and_catches_up() {
    survives(|dir, old| revert(&dir.join("log"), &old.join("log")));
}

#[test]
fn server_with_rolled_back_directory_helps_elect_no_stale_leader_and_catches_up() {
    survives(revert);
}

#[test]
fn server_with_corrupt_snapshot_helps_elect_no_stale_leader_and_catches_up() {
    survives(|dir, _| {
        let mut bytes = fs::read(dir.join("snapshot")).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(dir.join("snapshot"), bytes).unwrap();
    });
}

#[test]
fn single_server_refuses_to_start_with_truncated_log_and_is_recoverable_from_its_directory() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), 1);
    let (dir, old) = (cluster.meta_dir(1), root.path().join("old"));
    save(&mut cluster, 1, &old);
    create_tenant(&cluster, "precious");
    cluster.kill(&[Part::Meta(1)]);
    revert(&dir.join("log"), &old.join("log"));

    cluster.start(Part::Meta(1)).unwrap();
    assert!(wait_until(BOUND, || !cluster.ended().is_empty()), "it runs");
    let log = fs::read_to_string(cluster.log(Part::Meta(1))).unwrap();
    assert!(log.contains("`cairn meta recover --from-dir`"), "{log}");

    let new = root.path().join("new");
    let [from, to, credential] = [&dir, &new, &cluster.credential(Part::Meta(1))].map(|it| it.display().to_string());
    let address = cluster.address(Part::Meta(1));
    let arguments = [
        "--from-dir",
        &from,
        "--dir",
        &to,
        "--advertise",
        &address,
        "--credential",
        &credential,
    ];
    let said = cluster.ask(&[&["meta", "recover"], &arguments[..]].concat());
    assert!(said.is_success(), "{said:?}");
    cluster.use_meta_dir(1, new);
    cluster.start(Part::Meta(1)).unwrap();
    assert!(wait_until(BOUND, || cluster
        .ask(&["meta", "recover", "status"])
        .is_success()));
}
