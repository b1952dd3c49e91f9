//! The health of members (rule 14), and which members a served group wants. A member that is away, too slow or too far
//! behind for long is to be ejected. An ejected device that is well again joins anew. Short spells without trouble
//! don't count, and each ejection makes the next pause longer, so that no device comes and goes all the time.

use std::time::Duration;

use super::compare::Comparison;
use super::replica::{Health, Refuses, Skipped};
use super::{Ask, Group, Mask, Phase, Role, Slot};
use crate::replication::attachment::context::Context;
use crate::replication::attachment::members::Member;
use crate::time::Time;

impl Group {
    /// Checks the members again after a while, if there is something to watch.
    pub(super) fn watch(&self, cx: &mut Context) {
        if self.is_watching(cx) {
            cx.arm_health();
        }
    }

    /// Whether some member must be checked again.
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
        // A member that leaves an open write or a confirmation unanswered may be the one that its quorum waits for.
        let open = !self.io.open_writes.is_empty() || !self.io.held_reads.is_empty();
        open || few
            || self.flatten.is_busy()
            || self.has_surplus(cx)
            || self.config.moving.is_some()
            || !self.joining.is_empty()
            || !self.ignored.is_empty()
            || writers.iter().any(lagging)
    }

    /// Checks how the members are doing, and does what follows from that.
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
            // A device may be well enough by now to stand in.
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

    /// A member that can't keep up with early writes never becomes equal. The comparison goes on without it, at the
    /// time when a served group would eject it (rule 14).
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

    /// Whether a member has just refused to list its blocks, or to give or take a copy.
    pub(super) fn is_refusing(&self, cx: &Context, slot: Slot) -> bool {
        let refuses = self.replicas[slot].health.refuses;
        refuses.is_some_and(|refuses| cx.now.saturating_since(refuses.last) <= cx.limits.retry_pause * 2)
    }

    /// Whether the group is not served because this in-sync member has refused for long, or was skipped for refusing.
    /// If rule 20 forbids its ejection, only meta can help: it names a device that stands in.
    pub(super) fn is_held_up_by(&self, cx: &Context, slot: Slot) -> bool {
        let replica = &self.replicas[slot];
        let is_long = |refuses: Refuses| cx.now.saturating_since(refuses.since) >= cx.limits.eject_after;
        let refuses = self.is_refusing(cx, slot) && replica.health.refuses.is_some_and(is_long);
        !self.phase.is_serving()
            && self.in_sync.contains(slot)
            && (refuses || replica.skipped == Some(Skipped::Refused))
    }

    /// Whether a member takes much longer than a quorum does: a grey failure.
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
        // Reads that wait for its confirmation hold back the writes behind them, so no write may be left to show it.
        let confirming = |member: &Member| {
            let sent = member.confirming.and_then(|request| cx.requests.sent_at(request));
            sent.map_or(0, |at| nanos(cx.waited(at)))
        };
        // A confirmation queues behind the reads of all volumes. Writes of an idle hour ago are no measure for it.
        let answering = |member: &Member| {
            let usual = member.latency.expected_ns().max(member.confirm_latency.expected_ns());
            writing(member).max(usual).max(confirming(member))
        };
        self.is_far_slower(cx, slot, measured.max(late), writing)
            || self.is_far_slower(cx, slot, confirming(member), answering)
    }

    /// Whether `took_ns` is far above what a quorum usually takes. Only members that have answered a write count.
    fn is_far_slower(&self, cx: &Context, slot: Slot, took_ns: u64, usual_ns: impl Fn(&Member) -> u64) -> bool {
        let members = self.in_sync.iter().map(|slot| &cx.members[self.replicas[slot].member]);
        let known = members.filter(|member| member.write_latency.is_known());
        let mut usual: Vec<u64> = known.map(usual_ns).collect();
        usual.sort_unstable();
        let Some(slowest) = usual.last() else {
            return false;
        };
        let bound_among = |members: usize, least: Duration| {
            // If fewer members than a quorum have answered writes, the slowest of these counts.
            let usual = usual.get(cx.settings.quorums.write(members) - 1).unwrap_or(slowest);
            let least = u64::try_from(least.as_nanos()).unwrap_or(u64::MAX);
            least.max(usual.saturating_mul(u64::from(cx.limits.slow_factor)))
        };
        // Where one replica is enough, the quorum may be all members. Then a slow member would set its own bound.
        let members = self.in_sync.len();
        let bound = bound_among(members, cx.limits.slow_min).min(bound_among(members - 1, cx.limits.slow_needed_min));
        // A slow member must get below half of the bound to count as well again.
        match self.replicas[slot].health.troubled_since {
            Some(_) => took_ns > bound / 2,
            None => took_ns > bound,
        }
    }

    /// The `I′` and `J′` that a served group wants, one step at a time: first members in trouble leave, then equal ones
    /// are admitted, then devices that are well again join.
    pub(super) fn wish_while_serving(&self, cx: &Context) -> Option<(Mask, Mask)> {
        let (in_sync, joining) = (self.in_sync, self.joining);
        if let Some(left) = self.without_troubled(cx) {
            return Some((left, joining));
        }
        if let Some(slot) = joining.iter().find(|slot| self.is_late(cx, *slot)) {
            return Some((in_sync, joining.minus(Mask::one(slot))));
        }
        let equal = |slot: &Slot| self.is_equal(cx, *slot);
        if let Some(slot) = joining.iter().find(equal) {
            let one = Mask::one(slot);
            let (all, joining) = (in_sync.or(one), joining.minus(one));
            let moved = all.minus(self.gives_place_to(cx, slot));
            // If a copy moves, its old device stays while the others are too few for the quorum of all (rule 35).
            let quorum_of = if cx.limits.only_copy_swapped() { moved } else { all };
            let can_go_on = self.joined().and(moved).len() >= cx.settings.quorums.write(quorum_of.len());
            return Some((if can_go_on { moved } else { all }, joining));
        }
        if self.has_surplus(cx) && in_sync.iter().all(|slot| self.is_equal(cx, slot)) {
            return Some((in_sync.minus(self.surplus(cx)), joining));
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

    /// Whether a member is well and has all that the others have.
    fn is_equal(&self, cx: &Context, slot: Slot) -> bool {
        let replica = &self.replicas[slot];
        replica.joined && replica.is_complete() && !replica.behind && !self.is_troubled(cx, slot)
    }

    /// Whether more than `R` members are in sync: the old device of a copy that has moved was still needed, because
    /// another member was away (rule 35).
    pub(super) fn has_surplus(&self, cx: &Context) -> bool {
        self.in_sync.len() > usize::from(cx.settings.replicas)
    }

    /// The member that leaves then: the old device of the copy that has moved, if it is known.
    fn surplus(&self, cx: &Context) -> Mask {
        let in_sync = self.in_sync;
        let mut gives_place = in_sync.iter().map(|slot| self.gives_place_to(cx, slot));
        let last = in_sync.iter().last().map_or(Mask::NONE, Mask::one);
        gives_place.find(|from| !from.is_empty()).unwrap_or(last)
    }

    /// Whether a joiner has been in trouble for too long.
    pub(super) fn is_late(&self, cx: &Context, slot: Slot) -> bool {
        let health = &self.replicas[slot].health;
        health.is_troubled_for(cx, cx.limits.eject_after)
    }

    /// Whether there are `R` members, joining ones included.
    pub(super) fn is_full(&self, cx: &Context) -> bool {
        self.writers().len() >= usize::from(cx.settings.replicas)
    }

    /// The member of `I` whose replica is to move to this device, if there is one.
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

    /// `I` without members that have been in trouble for too long, if enough members stay and can write.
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
            // Another device has replaced it.
            return false;
        }
        let well = cx.now.saturating_since(member.since) >= cx.limits.well_after;
        well && cx.now >= replica.health.rejoin_at && member.joining < cx.limits.joining_groups_max
    }

    /// A member can't list its blocks, or can't give or take a copy: a part of its index is lost, its device fails, or
    /// it is full. That may pass, so it is asked again, but the group waits no longer for it than for a silent one.
    /// During a comparison it is skipped (rule 31); later it counts as in trouble.
    pub(super) fn could_not(&mut self, cx: &mut Context, slot: Slot, ask: Ask) {
        if matches!(
            ask,
            Ask::Read { .. } | Ask::EarlyRead { .. } | Ask::Write { .. } | Ask::UndoRead { .. }
        ) {
            return;
        }
        let (now, timeout) = (cx.now, cx.limits.reconcile_timeout);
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

    /// Silent members may answer by now.
    pub(crate) fn forgive_silence(&mut self, cx: &mut Context) {
        for slot in self.replicas.keys() {
            if std::mem::take(&mut self.replicas[slot].silent) {
                self.touch(cx);
            }
        }
    }

    /// Members have left this unanswered for long. If it was to fill another member of a served group, they are
    /// *silent*: they are asked for no more lists or copies until they have answered, and count as refusing. So there
    /// are never many such requests.
    ///
    /// Only reading is given up: a copy that may still be written stays open (rule 43). Guests' reads are sent to other
    /// members too, and writes need only a quorum.
    pub(crate) fn note_silence(&mut self, cx: &mut Context, ask: Ask, to: Mask, at: Time) {
        let fills = matches!(
            ask,
            Ask::Compare { .. } | Ask::Survey { .. } | Ask::CopyRead { .. } | Ask::Holes { .. } | Ask::Fill { .. }
        );
        // A member that holds up the comparison of all is skipped instead (rule 31).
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

    /// Members of `I` that have been away, refusing or silent for so long that the group does not wait for their blocks
    /// any more (rule 38).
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
    /// Notes whether the member is in trouble now.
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

    /// Whether it is in trouble now, and has been for so long.
    pub(super) fn is_troubled_for(&self, cx: &Context, span: Duration) -> bool {
        self.trouble().is_some_and(|since| cx.waited(since) >= span)
    }

    /// Since when it has been in trouble, if it is now.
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
