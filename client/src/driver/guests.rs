//! NBD connections.

mod admission;
mod bitmaps;
mod moving;
pub(super) mod naming;
pub(super) mod waiting;

use std::sync::Arc;
use std::{fmt, io};

use admission::Caller;
pub(super) use admission::Strangers;
use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;
use cairn_trust::Distrust;
use cairn_wire::outbox::Outbox;
use mio::Interest;

use super::Core;
use super::access::{Pass, volume_of};
use super::channel::Channel;
use super::directory::ThreadIndex;
use super::limits::{GUEST_BYTES_MAX, HANDSHAKE_IDLE, PROBE_BYTES_MAX, PROBES_MAX, ROUNDS_MAX};
use super::meta::{Job, OpenError};
use super::socket::{Calls, ReadOutcome, Readiness, Stream};
use super::thread::{Asker, Driver, Phase, Source, token_of};
use super::volumes::{DiskId, User, disk_id};
use crate::core::api::{MetaError, VolumeDescription};
use crate::fencing::api::SessionId;
use crate::nbd::limits::LISTED_EXPORTS_MAX;
use crate::nbd::{
    CloseReason, Context, ExportInfo, Handshake, HandshakeAction, Input, Negotiated, Refusal, RequestToken,
    Transmission, TransmissionLimits,
};
use crate::volume::api::{VolumeError, VolumeOp, VolumeReply};

enum Stage {
    Handshake(Box<Handshake>),
    Transmission(Box<Transmission>),
}

/// An NBD connection.
pub(super) struct Guest {
    pub(super) readiness: Readiness,
    /// Tells it from others that had its key before.
    pub(super) serial: u64,
    channel: Channel,
    caller: Caller,
    /// The connection counts towards the export's bounds for as long as it holds this pass.
    pass: Arc<Pass>,
    /// Whether it is a stranger whose refusal is counted already.
    was_refused: bool,
    stage: Stage,
    /// What the handshake has to say.
    outbox: Outbox,
    /// What the client was last told of; the one it goes on with.
    described: Option<VolumeDescription>,
    /// What the handshake has agreed, while the connection moves to the thread of that volume.
    chosen: Option<Negotiated>,
    /// The disk whose dirty bitmaps it has selected.
    bitmaps_of: Option<DiskId>,
    /// The ID in the export name that it asked for last.
    id: Option<String>,
    /// Whether its `NBD_CMD_DISC` was read.
    said_goodbye: bool,
    /// How many more of its reads may only probe, if nothing else comes first.
    probes: u32,
    /// Its share of the bytes that all NBD connections hold.
    held: u64,
    /// Until when it must have spoken, during the handshake. A stranger must have its pass by then.
    deadline: Time,
    closing: Option<CloseReason>,
}

/// Why a connection is over, for this thread.
enum Over {
    /// The connection goes on in this other thread, which serves its volume.
    Moves(ThreadIndex),
    Closed(CloseReason),
    Lost(io::Error),
    Overdue,
    /// Rule D4.
    Outdated,
    Shutdown,
    Full(OpenError),
    /// A stranger has met one of its bounds.
    Stranger(&'static str),
    Distrusted(Box<Distrust>),
}

impl fmt::Display for Over {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Over::Moves(home) => write!(f, "it moves to thread {}", home.number()),
            Over::Closed(reason) => reason.fmt(f),
            Over::Lost(error) => write!(f, "the connection was lost: {error}"),
            Over::Overdue => write!(f, "the client said nothing for {} s", HANDSHAKE_IDLE.as_secs()),
            Over::Outdated => f.write_str("a newer connection has got the volume: the client must connect again"),
            Over::Shutdown => f.write_str("this server is shutting down"),
            Over::Full(error) => error.fmt(f),
            Over::Stranger(why) => f.write_str(why),
            Over::Distrusted(why) => why.fmt(f),
        }
    }
}

