//! The bounds of the plugin.

use std::time::Duration;

/// A call is answered after so long, even if its caller would wait longer. Its work goes on.
pub(crate) const CALL_TIME_MAX: Duration = Duration::from_secs(100);
/// So long before the caller's deadline it learns what the call waits for.
pub(crate) const DEADLINE_MARGIN: Duration = Duration::from_secs(1);
/// Volumes with a call under way.
pub(crate) const TURNS_MAX: usize = 10_000;
/// Calls in work on one connection. Further ones wait in the client.
pub(crate) const CALLS_PER_CONNECTION_MAX: u32 = 1024;
/// Bytes of an HTTP/2 frame, and of the headers of one call. It is HTTP/2's default, which the server never raises.
pub(crate) const FRAME_BYTES_MAX: usize = 16 << 10;
/// Bytes of HPACK's dynamic table. Likewise.
pub(crate) const HEADER_TABLE_BYTES_MAX: usize = 4 << 10;
/// The pause after a failed `accept`.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
