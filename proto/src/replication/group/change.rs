//! Changes of a group's configuration (rules 10, 12, 16 to 20 and 32): when a change is proposed to meta, and how the
//! outcome is applied. `health`, `compare` and `substitute` decide which members the group should have.
//!
//! 1. A change is **wanted** (planned). From here on writes need quorums of both the old and the new in-sync set, and
//!    only members of both are read. The change can still be abandoned. No change is planned unless meta has responded
//!    recently, because a change with an unknown outcome reduces availability for as long as meta is unreachable.
//! 2. It is **asked** for (proposed) once every acknowledged write is known to be durable on enough members of the new
//!    in-sync set (rule 19). For an ejection, enough of the remaining members must also have responded to a request
//!    sent after the change was planned (rule 32).
//! 3. Meta responds, and the configuration that it returns is adopted. Without a response, the proposal is retried
//!    until the outcome is known. That is safe: meta recognises a duplicate by its epoch, generation and member sets.

use super::{Group, Phase, ReadFailure, Replica, Role, Slot, SlotMask, WriteState};
use crate::coverage::{self, Mark};
use crate::ids::DeviceId;
use crate::planted::Planted;
use crate::replication::api::{ChangeOutcome, ConfigChange, Notice, RequestId};
use crate::replication::attachment::context::Context;
use crate::replication::config::GroupConfig;
use crate::replication::limits::SLOTS_MAX;

/// A pending change to the group's committed configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Change {
    /// The proposed in-sync set, `I′`.
    pub(super) in_sync: SlotMask,
    /// The proposed set of devices that are being backfilled and do not count towards quorums yet (`J′` in the protocol
    /// rules).
    pub(super) joining: SlotMask,
    pub(super) step: Step,
    /// Id of the first request sent after the change was planned. Responses from this id on prove that a member is
    /// still alive.
    pub(super) since: RequestId,
}

/// Progress of a change to a group's membership. At every step, writes need a quorum of both the old and the new
/// in-sync set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// The membership change is planned but not yet proposed to the metadata service, and can still be abandoned. It
    /// waits until enough of the new members have every acknowledged write (rule 19) and are known to be alive (rule
    /// 32).
    Planned,
    /// The membership change has been proposed to the metadata service; the response is outstanding.
    Proposed,
    /// The membership change was proposed to the metadata service, with an unknown outcome. The proposal is retried
    /// until the outcome is known.
    Unknown,
}

impl Group {
    /// Re-evaluates which configuration the group should have, and plans or abandons a change accordingly.
    pub(super) fn reconsider(&mut self, cx: &mut Context) {
        let settled = self.change.is_some_and(|change| change.step != Step::Planned);
        if !cx.is_active() || settled || self.awaits_renewal || self.is_renewal_due || cx.now < self.change_paused {
            return;
        }
        let desired = self.desired_members(cx);
        let wanted = self.change.map(|change| (change.in_sync, change.joining));
        if desired == wanted {
            return;
        }
        self.abandon_change(cx);
        let Some((in_sync, joining)) = desired else { return };
        if cx.has_bug(Planted::EjectWithoutCommit) {
            return self.adopt_uncommitted(cx, in_sync, joining);
        }
        if !cx.is_meta_fresh() {
            cx.meta.needs_refresh = true;
            return;
        }
        cx.meta.may_change = true;
        self.change = Some(Change {
            in_sync,
            joining,
            step: Step::Planned,
            since: cx.requests.next(),
        });
    }

    /// Only for the planted bug `EjectWithoutCommit`: adopts a planned group configuration as if the metadata service
    /// had committed it.
    fn adopt_uncommitted(&mut self, cx: &mut Context, in_sync: SlotMask, joining: SlotMask) {
        let devices = |mask: SlotMask| self.devices_at(cx, mask);
        let config = GroupConfig {
            in_sync: devices(in_sync),
            joining: devices(joining),
            stale: devices(self.replicas.keys().collect::<SlotMask>().minus(in_sync).minus(joining)),
            ..self.config.clone()
        };
        self.adopt(cx, config);
    }

    /// Abandons the planned configuration change, unless it has already been proposed to the metadata service.
    pub(crate) fn abandon_change(&mut self, cx: &mut Context) {
        if self.change.is_some_and(|change| change.step == Step::Planned) {
            self.change = None;
            self.recheck_quorums(cx);
        }
    }

