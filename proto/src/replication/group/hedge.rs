//! Sends late reads to another member as well, within the attachment's budget (rule OL1).

use std::time::Duration;

use super::{Group, Slot, SlotMask};
use crate::planted::Planted;
use crate::replication::attachment::Timer;
use crate::replication::attachment::context::Context;
use crate::replication::hedging::{ConnectionTimes, ResponseTimes};
use crate::replication::limits::{HEDGE_RECHECK_INTERVAL, STALL_MIN};
use crate::time::Time;

impl Group {
    /// Considers all late reads for a hedge. All reads share one timer, because nearly all complete before it fires.
    pub(crate) fn hedge_reads(&mut self, cx: &mut Context, connections: &ConnectionTimes<'_>) {
        let now = cx.now;
        let reads = self.io.reads.iter();
        let due = reads.filter(|(_, state)| state.hedge_at.is_some_and(|at| at <= now));
        let due: Vec<u64> = due.map(|(read, _)| *read).collect();
        due.into_iter().for_each(|read| self.hedge_read(cx, read, connections));
        let next = self.io.reads.values().filter_map(|state| state.hedge_at).min();
        if let Some(at) = next {
            cx.timers.set_if_earlier(Timer::Hedge(self.index), at);
        }
    }

    /// Sends a late read to another member, or postpones that. In both cases it raises the latency estimates of the
    /// members that are late, so that new reads go to faster ones.
    fn hedge_read(&mut self, cx: &mut Context, read: u64, connections: &ConnectionTimes<'_>) {
        let Some(state) = self.io.reads.get_mut(&read) else {
            return;
        };
        state.hedge_at = None;
        if state.result.is_some() {
            return;
        }
        let (queried, waited, late_at) = (state.queried, cx.waited(state.sent_at), state.late_at);
        let others = self.hedge_targets(cx, read);
        let is_outpaced = |slot: Slot| self.is_outpaced(cx, (slot, waited), others, connections);
        if cx.now < late_at && !queried.iter().all(is_outpaced) {
            return self.postpone_hedge(read, next_recheck(cx.now).min(late_at));
        }
        let mut have_all_stalled = true;
        for slot in queried.iter() {
            let has_stalled = self.has_stalled(cx, slot, waited, connections);
            have_all_stalled &=
                has_stalled || waited >= STALL_MIN && self.is_outpaced(cx, (slot, waited), others, connections);
            // A frozen member must come to look slower than members with long queues, whose estimates are high too.
            let unresponsive_for = match cx.members[self.member_at(slot)].reads.silent_since() {
                Some(since) if has_stalled => cx.waited(since).max(waited),
                _ => waited.min(cx.limits.hedge_max),
            };
            let member = &mut cx.members[self.member_at(slot)];
            member.latency.record_no_response(unresponsive_for);
            member.reads.record_no_response(unresponsive_for);
        }
        if have_all_stalled || cx.has_bug(Planted::HedgesUnlimited) || self.try_spend_budget(cx, read, waited, others) {
            return self.send_read(cx, read);
        }
        self.postpone_hedge(read, next_recheck(cx.now));
    }

    fn postpone_hedge(&mut self, read: u64, until: Time) {
        self.io.reads.get_mut(&read).expect("the caller has it").hedge_at = Some(until);
    }

    /// Returns true if load does not explain why the member in `slot` has left a read unanswered for `waited`. The
    /// connection's responses count too, because a volume with one read in flight sees nothing but silence.
    fn has_stalled(&self, cx: &Context, slot: Slot, waited: Duration, connections: &ConnectionTimes<'_>) -> bool {
        let member = &cx.members[self.member_at(slot)];
        let is_stalled = |times: ResponseTimes| times.is_stalled(waited, cx.waited(times.responded_at()));
        is_stalled(member.reads.response_times) && connections(member.device).is_none_or(is_stalled)
    }

    /// Returns true if the member in `slot` still responds, but far more slowly than one of `others` would. Its queue
    /// would otherwise drain at its own pace, for which a guest must not wait. The late read has waited for `waited`.
    fn is_outpaced(
        &self,
        cx: &Context,
        (slot, waited): (Slot, Duration),
        others: SlotMask,
        connections: &ConnectionTimes<'_>,
    ) -> bool {
        let member = |slot: Slot| &cx.members[self.member_at(slot)];
        let times = |slot: Slot| connections(member(slot).device).unwrap_or(member(slot).reads.response_times);
        // The times of a member that has frozen still look good.
        let is_responding = |other: &Slot| {
            let silent_since = member(*other).reads.silent_since();
            silent_since.is_none_or(|since| cx.waited(since) < STALL_MIN)
        };
        // A member that pauses again and again has made long gaps usual for itself, so only the others reveal a stall.
        let silence = waited.min(cx.waited(times(slot).responded_at()));
        let mut responding = others.iter().filter(is_responding);
        responding.any(|other| times(slot).delivers_slower_than(silence, &times(other), cx.limits.slow_factor))
    }

    /// Returns the members to which `read` could be hedged.
    fn hedge_targets(&self, cx: &Context, read: u64) -> SlotMask {
        let state = &self.io.reads[&read];
        let asked = state.queried.or(state.tried);
        match self.head_holders(cx, state.range).minus(asked) {
            // The read may still be split over members that have parts of it.
            holders if holders.is_empty() => self.joined().and(self.sources()).minus(asked),
            holders => holders,
        }
    }

    /// Returns true if the budget allows a hedge of `read` to one of `others`, or if going on with that read sends no
    /// duplicate.
    fn try_spend_budget(&self, cx: &mut Context, read: u64, waited: Duration, others: SlotMask) -> bool {
        let state = &self.io.reads[&read];
        // Giving up a read-ahead is a hedge too, because the guest then reads the same blocks again.
        if others.is_empty() && !(state.is_ahead && waited >= cx.limits.hedge_max) {
            return true;
        }
        let times_of = |slot: Slot| &cx.members[self.member_at(slot)].reads.response_times;
        let replicas = state.queried.or(others).iter().map(times_of);
        cx.hedges.refill(cx.now);
        cx.hedges.try_hedge(state.response_blocks(), waited, replicas)
    }
}

/// Returns the next time at which postponed hedges are considered. They become due at the same instants, so that one
/// scan of a group's reads serves them all.
fn next_recheck(now: Time) -> Time {
    let interval = HEDGE_RECHECK_INTERVAL.as_nanos() as u64;
    Time::from_nanos((now.as_nanos() / interval + 1) * interval)
}
