//! Fetches (rules 41 to 44): copies in which the target member reads the blocks directly from the source member.
//!
//! If a fetch fails, the coordinator copies the blocks itself and observes any error first-hand. It draws no
//! conclusions from what one member reports about another (rule 44).

use crate::coverage::{self, Mark};
use crate::frame::Class;
use crate::message::{Failed, FailureKind, Fetch, Message};
use crate::replication::attachment::context::Context;
use crate::replication::group::{Group, GroupQuery, Slot, SlotMask};

impl Group {
    /// Requests that `target` fetch a copy job's blocks directly from the source. Returns false if a fetch is not
    /// possible or not allowed.
    pub(crate) fn start_fetch(&mut self, cx: &mut Context, target: Slot, job: u64) -> bool {
        let state = &self.replicas[target].jobs[&job];
        let from = self.replicas[state.source].member;
        let to = self.replicas[target].member;

        // Don't fetch before the group is served: guests are waiting, and a hung source would get the target skipped.
        if !self.phase.is_serving() || cx.members.is_pair_unreachable((from, to), cx.now) {
            return false;
        }
        let Some(fetch) = self.fetch_of(cx, target, job).map(Message::Fetch) else {
            return false;
        };
        let state = self.replicas[target].jobs.get_mut(&job);
        state.expect("it was just there").is_fetch = true;
        let what = GroupQuery::CopyFetch { target, job };
        self.send(cx, SlotMask::one(target), Class::Repair, fetch, what);
        true
    }

    /// Builds the `Fetch` request by which `target` copies a job's blocks directly from the source member; `None` if it
    /// can't do so.
    pub(super) fn fetch_of(&self, cx: &Context, target: Slot, job: u64) -> Option<Fetch> {
        let state = &self.replicas[target].jobs[&job];
        let from = self.member_at(state.source);
        let to = self.member_at(target);
        let source = &cx.members[from];
        if !cx.members[to].can_fetch || from == to {
            return None;
        }
        Some(Fetch {
            holder: cx.holder,
            group: self.index,
            layer: state.layer,
            range: state.range,
            source: self.copy_source(cx, target),
            from: source.card.clone()?,
            recovered: source.start?.recovered,
            commit: source.commit,
            capability: Box::new(cx.grant.capability),
            table: cx.views.number,
            expected: Vec::new(),
        })
    }

    /// Handles a replica that can't reach the source of a copy of snapshot blocks. A device accepts snapshot blocks
    /// only directly from another replica, never relayed by the client (rule T3). So another source is tried, and the
    /// target is treated as rejecting copies.
    pub(crate) fn source_unreachable(&mut self, cx: &mut Context, target: Slot, job: u64, failed: &Failed) {
        if let Some(state) = self.replicas[target].jobs.get(&job) {
            cx.mark_pair_unreachable((self.member_at(state.source), self.member_at(target)), failed);
            self.record_refusal(cx, target, GroupQuery::CopyWrite { target, job });
        }
    }

    /// Handles the response that blocks copied directly from another member are durable on `target`.
    pub(crate) fn fetch_done(&mut self, cx: &mut Context, target: Slot, job: u64) {
        let given_up = self.replicas[target].jobs.get(&job).is_some_and(|job| job.abandoned);
        if given_up {
            coverage::hit(Mark::AbandonedFetchEnds);
            // The source disconnected or left in the meantime, so the result can't be trusted (rule 42).
            self.copy_lost(cx, target, job);
        } else {
            self.copy_done(cx, target, job);
        }
    }

    /// Handles a failed direct copy between two replicas, by relaying the blocks through this client instead (rule 44).
    pub(crate) fn fetch_failed(&mut self, cx: &mut Context, target: Slot, job: u64, failed: &Failed) {
        let Some(state) = self.replicas[target].jobs.get(&job) else {
            return;
        };
        let layer = state.layer;
        let range = state.range;
        let given_up = state.abandoned;
        coverage::hit_if(given_up, Mark::AbandonedFetchEnds);
        let pair = (self.replicas[state.source].member, self.replicas[target].member);
        if failed.kind == FailureKind::PeerUnreachable && !given_up {
            cx.mark_pair_unreachable(pair, failed);
        }
        let source = self.fastest_source(cx, target, layer, range);
        let Some(source) = source.filter(|_| !given_up && self.replicas[target].joined) else {
            return self.copy_lost(cx, target, job);
        };
        let state = self.replicas[target].jobs.get_mut(&job);
        let state = state.expect("it was just there");
        (state.source, state.is_fetch) = (source, false);
        coverage::hit(Mark::FailedFetchRelayed);
        self.read_for_copy(cx, target, job);
    }

    /// Invalidates all in-flight direct copies (fetches) from a member that disconnected or is leaving, because it may
    /// have lost writes (rule 42). Their responses are still awaited, because until then the copies may still be
    /// written (rule 43).
    pub(crate) fn abandon_fetches_from(&mut self, slot: Slot) {
        for replica in self.replicas.values_mut() {
            for job in replica
                .jobs
                .values_mut()
                .filter(|job| job.is_fetch && job.source == slot)
            {
                coverage::hit(Mark::FetchLosesSource);
                job.abandoned = true;
            }
        }
    }
}
