//! Reads the log files of the `cairn dev` child processes, to show their last lines or follow them live.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use super::layout::{ChildId, Layout};
use crate::limits::{LOG_TAIL_BYTES, LOG_TAIL_LINES};

/// Maximum number of bytes read from one log file per poll. The remainder is read by later polls.
const READ_BYTES_MAX: u64 = 64 << 10;

/// Returns the last `LOG_TAIL_LINES` lines of the log file at `path`, indented. Empty if the file is unreadable.
pub(crate) fn tail(path: &Path) -> String {
    let read = || -> io::Result<Vec<u8>> {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let last = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
    last.iter().map(|line| format!("    {line}\n")).collect()
}

/// Follows the log files of the child processes, like `tail -f`.
#[derive(Debug)]
pub(crate) struct LogFollower {
    logs: Vec<(ChildId, PathBuf, u64)>,
}

impl LogFollower {
    /// Starts following the log files of `parts` at their current ends.
    pub(crate) fn new(layout: &Layout, parts: &[ChildId]) -> LogFollower {
        let log = |part: &ChildId| {
            let path = layout.log(*part);
            let length = std::fs::metadata(&path).map_or(0, |metadata| metadata.len());
            (*part, path, length)
        };
        LogFollower {
            logs: parts.iter().map(log).collect(),
        }
    }

    /// Returns the complete lines appended to the logs since the last call, each prefixed with its process's name.
    pub(crate) fn read(&mut self) -> String {
        let mut text = String::new();
        for (part, path, offset) in &mut self.logs {
            // A log that can't be read now may be readable later.
            let Ok(bytes) = read_from(path, offset) else { continue };
            let complete = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
            // A line longer than `READ_BYTES_MAX` is printed in pieces.
            let complete = if bytes.len() as u64 == READ_BYTES_MAX && complete == 0 {
                bytes.len()
            } else {
                complete
            };
            *offset += complete as u64;
            for line in String::from_utf8_lossy(&bytes[..complete]).lines() {
                text.push_str(&format!("{part} | {line}\n"));
            }
        }
        text
    }
}

fn read_from(path: &Path, offset: &mut u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    if file.metadata()?.len() < *offset {
        // The log was rotated, so start at the beginning of the new file.
        *offset = 0;
    }
    file.seek(SeekFrom::Start(*offset))?;
    let mut bytes = Vec::new();
    file.take(READ_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn complete_lines_are_shown_once_with_their_process_name() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(Some(&dir.path().join("c"))).unwrap();
        layout.create().unwrap();
        let log = layout.log(ChildId::Meta(1));
        fs::write(&log, "old\n").unwrap();
        let mut follower = LogFollower::new(&layout, &[ChildId::Meta(1), ChildId::Export]);
        assert_eq!(follower.read(), "");
        fs::write(&log, "old\nnew\nhal").unwrap();
        assert_eq!(follower.read(), "meta-1 | new\n");
        fs::write(&log, "old\nnew\nhalf\n").unwrap();
        fs::write(layout.log(ChildId::Export), "x\n").unwrap();
        assert_eq!(follower.read(), "meta-1 | half\nexport | x\n");
        fs::write(&log, "a\n").unwrap();
        assert_eq!(
            follower.read(),
            "meta-1 | a\n",
            "a log that was begun anew is shown from its start"
        );
    }

    #[test]
    fn tail_returns_last_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        assert_eq!(tail(&path), "");
        let lines: String = (0..100).map(|n| format!("line {n}\n")).collect();
        fs::write(&path, lines).unwrap();
        let tail = tail(&path);
        assert_eq!(tail.lines().count(), LOG_TAIL_LINES);
        assert!(tail.ends_with("    line 99\n"), "{tail}");
    }
}