impl From<io::Error> for Over {
    fn from(error: io::Error) -> Over {
        Over::Lost(error)
    }
}

impl Guest {
    fn is_stranger(&self) -> bool {
        matches!(*self.pass, Pass::Nothing)
    }

    pub(super) fn is_overdue(&self, now: Time) -> bool {
        matches!(self.stage, Stage::Handshake(_)) && now >= self.deadline
    }

    pub(super) fn complete(&mut self, token: RequestToken, result: Result<VolumeReply, VolumeError>) {
        let Stage::Transmission(transmission) = &mut self.stage else {
            panic!("a result for a connection in its handshake");
        };
        transmission.complete(token, result);
    }

    /// Whether an operation may leave the volume to another holder: the reads with which a program sees what kind of
    /// disk it has.
    fn only_probes(&mut self, op: &VolumeOp) -> bool {
        let left = match op {
            VolumeOp::Flush => return true,
            VolumeOp::Read { offset: 0, length } if *length <= PROBE_BYTES_MAX => self.probes.checked_sub(1),
            _ => None,
        };
        self.probes = left.unwrap_or(0);
        left.is_some()
    }

    /// Writes what the socket takes. Gives whether something was written and nothing is left.
    fn flush(&mut self, calls: &mut Calls) -> io::Result<bool> {
        if !self.readiness.writable {
            return Ok(false);
        }
        let mut wrote = !self.outbox.is_empty();
        self.readiness.writable = self.channel.write_from(&mut self.outbox, calls)?;
        if let Stage::Transmission(transmission) = &mut self.stage
            && self.readiness.writable
        {
            wrote |= !transmission.outbox().is_empty();
            self.readiness.writable = self.channel.write_from(transmission.outbox(), calls)?;
        }
        Ok(wrote && self.readiness.writable)
    }

    /// Drops what can't be taken now of a client that may have gone. Over TCP one that has gone looks like one that
    /// only sends no more, until it is written to; a Unix socket tells them apart.
    fn take_now_or_never(&mut self) {
        if let Stage::Transmission(transmission) = &mut self.stage
            && self.readiness.closed
            && matches!(self.channel.stream, Stream::Tcp(_))
            && transmission.read_target().is_none()
        {
            transmission.close_input();
        }
    }

    /// Whether reading would go on now.
    fn may_read(&mut self) -> bool {
        self.readiness.readable
            && self.chosen.is_none()
            && match &mut self.stage {
                Stage::Handshake(handshake) => handshake.wants_input() && self.closing.is_none(),
                Stage::Transmission(transmission) => transmission.read_target().is_some(),
            }
    }
}

impl<C: Core> Driver<C> {
    pub(super) fn add_guest(&mut self, mut stream: Stream) {
        // It fails only if the client has gone already.
        let Ok(caller) = Caller::of(&stream) else { return };
        let entry = self.sources.vacant_entry();
        let interests = Interest::READABLE | Interest::WRITABLE;
        if let Err(error) = self
            .poll
            .registry()
            .register(&mut stream, token_of(entry.key()), interests)
        {
            tracing::warn!(%error, "an NBD connection can't be watched");
            return;
        }
        let mut guest = Guest {
            readiness: Readiness::default(),
            serial: self.peers.next_serial(),
            channel: Channel::new(stream),
            caller,
            pass: Arc::new(Pass::Nothing),
            was_refused: false,
            stage: Stage::Handshake(Box::new(Handshake::with_tls(caller.tls_mode(&self.settings.access)))),
            outbox: Outbox::default(),
            described: None,
            chosen: None,
            bitmaps_of: None,
            id: None,
            said_goodbye: false,
            probes: PROBES_MAX,
            held: 0,
            deadline: self.now + HANDSHAKE_IDLE,
            closing: None,
        };
        let key = entry.key();
        entry.insert(None);
        self.welcome(key, &mut guest);
        self.sources[key] = Some(Source::Guest(Box::new(guest)));
        self.guests += 1;
    }

