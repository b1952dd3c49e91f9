//! The console of one user on loopback, who signs in with single-use URLs.
//!
//! Each run has an origin of its own, `http://RANDOM.localhost:PORT`. *Otherwise:*
//!
//! 1. While the console is stopped, another user of the host listens on its port.
//! 2. The operator opens that port, or an old tab reloads. The page registers a service worker for the origin.
//! 3. The console starts again. The service worker receives each of its requests, and acts as the operator.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::Method;
use axum::response::{IntoResponse as _, Redirect, Response};
use cairn_http::{Policy, TokenHash, is_loopback_host};
use cairn_trust::rustls::ServerConfig;
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::{cookies, forbidden, forms, host_of, new_cookie, page_name, public_guide, random_hex, refusal_or_asset};
use crate::limits::{BIND_ATTEMPTS, RESPONSE_TIMEOUT, SESSION_LIFETIME, SESSIONS_MAX};
use crate::params::Params;
use crate::{Config, Console, handle_request, layout, lock};

const COOKIE: &str = "cairn";

/// Serves a console on the loopback `port` in background tasks. Port 0 selects a free one. `announce` receives each
/// single-use sign-in URL, the first one before this function returns.
///
/// # Errors
/// The port is in use, on 127.0.0.1 or on ::1.
pub async fn start_local(port: u16, announce: fn(&str), config: Config) -> io::Result<()> {
    let listeners = bind(port).await?;
    let host = format!("{}.localhost", random_hex::<16>());
    let origin = format!("http://{host}:{}", listeners[0].local_addr()?.port());
    let auth = Arc::new(LocalAuth {
        console: Arc::new(Console::new(config, None)),
        base: format!("/{}/", random_hex::<8>()),
        token: Mutex::new(next_token(&origin, announce)),
        sessions: Mutex::default(),
        host,
        origin,
        announce,
    });
    for listener in listeners {
        let routes = Router::new().fallback(handle_request);
        tokio::spawn(cairn_http::serve_routes(listener, LocalPolicy(auth.clone()), routes));
    }
    Ok(())
}

/// Binds `port` on both loopback addresses. Browsers try ::1 first for a name under `localhost`, so another user who
/// listened there would receive the sign-in URL.
async fn bind(port: u16) -> io::Result<Vec<TcpListener>> {
    let mut attempts_left = if port == 0 { BIND_ATTEMPTS } else { 1 };
    loop {
        attempts_left -= 1;
        let ipv4 = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        match TcpListener::bind((Ipv6Addr::LOCALHOST, ipv4.local_addr()?.port())).await {
            Ok(ipv6) => return Ok(vec![ipv4, ipv6]),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && attempts_left > 0 => {}
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            // The host has no IPv6.
            Err(_) => return Ok(vec![ipv4]),
        }
    }
}

fn next_token(origin: &str, announce: fn(&str)) -> TokenHash {
    let token = random_hex::<16>();
    announce(&format!("{origin}/?token={token}"));
    TokenHash::of(token.as_bytes())
}

struct LocalAuth {
    console: Arc<Console>,
    /// The random host name of this run.
    host: String,
    origin: String,
    /// Random path prefix of all pages, and `Path` of the cookie. Cookies are not scoped by port, so without it the
    /// browser would send the cookie to another user who has learned `host` and listens on another port.
    base: String,
    announce: fn(&str),
    token: Mutex<TokenHash>,
    sessions: Mutex<VecDeque<(TokenHash, Instant)>>,
}

impl LocalAuth {
    fn session(&self, request: &Request) -> Option<TokenHash> {
        let shown = cookies(request.headers(), COOKIE);
        let sessions = lock(&self.sessions);
        let mut open = sessions.iter().filter(|(_, since)| since.elapsed() < SESSION_LIFETIME);
        open.find(|(cookie, _)| shown.contains(cookie))
            .map(|(cookie, _)| *cookie)
    }

    fn open_session(&self, shown: &str, from: SocketAddr) -> Response {
        let mut token = lock(&self.token);
        if *token != TokenHash::of(shown.as_bytes()) {
            return forms::local_prompt(!shown.is_empty());
        }
        *token = next_token(&self.origin, self.announce);
        tracing::info!(%from, "console sign-in succeeded");
        let (cookie, response) = new_cookie(COOKIE, &self.base, false);
        let mut sessions = lock(&self.sessions);
        sessions.push_front((cookie, Instant::now()));
        sessions.truncate(SESSIONS_MAX);
        response
    }
}

struct LocalPolicy(Arc<LocalAuth>);

impl Policy for LocalPolicy {
    const RESPONSE_TIMEOUT: Duration = RESPONSE_TIMEOUT;

    fn tls(&self) -> Option<Arc<ServerConfig>> {
        None
    }

    async fn admit(&self, mut request: Request, from: SocketAddr) -> Result<Request, Response> {
        let auth = &self.0;
        // A forwarded port may have another number.
        let is_own_origin = host_of(&request).split(':').next() == Some(auth.host.as_str());
        if !is_own_origin && !is_loopback_host(host_of(&request)) {
            return Err(forbidden(
                "invalid host name: open the latest URL that the console has printed\n",
            ));
        }
        if let Some(response) = refusal_or_asset(&request, "http") {
            return Err(response);
        }
        let is_sign_out = request.method() == Method::POST && page_name(&request) == "sign-out";
        let response = match auth.session(&request).filter(|_| is_own_origin) {
            Some(session) if is_sign_out => {
                lock(&auth.sessions).retain(|(other, _)| *other != session);
                Redirect::to("/").into_response()
            }
            Some(_) => {
                request.extensions_mut().insert(auth.console.clone());
                return Ok(request);
            }
            // The links of alerts name 127.0.0.1. That origin is not to be trusted, and gets only the guide.
            None => public_guide(&request).unwrap_or_else(|| match is_own_origin {
                true => auth.open_session(Params::of_query(request.uri()).get("token"), from),
                false => forms::local_prompt(false),
            }),
        };
        Err(layout::protect(response))
    }

    fn refuse_plain(&self, _: SocketAddr) -> Response {
        unreachable!("this port has no TLS")
    }
}
