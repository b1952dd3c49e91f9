//! Tracks which exports (the processes that serve volumes to VMs) are up, from their periodic reports.

use std::time::Duration;

use cairn_api::admin::State;
use cairn_proto::time::Time;

use crate::leader::{ClusterView, Context, Leader};
use crate::limits::EXPORT_SILENCE_MS;
use crate::state::exports::{Export, RegisterExport};
use crate::state::{Refusal, exports};

impl Leader {
    /// Records that `export` is alive and returns its name. Returns `None` if the export is unknown, or has restarted
    /// or changed its version, and so must first be registered in the replicated state.
    pub fn handle_export_report(&mut self, cx: &Context<'_>, export: &Export, is_first: bool) -> Option<String> {
        let name = cx.state.name_of_export(export)?.clone();
        let known = cx.state.exports.get(&name)?;
        if (&known.ids, &known.version, known.level) == (&export.ids, &export.version, export.level) {
            self.exports.insert(name.clone(), cx.now);
            return Some(name);
        }
        // Two processes with one identity must not overwrite each other's record every second. The newer process keeps
        // it.
        (!is_first && self.view(cx).export_state(&name) != State::Down).then_some(name)
    }

    /// Returns the time of the last report of the export `name` to this leader.
    pub(crate) fn export_seen_at(&self, name: &str) -> Option<Time> {
        self.exports.get(name).copied()
    }
}

impl ClusterView<'_> {
    /// Returns whether the export `name` is up, down, or has not yet had time to report to this leader.
    pub fn export_state(&self, name: &str) -> State {
        let is_recent = |at| self.now.saturating_since(at) < Duration::from_millis(EXPORT_SILENCE_MS);
        match self.leader.exports.get(name) {
            Some(last_seen) if is_recent(*last_seen) => State::Up,
            None if is_recent(self.leader.observations.leader_since) => State::Unknown,
            _ => State::Down,
        }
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
