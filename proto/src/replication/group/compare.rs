//! Comparison (rules 9 to 11): before a group's first I/O its members are compared block by block, and a member that
//! lacks the highest version of a block gets a copy. Members that hold this up are skipped (rule 31).
//!
//! Members list what they hold in pages, in order; one page of each is held at a time. What a member lacks goes into
//! its dirty map. Comparing pauses while that is full, so memory is bounded whatever the size of the group.

use super::listing::{Stream, is_ended, names_views, next_segment};
use super::replica::Skipped;
use super::{Ask, Group, Lost, Mask, Phase, Replica, Slot, Step};
use crate::block::{BlockState, Content, Cursor};
use crate::frame::Class;
use crate::ids::Version;
use crate::message::{Blocks, Collect, Collected, Message};
use crate::replication::api::Notice;
use crate::replication::attachment::Timer;
use crate::replication::attachment::context::Context;

/// The comparison of the sealed members of a group.
pub(super) struct Comparison {
    /// Tells answers to this comparison from answers to an earlier one.
    pub(super) id: u64,
    /// The compared members: at least `S(I)` members of `I`.
    slots: Vec<Slot>,
    /// All of them hold every version up to here, and list only newer or damaged blocks (rule 30). Only a
    /// copy of flatten may be missing, while the origin stands in for it.
    above: Version,
    /// In the order of `slots`.
    streams: Vec<Stream>,
    merged: bool,
}

impl Comparison {
    /// Whether the lists of all members were merged to the end.
    pub(super) fn is_merged(&self) -> bool {
        self.merged
    }

    /// The compared members.
    pub(super) fn participants(&self) -> Mask {
        self.slots.iter().copied().collect()
    }
}

/// Whether this comparison must wait for the answer to this request.
fn holds_up(ask: Ask, comparison: u64) -> bool {
    match ask {
        Ask::Reconcile { id } => id == comparison,
        Ask::Survey { .. } | Ask::CopyRead { .. } | Ask::CopyWrite { .. } => true,
        _ => false,
    }
}

impl Group {
    /// Enough members are sealed and joined: compare these.
    pub(super) fn start_reconcile(&mut self, cx: &mut Context, participants: Mask) {
        let joined = self.joined().and(self.in_sync);
        assert_eq!(
            participants.minus(joined),
            Mask::NONE,
            "only members that have joined are compared"
        );
        assert!(
            participants.len() >= cx.settings.quorums.seal(self.in_sync.len()),
            "an acknowledged version may be on none of {participants:?}"
        );
        assert!(
            self.io.writes.is_empty() && self.io.reads.is_empty(),
            "no I/O is in flight during a comparison"
        );
        assert!(self.change.is_none(), "no change is under way when a comparison starts");
        self.io.draining = false;
        self.lost = Lost::new();
        for replica in self.replicas.values_mut() {
            replica.forget_blocks(&cx.limits);
        }
        let id = self.next_job;
        self.next_job += 1;
        let stable = participants.iter().map(|slot| self.replicas[slot].stable);
        // While a clone has its origin, a hole reads the same as a copy of flatten, and the walk fills it. A full
        // device takes no such copy, so the group must not wait for one.
        let floor = match cx.origin_blocks() {
            0 => Version::ZERO,
            _ => Version::OF_ORIGIN,
        };
        self.phase = Phase::Comparing(Comparison {
            id,
            slots: participants.iter().collect(),
            above: stable.min().unwrap_or_default().max(floor),
            streams: participants.iter().map(|_| Stream::new()).collect(),
            merged: false,
        });
        self.tell_phase(cx);
        self.ask_pages(cx);
        self.arm_patience(cx);
    }

    fn arm_patience(&mut self, cx: &mut Context) {
        let at = cx.now + cx.limits.reconcile_patience / 2;
        cx.timers.set(Timer::Patience(self.index), at);
    }

    /// Skips members whose answers have not come for long while the others answer (rule 31). A device that is stuck, or
    /// a host that is frozen, must not hold up the volume (promise 4), even while its connection still stands.
    pub(super) fn skip_stalled(&mut self, cx: &mut Context) {
        let Some(reconcile) = self.phase.comparison() else {
            return;
        };
        let participants = reconcile.participants();
        let patience = cx.limits.reconcile_patience;
        let (mut stalled, mut late, mut hanging) = (Mask::NONE, Mask::NONE, Mask::NONE);
        for (_, sent) in cx
            .requests
            .of_group(self.index)
            .filter(|(ask, _)| holds_up(*ask, reconcile.id))
        {
            let waited = cx.now.saturating_since(sent.at);
            if waited >= patience {
                stalled = stalled.or(sent.to.and(participants));
            } else if waited * 2 >= patience {
                late = late.or(sent.to.and(participants));
            }
            if waited >= cx.limits.eject_after {
                hanging = hanging.or(sent.to);
            }
        }
        let others_answer = late.minus(stalled).is_empty();
        // A silent member may answer in a moment. It is worth waiting for, because a device that stands in must be
        // filled first; but not for ever.
        let enough = if stalled.minus(hanging).is_empty() {
            self.needed_to_go_on(cx)
        } else {
            self.compared_min(cx)
        };
        let skipped = others_answer && self.go_on_comparing_without(cx, stalled, Skipped::Silent, enough);
        if !skipped {
            cx.meta.is_wanted |= !cx.is_meta_fresh() && !late.is_empty();
            self.arm_patience(cx);
        }
    }

