//! The parts that pages are made of. The content security policy allows no inline style, so bars are SVG.

use std::fmt::Debug;

use cairn_api::admin::{Health, IoLoad, State};
use cairn_ops::Failure;
use cairn_proto::units::utc;
use maud::{Markup, Render, html};

use crate::params::{Params, link};
use crate::text;

pub(crate) fn card(title: &str, aside: impl Render, body: Markup) -> Markup {
    html! { section.card { header { h2 { (title) } div.aside { (aside) } } (body) } }
}

pub(crate) fn heading(title: &str, about: impl Render, tools: impl Render) -> Markup {
    html! { header.heading { div { h1 { (title) } p { (about) } } div.tools { (tools) } } }
}

/// A table, or the words `none` if it has no rows. A heading that begins with `>` stands on the right.
pub(crate) fn table(headings: &[&str], none: &str, rows: Markup) -> Markup {
    html! {
        @if rows.0.is_empty() { p.empty { (prose(none)) } } @else {
            div.scroll { table {
                thead { tr { @for it in headings { th.num[it.starts_with('>')] { (it.trim_start_matches('>')) } } } }
                tbody { (rows) }
            } }
        }
    }
}

/// A line of a `dl`. It is left out if it has no value.
pub(crate) fn fact(name: &str, value: impl Render) -> Markup {
    let value = value.render();
    html! { @if !value.0.is_empty() { div { dt { (name) } dd { (value) } } } }
}

/// A message of the cluster. What stands between backticks is code.
pub(crate) fn prose(message: &str) -> Markup {
    html! { @for (index, part) in message.split('`').enumerate() {
        @if index % 2 == 1 { code { (part) } } @else { (part) }
    } }
}

pub(crate) fn failure(failure: &Failure) -> Markup {
    html! { div.empty { p { (prose(&failure.what)) } @if let Some(hint) = &failure.hint { p { (prose(hint)) } } } }
}

/// `tone` is `good`, `warn`, `bad` or `calm`.
pub(crate) fn badge(tone: &str, words: &str) -> Markup {
    html! { span class={ "badge " (tone) } { (words) } }
}

/// The name of a variant of one word.
pub(crate) fn word(variant: impl Debug) -> String {
    format!("{variant:?}").to_lowercase()
}

pub(crate) fn state(state: State) -> Markup {
    let tone = match state {
        State::Up => "good",
        State::Down | State::Failed => "bad",
        _ => "calm",
    };
    badge(tone, &word(state))
}

pub(crate) fn health(health: Health) -> Markup {
    let tone = match health {
        Health::Healthy => "good",
        Health::Degraded => "warn",
        Health::Unavailable => "bad",
        _ => "calm",
    };
    badge(tone, &word(health))
}

pub(crate) fn bar(tone: &str, percent: u64) -> Markup {
    html! { svg class={ "bar " (tone) } aria-hidden="true" { rect width={ (percent.min(100)) "%" } height="100%" {} } }
}

/// The tone of something that is so full.
pub(crate) fn fullness(percent: u64) -> &'static str {
    match percent {
        0..80 => "",
        80..95 => "warn",
        _ => "bad",
    }
}

pub(crate) fn time(unix_ms: u64) -> Markup {
    html! { span.time title=(utc(unix_ms)) { (text::relative(unix_ms)) } }
}

/// A link to the page of a volume or a node.
pub(crate) fn named(page: &str, name: &str) -> Markup {
    html! { a.name href=(link(page, &[("name", name)])) { (name) } }
}

pub(crate) fn device_link(uuid: &str) -> Markup {
    html! { a.name.mono href=(link("device", &[("name", uuid)])) { (format!("{uuid:.8}")) } }
}

/// The cells for IOPS, bandwidth and latency.
pub(crate) fn load_cells(load: Option<IoLoad>) -> Markup {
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

/// Links that set `key` to one of the labels, in lower case. The first is the default.
pub(crate) fn switch(params: &Params, title: &str, key: &str, labels: &[&str]) -> Markup {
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

/// A field that sets `q`, and keeps the value of `kept`.
pub(crate) fn search(params: &Params, label: &str, kept: &str) -> Markup {
    html! { form.search role="search" {
        input type="search" name="q" value=(params.get("q")) placeholder=(label) aria-label=(label);
        @if !params.get(kept).is_empty() { input type="hidden" name=(kept) value=(params.get(kept)); }
    } }
}

/// The items of the page that was asked for, and the links to its neighbours.
pub(crate) fn paged<'a, T>(params: &Params, items: &'a [T], size: usize) -> (&'a [T], Markup) {
    let pages = items.len().div_ceil(size).max(1);
    let page = params.get("page").parse::<usize>().unwrap_or(1).clamp(1, pages);
    let (start, end) = ((page - 1) * size, items.len().min(page * size));
    let number = |value: usize| text::number(value as u64);
    let links = html! { @if pages > 1 { nav.pager aria-label="Pages" {
        span { (number(start + 1)) " to " (number(end)) " of " (number(items.len())) }
        @if page > 1 { a.button href=(params.with("page", &(page - 1).to_string())) { "Previous" } }
        @if page < pages { a.button href=(params.with("page", &(page + 1).to_string())) { "Next" } }
    } } };
    (&items[start..end], links)
}

/// Says how many of `all` a list has left out.
pub(crate) fn rest(all: usize, shown: usize) -> Markup {
    html! { @if all > shown { p.note { "and " (text::number((all - shown) as u64)) " more" } } }
}
