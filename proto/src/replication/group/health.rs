//! Tracks the health of members (rule 14), and decides which members a served group should have. A member that stays
//! unreachable, too slow or too far behind is ejected. An ejected device rejoins once it is healthy again. To prevent
//! flapping, brief healthy periods are ignored, and each ejection lengthens the pause before rejoining.

use std::time::Duration;

use super::compare::Comparison;
use super::replica::{Health, Refuses, Skipped};
use super::{Ask, Group, Mask, Phase, Role, Slot};
use crate::replication::attachment::context::Context;
use crate::replication::attachment::members::Member;
use crate::time::Time;

impl Group {
    /// Schedules another health check if any member needs monitoring.
    pub(super) fn watch(&self, cx: &mut Context) {
        if self.is_watching(cx) {
            cx.arm_health();
        }
    }

    /// Returns true if the group needs periodic health checks, for example because a member is lagging or I/O is in
    /// flight.
    pub(crate) fn is_watching(&self, cx: &Context) -> bool {
        let writers = self.writers();
        let few = writers.len() < usize::from(cx.settings.replicas) && writers.len() < self.replicas.len();
        let lagging = |slot: Slot| {
            let replica = &self.replicas[slot];
            let health = &replica.health;
            !replica.joined
                || !self.informed.contains(slot)
                || !replica.is_complete()
                || replica.behind
                || replica.lag_ops > 0
                || health.troubled_since.is_some()
                || health.refuses.is_some()
        };
        // A member that does not respond to a write or a confirmation may be the one that the quorum is waiting for.
        let open = !self.io.open_writes.is_empty() || !self.io.held_reads.is_empty();
        open || few
            || self.flatten.is_busy()
            || self.has_surplus(cx)
            || self.config.moving.is_some()
            || !self.joining.is_empty()
            || !self.ignored.is_empty()
            || writers.iter().any(lagging)
    }

    /// Runs the periodic health check: updates each member's health, and plans ejections, admissions or skips
    /// accordingly.
    pub(crate) fn look_at_members(&mut self, cx: &mut Context) {
        for slot in self.writers().iter() {
            let troubled = self.is_troubled(cx, slot);
            let refuses = self.is_refusing(cx, slot);
            let health = &mut self.replicas[slot].health;
            health.note(cx.now, troubled, cx.limits.well_after);
            health.refuses.take_if(|_| !refuses);
        }
        self.reconsider(cx);
        match self.phase {
            // A device may by now be healthy enough to replace a missing member.
            Phase::Waiting => self.update_phase(cx),
            Phase::Comparing(_) => {
                self.call_back(cx);
                self.skip_troubled(cx);
            }
            Phase::Serving if self.has_starved_read(cx) => self.touch(cx),
            Phase::Sealing | Phase::Serving | Phase::Fenced => {}
        }
        self.want_returned(cx);
    }

    /// Restarts the comparison without a member that can't keep up with early writes, since it would never become
    /// equal. Uses the timeout after which a served group would eject it (rule 14).
    fn skip_troubled(&mut self, cx: &mut Context) {
        let compared = self.phase.comparison().map(Comparison::participants);
        let is_slow = |slot: &Slot| self.is_late(cx, *slot) && (self.replicas[*slot].behind || self.is_slow(cx, *slot));
        if let Some(slot) = compared.and_then(|compared| compared.iter().find(is_slow)) {
            let enough = self.compared_min(cx);
            self.go_on_comparing_without(cx, Mask::one(slot), Skipped::Refused, enough);
        }
    }

    fn is_troubled(&self, cx: &Context, slot: Slot) -> bool {
        let replica = &self.replicas[slot];
        let counts = replica.joined && self.informed.contains(slot);
        !counts || replica.behind || self.is_refusing(cx, slot) || self.is_slow(cx, slot)
    }

    /// Returns true if a member has very recently rejected a request to list its blocks, or to supply or accept a copy.
    pub(super) fn is_refusing(&self, cx: &Context, slot: Slot) -> bool {
        let refuses = self.replicas[slot].health.refuses;
        refuses.is_some_and(|refuses| cx.now.saturating_since(refuses.last) <= cx.limits.retry_pause * 2)
    }

    /// Returns true if the group is not served because this in-sync member has long been rejecting requests, or was
    /// skipped for that. If rule 20 forbids ejecting it, only meta can help, by assigning a replacement device.
    pub(super) fn is_held_up_by(&self, cx: &Context, slot: Slot) -> bool {
        let replica = &self.replicas[slot];
        let is_long = |refuses: Refuses| cx.now.saturating_since(refuses.since) >= cx.limits.eject_after;
        let refuses = self.is_refusing(cx, slot) && replica.health.refuses.is_some_and(is_long);
        !self.phase.is_serving()
            && self.in_sync.contains(slot)
            && (refuses || replica.skipped == Some(Skipped::Refused))
    }

