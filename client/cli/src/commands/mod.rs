//! The commands that ask the cluster, or change it. Each noun has a file with its arguments, its calls and its tables.
//! With `--json` a command prints the message of the admin API.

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
pub(crate) mod health;
pub(crate) mod key;
mod limit;
pub(crate) mod meta;
pub(crate) mod node;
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
use cairn_ops::Failure;
use cairn_proto::units::{ByteSize, utc};

use crate::args::Global;
use crate::context::meta_client;

/// Runs one command to its end, on this thread.
pub(crate) fn block_on<F: Future>(command: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime needs only memory and an epoll descriptor")
        .block_on(command)
}

/// Calls the metadata servers. `doing` completes "can't …" in the failure.
fn call<T>(
    global: &Global,
    doing: &str,
    ask: impl AsyncFnOnce(&MetaClient) -> Result<T, ClientError>,
) -> Result<T, Failure> {
    let meta = meta_client(global)?;
    block_on(ask(&meta)).map_err(|error| Failure::of_meta(doing, &meta.endpoints(), &error))
}

/// Makes a destructive call. Unless `yes` answers in advance, it first makes sure that meta would not refuse, and asks.
async fn confirmed<T>(
    meta: &MetaClient,
    doing: &str,
    (question, yes): (&str, bool),
    ask: impl AsyncFn(&MetaClient) -> Result<T, ClientError>,
) -> Result<T, Failure> {
    let failed = |error| Failure::of_meta(doing, &meta.endpoints(), &error);
    if !yes {
        cairn_ops::volumes::patiently(async || meta.check(&ask).await)
            .await
            .map_err(failed)?;
        crate::output::confirm(question, false)?;
    }
    cairn_ops::volumes::patiently(async || ask(meta).await)
        .await
        .map_err(failed)
}

/// The same for a command without a runtime.
fn call_confirmed<T>(
    global: &Global,
    doing: &str,
    question: (&str, bool),
    ask: impl AsyncFn(&MetaClient) -> Result<T, ClientError>,
) -> Result<T, Failure> {
    block_on(confirmed(&meta_client(global)?, doing, question, ask))
}

/// `5 s`, `3 min`, `2 h`, `4 d`: how long ago something was.
fn ago(ms: u64) -> String {
    match ms / 1000 {
        s @ 0..120 => format!("{s} s"),
        s @ 120..7200 => format!("{} min", s / 60),
        s @ 7200..172_800 => format!("{} h", s / 3600),
        s => format!("{} d", s / 86_400),
    }
}

/// Milliseconds between a point in time and now; 0 for the future.
pub(crate) fn since(unix_ms: u64) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    (now.as_millis() as u64).saturating_sub(unix_ms)
}

/// A size that the nodes may not have reported yet.
fn size_if_known(bytes: Option<u64>) -> String {
    bytes.map_or("?".into(), |bytes| ByteSize(bytes).to_string())
}

/// `KEY=VALUE`.
pub(crate) fn label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("write KEY=VALUE, as tier=gold")?;
    Ok((key.to_string(), value.to_string()))
}

/// `a=1,b=2`, or a dash.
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

/// `31 %`; of nothing it is nothing.
fn percent(part: u64, whole: u64) -> String {
    let percent = (u128::from(part) * 100).checked_div(u128::from(whole)).unwrap_or(0);
    format!("{percent} %")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_shares_are_short() {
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
