//! Submits the simulated guests' operations, and checks that each result is allowed.

use std::time::Duration;

use cairn_client::core::api::VolumeHandle;
use cairn_client::volume::api::{OpId, VolumeError, VolumeReply};
use cairn_proto::ids::{Generation, VolumeId};
use cairn_testkit::rng::Rng;

use super::actors::client::{ClientActor, ClientRequest};
use super::actors::{Actor, Input};
use super::excuses::{INTACT_REPLICA_REPLACED, NO_SPACE, WAIT_TIMED_OUT};
use super::guest::{Guest, Plan};
use super::nemesis::FaultKind;
use super::process::Process;
use super::world::{Event, Session, SessionPhase, World};
use crate::checker::history::{OpKind, OpNumber, Violation};

/// Upper limit on the typical pause between two operations of a guest that takes part in a scripted fault sequence (see
/// `split`).
const AIMED_THINK: Duration = Duration::from_millis(4);

/// Interval at which a migrating guest checks whether it may begin at its target.
const HAND_OVER_LOOK: Duration = Duration::from_millis(1);

impl World {
    pub(super) fn session_mut(&mut self, process: Process, handle: VolumeHandle) -> Option<&mut Session> {
        let Process::Client(client) = process else { return None };
        let index = *self.handles.get(&(client, handle))?;
        self.sessions.get_mut(index)
    }

    /// Lets `client` open `volume`. Returns the index of the new session.
    pub(super) fn open(&mut self, client: u8, volume: usize) -> Result<usize, Violation> {
        let index = self.sessions.len();
        let number = u32::try_from(index).expect("few sessions");
        let handle = VolumeHandle(number);
        let rng = Rng::stream(self.options.seed, &format!("guest-{number}"));
        self.sessions.push(Session {
            client,
            handle,
            volume,
            phase: SessionPhase::Opening,
            opened_at: self.schedule.now(),
            guest: Guest::new(number, rng),
            generation: None,
            done: 0,
            // A metadata recovery or a rollback may have shrunk the volume below the size that guests use. Zero makes
            // `submit` tell the client the size before the first operation.
            told_bytes: if self.options.recoveries > 0 || self.options.snapshots {
                0
            } else {
                self.options.volumes[volume].bytes
            },
            after: None,
            seal_probed: None,
        });
        self.handles.insert((client, handle), index);
        let id = self.volumes[volume].created.id;
        let now = self.now();
        let numbers = [30, client.into(), id.0, number.into()];
        self.trace.event(
            now,
            &numbers,
            format_args!("client-{client} opens volume {id} as {handle:?}"),
        );
        self.name_guest(index)?;
        self.deliver(Process::Client(client), Input::Guest(ClientRequest::Open(handle, id)))?;
        Ok(index)
    }

    /// Lets the client of session `index` close its volume cleanly.
    pub(super) fn close(&mut self, index: usize) -> Result<(), Violation> {
        let now = self.now();
        let session = &mut self.sessions[index];
        if session.phase != SessionPhase::Open {
            return Ok(());
        }
        session.phase = SessionPhase::Closing;
        let client = session.client;
        let handle = session.handle;
        self.trace.event(
            now,
            &[31, client.into(), handle.0.into()],
            format_args!("client-{client} closes {handle:?}"),
        );
        self.deliver(Process::Client(client), Input::Guest(ClientRequest::Close(handle)))
    }

    pub(super) fn wake_guest(&mut self, process: Process, volume: VolumeHandle) {
        let Process::Client(client) = process else { return };
        let Some(index) = self.handles.get(&(client, volume)) else {
            return;
        };
        let session = *index as u32;
        self.schedule.at(
            self.schedule.now(),
            Event::Guest {
                client,
                volume,
                session,
            },
        );
    }

