//! systemd integration for servers: readiness and watchdog notifications, and logging to the journal. Does nothing when
//! not run by systemd.

use std::io::{self, Write};

use cairn_wire::liveness;
use sd_notify::NotifyState;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use crate::limits::{LIVENESS_INTERVAL, POLL_INTERVAL, WATCHDOG_LOOKS};

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!("can't notify systemd: {error}");
    }
}

/// Notifies systemd and the probes that the server's sockets are listening, and starts the watchdog task. Readiness
/// does not require a metadata leader; otherwise the first host of a cluster could not finish booting.
pub(super) fn ready() {
    notify(NotifyState::Ready);
    super::probes::note_progress();
    let watchdog = sd_notify::watchdog_enabled().map(|timeout| timeout / WATCHDOG_LOOKS);
    let probes = super::probes::are_served().then_some(LIVENESS_INTERVAL);
    let Some(interval) = watchdog.into_iter().chain(probes).min() else {
        return;
    };
    tokio::spawn(async move {
        loop {
            if liveness::take_progress() {
                super::probes::note_progress();
                if watchdog.is_some() {
                    notify(NotifyState::Watchdog);
                }
            }
            tokio::time::sleep(interval).await;
        }
    });
}

/// Notifies systemd that this process is now the service's main process.
pub(super) fn become_main() {
    notify(NotifyState::MainPid(std::process::id()));
}

/// Waits until the first thread that is monitored for the systemd watchdog has started, then notifies systemd of
/// readiness. Used by the metadata server, which starts such a thread as the last step of its startup.
pub(super) async fn ready_with_thread() {
    while !liveness::has_threads() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    ready();
}

/// Writer for stderr when that is connected to the systemd journal. Prefixes each line with a priority, as described in
/// sd-daemon(3).
pub(crate) struct Journal(Level);

impl Journal {
    /// Returns a writer with error priority if stderr is connected to the journal. Returns `None` otherwise, including
    /// when `JOURNAL_STREAM` was merely inherited.
    pub(crate) fn connected() -> Option<Journal> {
        let named = std::env::var("JOURNAL_STREAM").ok()?;
        let own = rustix::fs::fstat(io::stderr()).ok()?;
        (named == format!("{}:{}", own.st_dev, own.st_ino)).then_some(Journal(Level::ERROR))
    }

    /// Returns `text` with the journal priority prefixed to each line.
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
