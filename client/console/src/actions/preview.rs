//! Shows in a form the present state of its subjects, and what would become unavailable without them.

use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Html, html};

use super::catalog::Preview;
use crate::cache::PageContext;
use crate::limits::{GLANCE_MAX, LONG_WAIT};
use crate::pages::{find_device, find_node, mirror_facts, not_found, tenant_facts};
use crate::text;
use crate::widgets::*;

pub(super) async fn card_of(visit: &PageContext<'_>, kind: Preview, subjects: &[&str]) -> Html {
    let on = subjects.first().copied().unwrap_or_default();
    let body = match kind {
        _ if subjects.len() > 1 => selection(visit, subjects).await,
        Preview::None => return html! {},
        Preview::Volume => volume(visit, on).await.map(|facts| html! { dl { (facts) } }),
        Preview::Snapshot => snapshot(visit, on).await,
        Preview::Tenant => tenant(visit, on).await,
        Preview::Node | Preview::Device => stop(visit, kind, on).await,
        Preview::Host => host(visit, on).await,
        Preview::Mirror => visit.mirror(on).await.map(|it| mirror_facts(&it)),
    };
    let title = match kind {
        Preview::Node | Preview::Device | Preview::Host => "Impact of this action",
        _ => "Present state",
    };
    card(title, "", body.unwrap_or_else(|why| failure(&why)))
}

async fn selection(visit: &PageContext<'_>, names: &[&str]) -> Result<Html, Failure> {
    let all = visit.volumes("").await?;
    let rows = html! { @for name in names { tr {
        td { b { (name) } }
        @if let Some(it) = all.rows.iter().find(|it| it.name == *name) {
            td { (it.guest.as_deref().unwrap_or(text::DASH)) }
            td.num { (it.replicas) }
            td.num { (it.used_bytes.map_or(text::DASH.to_string(), text::bytes)) }
        } @else { td.dim colspan="3" { "unknown" } }
    } } };
    Ok(table(&["Volume", "VM", ">Replicas", ">Data"], "", rows))
}

async fn volume(visit: &PageContext<'_>, name: &str) -> Result<Html, Failure> {
    let volume = visit.volume(name).await?;
    Ok(html! {
        (fact("Attached by", volume.attachment.as_ref().map_or("no client", |it| it.address.as_str())))
        (fact("Guest", prose(volume.guest.as_ref().map_or("none", |it| it.description.as_str()))))
        @if let Some(target) = &volume.nvme { (fact("Allowed", target.hosts_summary())) }
        (fact("Replicas", format!("{}, write quorum {}", volume.replicas, volume.write_quorum)))
        (fact("Data", volume.used_bytes.map(text::bytes).unwrap_or_default()))
    })
}

async fn snapshot(visit: &PageContext<'_>, on: &str) -> Result<Html, Failure> {
    let (volume_name, name) = on.split_once('@').ok_or_else(|| not_found("snapshot", on))?;
    let all = visit.snapshots(volume_name).await?;
    let found = all.snapshots.iter().find(|it| it.name == name);
    let snapshot = found.ok_or_else(|| not_found("snapshot", on))?;
    let volume_facts = volume(visit, volume_name).await?;
    Ok(html! { dl {
        (fact("Snapshot taken", time(snapshot.taken_unix_ms)))
        (fact("Clones of the snapshot", snapshot.clones))
        (fact("Space that only the snapshot uses", snapshot.exclusive_bytes.map(text::bytes).unwrap_or_default()))
        @if let Some(ms) = snapshot.locked_until_unix_ms { (fact("Lock ends", time(ms))) }
        (volume_facts)
    } })
}

async fn tenant(visit: &PageContext<'_>, name: &str) -> Result<Html, Failure> {
    let all = visit.tenants().await?;
    let found = all.tenants.iter().find(|it| it.name == name);
    found.map(tenant_facts).ok_or_else(|| not_found("tenant", name))
}

async fn host(visit: &PageContext<'_>, name: &str) -> Result<Html, Failure> {
    let host = visit.host(name).await?;
    let nodes = visit.nodes().await?;
    let own = host.services.iter().filter(|it| it.kind == "node");
    let request = ExplainStopRequest {
        node_ids: own
            .filter_map(|it| Some(find_node(&nodes, &it.name).ok()?.id))
            .collect(),
        ..Default::default()
    };
    let has_nodes = !request.node_ids.is_empty();
    let impact = if has_nodes {
        explain_stop(visit, request).await?
    } else {
        html! {}
    };
    let names = host
        .guests
        .iter()
        .map(|it| it.guest.as_deref().map_or(it.volume.as_str(), text::vm_name));
    let guests = VolumeNames {
        count: host.volume_count,
        names: names.map(str::to_string).collect(),
    };
    Ok(html! { dl {
        (impact)
        @if !has_nodes { (fact("Guests on this host", affected("warn", Some(guests)))) }
        (fact("Replicas on this host", text::number(host.replicas)))
        (fact("Credentials", Vec::from_iter(host.credentials.iter().map(|it| it.name.as_str())).join(", ")))
        @if host.has_cluster_key { (fact("Cluster key", "on this host: it must be replaced after a removal")) }
    } })
}

async fn stop(visit: &PageContext<'_>, kind: Preview, on: &str) -> Result<Html, Failure> {
    let nodes = visit.nodes().await?;
    let mut request = ExplainStopRequest::default();
    match kind {
        Preview::Device => request.device = Some(find_device(&nodes, on)?.uuid.clone()),
        _ => request.node_ids = vec![find_node(&nodes, on)?.id],
    }
    let impact = explain_stop(visit, request).await?;
    Ok(html! { dl { (impact) } })
}

async fn explain_stop(visit: &PageContext<'_>, request: ExplainStopRequest) -> Result<Html, Failure> {
    // Bypass the cache: an operator may power off a host based on this response.
    let meta = visit.console.config.meta.clone().with_deadline(LONG_WAIT);
    let response = meta.explain_stop(request).await;
    let response =
        response.map_err(|error| Failure::of_meta("determine the impact of this action", &meta.endpoints(), &error))?;
    let names = response
        .guests
        .iter()
        .map(|it| it.guest.as_ref().unwrap_or(&it.volume).clone())
        .collect();
    Ok(html! {
        (fact("Volumes that would become unavailable", affected("bad", response.stopped)))
        (fact("Volumes left with one replica", affected("warn", response.one_replica_left)))
        (fact("Guests on the same host", affected("warn", Some(VolumeNames { count: response.guest_count, names }))))
        @if response.metadata_stops { (fact("Metadata servers", badge("bad", "quorum is lost without this host"))) }
        (fact("In maintenance (also counted as down)", response.in_maintenance.join(", ")))
        @if response.some_unknown {
            (fact("Unknown", "devices that have not yet reported to the new leader are counted as down"))
        }
    })
}

fn affected(tone: &str, some: Option<VolumeNames>) -> Html {
    let VolumeNames { count, mut names } = some.unwrap_or_default();
    names.truncate(GLANCE_MAX);
    html! { @if count == 0 { (badge("good", "none")) } @else {
        (badge(tone, &text::number(count))) " " (names.join(", ")) @if count > names.len() as u64 { " …" }
    } }
}
