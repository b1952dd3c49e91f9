//! Something of which there is only so much, and that no owner can use up.
//!
//! An owner gets more only while it holds less than is free (the *dynamic threshold* of Choudhury and Hahne, 1998). So
//! one greedy owner gets half, two get a third each, and a part stays free for whoever comes next.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};

/// Bytes or places, shared by owners of type `K`.
#[derive(Debug)]
pub struct Pool<K> {
    limit: usize,
    used: Arc<AtomicUsize>,
    /// The shares, and how many were in use when the others were last forgotten.
    shares: Mutex<(BTreeMap<K, Share>, usize)>,
}

/// One owner's part of a pool. Using it takes no lock, so threads that race may each pass the bound once.
#[derive(Clone, Debug)]
pub struct Share(Arc<Counts>);

#[derive(Debug)]
struct Counts {
    limit: usize,
    used: Arc<AtomicUsize>,
    held: AtomicUsize,
}

/// Counts in its share until it is dropped, on any thread.
#[derive(Debug)]
pub struct Charge(Share, usize);

impl<K: Ord> Pool<K> {
    /// A pool of this size.
    pub fn new(limit: usize) -> Pool<K> {
        Pool {
            limit,
            used: Arc::default(),
            shares: Mutex::default(),
        }
    }

    /// What all owners hold.
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// The share of an owner.
    pub fn share(&self, owner: K) -> Share {
        let (shares, kept) = &mut *self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        if shares.len() > 2 * *kept {
            shares.retain(|_, share| Arc::strong_count(&share.0) > 1);
            *kept = shares.len() + 1;
        }
        let new = || {
            Share(Arc::new(Counts {
                limit: self.limit,
                used: self.used.clone(),
                held: AtomicUsize::new(0),
            }))
        };
        shares.entry(owner).or_insert_with(new).clone()
    }
}

impl Share {
    /// What its owner holds.
    #[inline]
    pub fn held(&self) -> usize {
        self.0.held.load(Relaxed)
    }

    /// Whether its owner may have so much more.
    #[inline]
    pub fn has_room(&self, amount: usize) -> bool {
        (self.0.used.load(Relaxed) + self.held()).saturating_add(amount) <= self.0.limit
    }

    /// Takes so much, if there is room.
    #[inline]
    pub fn take(&self, amount: usize) -> Option<Charge> {
        self.has_room(amount).then(|| self.charge(amount))
    }

    /// Takes so much, also without room.
    #[inline]
    pub fn charge(&self, amount: usize) -> Charge {
        self.0.used.fetch_add(amount, Relaxed);
        self.0.held.fetch_add(amount, Relaxed);
        Charge(self.clone(), amount)
    }
}

/// Whether both are of the same owner and pool.
impl PartialEq for Share {
    fn eq(&self, other: &Share) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Charge {
    /// How much it is.
    #[inline]
    pub fn amount(&self) -> usize {
        self.1
    }

    /// The same bytes. The charge counts for as long as they live.
    pub fn attach<B: AsRef<[u8]>>(self, bytes: B) -> impl AsRef<[u8]> {
        struct Charged<B> {
            bytes: B,
            _charge: Charge,
        }
        impl<B: AsRef<[u8]>> AsRef<[u8]> for Charged<B> {
            fn as_ref(&self) -> &[u8] {
                self.bytes.as_ref()
            }
        }
        Charged { bytes, _charge: self }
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
    fn greedy_owners_leave_room_and_idle_ones_are_forgotten() {
        let pool = Pool::new(64);
        let grab = |owner| Vec::from_iter(std::iter::from_fn(|| pool.share(owner).take(1)));
        let held = [1, 2, 3].map(grab);
        assert_eq!(held.each_ref().map(Vec::len), [32, 16, 8]);
        assert!((4..1000).all(|owner| pool.share(owner).has_room(8)));
        assert!(pool.shares.lock().unwrap().0.len() < 10);
        assert_eq!(pool.share(1).held(), 32);
        drop(held);
        assert_eq!(pool.used(), 0);
    }
}
