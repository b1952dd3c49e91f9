//! `cairn kubernetes`: the steps that the Helm chart runs in its jobs, init containers and hooks. The rules KU1 to KU5
//! are in `client/deploy/helm/DESIGN.md`.

mod data_dir;
mod member;
mod secrets;
mod setup;
mod stop;

use cairn_api::{ClientError, MetaClient};
use cairn_csi::kubernetes::{self as api, ApiError};
use cairn_ops::{Failure, FailureKind};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::args::Global;
use crate::commands::block_on;
use crate::limits::KUBERNETES_RETRY;
use crate::{context, output};

#[derive(Subcommand, Debug)]
pub(crate) enum KubernetesCommand {
    Setup(setup::Setup),
    InspectHost(member::InspectHost),
    PrepareMeta(member::PrepareMeta),
    AwaitStop(stop::AwaitStop),
    /// Fail if a volume is attached, so that an uninstallation blocks no pod's I/O
    #[command(after_help = "Example:\n  cairn kubernetes check-unused")]
    CheckUnused,
    StorageProfiles(StorageProfiles),
}

/// Tell KubeVirt's importer which claims suit these storage classes.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn kubernetes storage-profiles cairn")]
pub(crate) struct StorageProfiles {
    /// Names of the storage classes
    #[arg(value_name = "CLASS", required = true)]
    classes: Vec<String>,
}

pub(crate) fn run(global: &Global, command: &KubernetesCommand) -> Result<(), Failure> {
    let message = match command {
        KubernetesCommand::Setup(args) => block_on(setup::run(args)),
        KubernetesCommand::InspectHost(args) => member::inspect(args),
        KubernetesCommand::PrepareMeta(args) => block_on(member::prepare(global, args)),
        KubernetesCommand::AwaitStop(args) => block_on(stop::run(global, args)),
        KubernetesCommand::CheckUnused => block_on(check_unused(global)),
        KubernetesCommand::StorageProfiles(args) => block_on(apply_profiles(&args.classes)),
    }?;
    output::show(global.json, &json!({ "message": message }), || format!("{message}\n"))
}

async fn check_unused(global: &Global) -> Result<String, Failure> {
    // An installation that has never worked must still be removable.
    let status = match context::meta_client(global) {
        Ok(meta) => meta.status().await.ok(),
        Err(_) => None,
    };
    let Some(status) = status else {
        return Ok("the cluster is not responding, so it is unknown whether a volume is attached".to_string());
    };
    let volumes = Vec::from_iter(status.attachments.into_iter().flat_map(|client| client.volumes));
    if volumes.is_empty() {
        return Ok("no volume is attached".to_string());
    }
    let what = format!("volumes are still attached, among them {}", volumes.join(", "));
    Err(Failure::new(FailureKind::Refused, what).hint(
        "Without Cairn, their I/O would block indefinitely. Stop the pods that use them, and uninstall again. If \
         their hosts are gone, use `helm uninstall --no-hooks`. To keep the cluster instead, run `helm rollback` with \
         the current revision.",
    ))
}

/// The importer creates an empty profile as soon as it sees a class, and deletes one without a class. So the chart can
/// create none itself, neither before nor after the class.
async fn apply_profiles(classes: &[String]) -> Result<String, Failure> {
    // The importer takes the first entry that fits. Only with that one can a VM migrate.
    let claims = [
        ("ReadWriteMany", "Block"),
        ("ReadWriteOnce", "Block"),
        ("ReadWriteOnce", "Filesystem"),
    ];
    let claims = claims.map(|(access, mode)| json!({ "accessModes": [access], "volumeMode": mode }));
    for class in classes {
        let profile = json!({
            "apiVersion": "cdi.kubevirt.io/v1beta1",
            "kind": "StorageProfile",
            "metadata": { "name": class },
            "spec": { "claimPropertySets": claims, "cloneStrategy": "csi-clone" },
        });
        let path = format!("/apis/cdi.kubevirt.io/v1beta1/storageprofiles/{class}");
        retry(async || api::apply(&path, &profile).await.map_err(api_failure)).await?;
    }
    Ok(format!("applied the storage profiles {}", classes.join(", ")))
}

/// Returns a failure that [`retry`] waits out.
fn pending(reason: impl Into<String>) -> Failure {
    Failure::new(FailureKind::Unreachable, reason)
}

/// Repeats `attempt` while it fails as unreachable, and prints each new reason. There is no timeout: Helm has its own,
/// and a pod that waits shows more than one that has failed.
async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T, Failure>) -> Result<T, Failure> {
    let mut reported = String::new();
    loop {
        match attempt().await {
            Err(failure) if failure.kind == FailureKind::Unreachable => {
                if failure.message != reported {
                    let hint = failure.hint.map(|hint| format!("\n  {hint}")).unwrap_or_default();
                    output::print_stderr(format_args!("waiting: {}{hint}", failure.message));
                    reported = failure.message;
                }
            }
            ended => return ended,
        }
        tokio::time::sleep(KUBERNETES_RETRY).await;
    }
}

fn api_failure(error: ApiError) -> Failure {
    let what = format!("can't use Kubernetes: {error}");
    match error {
        ApiError::Failed(_) => pending(what),
        ApiError::Denied(_) => {
            Failure::new(FailureKind::Denied, what).hint("Run `helm upgrade`, which restores the chart's roles.")
        }
        ApiError::NotFound(_) => {
            Failure::new(FailureKind::NotFound, what).hint("Install the definition of that resource first.")
        }
    }
}

fn meta_failure(meta: &MetaClient) -> impl Fn(ClientError) -> Failure {
    |error| match Failure::of_meta("query the cluster", &meta.endpoints(), &error) {
        failure if failure.kind == FailureKind::Unreachable => failure.hint(
            "A new Secret needs up to two minutes to reach its pods. If this lasts, see the logs of cairn-meta, and \
             of its init container `prepare`.",
        ),
        failure => failure,
    }
}
