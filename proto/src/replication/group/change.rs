//! Changes of the configuration (rules 10, 12, 16 to 20 and 32): when meta is asked for one, and what follows from its
//! answer. Which members are wanted is decided in `health`, `compare` and `stand_in`.
//!
//! 1. A change is **wanted**. From here on writes need the quorums of both in-sync sets, and only members of both are
//!    read. It can still be given up. Nothing is wanted unless meta has just answered something: a change whose outcome
//!    is unknown costs availability for as long as meta is away.
//! 2. It is **asked** for when every acknowledged write is known to be durable on enough members of the new in-sync set
//!    (rule 19). For an ejection, enough of the members that stay must also have answered something that was sent after
//!    it was wanted (rule 32).
//! 3. Meta answers, and the configuration that it names is adopted. If there is no answer, the same is asked for again
//!    until the outcome is known. That is harmless: meta recognises a repetition by epoch, generation and sets.

use super::{Group, Mask, Phase, ReadFailure, Replica, Role, Slot, WriteState};
use crate::ids::DeviceId;
use crate::replication::api::{ChangeOutcome, ConfigChange, Notice, RequestId};
use crate::replication::attachment::context::Context;
use crate::replication::config::GroupConfig;
use crate::replication::limits::SLOTS_MAX;

/// A configuration that is to follow the committed one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Change {
    /// `I′`.
    pub(super) in_sync: Mask,
    /// `J′`.
    pub(super) joining: Mask,
    pub(super) step: Step,
    /// The number of the first request that was sent after the change was wanted.
    pub(super) since: RequestId,
}

/// How far a change is. Its quorum applies from the first step on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Meta was not asked yet, because rule 19 or 32 does not allow it. Can be given up.
    Wanted,
    /// Meta was asked for it.
    Asked,
    /// Meta was asked, and the outcome is unknown: it is asked again until that is known.
    Unknown,
}

impl Group {
    /// Decides anew whether another configuration is wanted.
    pub(super) fn reconsider(&mut self, cx: &mut Context) {
        let settled = self.change.is_some_and(|change| change.step != Step::Wanted);
        if !cx.is_active() || settled || self.awaits_renewal || cx.now < self.change_paused {
            return;
        }
        let wish = self.wish(cx);
        let wanted = self.change.map(|change| (change.in_sync, change.joining));
        if wish == wanted {
            return;
        }
        self.give_change_up(cx);
        let Some((in_sync, joining)) = wish else { return };
        if cx.limits.eject_without_commit() {
            return self.adopt_unasked(cx, in_sync, joining);
        }
        if !cx.is_meta_fresh() {
            cx.meta.is_wanted = true;
            return;
        }
        cx.meta.may_change = true;
        self.change = Some(Change {
            in_sync,
            joining,
            step: Step::Wanted,
            since: cx.requests.next(),
        });
    }

    /// The planted bug: what is wanted is taken for committed.
    fn adopt_unasked(&mut self, cx: &mut Context, in_sync: Mask, joining: Mask) {
        let devices = |mask: Mask| self.devices_at(cx, mask);
        let config = GroupConfig {
            in_sync: devices(in_sync),
            joining: devices(joining),
            stale: devices(self.replicas.keys().collect::<Mask>().minus(in_sync).minus(joining)),
            ..self.config.clone()
        };
        self.adopt(cx, config);
    }

    /// Gives up a change that meta was not asked for yet.
    pub(crate) fn give_change_up(&mut self, cx: &mut Context) {
        if self.change.is_some_and(|change| change.step == Step::Wanted) {
            self.change = None;
            self.requorum(cx);
        }
    }

    /// The `I′` and `J′` that would be better than `I` and `J`.
    fn wish(&self, cx: &Context) -> Option<(Mask, Mask)> {
        match self.phase {
            Phase::Comparing(_) => match self.reconciled_in_sync(cx) {
                Some(in_sync) => Some((in_sync, self.joining)),
                None => self.wish_for_stand_in(cx),
            },
            Phase::Serving => self.wish_while_serving(cx),
            _ => None,
        }
    }

    /// Whether meta may be asked for the wanted change (rules 19 and 32).
    pub(crate) fn is_ready(&self, cx: &Context) -> bool {
        let Some(change) = self.change.filter(|change| change.step == Step::Wanted) else {
            return false;
        };
        // A recovery finds each configuration through members that have the one before (rule 64).
        let informed = self.informed.and(change.in_sync).len();
        if change.in_sync == self.in_sync {
            return informed > 0;
        }
        let needed = cx.settings.quorums.propose(change.in_sync.len());
        if informed < needed || !self.is_left_alive(cx, change) {
            return false;
        }
        if !self.finders(cx).minus(change.in_sync).is_empty() {
            return false;
        }
        if self.phase.is_comparing() {
            let stands_in = self.level(cx).is_some_and(|level| {
                let joiners = change.in_sync.minus(self.in_sync);
                level.len() + joiners.iter().filter(|slot| self.is_equal_joiner(cx, *slot)).count() >= needed
            });
            // These members have all that was compared. Early writes may still be on their way to them.
            let mut acknowledged = self.io.writes.values().filter(|write| write.acknowledged);
            let has_writes = acknowledged.all(|write| change.in_sync.minus(write.pending).len() >= needed);
            return has_writes && (stands_in || self.reconciled_in_sync(cx) == Some(change.in_sync));
        }
        let sound: Mask = change
            .in_sync
            .iter()
            .filter(|slot| self.replicas[*slot].is_complete())
            .collect();
        let mut acknowledged = self.io.writes.values().filter(|write| write.acknowledged);
        sound.len() >= needed && acknowledged.all(|write| write.durable.and(sound).len() >= needed)
    }

