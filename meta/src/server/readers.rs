//! Tracks which snapshots are open, as their readers report to the leader. It guards against accidental deletion, but
//! is not a lock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_proto::ids::{ClientId, Layer, VolumeId};
use cairn_proto::time::Time;

use crate::limits::{OPEN_SNAPSHOTS_MAX, READER_SILENCE_MS};

#[derive(Debug, Default)]
pub(crate) struct Readers {
    /// The latest report from each reader, keyed by principal name and client id.
    all: BTreeMap<(String, ClientId), Reader>,
    /// Time at which readers that have stopped reporting are next removed.
    prune_at: Time,
}

#[derive(Debug)]
struct Reader {
    address: String,
    open: BTreeSet<(VolumeId, Layer)>,
    until: Time,
}

impl Readers {
    /// Records the snapshots that the client process `who` has `open`, replacing its previous report.
    pub(crate) fn record(
        &mut self,
        who: (String, ClientId),
        address: String,
        open: BTreeSet<(VolumeId, Layer)>,
        now: Time,
    ) {
        self.all.remove(&who);
        if now >= self.prune_at {
            self.all.retain(|_, reader| reader.until > now);
            self.prune_at = now + Duration::from_millis(READER_SILENCE_MS);
        }
        let own = self
            .all
            .range((who.0.clone(), ClientId::default())..)
            .take_while(|(other, _)| other.0 == who.0);
        let count: usize = own.map(|(_, reader)| reader.open.len()).sum();
        if !open.is_empty() && count + open.len() <= OPEN_SNAPSHOTS_MAX {
            let until = now + Duration::from_millis(READER_SILENCE_MS);
            self.all.insert(who, Reader { address, open, until });
        }
    }

    /// Returns the self-reported address of a client that has `snapshot` open, if there is one.
    pub(crate) fn reader_of(&self, snapshot: (VolumeId, Layer), now: Time) -> Option<&str> {
        let found = self
            .all
            .values()
            .find(|reader| reader.until > now && reader.open.contains(&snapshot));
        found.map(|reader| reader.address.as_str())
    }
}
