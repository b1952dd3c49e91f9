//! The Node service, with real mounts. `.ci/platforms/run` runs these tests in a guest too, on NBD devices.

mod claims;
mod hazards;
mod rig;

use std::time::{Duration, Instant};

use cairn_csi::capability::Mode;
use cairn_csi::v1::*;
use cairn_testkit::dev::READY_BOUND;
use cairn_testkit::process;
use cairn_testkit::wait::wait_until;
use tonic::Code::{Aborted, AlreadyExists, FailedPrecondition, Internal, NotFound, OutOfRange, Unavailable};

use self::rig::{Disk, Rig, SIZE};
use super::Client;
use super::requests::{Rpc, clone, range, texts};
use crate::support::cluster::ends;

const SHARED: Mode = Mode::SingleNodeMultiWriter;

#[test]
fn node_service_stages_and_publishes_safely_despite_bad_requests_and_failures() {
    let Some(rig) = &mut Rig::start() else { return };
    if rig.has_nbd() {
        // ext4 grows only with CAP_SYS_RESOURCE, which root may lack on this machine.
        c9_a_larger_clone_fills_its_device_beside_its_origin(rig, "ext4");
        a_mount_outlives_the_export(rig);
    }
    bad_requests_get_their_codes(rig);
    a_second_call_must_fit_the_first(rig);
    c2_data_is_never_formatted(rig);
    c2_a_failed_format_leaves_nothing(rig);
    c3_a_failed_stage_leaves_no_device(rig);
    c4_a_new_pod_gets_no_dead_mount(rig);
    c5_c6_raw_writers_share_a_device_and_readers_get_another(rig);
    c9_a_larger_clone_fills_its_device_beside_its_origin(rig, "xfs");
    c10_a_slow_call_says_why_and_holds_up_no_other_volume(rig);
    c10_pods_end_without_meta(rig);
}

/// The plugin connects for each request to the export, and waits for each tool.
#[test]
fn c1_each_node_call_succeeds_on_retry_after_the_plugin_is_killed() {
    let Some(rig) = &mut Rig::start() else { return };
    // Where stage, publish, unpublish and unstage are killed.
    let rounds = [
        ("ext4", ["flock", "open_tree", "umount2", "umount2"]),
        ("ext4", ["fdatasync", "mount_setattr", "rmdir", "connect:when=2"]),
        (
            "ext4",
            ["pwrite64:when=5", "move_mount", "connect:when=2", "connect:when=4"],
        ),
        ("xfs", ["fdatasync:when=2", "connect:when=2", "", ""]),
        ("xfs", ["mount", "", "", ""]),
        ("ext4", ["wait4:when=2", "", "", ""]),
        ("raw", ["", "move_mount", "unlink", "connect"]),
        ("raw", ["", "connect:when=2", "connect:when=4", ""]),
    ];
    for (round, (kind, [stage, publish, unpublish, unstage])) in rounds.into_iter().enumerate() {
        let disk = rig.disk(&format!("v{round}"), kind);
        repeat(rig, &disk.stage(), stage);
        repeat(rig, &disk.publish("a"), publish);
        rig.sh(&format!("put v{round}.a kept; has_devices v{round} 1"));
        // One round of each kind.
        if round % 3 == 0 {
            let size = if rig.has_nbd() { 2 * SIZE } else { SIZE };
            ends(&rig.dev, 0, &format!("volume resize v{round} {size}"));
            let expanded = repeat(
                rig,
                &disk.expand(size),
                if kind == "raw" { "connect:when=3" } else { "flock" },
            );
            assert_eq!(expanded.capacity_bytes, size);
            assert_fills(&repeat(rig, &disk.statistics("a"), "connect"), size);
        }
        repeat(rig, &disk.unpublish("a"), unpublish);
        repeat(rig, &disk.unstage(), unstage);
        rig.sh(&format!("is_gone v{round}"));

        let raw = disk.used_as("raw", SHARED);
        rig.up(&raw);
        rig.sh(&format!(
            "cd /mnt; disk=v{round}.a; {}",
            match kind {
                "ext4" => "e2fsck -fn $disk; debugfs -R 'cat file' $disk | grep -a kept",
                "xfs" => "xfs_repair -n $disk; xfs_db -r -c 'ls /' $disk | grep file",
                _ => "has $disk kept",
            }
        ));
        rig.down(&raw);
    }
}

