//! Requests an update of a credential file that this process may not write. See `setup/refresh.rs` for the other end.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use crate::limits::{REFRESH_BOUND, REFRESH_RETRY};

/// The path of `cairn-refresh.socket`.
const SOCKET: &str = "/run/cairn-refresh.sock";

/// The requests for one update of a credential file.
#[derive(Default)]
pub(super) struct RefreshRequests {
    first: Option<Instant>,
    last: Option<Instant>,
}

impl RefreshRequests {
    /// Starts the helper, unless it was started less than `REFRESH_RETRY` ago. Does not wait for its result.
    ///
    /// # Errors
    /// There is no helper, or the file is still outdated `REFRESH_BOUND` after the first request.
    pub(super) fn send(&mut self) -> io::Result<()> {
        let now = Instant::now();
        if self.last.is_none_or(|last| now - last >= REFRESH_RETRY) {
            UnixStream::connect(SOCKET)?;
            self.last = Some(now);
        }
        match now - *self.first.get_or_insert(now) < REFRESH_BOUND {
            true => Ok(()),
            false => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}
