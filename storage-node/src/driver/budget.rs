//! Memory for received data: block-aligned buffers that count against a budget until the last user of them is gone.
//! Connections that have to wait for one get it in the order in which they came.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::limits::BLOCK_BYTES;

use crate::host::ConnId;

/// A sum of [`Charge`]s, which any thread may drop.
#[derive(Debug, Default)]
pub(super) struct Account(Arc<AtomicUsize>);

impl Account {
    pub(super) fn used(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn charge(&self, amount: usize) -> Charge {
        self.0.fetch_add(amount, Ordering::Relaxed);
        Charge(self.0.clone(), amount)
    }
}

/// Counts in its account until it is dropped.
#[derive(Debug)]
pub(super) struct Charge(Arc<AtomicUsize>, usize);

impl Charge {
    pub(super) fn amount(&self) -> usize {
        self.1
    }

    /// The same bytes. The charge counts until their last share is gone.
    pub(super) fn attach(self, bytes: Bytes) -> Bytes {
        struct Charged {
            bytes: Bytes,
            _charge: Charge,
        }
        impl AsRef<[u8]> for Charged {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }
        Bytes::from_owner(Charged { bytes, _charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

/// Bytes that may be held at the same time.
#[derive(Debug)]
pub(super) struct Budget {
    account: Account,
    limit: usize,
    counts_complete_frames: bool,
    /// Who waits for how many bytes, the longest first.
    waiting: VecDeque<(ConnId, usize)>,
}

/// A buffer that counts against its budget.
#[derive(Debug)]
pub(super) struct BudgetBuf {
    buf: BlockBufDebug,
    _charge: Charge,
    counts_when_complete: bool,
}

struct BlockBufDebug(BlockBuf);

impl std::fmt::Debug for BlockBufDebug {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Budget {
    pub(super) fn new(limit: usize) -> Budget {
        Budget {
            account: Account::default(),
            limit,
            counts_complete_frames: true,
            waiting: VecDeque::new(),
        }
    }

    /// For a relay. A complete frame counts for its device instead, so a device that hangs holds nothing here.
    pub(super) fn for_incomplete_frames(limit: usize) -> Budget {
        Budget {
            counts_complete_frames: false,
            ..Budget::new(limit)
        }
    }

    /// Bytes held now.
    pub(super) fn used(&self) -> usize {
        self.account.used()
    }

    fn has_room(&self, bytes: usize) -> bool {
        // Only the driver's thread adds, others only take away: what is read here is an upper bound.
        let used = self.used();
        used == 0 || used + bytes <= self.limit
    }

    /// Who has waited longest, if there is room for it now.
    pub(super) fn first_with_room(&self) -> Option<ConnId> {
        let (who, bytes) = self.waiting.front()?;
        self.has_room(*bytes).then_some(*who)
    }

    /// How many wait for a buffer.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// It does not wait any more.
    pub(super) fn leave(&mut self, who: ConnId) {
        self.waiting.retain(|(other, _)| *other != who);
    }

    /// Room for so many bytes; `None` while too much is held, or another one waits for it already. Whoever gets none
    /// waits from then on, and asks again when it is the first. There is always room when nothing is held.
    pub(super) fn reserve(&mut self, who: ConnId, bytes: usize) -> Option<Charge> {
        if self.has_room(bytes) && self.waiting.front().is_none_or(|(first, _)| *first == who) {
            self.waiting.pop_front();
            return Some(self.account.charge(bytes));
        }
        if self.waiting.iter().all(|(other, _)| *other != who) {
            self.waiting.push_back((who, bytes));
        }
        None
    }

    /// The same, with a buffer of whole blocks to be filled.
    pub(super) fn take(&mut self, who: ConnId, bytes: usize) -> Option<BudgetBuf> {
        assert!(bytes.is_multiple_of(BLOCK_BYTES), "{bytes} bytes are not whole blocks");
        Some(BudgetBuf {
            _charge: self.reserve(who, bytes)?,
            buf: BlockBufDebug(BlockBuf::to_be_filled(bytes / BLOCK_BYTES)),
            counts_when_complete: self.counts_complete_frames,
        })
    }
}

/// For sharing, without a copy.
impl From<BudgetBuf> for Bytes {
    fn from(buf: BudgetBuf) -> Bytes {
        match buf.counts_when_complete {
            true => Bytes::from_owner(buf),
            false => buf.buf.0.freeze(),
        }
    }
}

impl std::ops::Deref for BudgetBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.buf.0
    }
}

impl std::ops::DerefMut for BudgetBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.buf.0
    }
}

impl AsRef<[u8]> for BudgetBuf {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_held_counts_until_its_last_share_is_gone() {
        let mut budget = Budget::new(2 * BLOCK_BYTES);
        let who = ConnId(1);
        let first = Bytes::from(budget.take(who, BLOCK_BYTES).unwrap());
        let second = first.slice(1..2);
        assert!(budget.take(who, 2 * BLOCK_BYTES).is_none());
        drop(first);
        assert_eq!(budget.used(), BLOCK_BYTES);
        drop(second);
        assert_eq!(budget.used(), 0);
        assert!(budget.take(who, 5 * BLOCK_BYTES).is_some(), "one is always to be had");
    }

    #[test]
    fn whoever_asks_first_gets_memory_first() {
        let mut budget = Budget::new(2 * BLOCK_BYTES);
        let [old, new, newest] = [1, 2, 3].map(ConnId);
        let held = [(); 2].map(|()| budget.take(old, BLOCK_BYTES).unwrap());
        assert!(budget.take(newest, 2 * BLOCK_BYTES).is_none());
        assert!(budget.take(new, BLOCK_BYTES).is_none());
        let [one, other] = held;
        drop(one);
        assert!(budget.take(newest, 2 * BLOCK_BYTES).is_none(), "not enough yet");
        assert!(
            budget.take(old, BLOCK_BYTES).is_none(),
            "what is there is for who waits"
        );
        drop(other);
        assert_eq!((budget.first_with_room(), budget.waiting()), (Some(newest), 3));
        let held = budget.take(newest, 2 * BLOCK_BYTES).unwrap();
        assert!(budget.take(newest, BLOCK_BYTES).is_none());
        drop(held);
        for who in [new, old, newest] {
            assert_eq!(budget.first_with_room(), Some(who));
            assert!(budget.take(who, BLOCK_BYTES).is_some());
        }
        assert_eq!(budget.waiting(), 0);
    }
}
