//! A real guest with ext4 that syncs and compares its files, while its export ends and while it is moved.

use std::path::Path;

use cairn_testkit::machine::workload::{BOUND, Vm};
use cairn_testkit::machine::{Guest, VHOST_USER};
use cairn_testkit::process::{self, CommandLine, run};
use cairn_testkit::wait::wait_until;
use rustix::process::Signal;
use serde_json::json;

use crate::support::cluster::{events, metric};
use crate::support::export::Export;
use crate::support::start;

fn boot(guest: &Guest, socket: &Path, awaits_another: bool) -> Vm {
    Vm::on(guest, &format!("{VHOST_USER}{}", socket.display()), &[], awaits_another)
}

/// Names another build of `cairn`. Then it and this build take turns at being the export, as in an upgrade and its way
/// back.
const OTHER_BUILD: &str = "CAIRN_OTHER_BUILD";

#[test]
fn guest_keeps_working_while_export_is_killed_and_replaced_ten_times() {
    let Some(guest) = Guest::new() else { return };
    let mut dev = start(&["demo:64M"]);
    let mut vm = boot(&guest, &dev.vhost_socket("demo"), false);
    vm.expect_work();
    let line = CommandLine::of(dev.pid("export")).unwrap();
    let mut other = line.clone();
    if let Some(program) = std::env::var_os(OTHER_BUILD) {
        other.args[0] = program;
    }
    for round in 0..10 {
        let export = dev.pid("export");
        match round {
            // The export dies with requests in hand.
            1 => {
                let nodes = ["node-1", "node-2"].map(|node| dev.pid(node));
                nodes.into_iter().for_each(process::freeze);
                assert!(wait_until(BOUND, || metric(
                    &dev,
                    "export",
                    "cairn_client_operations_in_flight"
                ) > 0.0));
                dev.kill("export");
                nodes.into_iter().for_each(process::resume);
            }
            // The guest keeps its volume, though another one has the name now. It also hears of the growth.
            3 => {
                dev.kill("export");
                for line in ["resize demo 80M", "rename demo old --force", "create demo 64M"] {
                    run(dev.cairn(&["volume"]).args(line.split(' '))).expect_success();
                }
            }
            4 | 6 => {}
            _ if round % 2 == 0 => {
                process::signal(export, Signal::TERM);
                assert!(wait_until(BOUND, || process::is_gone(export)));
            }
            _ => drop(dev.kill("export")),
        }
        // Each build follows after SIGTERM, after SIGKILL, and while the other runs.
        let mut next = if round % 4 < 2 { other.clone() } else { line.clone() };
        next.args.extend(matches!(round, 4 | 6).then(|| "--take-over".into()));
        dev.restart("export", &next);
        assert!(wait_until(BOUND, || !process::is_running(export)));
        vm.expect_work();
    }
    vm.expect_message("size 163840");
    run(&mut dev.cairn(&["volume", "resize", "old", "96M"])).expect_success();
    vm.expect_message("size 196608");

    // A pause needs no metadata server.
    let metas = ["meta-1", "meta-2", "meta-3"].map(|meta| dev.pid(meta));
    metas.into_iter().for_each(process::freeze);
    vm.monitor.run("stop", json!({}));
    vm.monitor.run("cont", json!({}));
    vm.expect_work();
    metas.into_iter().for_each(process::resume);
}

#[test]
fn a_guest_is_handed_over_and_no_copy_of_it_gets_the_disk() {
    let Some(guest) = Guest::new() else { return };
    let dev = start(&["demo:64M"]);
    let dir = dev.path().join("x");
    let _there = Export::start(dev.cairn(&["serve", "export", "--dir"]).arg(&dir));
    run(dev.cairn(&["attach", "demo", "--dir"]).arg(&dir)).expect_success();
    let here = dev.vhost_socket("demo");
    let there = dir.join("vhost/demo.sock");
    let migrate = |source: &mut Vm, target: &Vm| {
        source.migrate_to(target, 1 << 30);
        source.monitor.wait_status("query-migrate", "completed");
    };
    let mut first = boot(&guest, &here, false);
    first.expect_work();

    // The target is late, and the source goes on. Then the target wakes up with an old memory.
    let mut late = Vm::on(&guest, &format!("{VHOST_USER}{}", there.display()), &["-S"], true);
    migrate(&mut first, &late);
    first.monitor.run("cont", json!({}));
    first.expect_work();
    late.monitor.run("cont", json!({}));
    late.expect_message("I/O error");
    drop(late);
    first.expect_work();

    let mut second = boot(&guest, &there, true);
    migrate(&mut first, &second);
    second.expect_work();
    second.expect_work();
    first.monitor.run("cont", json!({}));
    first.expect_message("I/O error");
    drop(first);

    // A VM that was paused first hands over when it ends. Its target waits for that.
    let mut third = boot(&guest, &here, true);
    let resume = |source: &mut Vm, target: &mut Vm| {
        migrate(source, target);
        target.monitor.wait_status("query-status", "paused");
        target.monitor.run("cont", json!({}));
    };
    second.monitor.run("stop", json!({}));
    resume(&mut second, &mut third);
    drop(second);
    third.expect_work();

    // It also hands over when its export ends.
    let mut fourth = boot(&guest, &there, true);
    third.monitor.run("stop", json!({}));
    process::signal(dev.pid("export"), Signal::TERM);
    resume(&mut third, &mut fourth);
    fourth.expect_work();
    fourth.expect_work();
    assert_eq!(events(&dev).get("taken-over"), None);
}
