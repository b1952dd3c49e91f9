//! The frame around every console page: HTTP headers, navigation and banners. Also serves the static assets.

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{self, IntoResponse as _, Response};
use cairn_api::FreeText;
use cairn_ops::{Failure, FailureKind};
use maud::{DOCTYPE, Html, html};

use crate::cache::PageContext;
use crate::limits::LONG_WAIT;
use crate::{guide, text, widgets};

const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Navigation entries, as `(name, link, required admin API call, SVG path of the icon)`.
#[rustfmt::skip]
const SECTIONS: [(&str, &str, &str, &str); 14] = [
    ("Overview", "./", "GetStatus", "M2 2h5v7H2zM10 2h4v3h-4zM10 8h4v6h-4zM2 12h5v2H2z"),
    ("Problems", "problems", "GetStatus", "M8 2l6.5 12h-13zM8 7v2.5M8 11.7v.1"),
    ("Volumes", "volumes", "ListVolumes", "M3 4c0-3 10-3 10 0S3 7 3 4v8c0 3 10 3 10 0V4M3 8c0 3 10 3 10 0"),
    ("Backups", "backups", "ListJobs", "M2 2h12v4H2zM3 6v8h10V6M6.5 9h3"),
    ("Schedules", "schedules", "ListSchedules", "M2 3h12v11H2zM2 7h12M5 1.5v3M11 1.5v3"),
    ("Mirrors", "mirrors", "ListMirrors", "M2 5h12l-3-3M14 11H2l3 3"),
    ("Hosts", "hosts", "ListHosts", "M2 2h12v5H2zM2 9h12v5H2zM4.5 4.5h1M4.5 11.5h1"),
    ("Devices", "devices", "ListNodes", "M2 9l2-6h8l2 6v4H2zM2 9h12M10.5 11h1"),
    ("Exports", "exports", "ListExports", "M2 3h12v8H2zM8 11v3M5 14h6"),
    ("Tenants", "tenants", "ListTenants", "M8 2a3 3 0 100 6 3 3 0 000-6M2 14c1-5 11-5 12 0"),
    ("Events", "events", "ListEvents", "M8 2a6 6 0 100 12A6 6 0 008 2M8 5v3l2 2"),
    ("Notifications", "notifications", "ListReceivers", "M2 12h12l-2-3V6a4 4 0 00-8 0v3zM6.5 14.5h3"),
    ("Settings", "settings", "GetStatus", "M2 4.5h12M2 11.5h12M6 2.5v4M10 9.5v4"),
    ("Runbook", "guide", "GetStatus", "M8 4Q5 2 2 3v10q3-1 6 1 3-2 6-1V3q-3-1-6 1v10"),
];

/// The page-specific content of a response, which `render` wraps in the common layout.
pub(crate) struct Page {
    pub(crate) section: &'static str,
    pub(crate) title: String,
    pub(crate) body: Html,
    pub(crate) code: StatusCode,
    /// Whether the page refreshes itself periodically in the browser.
    pub(crate) is_live: bool,
}

impl Page {
    pub(crate) fn new(section: &'static str, title: &str, body: Html) -> Page {
        Page {
            section,
            title: title.to_string(),
            body,
            code: StatusCode::OK,
            is_live: true,
        }
    }

    pub(crate) fn failed(failure: Failure) -> Page {
        let (code, title) = match failure.kind {
            FailureKind::NotFound => (StatusCode::NOT_FOUND, "Not found"),
            FailureKind::Denied => (StatusCode::FORBIDDEN, "Permission denied"),
            FailureKind::Unreachable => (StatusCode::SERVICE_UNAVAILABLE, "No response from the cluster yet"),
            _ => (StatusCode::BAD_REQUEST, "Refused"),
        };
        let body = html! { (widgets::heading(title, "", "")) section.card { (widgets::failure(&failure)) } };
        Page {
            code,
            ..Page::new("", title, body)
        }
    }
}

pub(crate) fn render(visit: &PageContext<'_>, page: Page) -> Response {
    // Do not auto-reload pages with input fields: a reload would discard what the user has typed.
    let reloads = page.is_live && !page.body.clone().into_string().contains("<input");
    let body = html! { body data-live[page.is_live] {
        a.skip href="#main" { "Skip to content" }
        (sidebar(visit, &page))
        main id="main" .stale[visit.outage.is_some() && page.is_live] {
            div.banners {
                p.banner.bad id="lost" role="alert" hidden {}
                (unreachable_banner(visit))
                (visit.console.runner.outcome(visit.params.get("done")))
            }
            (page.body)
        }
    } };
    document(page.code, &page.title, reloads, body)
}

