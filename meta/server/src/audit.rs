//! The audit log: one line of JSON for each command that this server applies, except the routine steps of mirrors.
//!
//! The file is not synced. After a crash the server replays its Raft log and writes the missing lines. If a snapshot
//! has replaced those entries, a line marks the gap instead.
//!
//! Each line contains the SHA-256 of the previous line, even across files. A line torn by a crash is not valid JSON,
//! and is not part of that hash chain.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead as _, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_api::Code;
use cairn_api::impairments::{self, OptionalPart};
use cairn_proto::keys::sha256;
use rustix::fs::OFlags;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::driver::unix_ms;
use crate::process::lock;
use cairn_meta::limits::{
    AUDIT_FILE_BYTES, AUDIT_FILES_KEPT, AUDIT_KEPT_S, AUDIT_LINE_BYTES_MAX, AUDIT_LINES_PER_MINUTE_MAX,
};
use cairn_meta::raft::AppliedChange;
use cairn_meta::state::Refusal;

/// Delay before an idle server retries an audit log that it could not open or write.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Number of bytes at the end of an audit log file that are searched first for its last line.
const TAIL_BYTES: u64 = 64 << 10;

#[derive(Debug)]
pub(crate) struct AuditLog {
    path: PathBuf,
    /// Id of the server's data directory, in hex. Written to each audit line, because Raft log indexes start again in a
    /// new directory, as after a metadata recovery.
    directory: String,
    rate_limiter: Arc<AuditRateLimiter>,
    file_bytes: u64,
    /// Raft index of the last line written. The cluster's initial state has index 1.
    written: u64,
    /// SHA-256 of the last line written, in hex.
    head: Option<String>,
    /// Highest Raft index whose audit line failed to be written. If greater than `written`, the next write records the
    /// entries in between as a gap.
    missed: u64,
    /// Whether the file ends in a partially written line.
    is_torn: bool,
    /// Time of the last attempt to open or write the file, if that has failed.
    failed_at: Option<Instant>,
}

/// Per-principal rate limiter that applies while the audit log grows faster than its old files may be deleted.
#[derive(Debug, Default)]
pub(crate) struct AuditRateLimiter {
    is_active: AtomicBool,
    /// End of the current one-minute window, and each principal's number of commands in it.
    minute: Mutex<(Option<Instant>, BTreeMap<String, u32>)>,
}

impl AuditRateLimiter {
    pub(crate) fn take(&self, name: &str, now: Instant) -> Result<(), Refusal> {
        if !self.is_active.load(Ordering::Relaxed) {
            return Ok(());
        }
        let mut minute = lock(&self.minute);
        if minute.0.is_none_or(|end| end <= now) {
            *minute = (Some(now + Duration::from_secs(60)), BTreeMap::new());
        }
        let count = minute.1.entry(name.to_string()).or_default();
        *count += 1;
        if *count <= AUDIT_LINES_PER_MINUTE_MAX {
            return Ok(());
        }
        let message = format!(
            "credential `{name}` exceeded its rate limit for requests recorded in the audit log: try again in a minute"
        );
        if *count == AUDIT_LINES_PER_MINUTE_MAX + 1 {
            tracing::warn!("{message}");
        }
        Err(Refusal::new(Code::Busy, message))
    }
}

fn open(path: &Path) -> io::Result<File> {
    let no_link = OFlags::NOFOLLOW.bits().cast_signed();
    OpenOptions::new()
        .read(true)
        .append(true)
        .create(true)
        .mode(0o600)
        .custom_flags(no_link)
        .open(path)
}

fn hash(line: &[u8]) -> String {
    let digits = sha256(line).into_iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

/// Lists the rotated audit log files `PATH.NUMBER` by number, oldest first.
fn rotated_files(path: &Path) -> io::Result<BTreeMap<u64, PathBuf>> {
    let files = fs::read_dir(path.with_file_name("."))?
        .flatten()
        .map(|file| path.with_file_name(file.file_name()));
    let own = files.filter(|file| file.file_stem() == path.file_name());
    Ok(own
        .filter_map(|file| Some((file.extension()?.to_str()?.parse().ok()?, file)))
        .collect())
}

fn tail(mut file: &File, bytes: u64) -> io::Result<Vec<u8>> {
    let mut tail = Vec::new();
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(bytes)))?;
    file.take(bytes).read_to_end(&mut tail)?;
    Ok(tail)
}

