//! The audit annotations of admission webhooks and ValidatingAdmissionPolicy.
//!
//! Upstream: the dispatchers in `k8s.io/apiserver/pkg/admission/plugin`. See
//! <https://kubernetes.io/docs/reference/labels-annotations-taints/audit-annotations/>.

use apimachinery::value::Value;

use crate::audit;

/// The pass of the mutating phase in which a webhook is called.
#[derive(Debug, Clone, Copy)]
pub(super) enum Round {
    First = 0,
    Reinvocation = 1,
}

/// Annotates one call of a webhook. Upstream: `webhookAnnotator`.
#[derive(Debug, Clone, Copy)]
pub(super) struct WebhookAnnotator<'a> {
    pub(super) configuration: &'a str,
    pub(super) webhook: &'a str,
    pub(super) round: Round,
    /// The position among all mutating webhooks, or among the validating webhooks that match.
    pub(super) index: usize,
}

impl WebhookAnnotator<'_> {
    /// Records that a mutating webhook failed and was ignored.
    pub(super) fn mutation_failed_open(self) {
        audit::annotate(&self.key("failed-open.mutation"), || self.webhook);
    }

    /// Records that a validating webhook failed and was ignored.
    pub(super) fn validation_failed_open(self) {
        audit::annotate(&self.key("failed-open.validating"), || self.webhook);
    }

    /// Records that a mutating webhook was called, and whether it changed the object.
    pub(super) fn mutation(self, mutated: bool) {
        audit::annotate(&self.key("mutation"), || self.value(&format!(r#""mutated":{mutated}"#)));
    }

    /// Records a patch. It may hold parts of the object, so it needs the audit level `Request`.
    pub(super) fn patch(self, patch: &Value) {
        if audit::current().is_some_and(|context| context.records(audit::Level::Request)) {
            let value = || self.value(&format!(r#""patch":{patch},"patchType":"JSONPatch""#));
            audit::annotate(&self.key("patch"), value);
        }
    }

    fn key(self, prefix: &str) -> String {
        format!("{prefix}.webhook.admission.k8s.io/round_{}_index_{}", self.round as u8, self.index)
    }

    /// Returns a JSON object with the webhook's names and then `members`, in upstream's order.
    fn value(self, members: &str) -> String {
        let configuration = Value::from(self.configuration);
        let webhook = Value::from(self.webhook);
        format!(r#"{{"configuration":{configuration},"webhook":{webhook},{members}}}"#)
    }
}

/// Records an annotation that a webhook or policy named `owner` supplies, unless its key is invalid.
pub(super) fn annotate_for(owner: &str, key: &str, value: &str) {
    let key = format!("{owner}/{key}");
    if apimachinery::names::validate_qualified_name(&key).is_empty() {
        audit::annotate(&key, || value);
    } else {
        tracing::debug!(owner, "ignoring an audit annotation with an invalid key");
    }
}

/// Records a failed validation of a binding with the `Audit` action. As upstream, only a request's
/// first failure is kept.
pub(super) fn validation_failure(binding: &Value, expression_index: usize, message: &str) {
    audit::annotate("validation.policy.admission.k8s.io/validation_failure", || {
        format!(
            r#"[{{"message":{},"policy":{},"binding":{},"expressionIndex":{},"validationActions":{}}}]"#,
            Value::from(message),
            binding["spec"]["policyName"],
            binding["metadata"]["name"],
            expression_index,
            binding["spec"]["validationActions"],
        )
    });
}
