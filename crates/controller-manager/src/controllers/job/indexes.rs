//! Completion indexes of Indexed Jobs: the `1,3-5,7` status format and the pod annotations.

use super::index_set::IndexSet;
use crate::slim_pod::Pod;

/// Key of the annotation and label with a pod's completion index.
pub(super) const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// Annotation with the number of earlier failures of the pod's index.
pub(super) const FAILURE_COUNT_ANNOTATION: &str = "batch.kubernetes.io/job-index-failure-count";

/// Annotation with the number of earlier failures that the pod failure policy ignored.
pub(super) const IGNORED_FAILURE_COUNT_ANNOTATION: &str =
    "batch.kubernetes.io/job-index-ignored-failure-count";

/// Length at which the API server truncates `generateName`.
const PREFIX_BYTES_MAX: usize = 58;

/// Parses a list such as `1,3-5,7`. Drops indexes at or above `completions` and stops at the first
/// malformed entry.
pub(super) fn parse(text: Option<&str>, completions: i32) -> IndexSet {
    let mut indexes = IndexSet::default();
    for part in text.unwrap_or_default().split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (Ok(first), Ok(last)) = (first.parse::<i32>(), last.parse::<i32>()) else { break };
        indexes.insert_range(first.max(0)..=last.min(completions - 1));
    }

    indexes
}

/// Formats indexes, using a range for runs of three or more.
pub(super) fn format_indexes(indexes: &IndexSet) -> String {
    let runs = indexes.intervals().map(std::ops::RangeInclusive::into_inner);
    let text = runs.map(|(first, last)| match last - first {
        0 => first.to_string(),
        1 => format!("{first},{last}"),
        _ => format!("{first}-{last}"),
    });
    text.collect::<Vec<_>>().join(",")
}

fn int_annotation(pod: &Pod, key: &str) -> Option<i32> {
    pod.metadata.annotations.as_ref()?.get(key)?.parse().ok().filter(|n| *n >= 0)
}

/// Returns the pod's completion index.
pub(super) fn completion_index(pod: &Pod) -> Option<i32> {
    int_annotation(pod, COMPLETION_INDEX)
}

/// Returns the number of counted failures of the pod's index before this pod.
pub(super) fn failures_before(pod: &Pod) -> i32 {
    int_annotation(pod, FAILURE_COUNT_ANNOTATION).unwrap_or(0)
}

/// Returns the number of ignored failures of the pod's index before this pod.
pub(super) fn ignored_before(pod: &Pod) -> i32 {
    int_annotation(pod, IGNORED_FAILURE_COUNT_ANNOTATION).unwrap_or(0)
}

/// Returns the `generateName` for an index, truncating the Job name so that the index survives.
pub(super) fn generate_name(job: &str, index: i32) -> String {
    let suffix = format!("-{index}-");
    let prefix: String = job.chars().take(PREFIX_BYTES_MAX - suffix.len()).collect();
    prefix + &suffix
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_round_trip() {
        for text in ["", "0", "0,1", "1,3-5,7", "0-9"] {
            assert_eq!(format_indexes(&parse(Some(text), 10)), text);
        }
        assert_eq!(format_indexes(&parse(Some("1,3-20"), 6)), "1,3-5");
        assert_eq!(format_indexes(&parse(Some("1,x,3"), 6)), "1");
    }

    #[test]
    fn the_index_stays_in_a_long_name() {
        assert_eq!(generate_name("j", 7), "j-7-");
        let long = generate_name(&"x".repeat(63), 12);
        assert_eq!((long.len(), long.ends_with("x-12-")), (58, true));
    }
}
