//! The leader's copy of each node's list of volume attachments whose client has a live connection to that node (rule
//! H1). Heartbeats carry only the changes and a digest of the whole list. `cairn_api::held` is the sending side.
//!
//! An attachment's absence from a copy proves nothing unless the node's digests confirm the copy. Otherwise: 1. A guest
//! is cut off from meta, and keeps writing. 2. A new leader has empty copies. It receives heartbeats that say "no
//! change", and its responses are lost. 3. After a minute it has heartbeats for all members, and none has listed the
//! guest. 4. The live guest is taken for dead and fenced.

use std::time::Duration;

use cairn_api::held::digest;
use cairn_api::internal::{HeldChanges, HeldVolume};
use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::{Generation, NodeId, VolumeId};
use cairn_proto::message::Holder;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::observations::Observations;
use crate::limits::{HELD_VOLUMES_MAX, HOLDER_SILENCE_MS, NODE_SILENCE_MS};
use crate::state::State;

/// The leader's copy of one storage node's list of the volumes whose attached client is connected to that node. Used as
/// evidence that those clients are alive.
#[derive(Debug, Default)]
pub(super) struct HeldList {
    /// The clients that are connected to the node, each identified by its volume and the fencing number (generation)
    /// under which it attached that volume. Sorted for binary search.
    held: Vec<Holder>,
    digest: u64,
    last_seen: Time,
    /// Time at which the digest in one of the node's heartbeats last differed from the digest of this list, which
    /// showed that the leader's copy was out of date. `None` if that has not happened.
    mismatch_at: Option<Time>,
}

impl HeldList {
    fn has(&self, holder: &Holder) -> bool {
        self.held.binary_search(holder).is_ok()
    }

    /// Applies a heartbeat's `changes` to this list of the clients connected to a storage node, up to `len_max`
    /// entries. Returns the entries that were removed.
    fn apply(&mut self, changes: &HeldChanges, len_max: usize) -> Vec<Holder> {
        let removed = sorted(&changes.removed);
        let stays = |holder: &&Holder| changes.base != 0 && removed.binary_search(holder).is_err();
        let (mut held, mut gone): (Vec<Holder>, _) = self.held.iter().partition(stays);
        held.extend(
            sorted(&changes.added)
                .into_iter()
                .take(len_max.saturating_sub(held.len())),
        );
        held.sort();
        held.dedup();
        held.shrink_to_fit();
        (self.digest, self.held) = (digest(&held), held);
        gone.retain(|holder| !self.has(holder));
        gone
    }
}

fn sorted(reported: &[HeldVolume]) -> Vec<Holder> {
    let known = |it: &HeldVolume| {
        Some(Holder {
            volume: VolumeId(it.volume_id),
            generation: Generation::new(it.generation)?,
        })
    };
    let mut holders = Vec::from_iter(reported.iter().filter_map(known));
    holders.sort_unstable();
    holders
}

impl Observations {
    /// Applies a heartbeat's `changes` to the leader's copy of the list of clients connected to `node`. Returns the
    /// digest of that copy, from which the node can tell whether it must send its full list.
    pub fn record_held(&mut self, node: NodeId, changes: &HeldChanges, state: &State, now: Time) -> u64 {
        let list = self.held.entry(node).or_default();
        if list.digest != changes.digest && [0, list.digest].contains(&changes.base) {
            // Devices of one node may know different generations of a volume.
            let len_max = 2 * (state.volumes().len() + state.discovered().len()) + HELD_VOLUMES_MAX;
            for gone in list.apply(changes, len_max) {
                if state.generation_of(gone.volume) == Some(gone.generation) {
                    let last = (gone.generation, list.last_seen);
                    let known = self.held_until.entry(gone.volume).or_insert(last);
                    *known = last.max(*known);
                }
            }
        }
        list.last_seen = now;
        if list.digest != changes.digest && !self.planted.is(Planted::DigestUnchecked) {
            coverage::hit(Mark::NodeDigestDiffers);
            list.mismatch_at = Some(now);
        }
        list.digest
    }

    /// Whether, within the last `within_ms`, a heartbeat's digest showed that the leader's copy of the list of clients
    /// connected to `node` was out of date. If so, a client unknown to this leader may have been connected.
    pub(super) fn has_recent_mismatch(&self, node: NodeId, within_ms: u64, now: Time) -> bool {
        let doubted = self.held.get(&node).and_then(|list| list.mismatch_at);
        doubted.is_some_and(|at| now.saturating_since(at) < Duration::from_millis(within_ms))
    }

    /// Whether this leader is certain, from the heartbeats of `node`, that the client identified by `holder` is not
    /// connected to that node.
    pub fn rules_out(&self, node: NodeId, holder: &Holder, now: Time) -> bool {
        !self.has_recent_mismatch(node, HOLDER_SILENCE_MS, now)
            && !self.held.get(&node).is_some_and(|list| list.has(holder))
    }

    /// Whether the client that attached `volume` most recently was connected to any of the volume's storage nodes
    /// within the last `within_ms` milliseconds.
    pub(super) fn was_held(&self, volume: VolumeId, within_ms: u64, state: &State, now: Time) -> bool {
        let Some(generation) = state.generation_of(volume) else {
            return false;
        };
        let is_recent = |at| now.saturating_since(at) < Duration::from_millis(within_ms);
        let served = state
            .groups_of(volume)
            .flat_map(|(_, group)| group.listed_devices())
            .copied();
        let found = state
            .discovered()
            .get(&volume)
            .into_iter()
            .flat_map(|found| found.listed_devices());
        let mut lists = served
            .chain(found)
            .filter_map(|id| self.held.get(&state.devices().get(&id)?.node));
        lists.any(|list| is_recent(list.last_seen) && list.has(&Holder { volume, generation }))
            || self
                .held_until
                .get(&volume)
                .is_some_and(|(shown, at)| *shown == generation && is_recent(*at))
    }

    /// Whether a storage node has recently reported a live connection from the client that attached `volume` most
    /// recently.
    pub fn is_held(&self, volume: VolumeId, state: &State, now: Time) -> bool {
        self.was_held(volume, NODE_SILENCE_MS, state, now)
    }
}
