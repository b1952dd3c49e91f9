//! Host checks for `cairn setup` and `cairn doctor` that query the cluster: clock skew, credentials, reachability and
//! name conflicts.

use std::net::ToSocketAddrs as _;
use std::time::Instant;

use cairn_api::admin::{Member, State};
use cairn_api::internal::{CheckHostRequest, CheckHostResponse};
use cairn_api::{ClientError, MetaClient};
use cairn_ops::{Failure, FailureKind};

use super::checks::{Finding, Report, failed_check};
use super::host::Service;
use super::plan::Plan;
use super::rejoin;
use crate::commands::since;
use crate::limits::{CLOCK_OFF_MS_MAX, CLUSTER_POLL_INTERVAL, META_DEADLINE, SETUP_BOUND};

pub(super) fn failed(meta: &MetaClient) -> impl Fn(ClientError) -> Failure {
    |error| match Failure::of_meta("query the cluster", &meta.endpoints(), &error) {
        failure if failure.kind == FailureKind::Unreachable => failure.hint(
            "Check that a majority of the metadata servers are running, and that their firewalls allow \
                 connections from this host.",
        ),
        failure => failure,
    }
}

async fn query_host_check(meta: &MetaClient, plan: &Plan, wants_member_id: bool) -> Result<CheckHostResponse, Failure> {
    let request = CheckHostRequest {
        address: String::new(),
        node: plan.config.node.as_ref().map(|_| plan.name.clone()).unwrap_or_default(),
        wants_member_id,
        credentials: Vec::new(),
        wants_paths: false,
        wants_caught_up: false,
    };
    meta.check_host(request).await.map_err(failed(meta))
}

/// Runs the checks that query the cluster and adds their results to `report`. If this host adds a new metadata server,
/// also stores that server's id in `plan`.
pub(super) async fn check(plan: &mut Plan, report: &mut Report, should_run: bool) -> Result<(), Failure> {
    let Some(meta) = plan.client() else { return Ok(()) };
    // Skip the checks if this host's own metadata server is stopped: the cluster may have no leader until it runs.
    let has_all = plan.services().all(|service| plan.credentials.contains_key(&service));
    if !should_run && has_all && plan.has_metadata() && !plan.host.is_in_state("active", Service::Meta) {
        return Ok(());
    }
    // The first request finds the leader, so that the second is fast enough to compare clocks.
    let is_new_member = !should_run && plan.config.meta.is_some() && !plan.has_metadata();
    let seen = match query_host_check(&meta, plan, is_new_member).await {
        // The cluster may have no leader until this host's metadata server listens on its new address.
        Err(failure)
            if failure.kind == FailureKind::Unreachable
                && plan.has_metadata()
                && plan.relocation.has_lost_address() =>
        {
            return Ok(());
        }
        seen => seen?,
    };
    let before = since(0);
    let theirs = query_host_check(&meta, plan, false).await?.unix_ms;
    let after = since(0);
    report.add("clock", clock(before, theirs, after));
    plan.devices_up = Some(seen.devices_up as usize);
    if !seen.io_engines.is_empty() {
        let engines = seen.io_engines.join(" and ");
        report.add("io_engine", Ok(format!("the running node uses {engines}")));
    }

    super::split::check(plan, report, should_run)?;
    if !should_run {
        rejoin::check_credentials(&meta, plan, report).await?;
    }
    for service in plan.services() {
        report.add("credential", credential(&meta, plan, service).await);
    }
    let listens =
        |service: &Service| plan.has_new_ports(*service) || should_run || plan.host.is_in_state("active", *service);
    for address in plan
        .services()
        .filter(listens)
        .filter_map(|service| plan.advertised(service))
    {
        report.add("route", route(&meta, &address).await);
    }
    if let Some(owner) = seen
        .node_principal
        .filter(|owner| *owner != plan.principal(Service::Node))
        .filter(|owner| plan.split.as_ref().is_none_or(|split| split.shared.name != *owner))
    {
        let what = format!(
            "the cluster already has a node named `{}`, registered with the credential `{owner}`",
            plan.name
        );
        report.add("name", failed_check(what, "Choose another name with --name."));
    }
    if should_run {
        report.add("cluster", presence(&meta, plan).await);
        let mut own = Vec::from_iter(member(&meta, plan).await?.map(|it| it.id.to_string()));
        own.extend(plan.config.node.as_ref().map(|_| plan.name.clone()));
        super::paths::check(&meta, &own, report).await?;
    } else if is_new_member {
        let at_own_address = member(&meta, plan).await?;
        rejoin::check_member(&meta, plan, at_own_address, report).await?;
        if let Some(section) = &mut plan.config.meta {
            (section.id, section.join) = (seen.member_id, true);
        }
    }
    Ok(())
}

/// Checks the clock skew between this host and the cluster. The cluster's time `theirs_ms` was read between the local
/// times `before_ms` and `after_ms`.
fn clock(before_ms: u64, theirs_ms: u64, after_ms: u64) -> Finding {
    let (off_ms, way) = match before_ms.checked_sub(theirs_ms) {
        Some(off_ms) => (off_ms, "ahead of"),
        None => (theirs_ms.saturating_sub(after_ms), "behind"),
    };
    if off_ms <= CLOCK_OFF_MS_MAX {
        return Ok("this host's clock is in sync with the cluster".to_string());
    }
    let what = format!(
        "this host's clock is {:.1} s {way} the cluster's",
        off_ms as f64 / 1000.0
    );
    failed_check(what, "Run `timedatectl set-ntp true` on all hosts.")
}

