//! Renders the button and the form of a console action.

use cairn_ops::Failure;
use maud::{Html, html};

use super::catalog::{Bulk, CONSENT, Danger, Field, selection_name};
use super::menus::{self, Menu};
use super::{Action, command_line, destination, preview};
use crate::cache::PageContext;
use crate::layout::Page;
use crate::pages::setting_help;
use crate::params::link;
use crate::widgets::*;

/// The actions on the selection in the list of volumes, in the order of their buttons.
const BULK_ACTIONS: [&str; 7] = ["snapshot", "back-up", "limit", "label", "profile", "replicas", "delete"];

fn named_action(id: &str) -> &'static Action {
    Action::find(id).expect("pages name only actions of the catalog")
}

/// Renders the button that opens the form of the action `id` for the object named `on` (such as a volume or node).
/// Renders nothing if the roles of the console's credential do not allow the action.
pub(crate) fn button(visit: &PageContext<'_>, id: &str, on: &str) -> Html {
    button_with(visit, id, named_action(id).label, on, &[])
}

/// Like [`button`], but with its own `label`, and with initial `values` for the fields of the form.
pub(crate) fn button_with(visit: &PageContext<'_>, id: &str, label: &str, on: &str, values: &[(&str, &str)]) -> Html {
    let action = named_action(id);
    let address = link("do", &[&[("what", id), ("on", on)][..], values].concat());
    html! { @if visit.is_allowed(action.call) {
        a.button.primary[id.starts_with("create")].danger[action.danger != Danger::None] href=(address) { (label) }
    } }
}

/// Renders the submit buttons of a form whose checkboxes `on` select volumes. Empty if the roles allow none.
pub(crate) fn bulk_buttons(visit: &PageContext<'_>) -> Html {
    let actions = BULK_ACTIONS.into_iter().map(named_action);
    html! { @for it in actions.filter(|it| it.bulk != Bulk::Refused && visit.is_allowed(it.call)) {
        button.danger[it.danger != Danger::None] name="what" value=(it.id) { (it.label) }
    } }
}

pub(crate) async fn page(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let action = Action::find(visit.params.get("what"))?;
    visit.require(action.call)?;
    let subjects = action.subjects(&visit.params)?;
    Ok(render(visit, action, &subjects, html! {}, false).await)
}

/// Renders the form of `action`, with the `banners` of an earlier attempt above it. `has_question` says that
/// the attempt has asked for a confirmation.
pub(super) async fn render(
    visit: &PageContext<'_>,
    action: &Action,
    subjects: &[&str],
    banners: Html,
    has_question: bool,
) -> Page {
    let sent = &visit.params;
    let name = selection_name(subjects);
    let title = format!("{} {name}", action.label);
    // The browser script re-fetches the form on every keystroke only to update the displayed command.
    let needs_queries = sent.get("typing").is_empty();
    let state = match needs_queries {
        true => preview::card_of(visit, action.preview, subjects).await,
        false => html! {},
    };
    let mut fields = Vec::new();
    for it in action.used_fields().filter(|it| has_question || **it != CONSENT) {
        let menu = match needs_queries && !it.1.is_empty() {
            true => menus::of_field(visit, action, it.0).await,
            false => None,
        };
        fields.push(field(action, it, sent.get(it.0), menu, fields.is_empty()));
    }
    let value = |key: &str| match sent.get(key) {
        "" if action.needs(key) => key.to_uppercase(),
        value => value.to_string(),
    };
    let batches = action.batches(subjects).into_iter();
    let commands = Vec::from_iter(batches.map(|batch| command_line(&action.expand(batch, value))));
    let about = html! {
        @if action.id == "setting" { (prose(setting_help(&name))) " " }
        (prose(action.about))
    };
    let body = html! { div.narrow {
        (heading(&title, about, ""))
        (banners)
        (state)
        form.card id="form" method="post" action="do" autocomplete="off" spellcheck="false" {
            input type="hidden" name="what" value=(action.id);
            @for subject in subjects { input type="hidden" name="on" value=(subject); }
            @for it in &fields { (it) }
            @if action.danger == Danger::High { label.field {
                span { "Type " code { (name) } " to confirm" }
                input name="confirm" required autofocus[fields.is_empty()];
            } }
            div.field.wide { "Equivalent command" pre id="command" { (commands.join("\n")) } }
            div.tools.wide {
                button.primary.danger[action.danger != Danger::None] { (action.label) }
                a.button href=(destination(action, subjects, "", "")) { "Cancel" }
            }
        }
    } };
    Page {
        is_live: false,
        ..Page::new("", &title, body)
    }
}

fn field(action: &Action, (key, label, example): &Field, value: &str, menu: Option<Menu>, is_first: bool) -> Html {
    let is_required = action.needs(key);
    html! {
        @if label.is_empty() { input type="hidden" name=(key) value=(value); }
        @else if action.is_flag(key) {
            label.check.wide { input type="checkbox" name=(key) checked[!value.is_empty()]; (label) }
        } @else {
            label.field {
                span { (label) @if !is_required { small { "optional" } } }
                @if let Some(menu) = menu {
                    select name=(key) required[is_required] autofocus[is_first] { (options(&menu, value, is_required)) }
                } @else {
                    input name=(key) value=(value) placeholder=(example) required[is_required] autofocus[is_first];
                }
            }
        }
    }
}

fn options(menu: &Menu, value: &str, is_required: bool) -> Html {
    let is_unlisted = !value.is_empty() && !menu.choices.iter().any(|it| it == value);
    html! {
        option value="" {
            @if !is_required { (menu.default) } @else if menu.choices.is_empty() { "none exists" } @else { "choose…" }
        }
        // The present value stays a choice. Otherwise an edit of another field would silently replace it.
        @if is_unlisted { option value=(value) selected { (value) } }
        @for it in &menu.choices { option value=(it) selected[it == value] { (it) } }
    }
}
