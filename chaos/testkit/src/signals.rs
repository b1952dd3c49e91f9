//! Handles the signals that ask a test run to stop. The run then stops all its processes, unmounts its file systems,
//! removes its namespaces, and reports that it was stopped.
//!
//! Children run in their own process groups, so that Ctrl-C in a terminal reaches only this program. They must not exit
//! before it knows the reason.

use std::sync::OnceLock;

use tokio::signal::unix::{SignalKind, signal};

/// The signal that came first.
static ASKED: OnceLock<&str> = OnceLock::new();

/// Installs handlers, so that SIGINT, SIGTERM and SIGHUP are reported by [`asked`] instead of terminating the process.
/// A second signal terminates it with `exit_code`. Further calls do nothing.
///
/// # Errors
/// The signal handlers cannot be installed.
pub fn listen(exit_code: u8) -> Result<(), String> {
    static LISTENS: OnceLock<Result<(), String>> = OnceLock::new();
    LISTENS.get_or_init(|| begin(exit_code)).clone()
}

fn begin(exit_code: u8) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("can't listen for signals: {error}");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(failed)?;
    let mut listening = {
        let _within = runtime.enter();
        let listen = |kind| signal(kind).map_err(failed);
        (
            listen(SignalKind::interrupt())?,
            listen(SignalKind::terminate())?,
            listen(SignalKind::hangup())?,
        )
    };
    let wait = move || {
        let mut next = || {
            runtime.block_on(async {
                tokio::select! {
                    _ = listening.0.recv() => "SIGINT",
                    _ = listening.1.recv() => "SIGTERM",
                    _ = listening.2.recv() => "SIGHUP",
                }
            })
        };
        let name = *ASKED.get_or_init(&mut next);
        eprintln!("{name}: ending everything; once more ends this program at once");
        next();
        std::process::exit(exit_code.into());
    };
    let spawned = std::thread::Builder::new().name("signals".to_string()).spawn(wait);
    spawned.map(drop).map_err(failed)
}

/// The signal that has asked this program to stop, if one has.
pub fn asked() -> Option<&'static str> {
    ASKED.get().copied()
}
