//! The volume list page and the trash page.

use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Html, html};

use crate::actions::{bulk_buttons, button};
use crate::cache::PageContext;
use crate::calls::Row;
use crate::layout::Page;
use crate::limits::ROWS_MAX;
use crate::text::{self, bytes};
use crate::widgets::*;
use std::cmp::Reverse;
use std::collections::BTreeMap;

pub(super) async fn page(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let params = &visit.params;
    let status = visit.status.clone()?;
    let wanted = params.get("q");
    let sort = params.get("sort");
    let order = if sort == "latency" {
        LoadOrder::Latency
    } else {
        LoadOrder::Iops
    };
    let (all, loads) = tokio::join!(visit.volumes(""), visit.volume_loads(order, ""));
    let all = all?;
    // The leader lists only the busiest volumes, and can search only by name. Its search finds the load of the others.
    let is_partial = loads.as_ref().is_ok_and(|it| it.total as usize > it.volumes.len());
    let further = match is_partial && !wanted.is_empty() {
        true => visit.volume_loads(order, wanted).await.ok(),
        false => None,
    };
    let searched = if all.more && !wanted.is_empty() {
        visit.volumes(wanted).await?
    } else {
        all.clone()
    };
    let loads = BTreeMap::from_iter(
        loads
            .iter()
            .chain(&further)
            .flat_map(|it| &it.volumes)
            .map(|it| (it.volume_id, text::combined_load(it.read, it.write))),
    );
    let mut rows = Vec::from_iter(searched.rows.iter().filter(|it| matches(it, wanted)));
    rows.sort_by_cached_key(|row| {
        Reverse(match sort {
            "use" => row.used_bytes,
            "iops" => loads.get(&row.id).map(|it| it.iops),
            "latency" => loads.get(&row.id).map(|it| it.mean_us),
            _ => None,
        })
    });
    let (shown, pager) = paged(params, &rows, ROWS_MAX);
    let about = html! {
        @if all.more { "Only the first volumes are shown. Search by name prefix to find others." }
        @else {
            (text::count(
                all.rows.len() as u64,
                "volume",
            )) ", " (all.rows.iter().filter(|it| it.is_attached).count()) " attached"
        }
    };
    let tools =
        html! { @if visit.is_allowed("ListTrash") { a.button href="trash" { "Trash" } } (button(visit, "create", "")) };
    let body = html! {
        (heading("Volumes", about, tools))
        section.card {
            header {
                (search(params, "Search volumes, VMs or hosts", &["sort"]))
                (switch(params, "Sort by", "sort", &["Name", "Use", "IOPS", "Latency"]))
            }
            (list(visit, &status, shown, &loads))
            (pager)
        }
    };
    Ok(Page::new("Volumes", "Volumes", body))
}

fn matches(volume: &Row, wanted: &str) -> bool {
    let texts = [
        Some(volume.name.as_str()),
        volume.guest.as_deref(),
        volume.host.as_deref(),
    ];
    texts.into_iter().flatten().any(|it| it.contains(wanted))
}

/// Renders the table of `volumes`. It is a form with a checkbox in each row, if the roles allow any action on them.
fn list(visit: &PageContext<'_>, status: &ClusterStatus, volumes: &[&Row], loads: &BTreeMap<u64, IoLoad>) -> Html {
    let buttons = bulk_buttons(visit);
    let can_select = !is_empty(&buttons) && !volumes.is_empty();
    let headings = [
        "",
        "Volume",
        "State",
        "VM",
        "Host",
        ">Used",
        "",
        ">Size",
        ">IOPS",
        ">Bandwidth",
        ">Latency",
    ];
    let rows = html! { @for it in volumes { tr {
        @if can_select {
            td.pick { input type="checkbox" name="on" value=(it.name) aria-label={ "Select " (it.name) }; }
        }
        (cells(it, status, loads.get(&it.id).copied()))
    } } };
    let list = table(&headings[usize::from(!can_select)..], "No volumes found.", rows);
    html! {
        @if can_select {
            form id="selection" action="do" autocomplete="off" {
                div.tools.bulk {
                    label.check { input id="all" type="checkbox" aria-label="Select all"; span { "selected" } }
                    (buttons)
                }
                (list)
            }
        } @else { (list) }
    }
}

fn cells(volume: &Row, status: &ClusterStatus, load: Option<IoLoad>) -> Html {
    // The status may list only some of the unhealthy volumes, so an unlisted volume is known to be healthy only if the
    // list is complete.
    let names_all = status.volumes_unhealthy <= status.unhealthy.len() as u64 && status.state() != Health::Unknown;
    let listed = status
        .unhealthy
        .iter()
        .find(|it| it.volume_id == volume.id)
        .map(VolumeHealth::state);
    let is_blocked = status.waits.iter().any(|it| it.volume_id == volume.id);
    let listed = listed.or(is_blocked.then_some(Health::Degraded));
    html! {
        td {
            (named("volume", &volume.name))
            @if volume.is_attached && volume.host.is_none() { span.tag { "attached" } }
            @if volume.replicas == 1 { span.tag { "1 replica" } }
            @if let Some((source, _)) = volume.origin { span.tag { @if source == 0 { "filling" } @else { "clone" } } }
            @if volume.is_encrypted { span.tag { "encrypted" } }
            @if let Some(limits) = &volume.limits { span.tag title=(text::limits(Some(**limits))) { "limits" } }
        }
        td { (health(listed.unwrap_or(if names_all { Health::Healthy } else { Health::Unknown }))) }
        @for it in [&volume.guest, &volume.host] { td.dim[it.is_none()] { (it.as_deref().unwrap_or(text::DASH)) } }
        td.num { (volume.used_bytes.map_or(text::DASH.to_string(), bytes)) }
        td.gauge { (bar("", text::percent(volume.used_bytes.unwrap_or(0), volume.size_bytes))) }
        td.num.dim { (bytes(volume.size_bytes)) }
        (load_cells(load))
    }
}

pub(super) async fn trash(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let response = visit.trash(visit.params.get("after").parse().unwrap_or(0)).await?;
    let shown = &response.volumes[..response.volumes.len().min(ROWS_MAX)];
    let rows = html! { @for it in shown { tr {
        td { b { (it.name) } }
        td.num.dim { (it.id) }
        td.num { (bytes(it.size_bytes)) }
        td { (time(it.trashed_unix_ms())) }
        td {
            @if let Some(at) = it.purge_unix_ms { (time(at)) }
            @else if it.retained { "after its last snapshot is deleted" }
        }
        td.num { (button(visit, "restore", &it.id.to_string())) }
    } } };
    let body = html! {
        (heading("Trash", "A deleted volume can be restored until it is purged.", ""))
        section.card {
            (table(&["Volume", ">Id", ">Size", "Deleted", "Purged", ""], "The trash is empty.", rows))
            @if let Some(last) = shown.last().filter(|_| response.more || response.volumes.len() > ROWS_MAX) {
                nav.pager { a.button href={ "?after=" (last.id) } { "Next" } }
            }
        }
    };
    Ok(Page::new("Volumes", "Trash", body))
}