    /// Drives a connection that was taken out of the table, and puts it back or ends it.
    pub(super) fn with_guest(&mut self, key: usize, mut guest: Box<Guest>, may_read: bool) {
        let result = self.drive_guest(key, &mut guest, may_read);
        self.account(&mut guest);
        match result {
            Ok(()) => {
                if guest.may_read() && !std::mem::replace(&mut guest.readiness.queued, true) {
                    self.ready.push_back(key);
                }
                self.sources[key] = Some(Source::Guest(guest));
            }
            Err(Over::Moves(home)) => self.send_guest(key, guest, home),
            Err(over) => self.end_guest(key, &mut guest, &over),
        }
    }

    /// Closes a connection without ado.
    pub(super) fn drop_guest(&mut self, key: usize) {
        self.expel(key, &Over::Shutdown);
    }

    /// Closes a connection that is in the table.
    fn expel(&mut self, key: usize, over: &Over) {
        if let Some(Source::Guest(mut guest)) = self.sources[key].take() {
            self.end_guest(key, &mut guest, over);
        }
    }

    fn end_guest(&mut self, key: usize, guest: &mut Guest, over: &Over) {
        let export = guest.described.as_ref().map_or("", |description| &description.name);
        let from = guest.caller;
        match over {
            _ if guest.was_refused => {}
            _ if guest.is_stranger() => self.note_refusal(from, &format_args!("it showed no certificate: {over}")),
            Over::Closed(CloseReason::Finished) | Over::Shutdown => {
                tracing::debug!(export, %from, "an NBD connection ended: {over}");
            }
            _ => tracing::warn!(export, %from, "an NBD connection was closed: {over}"),
        }
        let said_goodbye = guest.has_said_goodbye(&mut self.calls);
        self.depart(User::Guest(key), SessionId(guest.serial), said_goodbye);
        guest.channel.close(&mut self.calls);
        self.forget_guest(key, guest);
        self.leave(User::Guest(key));
    }

    fn forget_guest(&mut self, key: usize, guest: &Guest) {
        self.strangers.lobby.leave(&key);
        self.sources.remove(key);
        self.guests -= 1;
        self.starved.remove(&key);
        self.recount(guest.held, 0);
        self.crowded.remove(&key);
        self.resumed.remove(&key);
    }

    /// Looks at what a connection holds now.
    fn account(&mut self, guest: &mut Guest) {
        let held = match &guest.stage {
            Stage::Transmission(transmission) => transmission.held_bytes(),
            Stage::Handshake(_) => 0,
        };
        self.recount(std::mem::replace(&mut guest.held, held), held);
    }

    /// Keeps the sum of what all connections hold, and lets others go on when there is room again.
    pub(super) fn recount(&mut self, before: u64, after: u64) {
        self.guest_bytes = self.guest_bytes - before + after;
        if self.guest_bytes <= GUEST_BYTES_MAX {
            self.resumed.append(&mut self.starved);
        }
    }

    fn drive_guest(&mut self, key: usize, guest: &mut Guest, may_read: bool) -> Result<(), Over> {
        if guest.is_overdue(self.now) {
            return Err(match guest.is_stranger() {
                true => Over::Stranger("its time is over"),
                false => Over::Overdue,
            });
        }
        if guest.chosen.is_some() && self.phase != Phase::Running {
            return Err(Over::Shutdown);
        }
        match guest.chosen.take_if(|_| may_read && guest.readiness.writable) {
            Some(negotiated) => self.start_transmission(key, guest, negotiated)?,
            None if guest.chosen.is_some() => return Ok(()),
            None => {}
        }
        for round in 0..=ROUNDS_MAX {
            loop {
                match &guest.stage {
                    Stage::Handshake(_) => self.take_options(key, guest)?,
                    // Somebody else may have its place by now, and have written: nothing that it asked for is begun any
                    // more.
                    Stage::Transmission(_) if guest.readiness.gone => {
                        return Err(Over::Closed(guest.closing.take().unwrap_or(CloseReason::Finished)));
                    }
                    Stage::Transmission(_) => self.take_requests(key, guest),
                }
                // What was written makes room for more.
                if !guest.flush(&mut self.calls)? {
                    break;
                }
            }
            guest.take_now_or_never();
            self.check_over(guest)?;
            if !may_read || round == ROUNDS_MAX || !self.read_guest(key, guest)? {
                break;
            }
        }
        let registry = self.poll.registry();
        Ok(guest
            .readiness
            .watch(&mut guest.channel.stream, registry, token_of(key))?)
    }

