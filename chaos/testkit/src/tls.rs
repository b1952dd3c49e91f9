//! Blocking TLS connections to the ports of a cluster, for tests that must get past the handshake.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use cairn_proto::keys::Fingerprint;
use cairn_trust::rustls::{ClientConnection, StreamOwned};
use cairn_trust::tls::{ServerIdentity, client_config, server_name, trust_error_in};
use cairn_trust::{Identity, TrustError};

/// A blocking client TLS connection whose handshake is complete.
pub type TlsStream = StreamOwned<ClientConnection, TcpStream>;

/// Connects to a server with one of these keys. No read waits for longer than `bound`.
pub fn connect(me: &Identity, address: SocketAddr, keys: &[Fingerprint], bound: Duration) -> io::Result<TlsStream> {
    let mut socket = TcpStream::connect_timeout(&address, bound)?;
    socket.set_read_timeout(Some(bound))?;
    socket.set_nodelay(true)?;
    let mut session = session(me, keys);
    while session.is_handshaking() {
        session.complete_io(&mut socket)?;
    }
    Ok(StreamOwned::new(session, socket))
}

/// The key that the server at this address shows. `None` if it does not speak TLS as a member of the cluster.
pub fn key_at(me: &Identity, address: SocketAddr, bound: Duration) -> Option<Fingerprint> {
    let error = connect(me, address, &[], bound).err()?;
    match trust_error_in(error.get_ref()?.downcast_ref()?)? {
        TrustError::WrongServer(_, key) => Some(*key),
        _ => None,
    }
}

/// The first message of a handshake.
pub fn client_hello(me: &Identity) -> Vec<u8> {
    let mut bytes = Vec::new();
    session(me, &[]).write_tls(&mut bytes).expect("a vector takes all");
    bytes
}

fn session(me: &Identity, keys: &[Fingerprint]) -> ClientConnection {
    let config = client_config(me, &me.key(), ServerIdentity::Keys(keys.to_vec()));
    ClientConnection::new(Arc::new(config), server_name()).expect("the settings of TLS are valid")
}
