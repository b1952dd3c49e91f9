//! The frontend for a new TCP connection, until its host is authenticated. The socket then becomes the admin queue of a
//! new controller, or joins an existing one.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use cairn_client::driver::socket::Stream;
use cairn_client::frontend::{Address, Context, Event, FileEvent, Flow, Frontend};
use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;
use cairn_trust::limits::{UNAUTHENTICATED_BYTES_MAX, UNAUTHENTICATED_TIMEOUT};

use super::controller::VolumeController;
use super::discovery::DiscoveryController;
use super::meta::Decision;
use super::protocol::{ConnectRefusal, ConnectRequest, DiscoveryEntry, Handshake, HandshakeEvent, Queue};
use super::socket::Socket;
use super::table::{AdmittedHost, EvictionNotice, UnauthenticatedSlot};
use crate::shared::ExportState;

/// A discovery controller has no I/O queues that would look it up, so all have the same id.
const DISCOVERY_CONTROLLER_ID: u16 = 1;

/// A connection whose handshake has succeeded.
pub(super) struct EstablishedQueue {
    pub(super) socket: Socket,
    pub(super) queue: Queue,
    pub(super) request: ConnectRequest,
    pub(super) peer: IpAddr,
}

/// The controller that gets the connection after its handshake.
enum Destination {
    New(AdmittedHost),
    Existing(VolumeId, Address),
    Discovery(Vec<DiscoveryEntry>),
}

pub(crate) struct Connection {
    export: Arc<ExportState>,
    peer: IpAddr,
    /// `None` once the socket was handed over.
    socket: Option<Socket>,
    handshake: Handshake,
    slot: Option<UnauthenticatedSlot>,
    deadline: Time,
    received_bytes: usize,
    destination: Option<Destination>,
    /// Whether a refusal was counted and logged.
    is_refused: bool,
}

impl Connection {
    pub(crate) fn new(export: Arc<ExportState>, stream: Stream, now: Time) -> io::Result<Connection> {
        let Stream::Tcp(tcp) = &stream else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        Ok(Connection {
            export,
            peer: tcp.peer_addr()?.ip().to_canonical(),
            socket: Some(Socket::new(stream)),
            handshake: Handshake::default(),
            slot: None,
            deadline: now + UNAUTHENTICATED_TIMEOUT,
            received_bytes: 0,
            destination: None,
            is_refused: false,
        })
    }

    /// Reads once, and advances the handshake. Returns the reason if the connection must close.
    fn drive(&mut self, cx: &mut Context<'_>) -> Result<Flow, String> {
        let socket = self.socket.as_mut().expect("the frontend ends with its socket");
        let count = socket.read(cx, self.handshake.queue());
        if let Some(slot) = self.slot.as_ref().filter(|_| self.received_bytes == 0 && count > 0) {
            slot.mark_active();
        }
        self.received_bytes += count;
        let event = self.handshake.poll();
        // The last response is sent by the controller, so that the host can't use it before it exists.
        if event != Ok(Some(HandshakeEvent::Established)) {
            socket.flush(cx, self.handshake.queue());
        }
        let is_closed = socket.readiness.closed;
        let may_read = socket.may_read(self.handshake.queue());
        match event {
            Err(termination) => {
                self.export.nvme.terminations.increment(1);
                return Err(termination.to_string());
            }
            // The host closes the connection. Linux may lose the last response if the target does so first.
            Ok(Some(HandshakeEvent::Failed(reason))) => self.record_refusal(cx, reason),
            _ if is_closed => {}
            Ok(Some(HandshakeEvent::Established)) => return self.hand_over(cx).map(|()| Flow::Close),
            Ok(Some(HandshakeEvent::Connect(request))) => {
                self.connect(cx, request);
                return Ok(Flow::Again);
            }
            Ok(None) => {}
        }
        match is_closed {
            true if self.destination.is_some() => Err("the host has not presented its secret".to_string()),
            true => Ok(Flow::Close),
            _ if self.received_bytes > UNAUTHENTICATED_BYTES_MAX => {
                Err("the host sent too much data before authenticating".to_string())
            }
            _ if cx.now() >= self.deadline => Err("authentication timed out".to_string()),
            _ if may_read => Ok(Flow::Again),
            _ => Ok(Flow::Wait),
        }
    }

