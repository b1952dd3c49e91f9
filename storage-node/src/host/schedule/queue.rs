//! The waiting requests of one class. Volumes take turns, and each turn passes the same cost (surplus round robin).
//!
//! A weight changes what a request is charged. A volume that has used several turns at once sits out as many rounds.

use std::collections::{BTreeMap, VecDeque};

use cairn_proto::ids::VolumeId;

use super::Size;
use crate::host::limits::SPARE_REQUESTS_MAX;

/// A queue of `T` for each volume. Bounded by what connections may have in flight.
pub(super) struct Turns<T> {
    /// The charge that one turn passes.
    quantum: u64,
    queues: BTreeMap<VolumeId, Queue<T>>,
    /// The volumes that have a queue, in the order of their turns, and the rounds of these.
    order: VecDeque<(u64, VolumeId)>,
    /// The round whose turns are taken now.
    round: u64,
    /// The next rounds of volumes that sit out and have no queue. A guest at depth 1 would otherwise never sit out.
    resting: BTreeMap<VolumeId, u64>,
    /// Memory of a queue that ran empty, for the next one: with few requests in flight that is each time.
    spare: VecDeque<(Size, T)>,
}

/// Never empty.
struct Queue<T> {
    items: VecDeque<(Size, T)>,
    /// The cost of all items.
    backlog: u64,
    /// What it has used of its turn.
    used: u64,
}

/// The request whose turn has come.
pub(super) struct Next<T> {
    pub(super) volume: VolumeId,
    pub(super) size: Size,
    /// The cost of the volume's requests that still wait.
    pub(super) backlog: u64,
    pub(super) item: T,
}

impl<T> Turns<T> {
    pub(super) fn new(quantum: u64) -> Turns<T> {
        Turns {
            quantum,
            queues: BTreeMap::new(),
            order: VecDeque::new(),
            round: 0,
            resting: BTreeMap::new(),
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

    /// The first request of a volume.
    pub(super) fn first(&self, volume: VolumeId) -> Option<&T> {
        Some(&self.queues.get(&volume)?.items[0].1)
    }

    /// Bounds the memory for volumes that have gone.
    pub(super) fn forget_resting(&mut self) {
        self.resting.clear();
    }

    pub(super) fn push(&mut self, volume: VolumeId, size: Size, item: T) {
        let queue = self.queues.entry(volume).or_insert_with(|| {
            let round = self.resting.remove(&volume).unwrap_or(0).max(self.round + 1);
            line_up(&mut self.order, round, volume);
            Queue {
                items: std::mem::take(&mut self.spare),
                backlog: 0,
                used: 0,
            }
        });
        queue.backlog += size.cost;
        queue.items.push_back((size, item));
    }

    /// Takes the next request. A volume whose first request may not go is passed over, and keeps its turn.
    ///
    /// The round goes on only `in_turn`. Otherwise a quiet guest that passes the loud ones would end their pauses.
    pub(super) fn next(
        &mut self,
        in_turn: bool,
        may_go: impl Fn(VolumeId, &T) -> bool,
        charge: impl Fn(VolumeId, u64) -> u64,
    ) -> Option<Next<T>> {
        let at = self
            .order
            .iter()
            .position(|(_, volume)| may_go(*volume, &self.queues[volume].items[0].1))?;
        if in_turn {
            self.round = self.round.max(self.order[at].0);
        }
        Some(self.pop(at, charge))
    }

    /// Takes the first request of a volume, and charges nothing.
    pub(super) fn next_of(&mut self, volume: VolumeId) -> Option<Next<T>> {
        let at = self.order.iter().position(|(_, other)| *other == volume)?;
        Some(self.pop(at, |_, _| 0))
    }

    #[inline]
    fn pop(&mut self, at: usize, charge: impl Fn(VolumeId, u64) -> u64) -> Next<T> {
        let (mut round, volume) = self.order[at];
        let queue = self.queues.get_mut(&volume).expect("a volume with a turn has a queue");
        let (size, item) = queue.items.pop_front().expect("a queue is never empty");
        queue.used += charge(volume, size.cost);
        queue.backlog -= size.cost;
        let (backlog, ends_turn) = (queue.backlog, queue.used >= self.quantum);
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
                self.resting.insert(volume, round);
            }
        } else if ends_turn {
            self.order.remove(at);
            line_up(&mut self.order, round, volume);
        }
        Next {
            volume,
            size,
            backlog,
            item,
        }
    }

    /// Moves the requests that match, of the volumes that match, to `taken`.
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

/// Gives a volume the last turn of a round.
#[inline]
fn line_up(order: &mut VecDeque<(u64, VolumeId)>, round: u64, volume: VolumeId) {
    match order.back() {
        Some((last, _)) if *last > round => order.insert(order.partition_point(|it| it.0 <= round), (round, volume)),
        _ => order.push_back((round, volume)),
    }
}
