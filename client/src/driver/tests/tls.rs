//! The device's end of TLS.

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use cairn_trust::rustls::{ServerConnection, StreamOwned};
use cairn_trust::tls::server_config;

use super::HOST;

pub(super) fn accept(listener: &TcpListener) -> StreamOwned<ServerConnection, TcpStream> {
    let mut socket = listener.accept().unwrap().0;
    socket.set_read_timeout(Some(super::BOUND)).unwrap();
    let mut session = ServerConnection::new(Arc::new(server_config(&HOST.key()))).unwrap();
    session.complete_io(&mut socket).unwrap();
    StreamOwned::new(session, socket)
}
