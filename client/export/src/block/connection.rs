//! The frontend that serves the I/O of one block device. It keeps the volume open for the lifetime of the device and
//! serves the kernel's NBD sockets, one at a time. Tasks on the tokio runtime control it through a [`Handle`].

use std::collections::VecDeque;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Weak};

use cairn_client::core::api::VolumeDescription;
use cairn_client::driver::OpenError;
use cairn_client::driver::limits::ROUNDS_MAX;
use cairn_client::driver::socket::{ReadOutcome, Readiness, Stream};
use cairn_client::frontend::{
    Address, BlockDevice, Context, Departure, DeviceState, DiskId, Event, FileEvent, Flow, Frontend, Interest, Lookup,
    PlugPolicy, Tag, disk_id,
};
use cairn_client::volume::api::Waiver;
use cairn_client::volume::api::{VolumeError, VolumeOp, VolumeReply};
use cairn_proto::ids::{GuestName, VolumeId};
use cairn_proto::time::Time;
use tokio::sync::{mpsc, oneshot, watch};

use super::State;
use crate::AttachError;
use crate::limits::DESCRIBE_PAUSE;
use crate::nbd::protocol::{
    CloseReason, ExportInfo, Input, Negotiated, RequestToken, Transmission, TransmissionLimits,
};
use crate::shared::ExportState;
use crate::takeover::{Client, Disk, Registration};

/// Request tag that marks a volume operation issued by this server itself, as opposed to an I/O request from the
/// kernel.
const OWN_TAG: Tag = Tag(usize::MAX);
const WAITS_FOR_META: &str = "waiting for a response from the metadata servers";

type Reply = oneshot::Sender<Result<VolumeReply, VolumeError>>;

pub(super) enum Command {
    /// Opens a volume or snapshot without yet claiming exclusive access to it. The fields are its name, its lookup key
    /// and, if already known from a previous server process, its metadata.
    Open(String, Lookup, Option<Box<VolumeDescription>>),
    /// Claims exclusive access to the volume for this block device, as soon as the volume is open.
    Claim(BlockDevice),
    /// Starts serving NBD requests from the kernel on a socket. The fields are the socket, bytes already read from it,
    /// the read-only flag, and a channel that fires once the socket has closed and all its operations have finished.
    /// The channel carries whether the kernel removed the device.
    Serve(UnixStream, Vec<u8>, bool, oneshot::Sender<bool>),
    Submit(VolumeOp, Reply),
    /// Fails all current and future I/O requests of the block device, and records the given reason.
    Fail(String),
    /// Releases this block device's exclusive access to the volume; must follow [`Command::Fail`]. The channel fires
    /// once the metadata servers have recorded the release.
    Release(VolumeId, GuestName, oneshot::Sender<()>),
}

/// Status of the connection that serves a kernel block device's I/O, as published to the tasks that manage the device.
#[derive(Clone)]
pub(super) struct Status {
    address: Option<Address>,
    /// Id and name of the volume or snapshot, once it is open.
    pub(super) disk: Option<(DiskId, String)>,
    /// Constructor of the error to report if the volume cannot be opened. `None` if there is no error, or only a
    /// transient one.
    pub(super) open_error: Option<fn(String) -> AttachError>,
    pub(super) state: State,
    pub(super) reason: String,
    /// Size of the volume in bytes.
    pub(super) size: u64,
    /// Whether I/O is making progress: a kernel socket is connected, and it is either idle or has completed a request
    /// since the last periodic timer tick.
    pub(super) is_progressing: bool,
}

/// Handle with which tokio tasks control the connection that serves a block device's I/O. Dropping it closes the
/// connection, but the metadata servers continue to list the device as the volume's user.
pub(super) struct Handle {
    /// Channel for commands to the connection that serves the block device. The I/O threads' own message queues are not
    /// used, because they lose messages while a connection migrates between threads. The channel can be unbounded
    /// because each control request sends only a few commands.
    commands: mpsc::UnboundedSender<Command>,
    pub(super) status: watch::Receiver<Status>,
    /// Has one more reference for each resize in progress.
    resizes: Arc<()>,
}

