//! The bounds of this crate.

use std::time::Duration;

const DAY_S: u64 = 86_400;

/// How long a request may take, beyond the time for its bytes.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The bytes a second that a request is expected to get at first, unless the store's rate is lower.
pub(crate) const EXPECTED_RATE: u64 = 1 << 20;
/// A get often asks for more than the object has. Its time limit assumes at most so many bytes.
pub(crate) const EXPECTED_BYTES_MAX: u64 = 16 << 20;
/// Each timeout halves the expected rate, at most so many times.
pub(crate) const HALVINGS_MAX: u32 = 5;
/// The lowest `rate`.
pub(crate) const RATE_MIN: u64 = 16 << 10;

/// Tries of a request. Their pauses add up to 90 s.
pub(crate) const TRIES: u32 = 10;
/// The same while no request has succeeded yet: the address is probably wrong.
pub(crate) const FIRST_TRIES: u32 = 3;
/// The pause after the first try. It doubles each time.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(250);
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(30);

/// An answer that is not an object's data.
pub(crate) const ANSWER_BYTES_MAX: u64 = 8 << 20;
/// How much of a server's complaint is shown.
pub(crate) const MESSAGE_CHARS_MAX: usize = 400;
/// Pages that one call reads of a server's listing.
pub(crate) const PAGES_MAX: usize = 100_000;
/// Folders at the top of a store.
pub(crate) const FOLDERS_MAX: usize = 1 << 22;
/// Objects whose oldest version is remembered.
pub(crate) const KNOWN_VERSIONS_MAX: usize = 1 << 14;

/// Objects in one page of a directory's listing. Each page walks the whole directory.
pub(crate) const DIRECTORY_PAGE: usize = if cfg!(test) { 4 } else { 1 << 17 };
/// How often a directory is listed until two listings agree.
pub(crate) const LISTINGS_MAX: usize = 16;
/// A half-written file of this age has lost its writer.
pub(crate) const LEFTOVER_AGE: Duration = Duration::from_secs(DAY_S);

/// Locks are extended once in each such period.
pub(crate) const LOCK_PERIOD: Duration = Duration::from_secs(7 * DAY_S);
/// The sweep, which extends them, may come so long after a period has begun.
pub(crate) const LOCK_MARGIN: Duration = Duration::from_secs(DAY_S);
/// A catalog names an object within this time of its put.
pub(crate) const COMMIT_MARGIN: Duration = Duration::from_secs(3600);
/// The longest `lock`. Nobody can take back a slip.
pub(crate) const LOCK_MAX: Duration = Duration::from_secs(3660 * DAY_S);
