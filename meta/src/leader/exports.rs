//! Tracks which exports (the processes that serve volumes to VMs) are up, from their periodic reports.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::admin::State;
use cairn_api::limits::REPORTED_GUESTS_MAX;
use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;

use crate::leader::{ClusterView, Context, Leader};
use crate::limits::EXPORT_SILENCE_MS;
use crate::state::Refusal;
use crate::state::cluster::exports;
use crate::state::cluster::exports::{Export, RegisterExport};

/// For each export, by name: the ids of its open volumes, and whether each has a client that would miss a resize.
pub(super) type FixedSizes = BTreeMap<String, Vec<(u64, bool)>>;

impl Leader {
    /// Records that `export` is alive and returns its name. Returns `None` if the export is unknown, or has restarted
    /// or changed its version, and so must first be registered in the replicated state.
    pub fn handle_export_report(&mut self, cx: &Context<'_>, export: &Export, is_first: bool) -> Option<String> {
        let name = cx.state.name_of_export(export)?.clone();
        let known = cx.state.exports.get(&name)?;
        if (&known.ids, &known.version, known.level) == (&export.ids, &export.version, export.level) {
            self.term.exports.insert(name.clone(), cx.now);
            return Some(name);
        }
        // Two processes with one identity must not overwrite each other's record every second. The newer process keeps
        // it.
        (!is_first && self.view(cx).export_state(&name) != State::Down).then_some(name)
    }

    /// Records which volumes of the export `name` have a client that would miss a resize.
    pub fn record_fixed_sizes(&mut self, cx: &Context<'_>, name: &str, volumes: BTreeMap<u64, bool>) {
        if volumes.is_empty() {
            self.term.fixed_sizes.remove(name);
            return;
        }
        let volumes = volumes.into_iter().take(REPORTED_GUESTS_MAX).collect();
        self.term.fixed_sizes.insert(name.to_string(), volumes);
        if self.term.fixed_sizes.len() > cx.state.exports.len() {
            self.term
                .fixed_sizes
                .retain(|name, _| cx.state.exports.contains_key(name));
        }
    }

    /// Returns the time of the last report of the export `name` to this leader.
    pub(crate) fn export_seen_at(&self, name: &str) -> Option<Time> {
        self.term.exports.get(name).copied()
    }
}

impl ClusterView<'_> {
    /// Returns whether the export `name` is up, down, or has not yet had time to report to this leader.
    pub fn export_state(&self, name: &str) -> State {
        let is_recent = |at| self.now.saturating_since(at) < Duration::from_millis(EXPORT_SILENCE_MS);
        match self.leader.term.exports.get(name) {
            Some(last_seen) if is_recent(*last_seen) => State::Up,
            None if is_recent(self.leader.term.observations.leader_since) => State::Unknown,
            _ => State::Down,
        }
    }

    /// Returns whether a guest of volume `id` keeps the old size after a resize. `None` if the export that has the
    /// volume attached has not reported on it.
    pub fn guest_keeps_size(&self, id: VolumeId) -> Option<bool> {
        let holder = self.state.volumes().get(&id)?.holder.as_ref()?;
        let is_holder = |it: &Export| it.principal == holder.principal && it.ids.contains(&holder.client.0);
        let (name, _) = self.state.exports.iter().find(|(_, export)| is_holder(export))?;
        let volumes = self.leader.term.fixed_sizes.get(name)?;
        volumes.iter().find(|(volume, _)| *volume == id.0).map(|(_, it)| *it)
    }

    /// Returns the exports (processes that serve volumes to VMs) whose liveness state is `wanted` and that serve at
    /// least one VM.
    pub(crate) fn needed_exports(&self, wanted: State) -> impl Iterator<Item = (&String, &exports::Export)> {
        self.state
            .exports
            .iter()
            .filter(move |(name, export)| self.export_state(name) == wanted && self.state.has_guests(export))
    }
}

/// Builds the command that registers `export`. If its principal has too many exports, one that is down and has no
/// guests is evicted.
pub fn registration(cluster: &ClusterView<'_>, export: Export) -> Result<RegisterExport, Refusal> {
    let state = cluster.state;
    let mut evict = None;
    if let (None, Err(full)) = (
        state.name_of_export(&export),
        state.check_room_for_export(&export.principal),
    ) {
        let is_idle = |name: &str| state.export(name).is_ok_and(|it| !state.has_guests(it));
        let mut own = state.lookup().exports_by_principal.of(&export.principal);
        let name = own
            .find(|name| cluster.export_state(name) == State::Down && is_idle(name))
            .ok_or(full)?;

        evict = Some(name.clone());
    }
    Ok(RegisterExport { export, evict })
}
