//! The exports page: the processes that serve volumes, and the guests that they serve.

use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Html, html};

use crate::cache::PageContext;
use crate::layout::Page;
use crate::limits::{GLANCE_MAX, ROWS_MAX};
use crate::text;
use crate::widgets::*;

pub(super) async fn page(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let response = visit.exports().await?;
    let mut exports = Vec::from_iter(
        response
            .exports
            .iter()
            .filter(|it| it.name.contains(visit.params.get("q"))),
    );
    exports.sort_by_key(|it| it.state() == State::Up);
    let (shown, pager) = paged(&visit.params, &exports, ROWS_MAX);
    let headings = ["Export", "State", "Guests", ">Volumes", ">Last seen", "Version"];
    let none = "No exports found. Start one with `cairn serve export`.";
    let body = html! {
        (heading(
            "Exports",
            "An export is the process that serves volumes to the VMs on its host, and to NVMe hosts.",
            search(&visit.params, "Search exports", &[]),
        ))
        section.card { (table(&headings, none, html! { @for it in shown { (row(it)) } })) (pager) }
    };
    Ok(Page::new("Exports", "Exports", body))
}

fn row(export: &Export) -> Html {
    html! { tr {
        td { b { (export.name) } @if let Some(address) = &export.nvme_address { p.dim { "NVMe " (address) } } }
        td { (state(export.state())) }
        td.long {
            @for it in export.guests.iter().take(GLANCE_MAX) {
                p { (named("volume", &it.volume)) " " span.dim { (text::vm_name(it.guest())) } }
            }
            (rest(export.volume_count as usize, GLANCE_MAX))
        }
        td.num { (export.volume_count) }
        td.num.dim { @if let Some(ms) = export.heard_ms_ago { (text::span(ms)) " ago" } }
        td.dim { (export.version) }
    } }
}
