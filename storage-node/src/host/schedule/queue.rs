//! The waiting requests of one class. Volumes take turns, and each turn passes the same cost (surplus round robin).

use std::collections::{BTreeMap, VecDeque};

use cairn_proto::ids::VolumeId;

use super::Size;
use crate::host::limits::SPARE_REQUESTS_MAX;

/// A queue of `T` for each volume. Bounded by what connections may have in flight.
pub(super) struct Turns<T> {
    /// The cost that one turn passes. No request costs more.
    quantum: u64,
    queues: BTreeMap<VolumeId, Queue<T>>,
    /// The volumes that have a queue, in the order of their turns.
    order: VecDeque<VolumeId>,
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

    pub(super) fn push(&mut self, volume: VolumeId, size: Size, item: T) {
        let queue = self.queues.entry(volume).or_insert_with(|| {
            self.order.push_back(volume);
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
    pub(super) fn next(&mut self, may_go: impl Fn(VolumeId, &T) -> bool) -> Option<Next<T>> {
        let at = self
            .order
            .iter()
            .position(|volume| may_go(*volume, &self.queues[volume].items[0].1))?;
        let volume = self.order[at];
        let queue = self.queues.get_mut(&volume).expect("a volume with a turn has a queue");
        let (size, item) = queue.items.pop_front().expect("a queue is never empty");
        queue.used += size.cost;
        queue.backlog -= size.cost;
        let backlog = queue.backlog;
        if queue.items.is_empty() {
            if queue.items.capacity() <= SPARE_REQUESTS_MAX {
                self.spare = std::mem::take(&mut queue.items);
            }
            self.queues.remove(&volume);
            self.order.remove(at);
        } else if queue.used >= self.quantum {
            // The excess counts for the next turn.
            queue.used -= self.quantum;
            self.order.remove(at);
            self.order.push_back(volume);
        }
        Some(Next {
            volume,
            size,
            backlog,
            item,
        })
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
        self.order.retain(|volume| self.queues.contains_key(volume));
    }
}
