//! An I/O error that a guest receives is a critical problem, until the guest restarts or somebody acknowledges it.

use cairn_client::volume::api::VolumeError;
use cairn_client::{Client, Credential};
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use crate::support::cluster::{WHOLE_BOUND, ends, events, is_healthy, json, leader, metric, says, wait_healthy};
use crate::support::export::Export;
use crate::support::runbook::Runbook;
use crate::support::{cairn, noise, start_with};
use crate::tenants::{self, by, run_all};

const MIB: u32 = 1 << 20;
const ENOSPC: u32 = 28;

fn start(metas: &str) -> Dev {
    let options = DevOptions::new(cairn())
        .volumes(&["v:128M", "other:8M"])
        .device_size("64M");
    let dev = start_with(options.args(&["--metas", metas, "--nodes", "1"]));
    ends(&dev, 0, "volume set v --on-full error");
    dev
}

/// Writes until the device is full, and then discards everything, so that only the guest's error remains.
fn cause_error(guest: &mut Connection) {
    let data = noise(1, MIB as usize);
    let error = (0..128).find_map(|mib| guest.try_write(mib << 20, &data).unwrap().err());
    assert_eq!(error, Some(ENOSPC));
    guest.trim(0, 128 * MIB);
}

/// Returns the errors of `volume`. Waits for a leader, because only its response can show that there are none.
fn errors(dev: &Dev, volume: &str) -> Vec<Value> {
    let mut list = Value::Null;
    assert!(wait_until(WHOLE_BOUND, || {
        list = json(dev, &["health", "guests"]);
        list["volumes"].is_array()
    }));
    let volumes = list["volumes"].as_array().unwrap();
    let found = volumes.iter().find(|it| it["volume"] == volume);
    found.map_or(Vec::new(), |it| it["errors"].as_array().unwrap().clone())
}

#[test]
fn an_error_outlasts_the_leader_failover_and_export_restart_and_clears_on_guest_restart() {
    let mut dev = start("3");
    let mut guest = Connection::open(&dev.socket(), "v:first").unwrap();
    cause_error(&mut guest);
    let problem = Runbook::of(&dev).sees("guest-errors").problem;
    let message = problem["message"].as_str().unwrap();
    assert!(
        problem["subject"] == "v" && problem["severity"] == "critical",
        "{problem}"
    );
    assert!(
        message.contains("guest `first`") && message.contains("devices were full"),
        "{message}"
    );
    says(&dev, 0, "volume show v", "got an I/O error");
    assert_eq!(events(&dev).get("guest-errors"), Some(&1));
    assert!(wait_until(WHOLE_BOUND, || {
        metric(&dev, &leader(&dev), "cairn_meta_volumes_with_guest_errors") == 1.0
    }));

    let export = dev.kill("export");
    let former = leader(&dev);
    let server = dev.kill(&former);
    dev.restart("export", &export);
    assert_eq!(errors(&dev, "v").len(), 1);
    dev.restart(&former, &server);
    let mut guest = None;
    assert!(wait_until(WHOLE_BOUND, || {
        guest = Connection::open(&dev.socket(), "v:first").ok();
        guest.is_some()
    }));
    guest.as_mut().unwrap().write(0, &[2; 4096]);
    assert!(wait_until(WHOLE_BOUND, || {
        let problems = json(&dev, &["status"])["problems"].clone();
        problems[0]["code"] == "guest-errors" && problems[1].is_null()
    }));
    assert!(!is_healthy(&dev));

    drop(guest);
    ends(&dev, 0, "volume evict v --yes");
    assert_eq!(errors(&dev, "v").len(), 1, "the guest has not been restarted yet");
    Connection::open(&dev.socket(), "v:second")
        .unwrap()
        .write(0, &[3; 4096]);
    wait_healthy(&dev);
}

#[test]
fn io_error_report_survives_export_takeover_until_acknowledged() {
    let dev = start("1");
    let directory = dev.path().join("x");
    let export = || Export::start(dev.cairn(&["serve", "export", "--take-over", "--dir"]).arg(&directory));
    let old = export();
    let open = |name| Connection::open(&directory.join("nbd.sock"), name).unwrap();

    // The export reports in order, so a report of these errors would arrive before the one that counts.
    let mut evicted = open("other:evicted");
    evicted.write(0, &[1; 4096]);
    assert!(evicted.try_read(8 << 20, 4096).unwrap().is_err());
    ends(&dev, 0, "volume evict other --yes");
    assert!(wait_until(WHOLE_BOUND, || evicted
        .try_write(0, &[2; 4096])
        .unwrap()
        .is_err()));

    let mut guest = open("v");
    cause_error(&mut guest);
    let seen = Runbook::of(&dev).sees("guest-errors");
    let _new = export();
    old.expect_end();
    guest.write(0, &[2; 4096]);
    assert_eq!(errors(&dev, "v")[0]["cause"], "space");
    assert!(errors(&dev, "other").is_empty());

    seen.follow(|| ());
    assert_eq!(events(&dev).get("guest-errors-acknowledged"), Some(&1));
    says(&dev, 2, "health ack v", "has no guest errors");
    says(&dev, 0, "health ack --all", "nothing to acknowledge");
}

#[test]
fn io_error_is_reported_even_if_the_client_exits_immediately() {
    let dev = start("1");
    let credential = Credential::load(dev.path().join("export.cairn")).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let client = Client::start(&credential, "my program").await.unwrap();
        let volume = client.open("v").await.unwrap();
        let mut offset = 0;
        let error = loop {
            match volume.write(offset, noise(1, MIB as usize).into()).await {
                Ok(()) => offset += u64::from(MIB),
                Err(error) => break error,
            }
        };
        assert_eq!(error, VolumeError::NoSpace);
        client.shut_down().await.unwrap();
    });
    drop(runtime);
    assert!(wait_until(WHOLE_BOUND, || !errors(&dev, "v").is_empty()));
    assert!(errors(&dev, "v")[0]["guest"].as_str().unwrap().contains("my program"));
    assert_eq!(json(&dev, &["health", "ack", "--all"])["volumes"][0], "v");
    assert!(errors(&dev, "v").is_empty());
}

#[test]
fn an_error_at_a_quota_limit_alerts_the_tenant_but_leaves_the_cluster_healthy() {
    let dev = tenants::start();
    run_all(
        &dev,
        &[
            "tenant set alpha --used 2M",
            "volume create alpha/v 48M --on-full error",
        ],
    );
    let mut guest = Connection::open(&dev.socket(), "alpha/v").unwrap();
    guest.write(0, &vec![1; 3 * MIB as usize]);
    let mut offset = 3 * u64::from(MIB);
    assert!(wait_until(WHOLE_BOUND, || {
        offset += 4096;
        guest.try_write(offset, &[1; 4096]).unwrap() == Err(ENOSPC)
    }));
    let seen = Runbook::of(&dev).sees("tenant-guests");
    assert_eq!(errors(&dev, "alpha/v")[0]["cause"], "quota");
    wait_healthy(&dev);

    says(&dev, 0, &by(&dev, "beta", "health guests"), "no guest");
    says(&dev, 3, &by(&dev, "beta", "health ack alpha/v"), "not found");
    ends(&dev, 0, "tenant set alpha --used 1G");
    says(&dev, 8, &by(&dev, "alpha", "status --check"), "tenant-guests");
    seen.with("VOLUME", "alpha/v").follow(|| ());
}
