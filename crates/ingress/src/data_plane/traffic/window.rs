//! Decides from a route's recent requests whether it is failing, at any rate of requests.

use std::collections::{BTreeMap, VecDeque};

use jiff::{SignedDuration, Timestamp};
use kinds::route_traffic::{FailureKind, PERIOD_SECONDS, RouteFailure, RouteTraffic};

/// For how long a failure stands if no further request comes.
const RETENTION: SignedDuration = SignedDuration::from_mins(15);

/// The most samples with requests that are kept. They cover [`PERIOD_SECONDS`].
const MAX_SAMPLES: usize = 64;

/// The verdict rests on the last samples that had requests.
const JUDGED_SAMPLES: usize = 6;
const MIN_FAILURES: u64 = 3;

/// The numbers of failed requests, by kind and status.
pub(super) type Failures = BTreeMap<(FailureKind, u16), u32>;

/// The requests of one interval.
pub(super) struct Sample {
    pub(super) time: Timestamp,
    pub(super) requests: u32,
    pub(super) latency_micros: u64,
    pub(super) failures: Failures,
}

impl Sample {
    fn failed(&self, kind: FailureKind) -> u64 {
        self.failures
            .iter()
            .filter(|((other, _), _)| *other == kind)
            .map(|(_, count)| u64::from(*count))
            .sum()
    }
}

/// The share of requests that must fail. Working sites have long polls, logins and denied requests.
fn threshold_percent(kind: FailureKind) -> u64 {
    match kind {
        FailureKind::ServerError => 10,
        FailureKind::Timeout => 30,
        FailureKind::RedirectLoop => 75,
        FailureKind::Rejected => 90,
    }
}

/// Newest first.
#[derive(Default)]
pub(super) struct Window(VecDeque<Sample>);

impl Window {
    pub(super) fn push(&mut self, sample: Sample) {
        self.0.retain(|old| sample.time.duration_since(old.time).abs() < RETENTION);
        if sample.requests > 0 {
            self.0.push_front(sample);
            self.0.truncate(MAX_SAMPLES);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `None` if there is nothing to report. The result names no route.
    pub(super) fn summary(&self, now: Timestamp) -> Option<RouteTraffic> {
        use FailureKind::{RedirectLoop, Rejected, ServerError, Timeout};

        let period = self
            .0
            .iter()
            .take_while(|sample| now.duration_since(sample.time).as_secs() < PERIOD_SECONDS.into());
        let requests: u64 = period.clone().map(|sample| u64::from(sample.requests)).sum();
        let latency: u64 = period.clone().map(|sample| sample.latency_micros).sum();
        let errors = period
            .flat_map(|sample| [ServerError, Timeout, RedirectLoop].map(|kind| sample.failed(kind)))
            .sum();

        let failures =
            [ServerError, Timeout, RedirectLoop, Rejected].map(|kind| self.failure(kind));
        let failure = failures
            .into_iter()
            .flatten()
            .max_by_key(|failure| (failure.last_time, failure.percent));

        let saturate = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        (requests > 0 || failure.is_some()).then(|| RouteTraffic {
            requests: saturate(requests),
            errors: saturate(errors),
            mean_latency_micros: saturate(latency / requests.max(1)),
            failure,
            ..RouteTraffic::default()
        })
    }

    fn failure(&self, kind: FailureKind) -> Option<RouteFailure> {
        let judged = Vec::from_iter(self.0.iter().take(JUDGED_SAMPLES));
        let newest = judged.iter().position(|sample| sample.failed(kind) > 0)?;
        let oldest = judged.iter().rposition(|sample| sample.failed(kind) > 0)?;
        let requests = |samples: &[&Sample]| {
            samples.iter().map(|sample| u64::from(sample.requests)).sum::<u64>()
        };

        let failed: u64 = judged.iter().map(|sample| sample.failed(kind)).sum();
        let percent = failed * 100 / requests(&judged[newest..=oldest]);

        // It is over once the requests since then would have had several failures.
        let is_over = requests(&judged[..newest]) * percent >= MIN_FAILURES * 100;
        if failed < MIN_FAILURES || percent < threshold_percent(kind) || is_over {
            return None;
        }

        let statuses = judged[newest].failures.iter().filter(|((other, _), _)| *other == kind);
        let ((_, status), _) = statuses.max_by_key(|(_, count)| **count)?;
        let percent = u8::try_from(percent.min(100)).ok()?;
        Some(RouteFailure { kind, status: *status, percent, last_time: judged[newest].time.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_fails_while_enough_of_its_latest_requests_do() {
        // The failed and all requests of each sample, the idle minutes after them, and the share.
        for (samples, idle_minutes, expected) in [
            (&[(0, 500), (500, 500)][..], 0, Some(100)),
            (&[(500, 500), (0, 5)], 0, None),
            (&[(1, 1), (1, 1)], 0, None),
            (&[(1, 1), (1, 1), (1, 1)], 10, Some(100)),
            (&[(1, 1), (1, 1), (1, 1)], 20, None),
            (&[(1, 5), (1, 5), (1, 5), (0, 5)], 0, Some(20)),
            (&[(5, 500), (5, 500)], 0, None),
        ] {
            let sample = |time, failed, requests| {
                let failures = [((FailureKind::ServerError, 500), failed)].into();
                Sample { time, requests, latency_micros: 0, failures }
            };
            let mut window = Window::default();
            for (failed, requests) in samples {
                window.push(sample(Timestamp::UNIX_EPOCH, *failed, *requests));
            }

            let now = Timestamp::UNIX_EPOCH + SignedDuration::from_mins(idle_minutes);
            window.push(sample(now, 0, 0));
            let failure = window.summary(now).and_then(|summary| summary.failure);
            assert_eq!(failure.map(|failure| failure.percent), expected, "{samples:?}");
        }
    }
}
