//! The start of a queue: the Connect command, and the host's authentication. Any bad command ends the handshake.

use std::time::Duration;

use cairn_proto::nvme::is_valid_nqn;
use cairn_trust::chap::ChapSecret;

use super::chap::{Chap, WRONG_SECRET};
use super::command::{Command, Fields, Status, fabrics, field};
use super::limits::{CAPSULE_DATA_BYTES_MAX, IO_QUEUES_MAX, QUEUE_DEPTH_MAX};
use super::pdu::Termination;
use super::queue::{Input, Queue};

const CONNECT_DATA_BYTES: usize = 1024;
const ANY_CONTROLLER: u16 = 0xffff;
const AUTHENTICATION_REQUIRED: u64 = 1 << 17;

/// The content of a Connect command. Nothing in it is proven yet.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConnectRequest {
    /// The host's NQN, which is printable.
    pub host: String,
    /// The host's UUID.
    pub host_id: [u8; 16],
    /// The subsystem's NQN, which is printable.
    pub subsystem: String,
    /// The id of the queue. Queue 0 creates a controller, and any other one joins `controller`.
    pub queue: u16,
    /// The id of the controller. For queue 0 it is set by [`Handshake::accept`].
    pub controller: u16,
    /// Time without a command on the admin queue after which the controller ends; zero for none.
    pub keep_alive: Duration,
}

/// The response to a Connect command that is not accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConnectRefusal {
    /// The host may not use the subsystem, or there is no such subsystem. The host gives up.
    Forbidden,
    /// The host should retry (rule NV6).
    Unavailable,
}

/// A step of the handshake on which its owner must act.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HandshakeEvent {
    /// Call [`Handshake::accept`] or [`Handshake::refuse`]. No input is parsed until then.
    Connect(ConnectRequest),
    /// The queue is ready for its controller: call [`Handshake::finish`].
    Established,
    /// Send the outbox, and close the connection. The text is for the log.
    Failed(&'static str),
}

#[derive(Default)]
enum Step {
    #[default]
    AwaitConnect,
    /// The Connect command with this id waits for the owner's decision.
    Deciding(u16),
    Authenticating(Box<Chap>),
    Established,
    /// Each command gets a retryable error. After the message AUTH_Failure1, Linux would remove its controller for
    /// good, so a reconnect during the rotation of a secret would cost the host its disk.
    WrongSecret,
    Failed(&'static str),
}

/// The state of a connection until it belongs to a controller.
#[derive(Default)]
pub struct Handshake {
    queue: Queue,
    request: ConnectRequest,
    step: Step,
}

impl Handshake {
    /// Returns the transport, for the socket's input and output.
    pub fn queue(&mut self) -> &mut Queue {
        &mut self.queue
    }

    /// Returns the Connect command's content; empty before it has arrived.
    pub fn request(&self) -> &ConnectRequest {
        &self.request
    }

    /// Processes input up to the next event. `Established` and `Failed` are final, and are returned again.
    ///
    /// # Errors
    /// The host has violated the transport protocol. Send the outbox, and close the connection.
    pub fn poll(&mut self) -> Result<Option<HandshakeEvent>, Termination> {
        loop {
            match self.step {
                Step::Deciding(_) => return Ok(None),
                Step::Established => return Ok(Some(HandshakeEvent::Established)),
                Step::Failed(reason) => return Ok(Some(HandshakeEvent::Failed(reason))),
                Step::WrongSecret => {
                    // Linux retries the command on this connection, and would wait a minute for the response.
                    while let Some(Input::Command(command)) = self.queue.next_input()? {
                        self.queue.complete(command.id(), Status::AUTHENTICATE_AGAIN, 0);
                    }
                    return Ok(Some(HandshakeEvent::Failed(WRONG_SECRET.reason)));
                }
                Step::AwaitConnect | Step::Authenticating(_) => {}
            }
            let Some(Input::Command(command)) = self.queue.next_input()? else {
                return Ok(None);
            };
            let (result, reason) = match self.step {
                Step::AwaitConnect => (self.connect(&command), "the first command is not a valid Connect"),
                _ => (self.authenticate(&command), "the host has not presented its secret"),
            };
            if let Err(status) = result {
                self.queue.complete(command.id(), status, 0);
                self.step = Step::Failed(reason);
            } else if let Step::Deciding(_) = self.step {
                return Ok(Some(HandshakeEvent::Connect(self.request.clone())));
            }
        }
    }

