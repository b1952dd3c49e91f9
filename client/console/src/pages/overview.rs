//! The overview (start) page: whether the cluster is healthy, its current problems, and key figures.

use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Html, html};

use super::{events, problems, repairs};
use crate::cache::PageContext;
use crate::calls::Row;
use crate::chart::charts;
use crate::layout::Page;
use crate::limits::GLANCE_MAX;
use crate::text::{self, bytes, count, number};
use crate::widgets::*;

pub(super) async fn page(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let status = visit.status.clone()?;

    // The node list is fetched only to fill the cache, so that the devices page has data if the metadata servers become
    // unreachable.
    let (volumes, history, loads, slow, balance, recent, exports, _) = tokio::join!(
        visit.volumes(""),
        visit.history("", ""),
        visit.volume_loads(LoadOrder::Iops, ""),
        visit.explain_slow(""),
        visit.balance(),
        visit.events("", EventSeverity::Notice, GLANCE_MAX),
        visit.exports(),
        visit.nodes(),
    );
    let all = volumes
        .as_ref()
        .ok()
        .filter(|it| !visit.is_tenant() && !it.more)
        .map(|it| &it.rows[..]);
    let slow_count = slow
        .as_ref()
        .map_or(0, |it| it.volumes.iter().filter(|it| problems::is_hindered(it)).count());
    let (tone, sentence) = match visit.outage {
        Some(_) => ("calm", "The state of the cluster is unknown.".to_string()),
        None => verdict(&status, all, slow_count as u64),
    };
    let findings = Vec::from_iter(status.problems.iter().chain(full_tenants(&status)).cloned());
    let body = html! {
        header class={ "verdict " (tone) } {
            h1 { (sentence) }
            p { "Cluster " b title=(status.cluster_id()) { (status.cluster_name) } " · " (count(status.nodes, "node")) }
        }
        div.stack {
            @if !findings.is_empty() {
                (card(
                    "Problems",
                    html! { a href="problems" { "All problems" } },
                    problems::list(&findings, GLANCE_MAX),
                ))
            }
            (problems::slow_volumes(&slow, GLANCE_MAX / 2))
        }
        (figures(visit, &status, exports.as_deref().ok()))
        (charts(&visit.params, &history))
        div.stack { (repairs::in_progress(&status, balance.as_deref().ok())) }
        div.columns {
            (card(
                "Busiest volumes",
                html! { a href="volumes?sort=iops" { "All volumes" } },
                loads.map_or_else(|why| failure(&why), |it| busiest(&it)),
            ))
            (card("Space", "", html! { @for it in &status.pools { (pool(it)) } }))
            (events::recent(&recent, ""))
            (members(&status))
            (versions(&status))
        }
    };
    Ok(Page::new("Overview", "Overview", body))
}

/// Returns the `tenant-full` notices that the operator has not muted. These report tenants that have used up their
/// space quota. That is not a cluster fault, but the overview shows it as a problem because the tenants' VMs cannot
/// write.
fn full_tenants(status: &ClusterStatus) -> impl Iterator<Item = &Problem> {
    status
        .notices
        .iter()
        .filter(|it| it.code == "tenant-full" && it.mute.is_none())
}

