//! A metadata host is stolen. The commands of `guide/operate/new-root.md` make its key worthless.

use std::fs;
use std::io::Read as _;
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::mpsc::{TryRecvError, channel};
use std::time::Duration;

use cairn_testkit::dev::Dev;
use cairn_testkit::process::Guarded;
use cairn_testkit::stamped::Stamped;
use cairn_testkit::tls;
use cairn_testkit::wait::wait_until;
use cairn_trust::{Credential, Identity, Role};
use serde_json::json;

use crate::recover::{ask, copy, disk, options, refused, wait_for, wait_revoked_kept};
use crate::support::cluster::{says, wait_healthy};
use crate::support::start_with;

const BOUND: Duration = Duration::from_secs(60);

#[track_caller]
fn wait_missing(dev: &Dev, step: u8, missing: &[&str]) {
    wait_for(dev, "access list", |said| {
        said["root_rotation"] == json!({ "step": step, "missing": missing })
    });
}

fn load(dev: &Dev, file: &str) -> Credential {
    Credential::load(dev.path().join(file)).unwrap()
}

/// Gives node-3 a copy of the nodes' file, as on a host of its own. Returns where it listens.
fn separate_node(dev: &Dev) -> SocketAddr {
    let path = dev.path().join("conf/node-3.toml");
    let config = fs::read_to_string(&path).unwrap();
    copy(&dev.path().join("node.cairn"), &dev.path().join("away.cairn"));
    fs::write(path, config.replace("node.cairn", "away.cairn")).unwrap();
    config
        .lines()
        .find_map(|line| line.strip_prefix("listen = "))
        .unwrap()
        .trim_matches('"')
        .parse()
        .unwrap()
}

/// The thief knows the new root's public part, so it is the cluster that refuses.
fn assert_old_key_opens_nothing(dev: &Dev, mut stolen: Credential, node: SocketAddr) {
    stolen.roots.0.push(load(dev, "operator.cairn").roots.newest());
    let thief = Identity::new(&stolen.self_issued(Role::Hypervisor).unwrap());
    for cluster_key in [stolen.cluster_key.clone(), None] {
        Credential {
            cluster_key,
            ..stolen.clone()
        }
        .save(&dev.path().join("stolen"))
        .unwrap();
        refused(dev, "--credential stolen volume list", "is not signed by this cluster");
    }
    let key = load(dev, "away.cairn").key.public().fingerprint();
    let mut answer = Vec::new();
    let ended = tls::connect(&thief, node, &[key], BOUND)
        .unwrap()
        .read_to_end(&mut answer);
    assert!(
        String::from_utf8_lossy(&answer).contains("is not signed by this cluster"),
        "{ended:?}"
    );
}

/// Replaces the root of a cluster whose processes all follow by themselves.
pub(crate) fn replace_root(dev: &Dev) {
    ask(dev, "access rotate-root --out new");
    fs::rename(dev.path().join("new/operator.cairn"), dev.path().join("operator.cairn")).unwrap();
    let mut finish = dev.cairn(&["access", "rotate-root", "--finish"]);
    let mut finish = Guarded::new(finish.stdout(Stdio::null()).spawn().unwrap());
    assert!(finish.wait(3 * BOUND).unwrap().success());
}