    /// Returns true if a member is much slower than a quorum of the group: a grey failure.
    fn is_slow(&self, cx: &Context, slot: Slot) -> bool {
        let nanos = |span: Duration| u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
        let member = &cx.members[self.replicas[slot].member];
        let lately = |at: Time| cx.now.saturating_since(at) < cx.limits.well_after * 2;
        let measured = match member.write_sampled {
            Some(at) if lately(at) => member.write_latency.expected_ns(),
            _ => 0,
        };
        let late = self.io.writes.values().filter(|write| write.pending.contains(slot));
        let late = late.map(|write| write.began).min().map_or(0, |at| nanos(cx.waited(at)));
        let writing = |member: &Member| member.write_latency.expected_ns();
        // Measure confirmations too: reads waiting for one block the writes behind them, so no write may reveal the
        // slowness.
        let confirming = |member: &Member| {
            let sent = member.confirming.and_then(|request| cx.requests.sent_at(request));
            sent.map_or(0, |at| nanos(cx.waited(at)))
        };
        // A confirmation queues behind the reads of all volumes, so write latencies from an idle period are not a fair
        // baseline.
        let answering = |member: &Member| {
            let usual = member.latency.expected_ns().max(member.confirm_latency.expected_ns());
            writing(member).max(usual).max(confirming(member))
        };
        self.is_far_slower(cx, slot, measured.max(late), writing)
            || self.is_far_slower(cx, slot, confirming(member), answering)
    }

    /// Returns true if `took_ns` is far above the usual latency of a quorum. Only members that have responded to a
    /// write contribute to that baseline.
    fn is_far_slower(&self, cx: &Context, slot: Slot, took_ns: u64, usual_ns: impl Fn(&Member) -> u64) -> bool {
        let members = self.in_sync.iter().map(|slot| &cx.members[self.replicas[slot].member]);
        let known = members.filter(|member| member.write_latency.is_known());
        let mut usual: Vec<u64> = known.map(usual_ns).collect();
        usual.sort_unstable();
        let Some(slowest) = usual.last() else {
            return false;
        };
        let bound_among = |members: usize, least: Duration| {
            // If fewer members than a quorum have write latencies, use the slowest of them.
            let usual = usual.get(cx.settings.quorums.write(members) - 1).unwrap_or(slowest);
            let least = u64::try_from(least.as_nanos()).unwrap_or(u64::MAX);
            least.max(usual.saturating_mul(u64::from(cx.limits.slow_factor)))
        };
        // If a single replica is allowed, the quorum may be all members, and a slow member would then set its own
        // bound.
        let members = self.in_sync.len();
        let bound = bound_among(members, cx.limits.slow_min).min(bound_among(members - 1, cx.limits.slow_needed_min));
        // Hysteresis: a slow member must get below half of the bound to count as healthy again.
        match self.replicas[slot].health.troubled_since {
            Some(_) => took_ns > bound / 2,
            None => took_ns > bound,
        }
    }

    /// Returns the next in-sync and joining sets for a served group, one change at a time. In order of priority: remove
    /// unhealthy members, admit caught-up joiners, let recovered devices join.
    pub(super) fn wish_while_serving(&self, cx: &Context) -> Option<(Mask, Mask)> {
        let in_sync = self.in_sync;
        let joining = self.joining;
        if let Some(left) = self.without_troubled(cx) {
            return Some((left, joining));
        }
        if let Some(slot) = joining.iter().find(|slot| self.is_late(cx, *slot)) {
            return Some((in_sync, joining.minus(Mask::one(slot))));
        }
        let equal = |slot: &Slot| self.is_equal(cx, *slot);
        if let Some(slot) = joining.iter().find(equal) {
            let one = Mask::one(slot);
            let all = in_sync.or(one);
            let joining = joining.minus(one);
            let moved = all.minus(self.gives_place_to(cx, slot));
            // In a replica move, the old device stays while the others are too few for the quorum of the combined set
            // (rule 35).
            let quorum_of = if cx.limits.only_copy_swapped() { moved } else { all };
            let can_go_on = self.joined().and(moved).len() >= cx.settings.quorums.write(quorum_of.len());
            return Some((if can_go_on { moved } else { all }, joining));
        }
        if self.has_surplus(cx) && in_sync.iter().all(|slot| self.is_equal(cx, slot)) {
            return Some((in_sync.minus(self.surplus(cx)), joining));
        }
        // If the group already has its target number of replicas, only the destination of a replica move may join.
        let full = self.is_full(cx);
        let wanted = |slot: &Slot| !full || !self.gives_place_to(cx, *slot).is_empty();
        let slot = self
            .replicas
            .keys()
            .find(|slot| wanted(slot) && self.may_rejoin(cx, *slot))?;
        Some((in_sync, joining.or(Mask::one(slot))))
    }

