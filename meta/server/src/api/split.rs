//! The handler of `SplitCredential`, with which a host exchanges one credential for one for each service.

use cairn_api::Code;
use cairn_api::admin::{SplitCredentialRequest, SplitCredentialResponse, State};
use cairn_meta::convert::invalid;
use cairn_meta::leader::ClusterView;
use cairn_meta::state::Refusal;
use cairn_meta::state::access::split::{SplitPrincipal, service_name};
use cairn_trust::{Role, Roles};
use tonic::Status;

use crate::api::access::{ChangedPrincipal, issue_credential, public_key};
use crate::api::call::{Call, refusal_status};

pub(super) async fn split_credential(
    call: Call,
    request: SplitCredentialRequest,
) -> Result<SplitCredentialResponse, Status> {
    if request.services.len() > Role::ALL.len() {
        return Err(refusal_status(invalid("request each role at most once")));
    }
    let mut command = SplitPrincipal {
        name: call.caller.name.clone(),
        services: Vec::new(),
        finish: request.finish,
    };
    let mut services = Vec::new();
    for service in &request.services {
        let role: Role = service.role.parse().map_err(invalid).map_err(refusal_status)?;
        let roles = Roles::of(&[role]);
        let key = public_key(&service.public_key)?;
        command.services.push((roles, key.fingerprint()));
        services.push((service_name(&command.name, roles).map_err(refusal_status)?, key));
    }
    let changed = call.propose(
        move |cluster, _| {
            check_one_host(cluster, &command.name, &request)?;
            check_replaced_are_down(cluster, &command)?;
            Ok(command.into())
        },
        |_, cluster| {
            let mut changed = Vec::new();
            for (name, key) in services {
                // A certificate is issued only for a key that can be revoked.
                let known = cluster.state.principals().get(&name);
                if let Some(principal) = known.filter(|it| it.key == key.fingerprint()).cloned() {
                    changed.push((name, key, ChangedPrincipal::new(cluster, principal)));
                }
            }
            changed
        },
    );
    let changed = changed.await?.into_iter();
    let issued = changed.map(|(name, key, changed)| issue_credential(&call.calls, &name, key, changed));
    Ok(SplitCredentialResponse {
        credentials: issued.collect(),
    })
}

/// Fails if a node or an export on another host uses the credential `name`, and would lose its access.
fn check_one_host(cluster: &ClusterView<'_>, name: &str, request: &SplitCredentialRequest) -> Result<(), Refusal> {
    let mut nodes = cluster.state.nodes().values();
    let mut exports = cluster.state.exports().iter();
    let node = nodes.find(|node| node.principal == name && node.name != request.node);
    let export = exports.find(|(_, export)| export.principal == name && export.host != request.hostname);
    let user = match (node, export) {
        (Some(node), _) => format!("node `{}`", node.name),
        (None, Some((export, _))) => format!("export `{export}`"),
        (None, None) => return Ok(()),
    };
    Err(invalid(format!(
        "{user} on another host also uses credential `{name}`: create a credential for each host"
    )))
}

/// Fails if `command` would replace the key of a service that is running. That service is on another host, for which
/// the same name was chosen by mistake.
fn check_replaced_are_down(cluster: &ClusterView<'_>, command: &SplitPrincipal) -> Result<(), Refusal> {
    let state = cluster.state;
    for (roles, key) in &command.services {
        let name = service_name(&command.name, *roles)?;
        if state.principals().get(&name).is_none_or(|known| known.key == *key) {
            continue;
        }
        let mut is_running = false;
        for device in state.lookup().devices_by_principal.of(name.as_str()) {
            cluster.leader.check_known(device, cluster.now)?;
            is_running |= cluster.leader.is_served(device, cluster.now);
        }
        let mut exports = state.exports().iter().filter(|(_, export)| export.principal == name);
        if is_running || exports.any(|(export, _)| cluster.export_state(export) != State::Down) {
            let message = format!(
                "a running service uses credential `{name}`: choose another name for this host's credential, or stop \
                 that service"
            );
            return Err(Refusal::new(Code::NameTaken, message));
        }
    }
    Ok(())
}
