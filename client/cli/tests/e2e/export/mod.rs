//! Exports and the library, in the process of the test.

use std::net::SocketAddr;
use std::path::Path;

use cairn_meta_server::config::MetaConfig;
use cairn_trust::Role::{Meta, Node, Operator};

mod cluster;
mod keys;
mod meta;
mod tamper;

/// A metadata server that is its whole cluster, with its state in `dir`.
fn lone_meta(dir: &Path, listen: SocketAddr) -> MetaConfig {
    let mut bootstrap = cairn_meta_server::Bootstrap::new(1, &listen.to_string()).unwrap();
    let credential = bootstrap.principal("host", &[Meta, Node, Operator], &[]).unwrap();
    bootstrap.store(&dir.join("meta")).unwrap();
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
