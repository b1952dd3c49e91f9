//! Limits and timeouts for access to backup stores.

use std::time::Duration;

const DAY_S: u64 = 86_400;

/// Base timeout of a store request. The expected transfer time for its bytes is added to it.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for establishing a connection to a server.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial transfer rate in bytes per second assumed for computing timeouts, unless the store's rate limit is lower.
pub(crate) const EXPECTED_RATE: u64 = 1 << 20;
/// Maximum size in bytes assumed for a get when computing its timeout, because gets often request more than the object
/// holds.
pub(crate) const EXPECTED_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of times that the transfer rate assumed for computing request timeouts is halved. Each request that
/// times out halves it once, which lengthens later timeouts.
pub(crate) const HALVINGS_MAX: u32 = 5;
/// Size in bytes up to which a transfer does not wait behind larger ones for the store's `rate`.
pub(crate) const SMALL_TRANSFER_BYTES: u64 = 16 << 10;
/// Lowest allowed value of a store's `rate` setting, in bytes per second.
pub(crate) const RATE_MIN: u64 = 16 << 10;

/// Maximum number of attempts per store request. The delays between them add up to 90 s.
pub(crate) const TRIES: u32 = 10;
/// Maximum number of attempts while no request to the store has succeeded yet, since the address is then probably
/// wrong.
pub(crate) const FIRST_TRIES: u32 = 3;
/// Initial retry backoff. It doubles after each failed attempt.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(250);
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Maximum size in bytes of a server response other than object data.
pub(crate) const RESPONSE_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of characters shown of a server's error message.
pub(crate) const MESSAGE_CHARS_MAX: usize = 400;
/// Maximum number of pages that one call reads from a server's listing.
pub(crate) const PAGES_MAX: usize = 100_000;
/// Maximum number of top-level folders in a store.
pub(crate) const FOLDERS_MAX: usize = 1 << 22;
/// Maximum number of objects whose oldest version id is cached.
pub(crate) const KNOWN_VERSIONS_MAX: usize = 1 << 14;

/// Maximum number of objects in one page of a directory store's listing. Each page requires a walk of the entire
/// directory.
pub(crate) const DIRECTORY_PAGE: usize = if cfg!(test) { 4 } else { 1 << 17 };
/// Maximum number of threads in the file system calls of one client of a directory store.
pub(crate) const DIRECTORY_THREADS_MAX: usize = 64;
/// Timeout of a request to a directory. Long enough for a file server to reboot, or to list a very large series.
pub(crate) const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum number of times that a directory is listed while waiting for two consecutive listings to agree.
pub(crate) const LISTINGS_MAX: usize = 16;
/// Maximum depth of the folders that a listing of a directory store enters. The format needs three levels.
pub(crate) const DIRECTORY_DEPTH_MAX: usize = 16;
/// Maximum number of attempts to create the temporary file of a put.
pub(crate) const PUT_TRIES: u32 = 100;
/// Age after which a partially written file is assumed to be abandoned, and is deleted.
pub(crate) const LEFTOVER_AGE: Duration = Duration::from_secs(DAY_S);

/// Interval at which the retention locks on a store's objects are extended.
pub(crate) const LOCK_PERIOD: Duration = Duration::from_secs(7 * DAY_S);
/// Safety margin added to each object's S3 Object Lock retention, so that the lock does not run short if the weekly job
/// that extends it is late by up to this much.
pub(crate) const LOCK_MARGIN: Duration = Duration::from_secs(DAY_S);
/// Maximum expected time between an object's upload and the commit of the backup that references it. Until that commit,
/// the weekly extension of retention locks misses the object, so its initial lock allows for this delay.
pub(crate) const COMMIT_MARGIN: Duration = Duration::from_secs(3600);
/// Maximum value of a store's `lock` setting. A retention lock set by mistake cannot be shortened.
pub(crate) const LOCK_MAX: Duration = Duration::from_secs(3660 * DAY_S);
