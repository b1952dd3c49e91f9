//! The kinds of volumes that a mirror copies, and changes of its members.

use cairn_testkit::dev::Dev;
use cairn_testkit::peer_link::PeerLink;

use super::{
    BLOCK, assert_point, at, filled, member, sites, snapshot_names, stall_round, start_mirror, sync_and_compare,
};
use crate::recover::ask;
use crate::support::cluster::{ends, says};
use crate::support::model::{MIB, Model};

fn grow(dev: &Dev, disk: &mut Model, size: usize) {
    ask(dev, &format!("volume resize {} {size}", disk.name));
    disk.bytes.resize(size, 0);
}

#[test]
fn discards_growth_rollbacks_and_clones_are_mirrored() {
    let (a, b, link) = sites(1);
    let mut db = filled(&a, "db", 4 * MIB + 512);
    start_mirror(&a, &b, "db");
    assert_point(&b, &db);
    db.discard(MIB, MIB + BLOCK);
    db.discard(3 * MIB, BLOCK);
    db.write(512, 512);
    sync_and_compare(&b, &db);
    old_data_does_not_return_after_a_rollback(&a, &b, &link, &mut db);

    ask(&a, "snapshot create db@image");
    ask(&a, "volume clone db@image clone");
    let mut clone = db.named("clone");
    clone.write(BLOCK, BLOCK);
    clone.discard(4 * BLOCK, BLOCK);
    ask(&a, "mirror add shop clone");
    sync_and_compare(&b, &clone);
    clone.discard(8 * BLOCK, BLOCK);
    sync_and_compare(&b, &clone);

    // As a follower, the clone must hide its origin's data where the other side has discarded.
    ask(&b, "mirror promote shop");
    at(&b, &db).assert_is("db");
    let mut clone = at(&b, &clone);
    clone.discard(3 * MIB, MIB);
    clone.write(12 * BLOCK, 512);
    ask(&a, "mirror promote shop");
    at(&a, &clone).assert_is("clone");
    ask(&a, "volume flatten clone");
    sync_and_compare(&b, &clone);
}

/// MR3, MR4
fn old_data_does_not_return_after_a_rollback(a: &Dev, b: &Dev, link: &PeerLink, db: &mut Model) {
    const LARGE: usize = 65 * MIB + 1024;
    ask(a, "snapshot create db@small");
    let small = db.clone();
    for copies_small_state in [true, false] {
        grow(a, db, LARGE);
        for offset in [0, 4 * MIB, LARGE - 2 * BLOCK] {
            db.write(offset, 2 * BLOCK);
        }
        sync_and_compare(b, db);
        let before = link.bytes();
        ask(a, "snapshot rollback db@small --no-undo --yes");
        *db = small.clone();
        if copies_small_state {
            sync_and_compare(b, db);
        }
        grow(a, db, LARGE - 512);
        sync_and_compare(b, db);
        assert!(
            link.bytes() - before < MIB as u64 / 4,
            "{} bytes",
            link.bytes() - before
        );
    }
    assert_eq!(
        snapshot_names(b, "db").len(),
        2,
        "the follower has two points, and none of the user's snapshots"
    );
}

/// MR4. The volume at `a` shrinks as a follower, which is no rollback.
#[test]
fn a_rollback_to_a_snapshot_that_is_larger_than_the_common_point_is_mirrored() {
    let (a, b, _link) = sites(1);
    let small = filled(&a, "db", MIB + 512);
    start_mirror(&a, &b, "db");
    ask(&b, "mirror promote shop");
    ask(&b, "snapshot create db@small");
    let mut large = at(&b, &small);
    grow(&b, &mut large, 2 * MIB);
    large.write(MIB, MIB);
    ask(&a, "mirror promote shop");
    ask(&a, "snapshot create db@large");
    ask(&b, "mirror promote shop");
    ask(&b, "snapshot rollback db@small --no-undo --yes");
    ask(&a, "mirror promote shop");
    small.assert_is("db");
    ask(&a, "snapshot rollback db@large --no-undo --yes");
    sync_and_compare(&b, &large);
}

