//! The device grid page, and the detail pages for one storage node and for one device.

use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Html, html};

use super::{not_found, problems};
use crate::actions::button;
use crate::cache::PageContext;
use crate::chart::charts;
use crate::layout::Page;
use crate::limits::{LARGE_TILES_MAX, ROWS_MAX, TILES_MAX};
use crate::params::link;
use crate::text::{self, bytes, count};
use crate::widgets::*;

/// Space usage thresholds, in percent, at which a device tile gets its second, third and fourth colour shade.
const SHADES_PERCENT: [u64; 3] = [20, 40, 60];
const SHADES_US: [u64; 3] = [500, 2000, 10_000];

pub(crate) fn find_node<'a>(all: &'a ListNodesResponse, name: &str) -> Result<&'a Node, Failure> {
    all.nodes
        .iter()
        .rfind(|it| it.name == name)
        .ok_or_else(|| not_found("node", name))
}

/// Finds a device by the UUID prefix `start`, which must have at least 8 characters. Reformatting a disk leaves several
/// records with one UUID, so this prefers the record that is not replaced or removed.
pub(crate) fn find_device<'a>(all: &'a ListNodesResponse, start: &str) -> Result<&'a Device, Failure> {
    let found = all
        .nodes
        .iter()
        .flat_map(|it| &it.devices)
        .filter(|it| start.len() >= 8 && it.uuid.starts_with(start));
    found
        .max_by_key(|it| is_present(it))
        .ok_or_else(|| not_found("device", start))
}

pub(super) fn is_present(device: &Device) -> bool {
    !matches!(device.state(), State::Replaced | State::Removed)
}

/// Returns the location of `node` as room, rack and host. Levels that are not set are empty.
fn location(node: &Node) -> [&str; 3] {
    node.location
        .as_ref()
        .map_or([""; 3], |it| [it.room.as_str(), it.rack.as_str(), it.host.as_str()])
}

fn location_text(levels: &[&str]) -> String {
    let named = ["Room", "Rack", "Host"]
        .iter()
        .zip(levels)
        .filter(|(_, name)| !name.is_empty());
    Vec::from_iter(named.map(|(level, name)| format!("{level} {name}"))).join(" · ")
}

fn node_state(node: &Node) -> Html {
    html! {
        @if node.maintenance_until_unix_ms.is_some() { (badge("calm", "maintenance")) " " }
        @if node.draining { (badge("calm", "draining")) " " }
        (state(node.state()))
    }
}

pub(super) async fn grid(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let (all, loads) = tokio::join!(visit.nodes(), visit.device_loads());
    let all = all?;
    let loads = loads.unwrap_or_default();
    let params = &visit.params;
    let by_latency = params.get("colour") == "latency";
    let wanted = params.get("q");
    let mut tiles = Vec::new();
    for node in all
        .nodes
        .iter()
        .filter(|it| it.name.contains(wanted) || location(it).contains(&wanted))
    {
        tiles.extend(
            node.devices
                .iter()
                .filter(|it| is_present(it))
                .map(|it| (node, Some(it))),
        );
        if !node.devices.iter().any(is_present) {
            tiles.push((node, None));
        }
    }
    tiles.sort_by_key(|&(node, device)| (location(node), node.id, device.map(Device::path)));
    let (shown, pager) = paged(params, &tiles, TILES_MAX);
    let racks = shown.chunk_by(|a, b| location(a.0)[..2] == location(b.0)[..2]);
    let bounds = if by_latency {
        SHADES_US.map(text::latency)
    } else {
        SHADES_PERCENT.map(|it| format!("{it} %"))
    };
    let tools = html! {
        (search(params, "Node, rack or room", &["colour"]))
        (switch(params, "Colour by", "colour", &["Use", "Latency"]))
    };
    let body = html! {
        (heading("Devices", count(tiles.iter().filter(|it| it.1.is_some()).count() as u64, "device"), tools))
        @for rack in racks { section.rack.small[tiles.len() > LARGE_TILES_MAX] {
            h2 { (location_text(&location(rack[0].0)[..2])) }
            @for own in rack.chunk_by(|a, b| a.0.id == b.0.id) { div.card {
                @let node = own[0].0;
                header {
                    div {
                        (named("node", &node.name)) @if location(node)[2] != node.name {
                            span.dim { " on " (location(node)[2]) }
                        }
                    }
                    div { (node_state(node)) }
                }
                div.tiles {
                    @for it in own.iter().filter_map(|it| it.1) { (tile(it, loads.get(&it.uuid), by_latency)) }
                }
            } }
        } }
        ul.legend.shades {
            li.shade0 { "below " (bounds[0]) }
            @for (index, bound) in bounds.iter().enumerate() { li class={ "shade" (index + 1) } { "from " (bound) } }
            li.warn { "slow, nearly full, worn or with a disk warning" }
            li.bad { "down, failed or full" }
        }
        (pager)
    };
    Ok(Page::new("Devices", "Devices", body))
}

