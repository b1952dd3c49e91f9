//! Limits of the HTTP port. Until its request is accepted, a client is subject to [`cairn_trust::limits`].

use std::time::Duration;

/// Maximum number of responses produced concurrently. Further requests wait.
pub(super) const RESPONSES_MAX: usize = 8;
/// Timeout for a client to read its response.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum length of a bearer token in characters, so that it cannot be guessed.
pub(super) const TOKEN_CHARS_MIN: usize = 16;
/// Maximum length of a bearer token in characters, so that it fits in the request size allowed before authentication.
pub(super) const TOKEN_CHARS_MAX: usize = 1024;
/// Delay before retrying after `accept` fails.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Minimum interval between log messages about rejected requests. Other rejections are only counted.
pub(super) const REFUSAL_LOG_PERIOD: Duration = Duration::from_secs(10);
/// Delay between attempts to bind a port that is in use.
pub(super) const BIND_PAUSE: Duration = Duration::from_secs(1);
