//! The detail page of one volume: health, load, snapshots and clones, backups and replicas.

use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Html, html};

use super::{events, problems, repairs};
use crate::actions::{button, button_with};
use crate::cache::{PageContext, QueryResult};
use crate::calls::Row;
use crate::chart::{charts, stages};
use crate::layout::Page;
use crate::limits::{GLANCE_MAX, ROWS_MAX};
use crate::params::link;
use crate::text::{self, bytes};
use crate::widgets::*;
use std::collections::BTreeMap;

pub(super) async fn page(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let name = visit.params.get("name");
    let (volume, history, slow, heal, snapshots, series, recent) = tokio::join!(
        visit.volume(name),
        visit.history(name, ""),
        visit.explain_slow(name),
        visit.explain_heal(name),
        visit.snapshots(name),
        visit.series(name),
        visit.events(name, EventSeverity::Notice, GLANCE_MAX),
    );
    let volume = volume?;
    let has_clones = snapshots
        .as_ref()
        .is_ok_and(|it| it.snapshots.iter().any(|it| it.clones > 0));
    let all = if has_clones { visit.volumes("").await.ok() } else { None };
    let clones = Vec::from_iter(
        all.iter()
            .flat_map(|it| &it.rows)
            .filter(|it| it.origin.is_some_and(|(id, _)| id == volume.id)),
    );
    let about = html! {
        @if let Some(it) = &volume.health { (health(it.state())) " " }
        @if let Some(used) = volume.used_bytes { (bytes(used)) " used of " } (bytes(volume.size_bytes))
    };
    let family = snapshots.map_or_else(|why| failure(&why), |it| tree(visit, &volume, &it.snapshots, &clones));
    let body = html! {
        (heading(
            name,
            about,
            html! {
                @if !volume.follower { @for id in ["snapshot", "back-up", "resize"] { (button(visit, id, name)) } }
                (button(visit, "limit", name))
                @if !volume.follower { (button(visit, "label", name)) }
                @let allow = volume.tcp_takeover().to_string();
                (button_with(visit, "tcp-takeover", "TCP takeover", name, &[("allow", &allow)]))
                @if volume.guest.is_some() || volume.nvme.is_some() { (button(visit, "evict", name)) }
                (button(visit, "delete", name))
            },
        ))
        div.stack {
            @if let Some(it) = &volume.health {
                @if let Some(wait) = &it.wait { div.banner.bad { (cause(&wait.message)) } }
                @for wait in &it.replica_waits {
                    div.banner.bad { (cause(&format!("{}. {}", wait.message, wait.remedy))) }
                }
                @for late in &it.late_writes {
                    div.banner.warn { (cause(&format!("{}. {}", late.message, late.remedy))) }
                }
                @for error in &it.errors { div.banner.bad { (cause(&error.message)) } }
                @if !it.errors.is_empty() { p { (button(visit, "acknowledge", &it.volume)) } }
                @if it.device_full {
                    p.banner.bad { "A device is full and is rejecting new data. " a href="problems" { "What to do" } }
                }
                @if it.damaged {
                    p.banner.warn { "Some damaged data has not been repaired yet. " a href="problems" { "What to do" } }
                }
            }
            (repairs::reasons(&heal))
        }
        (problems::about(visit, &[name, volume.tenant.as_deref().unwrap_or(name)]))
        (charts(&visit.params, &history))
        div.columns {
            div.stack {
                (card("Latency breakdown", "", time_spent(&slow)))
                (super::nvme::of_volume(visit, &volume))
                (card("Snapshots and clones", "", family))
                (super::backups::of_volume(&series))
                (super::schedules::of_volume(visit, &volume))
                (events::recent(&recent, name))
            }
            div.stack {
                (card("Protection", "", protection(&volume.protection)))
                (card("Details", detail_buttons(visit, &volume), details(&volume)))
                @if let Some(it) = &volume.placement {
                    (card("Replicas", replica_buttons(visit, &volume), replicas(it)))
                }
            }
        }
    };
    Ok(Page::new("Volumes", name, body))
}

