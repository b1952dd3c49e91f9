//! Tracks which snapshots are open, as their readers report to the leader. It guards against accidental deletion, but
//! is not a lock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::internal::*;
use cairn_api::{Code, FreeText};
use cairn_proto::ids::{ClientId, Layer, VolumeId};
use cairn_proto::time::Time;

use crate::convert::{check_count, client_id, invalid};
use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{FIRST_REPORTS_MS, OPEN_SNAPSHOTS_MAX, READER_SILENCE_MS, TEXT_BYTES_MAX};
use crate::state::Refusal;
use crate::state::access::{Access, Rpc};
use crate::state::command::VolumeRef;

#[derive(Debug, Default)]
pub(crate) struct Readers {
    /// Each client's latest report of the snapshots that it has open for reading, keyed by principal name and client
    /// id.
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

impl Leader {
    /// Records which snapshots a client has open.
    ///
    /// # Errors
    /// This server is not the leader, or the report is too large.
    pub fn handle_reader_report(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        request: &ReportReadingRequest,
    ) -> Result<ReportReadingResponse, Refusal> {
        cx.check_leader()?;
        check_count(request.open.len(), OPEN_SNAPSHOTS_MAX)?;
        if request.address.len() > TEXT_BYTES_MAX {
            return Err(invalid(format!(
                "the client description must be at most {TEXT_BYTES_MAX} bytes long"
            )));
        }
        // Other tenants must not keep a public snapshot from expiring.
        let is_own = |(id, layer): &(VolumeId, Layer)| {
            let volume = cx
                .state
                .volumes()
                .get(id)
                .filter(|volume| volume.history.snapshots.contains_key(layer));
            volume.is_some_and(|volume| access.permits(Rpc::OpenSnapshot, &volume.tenant, false))
        };
        let open = request
            .open
            .iter()
            .map(|key| (VolumeId(key.volume_id), Layer(key.layer)))
            .filter(is_own)
            .collect();
        let who = (access.name.clone(), client_id(&request.client_id)?);
        self.readers
            .record(who, FreeText(&request.address).to_line(), open, cx.now);
        Ok(ReportReadingResponse {})
    }

    /// Records that a client is about to read a snapshot of volume `id`. If the volume's devices may not know that
    /// snapshot yet, the leader has a repair worker tell them.
    pub fn handle_snapshot_opened(&mut self, cx: &Context<'_>, id: VolumeId) {
        self.term.observations.record_reader(cx.state, id, cx.now);
    }
}

/// Rejects the deletion of `snapshot` if a client has it open, or if this leader is too new to know.
pub fn check_not_read(cluster: &ClusterView<'_>, snapshot: (VolumeId, Layer), name: &str) -> Result<(), Refusal> {
    if let Some(reader) = cluster.leader.readers.reader_of(snapshot, cluster.now) {
        return Err(Refusal::new(
            Code::SnapshotInUse,
            format!("snapshot `{name}` is open in {reader}: close it there, or use --force"),
        ));
    }
    if cluster
        .now
        .saturating_since(cluster.leader.term.observations.leader_since)
        < Duration::from_millis(FIRST_REPORTS_MS)
    {
        return Err(Refusal::new(
            Code::Busy,
            "a newly elected leader is still checking which snapshots are open: try again",
        ));
    }
    Ok(())
}

/// Rejects the deletion of a volume if a VM has it plugged in, or if a client is reading a snapshot that would be
/// deleted with it.
pub fn check_not_open(cluster: &ClusterView<'_>, selector: &VolumeRef, when_unused: bool) -> Result<(), Refusal> {
    let (id, volume) = cluster.state.find(selector)?;
    let they_stay = when_unused && volume.has_lasting_snapshots();
    let doomed = volume
        .history
        .snapshots
        .iter()
        .filter(|(_, it)| !they_stay && !it.is_point());
    let mut layers = doomed.map(|(layer, _)| layer);
    if let Some(reader) = layers.find_map(|layer| cluster.leader.readers.reader_of((id, *layer), cluster.now)) {
        let message = format!(
            "a snapshot of volume `{}` is open in {reader}: close it there, or use --force",
            volume.name
        );
        return Err(Refusal::new(Code::SnapshotInUse, message));
    }
    cluster.check_unplugged(selector, when_unused)
}
