//! The report of a run: its timeline, the table of injected faults, and the failure, if any.

use std::fmt;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::ledger::Tally;

/// The kind of guarantee that a run found violated. Each kind has its own exit code.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailureKind {
    /// A guest got a read result or an acknowledgement that violates consistency.
    Data,
    /// A guest got an unexpected error.
    GuestError,
    /// I/O did not complete, or exceeded its time limit.
    Stall,
    /// The cluster did not return to health by itself.
    Unhealed,
    /// A process exited or panicked unexpectedly.
    Died,
    /// A process exceeded its memory limit.
    Memory,
    /// An operator's command had the wrong result.
    Operation,
    /// A cost exceeded its bound: reads before a reply, replicas, or ejections.
    Cost,
    /// A volume lost protection, and neither the command nor a problem said so.
    Protection,
    /// The harness itself failed: it has no program, directory or cluster.
    Setup,
    /// A signal stopped the run before anything had failed.
    Stopped,
}

impl FailureKind {
    /// The exit code of `chaos live`.
    pub fn exit_code(self) -> u8 {
        match self {
            FailureKind::Data => 10,
            FailureKind::GuestError => 11,
            FailureKind::Stall => 12,
            FailureKind::Unhealed => 13,
            FailureKind::Died => 14,
            FailureKind::Memory => 15,
            FailureKind::Operation => 16,
            FailureKind::Cost => 17,
            FailureKind::Protection => 18,
            FailureKind::Setup => 20,
            FailureKind::Stopped => 21,
        }
    }

    /// Stable name of the kind.
    pub fn name(self) -> &'static str {
        match self {
            FailureKind::Data => "data",
            FailureKind::GuestError => "guest-error",
            FailureKind::Stall => "stall",
            FailureKind::Unhealed => "unhealed",
            FailureKind::Died => "died",
            FailureKind::Memory => "memory",
            FailureKind::Operation => "operation",
            FailureKind::Cost => "cost",
            FailureKind::Protection => "protection",
            FailureKind::Setup => "setup",
            FailureKind::Stopped => "stopped",
        }
    }
}

/// Description of why a run failed.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The violated guarantee.
    pub kind: FailureKind,
    /// Description of the failure.
    pub words: String,
    /// Further evidence, such as the operations on a block.
    pub story: Vec<String>,
}

impl Failure {
    /// Creates a failure without further evidence.
    pub fn new(kind: FailureKind, words: impl Into<String>) -> Failure {
        Failure {
            kind,
            words: words.into(),
            story: Vec::new(),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind.name(), self.words)?;
        for line in &self.story {
            write!(f, "\n  | {line}")?;
        }
        Ok(())
    }
}

impl std::error::Error for Failure {}

/// Timestamped log of a run's events, written to a file and optionally to standard error.
pub struct Timeline {
    begun: Instant,
    file: Option<File>,
    is_told: bool,
}

impl Timeline {
    /// Creates a timeline in `timeline.txt` of `dir`. With `is_told` it is also printed to standard error.
    pub fn new(dir: &Path, is_told: bool) -> Timeline {
        Timeline {
            begun: Instant::now(),
            // The run continues without the file if it cannot be created.
            file: File::create(dir.join("timeline.txt")).ok(),
            is_told,
        }
    }

    /// Time since the timeline was created.
    pub fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Adds a line.
    pub fn note(&mut self, words: impl fmt::Display) {
        let line = format!("{:>9.3} {words}\n", self.begun.elapsed().as_secs_f64());
        if let Some(file) = &mut self.file {
            let _ = file.write_all(line.as_bytes());
        }
        if self.is_told {
            let _ = std::io::stderr().write_all(line.as_bytes());
        }
    }
}

/// Results for one kind of fault: one row of a run's summary table.
#[derive(Clone, Debug)]
pub struct Row {
    /// Name of the fault.
    pub fault: &'static str,
    /// Number of injections.
    pub times: u64,
    /// The guests' statistics during the fault.
    pub tally: Tally,
    /// Number of reads and acknowledgements that violated consistency.
    pub mismatches: u64,
    /// The longest time from the end of the fault until the cluster was healthy.
    pub well_after: Duration,
    /// The kind of failure that the fault caused, if any.
    pub failed: Option<FailureKind>,
}

