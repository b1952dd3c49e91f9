//! The events page, which lists the cluster's event log newest first, and the "Recent events" panel shown on other
//! pages.

use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Html, html};

use crate::cache::{PageContext, QueryResult};
use crate::layout::Page;
use crate::limits::{LISTED_MAX, ROWS_MAX};
use crate::params::link;
use crate::text;
use crate::widgets::*;

pub(super) async fn page(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let volume = visit.params.get("volume");
    let wanted = visit.params.get("q");
    let least = match visit.params.get("severity") {
        "routine" => EventSeverity::Routine,
        "warning" => EventSeverity::Warning,
        "critical" => EventSeverity::Critical,
        _ => EventSeverity::Notice,
    };
    let response = visit.events(volume, least, LISTED_MAX).await?;
    let matches = |it: &&Event| {
        [it.kind.as_str(), &it.message, it.cause(), it.by()]
            .iter()
            .any(|text| text.contains(wanted))
    };
    let events = Vec::from_iter(response.events.iter().rev().filter(matches));
    let (shown, pager) = paged(&visit.params, &events, ROWS_MAX);
    let rows = html! { @for it in shown { tr {
        td { (time(it.unix_ms)) }
        td { (severity(it)) }
        td { a.tag href=(link("events", &[("q", &it.kind)])) { (it.kind) } }
        td.long { (prose(&it.message)) @if let Some(why) = &it.cause { div.dim { (cause(why)) } } }
        td.dim title=[&it.from] { (it.by()) }
    } } };
    let about = html! { "Newest first" @if !volume.is_empty() { ", for volume " (named("volume", volume)) } "." };
    let headings = ["Time", "Severity", "Type", "Message", "By"];
    let tools = html! {
        (switch(&visit.params, "From", "severity", &["Notice", "Warning", "Critical", "Routine"]))
        (search(&visit.params, "Search events", &["volume", "severity"]))
    };
    let body = html! {
        (heading("Events", about, tools))
        section.card.events { (table(&headings, "No matching events.", rows)) (pager) }
    };
    Ok(Page::new("Events", "Events", body))
}

fn severity(event: &Event) -> Html {
    match event.severity() {
        EventSeverity::Unspecified => html! {},
        _ if event.kind == "problem-ended" => badge("good", "resolved"),
        EventSeverity::Critical => badge("bad", "critical"),
        EventSeverity::Warning => badge("warn", "warning"),
        other => badge("calm", &word(other)),
    }
}

pub(super) fn recent(events: &QueryResult<ListEventsResponse>, volume: &str) -> Html {
    let body = match events {
        Ok(response) if response.events.is_empty() => html! { p.empty { "No recent events." } },
        Ok(response) => {
            html! {
                ul.feed {
                    @for it in response.events.iter().rev() {
                        li { p { (prose(text::headline(&gist(&it.message)))) } (time(it.unix_ms)) }
                    }
                }
            }
        }
        Err(why) => failure(why),
    };
    card(
        "Recent events",
        html! { a href=(link("events", &[("volume", volume)])) { "All events" } },
        body,
    )
}

/// Shortens an event message by removing text in parentheses. That text is mostly ids, which the full events page still
/// shows.
fn gist(message: &str) -> String {
    let mut depth = 0usize;
    let is_outside = |c: &char| {
        depth += usize::from(*c == '(');
        let is_outside = depth == 0;
        depth = depth.saturating_sub(usize::from(*c == ')'));
        is_outside
    };
    message.replace(" (", "(").chars().filter(is_outside).collect()
}
