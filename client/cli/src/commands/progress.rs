//! How far a long command is, on standard error: a line that changes on a terminal, now and then a new line in a log.

use std::io::{
    IsTerminal as _, Write as _, {self},
};
use std::time::Instant;

use cairn_api::client::Boxed;
use cairn_ops::{Failure, Observer};
use cairn_proto::units::ByteSize;

use super::percent;
use crate::limits::{PROGRESS_INTERVAL_LOG, PROGRESS_INTERVAL_TERMINAL};
use crate::serve::StopSignals;

/// The line.
pub(crate) struct Progress {
    terminal: bool,
    last: Instant,
    /// Whether a line stands on the terminal that is to be replaced.
    shown: bool,
}

impl Progress {
    pub(crate) fn new() -> Progress {
        Progress {
            terminal: io::stderr().is_terminal(),
            last: Instant::now(),
            shown: false,
        }
    }

    /// Shows the words, unless the last ones are still new.
    pub(crate) fn show(&mut self, words: impl FnOnce() -> String) {
        let interval = if self.terminal {
            PROGRESS_INTERVAL_TERMINAL
        } else {
            PROGRESS_INTERVAL_LOG
        };
        if self.last.elapsed() < interval {
            return;
        }
        (self.last, self.shown) = (Instant::now(), self.terminal);
        // Standard error that can't be written to is no reason to end.
        let _ = match self.terminal {
            true => write!(io::stderr(), "\r\x1b[K{}", words()),
            false => writeln!(io::stderr(), "{}", words()),
        };
    }

    /// Takes the line from the terminal.
    pub(crate) fn end(&mut self) {
        if std::mem::take(&mut self.shown) {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
    }
}

/// Progress in bytes, with their rate.
struct Meter {
    line: Progress,
    what: String,
    total_bytes: Option<u64>,
    began: Instant,
}

impl Meter {
    fn new(what: &str, total_bytes: Option<u64>) -> Meter {
        Meter {
            line: Progress::new(),
            what: what.to_string(),
            total_bytes,
            began: Instant::now(),
        }
    }
}

impl cairn_ops::Progress for Meter {
    fn reach(&mut self, bytes: u64) {
        self.line.show(|| {
            let share = self
                .total_bytes
                .map(|total| format!(" of {}   {}", ByteSize(total), percent(bytes, total)));
            let rate = ByteSize((bytes as f64 / self.began.elapsed().as_secs_f64()) as u64);
            format!(
                "{}   {}{}   {rate}/s",
                self.what,
                ByteSize(bytes),
                share.unwrap_or_default()
            )
        });
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.line.end();
    }
}

/// Shows on standard error how jobs go, and cancels them at SIGINT or SIGTERM.
pub(crate) struct Terminal;

impl Observer for Terminal {
    fn say(&self, message: &str) {
        crate::output::say(message);
    }

    fn progress(&self, what: &str, total_bytes: Option<u64>) -> cairn_ops::Meter {
        Box::new(Meter::new(what, total_bytes))
    }

    fn cancellation(&self) -> Result<Boxed<'static, String>, Failure> {
        let mut signals = StopSignals::listen()?;
        Ok(Box::pin(async move { signals.next_but_hangup().await.to_string() }))
    }
}
