//! Restricts what a holder may write to snapshots (rule T3).
//!
//! Data for a committed view (a snapshot) may come only from other members of the group. Once the replica is synced
//! through the view's cut, the view is *frozen*: the only change allowed is the repair of damaged blocks.

use cairn_proto::block::{ApplyMode, BlockState};
use cairn_proto::ids::{GroupId, Layer, Version, VolumeId};
use cairn_proto::message::{Copy, CopyHole, Failed, FailureKind, Fetch, Holder, ReplicaRole};
use cairn_proto::planted::Planted;
use cairn_proto::signed::OriginUse;

use super::access::{Access, unauthorized};
use super::{DeviceHost, ReplicaStore, Request};
use crate::store::StoreRequest;

impl<S: ReplicaStore> DeviceHost<S> {
    /// Returns the cut version of the newest frozen snapshot in the replica of `group`, or zero if there is none. A
    /// snapshot is frozen once the replica is synced through its cut.
    pub fn frozen_cut(&self, group: GroupId) -> Version {
        let held = self.store.table(group.volume).unwrap_or_default();
        held.table.cut_up_to(self.store.synced_through(group))
    }

    pub(super) fn committed_cut(&self, volume: VolumeId, layer: Layer) -> Option<Version> {
        self.store.table(volume)?.table.committed_cut(layer)
    }

    fn origin_use(&self, request: &Request) -> OriginUse {
        self.authorize(request, Access::Write)
            .map(|proof| proof.origin)
            .unwrap_or_default()
    }

    /// Rejects data from the holder itself if `layer` is a committed snapshot. Every legitimate write below the
    /// snapshot's cut completed before the commit.
    pub(super) fn check_layer_writable(&self, volume: VolumeId, layer: Layer) -> Result<(), Failed> {
        match self.committed_cut(volume, layer) {
            None => Ok(()),
            Some(_) => Err(unauthorized(format!(
                "layer {layer} of volume {volume} is a snapshot: have its blocks fetched from a member"
            ))),
        }
    }

    /// Validates a copy whose data the holder sent itself. It may target a committed snapshot only to flatten a clone,
    /// since only the holder can read the clone's origin.
    pub(super) fn check_copy(&self, request: &Request, copy: &Copy) -> Result<(), Failed> {
        copy.blocks
            .iter()
            .try_for_each(|block| check_version(copy.holder, block))?;
        let is_of_origin = copy.blocks.iter().all(|block| block.version == Version::OF_ORIGIN);
        if is_of_origin && self.origin_use(request) == OriginUse::Flattens {
            return Ok(());
        }
        self.check_layer_writable(copy.holder.volume, copy.layer)
    }

    /// Decides how a `CopyHole` request is applied. In a snapshot of a clone that is not being flattened, the hole must
    /// not hide the origin's data.
    pub(super) fn hole_apply_mode(&self, request: &Request, copy: &CopyHole) -> (BlockState, ApplyMode) {
        let hides_origin = copy.state.version == Version::OF_ORIGIN
            && self.origin_use(request) == OriginUse::Reads
            && self.committed_cut(copy.holder.volume, copy.layer).is_some();
        if hides_origin {
            NO_CHANGE
        } else {
            (copy.state, copy.apply())
        }
    }

    /// Checks that a fetch into a committed snapshot reads from an in-sync member.
    pub(super) fn check_source(&self, fetch: &Fetch) -> Result<(), Failed> {
        let group = fetch.holder.group(fetch.group);
        let from = fetch.from.device();
        if self.committed_cut(group.volume, fetch.layer).is_none()
            || self
                .stored_config(group)
                .is_some_and(|config| config.in_sync.contains(&from))
        {
            return Ok(());
        }
        Err(Failed::new(
            FailureKind::NotFetched,
            format!("{from} is not in sync in group {group}: name another source"),
        ))
    }

    /// Whether to accept the holder's claim that the replica is synced through `mark`. The claim may only raise the
    /// current mark, and only on an in-sync member; a joining member determines its own.
    pub(super) fn accepts_mark(&self, group: GroupId, mark: Version) -> bool {
        mark > self.store.synced_through(group)
            && self
                .store
                .membership(group)
                .is_some_and(|held| held.role == ReplicaRole::InSync as u8)
    }

    /// Restricts a copy into a frozen snapshot as it is dequeued, so that it cannot change the snapshot's content.
    /// Rejecting it would be wrong, because a holder often copies more than a member lacks.
    pub(super) fn guard_frozen(&self, work: &mut StoreRequest) {
        let is_frozen = |group: GroupId, layer| {
            self.committed_cut(group.volume, layer)
                .is_some_and(|cut| cut <= self.store.synced_through(group).max(self.walks.marking(group)))
        };
        match work {
            StoreRequest::Copy {
                group, layer, apply, ..
            } if is_frozen(*group, *layer) => *apply = ApplyMode::Repair,
            StoreRequest::CopyHole {
                group,
                layer,
                block,
                apply,
                ..
            } if is_frozen(*group, *layer) && !self.config.planted.is(Planted::FrozenViewChanged) => {
                (*block, *apply) = if block.version == Version::OF_ORIGIN {
                    (*block, ApplyMode::IfNewer)
                } else {
                    NO_CHANGE
                };
            }
            _ => {}
        }
    }
}

/// Parameters that turn a `CopyHole` into a no-op: an absent block is never newer than the stored one.
const NO_CHANGE: (BlockState, ApplyMode) = (BlockState::ABSENT, ApplyMode::IfNewer);

/// Rejects a block version from a generation later than the holder's. Such a version would fence every later holder
/// (rule 5), and would fit no later snapshot cut.
pub(super) fn check_version(holder: Holder, block: &BlockState) -> Result<(), Failed> {
    if block.version.generation() <= holder.generation {
        return Ok(());
    }
    Err(unauthorized(format!(
        "version {} is of a later attachment: nothing was copied",
        block.version
    )))
}