/// Returns the CSS colour class and the headline of the overview page, which summarises the cluster's health. The
/// headline says whether all volumes would survive a host failure only if `volumes` is `Some`, meaning that the
/// complete volume list is available. `slow` is the number of slow volumes.
fn verdict(status: &ClusterStatus, volumes: Option<&[Row]>, slow: u64) -> (&'static str, String) {
    let are = |value: u64| format!("{} {}", count(value, "volume"), if value == 1 { "is" } else { "are" });
    let in_state = |state| status.unhealthy.iter().filter(|it| it.state() == state).count() as u64;
    let least = if status.volumes_unhealthy > status.unhealthy.len() as u64 {
        "At least "
    } else {
        ""
    };
    let (tone, first) = match (in_state(Health::Unavailable), in_state(Health::Degraded)) {
        (some @ 1.., _) => ("bad", format!("{least}{} unavailable.", are(some))),
        _ if status.groups_unavailable > 0 => ("bad", "Some volumes are unavailable.".to_string()),
        (_, some @ 1..) => ("warn", format!("{least}{} degraded.", are(some))),
        _ if status.groups_degraded > 0 => ("warn", "Some volumes are degraded.".to_string()),
        _ if status.state() == Health::Unknown => (
            "calm",
            "Not all nodes have reported to the metadata leader yet.".to_string(),
        ),
        _ if in_state(Health::Unknown) > 0 => (
            "calm",
            "Some replicas have not been checked for consistency yet.".to_string(),
        ),
        _ if full_tenants(status).next().is_some() => ("warn", "A tenant has used up its quota.".to_string()),
        _ if slow > 0 => ("warn", "Some I/O is slow.".to_string()),
        _ if !status.problems.is_empty() => ("warn", String::new()),
        _ if status.volumes == 0 => return ("good", "The cluster is ready for its first volume.".to_string()),
        _ => ("good", "All volumes are healthy.".to_string()),
    };
    let is_quiet = tone == "good"
        && status.maintenance.is_empty()
        && status.hosts_in_maintenance.is_empty()
        && status.notices.iter().all(|it| it.mute.is_none());
    let fragile = volumes
        .filter(|_| is_quiet)
        .map(|all| all.iter().filter(|it| !it.survives_a_host).count());
    let second = match (status.problems.len(), fragile) {
        (1, _) => "1 problem needs attention.".to_string(),
        (some @ 2.., _) => format!("{some} problems need attention."),
        (_, Some(0)) if status.members.len() >= 3 => "The cluster can tolerate the failure of one host.".to_string(),
        (_, Some(some @ 1..)) => format!(
            "{} may become unavailable if a host fails.",
            count(some as u64, "volume")
        ),
        _ => String::new(),
    };
    let is_critical = status.problems.iter().any(|it| it.severity() == Severity::Critical);
    (
        if is_critical { "bad" } else { tone },
        format!("{first} {second}").trim().to_string(),
    )
}

fn figures(visit: &PageContext<'_>, status: &ClusterStatus, exports: Option<&ListExportsResponse>) -> Html {
    let up =
        |up: u64, all: u64| html! { b.figure.short[up < all] { (number(up)) small { " of " (number(all)) " up" } } };
    let devices = visit.is_allowed("ListNodes").then_some("devices");
    html! { div.card.figures {
        a href="volumes" { span { "Volumes" } b.figure { (number(status.volumes)) } }
        a href=[devices] {
            span { "Used" } b.figure { (bytes(status.used_bytes)) small { " of " (bytes(status.capacity_bytes)) } }
        }
        a href=[devices] { span { "Devices" }
            @if let Some(count) = status.devices_up {
                (up(count, status.devices))
            } @else {
                b.figure { (number(status.devices)) small { " state unknown" } }
            }
        }
        @if let Some(all) = exports.map(|it| &it.exports) {
            a href="exports" {
                span { "Exports" } (up(
                    all.iter().filter(|it| it.state() == State::Up).count() as u64,
                    all.len() as u64,
                ))
            }
        }
    } }
}

fn busiest(loads: &ListVolumeLoadsResponse) -> Html {
    let rows = html! {
        @for it in loads.stalled.iter().take(GLANCE_MAX) {
            tr { td { (named("volume", &it.volume)) } td colspan="3" { (prose(&it.message)) } }
        }
        @for it in loads.volumes.iter().take(GLANCE_MAX) {
        tr { td { (named("volume", &it.volume)) } (load_cells(Some(text::combined_load(it.read, it.write)))) }
    } };
    table(
        &["Volume", ">IOPS", ">Bandwidth", ">Latency"],
        "No volume I/O at the moment.",
        rows,
    )
}

