//! The commands that set, start and show compression.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairn_api::{MetaClient, admin, internal};
use cairn_testkit::dev::Dev;
use cairn_testkit::process::signal;
use cairn_testkit::wait::wait_until;
use cairn_trust::Credential;
use rustix::process::Signal;

use super::{MIB, half, number, start};
use crate::recover::{ask, disk, recover, refused, wait_for, wait_heard};
use crate::support::cluster::{WHOLE_BOUND, events, leader, metric, says, wait_healthy};
use crate::support::runbook::Runbook;

/// Changes the `compression_rate` of the running `node-1`, and waits until its device reports whether that is 0.
pub(crate) fn set_rate(dev: &Dev, rate: &str) {
    let path = dev.path().join("conf/node-1.toml");
    let old = std::fs::read_to_string(&path).unwrap();
    let others = Vec::from_iter(old.lines().filter(|line| !line.starts_with("compression_rate"))).join("\n");
    std::fs::write(
        path,
        others.replace("[node]", &format!("[node]\ncompression_rate = '{rate}'")),
    )
    .unwrap();
    signal(dev.pid("node-1"), Signal::HUP);
    wait_for(dev, "node show node-1", |node| {
        node["devices"][0]["compression"]["disabled"] == (rate == "0")
    });
}

#[test]
fn a_compaction_halves_stored_bytes_without_changing_used_bytes() {
    let dev = &start("1", "3", "64M");
    assert_eq!(number(dev, "volume compact demo", "/stored_bytes"), 0);
    let data = half(1, 8);
    let mut guest = disk(dev, "demo");
    guest.write(0, &data);
    let volume = ask(dev, "volume compact demo");
    let stored = volume["stored_bytes"].as_u64().unwrap();
    assert!(
        volume["used_bytes"] == 8 * MIB && (4000..4400).contains(&(stored >> 10)),
        "{volume}"
    );
    assert_eq!(events(dev)["compaction-ended"], 2);
    wait_for(dev, "status", |it| {
        it["pools"][0]["compressed_bytes"] == 24 * MIB && it["pools"][0]["data_bytes"] == 24 * MIB
    });
    says(dev, 0, "status", "24 MiB in all replicas, 100 % compressed");
    let device = ask(dev, "node show node-1")["devices"][0].take();
    says(
        dev,
        0,
        &format!("device show {}", device["uuid"].as_str().unwrap()),
        "8 MiB, 100 % compressed",
    );
    let saved = || metric(dev, "node-1", "cairn_node_compression_saved_bytes") as u64;
    assert!(wait_until(WHOLE_BOUND, || device["compression"]["saved_bytes"] == saved()));

    ask(dev, "volume set demo --compression off");
    refused(dev, "volume compact demo", "--compression on");
    assert!(guest.read(0, 8 << 20) == data);
    ask(dev, "volume create secret 1M --encrypt");
    refused(dev, "volume compact secret", "encrypted");
    says(dev, 0, "volume show secret", "off, because the volume is encrypted");
}

#[test]
fn new_replica_is_compressed_unless_volume_opts_out() {
    let dev = &start("1", "2", "64M");
    for (name, setting, mib) in [("raw", "off", 4), ("packed", "on", 2)] {
        ask(
            dev,
            &format!("volume create {name} 8M --replicas 1 --compression {setting}"),
        );
        disk(dev, name).write(0, &half(1, mib));
        ask(dev, &format!("volume set {name} --replicas 2"));
        wait_for(dev, &format!("volume show {name}"), |it| it["replicas"] == 2);
    }
    // The copy of `raw` is older, so it would be compressed first.
    wait_for(dev, "status", |it| it["pools"][0]["compressed_bytes"] == 2 * MIB);
    ask(dev, "volume compact packed");
    wait_for(dev, "status", |it| it["pools"][0]["compressed_bytes"] == 4 * MIB);
    assert_eq!(number(dev, "volume show raw", "/stored_bytes"), 4 << 20);
}

#[test]
fn compaction_survives_leader_failover_and_works_with_a_replica_down() {
    let mut dev = start("3", "3", "64M");
    let mut guest = disk(&dev, "demo");
    guest.write(0, &half(1, 8));
    set_rate(&dev, "0");
    set_rate(&dev, "1M");
    let first = leader(&dev);
    let id = number(&dev, "volume compact demo --no-wait", "/compaction/id");
    let line = dev.kill(&first);
    let finished = serde_json::json!({ "id": id, "running": false, "percent": 100, "error": null });
    wait_for(&dev, "volume show demo", |it| it["compaction"] == finished);
    assert!(number(&dev, "volume show demo", "/stored_bytes") < 5 << 20);
    dev.restart(&first, &line);
    wait_healthy(&dev);

    dev.kill("node-2");
    guest.write(8 << 20, &half(2, 2));
    ask(&dev, "volume compact demo");
}

