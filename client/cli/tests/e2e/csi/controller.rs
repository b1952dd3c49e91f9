//! Rules C7, C8 and C10 with real data, the parameters of a class, and many calls at once.

use std::time::{Duration, Instant};

use cairn_csi::v1::*;
use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process;
use cairn_testkit::wait::wait_until;
use serde_json::json;
use tonic::Code::*;

use super::requests::*;
use super::{Client, Plugin, small_cluster};
use crate::recover::{ask, disk, recover, wait_for, wait_heard};
use crate::support::cluster::{WHOLE_BOUND, ends, says};

fn write(guest: &mut Connection, byte: u8) {
    guest.write(0, &[byte; 4096]);
}

fn read(dev: &Dev, name: &str) -> u8 {
    disk(dev, name).read(0, 4096)[0]
}

#[test]
fn snapshots_and_clones_outlive_their_volume() {
    let dev = small_cluster();
    let csi = Plugin::controller(&dev, "csi", &[], &[]);
    let volume = csi.made(&create("v"));
    let mut guest = disk(&dev, "v");
    write(&mut guest, 1);
    let taken = csi.taken("s", &volume);
    write(&mut guest, 2);
    let mut clones = Vec::from(["a", "b"].map(|name| csi.made(&clone(name, &volume))));
    // A killed plugin has left this snapshot.
    ends(&dev, 0, "snapshot create v@csi.copying");
    write(&mut guest, 3);
    clones.push(csi.made(&clone("c", &volume)));
    let all = ask(&dev, "snapshot list v");
    let all = all["snapshots"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| [&it["hidden"], &it["clones"]]);
    assert_eq!(json!(Vec::from_iter(all)), json!([[false, 0], [true, 2], [true, 1]]));

    csi.refuses(&delete(&volume), FailedPrecondition, "cairn volume evict v");
    drop(guest);
    ends(&dev, 0, "setting set trash-keep 1s");
    wait_for(&dev, "volume show v", |it| it["attachment"].is_null());
    csi.twice(&delete(&volume));
    let retained = format!("v~{}", volume.split_once(':').unwrap().1);
    says(&dev, 0, "trash list", "its last snapshot");
    says(
        &dev,
        6,
        "trash purge v --yes",
        &format!("cairn snapshot list {retained}"),
    );
    assert_eq!(csi.snapshots("", ""), [taken.as_str()]);
    assert_eq!(read(&dev, &format!("{retained}@s")), 1);
    clones.push(csi.made(&restore("v", &taken)));
    ends(
        &dev,
        0,
        &format!("snapshot delete {retained}@s --when-unused --force --yes"),
    );
    assert_eq!(["v", "a", "b", "c"].map(|name| read(&dev, name)), [1, 2, 2, 3]);
    for id in clones {
        csi.twice(&delete(&id));
    }
    wait_for(&dev, "trash list", |it| it["volumes"] == json!([]));
}

#[test]
fn blocked_call_reports_its_cause_and_volume_of_dead_guest_can_be_deleted() {
    let mut dev = small_cluster();
    let csi = Plugin::controller(&dev, "csi", &[], &[]);
    let mut hasty = Client::connect(&csi.dir.join("csi.sock"));
    hasty.timeout = Duration::from_secs(4);
    let [held, other] = ["held", "other"].map(|name| csi.made(&create(name)));
    let mut guest = disk(&dev, "held");
    write(&mut guest, 1);
    process::freeze(dev.pid("export"));
    hasty.refuses(&snapshot("s", &held), Aborted, "waiting for");
    hasty.refuses(&expand(&held, 8 * MIB), Aborted, "which has attached volume `held`");
    csi.taken("t", &other);
    process::resume(dev.pid("export"));
    csi.taken("s", &held);

    process::freeze(dev.pid("meta-1"));
    hasty.refuses(&delete(&other), Aborted, "waiting for the metadata servers (127.");
    process::resume(dev.pid("meta-1"));

    dev.kill("export");
    ends(&dev, 0, "setting set dead-after 5s");
    assert!(wait_until(WHOLE_BOUND, || csi.send(&delete(&held)).is_ok()));
}

