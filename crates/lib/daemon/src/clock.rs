//! An injectable clock, plus jitter and exponential backoff. Upstream: `k8s.io/utils/clock`.
#![allow(clippy::disallowed_methods)] // This is the only module that may read the system clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use parking_lot::Mutex;

/// A source of time, cheap to clone.
#[derive(Clone, Debug)]
pub struct Clock(Source);

#[derive(Clone, Debug)]
enum Source {
    System { start: Instant },
    Manual(Arc<Mutex<(Timestamp, Duration)>>),
}

impl Clock {
    /// Returns a clock that reads the system time.
    #[must_use]
    pub fn system() -> Self {
        Self(Source::System { start: Instant::now() })
    }

    /// Returns a fake clock that stays at `now` until it is advanced.
    #[must_use]
    pub fn manual(now: Timestamp) -> Self {
        Self(Source::Manual(Arc::new(Mutex::new((now, Duration::ZERO)))))
    }

    /// Returns the wall-clock time.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        match &self.0 {
            Source::System { .. } => Timestamp::now(),
            Source::Manual(state) => state.lock().0,
        }
    }

    /// Returns the monotonic time since this clock was created.
    #[must_use]
    pub fn monotonic(&self) -> Duration {
        match &self.0 {
            Source::System { start } => start.elapsed(),
            Source::Manual(state) => state.lock().1,
        }
    }

    /// Sets the wall-clock time of a manual clock, as NTP or an operator would.
    pub fn set(&self, now: Timestamp) {
        if let Source::Manual(state) = &self.0 {
            state.lock().0 = now;
        }
    }

    /// Advances a manual clock. Has no effect on the system clock.
    pub fn advance(&self, duration: Duration) {
        if let Source::Manual(state) = &self.0 {
            let mut state = state.lock();
            let later = jiff::SignedDuration::try_from(duration)
                .ok()
                .and_then(|d| state.0.checked_add(d).ok());

            if let Some(later) = later {
                state.0 = later;
            }

            state.1 += duration;
        }
    }
}

/// Returns whether a clock that shows `time` may have been set. A host without a real-time clock
/// boots in 1970, and this code did not exist before 2026.
#[must_use]
pub fn is_plausible(time: Timestamp) -> bool {
    const START_OF_2026: i64 = 1_767_225_600;
    time.as_second() >= START_OF_2026
}

/// Randomizes a duration by up to 25% in either direction, so that clients do not retry in
/// lockstep.
#[must_use]
pub fn jitter(base: Duration) -> Duration {
    base.mul_f64(rand::random_range(0.75..1.25))
}

/// Exponential backoff with jitter. Call `reset` after a success.
#[derive(Debug, Clone)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    next: Duration,
    factor: f64,
}

impl Backoff {
    /// Creates a backoff that doubles from `initial` up to `max`, before jitter.
    #[must_use]
    pub fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max, next: initial, factor: 2.0 }
    }

    /// Multiplies the delay by `factor` after each attempt, instead of doubling it.
    #[must_use]
    pub fn with_factor(self, factor: f64) -> Self {
        Self { factor, ..self }
    }

    /// Returns the delay before the next attempt and increases the following one.
    pub fn delay(&mut self) -> Duration {
        let current = self.next;
        self.next = self.next.mul_f64(self.factor).min(self.max);
        jitter(current)
    }

    /// Resets the delay to its initial value.
    pub fn reset(&mut self) {
        self.next = self.initial;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_clock_moves_only_when_advanced() {
        let clock = Clock::manual(Timestamp::UNIX_EPOCH);
        clock.advance(Duration::from_secs(90));
        assert_eq!(clock.now().as_second(), 90);
        assert_eq!(clock.monotonic(), Duration::from_secs(90));
    }

    #[test]
    fn backoff_doubles_up_to_its_bound() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(4));
        let waits: Vec<f64> = (0..5).map(|_| backoff.delay().as_secs_f64()).collect();
        assert!(waits[0] < 1.3 && waits[1] > 1.4 && waits[4] <= 5.0, "{waits:?}");
    }
}
