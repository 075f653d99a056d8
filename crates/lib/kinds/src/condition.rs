//! Conditions and timestamps, in the form of Kubernetes' `metav1.Condition` and `metav1.Time`.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The most characters in a message.
pub const MAX_MESSAGE_CHARS: usize = 1024;

/// A time in RFC 3339.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[schemars(extend("format" = "date-time"))]
pub struct Time(#[schemars(with = "String")] pub Timestamp);

impl From<Timestamp> for Time {
    /// Drops the fraction of a second, as Kubernetes does.
    fn from(time: Timestamp) -> Self {
        Self(Timestamp::from_second(time.as_second()).unwrap_or(time))
    }
}

/// Whether a condition holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ConditionStatus {
    /// It was observed to hold.
    True,
    /// It was observed not to hold.
    False,
    /// It was not observed recently.
    Unknown,
}

impl From<bool> for ConditionStatus {
    fn from(holds: bool) -> Self {
        if holds { Self::True } else { Self::False }
    }
}

/// One observation about an object. `kubectl wait --for=condition=TYPE` waits for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Condition<Reason = String> {
    /// What was observed, such as Ready.
    #[serde(rename = "type")]
    #[schemars(length(max = 63))]
    pub type_: String,
    /// Whether it holds.
    pub status: ConditionStatus,
    /// Why, as a word that programs can compare.
    pub reason: Reason,
    /// Why, and what to do next, for people.
    #[serde(default)]
    #[schemars(length(max = MAX_MESSAGE_CHARS))]
    pub message: String,
    /// When the status last changed.
    pub last_transition_time: Time,
}

impl<Reason> Condition<Reason> {
    /// Creates a condition. The message is cut, and loses its control characters.
    #[must_use]
    pub fn new(
        type_: &str,
        status: impl Into<ConditionStatus>,
        reason: Reason,
        message: &str,
        now: Timestamp,
    ) -> Self {
        Self {
            type_: type_.to_owned(),
            status: status.into(),
            reason,
            message: printable(message),
            last_transition_time: now.into(),
        }
    }
}

/// Returns a message that fits into a status, and is safe for a terminal.
#[must_use]
pub fn printable(message: &str) -> String {
    message.replace(char::is_control, " ").trim().chars().take(MAX_MESSAGE_CHARS).collect()
}

/// Returns the condition of a type.
#[must_use]
pub fn find<'a, R>(conditions: &'a [Condition<R>], type_: &str) -> Option<&'a Condition<R>> {
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// Returns the condition of a type if it is True.
#[must_use]
pub fn find_true<'a, R>(conditions: &'a [Condition<R>], type_: &str) -> Option<&'a Condition<R>> {
    find(conditions, type_).filter(|condition| condition.status == ConditionStatus::True)
}

/// Adds or replaces a condition. It keeps its transition time unless its status changes.
///
/// Upstream: `meta.SetStatusCondition`.
pub fn set<R>(conditions: &mut Vec<Condition<R>>, mut new: Condition<R>) {
    let Some(old) = conditions.iter_mut().find(|old| old.type_ == new.type_) else {
        conditions.push(new);
        return;
    };

    if old.status == new.status {
        new.last_transition_time = old.last_transition_time;
    }
    *old = new;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transition_time_changes_only_with_the_status() {
        let mut conditions = Vec::new();
        for (second, holds, expected) in [(1, true, 1), (2, true, 1), (3, false, 3)] {
            let now = Timestamp::from_second(second).unwrap();
            set(&mut conditions, Condition::new("Ready", holds, second, "", now));

            let ready = find(&conditions, "Ready").unwrap();
            assert_eq!(
                (ready.reason, ready.last_transition_time.0.as_second()),
                (second, expected)
            );
        }
    }
}
