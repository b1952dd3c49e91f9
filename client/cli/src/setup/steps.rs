//! The changes that `cairn setup` makes to a host, as a list of steps. The missing steps are derived from the host's
//! current state alone, so an interrupted run can simply be repeated.

use std::fs;
use std::path::{Path, PathBuf};

use cairn_api::admin::{CreatePrincipalRequest, IssuedCredential, RemoveMemberRequest, RevokePrincipalRequest};
use cairn_meta_server::Bootstrap;
use cairn_ops::Failure;
use cairn_proto::ids::ClusterId;
use cairn_proto::keys::{Roots, SecretKey};
use cairn_trust::{Certificate, Credential, atomic_file, generate_key, secret_file};

use super::address;
use super::cluster::failed;
use super::host::{Host, Service, systemctl};
use super::plan::{Plan, has};
use crate::serve::meta::failure;

pub(super) enum Step {
    Directory(PathBuf),
    Remove(PathBuf),
    CreateCluster,
    Split,
    Credential(Service),
    RevokeShared(String),
    Token(PathBuf),
    /// Revokes the credential of a service that only an earlier installation of this host ran.
    Revoke(String),
    /// Removes the metadata server of an earlier installation of this host.
    RemoveMember(u64),
    BeginRelocation,
    Config,
    Addresses,
    Restart(Service),
    Start(Service),
    ReloadNode,
    /// Replaces the running export by one that listens on the new NVMe address.
    ReloadExport,
}

pub(super) fn missing(plan: &Plan) -> Vec<Step> {
    let host = &plan.host;
    // With systemd, the services' state directories are created by systemd.
    let own = plan
        .services()
        .filter(|_| !host.has_systemd)
        .map(|service| host.state().join(service.to_string()));
    let dirs = [host.etc(), host.state()].into_iter().chain(own);
    let mut steps = Vec::from_iter(dirs.filter(|dir| !dir.is_dir()).map(Step::Directory));
    // An interrupted write leaves a `.new-*` temporary file, which may contain a key.
    let files = host.etc().read_dir().into_iter().flatten().flatten();
    let halves = files.filter(|file| file.file_name().to_string_lossy().starts_with(".new-"));
    steps.extend(halves.map(|file| Step::Remove(file.path())));
    // Staged credentials whose metadata was never stored were never used, so they are safe to remove.
    let staged = Service::ALL.into_iter().map(|service| host.staged_credential(service));
    steps.extend(
        staged
            .filter(|path| path.exists() && !plan.has_metadata())
            .map(Step::Remove),
    );
    steps.extend(Some(host.departure()).filter(|path| path.exists()).map(Step::Remove));
    steps.extend(plan.predecessor.unused.iter().cloned().map(Step::Revoke));
    steps.extend(plan.predecessor.member.map(Step::RemoveMember));
    steps.extend(plan.creates_cluster.then_some(Step::CreateCluster));
    let sharing = plan.split.as_ref().map_or(&[][..], |split| &split.services);
    steps.extend((!sharing.is_empty()).then_some(Step::Split));
    let is_done = |service: &Service| {
        host.credential(*service).exists()
            && !sharing.contains(service)
            && !host.staged_credential(*service).exists()
            && !host.staged_key(*service).exists()
    };
    steps.extend(
        plan.services()
            .filter(|service| !is_done(service))
            .map(Step::Credential),
    );
    steps.extend(
        plan.split
            .iter()
            .map(|split| Step::RevokeShared(split.shared.name.clone())),
    );
    let token = plan
        .config
        .process
        .http_token_file
        .as_ref()
        .map(|path| host.etc().join(path));
    steps.extend(token.filter(|path| !path.exists()).map(Step::Token));
    steps.extend(plan.relocation.old.map(|_| Step::BeginRelocation));
    steps.extend((plan.config != plan.before).then_some(Step::Config));
    steps.extend(address::are_files_outdated(plan).then_some(Step::Addresses));
    if plan.relocation.is_pending {
        let moved = plan
            .services()
            .filter(|service| host.has_systemd && has(&plan.before, *service));
        steps.extend(moved.map(Step::Restart));
        steps.push(Step::Remove(host.relocation_marker()));
    }
    let is_started = |service: &Service| host.is_in_state("active", *service) && host.is_in_state("enabled", *service);
    steps.extend(
        plan.services()
            .filter(|service| host.has_systemd && !is_started(service))
            .map(Step::Start),
    );
    let lacks_device = plan.config.node != plan.before.node || plan.devices_up < Some(plan.devices(&plan.config).len());
    steps.extend((lacks_device && host.is_in_state("active", Service::Node)).then_some(Step::ReloadNode));
    steps.extend(super::nvme::needs_reload(plan).then_some(Step::ReloadExport));
    steps
}

