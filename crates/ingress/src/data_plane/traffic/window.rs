//! Decides from a route's recent requests whether it is failing, at any rate of requests.

use std::collections::{BTreeMap, VecDeque};

use jiff::{SignedDuration, Timestamp};
use kinds::route_traffic::{FailureKind, PERIOD_SECONDS, RouteFailure, RouteTraffic};

/// The time in which the failed requests of a site with few visitors add up.
const RETENTION: SignedDuration = SignedDuration::from_hours(1);

/// The most samples with requests that are kept. They cover [`PERIOD_SECONDS`].
const MAX_SAMPLES: usize = 64;

/// The verdict rests on the last samples that had successes or failures.
const JUDGED_SAMPLES: usize = 12;
const MIN_FAILURES: u64 = 3;
const MIN_SUCCESSES: u64 = 3;

/// A run of successes that is this many times as long as the usual one ends a partial failure.
const UNLIKELY_RUN_FACTOR: u64 = 8;

/// Failures that are closer together are a burst. That counts only while nothing else succeeds.
const MIN_DURATION: SignedDuration = SignedDuration::from_secs(12);
const OUTAGE_PERCENT: u64 = 90;

/// The numbers of failed requests, by kind and status.
pub(super) type Failures = BTreeMap<(FailureKind, u16), u32>;

/// The requests of one interval.
#[derive(Default)]
pub(super) struct Sample {
    pub(super) time: Timestamp,
    pub(super) requests: u32,
    /// Those that neither failed nor show that the site works.
    pub(super) inconclusive: u32,
    pub(super) latency_micros: u64,
    pub(super) failures: Failures,
}

impl Sample {
    pub(super) fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.inconclusive += other.inconclusive;
        self.latency_micros += other.latency_micros;
        for (failure, count) in &other.failures {
            *self.failures.entry(*failure).or_default() += count;
        }
    }

    fn has_many_failures(&self) -> bool {
        self.failures.keys().any(|(kind, _)| {
            self.failed(*kind) * 100 >= threshold_percent(*kind) * self.judged_requests(*kind)
        })
    }

    /// Returns the requests of which a share must fail. A missing favicon would keep a site that rejects
    /// everything below a high threshold.
    fn judged_requests(&self, kind: FailureKind) -> u64 {
        match kind {
            FailureKind::Rejected | FailureKind::RedirectLoop => {
                self.requests.saturating_sub(self.inconclusive).into()
            }
            FailureKind::ServerError | FailureKind::Timeout | FailureKind::Truncated => {
                self.requests.into()
            }
        }
    }

    pub(super) fn succeeded(&self) -> u64 {
        let failed: u32 = self.failures.values().sum();
        self.requests.saturating_sub(self.inconclusive).saturating_sub(failed).into()
    }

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
        // One replica of three that hangs must stay above this in a lucky minute.
        FailureKind::Timeout | FailureKind::Truncated => 12,
        FailureKind::RedirectLoop => 75,
        FailureKind::Rejected => 90,
    }
}