    /// Returns the in-sync and joining sets that the group should change to, or `None` if the current ones are fine.
    fn desired_members(&self, cx: &Context) -> Option<(SlotMask, SlotMask)> {
        match self.phase {
            Phase::Comparing(_) => match self.reconciled_in_sync(cx) {
                Some(in_sync) => Some((in_sync, self.joining)),
                None => self.desired_with_substitute(cx),
            },
            Phase::Serving => self.desired_while_serving(cx).or_else(|| {
                // Any change tells meta that the survivors of an accepted loss were compared, even one that keeps the
                // members (rule FD21).
                let is_compared = self.config.origin.must_compare_all
                    && self.in_sync.iter().all(|slot| self.replicas[slot].is_complete());
                is_compared.then_some((self.in_sync, self.joining))
            }),
            _ => None,
        }
    }

    /// Returns true if the planned configuration change may now be proposed to the metadata service: enough of the new
    /// in-sync members have every acknowledged write (rule 19) and are known to be alive (rule 32).
    pub(crate) fn is_ready(&self, cx: &Context) -> bool {
        let Some(change) = self.change.filter(|change| change.step == Step::Planned) else {
            return false;
        };
        // A metadata recovery finds each configuration through members that have stored the previous one (rule 64).
        let informed = self.informed.and(change.in_sync).len();
        if change.in_sync == self.in_sync {
            return informed > 0;
        }
        let admitted = change.in_sync.minus(self.in_sync);
        if !admitted.iter().all(|slot| self.replicas[slot].is_fill_final()) {
            return false;
        }
        let needed = cx.settings.quorums.propose(change.in_sync.len());
        // While the quorum changes, a group of the lowest size has every write on all members, so a missing one need
        // not respond for its replacement to be admitted.
        let present = match self.in_sync.len() {
            members if cx.settings.quorums.change.is_some() && members <= cx.settings.quorums.in_sync_min() => {
                needed.min(members.max(2))
            }
            _ => needed,
        };
        if informed < present || !self.are_remaining_alive(cx, change) {
            return false;
        }
        if !self.recovery_candidates(cx).minus(change.in_sync).is_empty() {
            return false;
        }
        // A power cut may still take an open write from a member that had missed the acknowledged one before it (rule
        // 19). A group that is too small for the open write's quorum can't wait for it.
        let has_quorum = change.in_sync.and(self.in_sync).len() >= cx.settings.quorums.write(self.in_sync.len());
        let ejects = !self.in_sync.minus(change.in_sync).is_empty();
        let mut hiding = self.io.writes.values().map(|write| write.hides_missed_write);
        if ejects && has_quorum && hiding.any(|members| !members.and(change.in_sync).is_empty()) {
            return false;
        }
        if self.phase.is_comparing() {
            let stands_in = self.equal_minority(cx).is_some_and(|level| {
                let joiners = change.in_sync.minus(self.in_sync);
                level.len() + joiners.iter().filter(|slot| self.is_equal_joiner(cx, *slot)).count() >= present
            });
            // These members have all compared blocks, but writes made during the comparison may still be in flight to
            // them.
            let mut acknowledged = self.io.writes.values().filter(|write| write.acknowledged);
            let has_writes = acknowledged.all(|write| change.in_sync.minus(write.pending).len() >= needed);
            return has_writes && (stands_in || self.reconciled_in_sync(cx) == Some(change.in_sync));
        }
        let exempt = self.exempt_from_admission(cx, change.in_sync);
        let has_writes = self.has_acknowledged_writes(change.in_sync.minus(exempt), needed - exempt.len());
        coverage::hit_if(!has_writes, Mark::ChangeAwaitsWrites);
        has_writes
    }

    /// Returns the members that need not be complete for the in-sync set to become `proposed`: those that are due for
    /// ejection, if the change only adds a member to a group that is smaller than its write quorum (rule 19). Such a
    /// change relies on them no more than before, and they can't be ejected until it is made.
    fn exempt_from_admission(&self, cx: &Context, proposed: SlotMask) -> SlotMask {
        let needs_all = cx.settings.quorums.propose(proposed.len()) == proposed.len();
        let only_adds = self.in_sync.minus(proposed).is_empty();
        let failing = self.in_sync.iter().filter(|slot| self.is_due_for_ejection(cx, *slot));
        let failing: SlotMask = failing.collect();
        match needs_all && only_adds && failing != self.in_sync {
            true => failing,
            false => SlotMask::NONE,
        }
    }

    /// Returns true if every acknowledged write is known to be durable on `needed` of `members` (rule 19). Valid only
    /// while the group is served.
    pub(super) fn has_acknowledged_writes(&self, members: SlotMask, needed: usize) -> bool {
        let sound: SlotMask = members
            .iter()
            .filter(|slot| self.replicas[*slot].is_complete())
            .collect();
        let mut acknowledged = self.io.writes.values().filter(|write| write.acknowledged);
        sound.len() >= needed && acknowledged.all(|write| write.durable.and(sound).len() >= needed)
    }