/// Returns the last complete line of `file`, parsed as JSON, and its hash.
fn last_line(file: &File) -> io::Result<Option<(Value, String)>> {
    let parse = |line: &[u8]| Some((serde_json::from_slice::<Value>(line).ok()?, hash(line)));
    let within = |bytes| tail(file, bytes).map(|tail| tail.rsplit(|byte| *byte == b'\n').find_map(parse));
    within(TAIL_BYTES)?.map_or_else(|| within(2 * AUDIT_LINE_BYTES_MAX), |found| Ok(Some(found)))
}

impl AuditLog {
    /// Opens the log. A failure must not stop the server, so it is only recorded, and `append` retries.
    pub(crate) fn open(path: &Path, directory: u64, shares: Arc<AuditRateLimiter>) -> AuditLog {
        let mut log = AuditLog {
            path: path.to_path_buf(),
            directory: format!("{directory:016x}"),
            rate_limiter: shares,
            file_bytes: AUDIT_FILE_BYTES,
            written: 1,
            head: None,
            missed: 0,
            is_torn: false,
            failed_at: None,
        };
        let opened = log.find_end().and_then(|()| log.prune(unix_ms() / 1000));
        log.record_outcome(opened);
        log
    }

    fn record_outcome(&mut self, outcome: io::Result<()>) {
        self.failed_at = outcome.is_err().then(Instant::now);
        let path = self.path.display();
        let describe = |error| format!("can't write the audit log {path} ({error}): entries may be lost");
        impairments::record(OptionalPart::AuditLog, outcome.map_err(describe));
    }

    fn find_end(&mut self) -> io::Result<()> {
        let file = open(&self.path)?;
        self.is_torn = tail(&file, 1)?.last().is_some_and(|byte| *byte != b'\n');
        let mut last = last_line(&file)?;
        if last.is_none()
            && let Some((_, full)) = rotated_files(&self.path)?.pop_last()
        {
            last = last_line(&File::open(full)?)?;
        }
        if let Some((line, head)) = last {
            let index = line["index"].as_u64().filter(|_| line["directory"] == self.directory);
            (self.written, self.head) = (index.unwrap_or(1), Some(head));
        }
        Ok(())
    }

    /// Appends the `applied` entries that the file does not have yet. A full disk must not stop the server, so a
    /// failure only leaves a gap.
    pub(crate) fn append(&mut self, applied: Vec<AppliedChange>) {
        let Some(&(AppliedChange::Snapshot { index } | AppliedChange::Command { index, .. })) = applied.last() else {
            if self.failed_at.is_some_and(|at| at.elapsed() >= RETRY_PAUSE) {
                let written = self.write(Vec::new());
                self.record_outcome(written);
            }
            return;
        };
        let written = self.write(applied);
        if written.is_err() {
            metrics::counter!("cairn_meta_audit_failures_total").increment(1);
            self.missed = index;
        }
        self.record_outcome(written);
    }

    fn write(&mut self, applied: Vec<AppliedChange>) -> io::Result<()> {
        // The failed write may have written some of its lines.
        if self.failed_at.is_some() {
            self.find_end()?;
        }
        let mut text = String::from(if self.is_torn { "\n" } else { "" });
        let mut last = self.written;
        let mut head = self.head.clone();
        for applied in std::iter::once(AppliedChange::Snapshot { index: self.missed }).chain(applied) {
            let (index, mut line) = line(applied, last);
            if index > last {
                line["directory"] = json!(self.directory);
                line["previous"] = json!(head);
                let line = line.to_string();
                (last, head) = (index, Some(hash(line.as_bytes())));
                text.extend([line.as_str(), "\n"]);
            }
        }
        let mut file = open(&self.path)?;
        file.write_all(text.as_bytes())?;
        (self.written, self.head, self.is_torn) = (last, head, false);
        if file.metadata()?.len() >= self.file_bytes {
            self.rotate(&file)?;
        }
        Ok(())
    }

