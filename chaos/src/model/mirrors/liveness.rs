//! The checks that need a period without faults: the cost of a round, and progress at the end of a walk.

use std::cell::RefCell;
use std::pin::pin;
use std::task::Poll;

use cairn_api::Code;
use cairn_backup::testing::step;
use cairn_meta::state::Refusal;
use cairn_meta::state::mirrors::MirrorRole;

use super::replicas::SECTORS_PER_BLOCK;
use super::world::{Side, World};
use super::{Verdict, mover, require};

/// The number of polls within which a round must end.
const POLLS_MAX: usize = 10_000;

/// Runs a round on `side`, without faults or concurrent actions.
pub(super) fn undisturbed_round(world: &RefCell<World>, side: Side) -> Verdict {
    let fault_permille = std::mem::take(&mut world.borrow_mut().fault_permille);
    let blocks_max = world.borrow().changed_blocks(side).unwrap_or(u64::MAX);
    world.borrow_mut().transferred_blocks = 0;
    let must_skip = world.borrow().can_skip_members(side);
    let mut round = pin!(mover::round(world, side));
    for _ in 0..POLLS_MAX {
        let polled = step(round.as_mut());
        let mut world = world.borrow_mut();
        world.check()?;
        if let Poll::Ready(result) = polled {
            world.fault_permille = fault_permille;
            let is_stopped = result.is_err_and(|it| matches!(it.code, Code::PointDamaged | Code::NameTaken));
            require(!is_stopped || !must_skip, "one member stops the others")?;
            return require(
                world.transferred_blocks <= blocks_max,
                "a round transfers blocks that have not changed",
            );
        }
    }
    Err("a round does not end")
}

/// Executes a command that must succeed.
fn command(world: &RefCell<World>, side: Side, run: impl FnOnce(&mut World, Side) -> Result<(), Refusal>) -> Verdict {
    let mut world = world.borrow_mut();
    if let Err(refusal) = run(&mut world, side) {
        world.log(side, format_args!("refused: {refusal}"));
        return Err("an operator can't restore the mirror");
    }
    world.check()
}

/// Checks that an operator can get one primary, that the follower catches up, and that a switchover succeeds.
pub(super) fn check(world: &RefCell<World>) -> Verdict {
    world.borrow_mut().log(0, format_args!("the faults end"));
    if world.borrow().has_hostile_peer() {
        return (0..2).try_for_each(|side| command(world, side, World::promote_if_replicated));
    }
    let primary = establish_primary(world)?;
    let follower = 1 - primary;
    command(world, primary, World::rewrite_damaged)?;
    command(world, follower, |world, side| match world.clusters[side].mirror() {
        Some(_) => world.restore_one_primary(side),
        None => world.follow_again(side),
    })?;
    // Allow three rounds: one may do nothing but close a switchover ticket, and another may only finish or abandon an
    // interrupted point.
    for _ in 0..3 {
        undisturbed_round(world, follower)?;
        if world.borrow().has_converged(follower) {
            break;
        }
    }
    require(world.borrow().has_converged(follower), "the follower does not catch up")?;
    require(
        world.borrow().has_equal_names(primary),
        "a member has different names at the sites",
    )?;
    command(world, primary, |world, side| world.clusters[side].stop_guests())?;
    command(world, follower, |world, side| world.promote(side, false))?;
    undisturbed_round(world, follower)?;
    require(
        world.borrow().primary() == Some(follower),
        "a switchover fails without a reason",
    )?;
    // Grow the new primary's volumes, so that the checker notices any old data that was left beyond the size of the
    // point (MR4).
    command(world, follower, |world, side| {
        world.clusters[side]
            .members()
            .into_iter()
            .try_for_each(|id| world.grow(side, id))
    })
}

/// Finishes or withdraws a switchover, and returns a primary. Uses `--force` only if the walk has used it before.
fn establish_primary(world: &RefCell<World>) -> Result<Side, &'static str> {
    for side in 0..2 {
        command(world, side, World::delete_unmirrored)?;
        if world.borrow().clusters[side]
            .mirror()
            .is_some_and(|it| it.ticket.is_some())
        {
            undisturbed_round(world, side)?;
        }
    }
    let mut world = world.borrow_mut();
    for side in 0..2 {
        let force = world.checker.is_forced;
        let may_withdraw = world.clusters[side]
            .mirror()
            .and_then(|it| it.offer)
            .is_some_and(|it| !it.is_taken);
        if world.primary().is_none() && (force || may_withdraw) {
            let result = world.promote(side, force);
            world.log(side, format_args!("promote: {result:?}"));
            world.check()?;
        }
    }
    world.primary().ok_or("neither side can become the primary")
}

