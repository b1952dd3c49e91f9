//! Two exports of one volume: a guest moves from one to the other while it runs, and others read beside it.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use cairn_chaos::live::dev::Dev;
use cairn_chaos::live::machine::{Guest, Machine, said};
use cairn_chaos::live::tools;
use cairn_chaos::live::wait::wait_until;
use serde_json::{Value, json};

use crate::support::cluster::{events, is_held};
use crate::support::export::{Export, guest_certificate, qemu_credentials, qemu_disk};
use crate::support::nbd::Nbd;
use crate::support::{heavy, run, start};

/// How long a guest on emulated processors, or a step of its migration, may take.
const BOUND: Duration = Duration::from_secs(90);

/// Writes files for ever, and compares all of them with what it has in memory, past its cache.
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
  say "round $round"
done
"#;

/// The same VM, started a second time. It reads until the first one has written, then tries to write.
const TWIN: &str = r#"
look() { must dd if=/dev/vda of=/tmp/$1 bs=1M count=1 iflag=direct; }
look before
until look now; ! cmp -s /tmp/before /tmp/now; do sleep 0.2; done
dd if=/dev/zero of=/dev/vda bs=1M count=1 oflag=direct 2>&1 | while read -r line; do say "dd $line"; done
"#;

/// QEMU's way to take commands.
struct Monitor(BufReader<UnixStream>);

impl Monitor {
    fn connect(dir: &Path) -> Monitor {
        let mut stream = None;
        wait_until(BOUND, || {
            stream = UnixStream::connect(dir.join("monitor")).ok();
            stream.is_some()
        });
        let stream = stream.expect("QEMU listens for commands");
        stream.set_read_timeout(Some(BOUND)).unwrap();
        let mut monitor = Monitor(BufReader::new(stream));
        monitor.line();
        monitor.run("qmp_capabilities", json!({}));
        monitor
    }

    fn line(&mut self) -> Value {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: QEMU said `{line}`"))
    }

    #[track_caller]
    fn run(&mut self, command: &str, arguments: Value) -> Value {
        let request = json!({"execute": command, "arguments": arguments});
        writeln!(self.0.get_mut(), "{request}").unwrap();
        loop {
            let line = self.line();
            assert!(line["error"].is_null(), "{command}: {line}");
            if !line["return"].is_null() {
                return line["return"].clone();
            }
        }
    }

    #[track_caller]
    fn wait_status(&mut self, question: &str, wanted: &str) {
        let mut last = Value::Null;
        let reached = wait_until(BOUND, || {
            last = self.run(question, json!({}));
            last["status"] == wanted
        });
        assert!(reached, "{question} never said `{wanted}`: {last}");
    }
}

/// A guest at work, or a QEMU that waits for one.
struct Vm {
    machine: Machine,
    monitor: Monitor,
    dir: tempfile::TempDir,
}

impl Vm {
    fn start(guest: &Guest, export: &Export, certificate: &Path, awaits_another: bool) -> Vm {
        let drive = qemu_disk(export.port(), "demo") + ",file.tls-hostname=cairn";
        Vm::on(
            guest,
            &drive,
            &["-object", &qemu_credentials(certificate)],
            awaits_another,
        )
    }

    fn on(guest: &Guest, drive: &str, more: &[&str], awaits_another: bool) -> Vm {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).display().to_string();
        let monitor = format!("unix:{},server=on,wait=off", path("monitor"));
        let incoming = format!("unix:{}", path("incoming"));
        let mut args = vec!["-qmp", &monitor];
        args.extend(more);
        if awaits_another {
            args.extend(["-incoming", &incoming]);
        }
        let drive = format!("{drive},file.reconnect-delay=600");
        let machine = guest.boot_with(&drive, WORK, &[], dir.path(), &args);
        let monitor = Monitor::connect(dir.path());
        Vm { machine, monitor, dir }
    }

    /// The last round that has ended.
    fn round(&self) -> u64 {
        let said = said(&self.machine.console());
        let rounds = said.iter().filter_map(|line| line.strip_prefix("round ")?.parse().ok());
        rounds.max().unwrap_or(0)
    }

    /// Waits until the guest has done more of its work, every file of which was right.
    #[track_caller]
    fn expect_work(&mut self) {
        let wanted = self.round() + 4;
        let goes_on = wait_until(BOUND, || self.round() >= wanted || self.machine.has_ended());
        let console = self.machine.console();
        assert!(goes_on && self.round() >= wanted, "the guest is stuck:\n{console}");
        assert!(
            !console.contains("GUEST complaint"),
            "its disk has failed it:\n{console}"
        );
    }

    fn migrate_to(&mut self, target: &Vm, bytes_per_second: u64) {
        let limits = json!({"max-bandwidth": bytes_per_second, "downtime-limit": 2000});
        self.monitor.run("migrate-set-parameters", limits);
        let uri = format!("unix:{}", target.dir.path().join("incoming").display());
        self.monitor.run("migrate", json!({ "uri": uri }));
    }
}

