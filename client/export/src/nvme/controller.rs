//! The frontend for the controller of a volume. It owns the sockets of all queues, and has one session (rule NV3).

use std::any::Any;
use std::io;
use std::sync::Arc;

use cairn_client::core::api::VolumeDescription;
use cairn_client::driver::OpenError;
use cairn_client::driver::limits::ROUNDS_MAX;
use cairn_client::fencing::api::{ClaimMode, PathEvent};
use cairn_client::frontend::{CloseCause, Context, Event, FileEvent, Flow, Frontend, Lookup, Tag, Waiver, disk_id};
use cairn_client::volume::api::{VolumeError, VolumeReply};
use cairn_proto::guests::Guest;
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::GUEST_MESSAGE_BYTES_MAX;
use cairn_proto::units::ByteSize;

use super::connection::EstablishedQueue;
use super::meta::VolumeUpdate;
use super::protocol::{Controller, ControllerEvent, Queue, RequestToken, Subsystem, Termination};
use super::socket::Socket;
use super::table::{AdmittedHost, ControllerSlot};
use crate::shared::ExportState;
use crate::takeover::{Disk, Registration, VolumeArrived};

/// Reason why a controller ends.
#[derive(Debug, thiserror::Error)]
enum EndReason {
    #[error("the host has disconnected")]
    Disconnected,
    #[error("this export is stopping, or is being replaced")]
    Shutdown,
    #[error("the host has sent no keep-alive in time")]
    Silent,
    #[error("the host was denied, or has not responded to an asynchronous event in time")]
    Fenced,
    #[error("the host is no longer allowed through this export")]
    Unlisted,
    #[error("{0}")]
    Protocol(#[from] Termination),
    #[error("{0}")]
    Open(#[from] OpenError),
    #[error("{0}")]
    Volume(VolumeError),
    #[error("{0}")]
    Io(#[from] io::Error),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The volume is being looked up. The host still waits for the last response of its handshake.
    Opening,
    Serving,
    /// The I/O queues and the session have ended, and only the admin queue is left.
    Closing,
}

pub(super) struct VolumeController {
    export: Arc<ExportState>,
    slot: ControllerSlot,
    registration: Registration,
    volume: VolumeId,
    /// The volume's name, for the log; its id until it is looked up.
    name: String,
    guest: Guest,
    phase: Phase,
    controller: Controller,
    /// The socket of each queue, with the queue's id. The admin queue is the first.
    sockets: Vec<(u16, Socket)>,
    /// An error after which this controller can serve no command.
    failure: Option<VolumeError>,
}

impl VolumeController {
    pub(super) fn new(
        cx: &Context<'_>,
        export: Arc<ExportState>,
        admin: EstablishedQueue,
        host: &AdmittedHost,
        slot: ControllerSlot,
    ) -> VolumeController {
        let mut description = format!("NVMe host {} at {}", admin.request.host, admin.peer);
        description.truncate(GUEST_MESSAGE_BYTES_MAX);
        let subsystem = Subsystem::Volume {
            id: host.identity,
            size_bytes: 0,
        };
        VolumeController {
            registration: export.connections.add(),
            export,
            slot,
            volume: host.volume,
            name: host.volume.to_string(),
            guest: Guest {
                name: host.guest,
                description,
                ..Guest::default()
            },
            phase: Phase::Opening,
            controller: Controller::new(cx.now(), admin.queue, &admin.request, subsystem),
            sockets: vec![(0, admin.socket)],
            failure: None,
        }
    }

    fn dispatch(&mut self, cx: &mut Context<'_>, event: Event) -> Result<Flow, EndReason> {
        match event {
            Event::Turn => return self.drive(cx, ROUNDS_MAX),
            Event::Tick if !self.controller.tick(cx.now()) => return Err(EndReason::Silent),
            Event::Described(result) => match self.registration.filter_lookup(cx, result) {
                Err(OpenError::Withheld) => {}
                result => self.open(cx, result?)?,
            },
            Event::Opened(volume) => {
                self.controller.grow(volume?.size.0);
                cx.begin_session(self.guest.clone(), ClaimMode::Initiator, None);
                cx.hide_no_space();
                self.slot.set_frontend(Some(cx.address()));
                self.phase = Phase::Serving;
            }
            Event::Path(notice) => self.controller.notify(notice),
            Event::Message(message) => self.handle_message(cx, message)?,
            Event::Close(CloseCause::Shutdown) => return Err(EndReason::Shutdown),
            Event::Close(CloseCause::Outdated) => return Err(EndReason::Fenced),
            Event::Close(CloseCause::Io(error)) => return Err(error.into()),
            _ => {}
        }
        self.drive(cx, 0)
    }

    fn open(&mut self, cx: &mut Context<'_>, volume: Box<VolumeDescription>) -> Result<(), EndReason> {
        self.name.clone_from(&volume.name);
        if !self
            .registration
            .register_disk(Disk::new(disk_id(&volume), &volume.name, false))
        {
            return Err(EndReason::Shutdown);
        }
        cx.open(volume);
        Ok(())
    }

    fn handle_message(&mut self, cx: &mut Context<'_>, message: Box<dyn Any + Send>) -> Result<(), EndReason> {
        if message.is::<VolumeArrived>() && self.phase == Phase::Opening {
            cx.describe(&self.name, Lookup::LiveId(self.volume));
        } else if let Some(update) = message.downcast_ref() {
            self.apply_update(cx, update)?;
        } else if let Ok(established) = message.downcast::<EstablishedQueue>() {
            let id = established.queue.id();
            if self.controller.add_queue(established.queue) {
                established.socket.watch(cx, id)?;
                self.sockets.push((id, established.socket));
            }
        }
        Ok(())
    }

    fn apply_update(&mut self, cx: &mut Context<'_>, update: &VolumeUpdate) -> Result<(), EndReason> {
        PathEvent::of_denials(&update.denied).for_each(|event| cx.report_path_event(event));
        // A host that was denied can't be served any more. So an unlisted host that is still served was only lost with
        // the metadata, and keeps its disk.
        if !self.controller.is_active() && update.unlisted.contains(&self.guest.name) {
            return Err(EndReason::Unlisted);
        }
        if self.controller.is_optimized() && !update.is_holder {
            cx.report_path_event(PathEvent::HolderInDoubt);
        }
        if cx.size().is_some_and(|size| size < update.size_bytes) {
            cx.grow(ByteSize(update.size_bytes));
        }
        Ok(())
    }

    /// Processes input and sends output. Reads from each socket up to `rounds` times.
    fn drive(&mut self, cx: &mut Context<'_>, rounds: usize) -> Result<Flow, EndReason> {
        if let Some(error) = self.failure.take() {
            return Err(EndReason::Volume(error));
        }
        self.check_sockets(cx)?;
        if self.phase == Phase::Opening {
            return self.check_stopping(cx).map(|()| Flow::Wait);
        }
        self.controller.grow(cx.size().unwrap_or(0));
        for _ in 0..rounds {
            if !self.any_socket(|socket, queue| socket.read(cx, queue) > 0) {
                break;
            }
            self.process(cx)?;
        }
        // Sending responses makes room for more commands, which may have responses of their own.
        self.any_socket(|socket, queue| socket.flush(cx, queue));
        self.process(cx)?;
        let has_sent = self.any_socket(|socket, queue| socket.flush(cx, queue));
        self.check_sockets(cx)?;
        self.check_stopping(cx)?;
        match has_sent || self.any_socket(|socket, queue| socket.may_read(queue)) {
            true => Ok(Flow::Again),
            false => Ok(Flow::Wait),
        }
    }

    /// Calls `action` for every socket, and returns whether it has returned true for any.
    fn any_socket(&mut self, mut action: impl FnMut(&mut Socket, &mut Queue) -> bool) -> bool {
        let mut result = false;
        for (id, socket) in &mut self.sockets {
            result |= action(socket, self.controller.queue(*id).expect("each socket has its queue"));
        }
        result
    }

    fn process(&mut self, cx: &mut Context<'_>) -> Result<(), Termination> {
        let is_paused = self.registration.is_paused() || cx.is_draining();
        self.controller.set_paused(is_paused);
        loop {
            cx.hold(self.controller.held_bytes());
            let has_room = !is_paused && cx.has_room(self.controller.is_idle());
            match self.controller.poll(cx.now(), has_room)? {
                Some(ControllerEvent::Submit(token, op)) => cx.submit(Tag(token.0), op, false),
                Some(ControllerEvent::Responded(challenge)) => cx.confirm_path(challenge),
                Some(ControllerEvent::Disabled) => self.end_io(cx),
                Some(ControllerEvent::Reserved) => {}
                None => return Ok(()),
            }
        }
    }

    /// Handles the sockets that the host has closed. Their unread commands are never started, because the host may
    /// have retried them elsewhere.
    fn check_sockets(&mut self, cx: &mut Context<'_>) -> Result<(), EndReason> {
        match self.sockets.iter().position(|(_, socket)| socket.readiness.closed) {
            Some(0) => return Err(EndReason::Disconnected),
            Some(_) => self.end_io(cx),
            None => {}
        }
        Ok(())
    }

    fn end_io(&mut self, cx: &mut Context<'_>) {
        self.any_socket(|socket, queue| socket.flush(cx, queue));
        for (id, _socket) in self.sockets.drain(1..) {
            cx.unwatch(id.into());
        }
        self.controller.end_io(cx.now());
        self.slot.set_frontend(None);
        self.phase = Phase::Closing;
        cx.leave();
    }

    /// Completes the submitted operations before a shutdown or a take-over closes the controller (rule NV8).
    fn check_stopping(&mut self, cx: &mut Context<'_>) -> Result<(), EndReason> {
        if !cx.is_draining() && !self.registration.is_awaited() {
            return Ok(());
        }
        cx.waive_limits(Waiver::Free);
        cx.withdraw_waiting_writes(|_| true);
        // A host that withholds data, or does not read, must not delay the export.
        if self.controller.is_executing() {
            return Ok(());
        }
        if cx.is_draining() {
            return Err(EndReason::Shutdown);
        }
        self.registration.report_quiescent(cx);
        Ok(())
    }

    fn end(&mut self, cx: &mut Context<'_>, reason: &EndReason) {
        if let EndReason::Protocol(_) = reason {
            self.export.nvme.terminations.increment(1);
            self.any_socket(|socket, queue| socket.flush(cx, queue));
        }
        let from = &self.guest.description;
        if self.phase == Phase::Closing || matches!(reason, EndReason::Disconnected | EndReason::Shutdown) {
            tracing::debug!(volume = self.name, from, "NVMe controller ended: {reason}");
        } else if cx.may_log() {
            tracing::warn!(volume = self.name, from, "NVMe controller closed: {reason}");
        }
    }
}

impl Frontend for VolumeController {
    fn start(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        cx.describe(&self.name, Lookup::LiveId(self.volume));
        self.sockets[0].1.watch(cx, 0)
    }

    fn handle(&mut self, cx: &mut Context<'_>, event: Event) -> Flow {
        if self.registration.poll_commands(cx, &event) && self.registration.must_close() {
            self.registration.close(cx);
            return Flow::Close;
        }
        self.dispatch(cx, event).unwrap_or_else(|reason| {
            self.end(cx, &reason);
            Flow::Close
        })
    }

    fn complete(&mut self, tag: Tag, result: Result<VolumeReply, VolumeError>) {
        match &result {
            Err(VolumeError::Fenced | VolumeError::Shutdown) => self.export.nvme.path_errors.increment(1),
            Err(error @ (VolumeError::Lost(_) | VolumeError::Gone(_))) => self.failure = Some(error.clone()),
            _ => {}
        }
        self.controller.complete(RequestToken(tag.0), result);
    }

    fn may_open(&self, volume: &VolumeDescription) -> bool {
        self.export.serves(&volume.name) && !self.export.config.read_only
    }

    fn note(&mut self, file: usize, event: &FileEvent) {
        if let Some((_, socket)) = self.sockets.iter_mut().find(|(id, _)| usize::from(*id) == file) {
            socket.readiness.note(event);
        }
    }
}