    pub(super) fn guest_turn(&mut self, client: u8, volume: VolumeHandle, session: u32) -> Result<(), Violation> {
        if self.handles.get(&(client, volume)) != Some(&(session as usize)) {
            return Ok(());
        }
        if let Some(before) = self.sessions[session as usize].after
            && self.sessions[before].phase != SessionPhase::Over
            && self.busy
        {
            let at = self.now() + HAND_OVER_LOOK;
            self.schedule.at(
                at,
                Event::Guest {
                    client,
                    volume,
                    session,
                },
            );
            return Ok(());
        }
        if self.now() < self.bad_disk.quiet_until && self.busy {
            let turn = Event::Guest {
                client,
                volume,
                session,
            };
            self.schedule.at(self.bad_disk.quiet_until, turn);
            return Ok(());
        }
        loop {
            let state = &mut self.sessions[session as usize];
            let options = &self.options.volumes[state.volume];
            let done = !self.busy
                || state.phase != SessionPhase::Open
                || state.guest.in_flight.len() >= options.depth
                || self.history.ops().len() as u32 >= self.options.ops_max;
            if done {
                return Ok(());
            }
            let scripted = self.outages.next_operation(state.volume);
            let Some(plan) = scripted.or_else(|| state.guest.plan(options)) else {
                return Ok(());
            };
            let Some(plan) = self.plan_of_device(session as usize, plan) else {
                return Ok(());
            };
            self.submit(session as usize, plan)?;
        }
    }

    /// Records the operation `plan` in the history, and submits it in session `index`.
    pub(super) fn submit(&mut self, index: usize, plan: Plan) -> Result<(), Violation> {
        let now = self.now();
        let session = &mut self.sessions[index];
        let id = self.volumes[session.volume].created.id;
        let place = (plan.sector, plan.sectors);
        let number = self.history.call(now, session.guest.session, id, plan.kind, place);
        let op = session.guest.begin(number, plan);
        let client = session.client;
        let handle = session.handle;
        let volume = session.volume;
        self.device_asks(index, number, plan);
        if self.options.recoveries > 0 {
            self.note_submitted(index, number);
        }
        let numbers = [
            32,
            client.into(),
            handle.0.into(),
            number.into(),
            plan.sector,
            plan.sectors,
        ];
        self.trace.event(
            now,
            &numbers,
            format_args!(
                "client-{client} {handle:?} asks op {number}: {:?} {}+{}",
                plan.kind, plan.sector, plan.sectors
            ),
        );
        let bytes = self.options.volumes[volume].bytes;
        if std::mem::replace(&mut self.sessions[index].told_bytes, bytes) < bytes {
            // Only now does the holder attach to the groups that the growth has added.
            if bytes > self.volumes[volume].created.volume.size_bytes {
                self.attaches.push((id, self.schedule.now()));
            }
            self.deliver(
                Process::Client(client),
                Input::Guest(ClientRequest::Grown(handle, bytes)),
            )?;
        }
        let request = plan.request(id, number, self.scrambled_words());
        self.deliver(
            Process::Client(client),
            Input::Guest(ClientRequest::Submit(handle, op, request)),
        )
    }

    pub(super) fn replied(
        &mut self,
        process: Process,
        volume: VolumeHandle,
        op: OpId,
        result: Result<VolumeReply, VolumeError>,
        generation: Option<Generation>,
    ) -> Result<(), Violation> {
        let now = self.now();
        let Some(session) = self.session_mut(process, volume) else {
            return Ok(());
        };
        let Some((number, plan)) = session.guest.end(op) else {
            let words = format!("{process} answered {op:?} of {volume:?}, which nobody waits for");
            return Err(self.broken("every operation is answered once", words));
        };
        let index = session.guest.session;
        let of_volume = session.volume;
        session.done += u64::from(result.is_ok());
        let aimed = session.guest.aim.is_some();
        let think = self.options.volumes[of_volume].think;
        let think = if aimed { think.min(AIMED_THINK) } else { think };
        let (kind, words) = match &result {
            Ok(_) => (0, "done".to_string()),
            Err(error) => (1, error.to_string()),
        };
        self.trace.event(
            now,
            &[33, number.into(), kind],
            format_args!("{process} op {number}: {words}"),
        );
        match result {
            Ok(reply) if self.devices.is_probe(number) => self.probed(index as usize, number, &reply)?,
            Ok(reply) => {
                self.ops_done += 1;
                // The client may lose its attachment in the same step in which it acknowledges a write, and then
                // reports no generation. The write belongs to the session's last generation.
                let changes = matches!(plan.kind, OpKind::Write | OpKind::Zero);
                let last = self.sessions[index as usize].generation.filter(|_| changes);
                let generation = generation.or(last).unwrap_or(Generation::NONE);
                let bytes = match &reply {
                    VolumeReply::Read(bytes) => &bytes[..],
                    _ => &[],
                };
                debug_assert!(plan.kind != OpKind::Read || matches!(reply, VolumeReply::Read(_)));
                self.history.done(now, number, generation, bytes)?;
                // A flush does not show that its guest still holds the volume. It completes at once, even during a
                // take-over, because all acknowledged writes are durable already.
                if !plan.is_flush() {
                    self.check_guest(index as usize, generation)?;
                    self.device_lives(index as usize, number);
                    self.probe_seal(index as usize, generation)?;
                }
                if self.options.recoveries > 0 {
                    self.check_findable(index as usize, number)?;
                }
                if plan.kind == OpKind::Write && self.probe_rng.permille(self.options.probe_permille) {
                    self.probe(number, of_volume)?;
                }
            }
            Err(error) => {
                self.history.failed(now, number, words);
                self.refused(index as usize, number, error)?;
            }
        }
        let Process::Client(client) = process else {
            return Ok(());
        };
        let think = if self.users.hurries() {
            Duration::ZERO
        } else {
            self.rng.spread(think)
        };
        self.schedule.at(
            now + think,
            Event::Guest {
                client,
                volume,
                session: index,
            },
        );
        Ok(())
    }