    /// Whether enough of the members that an ejection leaves have answered since it was wanted (rule 32). One of them
    /// may have been lost unnoticed. Without it the group could not be served any more, not even when the ejected
    /// member comes back.
    fn is_left_alive(&self, cx: &Context, change: Change) -> bool {
        if change.in_sync.len() > self.in_sync.len() {
            return true;
        }
        let confirmed = |slot: &Slot| cx.members[self.replicas[*slot].member].confirmed >= Some(change.since);
        change.in_sync.iter().filter(confirmed).count() >= cx.settings.quorums.in_sync_min()
    }

    /// Asks the members that an ejection leaves for a sign of life, if it is still missing.
    pub(crate) fn ask_left(&mut self, cx: &mut Context) {
        let Some(change) = self.change else {
            return;
        };
        if self.is_left_alive(cx, change) {
            return;
        }
        for slot in change.in_sync.iter() {
            let m = self.replicas[slot].member;
            let member = &cx.members[m];
            if member.sealed && member.confirming.is_none() && member.confirmed < Some(change.since) {
                cx.confirm(m);
            }
        }
    }

    fn devices_at(&self, cx: &Context, slots: Mask) -> Vec<DeviceId> {
        let member = |slot: Slot| cx.members[self.replicas[slot].member].device;
        slots.iter().map(member).collect()
    }

    /// Whether another configuration is wanted, or was asked for.
    pub(crate) fn is_changing(&self) -> bool {
        self.change.is_some()
    }

    /// How far the change is, if there is one.
    pub(crate) fn change_step(&self) -> Option<Step> {
        self.change.map(|change| change.step)
    }

