//! Locks hold against every credential without the cluster key, and no small role blocks a volume with them.

use std::process::Stdio;

use cairn_api::admin::{self, VolumeSelector};
use cairn_api::{ClientError, Code, MetaClient};
use cairn_testkit::addresses::Loopback;
use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::Guarded;
use cairn_testkit::wait::wait_until;
use cairn_trust::Credential;

use crate::support::cluster::{WHOLE_BOUND, ends, events, json, says, settled_hosts};
use crate::support::runbook::Runbook;
use crate::support::start_with_one_group;
use crate::tenants::{by, run_all};

const DATA: [u8; 4096] = [7; 4096];

/// Starts a cluster with the volume `demo`, and the credential `user` with `role`.
fn start(role: &str) -> Dev {
    let dev = start_with_one_group("64M", &["--metas", "1", "--nodes", "3"]);
    let file = dev.path().join("user");
    ends(
        &dev,
        0,
        &format!("access create user --role {role} --out {}", file.display()),
    );
    dev
}

/// Runs `calls` with the credential `user`.
fn as_user<T>(dev: &Dev, calls: impl AsyncFnOnce(&MetaClient) -> T) -> T {
    let credential = Credential::load(dev.path().join("user")).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async { calls(&MetaClient::of(&credential)).await })
}

/// Replaces the wrapped key of `volume` with bytes that no key opens.
fn spoil_key(dev: &Dev, volume: &str, byte: u8) -> Result<(), Code> {
    let rekey = async |meta: &MetaClient| {
        let old = meta.get_volume(VolumeSelector::name(volume).into()).await?.key;
        let new = admin::VolumeKey {
            kek: "default".into(),
            wrapped: vec![byte; 80],
        };
        let request = admin::RekeyVolumeRequest {
            volume: VolumeSelector::name(volume),
            old,
            new: Some(new),
        };
        meta.rekey_volume(request).await
    };
    as_user(dev, rekey).map(drop).map_err(|error| error.code)
}

fn read(dev: &Dev, disk: &str) -> Vec<u8> {
    Connection::open(&dev.socket(), disk).unwrap().read(0, 4096)
}

#[test]
fn snapshot_lock_blocks_rekey_of_clone_parent_and_bad_rekey_can_be_undone() {
    let dev = start("provisioner");
    ends(&dev, 0, "volume create image 2M --encrypt");
    Connection::open(&dev.socket(), "image").unwrap().write(0, &DATA);
    run_all(
        &dev,
        &[
            "snapshot create image@base",
            "volume clone image@base vm",
            "snapshot create vm@safe",
            "snapshot lock vm@safe --until 1d",
        ],
    );
    assert_eq!(spoil_key(&dev, "image", 1), Err(Code::SnapshotLocked));
    says(&dev, 6, &by(&dev, "user", "volume flatten vm"), "needs the cluster key");
    says(&dev, 2, "volume rekey image --undo", "no rekey that can be undone");

    ends(&dev, 0, "snapshot unlock vm@safe --yes");
    for byte in 1..=3 {
        spoil_key(&dev, "image", byte).unwrap();
    }
    assert!(Connection::open(&dev.socket(), "vm@safe").is_err());
    says(&dev, 0, "volume show image", "can be undone until");
    ends(&dev, 0, "snapshot lock vm@safe --until 1d");
    says(
        &dev,
        6,
        &by(&dev, "user", "volume rekey image --undo"),
        "only the cluster key",
    );
    ends(&dev, 0, "volume rekey image --undo");
    assert_eq!(read(&dev, "vm@safe"), DATA);
}

/// Takes and locks snapshots of `demo` until that fails.
async fn lock_all_places(meta: &MetaClient) -> Result<(), ClientError> {
    for number in 0..1000 {
        let snapshot = admin::SnapshotSelector {
            volume: VolumeSelector::name("demo"),
            name: format!("s{number}"),
            ..Default::default()
        };
        let request = admin::CreateSnapshotsRequest {
            snapshots: vec![snapshot.clone()],
            ..Default::default()
        };
        while meta.create_snapshots(request.clone()).await?.waits_for.is_some() {}
        let request = admin::LockSnapshotRequest {
            snapshot: Some(snapshot),
            length_ms: 30 * 86_400_000,
        };
        meta.lock_snapshot(request).await?;
    }
    Ok(())
}

