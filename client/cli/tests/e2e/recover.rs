//! The metadata is lost, or is an old copy. The commands of `guide/operate/lost-metadata.md` bring the volumes back.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cairn_api::{MetaClient, internal};
use cairn_meta::metadata_backup::Backup;
use cairn_proto::ids::{DeviceId, DeviceUuid, Epoch, Generation, GroupIndex, Incarnation, TableRevision, VolumeId};
use cairn_proto::level::Level;
use cairn_proto::replication::GroupConfig;
use cairn_proto::views::{StampedTable, TableStamp, ViewTable};
use cairn_proto::volume_report::VolumeReport;
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{Ran, run};
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;
use cairn_trust::Credential;
use serde_json::{Value, json};

use crate::identity::guest_serial;
use crate::one_guest::Io;
use crate::support::cluster::{held_on, metric};
use crate::support::runbook::Runbook;
use crate::support::{cairn, start_with};

const BOUND: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;

pub(crate) fn options(args: &[&str]) -> DevOptions {
    DevOptions::new(cairn()).volumes(&["demo:64M"]).args(args)
}

pub(crate) fn attempt(dev: &Dev, line: &str) -> Ran {
    run(dev.cairn(&["--json"]).args(line.split(' ')).current_dir(dev.path()))
}

#[track_caller]
pub(crate) fn ask(dev: &Dev, line: &str) -> Value {
    serde_json::from_str(&attempt(dev, line).expect_success().out).unwrap()
}

#[track_caller]
pub(crate) fn refused(dev: &Dev, line: &str, words: &str) {
    let ran = attempt(dev, line);
    assert!(!ran.status.success() && ran.err.contains(words), "{ran:?}");
}

#[track_caller]
pub(crate) fn wait_for(dev: &Dev, line: &str, is_there: impl Fn(&Value) -> bool) {
    let says = || serde_json::from_str(&attempt(dev, line).out).is_ok_and(|said| is_there(&said));
    assert!(wait_until(BOUND, says), "{:?}", attempt(dev, line));
}

pub(crate) fn wait_heard(dev: &Dev, nodes: usize) {
    wait_for(dev, "meta recover status", |said| {
        said["nodes_heard"].as_array().unwrap().len() == nodes
    });
}

pub(crate) fn disk(dev: &Dev, volume: &str) -> Connection {
    Connection::open(&dev.socket(), volume).unwrap()
}

pub(crate) fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-a").args([from, to])).expect_success();
}

/// The only metadata server loses its directory, and starts on the one that `cairn meta recover` makes.
pub(crate) fn recover(dev: &mut Dev, args: &str) {
    let line = dev.kill("meta-1");
    fs::remove_dir_all(dev.path().join("meta-1")).unwrap();
    let mut command = Command::new(cairn());
    command
        .args(["meta", "recover", "--config", "conf/meta-1.toml"])
        .args(args.split_whitespace());
    run(command.current_dir(dev.path())).expect_success();
    dev.restart("meta-1", &line);
}

/// Waits for a backup of the present state. A server makes one by itself soon after its start.
fn automatic_backup(dev: &mut Dev) -> PathBuf {
    let line = dev.kill("meta-1");
    let dir = dev.path().join("meta-1/backups");
    let files = || {
        let paths = fs::read_dir(&dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|file| file.path());
        paths.filter(|path| path.extension().is_some_and(|end| end == "backup"))
    };
    let older = Vec::from_iter(files());
    dev.restart("meta-1", &line);
    cairn_testkit::wait::wait_for(BOUND, || files().find(|path| !older.contains(path)))
        .expect("the server makes a backup")
}