    /// Returns true if a member is healthy and has everything that the others have.
    fn is_equal(&self, cx: &Context, slot: Slot) -> bool {
        let replica = &self.replicas[slot];
        replica.joined && replica.is_complete() && !replica.behind && !self.is_troubled(cx, slot)
    }

    /// Returns true if there are more in-sync members than the replication factor. This happens when the source of a
    /// replica move was still needed, because another member was unavailable (rule 35).
    pub(super) fn has_surplus(&self, cx: &Context) -> bool {
        self.in_sync.len() > usize::from(cx.settings.replicas)
    }

    /// Chooses the surplus member to eject: the source of the replica move if known, otherwise the last in-sync member.
    fn surplus(&self, cx: &Context) -> Mask {
        let in_sync = self.in_sync;
        let mut gives_place = in_sync.iter().map(|slot| self.gives_place_to(cx, slot));
        let last = in_sync.iter().last().map_or(Mask::NONE, Mask::one);
        gives_place.find(|from| !from.is_empty()).unwrap_or(last)
    }

    /// Returns true if a member has been unhealthy for at least `eject_after`.
    pub(super) fn is_late(&self, cx: &Context, slot: Slot) -> bool {
        let health = &self.replicas[slot].health;
        health.is_troubled_for(cx, cx.limits.eject_after)
    }

    /// Returns true if the group has its target number of replicas, counting joining members.
    pub(super) fn is_full(&self, cx: &Context) -> bool {
        self.writers().len() >= usize::from(cx.settings.replicas)
    }

    /// Returns the in-sync member whose replica is moving to the device in `slot`; empty if there is none.
    pub(super) fn gives_place_to(&self, cx: &Context, slot: Slot) -> Mask {
        let device = |slot: Slot| cx.members[self.replicas[slot].member].device;
        let Some(moving) = self.config.moving.filter(|moving| moving.to == device(slot)) else {
            return Mask::NONE;
        };
        self.in_sync
            .iter()
            .filter(|slot| device(*slot) == moving.from)
            .collect()
    }

    /// Returns the in-sync set without the members that have been unhealthy for too long. `None` if there are none, or
    /// if the remaining members could not form a write quorum.
    fn without_troubled(&self, cx: &Context) -> Option<Mask> {
        let mut troubled: Vec<(Time, Slot)> = Vec::new();
        for slot in self.in_sync.iter() {
            let replica = &self.replicas[slot];
            let timeout = if replica.dirty.is_full() {
                cx.limits.eject_inexact_after
            } else {
                cx.limits.eject_after
            };
            if replica.health.is_troubled_for(cx, timeout) {
                troubled.push((replica.health.troubled_since.unwrap_or_default(), slot));
            }
        }
        troubled.sort_unstable();
        let mut left = self.in_sync;
        for (_, slot) in troubled {
            if left.len() > cx.settings.quorums.in_sync_min() {
                left.remove(slot);
            }
        }
        let there = self.joined().and(left);
        (left != self.in_sync && there.len() >= cx.settings.quorums.write(left.len())).then_some(left)
    }

    pub(super) fn may_rejoin(&self, cx: &Context, slot: Slot) -> bool {
        let replica = &self.replicas[slot];
        let member = &cx.members[replica.member];
        if replica.role != Role::Out || self.writers().contains(slot) || !member.sealed || cx.views.closes_spans {
            return false;
        }
        if !self.config.stale.contains(&member.device) {
            // The device is no longer listed, because another device has replaced it.
            return false;
        }
        let well = cx.now.saturating_since(member.since) >= cx.limits.well_after;
        well && cx.now >= replica.health.rejoin_at && member.joining < cx.limits.joining_groups_max
    }

