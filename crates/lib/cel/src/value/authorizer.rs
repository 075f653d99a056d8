//! The values of the authorizer library.

use std::fmt;
use std::sync::Arc;

use super::Val;
use crate::type_system::Type;

/// The attributes of an authorization check, except for the verb.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)] // The fields are those of a SubjectAccessReview.
pub struct AuthzCheck {
    /// Namespace and name of the service account to check. `None` means the requesting user.
    pub service_account: Option<(String, String)>,
    /// The non-resource URL path. Empty for a resource check.
    pub path: String,
    pub group: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
    pub field_selector: String,
    pub label_selector: String,
}

/// The result of an authorization check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthzDecision {
    /// Whether the request is allowed.
    pub allowed: bool,
    /// The authorizer's explanation. May be empty.
    pub reason: String,
    /// Why an authorizer failed, if one did.
    pub error: Option<String>,
}

/// Authorizes a check with the given verb.
pub type AuthorizeFn = Arc<dyn Fn(&AuthzCheck, &str) -> AuthzDecision + Send + Sync>;

/// The value of the `authorizer` variable, and of each check built from it.
#[derive(Clone)]
pub struct Authorizer {
    pub(crate) authorize: AuthorizeFn,
    pub(crate) check: AuthzCheck,
    /// The CEL type of this value, which decides the functions that may be called next.
    pub(crate) stage: Type,
}

impl fmt::Debug for Authorizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.check.fmt(f)
    }
}

impl Authorizer {
    /// Creates the value of `authorizer`.
    pub fn new(authorize: AuthorizeFn) -> Self {
        Self { authorize, check: AuthzCheck::default(), stage: Type::AUTHORIZER }
    }

    /// Creates the value of `authorizer.requestResource` for a request with these attributes.
    pub fn for_resource(authorize: AuthorizeFn, check: AuthzCheck) -> Self {
        Self { authorize, check, stage: Type::RESOURCE_CHECK }
    }
}

impl From<Authorizer> for Val {
    fn from(authorizer: Authorizer) -> Self {
        Self::Authorizer(Arc::new(authorizer))
    }
}
