//! The clock of virtual time, and the events that are scheduled on it.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::Nanos;

/// Events in the order of their times. Events of one time keep the order in which they were scheduled.
pub(super) struct Agenda<E> {
    pub(super) now: Nanos,
    /// Time, sequence number and slot of each event. Events are large, so the heap does not move them.
    order: BinaryHeap<Reverse<(Nanos, u64, usize)>>,
    slots: Vec<Option<E>>,
    free_slots: Vec<usize>,
    scheduled: u64,
}

impl<E> Agenda<E> {
    pub(super) fn new(now: Nanos) -> Agenda<E> {
        Agenda {
            now,
            order: BinaryHeap::new(),
            slots: Vec::new(),
            free_slots: Vec::new(),
            scheduled: 0,
        }
    }

    pub(super) fn schedule(&mut self, time: Nanos, event: E) {
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(event);
        self.scheduled += 1;
        self.order.push(Reverse((time, self.scheduled, slot)));
    }

    /// Returns the time of the first event, or `Nanos::MAX` if there is none.
    pub(super) fn next_time(&self) -> Nanos {
        self.order.peek().map_or(Nanos::MAX, |Reverse((time, ..))| *time)
    }

    /// Removes the first event. The caller sets the clock.
    pub(super) fn pop(&mut self) -> Option<E> {
        let Reverse((_, _, slot)) = self.order.pop()?;
        self.free_slots.push(slot);
        self.slots[slot].take()
    }
}
