//! A peer must not fill the log, or crowd out the lines about another one.

use std::collections::BTreeMap;

use cairn_proto::time::Time;

use super::limits::LOG_INTERVAL;

/// Counts one kind of lines for each credential.
#[derive(Default)]
pub(super) struct LogQuota {
    lines: BTreeMap<String, u32>,
    until: Time,
}

impl LogQuota {
    /// Whether the log takes another line about a peer. Its address begins with the name of its credential.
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
