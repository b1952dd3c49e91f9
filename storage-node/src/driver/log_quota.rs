//! Rate limits log lines per credential, so that one peer can neither flood the log nor crowd out lines about other
//! peers.

use std::collections::BTreeMap;

use cairn_proto::time::Time;

use super::limits::LOG_INTERVAL;

/// Counts the log lines of one kind for each credential in the current interval.
#[derive(Default)]
pub(super) struct LogQuota {
    lines: BTreeMap<String, u32>,
    until: Time,
}

impl LogQuota {
    /// Counts a log line about a peer, and returns whether it is within `lines_max`. `address` begins with the name of
    /// the peer's credential.
    pub(super) fn allows(&mut self, now: Time, address: &str, lines_max: u32) -> bool {
        if self.until <= now {
            self.lines.clear();
            self.until = now + LOG_INTERVAL;
        }
        let credential = address.rsplit_once(" at ").map_or(address, |(name, _)| name);
        let lines = self.lines.entry(credential.to_string()).or_default();
        *lines = lines.saturating_add(1);
        *lines <= lines_max
    }
}