fn protection(safeguards: &[Safeguard]) -> Html {
    let rows = html! { @for it in safeguards { tr {
        td { (prose(&it.requested)) @for shortfall in &it.shortfalls { p.note { (prose(&shortfall.message)) } } }
        td.num { @if it.shortfalls.is_empty() { (badge("good", "met")) } @else { (badge("warn", "not met")) } }
    } } };
    table(&["Requested", ">State"], "", rows)
}

fn detail_buttons(visit: &PageContext<'_>, volume: &Volume) -> Html {
    let setting = word(volume.compression());
    html! {
        @if volume.key.is_none() {
            (button_with(visit, "compression", "Set compression", &volume.name, &[("compression", &setting)]))
        }
        @if volume.effective_compression() == Compression::On { " " (button(visit, "compact", &volume.name)) }
        @if !volume.follower {
            " " (button_with(visit, "serial", "Set serial number", &volume.name, &[("serial", &volume.serial)]))
        }
    }
}

fn replica_buttons(visit: &PageContext<'_>, volume: &Volume) -> Html {
    let wanted = volume.replica_change.as_ref().map_or(volume.replicas, |it| it.replicas);
    html! {
        (button_with(visit, "replicas", "Set replicas", &volume.name, &[("replicas", &wanted.to_string())]))
        " "
        (button_with(visit, "profile", "Set profile", &volume.name, &[("profile", volume.profile())]))
    }
}

fn time_spent(slow: &QueryResult<SlowExplanation>) -> Html {
    match slow
        .as_ref()
        .map(|it| it.volumes.first().and_then(|it| Some((it, it.load.as_ref()?))))
    {
        Err(why) => failure(why),
        Ok(None) => html! { p.empty { "No I/O on this volume at the moment." } },
        Ok(Some((volume, load))) => html! {
            (stages("Reads", load.read, load.read_stages))
            (stages("Writes", load.write, load.write_stages))
            @if volume.causes.is_empty() { p.note { "No unusual cause of latency detected." } }
            @else { ul.findings { (problems::slow_volume(volume)) } }
        },
    }
}

fn details(volume: &Volume) -> Html {
    html! { dl {
        (fact("Description", &volume.description))
        (fact("Guest", prose(volume.guest.as_ref().map_or("", |it| it.description.as_str()))))
        @if volume.tcp_takeover == Some(true) { (fact("TCP takeover", "allowed")) }
        @if volume.tcp_without_id { (fact("TCP without ID", "may write")) }
        (fact("Attached by", volume.attachment.as_ref().map_or("no client", |it| it.address.as_str())))
        @if let Some(mirror) = &volume.mirror {
            @let role = if volume.follower { "follower" } else { "primary" };
            (fact("Mirror", html! { (named("mirror", mirror)) span.tag { (role) } }))
        }
        (fact("Limits", text::limits(volume.limits)))
        (fact("Replicas", format!("{}, write quorum {}", volume.replicas, volume.write_quorum)))
        @if let Some(it) = &volume.replica_change {
            (fact("Changing to", format!("{}, write quorum {}", it.replicas, it.write_quorum)))
            @if let Some(percent) = it.verified_percent { (fact("Replicas verified", format!("{percent} %"))) }
        }
        (fact("Failure domain", word(volume.failure_domain())))
        (fact("Medium", volume.medium()))
        (fact("Profile", volume.profile()))
        (fact("On full devices", word(volume.effective_on_full())))
        (fact("Stored per replica", volume.stored_bytes.map(bytes).unwrap_or_default()))
        (fact("Compression", volume.compression_summary().unwrap_or_default()))
        @if let Some(text) = volume.compaction_summary() { (fact("Compaction", prose(&text))) }
        (fact("Serial number", &volume.serial))
        (fact("Tenant", volume.tenant()))
        (fact("Encryption key", volume.key.as_ref().map_or("", |it| it.kek.as_str())))
        (fact("Labels", html! { @for (key, value) in &volume.labels { span.tag { (key) "=" (value) } } }))
        (fact("Created", time(volume.created_unix_ms)))
    } }
}

