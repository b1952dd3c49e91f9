//! A service keeps running without an optional part, shows that in `cairn status`, and retries the part.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::wait::wait_until;
use cairn_trust::atomic_file;

use crate::reload::edit;
use crate::support::cluster::{WHOLE_BOUND, ends, json, log_of, wait_healthy};
use crate::support::runbook::Runbook;
use crate::support::{cairn, start_with};

const SERVICES: [&str; 4] = ["meta-1", "node-1", "export", "mover"];

fn cluster() -> Dev {
    start_with(DevOptions::new(cairn()).args(&["--metas", "1", "--nodes", "1"]))
}

/// Waits until each of these kinds of service has a problem that mentions all of its texts.
#[track_caller]
fn wait_impaired(dev: &Dev, expected: &[(&str, &[&str])]) {
    let mut found = BTreeMap::new();
    let is_reported = wait_until(WHOLE_BOUND, || {
        let status = json(dev, &["status"]);
        let problems = status["problems"].as_array().into_iter().flatten();
        found = BTreeMap::from_iter(problems.filter(|it| it["code"] == "service-impaired").map(|it| {
            let (kind, _) = it["subject"].as_str().unwrap().split_once('/').unwrap();
            (kind.to_string(), it["message"].to_string())
        }));
        let has_all = |message: &String, texts: &[&str]| texts.iter().all(|text| message.contains(text));
        expected
            .iter()
            .all(|(kind, texts)| found.get(*kind).is_some_and(|it| has_all(it, texts)))
    });
    assert!(is_reported, "{found:#?}");
}

fn restart(dev: &mut Dev, service: &str) {
    let line = dev.kill(service);
    dev.restart(service, &line);
}

#[test]
fn each_service_runs_without_its_metrics_address() {
    let mut dev = cluster();
    let token = dev.path().join("token");
    atomic_file::write(&token, 0o600, "a-token-that-is-long-enough").unwrap();
    for service in SERVICES {
        edit(&dev, service, |config| {
            // No host has an address of this network.
            config.process.metrics = Some("192.0.2.1:9400".parse().unwrap());
            config.process.http_token_file = Some(token.clone());
        });
        restart(&mut dev, service);
    }
    let texts: &[&str] = &["can't serve metrics on 192.0.2.1:9400"];
    wait_impaired(&dev, &["meta", "node", "export", "mover"].map(|kind| (kind, texts)));
    Connection::open(&dev.socket(), "demo").unwrap().write(0, b"served");
    ends(&dev, 8, "status --check");
    assert_eq!(log_of(&dev, "export").matches(texts[0]).count(), 1);
}

#[test]
fn services_start_without_optional_files_and_ports_and_retry_opening_them() {
    let mut dev = cluster();
    let late = dev.path().join("late");
    let squatter = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = squatter.local_addr().unwrap();
    edit(&dev, "meta-1", |config| {
        config.meta.as_mut().unwrap().audit_log = Some(late.join("audit.log"));
    });
    restart(&mut dev, "meta-1");
    edit(&dev, "export", |config| {
        config.process.log_file = Some(late.join("export.log"));
        config.process.http_token_file = Some(late.join("token"));
        config.export.as_mut().unwrap().nbd_tcp = Some(address);
    });
    restart(&mut dev, "export");
    let mut line = dev.kill("node-1");
    line.args.extend(["--pid-file".into(), late.join("node.pid").into()]);
    let node = cairn_testkit::process::Guarded::new(line.start(&dev.path().join("log/node-1.log")).unwrap());

    wait_impaired(
        &dev,
        &[
            ("meta", &["audit log"]),
            ("node", &["PID file"]),
            ("export", &["can't write logs", "late/token", "NBD over TCP"]),
        ],
    );
    Connection::open(&dev.socket(), "demo").unwrap().write(0, b"served");
    assert!(
        log_of(&dev, "export").contains("can't write logs"),
        "stderr has the log"
    );
    assert!(
        dev.metrics("export").is_err(),
        "the port stays closed without its token"
    );

    Runbook::of(&dev).sees("service-impaired").follow(|| {
        fs::create_dir(&late).unwrap();
        atomic_file::write(&late.join("token"), 0o600, "a-token-that-is-long-enough").unwrap();
        drop(squatter);
    });
    wait_healthy(&dev);
    assert_eq!(
        fs::read_to_string(late.join("node.pid")).unwrap(),
        format!("{}\n", node.pid())
    );
    assert!(
        fs::read_to_string(late.join("export.log"))
            .unwrap()
            .contains("works again")
    );
    ends(&dev, 0, &format!("audit verify {}", late.join("audit.log").display()));
    std::net::TcpStream::connect(address).unwrap();
}

#[test]
fn unknown_user_in_export_config_is_reported_and_does_not_stop_serving() {
    let mut dev = cluster();
    edit(&dev, "export", |config| {
        config.export.as_mut().unwrap().users = Some([("xyzzy".to_string(), vec!["*".to_string()])].into());
    });
    restart(&mut dev, "export");
    wait_impaired(&dev, &[("export", &["user `xyzzy` not found"])]);
    Connection::open(&dev.socket(), "demo").unwrap().write(0, b"served");
}