impl Handle {
    /// Starts the connection that serves one block device. For a device restored from its state file, `disk` identifies
    /// its volume. That volume is registered at once, so that a live restart hands it to the new server process even if
    /// it was never opened.
    pub(super) fn start(export: &Arc<ExportState>, disk: Option<Disk>) -> Handle {
        let member = export.connections.add();
        if let Some(disk) = disk {
            member.register_disk(disk);
        }
        let (sender, orders) = mpsc::unbounded_channel();
        let (status, receiver) = watch::channel(Status {
            address: None,
            disk: None,
            open_error: None,
            state: State::Waiting,
            reason: WAITS_FOR_META.to_string(),
            size: 0,
            is_progressing: false,
        });
        let resizes = Arc::new(());
        let port = export.block_spawner.get().expect("it starts with the export");
        port.send(Connection {
            export: export.clone(),
            commands: orders,
            status,
            pending_lookup: None,
            registration: member,
            describe_at: None,
            guest: None,
            stage: Stage::Opening,
            socket: None,
            internal_ops: VecDeque::new(),
            internal_reply: None,
            resizes: Arc::downgrade(&resizes),
        });
        Handle {
            commands: sender,
            status: receiver,
            resizes,
        }
    }

    /// Suspends the volume's rate limits until the returned guard is dropped. The kernel resizes a device only after
    /// all its requests have completed, and a shutdown or a take-over waits for the resize (rule Q5).
    pub(super) fn begin_resize(&self) -> Arc<()> {
        self.resizes.clone()
    }

    pub(super) fn send(&self, order: Command) {
        let _ = self.commands.send(order);
        if let Some(address) = self.status().address {
            address.send(());
        }
    }

    pub(super) fn status(&self) -> Status {
        self.status.borrow().clone()
    }
}

/// An event handler on an I/O thread that receives new block device connections as messages, and starts serving them on
/// that thread.
pub(crate) struct Spawner(pub(crate) Arc<ExportState>);

impl Frontend for Spawner {
    fn start(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.0.block_spawner.get_or_init(|| cx.address());
        Ok(())
    }

    fn handle(&mut self, cx: &mut Context<'_>, event: Event) -> Flow {
        match event {
            _ if cx.is_draining() => return Flow::Close,
            Event::Message(it) => drop(cx.add(*it.downcast::<Connection>().expect("only handles send here"))),
            _ => {}
        }
        Flow::Wait
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Opening,
    InSession,
    Failed { is_in_session: bool },
}

struct Connection {
    export: Arc<ExportState>,
    commands: mpsc::UnboundedReceiver<Command>,
    status: watch::Sender<Status>,
    pending_lookup: Option<(String, Lookup)>,
    describe_at: Option<Time>,
    registration: Registration,
    guest: Option<BlockDevice>,
    stage: Stage,
    socket: Option<KernelSocket>,
    internal_ops: VecDeque<(VolumeOp, Reply)>,
    internal_reply: Option<Reply>,
    /// See [`Handle::begin_resize`].
    resizes: Weak<()>,
}

/// State of one NBD socket to the kernel.
struct KernelSocket {
    stream: Stream,
    readiness: Readiness,
    transmission: Transmission,
    /// Whether the socket has failed or closed. A broken socket is no longer read or written.
    is_broken: bool,
    is_removed: bool,
    /// Whether a request on this socket has completed since the last periodic timer tick.
    has_completed: bool,
    ended: oneshot::Sender<bool>,
}

impl Frontend for Connection {
    fn start(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.status.send_modify(|it| it.address = Some(cx.address()));
        cx.address().send(());
        Ok(())
    }

    fn handle(&mut self, cx: &mut Context<'_>, event: Event) -> Flow {
        let may_read = matches!(event, Event::Turn);
        if !matches!(event, Event::Turn | Event::Resume) {
            if self.registration.poll_commands(cx, &event) && self.registration.must_close() {
                self.registration.close(cx);
                return Flow::Close;
            }
            // Do not process commands after `open`, because the frontend may be about to move to another thread.
            if let Event::Described(result) = event {
                self.handle_description(cx, self.registration.filter_lookup(cx, result));
                return Flow::Wait;
            }
            if !self.process_event(cx, event) {
                return Flow::Close;
            }
        }
        self.advance(cx);
        let flow = self.drive(cx, may_read);
        if self.registration.is_awaited() || self.internal_reply.is_some() || self.resizes.strong_count() > 1 {
            cx.waive_limits(Waiver::Free);
        }
        if self.registration.is_awaited() {
            self.report_quiescent(cx);
        }
        flow
    }

