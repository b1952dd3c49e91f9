//! Minimal NBD client that checks whether a volume is usable by reading from it, as a real client would.

use std::path::Path;
use std::{fmt, io};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

// NBD protocol constants, from `doc/proto.md` of the NBD project.
const MAGIC: u64 = 0x4e42_444d_4147_4943;
const OPTION_MAGIC: u64 = 0x4948_4156_454f_5054;
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;
const FLAGS_FIXED_NEWSTYLE_NO_ZEROES: u32 = 3;
const OPTION_GO: u32 = 7;
const REPLY_ACK: u32 = 1;
const REPLY_ERROR: u32 = 1 << 31;
const COMMAND_READ: u16 = 0;
const COMMAND_DISCONNECT: u16 = 2;
/// Size of the test read: the first sector, which every volume has.
const READ_BYTES: u32 = 512;
/// Maximum accepted payload size of an option reply during the NBD handshake, in bytes.
const REPLY_BYTES_MAX: u32 = 64 << 10;

/// Reason why the test read of a volume over NBD failed.
#[derive(Debug)]
pub(crate) enum ProbeError {
    /// Connecting to the NBD server failed, or the connection was lost.
    Io(io::Error),
    /// The peer's response is not valid NBD.
    Protocol(&'static str),
    /// The NBD server refused to open the volume. Holds the server's error message.
    Refused(String),
    /// The read failed with this NBD error number.
    Read(u32),
}

impl fmt::Display for ProbeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProbeError::Io(error) => write!(f, "the export (NBD server) is not responding: {error}"),
            ProbeError::Protocol(what) => write!(f, "the server on the socket does not speak NBD: {what}"),
            ProbeError::Refused(message) => write!(f, "the export (NBD server) refused the volume: {message}"),
            ProbeError::Read(errno) => write!(f, "reading the volume's first block failed with error {errno}"),
        }
    }
}

impl From<io::Error> for ProbeError {
    fn from(error: io::Error) -> ProbeError {
        ProbeError::Io(error)
    }
}

/// Reads the first sector of `volume` through the NBD socket `socket`. Waits for as long as the cluster needs to serve
/// the read, so the caller must apply a timeout.
pub(crate) async fn read_first_block(socket: &Path, volume: &str) -> Result<(), ProbeError> {
    let mut stream = UnixStream::connect(socket).await?;
    if stream.read_u64().await? != MAGIC || stream.read_u64().await? != OPTION_MAGIC {
        return Err(ProbeError::Protocol("unexpected handshake"));
    }
    stream.read_u16().await?;
    choose(&mut stream, volume).await?;
    let mut request = Vec::new();
    request.extend(REQUEST_MAGIC.to_be_bytes());
    request.extend([0; 2]);
    request.extend(COMMAND_READ.to_be_bytes());
    request.extend([0; 16]);
    request.extend(READ_BYTES.to_be_bytes());
    stream.write_all(&request).await?;
    if stream.read_u32().await? != REPLY_MAGIC {
        return Err(ProbeError::Protocol("invalid reply to a read request"));
    }
    let errno = stream.read_u32().await?;
    stream.read_u64().await?;
    if errno != 0 {
        return Err(ProbeError::Read(errno));
    }
    let mut block = vec![0; READ_BYTES as usize];
    stream.read_exact(&mut block).await?;
    request[6..8].copy_from_slice(&COMMAND_DISCONNECT.to_be_bytes());
    // The read has succeeded, so a failed disconnect does not matter.
    let _ = stream.write_all(&request).await;
    Ok(())
}

/// Selects `volume` with `NBD_OPT_GO` and waits for the server to accept or refuse it.
async fn choose(stream: &mut UnixStream, volume: &str) -> Result<(), ProbeError> {
    let mut hello = Vec::new();
    hello.extend(FLAGS_FIXED_NEWSTYLE_NO_ZEROES.to_be_bytes());
    hello.extend(OPTION_MAGIC.to_be_bytes());
    hello.extend(OPTION_GO.to_be_bytes());
    hello.extend((volume.len() as u32 + 6).to_be_bytes());
    hello.extend((volume.len() as u32).to_be_bytes());
    hello.extend(volume.as_bytes());
    hello.extend([0; 2]);
    stream.write_all(&hello).await?;
    loop {
        let magic = stream.read_u64().await?;
        let _option = stream.read_u32().await?;
        let reply = stream.read_u32().await?;
        let length = stream.read_u32().await?;
        if magic != OPTION_REPLY_MAGIC || length > REPLY_BYTES_MAX {
            return Err(ProbeError::Protocol("invalid reply to the request to open a volume"));
        }
        let mut message = vec![0; length as usize];
        stream.read_exact(&mut message).await?;
        match reply {
            REPLY_ACK => return Ok(()),
            error if error & REPLY_ERROR != 0 => {
                return Err(ProbeError::Refused(String::from_utf8_lossy(&message).into_owned()));
            }
            // Ignore informational replies.
            _ => (),
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_export::nbd::protocol::{ExportInfo, Handshake, HandshakeAction, Refusal};
    use tokio::net::UnixListener;

    use super::*;

    /// The product's own server side of the handshake, with one volume `demo` whose read ends with `errno`.
    async fn serve(listener: UnixListener, errno: u32) {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut handshake = Handshake::default();
        let mut buffer = [0; 1024];
        loop {
            while let Some(action) = handshake.poll_action() {
                match action {
                    HandshakeAction::Send(bytes) => stream.write_all(&bytes).await.unwrap(),
                    HandshakeAction::Describe(name) => handshake.supply_description(match name.as_str() {
                        "demo" => Ok(ExportInfo {
                            size: 1 << 30,
                            read_only: false,
                        }),
                        _ => Err(Refusal::Unknown),
                    }),
                    HandshakeAction::Transmission(_) => {
                        let mut request = [0; 28];
                        stream.read_exact(&mut request).await.unwrap();
                        let mut reply = REPLY_MAGIC.to_be_bytes().to_vec();
                        reply.extend(errno.to_be_bytes());
                        reply.extend([0; 8 + READ_BYTES as usize]);
                        stream.write_all(&reply).await.unwrap();
                        return;
                    }
                    _ => return,
                }
            }
            let length = stream.read(&mut buffer).await.unwrap();
            if length == 0 {
                return;
            }
            handshake.receive(&buffer[..length]);
        }
    }

    async fn probe(volume: &str, errno: u32) -> Result<(), ProbeError> {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        let server = tokio::spawn(serve(UnixListener::bind(&socket).unwrap(), errno));
        let result = read_first_block(&socket, volume).await;
        server.await.unwrap();
        result
    }

    #[tokio::test]
    async fn probe_distinguishes_responsive_from_unresponsive_volumes() {
        probe("demo", 0).await.unwrap();
        assert!(matches!(probe("demo", 5).await, Err(ProbeError::Read(5))));
        let refused = probe("none", 0).await.unwrap_err();
        assert!(
            matches!(&refused, ProbeError::Refused(message) if message.contains("volume not found")),
            "{refused}"
        );
        let missing = read_first_block(Path::new("/nowhere/s"), "demo").await.unwrap_err();
        assert!(matches!(missing, ProbeError::Io(_)));
    }
}
