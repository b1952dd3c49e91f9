//! Tests of the storage node and the client against the real metadata service, in one process. They are in this package
//! so that the unit tests of those crates build without the metadata service.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod fencing;
mod grants;
mod node;

use std::net::SocketAddr;
use std::path::Path;

use cairn_meta_server::config::MetaConfig;
use cairn_trust::Credential;

/// The configuration of a cluster's only server, whose initial state is stored in `dir/meta`.
fn meta_config(dir: &Path, listen: SocketAddr, credential: Credential) -> MetaConfig {
    MetaConfig {
        id: None,
        dir: dir.join("meta"),
        listen,
        advertise: String::new(),
        join: None,
        credential,
        audit_log: None,
        backup_to: None,
        planted: Default::default(),
        metrics_listen: None,
    }
}
