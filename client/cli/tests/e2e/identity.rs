//! The serial number that a guest reads after each operation (rules SN1 to SN7). The tests of mirrors, of the metadata
//! recovery and of NVMe check it for theirs.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::run;
use cairn_testkit::vhost::read_serial;

use crate::one_guest::wait_unused;
use crate::recover::{ask, disk, refused};
use crate::support::cluster::{ends, says};
use crate::support::{cairn, start_with};

/// Returns the serial number that a guest reads over vhost-user from a volume or snapshot, which is unused afterwards.
#[track_caller]
pub(crate) fn guest_serial(dev: &Dev, name: &str) -> String {
    let attached = run(&mut dev.cairn(&["attach", name, "--vhost-user"])).expect_success();
    let serial = read_serial(Path::new(attached.out.trim())).unwrap();
    if !name.contains('@') {
        wait_unused(dev, name);
    }
    serial
}

fn start() -> Dev {
    start_with(
        DevOptions::new(cairn())
            .volumes(&["db:1M", "log:1M"])
            .args(&["--metas", "1"]),
    )
}

#[test]
fn volume_keeps_serial_and_uuid_when_replaced_and_copies_get_a_new_serial() {
    let dev = &start();
    let identity = |name: &str| {
        (
            guest_serial(dev, name),
            ask(dev, &format!("volume show {name}"))["uuid"].to_string(),
        )
    };
    let original = identity("db");
    assert_eq!(ask(dev, "volume show db")["serial"], original.0);
    ends(dev, 0, "snapshot create db@s");
    ends(dev, 0, "backup create db log");

    let mut serials = BTreeSet::from([original.0.clone()]);
    assert!(serials.insert(guest_serial(dev, "db@s")));
    for (line, name) in [
        ("volume clone db@s", "clone"),
        ("volume copy db", "copy"),
        ("backup restore db@latest", "restored"),
    ] {
        ends(dev, 0, &format!("{line} {name}"));
        assert!(serials.insert(guest_serial(dev, name)), "{line}");
        ends(dev, 0, &format!("volume delete {name} --now --yes"));
    }

    ends(dev, 0, "backup restore db@latest --set --suffix=-drill");
    let drill = identity("db-drill");
    assert!(drill.0 == original.0 && drill.1 != original.1, "{drill:?}");
    assert_eq!(guest_serial(dev, "log-drill"), guest_serial(dev, "log"));

    for (lines, name) in [
        ("snapshot rollback db@s --yes", "db"),
        ("backup restore db@latest db --in-place --yes", "db"),
        ("volume delete db --yes; trash restore db", "db"),
        ("backup restore db@latest heir --take-over --yes", "heir"),
        ("backup create db --take-back", "db"),
        ("volume rename db first --force; backup restore db@latest db", "first"),
        (
            "volume rename db second --force; volume delete first --yes; backup restore db@latest db",
            "db",
        ),
        ("volume delete db --yes; backup restore db@latest db --now", "db"),
    ] {
        for line in lines.split("; ") {
            ends(dev, 0, line);
        }
        assert_eq!(identity(name), original, "{lines}");
    }
    assert!(serials.insert(guest_serial(dev, "heir")));
    let beside = identity("second");
    assert!(beside.0 == original.0 && beside.1 != original.1, "{beside:?}");
}

#[test]
fn each_kind_of_restore_keeps_the_serial() {
    let dev = &start();
    let original = ["db", "log"].map(|name| guest_serial(dev, name));
    ends(dev, 0, "backup create db log");
    for (lines, name) in [
        ("backup restore db@latest kept --keep-serial", "kept"),
        ("backup restore db@latest --set --in-place --yes", "db"),
        (
            "volume delete db --yes; volume delete log --yes; backup restore db@latest --set",
            "db",
        ),
        ("volume delete db --yes; backup restore --all --yes", "db"),
        ("backup restore db@latest heir --now --take-over --yes", "heir"),
    ] {
        for line in lines.split("; ") {
            ends(dev, 0, line);
        }
        assert_eq!([name, "log"].map(|it| guest_serial(dev, it)), original, "{lines}");
    }
}

#[test]
fn incremental_import_keeps_the_serial() {
    let dev = &start();
    for round in 1..=2 {
        disk(dev, "db").write(0, &[round; 4096]);
        ask(dev, &format!("snapshot create db@{round}"));
    }
    ask(dev, "volume export db@1 -o 1.qcow2");
    ask(dev, "volume export db@2 --since 1 --base 1.qcow2 -o 2.qcow2");
    ask(dev, "volume import 1.qcow2 onto");
    let original = guest_serial(dev, "onto");
    ask(dev, "volume import 2.qcow2 --onto onto --force");
    assert_eq!(guest_serial(dev, "onto"), original);
}

#[test]
fn serial_can_be_set_at_creation_at_import_and_later() {
    let dev = &start();
    fs::write(dev.path().join("image.raw"), [1; 4096]).unwrap();
    for (line, name, serial) in [
        ("volume create new 1M", "new", "12345678901234567890"),
        ("volume import image.raw imported", "imported", "drive-scsi0"),
        ("volume set db", "db", "drive-scsi0"),
    ] {
        says(dev, 2, &format!("{line} --serial 123456789012345678901"), "1 to 20");
        ask(dev, &format!("{line} --serial {serial}"));
        assert_eq!(guest_serial(dev, name), serial);
    }
    says(dev, 0, "events --volume db", "drive-scsi0");
    refused(dev, "volume create new 1M --if-missing --serial other", "--serial is");
    let mut guest = disk(dev, "db");
    guest.write(0, &[1; 4096]);
    refused(dev, "volume set db --serial other", "in use");
}
