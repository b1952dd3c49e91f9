//! `DIR/control.sock`: `cairn attach` and `cairn detach` ask the export there.
//!
//! A connection carries one line of JSON each way: `{"attach": NAME}` or `{"detach": NAME}`, and then `{"path": PATH}` or
//! `{"error": KIND, "words": WORDS}`. Only root and the export's user may ask.

use std::io;
use std::path::{Path, PathBuf};

use cairn_client::driver::limits::DEADLINE_CHECK;
use cairn_client::driver::socket::Stream;
use cairn_client::frontend::Address;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::guests::Link;
use crate::limits::{CONTROL_BYTES_MAX, CONTROL_DEADLINE};

/// The name of the control socket in an export's directory.
pub const CONTROL_SOCKET: &str = "control.sock";

/// Why a vhost-user socket was not made or removed.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// No export answers at the control socket.
    #[error("no export answers: {0}")]
    NoExport(io::Error),
    /// There is no such socket.
    #[error("it is not attached")]
    NotAttached,
    /// This guest is connected to it.
    #[error("{0} is connected to its socket")]
    InUse(String),
    /// Anything else, in words.
    #[error("{0}")]
    Refused(String),
}

/// Has the export in `dir` serve a disk over vhost-user, also after its restarts. `name` is `VOLUME` or
/// `VOLUME@SNAPSHOT`, with `:ID` if the guest has one. Returns the socket's path. Asking twice is no error.
///
/// # Errors
/// No export answers, or the export can't make the socket. Nobody checks that the disk exists.
pub async fn attach(dir: &Path, name: &str) -> Result<PathBuf, AttachError> {
    send(dir, json!({ "attach": name })).await
}

/// Has the export in `dir` remove that socket. Returns its path.
///
/// # Errors
/// No export answers, there is no such socket, or a hypervisor is connected to it.
pub async fn detach(dir: &Path, name: &str) -> Result<PathBuf, AttachError> {
    send(dir, json!({ "detach": name })).await
}

async fn send(dir: &Path, request: Value) -> Result<PathBuf, AttachError> {
    let exchange = async {
        let mut stream = UnixStream::connect(dir.join(CONTROL_SOCKET)).await?;
        stream.write_all(format!("{request}\n").as_bytes()).await?;
        read_line(&mut stream).await
    };
    let answer = timeout(CONTROL_DEADLINE, exchange).await;
    let answer = answer
        .unwrap_or_else(|late| Err(late.into()))
        .map_err(AttachError::NoExport)?;
    let words = answer["words"].as_str().unwrap_or_default().to_string();
    match (answer["path"].as_str(), answer["error"].as_str()) {
        (Some(path), _) => Ok(path.into()),
        (None, Some("not-attached")) => Err(AttachError::NotAttached),
        (None, Some("in-use")) => Err(AttachError::InUse(words)),
        (None, _) => Err(AttachError::Refused(words)),
    }
}

async fn read_line(stream: &mut UnixStream) -> io::Result<Value> {
    let mut line = String::new();
    BufReader::new(stream.take(CONTROL_BYTES_MAX))
        .read_line(&mut line)
        .await?;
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

/// Answers one caller after the other, for ever.
pub(crate) async fn serve(listener: UnixListener, sockets: Address) {
    loop {
        match listener.accept().await {
            // A caller that is slow or has gone gets no answer.
            Ok((stream, _)) => drop(timeout(CONTROL_DEADLINE, answer(stream, &sockets)).await),
            Err(_) => tokio::time::sleep(DEADLINE_CHECK).await,
        }
    }
}

async fn answer(mut stream: UnixStream, sockets: &Address) -> io::Result<()> {
    let user = cairn_wire::local::peer_user(&stream)?;
    if user != 0 && user != rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    let request = read_line(&mut stream).await?;
    let refused = |message: &str| Err(AttachError::Refused(message.to_string()));
    // Without an answer the drain has begun, and the export serves no socket any more.
    let result = match ["attach", "detach"].map(|verb| request[verb].as_str().map(str::to_string)) {
        [Some(name), None] => ask_sockets(sockets, name, Verb::Attach)
            .await
            .unwrap_or_else(|_| refused("the export is shutting down: try again")),
        [None, Some(name)] => ask_sockets(sockets, name, Verb::Detach)
            .await
            .unwrap_or(Err(AttachError::NotAttached)),
        _ => refused("the export does not know this request"),
    };
    let answer = match result {
        Ok(path) => json!({ "path": path.to_string_lossy() }),
        Err(AttachError::NotAttached) => json!({ "error": "not-attached" }),
        Err(AttachError::InUse(guest)) => json!({ "error": "in-use", "words": guest }),
        Err(error) => json!({ "error": "refused", "words": error.to_string() }),
    };
    stream.write_all(format!("{answer}\n").as_bytes()).await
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