    /// Returns true if enough of the members that remain after an ejection have responded since it was planned (rule
    /// 32). Otherwise one of them may have failed unnoticed, and the group could no longer be served, even after the
    /// ejected member returns.
    fn are_remaining_alive(&self, cx: &Context, change: Change) -> bool {
        if change.in_sync.len() > self.in_sync.len() {
            return true;
        }
        let confirmed = |slot: &Slot| cx.members[self.replicas[*slot].member].confirmed >= Some(change.since);
        change.in_sync.iter().filter(confirmed).count() >= cx.settings.quorums.in_sync_min()
    }

    /// Sends `Confirm` as a liveness check to the members that remain after a planned ejection, unless enough have
    /// already responded.
    pub(crate) fn ping_remaining(&mut self, cx: &mut Context) {
        let Some(change) = self.change else {
            return;
        };
        if self.are_remaining_alive(cx, change) {
            return;
        }
        coverage::hit(Mark::EjectionAwaitsResponses);
        for slot in change.in_sync.iter() {
            let m = self.replicas[slot].member;
            let member = &cx.members[m];
            if member.sealed && member.confirming.is_none() && member.confirmed < Some(change.since) {
                cx.confirm(m);
            }
        }
    }

    pub(super) fn devices_at(&self, cx: &Context, slots: SlotMask) -> Vec<DeviceId> {
        let member = |slot: Slot| cx.members[self.replicas[slot].member].device;
        slots.iter().map(member).collect()
    }

    /// Returns true if a change of the group's membership is planned, or has been proposed to the metadata service.
    pub(crate) fn is_changing(&self) -> bool {
        self.change.is_some()
    }

    /// Returns the progress of the pending configuration change, if there is one.
    pub(crate) fn change_step(&self) -> Option<Step> {
        self.change.map(|change| change.step)
    }

    /// Marks the pending configuration change as proposed, and returns the request to send to the metadata service.
    pub(crate) fn propose(&mut self, cx: &Context) -> ConfigChange {
        let change = self.change.as_mut().expect("the caller looked");
        change.step = Step::Proposed;
        let change = *change;
        // Enforce rule 20 (minimum in-sync set size), regardless of how the change was planned.
        let shrinks = change.in_sync.len() < self.in_sync.len();
        assert!(
            !shrinks || change.in_sync.len() >= cx.settings.quorums.in_sync_min(),
            "group {}: an ejection would leave only {:?}",
            self.index,
            change.in_sync
        );
        ConfigChange {
            group: self.index,
            epoch: self.config.epoch,
            in_sync: self.devices_at(cx, change.in_sync),
            joining: self.devices_at(cx, change.joining),
        }
    }

    /// Records that the proposed configuration change got no response from the metadata service, so its outcome is
    /// unknown.
    pub(crate) fn outcome_unknown(&mut self) {
        // A group that is waiting for a new attachment has already dropped its change.
        if !self.awaits_renewal {
            self.change.as_mut().expect("it was asked for").step = Step::Unknown;
        }
    }

    /// Handles a group configuration reported by the metadata service, and adopts it if it supersedes the current one.
    pub(crate) fn handle_config(&mut self, cx: &mut Context, config: GroupConfig) {
        if self.is_replaced_by(&config) {
            self.adopt(cx, config);
        }
    }

    /// Resumes membership changes and the comparison of the group's replicas after a response from the metadata
    /// service. Both take some steps only if that service has responded recently.
    pub(crate) fn resume_after_meta(&mut self, cx: &mut Context) {
        self.reconsider(cx);
        if self.phase.is_comparing() {
            self.touch(cx);
        }
    }

