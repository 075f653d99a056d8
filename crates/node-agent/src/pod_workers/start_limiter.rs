//! The bound on concurrent sandbox and container starts.
//!
//! Each start runs a shim, the OCI runtime or CNI plugins outside the pod's cgroup. A hundred at once
//! take the CPU from the node agent and from a control plane on the same host.

use std::num::NonZeroUsize;
use std::time::Duration;

use tokio::sync::Semaphore;

/// A start that takes longer no longer counts, so that a hung runtime handler or CNI plugin cannot
/// block all other pods.
const MAX_SLOT_TIME: Duration = Duration::from_secs(15);

/// The default number of slots for each CPU. A start spends part of its time waiting for the kernel.
const SLOTS_PER_CPU: usize = 2;

/// Runs a limited number of runtime calls at once, in the order in which they arrive.
#[derive(Debug)]
pub(crate) struct StartLimiter {
    slots: Semaphore,
    max_slot_time: Duration,
}

impl StartLimiter {
    /// Creates a limiter with `slots` slots, or a number that suits the host if that is 0.
    pub(crate) fn new(slots: usize) -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let slots = if slots == 0 { cpus * SLOTS_PER_CPU } else { slots };
        Self { slots: Semaphore::new(slots), max_slot_time: MAX_SLOT_TIME }
    }

    /// Waits for a slot, and then runs `start`.
    pub(crate) async fn run<T>(&self, start: impl Future<Output = T>) -> T {
        // The semaphore is never closed.
        let slot = self.slots.acquire().await;
        let mut start = std::pin::pin!(start);

        if let Ok(result) = tokio::time::timeout(self.max_slot_time, &mut start).await {
            return result;
        }

        drop(slot);
        start.await
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn starts_wait_for_a_free_slot() {
        let limiter = StartLimiter::new(2);
        let running = Cell::new(0);
        let start = || async {
            let concurrent = running.replace(running.get() + 1) + 1;
            tokio::time::sleep(Duration::from_millis(5)).await;
            running.set(running.get() - 1);
            concurrent
        };

        let counts = futures::future::join_all((0..8).map(|_| limiter.run(start()))).await;
        assert_eq!(counts.into_iter().max(), Some(2));
    }

    #[tokio::test]
    async fn hung_start_gives_up_its_slot() {
        let limiter =
            StartLimiter { max_slot_time: Duration::from_millis(10), ..StartLimiter::new(1) };

        tokio::select! {
            biased;
            () = limiter.run(std::future::pending()) => panic!("the hung start was abandoned"),
            () = limiter.run(async {}) => {}
            () = tokio::time::sleep(Duration::from_secs(10)) => panic!("the next start is blocked"),
        }
    }
}
