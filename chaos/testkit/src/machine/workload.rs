//! A QEMU guest that writes and verifies files in an endless loop.

use std::time::Duration;

use serde_json::json;

use crate::machine::{Guest, Machine, Monitor, VHOST_USER, said};
use crate::wait::wait_until;

/// How long a guest on emulated CPUs, or a step of its migration, may take.
pub const BOUND: Duration = Duration::from_secs(90);

/// Writes files in an endless loop, and compares all of them with copies in memory, bypassing the page cache.
const WORK: &str = r#"
must /sbin/mke2fs -q -F -t ext4 /dev/vda
must mount -t ext4 /dev/vda /mnt
round=0
while true; do
  round=$((round+1))
  must dd if=/dev/urandom of=/tmp/f$((round % 8)) bs=5000 count=$((1 + round % 50))
  must cp /tmp/f$((round % 8)) /mnt/
  must sync
  echo 3 > /proc/sys/vm/drop_caches
  for file in /tmp/f*; do must cmp $file /mnt/${file#/tmp/}; done
  kernel_complaints | while read -r line; do say "complaint $line"; done
  say "size $(cat /sys/block/vda/size)"
  say "round $round"
done
"#;

/// A QEMU process that runs the file workload, or waits for an incoming migration of it.
pub struct Vm {
    /// The QEMU process.
    pub machine: Machine,
    /// That QEMU's monitor.
    pub monitor: Monitor,
    dir: tempfile::TempDir,
}

impl Vm {
    /// Boots a guest with this `-drive` and `more` arguments, or starts a QEMU that waits for a migration.
    pub fn on(guest: &Guest, drive: &str, more: &[&str], awaits_another: bool) -> Vm {
        let dir = tempfile::tempdir().expect("a temporary directory can be made");
        let monitor = Monitor::option(&dir.path().join("monitor"));
        let incoming = format!("unix:{}", dir.path().join("incoming").display());
        let mut args = vec!["-qmp", &monitor];
        args.extend(more);
        if awaits_another {
            args.extend(["-incoming", &incoming]);
        }
        let timeout = if drive.starts_with(VHOST_USER) {
            ""
        } else {
            ",file.reconnect-delay=600"
        };
        let drive = format!("{drive}{timeout}");
        let machine = guest.boot_with(&drive, WORK, &[], dir.path(), &args);
        let monitor = Monitor::connect(&dir.path().join("monitor"));
        Vm { machine, monitor, dir }
    }

    /// The last round that has ended.
    pub fn round(&self) -> u64 {
        let said = said(&self.machine.console());
        let rounds = said.iter().filter_map(|line| line.strip_prefix("round ")?.parse().ok());
        rounds.max().unwrap_or(0)
    }

    /// Waits until the guest has done more work, and has found every file intact.
    #[track_caller]
    pub fn expect_work(&mut self) {
        let wanted = self.round() + 4;
        let goes_on = wait_until(BOUND, || self.round() >= wanted || self.machine.has_ended());
        let console = self.machine.console();
        assert!(goes_on && self.round() >= wanted, "the guest is stuck:\n{console}");
        assert!(
            !console.contains("GUEST complaint"),
            "its disk has failed it:\n{console}"
        );
    }

    /// Waits until `words` appears on the serial console.
    #[track_caller]
    pub fn expect_message(&self, words: &str) {
        let has_them = wait_until(BOUND, || self.machine.console().contains(words));
        assert!(has_them, "no `{words}` in:\n{}", self.machine.console());
    }

    /// Begins a live migration.
    pub fn migrate_to(&mut self, target: &Vm, bytes_per_second: u64) {
        let limits = json!({"max-bandwidth": bytes_per_second, "downtime-limit": 2000});
        self.monitor.run("migrate-set-parameters", limits);
        let uri = format!("unix:{}", target.dir.path().join("incoming").display());
        self.monitor.run("migrate", json!({ "uri": uri }));
    }
}