/// How often a client took the volume from another one.
fn taken_over(dev: &Dev) -> usize {
    events(dev).get("taken-over").copied().unwrap_or(0)
}

#[test]
fn a_guest_moves_to_another_tls_export_while_it_runs() {
    let Some(guest) = Guest::new() else { return };
    if !tools::available(&[("nbdinfo", "libnbd-bin")]) {
        return;
    }
    let _turn = heavy();
    let dev = start(&["demo:256M"]);
    let (here, there) = (Export::with_tls(&dev), Export::with_tls(&dev));
    let certificate = guest_certificate(&dev, "demo-guest", "demo", &[]);
    let mut source = Vm::start(&guest, &here, &certificate, false);
    source.expect_work();
    run(Command::new("nbdinfo").arg(dev.uri("demo"))).expect_success();
    source.expect_work();

    // A migration that comes to nothing: the target has looked at the disk, and is gone again.
    let target = Vm::start(&guest, &there, &certificate, true);
    source.expect_work();
    source.migrate_to(&target, 1 << 20);
    source.monitor.wait_status("query-migrate", "active");
    source.expect_work();
    source.monitor.run("migrate_cancel", json!({}));
    source.monitor.wait_status("query-migrate", "cancelled");
    drop(target);
    source.expect_work();
    assert_eq!(taken_over(&dev), 0, "nobody took the disk from the guest that runs");

    let mut target = Vm::start(&guest, &there, &certificate, true);
    source.expect_work();
    source.migrate_to(&target, 1 << 30);
    source.monitor.wait_status("query-migrate", "completed");
    target.monitor.wait_status("query-status", "running");
    // The first round that is said there may have been done here.
    target.expect_work();
    target.expect_work();
    assert_eq!(taken_over(&dev), 1);
    let last = source.round();
    assert!(target.round() > last, "it goes on where it was");
    drop(source);
    target.expect_work();
}

#[test]
fn neither_a_twin_nor_the_source_of_a_migration_gets_the_disk() {
    let Some(guest) = Guest::new() else { return };
    let _turn = heavy();
    let mut dev = start(&["demo:64M"]);
    let socket = dev.path().join("there.sock");
    let _there = Export::start(dev.cairn(&["export", "--nbd-unix"]).arg(&socket));
    let [here, there] = [dev.socket(), socket].map(|socket| {
        format!(
            "driver=raw,file.driver=nbd,file.path={},file.export=demo",
            socket.display()
        )
    });
    let mut first = Vm::on(&guest, &here, &[], false);
    first.expect_work();
    let twin = guest.run(&dev.uri("demo"), TWIN, &[], BOUND).expect_success();
    let said = twin.said_after("dd ").join("\n");
    assert!(said.contains("Input/output error"), "{said}");
    first.expect_work();
    assert_eq!(taken_over(&dev), 0);

    let moved = |source: &mut Vm, drive: &str| {
        let mut target = Vm::on(&guest, drive, &[], true);
        source.migrate_to(&target, 1 << 30);
        source.monitor.wait_status("query-migrate", "completed");
        target.expect_work();
        target.expect_work();
        target
    };
    let mut second = moved(&mut first, &here);
    let mut third = moved(&mut second, &there);
    let line = dev.kill("export");
    dev.restart("export", &line);
    for mut zombie in [first, second] {
        zombie.monitor.run("cont", json!({}));
        let has_errors = wait_until(BOUND, || zombie.machine.console().contains("I/O error"));
        assert!(has_errors, "{}", zombie.machine.console());
    }
    third.expect_work();
    third.expect_work();
    assert_eq!(taken_over(&dev), 2);
}

#[test]
fn a_volume_is_copied_from_a_read_only_export_while_its_holder_keeps_it() {
    if !tools::available(&[("nbdcopy", "libnbd-bin")]) {
        return;
    }
    let _turn = heavy();
    let dev = start(&["demo:96M"]);
    let mut holder = Nbd::connect(&dev.socket(), "demo").unwrap();
    let data: Vec<u8> = (0..8 << 20).map(|i: u32| (i / 4096 % 251) as u8).collect();
    holder.write(63 << 20, &data);
    holder.write(512, &[9; 512]);
    let socket = dev.path().join("beside.sock");
    let _beside = Export::start(dev.cairn(&["export", "--read-only", "--nbd-unix"]).arg(&socket));
    let uri = format!("nbd+unix:///demo?socket={}", socket.display());
    let copy = dev.path().join("copy");
    run(Command::new("nbdcopy").arg(uri).arg(&copy)).expect_success();
    let copied = std::fs::read(&copy).unwrap();
    assert_eq!(copied.len(), 96 << 20);
    assert!(copied[63 << 20..][..data.len()] == data && copied[512..1024] == [9; 512]);
    let other = copied.iter().filter(|byte| **byte != 0).count();
    assert_eq!(other, data.iter().filter(|byte| **byte != 0).count() + 512);
    holder.write(0, &[1; 4096]);
    assert!(is_held(&dev, "demo") && taken_over(&dev) == 0);
}
