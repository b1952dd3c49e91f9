//! Drives compression in a [`Rig`], as the host does in production.

use std::sync::Arc;
use std::time::Duration;

use super::content::GROUP;
use super::rig::Rig;
use crate::store::limits::RELIEF_WAIT_MAX;
use crate::store::{CompressionLimits, CompressionPolicy, StoreReply, StoreRequest};

/// Limits with which data is cold after a few disk operations of a rig.
pub const COLD_SOON: CompressionLimits = CompressionLimits {
    cold_after: Duration::from_micros(400),
    cold_after_when_tight: Duration::from_micros(200),
    copies_cold_after: Duration::from_micros(100),
};

/// Maximum number of steps of compression in a row. More are treated as an endless loop.
const STEPS_MAX: u32 = 10_000;

impl Rig {
    /// Passes a policy to the store, as a node does periodically. A new id in `compact` starts a pass that treats
    /// all data of the test volume as cold.
    pub fn report_policy(&mut self, compact: Option<u64>) {
        let policy = CompressionPolicy {
            compact: compact.map(|id| (GROUP.volume, id)).into_iter().collect(),
            ..CompressionPolicy::default()
        };
        self.store.set_compression(self.now, Some(Arc::new(policy)), true);
        self.take_actions();
    }

    /// Whether the store wants a step of compression now.
    pub fn is_compression_due(&self) -> bool {
        let demand = self.store.compression_demand(self.now);
        demand.is_some_and(|demand| demand.due_at <= self.now)
    }

    /// Compresses the test volume as `cairn volume compact` does. Compression stays enabled.
    pub fn compact_volume(&mut self) {
        self.settle();
        self.next_ticket += 1;
        self.report_policy(Some(self.next_ticket));
        let is_done = |rig: &Rig| {
            rig.store
                .compact_progress(GROUP)
                .is_none_or(|progress| progress.is_done)
        };
        let has_ended = (0..STEPS_MAX).any(|_| !self.compress_if_due() || is_done(self));
        assert!(has_ended, "compression does not end");
    }

    /// Runs compression and the store's timers for as long as the request `ticket` waits for space.
    ///
    /// # Panics
    /// Compression keeps the request waiting beyond its deadline (rule CP11), or loops while no time passes.
    pub fn compress_until_answered(&mut self, ticket: u64) {
        let mut waited = Duration::ZERO;
        let mut instant_steps = 0;
        let is_active =
            |rig: &Rig| rig.store.compression_demand(rig.now).is_some() || rig.store.poll_timeout().is_some();
        while !self.replies.contains_key(&ticket) && is_active(self) {
            assert!(waited <= RELIEF_WAIT_MAX, "a request waits too long for compression");
            assert!(instant_steps < STEPS_MAX, "a request waits, and no time passes");
            let before = self.now;
            if !self.compress_if_due() {
                self.advance_time();
            }
            waited += self.now.saturating_since(before);
            instant_steps = if self.now == before { instant_steps + 1 } else { 0 };
        }
    }

    /// Runs one step of compression to its end. Returns `false` if none is due.
    fn compress_if_due(&mut self) -> bool {
        if !self.is_compression_due() {
            return false;
        }
        let ticket = self.submit(StoreRequest::Compress);
        self.settle();
        let reply = self.replies.remove(&ticket);
        assert!(matches!(reply, Some(StoreReply::Compressed { .. })), "{reply:?}");
        true
    }
}
