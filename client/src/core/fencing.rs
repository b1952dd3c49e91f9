//! Connects each volume's [gate](crate::fencing), which decides which guest may use the volume, to the volume's
//! attachment.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cairn_proto::guests::{ClaimKind, Ruling, Verdict};
use cairn_proto::ids::{ClaimNumber, Family, Generation, GuestName, GuestTurn, VolumeId};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;
use cairn_proto::timers::Timers;

use super::ClientCore;
use super::api::{Action, GroupPhase, MetaCall, MetaError, VolumeHandle};
use super::phase::Phase;
use crate::fencing::Gate;
use crate::fencing::api::{
    Arrival, ClaimMode, Effect, GuestAction, GuestEvent, PathEvent, PlugPolicy, RequiredAccess, SessionId,
    TakeoverState,
};
use crate::volume::api::{OpId, VolumeError, VolumeOp};

/// A guest's operation, with the time at which the guest has submitted it.
pub(super) type Request = (VolumeHandle, OpId, VolumeOp, Time);

/// The per-volume fencing state machines (`Gate`), each of which decides which VM or tool may use its volume. One is
/// kept after its volume is closed, until the metadata servers have been notified that the last user has shut down.
#[derive(Default)]
pub(super) struct Gates {
    by_id: BTreeMap<VolumeId, Entry>,
    /// Volumes whose fencing state machine has received input since it was last polled for output.
    touched: BTreeSet<VolumeId>,
    pub(super) timers: Timers<VolumeId>,
    /// First request number for a newly created fencing state machine, which numbers its ownership requests to the
    /// metadata servers. Higher than all numbers used by earlier, dropped state machines, so that numbers never repeat.
    next_claim: ClaimNumber,
}

struct Entry {
    gate: Gate<Request>,
    /// Handle of the open volume to which the VMs or tools that use this volume submit their I/O; `None` until one of
    /// them has supplied a handle.
    handle: Option<VolumeHandle>,
    /// Closed volumes whose `Action::Closed` is deferred, so that the process does not exit before it has notified the
    /// metadata servers that the guest has shut down.
    closed: Vec<VolumeHandle>,
    /// The metadata servers' grant of the volume to a new VM, withheld until this client has fetched the updated volume
    /// record that names that VM. Devices store the record, so the change of owner then survives a loss of the
    /// metadata.
    deferred_ruling: Option<(VolumeHandle, Ruling)>,
}

impl Gates {
    /// Returns whether volume `id` was granted to this client for remote hosts.
    pub(super) fn serves_initiators(&self, id: VolumeId) -> bool {
        self.by_id.get(&id).is_some_and(|entry| entry.gate.serves_initiators())
    }

    /// Iterates over the volumes on which operations are waiting for the decision whether their guest may use the
    /// volume. Yields each volume's id and the time at which the wait began.
    pub(super) fn waiting(&self) -> impl Iterator<Item = (VolumeId, Time)> {
        let gates = self.by_id.iter();
        gates.filter_map(|(id, entry)| Some((*id, entry.gate.waits_since()?)))
    }

    /// Records that a group of volume `id` has left the phase of sealing, for which the gate may be waiting.
    pub(super) fn group_sealed(&mut self, id: VolumeId) {
        if self.by_id.get(&id).is_some_and(|entry| entry.gate.awaits_seal()) {
            self.touched.insert(id);
        }
    }

    pub(super) fn is_orphaned(&self, id: VolumeId, session: SessionId) -> bool {
        self.by_id[&id].gate.is_orphaned(session)
    }

    /// Returns the value of volume `id`'s counter of ownership changes under which a host block device is using the
    /// volume; see [`Gate::device_turn`]. `None` if no block device is using it, or if the volume is in use through a
    /// handle other than `handle`.
    pub(super) fn device_turn(&self, id: VolumeId, handle: VolumeHandle) -> Option<GuestTurn> {
        self.by_id
            .get(&id)
            .filter(|entry| entry.handle == Some(handle))?
            .gate
            .device_turn()
    }

    /// Records that a write of `session` to volume `id` has completed. Writes are tracked because a VM that takes over
    /// the volume is served only after the previous owner's writes have completed.
    pub(super) fn written(&mut self, now: Time, id: VolumeId, session: SessionId) {
        let entry = self.by_id.get_mut(&id).expect("a gate outlives its writes");
        entry.gate.set_time(now);
        if entry.gate.written(session) {
            self.touched.insert(id);
        }
    }
}

