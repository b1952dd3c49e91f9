//! A member that is behind another member's watermark has lost commits (rule FD14): what the holder concludes, and for
//! which reverts the observer expects that conclusion.

use super::rules::Rule;
use super::world::{A, ALL, Version, World};
use crate::model::state::Set;

impl World {
    /// Returns the write on `device` if its watermark shows that all members once had it, or zero.
    fn stable_write(&self, device: u8) -> Version {
        let disk = self.disk(device);
        let version = disk.block.version;
        let is_proof = version <= disk.watermark && version > self.given_up && !self.is_distrusted(device);
        if is_proof { version } else { 0 }
    }

    /// Returns the `compared` members that lack a write which all of them once had, like production's
    /// `behind_watermark`.
    pub(super) fn behind_watermark(&self, compared: Set) -> Set {
        if !self.obeys(Rule::BehindWatermark) {
            return Set::NONE;
        }
        // Members list no block up to the lowest of their watermarks (rule 30).
        let above = self.watermarks(compared).min().unwrap_or_default();
        let proofs = compared.iter().map(|device| self.stable_write(device));
        let proofs = proofs.filter(|version| *version > above && !self.holder.has_issued(*version));
        let proven = proofs.max().unwrap_or_default();
        compared.filter(|device| {
            let block = self.disk(device).block;
            let is_in_doubt = compared.iter().any(|other| self.disk(other).doubt > block.version);
            block.version < proven && !block.is_damaged && !is_in_doubt && !self.is_distrusted(device)
        })
    }

    /// Returns true if an early read may overtake the comparison that is about to find a member behind a watermark.
    /// With one block, that member's newest version is below the watermark, so production's `may_be_behind_watermark`
    /// depends only on whether a member is missing.
    pub(super) fn may_read_before_proof(&self) -> bool {
        !self.is_member_missing() || !self.obeys(Rule::ReadAwaitsProof)
    }

    /// Marks `devices` as having lost commits. Their responses to the open write count no more.
    pub(super) fn distrust(&mut self, devices: Set) {
        for device in devices.iter() {
            self.disk_mut(device).is_marked = true;
        }
        self.holder.durable = self.holder.durable.minus(devices);
    }

    /// Returns true if another member has a write that `a`, which has just reverted, has lost, and a watermark that
    /// covers it. Other reverts fall under "A disk can lose its last seconds unnoticed" in the known issues.
    pub(super) fn is_loss_on_record(&self) -> bool {
        let has_record = |device| self.stable_write(device) > self.disk(A).block.version;
        self.in_sync == ALL && ALL.without(A).iter().any(has_record)
    }

    /// Tells the observer when a revert that only the watermarks show has been marked, or can't be shown any more. Rule
    /// FD14 names these exceptions: no member with the record is compared, damage on the member, a doubt on any member,
    /// and a wait that meta has ended.
    pub(super) fn review_record(&mut self, before: &World) {
        let disk = *self.disk(A);
        let has_doubt = self.disks.iter().any(|other| other.doubt > disk.block.version);
        let present = self.present();
        let lacks_record = present.len() >= self.seal_quorum()
            && present
                .without(A)
                .iter()
                .all(|device| self.stable_write(device) <= disk.watermark);
        if disk.is_marked {
            self.watch.depends_on_watermark = false;
        } else if lacks_record || disk.block.is_damaged || has_doubt || self.given_up > before.given_up {
            self.watch.record_vanished();
        }
    }
}
