//! The bytes on a connection between two clusters.
//!
//! The client sends `MAGIC` and the 16 bytes of the pairing's id, from which the server chooses its certificate. TLS
//! follows, in which the server first sends `ACCEPTED`. Then requests and responses alternate. Each has its length as
//! a big-endian `u32` before it. While the server works on a request, it sends `KEEPALIVE` in the place of a length.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::limits::{SILENCE_TIMEOUT, WRITE_BYTES_MAX};

pub(super) const MAGIC: [u8; 8] = *b"CAIRNMR1";
pub(super) const ACCEPTED: u8 = 1;
const KEEPALIVE: u32 = u32::MAX;

async fn with_timeout<T>(operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let silent = |_| {
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("no data passed for {SILENCE_TIMEOUT:?}"),
        )
    };
    tokio::time::timeout(SILENCE_TIMEOUT, operation).await.map_err(silent)?
}

pub(super) async fn write_bytes(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    for piece in bytes.chunks(WRITE_BYTES_MAX) {
        with_timeout(stream.write_all(piece)).await?;
    }
    with_timeout(stream.flush()).await
}

pub(super) async fn write_keepalive(stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    write_bytes(stream, &KEEPALIVE.to_be_bytes()).await
}

pub(super) async fn write_message(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    write_bytes(stream, &[&(message.len() as u32).to_be_bytes()[..], message].concat()).await
}

/// Reads a message of at most `bytes_max` bytes. Returns `None` for a keepalive.
pub(super) async fn read_message(
    stream: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> io::Result<Option<Vec<u8>>> {
    let length = match with_timeout(stream.read_u32()).await? {
        KEEPALIVE => return Ok(None),
        length if length as usize <= bytes_max => length as usize,
        length => {
            return Err(io::Error::other(format!(
                "a message of {length} bytes exceeds the limit"
            )));
        }
    };
    let mut message = vec![0; length];
    let mut filled = 0;
    while filled < length {
        match with_timeout(stream.read(&mut message[filled..])).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => filled += count,
        }
    }
    Ok(Some(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_are_delimited_and_bounded() {
        let mut wire = Vec::new();
        write_keepalive(&mut wire).await.unwrap();
        for message in ["", "four", "too long"] {
            write_message(&mut wire, message.as_bytes()).await.unwrap();
        }
        let mut rest = &wire[..];
        for expected in [None, Some(&b""[..]), Some(&b"four"[..])] {
            assert_eq!(read_message(&mut rest, 4).await.unwrap().as_deref(), expected);
        }
        let truncated = read_message(&mut &rest[..7], 8).await.unwrap_err();
        assert_eq!(truncated.kind(), io::ErrorKind::UnexpectedEof);
        assert!(
            read_message(&mut rest, 4)
                .await
                .unwrap_err()
                .to_string()
                .contains("limit")
        );
    }
}
