//! A guest's rate limit holds up no job of an operator (rule Q5). At the limit, each queue here would take minutes.

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::machine::workload::Vm;
use cairn_testkit::machine::{Guest, VHOST_USER};
use cairn_testkit::nbd::{ANSWER_BOUND, Command, Connection};
use cairn_testkit::process::signal;
use cairn_testkit::wait::wait_until;
use rustix::process::Signal;
use serde_json::json;

use crate::support::cluster::{WHOLE_BOUND, ends, metric};
use crate::support::{cairn, start_with};

const WRITES: u64 = 48;
const MIB: u64 = 1 << 20;

fn cluster() -> Dev {
    let options = DevOptions::new(cairn()).volumes(&["v:64M"]);
    start_with(options.args(&["--metas", "1", "--nodes", "1"]))
}

fn wait_for_queue(dev: &Dev, operations: f64) {
    let in_flight = || metric(dev, "export", "cairn_client_operations_in_flight");
    assert!(wait_until(WHOLE_BOUND, || in_flight() >= operations), "{}", in_flight());
}

/// Returns a cluster, and a guest that has queued `WRITES` writes behind its limit.
fn with_queue() -> (Dev, Connection) {
    let dev = cluster();
    ends(&dev, 0, "volume limit v --iops 1");
    let mut guest = Connection::open(&dev.socket(), "v:vm").unwrap();
    guest.read(0, 1);
    for index in 0..WRITES {
        let write = Command::Write { fua: false };
        guest
            .submit(write, index * MIB, MIB as u32, &vec![7; MIB as usize])
            .unwrap();
    }
    wait_for_queue(&dev, 40.0);
    (dev, guest)
}

fn expect_all_written(guest: &mut Connection) {
    for _ in 0..WRITES {
        assert_eq!(guest.poll(ANSWER_BOUND).unwrap().unwrap().error, 0);
    }
}

#[test]
fn takeover_completes_and_rate_limit_applies_in_the_new_export() {
    let (mut dev, mut guest) = with_queue();
    let old = dev.pid("export");
    let mut line = cairn_testkit::process::CommandLine::of(old).unwrap();
    line.args.push("--take-over".into());
    dev.restart("export", &line);
    expect_all_written(&mut guest);
    assert_eq!(guest.read((WRITES - 1) * MIB, 1), [7]);
    assert_eq!(guest.read(0, 1), [7]);
    let is_throttled = || {
        let metrics = dev.metrics("export").unwrap_or_default();
        cairn_testkit::scrape::sum(&metrics, "cairn_client_throttled_operations_total", "") > 0.0
    };
    assert!(wait_until(WHOLE_BOUND, || !cairn_testkit::process::is_running(old)
        && is_throttled()));
}

#[test]
fn a_shutdown_completes_the_queued_writes() {
    let (dev, mut guest) = with_queue();
    signal(dev.pid("export"), Signal::TERM);
    expect_all_written(&mut guest);
}

#[test]
fn a_new_connection_does_not_wait_behind_the_queue_of_a_closed_one() {
    let (dev, first) = with_queue();
    let mut second = Connection::open(&dev.socket(), "v:vm").unwrap();
    drop(first);
    second.write(WRITES * MIB, &[8]);
    assert_eq!(second.read(WRITES * MIB, 1), [8]);
}

#[test]
fn import_is_not_throttled_by_the_volume_iops_limit() {
    let dev = cluster();
    let image = dev.path().join("image.raw");
    std::fs::write(&image, vec![7; (WRITES * MIB) as usize]).unwrap();
    ends(&dev, 0, "profile create slow --replicas 1 --iops 1");
    ends(
        &dev,
        0,
        &format!("volume import {} copy --profile slow", image.display()),
    );
    let mut guest = Connection::open(&dev.socket(), "copy").unwrap();
    assert_eq!(guest.read(WRITES * MIB - 1, 1), [7]);
}

#[test]
fn vm_can_be_paused_while_its_requests_are_throttled() {
    let Some(guest) = Guest::new() else { return };
    let dev = cluster();
    let drive = format!("{VHOST_USER}{}", dev.vhost_socket("v").display());
    let mut vm = Vm::on(&guest, &drive, &[], false);
    vm.expect_work();
    ends(&dev, 0, "volume limit v --iops 1");
    let throttled = || metric(&dev, "export", "cairn_client_throttled_operations_total");
    assert!(wait_until(WHOLE_BOUND, || throttled() > 0.0));
    // Each of these reads uses up the limit for two minutes, and the VM's requests queue behind them.
    let mut reader = Connection::open(&dev.socket(), "v").unwrap();
    for _ in 0..3 {
        reader.submit(Command::Read, 0, 32 << 20, &[]).unwrap();
    }
    assert_eq!(reader.poll(WHOLE_BOUND).unwrap().unwrap().error, 0);
    wait_for_queue(&dev, 3.0);
    vm.monitor.run("stop", json!({}));
    vm.monitor.wait_status("query-status", "paused");
}
