//! The page of the receivers to which the cluster sends its problems.

use cairn_api::admin::Receiver;
use cairn_ops::Failure;
use maud::{Html, html};

use crate::actions::button;
use crate::cache::PageContext;
use crate::layout::Page;
use crate::text;
use crate::widgets::*;

pub(super) async fn page(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let response = visit.receivers().await?;
    let headings = ["Receiver", "Kind", "To", "Sends", ">Pending", "Failure", ""];
    let none = "Problems are sent to nobody. Add a receiver with `cairn notify add`.";
    let rows = html! { @for it in &response.receivers { (row(visit, it)) } };
    let guide = html! { a.button href="guide?name=notifications" { "How to add a receiver" } };
    let body = html! {
        (heading("Notifications", "Each receiver gets the start and the end of problems, or a heartbeat.", guide))
        section.card { (table(&headings, none, rows)) }
    };
    Ok(Page::new("Notifications", "Notifications", body))
}

fn row(visit: &PageContext<'_>, receiver: &Receiver) -> Html {
    html! { tr {
        td { b { (receiver.name) } }
        td { (word(receiver.kind())) }
        td.long {
            @if let Some(mail) = &receiver.mail { (mail.to.join(", ")) " via " }
            (receiver.server)
        }
        td {
            @if let Some(interval_ms) = receiver.interval_ms { "every " (text::span(interval_ms)) }
            @else { "from " (receiver.min_severity().as_str()) }
        }
        td.num { (receiver.pending) }
        td.long {
            @if let Some(failure) = &receiver.failure { (badge("bad", "failing")) (cause(failure)) }
            @else { (text::DASH) }
        }
        td { (button(visit, "test-receiver", &receiver.name)) " " (button(visit, "remove-receiver", &receiver.name)) }
    } }
}
