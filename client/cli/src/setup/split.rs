//! Gives each service its own key and role on a host whose credential has the roles of several services.
//!
//! The shared credential stays valid, and saved, until each service has stored its own. So an interrupted run can
//! repeat its requests.

use std::net::TcpListener;

use cairn_api::admin::{ServiceKey, SplitCredentialRequest, SplitCredentialResponse};
use cairn_api::{ClientError, Code, MetaClient};
use cairn_meta::state::access::split::is_shared;
use cairn_ops::Failure;
use cairn_proto::keys::Roots;
use cairn_trust::{Certificate, Credential};

use super::checks::{Report, failed_check};

use super::host::Service;
use super::plan::{Plan, has, roles_of};
use super::steps::{remove, staged_key};
use crate::limits::META_DEADLINE;
use crate::serve::host_name;

/// A shared credential that this run of `cairn setup` replaces.
#[derive(Clone)]
pub(super) struct Split {
    pub(super) shared: Credential,
    /// The services that do not have their own credential yet.
    pub(super) services: Vec<Service>,
}

impl Split {
    fn find(plan: &Plan) -> Result<Option<Split>, Failure> {
        let staged = plan.host.staged_shared_credential();
        let shared = match staged.exists() {
            true => Some(Credential::load(staged)?),
            false => None,
        };
        let in_use = plan.services().filter_map(|service| plan.credentials.get(&service));
        let in_use = in_use.filter(|it| is_shared(roles_of(it))).cloned();
        // A file that was given or installed later has the newer key.
        let candidates = Vec::from_iter(in_use.chain(shared.clone()));
        let is_next = |it: &Credential| shared.as_ref().is_none_or(|shared| shared.name == it.name);
        Ok(candidates.into_iter().find(is_next).map(|shared| {
            let is_user = |service: &Service| plan.credentials.get(service).is_some_and(|it| it.name == shared.name);
            let services = plan.services().filter(is_user).collect();
            Split { shared, services }
        }))
    }

    async fn send(&self, plan: &Plan, services: Vec<ServiceKey>) -> Result<SplitCredentialResponse, ClientError> {
        let request = SplitCredentialRequest {
            finish: services.is_empty(),
            services,
            node: plan.name.clone(),
            hostname: host_name(),
        };
        self.client(plan).split_credential(request).await
    }

    fn client(&self, plan: &Plan) -> MetaClient {
        MetaClient::of(&plan.addressed(&self.shared)).with_deadline(META_DEADLINE)
    }

    fn failure(&self, plan: &Plan, error: &ClientError) -> Failure {
        let doing = format!("split credential `{}`", self.shared.name);
        Failure::of_meta(&doing, &self.client(plan).endpoints(), error)
    }
}

fn is_running(plan: &Plan, service: Service) -> bool {
    if plan.host.has_systemd {
        return plan.host.is_running(service);
    }
    let mut ports = plan.ports().into_iter().filter(|port| port.service == service);
    has(&plan.before, service) && ports.any(|port| TcpListener::bind(port.address).is_err())
}

/// Looks for a shared credential, and plans its split if that disturbs no running service. For `cairn doctor`
/// (`should_run`), a shared credential is a failure.
pub(super) fn check(plan: &mut Plan, report: &mut Report, should_run: bool) -> Result<(), Failure> {
    let Some(split) = Split::find(plan)? else { return Ok(()) };
    let name = &split.shared.name;
    let problem = format!("credential `{name}` has the roles of several services");
    let units = Vec::from_iter(split.services.iter().map(|service| service.unit())).join(" ");
    let cure = match units.is_empty() {
        true => "Run `cairn setup join`.".to_string(),
        false => format!("Run `systemctl stop {units}`, then `cairn setup join`."),
    };
    let finding = if should_run {
        failed_check(problem, cure)
    } else if split.services.iter().any(|service| is_running(plan, *service)) {
        Ok(format!("{problem}, and is not split while they run\n{cure}"))
    } else {
        plan.split = Some(split);
        Ok(format!("{problem}: each service gets its own"))
    };
    report.add("keys", finding);
    Ok(())
}

/// Requests a credential for each service of the planned split, and puts them into `plan`.
pub(super) async fn request(plan: &mut Plan) -> Result<(), Failure> {
    let split = plan.split.clone().expect("the step belongs to a split");
    let mut keys = Vec::new();
    let mut services = Vec::new();
    for service in &split.services {
        let key = staged_key(&plan.host, *service)?;
        services.push(ServiceKey {
            role: service.role().to_string(),
            public_key: key.public().0.to_vec(),
        });
        keys.push((*service, key));
    }
    let response = split.send(plan, services).await;
    let response = response.map_err(|error| split.failure(plan, &error))?;
    if response.credentials.len() != keys.len() {
        return Err(Failure::failed(
            "the cluster has not issued a credential for each service",
        ));
    }
    // The services' files may be the only copies of the shared credential, and are replaced next.
    let path = plan.host.staged_shared_credential();
    split
        .shared
        .save(&path)
        .map_err(|error| Failure::unwritable(&path, &error))?;
    for ((service, key), issued) in keys.into_iter().zip(response.credentials) {
        let credential = Credential {
            roots: Roots::from_bytes(&issued.roots),
            cluster_name: issued.cluster_name,
            name: plan.principal(service),
            key,
            certificate: Certificate(issued.certificate),
            ..split.shared.clone()
        };
        plan.credentials.insert(service, credential);
    }
    Ok(())
}

/// Revokes the shared credential of the planned split, and deletes its saved copy.
pub(super) async fn finish(plan: &Plan) -> Result<(), Failure> {
    let split = plan.split.as_ref().expect("the step belongs to a split");
    match split.send(plan, Vec::new()).await {
        // With `unauthenticated`, an earlier attempt has revoked the credential.
        Err(error) if error.code != Code::Unauthenticated => Err(split.failure(plan, &error)),
        _ => remove(&plan.host.staged_shared_credential()),
    }
}
