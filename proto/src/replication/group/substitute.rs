//! Replaces missing in-sync members with a substitute device (rules 33, 34 and 47). At attach, fewer than a write
//! quorum of the in-sync members may be available. These are too few to eject the others (rule 20), so the group can't
//! start normal I/O (rule 11). But if they overlap every write quorum (rule 6), they hold every acknowledged write.
//! Another device can then be synced from them and admitted, after which the missing members can be ejected.
//!
//! 1. The available in-sync members are compared as usual, until they hold identical block versions.
//! 2. A joining device is compared with them, and gets the blocks it lacks as *repair* copies. These never roll a block
//!    back. A missing member that returns now can therefore still be included in a restarted comparison, and may
//!    contribute newer versions.
//! 3. The joining device may hold writes that were never acknowledged. They must be overwritten by resync copies (rule
//!    21), which could undo newer versions from a returning member. From then on the missing members are therefore
//!    *ignored* until they are ejected.
//! 4. Once the joining device has caught up, it is admitted (rules 19 and 22). Then all members are compared again, and
//!    the missing ones are ejected.
//! 5. An ignored member may return before that and be needed, because the joining device may be full or lost. This
//!    attachment can't use the member again, since a delayed resync copy could undo its newer versions. Devices reject
//!    such a copy once they know a newer generation (rule 3), so a new attachment takes over, which ignores no member
//!    (rule 47).

use super::{Group, Phase, Role, Slot, SlotMask, Step};
use crate::coverage::{self, Mark};
use crate::planted::Planted;
use crate::replication::api::Action;
use crate::replication::attachment::context::Context;
use crate::time::Time;

impl Group {
    /// Returns the in-sync replicas that are reachable at startup, if they hold identical data but are too few to eject
    /// the missing ones, so that a replacement device is needed. If some block is unreadable on all of them, first
    /// waits for the missing replicas, which may have it.
    pub(super) fn equal_minority(&self, cx: &Context) -> Option<SlotMask> {
        let reconcile = self.phase.comparison().filter(|reconcile| reconcile.is_merged())?;
        // A replacement would get loss markers, after which nobody could tell that the write had no quorum (rule FD6).
        if reconcile.undecided.has_damaged() {
            return None;
        }
        let level = reconcile.participants();
        let few = self.phase.is_comparing() && level.len() < self.compared_min(cx);
        let equal = level.iter().all(|slot| self.replicas[slot].is_complete());
        let waited = |since: Time| cx.now.saturating_since(since) >= cx.limits.eject_after;
        (few && equal && (self.lost.is_empty() || self.startup.enough_since.is_some_and(waited))).then_some(level)
    }

    /// Returns true if some device is available to replace a missing member.
    pub(super) fn has_substitute(&self, cx: &Context) -> bool {
        self.joining.iter().any(|slot| self.is_available(cx, slot))
            || self.replicas.keys().any(|slot| self.may_rejoin(cx, slot))
    }

    /// Returns how many in-sync replicas must be reachable for the group to start without the others. If a replacement
    /// device is available, they need only overlap every write quorum. Otherwise there must also be enough of them to
    /// eject the missing replicas.
    pub(super) fn needed_to_continue(&self, cx: &Context) -> usize {
        match self.has_substitute(cx) {
            true => self.seal_quorum(cx),
            false => self.compared_min(cx),
        }
    }

    /// Restarts the replica comparison if a member was excluded from it in favour of a replacement device that is no
    /// longer available.
    pub(super) fn recall_skipped(&mut self, cx: &mut Context) {
        if !self.lost.is_empty() {
            // The wait for missing members that may hold lost blocks may have expired.
            self.touch(cx);
        }
        let compared = self.phase.comparison().map(|reconcile| reconcile.participants().len());
        let skipped = self.slots(|replica| replica.joined && replica.skipped.is_some());
        let skipped = skipped.and(self.in_sync).minus(self.ignored);
        let is_sealed = |slot: Slot| cx.members[self.replicas[slot].member].sealed;
        let helped = self.joining.iter().any(is_sealed);
        if !helped && !skipped.is_empty() && compared < Some(self.needed_to_continue(cx)) {
            self.reconcile_lost(cx);
        }
    }