/// Summary table of all faults injected in a run.
#[derive(Clone, Debug, Default)]
pub struct Table {
    rows: Vec<Row>,
}

impl Table {
    /// The row of a fault.
    pub fn row(&mut self, fault: &'static str) -> &mut Row {
        let index = self.rows.iter().position(|row| row.fault == fault);
        let index = index.unwrap_or_else(|| {
            self.rows.push(Row {
                fault,
                times: 0,
                tally: Tally::default(),
                mismatches: 0,
                well_after: Duration::ZERO,
                failed: None,
            });
            self.rows.len() - 1
        });
        &mut self.rows[index]
    }

    /// The rows.
    pub fn rows(&self) -> &[Row] {
        &self.rows
    }

    /// Returns the rows as a JSON array.
    pub fn json(&self) -> Value {
        let row = |row: &Row| {
            json!({
                "fault": row.fault,
                "times": row.times,
                "operations": row.tally.ops,
                "operations_done": row.tally.done,
                "unanswered": row.tally.unanswered,
                "errors": row.tally.errors,
                "fenced": row.tally.fenced,
                "longest_stall_ms": row.tally.longest_stall.as_millis() as u64,
                "longest_io_ms": row.tally.longest_io.as_millis() as u64,
                "well_after_ms": row.well_after.as_millis() as u64,
                "mismatches": row.mismatches,
                "failed": row.failed.map(FailureKind::name),
            })
        };
        Value::Array(self.rows.iter().map(row).collect())
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "| {:<24} | {:>5} | {:>8} | {:>10} | {:>6} | {:>7} | {:>10} | {:>10} | {:<11} |",
            "fault", "times", "I/Os", "unanswered", "errors", "stall s", "well after", "mismatches", "verdict"
        )?;
        writeln!(
            f,
            "|{:-<26}|{:->7}|{:->10}|{:->12}|{:->8}|{:->9}|{:->12}|{:->12}|{:-<13}|",
            "", "", "", "", "", "", "", "", ""
        )?;
        for row in &self.rows {
            writeln!(
                f,
                "| {:<24} | {:>5} | {:>8} | {:>10} | {:>6} | {:>7.2} | {:>10.2} | {:>10} | {:<11} |",
                row.fault,
                row.times,
                row.tally.done,
                row.tally.unanswered,
                row.tally.errors,
                row.tally.longest_stall.as_secs_f64(),
                row.well_after.as_secs_f64(),
                row.mismatches,
                row.failed.map_or("ok", FailureKind::name),
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_exit_codes_are_unique() {
        use FailureKind::*;
        let kinds = [Data, GuestError, Stall, Unhealed, Died, Memory, Operation, Cost, Setup];
        let mut codes = kinds.map(FailureKind::exit_code).to_vec();
        codes.sort_unstable();
        codes.dedup();
        assert_eq!(codes.len(), kinds.len());
        // These codes are taken: 0 (success), 1 (general failure), 2 (usage error) and 101 (panic).
        assert!(codes.iter().all(|code| (10..100).contains(code)));
    }

    #[test]
    fn the_table_has_one_line_for_each_fault() {
        let mut table = Table::default();
        table.row("freeze").times += 1;
        table.row("kill-node").times += 2;
        table.row("freeze").times += 1;
        assert_eq!(table.rows().len(), 2);
        assert_eq!(table.to_string().lines().count(), 4);
        assert_eq!(table.json()[0]["times"], 2);
    }

    #[test]
    fn timeline_notes_are_written_to_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut timeline = Timeline::new(dir.path(), false);
        timeline.note("node-1 is killed");
        let text = std::fs::read_to_string(dir.path().join("timeline.txt")).unwrap();
        assert!(text.ends_with(" node-1 is killed\n"), "{text}");
    }
}
