//! The result of an authorization check.
//!
//! Upstream: the return values of `authorizer.Authorizer`.

use std::sync::Arc;

/// What an authorizer says about a request. Upstream: `authorizer.Decision`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Allow,
    /// Rejects the request without asking the remaining authorizers.
    Deny,
    /// Leaves the request to the next authorizer. After the last one, it is rejected.
    NoOpinion,
}

/// A verdict with its explanation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Decision {
    pub(crate) verdict: Verdict,
    reason: Option<Arc<str>>,
    /// Why an authorizer failed, if one did.
    pub(crate) error: Option<Arc<str>>,
}

impl Decision {
    pub(crate) fn new(verdict: Verdict) -> Self {
        Self { verdict, reason: None, error: None }
    }

    pub(crate) fn with_reason(self, reason: impl Into<Arc<str>>) -> Self {
        Self { reason: Some(reason.into()), ..self }
    }

    pub(crate) fn with_error(self, error: impl Into<Arc<str>>) -> Self {
        Self { error: Some(error.into()), ..self }
    }

    /// Adds the reason and error of another authorizer that has no opinion.
    pub(crate) fn append(&mut self, other: Self) {
        let join = |first: Option<Arc<str>>, second: Option<Arc<str>>, separator: &str| match (
            first,
            second.filter(|text| !text.is_empty()),
        ) {
            (Some(first), Some(second)) => Some(format!("{first}{separator}{second}").into()),
            (first, second) => first.or(second),
        };

        self.reason = join(self.reason.take(), other.reason, "\n");
        self.error = join(self.error.take(), other.error, ", ");
    }

    pub(crate) fn is_allowed(&self) -> bool {
        self.verdict == Verdict::Allow
    }

    /// Returns the explanation, such as the RBAC binding that allows the request. May be empty.
    pub(crate) fn reason(&self) -> &str {
        self.reason.as_deref().unwrap_or_default()
    }
}
