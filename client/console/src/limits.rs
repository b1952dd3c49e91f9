//! Bounds of the console. A whole request has the bound of an unauthenticated peer: see [`cairn_trust::limits`].

use std::time::Duration;

/// Browsers that are signed in. One more signs the oldest out.
pub(crate) const SESSIONS_MAX: usize = 256;
/// How long a browser stays signed in.
pub(crate) const SESSION_LIFETIME: Duration = Duration::from_secs(7 * 86_400);
/// How long a request may take, until its answer is read.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the command of an action may run.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(45);
/// Commands that run at a time. The port's other turns stay free for pages.
pub(crate) const COMMANDS_MAX: usize = 4;
/// Outputs of commands that are kept for the page after them.
pub(crate) const OUTCOMES_MAX: usize = 16;
/// How long such an output is shown.
pub(crate) const OUTCOME_LIFETIME: Duration = Duration::from_secs(60);

/// Answers of the metadata servers that are kept.
pub(crate) const ANSWERS_MAX: usize = 256;
/// A question is not asked again within this time.
pub(crate) const FRESH: Duration = Duration::from_secs(1);
/// Nor within so many times the time that its answer took. That bounds the console's share of the leader.
pub(crate) const REST_FACTOR: u32 = 10;
/// The longest such rest.
pub(crate) const REST_MAX: Duration = Duration::from_secs(30);
/// How long a page waits for answers if it has recent ones.
pub(crate) const SHORT_WAIT: Duration = Duration::from_millis(80);
/// How long it waits otherwise. A leader that takes longer for the status counts as away.
pub(crate) const LONG_WAIT: Duration = Duration::from_secs(4);
/// Volumes that the console holds to search and sort them.
pub(crate) const VOLUMES_MAX: usize = 100_000;
/// Items of one call that lists.
pub(crate) const LISTED_MAX: usize = 1000;
/// Devices whose load is fetched, the slowest first.
pub(crate) const DEVICE_LOADS_MAX: usize = 20_000;

/// Rows of a table on one page.
pub(crate) const ROWS_MAX: usize = 50;
/// Rows of a list that only gives an impression.
pub(crate) const GLANCE_MAX: usize = 6;
/// Devices of the grid on one page.
pub(crate) const TILES_MAX: usize = 240;
/// With more devices than this the grid has small tiles.
pub(crate) const LARGE_TILES_MAX: usize = 48;

const _: () = assert!(COMMAND_TIMEOUT.as_secs() + 2 * LONG_WAIT.as_secs() < ANSWER_TIMEOUT.as_secs());
