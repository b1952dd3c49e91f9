//! The cluster's event log, which is part of the replicated state and is written only by [`State::apply`].
//!
//! An event stores typed fields (`details.rs`), and its text is rendered when it is shown (`render.rs`).
//!
//! A command writes one event per affected object, not one per group: the failure of a node with thousands of groups
//! must not evict all other events.
//!
//! All recent events are kept. Older ones are kept in a *ring* for their category, in which each caller has a share.

mod details;
mod render;
mod severity;
#[cfg(test)]
mod tests;
mod variants;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

use cairn_proto::ids::*;

pub use self::details::{ClientName, DeviceName, EventCause, EventDetails, EventKind, JobName};
use self::variants::Truncate;
use crate::limits::{CALLER_EVENTS_KEPT, EVENTS_KEPT, EVENTS_STORED_MAX, RING_EVENTS_KEPT, TEXT_BYTES_MAX};
use crate::state::access::Caller;
use crate::state::codec::parts::tables;
use crate::state::codec::record;
use crate::state::collections::map::Map;
use crate::state::model::State;
use crate::state::monitoring::severity::Severity;
use crate::state::samples::{Sample, SchemaFacts};
use crate::state::{Outcome, Refusal};

/// Maximum length in bytes of an event's message, and of its cause. Applies both to the stored strings in total and to
/// the rendered text.
const EVENT_TEXT_BYTES_MAX: usize = TEXT_BYTES_MAX * 2;

/// Retention category of older events. An event is evicted only by events of the same ring.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EventRing {
    Credentials,
    Deletions,
    /// Events that record who had access to which data.
    Access,
    /// Events of the severity `Routine`.
    Routine,
    /// Starts and ends of health problems.
    Problems,
    Other,
}

record! {
    /// An entry of the event log.
    pub struct Event {
        /// Unix time of the proposer, in milliseconds.
        pub time_ms: u64,
        /// The affected volume.
        pub volume: Option<VolumeId>,
        /// The volume's name at the time of the event; empty if there is no volume.
        pub name: String,
        /// The affected group, if there is exactly one.
        pub group: Option<GroupIndex>,
        /// The affected device.
        pub device: Option<DeviceId>,
        /// The affected node, or the device's node at the time of the event.
        pub node: Option<NodeId>,
        /// The fields of the event's message; rendered by [`Event::message`].
        pub details: EventDetails,
        /// The cause of the event; rendered by [`Event::cause`].
        pub cause: Option<EventCause>,
        /// The affected tenant, or the volume's tenant.
        pub tenant: String,
        /// The caller whose request caused the event; `None` for the leader's background work.
        pub by: Option<Caller>,
    }
}

record! {
    /// Command that logs stalled guest I/O. The leader limits the number of volumes in it.
    #[derive(Default)]
    pub struct NoteWaits {
        /// The affected volumes, each with a description of its stall.
        pub volumes: BTreeMap<VolumeId, String>,
        /// Number of further affected volumes, which get no event of their own.
        pub more: u64,
        /// Unix time of the proposer, in milliseconds.
        pub time_ms: u64,
    }
}

impl Event {
    /// Creates an event that refers to no volume, device or node yet.
    pub(super) fn new(time_ms: u64, details: EventDetails) -> Event {
        Event {
            time_ms,
            volume: None,
            name: String::new(),
            group: None,
            device: None,
            node: None,
            details,
            cause: None,
            tenant: String::new(),
            by: None,
        }
    }

    /// Returns the type of the event.
    pub fn kind(&self) -> EventKind {
        self.details.kind()
    }

    /// Sets the affected volume.
    pub(super) fn of_volume(mut self, id: VolumeId, name: &str) -> Event {
        (self.volume, self.name) = (Some(id), name.to_string());
        self
    }

    /// Sets the cause.
    pub(super) fn with_cause(mut self, cause: impl Into<Option<EventCause>>) -> Event {
        self.cause = cause.into();
        self
    }

    fn ring(&self) -> EventRing {
        match self.severity() {
            Severity::Routine => EventRing::Routine,
            _ => self.kind().ring(),
        }
    }

    /// Limits the size of the event.
    fn truncate(&mut self) {
        let mut budget = EVENT_TEXT_BYTES_MAX;
        self.details.truncate_strings(&mut budget);
        budget = EVENT_TEXT_BYTES_MAX;
        self.cause.truncate_strings(&mut budget);
    }
}

tables! {
    /// The cluster's event log.
    pub(crate) struct EventLog {
        /// The id of the newest event.
        last_id: u64,
        /// The retained cluster events, by id.
        by_id: Map<u64, Event>,
    }
}

impl EventLog {
    /// Records `caller` as the cause of all events that are newer than event `id`.
    pub(super) fn attribute_after(&mut self, id: u64, caller: Option<&Caller>) {
        self.by_id.change_range(id + 1.., |_, event| event.by = caller.cloned());
    }

    /// Drops all events. Their ids are not reused.
    pub(super) fn clear(&mut self) {
        self.by_id.clear();
    }

    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let EventLog {
            // From the backup, or lost: they only record the past.
            last_id: _,
            by_id: _,
        } = self;
    }
}

