//! Watches a device's frames for rule V16. A copy that crosses a merge does harm only in a very rare order of events,
//! so the simulator also demands that the device refuses it.

use std::collections::BTreeMap;

use cairn_proto::ids::{Correlation, Generation, TableNumber, VolumeId};
use cairn_proto::message::{Envelope, Message};
use cairn_storage_node::host::ConnId;

type Stamp = (Generation, TableNumber);

/// What one run of a node has been sent, and has answered.
#[derive(Default)]
pub(super) struct TableWatch {
    /// The newest table of each volume that the device has answered.
    viewed: BTreeMap<VolumeId, Stamp>,
    /// Tables and outdated replicas without an answer.
    open: BTreeMap<(ConnId, Correlation), (VolumeId, Stamp)>,
}

impl TableWatch {
    pub(super) fn asked(&mut self, conn: ConnId, envelope: &Envelope) {
        let (holder, number) = match &envelope.message {
            Message::Views(views) => (views.holder, views.number),
            Message::Copy(copy) => (copy.holder, copy.table),
            Message::CopyHole(copy) => (copy.holder, copy.table),
            Message::Fetch(fetch) => (fetch.holder, fetch.table),
            _ => return,
        };
        let stamp = (holder.generation, number);
        if matches!(envelope.message, Message::Views(_)) || self.viewed.get(&holder.volume) > Some(&stamp) {
            self.open.insert((conn, envelope.correlation), (holder.volume, stamp));
        }
    }

    /// Returns words if the device has taken an outdated copy.
    pub(super) fn answered(&mut self, conn: ConnId, envelope: &Envelope) -> Option<String> {
        let (volume, stamp) = self.open.remove(&(conn, envelope.correlation))?;
        let newest = self.viewed.get(&volume).copied();
        match envelope.message {
            Message::Viewed(_) => self.viewed.extend(newest.max(Some(stamp)).map(|stamp| (volume, stamp))),
            Message::Durable(_) => {
                return Some(format!("volume {volume} has {newest:?}, and took a copy of {stamp:?}"));
            }
            _ => {}
        }
        None
    }
}
