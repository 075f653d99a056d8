//! The `authorizer` variable of admission policies and match conditions.
//!
//! CEL evaluation is synchronous, but an authorizer may call a webhook. So a check whose decision
//! is not known yet is only noted. The result of that evaluation is discarded, the check is
//! authorized, and the expression runs again. Expressions have no side effects, so the last run
//! gives the same result as one that had waited for each decision.
//!
//! Upstream: `k8s.io/apiserver/pkg/admission/plugin/authorizer`, which also caches decisions.

use std::sync::Arc;

use auth::User;
use cel::{AuthzCheck, AuthzDecision, Error, Program, Val};
use parking_lot::Mutex;

use crate::authorization::Authorizer;
use crate::authorization::rbac::Attributes;

/// Maximum number of distinct checks in one expression. The CEL cost limit allows fewer.
const MAX_CHECKS_PER_EXPRESSION: usize = 64;

/// Authorizes the checks of the expressions that are evaluated for one request.
pub(super) struct CelAuthorizer {
    authorizer: Arc<Authorizer>,
    user: Arc<User>,
    checks: Arc<Mutex<Checks>>,
}

#[derive(Debug, Default)]
struct Checks {
    decided: Vec<(Check, AuthzDecision)>,
    /// The first undecided check of the current run. Later ones may depend on its decision.
    pending: Option<Check>,
}

#[derive(Debug, PartialEq, Eq)]
struct Check {
    target: AuthzCheck,
    verb: String,
}

impl CelAuthorizer {
    pub(super) fn new(authorizer: Arc<Authorizer>, user: Arc<User>) -> Self {
        Self { authorizer, user, checks: Arc::default() }
    }

    /// Returns the value of the `authorizer` variable, which is valid only in [`Self::run`].
    pub(super) fn variable(&self, request_resource: AuthzCheck) -> Val {
        let checks = self.checks.clone();
        let lookup = move |target: &AuthzCheck, verb: &str| {
            let check = Check { target: target.clone(), verb: verb.to_owned() };
            let mut checks = checks.lock();
            if let Some((_, decision)) = checks.decided.iter().find(|(known, _)| *known == check) {
                return decision.clone();
            }

            checks.pending.get_or_insert(check);
            AuthzDecision::default()
        };

        cel::Authorizer::new(Arc::new(lookup), request_resource).into()
    }

    /// Evaluates `program`, and authorizes the checks that it makes.
    ///
    /// # Errors
    ///
    /// Returns the evaluation error.
    pub(super) async fn run(
        &self,
        program: &Program,
        variables: &[(&str, Val)],
    ) -> Result<Val, Error> {
        for _ in 0..=MAX_CHECKS_PER_EXPRESSION {
            let result = program.run(variables);
            let Some(check) = self.checks.lock().pending.take() else { return result };

            let decision = Box::pin(self.authorize(&check)).await;
            self.checks.lock().decided.push((check, decision));
        }

        Err(Error(format!("more than {MAX_CHECKS_PER_EXPRESSION} authorization checks")))
    }

    async fn authorize(&self, Check { target, verb }: &Check) -> AuthzDecision {
        let account = target.service_account.as_ref();
        let account = account.map(|(namespace, name)| User::service_account(namespace, name));

        let attributes = Attributes {
            verb,
            group: &target.group,
            version: "",
            resource: &target.resource,
            subresource: &target.subresource,
            namespace: &target.namespace,
            name: &target.name,
            fields: &target.field_selector,
            labels: &target.label_selector,
            path: &target.path,
        };

        let user = account.as_ref().unwrap_or(&self.user);
        let decision = self.authorizer.authorize(user, &attributes).await;
        AuthzDecision {
            allowed: decision.is_allowed(),
            reason: decision.reason().to_owned(),
            error: decision.error.as_deref().map(str::to_owned),
        }
    }
}
