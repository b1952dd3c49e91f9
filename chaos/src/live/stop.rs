//! Determines the verdict of a run that a signal has asked to stop.

use cairn_testkit::signals::asked;

use super::report::{Failure, FailureKind};

/// Fails once a signal has asked to stop.
///
/// # Errors
/// It has.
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

/// What failed because everything was ending is no failure of the cluster. What guests read, or were told, stays one.
pub fn judged(failure: Failure) -> Failure {
    match asked() {
        Some(name) if !matches!(failure.kind, FailureKind::Data | FailureKind::GuestError) => stopped(name),
        _ => failure,
    }
}