/// MR11
#[test]
fn mirror_members_can_be_added_and_removed_and_deletions_do_not_propagate() {
    let (a, b, link) = sites(1);
    let [mut db, mut log, mut removed, deleted] = ["db", "log", "removed", "deleted"].map(|name| filled(&a, name, MIB));
    ask(&a, "volume set db --label tier=gold");
    start_mirror(&a, &b, "--label tier=gold");
    ask(&a, "volume set log --label tier=gold");
    ask(&a, "mirror add shop removed deleted");
    sync_and_compare(&b, &log);

    says(&a, 2, "mirror remove shop log", "label");
    says(&b, 6, "mirror remove shop removed", "remove it there");
    let retired = [&removed, &deleted].map(|disk| at(&b, disk));
    ask(&a, "mirror remove shop removed");
    assert_eq!(snapshot_names(&a, "removed").len(), 0);
    removed.write(0, BLOCK);
    ask(&a, "volume delete deleted --now --yes");
    sync_and_compare(&b, &db);
    for mut disk in retired {
        assert_eq!(member(&b, &disk.name)["retired"], true);
        ask(&b, &format!("mirror remove shop {}", disk.name));
        disk.write(BLOCK, BLOCK);
        disk.assert_is(&disk.name);
    }

    let point = [&db, &log].map(|disk| at(&b, disk));
    db.write(0, MIB);
    log.write(0, MIB);
    stall_round(&b, &link, "sync");
    ask(&a, "mirror delete shop --yes");
    link.cut();
    link.heal();
    says(&b, 3, "mirror sync shop", "not found");
    ask(&b, "mirror delete shop --yes");
    point
        .iter()
        .chain([&db, &log])
        .for_each(|disk| disk.assert_is(&disk.name));
    assert_eq!([&a, &b].map(|dev| snapshot_names(dev, "db").len()), [0, 0]);
}

#[test]
fn encrypted_volume_is_mirrored_under_a_different_key_tenant_and_name() {
    let (a, b, _link) = sites(1);
    ask(&a, "volume create db 4M --encrypt");
    let mut db = Model::new(&a.socket(), "db", 4 * MIB);
    db.write(0, 2 * MIB);
    ask(&a, "mirror create shop db --peer b --every 1d");
    says(&b, 2, "mirror follow shop --peer a", "--kek");
    ask(&b, "tenant create standby");
    says(
        &b,
        6,
        "mirror follow shop --peer a --tenant standby --prefix a- --kek second",
        "second",
    );
    ask(&b, "key create keys/second.kek");
    sync_and_compare(&b, &db.named("standby/a-db"));
    assert!(ends(&b, 0, "volume show standby/a-db").contains("second"));
    ask(&b, "mirror test shop");
    at(&b, &db).assert_is("standby/a-db-drill");

    db.discard(0, MIB);
    ask(&b, "mirror promote shop");
    let mut copy = at(&b, &db).named("standby/a-db");
    copy.write(3 * MIB, BLOCK);
    copy.assert_is(&copy.name);
    sync_and_compare(&a, &copy.named("db"));
}

/// MR21 and MR22
#[test]
fn restored_replacement_and_its_labels_are_there_after_a_switchover() {
    let (a, b, _link) = sites(1);
    let restored = filled(&a, "db", MIB);
    ask(&a, "volume set db --label tier=gold");
    start_mirror(&a, &b, "db");
    ask(&a, "backup create db");
    restored.clone().write(0, BLOCK);
    ask(&a, "volume rename db db-old --force");
    ask(&a, "backup restore db@latest db --take-over --yes");
    ask(&b, "mirror promote shop");
    at(&b, &restored).assert_is("db");
    says(&b, 0, "volume show db", "tier=gold");
    says(&b, 6, "volume delete db", "will leave mirror `shop`");
}

/// MR11
#[test]
fn empty_mirror_completes_its_rounds_changes_roles_and_takes_new_members() {
    let (a, b, _link) = sites(1);
    ask(&a, "mirror create shop local --peer b --every 1d");
    ask(&a, "mirror remove shop local");
    says(&b, 0, "mirror follow shop --peer a", "copied no volumes");
    let db = filled(&a, "db", MIB);
    ask(&a, "mirror add shop db");
    sync_and_compare(&b, &db);

    ask(&a, "volume delete db --now --yes");
    says(&b, 0, "mirror sync shop", "copied no volumes");
    assert_eq!(member(&b, "db")["retired"], true);
    for site in [&a, &b] {
        says(site, 0, "mirror show shop", "on schedule");
    }

    says(&b, 6, "mirror promote shop", "--force");
    ask(&b, "mirror promote shop --force --yes");
    ask(&a, "mirror demote shop --yes");
    ask(&b, "mirror add shop db");
    sync_and_compare(&a, &db);
}
