//! Keeps the leader's in-memory `Observations` consistent with the replicated state. Works on the differences between
//! two copies of the state, so the cost depends on the changes and not on the cluster's size.

use std::time::Duration;

use cairn_proto::ids::{DeviceId, GuestTurn, VolumeId};
use cairn_proto::time::Time;

use super::observations::Observations;
use crate::limits::REPAIR_PAUSE_MS;
use crate::state::model::{Device, DeviceState, State, Volume};
use crate::state::nodes::space::Fullness;

/// Returns the fields of `volume` that change when a client attaches or detaches it. The leader compares them to know
/// when to restart the timeout after which an unresponsive client counts as dead.
fn grant_of(volume: &Volume) -> impl Eq + use<> {
    let is_held = volume.holder.is_some();
    (
        volume.generation,
        is_held,
        volume.unclaimed,
        is_held || volume.replicas_equal,
    )
}

/// Returns the fields that identify the VM that currently owns the volume, or `None` if no VM does. When they change,
/// the timeout for declaring the VM dead restarts, because a new request for the volume shows that the VM is alive, and
/// a successor, such as a migrated VM, must get the full timeout after the previous VM leaves.
fn guest_of(volume: &Volume) -> Option<(GuestTurn, bool, bool)> {
    let guests = &volume.guests;
    guests
        .is_taken()
        .then(|| (guests.turn, guests.guest.is_some(), volume.is_guest_held()))
}

/// Returns whether the state of `device` allows copies to it.
fn accepts_copies(device: &Device) -> bool {
    device.state == DeviceState::Active && device.fullness() < Fullness::Full
}

impl Observations {
    /// Updates the leader's in-memory observations from the changes to `state` since the last call. Records the time at
    /// which each volume was newly attached or detached. Drops reports from clients that had a volume attached earlier,
    /// and entries for volumes, devices and nodes that no longer exist.
    pub(crate) fn follow(&mut self, state: &State, now: Time) {
        let (old, since) = self.followed.take().unwrap_or_else(|| (state.clone(), now));
        self.followed = Some((state.clone(), since));
        // A volume may have been created, reported and deleted between two calls.
        for id in std::mem::take(&mut self.unfollowed) {
            self.follow_volume(id, state);
        }
        for (id, old, new) in state.volumes().changes_since(old.volumes()) {
            if new.is_none_or(|new| new.is_at_rest() && !new.unclaimed) {
                self.grants.remove(id);
            } else if old.map(grant_of) != new.map(grant_of) {
                self.grants.insert(*id, now);
            }
            let guest = new.and_then(guest_of);
            if guest.is_none() {
                self.guests.remove(id);
            } else if old.and_then(guest_of) != guest {
                self.guests.insert(*id, now);
            }
            self.follow_volume(*id, state);
        }
        for (id, old, new) in state.groups().changes_since(old.groups()) {
            self.recheck_mark(id.volume, state);
            let has_left =
                |device: &&DeviceId| new.is_none_or(|new| new.listed_devices().all(|named| named != *device));
            for device in old.into_iter().flat_map(|old| old.listed_devices()).filter(has_left) {
                *self.removal_counts.entry(*device).or_default() += 1;
                self.note_replaced(state, *id, *device);
            }
            let is_added = |device| old.is_some_and(|old| old.listed_devices().all(|listed| listed != device));
            if new.is_some_and(|new| new.listed_devices().any(is_added)) {
                self.shorten_backoff(id.volume);
            }
        }
        self.follow_devices(&old, state);
        self.follow_late(state, now);
        self.follow_rejecting_survivors(state, now);
        if state.self_checks_enabled() {
            self.check_marks(state);
            for (id, known) in &self.attachments {
                assert_eq!(
                    state.generation_of(*id),
                    Some(known.report.generation),
                    "an old report of volume {id} is kept"
                );
            }
        }
    }