fn unwritable(path: &Path) -> impl Fn(std::io::Error) -> Failure {
    move |error| Failure::unwritable(path, &error)
}

impl Step {
    pub(super) fn describe(&self, plan: &Plan) -> String {
        let config = plan.host.config();
        match self {
            Step::Directory(dir) => format!("create {}", dir.display()),
            Step::Remove(path) => format!("remove {}", path.display()),
            Step::CreateCluster => format!("create a cluster in {}", plan.meta_dir().display()),
            Step::Credential(service) => format!("write {}", plan.host.credential(*service).display()),
            Step::Split => "request a credential for each service".to_string(),
            Step::RevokeShared(name) => format!("revoke the shared credential `{name}`"),
            Step::Token(path) => format!("write {}", path.display()),
            Step::Revoke(name) => format!("revoke credential `{name}`"),
            Step::RemoveMember(id) => format!("remove metadata server {id} from the cluster"),
            Step::BeginRelocation => format!("write {}", plan.host.relocation_marker().display()),
            Step::Addresses => "add the new addresses to the credential files".to_string(),
            Step::Restart(service) => format!("move cairn-{service} to the new address"),
            Step::Config if config.exists() => {
                format!(
                    "rewrite {0} (comments are dropped; the original is saved as {0}.old)",
                    config.display()
                )
            }
            Step::Config => format!("write {}", config.display()),
            Step::Start(service) => format!("enable and start cairn-{service}"),
            Step::ReloadNode => "reload cairn-node".to_string(),
            Step::ReloadExport => "reload cairn-export".to_string(),
        }
    }

    pub(super) async fn apply(&self, plan: &mut Plan) -> Result<(), Failure> {
        match self {
            Step::Directory(dir) => {
                // The services must be able to traverse the directory, regardless of root's umask.
                let mask = if plan.host.has_systemd { 0o022 } else { 0o077 };
                rustix::process::umask(rustix::fs::Mode::from_raw_mode(mask));
                let made = fs::create_dir_all(dir);
                made.and_then(|()| fs::File::open(dir.join(".."))?.sync_all())
                    .map_err(unwritable(dir))
            }
            Step::Remove(path) => remove(path),
            Step::CreateCluster => create_cluster(plan),
            Step::Credential(service) => install(plan, *service).await,
            Step::Split => super::split::request(plan).await,
            Step::RevokeShared(_) => super::split::finish(plan).await,
            Step::Token(path) => plan.host.write_secret(path, "cairn", &(new_http_token() + "\n")),
            Step::Revoke(name) => {
                let meta = plan.client().expect("a check has found the cluster key");
                let request = RevokePrincipalRequest {
                    name: name.clone(),
                    force: false,
                };
                meta.revoke_principal(request).await.map(drop).map_err(failed(&meta))
            }
            Step::RemoveMember(id) => {
                let meta = plan.client().expect("a check has found the cluster key");
                let removed = meta.remove_member(RemoveMemberRequest { id: *id }).await;
                removed.map(drop).map_err(failed(&meta))
            }
            Step::BeginRelocation => {
                let path = plan.host.relocation_marker();
                atomic_file::write(&path, 0o644, "").map_err(unwritable(&path))
            }
            Step::Addresses => address::update_files(plan),
            Step::Restart(service) => address::restart(plan, *service),
            Step::Config => plan.host.write_config(&plan.config.to_toml()),
            Step::Start(service) => systemctl(&["enable"], *service)
                .and_then(|_| systemctl(&["start"], *service))
                .map(drop),
            Step::ReloadNode => systemctl(&["reload"], Service::Node).map(drop),
            Step::ReloadExport => address::restart(plan, Service::Export),
        }
    }
}