    /// Applies the metadata service's decision on the proposed configuration change.
    pub(crate) fn handle_change_outcome(&mut self, cx: &mut Context, outcome: ChangeOutcome) {
        match outcome {
            ChangeOutcome::Committed(config) => {
                // Unchanged members mean that meta has deferred an admission until the devices confirm it (rule T3), so
                // back off. The short pause does no harm after a proposal of the same members (rule FD21).
                if (&config.in_sync, &config.joining) == (&self.config.in_sync, &self.config.joining) {
                    self.change_paused = cx.now + cx.limits.meta_retry_max / 2;
                }
                self.adopt(cx, config);
            }
            ChangeOutcome::Refused { config, reason } => {
                let notice = Notice::ChangeRefused {
                    group: self.index,
                    message: reason,
                };
                cx.notice(notice);
                if self.is_replaced_by(&config) {
                    return self.adopt(cx, config);
                }
                // A device that may not join would otherwise be proposed again and again, in place of one that may.
                let refused = self
                    .change
                    .map_or(SlotMask::NONE, |change| change.joining.minus(self.joining));
                for slot in refused.iter() {
                    self.replicas[slot].health.rejoin_at = cx.now + cx.limits.meta_retry_max * 3;
                }
                self.change = None;
                self.change_paused = cx.now + cx.limits.meta_retry_max;
                self.recheck_quorums(cx);
                self.update_phase(cx);
            }
        }
    }

    /// Makes a committed configuration the current one, and adds, admits and removes members accordingly.
    fn adopt(&mut self, cx: &mut Context, config: GroupConfig) {
        if !self.can_adopt(cx, &config) {
            return self.await_renewal(cx);
        }
        for device in config.devices() {
            self.place_device(cx, device, &config);
        }
        let members = config.in_sync.iter().chain(&config.joining);
        for device in members {
            let mut known = self.replicas.values().map(|replica| cx.members[replica.member].device);
            let placed = known.any(|known| known == *device);
            assert!(placed, "group {}: no slot is left for member {device}", self.index);
        }
        let at = |devices: &[DeviceId]| -> SlotMask {
            self.slots(|replica| devices.contains(&cx.members[replica.member].device))
        };
        let in_sync = at(&config.in_sync);
        let joining = at(&config.joining);
        let was_in_sync = self.in_sync;
        let was_writers = self.writers();
        self.change = None;
        self.config = config;
        self.queue_early_reads();
        if !cx.has_bug(Planted::AnswerWithoutConfig) {
            // This must come first, because removing a member below may complete writes and reads.
            self.forget_informed();
        }
        self.set_members(cx, in_sync, joining);
        self.ignored = self.ignored.and(in_sync);
        let writers = self.writers();
        for slot in was_writers.minus(writers).iter() {
            self.remove_member(cx, slot);
        }
        for slot in writers.minus(was_writers).iter() {
            self.add_member(cx, slot);
        }
        for slot in in_sync.minus(was_in_sync).iter() {
            let replica = &mut self.replicas[slot];
            replica.role = Role::InSync;
            replica.health.admitted_at = Some(cx.now);
            match replica.is_complete() {
                true => replica.trust(),
                false => replica.has_lost_commits |= replica.stale,
            }
        }
        for slot in writers.iter() {
            self.join(cx, slot);
        }
        self.log_config(cx);
        if !was_in_sync.minus(in_sync).and(self.startup.given_up).is_empty() {
            self.renew_after_dropped_writes(cx);
        }
        if let Some(reconcile) = self.phase.comparison()
            && !reconcile.participants().minus(in_sync).is_empty()
        {
            self.reconcile_lost(cx);
        }
        self.recheck_quorums(cx);
        self.update_phase(cx);
        self.touch(cx);
        self.schedule_health_check(cx);
    }

    /// Assigns `device` an index (slot) in this replica group's fixed-size member table, and adds it to the volume's
    /// device table if it is new. `config` is the group's current or next configuration. If all slots are taken, reuses
    /// that of a device not listed in `config`. Only a device that was ejected may end up without a slot.
    pub(super) fn place_device(&mut self, cx: &mut Context, device: DeviceId, config: &GroupConfig) {
        let m = cx.members.add(device, cx.now);
        cx.members[m].named_in = Some(Box::new((self.index, config.clone())));
        if self.replicas.values().any(|replica| replica.member == m) {
            return;
        }
        let replica = Replica::new(m, Role::Out, &cx.limits);
        let slot = if self.replicas.len() < SLOTS_MAX {
            self.replicas.push(replica)
        } else {
            let is_free = |slot: &Slot| {
                let replica = &self.replicas[*slot];
                replica.role == Role::Out && !config.has_device(cx.members[replica.member].device)
            };
            let Some(slot) = self.replicas.keys().find(is_free) else {
                return;
            };
            self.check_unused(slot);
            // A former member gets only fallback reads, which time out by themselves.
            cx.requests.forget_member(self.index, slot);
            let former = std::mem::replace(&mut self.replicas[slot], replica).member;
            cx.members[former].groups.retain(|part| *part != (self.index, slot));
            slot
        };
        cx.members[m].groups.push((self.index, slot));
    }