    /// Records that a member failed to list its blocks, or to supply or accept a copy, because part of its index is
    /// lost, its disk is failing, or it is full. The request is retried, but the group waits no longer than for an
    /// unresponsive member. During a comparison the member is skipped (rule 31); afterwards it counts as unhealthy.
    pub(super) fn could_not(&mut self, cx: &mut Context, slot: Slot, ask: Ask) {
        if matches!(
            ask,
            Ask::Read { .. } | Ask::EarlyRead { .. } | Ask::Write { .. } | Ask::UndoRead { .. }
        ) {
            return;
        }
        let now = cx.now;
        let timeout = cx.limits.reconcile_timeout;
        let asked_again = cx.limits.retry_pause * 2 + timeout;
        let health = &mut self.replicas[slot].health;
        let since = match health.refuses {
            Some(refuses) if now.saturating_since(refuses.last) <= asked_again => refuses.since,
            _ => now,
        };
        health.refuses = Some(Refuses { since, last: now });
        self.watch(cx);
        let compared = self.phase.comparison().map(Comparison::participants);
        if now.saturating_since(since) >= timeout && compared.is_some_and(|compared| compared.contains(slot)) {
            let enough = self.needed_to_go_on(cx);
            self.go_on_comparing_without(cx, Mask::one(slot), Skipped::Refused, enough);
        }
    }

    /// Clears every member's unresponsive flag, because it may have responded by now.
    pub(crate) fn forgive_silence(&mut self, cx: &mut Context) {
        for slot in self.replicas.keys() {
            if std::mem::take(&mut self.replicas[slot].silent) {
                self.touch(cx);
            }
        }
    }

    /// Handles a request that the members in `to` have not responded to for a long time. If it was meant to fill
    /// another member of a served group, they are marked `silent`: they get no more list or copy requests until they
    /// respond, and count as rejecting requests. This bounds the number of stuck requests.
    ///
    /// Only the read side of a copy is abandoned; a copy that may still be written stays in flight (rule 43). Guest I/O
    /// is unaffected, because reads are hedged and writes need only a quorum.
    pub(crate) fn note_silence(&mut self, cx: &mut Context, ask: Ask, to: Mask, at: Time) {
        let fills = matches!(
            ask,
            Ask::Compare { .. } | Ask::Survey { .. } | Ask::CopyRead { .. } | Ask::Holes { .. } | Ask::Fill { .. }
        );
        // A member that delays the comparison of the entire group is skipped instead (rule 31).
        let is_silent = |slot: &Slot| self.silent_for(cx, *slot, at) >= cx.limits.source_timeout;
        let silent: Mask = to.iter().filter(is_silent).collect();
        if !fills || !self.phase.is_serving() || silent.is_empty() {
            return;
        }
        for slot in silent.iter() {
            self.replicas[slot].silent = true;
            self.could_not(cx, slot, ask);
        }
        if let Ask::Survey { target, job } | Ask::CopyRead { target, job } = ask {
            self.copy_lost(cx, target, job);
        }
        self.touch(cx);
    }

    /// Returns the in-sync members that have been unreachable, unresponsive or rejecting requests for so long that the
    /// group no longer waits for their blocks (rule 38).
    pub(super) fn given_up(&self, cx: &Context) -> Mask {
        let is_given_up = |slot: &Slot| {
            let replica = &self.replicas[*slot];
            let is_out_of_reach = !replica.joined || self.is_refusing(cx, *slot);
            is_out_of_reach && replica.health.is_troubled_for(cx, cx.limits.eject_after)
        };
        self.in_sync.iter().filter(is_given_up).collect()
    }
}

impl Health {
    /// Records the result of a health check. The unhealthy period ends only after `well_after` without trouble.
    fn note(&mut self, now: Time, troubled: bool, well_after: Duration) {
        if troubled {
            self.troubled_since.get_or_insert(now);
            self.well_since = None;
            return;
        }
        let since = *self.well_since.get_or_insert(now);
        if now.saturating_since(since) >= well_after {
            self.troubled_since = None;
        }
    }

    /// Returns true if the member is unhealthy now, and has been for at least `span`.
    pub(super) fn is_troubled_for(&self, cx: &Context, span: Duration) -> bool {
        self.trouble().is_some_and(|since| cx.waited(since) >= span)
    }

    /// Returns the start of the current unhealthy period; `None` if the member is healthy now.
    fn trouble(&self) -> Option<Time> {
        self.troubled_since.filter(|_| self.well_since.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_flaps_is_in_trouble_all_the_time() {
        let at = |ms: u64| Time::from_nanos(ms * 1_000_000);
        let well_after = Duration::from_secs(1);
        let mut health = Health::default();
        for ms in (0..=10_000).step_by(250) {
            health.note(at(ms), ms % 1000 != 250, well_after);
        }
        assert_eq!(health.trouble(), Some(at(0)));
        health.note(at(10_250), false, well_after);
        assert_eq!(health.trouble(), None, "not while it is well");
        health.note(at(11_250), false, well_after);
        assert_eq!(health.troubled_since, None);
    }
}