#[test]
fn dev_refuses_to_start_without_its_metadata_and_recovers_names_sizes_and_keys() {
    let dev = start_with(options(&[]));
    ask(&dev, "volume create secret 8M --encrypt");
    disk(&dev, "secret").write(0, &[1; 4096]);
    ask(&dev, "volume resize demo 65M");
    disk(&dev, "demo").write(64 * MIB, &[2; 4096]);
    let serial = guest_serial(&dev, "demo");
    let dir = dev.kill_all();
    for id in 1..=3 {
        fs::remove_dir_all(dir.path().join(format!("meta-{id}"))).unwrap();
    }
    let plain = run(Command::new(cairn()).args(["dev", "--dir"]).arg(dir.path()));
    assert!(
        plain.status.code() == Some(6) && plain.err.contains("cairn dev --recover"),
        "{plain:?}"
    );

    let dev = Dev::start(options(&["--recover"]), dir).unwrap();
    assert_eq!(guest_serial(&dev, "demo"), serial);
    // The recovered cluster has all features of the lost one (U4).
    let status = run(&mut dev.cairn(&["status"])).out;
    assert!(status.contains("problems") && !status.contains("upgrade"), "{status}");
    if tools::available(&[("qemu-io", "qemu-utils")]) {
        let mut first = Io::local(&dev, "demo");
        first.does("write", 3);
        Io::local(&dev, "demo").is_refused("write").quit();
        first.does("read", 3).does("write", 4).quit();
    }
    ask(&dev, "volume create new 8M");
    let dev = Dev::start(options(&[]), dev.kill_all()).unwrap();
    for (volume, size, at, byte) in [("secret", 8, 0, 1), ("demo", 65, 64, 2), ("new", 8, 0, 0)] {
        let mut disk = disk(&dev, volume);
        assert_eq!(
            (disk.size, disk.read(at * MIB, 4096)),
            (size * MIB, vec![byte; 4096]),
            "{volume}"
        );
    }
    wait_for(&dev, "status", |said| said["problems"] == json!([]));
}

#[test]
fn a_grown_volume_uses_all_devices_and_is_recovered_with_its_snapshots_and_its_clone() {
    const CHUNK: u64 = 64 * MIB;
    // The old groups, all groups of one chunk, and the ends of striped ranges.
    let chunks = || (0..43).chain([63, 64, 1599]);
    let block = |round: u8, chunk: u64| [round, chunk as u8].repeat(2048);
    let write = |disk: &mut Connection, round: u8, step: u64| {
        let end = disk.size / CHUNK;
        chunks()
            .filter(|chunk| *chunk < end && chunk % step == 0)
            .for_each(|chunk| disk.write(chunk * CHUNK, &block(round, chunk)));
    };
    let options = |args| {
        DevOptions::new(cairn())
            .volumes(&["v:256M"])
            .device_size("512M")
            .args(args)
    };
    let dev = start_with(options(&["--metas", "1", "--nodes", "6"]));
    let mut old_guest = disk(&dev, "v");
    write(&mut old_guest, 1, 1);
    ask(&dev, "snapshot create v@before");
    let attached = ask(&dev, "volume show v");
    let mut resize = dev.cairn(&["volume", "resize", "v", "100G"]);
    let resize = std::thread::spawn(move || run(&mut resize));
    while !resize.is_finished() {
        write(&mut old_guest, 9, 1);
    }
    resize.join().unwrap().expect_success();
    // NBD tells the size only to a new connection.
    let mut guest = disk(&dev, "v");
    write(&mut guest, 2, 1);
    ask(&dev, "snapshot create v@after");
    write(&mut guest, 3, 2);
    let grown = ask(&dev, "volume show v");
    assert_eq!(attached["generation"], grown["generation"]);
    let clone = ask(&dev, "volume clone v@after clone");
    assert_eq!([&grown["group_count"], &clone["group_count"]], [86, 32]);
    write(&mut disk(&dev, "clone"), 4, 3);
    wait_for(&dev, "status", |said| said["problems"] == json!([]));

    let dir = dev.kill_all();
    fs::remove_dir_all(dir.path().join("meta-1")).unwrap();
    let mut dev = Dev::start(options(&["--recover"]), dir).unwrap();
    let listed = ask(&dev, "snapshot list v");
    let [before, after] = [0, 1].map(|at| format!("v@{}", listed["snapshots"][at]["name"].as_str().unwrap()));
    let [mut before, mut after, mut head, mut clone] = [&before, &after, "v", "clone"].map(|name| disk(&dev, name));
    for chunk in chunks() {
        let read = |disk: &mut Connection| disk.read(chunk * CHUNK, 4096);
        assert_eq!(read(&mut head), block(if chunk % 2 == 0 { 3 } else { 2 }, chunk));
        assert_eq!(read(&mut clone), block(if chunk % 3 == 0 { 4 } else { 2 }, chunk));
        assert_eq!(read(&mut after), block(2, chunk));
        // Devices don't know the size of a snapshot, so it comes back with that of its volume.
        assert_eq!(
            read(&mut before),
            if chunk < 4 { block(1, chunk) } else { vec![0; 4096] }
        );
    }
    for node in (1..=6).map(|number| format!("node-{number}")) {
        dev.kill(&node);
        let held = held_on(&dev, &node);
        let written = held
            .iter()
            .filter(|((volume, _), bytes)| grown["id"] == *volume && **bytes > 0);
        assert!((12..=32).contains(&written.count()), "{node}: {held:?}");
    }
}

