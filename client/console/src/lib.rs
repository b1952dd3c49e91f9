//! The web console: HTML pages and charts rendered on the server from the admin API.
//!
//! Suggested reading order: `DESIGN.md`, `auth` (sign-in and sessions), `cache` (cache of admin API responses),
//! `pages`, `actions`.
//!
//! Deliberately absent: accounts of its own, a database, a build step and a browser-side framework.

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
pub use auth::local::start_local;
pub use auth::team::{Configure, serve_team};
use axum::Extension;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use cache::{PageContext, ResponseCache};
use cairn_api::MetaClient;
use cairn_ops::FailureKind;
use params::Params;
use tempfile::NamedTempFile;
pub use tls::{OWN_CERTIFICATE_FILE, Tls};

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

/// State shared by all HTTP requests with one credential: those of a local console, or of one session in a shared one.
struct Console {
    config: Config,
    cache: ResponseCache,
    runner: actions::Runner,
    /// In a shared console, the credential file of the session. The file must outlive the actions that use it.
    session_file: Option<Arc<NamedTempFile>>,
}

impl Console {
    fn new(config: Config, session_file: Option<Arc<NamedTempFile>>) -> Console {
        Console {
            config,
            cache: ResponseCache::default(),
            runner: actions::Runner::new(),
            session_file,
        }
    }

    fn is_shared(&self) -> bool {
        self.session_file.is_some()
    }
}

/// Extension of a response: the metadata servers no longer accept the session's key.
#[derive(Clone, Copy)]
struct SessionEnded;

async fn handle_request(request: Request) -> Response {
    let (mut head, body) = request.into_parts();
    let console: Arc<Console> = head.extensions.remove().expect("an admitted request has a console");
    let name = head.uri.path().rsplit('/').next().unwrap_or_default();
    let params = match head.method {
        Method::GET => Params::of_query(&head.uri),
        Method::POST if name == "do" => Params::of_form(body).await,
        _ => return layout::protect(StatusCode::METHOD_NOT_ALLOWED.into_response()),
    };
    let visit = PageContext::begin(&console, params).await;
    // Every role may see the status, so a denial means that the key is refused.
    if console.is_shared() && visit.outage.as_ref().is_some_and(|it| it.kind == FailureKind::Denied) {
        return (Extension(SessionEnded), StatusCode::UNAUTHORIZED).into_response();
    }
    layout::protect(match head.method {
        Method::GET => layout::render(&visit, pages::get(name, &visit).await),
        _ => actions::submit(&visit).await,
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
