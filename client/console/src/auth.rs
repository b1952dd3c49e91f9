//! Authentication for the console: sign-in, sessions, and `Host` and `Origin` checks. This code runs before a client is
//! trusted, so the HTTP server's resource limits for unauthenticated peers apply to it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::Request;
use axum::http::header::SET_COOKIE;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse as _, Redirect, Response};
use cairn_http::{Policy, TokenHash, header, is_loopback_host};
use cairn_trust::rustls::ServerConfig;
use maud::html;
use tokio::time::Instant;

use crate::limits::{RESPONSE_TIMEOUT, SESSION_LIFETIME, SESSIONS_MAX};
use crate::params::Params;
use crate::{Tls, layout, lock};

/// Method by which a browser authenticates to the console.
pub enum SignIn {
    /// Sign-in with a single-use URL, on loopback only. The callback shows each new URL to the user.
    Once(fn(&str)),
    /// Sign-in over TLS, with a token that a team shares.
    Team(Tls, TokenHash),
}

pub(crate) struct Auth {
    sign_in: SignIn,
    address: SocketAddr,
    /// URL path prefix of all pages, also used as the session cookie's `Path`. On loopback it is a random secret.
    ///
    /// The secret path prevents this attack: 1. Another user of the host listens on a port of 127.0.0.1. 2. The
    /// operator opens that page. 3. The browser sends the session cookie, because cookies are not scoped by port.
    base: String,
    token: Mutex<TokenHash>,
    sessions: Mutex<VecDeque<(TokenHash, Instant)>>,
}

fn secret<const BYTES: usize>() -> String {
    String::from_iter(cairn_trust::random::<BYTES>().iter().map(|byte| format!("{byte:02x}")))
}

impl SignIn {
    fn next_token(&self, address: SocketAddr) -> TokenHash {
        match self {
            SignIn::Team(_, token) => *token,
            SignIn::Once(announce) => {
                assert!(address.ip().is_loopback(), "{address} needs TLS");
                let token = secret::<16>();
                announce(&format!("http://{address}/?token={token}"));
                TokenHash::of(token.as_bytes())
            }
        }
    }
}

impl Auth {
    pub(crate) fn new(address: SocketAddr, sign_in: SignIn) -> Auth {
        Auth {
            base: match sign_in {
                SignIn::Once(_) => format!("/{}/", secret::<8>()),
                SignIn::Team(..) => "/".to_string(),
            },
            token: Mutex::new(sign_in.next_token(address)),
            sessions: Mutex::default(),
            sign_in,
            address,
        }
    }

    fn is_team(&self) -> bool {
        matches!(self.sign_in, SignIn::Team(..))
    }

    fn cookie_prefix(&self) -> &'static str {
        if self.is_team() { "__Host-cairn=" } else { "cairn=" }
    }

    /// Rejects requests that another site made the browser send (CSRF, DNS rebinding), by checking the `Host` and
    /// `Origin` headers.
    fn check_site(&self, request: &Request) -> Result<(), &'static str> {
        let host = header(request.headers(), "host").unwrap_or_default();
        let scheme = match &self.sign_in {
            SignIn::Once(_) if is_loopback_host(host) => "http",
            SignIn::Once(_) => return Err("invalid host name: open the console at localhost or 127.0.0.1\n"),
            SignIn::Team(tls, _) if tls.is_valid_for(host) => "https",
            SignIn::Team(..) => return Err("invalid host name: use a name from the console's TLS certificate\n"),
        };
        match header(request.headers(), "origin") {
            None if request.method() == Method::GET => Ok(()),
            Some(origin) if origin == format!("{scheme}://{host}") => Ok(()),
            _ => Err("cross-origin request refused: use the console's own pages\n"),
        }
    }

    fn session(&self, head: &HeaderMap) -> Option<TokenHash> {
        let sessions = lock(&self.sessions);
        let cookies = header(head, "cookie")?.split(';');
        cookies
            .filter_map(|cookie| cookie.trim().strip_prefix(self.cookie_prefix()))
            .map(|value| TokenHash::of(value.as_bytes()))
            .find(|shown| {
                sessions
                    .iter()
                    .any(|(own, since)| own == shown && since.elapsed() < SESSION_LIFETIME)
            })
    }

    fn open_session(&self, shown: &str, from: SocketAddr) -> Response {
        let mut token = lock(&self.token);
        if *token != TokenHash::of(shown.as_bytes()) {
            return self.prompt_for_token(!shown.is_empty());
        }
        *token = self.sign_in.next_token(self.address);
        tracing::info!(%from, "console sign-in succeeded");
        let session = secret::<32>();
        let mut sessions = lock(&self.sessions);
        sessions.push_front((TokenHash::of(session.as_bytes()), Instant::now()));
        sessions.truncate(SESSIONS_MAX);
        let prefix = self.cookie_prefix();
        let secure = if self.is_team() { "; Secure" } else { "" };
        let cookie = format!(
            "{prefix}{session}; Path={}; HttpOnly; SameSite=Strict{secure}",
            self.base
        );
        ([(SET_COOKIE, cookie)], Redirect::to(&self.base)).into_response()
    }

    fn prompt_for_token(&self, was_wrong: bool) -> Response {
        layout::sign_in(html! {
            @if was_wrong { p.banner.bad role="alert" { "This token is not valid." } }
            @if self.is_team() {
                form method="post" action="sign-in" {
                    label.field { "Token" input type="password" name="token" required autofocus; }
                    button.primary { "Sign in" }
                }
            } @else {
                p { "To sign in, open the latest URL printed in the terminal where the console is running. Each URL \
                     works only once." }
            }
            // The browser omits the `SameSite=Strict` cookie when following a link from another site, so offer a
            // same-site link.
            @if !was_wrong { p.dim { "Already signed in? " a href="" { "Continue" } } }
        })
    }
}

impl Policy for Auth {
    const RESPONSE_TIMEOUT: Duration = RESPONSE_TIMEOUT;

    fn tls(&self) -> Option<Arc<ServerConfig>> {
        match &self.sign_in {
            SignIn::Once(_) => None,
            SignIn::Team(tls, _) => Some(tls.config.clone()),
        }
    }

    async fn admit(&self, request: Request, from: SocketAddr) -> Result<Request, Response> {
        if let Err(message) = self.check_site(&request) {
            return Err((StatusCode::FORBIDDEN, message).into_response());
        }
        let name = request.uri().path().rsplit('/').next().unwrap_or_default().to_string();
        if let Some(asset) = layout::asset(&name) {
            return Err(asset);
        }
        let is_post = request.method() == Method::POST;
        Err(layout::protect(
            match (self.session(request.headers()), name.as_str()) {
                (_, "sign-in") if is_post => {
                    self.open_session(Params::of_form(request.into_body()).await.get("token"), from)
                }
                (Some(session), "sign-out") if is_post => {
                    lock(&self.sessions).retain(|(other, _)| *other != session);
                    Redirect::to("/").into_response()
                }
                (Some(_), _) => return Ok(request),
                (None, "guide") if !is_post => layout::public_guide(Params::of_query(request.uri()).get("name")),
                // Do not accept the long-lived team token in the URL, where it would end up in the browser's history.
                (None, _) if self.is_team() => self.prompt_for_token(false),
                (None, _) => self.open_session(Params::of_query(request.uri()).get("token"), from),
            },
        ))
    }

    fn refuse_plain(&self, _: SocketAddr) -> Response {
        (StatusCode::BAD_REQUEST, "this console requires TLS: use https://\n").into_response()
    }
}
