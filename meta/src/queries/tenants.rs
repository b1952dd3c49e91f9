//! Describes tenants with their quotas and usage.

use std::time::Duration;

use cairn_api::admin::*;

use crate::leader::ClusterView;
use crate::limits::USAGE_WAIT_MS;
use crate::state::model::DeviceState;
use crate::state::policy::tenants;

/// Whether all working devices have reported their space usage to this leader. Also true after `USAGE_WAIT_MS`, in case
/// a device never reports.
pub fn is_usage_known(cluster: &ClusterView<'_>) -> bool {
    let heal = cluster.leader.observations();
    let devices = cluster.state.devices().iter();
    let mut working = devices.filter(|(_, it)| it.state == DeviceState::Active && !it.unresponsive);
    cluster.now.saturating_since(heal.leader_since) >= Duration::from_millis(USAGE_WAIT_MS)
        || working.all(|(id, _)| heal.usage.has_full_report(id))
}

/// Describes a tenant, or returns `None` if it does not exist. Omits its used bytes unless `is_usage_known`.
pub fn to_tenant(cluster: &ClusterView<'_>, name: &str, is_usage_known: bool) -> Option<Tenant> {
    let tenant = cluster.state.tenants().get(name)?;
    let has = cluster.state.quota_usage(name);
    let tenants::Quotas {
        volumes,
        snapshots,
        provisioned_bytes,
        used_bytes,
        floor_iops,
        backup_bytes,
    } = tenant.quotas;
    Some(Tenant {
        name: name.to_string(),
        quotas: Some(Quotas {
            volumes,
            snapshots,
            provisioned_bytes,
            used_bytes,
            floor_iops,
            backup_bytes,
        }),
        backup_bytes: cluster.state.largest_backup_usage(name),
        volumes: has.volumes,
        snapshots: has.snapshots,
        provisioned_bytes: has.provisioned_bytes.try_into().unwrap_or(u64::MAX),
        used_bytes: (is_usage_known || has.volumes == 0)
            .then(|| cluster.leader.observations().usage.tenants.used_bytes(name)),
        floor_iops: has.floor_iops,
        full: tenant.is_full,
        max_lock_ms: cluster.state.lock_limit_ms(name),
        limits: Limits::of(tenant.qos),
    })
}
