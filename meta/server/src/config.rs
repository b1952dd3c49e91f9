//! The startup configuration of one metadata server.

use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_http::HttpPort;
use cairn_proto::planted::Planted;
use cairn_trust::Credential;

/// Startup configuration of one metadata server.
#[derive(Clone, Debug)]
pub struct MetaConfig {
    /// The server's Raft member id: greater than 0, and never reused after removal. Needed only to join a cluster.
    pub id: Option<u64>,
    /// Directory for the Raft log and the state. Only one process may use it.
    pub dir: PathBuf,
    /// Address on which the gRPC service listens.
    pub listen: SocketAddr,
    /// The `host:port` at which other processes reach this server. Empty means the `listen` address.
    pub advertise: String,
    /// Addresses of the metadata servers through which to join the cluster if `dir` is empty. With `None`, an empty
    /// `dir` is an error.
    pub join: Option<Vec<String>>,
    /// The server's credential, which must contain the cluster key.
    pub credential: Credential,
    /// Audit log file, to which one line of JSON is appended for each applied command.
    pub audit_log: Option<PathBuf>,
    /// Directory that receives a copy of each metadata backup.
    pub backup_to: Option<PathBuf>,
    /// A deliberately injected ("planted") bug, used to check that the tests detect it.
    pub planted: Planted,
    /// Address on which Prometheus metrics are served. `None` disables the endpoint.
    pub metrics_listen: Option<HttpPort>,
}
