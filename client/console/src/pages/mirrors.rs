//! The list of mirrors and peers, and the page of one mirror.

use cairn_api::MirrorCondition;
use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Html, html};

use super::problems;
use crate::actions::{button, button_with};
use crate::cache::PageContext;
use crate::layout::Page;
use crate::limits::ROWS_MAX;
use crate::text::{self, bytes};
use crate::widgets::*;

pub(super) async fn list(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let all = visit.mirrors().await?;
    let wanted = visit.params.get("q");
    let is_found = |it: &&Mirror| it.name.contains(wanted) || it.volumes.iter().any(|it| it.name.contains(wanted));
    let found = Vec::from_iter(all.mirrors.iter().filter(is_found));
    let (shown, pager) = paged(&visit.params, &found, ROWS_MAX);
    let headings = [
        "Mirror", "Role", "Peer", ">Volumes", ">Size", ">Lag", "State", "Details",
    ];
    let about = html! {
        "Mirrors keep copies of volumes in a second cluster. " a href="guide?name=failover" { "Drills and failover" }
    };
    let tools = html! { (button(visit, "follow-mirror", "")) (button(visit, "create-mirror", "")) };
    let body = html! {
        (heading("Mirrors", about, tools))
        section.card {
            header { (search(&visit.params, "Search mirrors and volumes", &[])) }
            (table(&headings, "No mirrors found.", html! { @for it in shown { (row(it)) } }))
            (pager)
        }
        @if !visit.is_tenant() { (card("Peers", "", peers(&all.peers))) }
    };
    Ok(Page::new("Mirrors", "Mirrors", body))
}

fn row(it: &Mirror) -> Html {
    html! { tr {
        td { (named("mirror", &it.name)) }
        td { (it.role().as_str()) }
        td { (it.peer) }
        td.num { (it.volumes.len()) }
        td.num { (bytes(it.size_bytes())) }
        td.num { @if it.last_point.is_some() { (text::span(it.lag_ms)) } @else { (text::DASH) } }
        td { (condition(it.condition())) }
        td.long { @if let Some(failure) = &it.failure { (cause(&failure.message)) } (round(it)) }
    } }
}

fn peers(all: &[MirrorPeer]) -> Html {
    let rows = html! { @for it in all.iter().take(ROWS_MAX) { tr {
        td { b { (it.name) } }
        td.long { (it.movers.join(", ")) }
    } } };
    let none = "No running mover is paired with another cluster. Run `cairn mirror pair` on a mover's host.";
    html! { (table(&["Peer", "Movers"], none, rows)) (rest(all.len(), ROWS_MAX)) }
}

fn condition(it: MirrorCondition) -> Html {
    let tone = match it.severity {
        None => "good",
        Some(Severity::Critical) => "bad",
        Some(Severity::Warning) => "warn",
        Some(_) => "calm",
    };
    badge(tone, it.text)
}

fn round(mirror: &Mirror) -> Html {
    html! { @if let Some(now) = &mirror.round {
        (bar("", text::percent(now.done_bytes, now.total_bytes)))
        (now.phase) " on " (mirror.mover()) ", " (text::bandwidth(now.bytes_per_second))
        @if let Some(left) = now.seconds_left { ", " (text::span(left.saturating_mul(1000))) " left" }
    } }
}

pub(super) async fn one(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let name = visit.params.get("name");
    let mirror = visit.mirror(name).await?;
    let is_primary = mirror.role() == MirrorRole::Primary;
    let about = html! {
        (condition(mirror.condition())) " "
        @if mirror.takes_guests { "Guests can use the volumes in this cluster." }
        @else { "The volumes in this cluster take no guests." }
    };
    let add = html! { @if is_primary { (button(visit, "mirror-add", name)) } };
    let edit = button(
        visit,
        if is_primary { "mirror-interval" } else { "mirror-limits" },
        name,
    );
    let body = html! {
        (heading(name, about, role_buttons(visit, &mirror)))
        (problems::about(visit, &[name]))
        div.columns {
            div.stack {
                (card("State", "", mirror_facts(&mirror)))
                (card("Volumes", add, volumes(visit, &mirror)))
            }
            div.stack { (card("Settings", edit, settings(&mirror))) }
        }
    };
    Ok(Page::new("Mirrors", name, body))
}

/// Renders the buttons of the actions that the mirror's role allows.
fn role_buttons(visit: &PageContext<'_>, mirror: &Mirror) -> Html {
    let actions: &[&str] = match mirror.role() {
        MirrorRole::Primary => &["demote"],
        MirrorRole::Follower if mirror.last_point.is_none() => &["mirror-sync"],
        MirrorRole::Follower => &["mirror-sync", "mirror-test", "switch-over", "fail-over"],
        MirrorRole::Recovered | MirrorRole::Unspecified => &["fail-over", "demote"],
    };
    html! {
        @for id in actions { (button(visit, id, &mirror.name)) }
        (button(visit, "delete-mirror", &mirror.name))
    }
}

/// Renders the roles and the last point, on which an operator bases a promotion.
pub(crate) fn mirror_facts(mirror: &Mirror) -> Html {
    let peer_role = html! {
        (mirror.peer_role().as_str())
        @if let Some(ms) = mirror.peer_seen_unix_ms { ", as of " (time(ms)) }
    };
    let last_point = html! { @if let Some(it) = &mirror.last_point { (time(it.taken_unix_ms)) } @else { "none" } };
    html! { dl {
        (fact("This cluster", mirror.role().as_str()))
        (fact(&format!("Peer {}", mirror.peer), peer_role))
        (fact("Last complete point", last_point))
        @for it in &mirror.skipped { (fact("Missing from that point", prose(&it.describe()))) }
        (fact("Current round", round(mirror)))
        (fact("Traffic of the last round", mirror.last_round_bytes.map(bytes).unwrap_or_default()))
        @if let Some(failure) = &mirror.failure { (fact("Last error", prose(&failure.message))) }
    } }
}

fn settings(mirror: &Mirror) -> Html {
    let it = mirror.settings.clone().unwrap_or_default();
    let rate = it.bytes_per_second.filter(|rate| *rate > 0);
    html! { dl {
        (fact("Interval", text::span(it.every_ms())))
        (fact("Tenant", mirror.tenant()))
        (fact("Label", it.label()))
        (fact("VM", it.vm()))
        (fact("Prefix", it.prefix()))
        (fact("Profile", it.profile()))
        (fact("Encryption key", it.kek()))
        (fact("Maximum total size", it.max_size_bytes.map(bytes).unwrap_or_default()))
        (fact("Bandwidth limit", rate.map(text::bandwidth).unwrap_or_default()))
        (fact("Created", time(mirror.created_unix_ms)))
    } }
}

fn volumes(visit: &PageContext<'_>, mirror: &Mirror) -> Html {
    let rows = html! { @for it in &mirror.volumes { tr {
        td { (named("volume", &it.name)) }
        td.num { (bytes(it.size_bytes)) }
        td { (condition(it.condition())) }
        td { (it.split_snapshot.as_deref().unwrap_or(text::DASH)) }
        td.num { @if it.retired || mirror.role() == MirrorRole::Primary {
            (button_with(visit, "mirror-remove", "Remove", &mirror.name, &[("volume", &it.name)]))
        } }
    } } };
    table(
        &["Volume", ">Size", "State", "Split snapshot", ""],
        "The mirror has no volumes yet.",
        rows,
    )
}