    /// Begins the comparison anew without these members, if enough others are there and meta can be asked to eject
    /// them.
    pub(super) fn go_on_comparing_without(
        &mut self,
        cx: &mut Context,
        slots: Mask,
        why: Skipped,
        enough: usize,
    ) -> bool {
        // Without meta no member can be ejected, so it is no use to skip one.
        let fresh = cx.is_meta_fresh();
        cx.meta.is_wanted |= !fresh && !slots.is_empty();
        // Members that came since are compared too, and those that refused before and may take part by now.
        let refused = self.slots(|replica| replica.joined && replica.skipped == Some(Skipped::Refused));
        let willing = refused.iter().filter(|slot| !self.is_refusing(cx, *slot));
        let willing = willing.collect::<Mask>().and(self.in_sync).minus(self.ignored);
        let rest = self.present().or(willing).minus(slots);
        if slots.is_empty() || !fresh || rest.len() < enough {
            return false;
        }
        let since = self.opening.enough_since;
        for slot in rest.iter() {
            self.replicas[slot].skipped = None;
        }
        for slot in slots.iter() {
            self.skip(cx, slot, why);
        }
        self.reconcile_lost(cx);
        self.opening.enough_since = since;
        true
    }

    /// The fewest members that must be compared before the others can be ejected.
    pub(super) fn compared_min(&self, cx: &Context) -> usize {
        let (settings, in_sync) = (&cx.settings, self.in_sync.len());
        settings
            .quorums
            .seal(in_sync)
            .max(settings.quorums.in_sync_min().min(in_sync))
    }

    /// The next comparison begins without this member.
    fn skip(&mut self, cx: &mut Context, slot: Slot, why: Skipped) {
        let replica = &mut self.replicas[slot];
        replica.skipped = Some(why);
        let (group, device) = (self.index, cx.members[replica.member].device);
        cx.notice(Notice::Skipped { group, device });
    }

    /// A member has answered something: if it was skipped as silent, it is taken back.
    pub(crate) fn heard(&mut self, cx: &mut Context, slot: Slot) {
        let skipped = &mut self.replicas[slot].skipped;
        if skipped.take_if(|why| *why == Skipped::Silent).is_some() {
            self.take_late(cx, slot);
            self.update_phase(cx);
            self.touch(cx);
        }
    }

    fn ask_pages(&mut self, cx: &mut Context) {
        for i in 0..self.replicas.len() {
            let Some(reconcile) = self.phase.comparison_mut() else {
                return;
            };
            let (id, above, Some(slot)) = (reconcile.id, reconcile.above, reconcile.slots.get(i).copied()) else {
                return;
            };
            if let Some(from) = reconcile.streams[i].ask() {
                let what = Ask::Reconcile { id };
                self.collect(cx, slot, (from, Cursor::END), above, what);
            }
        }
    }

    /// Asks a member what it holds above a version.
    pub(super) fn collect(
        &mut self,
        cx: &mut Context,
        slot: Slot,
        (from, to): (Cursor, Cursor),
        above: Version,
        ask: Ask,
    ) {
        let collect = Message::Collect(Collect {
            holder: cx.holder,
            group: self.index,
            from,
            to,
            above,
            blocks: Blocks::Born(cx.views.number),
        });
        self.send(cx, Mask::one(slot), Class::Guest, collect, ask);
    }

    /// A page of what a member holds.
    pub(super) fn reconcile_page(&mut self, cx: &mut Context, id: u64, slot: Slot, page: Collected) {
        let reconcile = self.phase.comparison_mut();
        let Some(reconcile) = reconcile.filter(|reconcile| reconcile.id == id) else {
            return;
        };
        let i = reconcile.slots.iter().position(|other| *other == slot);
        let i = i.expect("only compared members were asked");
        if !names_views(&page, &cx.views.table) || !reconcile.streams[i].take(page) {
            let m = self.replicas[slot].member;
            cx.refused(m, "it listed its blocks out of order, or in unknown views".to_string());
            return self.reconcile_lost(cx);
        }
        self.touch(cx);
    }

