//! The web console: HTML pages and charts rendered on the server from the admin API.
//!
//! Suggested reading order: `DESIGN.md`, `auth` (sign-in and sessions), `cache` (cache of admin API responses),
//! `pages`, `actions`.
//!
//! Deliberately absent: user accounts, a database, a build step and a browser-side framework.

#![forbid(unsafe_code)]

mod actions;
mod auth;
mod cache;
mod calls;
mod chart;
mod guide;
mod layout;
mod limits;
mod pages;
mod params;
mod text;
mod tls;
mod widgets;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub use actions::examples;
pub use auth::SignIn;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use cache::{PageContext, ResponseCache};
use cairn_api::MetaClient;
use params::Params;
pub use tls::Tls;
use tokio::net::TcpListener;

/// Configuration of a web console: the cluster that it shows and the credential that it acts with.
#[derive(Debug)]
pub struct Config {
    /// Metadata client through which the console reads the cluster's state.
    pub meta: MetaClient,
    /// Names of the admin API calls that the credential's roles allow. Used only to hide buttons and skip requests; the
    /// metadata servers enforce the permissions.
    pub allowed: BTreeSet<String>,
    /// Path of the `cairn` binary, which the console runs as a subprocess to make the changes that a user requests,
    /// such as creating a volume.
    pub program: PathBuf,
    /// Command-line options passed to the `cairn` subprocess (`program`) so that it uses the same credential as the
    /// console's own metadata client (`meta`).
    pub options: Vec<OsString>,
    /// Optional note shown below each section of the troubleshooting runbook, explaining how this cluster differs from
    /// a standard installation. For example, a development cluster does not use systemd.
    pub runbook_note: Option<String>,
}

/// State shared by all HTTP requests to the console.
struct Console {
    config: Config,
    cache: ResponseCache,
    runner: actions::Runner,
}

/// Returns a future that serves the console on `listener` forever. With `SignIn::Once`, the first single-use sign-in
/// URL is announced before this function returns.
///
/// # Panics
/// If `sign_in` is `SignIn::Once` and the listener is not on a loopback address.
pub fn serve(listener: TcpListener, sign_in: SignIn, config: Config) -> impl Future<Output = ()> + Send {
    let auth = auth::Auth::new(listener.local_addr().expect("a listener has an address"), sign_in);
    let console = Arc::new(Console {
        config,
        cache: ResponseCache::default(),
        runner: actions::Runner::new(),
    });
    cairn_http::serve_routes(
        listener,
        auth,
        Router::new().fallback(handle_request).with_state(console),
    )
}

async fn handle_request(State(console): State<Arc<Console>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let name = head.uri.path().rsplit('/').next().unwrap_or_default();
    layout::protect(match head.method {
        Method::GET => {
            let visit = PageContext::begin(&console, Params::of_query(&head.uri)).await;
            layout::render(&visit, pages::get(name, &visit).await)
        }
        Method::POST if name == "do" => {
            let visit = PageContext::begin(&console, Params::of_form(body).await).await;
            actions::submit(&visit).await
        }
        _ => StatusCode::METHOD_NOT_ALLOWED.into_response(),
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