    fn complete(&mut self, tag: Tag, result: Result<VolumeReply, VolumeError>) {
        if self.stage != Stage::InSession {
            return;
        }
        if let Some(reply) = self.internal_reply.take_if(|_| tag == OWN_TAG) {
            let _ = reply.send(result);
        } else if let Some(link) = &mut self.socket {
            // BD4: on shutdown, drop the socket instead of replying. An error would reach the file system, whereas the
            // kernel retries an unanswered request.
            link.is_broken |= matches!(result, Err(VolumeError::Shutdown));
            link.has_completed = true;
            link.transmission.complete(RequestToken(tag.0), result);
        }
    }

    fn has_running_guest(&self) -> bool {
        self.socket.is_some()
    }

    fn may_open(&self, volume: &VolumeDescription) -> bool {
        self.guest.is_some() || self.export.serves(&volume.name)
    }

    fn note(&mut self, _file: usize, event: &FileEvent) {
        if let Some(link) = &mut self.socket {
            link.readiness.note(event);
        }
    }
}

impl Connection {
    /// Handles `event` and any queued commands. Returns false if the connection should close.
    fn process_event(&mut self, cx: &mut Context<'_>, event: Event) -> bool {
        match event {
            Event::Close(_) => return false,
            Event::Tick => self.tick(cx),
            Event::Opened(Err(error)) => self.handle_description(cx, Err(error)),
            Event::Opened(Ok(volume)) => self.status.send_modify(|it| {
                (it.address, it.size) = (Some(cx.address()), volume.size.0);
                it.disk = Some((disk_id(&volume), volume.name));
            }),
            Event::Device(state) if self.stage == Stage::InSession => match state {
                DeviceState::Waiting => self.publish_status(State::Waiting, WAITS_FOR_META.to_string()),
                DeviceState::Serving => self.publish_status(State::Serving, String::new()),
                DeviceState::Following => self.publish_status(State::Following, String::new()),
                DeviceState::Busy(why) | DeviceState::Lost(why) => self.fail(why),
            },
            _ => {}
        }
        while let Ok(order) = self.commands.try_recv() {
            let may_move = matches!(order, Command::Open(_, _, Some(_)));
            self.apply(cx, order);
            if may_move {
                break;
            }
        }
        !self.commands.is_closed() || !self.commands.is_empty()
    }

    fn apply(&mut self, cx: &mut Context<'_>, order: Command) {
        match order {
            Command::Open(name, lookup, described) => {
                match described {
                    Some(volume) => self.handle_description(cx, Ok(volume)),
                    None => cx.describe(&name, lookup),
                }
                self.pending_lookup = Some((name, lookup));
            }

            Command::Claim(guest) => self.guest = Some(guest),
            Command::Serve(socket, unread, read_only, ended) => {
                assert!(self.socket.is_none(), "a device has one socket at a time");
                let link = self.socket.insert(KernelSocket::new(socket, &unread, read_only, ended));
                link.is_broken = cx
                    .watch(0, &link.stream, Interest::READABLE | Interest::WRITABLE)
                    .is_err();
            }
            Command::Submit(..) if self.stage != Stage::InSession => {}
            Command::Submit(op, reply) => {
                self.internal_ops.retain(|(_, reply)| !reply.is_closed());
                self.internal_ops.push_back((op, reply));
            }
            Command::Fail(why) => self.fail(why),
            Command::Release(volume, name, reply) => {
                match std::mem::replace(&mut self.stage, Stage::Failed { is_in_session: false }) {
                    Stage::Failed { is_in_session: true } => cx.end_session(Departure::Clean),
                    _ if self
                        .guest
                        .as_ref()
                        .is_some_and(|it| matches!(it.plug, PlugPolicy::ReadOnly)) => {}
                    _ => cx.guest_ended(volume, name),
                }
                cx.leave_and_notify(reply);
            }
        }
    }

    fn publish_status(&self, state: State, reason: String) {
        self.status.send_modify(|it| (it.state, it.reason) = (state, reason));
    }