impl State {
    pub(super) fn note_waits(&mut self, command: &NoteWaits) -> Result<Outcome, Refusal> {
        let event = |details| Event::new(command.time_ms, details);
        for (id, report) in &command.volumes {
            if let Some(volume) = self.volumes.get(id) {
                let report = report.clone();
                self.log_event(event(EventDetails::GuestWaits { report }).of_volume(*id, &volume.name));
            }
        }
        if command.more > 0 {
            self.log_event(event(EventDetails::MoreGuestsWait { volumes: command.more }));
        }
        Ok(Outcome::Done)
    }

    /// Appends an event to the log, and evicts older events if there are too many.
    pub(super) fn log_event(&mut self, mut event: Event) {
        if self.is_event_of_round(&event) {
            return;
        }
        if let Some(volume) = event.volume.and_then(|id| self.volumes.get(&id)) {
            event.tenant.clone_from(&volume.tenant);
        }
        event.truncate();
        self.events.last_id += 1;
        self.events.by_id.insert(self.events.last_id, event);
        if self.events.by_id.len() > EVENTS_STORED_MAX {
            self.trim_rings();
        }
    }

    /// Replaces the cause of the newest event, for a command that runs another command and knows why.
    pub(super) fn set_last_event_cause(&mut self, cause: impl Into<Option<EventCause>>) {
        if let Some(event) = self.events.by_id.get_mut(&self.events.last_id) {
            event.cause = cause.into();
            event.truncate();
        }
    }

    /// Trims each ring to its size. The callers with the most events in a ring lose their oldest ones.
    fn trim_rings(&mut self) {
        let mut counts = BTreeMap::new();
        let mut rings = BTreeMap::<EventRing, Vec<_>>::new();
        for (id, event) in self.events.by_id.range(..self.first_recent_event()).rev() {
            // The leader's work for a tenant, such as a scheduled snapshot, counts towards that tenant's share.
            let owner = event.by.as_ref().map(|by| &by.name).ok_or(&event.tenant);
            let ring = event.ring();
            let count = counts.entry((ring, owner)).or_insert(0);
            *count += 1;
            rings
                .entry(ring)
                .or_default()
                .push((CALLER_EVENTS_KEPT.max(*count), Reverse(*id)));
        }
        for mut ring in rings.into_values() {
            ring.sort_unstable();
            for (_, Reverse(id)) in ring.into_iter().skip(RING_EVENTS_KEPT) {
                self.events.by_id.remove(&id);
            }
        }
    }

    /// Returns the id from which on the log has no gaps.
    pub fn first_recent_event(&self) -> u64 {
        self.events.last_id.saturating_sub(EVENTS_KEPT as u64) + 1
    }

    /// Checks that no recent event is missing.
    pub(super) fn check_events(&self) -> Result<(), String> {
        let EventLog { last_id, by_id } = &self.events;
        let oldest = by_id.keys().next().copied();
        let has_gap = oldest.is_some_and(|id| id == 0 || id + by_id.len() as u64 != last_id + 1);
        if has_gap && by_id.range(self.first_recent_event()..).count() != EVENTS_KEPT {
            return Err("the recent events have a gap in their ids".to_string());
        }
        Ok(())
    }

    /// Logs an event about a device and its node.
    pub(super) fn log_device_event(&mut self, mut event: Event, device: DeviceId) {
        event.device = Some(device);
        event.node = self.devices.get(&device).map(|device| device.node);
        self.log_event(event);
    }

    /// Logs an event about a node.
    pub(super) fn log_node_event(&mut self, mut event: Event, node: NodeId) {
        event.node = Some(node);
        self.log_event(event);
    }

    /// Returns the current host and path of a device, for storing in an event.
    pub(super) fn device_name(&self, id: &DeviceId) -> DeviceName {
        let device = self.devices.get(id);
        let node = device.and_then(|device| self.nodes.get(&device.node));
        DeviceName {
            uuid: id.uuid,
            host: node.map(|node| node.name.clone()).unwrap_or_default(),
            path: device
                .map(|device| device.attributes.hardware.path.clone())
                .unwrap_or_default(),
        }
    }

    /// Formats a device for messages, with its short id, path and host.
    pub fn describe_device(&self, id: &DeviceId) -> String {
        self.device_name(id).to_string()
    }

    /// Iterates over the stored events and their ids, oldest first.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = (u64, &Event)> {
        self.events.by_id.iter().map(|(id, event)| (*id, event))
    }

    /// Iterates over the stored events that are newer than event `id`.
    pub fn events_after(&self, id: u64) -> impl DoubleEndedIterator<Item = (u64, &Event)> {
        let later = self.events.by_id.range((Bound::Excluded(id), Bound::Unbounded));
        later.map(|(id, event)| (*id, event))
    }

    /// Returns the id of the newest event, or 0 if there is none.
    pub fn last_event(&self) -> u64 {
        self.events.last_id
    }
}

/// Returns sample events for the golden files: one for each message, and one for each cause.
pub(super) fn samples(seed: u8, facts: &mut SchemaFacts) -> EventLog {
    let (first_id, base) = <(u64, Event)>::sample(seed, facts);
    let messages = EventDetails::samples(facts).into_iter().map(|details| Event {
        details,
        cause: None,
        ..base.clone()
    });
    let causes = EventCause::samples(facts)
        .into_iter()
        .map(|cause| base.clone().with_cause(cause));
    EventLog {
        by_id: (first_id..).zip(messages.chain(causes)).collect(),
        ..EventLog::sample(seed, facts)
    }
}
