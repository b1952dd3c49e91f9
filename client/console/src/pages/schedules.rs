//! The schedules page: all schedules of snapshots and backups, and the backups of deleted volumes that will expire.

use cairn_api::admin::*;
use cairn_api::names::METADATA;
use cairn_ops::Failure;
use maud::{Html, html};

use crate::actions::{button, schedule_buttons};
use crate::cache::PageContext;
use crate::layout::Page;
use crate::limits::{ROWS_MAX, VOLUMES_MAX};
use crate::text;
use crate::widgets::*;

pub(super) async fn page(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let all = visit.schedules().await?;
    let wanted = visit.params.get("q");
    let is_found = |it: &&Schedule| {
        [it.name.as_str(), it.volume(), it.label()]
            .iter()
            .any(|text| text.contains(wanted))
    };
    let found = Vec::from_iter(all.schedules.iter().filter(is_found));
    let (shown, pager) = paged(&visit.params, &found, ROWS_MAX);
    let headings = ["Schedule", "Volumes", "Creates", "When", "Keeps", ""];
    let none = "No schedules found. To give one volume a schedule, open its page.";
    let about = "Schedules create snapshots or backups, and delete the old ones.";
    let body = html! {
        (heading("Schedules", about, button(visit, "set-schedule", "")))
        section.card {
            header { (search(&visit.params, "Search schedules", &[])) }
            (table(&headings, none, html! { @for it in shown { (row(visit, it)) } }))
            (pager)
            @if all.schedules.len() >= VOLUMES_MAX { p.note { "This list is incomplete. See each volume's page." } }
        }
        @if !all.expiries.is_empty() { (card("Backups of deleted volumes", "", expiries(visit, &all.expiries))) }
    };
    Ok(Page::new("Schedules", "Schedules", body))
}

/// Renders the panel of a volume's page that shows its own schedules.
pub(super) fn of_volume(visit: &PageContext<'_>, volume: &Volume) -> Html {
    let rows = html! { @for it in &volume.schedules { tr {
        td { b { (it.name) } }
        td.long { (product(it)) " " (it.describe_timing()) "; keeps " (it.describe_retention()) }
        td.num { (schedule_buttons(visit, it)) }
    } } };
    let none = "This volume has no schedule of its own. One for a label or for all volumes may apply.";
    let add = button(visit, "set-volume-schedule", &volume.name);
    card("Schedules", add, table(&["Schedule", "Details", ""], none, rows))
}

fn row(visit: &PageContext<'_>, it: &Schedule) -> Html {
    html! { tr {
        td { b { (it.name) } }
        td {
            @if it.volume() == METADATA { "Cluster metadata" }
            @else if let Some(volume) = &it.volume { (named("volume", volume)) }
            @else if let Some(label) = &it.label { "label" span.tag { (label) } }
            @else { "All volumes" }
        }
        td { (product(it)) }
        td.long { (it.describe_timing()) }
        td.long {
            (it.describe_retention())
            @if let Some(ms) = it.lock_ms { span.tag { "locked for " (text::span(ms)) } }
            @if let Some(ms) = it.verify_every_ms { span.tag { "verified every " (text::span(ms)) } }
            @if let Some(ms) = it.expire_deleted_ms { span.tag { "until " (text::span(ms)) " after deletion" } }
        }
        td.num { (schedule_buttons(visit, it)) }
    } }
}

fn product(schedule: &Schedule) -> String {
    match &schedule.store {
        Some(store) => format!("backups in {store}"),
        None => "snapshots".to_string(),
    }
}

fn expiries(visit: &PageContext<'_>, all: &[PendingExpiry]) -> Html {
    let rows = html! { @for it in all.iter().take(ROWS_MAX) { tr {
        td { b { (it.volume) } }
        td { (it.store) }
        td { (it.schedule) }
        td { (time(it.expires_unix_ms)) }
        td.num { (button(visit, "cancel-expiry", &it.volume)) }
    } } };
    html! { (table(&["Volume", "Store", "Schedule", "Expire", ""], "", rows)) (rest(all.len(), ROWS_MAX)) }
}