    /// Reads once. Returns false if nothing may be read now.
    fn read_guest(&mut self, key: usize, guest: &mut Guest) -> Result<bool, Over> {
        if !guest.readiness.readable {
            return Ok(false);
        }
        let outcome = match &mut guest.stage {
            Stage::Handshake(handshake) if !handshake.wants_input() || guest.closing.is_some() => return Ok(false),
            Stage::Handshake(_) => match self.read_options(key, guest)? {
                Some(outcome) => outcome,
                None => return Ok(false),
            },
            Stage::Transmission(transmission) => {
                let Some((payload, ahead)) = transmission.read_target() else {
                    return Ok(false);
                };
                let outcome = guest.channel.read_into(payload, ahead, &mut self.calls)?;
                match outcome {
                    ReadOutcome::Bytes(count) | ReadOutcome::BytesThenNothing(count) => transmission.received(count),
                    ReadOutcome::End => transmission.close_input(),
                    ReadOutcome::Nothing => {}
                }
                outcome
            }
        };
        if outcome == ReadOutcome::End {
            guest.closing.get_or_insert(CloseReason::Finished);
        }
        guest.readiness.after_read(outcome);
        Ok(true)
    }

    fn check_over(&self, guest: &mut Guest) -> Result<(), Over> {
        let shutdown = self.phase != Phase::Running;
        let has_sent = guest.channel.has_sent(&guest.outbox);
        match &mut guest.stage {
            Stage::Transmission(transmission) => {
                if has_sent && transmission.is_finished() {
                    return Err(Over::Closed(guest.closing.take().unwrap_or(CloseReason::Finished)));
                }
                if shutdown && has_sent && transmission.is_idle() {
                    Err(Over::Shutdown)
                } else {
                    Ok(())
                }
            }
            Stage::Handshake(_) => match &guest.closing {
                // The last words are not worth waiting for when the socket does not take them.
                Some(reason) if has_sent || guest.readiness.closed => Err(Over::Closed(reason.clone())),
                _ if shutdown => Err(Over::Shutdown),
                _ => Ok(()),
            },
        }
    }

    fn take_options(&mut self, key: usize, guest: &mut Guest) -> Result<(), Over> {
        while let Stage::Handshake(handshake) = &mut guest.stage
            && guest.closing.is_none()
            && let Some(action) = handshake.poll_action()
        {
            match action {
                HandshakeAction::Send(bytes) => guest.outbox.push(bytes.into()),
                HandshakeAction::StartTls => self.start_tls(key, guest),
                HandshakeAction::Close(reason) => guest.closing = Some(reason),
                HandshakeAction::ListExports => self.list_exports(key, guest),
                HandshakeAction::ListBitmaps(name) => self.list_bitmaps(key, guest, &name),
                HandshakeAction::Describe(name) => self.describe_export(key, guest, name),
                HandshakeAction::Transmission(negotiated) => self.start_transmission(key, guest, negotiated)?,
            }
        }
        Ok(())
    }

    fn list_exports(&mut self, key: usize, guest: &mut Guest) {
        let serial = guest.serial;
        let asker = Asker::Guest {
            key,
            serial,
            name: String::new(),
        };
        let ticket = self.asks.insert(asker);
        if let Err(error) = self.ask(Job::Catalogue { ticket }) {
            self.asks.remove(ticket);
            let Stage::Handshake(handshake) = &mut guest.stage else {
                unreachable!("it asked for a list")
            };
            handshake.catalogue(Err(Refusal::Unavailable(error.to_string())));
        }
    }

