//! The metadata is lost while long operations are half done (rules M12 and M13).

use cairn_testkit::dev::DevOptions;

use super::MIB;
use super::in_place::await_unused;
use super::resume::{add_slow_store, await_bytes, backed_up, queue, start_with_slow_store};
use crate::recover::{ask, disk, recover, wait_for, wait_heard};
use crate::support::cluster::{ends, json, says};
use crate::support::{cairn, start_with};

/// Interrupts a restore in place and one into a new volume, and runs `cairn meta recover` with `args`.
fn interrupt_and_recover(args: &str) {
    let dev = &mut start_with_slow_store("1G", "2MiB");
    // A store serves requests in order, and one restore has all of its requests in flight. With a shared limit the
    // first restore could end before the second has written anything.
    add_slow_store(dev, "other", "2MiB");
    let mut later = backed_up(dev, "vm", 64 * MIB);
    later.write(0, 64 * MIB);
    let mut source = backed_up(dev, "source", 64 * MIB);
    await_unused(dev, "vm");
    ask(dev, "meta backup before");
    await_unused(dev, "source");
    ends(dev, 0, "schedule set own --volume source --every 366d --keep 1");
    source.write(0, 4096);

    let jobs = [
        "vm@latest vm --in-place --yes --store slow",
        "source@latest new --store other",
    ]
    .map(|what| queue(dev, &format!("backup restore {what}")));
    for job in jobs {
        await_bytes(dev, job, MIB);
    }
    dev.kill("mover");

    recover(dev, args);
    wait_heard(dev, 3);
    ask(dev, "meta recover finish");
    // The rollback waits until the mover counts as dead.
    assert_eq!(json(dev, &["volume", "show", "vm"])["importing"], true);
    for words in [
        "`vm` was interrupted",
        "`new.restoring` is incomplete",
        "lost its schedules",
    ] {
        wait_for(dev, "status", |said| said["problems"].to_string().contains(words));
    }
    ends(dev, 0, "setting set dead-after 5s");
    await_unused(dev, "vm");
    later.assert_is("vm");
    source.assert_is("source");
    ends(dev, 3, "volume show new");
    ends(dev, 0, "volume delete new.restoring --now --yes");
    let id = json(dev, &["volume", "show", "source"])["id"].take();
    let acknowledge = format!("volume adopt id:{id} --acknowledge schedules");
    wait_for(dev, "status", |said| {
        said["problems"].to_string().contains(&acknowledge)
    });
    ends(dev, 0, &acknowledge);
    wait_for(dev, "status", |said| {
        !said["problems"].to_string().contains("volume-unfinished")
    });
}

#[test]
fn interrupted_restores_are_undone_or_reported_after_a_recovery_from_the_devices() {
    interrupt_and_recover("");
}

#[test]
fn interrupted_restores_are_undone_or_reported_after_a_recovery_from_an_older_backup() {
    interrupt_and_recover("--backup before");
}

/// Interrupts a backup and an instant restore, and runs `cairn meta recover` with `args`.
fn interrupt_backup_and_instant_restore(args: &str) {
    let dev = &mut start_with_slow_store("1G", "256KiB");
    let old = backed_up(dev, "vm", 32 * MIB);
    ask(dev, "meta backup before");
    let (mut new, mut copy) = (old.clone(), old.named("copy"));
    new.write(0, 32 * MIB);
    ask(dev, "backup restore vm@latest copy --now --store slow");
    copy.write(0, MIB);
    await_bytes(dev, queue(dev, "backup create vm --to slow"), MIB);
    let line = dev.kill("mover");

    recover(dev, args);
    dev.restart("mover", &line);
    wait_heard(dev, 3);
    ask(dev, "meta recover finish");
    ask(dev, "setting set dead-after 5s");
    wait_for(dev, "status", |said| {
        said["problems"].to_string().contains("origin-missing")
    });
    wait_for(dev, "access list", |list| list.to_string().contains("\"mover\""));
    ask(dev, "access confirm mover");
    wait_for(dev, "store list", |list| list["stores"][0]["movers"][0] == "mover");
    new.assert_is("vm");
    ask(dev, "backup restore vm@latest copy --now --resume --store local");
    copy.assert_is("copy");

    // The interrupted backup does not count, and the next one has its changes.
    ask(dev, "backup restore vm@latest old --store local");
    old.assert_is("old");
    ask(dev, "backup create vm --to local");
    ask(dev, "backup restore vm@latest new --store local");
    new.assert_is("new");
}

#[test]
fn backup_and_instant_restore_can_be_repeated_after_a_recovery_from_the_devices() {
    interrupt_backup_and_instant_restore("");
}

#[test]
fn backup_and_instant_restore_can_be_repeated_after_a_recovery_from_an_older_backup() {
    interrupt_backup_and_instant_restore("--backup before");
}

/// SC7
#[test]
fn schedule_that_is_set_again_after_a_recovery_asks_before_it_deletes_backups() {
    let dev = &mut start_with(DevOptions::new(cairn()).volumes(&["v:1M"]).args(&["--metas", "1"]));
    disk(dev, "v").write(0, &[1; 4096]);
    let schedule = |name: &str| format!("schedule set {name} --volume v --every 366d --to local --keep 1");
    ends(dev, 0, &schedule("yearly"));
    wait_for(dev, "backup list", |it| it["backups"][0]["schedule"] == "yearly");

    recover(dev, "");
    wait_heard(dev, 3);
    ask(dev, "meta recover finish");
    ask(dev, "access confirm mover");
    wait_for(dev, "backup list", |it| it["backups"][0]["schedule"] == "yearly");
    says(dev, 6, &schedule("yearly"), "deletes 1 of the 1 backups of `v`");
    ends(dev, 0, &schedule("other"));
}
