//! What a peer with a valid credential, or a user of the host, does to the others: it costs only itself.

mod export;
mod host;
mod meta;
mod node;

use std::time::Duration;

use cairn_api::admin::VolumeSelector;
use cairn_api::internal::AttachRequest;
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::wait::wait_until;
use cairn_trust::Credential;
use tokio::runtime::{Builder, Runtime};

use crate::support::cluster::{ends, log_of};
use crate::support::{cairn, start_with};

const BOUND: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;

/// The smallest cluster, with the volumes `good` and `evil`.
fn start() -> Dev {
    let options = DevOptions::new(cairn())
        .volumes(&["good:8M", "evil:8M"])
        .local_tls(true);
    start_with(options.args(&["--metas", "1", "--nodes", "1"]))
}

/// The attacker's credential.
fn mallory(dev: &Dev, roles: &str) -> Credential {
    let path = dev.path().join("mallory.cairn");
    ends(
        dev,
        0,
        &format!("access create mallory --role {roles} --out {}", path.display()),
    );
    Credential::load(path).unwrap()
}

fn runtime() -> Runtime {
    Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap()
}

fn attachment(volume: &str) -> AttachRequest {
    AttachRequest {
        volume: VolumeSelector::name(volume),
        client_id: vec![1; 16],
        force: true,
        ..Default::default()
    }
}

fn has_logged(dev: &Dev, part: &str, texts: [&str; 2]) -> bool {
    log_of(dev, part)
        .lines()
        .any(|line| texts.iter().all(|text| line.contains(text)))
}

#[track_caller]
fn wait_logged(dev: &Dev, part: &str, texts: [&str; 2]) {
    assert!(
        wait_until(BOUND, || has_logged(dev, part, texts)),
        "no {texts:?} in\n{}",
        log_of(dev, part)
    );
}
