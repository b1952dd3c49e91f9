//! The changes that `cairn setup` makes to a host, as a list of steps. The missing steps are derived from the host's
//! current state alone, so an interrupted run can simply be repeated.

use std::fs;
use std::path::{Path, PathBuf};

use cairn_api::admin::CreatePrincipalRequest;
use cairn_meta_server::Bootstrap;
use cairn_ops::Failure;
use cairn_proto::keys::{Roots, SecretKey};
use cairn_trust::{Certificate, Credential, atomic_file, generate_key, secret_file};

use super::cluster::failed;
use super::host::{Service, systemctl};
use super::plan::Plan;
use crate::serve::meta::failure;

pub(super) enum Step {
    Directory(PathBuf),
    Remove(PathBuf),
    CreateCluster,
    Credential(Service),
    Token(PathBuf),
    Config,
    Start(Service),
    ReloadNode,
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
    steps.extend(plan.creates_cluster.then_some(Step::CreateCluster));
    let is_done = |service: &Service| {
        host.credential(*service).exists()
            && !host.staged_credential(*service).exists()
            && !host.staged_key(*service).exists()
    };
    steps.extend(
        plan.services()
            .filter(|service| !is_done(service))
            .map(Step::Credential),
    );
    let token = plan
        .config
        .process
        .http_token_file
        .as_ref()
        .map(|path| host.etc().join(path));
    steps.extend(token.filter(|path| !path.exists()).map(Step::Token));
    steps.extend((plan.config != plan.before).then_some(Step::Config));
    let is_started = |service: &Service| host.is_in_state("active", *service) && host.is_in_state("enabled", *service);
    steps.extend(
        plan.services()
            .filter(|service| host.has_systemd && !is_started(service))
            .map(Step::Start),
    );
    let lacks_device = plan.config.node != plan.before.node || plan.devices_up < Some(plan.devices(&plan.config).len());
    steps.extend((lacks_device && host.is_in_state("active", Service::Node)).then_some(Step::ReloadNode));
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
            Step::Token(path) => format!("write {}", path.display()),
            Step::Config if config.exists() => {
                format!(
                    "rewrite {0} (comments are dropped; the original is saved as {0}.old)",
                    config.display()
                )
            }
            Step::Config => format!("write {}", config.display()),
            Step::Start(service) => format!("enable and start cairn-{service}"),
            Step::ReloadNode => "reload cairn-node".to_string(),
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
            Step::Token(path) => {
                let halves = [(); 2].map(|()| format!("{:032x}", u128::from_le_bytes(*cairn_trust::random())));
                plan.host.write_secret(path, "cairn", &(halves.concat() + "\n"))
            }
            Step::Config => {
                let path = plan.host.config();
                if path.exists() {
                    fs::copy(&path, path.with_extension("toml.old")).map_err(unwritable(&path))?;
                }
                atomic_file::write(&path, 0o644, &plan.config.to_toml()).map_err(unwritable(&path))
            }

            Step::Start(service) => systemctl(&["enable"], *service)
                .and_then(|_| systemctl(&["start"], *service))
                .map(drop),
            Step::ReloadNode => systemctl(&["reload"], Service::Node).map(drop),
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

/// Requests a new credential for `service` from the metadata servers. The credential does not contain the cluster's
/// root signing key. Persists the service's new private key first, so that an interrupted `cairn setup` can repeat the
/// same request.
async fn issue(plan: &Plan, service: Service) -> Result<Credential, Failure> {
    let path = plan.host.staged_key(service);
    if !path.exists() {
        atomic_file::write_bytes(&path, 0o600, generate_key().seed()).map_err(unwritable(&path))?;
    }
    let damaged = |_| Failure::failed(format!("{} is damaged: delete it", path.display()));
    let key = SecretKey::from_seed(secret_file::read(&path)?[..].try_into().map_err(damaged)?);
    let meta = plan.client().expect("a check has found the cluster key");
    let own = &plan.credentials[&Service::Meta];
    let all = meta.all_principals().await.map_err(failed(&meta))?.principals;
    let model = all
        .into_iter()
        .find(|it| it.name == own.name && service == Service::Export)
        .unwrap_or_default();
    let request = CreatePrincipalRequest {
        name: plan.principal(service),
        public_key: key.public().0.to_vec(),
        roles: vec![service.role().to_string()],
        tenants: model.tenants,
        hosts: model.hosts,
        ..Default::default()
    };
    let issued = meta.create_principal(request).await.map_err(failed(&meta))?;
    Ok(Credential {
        cluster: own.cluster,
        meta: issued.members,
        roots: Roots::from_bytes(&issued.roots),
        name: plan.principal(service),
        key,
        certificate: Certificate(issued.certificate),
        cluster_key: None,
        old_cluster_key: None,
        former_roots: Vec::new(),
    })
}

fn remove(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(Failure::unwritable(path, &error)),
        _ => Ok(()),
    }
}
