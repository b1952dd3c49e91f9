//! Progress reporting on stderr for long-running commands: a progress bar on a terminal, otherwise a periodic log line.

use std::time::Instant;

use cairn_api::client::Boxed;
use cairn_ops::{Failure, Meter, Observer, Progress};
use cairn_proto::units::ByteSize;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use super::percent;
use crate::limits::PROGRESS_INTERVAL_LOG;
use crate::output;
use crate::serve::StopSignals;

/// `Observer` that shows the progress of long-running operations on stderr, and cancels them on SIGINT or SIGTERM.
pub(crate) struct TerminalProgress;

impl Observer for TerminalProgress {
    fn notify(&self, message: &str) {
        output::print_stderr(message);
    }

    fn progress(&self, what: &str, total_bytes: Option<u64>) -> Meter {
        let template = match total_bytes {
            Some(_) => "{prefix}  {wide_bar}  {bytes} of {total_bytes}  {bytes_per_sec}  {eta} left",
            None => "{prefix}  {bytes}  {bytes_per_sec}",
        };
        let bar = total_bytes.map_or_else(ProgressBar::no_length, ProgressBar::new);
        let bar = bar.with_style(ProgressStyle::with_template(template).expect("the template is valid"));
        let bar = bar.with_prefix(what.to_string()).with_finish(ProgressFinish::AndClear);
        Box::new(Bar {
            bar,
            logged: Instant::now(),
        })
    }

    fn cancellation(&self) -> Result<Boxed<'static, String>, Failure> {
        let mut signals = StopSignals::listen()?;
        Ok(Box::pin(async move { signals.next_but_hangup().await.to_string() }))
    }
}

struct Bar {
    bar: ProgressBar,
    logged: Instant,
}

impl Progress for Bar {
    fn set_position(&mut self, bytes: u64) {
        self.bar.set_position(bytes);
        if self.bar.is_hidden() && self.logged.elapsed() >= PROGRESS_INTERVAL_LOG {
            self.logged = Instant::now();
            output::print_stderr(line(&self.bar));
        }
    }
}

fn line(bar: &ProgressBar) -> String {
    let share = bar
        .length()
        .map(|total| format!(" of {}   {}", ByteSize(total), percent(bar.position(), total)));
    let done = ByteSize(bar.position());
    let rate = ByteSize(bar.per_sec() as u64);
    format!("{}   {done}{}   {rate}/s", bar.prefix(), share.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_log_line_shows_bytes_and_percentage() {
        let bar = ProgressBar::hidden()
            .with_prefix("reading the data")
            .with_position(1 << 30);
        bar.set_length(2 << 30);
        assert!(
            line(&bar).starts_with("reading the data   1 GiB of 2 GiB   50 %"),
            "{}",
            line(&bar)
        );
    }
}
