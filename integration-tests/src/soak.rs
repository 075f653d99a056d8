//! The pass criterion of `just soak`: no resource may exceed its cap or grow steadily.
//!
//! Growth is the least-squares slope, multiplied by the time that it was measured over. Its limit
//! is a fixed amount, so a longer soak detects a slower leak.

/// The first third of a soak fills the histories, which takes two compactions.
pub const MIN_MINUTES: u32 = 30;

/// The limits of one resource, in the unit that its name gives.
#[derive(Debug)]
pub struct ResourceLimits {
    /// The name and unit.
    pub name: &'static str,
    /// No sample may exceed this. It is about 1.5 times the peak in `docs/benchmarks.md`.
    cap: f64,
    /// How far the trend line may rise over the last two thirds of the soak.
    max_growth: f64,
    /// The trend is fitted to the sliding minimum over this many minutes.
    window_minutes: usize,
}

/// The resources that a soak samples. Memory is the heap, because pages of the binary that the
/// kernel drops could hide a leak.
pub const RESOURCES: [ResourceLimits; 4] = [
    ResourceLimits { name: "heap (MiB)", cap: 96.0, max_growth: 6.0, window_minutes: 1 },
    // The store stays at a peak for five minutes when both of its snapshots are uncompressed.
    ResourceLimits { name: "store (MiB)", cap: 64.0, max_growth: 6.0, window_minutes: 10 },
    ResourceLimits { name: "other files (MiB)", cap: 32.0, max_growth: 3.0, window_minutes: 1 },
    ResourceLimits { name: "file descriptors", cap: 64.0, max_growth: 3.0, window_minutes: 1 },
];

/// The usage of each of [`RESOURCES`] at the end of one minute.
pub type Sample = [f64; RESOURCES.len()];

/// Describes each resource that exceeds its cap in `sample`.
#[must_use]
pub fn cap_violations(sample: &Sample) -> Vec<String> {
    let exceeded = RESOURCES.iter().zip(sample).filter(|(limits, usage)| **usage > limits.cap);
    exceeded
        .map(|(limits, usage)| format!("{} is {usage:.0}, above {}", limits.name, limits.cap))
        .collect()
}

/// Describes each resource that grows too fast in `samples`, which cover at least [`MIN_MINUTES`].
#[must_use]
pub fn growth_violations(samples: &[Sample]) -> Vec<String> {
    let exceeded =
        RESOURCES.iter().zip(growth(samples)).filter(|(limits, rise)| *rise > limits.max_growth);
    exceeded
        .map(|(limits, rise)| {
            format!("{} grew by {rise:.1}, more than {}", limits.name, limits.max_growth)
        })
        .collect()
}

/// Returns how far the trend line of each resource rises over the last two thirds of `samples`.
#[must_use]
pub fn growth(samples: &[Sample]) -> Sample {
    let steady = &samples[samples.len() / 3..];

    std::array::from_fn(|column| {
        let minimum = |window: &[Sample]| {
            window.iter().map(|sample| sample[column]).fold(f64::INFINITY, f64::min)
        };
        let values: Vec<f64> =
            steady.windows(RESOURCES[column].window_minutes).map(minimum).collect();

        slope(&values) * steady.len() as f64
    })
}

/// Returns the least-squares slope of evenly spaced values, per step.
fn slope(values: &[f64]) -> f64 {
    let middle = (values.len() as f64 - 1.0) / 2.0;
    let offsets = (0..values.len()).map(|index| index as f64 - middle);

    let covariance: f64 = offsets.clone().zip(values).map(|(offset, value)| offset * value).sum();
    let variance: f64 = offsets.map(|offset| offset * offset).sum();
    covariance / variance
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAP: usize = 0;
    const STORE: usize = 1;
    const OTHER_FILES: usize = 2;
    const DESCRIPTORS: usize = 3;

    /// Returns an hour that spans the ranges of a measured soak.
    /// `phase` shifts the oscillations by that many minutes.
    fn healthy_hour(phase: u32) -> Vec<Sample> {
        let sample = |minute: u32| {
            let sawtooth = f64::from((minute + phase) % 5) / 4.0;
            let peak = f64::from(u8::from((minute + phase) % 10 >= 5));
            let warm_up = f64::from(minute) / 20.0;

            match minute {
                ..=20 => [30.0 + 25.0 * warm_up, 25.0 * warm_up, 20.0, 41.0],
                21..=40 => [55.0 + 6.0 * sawtooth, 25.0 + 6.0 * peak, 20.0 + peak, 41.0],
                _ => [56.0 + 3.0 * sawtooth, 26.0 + 14.0 * peak, 20.0 + peak, 41.0],
            }
        };
        (1..=60).map(sample).collect()
    }

    fn assert_only_violation(violations: &[String], column: usize) {
        let name = RESOURCES[column].name;
        assert!(matches!(violations, [only] if only.starts_with(name)), "{name}: {violations:?}");
    }

    #[test]
    fn soak_passes_with_the_recorded_usage() {
        for phase in 0..10 {
            let samples = healthy_hour(phase);
            assert_eq!(growth_violations(&samples), [""; 0], "phase {phase}");
            assert!(samples.iter().all(|sample| cap_violations(sample).is_empty()));
        }
    }

    #[test]
    fn soak_fails_on_a_slow_leak() {
        let leaks_per_hour = [(HEAP, 15.0), (STORE, 12.0), (OTHER_FILES, 6.0), (DESCRIPTORS, 6.0)];

        for (column, leak_per_hour) in leaks_per_hour {
            for phase in 0..10 {
                let mut samples = healthy_hour(phase);
                for (minute, sample) in (1..).zip(&mut samples) {
                    sample[column] += (leak_per_hour * f64::from(minute) / 60.0).floor();
                }

                assert_only_violation(&growth_violations(&samples), column);
            }
        }
    }

    #[test]
    fn soak_fails_on_growing_heap_peaks_above_a_flat_minimum() {
        let mut samples = healthy_hour(0);
        for (minute, sample) in (1..).zip(&mut samples).step_by(2) {
            sample[HEAP] += f64::from(minute) / 2.0;
        }

        assert_only_violation(&growth_violations(&samples), HEAP);
    }

    #[test]
    fn soak_fails_on_usage_that_is_high_but_flat() {
        for column in [HEAP, STORE, OTHER_FILES, DESCRIPTORS] {
            let mut sample = [61.0, 40.0, 21.0, 41.0];
            sample[column] *= 2.0;

            assert_only_violation(&cap_violations(&sample), column);
        }
    }
}
