//! Takes a reinstalled host back: its services get new keys under their former names, so that the node keeps its
//! devices, and a new metadata server replaces the one whose data directory is gone.
//!
//! A host takes over only from a predecessor that is down and whose disks it has. *Otherwise:* 1. The credential file
//! of a host is used on another machine by mistake. 2. That machine replaces the keys. 3. The guests of the first host
//! get I/O errors, and its replicas are lost to the cluster.

use std::collections::BTreeSet;
use std::path::Path;

use cairn_api::MetaClient;
use cairn_api::admin::{GetHostRequest, Member, RegisterHostRequest, RemoveMemberRequest, State};
use cairn_api::internal::{CheckHostRequest, CredentialUse};
use cairn_ops::Failure;
use cairn_storage_node::process::format::{ExistingContent, FormatPlan};

use super::checks::{Finding, Report, failed_check};
use super::cluster::failed;
use super::host::Service;
use super::plan::{Plan, has};
use crate::context::client_of;
use crate::limits::META_DEADLINE;
use crate::output::{self, count};

/// The remains of an earlier installation of this host in the cluster.
#[derive(Default)]
pub(super) struct Predecessor {
    /// Services whose credential exists in the cluster but not on this host.
    pub(super) replaced: BTreeSet<Service>,
    /// Credentials of services that this host no longer runs. Their keys are lost, and a rotation of the root would
    /// wait for them for ever.
    pub(super) unused: Vec<String>,
    /// Id of the metadata server whose data directory is gone.
    pub(super) member: Option<u64>,
}

/// Finds the credentials of an earlier installation, checks that this host may replace them, and records them in
/// `plan`.
pub(super) async fn check_credentials(meta: &MetaClient, plan: &mut Plan, report: &mut Report) -> Result<(), Failure> {
    let wanted = BTreeSet::from_iter(plan.services());
    let may_revoke = plan.is_first_setup() && plan.credentials.contains_key(&Service::Meta);
    let lacks_key = |service: &Service| {
        let own = plan.credentials.get(service);
        own.is_none_or(|own| own.name != plan.principal(*service)) && (may_revoke || wanted.contains(service))
    };
    let services = Service::ALL.into_iter().filter(|service| *service != Service::Meta);
    let services = Vec::from_iter(services.filter(lacks_key));
    if services.is_empty() {
        return Ok(());
    }
    let request = CheckHostRequest {
        credentials: services.iter().map(|service| plan.principal(*service)).collect(),
        ..Default::default()
    };
    let known = meta.check_host(request).await.map_err(failed(meta))?.credentials;
    let disks = plan.devices(&plan.config);
    let disks = Vec::from_iter(disks.iter().filter_map(|path| device_uuid(path)));
    for service in services {
        let Some(former) = known.iter().find(|it| it.name == plan.principal(service)) else {
            continue;
        };
        report.add("reinstall", may_replace(former, &plan.name, &disks));
        if wanted.contains(&service) {
            plan.predecessor.replaced.insert(service);
        } else {
            plan.predecessor.unused.push(former.name.clone());
        }
    }
    Ok(())
}

fn device_uuid(path: &Path) -> Option<String> {
    match FormatPlan::open(path, None).ok()?.loss() {
        ExistingContent::Device(found) => Some(found.device.uuid.to_string()),
        ExistingContent::Nothing | ExistingContent::Other { .. } => None,
    }
}

/// Decides whether the host `name`, which has the devices with the UUIDs `disks`, may replace the credential `former`.
fn may_replace(former: &CredentialUse, name: &str, disks: &[String]) -> Finding {
    let credential = &former.name;
    if former.in_use {
        return failed_check(
            format!("a running service uses the credential `{credential}`"),
            "If this is a new host, give it a credential with another name. If it was reinstalled, run this command \
             again when the cluster has noticed that the old service is gone, which takes up to a minute.",
        );
    }
    let Some(node) = former.nodes.first() else {
        return Ok(format!(
            "the credential `{credential}` of this host's earlier installation is not in use"
        ));
    };
    let all = former.device_uuids.len();
    let present = former.device_uuids.iter().filter(|uuid| disks.contains(uuid)).count();
    if present == 0 && all > 0 {
        return failed_check(
            format!("the credential `{credential}` belongs to node `{node}`, and this host has none of its devices"),
            format!(
                "Pass its disks with --device, and a credential with the role node. If they are lost, run `cairn \
                 host remove {node}` on another host, and then join with a new credential."
            ),
        );
    }
    if !former.nodes.iter().any(|node| node == name) {
        return failed_check(
            format!("these devices belong to node `{node}`, but this host is named `{name}`"),
            format!("Pass --name {node}."),
        );
    }
    let devices = count(all as u64, "device");
    Ok(format!("node `{node}` returns with {present} of its {devices}"))
}

