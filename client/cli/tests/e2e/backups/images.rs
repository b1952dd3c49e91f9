//! Import and export.

use std::process::Command;

use cairn_testkit::process::{Guarded, PROGRAM_BOUND};
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use super::{Shell, share_a_cluster};
use crate::nbd_clients::{GUEST_WITHOUT_GOODBYE, python_with_libnbd};

#[test]
fn image_import_and_export_round_trip() {
    share_a_cluster(&[
        all_formats_and_pipes,
        slow_transfers_show_progress,
        bad_images_leave_nothing,
        each_increment_equals_its_snapshot,
        an_import_says_how_to_free_a_volume_from_a_silent_guest,
    ]);
}

fn all_formats_and_pipes(sh: &Shell) {
    // The disk ends within a block, and has data there.
    sh.ok("seq 50000 >a.raw; truncate -s 5M a.raw; printf %1536d 7 >>a.raw");
    assert_eq!(sh.json("volume import a.raw a")["copied_bytes"], 71 * 4096 + 1536);
    for (format, driver) in ["raw", "qcow2", "vmdk", "vhdx", "vdi"]
        .map(|it| (it, it))
        .into_iter()
        .chain([("vhd", "vpc")])
    {
        sh.ok(&format!(
            "cairn volume export a -o out.{format}; qemu-img compare -f {driver} out.{format} a.raw
             [[ {format} =~ raw|vhd$ ]] || qemu-img check out.{format}
             mv out.{format} unnamed; cairn volume import unnamed a-{format}; same a.raw a-{format}"
        ));
    }
    let piped = sh.run(
        "cairn volume export a -o sparse.raw; [ $(stat -c %b sparse.raw) -lt 1000 ]
           cairn volume export a -o - | cairn volume import - secret --encrypt
           cairn volume export secret -o - --format raw | tee piped | cairn volume import - piped --size $(stat -c %s a.raw)
           cmp a.raw piped; same a.raw piped; cairn volume import piped larger --size 1G; same a.raw larger",
    );
    let warnings = Vec::from_iter(
        piped
            .err
            .lines()
            .filter(|line| line.contains("but the exported image is not")),
    );
    assert!(
        piped.status.success() && warnings.len() == 1 && warnings[0].contains("`secret`"),
        "{piped:?}"
    );
    sh.ok(
        "n=0; for options in '' -c '-c -o cluster_size=512' '-o compat=0.10,cluster_size=2M'; do
             qemu-img convert -O qcow2 $options a.raw q.qcow2; n=$((n + 1))
             cat q.qcow2 | cairn volume import - q$n; same a.raw q$n
           done
           qemu-img convert -O qcow2 -c -o compression_type=zstd,extended_l2=on a.raw q.qcow2
           cairn volume import q.qcow2 zstd; same a.raw zstd",
    );
    sh.ok("cairn volume copy a smaller --size 100K; head -c 100K a.raw >start.raw; same start.raw smaller");
    sh.fails("cairn volume export a -o a.raw", 4, "--force");
    sh.fails("cairn volume export a -o /dev/full --format raw", 1, "No space");
    sh.fails("cairn volume import a.raw a", 4, "already");
}

fn slow_transfers_show_progress(sh: &Shell) {
    // The pipe stands still for longer than the time between two lines of progress in a log.
    let ran = sh.run(
        "cairn volume create sent 48M; qemu-io -f raw $(uri sent) -c 'write -P3 0 24M' -c 'write -P4 24M 24M'
         cairn snapshot create sent@s
         cairn volume export sent@s -o - | { dd bs=1M count=16 iflag=fullblock; sleep 11; cat; } |
           cairn volume import - received",
    );
    let has_progress = |name| {
        ran.err
            .lines()
            .any(|line| line.starts_with(name) && line.ends_with("/s"))
    };
    assert!(
        ran.status.success() && has_progress("sent") && has_progress("received"),
        "{ran:?}"
    );
}

