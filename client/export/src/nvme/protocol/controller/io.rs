//! The I/O queues of a controller: pairs fused commands, bounds the memory of requests, and completes them.
//!
//! A request waits in the *backlog* until there is memory for it. It is then *started*: its data is requested if it did
//! not come with the command, and its operation is submitted. While there is a backlog, only queues that owe requested
//! data are parsed, because that data may lie behind further commands. The queue depth bounds those commands.

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_client::volume::api::{VolumeError, VolumeReply};
use cairn_proto::time::Time;
use slab::Slab;

use super::request::{Request, status_of};
use super::{ControllerEvent, RequestToken};
use crate::nvme::protocol::command::{Command, Fuse, Status, fabrics, nvm};
use crate::nvme::protocol::limits::{CAPSULE_DATA_BYTES_MAX, CONTROLLER_BYTES_MAX, FUSED_TIMEOUT};
use crate::nvme::protocol::logs::Usage;
use crate::nvme::protocol::pdu::Termination;
use crate::nvme::protocol::queue::{Input, Queue};

struct IoQueue {
    transport: Queue,
    /// The first command of a fused pair, and the deadline for the second.
    first_half: Option<(Command, Time)>,
}

#[derive(Default)]
pub(super) struct IoQueues {
    queues: Vec<IoQueue>,
    /// Index of the queue that was parsed last, so that the queues take turns.
    cursor: usize,
    backlog: VecDeque<Request>,
    started: Slab<Request>,
    started_bytes: u64,
    /// The keys of the started requests whose next operation can be submitted.
    ready: VecDeque<usize>,
    /// Whether no operation may be submitted, not even for a started request.
    pub(super) is_paused: bool,
    pub(super) usage: Usage,
}

impl IoQueues {
    pub(super) fn add(&mut self, mut transport: Queue) -> bool {
        let is_new = transport.id() != 0 && self.queue(transport.id()).is_none();
        if is_new {
            transport.begin_io();
            self.queues.push(IoQueue {
                transport,
                first_half: None,
            });
        }
        is_new
    }

    pub(super) fn queue(&mut self, id: u16) -> Option<&mut Queue> {
        self.queues
            .iter_mut()
            .map(|it| &mut it.transport)
            .find(|it| it.id() == id)
    }

    pub(super) fn has_queues(&self) -> bool {
        !self.queues.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.started.is_empty() && self.unsent_bytes() == 0
    }

    pub(super) fn is_executing(&self) -> bool {
        let with_data = self.started.iter().filter(|(_, it)| it.missing_transfers == 0);
        with_data.count() > self.ready.len()
    }

    pub(super) fn held_bytes(&self) -> u64 {
        self.started_bytes + self.unsent_bytes() + (self.backlog.len() * CAPSULE_DATA_BYTES_MAX) as u64
    }

    fn unsent_bytes(&self) -> u64 {
        self.queues.iter().map(|it| it.transport.unsent_bytes()).sum()
    }

    pub(super) fn poll(
        &mut self,
        now: Time,
        size_bytes: u64,
        mut has_room: bool,
    ) -> Result<Option<ControllerEvent>, Termination> {
        loop {
            if !self.is_paused
                && let Some(key) = self.ready.pop_front()
            {
                let op = self.started[key].next_op();
                return Ok(Some(ControllerEvent::Submit(RequestToken(key), op)));
            }
            has_room &= !self.is_paused && self.started_bytes + self.unsent_bytes() < CONTROLLER_BYTES_MAX;
            if has_room && let Some(request) = self.backlog.pop_front() {
                if self.start(request, size_bytes) {
                    return Ok(Some(ControllerEvent::Reserved));
                }
                continue;
            }
            match self.next_input()? {
                None => return Ok(None),
                Some(Input::Transfer(tag, data)) => self.handle_transfer(tag, data, size_bytes),
                Some(Input::Command(command)) if command.fabrics_type() == Some(fabrics::DISCONNECT) => {
                    self.queues[self.cursor]
                        .transport
                        .complete(command.id(), Status::SUCCESS, 0);
                    return Ok(Some(ControllerEvent::Disabled));
                }
                Some(Input::Command(command)) => {
                    self.backlog
                        .extend(self.queues[self.cursor].accept(now, command, size_bytes));
                }
            }
        }
    }

    /// Returns the input of the next queue that has some, and leaves the cursor at that queue.
    fn next_input(&mut self) -> Result<Option<Input>, Termination> {
        for _ in 0..self.queues.len() {
            self.cursor = (self.cursor + 1) % self.queues.len();
            let queue = &mut self.queues[self.cursor];
            if (self.backlog.is_empty() || queue.transport.awaits_data() || queue.first_half.is_some())
                && let Some(input) = queue.transport.next_input()?
            {
                return Ok(Some(input));
            }
        }
        Ok(None)
    }

