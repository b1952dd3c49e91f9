//! The chart's job, which runs on a metadata host at each installation and upgrade. It creates the cluster once, and
//! keeps the Secrets complete and current. Each step can be repeated.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_api::admin::{CreatePrincipalRequest, Principal, RotatePrincipalRequest};
use cairn_api::{Code, MetaClient};
use cairn_csi::kubernetes as api;
use cairn_ops::{Failure, FailureKind};
use cairn_trust::{Certificate, Credential, Role, generate_key};
use clap::Args;
use serde_json::Value;

use super::data_dir::{DataDir, META_CREDENTIAL};
use super::member::{UNUSED, USED};
use super::secrets::Secret;
use super::{api_failure, meta_failure, pending, retry};
use crate::args::ip_port;
use crate::context::client_of;
use crate::limits::META_DEADLINE;
use crate::output;
use crate::setup::refresh::query_refresh;
use crate::setup::steps::{issued_credential, new_http_token};

/// Create the cluster unless it exists, and store its credentials in Secrets.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  cairn kubernetes setup --namespace cairn --dir /var/lib/cairn --address 10.0.0.1:7401 --servers 3 \\
    --secret cairn-storage=node --metrics-secret cairn-metrics")]
pub(crate) struct Setup {
    /// Namespace of the chart's pods and Secrets
    #[arg(long, value_name = "NAME")]
    namespace: String,
    /// The data directory of this metadata host
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Address of this host's metadata server, as IP:PORT. All servers use the same port
    #[arg(long, value_name = "ADDR", value_parser = ip_port)]
    address: SocketAddr,
    /// Name of the cluster, if this command creates it [default: cairn- and the start of its ID]
    #[arg(long, value_name = "NAME", value_parser = crate::args::cluster_name)]
    cluster_name: Option<String>,
    /// Number of metadata servers
    #[arg(long, value_name = "N")]
    servers: usize,
    /// Keep a credential with this name and role in the Secret of the same name; may be repeated
    #[arg(long = "secret", value_name = "NAME=ROLE", value_parser = name_and_role)]
    secrets: Vec<(String, Role)>,
    /// Secret that receives the token and the CA certificate for the metrics
    #[arg(long, value_name = "NAME")]
    metrics_secret: String,
}

fn name_and_role(text: &str) -> Result<(String, Role), String> {
    let (name, role) = text.split_once('=').ok_or("expected NAME=ROLE")?;
    Ok((
        name.to_string(),
        role.parse::<Role>().map_err(|error| error.to_string())?,
    ))
}

/// The pod of a metadata server that has been placed on a host.
#[derive(Debug)]
struct MetaPod {
    host: String,
    address: SocketAddr,
    /// Whether the host has been part of a cluster. `None` until the pod has reported that.
    is_used: Option<bool>,
}

impl MetaPod {
    fn parse(pod: &Value, port: u16) -> Option<MetaPod> {
        let status = &pod["status"];
        let report = status["initContainerStatuses"][0]["state"]["terminated"]["message"].as_str();
        Some(MetaPod {
            host: pod["spec"]["nodeName"].as_str()?.to_string(),
            address: SocketAddr::new(status["hostIP"].as_str()?.parse().ok()?, port),
            is_used: report
                .filter(|text| [USED, UNUSED].contains(text))
                .map(|text| text == USED),
        })
    }
}

pub(super) async fn run(args: &Setup) -> Result<String, Failure> {
    retry(async || attempt(args).await).await
}

async fn attempt(args: &Setup) -> Result<String, Failure> {
    let namespace = &args.namespace;
    let path = format!("/api/v1/namespaces/{namespace}/pods?labelSelector=app.kubernetes.io/name%3Dcairn-meta");
    let list = api::get(&path).await.map_err(api_failure)?;
    let pods = list["items"].as_array().into_iter().flatten();
    let pods = Vec::from_iter(pods.filter_map(|pod| MetaPod::parse(pod, args.address.port())));

    let mut secret = Secret::read(namespace, META_CREDENTIAL).await?;
    let mut key = match secret.credential()? {
        Some(key) => key,
        None => find_or_create_cluster(args, &pods)?,
    };
    // If all hosts have new addresses, the servers find each other only through this Secret.
    let placed = BTreeSet::from_iter(pods.iter().map(|pod| pod.address.to_string()));
    key.meta = Vec::from_iter(&placed | &BTreeSet::from_iter(key.meta));
    secret.write_credential(&key).await?;

    let meta = client_of(&key).with_deadline(META_DEADLINE);
    let (refreshed, members) = query_refresh(&meta, &key).await.map_err(meta_failure(&meta))?;
    key = refreshed.unwrap_or(key);
    key.meta = Vec::from_iter(&placed | &BTreeSet::from_iter(members));
    secret.write_credential(&key).await?;

    write_metrics_secret(&meta, Secret::read(namespace, &args.metrics_secret).await?).await?;
    let principals = meta.all_principals().await.map_err(meta_failure(&meta))?.principals;
    // One Secret must not hold back the others. After a recovery, for example, the console's credential can be issued
    // only when the storage nodes have reported.
    let mut outcome = Ok(());
    for (name, role) in &args.secrets {
        let known = principals.iter().find(|principal| principal.name == *name);
        let written = async {
            let mut secret = Secret::read(namespace, name).await?;
            let mut credential = match accepted_credential(&secret, name, &key).await? {
                Some(credential) => credential,
                None => issue(&meta, &key, name, *role, known).await?,
            };
            credential.meta.clone_from(&key.meta);
            secret.write_credential(&credential).await
        };
        outcome = outcome.and(written.await);
    }
    outcome.map(|()| format!("the Secrets of cluster {} are up to date", key.describe_cluster()))
}