    fn rotate(&self, file: &File) -> io::Result<()> {
        // Sync first, or a power loss could keep the next file but lose the line that its hash chain refers to.
        file.sync_data()?;
        let number = rotated_files(&self.path)?
            .pop_last()
            .map_or(1, |(last, _)| last.saturating_add(1));
        let mut name = self.path.clone().into_os_string();
        name.push(format!(".{number:06}"));
        fs::rename(&self.path, name)?;
        open(&self.path)?;
        self.prune(unix_ms() / 1000)
    }

    fn prune(&self, now_s: u64) -> io::Result<()> {
        let mut files = rotated_files(&self.path)?;
        while files.len() > AUDIT_FILES_KEPT
            && let Some(oldest) = files.first_entry()
            && now_s.saturating_sub(oldest.get().metadata()?.mtime().cast_unsigned()) >= AUDIT_KEPT_S
        {
            fs::remove_file(oldest.remove())?;
        }
        self.rate_limiter
            .is_active
            .store(files.len() > AUDIT_FILES_KEPT, Ordering::Relaxed);
        Ok(())
    }
}

/// Summary of an audit log whose hash chain was verified to be unbroken.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AuditChain {
    /// Number of lines in the hash chain.
    pub lines: u64,
    /// Number of lines that mark a gap: Raft entries that the server could not log.
    pub gaps: u64,
    /// Number of lines torn by a crash or a full disk. They are not part of the hash chain.
    pub torn: u64,
    /// Whether the log still has its very first line, that is, no old file has been deleted.
    pub is_from_start: bool,
    /// SHA-256 of the last line, in hex. `None` if the log is empty.
    pub head: Option<String>,
}

impl AuditChain {
    /// Verifies the hash chain of the audit log at `path` and its rotated files. `known` is the `head` from an earlier
    /// check, which must still be in the chain.
    ///
    /// # Errors
    /// Returns a human-readable message if a file cannot be read, the chain is broken, or it lacks `known`.
    pub fn verify(path: &Path, mut known: Option<&str>) -> Result<AuditChain, String> {
        let full =
            rotated_files(path).map_err(|error| format!("can't list the files of {}: {error}", path.display()))?;
        let mut chain = AuditChain::default();
        for path in full.into_values().chain([path.to_path_buf()]) {
            chain
                .follow(&path, &mut known)
                .map_err(|error| format!("{}: {error}", path.display()))?;
        }
        known.map_or(Ok(chain), |head| {
            Err(format!(
                "no audit log line has the hash {head}: the log was truncated or rewritten"
            ))
        })
    }

    fn follow(&mut self, path: &Path, known: &mut Option<&str>) -> io::Result<()> {
        let mut file = io::BufReader::new(File::open(path)?);
        for number in 1u64.. {
            let mut bytes = Vec::new();
            if file.by_ref().take(AUDIT_LINE_BYTES_MAX).read_until(b'\n', &mut bytes)? == 0 {
                break;
            }
            let bytes = bytes.strip_suffix(b"\n").unwrap_or(&bytes);
            let changed = || io::Error::other(format!("the audit log was modified at or just before line {number}"));
            let Ok(line) = serde_json::from_slice::<Value>(bytes) else {
                if !is_torn(bytes) {
                    return Err(changed());
                }
                self.torn += 1;
                continue;
            };
            match self.head.replace(hash(bytes)) {
                None => self.is_from_start = line["previous"].is_null(),
                Some(head) if line["previous"] == head => {}
                Some(_) => return Err(changed()),
            }
            known.take_if(|known| Some(*known) == self.head.as_deref());
            self.lines += 1;
            self.gaps += u64::from(line["gap_from"].is_u64());
        }
        Ok(())
    }
}

/// Whether `bytes` could be left by a crash: the start of a JSON line, possibly followed by zeroes.
fn is_torn(bytes: &[u8]) -> bool {
    let start = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
    serde_json::from_slice::<Value>(start).is_err_and(|error| error.is_eof())
}