impl ClientCore {
    /// Returns the state that a new export process needs to continue serving the guest session `session` on volume
    /// `id`; see [`Gate::takeover_state`].
    pub(crate) fn takeover_state(&self, id: VolumeId, session: SessionId) -> Option<TakeoverState> {
        self.gates.by_id[&id].gate.takeover_state(session)
    }

    pub(super) fn guest_event(&mut self, id: VolumeId, mut event: GuestEvent) {
        if let GuestEvent::Left { session, .. }
        | GuestEvent::Stopped { session, .. }
        | GuestEvent::TransferredOut(session) = &event
        {
            self.hiding_no_space.remove(&(id, *session));
        }
        let planted = self.config.limits.replication.planted;
        match &mut event {
            GuestEvent::Arrived(_, arrival) if planted.is(Planted::NameOfRun) => {
                arrival.guest.name = GuestName::of_id(&format!("{} {}", arrival.guest.name, self.config.client));
            }
            GuestEvent::Arrived(_, arrival) if planted.is(Planted::HandoverIgnored) => arrival.rings = None,
            GuestEvent::Left { clean_exit, .. } => *clean_exit |= planted.is(Planted::ReleaseIsGoodbye),
            _ => {}
        }
        let entry = self.gates.by_id.entry(id).or_insert_with(|| Entry {
            gate: Gate::new(self.config.client, self.gates.next_claim).with_planted(planted),
            handle: None,
            closed: Vec::new(),
            deferred_ruling: None,
        });
        // The descriptor records the guests' names, so it must be stored first (rule 63). Otherwise: (1) B takes the
        // disk from A, and writes. (2) The metadata is lost. (3) The devices still name A, so A gets the disk back.
        if let GuestEvent::Ruling(Ok(ruling)) = &event
            && matches!(ruling.verdict, Verdict::Granted | Verdict::ReadAlongside)
            && let Some(handle) = entry.handle.filter(|_| ruling.held.is_some())
            && let Some(attachment) = self.volumes.get_mut(&handle).and_then(|volume| volume.attachment())
        {
            // A refresh in flight may have been processed before the claim, so issue a new one.
            let refresh = &mut attachment.refresh;
            (refresh.request, refresh.is_wanted, refresh.requested_at) = (None, true, None);
            entry.deferred_ruling = Some((handle, ruling.clone()));
            return;
        }
        let denied = match event {
            GuestEvent::Path(PathEvent::ConfirmationAwaited(name)) => Some(name),
            _ => None,
        };
        entry.gate.handle(self.now, event);
        if let Some(name) = denied
            && self.has_sealed(id)
        {
            self.entry(id).gate.confirm_denial(name);
        }
        self.gates.touched.insert(id);
    }

    /// Returns whether the attachment behind the gate of volume `id` has fenced all former holders, in all groups.
    fn has_sealed(&mut self, id: VolumeId) -> bool {
        let handle = self.entry(id).handle;
        let volume = handle.and_then(|handle| self.volumes.get_mut(&handle));
        let is_sealed = |phase| !matches!(phase, GroupPhase::Sealing | GroupPhase::Fenced);
        volume
            .and_then(|volume| volume.coordinator())
            .is_some_and(|it| it.status().iter().all(|group| is_sealed(group.phase)))
    }

    /// Returns the next effect of the gate of volume `id`, after notifying the gate of a seal that it waits for.
    fn poll_gate(&mut self, id: VolumeId) -> Option<Effect<Request>> {
        if self.entry(id).gate.awaits_seal() && self.has_sealed(id) {
            let now = self.now;
            self.entry(id).gate.set_time(now);
            self.entry(id).gate.sealed();
        }
        self.entry(id).gate.poll_effect()
    }

    pub(super) fn handle_plugged(&mut self, handle: VolumeHandle, session: SessionId, mut arrival: Arrival) {
        let planted = self.config.limits.replication.planted;
        if planted.is(Planted::DeviceTakesAtOnce) && arrival.mode == ClaimMode::Device(PlugPolicy::New) {
            arrival.mode = ClaimMode::Device(PlugPolicy::Forced);
        } else if planted.is(Planted::FamilyIgnored) {
            arrival.guest.family = Some(Family::default());
        }
        let volume = &self.volumes[&handle];
        let error = match &volume.phase {
            Phase::Gone(why) => Some(VolumeError::Gone(why.clone())),
            Phase::Fenced => Some(VolumeError::Fenced),
            _ => None,
        };
        let id = volume.description.id;
        self.hiding_no_space.insert((id, session));
        self.guest_event(id, GuestEvent::Arrived(session, arrival));
        self.entry(id).handle = Some(handle);
        if let Some(error) = error {
            self.entry(id).gate.fail(&error);
        }
    }