/// Creates a new cluster: writes the credentials to temporary files, then stores the initial metadata. A later step
/// installs the credentials. This order is crash-safe for two reasons:
/// - Metadata never exists without the cluster's root signing key being on disk.
/// - An installed credential without metadata always means that the metadata was lost, not that setup was interrupted,
///   so setup can refuse to create a new cluster over it.
fn create_cluster(plan: &mut Plan) -> Result<(), Failure> {
    let id = plan.config.meta.as_ref().and_then(|meta| meta.id).unwrap_or(1);
    let mut bootstrap = Bootstrap::new(id, &plan.advertised(Service::Meta).unwrap_or_default()).map_err(failure)?;
    bootstrap.set_name(plan.cluster_name.as_deref()).map_err(failure)?;

    for service in plan.services() {
        let credential = bootstrap
            .principal(&plan.principal(service), &[service.role()], &[])
            .map_err(failure)?;
        let path = plan.host.staged_credential(service);
        credential.save(&path).map_err(unwritable(&path))?;
        plan.credentials.insert(service, credential);
    }
    let dir = plan.meta_dir();
    if plan.host.has_systemd && dir.exists() {
        // systemd recursively chowns the files to the service's user only if the directory itself has another owner.
        std::os::unix::fs::chown(&dir, Some(0), Some(0)).map_err(unwritable(&dir))?;
    }
    bootstrap.store(&dir).map_err(failure)
}

async fn install(plan: &mut Plan, service: Service) -> Result<(), Failure> {
    if !plan.credentials.contains_key(&service) {
        let issued = issue(plan, service).await?;
        plan.credentials.insert(service, issued);
    }
    let host = &plan.host;
    host.write_secret(
        &host.credential(service),
        &service.unit(),
        &plan.credentials[&service].text(),
    )?;
    remove(&host.staged_credential(service)).and(remove(&host.staged_key(service)))
}

/// Returns the new private key of `service`. Generates and persists it, unless an interrupted run has done so.
pub(super) fn staged_key(host: &Host, service: Service) -> Result<SecretKey, Failure> {
    let path = host.staged_key(service);
    if !path.exists() {
        atomic_file::write_bytes(&path, 0o600, generate_key().seed()).map_err(unwritable(&path))?;
    }
    let damaged = |_| Failure::failed(format!("{} is damaged: delete it", path.display()));
    let seed = secret_file::read(&path)?;
    Ok(SecretKey::from_seed(seed[..].try_into().map_err(damaged)?))
}

/// Requests a new credential for `service` from the metadata servers. The credential does not contain the cluster's
/// root signing key. Persists the service's new private key first, so that an interrupted `cairn setup` can repeat the
/// same request.
async fn issue(plan: &Plan, service: Service) -> Result<Credential, Failure> {
    let key = staged_key(&plan.host, service)?;
    let meta = plan.client().expect("a check has found the cluster key");
    let own = &plan.credentials[&Service::Meta];
    let all = meta.all_principals().await.map_err(failed(&meta))?.principals;
    let replaces = plan.predecessor.replaced.contains(&service);
    let is_model = |name: &str| match replaces {
        true => name == plan.principal(service),
        false => name == own.name && service == Service::Export,
    };
    let model = all.into_iter().find(|it| is_model(&it.name)).unwrap_or_default();
    let request = CreatePrincipalRequest {
        name: plan.principal(service),
        public_key: key.public().0.to_vec(),
        roles: vec![service.role().to_string()],
        tenants: model.tenants,
        hosts: model.hosts,
        replace: replaces,
        // A volume that depends on this host's devices needs the new key to become available again.
        force: replaces,
        ..Default::default()
    };
    let issued = meta.create_principal(request).await.map_err(failed(&meta))?;
    Ok(issued_credential(own.cluster, plan.principal(service), key, issued))
}

/// Builds the credential of a service from its private `key` and the response of the metadata servers.
pub(crate) fn issued_credential(
    cluster: ClusterId,
    name: String,
    key: SecretKey,
    issued: IssuedCredential,
) -> Credential {
    Credential {
        cluster,
        cluster_name: issued.cluster_name,
        meta: issued.members,
        roots: Roots::from_bytes(&issued.roots),
        name,
        key,
        certificate: Certificate(issued.certificate),
        cluster_key: None,
        old_cluster_key: None,
        former_roots: Vec::new(),
    }
}

/// Returns a random bearer token for the metrics ports.
pub(crate) fn new_http_token() -> String {
    let halves = [(); 2].map(|()| format!("{:032x}", u128::from_le_bytes(*cairn_trust::random())));
    halves.concat()
}

pub(super) fn remove(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(Failure::unwritable(path, &error)),
        _ => Ok(()),
    }
}