    /// Continues the comparison. While a dirty map is full, copies go first. At the end the group is served, or the
    /// ejection of the other members is wanted.
    pub(super) fn go_on_reconcile(&mut self, cx: &mut Context) {
        let room = cx.limits.lack_chunks_exact_max.max(2) - 1;
        let lost_too_early = cx.limits.lost_too_early();
        let Some(reconcile) = self.phase.comparison_mut() else {
            return;
        };
        let mut rotten = Vec::new();
        while !reconcile.merged
            && self
                .replicas
                .values()
                .all(|replica| replica.dirty.exact_chunks() < room)
        {
            let Some(segment) = next_segment(&mut reconcile.streams) else {
                reconcile.merged = is_ended(&reconcile.streams);
                break;
            };
            let states = &segment.states[..reconcile.slots.len()];
            let base = states
                .iter()
                .map(|state| state.version)
                .max()
                .expect("some member is compared");
            // Up to the watermark only damage is listed: a member that does not list a block has the base's version of
            // it.
            let is_unlisted_base = |state: &BlockState| base <= reconcile.above && *state == BlockState::ABSENT;
            let is_base = |state: &BlockState| {
                (state.version == base && state.content != Content::Damaged) || is_unlisted_base(state)
            };
            for (slot, state) in reconcile.slots.iter().zip(states) {
                if state.content == Content::Damaged {
                    rotten.push((*slot, [(segment.layer, segment.range)]));
                }
            }
            let damaged = |state: &BlockState| state.content == Content::Damaged;
            let is_lost = !states.iter().any(is_base) || (lost_too_early && states.iter().any(damaged));
            if is_lost {
                self.lost.insert(segment.layer, segment.range);
            }
            for (slot, state) in reconcile.slots.iter().zip(states) {
                // The version of a lost block is copied, so that it stays lost whichever members are left (rule 37).
                let has = is_base(state) || (is_lost && state.version == base);
                if !has {
                    self.replicas[*slot].dirty.insert(segment.layer, segment.range);
                }
            }
        }
        let (merged, participants) = (reconcile.merged, reconcile.participants());
        for (slot, found) in rotten {
            self.tell_damages(cx, slot, &found);
        }
        if !merged {
            return self.ask_pages(cx);
        }
        let mut equal = participants.iter().map(|slot| &self.replicas[slot]);
        if equal.all(Replica::is_complete) {
            self.reconciled(cx, participants);
            self.ignore_missing(cx);
        } else if cx.limits.propose_before_repair() {
            self.reconsider(cx);
        }
    }

    /// These members are equal now.
    fn reconciled(&mut self, cx: &mut Context, participants: Mask) {
        if self.in_sync == participants {
            if self.change.is_none() {
                self.serve(cx);
            }
            return;
        }
        let came = self.present().minus(participants);
        let settled = self.change.is_some_and(|change| change.step != Step::Wanted);
        let few = participants.len() < self.compared_min(cx);
        if settled || came.is_empty() || !few && self.opening.restarts >= cx.limits.reconcile_restarts_max {
            return self.reconsider(cx);
        }
        // Members that came meanwhile are compared too, instead of ejected.
        self.opening.restarts += 1;
        (self.change, self.phase) = (None, Phase::Waiting);
        self.update_phase(cx);
    }

    /// The `I′` without the members that were not compared, once the copies among the others are durable (rule 10).
    pub(super) fn reconciled_in_sync(&self, cx: &Context) -> Option<Mask> {
        let reconcile = self.phase.comparison().filter(|reconcile| reconcile.merged)?;
        let participants = reconcile.participants();
        let mut equal = participants.iter().map(|slot| &self.replicas[slot]);
        let equal = equal.all(Replica::is_complete) || cx.limits.propose_before_repair();
        let enough = participants.len() >= self.compared_min(cx);
        (equal && enough && participants != self.in_sync).then_some(participants)
    }

    /// A member was lost, or its answer: the comparison starts anew when enough members are there.
    pub(super) fn reconcile_lost(&mut self, cx: &mut Context) {
        if !self.phase.is_comparing() {
            return;
        }
        self.phase = Phase::Waiting;
        self.opening.enough_since = None;
        if self.change.is_some_and(|change| change.step == Step::Wanted) {
            self.change = None;
        }
        for replica in self.replicas.values_mut() {
            replica.dirty.clear();
            replica.jobs.clear();
        }
        self.arm_retry(cx);
        self.tell_phase(cx);
    }
}
