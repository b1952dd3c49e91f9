//! The device's end of TLS.

use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, LazyLock};

use cairn_proto::ids::ClusterId;
use cairn_proto::keys::ClusterKey;
use cairn_trust::rustls::{ServerConnection, StreamOwned};
use cairn_trust::tls::server_config;
use cairn_trust::{Authority, Claims, Identity, Role};

/// The identity of the driver, and of the devices that tests play.
pub(super) static HOST: LazyLock<Identity> = LazyLock::new(|| {
    let claims = Claims::new("host", &[Role::Node, Role::Hypervisor]);
    Identity::new(&Authority::new(ClusterId([1; 16]), &ClusterKey([1; 32])).issue(&claims, &[]))
});

pub(super) fn accept(listener: &TcpListener) -> StreamOwned<ServerConnection, TcpStream> {
    let mut socket = listener.accept().unwrap().0;
    let mut session = ServerConnection::new(Arc::new(server_config(&HOST.key()))).unwrap();
    session.complete_io(&mut socket).unwrap();
    StreamOwned::new(session, socket)
}