#[test]
fn root_rotation_works_under_load_and_waits_for_offline_host() {
    let mut dev = start_with(options(&[]).local_tls(true));
    ask(&dev, "volume create idle 8M");
    disk(&dev, "idle").write(0, &[7; 4096]);
    for line in [
        "snapshot create idle@s",
        "snapshot create demo@s",
        "access create anna --role operator --out anna",
        "access create dormant --role observer --out dormant",
        "access create gone --role observer --out gone",
        "access revoke gone --yes",
    ] {
        ask(&dev, line);
    }
    wait_healthy(&dev);
    let mut guest = disk(&dev, "demo");
    let mut reader = disk(&dev, "idle@s");
    let (stop, stopped) = channel::<()>();
    let guest = std::thread::spawn(move || {
        let mut blocks = Stamped::new(0, 64, 1);
        while stopped.try_recv() == Err(TryRecvError::Empty) {
            blocks.step(&mut guest).unwrap();
            blocks.check(&mut guest);
        }
        blocks.write_all(&mut guest).unwrap();
        blocks
    });

    let away = dev.kill("node-3");
    let node = separate_node(&dev);
    let stolen = load(&dev, "operator.cairn");
    refused(
        &dev,
        "--credential anna access rotate-root --out new",
        "does not contain the cluster key",
    );
    // The first files are lost on their way.
    ask(&dev, "access rotate-root --out lost");
    wait_for(&dev, "access list", |said| {
        said.to_string().contains("metadata server 3")
    });
    ask(&dev, "setting set cluster-name paris");
    ask(&dev, "access rotate-root --out new");
    assert_eq!(load(&dev, "new/operator.cairn").cluster_name.as_deref(), Some("paris"));
    fs::rename(dev.path().join("new/operator.cairn"), dev.path().join("operator.cairn")).unwrap();
    says(
        &dev,
        2,
        "access rotate-root --finish --without typo",
        "credential or node `typo` not found",
    );
    let mut finish = dev.cairn(&["access", "rotate-root", "--finish", "--without", "dormant"]);
    let mut finish = Guarded::new(finish.stdout(Stdio::null()).spawn().unwrap());
    wait_missing(
        &dev,
        1,
        &[
            "node `node-3`",
            "the credential file of `anna`",
            "the credential file of `dormant`",
        ],
    );
    dev.restart("node-3", &away);
    wait_missing(
        &dev,
        1,
        &["the credential file of `anna`", "the credential file of `dormant`"],
    );

    let away = dev.kill("node-3");
    ask(&dev, "--credential anna access refresh");
    wait_missing(
        &dev,
        2,
        &[
            "node `node-3`",
            "the credential file of `anna`",
            "the credential file of `dormant`",
        ],
    );
    ask(&dev, "--credential anna access refresh");
    let leader = format!("meta-{}", ask(&dev, "meta list")["leader_id"]);
    let line = dev.kill(&leader);
    dev.restart(&leader, &line);
    wait_missing(&dev, 2, &["node `node-3`", "the credential file of `dormant`"]);
    assert!(finish.child().try_wait().unwrap().is_none());
    dev.restart("node-3", &away);
    assert!(finish.wait(BOUND).unwrap().success());
    says(
        &dev,
        6,
        "access rotate-root --finish",
        "no root CA rotation is in progress",
    );

    for file in [
        "operator.cairn",
        "node.cairn",
        "away.cairn",
        "export.cairn",
        "mover.cairn",
    ] {
        assert!(wait_until(BOUND, || load(&dev, file).roots.0.len() == 1), "{file}");
        assert!(load(&dev, file).old_cluster_key.is_none());
    }
    assert_old_key_opens_nothing(&dev, stolen, node);
    assert_eq!(ask(&dev, "--credential anna access list")["revoked_keys"], 0);
    wait_revoked_kept(&dev, 0);
    ask(&dev, "volume create later 8M");
    assert!(wait_until(BOUND, || dev.vhost_socket("later").exists()));
    assert_eq!(reader.read(0, 4096), [7; 4096]);
    wait_healthy(&dev);
    drop(stop);
    let mut blocks = guest.join().unwrap();

    // All that the devices know of `idle` has the old root's signature.
    let dir = dev.kill_all();
    (1..=3).for_each(|id| fs::remove_dir_all(dir.path().join(format!("meta-{id}"))).unwrap());
    let dev = Dev::start(options(&["--recover"]), dir).unwrap();
    blocks.check(&mut disk(&dev, "demo"));
    assert_eq!(disk(&dev, "idle").read(0, 4096), [7; 4096]);
    assert_eq!(
        ask(&dev, "snapshot list idle")["snapshots"].as_array().unwrap().len(),
        1
    );
}