    /// Cuts the backoff of the stalled repair of volume `id` to its first step, because the cause may have gone. The
    /// first step remains, because the leader itself replaces the spare of a stalled copy, and would otherwise retry
    /// without a pause.
    fn shorten_backoff(&mut self, id: VolumeId) {
        if let Some((until, pause)) = self.paused.get_mut(&id) {
            let first = Duration::from_millis(REPAIR_PAUSE_MS.0);
            let began = until.saturating_since(Time::ZERO).saturating_sub(*pause);
            (*until, *pause) = (Time::ZERO + began + first, first);
        }
    }

    fn follow_volume(&mut self, id: VolumeId, state: &State) {
        self.visits += 1;
        let generation = state.volumes().get(&id).map(|volume| volume.generation);
        if self
            .attachment(id)
            .is_some_and(|report| Some(report.generation) != generation)
        {
            self.forget_attachment(id);
        }
        self.recheck_mark(id, state);
        if generation.is_none() {
            self.held_until.remove(&id);
            self.paused.remove(&id);
            self.damage.remove(&id);
        }
    }

    fn follow_devices(&mut self, old: &State, state: &State) {
        let mut rekeyed = Vec::new();
        for (id, old, new) in state.devices().changes_since(old.devices()) {
            if new.is_none() {
                self.devices.remove(id);
                self.left.remove(id);
                self.awaiting_heartbeat.remove(id);
                self.removal_counts.remove(id);
            } else if old.map(|it| &it.principal) != new.map(|it| &it.principal) {
                rekeyed.push(id);
            }
            if old.is_some_and(|old| !accepts_copies(old)) && new.is_some_and(accepts_copies) {
                state
                    .groups_on(id)
                    .iter()
                    .for_each(|it| self.shorten_backoff(it.volume));
            }
        }
        for (name, old, new) in state.principals.changes_since(&old.principals) {
            if new.is_some_and(|new| new.old_key.is_some() && old.is_none_or(|old| old.keys().ne(new.keys()))) {
                rekeyed.extend(state.lookup().devices_by_principal.of(name));
            }
        }
        for group in rekeyed.into_iter().flat_map(|device| state.groups_on(device)) {
            self.unmark(group.volume);
        }
        for (id, ..) in state
            .nodes()
            .changes_since(old.nodes())
            .filter(|(.., new)| new.is_none())
        {
            self.nodes.remove(id);
            self.shutdowns.remove(id);
            self.held.remove(id);
            self.record_damaged(*id, [], state);
        }
    }

    /// Whether the next call to [`follow`](Self::follow) will detect changes to volume `id`, because the saved copy of
    /// the state contains it.
    pub(super) fn follows(&self, id: VolumeId) -> bool {
        self.followed
            .as_ref()
            .is_some_and(|(state, _)| state.volumes().contains_key(&id))
    }

    /// Returns the time at which this leader first saw that the volume was last attached or detached. The timeout for
    /// declaring its client dead runs from then. `None` if `follow` has not processed that change yet.
    pub(super) fn known_since(&self, id: VolumeId, volume: &Volume) -> Option<Time> {
        let (followed, since) = self.followed.as_ref()?;
        (grant_of(followed.volumes().get(&id)?) == grant_of(volume)).then(|| *self.grants.get(&id).unwrap_or(since))
    }

    /// Returns the time at which this leader first saw the latest change in which VM owns the volume. The timeout for
    /// declaring that VM dead runs from then. `None` if `follow` has not processed that change yet.
    pub(super) fn guest_known_since(&self, id: VolumeId, volume: &Volume) -> Option<Time> {
        let (followed, since) = self.followed.as_ref()?;
        (guest_of(followed.volumes().get(&id)?) == guest_of(volume)).then(|| *self.guests.get(&id).unwrap_or(since))
    }

    /// Returns how many times `device` has been removed from a group. After each removal it may have a replica to drop.
    pub(crate) fn removal_count(&self, device: &DeviceId) -> u64 {
        self.removal_counts.get(device).copied().unwrap_or(0)
    }
}
