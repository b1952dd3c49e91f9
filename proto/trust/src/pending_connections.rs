//! The places of one port for peers that have not proved who they are.

use std::collections::VecDeque;
use std::net::IpAddr;

use crate::limits::{UNAUTHENTICATED_MAX, UNAUTHENTICATED_PER_ADDRESS_MAX};

/// Unauthenticated peers by a key of the caller's choice. A newcomer always gets a place, so idle sockets keep nobody
/// out.
#[derive(Debug)]
pub struct PendingConnections<K> {
    /// The peer that has been idle for longest is first.
    unauthenticated_peers: VecDeque<(K, IpAddr)>,
}

impl<K> Default for PendingConnections<K> {
    fn default() -> PendingConnections<K> {
        PendingConnections {
            unauthenticated_peers: VecDeque::new(),
        }
    }
}

impl<K: PartialEq> PendingConnections<K> {
    /// Gives a place to a new connection. Returns the unauthenticated peer that lost its place: close its connection.
    #[must_use]
    pub fn enter(&mut self, key: K, from: IpAddr) -> Option<K> {
        let is_neighbour = |unauthenticated_peer: &(K, IpAddr)| unauthenticated_peer.1 == from;
        let neighbours = self
            .unauthenticated_peers
            .iter()
            .filter(|unauthenticated_peer| is_neighbour(unauthenticated_peer))
            .count();
        let displaced = if neighbours >= UNAUTHENTICATED_PER_ADDRESS_MAX {
            self.unauthenticated_peers.iter().position(is_neighbour)
        } else {
            (self.unauthenticated_peers.len() >= UNAUTHENTICATED_MAX).then_some(0)
        };
        self.unauthenticated_peers.push_back((key, from));
        Some(self.unauthenticated_peers.remove(displaced?)?.0)
    }

    /// The unauthenticated peer has sent something.
    pub fn heard(&mut self, key: &K) {
        let unauthenticated_peer = self.take(key);
        self.unauthenticated_peers.extend(unauthenticated_peer);
    }

    /// The peer has proved who it is, or its connection has ended.
    pub fn leave(&mut self, key: &K) {
        self.take(key);
    }

    fn take(&mut self, key: &K) -> Option<(K, IpAddr)> {
        let at = self
            .unauthenticated_peers
            .iter()
            .position(|unauthenticated_peer| unauthenticated_peer.0 == *key)?;
        self.unauthenticated_peers.remove(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_from_one_address_displaces_only_its_own_longest_silent() {
        let address = |n: usize| IpAddr::from((n as u32).to_be_bytes());
        let mut pending_connections = PendingConnections::default();
        assert_eq!(pending_connections.enter(0, address(0)), None);
        assert!((1..=16).all(|key| pending_connections.enter(key, address(1)).is_none()));
        pending_connections.heard(&1);
        assert_eq!(pending_connections.enter(17, address(1)), Some(2));
        assert!((18..=UNAUTHENTICATED_MAX).all(|key| pending_connections.enter(key, address(key)).is_none()));
        assert_eq!(pending_connections.enter(1000, address(1000)), Some(0));
        pending_connections.leave(&1000);
        assert_eq!(pending_connections.enter(1001, address(1001)), None);
    }
}
