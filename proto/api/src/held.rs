//! Keeps the leader's copy of a node's list of live attachments in sync, by sending changes in heartbeats (rule H1).
//! Does no I/O.
//!
//! Each set of changes carries the digest of the list that it applies to. A lost, late or duplicated heartbeat, or a
//! new leader, therefore shows up as a digest mismatch, and the node resends its entire list.

use std::collections::BTreeSet;

use cairn_proto::checksum::element_hash;
use cairn_proto::message::Holder;

use crate::internal::{HeldChanges, HeldVolume};
use crate::limits::HELD_VOLUMES_MAX;

/// Computes an order-independent digest of `held`, the clients that have volumes attached on a storage node. The node
/// and the leader compare digests to check that their lists agree. The empty set has digest 0.
pub fn digest<'a>(held: impl IntoIterator<Item = &'a Holder>) -> u64 {
    let marks = held
        .into_iter()
        .map(|it| element_hash([it.volume.0, it.generation.get().into()]));
    marks.fold(0, u64::wrapping_add)
}

/// A storage node's state for telling the leader which clients currently have volumes attached on it. Heartbeats carry
/// only the changes to this list, so their cost does not depend on its length.
#[derive(Debug, Default)]
pub struct HeldSender {
    /// The volumes that are currently attached on this storage node, each with its writer's fencing token, sorted.
    held: Vec<Holder>,
    digest: u64,
    /// Digest of the leader's copy of the list of volumes attached on this node. Heartbeats carry the changes relative
    /// to that copy.
    base: u64,
    /// Changes that the leader has yet to receive: the entries in which its copy of the list of volumes attached on
    /// this node differs from the node's own list.
    differing: BTreeSet<Holder>,
    /// Changes to the list of attached volumes that the last heartbeat carried, and the digest that the leader's copy
    /// of the list should have after applying them.
    sent: (Vec<Holder>, u64),
}

impl HeldSender {
    /// Replaces the list of clients that currently have volumes attached on this storage node. The following heartbeats
    /// report the differences to the leader.
    pub fn set(&mut self, held: impl IntoIterator<Item = Holder>) {
        let held = BTreeSet::from_iter(held);
        if held.iter().ne(&self.held) {
            let before = BTreeSet::from_iter(self.held.drain(..));
            self.toggle(held.symmetric_difference(&before).copied());
            self.digest = digest(&held);
            self.held.extend(held);
        }
    }

    /// Returns the changes to this node's list of attached volumes that the next heartbeat should report to the leader,
    /// at most `HELD_VOLUMES_MAX`.
    pub fn changes(&mut self) -> HeldChanges {
        let page = Vec::from_iter(self.differing.iter().take(HELD_VOLUMES_MAX).copied());
        let (added, removed): (Vec<Holder>, _) = page.iter().partition(|it| self.held.binary_search(it).is_ok());
        self.sent = (
            page,
            self.base.wrapping_add(digest(&added)).wrapping_sub(digest(&removed)),
        );
        let wire = |holder: Holder| HeldVolume {
            volume_id: holder.volume.0,
            generation: holder.generation.get(),
        };
        HeldChanges {
            base: self.base,
            added: added.into_iter().map(wire).collect(),
            removed: removed.into_iter().map(wire).collect(),
            digest: self.digest,
        }
    }

    /// Processes `copy` from a heartbeat response: the digest of the leader's copy of the list of volumes attached on
    /// this node. An unexpected digest causes the entire list to be resent.
    pub fn handle_response(&mut self, copy: u64) {
        let (page, expected) = std::mem::take(&mut self.sent);
        if copy == expected {
            self.toggle(page);
            self.base = copy;
        } else if copy != self.base {
            (self.base, self.differing) = (0, self.held.iter().copied().collect());
        }
        self.sent.1 = self.base;
    }

    fn toggle(&mut self, changed: impl IntoIterator<Item = Holder>) {
        for holder in changed {
            if !self.differing.remove(&holder) {
                self.differing.insert(holder);
            }
        }
    }
}
