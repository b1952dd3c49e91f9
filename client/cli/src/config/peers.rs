//! The defaults of the mover's settings for other clusters.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use super::Config;

/// The default port on which a mover listens for the movers of other clusters.
pub const PEER_PORT: u16 = 7405;

impl Config {
    /// Returns the directory with the mover's pairings. `None` if none is set, and this is not from a file.
    pub fn peers_dir(&self) -> Option<PathBuf> {
        let configured = self.mover.as_ref().and_then(|mover| mover.peers_dir.clone());
        configured.or_else(|| Some(self.path.as_ref()?.with_file_name("peers")))
    }

    /// Returns the address on which the mover listens for other clusters. The default has the IP address of this host's
    /// other services, or else all addresses.
    pub fn peer_listen(&self) -> SocketAddr {
        let mover = self.mover.clone().unwrap_or_default();
        // Metrics are often local on a host that serves the network.
        let localhost = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()];
        let others = [
            self.meta.as_ref().and_then(|meta| meta.listen),
            self.node.as_ref().and_then(|node| node.listen),
            mover.metrics.filter(|address| !localhost.contains(&address.ip())),
        ];
        let ip = others
            .iter()
            .flatten()
            .next()
            .map_or(Ipv4Addr::UNSPECIFIED.into(), SocketAddr::ip);
        mover.peer_listen.unwrap_or(SocketAddr::new(ip, PEER_PORT))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_listen_address_defaults_to_the_hosts_non_loopback_ip() {
        for (sections, expected) in [
            ("[mover]\nmetrics = '127.0.0.1:9404'", "0.0.0.0:7405"),
            ("[mover]\nmetrics = '10.0.0.4:9404'", "10.0.0.4:7405"),
            ("[meta]\nlisten = '[fd00::1]:7401'", "[fd00::1]:7405"),
            (
                "[mover]\nmetrics = '10.0.0.4:9404'\npeer_listen = '10.1.0.4:443'",
                "10.1.0.4:443",
            ),
        ] {
            let config = Config::parse("cairn.toml".as_ref(), &format!("version = 1\n{sections}")).unwrap();
            assert_eq!(config.peer_listen().to_string(), expected);
        }
    }
}
