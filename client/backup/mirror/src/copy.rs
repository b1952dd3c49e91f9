//! Makes the volumes of a follower equal to a point of the peer (rules MR1, MR2, MR4, MR14, MR18 and MR23).

use std::cell::Cell;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::internal::step_mirror_request::Step;
use cairn_api::internal::{
    IncomingPoint, ListBlocksRequest, MemberState, MirrorState, PeerMirror, PeerPoint, PeerSkippedVolume, PeerVolume,
    PointSnapshot, RoundCursor, SkipMemberRequest,
};
use cairn_backup::Phase;
use cairn_proto::planted::Planted;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::block_set::{BLOCK, BlockSet};
use crate::limits::BATCHES_AT_ONCE;
use crate::local_disk::LocalDisk;
use crate::round::local_points;
use crate::{Error, Result, Round, batch};

/// The copy of the incoming point.
pub(crate) struct PointCopy<'a> {
    round: &'a Round<'a>,
    /// The local state after the point was begun.
    state: &'a MirrorState,
    source: &'a PeerMirror,
    point: &'a PeerPoint,
    cursor_saved_at: Cell<Duration>,
}

/// The copy of one member.
struct MemberCopy<'a> {
    key: u64,
    target: LocalDisk<'a>,
    /// The id and the local snapshot of the newest common point.
    base: Option<(u64, &'a PointSnapshot)>,
}

/// The copied blocks that stay when a round frees space.
#[derive(Clone, Copy, PartialEq)]
enum Keep {
    Nothing,
    /// Those at which the incoming point has data.
    PointData,
}

/// The work for a range of a volume that ends at the block `end`.
struct RangePlan {
    clear: BlockSet,
    fetch: BlockSet,
    /// Blocks whose local data may already equal the peer's.
    compare: BlockSet,
    end: u64,
}

impl<'a> PointCopy<'a> {
    pub(crate) fn new(
        round: &'a Round<'a>,
        state: &'a MirrorState,
        source: &'a PeerMirror,
        point: &'a PeerPoint,
    ) -> Self {
        PointCopy {
            round,
            state,
            source,
            point,
            cursor_saved_at: Cell::new(round.site.elapsed()),
        }
    }

    pub(crate) async fn run(&self) -> Result<()> {
        let incoming = self.state.incoming.filter(|it| it.id == self.point.id);
        let cursor = incoming.ok_or_else(mirror_changed)?.cursor.unwrap_or_default();
        // Behind a cursor nothing may be discarded, because nothing would copy it again.
        if self.state.must_free_space && cursor == RoundCursor::default() {
            self.discard_copied(Keep::Nothing).await?;
        }
        match self.copy_from(cursor).await {
            Err(error) if error.code == Code::NoSpace => {
                self.discard_copied(Keep::PointData).await?;
                self.copy_from(cursor).await
            }
            result => result,
        }
    }

    /// Discards blocks that rounds have written since the last complete point (MR23). They still count as changed.
    async fn discard_copied(&self, keep: Keep) -> Result<()> {
        // A skipped volume may not exist here, or may have no write quorum.
        let is_copied = |it: &&PeerVolume| self.state.incoming_members.contains(&it.key);
        for volume in self.point.volumes.iter().filter(is_copied) {
            match self.discard_in_member(volume, keep).await {
                // These concern only this member, and its copy deals with them.
                Err(error)
                    if matches!(
                        error.code,
                        Code::MarkUnusable | Code::PointDamaged | Code::KeyUnavailable
                    ) => {}
                result => result?,
            }
        }
        Ok(())
    }

    async fn discard_in_member(&self, volume: &PeerVolume, keep: Keep) -> Result<()> {
        let Round { site, tuning, .. } = *self.round;
        let member = self.state.members.get(&volume.key).ok_or_else(mirror_changed)?;
        let whole = LocalDisk::new(site, member, None, member.size_bytes);
        whole.clear_from(volume.size_bytes, tuning.list_runs).await?;
        let target = LocalDisk::new(site, member, None, volume.size_bytes);
        // Discarding a block that this snapshot keeps would free nothing, and its next copy would take new space.
        let since = member.last_point.as_ref();
        let mut from = 0;
        while from < target.block_count() {
            let mut copied = target.list(since, from..target.block_count(), tuning.list_runs).await?;
            if keep == Keep::PointData && copied.blocks.count() > 0 {
                let request = ListBlocksRequest {
                    point: self.point.id,
                    member: volume.key,
                    base: None,
                    from_block: from,
                };
                let data = self.round.peer.list(request, target.block_count()).await?;
                copied.end = copied.end.min(data.end);
                copied.blocks = copied.blocks.within(from..copied.end).without(&data.listed);
            }
            target.clear(&copied.blocks).await?;
            from = copied.end;
        }
        Ok(())
    }

    async fn copy_from(&self, cursor: RoundCursor) -> Result<()> {
        self.report(cursor);
        let is_due = |it: &&PeerVolume| it.key >= cursor.member && self.state.incoming_members.contains(&it.key);
        for volume in self.point.volumes.iter().filter(is_due) {
            let from = if volume.key == cursor.member { cursor.block } else { 0 };
            if let Err(error) = self.copy_member(volume, from).await {
                self.skip_member(volume, error).await?;
            }
        }
        Ok(())
    }