async fn credential(meta: &MetaClient, plan: &Plan, service: Service) -> Finding {
    let name = plan.principal(service);
    if plan.predecessor.replaced.contains(&service) {
        return Ok(format!("cairn-{service} needs a new key for the credential `{name}`"));
    }
    let Some(own) = plan.credentials.get(&service) else {
        let all = meta.all_principals().await.map_err(failed(meta))?.principals;
        if all.iter().any(|other| other.name == name) && !plan.host.staged_key(service).exists() {
            let cure = format!(
                "If that credential was this host's, run `cairn access rotate {name}` and pass the resulting file \
                 too. Otherwise choose another name."
            );
            return failed_check(
                format!("a credential named `{name}` already exists in the cluster"),
                cure,
            );
        }
        return Ok(format!("the credential name `{name}` is available for cairn-{service}"));
    };
    let cure = format!(
        "If this host was removed, run `cairn setup leave`. Otherwise delete {} if it exists, and run `cairn setup \
         join` with a new credential.",
        plan.host.credential(service).display()
    );
    if service == Service::Meta {
        // Check the list of principals, because the cluster key still authenticates even if its credential is revoked.
        let all = meta.all_principals().await.map_err(failed(meta))?.principals;
        if !all.iter().any(|other| other.name == name) {
            return failed_check(format!("credential `{name}` has been revoked"), cure);
        }
    } else if let Err(error) = MetaClient::of(&plan.addressed(own))
        .with_deadline(META_DEADLINE)
        .status()
        .await
    {
        return if error.is_access_error() {
            failed_check(error.message, cure)
        } else {
            Err(failed(meta)(error))
        };
    }
    Ok(format!("credential `{name}` is valid for cairn-{service}"))
}

async fn route(meta: &MetaClient, address: &str) -> Finding {
    let Some(found) = address.to_socket_addrs().ok().and_then(|mut all| all.next()) else {
        return failed_check(
            format!("can't resolve {address}"),
            "Correct `advertise` in the configuration.",
        );
    };
    let request = CheckHostRequest {
        address: found.to_string(),
        ..Default::default()
    };
    match meta.check_host(request).await.map_err(failed(meta))?.unreachable {
        None => Ok(format!("the metadata leader can reach {address}")),
        Some(why) => failed_check(
            format!("the metadata leader can't reach {address}: {why}"),
            "Check that the service is running, that the firewall allows this port, and that other hosts have a \
             route to this address.",
        ),
    }
}

async fn member(meta: &MetaClient, plan: &Plan) -> Result<Option<Member>, Failure> {
    let own = plan.advertised(Service::Meta);
    let members = meta.status().await.map_err(failed(meta))?.members;
    Ok(members.into_iter().find(|member| Some(&member.address) == own.as_ref()))
}

async fn presence(meta: &MetaClient, plan: &Plan) -> Finding {
    let up = query_host_check(meta, plan, false).await?.devices_up as usize;
    let all = plan.devices(&plan.config).len();
    if plan.config.meta.is_some() && member(meta, plan).await?.is_none_or(|own| own.state() != State::Up) {
        return failed_check(
            "this host's metadata server is not online in the cluster",
            Service::Meta.see_log(),
        );
    }
    match up < all {
        true => failed_check(
            format!("{up} of {all} devices on this host are online"),
            Service::Node.see_log(),
        ),
        false => Ok("this host is online in the cluster".to_string()),
    }
}

/// Waits up to `SETUP_BOUND` until the cluster reports this host's metadata server and devices as up. Returns
/// immediately without systemd, and if the cluster needs other hosts to get their new addresses first.
pub(super) async fn await_host(plan: &Plan) -> Result<(), Failure> {
    let Some(meta) = plan
        .client()
        .filter(|_| plan.host.has_systemd && !plan.relocation.precedes_quorum)
    else {
        return Ok(());
    };
    let end = Instant::now() + SETUP_BOUND;
    loop {
        let found = presence(&meta, plan).await;
        if let Some(service) = plan
            .services()
            .find(|service| plan.host.is_in_state("failed", *service))
        {
            return Err(Failure::failed(format!("cairn-{service} has failed")).hint(service.see_log()));
        }
        if found.is_ok() || Instant::now() > end {
            return found.map(drop);
        }
        tokio::time::sleep(CLUSTER_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_response_is_not_clock_skew() {
        assert!(
            [9000, 15_000, 21_000]
                .iter()
                .all(|theirs| clock(10_000, *theirs, 20_000).is_ok())
        );
        assert!(clock(10_000, 8500, 20_000).unwrap_err().message.contains("1.5 s ahead"));
        assert!(
            clock(10_000, 21_500, 20_000)
                .unwrap_err()
                .message
                .contains("1.5 s behind")
        );
    }
}