    fn connect(&mut self, cx: &mut Context<'_>, request: ConnectRequest) {
        if request.queue == 0 {
            return self.export.nvme.lookups.start(request, self.peer, cx.address());
        }
        match self.export.nvme.find_controller(&request, self.peer) {
            Some((host, frontend)) => {
                self.handshake
                    .accept(request.controller, host.secret, *cairn_trust::random());
                self.destination = Some(Destination::Existing(host.volume, frontend));
            }
            // The controller may just have ended, for example in a restart, so the host must not give up.
            None => self.refuse(
                cx,
                ConnectRefusal::Unavailable,
                "the host has no controller that lacks this queue",
            ),
        }
    }

    fn handle_decision(&mut self, cx: &mut Context<'_>, decision: Decision) {
        match decision {
            Decision::Admitted { host, export_number } => {
                match self.export.nvme.propose_id(&host, self.peer, export_number) {
                    Some(id) => {
                        self.handshake.accept(id, host.secret.clone(), *cairn_trust::random());
                        self.destination = Some(Destination::New(host));
                    }
                    None => self.refuse(cx, ConnectRefusal::Unavailable, "the host has too many controllers"),
                }
            }
            Decision::Discovery(entries) => {
                self.handshake.accept(DISCOVERY_CONTROLLER_ID, None, [0; 64]);
                self.destination = Some(Destination::Discovery(entries));
            }
            Decision::Refused(refusal, reason) => self.refuse(cx, refusal, &reason),
        }
    }

    fn refuse(&mut self, cx: &mut Context<'_>, refusal: ConnectRefusal, reason: &str) {
        self.handshake.refuse(refusal);
        self.record_refusal(cx, reason);
    }

    fn record_refusal(&mut self, cx: &mut Context<'_>, reason: &str) {
        if !std::mem::replace(&mut self.is_refused, true) && self.export.count_refusal(cx) {
            let ConnectRequest { host, subsystem, .. } = self.handshake.request();
            tracing::warn!(from = %self.peer, host, subsystem, "NVMe host rejected: {reason}");
        }
    }

    fn hand_over(&mut self, cx: &mut Context<'_>) -> Result<(), String> {
        cx.unwatch(0);
        self.slot = None;
        let (queue, request) = std::mem::take(&mut self.handshake).finish();
        let socket = self.socket.take().expect("the frontend ends with its socket");
        let established = EstablishedQueue {
            socket,
            queue,
            request,
            peer: self.peer,
        };
        let target = &self.export.nvme;
        let started = match self.destination.take().expect("the Connect command was accepted") {
            Destination::New(host) => {
                let slot = target.add_controller(host.clone(), established.request.clone(), self.peer);
                let slot = slot.ok_or("the host has too many controllers")?;
                cx.add(VolumeController::new(cx, self.export.clone(), established, &host, slot))
            }
            Destination::Existing(volume, frontend) => {
                if !target.add_queue(volume, &established.request, &frontend) {
                    return Err("the queue's controller has ended".to_string());
                }
                frontend.send(established);
                Ok(())
            }
            Destination::Discovery(entries) => {
                cx.add(DiscoveryController::new(cx.now(), target.clone(), established, entries))
            }
        };
        started.map_err(|error| error.to_string())
    }
}

impl Frontend for Connection {
    fn start(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.slot = Some(self.export.nvme.add_unauthenticated(cx.address(), self.peer));
        self.socket.as_ref().map_or(Ok(()), |socket| socket.watch(cx, 0))
    }

    fn handle(&mut self, cx: &mut Context<'_>, event: Event) -> Flow {
        let result = match event {
            _ if cx.is_draining() => Ok(Flow::Close),
            Event::Message(message) if message.is::<EvictionNotice>() => {
                Err("the unauthenticated connection was dropped to free a slot for a newer one".to_string())
            }
            Event::Message(message) => {
                self.handle_decision(cx, *message.downcast().expect("no other message is sent here"));
                self.drive(cx)
            }
            _ => self.drive(cx),
        };
        result.unwrap_or_else(|reason| {
            self.record_refusal(cx, &reason);
            Flow::Close
        })
    }

    fn note(&mut self, _file: usize, event: &FileEvent) {
        if let Some(socket) = &mut self.socket {
            socket.readiness.note(event);
        }
    }
}
