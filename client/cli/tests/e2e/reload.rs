//! An operator changes a cluster under a guest: by SIGHUP, and by giving all metadata servers new addresses.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Command;

use cairn_cli::config::Config;
use cairn_proto::units::ByteSize;
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::stamped::Stamped;
use cairn_testkit::wait::wait_until;
use cairn_testkit::{process, tools};
use cairn_trust::{Credential, atomic_file};
use rustix::process::Signal;
use serde_json::Value;

use crate::support::cluster::{WHOLE_BOUND, json, log_of, metric, wait_healthy};
use crate::support::{cairn, start, start_with};

pub(crate) const TAKEN: &str = "SIGHUP: configuration reloaded";
pub(crate) const REFUSED: &str = "SIGHUP: reload failed, the configuration is unchanged";

fn config_file(dev: &Dev, part: &str) -> PathBuf {
    dev.path().join(format!("conf/{part}.toml"))
}

pub(crate) fn edit<T>(dev: &Dev, part: &str, change: impl FnOnce(&mut Config) -> T) -> T {
    let mut config = Config::load(&config_file(dev, part)).unwrap();
    let result = change(&mut config);
    fs::write(config_file(dev, part), config.to_toml()).unwrap();
    result
}

/// Sends SIGHUP, and waits until the part has logged these words once more.
#[track_caller]
pub(crate) fn hang_up(dev: &Dev, part: &str, words: &str) {
    let count = || log_of(dev, part).matches(words).count();
    let before = count();
    assert!(process::signal(dev.pid(part), Signal::HUP));
    assert!(
        wait_until(WHOLE_BOUND, || count() > before),
        "{part} does not say `{words}`"
    );
}

#[test]
fn metadata_servers_that_all_get_new_addresses_find_each_other() {
    let mut dev = start(&["demo:64M", "later:64M"]);
    let mut region = Stamped::new(0, 20, 1);
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    region.write_all(&mut guest).unwrap();
    // The export takes its addresses from the credential, and all others from the configuration.
    let file = edit(&dev, "export", |config| {
        config.cluster.meta.clear();
        config.cluster.credential.clone().unwrap()
    });
    hang_up(&dev, "export", TAKEN);

    let metas = ["meta-1", "meta-2", "meta-3"];
    let lines = metas.map(|part| dev.kill(part));
    let renumber = |config: &mut Config| {
        let listen = config.meta.as_mut().unwrap().listen.as_mut().unwrap();
        listen.set_ip([127, 0, 23, 1].into());
        listen.to_string()
    };
    let new = metas.map(|part| edit(&dev, part, renumber)).to_vec();
    for (part, line) in metas.iter().zip(&lines) {
        edit(&dev, part, |config| config.cluster.meta.clone_from(&new));
        dev.restart(part, line);
    }
    for part in ["node-1", "node-2", "node-3"] {
        edit(&dev, part, |config| config.cluster.meta.clone_from(&new));
        hang_up(&dev, part, TAKEN);
    }
    edit(&dev, "../cairn", |config| config.cluster.meta.clone_from(&new));
    let mut credential = Credential::load(&file).unwrap();
    credential.meta.clone_from(&new);
    credential.save(&file).unwrap();

    let members = || json(&dev, &["meta", "list"])["members"].clone();
    let is_corrected = |members: Value| (0..3).all(|at| members[at]["address"] == new[at]);
    assert!(wait_until(WHOLE_BOUND, || is_corrected(members())), "{}", members());
    for node in ["node-1", "node-2", "node-3"] {
        let is_heard = || json(&dev, &["node", "show", node])["heard_ms_ago"].is_u64();
        assert!(wait_until(WHOLE_BOUND, is_heard), "{node}");
    }
    wait_healthy(&dev);
    region.check(&mut guest);
    Connection::open(&dev.socket(), "later").unwrap().write(0, &[1; 512]);
}

#[test]
fn sighup_reloads_settings_without_stopping_anything() {
    if !tools::available(&[("curl", "curl")]) {
        return;
    }
    let mut dev = start_with(DevOptions::new(cairn()).args(&["--metas", "1"]));
    let parts = ["meta-1", "node-1", "export"];
    parts
        .iter()
        .for_each(|part| starts_although_its_metrics_port_is_in_use(&mut dev, part));
    let mut region = Stamped::new(0, 20, 1);
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    region.write_all(&mut guest).unwrap();
    devices_come_and_go(&dev);
    a_scrub_begins_when_it_gets_a_rate(&dev);
    memory_changes_within_its_range(&dev);
    parts
        .iter()
        .for_each(|part| takes_a_log_a_filter_and_a_token(&dev, part));
    region.check(&mut guest);

    // An export looks into its file for each encrypted volume. An error there must not take its keys away.
    run(&mut dev.cairn(&["volume", "create", "secret", "1M", "--encrypt"])).expect_success();
    fs::write(config_file(&dev, "export"), "no TOML").unwrap();
    hang_up(&dev, "export", REFUSED);
    Connection::open(&dev.socket(), "secret").unwrap().write(0, &[1; 512]);
}

