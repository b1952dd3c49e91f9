//! Planned switches and drills.

use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::Connection;

use super::{
    BLOCK, at, await_mirror, filled, show, sites, snapshot_names, stall_round, start_mirror, sync_and_compare,
};
use crate::identity::guest_serial;
use crate::recover::ask;
use crate::support::cluster::{says, wait_healthy};
use crate::support::model::{MIB, Model};

/// Checks that only `primary` takes guests, and that it has all writes. The models then belong to it.
#[track_caller]
fn assert_primary(primary: &Dev, follower: &Dev, disks: &mut [Model]) {
    assert_eq!(
        [&show(primary)["role"], &show(follower)["role"]],
        ["primary", "follower"]
    );
    for disk in disks {
        assert!(Connection::open(&follower.socket(), &disk.name).is_err());
        *disk = at(primary, disk);
        disk.assert_is(&disk.name);
    }
}

#[test]
fn a_switchover_there_and_back_loses_no_write_and_a_drill_leaves_the_mirror_running() {
    let (a, b, _link) = sites(1);
    let mut disks = ["db", "log"].map(|name| filled(&a, name, MIB));
    start_mirror(&a, &b, "db log");
    drill(&b, &mut disks);
    // A change after the last round must reach the other side too (SN2).
    ask(&a, "volume set log --serial journal --force");
    let serials = |dev| ["db", "log"].map(|name| guest_serial(dev, name));
    let original = serials(&a);

    for (old, new, offset) in [(&a, &b, 0), (&b, &a, MIB / 2)] {
        let mut guest = disks[0].connect();
        guest.write(offset as u64, &[1; BLOCK]);
        says(
            new,
            6,
            "mirror promote shop",
            &format!("process {}", std::process::id()),
        );
        // No round copies these writes before the switchover does (MR7).
        guest.write(offset as u64, &[2; BLOCK]);
        disks[0].bytes[offset..][..BLOCK].fill(2);
        drop(guest);
        disks[1].write(offset, 20 * BLOCK);
        ask(new, "mirror promote shop");
        assert_primary(new, old, &mut disks);
        assert_eq!(serials(new), original);

        disks[1].write(offset + 10 * BLOCK, 20 * BLOCK);
        sync_and_compare(old, &disks[1]);
    }
    for dev in [&a, &b] {
        let names = snapshot_names(dev, "db");
        assert!(!names.iter().any(|name| name.starts_with("split-")), "{names:?}");
        wait_healthy(dev);
    }
}

/// The clones keep their point while rounds replace it, and their writes reach neither side (MR11).
fn drill(follower: &Dev, disks: &mut [Model; 2]) {
    ask(follower, "mirror test shop --suffix=-drill");
    says(follower, 4, "mirror test shop --suffix=-drill", "-drill");
    let clones = disks
        .each_ref()
        .map(|disk| at(follower, disk).named(&format!("{}-drill", disk.name)));
    for (disk, mut clone) in disks.iter_mut().zip(clones) {
        let member = ask(follower, &format!("volume show {}", disk.name));
        assert_eq!(member["serial"], guest_serial(follower, &clone.name));
        clone.write(0, 8 * BLOCK);
        disk.write(4 * BLOCK, 8 * BLOCK);
        sync_and_compare(follower, disk);
        clone.assert_is(&clone.name);
        ask(follower, &format!("volume delete {} --now --yes", clone.name));
        assert_eq!(
            snapshot_names(follower, &disk.name).len(),
            2,
            "the last point and its fallback"
        );
    }
}

/// MR8, MR12
#[test]
fn an_interrupted_switchover_is_withdrawn_or_completes() {
    let (mut a, mut b, link) = sites(1);
    let mut disks = ["db", "log"].map(|name| filled(&a, name, MIB));
    start_mirror(&a, &b, "db log");

    disks.iter_mut().for_each(|disk| disk.write(0, MIB));
    stall_round(&b, &link, "promote");
    assert_eq!(show(&a)["switchover"], "offered");
    assert!(Connection::open(&a.socket(), "db").is_err());
    ask(&a, "mirror promote shop");
    disks[0].write(0, BLOCK);
    link.heal();
    await_mirror(&b, |it| it["role"].is_string() && it["switchover"] != "requested");
    assert_primary(&a, &b, &mut disks);
    sync_and_compare(&b, &disks[0]);

    disks.iter_mut().for_each(|disk| disk.write(0, MIB));
    stall_round(&b, &link, "promote");
    for part in ["meta-1", "mover"] {
        for dev in [&mut a, &mut b] {
            let line = dev.kill(part);
            dev.restart(part, &line);
        }
    }
    link.heal();
    await_mirror(&b, |it| it["role"] == "primary");
    assert_primary(&b, &a, &mut disks);
}

#[test]
fn switchover_is_refused_up_front_if_follower_has_name_conflict_or_missing_key() {
    let (a, mut b, _link) = sites(1);
    let mut db = filled(&a, "db", MIB);
    ask(&a, "mirror create shop db --peer b --every 1d");
    ask(&b, "key create keys/second.kek");
    ask(&b, "mirror follow shop --peer a --kek second");
    let mut assert_refused = |follower: &Dev, status, reason| {
        says(follower, status, "mirror promote shop", reason);
        assert_eq!(show(&a)["role"], "primary");
        assert_ne!(show(follower)["switchover"], "requested");
        db.write(0, BLOCK);
    };

    for dev in [&a, &b] {
        ask(dev, "volume create log 1M");
    }
    ask(&a, "mirror add shop log");
    assert_refused(&b, 4, "already exists");
    ask(&b, "volume delete log --now --yes");

    let key = b.path().join("keys/second.kek");
    let hidden = b.path().join("hidden");
    std::fs::rename(&key, &hidden).unwrap();
    let line = b.kill("mover");
    b.restart("mover", &line);
    assert_refused(&b, 6, "second");
    std::fs::rename(&hidden, &key).unwrap();
    ask(&b, "mirror promote shop");
    assert_primary(&b, &a, &mut [db]);
}
