//! Each object of a small store meets each kind of damage. Then a new backup restores, or the status says why not.

use std::ffi::OsString;

use cairn_testkit::dev::Dev;
use cairn_testkit::process::run;
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use super::integrity::failed_check;
use super::{cluster, host, key_of};
use crate::backups::Shell;
use crate::support::cluster::WHOLE_BOUND;

/// Each kind of damage to the file `$f`. It has a store and a volume of its name, so that all can run side by side.
const HARMS: [(&str, &str); 4] = [
    ("deleted", "rm $f"),
    (
        "changed",
        "printf flip | dd of=$f bs=1 seek=$(($(stat -c %s $f) / 2)) conv=notrunc",
    ),
    ("cut", "truncate -s $(($(stat -c %s $f) / 2)) $f"),
    ("unreadable", "chmod 0 $f"),
];

/// The cluster that makes the backups, the cluster that restores them, and the host with the stores.
struct Sites<'a> {
    old: &'a Dev,
    old_shell: &'a Shell,
    new: &'a Dev,
    host: &'a Shell,
}

fn succeeds(dev: &Dev, line: &str) -> bool {
    run(&mut dev.cairn(&Vec::from_iter(line.split(' ')))).status.success()
}

/// Restarts the idle mover, without the capabilities with which root reads any file.
fn restart_mover(dev: &mut Dev) {
    let mut line = dev.kill("mover");
    if rustix::process::geteuid().is_root() {
        let launcher = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"].map(OsString::from);
        line.args = [&launcher[..], &line.args[..]].concat();
    }
    dev.restart("mover", &line);
}

#[test]
fn after_damage_to_any_object_next_backup_is_restorable_or_status_reports_the_store() {
    if !tools::available(&[("qemu-io", "qemu-utils"), ("setpriv", "util-linux")]) {
        return;
    }
    let (_dir, host) = host("");
    let dir = host.dir.display();
    let sections = HARMS.map(|(store, _)| format!("\n[stores.{store}]\nurl = 'file://{dir}/{store}'\n"));
    let sections = sections.join("kek = 'saved'") + &key_of(&host);
    let (mut old, old_shell) = cluster("demo:1M");
    let (mut new, _) = cluster("demo:1M");
    old.add_store("cut", &sections);
    new.add_store("cut", &sections);
    restart_mover(&mut old);
    restart_mover(&mut new);

    // Both backups need the first pack. The reserved objects are all alike, so one of them stands for the others.
    let objects = HARMS.map(|(store, _)| {
        let listed = old_shell.ok(&format!(
            "cd {dir}; {{ cairn store init {store} --yes; head -c 64k /dev/urandom >{store}.raw
            cairn volume import {store}.raw {store}; cairn backup create {store} --to {store}
            io {store} 'write -P 7 4k 4k'; cairn backup create {store} --to {store}; cp -a {store} {store}.sound; }} >&2
            find {store} -type f | sort | awk '!/reserve/ || !seen++'"
        ));
        Vec::from_iter(listed.lines().map(String::from))
    });
    assert!(objects[0].len() >= 13, "{objects:?}");
    for number in 0..objects[0].len() {
        if !objects[0][number].contains("/data/") && !objects[0][number].contains("/log/") {
            // The mover of a new cluster does not have the key in its memory.
            restart_mover(&mut new);
        }
        let sites = &Sites {
            old: &old,
            old_shell: &old_shell,
            new: &new,
            host: &host,
        };
        std::thread::scope(|scope| {
            for ((store, harm), objects) in HARMS.into_iter().zip(&objects) {
                scope.spawn(move || sites.try_damage(store, harm, &objects[number], number));
            }
        });
    }
}

impl Sites<'_> {
    fn try_damage(&self, store: &str, harm: &str, object: &str, number: usize) {
        let is_named = || failed_check(self.old).is_some_and(|status| status.contains(&format!("`{store}`")));
        self.old_shell.ok(&format!("cairn store forget {store} --yes"));
        assert!(
            wait_until(WHOLE_BOUND, || !is_named()),
            "the previous problem of {store} remains"
        );
        self.host.ok(&format!(
            "rm -rf {store}; cp -a {store}.sound {store}; f={object}; {harm}"
        ));

        let is_verified = succeeds(self.old, &format!("backup verify --store {store}"));
        let copy = format!("{store}-{number}");
        let is_restored = succeeds(self.old, &format!("backup create {store} --to {store}"))
            && succeeds(
                self.new,
                &format!("backup restore {store}@latest {copy} --store {store}"),
            );
        println!("{object}: verified {is_verified}, restored {is_restored}");
        if is_restored {
            let config = self.new.path().join("cairn.toml");
            self.host.ok(&format!(
                "cairn --config {} volume export {copy} -o {copy}.raw; cmp {copy}.raw {store}.raw",
                config.display()
            ));
        }
        let must_restore = object.contains("/data/") || object.contains("keys/");
        assert!(
            is_restored || !must_restore,
            "{object}: {}",
            self.old_shell.ok("cairn backup jobs --all")
        );
        if must_restore || !is_restored {
            assert!(
                wait_until(WHOLE_BOUND, is_named),
                "{object}: {:?}",
                failed_check(self.old)
            );
        }
    }
}
