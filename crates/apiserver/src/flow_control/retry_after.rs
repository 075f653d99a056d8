//! Chooses the `Retry-After` of a priority level's rejections. It doubles while clients keep being
//! rejected, and halves when they are not.
//!
//! Upstream: `DroppedRequestsTracker` in `k8s.io/apiserver/pkg/util/flowcontrol`.

use std::time::Duration;

const MAX_SECONDS: u32 = 32;

/// Above this many rejections per second, the delay is too short.
const HIGH_REJECTIONS_PER_SECOND: u32 = 3;

/// Counts rejections in windows that are as long as the current delay.
#[derive(Debug, Default)]
pub(super) struct RetryAfter {
    /// The delay is two to this power, in seconds.
    exponent: u32,
    window_start: Duration,
    rejections: u32,
}

impl RetryAfter {
    /// Records a rejection, and returns its delay in seconds.
    pub(super) fn record_rejection(&mut self, now: Duration) -> u32 {
        let seconds = 1 << self.exponent;
        let windows = now.saturating_sub(self.window_start).as_secs() / u64::from(seconds);

        if windows > 0 {
            if windows == 1 && self.rejections >= HIGH_REJECTIONS_PER_SECOND * seconds {
                self.exponent = (self.exponent + 1).min(MAX_SECONDS.ilog2());
            } else if windows > 1 || self.rejections < seconds {
                let halvings = u32::try_from(windows).unwrap_or(u32::MAX);
                self.exponent = self.exponent.saturating_sub(halvings);
            }

            self.window_start = now;
            self.rejections = 0;
        }

        self.rejections = self.rejections.saturating_add(1);
        1 << self.exponent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_under_sustained_overload_and_resets_afterwards() {
        let mut retry_after = RetryAfter::default();
        let mut delays: Vec<u32> = (0..1000)
            .map(|tenth| retry_after.record_rejection(Duration::from_millis(100 * tenth)))
            .collect();
        delays.dedup();

        assert_eq!(delays, [1, 2, 4, 8, 16, 32]);
        assert_eq!(retry_after.record_rejection(Duration::from_secs(400)), 1);
    }
}
