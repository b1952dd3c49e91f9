//! The audit log: one line of JSON for each command that this server applies.
//!
//! The file is not synced. After a crash the server applies its log again, and writes the lines that are missing. Where
//! it can't, because a snapshot has replaced the entries, a line marks the gap.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::raft::Applied;

/// Bytes at the end of the file in which its last line is searched.
const TAIL_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub(crate) struct AuditLog {
    path: PathBuf,
    /// The index of the last line. The first state has index 1.
    written: u64,
    /// Entries up to this index are missing, if it is above `written`.
    missed: u64,
    /// Whether the file may end within a line.
    is_torn: bool,
}

/// The file is opened for each batch, so `logrotate` needs no signal.
fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
}

impl AuditLog {
    pub(crate) fn open(path: &Path) -> io::Result<AuditLog> {
        let (mut file, mut tail) = (open(path)?, Vec::new());
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(TAIL_BYTES)))?;
        file.take(TAIL_BYTES).read_to_end(&mut tail)?;
        let index = |line: &[u8]| serde_json::from_slice::<Value>(line).ok()?["index"].as_u64();
        Ok(AuditLog {
            path: path.to_path_buf(),
            written: tail.rsplit(|byte| *byte == b'\n').find_map(index).unwrap_or(1),
            missed: 0,
            is_torn: tail.last().is_some_and(|byte| *byte != b'\n'),
        })
    }

    /// Appends what the file lacks. A full disk must not stop the server, so a failure only leaves a gap.
    pub(crate) fn append(&mut self, applied: Vec<Applied>) {
        if applied.is_empty() {
            return;
        }
        let (mut text, mut last) = (String::from(if self.is_torn { "\n" } else { "" }), self.written);
        for applied in std::iter::once(Applied::Snapshot { index: self.missed }).chain(applied) {
            let (index, line) = line(applied, last);
            if index > last {
                text += &format!("{line}\n");
                last = index;
            }
        }
        match open(&self.path).and_then(|mut file| file.write_all(text.as_bytes())) {
            Ok(()) => (self.written, self.is_torn) = (last, false),
            Err(error) => {
                metrics::counter!("cairn_meta_audit_failures_total").increment(1);
                if self.missed <= self.written {
                    tracing::error!(path = %self.path.display(), %error, "can't write the audit log: it gets a gap");
                }
                (self.missed, self.is_torn) = (last, true);
            }
        }
    }
}

fn line(applied: Applied, last: u64) -> (u64, Value) {
    match applied {
        Applied::Snapshot { index } => (index, json!({ "index": index, "gap_from": last + 1 })),
        Applied::Command {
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
    use crate::state::command::{Logged, RaiseFeatureLevel};

    fn command(index: u64) -> Applied {
        let logged = Box::new(Logged {
            time_ms: 0,
            by: None,
            command: RaiseFeatureLevel { level: 1 }.into(),
        });
        Applied::Command {
            index,
            logged,
            refused: None,
            events: Vec::new(),
        }
    }

    #[test]
    fn each_entry_has_one_line_or_lies_in_a_marked_gap() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        AuditLog::open(&path)
            .unwrap()
            .append(vec![Applied::Snapshot { index: 1 }, command(2)]);
        // A crash tears the next line.
        open(&path).unwrap().write_all(b"{\"index\":3").unwrap();
        let mut log = AuditLog::open(&path).unwrap();
        log.append(vec![command(2), command(3), Applied::Snapshot { index: 9 }]);
        log.path = "/dev/full".into();
        log.append(vec![command(10)]);
        log.path.clone_from(&path);
        log.append(vec![command(11)]);
        let text = std::fs::read_to_string(path).unwrap();
        let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let found: Vec<_> = lines
            .map(|line| (line["gap_from"].as_u64(), line["index"].as_u64().unwrap()))
            .collect();
        assert_eq!(found, [(None, 2), (None, 3), (Some(4), 9), (Some(10), 10), (None, 11)]);
    }
}
