//! One attempt to snapshot a set of volumes at a single point in time. The attempt fails as soon as one of its volumes
//! is attached or released.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::ids::{Generation, GroupIndex, Layer, VolumeId};
use cairn_proto::planted::Planted;
use cairn_proto::tasks::{Reply, Step, TaskResponse};
use cairn_proto::time::Time;

use super::StepContext;
use crate::state::State;
use crate::state::command::{EndAttempt, NumberLayers, VolumeRef};
use crate::state::history::{ClosedHead, NewSnapshot};

#[derive(Debug)]
pub(super) struct Attempt {
    parts: Vec<Part>,
    phase: Phase,
    /// Time at which the instruction for the current step of the snapshot is resent to the clients that have not
    /// responded.
    repeat_at: Time,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// First phase of a multi-volume snapshot: the clients that will have to pause writes confirm that they are alive,
    /// so that none of them pauses while waiting for a dead one.
    Preparing,
    Closing,
    Resuming,
}

/// One volume's part in a snapshot attempt, with the volume's state at the start of the attempt.
#[derive(Debug)]
struct Part {
    volume: VolumeId,
    name: String,
    generation: Generation,
    head: Layer,
    is_held: bool,
    size_bytes: u64,
    hold: Option<Duration>,
    number: Option<Layer>,
    /// The furthest stage of this snapshot attempt that the client writing the volume has reported. Responses may
    /// arrive out of order, so an earlier stage never replaces it.
    reply: Option<Reply>,
}

/// The result of advancing a snapshot attempt: the action that the job which owns the attempt must take next.
pub(super) enum NextStep {
    Wait,
    Number(NumberLayers),
    Commit(Vec<NewSnapshot>),
    /// One of the volumes was attached or detached, or its client has abandoned the snapshot attempt, so a new attempt
    /// is needed.
    Restart,
    /// A client resumed writes before it was told to, so the snapshots would not be of a single point in time.
    ResumedEarly,
    GroupBlocked(VolumeId, GroupIndex),
}

impl Attempt {
    /// Starts an attempt to snapshot the volumes in `names` at one point in time, pausing writes for at most `hold`.
    /// Each volume must be attached by a client, or be detached with all its replicas known to be identical.
    pub(super) fn new(state: &State, names: &[(VolumeId, String)], hold: Duration) -> Attempt {
        // Only guests write. With just one, its cut defines the point in time, so no pause is needed.
        let guests = names
            .iter()
            .filter(|(id, _)| state.volumes()[id].is_held_for_guest())
            .count();
        let part = |(id, name): &(VolumeId, String)| {
            let volume = &state.volumes()[id];
            Part {
                volume: *id,
                name: name.clone(),
                generation: volume.generation,
                head: volume.layer,
                is_held: volume.holder.is_some(),
                size_bytes: volume.size_bytes,
                hold: (guests > 1 && volume.is_held_for_guest()).then_some(hold),
                number: None,
                reply: None,
            }
        };
        Attempt {
            parts: names.iter().map(part).collect(),
            phase: Phase::Preparing,
            repeat_at: Time::ZERO,
        }
    }