fn unreachable_banner(visit: &PageContext<'_>) -> Html {
    html! { @if visit.outage.as_ref().is_some_and(|it| it.kind != FailureKind::Denied) {
        div.banner.bad id="away" {
            b { "The metadata servers are not responding. " }
            @if visit.status.is_ok() {
                "Showing cached data from " (text::span(visit.age().as_millis() as u64)) " ago. "
            }
            a href="problem?code=no-leader" { "What to do" }
            p.dim {
                "No leader is responding at " (visit.console.config.meta.endpoints().join(", "))
                ". The state of the guests is unknown: their I/O continues only if they can reach the storage nodes."
            }
        }
    } }
}

fn sidebar(visit: &PageContext<'_>, page: &Page) -> Html {
    let key = visit.console.config.meta.identity().key();
    let problems = visit.status.as_ref().map_or(0, |it| it.problems.len());
    html! { aside.sidebar {
        (brand())
        nav aria-label="Sections" { @for (name, link, call, icon) in SECTIONS { @if visit.is_allowed(call) {
            a href=(link) aria-current=[(name == page.section).then_some("page")] {
                svg viewBox="0 0 16 16" aria-hidden="true" { path d=(icon) {} }
                (name)
                @if name == "Problems" && problems > 0 { span.count { (problems) } }
            }
        } } }
        footer {
            p.age {
                @if visit.age() > 2 * LONG_WAIT { "Data is up to " (text::span(visit.age().as_millis() as u64)) " old" }
            }
            p { b { (key.claims.name) } span { (key.claims.roles.to_string()) } }
            @if visit.console.is_shared() { a href="password" { "Change password" } }
            form method="post" action="sign-out" { button { "Sign out" } }
        }
    } }
}

fn brand() -> Html {
    html! { a.brand href="./" { img src="icon.svg" alt="" width="24" height="24"; "Cairn" } }
}

pub(crate) fn sign_in(code: StatusCode, title: &str, content: Html) -> Response {
    let body = html! { body.outside { main.card { (brand()) h1 { (title) } (content) } } };
    document(code, title, false, body)
}

/// Renders the guide page `name` for a visitor without a session, such as one who follows the link of an alert. The
/// guide contains nothing about this cluster.
pub(crate) fn public_guide(name: &str) -> Response {
    let (name, page) = guide::find(name);
    let body = html! { body.outside { main.card.guide.public { (brand()) (guide::render(name, page, "")) } } };
    document(StatusCode::OK, guide::title(page), false, body)
}

fn document(code: StatusCode, title: &str, reloads: bool, body: Html) -> Response {
    let page = html! { (DOCTYPE) html lang="en" {
        head {
            meta charset="utf-8";
            meta name="viewport" content="width=device-width, initial-scale=1";
            title { (title) " · Cairn" }
            link rel="icon" href="icon.svg";
            link rel="stylesheet" href="console.css";
            script src="console.js" defer {}
            @if reloads { noscript { meta http-equiv="refresh" content="10"; } }
        }
        (body)
    } };
    // `maud` escapes markup. This additionally escapes control characters, such as those that reverse the text
    // direction.
    (code, response::Html(FreeText(&page.into_string()).escaped())).into_response()
}

/// Returns the static asset `name` (stylesheet, script or icon), or `None` if there is no such asset. Assets need no
/// sign-in.
pub(crate) fn asset(name: &str) -> Option<Response> {
    let (kind, content) = match name {
        "console.css" => ("text/css; charset=utf-8", include_str!("../assets/console.css")),
        "console.js" => ("text/javascript; charset=utf-8", include_str!("../assets/console.js")),
        "icon.svg" => ("image/svg+xml", include_str!("../assets/icon.svg")),
        _ => return None,
    };
    Some(protect(([(CONTENT_TYPE, kind)], content).into_response()))
}

/// Adds browser security headers, including the content security policy, to `response`.
pub(crate) fn protect(mut response: Response) -> Response {
    for (name, value) in [
        ("content-security-policy", POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        ("cache-control", "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
