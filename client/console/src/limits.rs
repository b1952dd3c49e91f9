//! Limits and timeouts of the console. Every request is also subject to the limits for unauthenticated peers: see
//! [`cairn_trust::limits`].

use std::time::Duration;

/// Maximum number of browser sessions. A further sign-in ends the oldest session.
pub(crate) const SESSIONS_MAX: usize = 256;
/// Time after which a browser session expires.
pub(crate) const SESSION_LIFETIME: Duration = Duration::from_secs(7 * 86_400);
/// Maximum duration of an HTTP request, until the browser has read the response.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum run time of a `cairn` command that the console runs for a submitted form.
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
/// Maximum number of rows in a short summary list, such as those on the overview page.
pub(crate) const GLANCE_MAX: usize = 6;
/// Maximum number of device tiles per page of the device grid.
pub(crate) const TILES_MAX: usize = 240;
/// Maximum number of devices for which the device grid uses large tiles. With more, it uses small tiles.
pub(crate) const LARGE_TILES_MAX: usize = 48;

const _: () = assert!(COMMAND_TIMEOUT.as_secs() + 2 * LONG_WAIT.as_secs() < RESPONSE_TIMEOUT.as_secs());
