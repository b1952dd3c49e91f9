//! Console actions that change the cluster. Each action runs the `cairn` command shown in its form, so the console and
//! the command line have identical checks, effects and messages.

mod catalog;
mod form;
mod schedule;

use std::collections::VecDeque;
use std::process::Stdio;
use std::sync::Mutex;

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Redirect, Response};
use cairn_ops::{Failure, FailureKind};
use catalog::Action;
pub use catalog::examples;
pub(crate) use form::{button, button_with, page};
use maud::{Markup, html};
pub(crate) use schedule::schedule_buttons;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::cache::PageContext;
use crate::layout::{self, Page};
use crate::limits::{COMMAND_TIMEOUT, COMMANDS_MAX, OUTCOME_LIFETIME, OUTCOMES_MAX};
use crate::params::link;
use crate::{Config, lock};

/// Runs the `cairn` commands behind console actions (submitted forms that change the cluster), with limited
/// concurrency, and keeps the output of the most recent ones for display.
pub(crate) struct Runner {
    permits: Semaphore,
    outcomes: Mutex<VecDeque<(u64, Instant, Markup)>>,
}

fn command_line(args: &[String]) -> String {
    args.iter().fold("cairn".to_string(), |line, word| {
        line + " " + &cairn_proto::shell::quote(word)
    })
}

impl Runner {
    pub(crate) fn new() -> Runner {
        Runner {
            permits: Semaphore::new(COMMANDS_MAX),
            outcomes: Mutex::default(),
        }
    }

    /// Returns an HTML banner with the output of a finished `cairn` command. `number` is the id that `run` returned for
    /// it. Empty if the id is unknown or the output is older than `OUTCOME_LIFETIME`.
    pub(crate) fn outcome(&self, number: &str) -> Markup {
        let outcomes = lock(&self.outcomes);
        let found = outcomes
            .iter()
            .find(|(own, at, _)| number.parse() == Ok(*own) && at.elapsed() < OUTCOME_LIFETIME);
        found.map(|it| it.2.clone()).unwrap_or_default()
    }

    /// Runs `cairn` with the arguments `args`. On success, stores its output and returns the id with which `outcome`
    /// retrieves it.
    async fn run(&self, config: &Config, args: &[String]) -> Result<u64, Failure> {
        let _turn = self
            .permits
            .try_acquire()
            .map_err(|_| Failure::failed("too many console actions are in progress: try again"))?;
        let line = command_line(args);
        tracing::info!(command = ?line, "running a console action");
        let mut command = Command::new(&config.program);
        command
            .arg0("cairn")
            .args(&config.options)
            .arg("--meta")
            .arg(config.meta.endpoints().join(","));
        command.args(args).stdin(Stdio::null()).kill_on_drop(true);
        let ran = timeout(COMMAND_TIMEOUT, command.output()).await.map_err(|_| {
            Failure::failed("the command timed out")
                .hint("The command may still have taken effect. Check before you retry.")
        })?;
        let ran = ran.map_err(|error| Failure::failed(format!("can't run the command: {error}")))?;
        let printed = String::from_utf8_lossy(&[ran.stderr, ran.stdout].concat())
            .trim()
            .to_string();
        match ran.status.code() {
            Some(0) => {}
            Some(code) if code == i32::from(FailureKind::Denied.exit_code()) => {
                return Err(Failure::new(FailureKind::Denied, printed));
            }
            Some(_) => return Err(Failure::failed(printed)),
            None => return Err(Failure::failed(format!("the command terminated with {}", ran.status))),
        }
        let mut outcomes = lock(&self.outcomes);
        let number = outcomes.front().map_or(1, |it| it.0 + 1);
        let banner = html! { div.banner.good role="status" { b { "Done: " } code { (line) } samp { (printed) } } };
        outcomes.push_front((number, Instant::now(), banner));
        outcomes.truncate(OUTCOMES_MAX);
        Ok(number)
    }
}

/// Handles a submitted action form by running its command. Roles are not checked here: the metadata servers reject
/// unauthorised requests and record them in the audit log.
pub(crate) async fn submit(visit: &PageContext<'_>) -> Response {
    let console = visit.console;
    let sent = &visit.params;
    let action = match Action::find(sent.get("what")) {
        Ok(action) => action,
        Err(failure) => return layout::render(visit, Page::failed(failure)),
    };
    let ran = async { console.runner.run(&console.config, &action.arguments(sent)?).await }.await;
    match ran {
        Ok(number) => {
            console.cache.invalidate();
            let name = match (
                sent.get("name"),
                &console.config.meta.identity().key().claims.tenants[..],
            ) {
                ("", _) => sent.get("on").to_string(),
                (name, [tenant]) if !name.contains('/') => format!("{tenant}/{name}"),
                // A clone belongs to the same tenant as its source.
                (name, _) => match sent.get("on").split_once('/') {
                    Some((tenant, _)) if !name.contains('/') => format!("{tenant}/{name}"),
                    _ => name.to_string(),
                },
            };
            Redirect::to(&link(
                action.redirect_to,
                &[("name", &name), ("done", &number.to_string())],
            ))
            .into_response()
        }
        Err(failure) if failure.kind == FailureKind::Denied => layout::render(visit, Page::failed(failure)),
        Err(failure) => {
            let page = form::render(visit, action, Some(failure)).await;
            layout::render(
                visit,
                Page {
                    code: StatusCode::BAD_REQUEST,
                    ..page
                },
            )
        }
    }
}
