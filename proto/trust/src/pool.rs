//! A limited resource, shared so that no single owner can exhaust it.
//!
//! An owner gets more only while it holds less than is free (the *dynamic threshold* of Choudhury and Hahne, 1998). So
//! one greedy owner gets half, two get a third each, and some capacity always stays free for a new owner.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};

/// A limited amount of a resource, such as bytes or connection slots, shared by owners identified by `K`.
#[derive(Debug)]
pub struct Pool<K> {
    limit: usize,
    used: Arc<AtomicUsize>,
    /// Each owner's handle for reserving from the pool, and the number of entries that remained after unused handles
    /// were last pruned. The map is pruned again when that number has doubled.
    shares: Mutex<(BTreeMap<K, Share>, usize)>,
}

/// Handle through which one owner reserves from a pool. It takes no lock, so racing threads may each exceed the limit
/// once.
#[derive(Clone, Debug)]
pub struct Share(Arc<ShareCounters>);

#[derive(Debug)]
struct ShareCounters {
    limit: usize,
    used: Arc<AtomicUsize>,
    held: AtomicUsize,
}

/// An amount reserved from a pool. Dropping the value, on any thread, releases the amount.
#[derive(Debug)]
pub struct Charge(Share, usize);

impl<K: Ord> Pool<K> {
    /// Creates a pool with a total capacity of `limit`.
    pub fn new(limit: usize) -> Pool<K> {
        Pool {
            limit,
            used: Arc::default(),
            shares: Mutex::default(),
        }
    }

    /// Returns the total amount reserved by all owners.
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Returns the share of `owner`, creating it if necessary.
    pub fn share(&self, owner: K) -> Share {
        let (shares, kept) = &mut *self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        if shares.len() > 2 * *kept {
            shares.retain(|_, share| Arc::strong_count(&share.0) > 1);
            *kept = shares.len() + 1;
        }
        let new = || {
            Share(Arc::new(ShareCounters {
                limit: self.limit,
                used: self.used.clone(),
                held: AtomicUsize::new(0),
            }))
        };
        shares.entry(owner).or_insert_with(new).clone()
    }
}

impl Share {
    /// Returns the amount that this share's owner has reserved.
    #[inline]
    pub fn held(&self) -> usize {
        self.0.held.load(Relaxed)
    }

    /// Whether this share's owner may reserve `amount` more.
    #[inline]
    pub fn has_room(&self, amount: usize) -> bool {
        (self.0.used.load(Relaxed) + self.held()).saturating_add(amount) <= self.0.limit
    }

    /// Reserves `amount`, or returns `None` if that would exceed the owner's limit.
    #[inline]
    pub fn try_charge(&self, amount: usize) -> Option<Charge> {
        self.has_room(amount).then(|| self.charge(amount))
    }

    /// Reserves `amount` even if that exceeds the owner's limit.
    #[inline]
    pub fn charge(&self, amount: usize) -> Charge {
        self.0.used.fetch_add(amount, Relaxed);
        self.0.held.fetch_add(amount, Relaxed);
        Charge(self.clone(), amount)
    }
}

/// Two shares are equal if they belong to the same owner in the same pool.
impl PartialEq for Share {
    fn eq(&self, other: &Share) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Charge {
    /// Returns the reserved amount.
    #[inline]
    pub fn amount(&self) -> usize {
        self.1
    }

    /// Wraps `bytes` so that the reservation is released when they are dropped.
    pub fn attach<B: AsRef<[u8]>>(self, bytes: B) -> impl AsRef<[u8]> {
        struct ChargedBytes<B> {
            bytes: B,
            _charge: Charge,
        }
        impl<B: AsRef<[u8]>> AsRef<[u8]> for ChargedBytes<B> {
            fn as_ref(&self) -> &[u8] {
                self.bytes.as_ref()
            }
        }
        ChargedBytes { bytes, _charge: self }
    }
}

impl Drop for Charge {
    #[inline]
    fn drop(&mut self) {
        let Charge(Share(counts), amount) = self;
        counts.held.fetch_sub(*amount, Relaxed);
        counts.used.fetch_sub(*amount, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_limits_greedy_owners_and_evicts_idle_ones() {
        let pool = Pool::new(64);
        let grab = |owner| Vec::from_iter(std::iter::from_fn(|| pool.share(owner).try_charge(1)));
        let held = [1, 2, 3].map(grab);
        assert_eq!(held.each_ref().map(Vec::len), [32, 16, 8]);
        assert!((4..1000).all(|owner| pool.share(owner).has_room(8)));
        assert!(pool.shares.lock().unwrap().0.len() < 10);
        assert_eq!(pool.share(1).held(), 32);
        drop(held);
        assert_eq!(pool.used(), 0);
    }
}