impl World {
    pub(super) fn primary(&self) -> Option<Side> {
        self.clusters.iter().position(|it| it.has_role(MirrorRole::Primary))
    }

    /// Returns whether a round on `side` can copy one member, and may leave out the others (rule MR18).
    fn can_skip_members(&self, side: Side) -> bool {
        let is_ordinary = self.clusters[side].mirror().is_some_and(|it| it.ticket.is_none());
        is_ordinary && !self.has_hostile_peer() && !self.checker.is_permanent_member_damaged
    }

    /// Forces a promotion of `side` if it has a point. That must succeed, whatever a hostile peer has sent.
    fn promote_if_replicated(&mut self, side: Side) -> Result<(), Refusal> {
        match self.clusters[side].mirror().is_some_and(|it| !it.points.is_empty()) {
            true => self.promote(side, true),
            false => Ok(()),
        }
    }

    /// Starts a guest on each member, which overwrites the first block and the damaged ones.
    fn rewrite_damaged(&mut self, side: Side) -> Result<(), Refusal> {
        for id in self.clusters[side].members() {
            let head = self.clusters[side].head(id);
            for block in Vec::from_iter(head.blocks().filter(|block| *block == 0 || head.is_damaged(*block))) {
                let sector = block as usize * SECTORS_PER_BLOCK;
                self.fill(side, id, sector..sector + 1, 1)?;
            }
        }
        Ok(())
    }

    /// Returns whether the follower on `side` has all writes, and both sides have released all other points.
    fn has_converged(&self, side: Side) -> bool {
        let Some((own, peer)) = self.clusters[side].mirror().zip(self.clusters[1 - side].mirror()) else {
            return false;
        };
        let ([point], [common]) = (&own.points[..], &peer.points[..]) else {
            return false;
        };
        let copies = point
            .layers
            .iter()
            .map(|(key, it)| (*key, self.clusters[side].view(own.members[key], *it).image()));
        point.id == common.id && copies.eq(self.checker.sites[1 - side].contents(peer))
    }

    /// Returns whether the members of the primary on `side` have the same names at the follower (MR16).
    fn has_equal_names(&self, side: Side) -> bool {
        let name = |side: Side, key| {
            Some(
                &self.clusters[side]
                    .volume(*self.clusters[side].mirror()?.members.get(key)?)
                    .name,
            )
        };
        self.clusters[side]
            .mirror()
            .is_some_and(|it| it.members.keys().all(|key| name(0, key) == name(1, key)))
    }

    /// Counts the blocks that the next round on `side` may transfer: those that either side has changed since the
    /// common point (MR1), or without one those that differ (MR14). Returns `None` if there is no such bound.
    fn changed_blocks(&self, side: Side) -> Option<u64> {
        let own = self.clusters[side]
            .mirror()
            .filter(|_| !self.has_hostile_peer() && !self.checker.has_damage)?;
        let peer = self.clusters[1 - side]
            .mirror()
            .filter(|it| it.role == MirrorRole::Primary)?;
        let peer_point = |id| peer.points.iter().find(|it| it.id == id);
        let resumed = own
            .incoming
            .as_ref()
            .and_then(|it| peer_point(it.id))
            .filter(|it| !it.is_bookmark && own.ticket.is_none());
        let count = |(key, id)| {
            let source = match resumed.and_then(|it| it.layers.get(key)) {
                Some(layer) => self.clusters[1 - side].view(id, *layer),
                None => self.clusters[1 - side].head(id),
            };
            let target = own.members.get(key).map(|id| self.clusters[side].head(*id));
            let mut common = own
                .points
                .iter()
                .filter_map(|it| it.layers.get(key).zip(peer_point(it.id)?.layers.get(key)));
            let bases = common
                .next_back()
                .and_then(|(local, remote)| target?.base(*local).zip(source.base(*remote)));
            let has_changed = |block: &u64| match (target, &bases) {
                (Some(target), Some((local, remote))) => {
                    target.has_changed(local, *block) || source.has_changed(remote, *block)
                }
                (Some(target), None) => target.sectors(*block) != source.sectors(*block),
                (None, _) => true,
            };
            source
                .blocks()
                .filter(|block| source.has_data(*block))
                .filter(has_changed)
                .count() as u64
        };
        Some(peer.members.iter().map(|(key, id)| (key, *id)).map(count).sum())
    }
}
