//! The places of one port for peers that have not proved who they are.

use std::collections::VecDeque;
use std::net::IpAddr;

use crate::limits::{STRANGERS_MAX, STRANGERS_PER_ADDRESS_MAX};

/// Strangers by a key of the caller's choice. A newcomer always gets a place, so idle sockets keep nobody out.
#[derive(Debug)]
pub struct Lobby<K> {
    /// The longest silent stranger is first.
    strangers: VecDeque<(K, IpAddr)>,
}

impl<K> Default for Lobby<K> {
    fn default() -> Lobby<K> {
        Lobby {
            strangers: VecDeque::new(),
        }
    }
}

impl<K: PartialEq> Lobby<K> {
    /// Gives a place to a new connection. Returns the stranger that lost its place: close its connection.
    #[must_use]
    pub fn enter(&mut self, key: K, from: IpAddr) -> Option<K> {
        let is_neighbour = |stranger: &(K, IpAddr)| stranger.1 == from;
        let neighbours = self.strangers.iter().filter(|stranger| is_neighbour(stranger)).count();
        let displaced = if neighbours >= STRANGERS_PER_ADDRESS_MAX {
            self.strangers.iter().position(is_neighbour)
        } else {
            (self.strangers.len() >= STRANGERS_MAX).then_some(0)
        };
        self.strangers.push_back((key, from));
        Some(self.strangers.remove(displaced?)?.0)
    }

    /// The stranger has sent something.
    pub fn heard(&mut self, key: &K) {
        let stranger = self.take(key);
        self.strangers.extend(stranger);
    }

    /// The peer has proved who it is, or its connection has ended.
    pub fn leave(&mut self, key: &K) {
        self.take(key);
    }

    fn take(&mut self, key: &K) -> Option<(K, IpAddr)> {
        let at = self.strangers.iter().position(|stranger| stranger.0 == *key)?;
        self.strangers.remove(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_from_one_address_displaces_only_its_own_longest_silent() {
        let address = |n: usize| IpAddr::from((n as u32).to_be_bytes());
        let mut lobby = Lobby::default();
        assert_eq!(lobby.enter(0, address(0)), None);
        assert!((1..=16).all(|key| lobby.enter(key, address(1)).is_none()));
        lobby.heard(&1);
        assert_eq!(lobby.enter(17, address(1)), Some(2));
        assert!((18..=STRANGERS_MAX).all(|key| lobby.enter(key, address(key)).is_none()));
        assert_eq!(lobby.enter(1000, address(1000)), Some(0));
        lobby.leave(&1000);
        assert_eq!(lobby.enter(1001, address(1001)), None);
    }
}
