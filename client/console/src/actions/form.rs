//! Renders the button and the form of a console action.

use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Markup, html};

use super::catalog::Field;
use super::{Action, command_line};
use crate::cache::PageContext;
use crate::layout::Page;
use crate::limits::{GLANCE_MAX, LONG_WAIT};
use crate::pages::{find_device, find_node};
use crate::params::link;
use crate::text;
use crate::widgets::*;

/// Renders the button that opens the form of the action `id` for the object named `on` (such as a volume or node).
/// Renders nothing if the roles of the console's credential do not allow the action.
pub(crate) fn button(visit: &PageContext<'_>, id: &str, on: &str) -> Markup {
    let action = Action::find(id).expect("pages name only actions of the catalog");
    button_with(visit, id, action.label, on, &[])
}

/// Like [`button`], but with its own `label`, and with initial `values` for the fields of the form.
pub(crate) fn button_with(visit: &PageContext<'_>, id: &str, label: &str, on: &str, values: &[(&str, &str)]) -> Markup {
    let action = Action::find(id).expect("pages name only actions of the catalog");
    let address = link("do", &[&[("what", id), ("on", on)][..], values].concat());
    html! { @if visit.is_allowed(action.call) { a.button.action.primary[id == "create"] href=(address) { (label) } } }
}

pub(crate) async fn page(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let action = Action::find(visit.params.get("what"))?;
    visit.require(action.call)?;
    Ok(render(visit, action, None).await)
}

pub(super) async fn render(visit: &PageContext<'_>, action: &Action, refusal: Option<Failure>) -> Page {
    let sent = &visit.params;
    let on = visit.params.get("on");
    let title = format!("{} {on}", action.label);
    // The browser script re-fetches the form on every keystroke only to update the displayed command, so skip the
    // preview then.
    let preview = match action.is_dangerous && sent.get("typing").is_empty() {
        true => Some(preview(visit, action, on).await.unwrap_or_else(|why| failure(&why))),
        false => None,
    };
    let args = action.expand(|key| match sent.get(key) {
        "" if action.needs(key) => key.to_uppercase(),
        value => value.to_string(),
    });
    let back = if action.redirect_to == "volume" && on.is_empty() {
        "volumes".to_string()
    } else {
        link(action.redirect_to, &[("name", on.split('@').next().unwrap_or(on))])
    };
    let body = html! { div.narrow {
        (heading(&title, prose(action.about), ""))
        @if let Some(refusal) = refusal {
            div.banner.bad id="refusal" role="alert" { samp { (refusal.message) "\n" (refusal.hint.unwrap_or_default()) } }
        }
        @if let Some(preview) = preview { (card("Impact of this action", "", preview)) }
        form.card id="form" method="post" action="do" autocomplete="off" spellcheck="false" {
            input type="hidden" name="what" value=(action.id);
            input type="hidden" name="on" value=(on);
            @for (index, it) in action.used_fields().enumerate() { (field(action, it, sent.get(it.0), index == 0)) }
            @if action.is_dangerous { label.field {
                span { "Type " code { (on) } " to confirm" }
                input name="confirm" required autofocus[action.fields.is_empty()];
            } }
            div.field.wide { "Equivalent command" pre id="command" { (command_line(&args)) } }
            div.tools.wide {
                button.primary.danger[action.is_dangerous] { (action.label) } a.button href=(back) { "Cancel" }
            }
        }
    } };
    Page {
        is_live: false,
        ..Page::new("", &title, body)
    }
}

fn field(action: &Action, (key, label, example): &Field, value: &str, is_first: bool) -> Markup {
    html! {
        @if label.is_empty() { input type="hidden" name=(key) value=(value); }
        @else if action.is_flag(key) {
            label.check.wide { input type="checkbox" name=(key) checked[!value.is_empty()]; (label) }
        } @else {
            label.field {
                span { (label) @if !action.needs(key) { small { "optional" } } }
                input name=(key) value=(value) placeholder=(example) required[action.needs(key)] autofocus[is_first];
            }
        }
    }
}

async fn preview(visit: &PageContext<'_>, action: &Action, on: &str) -> Result<Markup, Failure> {
    let mut request = ExplainStopRequest::default();
    match action.redirect_to {
        "node" => request.node_ids = vec![find_node(&*visit.nodes().await?, on)?.id],
        "device" => request.device = Some(find_device(&*visit.nodes().await?, on)?.uuid.clone()),
        _ => {
            let volume = visit.volume(on).await?;
            return Ok(html! { dl {
                (fact("Attached by", volume.attachment.as_ref().map_or("no client", |it| it.address.as_str())))
                (fact("Guest", volume.guest.as_ref().map_or("none", |it| it.description.as_str())))
                (fact("Data", volume.used_bytes.map(text::bytes).unwrap_or_default()))
            } });
        }
    }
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
    Ok(html! { dl {
        (fact("Volumes that would become unavailable", affected("bad", response.stopped)))
        (fact("Volumes left with one replica", affected("warn", response.one_replica_left)))
        (fact("Guests on the same host", affected("warn", Some(VolumeNames { count: response.guest_count, names }))))
        @if response.metadata_stops { (fact("Metadata servers", badge("bad", "quorum is lost without this host"))) }
        (fact("In maintenance (also counted as down)", response.in_maintenance.join(", ")))
        @if response.some_unknown {
            (fact("Unknown", "devices that have not yet reported to the new leader are counted as down"))
        }
    } })
}

fn affected(tone: &str, some: Option<VolumeNames>) -> Markup {
    let VolumeNames { count, mut names } = some.unwrap_or_default();
    names.truncate(GLANCE_MAX);
    html! { @if count == 0 { (badge("good", "none")) } @else {
        (badge(tone, &text::number(count))) " " (names.join(", ")) @if count > names.len() as u64 { " …" }
    } }
}
