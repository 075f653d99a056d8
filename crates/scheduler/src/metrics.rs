//! The scheduler's Prometheus metrics. Upstream: `pkg/scheduler/metrics`.

use std::sync::Arc;
use std::time::Duration;

use daemon::Metrics;
use daemon::metrics::{CounterVec, HistogramVec, MetricSet, Sample, SampledGauge, histogram_vec};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use crate::cache::SchedulerCache;
use crate::queue::{Attempt, PendingPods};

/// The `attempts` label stops counting here, which bounds its cardinality.
const MAX_ATTEMPTS_LABEL: u32 = 15;

/// How a scheduling attempt ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptResult {
    Scheduled,
    Unschedulable,
    /// An extender or a request to the API server failed.
    Error,
}

/// The metrics that the scheduling loop updates.
#[derive(Clone)]
pub(crate) struct SchedulerMetrics {
    attempts: CounterVec<2>,
    attempt_duration: HistogramVec<2>,
    algorithm_duration: Histogram,
    pod_duration: HistogramVec<1>,
    pod_attempts: Histogram,
    preemptions: Counter,
    preemption_victims: Histogram,
}

impl MetricSet for SchedulerMetrics {
    fn register(registry: &Metrics) -> Self {
        let metrics = Self {
            attempts: CounterVec::default(),
            attempt_duration: histogram_vec(exponential_buckets(0.001, 2.0, 15)),
            algorithm_duration: Histogram::new(exponential_buckets(0.001, 2.0, 15)),
            pod_duration: histogram_vec(exponential_buckets(0.01, 2.0, 20)),
            pod_attempts: Histogram::new(exponential_buckets(1.0, 2.0, 5)),
            preemptions: Counter::default(),
            preemption_victims: Histogram::new(exponential_buckets(1.0, 2.0, 7)),
        };

        let help = "Number of attempts to schedule pods, by result and profile";
        registry.register("scheduler_schedule_attempts", help, metrics.attempts.clone());

        let help = "Latency of a scheduling attempt in seconds, including binding";
        registry.register(
            "scheduler_scheduling_attempt_duration_seconds",
            help,
            metrics.attempt_duration.clone(),
        );

        let help = "Latency of filtering, scoring and preemption for one pod, in seconds";
        registry.register(
            "scheduler_scheduling_algorithm_duration_seconds",
            help,
            metrics.algorithm_duration.clone(),
        );

        let help = "Seconds from a pod's first scheduling attempt until it is bound";
        registry.register(
            "scheduler_pod_scheduling_sli_duration_seconds",
            help,
            metrics.pod_duration.clone(),
        );

        let help = "Number of attempts that it took to schedule a pod";
        registry.register("scheduler_pod_scheduling_attempts", help, metrics.pod_attempts.clone());

        let help = "Number of preemptions that were started";
        registry.register("scheduler_preemption_attempts", help, metrics.preemptions.clone());

        let help = "Number of victims of a preemption";
        registry.register("scheduler_preemption_victims", help, metrics.preemption_victims.clone());
        metrics
    }
}

impl SchedulerMetrics {
    /// Records an attempt that ended at the monotonic time `now`.
    pub(crate) fn record_attempt(
        &self,
        result: AttemptResult,
        profile: &str,
        attempt: Attempt,
        now: Duration,
    ) {
        let result_label = match result {
            AttemptResult::Scheduled => "scheduled",
            AttemptResult::Unschedulable => "unschedulable",
            AttemptResult::Error => "error",
        };
        let labels = [("profile", profile.to_owned().into()), ("result", result_label.into())];
        let seconds_since = |start: Duration| now.saturating_sub(start).as_secs_f64();

        self.attempts.get_or_create(&labels).inc();
        self.attempt_duration.get_or_create(&labels).observe(seconds_since(attempt.started));

        if result == AttemptResult::Scheduled {
            let attempts = match attempt.number {
                MAX_ATTEMPTS_LABEL.. => format!("{MAX_ATTEMPTS_LABEL}+"),
                number => number.to_string(),
            };
            let duration = self.pod_duration.get_or_create(&[("attempts", attempts.into())]);
            duration.observe(seconds_since(attempt.first_started));
            self.pod_attempts.observe(attempt.number.into());
        }
    }

    pub(crate) fn record_algorithm(&self, duration: Duration) {
        self.algorithm_duration.observe(duration.as_secs_f64());
    }

    pub(crate) fn record_preemption(&self, victims: usize) {
        self.preemptions.inc();
        self.preemption_victims.observe(victims as f64);
    }
}

/// Exports the size of the scheduling queue for as long as `state` exists.
pub(crate) fn track_pending_pods(registry: &Metrics, state: &Arc<Mutex<SchedulerCache>>) {
    let state = Arc::downgrade(state);
    let sample = move || {
        let pending = state.upgrade().map(|state| state.lock().queue.pending_pods());
        let PendingPods { active, backoff, unschedulable } = pending.unwrap_or_default();

        [("active", active), ("backoff", backoff), ("unschedulable", unschedulable)]
            .map(|(queue, pods)| Sample::new(pods as f64).label("queue", queue))
            .into()
    };

    let help = "Number of pending pods, by queue";
    registry.register("scheduler_pending_pods", help, SampledGauge::new(sample));
}
