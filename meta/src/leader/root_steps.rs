//! Determines which processes and credentials are blocking a rotation of the root key. The replicated state records the
//! progress of credential files; running processes report theirs again to each leader.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::admin::RootRotation;
use cairn_proto::ids::{ClientId, NodeId};
use cairn_proto::time::Time;
use cairn_trust::RootStep;

use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{CONNECTIONS_MAX, ROOT_MISSING_MAX, ROOT_RETURN_MS, ROOT_SCAN_MS};
use crate::state::command::EndRootStep;

/// The root key rotation step that each metadata server, node and client has reported.
#[derive(Debug, Default)]
pub(crate) struct RootSteps {
    pub(crate) members: BTreeMap<u64, RootStep>,
    pub(crate) nodes: BTreeMap<NodeId, RootStep>,
    clients: BTreeMap<(ClientId, String), RootStep>,
    /// Number of entries in `clients` at which the entries of clients that have disconnected are next removed.
    prune_at: usize,
    scanned: Time,
}

impl Leader {
    /// Records the step of a root key rotation that metadata server `id` has reached. The owner reports its own step
    /// too.
    pub fn record_root_step(&mut self, id: u64, step: RootStep) {
        self.term.root_steps.members.insert(id, step);
    }

    /// Records that a client has opened its `Watch` stream to this server. A rotation waits for such a client even if
    /// it holds no volume.
    pub fn handle_watch_opened(&mut self, client: ClientId, principal: String) {
        self.watchers.insert((client, principal));
    }

    /// Records that a client's `Watch` stream has closed.
    pub fn handle_watch_closed(&mut self, client: ClientId, principal: String) {
        self.watchers.remove(&(client, principal));
    }

    /// Records the step of a root key rotation that a client process has reached.
    pub fn record_client_step(&mut self, cx: &Context<'_>, client: (ClientId, String), step: RootStep) {
        let steps = &mut self.term.root_steps;

        if steps.clients.len() >= steps.prune_at {
            let open = &self.watchers;
            let holders = &cx.state.watchlist().clients;
            steps
                .clients
                .retain(|client, _| open.contains(client) || holders.contains_key(client));
            steps.prune_at = steps.clients.len() + CONNECTIONS_MAX;
        }
        steps.clients.insert(client, step);
    }

    /// Returns the command that ends step 1 of a root key rotation (distributing the new root, while the old one still
    /// signs) once all processes and credentials have reached that step. Step 2, in which the new root signs, is ended
    /// by the operator.
    pub(crate) fn due_root_step(&mut self, cx: &Context<'_>) -> Option<EndRootStep> {
        let change = cx
            .state
            .root()
            .change
            .as_ref()
            .filter(|it| it.number() == 1 && !cx.state.is_recovering())?;
        if cx.now.saturating_since(self.term.root_steps.scanned) < Duration::from_millis(ROOT_SCAN_MS) {
            return None;
        }
        self.term.root_steps.scanned = cx.now;
        self.view(cx)
            .root_rotation(&[])?
            .missing
            .is_empty()
            .then(|| EndRootStep { step: change.step() })
    }
}

impl ClusterView<'_> {
    /// Returns the current step of the rotation of the cluster's root key, and the processes and credentials that have
    /// not reached that step and so block the rotation. Ignores the credentials and nodes named in `without`. `None` if
    /// no rotation is in progress.
    pub fn root_rotation(&self, without: &[String]) -> Option<RootRotation> {
        let state = self.state;
        let steps = &self.leader.term.root_steps;
        let change = state.root().change.as_ref()?;
        let wanted = change.step();
        let now_ms = self.clocks().expiry_ms();
        let lags = |step: Option<&RootStep>| step.is_none_or(|step| !step.reaches(wanted));
        let counts = |name: &String| {
            let known = state.principals.get(name).filter(|_| !without.contains(name));
            known.is_some_and(|it| it.expires_ms.is_none_or(|end_ms| now_ms < end_ms))
        };
        let is_new = self.now.saturating_since(self.leader.term.observations.leader_since)
            < Duration::from_millis(ROOT_RETURN_MS);
        let members = state.members().keys().filter(|id| lags(steps.members.get(*id)));
        let nodes = state.nodes().iter().filter(|(id, node)| {
            lags(steps.nodes.get(*id)) && counts(&node.principal) && !without.contains(&node.name)
        });
        let files = state
            .principals
            .iter()
            .filter(|(name, it)| !state.is_refreshed(it) && counts(name));
        let clients = state
            .watchlist()
            .clients
            .keys()
            .cloned()
            .chain(self.leader.watchers.iter().cloned());
        let clients = clients.filter(|client| lags(steps.clients.get(client)) && counts(&client.1));
        let missing = members
            .map(|id| format!("metadata server {id}"))
            .chain(nodes.map(|(_, node)| format!("node `{}`", node.name)))
            .chain(files.map(|(name, _)| format!("the credential file of `{name}`")))
            .chain(clients.map(|(_, name)| format!("a process using credential `{name}`")))
            .chain(is_new.then(|| "processes that have not yet connected to the new leader".to_string()));
        let mut missing = Vec::from_iter(missing.take(ROOT_MISSING_MAX));
        missing.sort();
        missing.dedup();
        Some(RootRotation {
            step: change.number(),
            missing,
        })
    }
}
