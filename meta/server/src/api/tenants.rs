//! The gRPC service `Tenants`, the leader's periodic quota enforcement, and the tenant problems in the cluster status.

use cairn_api::admin::*;
use cairn_meta::convert::invalid;
use cairn_meta::leader::ClusterView;
use cairn_meta::queries::tenants::{is_usage_known, to_tenant};
use cairn_meta::state::access::{Access, Rpc};
use cairn_meta::state::command;
use cairn_meta::state::command::Command;
use cairn_meta::state::policy::tenants;
use cairn_meta::state::policy::tenants::{NO_QUOTA, no_tenant};
use tonic::Status;

use crate::api::call::{Call, refusal_status};

service! {
    "cairn.admin.v1.Tenants" {
        SetTenant: unary(set_tenant),
        GetTenant: unary(get_tenant),
        ListTenants: unary(list_tenants),
        DeleteTenant: unary(delete_tenant),
    }
}

async fn set_tenant(call: Call, request: SetTenantRequest) -> Result<Tenant, Status> {
    let Quotas {
        volumes,
        snapshots,
        provisioned_bytes,
        used_bytes,
        floor_iops,
        backup_bytes,
    } = request.set_quotas.unwrap_or_default();
    let mut quotas = tenants::Quotas {
        volumes,
        snapshots,
        provisioned_bytes,
        used_bytes,
        floor_iops,
        backup_bytes,
    };
    for name in &request.remove_quotas {
        let quota = match name.as_str() {
            "volumes" => &mut quotas.volumes,
            "snapshots" => &mut quotas.snapshots,
            "provisioned_bytes" => &mut quotas.provisioned_bytes,
            "used_bytes" => &mut quotas.used_bytes,
            "floor_iops" => &mut quotas.floor_iops,
            "backup_bytes" => &mut quotas.backup_bytes,
            _ => {
                return Err(refusal_status(invalid(
                    "unknown quota to remove: use the field names of `Quotas`",
                )));
            }
        };
        *quota = Some(NO_QUOTA);
    }
    let max_lock_ms = request.max_lock_ms.map(|ms| (ms > 0).then_some(ms));
    let name = request.name.clone();
    let create = request.create;
    let limits = request.limits;
    let set = move |cluster: &ClusterView<'_>, _: &Access| {
        let old = cluster.state.tenants().get(&name).filter(|_| !create).map(|it| it.qos);
        let qos = limits.map(|limits| limits.applied_to(old.unwrap_or_default()));
        let set = command::SetTenant {
            name,
            create,
            qos,
            quotas,
            max_lock_ms,
        };
        Ok(Command::from(set))
    };
    let shown = move |_, cluster: &ClusterView<'_>| {
        to_tenant(cluster, &request.name, is_usage_known(cluster)).unwrap_or_default()
    };
    call.propose(set, shown).await
}

async fn get_tenant(call: Call, GetTenantRequest { name }: GetTenantRequest) -> Result<Tenant, Status> {
    let read = call.read(move |cluster, access| {
        cluster.state.check_not_recovering()?;
        let tenant = to_tenant(cluster, &name, is_usage_known(cluster));
        tenant
            .filter(|_| access.permits(Rpc::GetTenant, &name, false))
            .ok_or_else(|| no_tenant(&name))
    });
    read.await
}

async fn list_tenants(call: Call, _: ListTenantsRequest) -> Result<ListTenantsResponse, Status> {
    let read = call.read(|cluster, access| {
        cluster.state.check_not_recovering()?;
        let names = cluster.state.tenants().keys();
        let is_known = is_usage_known(cluster);
        let own = names.filter(|name| access.permits(Rpc::ListTenants, name, false));
        Ok(ListTenantsResponse {
            tenants: own.filter_map(|name| to_tenant(cluster, name, is_known)).collect(),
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