    /// Leaves `volume` out of the point if `error` concerns only that member (MR18). Otherwise returns the error.
    async fn skip_member(&self, volume: &PeerVolume, error: Error) -> Result<()> {
        if !matches!(error.code, Code::PointDamaged | Code::KeyUnavailable) || self.round.has_bug(Planted::MirrorNoSkip)
        {
            return Err(error);
        }
        self.round.site.close().await;
        let request = SkipMemberRequest {
            point: self.point.id,
            volume: Some(PeerSkippedVolume {
                key: volume.key,
                name: volume.name.clone(),
                reason: Some(error.clone().into()),
            }),
        };
        let state = self.round.step(Step::SkipMember(request)).await?;
        match state.incoming_members.contains(&volume.key) {
            true => Err(error),
            false => Ok(()),
        }
    }

    async fn copy_member(&self, volume: &PeerVolume, mut from: u64) -> Result<()> {
        let Round { site, tuning, .. } = *self.round;
        let member = self.state.members.get(&volume.key).ok_or_else(mirror_changed)?;
        let mut copy = MemberCopy {
            key: volume.key,
            target: LocalDisk::new(site, member, None, volume.size_bytes),
            base: self.common_point(volume.key, member),
        };
        while from < copy.target.block_count() {
            match self.copy_list(&copy, &mut from).await {
                Err(error) if error.code == Code::MarkUnusable && copy.base.is_some() => copy.base = None,
                result => result?,
            }
        }
        if self.round.has_bug(Planted::MirrorTailKept) {
            return Ok(());
        }
        let whole = LocalDisk::new(site, member, None, member.size_bytes);
        whole.clear_from(volume.size_bytes, tuning.list_runs).await
    }

    fn common_point(&self, key: u64, member: &'a MemberState) -> Option<(u64, &'a PointSnapshot)> {
        local_points(self.state).rev().find_map(|id| {
            let remote = self.source.points.iter().find(|point| point.id == id)?;
            let snapshot = member.snapshots.get(&id)?;
            remote.volumes.iter().any(|it| it.key == key).then_some((id, snapshot))
        })
    }

    /// Fetches one list from the peer, and copies the range that it covers. Advances `from` as parts are complete.
    async fn copy_list(&self, copy: &MemberCopy<'_>, from: &mut u64) -> Result<()> {
        let (base, since) = copy.base.unzip();
        let request = ListBlocksRequest {
            point: self.point.id,
            member: copy.key,
            base,
            from_block: *from,
        };
        let remote = self.round.peer.list(request, copy.target.block_count()).await?;
        while *from < remote.end {
            let mut local = copy
                .target
                .list(since, *from..remote.end, self.round.tuning.list_runs)
                .await?;
            if self.round.has_bug(Planted::MirrorOneList) && base.is_some() {
                local.blocks = BlockSet::default();
            }
            let listed = remote.listed.within(*from..local.end);
            let holes = remote.holes.within(*from..local.end);
            let plan = match base {
                Some(_) => RangePlan {
                    fetch: listed.union(&local.blocks).without(&holes),
                    clear: holes,
                    compare: local.blocks,
                    end: local.end,
                },
                None => RangePlan {
                    clear: local.blocks.without(&listed),
                    fetch: listed,
                    compare: local.blocks,
                    end: local.end,
                },
            };
            self.execute(copy, &plan).await?;
            *from = plan.end;
        }
        Ok(())
    }

    async fn execute(&self, copy: &MemberCopy<'_>, plan: &RangePlan) -> Result<()> {
        // The holes come first, because the cursor passes them along with the batches.
        copy.target.clear(&plan.clear).await?;
        let batches = stream::iter(plan.fetch.batches(self.round.tuning.batch_blocks));
        // `buffered` yields in order, so all earlier batches are durable when one is reported.
        let mut ends = batches
            .map(|blocks| self.copy_batch(copy, plan, blocks))
            .buffered(BATCHES_AT_ONCE);
        while let Some(end) = ends.try_next().await? {
            self.advance(copy.key, end).await?;
        }
        self.advance(copy.key, plan.end).await
    }

    /// Copies `blocks`, and returns their end.
    async fn copy_batch(&self, copy: &MemberCopy<'_>, plan: &RangePlan, blocks: BlockSet) -> Result<u64> {
        let mut hashes = Vec::new();
        if blocks.intersects(&plan.compare) && !self.round.has_bug(Planted::MirrorHashesIgnored) {
            match copy.target.read(&blocks).await {
                // Without hashes the whole batch is written, which repairs the local damage.
                Err(error) if error.code == Code::PointDamaged => {}
                local => hashes = batch::hashes(&local?),
            }
        }
        let batch = self.round.peer.read(self.point.id, copy.key, &blocks, hashes).await?;
        copy.target.clear(&batch.zeroes).await?;
        copy.target.write(&batch.written, batch.data).await?;
        Ok(blocks.end())
    }

    async fn advance(&self, member: u64, block: u64) -> Result<()> {
        let cursor = RoundCursor { member, block };
        self.report(cursor);
        let now = self.round.site.elapsed();
        if now.saturating_sub(self.cursor_saved_at.get()) < self.round.tuning.cursor_interval {
            return Ok(());
        }
        self.cursor_saved_at.set(now);
        let incoming = IncomingPoint {
            id: self.point.id,
            cursor: Some(cursor),
        };
        self.round.step(Step::SaveCursor(incoming)).await.map(drop)
    }

    fn report(&self, cursor: RoundCursor) {
        let volumes = &self.point.volumes;
        let complete: u64 = volumes
            .iter()
            .filter(|it| it.key < cursor.member)
            .map(|it| it.size_bytes)
            .sum();
        let total = volumes.iter().map(|it| it.size_bytes).sum();
        self.round
            .progress
            .enter(Phase::Copying, complete + cursor.block * BLOCK, total);
    }
}

fn mirror_changed() -> Error {
    Error::new(Code::Busy, "the mirror was changed during the round")
}
