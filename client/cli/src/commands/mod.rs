//! Administration commands that query or change the cluster, and helpers shared between them. Each top-level command
//! (`volume`, `node`, …) has a file with its arguments, API calls and output tables. With `--json`, a command prints
//! the admin API's response message.

pub(crate) mod access;
pub(crate) mod attach;
pub(crate) mod audit;
pub(crate) mod backup;
pub(crate) mod balance;
pub(crate) mod block;
pub(crate) mod completion;
pub(crate) mod device;
pub(crate) mod events;
mod evict;
pub(crate) mod explain;
pub(crate) mod export;
mod guest_problems;
pub(crate) mod health;
pub(crate) mod host;
mod host_removal;
pub(crate) mod key;
mod limit;
pub(crate) mod meta;
pub(crate) mod mirror;
pub(crate) mod node;
pub(crate) mod notify;
mod nvme;
mod owner;
mod password;
pub(crate) mod problems;
pub(crate) mod profile;
pub(crate) mod progress;
mod qemu;
pub(crate) mod recover;
pub(crate) mod root;
pub(crate) mod schedule;
pub(crate) mod setting;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod store;
pub(crate) mod support;
pub(crate) mod tenant;
pub(crate) mod top;
mod transfer;
pub(crate) mod trash;
pub(crate) mod upgrade;
pub(crate) mod volume;

use std::time::{SystemTime, UNIX_EPOCH};

use cairn_api::{ClientError, MetaClient};
use cairn_ops::{Failure, FailureKind};
use cairn_proto::units::{ByteSize, utc};

use crate::args::Global;
use crate::context::meta_client;

/// Runs the `command` future to completion on a new single-threaded Tokio runtime.
pub(crate) fn block_on<F: Future>(command: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime needs only memory and an epoll descriptor")
        .block_on(command)
}

/// Runs `request` against the metadata servers and blocks until it finishes. `doing` names the action for the error
/// message "can't …".
fn call<T>(
    global: &Global,
    doing: &str,
    request: impl AsyncFnOnce(&MetaClient) -> Result<T, ClientError>,
) -> Result<T, Failure> {
    let meta = meta_client(global)?;
    block_on(request(&meta)).map_err(|error| Failure::of_meta(doing, &meta.endpoints(), &error))
}

/// Ends a command that has gone on after some of its items have failed. The error names all `failures`, and has the
/// exit code and the hint of the first.
fn combine_failures(failures: Vec<Failure>) -> Result<(), Failure> {
    let combined = failures.into_iter().reduce(|mut first, other| {
        first.message = format!("{}\n{}", first.message, other.message);
        first
    });
    combined.map_or(Ok(()), Err)
}

/// Returns the result for one item of a command, or adds its error to `failures`. Fails if the cluster is unreachable,
/// because each further item would only wait for its timeout.
fn note_failure<T>(failures: &mut Vec<Failure>, result: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(failure) if failure.kind == FailureKind::Unreachable => Err(failure),
        Err(failure) => {
            failures.push(failure);
            Ok(None)
        }
    }
}

/// Runs the destructive admin request `request` after user confirmation. Unless `yes` is set, first checks with a dry
/// run that the metadata servers would accept the request, and then prompts the user with `prompt`. `doing` names the
/// action in error messages.
async fn run_confirmed<T>(
    meta: &MetaClient,
    doing: &str,
    (prompt, yes): (&str, bool),
    request: impl AsyncFn(&MetaClient) -> Result<T, ClientError>,
) -> Result<T, Failure> {
    let failed = |error| Failure::of_meta(doing, &meta.endpoints(), &error);
    if !yes {
        cairn_ops::volumes::retry_while_in_use(async || meta.dry_run(&request).await)
            .await
            .map_err(failed)?;
        crate::output::confirm(prompt, false)?;
    }
    cairn_ops::volumes::retry_while_in_use(async || request(meta).await)
        .await
        .map_err(failed)
}

/// Checks `request` with a dry run, and asks `prompt`, together with the protection of volumes that the request would
/// end. Without a `prompt`, it asks only if some would end. With `yes`, it prints what ends as a warning.
async fn announce<T>(
    meta: &MetaClient,
    doing: &str,
    (prompt, yes): (Option<&str>, bool),
    request: &impl AsyncFn(&MetaClient) -> Result<T, ClientError>,
) -> Result<(), Failure> {
    let ending = cairn_ops::volumes::retry_while_in_use(async || meta.preview(request).await)
        .await
        .map_err(|error| cairn_ops::volumes::failed(meta, doing.to_string(), &error))?;
    match (ending, prompt) {
        (Some(ending), _) if yes => crate::output::print_stderr(format!("warning: {ending}")),
        (Some(ending), _) => crate::output::confirm(&format!("{ending} {}", prompt.unwrap_or("Continue?")), false)?,
        (None, Some(prompt)) => crate::output::confirm(prompt, yes)?,
        (None, None) => {}
    }
    Ok(())
}