#[test]
fn compression_setting_is_inherited_and_survives_restore_and_metadata_recovery() {
    let mut dev = start("1", "1", "64M");
    disk(&dev, "demo").write(0, &[1; 4096]);
    std::fs::write(dev.path().join("image"), [1; 4096]).unwrap();
    for line in [
        "volume set demo --compression off",
        "snapshot create demo@s",
        "backup create demo",
        "profile create p --replicas 1 --compression off",
    ] {
        ask(&dev, line);
    }
    for (name, line, expected) in [
        ("a", "volume create a 1M --replicas 1", ["auto", "on"]),
        ("b", "volume create b 1M --profile p", ["auto", "off"]),
        ("c", "volume create c 1M --profile p --compression on", ["on", "on"]),
        ("b", "profile set p --on-full wait", ["auto", "off"]),
        ("b", "profile set p --compression on", ["auto", "on"]),
        ("d", "volume clone demo@s d", ["off", "off"]),
        ("e", "volume clone demo@s e --compression auto", ["auto", "on"]),
        ("f", "volume copy demo@s f", ["off", "off"]),
        ("g", "volume copy demo@s g --compression on", ["on", "on"]),
        (
            "h",
            "volume import image h --format raw --replicas 1 --compression off",
            ["off", "off"],
        ),
        ("i", "backup restore demo@latest i", ["off", "off"]),
    ] {
        ask(&dev, line);
        let shown = ask(&dev, &format!("volume show {name}"));
        assert_eq!(
            [&shown["compression"], &shown["effective_compression"]],
            expected,
            "{line}"
        );
    }
    refused(
        &dev,
        "volume create d 16M --replicas 1 --if-missing --compression on",
        "--compression",
    );

    recover(&mut dev, "");
    wait_heard(&dev, 1);
    ask(&dev, "meta recover finish");
    assert_eq!(ask(&dev, "volume show demo")["compression"], "off");
    ask(&dev, "volume set demo --compression on");
    assert_eq!(ask(&dev, "volume show demo")["compression"], "on");
}

/// Plays a node whose device reports the lag in `lag_ms`, because a real one would need a day to fall behind.
async fn report_lag(meta: MetaClient, lag_ms: Arc<AtomicU64>) {
    let id = Some(internal::DeviceId {
        uuid: vec![7; 16],
        incarnation: 1,
    });
    let device = internal::RegisterDevice {
        id: id.clone(),
        addresses: vec!["127.0.0.1:7".into()],
        capacity_bytes: 1 << 30,
        ..Default::default()
    };
    let registration = internal::RegisterNodeRequest {
        name: "slow".into(),
        run_id: vec![7; 16],
        devices: vec![device],
        version: crate::support::version(),
        feature_level: cairn_proto::level::FEATURE_LEVEL.0,
        ..Default::default()
    };
    let node_id = meta.register_node(registration).await.unwrap().node_id;
    loop {
        let compression = Some(admin::DeviceCompression {
            lag_ms: lag_ms.load(Ordering::Relaxed),
            ..Default::default()
        });
        let devices = vec![internal::DeviceHeartbeat {
            id: id.clone(),
            capacity_bytes: 1 << 30,
            compression,
            ..Default::default()
        }];
        let heartbeat = internal::HeartbeatRequest {
            node_id,
            run_id: vec![7; 16],
            devices,
            ..Default::default()
        };
        meta.heartbeat(heartbeat).await.unwrap();
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[test]
fn device_with_compression_backlog_is_reported() {
    let dev = &start("1", "1", "64M");
    ask(dev, "access create slow --role node --out slow.cairn");
    let meta = MetaClient::of(&Credential::load(dev.path().join("slow.cairn")).unwrap());
    let lag_ms = Arc::new(AtomicU64::new(25 * 3_600_000));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.spawn(report_lag(meta, lag_ms.clone()));
    let behind = Runbook::of(dev).sees("compression-behind");
    says(dev, 0, &format!("device show {}", behind.subject()), "1500 min behind");
    behind.follow(|| lag_ms.store(0, Ordering::Relaxed));
}
