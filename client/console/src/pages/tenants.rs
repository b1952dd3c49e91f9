//! The tenants page, with each tenant's usage, quotas and default QoS limits.

use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Html, html};

use crate::actions::button;
use crate::cache::PageContext;
use crate::layout::Page;
use crate::limits::ROWS_MAX;
use crate::params::link;
use crate::text::{self, bytes, number};
use crate::widgets::*;

pub(super) async fn page(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let response = visit.tenants().await?;
    let tenants = Vec::from_iter(
        response
            .tenants
            .iter()
            .filter(|it| it.name.contains(visit.params.get("q"))),
    );
    let (shown, pager) = paged(&visit.params, &tenants, ROWS_MAX);
    let headings = [
        "Tenant",
        "Used",
        "Provisioned",
        "Volumes",
        "Snapshots",
        "Backups",
        "Default limits",
        "",
    ];
    let none = "No tenants found.";
    let tools = html! { (search(&visit.params, "Search tenants", &[])) (button(visit, "create-tenant", "")) };
    let body = html! {
        (heading("Tenants", "Usage and quotas per tenant. Sizes are before replication.", tools))
        section.card { (table(&headings, none, html! { @for it in shown { (row(visit, it)) } })) (pager) }
    };
    Ok(Page::new("Tenants", "Tenants", body))
}

fn row(visit: &PageContext<'_>, tenant: &Tenant) -> Html {
    let quotas = tenant.quotas.unwrap_or_default();
    html! { tr {
        td {
            a.name href=(link("volumes", &[("q", &format!("{}/", tenant.name))])) { (tenant.name) }
            @if tenant.full { " " (badge("bad", "full")) }
        }
        (quota(tenant.used_bytes, quotas.used_bytes, bytes))
        (quota(Some(tenant.provisioned_bytes), quotas.provisioned_bytes, bytes))
        (quota(Some(tenant.volumes), quotas.volumes, number))
        (quota(Some(tenant.snapshots), quotas.snapshots, number))
        (quota(Some(tenant.backup_bytes), quotas.backup_bytes, bytes))
        td.dim { (text::limits(tenant.limits)) }
        td.num { (button(visit, "set-tenant", &tenant.name)) " " (button(visit, "delete-tenant", &tenant.name)) }
    } }
}

/// Renders the usage and quotas of `tenant` as a list.
pub(crate) fn tenant_facts(tenant: &Tenant) -> Html {
    let quotas = tenant.quotas.unwrap_or_default();
    let usage = |used: Option<u64>, most: Option<u64>, show: fn(u64) -> String| {
        let most = most.map_or(", no quota".to_string(), |most| format!(" of {}", show(most)));
        html! { (used.map_or(text::DASH.to_string(), show)) span.dim { (most) } }
    };
    html! { dl {
        (fact("Used space", usage(tenant.used_bytes, quotas.used_bytes, bytes)))
        (fact("Provisioned space", usage(Some(tenant.provisioned_bytes), quotas.provisioned_bytes, bytes)))
        (fact("Volumes", usage(Some(tenant.volumes), quotas.volumes, number)))
        (fact("Snapshots", usage(Some(tenant.snapshots), quotas.snapshots, number)))
        (fact("Backups", usage(Some(tenant.backup_bytes), quotas.backup_bytes, bytes)))
        (fact("Default limits", text::limits(tenant.limits)))
    } }
}

fn quota(has: Option<u64>, most: Option<u64>, show: fn(u64) -> String) -> Html {
    let percent = text::percent(has.unwrap_or(0), most.unwrap_or(0));
    html! { td.quota {
        (has.map_or(text::DASH.to_string(), show))
        @if let Some(most) = most { span.dim { " of " (show(most)) } (bar(fullness(percent), percent)) }
    } }
}