    /// Requests write access again for a volume that backs a host block device and has been fenced, unless the metadata
    /// servers have just refused such a request. Returns whether it did. *Why:* (1) A host is partitioned for two
    /// minutes. (2) A background repair takes over the volume. (3) The host returns. Its pending writes would fail and
    /// its file system would turn read-only, although no other VM or host has used the disk.
    pub(super) fn attach_again_for_device(&mut self, handle: VolumeHandle) -> bool {
        let volume = &self.volumes[&handle];
        let is_refused = matches!(&volume.phase, Phase::Attaching(attaching) if attaching.call.turn().is_some());
        let Some(turn) = self
            .gates
            .device_turn(volume.description.id, handle)
            .filter(|_| !is_refused)
        else {
            return false;
        };
        self.attach_for_guest(handle, turn, None);
        true
    }

    /// Delivers the metadata servers' grant of the volume to a new VM, if it was withheld until the updated volume
    /// record naming that VM was fetched. If that fetch failed (`is_described` is false), delivers an error instead, so
    /// that the ownership request is retried.
    pub(super) fn release_ruling(&mut self, handle: VolumeHandle, is_described: bool) {
        let id = self.volumes[&handle].description.id;
        if let Some(entry) = self.gates.by_id.get_mut(&id)
            && let Some((_, ruling)) = entry.deferred_ruling.take_if(|(waiting, _)| *waiting == handle)
        {
            let missing = || MetaError::Unreachable("the volume's metadata has not been received yet".to_string());
            entry.gate.handle(
                self.now,
                GuestEvent::Ruling(is_described.then_some(ruling).ok_or_else(missing)),
            );
            self.gates.touched.insert(id);
        }
    }

    /// Starts, queues or rejects an I/O operation of `session`, depending on whether that session's VM or tool
    /// currently owns the volume.
    pub(super) fn request(&mut self, session: SessionId, (handle, op, request, since): Request, is_probe: bool) {
        let volume = self
            .volumes
            .get(&handle)
            .filter(|volume| volume.description.kind.snapshot().is_none());
        let Some(volume) = volume.filter(|volume| volume.closing.is_none() && !matches!(volume.phase, Phase::Gone(_)))
        else {
            // The operation either fails with the volume's error, or reads a snapshot, which has no gate.
            return self.submit((handle, op, request, since), is_probe);
        };
        // An invalid or empty operation must not take the disk from another guest.
        let need = match volume.layer.has_work(&request) {
            true => RequiredAccess::of(&request, is_probe),
            false => RequiredAccess::Nothing,
        };
        let id = volume.description.id;
        let entry = self
            .gates
            .by_id
            .get_mut(&id)
            .expect("a session arrives before it submits");
        entry.handle = Some(handle);
        match entry.gate.submit(self.now, session, need, (handle, op, request, since)) {
            Some(request) => self.start_request(session, need, request),
            None => {
                self.gates.touched.insert(id);
                self.waits.watch(self.now);
            }
        }
    }

    fn start_request(&mut self, session: SessionId, need: RequiredAccess, (handle, op, request, since): Request) {
        if need == RequiredAccess::Write {
            let volume = self.volumes.get_mut(&handle).expect("the volume of a session is open");
            volume.guest_writes.insert(op, session);
        }
        self.submit((handle, op, request, since), need == RequiredAccess::Nothing);
    }

    /// Calls `notify` on the fencing state machine that decides which VM or tool may use the volume. Returns false,
    /// without calling it, if no VM or tool uses the volume through `handle`.
    pub(super) fn notify_gate(&mut self, handle: VolumeHandle, notify: impl FnOnce(&mut Gate<Request>)) -> bool {
        let id = self.volumes[&handle].description.id;
        let Some(entry) = self
            .gates
            .by_id
            .get_mut(&id)
            .filter(|entry| entry.handle == Some(handle))
        else {
            return false;
        };
        entry.gate.set_time(self.now);
        notify(&mut entry.gate);
        self.gates.touched.insert(id);
        true
    }

    /// Emits `Action::Closed` for a volume. Defers the action while a request about the volume's guest is in flight to
    /// the metadata servers, so that the process does not exit before that request completes.
    pub(super) fn report_closed(&mut self, id: VolumeId, volume: VolumeHandle) {
        match self.gates.by_id.get_mut(&id).filter(|entry| entry.gate.is_claiming()) {
            Some(entry) => entry.closed.push(volume),
            None => self.actions.push_back(Action::Closed { volume }),
        }
    }