#[track_caller]
fn repeat<R: Rpc>(rig: &mut Rig, request: &R, killed_at: &str) -> R::Response {
    if !killed_at.is_empty() {
        rig.kill_within(request, killed_at);
    }
    rig.csi.send(request).unwrap()
}

#[track_caller]
fn assert_fills(statistics: &NodeGetVolumeStatsResponse, size: i64) {
    assert!(
        (size * 3 / 4..=size).contains(&statistics.usage[0].total),
        "{statistics:?}"
    );
}

/// Those that need no export are in `specification.rs`.
fn bad_requests_get_their_codes(rig: &Rig) {
    let csi = &rig.csi;
    let disk = rig.disk("bad", "");
    ends(&rig.dev, 0, "volume delete bad --yes");
    csi.refuses(&disk.stage(), NotFound, "volume");
    csi.refuses(&disk.used_as("raw", SHARED).publish("a"), NotFound, "volume");
    rig.down(&disk);
}

fn a_second_call_must_fit_the_first(rig: &Rig) {
    let csi = &rig.csi;
    let disk = rig.disk("fit", "");
    let other = rig.disk("stranger", "");
    let begun = Instant::now();
    csi.send(&disk.stage()).unwrap();
    csi.send(&disk.publish("a")).unwrap();
    println!(
        "a new volume is formatted, staged and published after {:.2?}",
        begun.elapsed()
    );
    let other = Disk {
        id: other.id,
        ..disk.clone()
    };
    for unfit in [&disk.used_as("xfs", SHARED), &disk.used_as("raw", SHARED), &other] {
        csi.refuses(&unfit.stage(), AlreadyExists, "ext4");
        csi.refuses(&unfit.publish("a"), AlreadyExists, "ext4");
    }
    csi.twice(&other.unpublish("a"));
    csi.twice(&other.unstage());
    csi.refuses(&other.statistics("a"), NotFound, "not mounted");
    csi.refuses(
        &disk.publish("a").but(|it| it.readonly = true),
        AlreadyExists,
        "writable",
    );
    csi.refuses(
        &disk.used_as("", Mode::SingleNodeSingleWriter).publish("b"),
        FailedPrecondition,
        "/mnt/fit.a",
    );
    csi.refuses(&disk.expand(2 * SIZE), OutOfRange, "controller");
    csi.twice(&disk.publish("b").but(|it| it.readonly = true));
    rig.sh("put fit.a one; has fit.b one; not put fit.b two");
    csi.twice(&disk.unpublish("b"));
    rig.down(&disk);

    let reader = disk.used_as("ext4", Mode::SingleNodeReaderOnly);
    rig.up(&reader);
    rig.sh("has fit.a one; not put fit.a two");
    rig.down(&reader);
    ends(&rig.dev, 0, "volume delete fit --yes");
}

/// One block, where no search for signatures looks.
fn c2_data_is_never_formatted(rig: &mut Rig) {
    let raw = rig.disk("data", "raw");
    rig.up(&raw);
    rig.sh("put data.a precious 54321");
    rig.down(&raw);
    let copy = rig
        .controller
        .made(&clone("copy", &raw.id).but(|it| it.capacity_range = None));
    for (id, kind) in [(&raw.id, "ext4"), (&copy, "xfs")] {
        let stage = raw.used_as(kind, SHARED).stage().but(|it| it.volume_id.clone_from(id));
        rig.csi.refuses(&stage, FailedPrecondition, "contains data");
    }
    rig.up(&raw);
    rig.sh("has data.a precious 54321; cmp -n 1M /mnt/data.a /dev/zero");
    rig.down(&raw);

    let disk = rig.disk("files", "xfs");
    rig.up(&disk);
    rig.sh("put files.a precious");
    rig.down(&disk);
    rig.csi.refuses(
        &disk.used_as("ext4", SHARED).stage(),
        FailedPrecondition,
        "already contains xfs",
    );
    fails_once(rig, &disk, "pread64:error=EIO", "can't read");
    rig.up(&disk.used_as("", SHARED));
    rig.sh("has files.a precious");
    rig.down(&disk);
}

