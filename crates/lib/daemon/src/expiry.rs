//! Decides when the wall clock may be used to delete something for its age.
//!
//! A clock can be wrong for a while, most often after a boot. It is trusted only once it has kept
//! pace with the monotonic clock for a long time.

use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;

use crate::Clock;

/// How long nothing expires after the start of a process.
const DOUBT_AFTER_START: Duration = Duration::from_hours(1);

/// The same after a step. What was stamped before it has the wrong age, and gets this long to live.
const DOUBT_AFTER_STEP: Duration = Duration::from_hours(24);

/// A smaller difference between the two clocks, from one reading to the next, is no step.
const MIN_STEP: Duration = Duration::from_mins(5);

/// A clock for age limits. Keep it for the life of the process, and ask it regularly.
#[derive(Debug)]
pub struct ExpiryClock {
    clock: Clock,
    last: Mutex<Reading>,
}

#[derive(Debug)]
struct Reading {
    wall: Timestamp,
    monotonic: Duration,
    /// When the last step was noticed, in monotonic time.
    stepped_at: Option<Duration>,
}

impl ExpiryClock {
    /// Starts to watch `clock`.
    #[must_use]
    pub fn new(clock: Clock) -> Self {
        let last = Reading { wall: clock.now(), monotonic: clock.monotonic(), stepped_at: None };
        Self { clock, last: Mutex::new(last) }
    }

    /// Returns the time until which things are `max_age` old, or `None` while the clock is in doubt.
    #[must_use]
    pub fn cutoff(&self, max_age: Duration) -> Option<Timestamp> {
        let mut last = self.last.lock();
        let wall = self.clock.now();
        let monotonic = self.clock.monotonic();

        let expected = last.wall.checked_add(monotonic.saturating_sub(last.monotonic)).ok()?;
        let has_stepped = wall.duration_since(expected).unsigned_abs() >= MIN_STEP;
        let stepped_at = if has_stepped { Some(monotonic) } else { last.stepped_at };
        *last = Reading { wall, monotonic, stepped_at };

        let trusted_from = match stepped_at {
            Some(time) => time + DOUBT_AFTER_STEP.min(max_age),
            None => DOUBT_AFTER_START.min(max_age),
        };
        if monotonic < trusted_from { None } else { wall.checked_sub(max_age).ok() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK: Duration = Duration::from_hours(7 * 24);

    #[test]
    fn nothing_expires_soon_after_a_start_or_a_step_in_either_direction() {
        let start: Timestamp = "2027-01-01T00:00:00Z".parse().unwrap();
        let clock = Clock::manual(start);
        let expiry = ExpiryClock::new(clock.clone());
        assert_eq!(expiry.cutoff(WEEK), None);
        assert_eq!(expiry.cutoff(Duration::ZERO), Some(start));

        clock.advance(DOUBT_AFTER_START);
        assert_eq!(expiry.cutoff(WEEK), Some(clock.now() - WEEK));

        for wrong in [start + WEEK * 9, Timestamp::UNIX_EPOCH] {
            clock.set(wrong);
            assert_eq!(expiry.cutoff(WEEK), None);
            clock.advance(DOUBT_AFTER_STEP / 2);
            assert_eq!(expiry.cutoff(WEEK), None);
        }
        clock.advance(DOUBT_AFTER_STEP / 2);
        assert_eq!(expiry.cutoff(WEEK), Some(clock.now() - WEEK));
    }
}
