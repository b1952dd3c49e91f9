//! What a server tells systemd. Without systemd all of this does nothing.

use std::io::{self, Write};

use cairn_wire::pulse;
use sd_notify::NotifyState;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use crate::limits::{POLL_INTERVAL, WATCHDOG_LOOKS};

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!("can't notify systemd: {error}");
    }
}

/// The sockets are there. It does not mean that a leader answers: else the first host could not finish its boot.
pub(super) fn ready() {
    notify(NotifyState::Ready);
    let Some(timeout) = sd_notify::watchdog_enabled() else {
        return;
    };
    tokio::spawn(async move {
        loop {
            if pulse::take() {
                notify(NotifyState::Watchdog);
            }
            tokio::time::sleep(timeout / WATCHDOG_LOOKS).await;
        }
    });
}

/// This process is the service from now on.
pub(super) fn become_main() {
    notify(NotifyState::MainPid(std::process::id()));
}

/// For a server that starts its thread last.
pub(super) async fn ready_with_thread() {
    while !pulse::has_begun() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    ready();
}

/// Standard error, if that is the journal. Each line gets a priority, as in sd-daemon(3).
pub(crate) struct Journal(Level);

impl Journal {
    /// For errors. `None` also if the variable was only inherited.
    pub(crate) fn connected() -> Option<Journal> {
        let (named, own) = (
            std::env::var("JOURNAL_STREAM").ok()?,
            rustix::fs::fstat(io::stderr()).ok()?,
        );
        (named == format!("{}:{}", own.st_dev, own.st_ino)).then_some(Journal(Level::ERROR))
    }

    /// The text with the priority before each line.
    pub(crate) fn lines(&self, text: &str) -> String {
        let priority = match self.0 {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            _ => 7,
        };
        format!("<{priority}>{}", text.trim().replace('\n', &format!("\n<{priority}>")))
    }
}

impl Write for Journal {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let lines = self.lines(&String::from_utf8_lossy(event)) + "\n";
        io::stderr().write_all(lines.as_bytes()).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for Journal {
    type Writer = Journal;

    fn make_writer(&self) -> Journal {
        Journal(self.0)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Journal {
        Journal(*event.level())
    }
}
