//! The backups page: the latest backup of each volume, the volumes without one, jobs and stores. All data comes from
//! the metadata servers. This page refreshes itself, so it reads no store: object stores charge per request.

use std::collections::BTreeSet;

use cairn_api::admin::*;
use cairn_api::names::METADATA;
use cairn_ops::Failure;
use maud::{Html, html};

use super::stored::series_link;
use crate::actions::button;
use crate::cache::{PageContext, QueryResult};
use crate::calls::Row;
use crate::layout::Page;
use crate::limits::{GLANCE_MAX, ROWS_MAX};
use crate::params::link;
use crate::text::{self, bytes};
use crate::widgets::*;

/// A row of the table of volumes.
enum Entry<'a> {
    Series(&'a Series),
    /// A volume for which no backup was ever attempted.
    Volume(&'a Row),
}

pub(super) async fn page(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let (stores, series, volumes, open, recent) = tokio::join!(
        visit.stores(),
        visit.series(""),
        visit.volumes(""),
        visit.jobs(true),
        visit.jobs(false)
    );
    let stores = stores?;
    let series = series?;
    let volumes = volumes?;
    let open = open?;
    let recent = recent?;
    let missing = without_backup(&volumes.rows, &series);
    let found = entries(visit, &series.series, &missing);
    let (shown, pager) = paged(&visit.params, &found, ROWS_MAX);
    let rows = html! { @for it in shown { (entry(visit, it)) } };
    let list = html! {
        (table(&["Volume", "Store", "Last backup", "State", ""], "No volumes found.", rows))
        (pager)
        @if series.next.is_some() || volumes.more {
            p.note { "This list is incomplete. For other volumes, see the backups on each volume's page." }
        }
    };
    let filter = switch(&visit.params, "Show", "show", &["All", "With backup", "Without backup"]);
    let names = Vec::from_iter(stores.stores.iter().map(|it| it.name.as_str()));
    let about = "Backup services (movers) copy volumes to backup stores outside the cluster.";
    let body = html! {
        (heading("Backups", about, search(&visit.params, "Search volumes", &["show"])))
        (super::problems::about(visit, &names))
        div.stack {
            @if !missing.is_empty() { p.banner.warn id="missing" {
                b { (text::count(missing.len() as u64, "volume")) " without a backup. " }
                (prose("If a volume needs none, give it the label `cairn/backup=none`."))
            } }
            (card("Volumes", filter, list))
            (card("Jobs", format!("{} running or queued", open.jobs.len()), jobs(visit, &open.jobs, &recent.jobs)))
            (card("Stores", "Open a store to see the backups of deleted volumes", store_table(&stores.stores)))
        }
    };
    Ok(Page::new("Backups", "Backups", body))
}

/// Returns the volumes that need a backup, and of which the cluster knows none in any store.
fn without_backup<'a>(volumes: &'a [Row], listed: &ListSeriesResponse) -> Vec<&'a Row> {
    let saved = BTreeSet::from_iter(
        listed
            .series
            .iter()
            .filter(|it| it.backup.is_some())
            .map(|it| it.volume_id),
    );
    let is_known = |id: u64| listed.next.is_none_or(|next| id < next);
    let is_missing = |it: &&Row| it.needs_backup && is_known(it.id) && !saved.contains(&it.id);
    volumes.iter().filter(is_missing).collect()
}

/// Returns the rows that match the page's search and filter: failures, then volumes without a backup, then the oldest
/// backups.
fn entries<'a>(visit: &PageContext<'_>, series: &'a [Series], missing: &[&'a Row]) -> Vec<Entry<'a>> {
    let missing_ids = BTreeSet::from_iter(missing.iter().map(|it| it.id));
    let attempted = BTreeSet::from_iter(series.iter().map(|it| it.volume_id));
    let is_shown = |id: u64, name: &str, has_backup: bool| {
        name.contains(visit.params.get("q"))
            && match visit.params.get("show") {
                "with backup" => has_backup,
                "without backup" => missing_ids.contains(&id),
                _ => true,
            }
    };
    let series = series
        .iter()
        .filter(|it| is_shown(it.volume_id, &it.volume, it.backup.is_some()));
    let volumes = missing.iter().copied();
    let volumes = volumes.filter(|it| !attempted.contains(&it.id) && is_shown(it.id, &it.name, false));
    let mut entries = Vec::from_iter(series.map(Entry::Series).chain(volumes.map(Entry::Volume)));
    entries.sort_by_key(|entry| match entry {
        Entry::Series(it) => (it.failure.is_none(), it.current, it.taken_unix_ms),
        Entry::Volume(_) => (true, false, None),
    });
    entries
}

