//! Monitors the network paths from this process to storage nodes and metadata servers. `meta/DESIGN.md`, "Network
//! paths", has the rules.
//!
//! The [core](crate::core) watches the connections of attached volumes. [`run`] also checks the paths that carry no
//! traffic now, but will after the next election, rebuild, backup or attachment.

mod checks;
pub(crate) mod history;
pub mod limits;

use std::convert::Infallible;
use std::net::SocketAddr;

use cairn_api::MetaClient;
use cairn_api::internal::{PathFault, PathTarget, ReportPathsRequest};
use cairn_wire::clock;
use cairn_wire::local::LOCAL_TLS_VARIABLE;
use tokio::task::JoinSet;

pub use self::checks::PathChecks;
use self::limits::REPORT_DEADLINE;

/// Checks the paths that the leader names, and reports the failing ones, until the future is dropped. `origin` returns
/// a request that only identifies this process, or `None` while its id is not known.
pub async fn run(meta: MetaClient, origin: impl Fn() -> Option<ReportPathsRequest>) -> Infallible {
    let meta = meta.with_deadline(REPORT_DEADLINE);
    let checks_loopback = std::env::var_os(LOCAL_TLS_VARIABLE).is_some_and(|value| value == "1");
    let mut checks = PathChecks::new(u32::from_le_bytes(*cairn_trust::random()));
    loop {
        tokio::time::sleep(checks.interval()).await;
        let Some(origin) = origin() else { continue };
        let mut running = JoinSet::new();
        for target in checks.targets() {
            if checks_loopback || !is_loopback(&target) {
                let meta = meta.clone();
                running.spawn(async move {
                    let result = meta.check_path(&target).await;
                    (target, result)
                });
            }
        }
        while let Some(Ok((target, result))) = running.join_next().await {
            let was_down = checks.record(clock::now(), &target, result);
            log_change(&target, was_down, result);
        }
        match meta.report_paths(checks.report(clock::now(), origin)).await {
            Ok(response) => checks.handle_response(response),
            Err(error) => tracing::debug!(%error, "can't report network paths to the metadata servers"),
        }
    }
}

/// Whether `target` is on this host by its address, so that no network lies in between.
fn is_loopback(target: &PathTarget) -> bool {
    let is_local = |address: &String| address.parse::<SocketAddr>().is_ok_and(|it| it.ip().is_loopback());
    target.addresses.iter().all(is_local)
}

/// Logs the start and the end of an outage. The log is the only record if the path to the leader is the one that fails.
fn log_change(target: &PathTarget, was_down: bool, result: Result<(), PathFault>) {
    let name = &target.name;
    let address = target.addresses.join(", ");
    match (was_down, result) {
        (false, Err(fault)) => tracing::info!("can't reach {name} at {address}: {}", fault.symptom()),
        (true, Ok(())) => tracing::info!("{name} at {address} is reachable again"),
        _ => {}
    }
}
