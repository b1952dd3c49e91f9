//! The queued requests of one traffic class. Volumes take turns, and each turn allows the same total cost (surplus
//! round robin).
//!
//! A volume's weight scales the charge for its requests. A volume whose request uses up several turns at once skips
//! that many rounds.

use std::collections::{BTreeMap, VecDeque};

use cairn_proto::ids::VolumeId;

use super::Size;
use crate::host::limits::SPARE_REQUESTS_MAX;

/// A round-robin scheduler with one queue of `T` per volume. Its size is bounded by the connections' in-flight limits.
pub(super) struct RoundRobin<T> {
    /// Total request cost, scaled by the volume's weight, that a volume may dequeue in one round-robin turn.
    quantum: u64,
    queues: BTreeMap<VolumeId, Queue<T>>,
    /// The volumes with queued requests in turn order, each with the round number of its next turn.
    order: VecDeque<(u64, VolumeId)>,
    /// Number of the current round of the round-robin. Each volume gets at most one turn per round.
    round: u64,
    /// For each volume that used more than its round-robin quantum and whose queue is now empty: the round in which it
    /// may be served again. Without this record, a guest at queue depth 1 would escape the penalty, because its queue
    /// empties after every request.
    skipping: BTreeMap<VolumeId, u64>,
    /// Allocation of an emptied queue, kept for reuse. At low load a queue empties after every request.
    spare: VecDeque<(Size, T)>,
}

/// The queued requests of one volume. Never empty.
struct Queue<T> {
    items: VecDeque<(Size, T)>,
    /// Total scheduling cost (estimated device time, in blocks) of the queued requests.
    backlog: u64,
    /// Request cost, scaled by the volume's weight, that the volume has dequeued in its current round-robin turn.
    used: u64,
    /// Number of urgent requests among `items`.
    urgent: usize,
}

/// A request dequeued by the round-robin scheduler.
pub(super) struct DequeuedRequest<T> {
    pub(super) volume: VolumeId,
    pub(super) size: Size,
    /// Total scheduling cost (estimated device time, in blocks) of the volume's requests that are still queued.
    pub(super) backlog: u64,
    pub(super) item: T,
}

impl<T> RoundRobin<T> {
    pub(super) fn new(quantum: u64) -> RoundRobin<T> {
        RoundRobin {
            quantum,
            queues: BTreeMap::new(),
            order: VecDeque::new(),
            round: 0,
            skipping: BTreeMap::new(),
            spare: VecDeque::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.queues
            .values()
            .flat_map(|queue| &queue.items)
            .map(|(_, item)| item)
    }

    /// Returns the total cost of the queued requests.
    pub(super) fn backlog(&self) -> u64 {
        self.queues.values().map(|queue| queue.backlog).sum()
    }

    /// Returns the request at the front of the queue of `volume`.
    pub(super) fn first(&self, volume: VolumeId) -> Option<&T> {
        Some(&self.queues.get(&volume)?.items[0].1)
    }

    /// Clears the round-robin penalties (rounds to skip for exceeding the quantum) of volumes with empty queues, so
    /// that entries for detached volumes do not accumulate.
    pub(super) fn forget_skipping(&mut self) {
        self.skipping.clear();
    }

    pub(super) fn push(&mut self, volume: VolumeId, size: Size, item: T) {
        let queue = self.queues.entry(volume).or_insert_with(|| {
            let round = self.skipping.remove(&volume).unwrap_or(0).max(self.round + 1);
            insert_turn(&mut self.order, round, volume);
            Queue {
                items: std::mem::take(&mut self.spare),
                backlog: 0,
                used: 0,
                urgent: 0,
            }
        });
        queue.backlog += size.cost;
        queue.urgent += size.urgent;
        queue.items.push_back((size, item));
    }

    /// Dequeues the next request in round-robin order. A volume whose first request fails `may_go` is skipped, but
    /// keeps its turn. `may_go` also learns whether the volume's queue has an urgent request. `charge` scales a
    /// request's cost by its volume's weight.
    ///
    /// The round number advances only if `in_turn` is set, meaning that no volume is being held back by the queue depth
    /// limit. Otherwise a lightly loaded guest, which bypasses that limit, would use up the rounds that heavy guests
    /// must sit out.
    pub(super) fn next(
        &mut self,
        in_turn: bool,
        may_go: impl Fn(VolumeId, &T, bool) -> bool,
        charge: impl Fn(VolumeId, u64) -> u64,
    ) -> Option<DequeuedRequest<T>> {
        let at = self.order.iter().position(|(_, volume)| {
            let queue = &self.queues[volume];
            may_go(*volume, &queue.items[0].1, queue.urgent > 0)
        })?;
        if in_turn {
            self.round = self.round.max(self.order[at].0);
        }
        Some(self.pop(at, charge))
    }

    /// Dequeues the first request of `volume` regardless of the round-robin order, without counting it against the
    /// volume's turn.
    pub(super) fn next_of(&mut self, volume: VolumeId) -> Option<DequeuedRequest<T>> {
        let at = self.order.iter().position(|(_, other)| *other == volume)?;
        Some(self.pop(at, |_, _| 0))
    }

    #[inline]
    fn pop(&mut self, at: usize, charge: impl Fn(VolumeId, u64) -> u64) -> DequeuedRequest<T> {
        let (mut round, volume) = self.order[at];
        let queue = self.queues.get_mut(&volume).expect("a volume with a turn has a queue");
        let (size, item) = queue.items.pop_front().expect("a queue is never empty");
        queue.used += charge(volume, size.cost + size.excess_blocks);
        queue.backlog -= size.cost;
        queue.urgent -= size.urgent;
        let backlog = queue.backlog;
        let ends_turn = queue.used >= self.quantum;
        if ends_turn {
            // The excess counts for the next turn.
            (round, queue.used) = (self.round + queue.used / self.quantum, queue.used % self.quantum);
        }
        if queue.items.is_empty() {
            if queue.items.capacity() <= SPARE_REQUESTS_MAX {
                self.spare = std::mem::take(&mut queue.items);
            }
            self.queues.remove(&volume);
            self.order.remove(at);
            if round > self.round + 1 {
                self.skipping.insert(volume, round);
            }
        } else if ends_turn {
            self.order.remove(at);
            insert_turn(&mut self.order, round, volume);
        }
        DequeuedRequest {
            volume,
            size,
            backlog,
            item,
        }
    }

    /// Moves the requests that satisfy `matches`, of the volumes that satisfy `volumes`, to `taken`.
    pub(super) fn take(
        &mut self,
        volumes: impl Fn(VolumeId) -> bool,
        matches: impl Fn(&T) -> bool,
        taken: &mut Vec<T>,
    ) {
        for (_, queue) in self.queues.iter_mut().filter(|(volume, _)| volumes(**volume)) {
            for (size, item) in std::mem::take(&mut queue.items) {
                if matches(&item) {
                    queue.backlog -= size.cost;
                    queue.urgent -= size.urgent;
                    taken.push(item);
                } else {
                    queue.items.push_back((size, item));
                }
            }
        }
        self.queues.retain(|_, queue| !queue.items.is_empty());
        self.order.retain(|(_, volume)| self.queues.contains_key(volume));
    }
}

/// Inserts `volume` into `order` as the last turn of `round`.
#[inline]
fn insert_turn(order: &mut VecDeque<(u64, VolumeId)>, round: u64, volume: VolumeId) {
    match order.back() {
        Some((last, _)) if *last > round => order.insert(order.partition_point(|it| it.0 <= round), (round, volume)),
        _ => order.push_back((round, volume)),
    }
}
