//! Creates and loads the credentials of a `cairn dev` cluster. The cluster and its credentials are created once, on the
//! first start.

use std::path::Path;

use cairn_meta_server::Bootstrap;
use cairn_ops::{Failure, FailureKind};
use cairn_trust::{Credential, Role};

use super::layout::{ChildId, Layout};
use super::state::DevState;
use crate::serve::meta::failure;

/// Name of the development cluster's principal (authenticated identity) that has all rights. Administration commands
/// and the metadata servers use its credential file.
pub(crate) const OPERATOR: &str = "operator";

pub(super) const PRINCIPALS: [(&str, &[Role]); 4] = [
    (OPERATOR, &[Role::Operator, Role::Meta, Role::Node, Role::Hypervisor]),
    ("node", &[Role::Node]),
    ("export", &[Role::Hypervisor]),
    ("mover", &[Role::Mover]),
];

/// Returns the name of the principal (authenticated identity) whose credential file the child process `part` uses.
pub(crate) fn principal(part: ChildId) -> &'static str {
    match part {
        ChildId::Meta(_) => OPERATOR,
        _ => part.command(),
    }
}

/// Creates the cluster if the directory is new, or begins metadata recovery if `recover` is set. Returns the operator
/// credential, updated with the current metadata server addresses.
pub(crate) fn prepare(
    layout: &Layout,
    memory: &DevState,
    cluster_name: Option<&str>,
    recover: bool,
) -> Result<Credential, Failure> {
    let has_data = |part: &ChildId| std::fs::read_dir(layout.data(*part)).is_ok_and(|mut files| files.next().is_some());
    let used: Vec<ChildId> = memory.parts().into_iter().filter(has_data).collect();
    let addresses = memory.meta_addresses();
    let metas = used.iter().filter(|part| matches!(part, ChildId::Meta(_))).count();
    if recover && used.is_empty() {
        let what = format!("{} contains no cluster to recover", layout.dir().display());
        return Err(Failure::usage(what).hint("Specify the cluster's directory with --dir."));
    } else if recover {
        super::recover::begin(layout, memory)?;
    } else if used.is_empty() || !(memory.was_ready() || layout.credential(OPERATOR).exists()) {
        create_cluster(layout, cluster_name.unwrap_or("dev"), &addresses)?;
    } else if metas == 0 || (memory.was_ready() && 2 * metas < addresses.len()) {
        let what = format!(
            "{} contains devices, but the cluster's metadata is missing",
            layout.dir().display()
        );
        return Err(Failure::new(FailureKind::Refused, what)
            .hint("Nothing was changed. Run `cairn dev --recover` to rebuild the metadata from the devices."));
    }
    let path = layout.credential(OPERATOR);
    let mut operator = Credential::load(&path)?;
    if operator.meta != addresses {
        operator.meta = addresses;
        save(&operator, &path)?;
    }
    Ok(operator)
}

/// Creates a new cluster: writes the credential files, then the first metadata server's data. The metadata is written
/// last, so that an interrupted attempt is redone from scratch on the next start.
fn create_cluster(layout: &Layout, cluster_name: &str, addresses: &[String]) -> Result<(), Failure> {
    let hosts = ["localhost", "127.0.0.1", "::1"].map(String::from);
    let mut bootstrap = Bootstrap::new(1, &addresses[0]).map_err(failure)?;
    bootstrap.set_name(Some(cluster_name)).map_err(failure)?;
    for (name, roles) in PRINCIPALS {
        let mut credential = bootstrap.principal(name, roles, &hosts).map_err(failure)?;
        credential.meta = addresses.to_vec();
        save(&credential, &layout.credential(name))?;
    }
    bootstrap.store(&layout.data(ChildId::Meta(1))).map_err(failure)
}

fn save(credential: &Credential, path: &Path) -> Result<(), Failure> {
    credential.save(path).map_err(|error| Failure::unwritable(path, &error))
}
