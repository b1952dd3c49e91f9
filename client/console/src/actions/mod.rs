//! Console actions that change the cluster. Each action runs the `cairn` command shown in its form, so the console and
//! the command line have identical checks, effects and messages.

mod catalog;
mod cluster;
mod form;
mod menus;
mod mirror;
mod preview;
mod schedule;

use std::collections::VecDeque;
use std::process::Stdio;
use std::sync::Mutex;

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Redirect, Response};
use cairn_api::names::full_name;
use cairn_ops::{Failure, FailureKind};
use catalog::Action;
pub use catalog::examples;
pub(crate) use form::{bulk_buttons, button, button_with, page};
use maud::{Html, html};
pub(crate) use schedule::schedule_buttons;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::cache::PageContext;
use crate::layout::{self, Page};
use crate::limits::{COMMAND_TIMEOUT, COMMANDS_MAX, OUTCOME_LIFETIME, OUTCOMES_MAX};
use crate::params::link;
use crate::{Config, lock};

/// Limits the commands of all sessions together.
static COMMAND_PERMITS: Semaphore = Semaphore::const_new(COMMANDS_MAX);

/// Runs the `cairn` commands behind console actions (submitted forms that change the cluster), with limited
/// concurrency, and keeps the output of the most recent ones for display.
pub(crate) struct Runner {
    outcomes: Mutex<VecDeque<(u64, Instant, Html)>>,
}

fn command_line(args: &[String]) -> String {
    args.iter().fold("cairn".to_string(), |line, word| {
        line + " " + &cairn_proto::shell::quote(word)
    })
}

impl Runner {
    pub(crate) fn new() -> Runner {
        Runner {
            outcomes: Mutex::default(),
        }
    }

    /// Returns an HTML banner with the output of a finished `cairn` command. `number` is the id that `keep` returned
    /// for it. Empty if the id is unknown or the output is older than `OUTCOME_LIFETIME`.
    pub(crate) fn outcome(&self, number: &str) -> Html {
        let outcomes = lock(&self.outcomes);
        let found = outcomes
            .iter()
            .find(|(own, at, _)| number.parse() == Ok(*own) && at.elapsed() < OUTCOME_LIFETIME);
        found.map(|it| it.2.clone()).unwrap_or_default()
    }

    /// Stores the banner of a finished action, and returns the id with which `outcome` retrieves it.
    fn keep(&self, banner: Html) -> u64 {
        let mut outcomes = lock(&self.outcomes);
        let number = outcomes.front().map_or(1, |it| it.0 + 1);
        outcomes.push_front((number, Instant::now(), banner));
        outcomes.truncate(OUTCOMES_MAX);
        number
    }

    /// Runs `cairn` with the arguments `args`, and returns the report of its success.
    async fn run(&self, config: &Config, args: &[String], deadline: Instant) -> Result<Html, Failure> {
        if Instant::now() >= deadline {
            return Err(Failure::failed("not started: the earlier commands took too long"));
        }
        let _turn = COMMAND_PERMITS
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
        let ran = timeout_at(deadline, command.output()).await.map_err(|_| {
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
        Ok(html! { div { b { "Done: " } code { (line) } samp { (printed) } } })
    }
}

/// Returns the link to the page that follows `action`. `created` is the name of a new volume, if there is one, and
/// `outcome` the id of the banner to show.
fn destination(action: &Action, subjects: &[&str], created: &str, outcome: &str) -> String {
    let name = match (created, subjects) {
        ("", [subject]) => subject.split('@').next().unwrap_or(subject),
        _ => created,
    };
    let page = match action.redirect_to {
        "volume" if name.is_empty() => "volumes",
        page => page,
    };
    link(page, &[("name", name), ("done", outcome)])
}

/// Returns the full name of the volume that the submitted form has created, or an empty string.
fn created_volume(visit: &PageContext<'_>) -> String {
    let sent = &visit.params;
    let tenant = match &visit.console.config.meta.identity().key().claims.tenants[..] {
        _ if !sent.get("tenant").is_empty() => sent.get("tenant").to_string(),
        [tenant] => tenant.clone(),
        // A clone belongs to the same tenant as its source.
        _ => sent.get("on").split_once('/').map_or("", |it| it.0).to_string(),
    };
    match sent.get("name") {
        "" => String::new(),
        name => full_name(&tenant, name),
    }
}

/// The results of the commands of one submitted form.
#[derive(Default)]
struct Results<'a> {
    reports: Vec<Html>,
    failures: Vec<Failure>,
    /// The subjects of the commands that have failed.
    remaining: Vec<&'a str>,
}

/// Runs the commands of a form. A failure does not stop the commands for the other volumes.
async fn run_all<'a>(visit: &PageContext<'_>, action: &Action, subjects: &[&'a str]) -> Results<'a> {
    let mut results = Results::default();
    if let Err(failure) = action.validate(subjects, &visit.params) {
        results.failures.push(failure);
        results.remaining = subjects.to_vec();
        return results;
    }
    let console = visit.console;
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    let batches = action.batches(subjects);
    let has_several = batches.len() > 1;
    for batch in batches {
        let args = action.expand(batch, |key| visit.params.get(key).to_string());
        match console.runner.run(&console.config, &args, deadline).await {
            Ok(report) => results.reports.push(report),
            Err(mut failure) => {
                if has_several {
                    failure.message = format!("{}: {}", batch.concat(), failure.message);
                }
                results.failures.push(failure);
                results.remaining.extend(batch);
            }
        }
    }
    if !results.reports.is_empty() {
        console.cache.invalidate();
    }
    results
}

/// Handles a submitted action form by running its commands. Roles are not checked here: the metadata servers reject
/// unauthorised requests and record them in the audit log.
pub(crate) async fn submit(visit: &PageContext<'_>) -> Response {
    let found = Action::find(visit.params.get("what")).and_then(|it| Ok((it, it.subjects(&visit.params)?)));
    let (action, subjects) = match found {
        Ok(found) => found,
        Err(failure) => return layout::render(visit, Page::failed(failure)),
    };
    let results = run_all(visit, action, &subjects).await;
    let done = html! { @if !results.reports.is_empty() {
        div.banner.good role="status" { @for it in &results.reports { (it) } }
    } };
    let Some(first) = results.failures.first() else {
        let outcome = visit.console.runner.keep(done).to_string();
        return Redirect::to(&destination(action, &subjects, &created_volume(visit), &outcome)).into_response();
    };
    if results.reports.is_empty() && first.kind == FailureKind::Denied {
        return layout::render(visit, Page::failed(first.clone()));
    }
    let banners = html! {
        (done)
        div.banner.bad id="refusal" role="alert" {
            @for it in &results.failures { samp { (it.message) "\n" (it.hint.as_deref().unwrap_or_default()) } }
        }
    };
    // The commands have used up the time for which `visit` waits for responses.
    let visit = &PageContext::begin(visit.console, visit.params.clone()).await;
    // The form keeps only the volumes that have failed, so that submitting it again repeats nothing.
    let has_question = results.failures.iter().any(|it| it.message.contains("--yes"));
    let mut page = form::render(visit, action, &results.remaining, banners, has_question).await;
    page.code = StatusCode::BAD_REQUEST;
    layout::render(visit, page)
}
