//! Monitors a device's frames to check rule V16 directly: the device must reject copied blocks that were sent under an
//! outdated view table (a volume's list of snapshots). Accepting them corrupts data only in a very rare order of
//! events, so the check of the guests' reads would seldom notice it.
//!
//! Rule G2 is checked here too: a holder's writes must have versions above the last snapshot's cut. A violation would
//! otherwise go unnoticed, because the device rejects the write and the next attachment repeats it.
//!
//! So is rule BL1, for the same reason: no write or copy may change places with a `Views`, `Join`, `Seal`, `Release` or
//! `Describe`. The check has its own list of these *ordered* requests, so that it finds a mistake in production's.

use std::collections::BTreeMap;

use cairn_proto::ids::{Correlation, Generation, Layer, TableNumber, Version, VolumeId};
use cairn_proto::message::{Envelope, Message};
use cairn_storage_node::host::ConnId;

type Stamp = (Generation, TableNumber);

/// The view tables that a node has received and acknowledged since it last started.
#[derive(Default)]
pub(super) struct TableWatch {
    /// The newest table of each volume that the device has acknowledged.
    viewed: BTreeMap<VolumeId, Stamp>,
    /// The writable layer (head) and the newest snapshot's version (cut) in the last view table that each holder sent
    /// on each connection.
    heads: BTreeMap<(ConnId, VolumeId, Generation), (Layer, Version)>,
    /// The requests to which the device has not responded yet: new view tables, and copies that name an outdated table.
    open: BTreeMap<(ConnId, Correlation), (VolumeId, Stamp)>,
    /// The highest correlation of an ordered request, and of a write or copy, that has arrived on each connection.
    latest: BTreeMap<ConnId, (Correlation, Correlation)>,
}

impl TableWatch {
    /// Records a view table, or checks a write against the last one. Describes the violation if a holder writes to the
    /// current layer (the head) with a version that belongs to a snapshot.
    pub(super) fn below_cut(&mut self, conn: ConnId, envelope: &Envelope) -> Option<String> {
        match &envelope.message {
            Message::Views(views) => {
                let key = (conn, views.holder.volume, views.holder.generation);
                self.heads.insert(key, (views.table.head(), views.table.last_cut()));
                None
            }
            Message::Write(write) => {
                let (head, cut) = *self.heads.get(&(conn, write.holder.volume, write.holder.generation))?;
                let is_below = write.layer == head && write.version <= cut;
                is_below.then(|| {
                    format!(
                        "a write to the head has version {}, and the cut is {cut}",
                        write.version
                    )
                })
            }
            _ => None,
        }
    }

    /// Records an ordered request, a write or a copy. Describes the violation if a write or copy has changed places
    /// with an ordered request. A client counts its correlations up, so they show the order of sending.
    pub(super) fn out_of_order(&mut self, conn: ConnId, envelope: &Envelope) -> Option<String> {
        let is_ordered = match &envelope.message {
            Message::Views(_) | Message::Join(_) | Message::Seal(_) | Message::Release(_) | Message::Describe(_) => {
                true
            }
            Message::Write(_) | Message::Copy(_) => false,
            _ => return None,
        };
        let (ordered, data) = self.latest.entry(conn).or_insert((Correlation(0), Correlation(0)));
        let (own, other) = if is_ordered { (ordered, *data) } else { (data, *ordered) };
        let correlation = envelope.correlation;
        *own = correlation.max(*own);
        (correlation < other).then(|| {
            format!("data and an ordered request have changed places: #{correlation} arrives after #{other} on {conn}")
        })
    }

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

    /// Records a response of the device. Describes the violation, if it has accepted a copy under an outdated table.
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
