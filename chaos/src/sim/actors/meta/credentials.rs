//! The credentials of simulated processes. All processes of one kind share a principal, because disks move between
//! nodes. The leader and the state machine authorize their requests as in production.

use cairn_meta::state::access::Caller;
use cairn_meta::state::access::principals::{CreatePrincipal, PrincipalProfile};
use cairn_meta::state::model::State;
use cairn_proto::keys::Fingerprint;
use cairn_trust::{Role, Roles};

use crate::sim::process::Process;

const PRINCIPALS: [(&str, Role); 3] = [
    ("nodes", Role::Node),
    ("exports", Role::Hypervisor),
    ("movers", Role::Mover),
];

fn key_of(role: Role) -> Fingerprint {
    Fingerprint([role as u8 + 1; 32])
}

/// Returns the identity with which `process` calls the metadata servers.
pub(crate) fn caller(process: Process) -> Caller {
    let (name, role) = match process {
        Process::Node(_) | Process::RepairWorker(_) | Process::Twin => PRINCIPALS[0],
        Process::Client(_) => PRINCIPALS[1],
        Process::Mover(_) => PRINCIPALS[2],
        Process::Operator | Process::Meta(_) | Process::OldMeta(_) => ("operator", Role::Operator),
    };
    Caller {
        name: name.to_string(),
        key: key_of(role),
        from: process.to_string(),
        // The operator owns the cluster key, and so needs no principal.
        own_roles: (role == Role::Operator).then(|| Roles::of(&[role])),
    }
}

/// Returns the command that creates the next principal that `state` lacks: at the start, or after a recovery.
pub(crate) fn missing(state: &State) -> Option<CreatePrincipal> {
    let (name, role) = PRINCIPALS
        .into_iter()
        .find(|(name, _)| !state.principals().contains_key(*name))?;
    Some(CreatePrincipal {
        name: name.to_string(),
        key: key_of(role),
        profile: PrincipalProfile {
            roles: Roles::of(&[role]),
            ..PrincipalProfile::default()
        },
        lifetime_ms: None,
        replace: false,
        force: false,
        unresponsive: Vec::new(),
    })
}
