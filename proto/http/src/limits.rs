//! Bounds of the HTTP port. Until its request is accepted, a client has the bounds of [`cairn_trust::limits`].

use std::time::Duration;

/// Answers that are written at a time. Further requests wait.
pub(super) const ANSWERS_MAX: usize = 8;
/// How long a client may take to read its answer.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Characters of a bearer token at least, so that nobody guesses it.
pub(super) const TOKEN_CHARS_MIN: usize = 16;
/// Characters of a bearer token at the most, so that it fits into an unauthenticated peer's request.
pub(super) const TOKEN_CHARS_MAX: usize = 1024;
/// The pause after a connection could not be accepted.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// One refusal is logged in this time. The others are only counted.
pub(super) const REFUSAL_LOG_PERIOD: Duration = Duration::from_secs(10);
/// The pause before a port that is in use is tried again.
pub(super) const BIND_PAUSE: Duration = Duration::from_secs(1);
