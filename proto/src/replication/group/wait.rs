//! The group's wait for devices that may have the only good copy of some data (rules FD7 and FD8). The holder only
//! reports the wait. The metadata servers decide when it is over, and record that first.

use super::{Group, Role, Slot, SlotMask};
use crate::coverage::{self, Mark};
use crate::doubt::Doubt;
use crate::ids::Version;
use crate::replication::attachment::context::Context;
use crate::replication::limits::{EJECTION_AFTER_WAIT_MAX, WAIT_REPORTED_AFTER};
use crate::replication::wait::{GroupWait, WAIT_WRITES_MAX, WaitCause};
use crate::time::Time;

/// The current wait of a group, if it has one.
#[derive(Default)]
pub(super) struct WaitState {
    current: Option<(WaitCause, SlotMask)>,
    /// Number of the current or last wait.
    number: u32,
    since: Time,
    /// The time at which the metadata servers last ended a wait.
    ended_at: Time,
}

impl WaitState {
    pub(super) fn is_waiting(&self) -> bool {
        self.current.is_some()
    }
}

impl Group {
    /// Returns the devices that may have a good copy of blocks which no available member can read: former members, and
    /// members that have not been compared since the blocks were lost (rule FD7).
    pub(super) fn may_have_damaged_blocks(&self, cx: &Context) -> SlotMask {
        // Damage on an only member does not count as lost until a copy needs the block, so a comparison does not show
        // who else has it.
        let has_one_member = self.in_sync.len() == 1;
        self.slots(|replica| {
            // The flag remains set if guests overwrite the lost blocks.
            let is_flagged = replica.may_hold_lost_blocks && !self.lost.is_empty();
            let may_have = match replica.role {
                Role::InSync => is_flagged,
                Role::Joining => is_flagged || ((replica.stale || has_one_member) && !replica.is_new),
                Role::Out => self.config.stale.contains(&cx.members[replica.member].device),
            };
            may_have && !replica.health.is_given_up
        })
    }

    /// Returns the in-sync members that must be compared before the joining member in `slot` is admitted. Its higher
    /// version of a lost block may be a discarded write, which would replace their good copy (rule FD7).
    pub(super) fn awaited_for_admission(&self, slot: Slot) -> SlotMask {
        let joiner = &self.replicas[slot];
        if joiner.role != Role::Joining
            || !joiner.joined
            || joiner.higher_lost_blocks.is_empty()
            || self.lost.is_empty()
        {
            return SlotMask::NONE;
        }
        let compared = match self.phase.comparison() {
            Some(comparison) => comparison.participants(),
            None => self.slots(|replica| replica.joined && !replica.may_hold_lost_blocks),
        };
        self.in_sync.minus(compared).minus(self.startup.given_up)
    }

    /// Returns what the group is waiting for now, with the most serious cause first.
    fn find_wait(&self, cx: &Context) -> Option<(WaitCause, SlotMask)> {
        let for_lost_commits = match self.phase.is_complete() && !self.phase.is_serving() {
            true => self.awaited_for_lost_commits(cx),
            false => self.only_member_with_loss(),
        };
        let for_damage = match self.reads_blocked_by_damage().next() {
            Some(_) => {
                let away = self.slots(|replica| !replica.joined && !replica.health.is_given_up);
                self.may_have_damaged_blocks(cx).or(away.and(self.in_sync))
            }
            None => SlotMask::NONE,
        };
        let for_joiners = self.joining.iter().map(|slot| self.awaited_for_admission(slot));
        let for_undecided = for_joiners.fold(self.awaited_for_undecided_writes(cx), |all, one| all.or(one));
        let waits = [
            (WaitCause::NewerReplica, self.slots(|replica| replica.doubts.is_newer)),
            (WaitCause::LostCommits, for_lost_commits),
            (WaitCause::UndecidedWrites, for_undecided),
            (WaitCause::DamagedBlocks, for_damage),
        ];
        waits.into_iter().find(|(_, awaited)| !awaited.is_empty())
    }

    /// Notes when a wait has begun, changed or ended.
    pub(super) fn update_wait(&mut self, cx: &Context) {
        let found = self.find_wait(cx);
        // A comparison that starts again must not restart the timeout of its wait.
        if found.is_none() && !self.phase.is_serving() {
            return;
        }
        let before = std::mem::replace(&mut self.wait.current, found);
        if found.is_some() && found != before {
            self.wait.number = self.wait.number.wrapping_add(1);
        }
        if found.map(|(cause, _)| cause) != before.map(|(cause, _)| cause) {
            self.wait.since = cx.now;
        }
    }