    pub(super) fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.parts.iter().map(|part| part.volume)
    }

    /// Returns a volume whose attached client has not yet responded in the current phase of the snapshot attempt, or
    /// `None` if all have.
    pub(super) fn awaited(&self) -> Option<VolumeId> {
        self.parts
            .iter()
            .find(|part| part.step(self.phase).is_some())
            .map(|part| part.volume)
    }

    pub(super) fn set_layer_numbers(&mut self, numbers: &BTreeMap<VolumeId, Layer>) {
        for part in &mut self.parts {
            part.number = numbers.get(&part.volume).copied();
        }
        (self.phase, self.repeat_at) = (Phase::Closing, Time::ZERO);
    }

    pub(super) fn handle_response(&mut self, response: &TaskResponse) {
        let is_prepare_reply = matches!(response.reply, Reply::Prepared | Reply::Aborted { group: Some(_) });
        let is_meant = |part: &&mut Part| {
            (part.volume, part.generation) == (response.volume, response.generation)
                && part.number.map_or(is_prepare_reply, |number| number == response.number)
        };
        if let Some(part) = self.parts.iter_mut().find(is_meant)
            && part.reply.map(rank) < Some(rank(response.reply))
        {
            part.reply = Some(response.reply);
        }
    }

    pub(super) fn step(&mut self, turn: &mut StepContext<'_>) -> NextStep {
        if let Some(failure) = self.parts.iter().find_map(|part| part.failure(turn.state)) {
            return failure;
        }
        if self.phase == Phase::Preparing && self.awaited().is_none() {
            let held = self.parts.iter().filter(|part| part.is_held);
            let volumes = Vec::from_iter(held.map(|part| (part.volume, part.generation)));
            match reused_numbers(turn, &volumes) {
                Some(numbers) => self.set_layer_numbers(&numbers),
                None if volumes.is_empty() => self.phase = Phase::Closing,
                None => return NextStep::Number(NumberLayers { volumes }),
            }
        }
        let has_closed = |part: &Part| part.hold.is_none() || part.step(Phase::Closing).is_none();
        let is_early = turn.observations.planted.is(Planted::GoOnEarly) && self.parts.iter().any(has_closed);
        if self.phase == Phase::Closing && (self.parts.iter().all(has_closed) || is_early) {
            (self.phase, self.repeat_at) = (Phase::Resuming, Time::ZERO);
        }
        if self.phase == Phase::Resuming && self.awaited().is_none() {
            return NextStep::Commit(self.parts.iter().map(Part::snapshot).collect());
        }
        if self.repeat_at <= turn.now {
            self.repeat_at = turn.next_resend();
            for part in &self.parts {
                if let Some(step) = part.step(self.phase) {
                    turn.send_task(part.volume, step);
                    // This assigns a repair worker only if the holder counts as dead.
                    turn.observations.request_holder(part.volume, turn.now);
                }
            }
        }
        NextStep::Wait
    }

    /// Aborts the snapshot attempt by proposing `EndAttempt` for its volumes, so that their clients abandon it now
    /// instead of at their timeout.
    pub(super) fn end(self, turn: &mut StepContext<'_>) {
        for part in self.parts {
            if let Some(number) = part.number.filter(|_| part.is_current(turn.state)) {
                turn.propose(
                    None,
                    EndAttempt {
                        volume: VolumeRef::Id(part.volume),
                        generation: part.generation,
                        number,
                    },
                );
            }
        }
    }
}

impl Part {
    /// Returns the step that the client writing this volume has yet to complete in `phase` of the snapshot attempt, if
    /// any.
    fn step(&self, phase: Phase) -> Option<Step> {
        match (phase, self.reply) {
            _ if !self.is_held => None,
            (Phase::Preparing, None) if self.hold.is_some() => Some(Step::Prepare),
            (Phase::Preparing, _) | (_, Some(Reply::Ready { .. })) | (Phase::Closing, Some(Reply::Closed)) => None,
            (Phase::Resuming, Some(Reply::Closed)) => Some(Step::Resume),
            _ => Some(Step::Close { hold: self.hold }),
        }
    }

    fn is_current(&self, state: &State) -> bool {
        state.volumes().get(&self.volume).is_some_and(|volume| {
            (volume.generation, volume.holder.is_some()) == (self.generation, self.is_held)
                && self.number.is_none_or(|number| number == volume.history.last_number)
        })
    }

    fn failure(&self, state: &State) -> Option<NextStep> {
        match self.reply {
            _ if !self.is_current(state) => Some(NextStep::Restart),
            Some(Reply::HoldExpired) => Some(NextStep::ResumedEarly),
            Some(Reply::Aborted { group }) => {
                Some(group.map_or(NextStep::Restart, |group| NextStep::GroupBlocked(self.volume, group)))
            }
            _ => None,
        }
    }

    fn snapshot(&self) -> NewSnapshot {
        let closed = match (self.number, self.reply) {
            // The volume may have grown before the request without the holder knowing yet.
            (Some(number), Some(Reply::Ready { cut, size_bytes })) => Some(ClosedHead {
                number,
                cut,
                size_bytes: size_bytes.max(self.size_bytes),
            }),
            _ => None,
        };
        assert_eq!(closed.is_some(), self.is_held, "{self:?} is not ready");
        NewSnapshot {
            volume: self.volume,
            name: self.name.clone(),
            generation: self.generation,
            head: self.head,
            closed,
        }
    }
}

/// Returns a rank that orders a client's responses by how far the snapshot attempt has progressed, because they may
/// arrive out of order.
fn rank(reply: Reply) -> u8 {
    match reply {
        Reply::Prepared => 0,
        Reply::Closed => 1,
        Reply::Ready { .. } => 2,
        Reply::HoldExpired | Reply::Aborted { .. } => 3,
    }
}

/// Implements a deliberately injected bug for tests: returns the snapshot numbers of an earlier, uncommitted snapshot
/// attempt for reuse, although each attempt needs new ones. Returns `None` unless that bug is enabled.
fn reused_numbers(turn: &StepContext<'_>, held: &[(VolumeId, Generation)]) -> Option<BTreeMap<VolumeId, Layer>> {
    let unused = |(id, _): &(VolumeId, Generation)| {
        let volume = &turn.state.volumes()[id];
        (volume.history.last_number > volume.layer).then_some((*id, volume.history.last_number))
    };
    turn.observations
        .planted
        .is(Planted::ReusedNumber)
        .then(|| held.iter().map(unused).collect())?
}
