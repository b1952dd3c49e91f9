//! The web console: pages and charts that the server makes from the admin API.
//!
//! Reading order: `DESIGN.md`, `auth` (who gets in), `source` (what is known, and how old it is), `pages`, `actions`.
//!
//! Deliberately absent: accounts, a database, a build step, a framework in the browser.

#![forbid(unsafe_code)]

mod actions;
mod auth;
mod calls;
mod chart;
mod guide;
mod layout;
mod limits;
mod pages;
mod params;
mod source;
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
use cairn_api::MetaClient;
use params::Params;
use source::{Source, Visit};
pub use tls::Tls;
use tokio::net::TcpListener;

/// Which cluster a console shows, and as whom.
#[derive(Debug)]
pub struct Config {
    /// Reads the cluster.
    pub meta: MetaClient,
    /// The names of the calls that its roles allow. This only hides buttons: the metadata servers decide.
    pub allowed: BTreeSet<String>,
    /// The binary `cairn`, which carries out the actions.
    pub program: PathBuf,
    /// Options that give that program the credential of `meta`.
    pub options: Vec<OsString>,
    /// How this cluster differs from what the runbook expects. It stands below each section.
    pub runbook_note: Option<String>,
}

/// What all requests share.
struct Console {
    config: Config,
    source: Source,
    runner: actions::Runner,
}

/// Returns the future that serves the console for ever. A one-time address is announced before that.
///
/// # Panics
/// One-time addresses are asked for, and the listener is not on loopback.
pub fn serve(listener: TcpListener, sign_in: SignIn, config: Config) -> impl Future<Output = ()> + Send {
    let auth = auth::Auth::new(listener.local_addr().expect("a listener has an address"), sign_in);
    let console = Arc::new(Console {
        config,
        source: Source::default(),
        runner: actions::Runner::new(),
    });
    cairn_http::serve_routes(listener, auth, Router::new().fallback(answer).with_state(console))
}

async fn answer(State(console): State<Arc<Console>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let name = head.uri.path().rsplit('/').next().unwrap_or_default();
    layout::protect(match head.method {
        Method::GET => {
            let visit = Visit::begin(&console, Params::of_query(&head.uri)).await;
            layout::render(&visit, pages::get(name, &visit).await)
        }
        Method::POST if name == "do" => {
            let visit = Visit::begin(&console, Params::of_form(body).await).await;
            actions::submit(&visit).await
        }
        _ => StatusCode::METHOD_NOT_ALLOWED.into_response(),
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
