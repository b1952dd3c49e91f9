//! The set of states that a search has visited. For each state it stores a 64-bit fingerprint, and the fingerprint of
//! the state from which it was first reached.

use std::sync::{Mutex, PoisonError};

/// Number of shards, each of which has its own lock.
const SHARDS: usize = 256;
/// Initial number of slots in a shard.
const FIRST_PLACES: usize = 64;

/// Sharded hash table from the fingerprint of each visited state to that of its predecessor. Uses 16 bytes per slot,
/// with a load factor of at most 3/4.
pub struct Visited {
    shards: Vec<Mutex<Shard>>,
}

struct Shard {
    /// The slots, each with a fingerprint and its parent's. A fingerprint of zero marks a free slot.
    places: Vec<(u64, u64)>,
    taken: usize,
}

impl Visited {
    /// Creates an empty table.
    pub fn new() -> Visited {
        let shard = || {
            Mutex::new(Shard {
                places: vec![(0, 0); FIRST_PLACES],
                taken: 0,
            })
        };
        Visited {
            shards: (0..SHARDS).map(|_| shard()).collect(),
        }
    }

    fn shard(&self, fingerprint: u64) -> &Mutex<Shard> {
        &self.shards[(fingerprint >> 56) as usize % SHARDS]
    }

    /// Records a state and its predecessor. Returns whether the state is new.
    pub fn insert(&self, fingerprint: u64, parent: u64) -> bool {
        let fingerprint = fingerprint.max(1);
        let mut shard = self.shard(fingerprint).lock().unwrap_or_else(PoisonError::into_inner);
        if shard.taken * 4 >= shard.places.len() * 3 {
            shard.grow();
        }
        shard.insert(fingerprint, parent)
    }

    /// Returns the fingerprint of the state from which this one was first reached.
    pub fn parent(&self, fingerprint: u64) -> Option<u64> {
        let fingerprint = fingerprint.max(1);
        let shard = self.shard(fingerprint).lock().unwrap_or_else(PoisonError::into_inner);
        let place = shard.find(fingerprint);
        (shard.places[place].0 == fingerprint).then(|| shard.places[place].1)
    }

    /// Returns the number of visited states.
    pub fn len(&self) -> u64 {
        self.sum(|shard| shard.taken)
    }

    /// Whether no state was visited.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory that the table uses, in bytes.
    pub fn bytes(&self) -> u64 {
        self.sum(|shard| shard.places.len()) * 16
    }

    fn sum(&self, of: impl Fn(&Shard) -> usize) -> u64 {
        let shards = self.shards.iter();
        shards
            .map(|shard| of(&shard.lock().unwrap_or_else(PoisonError::into_inner)) as u64)
            .sum()
    }
}

impl Default for Visited {
    fn default() -> Visited {
        Visited::new()
    }
}

impl Shard {
    /// Returns the slot of `fingerprint`, or the free slot in which it belongs.
    fn find(&self, fingerprint: u64) -> usize {
        let mask = self.places.len() - 1;
        let mut place = fingerprint as usize & mask;
        while self.places[place].0 != 0 && self.places[place].0 != fingerprint {
            place = (place + 1) & mask;
        }
        place
    }

    fn insert(&mut self, fingerprint: u64, parent: u64) -> bool {
        let place = self.find(fingerprint);
        if self.places[place].0 == fingerprint {
            return false;
        }
        self.places[place] = (fingerprint, parent);
        self.taken += 1;
        true
    }

    fn grow(&mut self) {
        let places = self.places.len() * 2;
        let old = std::mem::replace(&mut self.places, vec![(0, 0); places]);
        self.taken = 0;
        for (fingerprint, parent) in old {
            if fingerprint != 0 {
                self.insert(fingerprint, parent);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_testkit::rng::mix;

    use super::*;

    #[test]
    fn visited_states_keep_their_parent_across_table_growth() {
        let visited = Visited::new();
        for n in 0..100_000 {
            assert!(visited.insert(mix(n), n));
        }
        for n in 0..100_000 {
            assert!(!visited.insert(mix(n), 7));
            assert_eq!(visited.parent(mix(n)), Some(n));
        }
        assert_eq!(visited.parent(mix(100_000)), None);
        assert_eq!(visited.len(), 100_000);
        assert!(visited.bytes() < 100_000 * 16 * 4, "{}", visited.bytes());
    }
}
