//! Handling of the signals that ask a process to stop.

use cairn_ops::Failure;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Listeners for SIGINT, SIGTERM and SIGHUP. Signals are caught from the moment this value is created, so create it
/// before starting anything that needs a graceful shutdown.
#[derive(Debug)]
pub(crate) struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl StopSignals {
    /// Installs the signal handlers. Must be called within a Tokio runtime.
    pub(crate) fn listen() -> Result<StopSignals, Failure> {
        let listen =
            |kind| signal(kind).map_err(|error| Failure::failed(format!("can't install signal handlers: {error}")));
        Ok(StopSignals {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    /// Waits for SIGINT or SIGTERM and returns the signal's name. Ignores SIGHUP, which servers treat as a request to
    /// reload their configuration.
    pub(crate) async fn next_but_hangup(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
        }
    }

    /// Waits for SIGINT, SIGTERM or SIGHUP and returns the signal's name. Cancel-safe: no signal is lost if the future
    /// is dropped.
    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.hangup.recv() => "SIGHUP",
        }
    }
}
