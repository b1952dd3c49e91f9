//! Health checks of tenants: quotas that have been reached.

use cairn_api::ProblemCode;
use cairn_api::admin::*;

use crate::leader::ClusterView;
use crate::state::access::{Access, Rpc};

/// Returns a health problem for each tenant that has reached a quota and that the caller may see. Its severity is
/// raised to `Warning` if the caller's credential belongs to that tenant.
pub(super) fn check(cluster: &ClusterView<'_>, access: &Access) -> Vec<Problem> {
    let all = cluster.state.tenants().iter();
    let full = all
        .filter(|(_, it)| it.is_full)
        .map(|(name, it)| (name, it.full_message(name)));
    let failing = cluster
        .leader
        .retention()
        .failing()
        .filter(|(_, why)| why.code == cairn_api::Code::QuotaExceeded);
    let mut messages = std::collections::BTreeMap::from_iter(full);
    for (volume, why) in failing.filter_map(|(id, why)| Some((cluster.state.volumes().get(&id)?, why))) {
        let message = || {
            format!(
                "scheduled snapshots of volume `{}` are failing: {}",
                volume.name, why.message
            )
        };
        messages.entry(&volume.tenant).or_insert_with(message);
    }
    for (name, _) in cluster
        .state
        .tenants
        .iter()
        .filter(|(_, it)| it.quotas.backup_bytes.is_some())
    {
        let mut stores = cluster.state.backups.stores.keys();
        if let Some(refusal) = stores.find_map(|store| cluster.state.check_backup_quota(store, name).err()) {
            messages.entry(name).or_insert(refusal.message);
        }
    }
    messages.retain(|name, _| access.permits(Rpc::GetTenant, name, false));
    let problems = messages.into_iter().map(|(name, message)| {
        let mut problem = Problem::new(ProblemCode::TenantFull, message).about(name);
        if access.tenants.contains(name) {
            problem.set_severity(Severity::Warning);
        }
        problem
    });
    problems.collect()
}
