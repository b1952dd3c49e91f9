//! Authentication for the console: sign-in, sessions, and `Host` and `Origin` checks. This code runs before a client is
//! trusted, so the HTTP server's resource limits for unauthenticated peers apply to it.
//!
//! `local` serves one user on loopback, and `team` serves several people over TLS. Both attach the `Console` of the
//! session to each request that they admit.

mod forms;
pub(crate) mod local;
mod sessions;
mod sign_in;
pub(crate) mod team;

use axum::extract::Request;
use axum::http::header::SET_COOKIE;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse as _, Redirect, Response};
use cairn_http::{TokenHash, header};

use crate::layout;
use crate::params::Params;

fn random_hex<const BYTES: usize>() -> String {
    String::from_iter(cairn_trust::random::<BYTES>().iter().map(|byte| format!("{byte:02x}")))
}

/// Returns the last segment of the request's path.
fn page_name(request: &Request) -> String {
    request.uri().path().rsplit('/').next().unwrap_or_default().to_string()
}

/// Returns the `Host` header of `request`, or an empty string.
fn host_of(request: &Request) -> &str {
    header(request.headers(), "host").unwrap_or_default()
}

/// Returns the response to a request that is not admitted with any session: one that another site made the browser
/// send (CSRF), or one for a static asset.
fn refusal_or_asset(request: &Request, scheme: &str) -> Option<Response> {
    let is_same_origin = match header(request.headers(), "origin") {
        None => request.method() == Method::GET,
        Some(origin) => origin == format!("{scheme}://{}", host_of(request)),
    };
    match is_same_origin {
        true => layout::asset(&page_name(request)),
        false => Some(forbidden("cross-origin request refused: use the console's own pages\n")),
    }
}

fn forbidden(message: &'static str) -> Response {
    (StatusCode::FORBIDDEN, message).into_response()
}

/// Returns the page of the guide that `request` names, if any. The guide needs no session.
fn public_guide(request: &Request) -> Option<Response> {
    let is_guide = request.method() == Method::GET && page_name(request) == "guide";
    is_guide.then(|| layout::public_guide(Params::of_query(request.uri()).get("name")))
}

/// Returns the hashes of the values of all cookies named `name`. Another program of the same host can add some.
fn cookies(headers: &HeaderMap, name: &str) -> Vec<TokenHash> {
    let all = header(headers, "cookie").unwrap_or_default().split(';');
    let values = all.filter_map(|cookie| cookie.trim().strip_prefix(name)?.strip_prefix('='));
    values.map(|value| TokenHash::of(value.as_bytes())).collect()
}

/// Generates the cookie of a new session. Returns its hash, and the response that sets it and opens the page at `path`.
fn new_cookie(name: &str, path: &str, is_secure: bool) -> (TokenHash, Response) {
    let value = random_hex::<32>();
    let secure = if is_secure { "; Secure" } else { "" };
    let cookie = format!("{name}={value}; Path={path}; HttpOnly; SameSite=Strict{secure}");
    let response = ([(SET_COOKIE, cookie)], Redirect::to(path)).into_response();
    (TokenHash::of(value.as_bytes()), response)
}
