//! One side loses its metadata (MR11, MR14).

use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::Connection;
use cairn_testkit::wait::wait_until;

use super::{BLOCK, BOUND, assert_point, at, filled, show, sites, stall_round, start_mirror, sync_and_compare};
use crate::recover::{ask, attempt, recover, wait_for, wait_heard};
use crate::support::cluster::says;
use crate::support::model::MIB;
use crate::support::runbook::Runbook;

pub(super) fn lose_metadata(dev: &mut Dev) {
    recover_mirror(dev, "");
}

fn recover_mirror(dev: &mut Dev, recover_args: &str) {
    recover(dev, recover_args);
    wait_heard(dev, 3);
    wait_for(dev, "access list", |list| list.to_string().contains("\"mover\""));
    ask(dev, "meta recover finish");
    ask(dev, "access confirm mover");
    assert_eq!(show(dev)["role"], "recovered");
    wait_for(dev, "mirror list", |list| list["peers"][0].is_object());
}

#[test]
fn a_mirror_continues_after_a_recovery_on_each_side_without_a_full_copy() {
    let (mut a, mut b, link) = sites(1);
    let mut db = filled(&a, "db", 8 * MIB);
    start_mirror(&a, &b, "db");
    let before = link.bytes();

    db.write(0, BLOCK);
    lose_metadata(&mut a);
    db.write(MIB, BLOCK);
    db.discard(2 * MIB, BLOCK);
    says(&b, 6, "mirror sync shop", "not the primary");
    Runbook::of(&a).sees("mirror-no-primary").follow(|| ());
    db.assert_is("db");
    sync_and_compare(&b, &db);

    lose_metadata(&mut b);
    assert!(Connection::open(&b.socket(), "db").is_err());
    says(&b, 6, "mirror promote shop", "cairn mirror demote");
    db.write(3 * MIB, BLOCK);
    ask(&b, "mirror demote shop --yes");
    assert_point(&b, &db);
    assert!(link.bytes() - before < MIB as u64, "{} bytes", link.bytes() - before);
}

fn interrupt_round_and_fail_over(recover_args: &str) {
    let (a, mut b, link) = sites(1);
    let mut disks = ["db", "log"].map(|name| filled(&a, name, MIB));
    start_mirror(&a, &b, "db log");
    ask(&b, "meta backup before");
    disks[0].write(0, BLOCK);
    sync_and_compare(&b, &disks[0]);
    let point = disks.each_ref().map(|disk| at(&b, disk));
    disks.iter_mut().for_each(|disk| disk.write(0, MIB));
    stall_round(&b, &link, "sync");
    drop(a);
    recover_mirror(&mut b, recover_args);
    ask(&b, "mirror promote shop --force --yes");
    point.iter().for_each(|disk| disk.assert_is(&disk.name));
}

#[test]
fn a_follower_that_is_recovered_during_a_round_fails_over_to_its_last_point() {
    interrupt_round_and_fail_over("");
}

#[test]
fn a_follower_that_is_recovered_from_an_older_backup_fails_over_to_its_last_point() {
    interrupt_round_and_fail_over("--backup before");
}

fn interrupt_round_at_the_primary(recover_args: &str) {
    let (mut a, b, link) = sites(1);
    let mut disks = ["db", "log"].map(|name| filled(&a, name, MIB));
    start_mirror(&a, &b, "db log");
    ask(&a, "meta backup before");
    disks[0].write(0, BLOCK);
    sync_and_compare(&b, &disks[0]);
    let point = disks.clone();
    disks.iter_mut().for_each(|disk| disk.write(0, MIB));
    stall_round(&b, &link, "sync");
    disks.iter_mut().for_each(|disk| disk.write(0, BLOCK));
    recover_mirror(&mut a, recover_args);
    point.iter().for_each(|disk| assert_point(&b, disk));

    // The next point waits until any client from before the recovery counts as dead.
    ask(&a, "setting set dead-after 5s");
    ask(&a, "mirror promote shop --force --yes");
    link.heal();
    // The slow link may still deliver a refusal from before the promotion.
    let has_synced = wait_until(BOUND, || {
        let output = attempt(&b, "mirror sync shop");
        let error = &output.err;
        assert!(output.status.success() || error.contains("not the primary"), "{error}");
        output.status.success()
    });
    assert!(has_synced, "{:#}", show(&b));
    for disk in &disks {
        disk.assert_is(&disk.name);
        assert_point(&b, disk);
    }
}

#[test]
fn a_primary_that_is_recovered_during_a_round_replicates_all_writes() {
    interrupt_round_at_the_primary("");
}

#[test]
fn a_primary_that_is_recovered_from_an_older_backup_replicates_all_writes() {
    interrupt_round_at_the_primary("--backup before");
}
