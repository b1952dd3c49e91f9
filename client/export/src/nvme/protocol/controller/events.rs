//! Asynchronous events, and the challenges that are built on them (rule NV5).
//!
//! A host may have only one Asynchronous Event Request outstanding. So a new request proves that the host has received
//! the completion of the previous one, and was still using the controller then.

use cairn_client::frontend::{Challenge, PathNotice};

use crate::nvme::protocol::command::Status;
use crate::nvme::protocol::identify::{ANA_EVENTS, NAMESPACE_EVENTS};
use crate::nvme::protocol::logs;
use crate::nvme::protocol::queue::Queue;

/// The results of a request: the type "notice", the kind of change, and the log that has the details.
const NAMESPACE_NOTICE: u32 = u32::from_le_bytes([2, 0, logs::CHANGED_NAMESPACES, 0]);
const ANA_NOTICE: u32 = u32::from_le_bytes([2, 3, logs::ANA, 0]);

#[derive(Default)]
pub(super) struct AsyncEvents {
    /// The id of the host's outstanding request.
    request: Option<u16>,
    /// The bits of the events that the host has enabled.
    pub(super) enabled: u32,
    /// The bits of the events that have not been sent yet.
    pending: u32,
    unsent_challenge: Option<Challenge>,
    /// The challenge that the last completed request has carried.
    sent_challenge: Option<Challenge>,
    pub(super) is_optimized: bool,
    /// Whether the host has responded to a challenge since the controller last ceased to be optimized.
    pub(super) has_responded: bool,
    pub(super) ana_changes: u64,
    /// Whether the namespace has grown since the host last read the log of changed namespaces.
    pub(super) has_grown: bool,
}

impl AsyncEvents {
    /// Records the host's request `id`. Returns the challenge to which the host has thereby responded, if any.
    pub(super) fn post(&mut self, id: u16) -> Result<Option<Challenge>, Status> {
        if self.request.is_some() {
            return Err(Status::ASYNC_EVENT_LIMIT);
        }
        self.request = Some(id);
        self.has_responded |= self.sent_challenge.is_some();
        Ok(self.sent_challenge.take())
    }

    pub(super) fn notify(&mut self, notice: PathNotice) {
        match notice {
            PathNotice::Challenge(challenge) => self.unsent_challenge = Some(challenge),
            PathNotice::Preferred(is_preferred) => {
                self.is_optimized = is_preferred;
                self.has_responded &= is_preferred;
            }
        }
        self.ana_changes += 1;
        self.pending |= ANA_EVENTS;
    }

    pub(super) fn note_growth(&mut self) {
        self.has_grown = true;
        self.pending |= NAMESPACE_EVENTS;
    }

    /// Completes the outstanding request, if an event is due. A challenge is sent even if the host has not enabled ANA
    /// notices, because the host could otherwise never use its disk.
    pub(super) fn deliver(&mut self, admin: &mut Queue) {
        let due = self.pending & self.enabled;
        let (event, notice) = if self.unsent_challenge.is_some() || due & ANA_EVENTS != 0 {
            (ANA_EVENTS, ANA_NOTICE)
        } else if due & NAMESPACE_EVENTS != 0 {
            (NAMESPACE_EVENTS, NAMESPACE_NOTICE)
        } else {
            return;
        };
        if let Some(id) = self.request.take() {
            self.pending &= !event;
            self.sent_challenge = self.unsent_challenge.take();
            admin.complete(id, Status::SUCCESS, notice.into());
        }
    }
}