    /// Accepts the Connect command for the controller with the id `controller`. With a `secret`, the host must then
    /// sign a part of `nonce`, which must be unpredictable.
    pub fn accept(&mut self, controller: u16, secret: Option<ChapSecret>, nonce: [u8; 64]) {
        let flags = if secret.is_some() { AUTHENTICATION_REQUIRED } else { 0 };
        self.decide(Status::SUCCESS, u64::from(controller) | flags);
        self.request.controller = controller;
        self.step = match secret {
            Some(secret) => Step::Authenticating(Box::new(Chap::new(secret, nonce))),
            None => Step::Established,
        };
    }

    /// Refuses the Connect command.
    pub fn refuse(&mut self, refusal: ConnectRefusal) {
        match refusal {
            ConnectRefusal::Forbidden => self.decide(Status::CONNECT_HOST, 0),
            ConnectRefusal::Unavailable => self.decide(Status::CONNECT_BUSY, 0),
        }
        self.step = Step::Failed("the Connect command was refused");
    }

    /// Returns the established queue, with its unsent output and unparsed input.
    ///
    /// # Panics
    /// The queue is not established.
    pub fn finish(self) -> (Queue, ConnectRequest) {
        assert!(
            matches!(self.step, Step::Established),
            "the handshake has not succeeded"
        );
        (self.queue, self.request)
    }

    fn decide(&mut self, status: Status, result: u64) {
        let Step::Deciding(id) = self.step else {
            panic!("no Connect command is waiting");
        };
        self.queue.complete(id, status, result);
    }

    fn connect(&mut self, command: &Command) -> Result<(), Status> {
        if command.fabrics_type() != Some(fabrics::CONNECT) {
            return Err(Status::SEQUENCE_ERROR);
        }
        command.check_payload(CONNECT_DATA_BYTES)?;
        if command.data.is_empty() {
            return Err(Status::SGL_TYPE);
        }
        if command.entry.u16_at(40) != 0 {
            return Err(Status::CONNECT_FORMAT);
        }
        let request = ConnectRequest {
            host: parse_nqn(&command.data[512..768])?,
            host_id: field(&command.data, 0),
            subsystem: parse_nqn(&command.data[256..512])?,
            queue: command.entry.u16_at(42),
            controller: command.data.u16_at(16),
            keep_alive: Duration::from_millis(command.dword(12).into()),
        };
        let last_slot = command.entry.u16_at(44);
        // A host can't read the maximum depth before it has an admin queue. Admin commands complete at once, so their
        // number needs no limit.
        let is_valid = match request.queue {
            0 => request.controller == ANY_CONTROLLER,
            id => id <= IO_QUEUES_MAX && last_slot < QUEUE_DEPTH_MAX,
        };
        if !is_valid || last_slot == 0 {
            return Err(Status::CONNECT_PARAMETERS);
        }
        self.queue.set_connected(request.queue, last_slot.saturating_add(1));
        self.request = request;
        self.step = Step::Deciding(command.id());
        Ok(())
    }

    fn authenticate(&mut self, command: &Command) -> Result<(), Status> {
        let Step::Authenticating(chap) = &mut self.step else {
            unreachable!("the caller has checked the step");
        };
        let length = command.dword(11) as usize;
        match command.fabrics_type() {
            Some(fabrics::AUTHENTICATION_SEND) => {
                command.check_payload(length)?;
                chap.receive(&command.data, &self.request);
                self.queue.complete(command.id(), Status::SUCCESS, 0);
            }
            Some(fabrics::AUTHENTICATION_RECEIVE) => {
                command.check_buffer(length)?;
                let (mut message, result) = chap.response();
                if !(message.len()..=CAPSULE_DATA_BYTES_MAX).contains(&length) {
                    return Err(Status::INVALID_FIELD);
                }
                if result == Some(Err(WRONG_SECRET)) {
                    self.queue.complete(command.id(), Status::AUTHENTICATE_AGAIN, 0);
                    self.step = Step::WrongSecret;
                    return Ok(());
                }
                message.resize(length, 0);
                self.queue.complete_with_data(command.id(), vec![message.into()]);
                match result {
                    Some(Ok(())) => self.step = Step::Established,
                    Some(Err(failure)) => self.step = Step::Failed(failure.reason),
                    None => {}
                }
            }
            _ => return Err(Status::AUTHENTICATION_REQUIRED),
        }
        Ok(())
    }
}

fn parse_nqn(field: &[u8]) -> Result<String, Status> {
    let text = std::ffi::CStr::from_bytes_until_nul(field)
        .ok()
        .and_then(|it| it.to_str().ok());
    let nqn = text.filter(|text| is_valid_nqn(text));
    nqn.map(str::to_string).ok_or(Status::CONNECT_PARAMETERS)
}
