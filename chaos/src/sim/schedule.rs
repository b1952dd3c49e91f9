//! The simulator's event queue and virtual clock. Events are ordered by time, then by insertion order.

use std::collections::BinaryHeap;

use cairn_proto::time::Time;

struct Entry<E> {
    at: Time,
    order: u64,
    /// Boxed, because events are large and the heap moves an entry many times.
    event: Box<E>,
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.order) == (other.at, other.order)
    }
}

impl<E> Eq for Entry<E> {}

impl<E> PartialOrd for Entry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for Entry<E> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        // The order is reversed, because the heap returns its greatest entry and the earliest is needed.
        (other.at, other.order).cmp(&(self.at, self.order))
    }
}

/// Queue of future events. Virtual time jumps from one event to the next.
pub struct Schedule<E> {
    now: Time,
    order: u64,
    heap: BinaryHeap<Entry<E>>,
}

impl<E> Default for Schedule<E> {
    fn default() -> Self {
        Schedule {
            now: Time::ZERO,
            order: 0,
            heap: BinaryHeap::new(),
        }
    }
}

impl<E> Schedule<E> {
    /// Returns the current virtual time.
    pub fn now(&self) -> Time {
        self.now
    }

    /// Lets `event` happen at `at`, or now if that has passed.
    pub fn at(&mut self, at: Time, event: E) {
        self.order += 1;
        self.heap.push(Entry {
            at: at.max(self.now),
            order: self.order,
            event: Box::new(event),
        });
    }

    /// Removes and returns the next event, and advances the time to it.
    pub fn next_event(&mut self) -> Option<E> {
        let entry = self.heap.pop()?;
        assert!(entry.at >= self.now, "time went back");
        self.now = entry.at;
        Some(*entry.event)
    }

    /// Advances the time to `at`, unless an event is due earlier.
    pub fn advance_to(&mut self, at: Time) {
        if self.next_at().is_none_or(|next| next >= at) {
            self.now = self.now.max(at);
        }
    }

    /// Returns the time of the next event.
    pub fn next_at(&self) -> Option<Time> {
        self.heap.peek().map(|entry| entry.at)
    }

    /// Returns the number of scheduled events.
    pub fn len(&self) -> usize {
        self.heap.len()
    }

    /// Whether no event is scheduled.
    pub fn is_empty(&self) -> bool {
        self.heap.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_fire_in_time_then_insertion_order() {
        let mut schedule = Schedule::default();
        let ms = |ms: u64| Time::from_nanos(ms * 1_000_000);
        schedule.at(ms(2), "b");
        schedule.at(ms(1), "a");
        schedule.at(ms(2), "c");
        let mut seen = Vec::new();
        while let Some(event) = schedule.next_event() {
            seen.push((schedule.now(), event));
        }
        assert_eq!(seen, [(ms(1), "a"), (ms(2), "b"), (ms(2), "c")]);
        schedule.at(ms(1), "late");
        assert_eq!(schedule.next_event(), Some("late"));
        assert_eq!(schedule.now(), ms(2), "time never goes back");
    }
}
