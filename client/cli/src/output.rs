//! Output helpers: text tables or JSON on stdout, and status messages and prompts on stderr.
//!
//! Control characters in all output are escaped here, to prevent terminal injection: any text may contain untrusted
//! parts that come from a tenant, a node or a file.

use std::fmt::Display;
use std::io::{self, IsTerminal as _, Write as _};

use cairn_api::FreeText;
use cairn_ops::Failure;
use serde::Serialize;

/// Text table in which each column is as wide as its longest cell.
#[derive(Clone, Debug)]
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
    right: Vec<usize>,
}

/// Number of spaces between two table columns.
const GAP: usize = 2;

impl Table {
    /// Creates a table whose first row is `headings`.
    pub(crate) fn new(headings: &[&str]) -> Table {
        Table {
            rows: vec![headings.iter().map(ToString::to_string).collect()],
            right: Vec::new(),
        }
    }

    /// Creates a table without a heading row, for name/value pairs.
    pub(crate) fn pairs() -> Table {
        Table {
            rows: Vec::new(),
            right: Vec::new(),
        }
    }

    /// Right-aligns the columns with the given indexes, which makes numbers easier to compare.
    pub(crate) fn right(mut self, columns: &[usize]) -> Table {
        self.right = columns.to_vec();
        self
    }

    /// Appends a row, escaping control characters in its cells.
    pub(crate) fn row<I: IntoIterator<Item = S>, S: Into<String>>(&mut self, cells: I) {
        self.rows
            .push(cells.into_iter().map(|cell| FreeText(&cell.into()).escaped()).collect());
    }

    /// Renders the table as text, with a newline after every row.
    pub(crate) fn render(&self) -> String {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();
        let mut text = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (column, cell) in row.iter().enumerate() {
                let room = " ".repeat(widths[column] - cell.chars().count());
                if self.right.contains(&column) {
                    line.push_str(&room);
                    line.push_str(cell);
                } else {
                    line.push_str(cell);
                    line.push_str(&room);
                }
                line.push_str(&" ".repeat(GAP));
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

/// Writes escaped `text` to stdout and flushes. A broken pipe (as with `| head`) is not an error.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out
        .write_all(FreeText(text).escaped().as_bytes())
        .and_then(|()| out.flush())
    {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failure::failed(format!("can't write to standard output: {error}")))
        }
        _ => Ok(()),
    }
}

/// Writes an escaped line to stderr, ignoring write errors.
pub(crate) fn print_stderr(line: impl Display) {
    let _ = writeln!(io::stderr(), "{}", FreeText(&line.to_string()).escaped());
}

/// Prints `value` to stdout as one pretty-printed JSON document.
pub(crate) fn print_json<T: Serialize>(value: &T) -> Result<(), Failure> {
    let text = serde_json::to_string_pretty(value).expect("what is printed has string keys only");
    print(&format!("{text}\n"))
}

/// JSON output that merges an API response (`message`) and extra keys supplied by the command (`more`) into one object.
#[derive(Serialize)]
pub(crate) struct MergedJson<M> {
    #[serde(flatten)]
    pub(crate) message: M,
    #[serde(flatten)]
    pub(crate) more: serde_json::Value,
}

/// Test helper that lists the JSON keys of `value`, with one line per nested object.
#[cfg(test)]
pub(crate) fn keys(value: &impl Serialize) -> String {
    let value = serde_json::to_value(value).expect("it is JSON");
    let first = value.as_array().map_or(Some(&value), |items| items.first());
    let Some(object) = first.and_then(|it| it.as_object()) else {
        return String::new();
    };
    let own = Vec::from_iter(object.keys().map(String::as_str)).join(" ");
    format!("{own}\n{}", String::from_iter(object.values().map(keys)))
}

/// Prints `value` as JSON if `json` is set, otherwise the human-readable result of `text`.
pub(crate) fn show<T: Serialize>(json: bool, value: &T, text: impl FnOnce() -> String) -> Result<(), Failure> {
    if json { print_json(value) } else { print(&text()) }
}

/// Prompts the user to confirm an irreversible action, unless `yes` (`--yes`) is set. Fails if the user declines or
/// stdin is not a terminal.
pub(crate) fn confirm(prompt: &str, yes: bool) -> Result<(), Failure> {
    use cairn_ops::FailureKind;
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(
            Failure::new(FailureKind::Refused, format!("confirmation required: {prompt}"))
                .hint("There is no terminal for the confirmation prompt. Pass --yes to confirm."),
        );
    }
    eprint!("{} [y/N] ", FreeText(prompt).escaped());
    let mut reply = String::new();
    io::stdin()
        .read_line(&mut reply)
        .map_err(|error| Failure::failed(format!("can't read the confirmation from the terminal: {error}")))?;
    if matches!(reply.trim().to_ascii_lowercase().as_str(), "y" | "yes") {
        Ok(())
    } else {
        Err(Failure::new(FailureKind::Refused, "not confirmed: nothing was changed"))
    }
}

/// Formats `number` with the noun `one`, pluralised as needed: `1 node`, `2 nodes`.
pub(crate) fn count(number: u64, one: &str) -> String {
    if number == 1 {
        format!("1 {one}")
    } else {
        format!("{number} {one}s")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_as_wide_as_its_entries() {
        let mut table = Table::new(&["NAME", "SIZE", "STATE"]).right(&[1]);
        table.row(["demo", "1 GiB", "in use"]);
        table.row(["a-longer-name", "512 MiB", ""]);
        assert_eq!(
            table.render(),
            "NAME              SIZE  STATE\n\
             demo             1 GiB  in use\n\
             a-longer-name  512 MiB\n"
        );
    }

    #[test]
    fn destructive_command_without_terminal_needs_explicit_confirmation() {
        assert!(confirm("Delete it?", true).is_ok());
        if !io::stdin().is_terminal() {
            assert_eq!(confirm("Delete it?", false).unwrap_err().kind.exit_code(), 6);
        }
    }
}