    /// Asserts that no member set or write refers to the per-group member number `slot`, before it is reused for
    /// another device.
    fn check_unused(&self, slot: Slot) {
        assert!(
            !self.writers().or(self.confirmers()).contains(slot),
            "the slot of a member is not free"
        );
        let open = |write: &WriteState| {
            let parts = [
                write.pending,
                write.unsent,
                write.durable,
                write.refused,
                write.doubtful,
            ];
            parts.iter().any(|part| part.contains(slot))
        };
        assert!(!self.io.writes.values().any(open), "no write names the slot");
    }

    /// Sets the in-sync and joining sets, and updates each device's count of groups that it is joining.
    pub(super) fn set_members(&mut self, cx: &mut Context, in_sync: SlotMask, joining: SlotMask) {
        for slot in self.joining.iter() {
            cx.members[self.replicas[slot].member].joining -= 1;
        }
        for slot in joining.iter() {
            cx.members[self.replicas[slot].member].joining += 1;
        }
        (self.in_sync, self.joining) = (in_sync, joining);
    }

    /// Removes a device from the group: stops waiting for its responses, and discards all state about it (rule 23).
    fn remove_member(&mut self, cx: &mut Context, slot: Slot) {
        self.abandon_fetches_from(slot);
        for query in cx.requests.forget_member(self.index, slot) {
            coverage::hit(Mark::RequestsOfLeaverForgotten);
            self.request_lost(cx, slot, query, ReadFailure::Lost);
        }
        for write in self.io.writes.values_mut() {
            write.left_with |= [write.pending, write.durable, write.doubtful]
                .iter()
                .any(|mask| mask.contains(slot));
            for mask in [
                &mut write.pending,
                &mut write.unsent,
                &mut write.durable,
                &mut write.refused,
                &mut write.doubtful,
            ] {
                mask.remove(slot);
            }
        }
        let open = self.io.writes.values().filter(|write| !write.is_over()).count();
        if open < self.io.writes.len() {
            self.io.writes.retain(|write| !write.is_over());
        }
        for read in self.io.reads.values_mut() {
            read.tried.remove(slot);
            read.damaged.remove(slot);
        }
        for replica in self.replicas.values_mut() {
            // The slot may belong to another device by the time the comparison continues.
            replica.compare.take_if(|compare| compare.source() == slot);
        }
        let replica = &mut self.replicas[slot];
        replica.reset(Role::Out, &cx.limits);
        let health = &mut replica.health;
        let stayed = health.admitted_at.map(|at| cx.now.saturating_since(at));
        let pause = match stayed {
            Some(stayed) if stayed > cx.limits.rejoin_max => cx.limits.rejoin_min,
            _ => (health.rejoin_pause * 2).clamp(cx.limits.rejoin_min, cx.limits.rejoin_max),
        };
        (health.rejoin_pause, health.rejoin_at) = (pause, cx.now + pause);
        (health.unhealthy_since, health.healthy_since, health.admitted_at) = (None, None, None);
    }

    /// Adds a device as a member (rule 21). It receives every write from now on; what it missed is found by comparison
    /// and copied.
    fn add_member(&mut self, cx: &mut Context, slot: Slot) {
        let role = if self.in_sync.contains(slot) {
            Role::InSync
        } else {
            Role::Joining
        };
        let replica = &mut self.replicas[slot];
        replica.reset(role, &cx.limits);
        replica.distrust();
        (replica.health.unhealthy_since, replica.health.healthy_since) = (None, None);
        let replica = &mut self.replicas[slot];
        for write in self.io.writes.values_mut() {
            if write.acknowledged {
                // The write's data has been dropped, and the new member's comparison source may not have the write yet.
                replica.dirty.insert(write.layer, write.range);
            } else {
                write.unsent.insert(slot);
            }
        }
    }

    /// Re-evaluates in-flight writes and reads after the quorums have changed: they may be complete, or need other
    /// members.
    pub(super) fn recheck_quorums(&mut self, cx: &mut Context) {
        if cx.fenced.is_some() {
            return;
        }
        let writes: Vec<u64> = self.io.writes.keys().copied().collect();
        for seq in writes {
            self.end_if_done(cx, seq);
        }
        self.send_open_writes(cx);
        self.send_idle_reads(cx);
        if !self.io.queued.is_empty() {
            self.touch(cx);
        }
    }

    fn log_config(&mut self, cx: &mut Context) {
        let notice = Notice::Configured {
            group: self.index,
            epoch: self.config.epoch,
            in_sync: self.config.in_sync.clone(),
            joining: self.config.joining.clone(),
        };
        cx.notice(notice);
    }
}