fn bad_images_leave_nothing(sh: &Shell) {
    sh.ok("seq 50000 >private; truncate -s 1M private
           qemu-img convert -O qcow2 private whole.qcow2; head -c -70000 whole.qcow2 >short.qcow2
           qemu-img create -f qcow2 -F raw -b private backed.qcow2
           qemu-img create -f qcow2 -F raw -b private -o extended_l2=on backed-sub.qcow2
           qemu-img create -f qcow2 -o data_file=elsewhere data.qcow2 1M
           qemu-img create -f vmdk -o subformat=monolithicFlat flat.vmdk 1M
           qemu-img create -f vmdk -F vmdk -b flat.vmdk backed.vmdk");
    for file in ["backed.qcow2", "backed-sub.qcow2", "flat.vmdk", "backed.vmdk"] {
        sh.fails(&format!("cairn volume import {file} bad"), 6, "other file");
    }
    sh.fails("cairn volume import data.qcow2 bad", 6, "external data file");
    sh.fails("cairn volume import short.qcow2 bad", 1, "unexpected end of file");
    sh.fails("cat private | cairn volume import - bad --size 512K", 2, "--size");
    sh.fails("true | cairn volume import - bad --size 1M", 1, "empty");
    assert!(
        !sh.ok("cairn volume list; cairn trash list")
            .lines()
            .any(|line| line.starts_with("bad"))
    );
}

fn each_increment_equals_its_snapshot(sh: &Shell) {
    sh.ok(
        "cairn volume create v 70M; truncate -s 70M v.raw; io v 'write -P1 0 256k' 'write -P2 65500k 100k'
           cairn access create nightly --role backup --out backup.cairn
           (export CAIRN_CREDENTIAL=backup.cairn; cairn snapshot create v@0; cairn volume export v@0 -o 0.qcow2)
           cairn volume import 0.qcow2 r",
    );
    let changes = [
        (
            "io v 'write -P3 4k 512' 'write -P4 65532k 8k' 'discard 64k 68k'",
            12 << 10,
        ),
        (
            "cairn volume resize v 80M; truncate -s 80M v.raw; io v 'write -P5 79M 4k' 'write -P6 68k 4k'",
            8 << 10,
        ),
        ("true", 0),
    ];
    for (old, (change, bytes)) in changes.into_iter().enumerate() {
        let new = old + 1;
        sh.ok(&format!(
            "{change}; cairn snapshot delete v@{old} --keep-bookmark -y; cairn snapshot create v@{new}"
        ));
        let exported = sh.json(&format!(
            "volume export v@{new} --since {old} --base {old}.qcow2 -o {new}.qcow2"
        ));
        assert_eq!(exported["data_bytes"], bytes);
        sh.ok(&format!(
            "qemu-img check {new}.qcow2; qemu-img compare {new}.qcow2 v.raw; same {new}.qcow2 v@{new}"
        ));
    }
    sh.fails(
        "cairn volume export v@3 --since 2 --base 1.qcow2 -o x.qcow2",
        6,
        "a different snapshot",
    );
    sh.fails("cairn volume import 1.qcow2 x", 6, "--onto");
    sh.fails(
        "head -c -1 1.qcow2 | cairn volume import - --onto r",
        1,
        "Volume `r` is unchanged",
    );
    sh.fails("cairn volume import 2.qcow2 --onto r", 6, "in order");
    sh.ok(
        "for n in 1 2; do cairn volume import $n.qcow2 --onto r; cairn snapshot create r@$n; same $n.qcow2 r@$n; done",
    );
    sh.fails(
        "cairn volume import 2.qcow2 --onto r",
        6,
        "already contains this incremental image",
    );
    sh.ok("cairn snapshot rollback r@1 -y");
    sh.fails("cairn volume import 3.qcow2 --onto r", 6, "does not match the base");
    sh.fails("cairn volume import 3.qcow2 --onto r --force", 1, "is unchanged");
    sh.ok("same 1.qcow2 r; cairn snapshot rollback r@2 -y; cairn volume import 3.qcow2 --onto r; same v.raw r");
}

fn an_import_says_how_to_free_a_volume_from_a_silent_guest(sh: &Shell) {
    let Some(python) = python_with_libnbd() else {
        tools::skip("needs the package python3-libnbd");
        return;
    };
    let uri = sh.ok(
        "{ cairn volume create w 1M; truncate -s 1M w.raw; cairn snapshot create w@0
           io w 'write -P1 0 64k'; cairn snapshot create w@1
           cairn volume export w@1 --since 0 --base w0.qcow2 -o w1.qcow2; cairn volume export w@0 -o w0.qcow2
           cairn volume import w0.qcow2 back; } >&2; uri back",
    );
    let mut guest = Command::new(python);
    guest.args(["-c", GUEST_WITHOUT_GOODBYE, uri.trim()]);
    let _guest = Guarded::new(guest.stdin(std::process::Stdio::piped()).spawn().unwrap());
    assert!(wait_until(PROGRAM_BOUND, || {
        let volume = sh.json("volume show back");
        let has_come = volume["guest"]["description"]
            .as_str()
            .is_some_and(|guest| guest.contains("python"));
        has_come && volume["attachment"]["repair_worker"] != false
    }));
    let free = "cairn volume set back --shared=false";
    sh.fails(
        "cairn volume import w1.qcow2 --onto back",
        6,
        &format!("{free} --force"),
    );
    assert!(sh.ok(free).contains("nothing was changed"));
    assert!(sh.ok(&format!("{free} --force")).contains("has lost access to it"));
    assert!(sh.ok("cairn events --all --volume back").contains("was evicted"));
    sh.fails("cairn volume import w1.qcow2 --onto back", 6, "may have changed");
    sh.ok("cairn volume import w1.qcow2 --onto back --force; same w.raw back");
}
