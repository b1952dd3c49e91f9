//! TLS connections to a metadata server, for tonic.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_trust::tokio_rustls::TlsConnector;
use cairn_trust::tokio_rustls::client::TlsStream;
use cairn_trust::{Identity, LocalKey, tls};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncBufReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::Uri;

/// ALPN protocol id of HTTP/2 (RFC 9113, 3.2). Other gRPC clients require it in the TLS handshake.
pub const ALPN: &[u8] = b"h2";
/// Timeout for establishing the TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the TLS handshake and the server's first HTTP/2 bytes.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum random backoff before each retry, in milliseconds, after the server closed the connection during the
/// handshake.
const DISPLACED_PAUSES_MS: [u64; 4] = [100, 200, 400, 800];

/// Connects a tonic channel to a metadata server of one cluster. The channel's URI is `http://HOST:PORT`.
#[derive(Clone, Debug)]
pub struct Connector(Arc<cairn_trust::rustls::ClientConfig>);

impl Connector {
    /// Creates a connector whose connections authenticate with `key`.
    pub fn new(identity: &Identity, key: &LocalKey) -> Connector {
        Connector::from(tls::client_config(identity, key, tls::ServerIdentity::Meta))
    }

    /// Connects to the metadata server at `uri`, and retries with random backoff if the server closes the connection. A
    /// server allows only a few concurrent handshakes per client address, so commands that start at the same time can
    /// evict each other's connections.
    async fn connect(self, uri: Uri) -> io::Result<TokioIo<TlsStream<TcpStream>>> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        for pause_max_ms in DISPLACED_PAUSES_MS {
            match self.attempt(&uri).await {
                Err(error) if matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => {}
                ended => return ended,
            }
            let pause_ms = u64::from_le_bytes(*cairn_trust::random()) % pause_max_ms;
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
        self.attempt(&uri).await
    }

    async fn attempt(&self, uri: &Uri) -> io::Result<TokioIo<TlsStream<TcpStream>>> {
        let address = uri.authority().map_or("", |authority| authority.as_str());
        let tcp = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
        tcp.set_nodelay(true)?;
        let admitted = async {
            let mut stream = TlsConnector::from(self.0.clone())
                .connect(tls::server_name(), tcp)
                .await?;
            // The server sends its HTTP/2 settings once it has accepted the connection. Until then it may drop the
            // connection as unauthenticated, and a request that was already sent would have an unknown outcome.
            if stream.fill_buf().await?.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            Ok(TokioIo::new(stream))
        };
        timeout(HANDSHAKE_TIMEOUT, admitted).await?
    }
}

impl From<cairn_trust::rustls::ClientConfig> for Connector {
    fn from(mut config: cairn_trust::rustls::ClientConfig) -> Connector {
        config.alpn_protocols = vec![ALPN.to_vec()];
        Connector(Arc::new(config))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}
