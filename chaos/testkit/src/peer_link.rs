//! Pairs two `cairn dev` clusters for mirrors, over a link that counts its bytes and can fail.

use std::net::SocketAddr;

use crate::addresses::unused;
use crate::dev::Dev;
use crate::inject::proxy::{Fault, Proxy};
use crate::process::run;

/// The network between the movers of two clusters: a proxy in front of each.
#[derive(Debug)]
pub struct PeerLink {
    proxies: [Proxy; 2],
}

impl PeerLink {
    /// Pairs the clusters under the names `a` and `b`, with one command in each.
    ///
    /// # Panics
    /// A command fails.
    pub fn pair(a: &Dev, b: &Dev) -> PeerLink {
        let proxies = [a, b].map(|dev| Proxy::start(unused(), peer_address(dev), 1).expect("the address is unused"));
        let [own, other] = proxies.each_ref().map(|proxy| proxy.address().to_string());
        let invitation = b.path().join("invitation.cairn");
        let mut invite = a.cairn(&["mirror", "pair", "b", "--address", &own, "--peer-address", &other]);
        run(invite.arg("--invite").arg(&invitation)).expect_success();
        run(b.cairn(&["mirror", "pair", "a", "--accept"]).arg(&invitation)).expect_success();
        PeerLink { proxies }
    }

    /// Returns the TCP payload so far in bytes: both directions, with the overhead of TLS.
    pub fn bytes(&self) -> u64 {
        self.proxies
            .iter()
            .map(Proxy::counters)
            .map(|it| it.to_target + it.to_client)
            .sum()
    }

    /// Injects `fault` until [`heal`](Self::heal).
    pub fn set(&self, fault: Fault) {
        self.proxies
            .iter()
            .for_each(|proxy| proxy.set(fault).expect("the proxy keeps its address"));
    }

    /// Resets all connections, and refuses new ones until [`heal`](Self::heal).
    pub fn cut(&self) {
        self.set(Fault::Refuse);
        self.set(Fault::Drop);
    }

    /// Ends all faults.
    pub fn heal(&self) {
        self.proxies
            .iter()
            .for_each(|proxy| proxy.heal().expect("the proxy has kept its address"));
    }
}

/// Returns the address on which the cluster's mover listens for peers.
pub fn peer_address(dev: &Dev) -> SocketAddr {
    let config = std::fs::read_to_string(dev.path().join("conf/mover.toml")).expect("the cluster has a mover");
    let value = config.lines().find_map(|line| line.strip_prefix("peer_listen = "));
    value
        .and_then(|it| it.trim_matches('"').parse().ok())
        .expect("the mover has a port for peers")
}
