//! The setting `io_engine`: the fallback where io_uring is blocked, and how the engine in use is reported.

use std::fs;

use cairn_storage_node::driver::IoEngineSetting;
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::scrape;
use cairn_testkit::seccomp::{Denial, deny_on_this_thread};
use cairn_testkit::stamped::Stamped;
use cairn_testkit::wait::wait_until;
use rustix::io::Errno;
use rustix::process::Signal;

use crate::reload::edit;
use crate::support::cluster::{WHOLE_BOUND, json, says};
use crate::support::runbook::Runbook;
use crate::support::{cairn, start_with};

fn one_node() -> DevOptions {
    DevOptions::new(cairn()).args(&["--metas", "1", "--nodes", "1"])
}

/// Checks that the API, `cairn device show` and the metric all name this engine for the only device.
fn assert_engine(dev: &Dev, engine: &str) {
    let device = || json(dev, &["device", "list"])["devices"][0].clone();
    assert!(wait_until(WHOLE_BOUND, || device()["io_engine"].is_string()));
    assert_eq!(device()["io_engine"], engine);
    let shown = run(&mut dev.cairn(&["device", "show", device()["uuid"].as_str().unwrap()])).expect_success();
    let has_engine = |line: &str| line.starts_with("I/O engine") && line.ends_with(engine);
    assert!(shown.out.lines().any(has_engine), "{shown:?}");
    let metrics = dev.metrics("node-1").unwrap();
    assert_eq!(scrape::sum(&metrics, "cairn_node_io_engine", engine), 1.0);
    assert_eq!(scrape::sum(&metrics, "cairn_node_io_engine", ""), 1.0);
}

#[test]
fn a_cluster_keeps_its_data_when_io_uring_becomes_blocked_and_logs_the_reason_once() {
    let dev = start_with(one_node());
    assert_engine(&dev, "io_uring");
    let mut blocks = Stamped::new(0, 256, 1);
    let write = |dev: &Dev, blocks: &mut Stamped| {
        let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
        blocks.write_all(&mut guest).unwrap();
    };
    write(&dev, &mut blocks);

    deny_on_this_thread(&[Denial::IoUringSetup(Errno::PERM)]);
    let dev = dev.kill_all_and_start_again().unwrap();
    assert_engine(&dev, "threads");
    let seen = Runbook::of(&dev).sees("service-fallback");
    assert_eq!(seen.subject(), "node/node-1");
    says(&dev, 0, "status", "slower I/O engine `threads`");
    says(&dev, 0, "node show node-1", "I/O engine  threads");
    blocks.check(&mut Connection::open(&dev.socket(), "demo").unwrap());
    write(&dev, &mut blocks);
    blocks.check(&mut Connection::open(&dev.socket(), "demo").unwrap());
    let log = fs::read_to_string(dev.path().join("log/node-1.log")).unwrap();
    let warnings = Vec::from_iter(log.lines().filter(|line| line.contains("falling back")));
    assert!(matches!(warnings[..], [line] if line.contains("seccomp")), "{log}");
}

#[test]
fn a_blocked_or_unknown_engine_stops_the_node_before_it_touches_a_device() {
    let dev = start_with(one_node());
    let existing = dev.path().join("node-1/device-1");
    let missing = dev.path().join("node-1/device-2");
    edit(&dev, "node-1", |config| {
        let node = config.node.as_mut().unwrap();
        node.io_engine = Some(IoEngineSetting::IoUring);
        node.devices.push(missing.clone().into());
    });
    let (_, dir) = dev.stop(Signal::TERM);
    let modified = || fs::metadata(&existing).unwrap().modified().unwrap();
    let before = modified();
    let config = dir.path().join("conf/node-1.toml");
    let assert_refused = |code, message: &str| {
        let mut serve = std::process::Command::new(cairn());
        let ran = run(serve.args(["serve", "node", "--config"]).arg(&config));
        assert_eq!(ran.status.code(), Some(code), "{ran:?}");
        assert!(ran.err.contains("`io_engine`") && ran.err.contains(message), "{ran:?}");
        assert!(modified() == before && !missing.exists());
    };

    deny_on_this_thread(&[Denial::IoUringSetup(Errno::NOSYS)]);
    assert_refused(1, "io_uring is not available");
    let misspelt = fs::read_to_string(&config).unwrap().replace("\"io_uring\"", "\"aio\"");
    fs::write(&config, misspelt).unwrap();
    assert_refused(2, "unknown I/O engine `aio`");
}