    pub(super) fn gates_due(&mut self) {
        while let Some(id) = self.gates.timers.pop_due(self.now) {
            let now = self.now;
            self.entry(id).gate.handle_timeout(now);
            self.gates.touched.insert(id);
        }
    }

    /// Polls each volume's fencing state machine that has received input, and executes its outputs, such as starting or
    /// failing I/O operations.
    #[inline]
    pub(super) fn run_gates(&mut self) {
        // This is called often, and the set is nearly always empty.
        if !self.gates.touched.is_empty() {
            self.run_touched_gates();
        }
    }

    #[cold]
    fn run_touched_gates(&mut self) {
        while let Some(id) = self.gates.touched.pop_first() {
            while let Some(effect) = self.poll_gate(id) {
                self.apply_gate_effect(id, effect);
            }
            self.drain_orphaned_writes(id);
            let gates = &mut self.gates;
            gates.touched.remove(&id);
            let entry = gates.by_id.get_mut(&id).expect("a touched gate exists");
            gates.timers.update(id, entry.gate.poll_timeout());
            if !entry.gate.is_claiming() {
                self.actions
                    .extend(entry.closed.drain(..).map(|volume| Action::Closed { volume }));
            }
            if let Some(next_claim) = entry.gate.finished() {
                gates.next_claim = gates.next_claim.max(next_claim);
                gates.by_id.remove(&id);
            }
        }
    }

    /// Exempts the queued writes of a guest that has lost the disk from the rate limits, because the next guest waits
    /// for them (rule Q5).
    fn drain_orphaned_writes(&mut self, id: VolumeId) {
        let entry = &self.gates.by_id[&id];
        if let Some(handle) = entry.handle
            && let Some(volume) = self.volumes.get_mut(&handle)
            && volume.layer.throttled_until().is_some()
            && volume
                .guest_writes
                .values()
                .any(|session| entry.gate.is_orphaned(*session))
            && volume.layer.waive_limits(self.now, entry.gate.orphan_waiver())
        {
            self.waits.watch(self.now);
            self.touched.insert(handle);
        }
    }

    fn apply_gate_effect(&mut self, id: VolumeId, mut effect: Effect<Request>) {
        if self.config.limits.replication.planted.is(Planted::FollowerTakesEarly)
            && let Effect::Driver(GuestAction::Claim(claim, _)) = &mut effect
            && claim.kind == ClaimKind::Resume
        {
            claim.kind = ClaimKind::Follow;
        }
        let handle = self.entry(id).handle;
        let handle = || handle.expect("a guest has named its open volume");
        match effect {
            Effect::Start(session, need, (handle, op, request, since)) => {
                if need == RequiredAccess::Nothing
                    && !request.writes()
                    && let Some(volume) = self.volumes.get_mut(&handle)
                {
                    volume.guest_probes.insert(op, (request.clone(), since));
                }
                self.start_request(session, need, (handle, op, request, since));
            }
            Effect::Fail((volume, op, ..), error) => self.actions.push_back(Action::Reply {
                volume,
                op,
                result: Err(error),
            }),
            Effect::Attach { turn, held } => self.attach_for_guest(handle(), turn, held),
            Effect::Fence => self.reset_after_takeover(handle()),
            Effect::Driver(action) => self.actions.push_back(Action::Guest(id, Box::new(action))),
        }
    }

    fn attach_for_guest(&mut self, handle: VolumeHandle, turn: GuestTurn, held: Option<Generation>) {
        match &self.volumes[&handle].phase {
            Phase::Attached(attachment) if Some(attachment.coordinator.generation()) == held => {
                self.notify_gate(handle, Gate::attached);
            }
            _ => {
                self.leave_attachment(handle);
                let entry = self.gates.by_id.get(&self.volumes[&handle].description.id);
                let device = entry.and_then(|entry| entry.gate.owning_device());
                self.request_attach_with(handle, MetaCall::AttachFor(turn, device), VecDeque::new(), None);
            }
        }
    }

    /// Handles a takeover by another client: operations in flight fail, but the volume stays open for the next guest.
    pub(super) fn reset_after_takeover(&mut self, handle: VolumeHandle) {
        self.end_attachment(handle, Phase::Idle, &VolumeError::Fenced);
        let volume = self.volumes.get_mut(&handle).expect("the caller has it");
        volume.layer.reopen();
        volume.only_probes = true;
    }

    fn entry(&mut self, id: VolumeId) -> &mut Entry {
        self.gates.by_id.get_mut(&id).expect("the caller has it")
    }
}
