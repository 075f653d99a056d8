//! The event queue and virtual clock of a discrete-event simulation.

use std::collections::BTreeMap;
use std::time::Duration;

/// Pending events, ordered by time and then by insertion.
#[derive(Debug)]
pub struct EventQueue<E> {
    now: Duration,
    sequence: u64,
    events: BTreeMap<(Duration, u64), E>,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        Self { now: Duration::ZERO, sequence: 0, events: BTreeMap::new() }
    }
}

impl<E> EventQueue<E> {
    /// Returns the current simulated time.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.now
    }

    /// Schedules an event after `delay`.
    pub fn schedule_after(&mut self, delay: Duration, event: E) {
        self.sequence += 1;
        self.events.insert((self.now + delay, self.sequence), event);
    }

    /// Advances the clock to the next event and returns it.
    pub fn next_event(&mut self) -> Option<E> {
        let ((at, _), event) = self.events.pop_first()?;
        self.now = at;
        Some(event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_insertion() {
        let mut queue = EventQueue::default();
        for (delay, event) in [(5, 'c'), (1, 'a'), (5, 'd'), (1, 'b')] {
            queue.schedule_after(Duration::from_millis(delay), event);
        }

        let order: String = std::iter::from_fn(|| queue.next_event()).collect();
        assert_eq!(order, "abcd");
        assert_eq!(queue.now(), Duration::from_millis(5));
    }
}