fn line(applied: AppliedChange, last: u64) -> (u64, Value) {
    match applied {
        AppliedChange::Snapshot { index } => (index, json!({ "index": index, "gap_from": last + 1 })),
        AppliedChange::Command {
            index,
            logged,
            refused,
            events,
        } => {
            let by = logged.by.as_ref();
            let line = json!({
                "index": index,
                "unix_ms": logged.time_ms,
                "command": logged.command.tag().1,
                "by": by.map(|by| &by.name),
                "key": by.map(|by| by.key.to_string()),
                "from": by.map(|by| &by.from),
                "refused": refused.map(|code| code.as_str()),
                "events": events,
            });
            (index, line)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_meta::state::command::{Logged, RaiseFeatureLevel};

    fn command(index: u64) -> AppliedChange {
        let logged = Box::new(Logged {
            time_ms: 0,
            by: None,
            command: RaiseFeatureLevel {
                level: Default::default(),
            }
            .into(),
        });
        AppliedChange::Command {
            index,
            logged,
            refused: None,
            events: Vec::new(),
        }
    }

    #[test]
    fn audit_log_is_rate_limited_pruned_by_age_and_hash_chained_across_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let shares = Arc::<AuditRateLimiter>::default();
        let now = Instant::now();
        let start = |directory| AuditLog {
            file_bytes: 1,
            ..AuditLog::open(&path, directory, shares.clone())
        };
        let floods = |name, at| {
            (0..=AUDIT_LINES_PER_MINUTE_MAX)
                .filter(|_| shares.take(name, at).is_err())
                .count()
        };
        let count = AUDIT_FILES_KEPT as u64 + 2;
        (0..count).for_each(|directory| start(directory).append(vec![command(2)]));
        let chain = AuditChain::verify(&path, None).unwrap();
        assert_eq!((chain.lines, chain.is_from_start), (count, true));
        assert_eq!(
            [
                floods("a", now),
                floods("b", now),
                floods("a", now + Duration::from_secs(60))
            ],
            [1; 3]
        );

        start(0).prune(unix_ms() / 1000 + AUDIT_KEPT_S).unwrap();
        let chain = AuditChain::verify(&path, chain.head.as_deref()).unwrap();
        assert_eq!(
            (chain.lines, chain.is_from_start, floods("a", now)),
            (count - 2, false, 0)
        );
        fs::remove_file(dir.path().join("audit.log.000009")).unwrap();
        assert!(
            AuditChain::verify(&path, None)
                .unwrap_err()
                .contains("audit.log.000010")
        );
    }

    #[test]
    fn inserted_audit_record_is_not_mistaken_for_torn_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        for (text, is_sound) in [
            ("{\"by\":\"an\0\0", true),
            ("{\"index\":5} {}", false),
            ("another log", false),
        ] {
            fs::write(&path, text).unwrap();
            assert_eq!(AuditChain::verify(&path, None).is_ok(), is_sound, "{text}");
        }
    }

    #[test]
    fn audit_log_records_each_entry_once_or_marks_it_as_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        AuditLog::open(&path, 1, Arc::default()).append(vec![AppliedChange::Snapshot { index: 1 }, command(2)]);
        // A crash tears the next line.
        open(&path).unwrap().write_all(b"{\"index\":3").unwrap();
        let mut log = AuditLog::open(&path, 1, Arc::default());
        log.append(vec![command(2), command(3), AppliedChange::Snapshot { index: 9 }]);
        log.path = "/dev/full".into();
        log.append(vec![command(10)]);
        log.path.clone_from(&path);
        log.append(vec![command(11)]);
        let chain = AuditChain::verify(&path, None).unwrap();
        assert_eq!((chain.lines, chain.gaps, chain.torn), (5, 2, 1));
        let text = std::fs::read_to_string(path).unwrap();
        let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let found: Vec<_> = lines
            .map(|line| (line["gap_from"].as_u64(), line["index"].as_u64().unwrap()))
            .collect();
        assert_eq!(found, [(None, 2), (None, 3), (Some(4), 9), (Some(10), 10), (None, 11)]);
    }
}