/// Returns whether a report covers `time`.
pub(super) fn is_recent(time: Timestamp, now: Timestamp) -> bool {
    now.duration_since(time).as_secs() < PERIOD_SECONDS.into()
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
        use FailureKind::{RedirectLoop, Rejected, ServerError, Timeout, Truncated};

        let period = self.0.iter().take_while(|sample| is_recent(sample.time, now));
        let requests: u64 = period.clone().map(|sample| u64::from(sample.requests)).sum();
        let latency: u64 = period.clone().map(|sample| sample.latency_micros).sum();
        let errors = period
            .flat_map(|sample| {
                [ServerError, Timeout, Truncated, RedirectLoop].map(|kind| sample.failed(kind))
            })
            .sum();

        // An older failure lives on in its Problem. Another host may have seen the repair.
        let failures = [ServerError, Timeout, Truncated, RedirectLoop, Rejected]
            .map(|kind| self.failure(kind));
        let failure = failures
            .into_iter()
            .flatten()
            .filter(|failure| is_recent(failure.last_time.0, now))
            .max_by_key(|failure| (failure.last_time, failure.percent));

        let saturate = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        (requests > 0).then(|| RouteTraffic {
            requests: saturate(requests),
            errors: saturate(errors),
            mean_latency_micros: saturate(latency / requests.max(1)),
            last_success_time: self.last_success_time().map(Into::into),
            failure,
            ..RouteTraffic::default()
        })
    }

    /// Returns the failure if several samples in a row, up to the last, have no success.
    pub(super) fn outage(&self, kind: FailureKind) -> Option<RouteFailure> {
        let without_success = self.0.iter().take_while(|sample| sample.succeeded() == 0);
        let failing = without_success.filter(|sample| sample.failed(kind) > 0);
        if (failing.count() as u64) < MIN_FAILURES {
            return None;
        }
        self.failure(kind)
    }

    /// One success proves little: a broken site can still serve a redirect or its robots.txt.
    pub(super) fn last_success_time(&self) -> Option<Timestamp> {
        let mut working = self.0.iter().take_while(|sample| !sample.has_many_failures());
        let successes: u64 = working.clone().map(Sample::succeeded).sum();
        let last = working.find(|sample| sample.succeeded() > 0)?;
        (successes >= self.successes_needed()).then_some(last.time)
    }

    /// If only some requests have failed, as with one bad replica, several successes in a row are chance.
    fn successes_needed(&self) -> u64 {
        let earlier = self.0.iter().skip_while(|sample| !sample.has_many_failures());
        let earlier = Vec::from_iter(earlier.take(JUDGED_SAMPLES));
        let Some(first) = earlier.iter().rposition(|sample| sample.has_many_failures()) else {
            return MIN_SUCCESSES;
        };

        let episode = earlier[..=first].iter();
        let succeeded: u64 = episode.clone().map(|sample| sample.succeeded()).sum();
        let failed: u32 = episode.flat_map(|sample| sample.failures.values()).sum();
        MIN_SUCCESSES + UNLIKELY_RUN_FACTOR * succeeded / u64::from(failed.max(1))
    }

    pub(super) fn failure(&self, kind: FailureKind) -> Option<RouteFailure> {
        let conclusive = self.0.iter().filter(|sample| sample.requests > sample.inconclusive);
        let judged = Vec::from_iter(conclusive.take(JUDGED_SAMPLES));
        let newest = judged.iter().position(|sample| sample.failed(kind) > 0)?;
        let oldest = judged.iter().rposition(|sample| sample.failed(kind) > 0)?;

        let requests: u64 =
            judged[newest..=oldest].iter().map(|sample| sample.judged_requests(kind)).sum();
        let failed: u64 = judged.iter().map(|sample| sample.failed(kind)).sum();
        let percent = failed * 100 / requests.max(1);

        // It is over once the successes since then would have had several failures among them.
        let succeeded: u64 = judged[..newest].iter().map(|sample| sample.succeeded()).sum();
        let is_over = succeeded * percent >= MIN_FAILURES * 100;
        if failed < MIN_FAILURES || percent < threshold_percent(kind) || is_over {
            return None;
        }

        // One impatient client can cause a burst of timeouts.
        let is_burst = judged[newest].time.duration_since(judged[oldest].time) < MIN_DURATION;
        if is_burst && (percent < OUTAGE_PERCENT || succeeded > 0 || kind == FailureKind::Timeout) {
            return None;
        }

        let statuses = judged[newest].failures.iter().filter(|((other, _), _)| *other == kind);
        let ((_, status), _) = statuses.max_by_key(|(_, count)| **count)?;
        let percent = u8::try_from(percent.min(100)).ok()?;
        Some(RouteFailure {
            kind,
            status: *status,
            percent,
            last_time: judged[newest].time.into(),
            service: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(samples: &[(u32, u32)], idle_minutes: i64) -> RouteTraffic {
        let mut window = Window::default();
        let mut time = Timestamp::UNIX_EPOCH;
        for &(failed, requests) in samples {
            time += SignedDuration::from_secs(5);
            let failures = [((FailureKind::ServerError, 500), failed)].into();
            window.push(Sample { time, requests, inconclusive: 0, latency_micros: 0, failures });
        }

        window.summary(time + SignedDuration::from_mins(idle_minutes)).unwrap_or_default()
    }

    #[test]
    fn route_fails_while_enough_of_its_latest_requests_do() {
        // The failed and all requests of each sample, the idle minutes after them, and the share.
        for (samples, idle_minutes, expected) in [
            (&[(0, 500), (500, 500)][..], 0, Some(100)),
            (&[(500, 500), (0, 5)], 0, None),
            (&[(1, 1), (1, 1)], 0, None),
            (&[(1, 1), (1, 1), (1, 1)], 4, Some(100)),
            (&[(1, 1), (1, 1), (1, 1)], 6, None),
            (&[(1, 5), (1, 5), (1, 5), (1, 5), (0, 5)], 0, Some(20)),
            (&[(3, 18)], 0, None),
            (&[(3, 3), (0, 1)], 0, None),
            (&[(5, 500), (5, 500)], 0, None),
        ] {
            let failure = summary(samples, idle_minutes).failure;
            assert_eq!(failure.map(|failure| failure.percent), expected, "{samples:?}");
        }
    }

    #[test]
    fn sparse_timeouts_are_reported_without_a_gap() {
        // The timeouts in each sample of a visitor whose site has one hanging replica.
        let timeouts = [1, 0, 1, 0, 0, 0, 1, 1, 0, 0, 1, 1, 0, 1];
        let mut window = Window::default();
        let mut time = Timestamp::UNIX_EPOCH;

        for (index, failed) in timeouts.into_iter().enumerate() {
            time += SignedDuration::from_secs(5);
            let failures = [((FailureKind::Timeout, 499), failed)].into();
            window.push(Sample { time, requests: 3, inconclusive: 0, latency_micros: 0, failures });
            assert_eq!(window.failure(FailureKind::Timeout).is_some(), index >= 6, "{index}");
        }
    }

    #[test]
    fn route_works_after_several_successes_since_its_last_failures() {
        for (samples, expected) in [
            (&[(0, 1)][..], false),
            (&[(0, 9), (1, 2)], false),
            (&[(9, 9), (0, 1), (0, 2)], true),
            (&[(9, 9), (1, 100)], true),
            (&[(1, 3), (1, 3), (1, 3), (0, 9)], false),
            (&[(1, 3), (1, 3), (1, 3), (0, 20)], true),
        ] {
            assert_eq!(summary(samples, 0).last_success_time.is_some(), expected, "{samples:?}");
        }
    }
}
