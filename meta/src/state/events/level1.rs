//! The format of events at feature level 1, which stores rendered text instead of fields.

use cairn_proto::ids::{DeviceId, GroupIndex, NodeId, VolumeId};

use super::{EventCause, EventDetails, EventKind};
use crate::state::access::Caller;
use crate::state::codec::record;

record! {
    /// An event in a snapshot of feature level 1. The other fields are those of [`super::Event`].
    pub struct Event {
        pub time_ms: u64,
        pub kind: EventKind,
        pub volume: Option<VolumeId>,
        pub name: String,
        pub group: Option<GroupIndex>,
        pub device: Option<DeviceId>,
        pub node: Option<NodeId>,
        /// Rendered text of what happened.
        pub message: String,
        /// Rendered text of the cause; may be empty.
        pub cause: String,
        pub tenant: String,
        pub by: Option<Caller>,
    }
}

impl From<&super::Event> for Event {
    fn from(event: &super::Event) -> Event {
        Event {
            time_ms: event.time_ms,
            kind: event.kind,
            volume: event.volume,
            name: event.name.clone(),
            group: event.group,
            device: event.device,
            node: event.node,
            message: event.message(),
            cause: event.cause(),
            tenant: event.tenant.clone(),
            by: event.by.clone(),
        }
    }
}

impl From<&Event> for super::Event {
    fn from(event: &Event) -> super::Event {
        super::Event {
            time_ms: event.time_ms,
            kind: event.kind,
            volume: event.volume,
            name: event.name.clone(),
            group: event.group,
            device: event.device,
            node: event.node,
            details: EventDetails::Text {
                kind: event.kind,
                text: event.message.clone(),
            },
            cause: EventCause::text(&event.cause),
            tenant: event.tenant.clone(),
            by: event.by.clone(),
        }
    }
}
