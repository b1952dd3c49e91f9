//! The state of one connection on which snapshots are read from a device.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cairn_proto::ids::{Correlation, DeviceId};
use cairn_proto::keys::Fingerprint;
use cairn_proto::replication::ResponseTimes;
use cairn_proto::time::Time;

use super::fetch::FetchId;
use crate::core::backoff::Backoff;

/// Identifies a connection for snapshot reads. Snapshots share a connection if their capabilities are for the same
/// client key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct PeerKey {
    pub(super) device: DeviceId,
    pub(super) own_key: Fingerprint,
    /// Whether this is the separate connection for bulk reads, such as backups and the copying of an origin snapshot
    /// into its clone. These large reads must not delay guests.
    pub(super) is_bulk: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Link {
    Down { retry_at: Time },
    Connecting { since: Time },
    Up { requests_max: usize },
}

/// A snapshot request that awaits its response.
pub(super) struct SentRequest {
    pub(super) fetch: FetchId,
    /// Index within its chunk of the first block requested. A block list arrives in pages, and this identifies the page
    /// to which a response belongs.
    pub(super) from: u32,
    /// Time at which the fetch was given to this connection. It may have waited for a request slot until `at`.
    pub(super) queued_at: Time,
    pub(super) at: Time,
}

pub(super) struct Peer {
    pub(super) link: Link,
    pub(super) backoff: Backoff,
    pub(super) sent: BTreeMap<Correlation, SentRequest>,
    /// Fetches waiting for the connection to come up, or for a free request slot, each with the start of its wait.
    pub(super) queue: VecDeque<(FetchId, Time)>,
    /// The times that fetches have taken on this connection, including their wait in `queue`.
    pub(super) response_times: ResponseTimes,
}

impl Peer {
    pub(super) fn down(retry_at: Time, backoff: Backoff) -> Peer {
        Peer {
            link: Link::Down { retry_at },
            backoff,
            sent: BTreeMap::new(),
            queue: VecDeque::new(),
            response_times: ResponseTimes::default(),
        }
    }

    pub(super) fn has_room(&self) -> bool {
        matches!(self.link, Link::Up { requests_max } if self.sent.len() < requests_max)
    }

    /// Returns the time since the last response that was no rejection.
    pub(super) fn since_response(&self, now: Time) -> Duration {
        now.saturating_since(self.response_times.responded_at())
    }

    /// Returns the age of the oldest unanswered request, or of the connection attempt.
    pub(super) fn delay(&self, now: Time) -> Duration {
        now.saturating_since(match self.link {
            Link::Connecting { since } => since,
            Link::Down { .. } | Link::Up { .. } => self.sent.values().next().map_or(now, |sent| sent.at),
        })
    }
}
