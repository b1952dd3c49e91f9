//! The tenants page, with each tenant's usage, quotas and default QoS limits.

use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Markup, html};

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
    ];
    let none = "No tenants found. Create one with `cairn tenant create NAME`.";
    let body = html! {
        (heading(
            "Tenants",
            "Usage and quotas per tenant. Sizes are before replication.",
            search(&visit.params, "Search tenants", &[]),
        ))
        section.card { (table(&headings, none, html! { @for it in shown { (row(it)) } })) (pager) }
    };
    Ok(Page::new("Tenants", "Tenants", body))
}

fn row(tenant: &Tenant) -> Markup {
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
    } }
}

fn quota(has: Option<u64>, most: Option<u64>, show: fn(u64) -> String) -> Markup {
    let percent = text::percent(has.unwrap_or(0), most.unwrap_or(0));
    html! { td.quota {
        (has.map_or(text::DASH.to_string(), show))
        @if let Some(most) = most { span.dim { " of " (show(most)) } (bar(fullness(percent), percent)) }
    } }
}
