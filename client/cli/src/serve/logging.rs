//! Logging setup for server processes: output to a file, the systemd journal or stderr, with a filter that can be
//! changed at run time.

use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::sync::OnceLock;

use cairn_api::FreeText;
use cairn_ops::Failure;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{Registry, reload};

use super::diagnostics::RecentLog;
use super::log_file::LogFile;

static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();
static FILE: OnceLock<LogFile> = OnceLock::new();

/// Parses a log filter such as `info,cairn_meta=debug`.
pub(super) fn parse_filter(filter: &str) -> Result<Targets, Failure> {
    filter.parse().map_err(|error| {
        Failure::usage(format!("`{filter}` is not a valid log filter: {error}")).hint(
            "Use a level (off, error, warn, info, debug, trace), or per-target levels such as \
                 `info,cairn_meta=debug`.",
        )
    })
}

/// Replaces the log filter that [`init`] installed.
pub(super) fn set_filter(filter: Targets) {
    if let Some(Err(error)) = FILTER.get().map(|handle| handle.reload(filter)) {
        tracing::error!("can't change the log filter: {error}");
    }
}

/// Reopens the log file, if there is one, to support log rotation. On failure, logging continues to the old file.
pub(super) fn reopen() -> Result<(), Failure> {
    FILE.get().map_or(Ok(()), LogFile::reopen).map_err(Failure::failed)
}

/// Log field formatter that escapes control characters, so that text from a peer cannot control a terminal or forge a
/// log line.
struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut out: Writer<'w>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        let text = cairn_wire::device_names::apply(&text);
        out.write_str(&FreeText(&text).escaped().replace('\n', "\n  "))
    }
}

/// Installs the global logger, which appends messages that match `filter` to `file`, or writes them to stderr if `file`
/// is `None`. Panics are logged too.
pub(crate) fn init(filter: &str, file: Option<&Path>) -> Result<(), Failure> {
    let (filter, handle) = reload::Layer::new(parse_filter(filter)?);
    FILTER.get_or_init(|| handle);
    let journal = super::systemd::Journal::connected().filter(|_| file.is_none());
    // The journal records a timestamp and a priority for each line itself.
    let is_plain = journal.is_none();
    let timer: fn(&mut Writer<'_>) -> std::fmt::Result = if is_plain {
        |out| SystemTime.format_time(out)
    } else {
        |_| Ok(())
    };
    let writer = match file {
        Some(path) => {
            let file = FILE.get_or_init(|| LogFile::new(path));
            file.open();
            BoxMakeWriter::new(move || file)
        }
        None => journal.map_or_else(|| BoxMakeWriter::new(io::stderr), BoxMakeWriter::new),
    };
    let lines = tracing_subscriber::fmt::layer()
        // Silently drop lines that cannot be written, as on a full disk. Reporting the error on stderr would panic if
        // stderr is what fails, and that panic would be logged in turn.
        .log_internal_errors(false)
        .fmt_fields(EscapedFields)
        .with_ansi(file.is_none() && io::stderr().is_terminal())
        .with_timer(timer)
        .with_level(is_plain)
        .with_writer(writer);
    let recent = tracing_subscriber::fmt::layer()
        .fmt_fields(EscapedFields)
        .with_ansi(false)
        .with_writer((|| RecentLog).with_filter(RecentLog::keeps));
    let installed = tracing_subscriber::registry()
        .with(filter)
        .with(lines)
        .with(recent)
        .try_init();
    installed.map_err(|error| Failure::failed(format!("can't start logging: {error}")))?;
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        tracing::error!("internal error (a bug in Cairn): {panic}");
        print(panic);
    }));
    Ok(())
}