fn tile(device: &Device, load: Option<&DeviceLoad>, by_latency: bool) -> Html {
    let percent = text::percent(device.used_bytes, device.capacity_bytes);
    let io = load
        .map(|it| text::combined_load(it.read, it.write))
        .unwrap_or_default();
    let (value, shades, figure) = match by_latency {
        true => (io.mean_us, SHADES_US, text::latency(io.mean_us)),
        false => (percent, SHADES_PERCENT, format!("{percent} %")),
    };
    let has_disk_in = |condition| device.disks.iter().any(|disk| disk.condition() == condition);
    let (tone, figure) = match device.state() {
        State::Up if has_disk_in(DiskCondition::Warning) => ("warn", format!("{figure}, disk warning")),
        State::Up if has_disk_in(DiskCondition::Worn) => ("warn", format!("{figure}, worn")),
        State::Up if load.is_some_and(|it| it.slow) => ("warn", format!("{figure}, slow")),
        State::Up => (fullness(percent), figure),
        State::Unknown => ("calm", word(State::Unknown)),
        other => ("bad", word(other)),
    };
    let name = format!("{:.24}", device.path().rsplit('/').next().unwrap_or_default());
    let shade = shades.iter().filter(|it| value >= **it).count();
    html! { a class={ "tile shade" (shade) " " (tone) } href=(link("device", &[("name", &device.uuid)])) title=(name) {
        span.mono { (name) @if device.draining { " · draining" } }
        b { (figure) }
        (bar(tone, percent))
        span { (bytes(device.capacity_bytes)) " · " (text::number(io.iops)) " IOPS" }
    } }
}

pub(super) async fn node(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let (all, loads) = tokio::join!(visit.nodes(), visit.device_loads());
    let all = all?;
    let loads = loads.unwrap_or_default();
    let name = visit.params.get("name");
    let node = find_node(&all, name)?;
    let tools = html! {
        (button(visit, "scrub", name))
        (button(visit, if node.maintenance_until_unix_ms.is_some() { "end-maintenance" } else { "maintain" }, name))
        (button(visit, if node.draining { "undrain-node" } else { "drain-node" }, name))
    };
    let (shown, pager) = paged(&visit.params, &node.devices, ROWS_MAX);
    let rows = html! { @for it in shown { tr {
        td { (device_link(&it.uuid)) } td.long.mono.dim { (it.path()) } td { (state(it.state())) }
        td.num { (bytes(it.used_bytes)) span.dim { " of " (bytes(it.capacity_bytes)) } }
        (load_cells(loads.get(&it.uuid).map(|it| text::combined_load(it.read, it.write))))
    } } };
    let headings = ["Device", "Path", "State", ">Used", ">IOPS", ">Bandwidth", ">Latency"];
    let details = html! { dl {
        @if let Some(ms) = node.heard_ms_ago { (fact("Last heartbeat", text::span(ms) + " ago")) }
        @if let Some(at) = node.maintenance_until_unix_ms { (fact("Maintenance ends", time(at))) }
        @if let Some(it) = node.devices.first() { (fact("Address", it.addresses.join(", "))) }
        @if visit.is_allowed("GetHost") {
            (fact("Host", html! { a href=(link("host", &[("name", name)])) { (location(node)[2]) } }))
        }
        (fact("Version", &node.version))
        (fact("Credential", &node.principal))
        (fact("Labels", html! { @for (key, value) in &node.labels { span.tag { (key) "=" (value) } } }))
    } };
    let body = html! {
        (heading(name, html! { (node_state(node)) " " (location_text(&location(node))) }, tools))
        (problems::about(visit, &Vec::from_iter(node.devices.iter().map(|it| it.uuid.as_str()).chain([name]))))
        (card("Devices", "", html! { (table(&headings, "This node has no devices.", rows)) (pager) }))
        div.columns { (card("Details", "", details)) }
    };
    Ok(Page::new("Devices", name, body))
}

