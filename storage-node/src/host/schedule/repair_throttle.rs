//! Limits repair copies to their share of the device while guests keep it busy.
//!
//! Fair queueing alone does not achieve that: 1. A guest has 64 small writes in the store, and sends more only when
//! they complete. 2. Its queue is empty, so copies get every turn and fill the store with 16 MiB. 3. The guest's next
//! writes wait behind them.

use cairn_proto::frame::Class;
use cairn_proto::limits::FRAME_BLOCKS_MAX;
use cairn_proto::time::Time;

use super::Size;
use crate::host::limits::{DEPTH_INTERVAL, GUEST_SHARE, GUEST_TURNAROUND, Medium, REPAIR_SHARE};

/// Credit-based throttle for repair copies: guest requests earn credit, and copies spend it.
pub(super) struct RepairThrottle {
    medium: Medium,
    /// Total scheduling cost (estimated device time, in blocks) of the guest requests in flight in the store.
    guests: u64,
    /// Time at which a guest request last completed while guests kept the device busy.
    was_busy: Option<Time>,
    /// Credit that guest requests have earned for repair copies, in scheduling cost units (estimated device time, in
    /// blocks). While guests are busy, copies may run only when it is positive. Both credit and debt are capped at the
    /// amount that the largest copy spends.
    credit: i64,
}

impl RepairThrottle {
    pub(super) fn new(medium: Medium) -> RepairThrottle {
        RepairThrottle {
            medium,
            guests: 0,
            was_busy: None,
            credit: 0,
        }
    }

    /// Whether another repair request may be submitted, given that `in_store` is already in flight for repairs.
    pub(super) fn allows_repair(&self, now: Time, in_store: Size) -> bool {
        // Guests that were busy a moment ago are likely to return.
        let are_gone = self.was_busy.is_none_or(|at| now >= at + DEPTH_INTERVAL);
        let is_pause = !self.is_busy() && self.held_until(now).is_none();
        self.credit > 0 || (is_pause && (are_gone || in_store.is_below(self.medium.depth_min())))
    }

    /// Returns the time until which repair copies are held back to keep the device free for busy guests' next requests,
    /// or `None` if that time has passed.
    pub(super) fn held_until(&self, now: Time) -> Option<Time> {
        self.was_busy
            .map(|at| at + GUEST_TURNAROUND)
            .filter(|until| *until > now)
    }

    pub(super) fn record_submit(&mut self, class: Class, cost: u64, is_write: bool) {
        let price = |cost: u64| (cost * GUEST_SHARE / REPAIR_SHARE) as i64;
        let bound = price(self.medium.cost(FRAME_BLOCKS_MAX));
        // On a busy device writes share their commits, so each takes little more time than its blocks.
        let shared = cost - self.medium.cost(0) + 1;
        match class {
            Class::Guest => {
                self.guests += cost;
                let earned = if is_write { shared } else { cost };
                self.credit = (self.credit + earned as i64).min(bound);
            }
            Class::Repair => {
                // Charging the full overhead per request would make a member too slow to catch up on scattered blocks.
                let seeks = !is_write && self.medium == Medium::HardDisk;
                self.credit = (self.credit - price(if seeks { cost } else { shared })).max(-bound);
            }
            // Scrub and compaction have their own rate limits.
            Class::Scrub => {}
        }
    }

    pub(super) fn record_guest_done(&mut self, now: Time, cost: u64) {
        if self.is_busy() {
            self.was_busy = Some(now);
        }
        self.guests -= cost;
    }

    fn is_busy(&self) -> bool {
        self.guests >= self.medium.heavy_cost()
    }
}