    fn tick(&mut self, cx: &mut Context<'_>) {
        if self.describe_at.take_if(|at| *at <= cx.now()).is_some()
            && let Some((name, lookup)) = &self.pending_lookup
        {
            cx.describe(name, *lookup);
        }
        // A resize would wait for these writes, and a shutdown or a take-over for the resize.
        let lacks_space = !cx.waiting_writes().is_empty();
        let is_flowing = self.socket.as_mut().is_some_and(|link| {
            (std::mem::take(&mut link.has_completed) || link.transmission.is_idle()) && !link.is_broken && !lacks_space
        });
        self.status.send_if_modified(|it| {
            let before = (it.size, it.is_progressing);
            (it.size, it.is_progressing) = (cx.size().unwrap_or(it.size), is_flowing);
            before != (it.size, it.is_progressing)
        });
    }

    /// Handles the result of a volume lookup. Errors that can be fixed, such as a missing key, are retried so that the
    /// I/O of an existing device waits instead of failing (BD3).
    fn handle_description(&mut self, cx: &mut Context<'_>, result: Result<Box<VolumeDescription>, OpenError>) {
        let error = match result {
            _ if self.stage != Stage::Opening => return,
            Ok(volume) => {
                let read_only = self.export.is_read_only(&volume.name)
                    || self.guest.as_ref().is_some_and(|it| it.plug == PlugPolicy::ReadOnly);
                if self
                    .registration
                    .register_disk(Disk::new(disk_id(&volume), &volume.name, read_only))
                {
                    return cx.open(volume);
                }
                OpenError::Shutdown
            }
            Err(error) => error,
        };
        let refusal: Option<fn(String) -> AttachError> = match error {
            OpenError::NotFound(_) => Some(AttachError::NotFound),
            OpenError::Unreachable(_) | OpenError::Withheld | OpenError::Shutdown => None,
            _ => Some(AttachError::Refused),
        };
        self.status
            .send_modify(|it| (it.open_error, it.reason) = (refusal, error.to_string()));
        match error {
            OpenError::NotFound(_) | OpenError::IsFollower(..) => self.fail(error.to_string()),
            _ => self.describe_at = Some(cx.now() + DESCRIBE_PAUSE),
        }
    }

    fn fail(&mut self, why: String) {
        if matches!(self.stage, Stage::Failed { .. }) {
            return;
        }
        let is_in_session = self.stage == Stage::InSession;
        self.publish_status(State::Lost, why);
        (self.stage, self.internal_reply) = (Stage::Failed { is_in_session }, None);
        self.internal_ops.clear();
        // Fail the in-flight requests now, because they might otherwise wait for a quorum forever.
        if let Some(KernelSocket { transmission, .. }) = &mut self.socket {
            for token in Vec::from_iter(transmission.tokens()) {
                transmission.complete(token, Err(VolumeError::Fenced));
            }
        }
    }

    /// During a live restart, reports that this block device's connection is idle, and offers its kernel socket for
    /// transfer to the new server process. Does nothing while a request is in flight that does not wait for free
    /// space.
    fn report_quiescent(&mut self, cx: &Context<'_>) {
        let Some((link, guest)) = self.socket.as_mut().zip(self.guest.as_ref()) else {
            return self.registration.report_quiescent(cx);
        };
        if let Some(unread) = link.transmission.park(&cx.waiting_writes()) {
            self.registration
                .transfer(cx, Client::Block(guest.name.0), unread, &link.stream);
        }
    }

    fn advance(&mut self, cx: &mut Context<'_>) {
        if self.stage == Stage::Opening
            && cx.is_open()
            && let Some(guest) = &self.guest
        {
            cx.begin_device(guest);
            self.stage = Stage::InSession;
        }
        if !self.internal_ops.is_empty()
            && self.internal_reply.is_none()
            && cx.has_room(true)
            && let Some((op, reply)) = self.internal_ops.pop_front()
        {
            self.internal_reply = Some(reply);
            cx.submit(OWN_TAG, op, false);
        }
    }