fn fails_once(rig: &mut Rig, disk: &Disk, fault: &str, words: &str) {
    rig.sh(&format!("inject {fault}"));
    rig.csi.refuses(&disk.stage(), Internal, words);
    rig.sh(&format!("kill_plugin; is_gone {}", disk.name));
    rig.start_plugin();
}

fn c2_a_failed_format_leaves_nothing(rig: &mut Rig) {
    let disk = rig.disk("failed", "ext4");
    rig.sh("wrap mke2fs 'echo no luck; exit 1'");
    rig.csi.refuses(&disk.stage(), Internal, "no luck");
    fails_once(rig, &disk, "fdatasync:when=2:error=ENOSPC", "No space");
    rig.sh(
        "cairn attach failed --block=$driver --dir /run/cairn --json | grep 'has_data.*false'
        cairn detach failed --dir /run/cairn",
    );
}

fn c3_a_failed_stage_leaves_no_device(rig: &Rig) {
    let disk = rig.disk("held", "ext4");
    let with_option = |option: &str| disk.with_options(&format!("noatime {option}"));
    rig.csi
        .refuses(&with_option("nonsense").stage(), FailedPrecondition, "mount options");
    let host = rig.sh("is_gone held; start_export /run/other
        cairn attach held --block=$driver --dir /run/other &>/dev/null; uname -n");
    rig.csi.refuses(&disk.stage(), FailedPrecondition, host.trim());
    rig.sh("is_gone held; cairn detach held --dir /run/other; kill_export /run/other");
    rig.up(&with_option("discard"));
    rig.sh("grep '/mnt/held.a .*noatime.*discard' /proc/mounts");
    rig.down(&disk);
}

fn c4_a_new_pod_gets_no_dead_mount(rig: &mut Rig) {
    let evict = "evict $name";
    let shut_down = "xfs_io -x -c shutdown /mnt/$name";
    for (name, kind, fault, words) in [
        ("lost1", "ext4", evict, "has failed permanently"),
        ("lost2", "raw", evict, "has failed permanently"),
        ("down1", "ext4", shut_down, "file system has failed"),
        ("down2", "xfs", shut_down, "file system has failed"),
        (
            "forced",
            "xfs",
            "cairn detach $name --force --dir /run/cairn",
            "removed",
        ),
    ] {
        let disk = rig.disk(name, kind);
        rig.up(&disk);
        rig.sh(&format!("name={name}; put $name.a before; {fault}"));
        rig.await_trouble(&disk, words);
        repeat(rig, &disk.publish("b"), if name == "down1" { "umount2" } else { "" });
        rig.sh(&format!(
            "has {name}.b before; put {name}.b after; not put {name}.a late"
        ));
        assert!(rig.condition(&disk, "a").abnormal && !rig.condition(&disk, "b").abnormal);
        rig.csi.twice(&disk.unpublish("a"));
        rig.sh(&format!("has_devices {name} 1; has {name}.b after"));
        rig.csi.twice(&disk.unpublish("b"));
        rig.down(&disk);
    }
}

/// The families of real pods are in `.ci/platforms/steps/kube-pods`.
fn c5_c6_raw_writers_share_a_device_and_readers_get_another(rig: &Rig) {
    let csi = &rig.csi;
    let disk = rig.disk("raw", "raw").used_as("raw", Mode::MultiNodeMultiWriter);
    csi.twice(&disk.stage());
    let pod = ["namespace", "name", "uid"]
        .map(|it| format!("csi.storage.k8s.io/pod.{it}=x"))
        .join(" ");
    csi.refuses(
        &disk.publish("a").but(|it| it.volume_context = texts(&pod)),
        Unavailable,
        "API server",
    );
    rig.sh("is_gone raw");
    csi.twice(&disk.publish("a"));
    csi.twice(&disk.publish("b"));
    rig.sh("has_devices raw 1; put raw.a one; has raw.b one");
    csi.twice(&disk.publish("reader").but(|it| it.readonly = true));
    csi.twice(&disk.unpublish("b"));
    rig.sh("has_devices raw 2; not put raw.reader two; has raw.reader one; put raw.a three");
    csi.twice(&disk.unpublish("reader"));
    rig.sh("has_devices raw 1");
    rig.down(&disk);
}

fn c9_a_larger_clone_fills_its_device_beside_its_origin(rig: &Rig, kind: &str) {
    let origin = rig.disk(kind, kind);
    let name = format!("{kind}-clone");
    rig.up(&origin);
    rig.sh(&format!("put {kind}.a origin"));
    let id = rig
        .controller
        .made(&clone(&name, &origin.id).but(|it| it.capacity_range = range(2 * SIZE, 0)));
    let larger = Disk {
        id,
        name,
        ..origin.clone()
    };
    rig.up(&larger);
    rig.sh(&format!(
        "has {kind}-clone.a origin; put {kind}-clone.a clone; has {kind}.a origin"
    ));
    assert_fills(&rig.csi.send(&larger.statistics("a")).unwrap(), 2 * SIZE);
    rig.down(&origin);
    rig.down(&larger);
}

/// Repeats a call with a short deadline, until the answer has these words.
#[track_caller]
fn await_pending(rig: &Rig, request: &impl Rpc, words: &str) {
    let mut hasty = Client::connect(&rig.socket);
    let mut answer = None;
    // The plugin answers in the last quarter, and an emulated one needs longer for that.
    hasty.timeout = Duration::from_secs(if rig.has_nbd() { 4 } else { 1 });
    let is_said = wait_until(READY_BOUND, || {
        let status = answer.insert(hasty.send(request).unwrap_err());
        status.code() == Aborted && status.message().contains(words)
    });
    assert!(is_said, "{answer:?}");
}

fn c10_a_slow_call_says_why_and_holds_up_no_other_volume(rig: &Rig) {
    let slow = rig.disk("slow", "xfs");
    let fast = rig.disk("fast", "ext4");
    rig.sh("mkfifo /run/go; wrap mkfs.xfs 'cat /run/go'");
    await_pending(rig, &slow.stage(), "waiting for mkfs.xfs");
    await_pending(rig, &slow.unstage(), "NodeStageVolume");
    rig.up(&fast);
    rig.down(&fast);
    rig.sh("echo >/run/go; await mountpoint /mnt/slow");
    rig.down(&slow);
}

/// One of them has never started: the export still works on its stage, and must then keep no device.
fn c10_pods_end_without_meta(rig: &mut Rig) {
    let running = rig.disk("running", "ext4");
    let waiting = rig.disk("waiting", "ext4");
    rig.up(&running);
    process::freeze(rig.dev.pid("meta-1"));
    rig.sh("echo cached >/mnt/running.a/file");
    rig.down(&running);
    await_pending(rig, &waiting.stage(), "metadata servers");
    rig.sh("kill_plugin");
    rig.start_plugin();
    rig.down(&waiting);
    process::resume(rig.dev.pid("meta-1"));
    assert!(wait_until(READY_BOUND, || rig.csi.send(&running.stage()).is_ok()));
    rig.sh("has running cached");
    rig.down(&running);
    // A device of that stage would hold the disk against this one.
    let raw = waiting.used_as("raw", SHARED);
    rig.up(&raw);
    rig.down(&raw);
}

fn a_mount_outlives_the_export(rig: &Rig) {
    let disk = rig.disk("patient", "ext4");
    rig.up(&disk);
    rig.sh("kill_export; (put patient.a waited && touch /run/written) &>/dev/null &");
    rig.await_trouble(&disk, "I/O is blocked");
    rig.csi.twice(&disk.publish("a"));
    rig.sh("test ! -e /run/written; start_export; await test -e /run/written; has patient.a waited");
    assert!(!rig.condition(&disk, "a").abnormal);
    rig.down(&disk);
}
