//! A directory store on a file system that runs out of space.

use cairn_testkit::wait::wait_until;

use super::cluster;
use crate::backups::Shell;
use crate::support::cluster::WHOLE_BOUND;
use crate::support::runbook::Runbook;
use crate::system_disk::SmallDisk;

const MIB: u64 = 1 << 20;

fn import(sh: &Shell, name: &str, mib: u64) {
    sh.ok(&format!(
        "head -c {mib}M /dev/urandom >{name}.raw; cairn volume import {name}.raw {name} --replicas 1"
    ));
}

/// Returns a field of the store `small` in `cairn store list`, in MiB.
fn listed_mib(sh: &Shell, field: &str) -> u64 {
    let list = sh.json("store list");
    let store = list["stores"]
        .as_array()
        .unwrap()
        .iter()
        .find(|it| it["name"] == "small");
    store.unwrap()[field].as_u64().unwrap_or_else(|| panic!("{list}")) / MIB
}

fn used_mib(sh: &Shell, dir: &str) -> u64 {
    let bytes: u64 = sh.ok(&format!("du -sb {dir} | cut -f1")).trim().parse().unwrap();
    bytes / MIB
}

#[test]
fn store_warns_before_full_and_is_recoverable_at_100_percent() {
    let (mut dev, sh) = cluster("demo:8M");
    let path = dev.path().join("small");
    let Some(disk) = SmallDisk::mount(path.clone()) else {
        return;
    };
    dev.add_store(
        "small",
        &format!("[stores.small]\nurl = 'file://{}/store'\n", path.display()),
    );
    sh.ok("cairn store init small --yes");
    let runbook = Runbook::of(&dev);
    import(&sh, "old", 24);
    import(&sh, "new", 20);
    sh.ok("cairn backup create old demo --to small");

    // The first pack of the backup fits, and the second one does not.
    disk.leave_mib(18);
    sh.fails("cairn backup create new --to small", 6, "store-full");
    assert!(wait_until(WHOLE_BOUND, || used_mib(&sh, "small/store") == 25));
    assert_eq!(listed_mib(&sh, "stored_bytes"), 24);
    let full = runbook.sees("store-full");
    let nearly_full = runbook.sees("store-nearly-full");

    disk.fill();
    sh.fails("cairn backup create new --to small", 6, "store-full");
    sh.ok("cairn backup delete demo@latest --store small --yes");

    // The cure frees blocks, but too few inodes for a backup.
    sh.ok("rm small/filler/[0-9]*; ! cat /dev/zero >>small/filler/blocks");
    let full = full.with("VOLUME", "new").with("BACKUP", "old@latest");
    full.follow(|| ());
    assert_eq!(listed_mib(&sh, "stored_bytes"), 20);
    assert_eq!(listed_mib(&sh, "free_bytes"), 3);
    sh.ok("cairn backup export new@latest --store small -o back.raw; cmp back.raw new.raw");
    nearly_full.follow(|| disk.free_space());
}

#[test]
fn a_sweep_frees_the_objects_of_a_cancelled_backup_and_obeys_the_configured_limits() {
    let (mut dev, sh) = cluster("demo:8M");
    let url = format!("file://{}/small", dev.path().display());
    let limits = "rate = '256KiB'\nmin_grace = '1h'\ncapacity = '100MiB'";
    dev.add_store("small", &format!("[stores.small]\nurl = '{url}'\n{limits}\n"));
    sh.ok("cairn store init small --yes");
    import(&sh, "big", 40);
    let job = sh.json("backup create big --to small --no-wait")["jobs"][0]["id"].clone();
    assert!(wait_until(WHOLE_BOUND, || !sh
        .ok("find small -name '*.pack'")
        .is_empty()));

    // The backup is running, so the sweep leaves its objects alone. It does not wait behind the queued uploads.
    sh.ok("cairn backup sweep --store small");
    let stored_mib = listed_mib(&sh, "stored_bytes");
    assert!(stored_mib >= 15, "{stored_mib}");
    assert!((99..=100).contains(&(stored_mib + listed_mib(&sh, "free_bytes"))));

    sh.ok(&format!("cairn backup cancel {job}; cairn backup sweep --store small"));
    assert_eq!(sh.ok("find small -name '*.pack'"), "");
    assert_eq!(listed_mib(&sh, "stored_bytes"), 0);
    sh.fails("cairn backup sweep --store small --grace 0s", 6, "min_grace");
    assert!(sh.ok("cairn store list").contains("100 MiB"));
}