    fn drive(&mut self, cx: &mut Context<'_>, may_read: bool) -> Flow {
        if let Some(link) = self.socket.as_mut().filter(|link| !link.is_broken) {
            link.transmission.set_paused(self.registration.is_paused());
            link.is_broken = link.drive(cx, self.stage, may_read).is_err();
            cx.hold(link.transmission.held_bytes());
            if link.is_removed {
                self.fail("the block device was detached".to_string());
            }
        }
        let has_lost_socket = self.socket.as_ref().is_some_and(|it| it.is_broken || it.readiness.gone);
        if has_lost_socket || matches!(self.stage, Stage::Failed { .. }) {
            // The kernel repeats these writes on the next socket, or they have failed already.
            cx.withdraw_waiting_writes(|tag| tag != OWN_TAG);
        }
        // Accept a new socket only after all operations of the old one have finished. Otherwise:
        // 1. The kernel resends write w1 on the new socket and gets a response.
        // 2. The kernel writes w2 to the same block.
        // 3. The original w1 completes and overwrites w2.
        if let Some(link) = self
            .socket
            .take_if(|it| it.is_broken && it.transmission.in_flight() == 0)
        {
            cx.unwatch(0);
            cx.hold(0);
            self.status.send_modify(|it| it.is_progressing = false);
            let _ = link.ended.send(link.is_removed);
        }
        if cx.is_draining() && self.socket.as_ref().is_none_or(|link| link.transmission.is_idle()) {
            return Flow::Close;
        }
        let link = self.socket.as_mut().filter(|it| it.readiness.readable && !it.is_broken);
        match link.and_then(|link| link.transmission.read_target()) {
            Some(_) => Flow::Again,
            None => Flow::Wait,
        }
    }
}

impl KernelSocket {
    fn new(socket: UnixStream, unread: &[u8], read_only: bool, ended: oneshot::Sender<bool>) -> KernelSocket {
        // No size limit is needed here: the volume layer checks each request against the volume's current size.
        let size = u64::MAX;
        let negotiated = Negotiated {
            export: String::new(),
            info: ExportInfo { size, read_only },
            structured: false,
            contexts: Vec::new(),
        };
        KernelSocket {
            stream: Stream::Unix(mio::net::UnixStream::from_std(socket)),
            readiness: Readiness::default(),
            transmission: Transmission::new(negotiated, unread, TransmissionLimits::default()),
            is_broken: false,
            is_removed: false,
            has_completed: false,
            ended,
        }
    }

    /// Reads requests from the socket and writes replies to it. Returns an error if the socket closes for any reason.
    fn drive(&mut self, cx: &mut Context<'_>, stage: Stage, may_read: bool) -> io::Result<()> {
        for round in 0..=ROUNDS_MAX {
            self.take_requests(cx, stage)?;
            while self.readiness.writable && !self.transmission.is_parked() && !self.transmission.outbox().is_empty() {
                self.readiness.writable = self.stream.write_from(self.transmission.outbox(), cx.calls())?;
                // Sending replies frees capacity for more requests.
                self.take_requests(cx, stage)?;
            }
            let may_read = may_read && round < ROUNDS_MAX && self.readiness.readable;
            let Some((payload, ahead)) = self.transmission.read_target().filter(|_| may_read) else {
                break;
            };
            let outcome = self.stream.read_into(payload, ahead, cx.calls())?;
            if outcome == ReadOutcome::End {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.transmission.received(outcome.count());
            self.readiness.after_read(outcome);
        }
        let interest = self.readiness.new_interest(&self.stream);
        interest.map_or(Ok(()), |interest| cx.watch(0, &self.stream, interest))
    }

    fn take_requests(&mut self, cx: &mut Context<'_>, stage: Stage) -> io::Result<()> {
        let transmission = &mut self.transmission;
        let has_failed = matches!(stage, Stage::Failed { .. });
        while has_failed || (stage == Stage::InSession && cx.has_room(transmission.needs_admission())) {
            match transmission.next_input() {
                None => break,
                Some(Input::End(reason)) => {
                    self.is_removed = reason == CloseReason::Finished;
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
                Some(Input::Request { token, .. }) if has_failed => {
                    cx.report_error(VolumeError::Fenced);
                    transmission.complete(token, Err(VolumeError::Fenced));
                }
                Some(Input::Request { token, op }) => {
                    cx.hold(transmission.held_bytes());
                    cx.submit(Tag(token.0), op, false);
                }
            }
        }
        Ok(())
    }
}
