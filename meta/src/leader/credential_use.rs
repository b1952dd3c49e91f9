//! Describes what depends on a credential, for a reinstalled host that is about to replace its key.

use std::time::Duration;

use cairn_api::Code;
use cairn_api::internal::CredentialUse;
use cairn_trust::Role;

use crate::leader::ClusterView;
use crate::limits::{CHECKED_CREDENTIALS_MAX, NODE_SILENCE_MS};
use crate::state::Refusal;
use crate::state::access::Access;

impl ClusterView<'_> {
    /// Describes those of the credentials `names` that exist. A caller that is no operator learns only about the
    /// credentials of its own services, which are named `CALLER-SERVICE`.
    ///
    /// # Errors
    /// There are too many names, or this leader is too new to know which processes run.
    pub(crate) fn credential_uses(&self, access: &Access, names: &[String]) -> Result<Vec<CredentialUse>, Refusal> {
        if names.len() > CHECKED_CREDENTIALS_MAX {
            let text = format!("a host can check at most {CHECKED_CREDENTIALS_MAX} credentials");
            return Err(Refusal::new(Code::InvalidArgument, text));
        }
        let is_own = |name: &str| name.rsplit_once('-').is_some_and(|(host, _)| host == access.name);
        let is_visible = |name: &&String| access.roles.has(Role::Operator) || is_own(name);
        let known = names.iter().filter(|name| self.state.principals().contains_key(*name));
        let uses = Vec::from_iter(known.filter(is_visible).map(|name| self.credential_use(name)));
        let leader_age = self.now.saturating_since(self.leader.term.observations.leader_since);
        if !uses.is_empty() && leader_age < Duration::from_millis(NODE_SILENCE_MS) {
            let text = "a newly elected leader is still checking which services are up: try again";
            return Err(Refusal::new(Code::NotReady, text));
        }
        Ok(uses)
    }

    fn credential_use(&self, name: &str) -> CredentialUse {
        let state = self.state;
        let nodes = state.lookup().nodes_by_principal.of(name);
        let devices = state.lookup().devices_by_principal.of(name);
        let devices = Vec::from_iter(devices.filter(|id| state.devices()[*id].is_in_use()));
        let is_watching = self.leader.watchers.iter().any(|(_, principal)| principal == name);
        CredentialUse {
            name: name.to_string(),
            in_use: is_watching || devices.iter().any(|id| self.leader.is_served(id, self.now)),
            nodes: nodes.map(|id| state.nodes()[id].name.clone()).collect(),
            device_uuids: devices.iter().map(|id| id.uuid.to_string()).collect(),
        }
    }
}