#[test]
fn stale_metadata_blocks_volume_creation_so_no_volume_exposes_anothers_data() {
    let mut dev = start_with(options(&["--metas", "1"]));
    let live = dev.path().join("meta-1");
    let yesterday = dev.path().join("yesterday");
    let line = dev.kill("meta-1");
    copy(&live, &yesterday);
    dev.restart("meta-1", &line);
    wait_for(&dev, "status", |said| said["problems"] == json!([]));
    ask(&dev, "volume create today 8M");
    let mut guest = disk(&dev, "today");
    guest.write(0, &[7; 4096]);

    dev.kill("meta-1");
    fs::remove_dir_all(&live).unwrap();
    copy(&yesterday, &live);
    dev.restart("meta-1", &line);
    let behind = Runbook::of(&dev).sees("metadata-behind");
    refused(&dev, "volume create next 8M", "cairn meta recover");

    behind.on("meta-1").follow(|| ());
    wait_heard(&dev, 3);
    refused(&dev, "node remove node-1 --yes", "a metadata recovery is in progress");
    Runbook::of(&dev).sees("recovering").follow(|| ());
    ask(&dev, "volume create next 8M");
    assert_eq!(disk(&dev, "next").read(0, 4096), [0; 4096]);
    guest.write(4096, &[7; 4096]);
    assert_eq!(guest.read(0, 8192), [7; 8192]);

    // Devices know no labels, so this one can only come back from the backup.
    ask(&dev, "volume set today --label tier=gold");
    copy(&automatic_backup(&mut dev), &dev.path().join("hourly"));
    recover(&mut dev, "--backup hourly");
    wait_heard(&dev, 3);
    let shown = attempt(&dev, "meta recover finish").expect_success().err;
    assert!(
        shown.contains("Changes after") && shown.contains("profiles and quotas"),
        "{shown}"
    );
    assert_eq!(ask(&dev, "volume show today")["labels"], json!({"tier": "gold"}));
    guest.write(8192, &[7; 4096]);
    assert_eq!(guest.read(0, 12288), [7; 12288]);
}

