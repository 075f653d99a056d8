//! Decides when the results of scheduling cycles are written to the API server.
//!
//! The pods of one namespace are written in batches, which grow while the previous one is running.
//! Each namespace has its own batches, so a webhook that delays one does not delay the others.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

/// Maximum number of pods in a batch.
const MAX_BATCH_PODS: usize = 500;

/// After this long, a batch no longer holds back the next one of its namespace.
pub(crate) const SLOW_BATCH: Duration = Duration::from_millis(100);

/// Maximum number of running batches. The second half is kept for the first batch of a namespace.
const MAX_RUNNING_BATCHES: usize = 256;

/// A namespace that has this many batches or pods running starts no further batch. They hold seats
/// in the API server, which the scheduler also needs for other namespaces.
const MAX_NAMESPACE_BATCHES: usize = 16;
const MAX_NAMESPACE_PODS: usize = 100;

/// Pods of one namespace that are written together.
pub(crate) struct Batch<T> {
    pub(crate) namespace: String,
    pub(crate) pods: Vec<T>,
}

/// The running batches of one namespace.
#[derive(Default)]
struct Running {
    batches: usize,
    pods: usize,
    last_started: Duration,
}

/// The batches that wait or run. Times are readings of the monotonic clock.
pub(crate) struct BindingQueue<T> {
    waiting: VecDeque<Batch<T>>,
    running: HashMap<String, Running>,
    running_batches: usize,
}

impl<T> BindingQueue<T> {
    pub(crate) fn new() -> Self {
        Self { waiting: VecDeque::new(), running: HashMap::new(), running_batches: 0 }
    }

    /// Adds a pod to the last waiting batch of its namespace, or to a new one.
    pub(crate) fn push(&mut self, namespace: &str, pod: T) {
        let last = self.waiting.iter_mut().rfind(|batch| batch.namespace == namespace);
        match last.filter(|batch| batch.pods.len() < MAX_BATCH_PODS) {
            Some(batch) => batch.pods.push(pod),
            None => self.waiting.push_back(Batch { namespace: namespace.into(), pods: vec![pod] }),
        }
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the oldest batch that may start. Report its end to [`Self::finish`].
    pub(crate) fn pop(&mut self, now: Duration) -> Option<Batch<T>> {
        let may_start = |batch: &Batch<T>| match self.running.get(&batch.namespace) {
            None => self.running_batches < MAX_RUNNING_BATCHES,
            Some(running) => {
                now >= running.last_started + SLOW_BATCH
                    && running.batches < MAX_NAMESPACE_BATCHES
                    && running.pods < MAX_NAMESPACE_PODS
                    && self.running_batches < MAX_RUNNING_BATCHES / 2
            }
        };
        let index = self.waiting.iter().position(may_start)?;
        let batch = self.waiting.remove(index)?;

        let running = self.running.entry(batch.namespace.clone()).or_default();
        running.batches += 1;
        running.pods += batch.pods.len();
        running.last_started = now;
        self.running_batches += 1;
        Some(batch)
    }

    /// Records the end of a batch that had this many `pods`.
    pub(crate) fn finish(&mut self, namespace: &str, pods: usize) {
        let Some(running) = self.running.get_mut(namespace) else { return };
        running.batches -= 1;
        running.pods -= pods;
        self.running_batches -= 1;

        if running.batches == 0 {
            self.running.remove(namespace);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_namespace_is_bounded_and_delays_no_other() {
        let mut queue = BindingQueue::new();
        let mut now = Duration::ZERO;
        let mut started = 0;
        for pod in 0..1000 {
            queue.push("slow", pod);
            now += SLOW_BATCH;
            started += usize::from(queue.pop(now).is_some());
        }
        assert_eq!(started, MAX_NAMESPACE_BATCHES);

        queue.push("other", 1);
        assert_eq!(queue.pop(now).unwrap().pods, [1]);

        // Pods that arrive meanwhile share the next batch.
        queue.push("other", 2);
        queue.push("other", 3);
        assert!(queue.pop(now).is_none());
        queue.finish("other", 1);
        assert_eq!(queue.pop(now).unwrap().pods, [2, 3]);
    }
}
