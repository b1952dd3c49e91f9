//! Limits the rate at which a peer adds, grows, renames and retires members. Each such change is an event, so without
//! a limit the peer could displace the follower's other events (MR13).

use cairn_api::Code;

use super::Mirror;
use crate::limits::{MIRROR_CHURN_EVENTS_MAX, MIRROR_CHURN_PACE_MS};
use crate::state::Refusal;
use crate::state::codec::record;

record! {
    /// A leaky bucket of the events that the peer's points have caused.
    #[derive(Copy, Default)]
    pub struct ChurnBucket {
        /// The time in milliseconds that the bucket needs to drain, from `updated_ms` on.
        pub drain_ms: u64,
        /// Unix time in milliseconds of the last event.
        pub updated_ms: u64,
    }
}

impl ChurnBucket {
    fn drain_ms_at(self, time_ms: u64) -> u64 {
        // A clock that was set back must not stop the rounds until it has caught up.
        self.drain_ms.saturating_sub(time_ms.abs_diff(self.updated_ms))
    }

    pub(super) fn add(&mut self, time_ms: u64, events: u64) {
        if events > 0 {
            self.drain_ms = self.drain_ms_at(time_ms).saturating_add(events * MIRROR_CHURN_PACE_MS);
            self.updated_ms = time_ms;
        }
    }
}

impl Mirror {
    /// Fails while the peer's earlier points have caused too many events.
    pub(super) fn check_churn(&self, time_ms: u64) -> Result<(), Refusal> {
        if self.churn.drain_ms_at(time_ms) <= MIRROR_CHURN_EVENTS_MAX * MIRROR_CHURN_PACE_MS {
            return Ok(());
        }
        let Mirror { name, peer, .. } = self;
        let message = format!(
            "peer `{peer}` changes the volumes of mirror `{name}` unusually often, so its rounds are delayed: check \
             `cairn events`, and run `cairn mirror sync {name}` if the changes are intended"
        );
        Err(Refusal::new(Code::TooMany, message))
    }
}