#[test]
fn stale_metadata_is_refused_at_start_and_writes_after_recovery_are_kept() {
    let dir = start_with(options(&["--metas", "1"])).kill_all();
    let live = dir.path().join("meta-1");
    let old = dir.path().join("old");
    copy(&live, &old);
    let dev = Dev::start(options(&[]), dir).unwrap();
    disk(&dev, "demo").write(0, &[2; 8192]);
    let dir = dev.kill_all();
    fs::remove_dir_all(&live).unwrap();
    fs::rename(&old, &live).unwrap();
    let plain = run(Command::new(cairn()).args(["dev", "--dir"]).arg(dir.path()));
    assert!(
        plain.status.code() == Some(6) && plain.err.contains("has newer state than the cluster metadata"),
        "{plain:?}"
    );
    let dev = Dev::start(options(&["--recover"]), dir).unwrap();
    let mut disk = disk(&dev, "demo");
    disk.write(0, &[3; 4096]);
    assert_eq!(disk.read(0, 8192), [[3; 4096], [2; 4096]].concat());
}

#[test]
fn volumes_with_lost_devices_are_not_served_until_the_operator_decides() {
    let mut dev = start_with(options(&["--metas", "1"]));
    for volume in ["other", "gone"] {
        ask(&dev, &format!("volume create {volume} 8M"));
    }
    for volume in ["demo", "other", "gone"] {
        disk(&dev, volume).write(0, &[3; 4096]);
    }
    wait_for(&dev, "volume list", |said| {
        said["volumes"]
            .as_array()
            .unwrap()
            .iter()
            .all(|it| it["attachment"].is_null())
    });
    refused(&dev, "meta backup operator.cairn", "is not a metadata backup");
    assert_eq!(ask(&dev, "meta backup safe")["volumes"], 3);
    let away = ["node-2", "node-3"].map(|node| (node, dev.kill(node)));
    recover(&mut dev, "--backup safe");
    wait_heard(&dev, 1);
    refused(&dev, "meta recover finish", "--lost");
    let drill = "meta recover --dir drill --advertise 127.0.0.1:1 --credential operator.cairn";
    let drill = run(Command::new(cairn()).args(drill.split(' ')).current_dir(dev.path()));
    assert!(
        drill.err.contains("still has a metadata leader") && !dev.path().join("drill").exists(),
        "{drill:?}"
    );
    let status = ask(&dev, "meta recover status");
    let [a, b] = [0, 1].map(|at| &status["missing_devices"][at]["uuid"].as_str().unwrap()[..8]);
    let finish = format!("meta recover finish --lost {a} --lost {b} --accept-loss other");
    refused(&dev, &finish, "newer data for these volumes: demo, other, gone");
    assert_eq!(
        ask(&dev, &format!("{finish} --yes"))["volumes"][0]["state"],
        "incomplete"
    );
    let not_served = ask(&dev, "volume list")["not_served"].take();
    assert_eq!(
        Vec::from_iter(not_served.as_array().unwrap().iter().map(|it| &it["id"])),
        [1, 3]
    );
    refused(&dev, "volume adopt demo", "--accept-loss");

    for (node, line) in &away {
        dev.restart(node, line);
    }
    wait_heard(&dev, 3);
    Runbook::of(&dev)
        .sees("volumes-not-served")
        .with("VOLUME", "demo")
        .follow(|| drop(ask(&dev, "meta recover discard gone --yes")));
    assert_eq!(ask(&dev, "meta recover status")["volumes"][0]["state"], "newer_replica");
    Runbook::of(&dev)
        .sees("newer-replica")
        .with("VOLUME", "other")
        .follow(|| ());
    let _guests = ["demo", "other"].map(|volume| {
        let mut disk = disk(&dev, volume);
        disk.write(4096, &[3; 4096]);
        assert_eq!(disk.read(0, 8192), [3; 8192]);
        disk
    });
    wait_for(&dev, "status", |said| said["problems"] == json!([]));
}