#[test]
fn snapshot_locks_by_backup_role_are_limited_and_operator_can_remove_them() {
    let dev = start("backup");
    let user = |code, line: &str, text: &str| says(&dev, code, &by(&dev, "user", line), text);
    ends(&dev, 0, "snapshot create demo@foreign");
    user(
        10,
        "snapshot lock demo@foreign --until 1d",
        "that other credentials created",
    );
    user(0, "snapshot create demo@own", "created");
    user(2, "snapshot lock demo@own --until 3650d", "at most 30d");
    assert_eq!(as_user(&dev, lock_all_places).unwrap_err().code, Code::TooMany);
    ends(&dev, 0, "backup create demo");

    let locks = || {
        let listed = json(&dev, &["snapshot", "list", "demo"]);
        let snapshots = listed["snapshots"].as_array().unwrap().iter();
        Vec::from_iter(snapshots.filter_map(|it| it["locked_until_unix_ms"].as_u64()))
    };
    let before = locks();
    assert_eq!(before.len(), 238);
    says(&dev, 0, "setting set max-lock 7d", "7d");
    assert_eq!(locks(), before);
    says(&dev, 0, "tenant create shop --max-lock 2d", "2d");
    ends(&dev, 0, "volume create shop/v 1M");
    let schedule = "schedule set safe --volume shop/v --every 1d --keep 1 --lock 3d";
    says(&dev, 2, schedule, "cairn tenant set shop --max-lock");
    says(&dev, 0, "tenant set shop --max-lock none", "7d");
    ends(&dev, 0, schedule);

    user(10, "snapshot unlock demo@s0 --yes", "role operator");
    says(&dev, 0, "snapshot unlock --all demo --yes", "unlocked 238 snapshots");
    assert_eq!(events(&dev)["snapshot-unlocked"], 238);
    ends(&dev, 0, "snapshot delete demo@s0 --yes");
}

#[test]
fn operator_cannot_move_locked_snapshot_to_an_unapproved_node() {
    let mut dev = start("operator");
    Connection::open(&dev.socket(), "demo").unwrap().write(0, &DATA);
    run_all(
        &dev,
        &["snapshot create demo@safe", "snapshot lock demo@safe --until 1d"],
    );

    let file = dev.path().join("own.cairn");
    let create = format!("access create own --role node --out {}", file.display());
    ends(&dev, 0, &by(&dev, "user", &create));
    let network = Loopback::lease();
    let listen = format!("{}:7402", network.host(1));
    let mut serve = dev.cairn(&[
        "serve",
        "node",
        "--name",
        "own",
        "--listen",
        &listen,
        "--device-size",
        "256M",
    ]);
    serve
        .arg("--credential")
        .arg(&file)
        .arg("--device")
        .arg(dev.path().join("own.img"));
    let _own = Guarded::new(serve.stdin(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    assert!(wait_until(WHOLE_BOUND, || json(&dev, &["status"])["devices_up"] == 4));

    let user = |code, line: &str, text: &str| says(&dev, code, &by(&dev, "user", line), text);
    user(6, "node drain node-1 --yes", "not admitted");
    user(6, "access rotate node", "needs the cluster key");
    user(6, "access revoke node --yes --force", "needs the cluster key");
    user(
        6,
        "access create node --role node --replace --force",
        "needs the cluster key",
    );
    user(10, "access admit own --yes", "without the cluster key");
    user(10, "snapshot unlock demo@safe --yes", "without the cluster key");
    user(0, "access list", "not admitted");
    user(0, "setting set rebuild-after 5s", "5s");

    dev.kill("node-1");
    let waiting = Runbook::of(&dev).sees("admission-needed");
    assert_eq!(waiting.subject(), "own");
    says(&dev, 0, "explain heal", "cairn access admit own");
    waiting.follow(|| ());
    let has_moved = || settled_hosts(&dev, "demo").is_some_and(|hosts| hosts.len() == 3 && !hosts.contains("node-1"));
    assert!(wait_until(WHOLE_BOUND, has_moved));
    assert_eq!(read(&dev, "demo@safe"), DATA);
}
