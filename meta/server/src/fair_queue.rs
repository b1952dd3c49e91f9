//! Fair scheduling of callers' requests on the driver thread, weighted by the time that each caller's requests have
//! taken (start-time fair queueing).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A fair queue of pending requests of type `T`, with one FIFO for each caller `K`.
pub(crate) struct FairQueue<K, T> {
    /// Pending requests of each caller. A caller's empty queue is kept until its next turn comes up. Otherwise a caller
    /// that sends one slow request at a time would rejoin as new each time, and never be charged for the time that it
    /// used.
    queues: BTreeMap<K, VecDeque<T>>,
    /// Callers ordered by the virtual time of their next turn, then by arrival.
    order: BTreeMap<(Duration, u64), K>,
    clock: Duration,
    arrivals: u64,
    len: usize,
}

impl<K: Ord + Copy, T> FairQueue<K, T> {
    pub(crate) fn new() -> FairQueue<K, T> {
        FairQueue {
            queues: BTreeMap::new(),
            order: BTreeMap::new(),
            clock: Duration::ZERO,
            arrivals: 0,
            len: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn push(&mut self, caller: K, request: T) {
        if !self.queues.contains_key(&caller) {
            self.served(caller, Duration::ZERO);
        }
        self.queues.entry(caller).or_default().push_back(request);
        self.len += 1;
    }

    /// Removes and returns the next request with its caller. That caller gets no further turn until
    /// [`served`](Self::served) is called.
    pub(crate) fn pop(&mut self) -> Option<(K, T)> {
        loop {
            let ((start, _), caller) = self.order.pop_first()?;
            if let Some(request) = self.queues.get_mut(&caller).and_then(VecDeque::pop_front) {
                (self.clock, self.len) = (start, self.len - 1);
                return Some((caller, request));
            }
            self.queues.remove(&caller);
        }
    }

    /// Charges `caller` for a request that ran for `took`, and schedules its next turn.
    pub(crate) fn served(&mut self, caller: K, took: Duration) {
        self.arrivals += 1;
        self.order.insert((self.clock + took, self.arrivals), caller);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_get_equal_time_regardless_of_arrival_order() {
        let mut turns = FairQueue::new();
        let mut order = String::new();
        (0..4).for_each(|_| turns.push('S', 3));
        (0..6).for_each(|_| turns.push('q', 1));
        while let Some((caller, ms)) = turns.pop() {
            order.push(caller);
            turns.served(caller, Duration::from_millis(ms));
        }
        assert_eq!(order, "SqqqSqqqSS");
        assert_eq!((turns.len(), turns.queues.len()), (0, 0));
    }
}
