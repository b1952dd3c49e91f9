//! Standing in (rules 33, 34 and 47). Fewer than `W` members of `I` may be there at attach. They are too few to eject
//! the others (rule 20), so nothing is served (rule 11). If they complete the attachment (rule 6), they have everything
//! that was acknowledged. Then a device outside `I` can be made equal to them and admitted, and the missing members can
//! be ejected.
//!
//! 1. The members of `I` that are there are compared, as always. When they are equal, they are *level*.
//! 2. A joiner is compared with them, and gets what it lacks as *repair* copies. These never take a block back. So a
//!    missing member that comes now is compared too, from the beginning, and may raise the base.
//! 3. The joiner may have writes that nobody was told of. They must be replaced (rule 21), by resync copies, and these
//!    would undo what a late member brings. So from then on the missing members are *ignored* until they are ejected.
//! 4. When the joiner is equal, it is admitted (rules 19 and 22). Then all are compared anew, and the missing members
//!    are ejected.
//! 5. An ignored member may come back before that, and be needed: the joiner may be full, or lost. This attachment
//!    can't listen to the member again, because a late resync copy could undo what it brings. Devices refuse such a
//!    copy once they know a newer generation (rule 3). So another attachment follows, and ignores nobody (rule 47).

use super::{Group, Mask, Phase, Role, Slot, Step};
use crate::replication::api::Action;
use crate::replication::attachment::context::Context;
use crate::time::Time;

impl Group {
    /// The members of `I` that were compared and are equal, if they are too few to eject the others. If none of them
    /// can read some block, missing members that may have it are waited for first.
    pub(super) fn level(&self, cx: &Context) -> Option<Mask> {
        let reconcile = self.phase.comparison().filter(|reconcile| reconcile.is_merged())?;
        let level = reconcile.participants();
        let few = self.phase.is_comparing() && level.len() < self.compared_min(cx);
        let equal = level.iter().all(|slot| self.replicas[slot].is_complete());
        let waited = |since: Time| cx.now.saturating_since(since) >= cx.limits.eject_after;
        (few && equal && (self.lost.is_empty() || self.opening.enough_since.is_some_and(waited))).then_some(level)
    }

    /// Whether there is a device that could stand in for a missing member.
    pub(super) fn has_stand_in(&self, cx: &Context) -> bool {
        self.joining.iter().any(|slot| self.is_at_hand(cx, slot))
            || self.replicas.keys().any(|slot| self.may_rejoin(cx, slot))
    }

    /// How many members of `I` are enough to go on without the others: to eject these, or to have a device stand in
    /// first.
    pub(super) fn needed_to_go_on(&self, cx: &Context) -> usize {
        match self.has_stand_in(cx) {
            true => cx.settings.quorums.seal(self.in_sync.len()),
            false => self.compared_min(cx),
        }
    }

    /// A member was skipped because a device was to stand in for it. If that device is lost, the member is needed
    /// again.
    pub(super) fn call_back(&mut self, cx: &mut Context) {
        if !self.lost.is_empty() {
            // Members that may have lost blocks may have been waited for long enough.
            self.touch(cx);
        }
        let compared = self.phase.comparison().map(|reconcile| reconcile.participants().len());
        let skipped = self.slots(|replica| replica.joined && replica.skipped.is_some());
        let skipped = skipped.and(self.in_sync).minus(self.ignored);
        let is_sealed = |slot: Slot| cx.members[self.replicas[slot].member].sealed;
        let helped = self.joining.iter().any(is_sealed);
        if !helped && !skipped.is_empty() && compared < Some(self.needed_to_go_on(cx)) {
            self.reconcile_lost(cx);
        }
    }

    /// Ignored members that are back while the group is not served (rule 47). None while meta may be admitting the
    /// joiner that stands in for them.
    pub(super) fn returned(&self, cx: &Context) -> Mask {
        let is_asked = self.change.is_some_and(|change| change.step != Step::Wanted);
        let is_over = matches!(self.phase, Phase::Serving | Phase::Fenced);
        if is_over || is_asked || cx.limits.returned_ignored() {
            return Mask::NONE;
        }
        self.joined().and(self.ignored)
    }

    /// Asks for another attachment if ignored members are back.
    pub(super) fn want_returned(&mut self, cx: &mut Context) {
        if !self.returned(cx).is_empty() {
            cx.actions.push_back(Action::Renew);
        }
    }

    fn is_at_hand(&self, cx: &Context, slot: Slot) -> bool {
        let replica = &self.replicas[slot];
        replica.joined && !replica.behind && !self.is_refusing(cx, slot)
    }

    /// Whether a joiner is equal to the members that it was compared with.
    pub(super) fn is_equal_joiner(&self, cx: &Context, slot: Slot) -> bool {
        let replica = &self.replicas[slot];
        replica.role == Role::Joining
            && replica.is_complete()
            && self.is_at_hand(cx, slot)
            && self.informed.contains(slot)
    }

    /// The `I′` and `J′` of the next step towards a device that stands in.
    pub(super) fn wish_for_stand_in(&self, cx: &Context) -> Option<(Mask, Mask)> {
        self.level(cx)?;
        let (in_sync, joining) = (self.in_sync, self.joining);
        if let Some(slot) = joining.iter().find(|slot| self.is_equal_joiner(cx, *slot)) {
            let one = Mask::one(slot);
            return Some((in_sync.or(one), joining.minus(one)));
        }
        if let Some(slot) = joining.iter().find(|slot| self.is_late(cx, *slot)) {
            return Some((in_sync, joining.minus(Mask::one(slot))));
        }
        if joining.iter().any(|slot| self.is_at_hand(cx, slot)) {
            return None;
        }
        // If there are `R` members already, only a device to which a copy moves may join.
        let full = self.is_full(cx);
        let wanted = |slot: &Slot| !full || !self.gives_place_to(cx, *slot).is_empty();
        let slot = self
            .replicas
            .keys()
            .find(|slot| wanted(slot) && self.may_rejoin(cx, *slot))?;
        Some((in_sync, joining.or(Mask::one(slot))))
    }

    /// Ignores the missing members as soon as only resync copies can make a joiner equal (rule 34).
    pub(super) fn ignore_missing(&mut self, cx: &mut Context) {
        let Some(level) = self.level(cx) else { return };
        if !cx.is_meta_fresh() {
            // Without meta no device can be admitted, so the missing members are still needed.
            cx.meta.is_wanted |= self.replicas.values().any(|replica| replica.higher);
            return;
        }
        for slot in self.joining.iter() {
            if !self.is_at_hand(cx, slot) {
                continue;
            }
            let replica = &mut self.replicas[slot];
            if replica.higher && !replica.stale && replica.dirty.is_empty() && replica.jobs.is_empty() {
                replica.distrust();
                self.ignored = self.in_sync.minus(level);
                self.touch(cx);
            }
        }
    }
}
