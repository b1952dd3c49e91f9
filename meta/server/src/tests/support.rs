//! The cluster of these tests has fixed keys.

use cairn_api::client::Connector;
use cairn_proto::keys::SecretKey;
use cairn_trust::Credential;
use tonic::transport::{Channel, Endpoint};

use super::*;

/// A cluster whose first server is at this address, and the credential of its only principal.
pub(super) fn bootstrap(first: impl fmt::Display) -> (Bootstrap, Credential) {
    let mut bootstrap = Bootstrap::with_key(ClusterId([7; 16]), KEY, 1, &first.to_string()).unwrap();
    let roles = [Role::Operator, Role::Node, Role::Meta];
    let credential = bootstrap.principal_with_key(SecretKey::from_seed(&[1; 32]), "host", &roles, &[]);
    (bootstrap, credential.unwrap())
}

pub(super) fn found(dir: &Path, first: SocketAddr) {
    bootstrap(first).0.store(&dir.join("meta-1")).unwrap();
}

pub(super) fn client_of(meta: Vec<String>) -> MetaClient {
    MetaClient::of(&Credential {
        meta,
        ..bootstrap("a:1").1
    })
}

pub(super) fn channel(identity: &cairn_trust::Identity, address: SocketAddr) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    endpoint.connect_with_connector_lazy(Connector::new(identity, &identity.key()))
}