/// Returns the cluster key when there is no Secret with it: this host's copy, or else that of a new cluster.
fn find_or_create_cluster(args: &Setup, pods: &[MetaPod]) -> Result<Credential, Failure> {
    let host = DataDir(&args.dir);
    if let Some(key) = host.key()? {
        output::print_stderr(format_args!("found cluster {} on this host", key.describe_cluster()));
        return Ok(key);
    }
    check_all_unused(pods, args.servers)?;
    let key = host.create_cluster(args.cluster_name.as_deref(), &args.address.to_string())?;
    output::print_stderr(format_args!("created cluster {}", key.describe_cluster()));
    Ok(key)
}

/// Rule KU1: a cluster is created only if each metadata host has reported that it has none.
fn check_all_unused(pods: &[MetaPod], servers: usize) -> Result<(), Failure> {
    if let Some(pod) = pods.iter().find(|pod| pod.is_used == Some(true)) {
        let what = format!(
            "host {} has an earlier cluster, but the Secret {META_CREDENTIAL} is missing, and this job's host has no \
             copy of it",
            pod.host
        );
        return Err(Failure::new(FailureKind::Refused, what).hint(format!(
            "To take the cluster back, run `helm upgrade` with `--set cluster.setupHost={}`.",
            pod.host
        )));
    }
    match pods.iter().filter(|pod| pod.is_used.is_some()).count() {
        reported if reported < servers => Err(pending(format!(
            "{reported} of {servers} metadata hosts have reported whether they have a cluster"
        ))
        .hint("If that lasts, run `kubectl describe` on the pods of cairn-meta.")),
        _ => Ok(()),
    }
}

/// Returns the credential in the Secret `name` with the current roots and certificate, or `None` if there is none that
/// the cluster accepts.
async fn accepted_credential(
    secret: &Secret,
    name: &str,
    cluster_key: &Credential,
) -> Result<Option<Credential>, Failure> {
    let Some(mut stored) = secret.credential()? else {
        return Ok(None);
    };
    if stored.cluster != cluster_key.cluster {
        let what = format!(
            "the Secret {name} has a credential of another cluster, {}",
            stored.describe_cluster()
        );
        return Err(Failure::new(FailureKind::Exists, what).hint("Delete that Secret, or name another one."));
    }
    stored.meta.clone_from(&cluster_key.meta);
    let meta = MetaClient::of(&stored).with_deadline(META_DEADLINE);
    match query_refresh(&meta, &stored).await {
        Ok((refreshed, _)) => Ok(Some(refreshed.unwrap_or(stored))),
        Err(error) if matches!(error.code, Code::Unauthenticated | Code::Denied) => Ok(None),
        Err(error) => Err(meta_failure(&meta)(error)),
    }
}

/// Issues the credential `name`. Rule KU3: one that is `known` is rotated, because running pods may use its key.
async fn issue(
    meta: &MetaClient,
    cluster_key: &Credential,
    name: &str,
    role: Role,
    known: Option<&Principal>,
) -> Result<Credential, Failure> {
    let key = generate_key();
    let public_key = key.public().0.to_vec();
    let issued = match known {
        Some(known) if known.roles != [role.as_str()] => {
            let what = format!("the credential `{name}` exists, and has other roles than {role}");
            return Err(Failure::new(FailureKind::Exists, what).hint("Give the Secret another name in the values."));
        }
        Some(_) => {
            let request = RotatePrincipalRequest {
                name: name.to_string(),
                public_key,
                lifetime_ms: None,
            };
            meta.rotate_principal(request).await
        }
        None => {
            let request = CreatePrincipalRequest {
                name: name.to_string(),
                public_key,
                roles: vec![role.to_string()],
                ..Default::default()
            };
            meta.create_principal(request).await
        }
    };
    let issued = issued.map_err(|error| match error.code {
        Code::FeatureLevel => pending(error.message),
        _ => meta_failure(meta)(error),
    })?;
    Ok(issued_credential(cluster_key.cluster, name.to_string(), key, issued))
}

async fn write_metrics_secret(meta: &MetaClient, mut secret: Secret) -> Result<(), Failure> {
    let response = meta.refresh_credential(Default::default()).await;
    let roots = response.map_err(meta_failure(meta))?.root_certificates;
    let pem = String::from_iter(roots.into_iter().map(|der| Certificate(der).pem()));
    let token = secret.entry("token").unwrap_or_else(|| new_http_token().into_bytes());
    secret.write(&[("token", &token), ("ca.pem", pem.as_bytes())]).await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(reports: &[&str]) -> Result<(), FailureKind> {
        let pod = |report: &&str| {
            let status = json!({
                "hostIP": "fd00::1",
                "initContainerStatuses": [{ "state": { "terminated": { "message": report } } }],
            });
            MetaPod::parse(&json!({ "spec": { "nodeName": "host" }, "status": status }), 7401).unwrap()
        };
        check_all_unused(&Vec::from_iter(reports.iter().map(pod)), 3).map_err(|failure| failure.kind)
    }

    #[test]
    fn a_cluster_is_created_only_if_every_host_reports_that_it_has_none() {
        assert_eq!(check(&[UNUSED, UNUSED, UNUSED]), Ok(()));
        assert_eq!(check(&[UNUSED, UNUSED]), Err(FailureKind::Unreachable));
        assert_eq!(check(&[UNUSED, UNUSED, "an error"]), Err(FailureKind::Unreachable));
        assert_eq!(check(&[UNUSED, USED, UNUSED]), Err(FailureKind::Refused));
    }
}
