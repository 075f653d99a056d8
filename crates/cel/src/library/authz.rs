//! The CEL authorizer library:
//! `authorizer.group('apps').resource('deployments').check('create').allowed()`.
//!
//! Upstream: `k8s.io/apiserver/pkg/cel/library/authz.go`.

use std::fmt;
use std::sync::Arc;

use crate::{Result, Val, fail, no_overload};
use apimachinery::names;

/// Function signatures as (name, is a member function, minimum arguments, maximum arguments).
pub(crate) const FUNCTIONS: &[(&str, bool, usize, usize)] = &[
    ("path", true, 1, 1),
    ("group", true, 1, 1),
    ("serviceAccount", true, 2, 2),
    ("resource", true, 1, 1),
    ("subresource", true, 1, 1),
    ("namespace", true, 1, 1),
    ("name", true, 1, 1),
    ("fieldSelector", true, 1, 1),
    ("labelSelector", true, 1, 1),
    ("check", true, 1, 1),
    ("allowed", true, 0, 0),
    ("reason", true, 0, 0),
    ("errored", true, 0, 0),
    ("error", true, 0, 0),
];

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

/// The state of the check builder, which decides the functions that may be called next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BuilderStage {
    Initial,
    Group,
    /// A path or resource is set, so `check` may be called.
    Complete,
}

/// The value of the `authorizer` variable, and of each check built from it.
#[derive(Clone)]
pub struct Authorizer {
    authorize: AuthorizeFn,
    /// The attributes of the request being admitted, for `requestResource`.
    request: Arc<AuthzCheck>,
    check: AuthzCheck,
    stage: BuilderStage,
}

impl fmt::Debug for Authorizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.check.fmt(f)
    }
}

impl Authorizer {
    /// Creates the authorizer for an admission request with the given attributes.
    #[must_use]
    pub fn new(authorize: AuthorizeFn, request: AuthzCheck) -> Self {
        Self {
            authorize,
            request: request.into(),
            check: AuthzCheck::default(),
            stage: BuilderStage::Initial,
        }
    }

    /// Selects a field. The only one is `authorizer.requestResource`.
    pub(crate) fn select_field(&self, name: &str) -> Option<Val> {
        (name == "requestResource" && self.stage == BuilderStage::Initial).then(|| {
            let check = AuthzCheck {
                service_account: self.check.service_account.clone(),
                ..(*self.request).clone()
            };
            Self { check, stage: BuilderStage::Complete, ..self.clone() }.into()
        })
    }

    /// Calls a builder function or `check`.
    pub(crate) fn call(&self, function: &str, args: &[Val]) -> Result<Val> {
        let mut next = self.clone();
        let check = &mut next.check;
        let string_arg = |index: usize| match args.get(index) {
            Some(Val::String(string_arg)) => Ok(string_arg.to_string()),
            _ => no_overload(),
        };

        let is_resource_check = check.path.is_empty();
        match (self.stage, function) {
            (BuilderStage::Initial, "path") => {
                check.path = string_arg(0)?;
                if check.path.is_empty() {
                    return fail("path must not be empty");
                }
                next.stage = BuilderStage::Complete;
            }
            (BuilderStage::Initial, "group") => {
                (check.group, next.stage) = (string_arg(0)?, BuilderStage::Group)
            }
            (BuilderStage::Initial, "serviceAccount") => {
                let namespace = string_arg(0)?;
                let account = string_arg(1)?;
                if !names::validate_dns_label(&namespace).is_empty()
                    || !names::validate_dns_subdomain(&account).is_empty()
                {
                    return fail("Invalid service account");
                }

                check.service_account = Some((namespace, account));
            }
            (BuilderStage::Group, "resource") => {
                (check.resource, next.stage) = (string_arg(0)?, BuilderStage::Complete)
            }
            (BuilderStage::Complete, "subresource") if is_resource_check => {
                check.subresource = string_arg(0)?
            }
            (BuilderStage::Complete, "namespace") if is_resource_check => {
                check.namespace = string_arg(0)?
            }
            (BuilderStage::Complete, "name") if is_resource_check => check.name = string_arg(0)?,
            (BuilderStage::Complete, "fieldSelector") if is_resource_check => {
                check.field_selector = string_arg(0)?
            }
            (BuilderStage::Complete, "labelSelector") if is_resource_check => {
                check.label_selector = string_arg(0)?
            }
            (BuilderStage::Complete, "check") => {
                let decision = (self.authorize)(&self.check, &string_arg(0)?);
                return Ok(Val::Decision(Arc::new(decision)));
            }
            _ => return no_overload(),
        }

        Ok(next.into())
    }
}

impl From<Authorizer> for Val {
    fn from(authorizer: Authorizer) -> Self {
        Self::Authorizer(Arc::new(authorizer))
    }
}

impl AuthzDecision {
    /// Calls a member function of the decision.
    pub(crate) fn call(&self, function: &str) -> Result<Val> {
        Ok(match function {
            "allowed" => Val::Bool(self.allowed),
            "reason" => Val::text(&self.reason),
            "errored" => Val::Bool(self.error.is_some()),
            "error" => Val::text(self.error.as_deref().unwrap_or_default()),
            _ => return no_overload(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Program;

    #[test]
    fn authorizer_builder_passes_check_attributes() {
        let authorize = |check: &AuthzCheck, verb: &str| {
            let subject = check.service_account.as_ref().map(|(ns, name)| format!("{ns}/{name} "));
            let AuthzCheck { path, group, resource, subresource, namespace, name, .. } = check;
            let text =
                [path, group, resource, subresource, namespace, name].map(String::as_str).join("|");
            let reason = format!("{}{verb} {text}", subject.unwrap_or_default());
            AuthzDecision { allowed: verb == "get", reason, error: None }
        };

        let request =
            AuthzCheck { resource: "pods".into(), name: "a".into(), ..AuthzCheck::default() };
        let authorizer = Val::from(Authorizer::new(Arc::new(authorize), request));
        let run = |text: &str| {
            Program::compile(text, &["authorizer"])?.run(&[("authorizer", authorizer.clone())])
        };
        let reason =
            |text: &str| run(&format!("{text}.reason()")).map(|val| val == Val::text("")).is_ok();

        assert!(reason("authorizer.path('/healthz').check('get')"));
        for (text, expected) in [
            ("authorizer.path('/healthz').check('get')", "get /healthz|||||"),
            ("authorizer.requestResource.check('create')", "create ||pods|||a"),
            (
                "authorizer.serviceAccount('ns', 'sa').group('apps').resource('deployments').subresource('scale')\
                 .namespace('n').name('x').labelSelector('a=b').check('get')",
                "ns/sa get |apps|deployments|scale|n|x",
            ),
        ] {
            assert_eq!(run(&format!("{text}.reason()")), Ok(Val::text(expected)), "{text}");
        }

        let is_true = |text: &str| run(text).unwrap() == Val::Bool(true);
        assert!(is_true("authorizer.requestResource.check('get').allowed()"));
        assert!(is_true("!authorizer.requestResource.check('create').allowed()"));
        assert!(is_true("!authorizer.path('/a').check('get').errored()"));

        for invalid in [
            "authorizer.check('get')",
            "authorizer.group('').check('get')",
            "authorizer.path('')",
            "authorizer.path('/a').name('b')",
            "authorizer.serviceAccount('A', 'b')",
            "authorizer.other",
        ] {
            assert!(run(invalid).is_err(), "{invalid}");
        }
    }
}