    /// Returns the replicas that this client had abandoned in favour of a replacement device, but that reconnected
    /// before the group started normal I/O (rule 47). Empty while the metadata service may be adding their replacement
    /// to the in-sync set.
    pub(super) fn returned(&self, cx: &Context) -> SlotMask {
        let is_proposed = self.change.is_some_and(|change| change.step != Step::Planned);
        let is_over = matches!(self.phase, Phase::Serving | Phase::Fenced);
        if is_over || is_proposed || cx.has_bug(Planted::ReturnedIgnored) {
            return SlotMask::NONE;
        }
        self.joined().and(self.ignored)
    }

    /// Requests that the client re-attach the volume if replicas have reconnected that it had abandoned in favour of a
    /// replacement device. They are ignored until the volume is attached again.
    pub(super) fn renew_if_returned(&mut self, cx: &mut Context) {
        if !self.returned(cx).is_empty() {
            coverage::hit(Mark::ReplacedMemberReturns);
            cx.actions.push_back(Action::Renew);
        }
    }

    fn is_available(&self, cx: &Context, slot: Slot) -> bool {
        let replica = &self.replicas[slot];
        replica.joined && !replica.behind && !self.is_refusing(cx, slot)
    }

    /// Returns true if a joining member is available and has caught up with the members it was compared with.
    pub(super) fn is_equal_joiner(&self, cx: &Context, slot: Slot) -> bool {
        let replica = &self.replicas[slot];
        replica.role == Role::Joining
            && replica.is_complete()
            && self.is_available(cx, slot)
            && self.informed.contains(slot)
            && self.awaited_for_admission(slot).is_empty()
    }

    /// Returns the in-sync and joining sets for the next step towards replacing a missing member, if a change is
    /// needed.
    pub(super) fn desired_with_substitute(&self, cx: &Context) -> Option<(SlotMask, SlotMask)> {
        self.equal_minority(cx)?;
        let in_sync = self.in_sync;
        let joining = self.joining;
        if let Some(slot) = joining.iter().find(|slot| self.is_equal_joiner(cx, *slot)) {
            coverage::hit(Mark::SubstituteReady);
            let one = SlotMask::one(slot);
            return Some((in_sync.or(one), joining.minus(one)));
        }
        if let Some(slot) = joining.iter().find(|slot| self.is_due_for_ejection(cx, *slot)) {
            return Some((in_sync, joining.minus(SlotMask::one(slot))));
        }
        if joining.iter().any(|slot| self.is_available(cx, slot)) {
            return None;
        }
        // If the group already has its target number of replicas, only the destination of a replica move may join.
        let full = self.has_all_replicas(cx);
        let wanted = |slot: &Slot| !full || !self.move_source_for(cx, *slot).is_empty();
        let slot = self
            .replicas
            .keys()
            .find(|slot| wanted(slot) && self.may_rejoin(cx, *slot))?;
        Some((in_sync, joining.or(SlotMask::one(slot))))
    }

    /// Starts ignoring the missing in-sync members once their replacement device can catch up only by having
    /// unacknowledged writes rolled back. Such a rollback could also undo newer versions from a member that returned
    /// meanwhile (rule 34).
    pub(super) fn ignore_missing(&mut self, cx: &mut Context) {
        let Some(level) = self.equal_minority(cx) else { return };
        if self.has_undecided_writes(cx) {
            // The higher version on the replacement may be the last good copy of an undecided write (rule FD5).
            return;
        }
        if !cx.is_meta_fresh() {
            // No device can be admitted without meta, so the missing members are still needed.
            cx.meta.needs_refresh |= self.replicas.values().any(|replica| replica.higher);
            return;
        }
        for slot in self.joining.iter() {
            if !self.is_available(cx, slot) {
                continue;
            }
            let replica = &mut self.replicas[slot];
            if replica.higher && !replica.stale && replica.dirty.is_empty() && replica.jobs.is_empty() {
                replica.distrust();
                coverage::hit(Mark::MissingMembersIgnored);
                self.ignored = self.in_sync.minus(level);
                self.touch(cx);
            }
        }
    }
}