    /// The change that meta is asked for now.
    pub(crate) fn propose(&mut self, cx: &Context) -> ConfigChange {
        let change = self.change.as_mut().expect("the caller looked");
        change.step = Step::Asked;
        let change = *change;
        // Rule 20, whatever led here.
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

    /// Meta was asked for the change, and the outcome is unknown.
    pub(crate) fn outcome_unknown(&mut self) {
        // A group that awaits the next attachment has dropped its change.
        if !self.awaits_renewal {
            self.change.as_mut().expect("it was asked for").step = Step::Unknown;
        }
    }

    /// Meta has told the configuration.
    pub(crate) fn config_told(&mut self, cx: &mut Context, config: GroupConfig) {
        if self.is_replaced_by(&config) {
            self.adopt(cx, config);
        }
    }

    /// Meta has answered: what waited for that may go on.
    pub(crate) fn meta_answered(&mut self, cx: &mut Context) {
        self.reconsider(cx);
        if self.phase.is_comparing() {
            self.touch(cx);
        }
    }

    /// Meta has decided about the change.
    pub(crate) fn change_answered(&mut self, cx: &mut Context, outcome: ChangeOutcome) {
        match outcome {
            ChangeOutcome::Committed(config) => {
                // Meta defers an admission until the devices have confirmed it (rule T3).
                if (&config.in_sync, &config.joining) == (&self.config.in_sync, &self.config.joining) {
                    self.change_paused = cx.now + cx.limits.meta_retry_max / 2;
                }
                self.adopt(cx, config);
            }
            ChangeOutcome::Refused { config, words } => {
                let notice = Notice::ChangeRefused {
                    group: self.index,
                    words,
                };
                cx.notice(notice);
                if self.is_replaced_by(&config) {
                    return self.adopt(cx, config);
                }
                self.change = None;
                self.change_paused = cx.now + cx.limits.meta_retry_max;
                self.requorum(cx);
                self.update_phase(cx);
            }
        }
    }

    /// A configuration is committed, and counts from now on.
    fn adopt(&mut self, cx: &mut Context, config: GroupConfig) {
        if !self.can_adopt(cx, &config) {
            return self.await_renewal(cx);
        }
        for device in config.named() {
            self.place_device(cx, device, &config);
        }
        let members = config.in_sync.iter().chain(&config.joining);
        for device in members {
            let mut known = self.replicas.values().map(|replica| cx.members[replica.member].device);
            let placed = known.any(|known| known == *device);
            assert!(placed, "group {}: no slot is left for member {device}", self.index);
        }
        let at = |devices: &[DeviceId]| -> Mask {
            self.slots(|replica| devices.contains(&cx.members[replica.member].device))
        };
        let (in_sync, joining) = (at(&config.in_sync), at(&config.joining));
        let (was_in_sync, was_writers) = (self.in_sync, self.writers());
        self.change = None;
        self.config = config;
        self.queue_early_reads();
        if !cx.limits.answer_without_config() {
            // First of all: a member that leaves may end writes and reads.
            self.forget_informed();
        }
        self.set_members(cx, in_sync, joining);
        self.ignored = self.ignored.and(in_sync);
        let writers = self.writers();
        for slot in was_writers.minus(writers).iter() {
            self.leave(cx, slot);
        }
        for slot in writers.minus(was_writers).iter() {
            self.enter(cx, slot);
        }
        for slot in in_sync.minus(was_in_sync).iter() {
            let replica = &mut self.replicas[slot];
            replica.role = Role::InSync;
            replica.health.admitted_at = Some(cx.now);
            match replica.is_complete() {
                true => replica.trust(),
                false => replica.has_forgotten |= replica.stale,
            }
        }
        for slot in writers.iter() {
            self.join(cx, slot);
        }
        self.tell_config(cx);
        if let Some(reconcile) = self.phase.comparison()
            && !reconcile.participants().minus(in_sync).is_empty()
        {
            self.reconcile_lost(cx);
        }
        self.requorum(cx);
        self.update_phase(cx);
        self.touch(cx);
        self.watch(cx);
    }

    /// Gives a device a slot, and adds a new device to the attachment. `config` is the group's configuration, or the
    /// next one. When all slots are taken, one of a device that `config` does not name is given away. Only a stale
    /// device may get none.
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
                replica.role == Role::Out && !config.names(cx.members[replica.member].device)
            };
            let Some(slot) = self.replicas.keys().find(is_free) else {
                return;
            };
            self.check_unused(slot);
            let former = std::mem::replace(&mut self.replicas[slot], replica).member;
            cx.members[former].groups.retain(|part| *part != (self.index, slot));
            slot
        };
        cx.members[m].groups.push((self.index, slot));
    }

    /// Checks that nothing refers to a slot before it is given to another device.
    fn check_unused(&self, slot: Slot) {
        assert!(
            !self.writers().or(self.vouchers()).contains(slot),
            "the slot of a member is not free"
        );
        let open = |write: &WriteState| {
            let parts = [write.pending, write.owed, write.durable, write.refused, write.doubtful];
            parts.iter().any(|part| part.contains(slot))
        };
        assert!(!self.io.writes.values().any(open), "no write names the slot");
    }

    /// These are the members from now on.
    pub(super) fn set_members(&mut self, cx: &mut Context, in_sync: Mask, joining: Mask) {
        for slot in self.joining.iter() {
            cx.members[self.replicas[slot].member].joining -= 1;
        }
        for slot in joining.iter() {
            cx.members[self.replicas[slot].member].joining += 1;
        }
        (self.in_sync, self.joining) = (in_sync, joining);
    }

    /// A device is no member any more: its answers are not awaited, and what was known of it is forgotten (rule 23).
    fn leave(&mut self, cx: &mut Context, slot: Slot) {
        self.give_up_fetches_from(slot);
        for ask in cx.requests.forget_member(self.index, slot) {
            self.request_lost(cx, slot, ask, ReadFailure::Lost);
        }
        for write in self.io.writes.values_mut() {
            write.left_with |= [write.pending, write.durable, write.doubtful]
                .iter()
                .any(|mask| mask.contains(slot));
            for mask in [
                &mut write.pending,
                &mut write.owed,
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
            // Its slot may be another device's when the comparison goes on.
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
        (health.troubled_since, health.well_since, health.admitted_at) = (None, None, None);
    }

    /// A device joins (rule 21): it gets every write from now on, and what it missed is compared and copied.
    fn enter(&mut self, cx: &mut Context, slot: Slot) {
        let role = if self.in_sync.contains(slot) {
            Role::InSync
        } else {
            Role::Joining
        };
        let replica = &mut self.replicas[slot];
        replica.reset(role, &cx.limits);
        replica.distrust();
        (replica.health.troubled_since, replica.health.well_since) = (None, None);
        let replica = &mut self.replicas[slot];
        for write in self.io.writes.values_mut() {
            if write.acknowledged {
                // Its data is dropped, and the member that this one is compared with may not have it yet.
                replica.dirty.insert(write.layer, write.range);
            } else {
                write.owed.insert(slot);
            }
        }
    }

    /// The quorums have changed: open writes and reads may end, or need other members.
    pub(super) fn requorum(&mut self, cx: &mut Context) {
        if cx.fenced.is_some() {
            return;
        }
        let writes: Vec<u64> = self.io.writes.keys().copied().collect();
        for seq in writes {
            self.end_if_done(cx, seq);
        }
        self.send_open_writes(cx);
        self.ask_idle_reads(cx);
        if !self.io.queued.is_empty() {
            self.touch(cx);
        }
    }

    fn tell_config(&mut self, cx: &mut Context) {
        let notice = Notice::Configured {
            group: self.index,
            epoch: self.config.epoch,
            in_sync: self.config.in_sync.clone(),
            joining: self.config.joining.clone(),
        };
        cx.notice(notice);
    }
}