/// Finds the metadata server of an earlier installation, checks that it can be removed, and records it in `plan`.
/// `at_own_address` is the member that the cluster lists at the address of this host's server.
pub(super) async fn check_member(
    meta: &MetaClient,
    plan: &mut Plan,
    at_own_address: Option<Member>,
    report: &mut Report,
) -> Result<(), Failure> {
    if has(&plan.before, Service::Meta) {
        // The configuration has survived, so the data directory is probably on a disk that is not mounted.
        if let Some(Member { id, address, .. }) = at_own_address {
            let what = format!(
                "metadata server {id} at {address} is already a cluster member, but its data directory on this host \
                 is empty"
            );
            let cure =
                format!("Mount the disk with that data directory, or run `cairn meta remove {id}` on another host.");
            report.add("cluster", failed_check(what, cure));
        }
        return Ok(());
    }
    let former = match at_own_address {
        Some(member) => Some(member),
        None => member_of_credential(meta, &plan.principal(Service::Meta)).await?,
    };
    let Some(former) = former else { return Ok(()) };
    let id = former.id;
    let address = &former.address;
    if former.state() != State::Down {
        let what = format!("metadata server {id} at {address} has this host's address or credential, and is not down");
        let cure = "If this is a new host, give it a credential with another name. If it was reinstalled, run this \
            command again in a few seconds.";
        report.add("reinstall", failed_check(what, cure));
        return Ok(());
    }
    let removal = meta.dry_run(async |meta| meta.remove_member(RemoveMemberRequest { id }).await);
    let finding = removal.await.map_err(failed(meta));
    let finding = finding.map(|()| format!("metadata server {id} at {address} is down, and a new one can replace it"));
    report.add("reinstall", finding);
    plan.predecessor.member = Some(id);
    Ok(())
}

/// Returns the metadata server that last ran with the credential `name`, if the cluster has recorded that.
async fn member_of_credential(meta: &MetaClient, name: &str) -> Result<Option<Member>, Failure> {
    let Ok(host) = meta.get_host(GetHostRequest { name: name.to_string() }).await else {
        return Ok(None);
    };
    let mut services = host.services.iter();
    let Some(server) = services.find(|it| it.kind == "meta" && it.credential == name) else {
        return Ok(None);
    };
    let members = meta.status().await.map_err(failed(meta))?.members;
    Ok(members.into_iter().find(|member| member.id.to_string() == server.name))
}

/// Tells the cluster which credentials belong to this host. A failure is only a warning, because the cluster otherwise
/// infers that from their names.
pub(super) async fn register(plan: &Plan) {
    // Without a node the name is stored nowhere on this host, so a later run must not replace it with the hostname.
    let knows_name = plan.config.node.is_some() || plan.is_first_setup();
    let is_running = plan.host.has_systemd || plan.devices_up.is_some();
    if !knows_name || !is_running || plan.relocation.precedes_quorum {
        return;
    }
    let all = Vec::from_iter(plan.credentials.values().map(|own| own.name.clone()));
    let calls = match plan.credentials.get(&Service::Meta) {
        Some(own) => vec![(own, all)],
        None => plan.credentials.values().map(|own| (own, Vec::new())).collect(),
    };
    for (caller, credentials) in calls {
        let meta = client_of(&plan.addressed(caller)).with_deadline(META_DEADLINE);
        let name = plan.name.clone();
        if let Err(error) = meta.register_host(RegisterHostRequest { name, credentials }).await {
            output::print_stderr(format_args!(
                "cairn: can't record that credential `{}` belongs to host {} ({error}): check `cairn host show {1}`",
                caller.name, plan.name
            ));
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejoin_requires_the_name_and_a_disk_of_a_stopped_node() {
        let mut former = CredentialUse {
            name: "host3-node".into(),
            in_use: false,
            nodes: vec!["host3".into()],
            device_uuids: vec!["a".into(), "b".into()],
        };
        let hint = |former: &CredentialUse, name, disk: &str| {
            let refusal = may_replace(former, name, &[disk.into()]).unwrap_err();
            refusal.hint.unwrap()
        };
        let accepted = may_replace(&former, "host3", &["b".into()]).unwrap();
        assert!(accepted.contains("1 of its 2 devices"), "{accepted}");
        assert!(hint(&former, "host3", "c").contains("cairn host remove host3"));
        assert_eq!(hint(&former, "debian", "a"), "Pass --name host3.");
        former.in_use = true;
        assert!(hint(&former, "host3", "a").contains("another name"));
    }
}
