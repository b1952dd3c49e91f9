//! Reusable HTML components for the pages. Bars are drawn as SVG, because the content security policy forbids inline
//! styles.

use std::fmt::Debug;

use cairn_api::admin::{Health, IoLoad, State};
use cairn_ops::Failure;
use cairn_proto::units::utc;
use maud::{Html, ToHtml, html};

use crate::params::{Params, link};
use crate::text;

pub(crate) fn card(title: &str, aside: impl ToHtml, body: Html) -> Html {
    html! { section.card { header { h2 { (title) } div.aside { (aside) } } (body) } }
}

pub(crate) fn heading(title: &str, about: impl ToHtml, tools: impl ToHtml) -> Html {
    html! { header.heading { div { h1 { (title) } p { (about) } } div.tools { (tools) } } }
}

/// Whether `fragment` renders as nothing.
pub(crate) fn is_empty(fragment: &Html) -> bool {
    fragment.clone().into_string().is_empty()
}

/// Renders a table, or the message `none` if `rows` is empty. A heading that starts with `>` is right-aligned.
pub(crate) fn table(headings: &[&str], none: &str, rows: Html) -> Html {
    html! {
        @if is_empty(&rows) { p.empty { (prose(none)) } } @else {
            div.scroll { table {
                thead { tr { @for it in headings { th.num[it.starts_with('>')] { (it.trim_start_matches('>')) } } } }
                tbody { (rows) }
            } }
        }
    }
}

/// Renders a name/value entry of an HTML `dl` list, or nothing if `value` is empty.
pub(crate) fn fact(name: &str, value: impl ToHtml) -> Html {
    let value = value.to_html();
    html! { @if !is_empty(&value) { div { dt { (name) } dd { (value) } } } }
}

/// Renders a text message as HTML, with text between backticks formatted as code.
pub(crate) fn prose(message: &str) -> Html {
    html! { @for (index, part) in message.split('`').enumerate() {
        @if index % 2 == 1 { code { (part) } } @else { (part) }
    } }
}

/// Renders a cause as one line. The rest of the message is shown on demand.
pub(crate) fn cause(message: &str) -> Html {
    cause_with(message, html! {})
}

/// Like [`cause`], with further `details` below the message.
pub(crate) fn cause_with(message: &str, details: Html) -> Html {
    let headline = text::headline(message);
    let rest = &message[headline.len()..];
    // A sentence that had to be cut is repeated in full.
    let rest = rest.strip_prefix(['.', '\n']).unwrap_or(message);
    html! {
        @if headline == message && is_empty(&details) { p { (prose(message)) } } @else {
            details.cause {
                summary { span { (prose(headline)) } }
                @if headline != message { p { (prose(rest)) } }
                (details)
            }
        }
    }
}

pub(crate) fn failure(failure: &Failure) -> Html {
    html! { div.empty { p { (prose(&failure.message)) } @if let Some(hint) = &failure.hint { p { (prose(hint)) } } } }
}

/// Renders a coloured status badge labelled `text`. `tone` is the CSS class that selects the colour: `good`, `warn`,
/// `bad` or `calm` (neutral).
pub(crate) fn badge(tone: &str, text: &str) -> Html {
    html! { span class={ "badge " (tone) } { (text) } }
}

/// Returns the lowercase name of an enum variant. Intended for single-word variant names.
pub(crate) fn word(variant: impl Debug) -> String {
    format!("{variant:?}").to_lowercase()
}

pub(crate) fn state(state: State) -> Html {
    let tone = match state {
        State::Up => "good",
        State::Down | State::Failed => "bad",
        _ => "calm",
    };
    badge(tone, &word(state))
}

pub(crate) fn health(health: Health) -> Html {
    let tone = match health {
        Health::Healthy => "good",
        Health::Degraded => "warn",
        Health::Unavailable => "bad",
        _ => "calm",
    };
    badge(tone, &word(health))
}

