//! Pages for cluster problems, the causes of slow volumes, and the runbook.

use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Html, html};

use super::{find_device, find_node, not_found, repairs};
use crate::actions::button;
use crate::cache::{PageContext, QueryResult};
use crate::guide;
use crate::layout::Page;
use crate::limits::{GLANCE_MAX, ROWS_MAX};
use crate::params::link;
use crate::widgets::*;

fn severity(problem: &Problem) -> Html {
    match problem.severity() {
        _ if problem.mute.is_some() => badge("calm", "muted"),
        Severity::Critical => badge("bad", "critical"),
        Severity::Warning => badge("warn", "warning"),
        _ => badge("calm", "notice"),
    }
}

fn mute_note(problem: &Problem) -> Html {
    html! {
        @if let Some(mute) = &problem.mute {
            p.dim { "Muted by " (mute.by) ": " (mute.why) ". The mute expires " (time(mute.until_unix_ms)) "." }
        }
    }
}

pub(super) fn list(problems: &[Problem], most: usize) -> Html {
    html! {
        ul.findings { @for it in problems.iter().take(most) { li {
            (severity(it))
            div {
                b { (it.code) } @if let Some(since) = it.since_unix_ms { (time(since)) }
                (cause(&it.message))
                (mute_note(it))
            }
            a.button href=(link("problem", &[("code", &it.code), ("subject", &it.subject)])) { "What to do" }
        } } }
        (rest(problems.len(), most))
    }
}

/// Renders a panel with the cluster's health problems and notices that concern one of `subjects`, such as node names or
/// device UUIDs.
pub(super) fn about(visit: &PageContext<'_>, subjects: &[&str]) -> Html {
    let all = visit.status.iter().flat_map(|it| it.problems.iter().chain(&it.notices));
    let own = Vec::from_iter(all.filter(|it| subjects.contains(&it.subject.as_str())).cloned());
    html! { div.stack { @if !own.is_empty() { (card("Problems", "", list(&own, ROWS_MAX))) } } }
}

/// Returns whether `volume` is slowed by anything other than its own QoS limit.
pub(super) fn is_hindered(volume: &SlowVolume) -> bool {
    volume.causes.iter().any(|it| it.kind() != SlowCauseKind::Limit)
}

pub(super) fn slow_volume(volume: &SlowVolume) -> Html {
    let details = html! {
        @for (index, it) in volume.causes.iter().take(GLANCE_MAX).enumerate() { p {
            @if index > 0 { (prose(&it.message)) " " }
            @if let Some(name) = &it.neighbour { a href=(link("volume", &[("name", name)])) { "Open " (name) } }
            @else if let Some(uuid) = &it.device { a href=(link("device", &[("name", uuid)])) { "Open device" } }
        } }
        p { (prose(&volume.message)) }
    };
    html! { li {
        @if is_hindered(volume) { (badge("warn", "slow")) } @else { (badge("calm", "limited")) }
        div {
            @if let Some(load) = &volume.load { (named("volume", &load.volume)) }
            @if let Some(first) = volume.causes.first() { (cause_with(&first.message, details)) }
            @else { (cause(&volume.message)) }
        }
    } }
}

pub(super) fn slow_volumes(slow: &QueryResult<SlowExplanation>, most: usize) -> Html {
    let volumes = slow.as_ref().map_or(&[][..], |it| &it.volumes[..]);
    let body = html! {
        ul.findings { @for it in volumes.iter().take(most) { (slow_volume(it)) } } (rest(volumes.len(), most))
    };
    html! {
        @if !volumes.is_empty() { (card("Slow volumes", html! { a href="guide?name=slow" { "What to do" } }, body)) }
    }
}

pub(super) async fn all(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let status = visit.status.clone()?;
    let (slow, heal) = tokio::join!(visit.explain_slow(""), visit.explain_heal(""));
    let all = [&status.problems[..], &status.notices[..]].concat();
    let (shown, pager) = paged(&visit.params, &all, ROWS_MAX);
    let body = html! {
        (heading("Problems", "Most urgent first. Each problem links to its section of the runbook.", ""))
        section.card {
            @if all.is_empty() { p.empty { "No problems reported." } }
            (list(shown, ROWS_MAX))
            (pager)
        }
        (slow_volumes(&slow, ROWS_MAX))
        (repairs::reasons(&heal))
    };
    Ok(Page::new("Problems", "Problems", body))
}

/// Renders the page for one health problem, with the matching section of the troubleshooting runbook. Works even if no
/// metadata server is reachable.
pub(super) async fn one(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let code = visit.params.get("code");
    let subject = visit.params.get("subject");
    let (nodes, heal) = tokio::join!(visit.nodes(), visit.explain_heal(""));
    let mut all = visit.status.iter().flat_map(|it| it.problems.iter().chain(&it.notices));
    let problem = all.find(|it| it.code == code && (subject.is_empty() || it.subject == subject));
    let subject = problem.map_or(subject, |it| &it.subject);
    let section = guide::section(code, subject).ok_or_else(|| not_found("runbook section", code))?;
    let section = html! {
        article.guide { (section) }
        @if let Some(note) = &visit.console.config.runbook_note { p.note { (prose(note)) } }
    };
    let selector = |subject: &str| {
        if subject.is_empty() {
            code.to_string()
        } else {
            format!("{code}:{subject}")
        }
    };
    let nodes = nodes.unwrap_or_default();
    let kind = find_node(&nodes, subject)
        .map(|_| "node")
        .or(find_device(&nodes, subject).map(|_| "device"));
    let tools = html! {
        @if let Ok(kind) = kind { a.button href=(link(kind, &[("name", subject)])) { "Open the " (kind) } }
        @if code.starts_with("mirror-") && !subject.is_empty() {
            a.button href=(link("mirror", &[("name", subject)])) { "Open the mirror" }
        }
        @if let Some(problem) = problem {
            @if code == cairn_api::ProblemCode::GuestErrors.as_str() && !subject.is_empty() {
                (button(visit, "acknowledge", subject))
            }
            @if code == cairn_api::ProblemCode::FewReplicas.as_str() && !subject.is_empty() {
                (button(visit, "replicas", subject))
            }
            @if let Some(mute) = &problem.mute { (button(visit, "unmute", &selector(&mute.subject))) }
            @else { (button(visit, "mute", &selector(subject))) }
        }
    };
    let about = html! { @if let Some(since) = problem.and_then(|it| it.since_unix_ms) { "Started " (time(since)) } };
    let body = html! {
        (heading(code, about, tools))
        div.stack {
            @if let Some(it) = problem {
                ul.card.findings { li { (severity(it)) div { p { (prose(&it.message)) } (mute_note(it)) } } }
            } @else if visit.outage.is_none() { p.banner.good { "This problem is not currently reported." } }
        }
        (card("Runbook", html! { a href={ "guide#" (code) } { "All sections" } }, section))
        (repairs::reasons(&heal))
    };
    Ok(Page::new("Problems", code, body))
}

pub(super) fn runbook(visit: &PageContext<'_>) -> Page {
    let (name, page) = guide::find(visit.params.get("name"));
    let body = html! { div.book {
        article.card.guide { (guide::render(name, page, "")) }
        nav aria-label="Guide" { @for (other, page) in guide::PAGES {
            a href={ "guide?name=" (other) } aria-current=[(*other == name).then_some("page")] { (guide::title(page)) }
        } }
    } };
    Page {
        is_live: false,
        ..Page::new("Runbook", guide::title(page), body)
    }
}
