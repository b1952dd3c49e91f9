//! Queries the Kubernetes API server for a pod's *family*: the id of the KubeVirt VM instance that the pod runs, which
//! stays the same across live migrations. Pods of one family may share a raw block volume, so that the VM can migrate
//! (rule C5).

use std::collections::BTreeMap;
use std::error::Error;

use serde_json::Value;
use tonic::Status;

use crate::kubernetes;
use crate::limits::API_SERVER_TIME_MAX;

/// Pod label that holds the UID of the KubeVirt `VirtualMachineInstance`. The UID stays the same across migrations, and
/// changes when the VM is restarted.
const LABEL: &str = "kubevirt.io/created-by";

type Fallible<T> = Result<T, Box<dyn Error>>;

/// Returns the id of the KubeVirt VM instance that runs in the pod named in a CSI publish call's `context`, or `None`
/// if the pod is not a VM. The source and target pods of a live migration have the same id, which allows them to share
/// the volume.
///
/// A failed lookup is an error and not `None`, because without the id the VM would start but never be able to migrate.
pub(super) async fn of_pod(context: &BTreeMap<String, String>) -> Result<Option<String>, Status> {
    let fields = ["namespace", "name", "uid"].map(|it| context.get(&format!("csi.storage.k8s.io/pod.{it}")));
    let [Some(namespace), Some(name), Some(uid)] = fields else {
        return Ok(None);
    };
    let found = tokio::time::timeout(API_SERVER_TIME_MAX, find(namespace, name, uid)).await;
    found.unwrap_or_else(|late| Err(late.into())).map_err(|error| {
        Status::unavailable(format!(
            "can't query the Kubernetes API server to check whether pod {namespace}/{name} is a VM: {error}"
        ))
    })
}

async fn find(namespace: &str, name: &str, uid: &str) -> Fallible<Option<String>> {
    let mut pod = metadata(namespace, name, uid).await?;
    // A hot-plugged disk has its own pod, which is owned by the VM's pod.
    let mut owners = pod["ownerReferences"].as_array().into_iter().flatten();
    if pod["labels"][LABEL].is_null()
        && let Some(owner) = owners.find(|it| it["kind"] == "Pod")
        && let (Some(name), Some(uid)) = (owner["name"].as_str(), owner["uid"].as_str())
    {
        pod = metadata(namespace, name, uid).await?;
    }
    Ok(pod["labels"][LABEL]
        .as_str()
        .filter(|it| !it.is_empty())
        .map(String::from))
}

async fn metadata(namespace: &str, name: &str, uid: &str) -> Fallible<Value> {
    // Validate the names: a pod's creator chooses its owner references, and they become part of the URL path.
    let is_name = |text: &str| text.bytes().all(|it| it.is_ascii_alphanumeric() || b"-.".contains(&it));
    if !is_name(namespace) || !is_name(name) {
        return Err(format!("`{name:.64}` is not a valid pod name").into());
    }
    let pod = kubernetes::get(&format!("/api/v1/namespaces/{namespace}/pods/{name}")).await?;
    if pod["metadata"]["uid"] != uid {
        return Err(format!("pod {name} has been replaced by another pod with the same name").into());
    }
    Ok(pod["metadata"].clone())
}