pub(crate) fn bar(tone: &str, percent: u64) -> Html {
    html! { svg class={ "bar " (tone) } aria-hidden="true" { rect width={ (percent.min(100)) "%" } height="100%" {} } }
}

/// Returns the colour class for a space usage of `percent`: none below 80, `warn` below 95, otherwise `bad`.
pub(crate) fn fullness(percent: u64) -> &'static str {
    match percent {
        0..80 => "",
        80..95 => "warn",
        _ => "bad",
    }
}

pub(crate) fn time(unix_ms: u64) -> Html {
    html! { span.time title=(utc(unix_ms)) { (text::relative(unix_ms)) } }
}

/// Renders a link to the detail page of the volume, node or host `name`. `page` is `volume`, `node` or `host`.
pub(crate) fn named(page: &str, name: &str) -> Html {
    html! { a.name href=(link(page, &[("name", name)])) { (name) } }
}

pub(crate) fn device_link(uuid: &str) -> Html {
    html! { a.name.mono href=(link("device", &[("name", uuid)])) { (format!("{uuid:.8}")) } }
}

/// Renders three table cells with the IOPS, bandwidth and latency of `load`, or dashes if it is `None`.
pub(crate) fn load_cells(load: Option<IoLoad>) -> Html {
    html! {
        @if let Some(it) = load {
            td.num { (text::number(it.iops)) }
            td.num { (text::bandwidth(it.bytes_per_second)) }
            td.num { (text::latency(it.mean_us)) }
        } @else {
            @for _ in 0..3 { td.num.dim { (text::DASH) } }
        }
    }
}

/// Renders a row of links, each of which sets the query parameter `key` to one of `labels` in lower case. The first
/// label is the default.
pub(crate) fn switch(params: &Params, title: &str, key: &str, labels: &[&str]) -> Html {
    let chosen = labels
        .iter()
        .position(|it| it.to_lowercase() == params.get(key))
        .unwrap_or(0);
    html! { nav.switch aria-label=(title) {
        span { (title) }
        @for (index, label) in labels.iter().enumerate() {
            a href=(params.with(key, &label.to_lowercase()))
                aria-current=[(index == chosen).then_some("true")] { (label) }
        }
    } }
}

/// Renders a search form that sets the query parameter `q` and preserves the parameters named in `kept`.
pub(crate) fn search(params: &Params, label: &str, kept: &[&str]) -> Html {
    html! { form.search role="search" {
        input type="search" name="q" value=(params.get("q")) placeholder=(label) aria-label=(label);
        @for key in kept.iter().filter(|key| !params.get(key).is_empty()) {
            input type="hidden" name=(key) value=(params.get(key));
        }
    } }
}

/// Paginates `items` with `size` items per page. Returns the items selected by the `page` parameter, and the
/// previous/next links.
pub(crate) fn paged<'a, T>(params: &Params, items: &'a [T], size: usize) -> (&'a [T], Html) {
    let pages = items.len().div_ceil(size).max(1);
    let page = params.get("page").parse::<usize>().unwrap_or(1).clamp(1, pages);
    let start = (page - 1) * size;
    let end = items.len().min(page * size);
    let number = |value: usize| text::number(value as u64);
    let links = html! { @if pages > 1 { nav.pager aria-label="Pages" {
        span { (number(start + 1)) " to " (number(end)) " of " (number(items.len())) }
        @if page > 1 { a.button href=(params.with("page", &(page - 1).to_string())) { "Previous" } }
        @if page < pages { a.button href=(params.with("page", &(page + 1).to_string())) { "Next" } }
    } } };
    (&items[start..end], links)
}

/// Renders "and N more" for a list that shows only `shown` of `all` items, or nothing if the list is complete.
pub(crate) fn rest(all: usize, shown: usize) -> Html {
    html! { @if all > shown { p.note { "and " (text::number((all - shown) as u64)) " more" } } }
}
