//! The restart backoff for crashing containers (`CrashLoopBackOff`).

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use well_known::annotations::RESTART;

const INITIAL_DELAY: SignedDuration = SignedDuration::from_secs(10);
const DOCKER_INITIAL_DELAY: SignedDuration = SignedDuration::from_millis(100);
const MAX_DELAY_SECONDS: i64 = 300;

/// The backoff resets after a container has run for this long.
const RESET_AFTER_SECONDS: i64 = 600;

/// Returns whether `remaining` is a valid time to wait. A value above the maximum backoff means
/// that the clock was set back.
#[must_use]
pub fn is_valid_wait(remaining: &SignedDuration) -> bool {
    remaining.is_positive() && remaining.as_secs() <= MAX_DELAY_SECONDS
}

/// The crash loop backoff of one container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrashLoopBackoff {
    initial_delay: SignedDuration,
    max_delay: SignedDuration,
    delay: SignedDuration,
    updated: Option<Timestamp>,
}

impl Default for CrashLoopBackoff {
    fn default() -> Self {
        Self {
            initial_delay: INITIAL_DELAY,
            max_delay: SignedDuration::from_secs(MAX_DELAY_SECONDS),
            delay: SignedDuration::ZERO,
            updated: None,
        }
    }
}

impl CrashLoopBackoff {
    /// Returns the backoff for a container of `pod`. With Docker's restart policy, the first retries
    /// are as fast as Docker's.
    #[must_use]
    pub fn for_pod(pod: &Pod, max_delay: Option<SignedDuration>) -> Self {
        let default = Self::default();
        let initial_delay =
            if RESTART.get(&pod.metadata).is_some() { DOCKER_INITIAL_DELAY } else { INITIAL_DELAY };
        Self { initial_delay, max_delay: max_delay.unwrap_or(default.max_delay), ..default }
    }

    /// Returns whether the last restart was so long before `at` that the delay starts over.
    fn has_expired(&self, at: Timestamp) -> bool {
        let since = self.updated.map(|updated| at.duration_since(updated).as_secs());
        since.is_none_or(|s| s > RESET_AFTER_SECONDS)
    }

    /// Returns how long a container that exited at `finished` must still wait, or `None` if it may
    /// restart now.
    #[must_use]
    pub fn remaining(&self, finished: Timestamp, now: Timestamp) -> Option<SignedDuration> {
        if self.has_expired(finished) {
            return None;
        }

        let remaining = self.delay - now.duration_since(finished);
        Some(remaining).filter(is_valid_wait)
    }

    /// Records that a container that exited at `finished` is being restarted, and doubles the
    /// delay.
    pub fn record_restart(&mut self, finished: Timestamp, now: Timestamp) {
        let delay = if self.has_expired(finished) { self.initial_delay } else { self.delay * 2 };
        self.delay = delay.min(self.max_delay);
        self.updated = Some(now);
    }

    /// Formats the current delay like a Go duration: `10s`, `1m20s` or `5m0s`.
    #[must_use]
    pub fn format_delay(&self) -> String {
        if self.delay.as_secs() == 0 {
            return format!("{}ms", self.delay.as_millis());
        }

        let minutes = self.delay.as_secs() / 60;
        let seconds = self.delay.as_secs() % 60;
        if minutes > 0 { format!("{minutes}m{seconds}s") } else { format!("{seconds}s") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_000_000 + second).unwrap()
    }

    #[test]
    fn first_restart_is_immediate_then_delay_doubles() {
        let mut backoff = CrashLoopBackoff::default();
        assert_eq!(backoff.remaining(at(0), at(0)), None);
        backoff.record_restart(at(0), at(0));
        assert_eq!(backoff.remaining(at(1), at(1)).map(|d| d.as_secs()), Some(10));

        let mut waits = Vec::new();
        for i in 0..7 {
            backoff.record_restart(at(i * 10), at(i * 10));
            waits.push(backoff.format_delay());
        }

        assert_eq!(waits, ["20s", "40s", "1m20s", "2m40s", "5m0s", "5m0s", "5m0s"]);
    }

    #[test]
    fn backoff_resets_after_ten_minutes() {
        let mut backoff = CrashLoopBackoff::default();
        backoff.record_restart(at(0), at(0));
        backoff.record_restart(at(10), at(20));
        assert!(backoff.remaining(at(30), at(30)).is_some());
        assert_eq!(backoff.remaining(at(700), at(700)), None);
        backoff.record_restart(at(700), at(700));
        assert_eq!(backoff.format_delay(), "10s");
    }

    #[test]
    fn configured_maximum_also_limits_the_first_delay() {
        let delays = |max_seconds: i64| {
            let mut backoff = CrashLoopBackoff::for_pod(
                &Pod::default(),
                Some(SignedDuration::from_secs(max_seconds)),
            );
            [(); 3].map(|()| {
                backoff.record_restart(Timestamp::UNIX_EPOCH, Timestamp::UNIX_EPOCH);
                backoff.format_delay()
            })
        };
        assert_eq!(delays(30), ["10s", "20s", "30s"]);
        assert_eq!(delays(2), ["2s", "2s", "2s"]);
    }
}
