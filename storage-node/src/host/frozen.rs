//! What a holder may do to snapshots (rule T3).
//!
//! The data of a committed view comes only from other members. Once the replica is whole up to the view's cut, the view
//! is *frozen*: only its damage is mended.

use cairn_proto::block::{Apply, BlockState};
use cairn_proto::ids::{GroupId, Layer, Version, VolumeId};
use cairn_proto::message::{Copy, CopyHole, Failed, FailureKind, Fetch, Holder, ReplicaRole};
use cairn_proto::planted::Planted;
use cairn_proto::signed::OriginUse;

use super::access::{Access, unauthorized};
use super::{DeviceHost, ReplicaStore, Request};
use crate::store::StoreRequest;

impl<S: ReplicaStore> DeviceHost<S> {
    /// The highest cut of a view that is frozen in this replica; zero if none is.
    pub fn frozen(&self, group: GroupId) -> Version {
        let held = self.store.table(group.volume).unwrap_or_default();
        held.table.cut_up_to(self.store.whole(group))
    }

    pub(super) fn committed_cut(&self, volume: VolumeId, layer: Layer) -> Option<Version> {
        self.store.table(volume)?.table.committed_cut(layer)
    }

    fn origin_use(&self, request: &Request) -> OriginUse {
        self.authorize(request, Access::Write)
            .map(|proof| proof.origin)
            .unwrap_or_default()
    }

    /// Refuses a holder's own data for a committed view. Each write below the cut has ended before the commit.
    pub(super) fn check_open(&self, volume: VolumeId, layer: Layer) -> Result<(), Failed> {
        match self.committed_cut(volume, layer) {
            None => Ok(()),
            Some(_) => Err(unauthorized(format!(
                "layer {layer} of volume {volume} is a snapshot: have its blocks fetched from a member"
            ))),
        }
    }

    /// Checks a copy that the holder has sent itself. Only it can read the origin of a clone.
    pub(super) fn check_copy(&self, request: &Request, copy: &Copy) -> Result<(), Failed> {
        copy.blocks
            .iter()
            .try_for_each(|block| check_version(copy.holder, block))?;
        let is_of_origin = copy.blocks.iter().all(|block| block.version == Version::OF_ORIGIN);
        if is_of_origin && self.origin_use(request) == OriginUse::Flattens {
            return Ok(());
        }
        self.check_open(copy.holder.volume, copy.layer)
    }

    /// How a hole applies. In the snapshot of a clone that is not being flattened, it must not hide the origin.
    pub(super) fn apply_of_hole(&self, request: &Request, copy: &CopyHole) -> (BlockState, Apply) {
        let hides_origin = copy.state.version == Version::OF_ORIGIN
            && self.origin_use(request) == OriginUse::Reads
            && self.committed_cut(copy.holder.volume, copy.layer).is_some();
        if hides_origin {
            NO_CHANGE
        } else {
            (copy.state, copy.apply())
        }
    }

    /// Checks that the blocks of a committed view come from an in-sync member.
    pub(super) fn check_source(&self, fetch: &Fetch) -> Result<(), Failed> {
        let (group, from) = (fetch.holder.group(fetch.group), fetch.from.device());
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

    /// Whether the holder's word sets a mark. It lowers none, and a joining member finds its own.
    pub(super) fn takes_mark(&self, group: GroupId, mark: Version) -> bool {
        mark > self.store.whole(group)
            && self
                .store
                .membership(group)
                .is_some_and(|held| held.role == ReplicaRole::InSync as u8)
    }

    /// Disarms a copy for a frozen view when it leaves its queue. A refusal would be wrong: a holder often copies more
    /// than a member lacks.
    pub(super) fn guard_frozen(&self, work: &mut StoreRequest) {
        let is_frozen = |group: GroupId, layer| {
            self.committed_cut(group.volume, layer)
                .is_some_and(|cut| cut <= self.store.whole(group).max(self.walks.marking(group)))
        };
        match work {
            StoreRequest::Copy {
                group, layer, apply, ..
            } if is_frozen(*group, *layer) => *apply = Apply::Mend,
            StoreRequest::CopyHole {
                group,
                layer,
                block,
                apply,
                ..
            } if is_frozen(*group, *layer) && !self.config.planted.is(Planted::FrozenViewChanged) => {
                (*block, *apply) = if block.version == Version::OF_ORIGIN {
                    (*block, Apply::IfNewer)
                } else {
                    NO_CHANGE
                };
            }
            _ => {}
        }
    }
}

/// A hole that is newer than nothing.
const NO_CHANGE: (BlockState, Apply) = (BlockState::ABSENT, Apply::IfNewer);

/// A version of a later generation would fence each later holder (rule 5), and would fit no later cut.
pub(super) fn check_version(holder: Holder, block: &BlockState) -> Result<(), Failed> {
    if block.version.generation() <= holder.generation {
        return Ok(());
    }
    Err(unauthorized(format!(
        "version {} is of a later attachment: nothing was copied",
        block.version
    )))
}
