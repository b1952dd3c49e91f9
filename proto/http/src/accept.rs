//! The accept loop of a port whose clients must authenticate.

use std::convert::Infallible;
use std::net::SocketAddr;

use cairn_proto::collections::Map;
use cairn_trust::limits::UNAUTHENTICATED_TIMEOUT;
use cairn_trust::pending_connections::PendingConnections;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::limits::ACCEPT_PAUSE;

/// Accepts connections forever, runs `authenticate` for each in a task, and passes its result to `serve`. A connection
/// that takes too long is closed. Idle sockets cannot lock clients out, because a new connection evicts the oldest
/// unauthenticated one.
pub async fn accept_connections<F>(
    listener: TcpListener,
    mut authenticate: impl FnMut(TcpStream, SocketAddr) -> F,
    mut serve: impl FnMut(F::Output),
) -> Infallible
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut handshakes = JoinSet::new();
    let mut pending_connections = PendingConnections::default();
    let mut handles = Map::default();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((socket, from)) => {
                    let handle = handshakes.spawn(timeout(UNAUTHENTICATED_TIMEOUT, authenticate(socket, from)));
                    let displaced = pending_connections.admit(handle.id(), from.ip());
                    handles.insert(handle.id(), handle);
                    if let Some(handle) = displaced.and_then(|id| handles.remove(&id)) {
                        handle.abort();
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "can't accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(ended) = handshakes.join_next_with_id() => {
                let id = ended.as_ref().map_or_else(|error| error.id(), |(id, _)| *id);
                pending_connections.remove(&id);
                handles.remove(&id);
                if let Ok((_, Ok(result))) = ended {
                    serve(result);
                }
            }
        }
    }
}
