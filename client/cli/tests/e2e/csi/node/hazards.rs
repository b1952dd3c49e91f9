//! Rules C9 and C12: failed growth is visible, and neither a superblock nor a mount option endangers the node.

use tonic::Code::{FailedPrecondition, Internal};

use super::SHARED;
use super::rig::{Disk, Rig, SIZE};
use crate::csi::requests::{Rpc, clone, range};

/// Returns a volume on whose raw device `script` has run. The script finds the device in `$disk`.
fn crafted(rig: &Rig, name: &str, kind: &str, script: &str) -> Disk {
    let raw = rig.disk(name, "raw");
    rig.up(&raw);
    rig.sh(&format!("disk=/mnt/{name}.a; {script}; sync $disk"));
    rig.down(&raw);
    raw.used_as(kind, SHARED)
}

/// No error is injected: with a wrong result, that would stop the machine that runs the test.
#[test]
fn c12_errors_panic_in_ext4_superblock_is_overridden_at_mount() {
    let Some(rig) = &Rig::start() else { return };
    for (name, setting) in [("field", "-e panic"), ("stored", "-E mount_opts=errors=panic")] {
        let script = format!("mke2fs -q -t ext4 -b 4096 $disk; tune2fs {setting} $disk");
        let disk = crafted(rig, name, "ext4", &script);
        for (options, behaviour) in [("", "remount-ro"), ("errors=continue", "continue")] {
            rig.up(&disk.with_options(options));
            let active = rig.sh(&format!(
                "cat /proc/fs/ext4/$(basename $(findmnt -no SOURCE /mnt/{name}))/options"
            ));
            rig.down(&disk);
            assert!(active.contains(&format!("errors={behaviour}")), "{name}: {active}");
        }
    }
}

#[test]
fn c12_unsafe_mount_options_and_external_journal_or_realtime_devices_are_refused() {
    let Some(rig) = &Rig::start() else { return };
    let disk = rig.disk("options", "ext4");
    for option in ["errors=panic", "warn_on_error", "journal_path=/dev/null", "sb=131072"] {
        let result = rig.csi.send(&disk.with_options(option).stage());
        rig.down(&disk);
        assert!(result.is_err_and(|it| it.message().contains("not allowed")), "{option}");
    }
    let ext4 = |script: &str| format!("mke2fs -q -t ext4 -b 4096 $disk; {script} $disk");
    let xfs = |option: &str| format!("truncate -s 128M /run/extra; mkfs.xfs -q -s size=4096 {option} $disk");
    // No device has the number 0xfff0.
    let rows = [
        (
            "ext4",
            ext4("debugfs -w -R 'ssv journal_dev 0xfff0'"),
            "journal is on another",
        ),
        (
            "ext4",
            ext4("debugfs -w -R 'ssv journal_uuid random'"),
            "journal is on another",
        ),
        (
            "ext4",
            ext4("tune2fs -E mount_opts=journal_dev=65520"),
            "`journal_dev=65520`",
        ),
        ("ext4", ext4("tune2fs -E mount_opts=warn_on_error"), "`warn_on_error`"),
        ("xfs", xfs("-l logdev=/run/extra"), "log is on another"),
        ("xfs", xfs("-m reflink=0 -r rtdev=/run/extra"), "realtime device"),
    ];
    for (number, (kind, script, text)) in rows.into_iter().enumerate() {
        let disk = crafted(rig, &format!("v{number}"), kind, &script);
        rig.csi.refuses(&disk.stage(), FailedPrecondition, text);
        rig.down(&disk);
    }
}

#[test]
fn c9_failed_file_system_resize_is_reported_as_abnormal_volume_condition() {
    let Some(rig) = &Rig::start() else { return };
    for (kind, tool) in [("ext4", "resize2fs"), ("xfs", "xfs_growfs")] {
        let origin = rig.disk(kind, kind);
        rig.up(&origin);
        assert!(!rig.condition(&origin, "a").abnormal);
        rig.down(&origin);
        let name = format!("{kind}-clone");
        let request = clone(&name, &origin.id).but(|it| it.capacity_range = range(2 * SIZE, 0));
        let larger = Disk {
            id: rig.controller.made(&request),
            name,
            ..origin
        };
        rig.sh(&format!("wrap {tool} 'exit 1'"));
        rig.csi.send(&larger.stage()).unwrap();
        rig.csi.send(&larger.publish("a")).unwrap();
        let condition = rig.condition(&larger, "a");
        assert!(
            condition.abnormal && condition.message.contains("320 MiB of 640 MiB"),
            "{condition:?}"
        );
        rig.sh(&format!("wrap {tool} 'exit 0'"));
        rig.csi.refuses(&larger.expand(2 * SIZE), Internal, "has not grown");
        // ext4 grows only with CAP_SYS_RESOURCE, which root may lack outside a guest.
        if kind == "xfs" || rig.has_nbd() {
            rig.csi.send(&larger.expand(2 * SIZE)).unwrap();
            assert!(!rig.condition(&larger, "a").abnormal);
        }
        rig.down(&larger);
    }
}
