//! Limits the number of unauthenticated connections at a listening port, and chooses which one to evict.

use std::collections::VecDeque;
use std::net::IpAddr;

use crate::limits::{UNAUTHENTICATED_MAX, UNAUTHENTICATED_PER_ADDRESS_MAX};

/// The unauthenticated connections of a port, identified by a key that the caller chooses. A new connection is always
/// admitted, if necessary by evicting another, so idle sockets cannot lock clients out.
#[derive(Debug)]
pub struct PendingConnections<K> {
    /// Connections in order of arrival. Activity does not change the order; otherwise an attacker could avoid eviction
    /// by sending bytes.
    peers: VecDeque<PendingConnection<K>>,
}

#[derive(Debug)]
struct PendingConnection<K> {
    key: K,
    from: IpAddr,
    has_sent_data: bool,
}

impl<K> Default for PendingConnections<K> {
    fn default() -> PendingConnections<K> {
        PendingConnections { peers: VecDeque::new() }
    }
}

impl<K: PartialEq> PendingConnections<K> {
    /// Admits a new connection. Returns the key of the connection that was evicted for it, if any; the caller must
    /// close that connection.
    #[must_use]
    pub fn admit(&mut self, key: K, from: IpAddr) -> Option<K> {
        let displaced = self.victim(from).and_then(|at| self.peers.remove(at));
        let has_spoken = false;
        self.peers.push_back(PendingConnection {
            key,
            from,
            has_sent_data: has_spoken,
        });
        displaced.map(|peer| peer.key)
    }

    /// Chooses the unauthenticated connection to evict when a limit is reached: the oldest that has sent nothing, or
    /// else the oldest. The newer half is exempt, to prevent this attack:
    ///
    /// 1. An attacker sends a byte on each of its connections.
    /// 2. An honest new connection is the only one that has sent nothing.
    /// 3. The attacker's next connection evicts it.
    fn victim(&self, from: IpAddr) -> Option<usize> {
        let all = 0..self.peers.len();
        let neighbours = Vec::from_iter(all.clone().filter(|at| self.peers[*at].from == from));
        let among = match neighbours.len() >= UNAUTHENTICATED_PER_ADDRESS_MAX {
            true => neighbours,
            false => (all.len() >= UNAUTHENTICATED_MAX).then(|| all.collect())?,
        };
        let idle = among[..among.len() / 2]
            .iter()
            .find(|at| !self.peers[**at].has_sent_data);
        idle.or(among.first()).copied()
    }

    /// Records that the connection `key` has sent data, which makes its eviction less likely.
    pub fn mark_active(&mut self, key: &K) {
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.key == *key) {
            peer.has_sent_data = true;
        }
    }

    /// Removes the connection `key` after it has authenticated or closed.
    pub fn remove(&mut self, key: &K) {
        self.peers.retain(|peer| peer.key != *key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLACES: usize = UNAUTHENTICATED_PER_ADDRESS_MAX;

    fn address(n: usize) -> IpAddr {
        IpAddr::from((n as u32).to_be_bytes())
    }

    #[test]
    fn flood_of_idle_connections_evicts_only_idle_connections_of_the_same_address() {
        let mut pending = PendingConnections::default();
        assert_eq!(pending.admit(0, address(0)), None);
        assert!((1..=PLACES).all(|key| pending.admit(key, address(1)).is_none()));
        pending.mark_active(&1);
        assert!((2..1000).all(|old| pending.admit(old + PLACES - 1, address(1)) == Some(old)));
        assert!((PLACES + 1..UNAUTHENTICATED_MAX).all(|n| pending.admit(2000 + n, address(n)).is_none()));
        assert_eq!(pending.admit(5000, address(5000)), Some(0));
        pending.remove(&1);
        assert_eq!(pending.admit(5001, address(1)), None);
    }

    #[test]
    fn new_connection_gets_a_grace_period_during_an_active_flood() {
        let mut pending = PendingConnections::default();
        let honest = 1000;
        let displacer = (0..2000).find(|key| {
            let displaced = pending.admit(*key, address(1));
            if *key != honest {
                pending.mark_active(key);
            }
            displaced == Some(honest)
        });
        assert_eq!(displacer, Some(honest + PLACES / 2 + 1));
    }
}