    pub(super) fn serves(&self, name: &str) -> bool {
        self.settings
            .only
            .as_ref()
            .is_none_or(|only| only.contains(name) || only.contains(volume_of(name)))
    }

    /// The volume or snapshot that a client means, if it is served here.
    fn served_name(&self, export: &str) -> Option<String> {
        let name = Some(naming::split_name(export).0).filter(|name| !name.is_empty());
        name.or_else(|| self.settings.default_export.clone())
            .filter(|name| self.serves(name))
    }

    fn describe_export(&mut self, key: usize, guest: &mut Guest, export: String) {
        guest.id = naming::split_name(&export).1;
        if let Some(name) = self.served_name(&export) {
            let serial = guest.serial;
            return self.describe(
                Asker::Guest {
                    key,
                    serial,
                    name: name.clone(),
                },
                name,
            );
        }
        let Stage::Handshake(handshake) = &mut guest.stage else {
            unreachable!("it asked for a description")
        };
        handshake.description(Err(Refusal::Unknown));
    }

    fn handshaking(&mut self, key: usize, serial: u64) -> Option<&mut Guest> {
        match self.sources.get_mut(key)? {
            Some(Source::Guest(guest)) if guest.serial == serial => Some(guest),
            _ => None,
        }
    }

    pub(super) fn guest_catalogue(
        &mut self,
        key: usize,
        serial: u64,
        mut answer: Result<Vec<(String, VolumeId)>, MetaError>,
    ) {
        if let Ok(volumes) = &mut answer {
            volumes.retain(|(name, _)| self.serves(name));
        }
        let Some(guest) = self.handshaking(key, serial) else {
            return;
        };
        let Stage::Handshake(handshake) = &mut guest.stage else {
            return;
        };
        handshake.catalogue(match answer {
            Ok(mut volumes) => {
                volumes.retain(|(name, id)| guest.pass.opens(name, Some(*id)));
                if volumes.len() > LISTED_EXPORTS_MAX {
                    volumes.retain(|(name, _)| volume_of(name) == name);
                }
                Ok(volumes.into_iter().map(|(name, _)| name).collect())
            }
            Err(error) => Err(Refusal::Unavailable(error.to_string())),
        });
        self.resumed.insert(key);
    }

    /// Whether the asker of this ticket may open the volume. No other may have a key command run, or hear of a KEK.
    pub(super) fn may_open(&mut self, ticket: usize, volume: &VolumeDescription) -> bool {
        match self.asks.get(ticket) {
            Some(&Asker::Guest { key, serial, .. }) => {
                let guest = self.handshaking(key, serial);
                guest.is_some_and(|guest| guest.pass.opens(&volume.name, Some(volume.id)))
            }
            Some(&Asker::Vhost { key, serial }) => self.vhost_may_open(key, serial, volume),
            asker => asker.is_some(),
        }
    }

    pub(super) fn guest_described(
        &mut self,
        key: usize,
        serial: u64,
        name: &str,
        answer: Result<VolumeDescription, OpenError>,
    ) {
        let answer = self.volumes.or_known(name, answer);
        // Without a word of meta on the volume, the client hears why there is none.
        let is_decided = matches!(answer, Ok(_) | Err(OpenError::NotFound(_)));
        let id = answer.as_ref().ok().map(|description| description.id);
        let answer = answer.and_then(|description| {
            let room = self.volumes.has_room(disk_id(&description));
            if room { Ok(description) } else { Err(OpenError::TooMany) }
        });
        let read_only = self.settings.read_only || volume_of(name) != name;
        let Some(guest) = self.handshaking(key, serial) else {
            return;
        };
        let is_single = guest.is_remote() && !read_only;
        let Stage::Handshake(handshake) = &mut guest.stage else {
            return;
        };
        handshake.set_single(is_single);
        if is_decided && !guest.pass.opens(name, id) {
            let (caller, refusal) = (guest.caller, guest.pass.refusal(name));
            handshake.description(Err(refusal.clone()));
            self.resumed.insert(key);
            return self.note_refusal(caller, &refusal);
        }
        handshake.description(match answer {
            Ok(description) => {
                let size = description.size.0;
                guest.described = Some(description);
                Ok(ExportInfo { size, read_only })
            }
            Err(OpenError::NotFound(_)) => Err(Refusal::Unknown),
            Err(OpenError::Shutdown) => Err(Refusal::Shutdown),
            Err(error) => Err(Refusal::Unavailable(error.to_string())),
        });
        self.resumed.insert(key);
    }

