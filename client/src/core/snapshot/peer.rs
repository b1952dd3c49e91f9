//! The connection on which snapshots are read from one device.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cairn_proto::ids::{Correlation, DeviceId};
use cairn_proto::keys::Fingerprint;
use cairn_proto::time::Time;

use super::fetch::FetchId;
use crate::core::backoff::Backoff;

/// All snapshots share a connection if their capabilities name the same key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct PeerKey {
    pub(super) device: DeviceId,
    pub(super) own_key: Fingerprint,
    /// Backups and flatten have a connection of their own, so that no guest waits behind their long reads.
    pub(super) is_bulk: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Link {
    Down { retry_at: Time },
    Connecting { since: Time },
    Up { requests_max: usize },
}

/// A request without an answer.
pub(super) struct Sent {
    pub(super) fetch: FetchId,
    /// The first block that was asked for. It tells the pages of a list apart.
    pub(super) from: u32,
    pub(super) at: Time,
}

pub(super) struct Peer {
    pub(super) link: Link,
    pub(super) backoff: Backoff,
    pub(super) sent: BTreeMap<Correlation, Sent>,
    /// Fetches that wait for the connection, or for room on it.
    pub(super) queue: VecDeque<FetchId>,
}

impl Peer {
    pub(super) fn down(retry_at: Time, backoff: Backoff) -> Peer {
        Peer {
            link: Link::Down { retry_at },
            backoff,
            sent: BTreeMap::new(),
            queue: VecDeque::new(),
        }
    }

    pub(super) fn has_room(&self) -> bool {
        matches!(self.link, Link::Up { requests_max } if self.sent.len() < requests_max)
    }

    /// For how long the device has owed its oldest answer.
    pub(super) fn delay(&self, now: Time) -> Duration {
        now.saturating_since(match self.link {
            Link::Connecting { since } => since,
            Link::Down { .. } | Link::Up { .. } => self.sent.values().next().map_or(now, |sent| sent.at),
        })
    }
}
