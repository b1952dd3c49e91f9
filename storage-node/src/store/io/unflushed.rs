//! Tracks whether any write may exist only in the device's volatile cache. If none does, a commit can use a single
//! synchronous write instead of a write and a flush.

use cairn_proto::collections::Map;

/// Counts the writes that need a flush to become durable. A flush covers the writes that had completed when it was
/// issued. For simplicity, a flush issued while writes were in flight is treated as covering none.
#[derive(Debug, Default)]
pub(crate) struct UnflushedWrites {
    /// Number of writes issued so far that need a flush.
    begun: u64,
    in_flight: u64,
    /// Number of writes known to be durable. These are the earliest of the `begun` writes issued so far.
    durable: u64,
    /// Number of writes that each in-flight flush covers, by the flush's token.
    flushes: Map<u64, u64>,
}

impl UnflushedWrites {
    pub(crate) fn write_begun(&mut self) {
        self.begun += 1;
        self.in_flight += 1;
    }

    /// Records the completion of a write, whether it succeeded or failed.
    pub(crate) fn write_ended(&mut self) {
        self.in_flight -= 1;
    }

    pub(crate) fn flush_begun(&mut self, token: u64) {
        if self.in_flight == 0 {
            self.flushes.insert(token, self.begun);
        }
    }

    /// Records the completion of the flush `token`. A failed flush (`is_good` false) makes nothing durable.
    pub(crate) fn flush_ended(&mut self, token: u64, is_good: bool) {
        if let Some(covered) = self.flushes.remove(&token)
            && is_good
        {
            self.durable = self.durable.max(covered);
        }
    }

    /// Whether every write issued so far is known to be durable.
    pub(crate) fn is_empty(&self) -> bool {
        self.durable == self.begun
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_covers_only_previously_completed_writes() {
        let mut unflushed = UnflushedWrites::default();
        assert!(unflushed.is_empty());
        unflushed.write_begun();
        assert!(!unflushed.is_empty());
        // In flight when the flush begins: not covered.
        unflushed.flush_begun(1);
        unflushed.write_ended();
        unflushed.flush_ended(1, true);
        assert!(!unflushed.is_empty());
        // One that fails covers nothing.
        unflushed.flush_begun(2);
        unflushed.flush_ended(2, false);
        assert!(!unflushed.is_empty());
        // A write that comes after the flush began is not covered.
        unflushed.flush_begun(3);
        unflushed.write_begun();
        unflushed.flush_ended(3, true);
        assert!(!unflushed.is_empty());
        unflushed.write_ended();
        unflushed.flush_begun(4);
        unflushed.flush_ended(4, true);
        assert!(unflushed.is_empty());
    }
}
