//! The frontend for a discovery controller. Its host has only claimed a name, so it counts as unauthenticated for its
//! whole life, and its lifetime, input and output are bounded.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use cairn_client::frontend::{Context, Event, FileEvent, Flow, Frontend};
use cairn_proto::time::Time;
use cairn_trust::limits::{UNAUTHENTICATED_BYTES_MAX, UNAUTHENTICATED_TIMEOUT};

use super::connection::EstablishedQueue;
use super::protocol::{Controller, DiscoveryEntry, Subsystem};
use super::socket::Socket;
use super::table::{Target, UnauthenticatedSlot};
use crate::limits::{
    NVME_DISCOVERY_BYTES_PER_PATH, NVME_DISCOVERY_LIFETIME, NVME_DISCOVERY_OUTPUT_BYTES,
    NVME_DISCOVERY_OUTPUT_BYTES_PER_PATH,
};

pub(super) struct DiscoveryController {
    target: Arc<Target>,
    peer: IpAddr,
    socket: Socket,
    controller: Controller,
    slot: Option<UnauthenticatedSlot>,
    deadline: Time,
    /// Number of bytes that the host may still send.
    budget_bytes: usize,
    /// Number of bytes that the host may still request.
    output_budget_bytes: u64,
}

impl DiscoveryController {
    pub(super) fn new(
        now: Time,
        target: Arc<Target>,
        admin: EstablishedQueue,
        entries: Vec<DiscoveryEntry>,
    ) -> DiscoveryController {
        let lifetime = if entries.is_empty() {
            UNAUTHENTICATED_TIMEOUT
        } else {
            NVME_DISCOVERY_LIFETIME
        };
        DiscoveryController {
            target,
            peer: admin.peer,
            socket: admin.socket,
            slot: None,
            deadline: now + lifetime,
            budget_bytes: UNAUTHENTICATED_BYTES_MAX + entries.len() * NVME_DISCOVERY_BYTES_PER_PATH,
            output_budget_bytes: NVME_DISCOVERY_OUTPUT_BYTES
                + entries.len() as u64 * NVME_DISCOVERY_OUTPUT_BYTES_PER_PATH,
            controller: Controller::new(now, admin.queue, &admin.request, Subsystem::Discovery(entries)),
        }
    }

    /// Reads and responds once. Returns `None` if the connection must close.
    fn drive(&mut self, cx: &mut Context<'_>) -> Option<Flow> {
        let count = self.socket.read(cx, self.controller.queue(0)?);
        self.budget_bytes = self.budget_bytes.checked_sub(count)?;
        let unsent_bytes = self.controller.held_bytes();
        let result = self.controller.poll(cx.now(), false);
        let response_bytes = self.controller.held_bytes() - unsent_bytes;
        self.output_budget_bytes = self.output_budget_bytes.checked_sub(response_bytes)?;
        let has_sent = self.socket.flush(cx, self.controller.queue(0)?);
        result.inspect_err(|_| self.target.terminations.increment(1)).ok()?;
        let is_alive = !self.socket.readiness.closed && cx.now() < self.deadline && self.controller.tick(cx.now());
        is_alive.then_some(if count > 0 || has_sent { Flow::Again } else { Flow::Wait })
    }
}

impl Frontend for DiscoveryController {
    fn start(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.slot
            .insert(self.target.add_unauthenticated(cx.address(), self.peer))
            .mark_active();
        self.socket.watch(cx, 0)
    }

    fn handle(&mut self, cx: &mut Context<'_>, event: Event) -> Flow {
        // The only message is the notice of an eviction.
        if cx.is_draining() || matches!(event, Event::Message(_)) {
            return Flow::Close;
        }
        self.drive(cx).unwrap_or(Flow::Close)
    }

    fn note(&mut self, _file: usize, event: &FileEvent) {
        self.socket.readiness.note(event);
    }
}
