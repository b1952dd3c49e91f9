//! Queries the Kubernetes API server for a pod's *family*: the id of the KubeVirt VM instance that the pod runs, which
//! stays the same across live migrations. Pods of one family may share a raw block volume, so that the VM can migrate
//! (rule C5).

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use http_body_util::{BodyExt as _, Limited};
use hyper::header::{AUTHORIZATION, HOST};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::Status;

use crate::limits::{API_SERVER_TIME_MAX, POD_BYTES_MAX};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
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
    let pod = get(&format!("/api/v1/namespaces/{namespace}/pods/{name}")).await?;
    if pod["metadata"]["uid"] != uid {
        return Err(format!("pod {name} has been replaced by another pod with the same name").into());
    }
    Ok(pod["metadata"].clone())
}

async fn get(path: &str) -> Fallible<Value> {
    let variable = |name: &str| std::env::var(name).map_err(|_| format!("{name} is not set: run the plugin in a pod"));
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port: u16 = variable("KUBERNETES_SERVICE_PORT")?.parse()?;
    // Read the files on every request, because the kubelet rotates the token.
    let read = |name: &str| {
        let path = format!("{SERVICE_ACCOUNT}/{name}");
        std::fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))
    };
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(read("ca.crt")?.as_bytes()).flatten());
    #[expect(deprecated, reason = "`ring` has no post-quantum key exchange")]
    let tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let stream = TcpStream::connect((host.as_str(), port)).await?;
    let stream = TlsConnector::from(Arc::new(tls))
        .connect(ServerName::try_from(host)?, stream)
        .await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(tokio::time::timeout(API_SERVER_TIME_MAX, connection));
    let request = hyper::Request::get(path)
        .header(HOST, "kubernetes.default.svc")
        .header(AUTHORIZATION, format!("Bearer {}", read("token")?.trim()));
    let response = sender.send_request(request.body(String::new())?).await?;
    if !response.status().is_success() {
        return Err(format!("the API server returned {} for {path}", response.status()).into());
    }
    let body = Limited::new(response.into_body(), POD_BYTES_MAX).collect().await;
    Ok(serde_json::from_slice(
        &body.map_err(|error| error.to_string())?.to_bytes(),
    )?)
}