/// From here on the part opens its log file itself.
fn starts_although_its_metrics_port_is_in_use(dev: &mut Dev, part: &str) {
    let squatter = TcpListener::bind("127.0.23.2:0").unwrap();
    edit(dev, part, |config| {
        config.process.metrics = Some(squatter.local_addr().unwrap());
        config.process.log_file = Some(format!("../log/{part}.log").into());
        config
            .node
            .iter_mut()
            .for_each(|node| node.scrub_rate = Some(ByteSize(0)));
    });
    let line = dev.kill(part);
    dev.restart(part, &line);
    assert!(wait_until(WHOLE_BOUND, || log_of(dev, part).contains("will retry the port")));
    drop(squatter);
    assert!(wait_until(WHOLE_BOUND, || dev.metrics(part).is_ok()), "{part}");
}

fn devices_come_and_go(dev: &Dev) {
    let set = |files: &[&str], words| {
        let devices = files.iter().map(|file| dev.path().join("node-1").join(file).into());
        edit(dev, "node-1", |config| {
            config.node.as_mut().unwrap().devices = devices.collect()
        });
        hang_up(dev, "node-1", words);
    };
    let shown = || {
        json(dev, &["node", "show", "node-1"])["devices"]
            .as_array()
            .cloned()
            .unwrap_or_default()
    };
    let wait_for = |known: usize, alive: usize| {
        let is_so =
            |all: Vec<Value>| all.len() == known && all.iter().filter(|it| it["state"] == "up").count() == alive;
        assert!(wait_until(WHOLE_BOUND, || is_so(shown())), "{:?}", shown());
    };
    set(&["misspelt/device-1"], "does not exist");
    set(&["device-1", "device-1"], "is listed twice");
    set(&[], REFUSED);
    set(&["second", "device-1"], TAKEN);
    wait_for(2, 2);
    set(&["device-1", "third"], TAKEN);
    wait_for(3, 2);
    let second = dev.path().join("node-1/second");
    run(dev.cairn(&["device", "inspect"]).arg(second)).expect_success();
    assert_eq!(
        log_of(dev, "node-1")
            .matches("device removed from the node's configuration")
            .count(),
        1
    );
}

fn a_scrub_begins_when_it_gets_a_rate(dev: &Dev) {
    let passes = || metric(dev, "node-1", "cairn_node_scrub_pass");
    let before = passes();
    edit(dev, "node-1", |config| {
        let node = config.node.as_mut().unwrap();
        (node.scrub_rate, node.scrub_interval) = (Some(ByteSize(1 << 20)), Some(Default::default()));
    });
    hang_up(dev, "node-1", TAKEN);
    assert!(wait_until(WHOLE_BOUND, || passes() > before));
}

fn memory_changes_within_its_range(dev: &Dev) {
    let set = |bytes, message| {
        edit(dev, "node-2", |config| {
            config.node.as_mut().unwrap().memory = Some(ByteSize(bytes));
        });
        hang_up(dev, "node-2", message);
    };
    set(1 << 20, "must be at least 16 MiB");
    set(1 << 50, "`memory` is 1 PiB");
    set(1 << 30, TAKEN);
    // The list of recent changes has the rest.
    let index_bytes = (1024u64 - 48) << 20;
    let shown = || json(dev, &["node", "show", "node-2"])["devices"][0]["memory"]["limit_bytes"].clone();
    assert!(wait_until(WHOLE_BOUND, || shown() == index_bytes), "{}", shown());
    let limit = || metric(dev, "node-2", "cairn_node_index_memory_limit_bytes");
    assert!(wait_until(WHOLE_BOUND, || limit() == index_bytes as f64));
}

fn opens(address: SocketAddr, token: &str) -> bool {
    let mut curl = Command::new("curl");
    curl.args(["--disable", "--fail", "--noproxy", "*", "--oauth2-bearer", token]);
    run(curl.arg(format!("http://{address}/metrics"))).status.success()
}

fn takes_a_log_a_filter_and_a_token(dev: &Dev, part: &str) {
    let first = "the-first-long-token";
    let second = "the-second-long-token";
    let token = dev.path().join("token");
    let log = dev.path().join(format!("log/{part}.log"));
    atomic_file::write(&token, 0o600, first).unwrap();
    let address = edit(dev, part, |config| {
        config.process.http_token_file = Some(token.clone());
        config.process.metrics.unwrap()
    });
    hang_up(dev, part, TAKEN);
    assert!(opens(address, first) && !opens(address, second));

    // With an error in the file the old token stays, but the log is rotated.
    atomic_file::write(&token, 0o600, second).unwrap();
    let meta = edit(dev, part, |config| {
        std::mem::replace(&mut config.cluster.meta, vec!["no port".into()])
    });
    fs::rename(&log, log.with_extension("1")).unwrap();
    hang_up(dev, part, REFUSED);
    assert!(opens(address, first) && !opens(address, second));

    edit(dev, part, |config| {
        config.cluster.meta = meta;
        config.process.log = Some("warn".into());
        config.process.busy_poll = Some(Default::default());
    });
    // The second warning comes after all that the first signal has logged.
    (0..2).for_each(|_| hang_up(dev, part, "only after a restart: process.busy_poll"));
    assert!(opens(address, second) && !opens(address, first));
    assert!(!log_of(dev, part).contains(TAKEN), "the filter lets only warnings pass");
    edit(dev, part, |config| config.process.log = None);
    hang_up(dev, part, TAKEN);
}
