//! The control socket `DIR/control.sock`, on which `cairn attach` and `cairn detach` send requests to the export.
//!
//! Each connection carries one line of JSON in each direction. The request is `{"attach": NAME}` or `{"detach": NAME}`,
//! and the response is `{"path": PATH}` or `{"error": KIND, "words": WORDS}`, where `WORDS` is the error message.
//! Requests for [block devices](crate::block) are `{"block": CALL}`, with the response `{"block": ANSWER}`. The
//! request `{"stalled": true}` gets `{"stalled": [[VOLUME, SECONDS], …]}`. Only root and the export's own user may send
//! requests.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairn_client::driver::StalledVolumes;
use cairn_client::driver::limits::DEADLINE_CHECK;
use cairn_client::driver::socket::Stream;
use cairn_client::frontend::Address;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use crate::block::{BlockRequest, Devices};
use crate::guests::DomainProcess;
use crate::limits::{
    CONTROL_BYTES_MAX, CONTROL_CALLS_MAX, CONTROL_DEADLINE, CONTROL_RESPONSE_BYTES_MAX, STALLED_DEADLINE,
};
use crate::shared::ExportState;

/// File name of the control socket in an export's directory.
pub const CONTROL_SOCKET: &str = "control.sock";

/// Error from creating or removing a vhost-user socket or a block device.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// No server process responded on the control socket.
    #[error("the export process is not responding: {0}")]
    NoExport(io::Error),
    /// The vhost-user socket or block device does not exist.
    #[error("the volume is not attached on this export")]
    NotAttached,
    /// The vhost-user socket or block device is in use on this host.
    #[error("{0}")]
    InUse(String),
    /// The volume or snapshot does not exist.
    #[error("{0}")]
    NotFound(String),
    /// Another VM or client has exclusive access to the volume.
    #[error("{0}")]
    Held(String),
    /// The cluster did not respond in time. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// Any other failure, with its error message.
    #[error("{0}")]
    Refused(String),
}

impl From<io::Error> for AttachError {
    fn from(error: io::Error) -> AttachError {
        AttachError::Refused(error.to_string())
    }
}

/// Requests that the server whose sockets are in `dir` serve a disk over vhost-user, persistently across its restarts.
/// `name` is `VOLUME` or `VOLUME@SNAPSHOT`, optionally followed by `:ID`, a user-chosen id for the VM. Returns the path
/// of the socket. Idempotent.
///
/// # Errors
/// No export responds, or the export cannot create the socket. The existence of the disk is not checked.
pub async fn attach(dir: &Path, name: &str) -> Result<PathBuf, AttachError> {
    exchange(dir, json!({ "attach": name }), "path", CONTROL_DEADLINE).await
}

/// Requests that the export in `dir` remove the vhost-user socket for `name`. Returns the path of the socket.
///
/// # Errors
/// No export responds, the socket does not exist, or a hypervisor is connected to it.
pub async fn detach(dir: &Path, name: &str) -> Result<PathBuf, AttachError> {
    exchange(dir, json!({ "detach": name }), "path", CONTROL_DEADLINE).await
}

/// Returns the volumes of the export in `dir` on which guest I/O is blocked, each with the duration in seconds. Works
/// without the metadata servers.
///
/// # Errors
/// No export responds.
pub async fn stalled_volumes(dir: &Path) -> Result<Vec<(String, u64)>, AttachError> {
    exchange(dir, json!({ "stalled": true }), "stalled", STALLED_DEADLINE).await
}

/// Sends `request` over the control socket and returns the field `key` of the JSON response.
pub(crate) async fn exchange<T: DeserializeOwned>(
    dir: &Path,
    request: Value,
    key: &str,
    deadline: Duration,
) -> Result<T, AttachError> {
    let exchange = async {
        let mut stream = UnixStream::connect(dir.join(CONTROL_SOCKET)).await?;
        stream.write_all(format!("{request}\n").as_bytes()).await?;
        read_line(&mut stream, CONTROL_RESPONSE_BYTES_MAX).await
    };
    let response = timeout(deadline, exchange).await;
    let response = response
        .unwrap_or_else(|late| Err(late.into()))
        .map_err(AttachError::NoExport)?;
    let message = response["words"].as_str().unwrap_or_default().to_string();
    Err(match response["error"].as_str() {
        None => return Ok(T::deserialize(&response[key]).map_err(io::Error::from)?),
        Some("not-attached") => AttachError::NotAttached,
        Some("in-use") => AttachError::InUse(message),
        Some("not-found") => AttachError::NotFound(message),
        Some("held") => AttachError::Held(message),
        Some("unavailable") => AttachError::Unavailable(message),
        Some(_) => AttachError::Refused(message),
    })
}

async fn read_line(stream: &mut UnixStream, bytes_max: u64) -> io::Result<Value> {
    let mut line = String::new();
    BufReader::new(stream.take(bytes_max)).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}

/// A request to create, remove or connect a vhost-user socket, sent to the component that manages these sockets.
pub(crate) struct Request {
    pub(crate) name: String,
    pub(crate) verb: SocketOp,
    pub(crate) reply: oneshot::Sender<Result<PathBuf, AttachError>>,
}