fn pool(pool: &Pool) -> Html {
    let percent = text::percent(pool.used_bytes, pool.capacity_bytes);
    let forecast = pool
        .full_in_days
        .map(|days| format!("full in about {}", count(days, "day")));
    html! {
        div.pool {
            p.spread { b { "Medium: " (pool.medium()) } span.dim { (percent) " % of " (bytes(pool.capacity_bytes)) } }
            (bar(fullness(percent), percent))
        }
        dl {
            (fact("Available for guest writes", bytes(pool.writable_bytes)))
            @if pool.compressed_bytes > 0 {
                (fact("If they compress alike", format!("about {}", bytes(pool.estimated_writable_bytes))))
                (fact("Data", pool.compression_summary()))
            }
            (fact("Forecast", forecast.as_deref().unwrap_or("no daily growth measured yet")))
            (fact("Provisioned to volumes", format!("{} %", text::percent(pool.promised_bytes, pool.capacity_bytes))))
            (fact("Fullest device", html! { (pool.fullest_percent) " % on " (named("node", &pool.fullest_node)) }))
            @if pool.balance() == BalanceState::Balanced { (fact("Balance", "balanced")) }
            @else { (fact("Balance", prose(&pool.balance_message))) }
        }
    }
}

fn members(status: &ClusterStatus) -> Html {
    let rows = html! { @for it in &status.members { tr {
        td { "meta " (it.id) @if status.leader_id == Some(it.id) { span.tag { "leader" } } }
        td.mono.dim { (it.address) }
        td.num { (state(it.state())) }
    } } };
    card(
        "Metadata servers",
        "",
        table(&["Server", "Address", ">State"], "", rows),
    )
}

fn versions(status: &ClusterStatus) -> Html {
    let rows = html! { @for it in &status.versions { tr {
        td.long { (it.version) @if it.feature_level > status.feature_level { span.tag { "upgrade not finished" } } }
        td.num { (it.feature_level) }
        td.num { (number(it.processes)) }
    } } };
    card(
        "Versions",
        format!("Feature level {}", status.feature_level),
        table(&["Version", ">Feature level", ">Servers"], "", rows),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overview_claims_failure_tolerance_only_if_everything_would_survive() {
        let well = ClusterStatus {
            volumes: 1,
            members: vec![Member::default(); 3],
            ..Default::default()
        };
        let volume = |replicas, write_quorum| {
            [Row::from(Volume {
                replicas,
                write_quorum,
                ..Default::default()
            })]
        };
        assert_eq!(
            verdict(&well, Some(&volume(3, 2)), 0).1,
            "All volumes are healthy. The cluster can tolerate the failure of one host."
        );
        assert_eq!(verdict(&well, None, 0).1, "All volumes are healthy.");
        for fragile in [volume(1, 1), volume(2, 2), volume(3, 3)] {
            assert!(
                verdict(&well, Some(&fragile), 0)
                    .1
                    .ends_with("1 volume may become unavailable if a host fails.")
            );
        }
        let flaws: [fn(&mut ClusterStatus); 7] = [
            |it| {
                it.notices.push(Problem {
                    code: "tenant-full".into(),
                    ..Default::default()
                })
            },
            |it| it.members.truncate(2),
            |it| it.groups_degraded = 1,
            |it| it.maintenance.push(Maintenance::default()),
            |it| it.hosts_in_maintenance.push(HostMaintenance::default()),
            |it| it.problems.push(Problem::default()),
            |it| {
                it.notices.push(Problem {
                    mute: Some(Mute::default()),
                    ..Default::default()
                })
            },
        ];
        for problem in flaws {
            let mut status = well.clone();
            problem(&mut status);
            assert!(
                !verdict(&status, Some(&volume(3, 2)), 0).1.contains("can tolerate"),
                "{status:?}"
            );
        }
    }
}