    /// Starts `request`. Returns whether it has to wait for its data.
    fn start(&mut self, mut request: Request, size_bytes: u64) -> bool {
        let key = self.started.vacant_key();
        let queue = self.queue(request.queue).expect("requests end with the queues");
        let mut missing = 0;
        for (command, half) in request.commands().zip(0..) {
            if command.opcode() != nvm::READ && command.data.len() < command.buffer_bytes() {
                queue.request_data(command.id(), 2 * key as u16 + half, command.buffer_bytes());
                missing += 1;
            }
        }
        request.missing_transfers = missing;
        self.started_bytes += request.cost_bytes();
        self.started.insert(request);
        self.submit_if_complete(key, size_bytes);
        missing > 0
    }

    fn handle_transfer(&mut self, tag: u16, data: Bytes, size_bytes: u64) {
        let key = usize::from(tag / 2);
        let request = &mut self.started[key];
        let command = request.commands().nth(usize::from(tag % 2));
        command.expect("the queue accepts only requested tags").data = data;
        request.missing_transfers -= 1;
        self.submit_if_complete(key, size_bytes);
    }

    fn submit_if_complete(&mut self, key: usize, size_bytes: u64) {
        if self.started[key].missing_transfers == 0 {
            match self.started[key].check_data(size_bytes) {
                Ok(()) => self.ready.push_back(key),
                Err(status) => self.finish(key, status, Vec::new()),
            }
        }
    }

    pub(super) fn complete(&mut self, RequestToken(key): RequestToken, result: Result<VolumeReply, VolumeError>) {
        let request = &self.started[key];
        let bytes = request.command.buffer_bytes() as u64;
        let status = match result {
            Ok(VolumeReply::Read(data)) if request.command.opcode() == nvm::READ => {
                self.usage.reads += 1;
                self.usage.read_bytes += bytes;
                return self.finish(key, Status::SUCCESS, data);
            }
            Ok(VolumeReply::Read(data)) => request.compare(&data),
            Ok(VolumeReply::Mismatch) => Status::COMPARE_FAILED,
            Ok(_) if request.has_more() => return self.ready.push_back(key),
            Ok(_) => Status::SUCCESS,
            Err(error) => status_of(&error),
        };
        if status == Status::SUCCESS && request.command.opcode() == nvm::WRITE {
            self.usage.writes += 1;
            self.usage.written_bytes += bytes;
        }
        self.finish(key, status, Vec::new());
    }

    fn finish(&mut self, key: usize, status: Status, data: Vec<Bytes>) {
        let request = self.started.remove(key);
        self.started_bytes -= request.cost_bytes();
        let queue = self.queue(request.queue).expect("requests end with the queues");
        match data.is_empty() {
            true => complete_pair(
                queue,
                request.command.id(),
                request.fused_write.map(|it| it.id()),
                status,
            ),
            false => queue.complete_with_data(request.command.id(), data),
        }
    }

    pub(super) fn expire_fused(&mut self, now: Time) {
        for queue in &mut self.queues {
            if queue.first_half.as_ref().is_some_and(|(_, deadline)| *deadline <= now) {
                queue.abort_first_half();
            }
        }
    }
}

impl IoQueue {
    /// Returns the request that `command` makes complete, if any. An invalid command is completed at once.
    fn accept(&mut self, now: Time, command: Command, size_bytes: u64) -> Option<Request> {
        if command.fuse() != Fuse::Second {
            self.abort_first_half();
        }
        let (first, second) = match (command.fuse(), self.first_half.take()) {
            (Fuse::None, _) => (command, None),
            (Fuse::Second, Some((first, _))) => (first, Some(command)),
            (Fuse::First, _) => {
                self.first_half = Some((command, now + FUSED_TIMEOUT));
                return None;
            }
            (Fuse::Second, None) => {
                self.transport.complete(command.id(), Status::FUSED_MISSING, 0);
                return None;
            }
            (Fuse::Reserved, _) => {
                self.transport.complete(command.id(), Status::INVALID_FIELD, 0);
                return None;
            }
        };
        let first_id = first.id();
        let second_id = second.as_ref().map(Command::id);
        Request::new(self.transport.id(), first, second, size_bytes)
            .inspect_err(|status| complete_pair(&mut self.transport, first_id, second_id, *status))
            .ok()
    }

    fn abort_first_half(&mut self) {
        if let Some((command, _)) = self.first_half.take() {
            self.transport.complete(command.id(), Status::FUSED_MISSING, 0);
        }
    }
}

/// Completes the command `first` with `status`, and the command `second` that is fused to it, if any.
fn complete_pair(queue: &mut Queue, first: u16, second: Option<u16>, status: Status) {
    queue.complete(first, status, 0);
    match (second, status) {
        (Some(id), Status::SUCCESS | Status::ANA_TRANSITION) => queue.complete(id, status, 0),
        (Some(id), _) => queue.complete(id, Status::FUSED_FAILED, 0),
        (None, _) => {}
    }
}
