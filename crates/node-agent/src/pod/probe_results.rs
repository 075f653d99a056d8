//! Probe results: applies the success and failure thresholds to individual probe attempts. Running
//! probes is the job of `prober`.

use k8s_openapi::api::core::v1::Probe;

/// The type of a container probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ProbeType {
    /// A startup probe. The other probes wait until it succeeds.
    Startup,
    /// A liveness probe. Failure restarts the container.
    Liveness,
    /// A readiness probe. Failure removes the pod from Service endpoints.
    Readiness,
}

impl ProbeType {
    /// Returns the name used in events.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Liveness => "Liveness",
            Self::Readiness => "Readiness",
        }
    }
}

/// The current probe results of one container. A probe that is not configured counts as successful.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProbeResults {
    /// The startup result, or `None` until a threshold is reached.
    pub started: Option<bool>,
    /// The liveness result, or `None` until a threshold is reached.
    pub alive: Option<bool>,
    /// The readiness result, or `None` until a threshold is reached.
    pub ready: Option<bool>,
    /// The output of the failed liveness or startup probe.
    pub output: String,
}

/// Counts consecutive identical probe outcomes.
#[derive(Clone, Copy, Debug, Default)]
pub struct ThresholdCounter {
    last: Option<bool>,
    consecutive: i32,
}

impl ThresholdCounter {
    /// Records one outcome, and returns it once it has reached its threshold.
    pub fn record(&mut self, succeeded: bool, probe: &Probe) -> Option<bool> {
        if self.last == Some(succeeded) {
            self.consecutive = self.consecutive.saturating_add(1);
        } else {
            *self = Self { last: Some(succeeded), consecutive: 1 };
        }

        let success = probe.success_threshold.unwrap_or(1).max(1);
        let failure = probe.failure_threshold.unwrap_or(3).max(1);
        let threshold = if succeeded { success } else { failure };
        (self.consecutive >= threshold).then_some(succeeded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_count_consecutive_results() {
        let probe =
            Probe { success_threshold: Some(2), failure_threshold: Some(3), ..Default::default() };
        let mut counter = ThresholdCounter::default();
        let results: Vec<Option<bool>> = [true, true, false, false, true, false, false, false]
            .map(|succeeded| counter.record(succeeded, &probe))
            .into();
        let expected = [None, Some(true), None, None, None, None, None, Some(false)];
        assert_eq!(results, expected);
    }
}
