//! The backups page: backup stores, jobs and the latest backup of each volume. All data comes from the metadata
//! servers. No page reads from a backup store, because object stores such as S3 charge per request.

use cairn_api::admin::*;
use cairn_api::names::METADATA;
use cairn_ops::Failure;
use maud::{Markup, html};

use crate::actions::button;
use crate::cache::{PageContext, QueryResult};
use crate::layout::Page;
use crate::limits::{GLANCE_MAX, ROWS_MAX};
use crate::text::{self, bytes};
use crate::widgets::*;

pub(super) async fn page(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let (stores, series, open, recent) =
        tokio::join!(visit.stores(), visit.series(""), visit.jobs(true), visit.jobs(false));
    let stores = stores?;
    let series = series?;
    let open = open?;
    let recent = recent?;
    let mut found = Vec::from_iter(
        series
            .series
            .iter()
            .filter(|it| it.volume.contains(visit.params.get("q"))),
    );
    found.sort_by_key(|it| (it.failure.is_none(), it.current, it.taken_unix_ms));
    let (shown, pager) = paged(&visit.params, &found, ROWS_MAX);
    let rows = html! { @for it in shown { tr {
        td { @if it.volume == METADATA { b { "Cluster metadata" } } @else { (named("volume", &it.volume)) } }
        (series_cells(it))
    } } };
    let none = "No backups found. Create one with `cairn backup create`.";
    let volumes = html! {
        (table(&["Volume", "Store", "Last backup", "State"], none, rows))
        (pager)
        @if series.next.is_some() {
            p.note { "This list is incomplete. For other volumes, see the backups on each volume's page." }
        }
    };
    let names = Vec::from_iter(stores.stores.iter().map(|it| it.name.as_str()));
    let about = "Backup services (movers) copy volumes to backup stores outside the cluster.";
    let body = html! {
        (heading("Backups", about, search(&visit.params, "Search volumes", &[])))
        (super::problems::about(visit, &names))
        div.stack {
            (card("Volumes", prose("`cairn backup list` shows all backups"), volumes))
            (card("Jobs", format!("{} running or queued", open.jobs.len()), jobs(visit, &open.jobs, &recent.jobs)))
            (card("Stores", "", store_table(&stores.stores)))
        }
    };
    Ok(Page::new("Backups", "Backups", body))
}

/// Renders the "Backups" panel of a volume's page: the time and state of the volume's latest backup in each backup
/// store.
pub(super) fn of_volume(series: &QueryResult<ListSeriesResponse>) -> Markup {
    html! { @if let Ok(response) = series {
        @let rows = html! { @for it in &response.series { tr { (series_cells(it)) } } };
        (card("Backups", "", table(&["Store", "Last backup", "State"], "This volume has no backups.", rows)))
    } }
}

fn series_cells(it: &Series) -> Markup {
    html! {
        td { (it.store) }
        td { @if let Some(ms) = it.taken_unix_ms { (time(ms)) } @else { (text::DASH) } }
        td.long {
            @if let Some(failure) = &it.failure { (badge("bad", &failure.code)) " " (prose(&failure.message)) }
            @else if it.current { (badge("good", "up to date")) }
            @else if it.backup.is_some() { (badge("calm", "volume used since this backup")) }
            @else { (badge("calm", "none")) }
        }
    }
}

/// Renders the table of backup jobs: running jobs, the next queued ones and the most recently finished ones.
fn jobs(visit: &PageContext<'_>, open: &[Job], recent: &[Job]) -> Markup {
    let with = |state| open.iter().rev().filter(move |it| it.state() == state);
    let has_ended = |it: &&Job| it.ended_unix_ms.is_some() && open.iter().all(|open| open.id != it.id);
    let shown = with(JobState::Running)
        .take(ROWS_MAX)
        .chain(with(JobState::Queued).take(GLANCE_MAX));
    let shown = shown.chain(recent.iter().filter(has_ended).take(GLANCE_MAX));
    let headings = [">Job", "Operation", "Store", "Queued", "State", "Details", ""];
    table(&headings, "No jobs.", html! { @for it in shown { (job(visit, it)) } })
}

fn job(visit: &PageContext<'_>, it: &Job) -> Markup {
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
            @if let Some(failure) = &it.failure { (prose(&failure.message)) }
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

fn store_table(stores: &[Store]) -> Markup {
    let rows = html! { @for it in stores { tr {
        td { b { (it.name) } }
        td.long { @if it.movers.is_empty() { (badge("bad", "no mover running")) } @else { (it.movers.join(", ")) } }
        td { @if let Some(ms) = it.swept_unix_ms { (time(ms)) } @else { (text::DASH) } }
        td.dim.mono { (it.id()) }
    } } };
    table(
        &["Store", "Movers", "Last sweep (cleanup)", "Id"],
        "No mover (backup service) is running. Start one with `cairn serve mover`.",
        rows,
    )
}
