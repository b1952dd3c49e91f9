//! How a node keeps the leader's copy of its living attachments up to date (rule H1). Pure.
//!
//! Changes name the list that they apply to by its digest. So a lost, late or repeated heartbeat, or another leader,
//! shows as another digest, and the node sends its whole list again.

use std::collections::BTreeSet;

use cairn_proto::checksum::mark;
use cairn_proto::message::Holder;

use crate::internal::{HeldChanges, HeldVolume};
use crate::limits::HELD_VOLUMES_MAX;

/// The digest of a list of attachments.
pub fn digest<'a>(held: impl IntoIterator<Item = &'a Holder>) -> u64 {
    let marks = held
        .into_iter()
        .map(|it| mark([it.volume.0, it.generation.get().into()]));
    marks.fold(0, u64::wrapping_add)
}

/// The node's side. While the list stays as it is, a heartbeat costs nothing for each attachment.
#[derive(Debug, Default)]
pub struct HeldSender {
    /// Sorted.
    held: Vec<Holder>,
    digest: u64,
    /// The digest of the leader's copy.
    base: u64,
    /// What is in only one of the two lists.
    differing: BTreeSet<Holder>,
    /// The changes of the last heartbeat, and the digest that the copy has with them.
    sent: (Vec<Holder>, u64),
}

impl HeldSender {
    /// These attachments are alive now.
    pub fn set(&mut self, held: impl IntoIterator<Item = Holder>) {
        let held = BTreeSet::from_iter(held);
        if held.iter().ne(&self.held) {
            let before = BTreeSet::from_iter(self.held.drain(..));
            self.toggle(held.symmetric_difference(&before).copied());
            self.digest = digest(&held);
            self.held.extend(held);
        }
    }

    /// What the next heartbeat says.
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

    /// The leader has answered with the digest of its copy.
    pub fn answered(&mut self, copy: u64) {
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
