//! `DIR/control.sock`: `cairn attach` and `cairn detach` ask the export there.
//!
//! A connection carries one line of JSON each way: `{"attach": NAME}` or `{"detach": NAME}`, and then `{"path": PATH}` or
//! `{"error": KIND, "words": WORDS}`. Only root and the export's user may ask. Calls for
//! [block devices](crate::block) are `{"block": CALL}`, and get `{"block": ANSWER}`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairn_client::driver::limits::DEADLINE_CHECK;
use cairn_client::driver::socket::Stream;
use cairn_client::frontend::Address;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use crate::block::{Call, Devices};
use crate::guests::Link;
use crate::limits::{CONTROL_ANSWER_BYTES_MAX, CONTROL_BYTES_MAX, CONTROL_CALLS_MAX, CONTROL_DEADLINE};
use crate::shared::Shared;

/// The name of the control socket in an export's directory.
pub const CONTROL_SOCKET: &str = "control.sock";

/// Why a vhost-user socket or a block device was not made or removed.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// No export answers at the control socket.
    #[error("no export answers: {0}")]
    NoExport(io::Error),
    /// There is no such socket or device.
    #[error("it is not attached")]
    NotAttached,
    /// Somebody on this host uses it.
    #[error("{0}")]
    InUse(String),
    /// There is no such volume or snapshot.
    #[error("{0}")]
    NotFound(String),
    /// Another guest has the disk.
    #[error("{0}")]
    Held(String),
    /// The cluster has not answered in time. Another call may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// Anything else, in words.
    #[error("{0}")]
    Refused(String),
}

impl From<io::Error> for AttachError {
    fn from(error: io::Error) -> AttachError {
        AttachError::Refused(error.to_string())
    }
}

/// Has the export in `dir` serve a disk over vhost-user, also after its restarts. `name` is `VOLUME` or
/// `VOLUME@SNAPSHOT`, with `:ID` if the guest has one. Returns the socket's path. Asking twice is no error.
///
/// # Errors
/// No export answers, or the export can't make the socket. Nobody checks that the disk exists.
pub async fn attach(dir: &Path, name: &str) -> Result<PathBuf, AttachError> {
    exchange(dir, json!({ "attach": name }), "path", CONTROL_DEADLINE).await
}

/// Has the export in `dir` remove that socket. Returns its path.
///
/// # Errors
/// No export answers, there is no such socket, or a hypervisor is connected to it.
pub async fn detach(dir: &Path, name: &str) -> Result<PathBuf, AttachError> {
    exchange(dir, json!({ "detach": name }), "path", CONTROL_DEADLINE).await
}

/// Sends a request, and returns what the answer has under `key`.
pub(crate) async fn exchange<T: DeserializeOwned>(
    dir: &Path,
    request: Value,
    key: &str,
    deadline: Duration,
) -> Result<T, AttachError> {
    let exchange = async {
        let mut stream = UnixStream::connect(dir.join(CONTROL_SOCKET)).await?;
        stream.write_all(format!("{request}\n").as_bytes()).await?;
        read_line(&mut stream, CONTROL_ANSWER_BYTES_MAX).await
    };
    let answer = timeout(deadline, exchange).await;
    let answer = answer
        .unwrap_or_else(|late| Err(late.into()))
        .map_err(AttachError::NoExport)?;
    let words = answer["words"].as_str().unwrap_or_default().to_string();
    Err(match answer["error"].as_str() {
        None => return Ok(T::deserialize(&answer[key]).map_err(io::Error::from)?),
        Some("not-attached") => AttachError::NotAttached,
        Some("in-use") => AttachError::InUse(words),
        Some("not-found") => AttachError::NotFound(words),
        Some("held") => AttachError::Held(words),
        Some("unavailable") => AttachError::Unavailable(words),
        Some(_) => AttachError::Refused(words),
    })
}

async fn read_line(stream: &mut UnixStream, bytes_max: u64) -> io::Result<Value> {
    let mut line = String::new();
    BufReader::new(stream.take(bytes_max)).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}