    /// Returns the wait to report. A short one is left out, because members of a group rarely start at the same moment.
    pub(super) fn reported_wait(&self, cx: &Context) -> Option<GroupWait> {
        let waited = cx.now.saturating_since(self.wait.since);
        let is_current = |wait: &(WaitCause, SlotMask)| self.find_wait(cx) == Some(*wait);
        let (cause, awaited) = self
            .wait
            .current
            .filter(|_| waited >= WAIT_REPORTED_AFTER)
            .filter(is_current)?;
        let mut writes = match (cause, self.phase.comparison()) {
            (WaitCause::UndecidedWrites, Some(comparison)) => comparison.undecided.list(),
            (WaitCause::LostCommits, _) => self.writes_lost_by_only_member(),
            (WaitCause::DamagedBlocks, _) => {
                let version = Version::ZERO;
                let reads = self.reads_blocked_by_damage();
                reads.map(|range| Doubt { range, version }).collect()
            }
            _ => Vec::new(),
        };
        if cause == WaitCause::UndecidedWrites {
            // An awaited device saves the named version and later ones, and a merged doubt hides earlier ones.
            let merged = self
                .in_sync
                .iter()
                .filter_map(|slot| self.replicas[slot].doubts.merged_from());
            if let Some(oldest) = merged.min() {
                writes.iter_mut().for_each(|it| it.version = it.version.min(oldest));
            }
            // The lowest version makes an awaited device save whichever version of these blocks it has (rule FD11).
            let held_back = self
                .joining
                .iter()
                .filter(|slot| !self.awaited_for_admission(*slot).is_empty());
            let ranges = held_back.flat_map(|slot| &self.replicas[slot].higher_lost_blocks);
            let version = Version::OF_ORIGIN;
            writes.splice(..0, ranges.map(|&range| Doubt { range, version }));
        }
        let blocks = writes.iter().map(|write| u64::from(write.range.count())).sum();
        if let (WaitCause::UndecidedWrites, Some(comparison)) = (cause, self.phase.comparison()) {
            // An awaited device may have the last copy of these contents (rule FD11).
            writes.extend(comparison.undecided.replaced_contents());
        }
        writes.truncate(WAIT_WRITES_MAX);
        Some(GroupWait {
            number: self.wait.number,
            cause,
            awaited: self.devices_at(cx, awaited),
            lost_commits: self.devices_at(cx, self.reverted().or(self.only_member_with_loss())),
            writes,
            blocks,
            waited,
        })
    }

    /// Stops membership changes until the client has attached the volume again, if a device may have writes of this
    /// generation which the group has dropped. Its resync would take them for new writes, and keep them (rule 21).
    pub(super) fn renew_after_dropped_writes(&mut self, cx: &mut Context) {
        if std::mem::take(&mut self.startup.may_have_dropped_own_writes) {
            (self.is_renewal_due, cx.is_renewal_due) = (true, true);
        }
    }

    /// Returns true if a wait has been ended, and the group has yet to eject the awaited member. The end counts only for
    /// this generation, so the group would wait again after a renewal. Also true while the loss of the only member has
    /// not been accepted, because a renewal would end that wait without a record (rule FD12).
    pub(crate) fn is_ending_wait(&self, cx: &Context) -> bool {
        // A group that can't eject the member must not hold up the others.
        (!self.startup.given_up.and(self.in_sync).is_empty() && self.can_eject_given_up(cx))
            || !self.only_member_with_loss().is_empty()
    }

    fn can_eject_given_up(&self, cx: &Context) -> bool {
        !self.is_renewal_due && (self.present().len() >= self.compared_min(cx) || self.has_substitute(cx))
    }

    /// Returns true if the member in `slot` has returned between the timeout of its wait and its ejection. This holder
    /// may have written older content back since, and a repair would replace the discarded writes with that before the
    /// member's node has saved them (rule FD11).
    pub(super) fn must_be_searched_first(&self, cx: &Context, slot: Slot) -> bool {
        let timed_out = self
            .startup
            .given_up
            .minus(self.startup.loss_accepted)
            .and(self.in_sync);
        // The ejection may turn out to need this member, for example because another one is full or has lost commits.
        let is_ejection_likely = self.can_eject_given_up(cx)
            && self.awaited_for_lost_commits(cx).is_empty()
            && cx.now < self.wait.ended_at + EJECTION_AFTER_WAIT_MAX;
        timed_out.contains(slot) && !self.replicas[slot].joined && self.next_seq > 1 && is_ejection_likely
    }

    /// Requests the renewal that this group needs after a wait, if any.
    pub(crate) fn renew_if_due(&mut self, cx: &mut Context) {
        if std::mem::take(&mut self.is_renewal_due) {
            self.await_renewal(cx);
        }
    }

    /// Continues without the devices of the wait `number`, which the metadata servers have ended. Does nothing if the
    /// group has another wait by now.
    pub(crate) fn end_wait(&mut self, cx: &mut Context, number: u32) {
        self.update_wait(cx);
        let found = self.find_wait(cx).filter(|_| self.wait.number == number);
        let Some((cause, awaited)) = self.wait.current.take_if(|wait| Some(*wait) == found) else {
            return;
        };
        for slot in awaited.iter() {
            let replica = &mut self.replicas[slot];
            (replica.health.is_given_up, replica.doubts.is_newer) = (true, false);
        }
        coverage::hit(Mark::WaitEnded);
        self.wait.ended_at = cx.now;
        self.has_dropped_writes |= cause != WaitCause::DamagedBlocks;
        match cause {
            WaitCause::DamagedBlocks => self.retry_reads_after_wait(cx),
            WaitCause::NewerReplica => {}
            // The next attachment takes the only member as it is, and has nothing cached of the lost writes.
            WaitCause::LostCommits if self.phase.is_serving() => {
                (self.is_renewal_due, cx.is_renewal_due) = (true, true);
            }
            WaitCause::UndecidedWrites | WaitCause::LostCommits => {
                self.startup.given_up = self.startup.given_up.or(awaited);
                self.startup.may_have_dropped_own_writes |= self.next_seq > 1;
                if cause == WaitCause::LostCommits {
                    self.startup.loss_accepted = self.startup.loss_accepted.or(awaited);
                }
                // The missing members have had their time.
                let since = self.startup.enough_since;
                self.reconcile_lost(cx);
                self.startup.enough_since = since;
                self.update_phase(cx);
            }
        }
        self.update_wait(cx);
        self.touch(cx);
    }
}