/// Renders a table of a volume's replicas, with one row per device and replica role (in sync, joining or stale). Rows
/// for replicas that are not in sync or not up come first.
fn replicas(placement: &Placement) -> Html {
    let mut devices = BTreeMap::new();
    for group in &placement.groups {
        for (role, tone, list) in [
            ("in sync", "good", &group.in_sync),
            ("joining", "warn", &group.joining),
            ("stale", "warn", &group.stale),
        ] {
            for it in list {
                let is_well = tone == "good" && it.state() == State::Up;
                devices
                    .entry((is_well, it.host(), &it.device, role))
                    .or_insert((it, role, tone, 0u32))
                    .3 += 1;
            }
        }
    }
    let rows = html! { @for (it, role, tone, groups) in devices.values().take(ROWS_MAX) { tr {
        td { (it.host()) } td { (device_link(&it.device)) } td.num { (groups) }
        td.num { @if it.state() == State::Up { (badge(tone, role)) } @else { (state(it.state())) } }
    } } };
    html! { (table(&["Host", "Device", ">Groups", ">State"], "", rows)) (rest(devices.len(), ROWS_MAX)) }
}

fn tree(visit: &PageContext<'_>, volume: &Volume, snapshots: &[Snapshot], clones: &[&Row]) -> Html {
    let newest_first = Vec::from_iter(snapshots.iter().rev());
    let (shown, pager) = paged(&visit.params, &newest_first, ROWS_MAX);
    let own = html! { li {
        div { b { (volume.name) } @if snapshots.is_empty() { span.dim { "no snapshots" } } }
        ul { @for it in shown { (snapshot(visit, it, clones)) } }
    } };
    html! {
        ul.tree {
            @if let Some((source, name)) = volume.origin.as_ref().and_then(|it| it.name().split_once('@')) {
                li {
                    div {
                        a.name href=(link("volume", &[("name", source)])) { (source) "@" (name) } span.tag { "origin" }
                    } ul { (own) }
                }
            } @else if let Some(text) = volume.origin.as_ref().and_then(|it| it.filling_text()) {
                li { div { span.name { (text) } span.tag { "origin" } } ul { (own) } }
            } @else { (own) }
        }
        (pager)
    }
}

fn snapshot(visit: &PageContext<'_>, it: &Snapshot, clones: &[&Row]) -> Html {
    let own = Vec::from_iter(
        clones
            .iter()
            .filter(|clone| clone.origin == Some((it.volume_id, it.layer)))
            .take(GLANCE_MAX),
    );
    let name = format!("{}@{}", it.volume, it.name);
    let tags = [
        ("bookmark", it.bookmark),
        ("hidden", it.hidden),
        ("public", it.public),
        ("mirror point", it.mirror_point),
        ("locked", it.locked_until_unix_ms.is_some()),
    ];
    html! { li {
        div {
            b { "@" (it.name) }
            @for (tag, holds) in tags { @if holds { span.tag { (tag) } } }
            (time(it.taken_unix_ms))
            @if let Some(own) = it.exclusive_bytes {
                span.dim title="Space freed by deleting this snapshot" { (bytes(own)) }
            }
            @if !it.hidden && !it.mirror_point { span.tools {
                @if !it.bookmark { (button(visit, "clone", &name)) (button(visit, "roll-back", &name)) }
                (button_with(visit, "delete-snapshot", "Delete", &name, &[]))
            } }
        }
        ul {
            @for clone in &own { li { div { (named("volume", &clone.name)) span.tag { "clone" } } } }
            @if it.clones as usize > own.len() {
                li { div.dim { (text::count(u64::from(it.clones) - own.len() as u64, "other clone")) } }
            }
        }
    } }
}
