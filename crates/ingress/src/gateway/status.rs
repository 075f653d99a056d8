//! Builds the conditions of the Gateway API's objects.

use client::client::Object;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde_json::{Value, json};

use super::resources::CONTROLLER;
use crate::writes::Write;

/// The reason and the message of a condition that reports a problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

pub(super) type Check<T = ()> = Result<T, Failure>;

impl Failure {
    pub(super) fn new(reason: &'static str, message: impl ToString) -> Self {
        Self { reason, message: message.to_string() }
    }

    /// Returns the same problem with the reason that another condition has for it.
    pub(super) fn with_reason(self, reason: &'static str) -> Self {
        Self { reason, ..self }
    }
}

/// Builds one list of conditions, keeping the transition times of the `old` list.
pub(super) struct Conditions<'a> {
    old: &'a Value,
    generation: Option<i64>,
    now: Timestamp,
    new: Vec<Value>,
}

impl<'a> Conditions<'a> {
    /// `old` is the part of the object's status that has the field `conditions`.
    pub(super) fn new(object: &ObjectMeta, old: &'a Value, now: Timestamp) -> Self {
        Self { old: &old["conditions"], generation: object.generation, now, new: Vec::new() }
    }

    /// Adds a condition that is true, with its type as the reason, unless `check` failed.
    pub(super) fn check<T>(self, kind: &str, check: &Check<T>) -> Self {
        match check {
            Ok(_) => self.set(kind, true, kind, ""),
            Err(failure) => self.set(kind, false, failure.reason, &failure.message),
        }
    }

    /// Adds a condition that exists only while it is true.
    pub(super) fn flag(self, kind: &str, problem: Option<&Failure>) -> Self {
        match problem {
            Some(problem) => self.set(kind, true, problem.reason, &problem.message),
            None => self,
        }
    }

    pub(super) fn set(mut self, kind: &str, is_true: bool, reason: &str, message: &str) -> Self {
        let status = if is_true { "True" } else { "False" };
        let unchanged = items(self.old)
            .iter()
            .find(|condition| condition["type"] == kind && condition["status"] == status);
        let since = unchanged.map_or_else(
            || json!(Time(self.now)),
            |condition| condition["lastTransitionTime"].clone(),
        );

        self.new.push(json!({
            "type": kind, "status": status, "reason": reason, "message": message,
            "observedGeneration": self.generation.unwrap_or_default(), "lastTransitionTime": since,
        }));
        self
    }

    pub(super) fn finish(self) -> Value {
        self.new.into()
    }
}

pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[][..], Vec::as_slice)
}

/// Returns our entry in a list of parents or ancestors whose `field` is `reference`, or null.
pub(super) fn own_entry<'a>(list: &'a Value, field: &str, reference: &Value) -> &'a Value {
    static NULL: Value = Value::Null;
    let mut own = items(list).iter().filter(|entry| entry["controllerName"] == CONTROLLER);
    own.find(|entry| entry[field] == *reference).unwrap_or(&NULL)
}

/// Returns a list of parents or ancestors with our entries replaced, or `None` if they are the same.
/// Other controllers write to the same list.
pub(super) fn replace_own_entries(list: &Value, own: Vec<Value>) -> Option<Value> {
    let (old, foreign): (Vec<_>, Vec<_>) =
        items(list).iter().cloned().partition(|entry| entry["controllerName"] == CONTROLLER);
    (old != own).then(|| [foreign, own].concat().into())
}

/// Returns the write that sets the fields of `status`, unless `old` has them. Null removes a field.
pub(super) fn update<T: Object>(object: &T, old: &Value, status: Value) -> Option<Write> {
    let differs = status.as_object()?.iter().any(|(field, value)| old[field] != *value);
    differs.then(|| Write::status(object, status))
}
