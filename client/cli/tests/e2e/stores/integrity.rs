//! Lost and forged keys, and damage that a job finds by the way (BI1 to BI4).

use std::fs;
use std::path::Path;

use cairn_backup::Kek;
use cairn_backup::testing::forged_key;
use cairn_testkit::dev::Dev;
use cairn_testkit::process::run;
use cairn_testkit::wait::wait_until;

use super::cluster;
use crate::backups::Shell;
use crate::support::cluster::WHOLE_BOUND;

/// Creates the volume `v` with the content of the file `v.raw`, and backs it up.
const FIRST_BACKUP: &str = "head -c 1M /dev/urandom >v.raw; cairn volume import v.raw v; cairn backup create v";

fn assert_restores(sh: &Shell, name: &str) {
    sh.ok(&format!(
        "cairn backup restore v@latest {name}; cairn volume export {name} -o {name}.raw; cmp v.raw {name}.raw"
    ));
}

/// Returns the output of `status --check` if it fails.
pub(super) fn failed_check(dev: &Dev) -> Option<String> {
    let ran = run(&mut dev.cairn(&["status", "--check"]));
    (!ran.status.success()).then_some(ran.out)
}

#[track_caller]
fn assert_problem(dev: &Dev, texts: &[&str]) {
    let is_shown = || failed_check(dev).is_some_and(|status| texts.iter().all(|text| status.contains(text)));
    assert!(wait_until(WHOLE_BOUND, is_shown), "{:?}", failed_check(dev));
}

fn restart_mover(dev: &mut Dev) {
    dev.add_store("local", "");
}

/// Returns a key object for the store `id` that wraps the attacker's store key under the KEK in `kek_file`.
pub(super) fn forge(id: &str, kek_file: &Path) -> Vec<u8> {
    let digits = fs::read_to_string(kek_file).unwrap();
    let kek: [u8; 32] = std::array::from_fn(|at| u8::from_str_radix(&digits[2 * at..][..2], 16).unwrap());
    forged_key(id.parse().unwrap(), &Kek(kek.into()))
}

#[test]
fn deleted_store_key_is_rewritten_and_reported() {
    let (mut dev, sh) = cluster("demo:1M");
    sh.ok(FIRST_BACKUP);
    let report = sh.ok("rm backups/keys/*; cairn backup create v");
    assert!(report.contains("has been written back"), "{report}");
    assert_problem(&dev, &["backup-damaged", "`local`", "keys/backup-"]);
    sh.ok("cairn backup verify");
    assert!(wait_until(WHOLE_BOUND, || !sh
        .ok("cairn status")
        .contains("backup-damaged")));

    // A lifecycle rule takes all that `init` has written. Only the mover has the key, and a list is its next request.
    sh.ok("rm -r backups/{keys,spare-keys,cairn-store}; cairn backup list v; cairn backup sweep");
    assert_problem(&dev, &["backup-damaged", "cairn-store"]);

    // Only the spare copy has the key and the id.
    sh.ok("rm backups/keys/* backups/cairn-store");
    restart_mover(&mut dev);
    assert_restores(&sh, "back");

    // Nobody has the key.
    sh.ok("rm -r backups/{keys,spare-keys}");
    restart_mover(&mut dev);
    sh.fails("cairn backup verify", 6, "key is missing");
    assert_problem(&dev, &["backup-failing", "verification", "backup-damaged"]);
}

#[test]
fn backup_is_never_encrypted_with_a_forged_store_key() {
    let (mut dev, sh) = cluster("demo:1M");
    sh.ok(FIRST_BACKUP);
    sh.ok("cairn key create keys/tenant.kek; cp -a backups sound");
    let stores = sh.json("store list");
    let id = stores["stores"][0]["id"].as_str().unwrap();
    let swap = |kek: &str| {
        sh.ok("rm -r backups; cp -a sound backups; rm -rf backups/keys/* backups/spare-keys");
        let forged = forge(id, &sh.dir.join(format!("keys/{kek}.kek")));
        fs::write(sh.dir.join(format!("backups/keys/{kek}-{:032}", 0)), forged).unwrap();
    };
    // The first backup of a volume reads no catalog, which would show that the key is wrong.
    for (kek, reason) in [("tenant", "does not match"), ("backup", "forged")] {
        swap(kek);
        restart_mover(&mut dev);
        sh.fails("cairn backup create demo", 6, reason);
        assert_eq!(sh.ok("find backups -name '*.catalog' | wc -l").trim(), "1");
    }

    sh.ok("rm -r backups; cp -a sound backups; cairn backup verify");
    swap("backup");
    sh.ok("cairn backup create demo; cairn backup verify --url file://$PWD/backups --key keys/backup.kek");
    assert_restores(&sh, "back");
}

#[test]
fn damage_found_by_restore_export_or_listing_is_reported_in_status() {
    let (dev, sh) = cluster("demo:1M");
    sh.ok(FIRST_BACKUP);
    let change_newest_pack =
        "printf flip | dd of=$(ls backups/*/data/*/*.pack | tail -1) bs=1 seek=500000 conv=notrunc";
    let delete_damaged = || {
        let list = sh.json("backup list v");
        let backups = list["backups"].as_array().unwrap();
        let damaged = Vec::from_iter(backups.iter().filter(|it| it["damaged"] == true));
        assert_eq!(damaged.len(), 1, "{list}");
        let name = damaged[0]["name"].as_str().unwrap();
        sh.ok(&format!("cairn backup delete v@{name} --yes; cairn backup verify v"));
        assert!(wait_until(WHOLE_BOUND, || !sh
            .ok("cairn status")
            .contains("backup-damaged")));
    };
    for (number, finder) in [
        "cairn backup restore v@latest bad || test $? = 9",
        "cairn backup restore v@latest partial --skip-damaged",
        // The cluster learns of this one from the sweep.
        "cairn backup export v@latest -o bad.raw || test $? = 9; cairn backup sweep || test $? = 9",
    ]
    .into_iter()
    .enumerate()
    {
        sh.ok(&format!("{change_newest_pack}; {finder}"));
        assert_problem(&dev, &["backup-damaged", "`local`", ".pack"]);
        sh.ok("cairn backup create v");
        assert_restores(&sh, &format!("back{number}"));
        delete_damaged();
    }

    // This restore fails in the list, and never becomes a job.
    sh.ok("printf flip | dd of=$(ls backups/*/log/*.catalog | tail -1) bs=1 seek=9 conv=notrunc");
    sh.fails("cairn backup restore v@latest bad", 9, ".catalog");
    assert_problem(&dev, &["backup-damaged", "`local`", ".catalog"]);
}