#[test]
fn storage_class_parameters_apply_and_quotas_and_snapshot_locks_are_enforced() {
    let dev = small_cluster();
    ends(&dev, 0, "tenant create alpha --provisioned 12M");
    ends(&dev, 0, "profile create gold --replicas 2 --iops 500");
    let csi = Plugin::controller(&dev, "csi", &[], &[]);
    let class =
        texts("profile=gold tenant=alpha kek=default onFull=wait compression=off csi.storage.k8s.io/pvc/name=data");
    let in_class = |request: CreateVolumeRequest| request.but(|it| it.parameters = class.clone());
    let volume = csi.made(&in_class(create("v")));
    let shown = ask(&dev, "volume show alpha/v");
    let facts = [
        "/replicas",
        "/limits/iops",
        "/key/kek",
        "/on_full",
        "/compression",
        "/labels/csi~1object",
    ]
    .map(|it| shown.pointer(it));
    assert_eq!(json!(facts), json!([2, 500, "default", "wait", "off", "data"]));
    write(&mut disk(&dev, "alpha/v"), 7);
    let taken = csi.taken("s", &volume);
    ends(&dev, 0, "snapshot lock alpha/v@s --until 1h");
    csi.twice(&delete(&volume));
    csi.refuses(&delete_snapshot(&taken), FailedPrecondition, "locked");
    csi.refuses(&restore("w", &taken), InvalidArgument, "tenant `alpha`");
    let restored = csi.made(&in_class(restore("w", &taken)));
    assert_eq!(read(&dev, "alpha/w"), 7);

    // A tenant's plugin needs no parameter, and reaches nothing else. The retained volume counts.
    let own = Plugin::controller(&dev, "own", &["--tenant", "alpha"], &[]);
    let foreign = csi.made(&create("foreign"));
    assert_eq!(own.twice(&GetCapacityRequest::default()).available_capacity, 4 * MIB);
    own.refuses(&expand(&restored, 9 * MIB), ResourceExhausted, "quota");
    own.refuses(&clone("x", &foreign), NotFound, "not found: see `cairn volume list`");
    own.refuses(
        &create("x").but(|it| it.parameters = texts("tenant=beta")),
        PermissionDenied,
        "other tenants",
    );
    let longest = own.made(&create(&"x".repeat(128)));
    assert_eq!(own.volumes(0, "").0, [restored, longest]);

    // A chain of clones is cut before it reaches its bound.
    (1..=8).fold(foreign, |source, depth| {
        csi.made(&clone(&format!("depth-{depth}"), &source))
    });
    wait_for(&dev, "volume show depth-8", |it| it["origin"].is_null());
    assert!(!ask(&dev, "volume show depth-7")["origin"].is_null());
}

#[test]
fn ids_stay_valid_after_metadata_recovery_and_deletes_are_unavailable_during_it() {
    let mut dev = small_cluster();
    let csi = Plugin::start(
        dev.path(),
        &[
            "--controller",
            "--config",
            &format!("{}/cairn.toml", dev.path().display()),
        ],
    );
    let volume = csi.made(&create("v"));
    write(&mut disk(&dev, "v"), 5);
    let taken = csi.taken("s", &volume);
    recover(&mut dev, "");
    wait_heard(&dev, 3);
    csi.refuses(&delete(&volume), Unavailable, "recover");
    csi.refuses(&delete_snapshot(&taken), Unavailable, "recover");
    ends(&dev, 0, "meta recover finish");
    csi.twice(&get(&volume));
    csi.made(&restore("w", &taken));
    assert_eq!(read(&dev, "w"), 5);
}

#[test]
fn two_hundred_volumes_are_created_and_deleted_at_once() {
    let dev = small_cluster();
    let plugin = Plugin::controller(&dev, "csi", &[], &[]);
    let csi: &Client = &plugin;
    let began = Instant::now();
    let made = at_once((0..200).map(|number| create(&format!("v{number}"))), csi);
    println!("created after {:?}", began.elapsed());
    assert_eq!(csi.volumes(0, "").0.len(), 201);
    at_once(made.into_iter().map(|it| delete(&it.volume.unwrap().volume_id)), csi);
    println!("deleted after {:?}", began.elapsed());
    assert_eq!(csi.volumes(0, "").0.len(), 1);
}

fn at_once<R: Rpc>(requests: impl Iterator<Item = R>, csi: &Client) -> Vec<R::Response> {
    std::thread::scope(|scope| {
        let calls = Vec::from_iter(requests.map(|request| scope.spawn(move || csi.send(&request).unwrap())));
        calls.into_iter().map(|call| call.join().unwrap()).collect()
    })
}

#[test]
fn controller_keeps_working_after_root_key_rotation() {
    let dev = small_cluster();
    let csi = Plugin::controller(&dev, "csi", &[], &[]);
    csi.made(&create("before"));
    crate::root::replace_root(&dev);
    csi.made(&create("after"));
}
