//! The list of hosts, and the page of one host: its services, disks, guests and credentials.

use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Html, html};

use super::devices::is_present;
use super::{find_node, problems};
use crate::actions::button;
use crate::cache::PageContext;
use crate::layout::Page;
use crate::limits::ROWS_MAX;
use crate::text::{self, bytes};
use crate::widgets::*;

fn host_state(host: &Host) -> Html {
    let is_partly_down = host.state() == State::Up && host.services.iter().any(|it| it.state() == State::Down);
    html! {
        @if is_partly_down { (badge("warn", "partly down")) } @else { (state(host.state())) }
        @if host.maintenance_until_unix_ms.is_some() { " " (badge("calm", "maintenance")) }
        @if host.removal.is_some() { " " (badge("warn", "being removed")) }
    }
}

pub(super) async fn list(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let all = visit.hosts().await?;
    let hosts = Vec::from_iter(all.hosts.iter().filter(|it| it.name.contains(visit.params.get("q"))));
    let (shown, pager) = paged(&visit.params, &hosts, ROWS_MAX);
    let headings = ["Host", "State", "Services", ">Attached volumes", ">Disks", ">Used", ""];
    let tools = html! {
        (search(&visit.params, "Search hosts", &[]))
        a.button href="guide?name=add-node" { "How to add a host" }
    };
    let body = html! {
        (heading("Hosts", text::count(all.hosts.len() as u64, "host"), tools))
        section.card { (table(&headings, "No hosts found.", html! { @for it in shown { (row(it)) } })) (pager) }
    };
    Ok(Page::new("Hosts", "Hosts", body))
}

fn row(host: &Host) -> Html {
    let percent = text::percent(host.used_bytes, host.capacity_bytes);
    html! { tr {
        td { (named("host", &host.name)) }
        td { (host_state(host)) }
        td.long.tags { @for it in host.services.iter().take(ROWS_MAX) {
            @if it.state() == State::Down { (badge("bad", &it.kind)) } @else { span.tag { (it.kind) } } " "
        } }
        td.num { (text::number(host.volume_count)) }
        td.num { (host.devices) }
        td.num {
            @if host.devices == 0 { (text::DASH) }
            @else { (bytes(host.used_bytes)) span.dim { " of " (bytes(host.capacity_bytes)) } }
        }
        td.gauge { @if host.devices > 0 { (bar(fullness(percent), percent)) } }
    } }
}

pub(super) async fn one(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let (host, nodes) = tokio::join!(visit.host(visit.params.get("name")), visit.nodes());
    let host = host?;
    let nodes = nodes.unwrap_or_default();
    let name = host.name.as_str();
    let own_nodes = host.services.iter().filter(|it| it.kind == "node");
    let own_nodes = own_nodes.filter_map(|it| find_node(&nodes, &it.name).ok());
    let devices = Vec::from_iter(own_nodes.flat_map(|it| &it.devices).filter(|it| is_present(it)));
    let mut subjects = vec![name];
    subjects.extend(host.services.iter().map(|it| it.name.as_str()));
    subjects.extend(devices.iter().map(|it| it.uuid.as_str()));
    let is_in_maintenance = host.maintenance_until_unix_ms.is_some();
    let tools = html! {
        (button(visit, if is_in_maintenance { "end-host-maintenance" } else { "maintain-host" }, name))
        (button(visit, if host.removal.is_some() { "keep-host" } else { "remove-host" }, name))
    };
    let about = html! {
        (host_state(&host))
        @if let Some(ms) = host.maintenance_until_unix_ms { " ends " (time(ms)) " at the latest" }
    };
    let body = html! {
        (heading(name, about, tools))
        @if let Some(it) = &host.removal { p.banner.warn { b { "Removal in progress: " } (prose(&it.waits_for)) } }
        (problems::about(visit, &subjects))
        (card("Services", "", services(&host.services)))
        (card("Disks", html! { a href="guide?name=changes#add-or-replace-a-disk" { "Guide" } }, disks(visit, &devices)))
        div.columns {
            (card("Guests", text::count(host.volume_count, "volume"), guests(&host)))
            (card("Credentials", "", credentials(&host)))
        }
    };
    Ok(Page::new("Hosts", name, body))
}

fn services(all: &[HostService]) -> Html {
    let rows = html! { @for it in all.iter().take(ROWS_MAX) { tr {
        td { b { (it.kind) } }
        td { @if it.kind == "node" { (named("node", &it.name)) } @else { (it.name) } }
        td { (state(it.state())) }
        td.long.mono.dim { (it.address) }
        td.long.dim { (it.version) }
    } } };
    let headings = ["Service", "Name", "State", "Address", "Version"];
    html! { (table(&headings, "No service of this host has reported yet.", rows)) (rest(all.len(), ROWS_MAX)) }
}

fn disks(visit: &PageContext<'_>, all: &[&Device]) -> Html {
    let (shown, pager) = paged(&visit.params, all, ROWS_MAX);
    let rows = html! { @for it in shown { tr {
        @let percent = text::percent(it.used_bytes, it.capacity_bytes);
        td { (device_link(&it.uuid)) }
        td.long.mono.dim { (it.path()) }
        td { (state(it.state())) @if it.draining { " " (badge("calm", "draining")) } }
        td { (it.medium()) }
        td.num { (bytes(it.used_bytes)) span.dim { " of " (bytes(it.capacity_bytes)) } }
        td.gauge { (bar(fullness(percent), percent)) }
    } } };
    html! {
        (table(&["Device", "Path", "State", "Medium", ">Used", ""], "This host has no disks.", rows))
        (pager)
        // Only root on the host can open a new disk, so these commands have no forms.
        p.note { (prose("To add a disk, run `cairn device add PATH` on this host. To replace one, run \
                         `cairn device replace DEVICE PATH` there.")) }
    }
}

fn guests(host: &Host) -> Html {
    let shown = &host.guests[..host.guests.len().min(ROWS_MAX)];
    let rows = html! { @for it in shown { tr {
        td { (it.guest.as_deref().map_or(text::DASH, text::vm_name)) }
        td { (named("volume", &it.volume)) }
    } } };
    html! {
        (table(&["VM", "Volume"], "No volume is attached on this host.", rows))
        (rest(host.volume_count as usize, shown.len()))
    }
}

fn credentials(host: &Host) -> Html {
    html! {
        dl { @for it in host.credentials.iter().take(ROWS_MAX) {
            (fact(&it.name, html! {
                (it.roles.join(", "))
                @if !it.shared_with.is_empty() { span.dim { ", shared with " (it.shared_with.join(", ")) } }
            }))
        } }
        @if host.has_cluster_key { p.note { "This host has the cluster key." } }
    }
}
