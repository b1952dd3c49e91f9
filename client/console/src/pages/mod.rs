//! The console's pages, and routing by page name. Each page fetches its data concurrently and limits the length of
//! every list.

mod backups;
mod devices;
mod events;
mod exports;
mod hosts;
mod mirrors;
mod nvme;
mod overview;
mod problems;
mod receivers;
mod repairs;
mod schedules;
mod settings;
mod stored;
mod tenants;
mod volume;
mod volumes;

use cairn_api::client::Boxed;
use cairn_ops::{Failure, FailureKind};
pub(crate) use devices::{find_device, find_node};
pub(crate) use mirrors::mirror_facts;
pub(crate) use settings::{setting_choices, setting_help};
pub(crate) use tenants::tenant_facts;

use crate::cache::PageContext;
use crate::layout::Page;

pub(crate) async fn get(name: &str, visit: &PageContext<'_>) -> Page {
    let page: Boxed<'_, Result<Page, Failure>> = match name {
        "" => Box::pin(overview::page(visit)),
        "problems" => Box::pin(problems::all(visit)),
        "problem" => Box::pin(problems::one(visit)),
        "guide" => Box::pin(async { Ok(problems::runbook(visit)) }),
        "volumes" => Box::pin(volumes::page(visit)),
        "trash" => Box::pin(volumes::trash(visit)),
        "volume" => Box::pin(volume::page(visit)),
        "backups" => Box::pin(backups::page(visit)),
        "store" => Box::pin(stored::store(visit)),
        "series" => Box::pin(stored::series(visit)),
        "schedules" => Box::pin(schedules::page(visit)),
        "mirrors" => Box::pin(mirrors::list(visit)),
        "mirror" => Box::pin(mirrors::one(visit)),
        "hosts" => Box::pin(hosts::list(visit)),
        "host" => Box::pin(hosts::one(visit)),
        "settings" => Box::pin(settings::page(visit)),
        "devices" => Box::pin(devices::grid(visit)),
        "node" => Box::pin(devices::node(visit)),
        "device" => Box::pin(devices::device(visit)),
        "exports" => Box::pin(exports::page(visit)),
        "tenants" => Box::pin(tenants::page(visit)),
        "events" => Box::pin(events::page(visit)),
        "notifications" => Box::pin(receivers::page(visit)),
        "do" => Box::pin(crate::actions::page(visit)),
        _ => return Page::failed(not_found("page", name)),
    };
    page.await.unwrap_or_else(Page::failed)
}

pub(crate) fn not_found(kind: &str, name: &str) -> Failure {
    Failure::new(FailureKind::NotFound, format!("{kind} `{name}` not found"))
}