#[test]
fn drained_node_is_not_reported_empty_while_recovery_keeps_its_replicas() {
    let mut dev = start_with(options(&["--metas", "1"]));
    for node in ["node-2", "node-3"] {
        dev.kill(node);
    }
    recover(&mut dev, "");
    wait_heard(&dev, 1);
    let status = ask(&dev, "meta recover status");
    let [a, b] = [0, 1].map(|at| status["missing_devices"][at]["uuid"].as_str().unwrap());
    ask(&dev, &format!("meta recover finish --lost {a} --lost {b} --yes"));
    ask(&dev, "node drain node-1 --yes");
    assert_eq!(ask(&dev, "status")["drains"][0]["replicas_left"], 1);

    ask(&dev, "meta backup safe");
    recover(&mut dev, "--backup safe");
    wait_heard(&dev, 1);
    assert_eq!(ask(&dev, "status")["drains"], json!([]));
}

#[test]
fn cluster_name_is_recovered_from_the_backup_or_else_from_the_credential() {
    let mut dev = start_with(options(&["--metas", "1", "--cluster-name", "berlin"]));
    let name = |dev: &Dev| ask(dev, "status")["cluster_name"].clone();
    assert_eq!(name(&dev), "berlin");
    refused(&dev, "setting set cluster-name a/b", "not a valid cluster name");
    ask(&dev, "setting set cluster-name paris");
    ask(&dev, "access create later --role node --out later.cairn");
    let issued = fs::read_to_string(dev.path().join("later.cairn")).unwrap();
    assert!(issued.contains("cluster_name = \"paris\""));

    ask(&dev, "meta backup safe");
    for (args, expected) in [("--backup safe", "paris"), ("", "berlin")] {
        recover(&mut dev, args);
        wait_heard(&dev, 3);
        assert_eq!(name(&dev), expected);
    }
}

#[test]
fn volumes_are_recoverable_after_loss_of_the_cluster_key() {
    let mut dev = start_with(options(&["--metas", "1"]));
    disk(&dev, "demo").write(0, &[4; 4096]);
    let cluster = ask(&dev, "status")["cluster_id"].as_str().unwrap().to_string();
    let hosts = ["node-1", "node-2", "node-3", "export"].map(|part| (part, dev.kill(part)));
    for name in ["operator", "node", "export"] {
        fs::remove_file(dev.path().join(format!("{name}.cairn"))).unwrap();
    }
    recover(&mut dev, &format!("--new-key --cluster {cluster}"));
    wait_heard(&dev, 0);
    ask(&dev, "access create node --role node --out node.cairn");
    ask(&dev, "access create export --role hypervisor --out export.cairn");
    for (part, line) in &hosts {
        dev.restart(part, line);
    }
    wait_heard(&dev, 3);
    ask(&dev, "meta recover finish");
    assert_eq!(disk(&dev, "demo").read(0, 4096), [4; 4096]);
}

pub(crate) fn wait_revoked_kept(dev: &Dev, keys: u8) {
    for node in ["node-1", "node-2", "node-3"] {
        assert!(
            wait_until(BOUND, || metric(dev, node, "cairn_node_revoked_keys")
                == f64::from(keys)),
            "{node}"
        );
    }
}