fn entry(visit: &PageContext<'_>, entry: &Entry<'_>) -> Html {
    match entry {
        Entry::Series(it) => html! { tr {
            td { @if it.volume == METADATA { b { "Cluster metadata" } } @else { (named("volume", &it.volume)) } }
            (series_cells(it))
        } },
        Entry::Volume(it) => html! { tr {
            td { (named("volume", &it.name)) }
            @for _ in 0..2 { td.dim { (text::DASH) } }
            td { (badge("warn", "no backup")) }
            td.num { (button(visit, "back-up", &it.name)) " " (button(visit, "set-volume-schedule", &it.name)) }
        } },
    }
}

/// Renders the "Backups" panel of a volume's page: the time and state of the volume's latest backup in each backup
/// store.
pub(super) fn of_volume(series: &QueryResult<ListSeriesResponse>) -> Html {
    html! { @if let Ok(response) = series {
        @let rows = html! { @for it in &response.series { tr { (series_cells(it)) } } };
        (card("Backups", "", table(&["Store", "Last backup", "State", ""], "This volume has no backups.", rows)))
    } }
}

fn series_cells(it: &Series) -> Html {
    html! {
        td { (it.store) }
        td { @if let Some(ms) = it.taken_unix_ms { (time(ms)) } @else { (text::DASH) } }
        td.long {
            @if let Some(failure) = &it.failure { (badge("bad", &failure.code)) (cause(&failure.message)) }
            @else if it.current { (badge("good", "up to date")) }
            @else if it.backup.is_some() { (badge("calm", "volume used since this backup")) }
            @else if it.id.is_some() { (badge("warn", "no backup since a take-over or deletion")) }
            @else { (badge("warn", "no backup")) }
        }
        td.num { @if let Some(id) = &it.id { a.button href=(series_link(&it.store, id)) { "List backups" } } }
    }
}

/// Renders the table of backup jobs: running jobs, the next queued ones and the most recently finished ones.
fn jobs(visit: &PageContext<'_>, open: &[Job], recent: &[Job]) -> Html {
    let with = |state| open.iter().rev().filter(move |it| it.state() == state);
    let has_ended = |it: &&Job| it.ended_unix_ms.is_some() && open.iter().all(|open| open.id != it.id);
    let shown = with(JobState::Running)
        .take(ROWS_MAX)
        .chain(with(JobState::Queued).take(GLANCE_MAX));
    let shown = shown.chain(recent.iter().filter(has_ended).take(GLANCE_MAX));
    let headings = [">Job", "Operation", "Store", "Queued", "State", "Details", ""];
    table(&headings, "No jobs.", html! { @for it in shown { (job(visit, it)) } })
}

fn job(visit: &PageContext<'_>, it: &Job) -> Html {
    let tone = match it.state() {
        JobState::Done => "good",
        JobState::Failed => "bad",
        _ => "calm",
    };
    html! { tr {
        td.num.dim { (it.id) }
        td { (it.kind().as_str()) " " b { (it.object()) } }
        td { (it.store) }
        td { (time(it.created_unix_ms)) }
        td { (badge(tone, it.state().as_str())) }
        td.long {
            @if let Some(failure) = &it.failure { (cause(&failure.message)) }
            @else if let Some(result) = &it.result { (bytes(result.store_bytes)) " " (prose(result.note())) }
            @else if let Some(now) = &it.progress {
                (bar("", text::percent(now.done_bytes, now.total_bytes)))
                (now.phase) " on " (it.mover()) ", " (text::bandwidth(now.bytes_per_second))
                @if let Some(left) = now.seconds_left { ", " (text::span(left.saturating_mul(1000))) " left" }
            } @else { "waiting for " (it.waits_for()) }
        }
        td.num { @if it.ended_unix_ms.is_none() { (button(visit, "cancel-job", &it.id.to_string())) } }
    } }
}

fn store_table(stores: &[Store]) -> Html {
    let rows = html! { @for it in stores { tr {
        td { a.name href=(link("store", &[("name", &it.name)])) { (it.name) } }
        td.long { @if it.movers.is_empty() { (badge("bad", "no mover running")) } @else { (it.movers.join(", ")) } }
        @for size in [it.stored_bytes, it.free_bytes] {
            td.num { @if let Some(size) = size { (bytes(size)) } @else { (text::DASH) } }
        }
        td { @if let Some(ms) = it.swept_unix_ms { (time(ms)) } @else { (text::DASH) } }
        td.dim.mono { (it.id()) }
    } } };
    table(
        &["Store", "Movers", ">Used", ">Free", "Last sweep (cleanup)", "Id"],
        "No mover (backup service) is running. Start one with `cairn serve mover`.",
        rows,
    )
}
