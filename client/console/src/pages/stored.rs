//! The pages that list what a backup store contains: its series, and the backups of one series. They include the
//! backups of deleted volumes and of other clusters. They stop refreshing once they have their data, because a mover
//! reads the store for each list, and object stores charge per request.

use cairn_api::admin::*;
use cairn_api::names::METADATA;
use cairn_ops::Failure;
use cairn_proto::units::utc;
use maud::{Html, html};

use crate::actions::button_with;
use crate::cache::{PageContext, no_response};
use crate::layout::Page;
use crate::limits::{GLANCE_MAX, LONG_WAIT, REST_MAX, ROWS_MAX};
use crate::params::link;
use crate::text::{self, bytes};
use crate::widgets::*;

pub(super) fn series_link(store: &str, series: &str) -> String {
    link("series", &[("store", store), ("id", series)])
}

pub(super) async fn store(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let params = &visit.params;
    let name = params.get("name");
    let title = format!("Store {name}");
    let contents = match visit.store_contents(name, params.get("q"), params.get("after")).await {
        Ok(contents) => contents,
        Err(why) => return Ok(without_data(&title, why)),
    };
    let (shown, pager) = paged(params, &contents.series, ROWS_MAX);
    let rows = html! { @for (newest, count) in shown { tr {
        td { a.name href=(series_link(&newest.store, &newest.series)) { (newest.volume) } (tags(newest)) }
        td.num { (text::number(*count)) }
        td { (time(newest.taken_unix_ms)) }
        td.num { (bytes(newest.data_bytes)) }
        td { (condition(newest)) }
        td.num { (restore_button(visit, newest)) }
    } } };
    let about = "The backups in this store, also those of deleted volumes and other clusters. Reload to update.";
    let body = html! {
        (heading(&title, about, search(params, "Full name of a volume", &["name"])))
        (unreadable(&contents.unreadable))
        section.card {
            (table(&["Volume", ">Backups", "Newest", ">Data", "State", ""], "No backups found.", rows))
            (pager)
            @if let Some(next) = &contents.next {
                nav.pager {
                    span { "The store has more volumes." }
                    a.button href=(params.with("after", next)) { "Continue" }
                }
            }
        }
    };
    Ok(with_data(visit, &title, body))
}

pub(super) async fn series(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let store = visit.params.get("store");
    let id = visit.params.get("id");
    if id.is_empty() {
        return Err(super::not_found("series", id));
    }
    let listed = match visit.backups(store, id).await {
        Ok(listed) => listed,
        Err(why) => return Ok(without_data("Backups", why)),
    };
    let newest_first = Vec::from_iter(listed.backups.iter().rev());
    let name = newest_first.first().map_or(id, |it| it.volume.as_str());
    // A volume that merely has the name of the series' owner must not be offered for overwriting.
    let is_own = |it: &Series| it.store == store && it.id() == id;
    let has_volume = name != METADATA && visit.series(name).await.is_ok_and(|it| it.series.iter().any(is_own));
    let (shown, pager) = paged(&visit.params, &newest_first, ROWS_MAX);
    let rows = html! { @for it in shown { tr {
        td { b title=(utc(it.taken_unix_ms)) { (it.name) } (tags(it)) }
        td { (time(it.taken_unix_ms)) }
        td { (it.schedule.as_deref().unwrap_or(text::DASH)) }
        td.num { (bytes(it.data_bytes)) }
        td.num.dim { (bytes(it.size_bytes)) }
        td { (condition(it)) }
        td.num {
            (restore_button(visit, it))
            @if has_volume {
                @let values = [("backup", it.name.as_str()), ("store", store), ("series", id)];
                " " (button_with(visit, "restore-in-place", "Overwrite volume", name, &values))
            }
        }
    } } };
    let title = format!("Backups of {name}");
    let about = html! {
        (text::count(newest_first.len() as u64, "backup")) " in store "
        a href=(link("store", &[("name", store)])) { (store) } ". Reload to update."
    };
    let headings = ["Backup", "Taken", "Schedule", ">Data", ">Size", "State", ""];
    let body = html! {
        (heading(&title, about, ""))
        (unreadable(&listed.unreadable))
        section.card { (table(&headings, "No backups found.", rows)) (pager) }
    };
    Ok(with_data(visit, &title, body))
}

fn with_data(visit: &PageContext<'_>, title: &str, body: Html) -> Page {
    Page {
        // An older response is shown only while a slow store is being read again.
        is_live: visit.age() > REST_MAX + LONG_WAIT,
        ..Page::new("Backups", title, body)
    }
}

/// Renders a page that refreshes while the store is being read, or else shows the failure.
fn without_data(title: &str, why: Failure) -> Page {
    if why == no_response() {
        let body = html! { (heading(title, "", "")) section.card { p.empty { "A mover is reading the store…" } } };
        return Page::new("Backups", title, body);
    }
    Page {
        is_live: false,
        ..Page::failed(why)
    }
}

fn unreadable(errors: &[String]) -> Html {
    html! {
        @for error in errors.iter().take(GLANCE_MAX) {
            p.banner.bad { "Some backups can't be listed: " (prose(error)) }
        }
        (rest(errors.len(), GLANCE_MAX))
    }
}

fn tags(backup: &StoredBackup) -> Html {
    html! {
        @if let Some(set) = &backup.set { span.tag { "set " (set) } }
        @if backup.foreign { span.tag { "other cluster: " (backup.made_in()) } }
        @if backup.made_as() != backup.volume { span.tag { "made as " (backup.made_as()) } }
    }
}

fn condition(backup: &StoredBackup) -> Html {
    match backup.lost_bytes {
        _ if backup.damaged => badge("bad", "damaged"),
        0 => badge("good", "no known damage"),
        lost => badge("warn", &format!("lacks {}", bytes(lost))),
    }
}

fn restore_button(visit: &PageContext<'_>, backup: &StoredBackup) -> Html {
    let on = format!("{}@{}", backup.volume, backup.name);
    let values = [("store", backup.store.as_str()), ("series", backup.series.as_str())];
    html! { @if backup.volume != METADATA { (button_with(visit, "restore-backup", "Restore", &on, &values)) } }
}
