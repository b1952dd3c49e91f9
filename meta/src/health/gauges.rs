//! Publishes the cluster's health as Prometheus gauges.

use cairn_api::{ProblemCode, admin};

use crate::health::volumes::conditions;
use crate::leader::ClusterView;
use crate::leader::backups::monitor::BackupMonitor;
use crate::leader::heal::condition::Totals;
use crate::state::policy::profiles::Medium;

/// Publishes the name and id of the cluster. The series exists while the returned handle is kept, so that of a former
/// name disappears.
pub(crate) fn publish_info(cluster: &ClusterView<'_>) -> Option<metrics::Gauge> {
    let id = cluster.state.cluster()?.to_string();
    let name = cluster.state.cluster_name();
    let gauge = metrics::gauge!("cairn_meta_cluster_info", "cluster_name" => name, "cluster_id" => id);
    gauge.set(1);
    Some(gauge)
}

/// Updates the Prometheus gauges for cluster health.
pub(crate) fn update(cluster: &ClusterView<'_>) {
    let totals = match cluster.is_leader {
        true => conditions(cluster).survey().0,
        false => Totals::default(),
    };
    let set = |name: &'static str, value: u64| metrics::gauge!(name).set(value as f64);
    set("cairn_meta_groups", totals.groups);
    let in_maintenance = cluster.is_leader.then(|| cluster.state.hosts.maintenance.len());
    set("cairn_meta_hosts_in_maintenance", in_maintenance.unwrap_or(0) as u64);
    set("cairn_meta_groups_degraded", totals.degraded - totals.in_maintenance);
    set("cairn_meta_groups_unavailable", totals.below_quorum);
    set("cairn_meta_volumes_unhealthy", totals.unhealthy_volumes);
    set("cairn_meta_volumes_damaged", totals.damaged_volumes);
    set("cairn_meta_repairs", totals.repairs);
    set("cairn_meta_repairs_without_spare", totals.no_spare);
    set("cairn_meta_repair_workers", totals.repair_workers);
    set("cairn_meta_repair_bytes_per_second", totals.bytes_per_second);
    let (waiting, longest) = cluster.leader.waits().totals();
    let with_errors = cluster
        .is_leader
        .then(|| cluster.volumes_with_errors(&super::operator()));
    set(
        "cairn_meta_volumes_with_guest_errors",
        with_errors.map_or(0, |ids| ids.len() as u64),
    );
    set("cairn_meta_volumes_waiting", waiting as u64);
    set("cairn_meta_longest_wait_seconds", longest.as_secs());
    set(
        "cairn_meta_clock_problems",
        if cluster.is_leader {
            cluster.clocks().problems().len() as u64
        } else {
            0
        },
    );
    update_pools(cluster);
    update_backups(cluster);
    update_exports(cluster);
    update_versions(cluster);
    update_tenants(cluster);
    let receivers = cluster.state.receivers().values().filter(|_| cluster.is_leader);
    let pending: usize = receivers.map(|it| cluster.state.pending_notifications(it.id)).sum();
    set("cairn_meta_notifications_pending", pending as u64);
    set("cairn_meta_nvme_volumes", cluster.state.targets().len() as u64);
    set("cairn_meta_events", cluster.state.last_event());
}

/// Updates the storage pool metrics. They are 0 on a server that is not the leader.
fn update_pools(cluster: &ClusterView<'_>) {
    let pools = if cluster.is_leader {
        super::space::survey(cluster).0
    } else {
        Vec::new()
    };
    for medium in Medium::ALL.map(Medium::as_str) {
        let pool = pools
            .iter()
            .find(|pool| pool.medium() == medium)
            .cloned()
            .unwrap_or_default();
        let set = |name: &'static str, value: f64| metrics::gauge!(name, "medium" => medium).set(value);
        set("cairn_meta_pool_capacity_bytes", pool.capacity_bytes as f64);
        set("cairn_meta_pool_used_bytes", pool.used_bytes as f64);
        set("cairn_meta_pool_data_bytes", pool.data_bytes as f64);
        set("cairn_meta_pool_saved_bytes", pool.saved_bytes as f64);
        set("cairn_meta_pool_promised_bytes", pool.promised_bytes as f64);
        set("cairn_meta_pool_writable_bytes", pool.writable_bytes as f64);
        set("cairn_meta_pool_fullest_ratio", f64::from(pool.fullest_percent) / 100.0);
        set(
            "cairn_meta_balance_remaining_bytes",
            pool.balance_remaining_bytes as f64,
        );
    }
}

fn update_backups(cluster: &ClusterView<'_>) {
    let BackupMonitor { movers, survey, .. } = cluster.leader.backups();
    let running: usize = movers.all().map(|mover| mover.jobs.len()).sum();
    let open = if cluster.is_leader {
        cluster.state.backups.open.len()
    } else {
        0
    };
    let late = survey
        .troubled()
        .filter(|(_, it)| it.problems.contains(&ProblemCode::BackupLate));
    metrics::gauge!("cairn_meta_jobs", "state" => "running").set(running as f64);
    metrics::gauge!("cairn_meta_jobs", "state" => "queued").set(open.saturating_sub(running) as f64);
    metrics::gauge!("cairn_meta_movers").set(movers.all().count() as f64);
    metrics::gauge!("cairn_meta_backups_late").set(late.count() as f64);
}

fn update_exports(cluster: &ClusterView<'_>) {
    for (state, label) in [(admin::State::Up, "up"), (admin::State::Down, "down")] {
        let names = cluster
            .state
            .exports
            .keys()
            .filter(|name| cluster.is_leader && cluster.export_state(name) == state);
        metrics::gauge!("cairn_meta_exports", "state" => label).set(names.count() as f64);
    }
}

fn update_versions(cluster: &ClusterView<'_>) {
    let level = cluster.state.feature_level();
    let ahead = cluster.servers().filter(|it| cluster.is_leader && it.level > level);
    metrics::gauge!("cairn_meta_feature_level").set(level.0);
    metrics::gauge!("cairn_meta_servers_upgraded").set(ahead.count() as f64);
}

fn update_tenants(cluster: &ClusterView<'_>) {
    let tenants = cluster.state.tenants();
    metrics::gauge!("cairn_meta_tenants").set(tenants.len() as f64);
    metrics::gauge!("cairn_meta_tenants_full").set(tenants.values().filter(|it| it.is_full).count() as f64);
    metrics::gauge!("cairn_meta_volumes_locked").set(cluster.state.watchlist().locked.len() as f64);
}