    /// Checks that operation `number` was allowed to fail with `error`.
    fn refused(&mut self, index: usize, number: OpNumber, error: VolumeError) -> Result<(), Violation> {
        if error == VolumeError::Damaged && self.awaits_late_replica(number) && !self.may_be_damaged(number) {
            self.count_error_until_return(INTACT_REPLICA_REPLACED);
            return Ok(());
        }
        if error == VolumeError::Damaged && self.follows_timed_out_wait(number) && !self.may_be_damaged(number) {
            self.count_error_until_return(WAIT_TIMED_OUT);
            return Ok(());
        }
        let kind = format!("{error:?}");
        let kind = kind.split('(').next().unwrap_or_default().to_string();
        *self.errors.entry(kind).or_default() += 1;
        let session = &self.sessions[index];
        let volume = session.volume;
        let session_generation = session.generation;
        let id = self.volumes[volume].created.id;
        let never_lived = error == VolumeError::Fenced && self.recoveries.seen.is_void(id, session_generation);
        if matches!(error, VolumeError::Fenced | VolumeError::Lost(_)) {
            self.check_has_lost(index)?;
        }
        let has_filled = self.faulting.counts.contains_key(FaultKind::Full.name());
        match error {
            VolumeError::Invalid(_) if self.users.is_beyond_restored_end(self.history.op(number)) => Ok(()),
            _ if self.options.recoveries > 0
                && self.busy
                && !never_lived
                && !self.options.has_faults()
                && session.phase != SessionPhase::Closing =>
            {
                Err(self.broken("living guests outlast a recovery", format!("session {index}: {error}")))
            }
            VolumeError::Fenced => {
                let mut of_volume = self.sessions.iter().filter(|other| other.volume == volume);
                if of_volume.any(|other| other.generation > session_generation)
                    || self.last_granted(id) > session_generation
                    || self.users.has_forced(id)
                    || self.recoveries.seen.is_outlived(id, session_generation)
                    || self.has_other_owner(index)
                    || self.is_evicted(index)
                {
                    self.close_fenced(index);
                    return Ok(());
                }
                Err(self.broken(
                    "no error without a cause",
                    format!("session {index} was fenced by nobody"),
                ))
            }
            VolumeError::Lost(_)
                if self.has_rival(index) || self.users.has_forced(id) || self.devices.has_evicted(id) =>
            {
                self.close_fenced(index);
                Ok(())
            }
            VolumeError::NoSpace if self.excused.by(NO_SPACE, has_filled) => Ok(()),
            VolumeError::Damaged if self.may_be_damaged(number) => {
                self.excused.damaged.push((id, self.history.op(number).blocks()));
                Ok(())
            }
            VolumeError::Shutdown if session.phase != SessionPhase::Open => Ok(()),
            other => Err(self.broken("no error without a cause", format!("session {index}: {other}"))),
        }
    }

    /// Returns the last generation that the metadata servers have granted for volume `id`, even if no client knows it.
    fn last_granted(&self, id: VolumeId) -> Option<Generation> {
        let running = self.slots.values().filter_map(|slot| match slot.actor.as_ref()? {
            Actor::Meta(meta) => Some(meta.state()),
            _ => None,
        });
        running
            .chain(self.states_at_death.values())
            .filter_map(|state| Some(state.volumes().get(&id)?.generation))
            .chain(self.recoveries.seen.last_granted(id))
            .max()
    }

    pub(super) fn client(&self, client: u8) -> Option<&ClientActor> {
        match self.slots.get(&Process::Client(client))?.actor.as_ref()? {
            Actor::Client(actor) => Some(actor),
            _ => None,
        }
    }
}