pub(crate) enum SocketOp {
    Attach,
    /// Creates the vhost-user socket for a VM, even if this server is not configured to serve the disk, so that QEMU
    /// gets an error instead of waiting forever for the socket to appear.
    Require,
    /// Creates the vhost-user socket of a volume that may be hot-plugged later, if there is room.
    Offer,
    /// Serves a new vhost-user connection that reconnects a running VM's disk. libvirt passes the other end of the
    /// socket to the given QEMU process.
    Adopt(Stream, DomainProcess),
    Detach,
}

pub(crate) fn send_socket_request(
    sockets: &Address,
    name: String,
    verb: SocketOp,
) -> oneshot::Receiver<Result<PathBuf, AttachError>> {
    let (reply, result) = oneshot::channel();
    sockets.send(Request { name, verb, reply });
    result
}

/// Accepts control connections forever and handles each in its own task.
pub(crate) async fn serve(
    export: Arc<ExportState>,
    listener: UnixListener,
    sockets: Address,
    devices: Option<Arc<Devices>>,
    stalled: StalledVolumes,
) {
    let places = Arc::new(Semaphore::new(CONTROL_CALLS_MAX));
    loop {
        let place = places.clone().acquire_owned().await;
        let sockets = sockets.clone();
        let devices = devices.clone();
        let stalled = stalled.clone();
        export.until_accepting(true).await;
        let place = (place, export.control_calls.clone().read_owned().await);
        let accepted = tokio::select! {
            biased;
            () = export.until_accepting(false) => continue,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) => drop(tokio::spawn(async move {
                (handle_request(stream, &sockets, devices, &stalled).await, place)
            })),
            Err(_) => tokio::time::sleep(DEADLINE_CHECK).await,
        }
    }
}

/// Handles one control request. A caller that is too slow or has disconnected gets no response.
async fn handle_request(
    mut stream: UnixStream,
    sockets: &Address,
    devices: Option<Arc<Devices>>,
    stalled: &StalledVolumes,
) -> io::Result<()> {
    let user = cairn_wire::local::peer_user(&stream)?;
    if user != 0 && user != rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    let request = timeout(CONTROL_DEADLINE, read_line(&mut stream, CONTROL_BYTES_MAX)).await??;
    let result = match (
        serde_json::from_value::<BlockRequest>(request["block"].clone()),
        devices,
    ) {
        (Ok(call), Some(devices)) => devices
            .handle_request(call, &stream)
            .await
            .map(|it| json!({ "block": it })),
        (Ok(_), None) => Err(AttachError::Refused(
            "block devices are not enabled on this export: run `systemctl enable --now cairn-block`, or start an \
             export with --block-devices"
                .to_string(),
        )),
        (Err(_), _) if request["stalled"] == true => {
            let volumes = stalled
                .list()
                .into_iter()
                .map(|(name, waited)| (name, waited.as_secs()));
            Ok(json!({ "stalled": Vec::from_iter(volumes) }))
        }
        (Err(_), _) => handle_socket_request(&request, sockets)
            .await
            .map(|it| json!({ "path": it.to_string_lossy() })),
    };
    let response = result.unwrap_or_else(|error| {
        let kind = match error {
            AttachError::NotAttached => "not-attached",
            AttachError::InUse(_) => "in-use",
            AttachError::NotFound(_) => "not-found",
            AttachError::Held(_) => "held",
            AttachError::Unavailable(_) => "unavailable",
            AttachError::NoExport(_) | AttachError::Refused(_) => "refused",
        };
        json!({ "error": kind, "words": error.to_string() })
    });
    let line = format!("{response}\n");
    timeout(CONTROL_DEADLINE, stream.write_all(line.as_bytes())).await?
}

async fn handle_socket_request(request: &Value, sockets: &Address) -> Result<PathBuf, AttachError> {
    let refused = |message: &str| Err(AttachError::Refused(message.to_string()));
    // A dropped reply channel means that shutdown has begun and the export no longer serves any socket.
    match ["attach", "detach"].map(|verb| request[verb].as_str().map(str::to_string)) {
        [Some(name), None] => send_socket_request(sockets, name, SocketOp::Attach)
            .await
            .unwrap_or_else(|_| refused("the export is shutting down: try again")),
        [None, Some(name)] => send_socket_request(sockets, name, SocketOp::Detach)
            .await
            .unwrap_or(Err(AttachError::NotAttached)),
        _ => refused("the export does not support this control request"),
    }
}

/// Returns whether `name`, of the form `VOLUME[@SNAPSHOT][:ID]`, is valid as the name of a vhost-user socket. An empty
/// guest ID after `:` is rejected, so that a script with an unset variable does not start its VM without one.
pub(crate) fn is_socket_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.@:".contains(c);
    let has_tenant = name
        .split_once('/')
        .is_some_and(|(tenant, _)| !tenant.contains([':', '@']));
    let name = name.replacen('/', "", has_tenant.into());
    name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_plain) && !name.ends_with(':')
}
