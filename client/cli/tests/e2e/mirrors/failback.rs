//! The end of a split brain.

use cairn_testkit::process::{freeze, resume};
use cairn_testkit::wait::wait_until;

use super::{BLOCK, BOUND, assert_point, at, filled, member, sites, stall_round, start_mirror, sync_and_compare};
use crate::identity::guest_serial;
use crate::recover::ask;
use crate::support::cluster::{says, wait_healthy};
use crate::support::model::{MIB, Model};
use crate::support::runbook::Runbook;

/// Rewrites every `step`th block.
fn scatter(disk: &mut Model, step: usize) {
    let mut guest = disk.connect();
    for offset in (0..disk.bytes.len()).step_by(step * BLOCK) {
        let block = &mut disk.bytes[offset..][..BLOCK];
        block.rotate_left(step);
        guest.write(offset as u64, block);
    }
}

fn differing_bytes(one: &Model, other: &Model) -> usize {
    one.bytes
        .chunks(BLOCK)
        .zip(other.bytes.chunks(BLOCK))
        .filter(|(one, other)| one != other)
        .count()
        * BLOCK
}

/// MR1, MR10
#[test]
fn demote_after_split_brain_snapshots_diverged_data_and_transfers_only_changed_blocks() {
    let (a, b, link) = sites(1);
    let mut losers = ["db", "log"].map(|name| filled(&a, name, 8 * MIB));
    start_mirror(&a, &b, "db log");
    link.cut();
    ask(&b, "mirror promote shop --force --yes");
    let serials = |dev| ["db", "log"].map(|name| guest_serial(dev, name));
    let original = serials(&a);
    assert_eq!(serials(&b), original);
    let mut winners = losers.each_ref().map(|disk| at(&b, disk));
    losers.iter_mut().for_each(|disk| scatter(disk, 13));
    winners.iter_mut().for_each(|disk| scatter(disk, 17));
    // A block that both sides have written counts once.
    let changed: usize = losers
        .iter()
        .zip(&winners)
        .map(|(one, other)| differing_bytes(one, other))
        .sum();
    says(&a, 5, "mirror demote shop --yes", "peer `b`");

    link.heal();
    let at_winner = Runbook::of(&b).sees("mirror-split");
    assert_eq!(at_winner.subject(), "shop");
    let split = Runbook::of(&a).sees("mirror-split");
    let mut guest = losers[0].connect();
    guest.write(0, &losers[0].bytes[..BLOCK]);
    says(&a, 6, "mirror demote shop --yes", "in use");
    guest.write(0, &losers[0].bytes[..BLOCK]);
    drop(guest);
    says(&a, 6, "mirror demote shop", "--yes");

    let before = link.bytes();
    split.follow(|| ());
    let sent = link.bytes() - before;
    let ratio = sent as f64 / changed as f64;
    println!("{sent} bytes on the link for {changed} changed bytes: {ratio:.4}");
    assert!((1.0..=1.05).contains(&ratio));
    winners.iter().for_each(|disk| assert_point(&a, disk));
    wait_healthy(&b);

    // The snapshots outlast further rounds, and the return to the first site.
    let kept = losers
        .each_ref()
        .map(|disk| member(&a, &disk.name)["split_snapshot"].take());
    winners[0].write(0, MIB);
    sync_and_compare(&a, &winners[0]);
    ask(&a, "mirror promote shop");
    assert_eq!(serials(&a), original);
    for ((loser, winner), snapshot) in losers.iter().zip(&winners).zip(kept) {
        loser.assert_is(&format!("{}@{}", loser.name, snapshot.as_str().unwrap()));
        at(&a, winner).assert_is(&winner.name);
    }
}

/// MR5, MR6
#[test]
fn mover_frozen_during_forced_promotion_does_not_overwrite_the_new_primary() {
    let (a, b, link) = sites(1);
    let mut disks = ["db", "log"].map(|name| filled(&a, name, MIB));
    start_mirror(&a, &b, "db log");
    let mut promoted = disks.each_ref().map(|disk| at(&b, disk));
    disks.iter_mut().for_each(|disk| disk.write(0, MIB));
    let before = link.bytes();
    stall_round(&b, &link, "sync");
    // The mover has requested the second member, and will find its data when it wakes.
    assert!(wait_until(BOUND, || link.bytes() > before + (MIB + 8 * BLOCK) as u64));
    freeze(b.pid("mover"));
    link.heal();
    ask(&b, "mirror promote shop --force --yes");
    promoted.iter_mut().for_each(|disk| disk.write(BLOCK, BLOCK));
    resume(b.pid("mover"));

    ask(&a, "mirror demote shop --yes");
    for disk in &promoted {
        disk.assert_is(&disk.name);
        assert_point(&a, disk);
    }
}
