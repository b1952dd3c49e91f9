//! HTTP/2 relay in front of the gRPC server that removes the `:authority` header. Many gRPC clients send the Unix
//! socket's path there, plain or percent-encoded, and the `h2` crate resets such a call before a service sees it.
//!
//! Framing follows RFC 9113, and header compression (HPACK) follows RFC 7541.

use std::io;

use loona_hpack::Decoder;
use loona_hpack::encoder::encode_integer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, DuplexStream};
use tokio::net::UnixStream;

use crate::limits::{FRAME_BYTES_MAX, HEADER_TABLE_BYTES_MAX};

const PREFACE_BYTES: usize = 24;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x01;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// Spawns a relay for the connection `client`, and returns a stream that carries the same HTTP/2 traffic without
/// `:authority` headers.
pub(crate) fn strip(mut client: UnixStream) -> DuplexStream {
    let (served, server) = tokio::io::duplex(FRAME_BYTES_MAX);
    tokio::spawn(async move {
        let (from_client, mut to_client) = client.split();
        let (mut from_server, to_server) = tokio::io::split(server);
        tokio::select! {
            Err(error) = relay(BufReader::new(from_client), to_server) => tracing::debug!("CSI client disconnected: {error}"),
            _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
        }
    });
    served
}

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

impl Frame {
    async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
        let head = from.read_u32().await?;
        let flags = from.read_u8().await?;
        let stream = from.read_u32().await?;
        let length = (head >> 8) as usize;
        let kind = head as u8;
        if length > FRAME_BYTES_MAX {
            return Err(malformed());
        }
        let mut payload = vec![0; length];
        from.read_exact(&mut payload).await?;
        Ok(Frame {
            kind,
            flags,
            stream,
            payload,
        })
    }

    fn encode(&self) -> Vec<u8> {
        let length = (self.payload.len() as u32).to_be_bytes();
        [
            &length[1..],
            &[self.kind, self.flags],
            &self.stream.to_be_bytes(),
            &self.payload,
        ]
        .concat()
    }

    /// Returns the header block fragment of a `HEADERS` frame, without padding and priority fields. `None` if the frame
    /// is malformed.
    fn fragment(&self) -> Option<&[u8]> {
        let (padding, rest) = match self.flags & PADDED {
            0 => (&0, &self.payload[..]),
            _ => self.payload.split_first()?,
        };
        let begin = if self.flags & PRIORITY == 0 { 0 } else { 5 };
        rest.get(begin..rest.len().checked_sub(usize::from(*padding))?)
    }
}

async fn relay(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut preface = [0; PREFACE_BYTES];
    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;
    let mut decoder = Decoder::new();
    decoder.set_max_allowed_table_size(HEADER_TABLE_BYTES_MAX);
    loop {
        let mut frame = Frame::read(&mut from).await?;
        if frame.kind == HEADERS {
            let mut block = frame.fragment().ok_or_else(malformed)?.to_vec();
            let mut flags = frame.flags;
            while flags & END_HEADERS == 0 {
                let more = Frame::read(&mut from).await?;
                if (more.kind, more.stream) != (CONTINUATION, frame.stream) || block.len() > FRAME_BYTES_MAX {
                    return Err(malformed());
                }
                block.extend(more.payload);
                flags = more.flags;
            }
            frame.payload = rewrite(&mut decoder, &block).ok_or_else(malformed)?;
            frame.flags = (frame.flags & END_STREAM) | END_HEADERS;
        }
        to.write_all(&frame.encode()).await?;
    }
}

/// Re-encodes the HPACK header `block` without `:authority`. Uses literals without indexing, so that the server's
/// dynamic table stays empty. `None` if the block is invalid or too large.
fn rewrite(decoder: &mut Decoder<'_>, block: &[u8]) -> Option<Vec<u8>> {
    let mut literals = Vec::new();
    let decoded = decoder.decode_with_cb(block, |name, value| {
        if name[..] != b":authority"[..] && literals.len() <= FRAME_BYTES_MAX {
            literals.push(0);
            for text in [&name[..], &value[..]] {
                literals.extend(encode_integer(text.len(), 7));
                literals.extend_from_slice(text);
            }
        }
    });
    (decoded.is_ok() && literals.len() <= FRAME_BYTES_MAX).then_some(literals)
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed or oversized HTTP/2 frame")
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATA: u8 = 0;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;

    #[tokio::test]
    async fn grpc_call_succeeds_with_any_authority_header() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("csi.sock");
        tokio::spawn(crate::server::Plugin::default().serve(tokio::net::UnixListener::bind(&path).unwrap()));
        let mut client = UnixStream::connect(&path).await.unwrap();
        let mut encoder = loona_hpack::Encoder::new();
        let frame = |kind, flags, stream, payload| {
            Frame {
                kind,
                flags,
                stream,
                payload,
            }
            .encode()
        };
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        client.write_all(&frame(SETTINGS, 0, 0, Vec::new())).await.unwrap();
        for (stream, authority) in [(1, "localhost"), (3, "/csi/csi.sock"), (5, "%2Fcsi%2Fcsi.sock")] {
            let headers = [
                (":method", "POST"),
                (":scheme", "http"),
                (":path", "/csi.v1.Identity/Probe"),
                (":authority", authority),
                ("content-type", "application/grpc"),
                // Later calls find this one in the dynamic table.
                ("te", "trailers"),
            ];
            let block = encoder.encode(headers.map(|(name, value)| (name.as_bytes(), value.as_bytes())));
            let call = [
                frame(
                    HEADERS,
                    PADDED | PRIORITY,
                    stream,
                    [&[2, 0, 0, 0, 0, 0], &block[..9], &[0, 0]].concat(),
                ),
                frame(CONTINUATION, END_HEADERS, stream, block[9..].to_vec()),
                frame(DATA, END_STREAM, stream, vec![0; 5]),
            ];
            client.write_all(&call.concat()).await.unwrap();
            let response = loop {
                let response = Frame::read(&mut client).await.unwrap();
                if response.stream == stream && [DATA, RST_STREAM].contains(&response.kind) {
                    break response;
                }
            };
            assert_eq!(response.kind, DATA, "{authority}");
        }
    }
}
