//! The event queue, ordered by time and then by insertion.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

/// The maximum number of events queued at once.
const MAX_EVENTS: usize = 4_000_000;

pub struct Queue<E> {
    heap: BinaryHeap<Entry<E>>,
    sequence: u64,
    refused: u64,
}

struct Entry<E> {
    at_ns: u64,
    sequence: u64,
    /// Boxed because the heap moves its entries often.
    event: Box<E>,
}

impl<E> Default for Queue<E> {
    fn default() -> Self {
        Self { heap: BinaryHeap::new(), sequence: 0, refused: 0 }
    }
}

impl<E> Queue<E> {
    pub fn push(&mut self, at_ns: u64, event: E) {
        if self.heap.len() >= MAX_EVENTS {
            self.refused += 1;
            return;
        }
        self.sequence += 1;
        self.heap.push(Entry { at_ns, sequence: self.sequence, event: Box::new(event) });
    }

    /// The time of the next event.
    pub fn next_ns(&self) -> Option<u64> {
        self.heap.peek().map(|entry| entry.at_ns)
    }

    /// Pops the next event, with its time, if it is due by `end_ns`.
    pub fn pop(&mut self, end_ns: u64) -> Option<(u64, E)> {
        if self.next_ns()? > end_ns {
            return None;
        }
        self.heap.pop().map(|entry| (entry.at_ns, *entry.event))
    }

    /// The number of events dropped because the queue was full.
    pub fn refused(&self) -> u64 {
        self.refused
    }
}

impl<E> Ord for Entry<E> {
    /// Reversed, so that the max-heap yields the earliest event first.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at_ns, other.sequence).cmp(&(self.at_ns, self.sequence))
    }
}

impl<E> PartialOrd for Entry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<E> Eq for Entry<E> {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_pop_by_time_then_in_insertion_order() {
        let mut queue = Queue::default();
        for (at, name) in [(5, "c"), (1, "a"), (5, "d"), (3, "b")] {
            queue.push(at, name);
        }
        let order: Vec<_> = std::iter::from_fn(|| queue.pop(5)).collect();
        assert_eq!(order, [(1, "a"), (3, "b"), (5, "c"), (5, "d")]);
        queue.push(9, "later");
        assert_eq!(queue.pop(8), None);
    }
}
