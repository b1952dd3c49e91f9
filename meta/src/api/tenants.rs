//! The gRPC service `Tenants`, the leader's periodic quota enforcement, and the tenant problems in the cluster status.

use std::time::Duration;

use cairn_api::ProblemCode;
use cairn_api::admin::*;
use tonic::Status;

use super::call::{Call, refusal_status};
use super::convert::invalid;
use crate::limits::USAGE_WAIT_MS;
use crate::server::driver::Context;
use crate::state::access::{Access, Rpc};
use crate::state::command::{self, Command};
use crate::state::model::DeviceState;
use crate::state::tenants::{self, NO_QUOTA, no_tenant};

service! {
    "cairn.admin.v1.Tenants" {
        SetTenant: unary(set_tenant),
        GetTenant: unary(get_tenant),
        ListTenants: unary(list_tenants),
        DeleteTenant: unary(delete_tenant),
    }
}

/// Whether all working devices have reported their space usage to this leader. Also true after `USAGE_WAIT_MS`, in case
/// a device never reports.
fn is_usage_known(world: &Context<'_>) -> bool {
    let heal = &world.leader.heal;
    let devices = world.state.devices().iter();
    let mut working = devices.filter(|(_, it)| it.state == DeviceState::Active && !it.unresponsive);
    world.now.saturating_since(heal.leader_since) >= Duration::from_millis(USAGE_WAIT_MS)
        || working.all(|(id, _)| heal.usage.has_full_report(id))
}

fn to_tenant(world: &Context<'_>, name: &str, is_usage_known: bool) -> Option<Tenant> {
    let tenant = world.state.tenants().get(name)?;
    let has = world.state.quota_usage(name);
    let tenants::Quotas {
        volumes,
        snapshots,
        provisioned_bytes,
        used_bytes,
        floor_iops,
    } = tenant.quotas;
    Some(Tenant {
        name: name.to_string(),
        quotas: Some(Quotas {
            volumes,
            snapshots,
            provisioned_bytes,
            used_bytes,
            floor_iops,
        }),
        volumes: has.volumes,
        snapshots: has.snapshots,
        provisioned_bytes: has.provisioned_bytes.try_into().unwrap_or(u64::MAX),
        used_bytes: (is_usage_known || has.volumes == 0).then(|| world.leader.heal.usage.tenants.used_bytes(name)),
        floor_iops: has.floor_iops,
        full: tenant.is_full,
        limits: Limits::of(tenant.qos),
    })
}

async fn set_tenant(call: Call, request: SetTenantRequest) -> Result<Tenant, Status> {
    let Quotas {
        volumes,
        snapshots,
        provisioned_bytes,
        used_bytes,
        floor_iops,
    } = request.set_quotas.unwrap_or_default();
    let mut quotas = tenants::Quotas {
        volumes,
        snapshots,
        provisioned_bytes,
        used_bytes,
        floor_iops,
    };
    for name in &request.remove_quotas {
        let quota = match name.as_str() {
            "volumes" => &mut quotas.volumes,
            "snapshots" => &mut quotas.snapshots,
            "provisioned_bytes" => &mut quotas.provisioned_bytes,
            "used_bytes" => &mut quotas.used_bytes,
            "floor_iops" => &mut quotas.floor_iops,
            _ => {
                return Err(refusal_status(invalid(
                    "name the quotas to remove by the fields of `Quotas`",
                )));
            }
        };
        *quota = Some(NO_QUOTA);
    }
    let name = request.name.clone();
    let create = request.create;
    let limits = request.limits;
    let set = move |world: &mut Context<'_>, _: &Access| {
        let old = world.state.tenants().get(&name).filter(|_| !create).map(|it| it.qos);
        let qos = limits.map(|limits| limits.applied_to(old.unwrap_or_default()));
        Ok(Command::from(command::SetTenant {
            name,
            create,
            qos,
            quotas,
        }))
    };
    let shown =
        move |_, world: &mut Context<'_>| to_tenant(world, &request.name, is_usage_known(world)).unwrap_or_default();
    call.propose(set, shown).await
}

async fn get_tenant(call: Call, GetTenantRequest { name }: GetTenantRequest) -> Result<Tenant, Status> {
    let read = call.read(move |world, access| {
        world.state.check_not_recovering()?;
        let tenant = to_tenant(world, &name, is_usage_known(world));
        tenant
            .filter(|_| access.permits(Rpc::GetTenant, &name, false))
            .ok_or_else(|| no_tenant(&name))
    });
    read.await
}

async fn list_tenants(call: Call, _: ListTenantsRequest) -> Result<ListTenantsResponse, Status> {
    let read = call.read(|world, access| {
        world.state.check_not_recovering()?;
        let names = world.state.tenants().keys();
        let is_known = is_usage_known(world);
        let own = names.filter(|name| access.permits(Rpc::ListTenants, name, false));
        Ok(ListTenantsResponse {
            tenants: own.filter_map(|name| to_tenant(world, name, is_known)).collect(),
        })
    });
    read.await
}

async fn delete_tenant(
    call: Call,
    DeleteTenantRequest { name }: DeleteTenantRequest,
) -> Result<DeleteTenantResponse, Status> {
    let delete = command::DeleteTenant { name: name.clone() };
    call.propose(|_, _| Ok(delete.into()), |_, _| DeleteTenantResponse { name })
        .await
}

/// Runs the leader's periodic work for tenants. Updates the lists of full volumes and public snapshots that storage
/// nodes enforce, and returns commands which record that a tenant has gone over, or back under, its quota of used
/// bytes.
pub(super) fn enforce(world: &mut Context<'_>) -> Vec<Command> {
    world.leader.retention.policies.step(world.state);
    let is_complete = || !world.state.is_recovering() && is_usage_known(world);
    world.leader.heal.usage.tenants.crossings(world.state, is_complete)
}

/// Returns a health problem for each tenant that has reached a quota and that the caller may see. Its severity is
/// raised to `Warning` if the caller's credential belongs to that tenant.
pub(super) fn problems(world: &Context<'_>, access: &Access) -> Vec<Problem> {
    let all = world.state.tenants().iter();
    let full = all
        .filter(|(_, it)| it.is_full)
        .map(|(name, it)| (name, it.full_message(name)));
    let failing = world
        .leader
        .retention
        .failing()
        .filter(|(_, why)| why.code == cairn_api::Code::QuotaExceeded);
    let mut messages = std::collections::BTreeMap::from_iter(full);
    for (volume, why) in failing.filter_map(|(id, why)| Some((world.state.volumes().get(&id)?, why))) {
        let message = || format!("scheduled snapshots fail for volume `{}`: {}", volume.name, why.message);
        messages.entry(&volume.tenant).or_insert_with(message);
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

pub(super) fn update_metrics(world: &Context<'_>) {
    let tenants = world.state.tenants();
    metrics::gauge!("cairn_meta_tenants").set(tenants.len() as f64);
    metrics::gauge!("cairn_meta_tenants_full").set(tenants.values().filter(|it| it.is_full).count() as f64);
    metrics::gauge!("cairn_meta_volumes_locked").set(world.state.watchlist().locked.len() as f64);
}
