//! Keeps clients from trusting a replica that may have lost writes (rules FD1 to FD3 and FD10), and takes the device's
//! part in the check of its commits by the metadata servers.

use cairn_proto::coverage::{self, Mark};
use cairn_proto::doubt::{Doubt, DoubtUpdate};
use cairn_proto::ids::{CommitSeq, GroupId, Version};
use cairn_proto::signed::OriginUse;
use cairn_proto::units::BlockRange;

use super::{CloseReason, DeviceHost, HostStatus, ReplicaStore, Request, Task};
use crate::store::api::{BlockState, DoubtChange, StoreReply, StoreRequest};

/// The response of the metadata servers to the registration of a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommitVerdict {
    /// The commit that the node has registered.
    pub commit: CommitSeq,
    /// Whether the registration has confirmed a loss.
    pub confirms_loss: bool,
    /// Whether the response says that the device has lost writes.
    pub has_lost_writes: bool,
}

impl CommitVerdict {
    /// Whether the device has yet to mark its replicas, and then to register again to confirm the loss.
    pub fn is_new_loss(self) -> bool {
        self.has_lost_writes && !self.confirms_loss
    }
}

impl HostStatus {
    /// Returns the commit that the node reports to the metadata servers. It does not rise until they have checked it.
    pub fn reported_commit(&self) -> CommitSeq {
        self.check.unverified_since.unwrap_or(self.commit)
    }

    /// Whether the node must register the device, so that its commits are checked. A failed device could not store the
    /// verdict.
    pub fn needs_check(&self) -> bool {
        self.check.unverified_since.is_some() && self.failed.is_none()
    }
}

impl<S: ReplicaStore> DeviceHost<S> {
    /// Stores a verdict. If that fails, the device stays unverified, and the node registers it again.
    pub(super) fn handle_verdict(&mut self, verdict: CommitVerdict) {
        let check = self.store.commit_check();
        let change = match verdict.is_new_loss() {
            true if check.has_unreported_loss => return,
            true => DoubtChange::MarkAll(verdict.commit),
            false if check.unverified_since.is_none() => return,
            false => DoubtChange::Verify {
                commit: verdict.commit,
                has_reported_loss: verdict.confirms_loss,
            },
        };
        if !self.in_flight.values().any(|it| matches!(it.task, Task::Verdict(_))) {
            self.submit(None, Task::Verdict(verdict), None, StoreRequest::ChangeDoubts(change));
        }
    }

    /// Closes all connections once the replicas are marked, so that their holders join again and see the marks.
    pub(super) fn verdict_stored(&mut self, verdict: CommitVerdict, reply: &StoreReply) {
        if verdict.is_new_loss() && matches!(reply, StoreReply::Durable { .. }) {
            self.close_after_loss();
        }
    }

    /// Closes all connections, because all replicas have been marked.
    pub(super) fn close_after_loss(&mut self) {
        for conn in Vec::from_iter(self.connections.keys().copied()) {
            self.close(conn, CloseReason::LostCommits);
        }
    }

    /// Returns the change that marks all replicas, if `update` is a trusted holder's report of a loss that is news to
    /// the device. The node then confirms the loss to the metadata servers, which may not have heard of these commits.
    pub(super) fn loss_seen_by_holder(&mut self, request: &Request, update: DoubtUpdate) -> Option<DoubtChange> {
        let check = self.store.commit_check();
        let is_believed = update == DoubtUpdate::DeviceReverted && self.proof_mut(request)?.is_trusted;
        let kept = check.unverified_since.unwrap_or(self.store.commit());
        (is_believed && !check.has_ever_lost).then_some(DoubtChange::MarkAll(kept))
    }

    /// Returns the change that a holder's `update` makes to the doubts about the replica of `group`, if any.
    pub(super) fn doubt_change(&self, group: GroupId, update: DoubtUpdate) -> Option<DoubtChange> {
        match update {
            DoubtUpdate::Keep => None,
            DoubtUpdate::Check(CommitSeq::UNPROVABLE) => {
                // A device that does not know of its loss was reverted again, together with its node's memory.
                let check = self.store.commit_check();
                (check.unverified_since.is_some() || !check.has_ever_lost).then_some(DoubtChange::Mark(group))
            }
            DoubtUpdate::Check(known) => {
                // A VM that is reverted together with its memory loses commits without an opening of the store.
                let since = self
                    .store
                    .commit_check()
                    .unverified_since
                    .unwrap_or(self.store.commit());
                coverage::hit_if(since < known, Mark::HolderMarksReplica);
                (since < known).then_some(DoubtChange::Mark(group))
            }
            DoubtUpdate::LostCommits | DoubtUpdate::DeviceReverted => {
                coverage::hit(Mark::HolderMarksReplica);
                Some(DoubtChange::Mark(group))
            }
            DoubtUpdate::Settle(recorded_at) => {
                let is_current = self.store.doubts(group).recorded_at == recorded_at;
                is_current.then_some(DoubtChange::Settle(group, recorded_at))
            }
        }
    }

    /// Whether the device may have lost a newer write of the `blocks` that `request` has read from `range`. Only
    /// readers that have not joined the replica need to know.
    pub(super) fn is_in_doubt(
        &self,
        request: &Request,
        group: GroupId,
        range: BlockRange,
        blocks: &[BlockState],
    ) -> bool {
        if request.read_target.is_none() {
            return false;
        }
        let is_newer = |write: &Doubt| {
            let mut shared = write
                .range
                .intersection(&range)
                .into_iter()
                .flat_map(|it| it.start()..it.end());
            shared.any(|block| blocks[(block - range.start()) as usize].version < write.version)
        };
        let doubts = self.store.doubts(group);
        doubts.has_lost_commits
            || doubts.writes.iter().any(is_newer)
            || self.store.commit_check().unverified_since.is_some()
            // A holder may have repaired the blocks and settled their doubts since the store looked them up.
            || self.settled_at.is_some_and(|at| request.arrived <= at)
    }

    /// Whether the replica of `group` may have lost blocks that flattening had copied from the volume's origin. No
    /// other loss can change a snapshot that the replica has completely: its writes were committed before that was
    /// recorded.
    ///
    /// `origin` is from the stored table. It says nothing about a marked replica, because a holder sends the newest table
    /// before it refills the replica. A reader that `reads_origin` itself does not wait for the check of the device,
    /// which needs the metadata servers.
    pub(super) fn may_lack_origin_blocks(&self, group: GroupId, origin: OriginUse, reads_origin: bool) -> bool {
        let doubts = self.store.doubts(group);
        let is_unverified = self.store.commit_check().unverified_since.is_some();
        let was_clone = origin != OriginUse::None || self.tables.has_ended_an_origin;
        doubts.has_lost_commits
            || (is_unverified && was_clone && !reads_origin)
            || doubts.writes.iter().any(|write| write.version == Version::OF_ORIGIN)
    }
}