    fn start_transmission(&mut self, key: usize, guest: &mut Guest, negotiated: Negotiated) -> Result<(), Over> {
        let description = guest
            .described
            .clone()
            .expect("an export is chosen after it was described");
        let has_bitmaps = negotiated
            .contexts
            .iter()
            .any(|context| *context != Context::Allocation);
        if has_bitmaps && guest.bitmaps_of != Some(disk_id(&description)) {
            let why = "another disk has got its name since the dirty bitmaps were selected";
            return Err(Over::Closed(CloseReason::Refused(why.to_string())));
        }
        if let Some(home) = self.peers.elsewhere(description.id) {
            guest.chosen = Some(negotiated);
            return Err(Over::Moves(home));
        }
        self.enter(User::Guest(key), &description).map_err(Over::Full)?;
        if description.kind.snapshot().is_none() {
            self.introduce(guest, &description);
        }
        let stage = std::mem::replace(&mut guest.stage, Stage::Handshake(Box::default()));
        let Stage::Handshake(handshake) = stage else {
            unreachable!("a transmission starts once")
        };
        let rest = handshake.into_rest();
        guest.channel.widen();
        tracing::debug!(
            export = description.name,
            structured = negotiated.structured,
            "an NBD connection started"
        );
        let transmission = Transmission::new(negotiated, &rest, TransmissionLimits::default());
        guest.stage = Stage::Transmission(Box::new(transmission));
        Ok(())
    }

    fn take_requests(&mut self, key: usize, guest: &mut Guest) {
        loop {
            let Stage::Transmission(transmission) = &mut guest.stage else {
                return;
            };
            if let Some((token, op)) = transmission.next_follow_up() {
                let volume = self
                    .volumes
                    .handle_of_user(User::Guest(key))
                    .expect("its request has begun");
                self.submit_for_guest(volume, op, self.settings.read_only, (key, guest.serial), token);
                continue;
            }
            // One at a time, and that one always: what others hold may stay for as long as their volumes can't be
            // served. Not told by the bytes that it holds, as the payload of the very request that is to be let in is
            // among them.
            if self.guest_bytes > GUEST_BYTES_MAX && !transmission.is_idle() {
                self.starved.insert(key);
                return;
            }
            if self.phase != Phase::Running {
                // Not an answer that hypervisors hand on to their guests as a broken disk: with the connection the
                // request is lost, and they make it again once there is somebody.
                return;
            }
            let Some(volume) = self.volumes.handle_of_user(User::Guest(key)) else {
                // It is being closed, and opened again then.
                return;
            };
            if !self.core.has_room(volume) {
                self.crowded.insert(key);
                return;
            }
            match transmission.next_input() {
                None => return,
                Some(Input::End(reason)) => {
                    guest.said_goodbye = reason == CloseReason::Finished;
                    guest.closing = Some(reason);
                }
                Some(Input::Request { token, op }) => {
                    let is_probe = self.settings.read_only || guest.only_probes(&op);
                    self.submit_for_guest(volume, op, is_probe, (key, guest.serial), token);
                    self.account(guest);
                }
            }
        }
    }
}
