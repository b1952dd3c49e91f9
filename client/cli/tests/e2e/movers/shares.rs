//! One store or one tenant can't take what the others need: job slots, listings, and space.

use std::path::Path;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::inject::full_disk::FullDisk;
use cairn_testkit::process::PROGRAM_BOUND;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use super::{MIB, Model};
use crate::support::cluster::{ends, json, says};
use crate::support::{cairn, start_with};

/// Starts a cluster with the additional store `nas` in `dir`, whose section comes last in the configuration.
fn start_with_store(dir: &Path) -> Dev {
    let mut dev = start_with(DevOptions::new(cairn()).volumes(&["demo:8M"]).args(&["--metas", "1"]));
    let section = format!("\n[stores.nas]\nurl = 'file://{}/nas'\ngrace = '0s'\n", dir.display());
    dev.add_store("nas", &section);
    ends(&dev, 0, "store init nas --yes");
    dev
}

fn create(dev: &Dev, name: &str) -> Model {
    ends(dev, 0, &format!("volume create {name} 1M"));
    let mut model = Model::new(&dev.socket(), name, MIB);
    model.write(0, MIB);
    model
}

fn count_jobs(dev: &Dev, is_counted: impl Fn(&Value) -> bool) -> usize {
    let listed = json(dev, &["backup", "jobs", "--all"]);
    let jobs = listed["jobs"].as_array().into_iter().flatten();
    jobs.filter(|job| is_counted(job)).count()
}

#[track_caller]
fn await_jobs(dev: &Dev, count: usize, is_counted: impl Fn(&Value) -> bool) {
    let is_reached = wait_until(PROGRAM_BOUND, || count_jobs(dev, &is_counted) >= count);
    assert!(is_reached, "{}", ends(dev, 0, "backup jobs --all"));
}

#[test]
fn hung_store_mount_does_not_block_jobs_on_other_stores() {
    let Some(disk) = FullDisk::mount() else { return };
    let dev = &start_with_store(disk.path());
    let models = ["a", "b", "c", "d"].map(|name| create(dev, name));
    let hang = disk.hang();
    ends(dev, 0, "backup create a b c d --to nas --no-wait");
    await_jobs(dev, 4, |job| job["state"] == "running");
    ends(dev, 0, "backup create a --to local --no-wait");
    await_jobs(dev, 1, |job| job["store"] == "local" && job["state"] == "done");
    ends(dev, 0, "backup restore a@latest copy --store local");
    models[0].assert_is("copy");
    assert_eq!(count_jobs(dev, |job| job["state"] == "running"), 4);
    drop(hang);
    await_jobs(dev, 4, |job| job["store"] == "nas" && job["state"] == "done");
}

#[test]
fn verify_jobs_of_one_tenant_do_not_starve_scheduled_backups_of_another() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = start_with_store(dir.path());
    ends(&dev, 0, "tenant create busy");
    ends(&dev, 0, "tenant create quiet");
    let names = ["busy/a", "busy/b", "busy/c", "busy/d"];
    for name in names {
        create(&dev, name);
    }
    ends(&dev, 0, &format!("backup create {} --to nas", names.join(" ")));
    // At this rate the verifications take a quarter of an hour.
    dev.add_store("nas", "rate = '16KiB'\n");
    for name in names.repeat(4) {
        ends(&dev, 0, &format!("backup verify {name} --store nas --no-wait"));
    }
    await_jobs(&dev, 4, |job| job["state"] == "running");
    for (volume, store) in [("quiet/near", "local"), ("quiet/far", "nas")] {
        create(&dev, volume);
        ends(
            &dev,
            0,
            &format!("schedule set daily --volume {volume} --every 1d --keep 2 --to {store}"),
        );
    }
    await_jobs(&dev, 1, |job| job["volume"] == "quiet/near" && job["state"] == "done");
    await_jobs(&dev, 1, |job| job["volume"] == "quiet/far" && job["state"] == "running");
    assert!(count_jobs(&dev, |job| job["kind"] == "verify" && job["state"] == "queued") >= 8);
}

#[test]
fn tenant_backup_quota_is_enforced_per_store() {
    let dir = tempfile::tempdir().unwrap();
    let dev = &start_with_store(dir.path());
    ends(dev, 0, "tenant create shop --backups 1536KiB");
    let model = create(dev, "shop/db");
    // All are queued while the tenant is below its quota, or soon after. The second one crosses it.
    for _ in 0..5 {
        ends(dev, 0, "backup create shop/db --to nas --full --no-wait");
    }
    await_jobs(dev, 3, |job| job["failure"]["code"] == "quota-exceeded");
    assert_eq!(count_jobs(dev, |job| job["state"] == "done"), 2);
    let tenant = json(dev, &["tenant", "show", "shop"]);
    assert!(tenant["backup_bytes"].as_u64().unwrap() >= 2 * MIB as u64, "{tenant}");
    assert_eq!(tenant["quotas"]["backup_bytes"], 1536 << 10);
    says(dev, 0, "status", "tenant-full");

    // Other stores, other tenants and restores are not affected.
    ends(dev, 0, "backup create shop/db --to local");
    ends(dev, 0, "backup create demo --to nas");
    ends(dev, 0, "backup restore shop/db@latest copy --store nas");
    model.assert_is("shop/copy");

    // The backups of a deleted volume still count, until they are deleted and swept.
    ends(dev, 0, "volume delete shop/db --now --yes --force");
    ends(dev, 0, "backup create shop/copy --to nas --no-wait");
    await_jobs(dev, 4, |job| job["failure"]["code"] == "quota-exceeded");
    ends(dev, 0, "backup delete shop/db@latest --store nas --yes");
    let has_room = wait_until(PROGRAM_BOUND, || {
        ends(dev, 0, "backup sweep --store nas");
        json(dev, &["tenant", "show", "shop"])["backup_bytes"].as_u64().unwrap() < 1536 << 10
    });
    assert!(has_room, "{}", ends(dev, 0, "store list"));
    ends(dev, 0, "backup create shop/copy --to nas");
    ends(dev, 0, "tenant set shop --backups none");
    ends(dev, 0, "backup create shop/copy --to nas --full");
}
