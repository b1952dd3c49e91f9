//! Limits and timeouts of the console. Every request is also subject to the limits for unauthenticated peers: see
//! [`cairn_trust::limits`].

use std::time::Duration;

/// Maximum number of browser sessions. A further sign-in ends the oldest session.
pub(crate) const SESSIONS_MAX: usize = 256;
/// Time after which a browser session expires.
pub(crate) const SESSION_LIFETIME: Duration = Duration::from_secs(7 * 86_400);
/// Maximum number of sessions of one person in a shared console.
pub(crate) const SESSIONS_PER_PERSON_MAX: usize = 16;
/// Time without a request after which a session's cached responses and connections are dropped.
pub(crate) const IDLE_CACHE_LIFETIME: Duration = Duration::from_secs(600);
/// Number of failed sign-ins from one address after which further attempts are delayed.
pub(crate) const FAILED_SIGN_INS_PER_ADDRESS: u32 = 10;
/// Maximum number of concurrent sign-ins. Each hashes a password, and occupies an HTTP request slot.
pub(crate) const SIGN_INS_MAX: usize = 2;
/// Time for which a sign-in waits for its turn. It is shorter than the timeout of an unauthenticated connection.
pub(crate) const SIGN_IN_QUEUE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a sign-in waits for the metadata leader.
pub(crate) const SIGN_IN_DEADLINE: Duration = Duration::from_secs(15);
/// Maximum length of a person's name in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 64;
/// Number of ports that a local console tries, to find one that is free for both IPv4 and IPv6.
pub(crate) const BIND_ATTEMPTS: u32 = 16;
/// Maximum duration of an HTTP request, until the browser has read the response.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum run time of all `cairn` commands that the console runs for one submitted form.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum number of `cairn` subprocesses that the console runs concurrently for submitted forms. Each occupies an HTTP
/// request slot, so the limit keeps the remaining slots free for loading pages.
pub(crate) const COMMANDS_MAX: usize = 4;
/// Maximum number of `cairn` command outputs that the console keeps, each for display on the page to which the browser
/// is redirected after submitting a form.
pub(crate) const OUTCOMES_MAX: usize = 16;
/// Time for which the console keeps the output of a `cairn` command that it ran for a submitted form, to show it in a
/// banner.
pub(crate) const OUTCOME_LIFETIME: Duration = Duration::from_secs(60);

/// Maximum number of admin API responses in the console's cache.
pub(crate) const CACHED_RESPONSES_MAX: usize = 256;
/// Minimum time for which a cached admin API response is reused before the query is repeated.
pub(crate) const FRESH: Duration = Duration::from_secs(1);
/// Multiple of an admin API query's last response time for which the console reuses the cached response before
/// repeating the query. Expensive queries are thus repeated less often, which limits the load on the metadata leader.
pub(crate) const REST_FACTOR: u32 = 10;
/// Maximum time for which a cached response is reused before a slow query is repeated.
pub(crate) const REST_MAX: Duration = Duration::from_secs(30);
/// Time that rendering a page waits for fresh admin API responses when it can fall back on recently cached ones.
pub(crate) const SHORT_WAIT: Duration = Duration::from_millis(80);
/// Time that rendering a page waits for admin API responses when no recent ones are cached. A metadata leader that
/// takes longer to return the cluster status is treated as unreachable.
pub(crate) const LONG_WAIT: Duration = Duration::from_secs(4);
/// Maximum number of volumes that the console keeps in memory for searching and sorting.
pub(crate) const VOLUMES_MAX: usize = 100_000;
/// Maximum number of items fetched by one list request to the admin API.
pub(crate) const LISTED_MAX: usize = 1000;
/// Maximum number of devices whose I/O statistics the console fetches. The devices with the highest latency are fetched
/// first.
pub(crate) const DEVICE_LOADS_MAX: usize = 20_000;
/// Maximum number of requests for one page of the list of a store's series. Each makes a mover read the store for up to
/// 2 s.
pub(crate) const STORE_REQUESTS_MAX: usize = 10;
/// Timeout of a request that lists the backups in a store.
pub(crate) const STORE_DEADLINE: Duration = Duration::from_secs(30);

/// Maximum number of table rows per page.
pub(crate) const ROWS_MAX: usize = 50;
/// Maximum total length of the names of selected volumes. They are sent twice in a request of at most 8 KiB: in the
/// form, and in the address of the page that has the form.
pub(crate) const SELECTION_BYTES_MAX: usize = 3000;
/// Maximum number of characters of a cause that a list shows until its details are opened.
pub(crate) const HEADLINE_CHARS_MAX: usize = 140;
/// Maximum number of points in a chart. A longer history is averaged.
pub(crate) const CHART_POINTS_MAX: u64 = 180;
/// Maximum number of rows in a short summary list, such as those on the overview page.
pub(crate) const GLANCE_MAX: usize = 6;
/// Maximum number of device tiles per page of the device grid.
pub(crate) const TILES_MAX: usize = 240;
/// Maximum number of devices for which the device grid uses large tiles. With more, it uses small tiles.
pub(crate) const LARGE_TILES_MAX: usize = 48;

const _: () = assert!(COMMAND_TIMEOUT.as_secs() + 2 * LONG_WAIT.as_secs() < RESPONSE_TIMEOUT.as_secs());