/// A broken-into node invents a device, and signs with its own key: `demo` is another tenant's, lives only there,
/// and has no snapshot. And the export is revoked.
async fn report_forgeries(dev: &Dev, incarnation: u64) {
    let [liar, export] = ["liar", "export.cairn"].map(|file| Credential::load(dev.path().join(file)).unwrap());
    let meta = MetaClient::of(&liar);
    let state = Backup::load(&dev.path().join("safe")).unwrap().state;
    let id = VolumeId(1);
    let device = DeviceId {
        uuid: DeviceUuid([9; 16]),
        incarnation: Incarnation(1),
    };
    let registered = meta.register_node(internal::RegisterNodeRequest {
        name: "liar".into(),
        run_id: vec![1; 16],
        feature_level: cairn_proto::level::FEATURE_LEVEL.0,
        location: Some(cairn_api::admin::Location {
            host: "liar".into(),
            ..Default::default()
        }),
        devices: vec![internal::RegisterDevice {
            id: Some(device.into()),
            addresses: vec!["127.0.0.1:1".into()],
            capacity_bytes: 64 * MIB,
            cluster_id: liar.cluster.0.to_vec(),
            ..Default::default()
        }],
        ..Default::default()
    });
    let mut volume = state.volumes()[&id].clone();
    (volume.tenant, volume.name, volume.revision.0) = ("thief".into(), "thief/demo".into(), 500);
    let real = state.groups_of(id).next().unwrap().1.config();
    // Above that of any repair worker since the backup.
    volume.generation = Generation::new(500).unwrap();
    let found = VolumeReport {
        volume: id,
        sealed: Generation::NONE,
        descriptor: Some(volume.descriptor(id, &liar.key, liar.cluster, state.incarnation())),
        groups: vec![(
            GroupIndex(0),
            GroupConfig {
                epoch: Epoch(500),
                in_sync: vec![device],
                stale: real.in_sync.clone(),
                ..real
            },
        )],
        table: Some(StampedTable {
            stamp: TableStamp {
                generation: volume.generation,
                ..Default::default()
            },
            table: ViewTable::first().with_revision(TableRevision(500)),
            proof: Default::default(),
        }),
    };
    let report = internal::ReportFoundRequest {
        feature_level: Level::FIRST.0,
        node_id: registered.await.unwrap().node_id,
        run_id: vec![1; 16],
        device: Some(device.into()),
        incarnation,
        volumes: vec![(&found).into()],
        revoked: vec![cairn_proto::revoked::sign(
            &[export.key.public().fingerprint()],
            &liar.key,
            liar.cluster,
        )],
        last: true,
    };
    meta.report_found(report).await.unwrap();
}

#[test]
fn recovery_keeps_revocations_and_rejects_forgeries() {
    let mut dev = start_with(options(&["--metas", "1"]));
    disk(&dev, "demo").write(0, &[5; 4096]);
    for line in [
        "access create liar --role node --out liar",
        "access create early --role operator --out early",
        "snapshot create demo@kept",
        "meta backup safe",
        "access create late --role hypervisor --out late",
        "access create anna --role operator --out anna",
        "access create bert --role operator --out bert",
        "access revoke early --yes",
        "access revoke late --yes",
    ] {
        ask(&dev, line);
    }
    let tenant = ask(&dev, "volume show demo")["tenant"].take();
    wait_revoked_kept(&dev, 2);
    // Only the devices remember.
    let nodes = ["node-1", "node-2", "node-3"].map(|node| (node, dev.kill(node)));
    recover(&mut dev, "--backup safe");
    wait_heard(&dev, 0);
    refused(
        &dev,
        "--credential early access create heir --role operator",
        "a metadata recovery is in progress",
    );
    nodes.iter().for_each(|(node, line)| dev.restart(node, line));
    wait_heard(&dev, 3);
    let incarnation = ask(&dev, "meta recover status")["incarnation"]
        .to_string()
        .trim_matches('"')
        .parse()
        .unwrap();
    tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(report_forgeries(&dev, incarnation));
    for (name, words) in [
        ("early", "is unknown to this cluster"),
        ("late", "is unknown to this cluster"),
        ("anna", "access confirm anna"),
        ("bert", "access confirm bert"),
    ] {
        refused(&dev, &format!("--credential {name} volume list"), words);
    }
    ask(&dev, "access confirm anna");
    ask(&dev, "--credential anna meta recover finish");
    refused(&dev, "--credential anna access confirm bert", "without the cluster key");
    refused(&dev, "--credential bert volume list", "access confirm bert");
    assert_eq!(ask(&dev, "access list")["revoked_keys"], 2);
    assert_eq!(ask(&dev, "volume show demo")["tenant"], tenant);
    for name in ["demo", "demo@kept"] {
        assert_eq!(disk(&dev, name).read(0, 4096), [5; 4096]);
    }
}