/// Like `run_confirmed`, for a request that may end some protection of a volume, which the prompt then names.
async fn run_announced<T>(
    meta: &MetaClient,
    doing: &str,
    (prompt, yes): (&str, bool),
    request: impl AsyncFn(&MetaClient) -> Result<T, ClientError>,
) -> Result<T, Failure> {
    announce(meta, doing, (Some(prompt), yes), &request).await?;
    cairn_ops::volumes::retry_while_in_use(async || request(meta).await)
        .await
        .map_err(|error| cairn_ops::volumes::failed(meta, doing.to_string(), &error))
}

/// Blocking version of `run_confirmed`: prompts the user for confirmation, then runs the destructive request `request`.
fn call_confirmed<T>(
    global: &Global,
    doing: &str,
    prompt: (&str, bool),
    request: impl AsyncFn(&MetaClient) -> Result<T, ClientError>,
) -> Result<T, Failure> {
    block_on(run_confirmed(&meta_client(global)?, doing, prompt, request))
}

/// Sends a change that may lower a retention. If the cluster responds that it would delete snapshots or backups, shows
/// which, asks unless `yes` is set, and sends it again. The argument of `request` is the field `confirm_deletion`.
async fn confirm_deletion<T>(
    meta: &MetaClient,
    doing: &str,
    yes: bool,
    request: impl AsyncFn(bool) -> Result<T, ClientError>,
) -> Result<T, Failure> {
    let response = match request(false).await {
        Err(error) if error.code == cairn_api::Code::WouldDelete => {
            match yes {
                true => crate::output::print_stderr(format!("warning: {}", error.message)),
                false => crate::output::confirm(&format!("{}. Make the change?", error.message), false)?,
            }
            request(true).await
        }
        response => response,
    };
    response.map_err(|error| cairn_ops::volumes::failed(meta, doing.to_string(), &error))
}

/// Formats an age of `ms` milliseconds in a single coarse unit, such as `5 s`, `3 min`, `2 h` or `4 d`.
fn ago(ms: u64) -> String {
    match ms / 1000 {
        s @ 0..120 => format!("{s} s"),
        s @ 120..7200 => format!("{} min", s / 60),
        s @ 7200..172_800 => format!("{} h", s / 3600),
        s => format!("{} d", s / 86_400),
    }
}

/// Returns the milliseconds elapsed since the timestamp `unix_ms`, or 0 if it is in the future.
pub(crate) fn since(unix_ms: u64) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    (now.as_millis() as u64).saturating_sub(unix_ms)
}

/// Formats a size in bytes, or `?` if the storage nodes have not reported it yet (`None`).
fn size_if_known(bytes: Option<u64>) -> String {
    bytes.map_or("?".into(), |bytes| ByteSize(bytes).to_string())
}

/// Parses a label argument of the form `KEY=VALUE`.
pub(crate) fn label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE, such as tier=gold")?;
    Ok((key.to_string(), value.to_string()))
}

/// Formats labels as `a=1,b=2`, or `-` if there are none.
fn labels(labels: &std::collections::BTreeMap<String, String>) -> String {
    let pairs = Vec::from_iter(labels.iter().map(|(key, value)| format!("{key}={value}")));
    if pairs.is_empty() {
        "-".to_string()
    } else {
        pairs.join(",")
    }
}

fn or_dash(text: &Option<String>) -> &str {
    text.as_deref().unwrap_or("-")
}

/// Formats `part` as a percentage of `total`, such as `31 %`. Returns `0 %` if `total` is 0.
fn percent(part: u64, total: u64) -> String {
    let percent = (u128::from(part) * 100).checked_div(u128::from(total)).unwrap_or(0);
    format!("{percent} %")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_percentages_are_formatted_compactly() {
        assert_eq!(ago(0), "0 s");
        assert_eq!(ago(119_999), "119 s");
        assert_eq!(ago(120_000), "2 min");
        assert_eq!(ago(7_200_000), "2 h");
        assert_eq!(ago(86_400_000 * 3), "3 d");
        for (seconds, text) in [
            (0, "1970-01-01 00:00:00Z"),
            (951_782_400, "2000-02-29 00:00:00Z"),
            (1_709_251_199, "2024-02-29 23:59:59Z"),
            (1_709_251_200, "2024-03-01 00:00:00Z"),
            (4_102_444_799, "2099-12-31 23:59:59Z"),
        ] {
            assert_eq!(utc(seconds * 1000 + 999), text);
        }
        assert_eq!(percent(1, 3), "33 %");
        assert_eq!(percent(0, 0), "0 %");
        assert_eq!(percent(u64::MAX, u64::MAX), "100 %");
    }
}
