//! `cairn tenant`: manages tenants, with their quotas and default QoS limits.

use std::str::FromStr;
use std::time::Duration;

use cairn_api::Json;
use cairn_api::admin::*;
use cairn_cli::config::Span;
use cairn_ops::Failure;
use cairn_proto::units::ByteSize;
use clap::{Args, Subcommand};

use super::limit::{self, LimitArgs};
use super::{call, size_if_known};
use crate::args::Global;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub(crate) enum TenantCommand {
    /// Create a tenant; its volumes are named TENANT/NAME
    #[command(after_help = "Example:\n  cairn tenant create shop --volumes 100 --used 2TiB")]
    Create(SetTenant),
    /// List tenants with their usage and quotas
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn tenant list")]
    List,
    /// Show the usage and quotas of a tenant
    #[command(after_help = "Example:\n  cairn tenant show shop")]
    Show {
        /// Tenant name
        name: String,
    },
    /// Change a tenant's quotas or default I/O limits; lowering a quota deletes nothing
    #[command(after_help = "Example:\n  cairn tenant set shop --used 4TiB --volumes none")]
    Set(SetTenant),
    /// Delete a tenant that has no volumes and no credentials
    #[command(visible_alias = "rm", after_help = "Example:\n  cairn tenant delete shop")]
    Delete {
        /// Tenant name
        name: String,
    },
}

#[derive(Args, Debug)]
pub(crate) struct SetTenant {
    /// Tenant name: up to 64 letters, digits, `-`, `_` and `.`
    name: String,
    /// Maximum number of volumes, including those in the trash, or `none`
    #[arg(long, value_name = "N")]
    volumes: Option<Quota<u64>>,
    /// Maximum number of snapshots and bookmarks, or `none`
    #[arg(long, value_name = "N")]
    snapshots: Option<Quota<u64>>,
    /// Maximum total provisioned size of the tenant's volumes, or `none`
    #[arg(long, value_name = "SIZE")]
    provisioned: Option<Quota<ByteSize>>,
    /// Maximum used space before replication, including snapshots, or `none`. Above it, guest writes are handled as if
    /// the devices were full
    #[arg(long, value_name = "SIZE")]
    used: Option<Quota<ByteSize>>,
    /// Maximum total of reserved IOPS (--floor-iops) across the tenant's volumes, or `none`
    #[arg(long, value_name = "IOPS")]
    floors: Option<Quota<u64>>,
    /// Maximum size of the tenant's backups in each store, or `none`. Above it, new backups fail
    #[arg(long, value_name = "SIZE")]
    backups: Option<Quota<ByteSize>>,
    /// Longest lock of a snapshot, such as 7d, or `none`. The cluster's setting max-lock applies if it is lower
    #[arg(long, value_name = "TIME")]
    max_lock: Option<Quota<Span>>,
    #[command(flatten)]
    limits: LimitArgs,
}

/// Value of a quota option on the command line: an amount, or `none` (parsed as `None`) to remove the quota.
#[derive(Clone, Copy, Debug)]
struct Quota<T>(Option<T>);

impl<T: FromStr> FromStr for Quota<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Quota<T>, T::Err> {
        (text != "none").then(|| text.parse()).transpose().map(Quota)
    }
}

pub(crate) fn run(global: &Global, command: &TenantCommand) -> Result<(), Failure> {
    let tenant = match command {
        TenantCommand::Create(args) => set(global, args, true)?,
        TenantCommand::Set(args) => set(global, args, false)?,
        TenantCommand::Show { name } => call(global, &format!("show tenant `{name}`"), async |meta| {
            meta.get_tenant(GetTenantRequest { name: name.clone() }).await
        })?,
        TenantCommand::List => {
            let all = call(global, "list the tenants", async |meta| {
                meta.list_tenants(ListTenantsRequest {}).await
            })?;
            return output::show(global.json, &Json(&all), || table(&all.tenants));
        }
        TenantCommand::Delete { name } => {
            let deleted = call(global, &format!("delete tenant `{name}`"), async |meta| {
                meta.delete_tenant(DeleteTenantRequest { name: name.clone() }).await
            })?;
            return output::show(global.json, &Json(&deleted), || format!("deleted tenant {name}\n"));
        }
    };
    output::show(global.json, &Json(&tenant), || {
        let mut table = Table::pairs();
        for (heading, cell) in HEADINGS.into_iter().zip(cells(&tenant)) {
            table.row([heading.to_lowercase(), cell]);
        }
        table.row(["max lock", &Span(Duration::from_millis(tenant.max_lock_ms)).to_string()]);
        table.render()
    })
}

fn set(global: &Global, args: &SetTenant, create: bool) -> Result<Tenant, Failure> {
    let mut remove_quotas = Vec::new();
    let mut figure = |field: &str, quota: Option<Quota<u64>>| {
        remove_quotas.extend(quota?.0.is_none().then(|| field.to_string()));
        quota?.0
    };
    let bytes = |quota: Quota<ByteSize>| Quota(quota.0.map(|size| size.0));
    let quotas = Quotas {
        volumes: figure("volumes", args.volumes),
        snapshots: figure("snapshots", args.snapshots),
        provisioned_bytes: figure("provisioned_bytes", args.provisioned.map(bytes)),
        used_bytes: figure("used_bytes", args.used.map(bytes)),
        floor_iops: figure("floor_iops", args.floors),
        backup_bytes: figure("backup_bytes", args.backups.map(bytes)),
    };
    let request = SetTenantRequest {
        name: args.name.clone(),
        create,
        set_quotas: Some(quotas),
        limits: args.limits.changes(),
        max_lock_ms: args.max_lock.map(|limit| limit.0.map_or(0, |span| span.as_ms().max(1))),
        remove_quotas,
    };
    let doing = format!("{} tenant `{}`", if create { "create" } else { "change" }, args.name);
    call(global, &doing, async |meta| meta.set_tenant(request).await)
}

const HEADINGS: [&str; 8] = [
    "NAME",
    "VOLUMES",
    "SNAPSHOTS",
    "PROVISIONED",
    "USED",
    "IOPS FLOORS",
    "BACKUPS",
    "LIMITS",
];

fn cells(tenant: &Tenant) -> [String; HEADINGS.len()] {
    fn usage_of_quota(has: impl ToString, quota: Option<impl std::fmt::Display>) -> String {
        has.to_string() + &quota.map(|quota| format!(" of {quota}")).unwrap_or_default()
    }
    let quotas = tenant.quotas.unwrap_or_default();
    [
        tenant.name.clone(),
        usage_of_quota(tenant.volumes, quotas.volumes),
        usage_of_quota(tenant.snapshots, quotas.snapshots),
        usage_of_quota(
            ByteSize(tenant.provisioned_bytes),
            quotas.provisioned_bytes.map(ByteSize),
        ),
        usage_of_quota(size_if_known(tenant.used_bytes), quotas.used_bytes.map(ByteSize))
            + if tenant.full { " (full)" } else { "" },
        usage_of_quota(tenant.floor_iops, quotas.floor_iops),
        usage_of_quota(ByteSize(tenant.backup_bytes), quotas.backup_bytes.map(ByteSize)),
        limit::text(tenant.limits),
    ]
}

fn table(tenants: &[Tenant]) -> String {
    if tenants.is_empty() {
        return "no tenants: create one with `cairn tenant create NAME`\n".to_string();
    }
    let mut table = Table::new(&HEADINGS);
    tenants.iter().for_each(|tenant| table.row(cells(tenant)));
    table.render()
}