pub(super) async fn device(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let all = visit.nodes().await?;
    let device = find_device(&all, visit.params.get("name"))?;
    let (history, loads) = tokio::join!(visit.history("", &device.uuid), visit.device_loads());
    let short = format!("{:.8}", device.uuid);
    let title = format!("Device {short}");
    let about = html! {
        (state(device.state())) " " @if device.draining { (badge("calm", "draining")) " " }
        (named("node", &device.node)) " " span.mono { (device.path()) }
    };
    let tools = html! { @if is_present(device) {
        (button(visit, "locate-device", &short))
        (button(visit, "set-device", &short))
        (button(visit, if device.draining { "undrain-device" } else { "drain-device" }, &short))
        @if device.groups == 0 { (button(visit, "remove-device", &short)) }
    } };
    let body = html! {
        (heading(&title, about, tools))
        (problems::about(visit, &[&device.uuid]))
        (charts(&visit.params, &history))
        div.columns {
            (card("Load by volume", "", loads.map_or_else(|why| failure(&why), |it| users(it.get(&device.uuid)))))
            (card("Details", "", details(device)))
        }
    };
    Ok(Page::new("Devices", &title, body))
}

fn users(load: Option<&DeviceLoad>) -> Html {
    let Some(load) = load else {
        return html! { p.empty { "No I/O on this device at the moment." } };
    };
    let row = |who: Html, percent: u32| {
        html! {
            tr { td { (who) } td.gauge { (bar("", percent.into())) } td.num { (percent) " %" } }
        }
    };
    let rows = html! {
        @for it in &load.volumes { (row(named("volume", &it.volume), it.percent)) }
        (row(html! { "Rebuilds and replica moves" }, load.repair_percent))
    };
    html! {
        (table(&["Source", "", ">Share"], "", rows)) p.note { "Average queue wait: " (text::latency(load.queue_us)) }
    }
}

fn details(device: &Device) -> Html {
    let replacement = format!(
        "To replace the disk, run `cairn device replace {:.8} PATH` on its host.",
        device.uuid
    );
    html! { dl {
        (fact("Error", prose(device.error())))
        (fact("Used", format!("{} of {}", bytes(device.used_bytes), bytes(device.capacity_bytes))))
        @if let Some(it) = &device.compression { (fact("Data", prose(&it.summary()))) }
        (fact("Replicas", device.groups))
        (fact("Medium", device.medium()))
        (fact("Model", device.model()))
        (fact("Serial number", device.serial()))
        @if device.disks.is_empty() { (fact("Disk health", "unknown")) }
        @for it in &device.disks { (fact("Disk health", prose(&it.summary()))) }
        (fact("I/O engine", device.io_engine()))
        @for (title, summary) in device.performance.iter().flat_map(|it| it.summaries()) {
            (fact(&format!("Disk {title}"), summary))
        }
        (fact("Weight", device.weight))
        (fact(
            "Reserved IOPS",
            format!("{} of {}", text::number(device.floor_iops), text::number(device.floor_iops_max)),
        ))
        @if let Some(it) = &device.memory {
            (fact("Index memory", format!("{} of {}", bytes(it.used_bytes), bytes(it.limit_bytes))))
        }
        @if let Some(it) = &device.scrub {
            (fact("Last scrub", it.finished_unix_ms.map_or(html! { "never" }, time)))
            (fact("Damaged blocks", it.damaged_blocks))
        }
        (fact("UUID", html! { span.mono { (device.uuid) } }))
    } p.note { (prose(&replacement)) } }
}