/// A message to the vhost-user sockets.
pub(crate) struct Request {
    pub(crate) name: String,
    pub(crate) verb: Verb,
    pub(crate) reply: oneshot::Sender<Result<PathBuf, AttachError>>,
}

pub(crate) enum Verb {
    Attach,
    /// Makes the socket also for a disk that is not served here. QEMU is then refused, and does not wait for ever.
    Offer,
    /// Serves a connection that libvirt gives to this process.
    Adopt(Stream, Link),
    Detach,
}

pub(crate) fn ask_sockets(
    sockets: &Address,
    name: String,
    verb: Verb,
) -> oneshot::Receiver<Result<PathBuf, AttachError>> {
    let (reply, result) = oneshot::channel();
    sockets.send(Request { name, verb, reply });
    result
}

/// Answers callers for ever. None waits for another.
pub(crate) async fn serve(
    export: Arc<Shared>,
    listener: UnixListener,
    sockets: Address,
    devices: Option<Arc<Devices>>,
) {
    let places = Arc::new(Semaphore::new(CONTROL_CALLS_MAX));
    loop {
        let (place, sockets, devices) = (places.clone().acquire_owned().await, sockets.clone(), devices.clone());
        export.until_accepting(true).await;
        let place = (place, export.control_calls.clone().read_owned().await);
        let accepted = tokio::select! {
            biased;
            () = export.until_accepting(false) => continue,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) => drop(tokio::spawn(
                async move { (answer(stream, &sockets, devices).await, place) },
            )),
            Err(_) => tokio::time::sleep(DEADLINE_CHECK).await,
        }
    }
}

/// A caller that is slow or has gone gets no answer.
async fn answer(mut stream: UnixStream, sockets: &Address, devices: Option<Arc<Devices>>) -> io::Result<()> {
    let user = cairn_wire::local::peer_user(&stream)?;
    if user != 0 && user != rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    let request = timeout(CONTROL_DEADLINE, read_line(&mut stream, CONTROL_BYTES_MAX)).await??;
    let result = match (serde_json::from_value::<Call>(request["block"].clone()), devices) {
        (Ok(call), Some(devices)) => devices.answer(call, &stream).await.map(|it| json!({ "block": it })),
        (Ok(_), None) => Err(AttachError::Refused(
            "this export makes no block devices: run `systemctl enable --now cairn-block`, or start an export with \
             --block-devices"
                .to_string(),
        )),
        (Err(_), _) => for_sockets(&request, sockets)
            .await
            .map(|it| json!({ "path": it.to_string_lossy() })),
    };
    let answer = result.unwrap_or_else(|error| {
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
    let line = format!("{answer}\n");
    timeout(CONTROL_DEADLINE, stream.write_all(line.as_bytes())).await?
}

async fn for_sockets(request: &Value, sockets: &Address) -> Result<PathBuf, AttachError> {
    let refused = |message: &str| Err(AttachError::Refused(message.to_string()));
    // Without an answer the drain has begun, and the export serves no socket any more.
    match ["attach", "detach"].map(|verb| request[verb].as_str().map(str::to_string)) {
        [Some(name), None] => ask_sockets(sockets, name, Verb::Attach)
            .await
            .unwrap_or_else(|_| refused("the export is shutting down: try again")),
        [None, Some(name)] => ask_sockets(sockets, name, Verb::Detach)
            .await
            .unwrap_or(Err(AttachError::NotAttached)),
        _ => refused("the export does not know this request"),
    }
}

/// Whether this can be the name of a socket's file. An empty ID is refused: a script with an unset variable must not
/// run its VM without a name.
pub(crate) fn is_socket_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.@:".contains(c);
    let has_tenant = name
        .split_once('/')
        .is_some_and(|(tenant, _)| !tenant.contains([':', '@']));
    let name = name.replacen('/', "", has_tenant.into());
    name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_plain) && !name.ends_with(':')
}
