//! The card on a volume's page that lists its NVMe hosts and their paths.

use cairn_api::admin::{NvmeHost, NvmeTarget, Volume};
use maud::{Html, html};

use crate::actions::{button, button_with};
use crate::cache::PageContext;
use crate::widgets::*;

/// Renders the card, unless another kind of guest uses the volume. The cluster bounds the number of hosts and paths.
pub(super) fn of_volume(visit: &PageContext<'_>, volume: &Volume) -> Html {
    let body = match &volume.nvme {
        Some(target) => details(visit, &volume.name, target),
        None if volume.guest.is_some() => return html! {},
        None => html! { p.empty { (prose("No hosts. Add one with `cairn volume allow`.")) } },
    };
    card("NVMe over TCP", button(visit, "allow-host", &volume.name), body)
}

fn details(visit: &PageContext<'_>, volume: &str, target: &NvmeTarget) -> Html {
    let paths = html! { @for it in &target.paths { tr {
        td { (it.export) @if it.serving { " " span.tag { "serving" } } }
        td.mono { (it.address) }
        td.num { (state(it.state())) }
    } } };
    let hosts = html! { @for it in &target.hosts { (host_row(visit, volume, it)) } };
    html! {
        dl { (fact("Subsystem NQN", &target.subsystem_nqn)) (fact("UUID", &target.uuid)) }
        (table(&["Path", "Address", ">State"], "No export serves NVMe for this volume.", paths))
        (table(&["Host", ">State"], "", hosts))
    }
}

fn host_row(visit: &PageContext<'_>, volume: &str, host: &NvmeHost) -> Html {
    let tone = if host.denied || host.unconfirmed {
        "warn"
    } else {
        "good"
    };
    html! { tr {
        td.long {
            p.mono { (host.nqn) }
            p.dim { (host.access_summary()) @if let Some(family) = &host.family { "; family " (family) } }
            p.dim {
                @if host.connected.is_empty() { "not connected" } @else { "connected to " (host.connected.join(", ")) }
            }
        }
        td.num {
            (badge(tone, host.state_summary()))
            @if !host.denied { " " (button_with(visit, "deny-host", "Deny", volume, &[("nqn", &host.nqn)])) }
        }
    } }
}
