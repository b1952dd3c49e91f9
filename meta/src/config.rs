//! What one metadata server must be told.

use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_http::HttpPort;
use cairn_proto::planted::Planted;
use cairn_trust::Credential;

/// One metadata server.
#[derive(Clone, Debug)]
pub struct MetaConfig {
    /// Its number in the cluster, above 0, never used again once removed. Needed only to join.
    pub id: Option<u64>,
    /// Where its log and state lie. Belongs to one process.
    pub dir: PathBuf,
    /// Where its gRPC service listens.
    pub listen: SocketAddr,
    /// `host:port` where the others reach it; empty for the address that it listens on.
    pub advertise: String,
    /// The servers through which an empty directory joins the cluster. Without them an empty directory is refused.
    pub join: Option<Vec<String>>,
    /// A credential with the cluster key.
    pub credential: Credential,
    /// The file that gets a line of JSON for each applied command.
    pub audit_log: Option<PathBuf>,
    /// A directory that gets a copy of each backup.
    pub backup_to: Option<PathBuf>,
    /// A planted bug.
    pub planted: Planted,
    /// Where Prometheus metrics are served; `None` for nowhere.
    pub metrics_listen: Option<HttpPort>,
}
