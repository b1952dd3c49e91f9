//! Determines the verdict of a run that a signal has asked to stop.

use cairn_testkit::signals::asked;

use super::report::{Failure, FailureKind};

/// Checks whether the run may continue.
///
/// # Errors
/// A signal has requested a stop.
pub fn check() -> Result<(), Failure> {
    match asked() {
        None => Ok(()),
        Some(name) => Err(stopped(name)),
    }
}

fn stopped(name: &str) -> Failure {
    Failure::new(
        FailureKind::Stopped,
        format!("it was asked to stop ({name}); nothing had gone wrong until then"),
    )
}

/// Reclassifies a failure that the shutdown itself has caused. Wrong data and errors that guests saw remain failures.
pub fn judged(failure: Failure) -> Failure {
    match asked() {
        Some(name) if !matches!(failure.kind, FailureKind::Data | FailureKind::GuestError) => stopped(name),
        _ => failure,
    }
}
