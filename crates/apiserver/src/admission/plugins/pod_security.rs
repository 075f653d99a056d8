//! The PodSecurity admission plugin: enforces, or warns about, the Pod Security Standards level in
//! a namespace's labels. The checks themselves are in `api::pod_security`.
//!
//! Upstream: `k8s.io/pod-security-admission`. See
//! <https://kubernetes.io/docs/concepts/security/pod-security-admission/>.

use api::pod_security::{self, Level, Violation, check_pod};
use apimachinery::error::{ApiError, FieldErrors};
use apimachinery::value::Value;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;
use crate::request::Action;

const LABEL_PREFIX: &str = "pod-security.kubernetes.io/";

/// Maximum number of existing pods evaluated when a namespace's enforce level becomes stricter.
const MAX_PODS_TO_CHECK: usize = 3000;

/// Returns the level and version that the namespace's labels set for a mode (`enforce`, `audit` or
/// `warn`).
fn namespace_policy(namespace: &Value, mode: &str) -> (Level, String) {
    let label = |key: &str| apimachinery::meta::label(namespace, &format!("{LABEL_PREFIX}{key}"));
    let level = label(mode).map_or(Level::Privileged, |text| {
        // An invalid `enforce` label fails closed.
        Level::parse(text).unwrap_or(if mode == "enforce" {
            Level::Restricted
        } else {
            Level::Privileged
        })
    });
    (level, label(&format!("{mode}-version")).unwrap_or("latest").to_owned())
}

/// Returns the pod template of a workload resource.
fn pod_template<'a>(attrs: &'a AdmissionAttributes<'_>) -> Option<&'a Value> {
    let path: &[&str] = match (attrs.resource.group.as_ref(), attrs.resource.plural.as_ref()) {
        ("", "podtemplates") => &["template"],
        ("", "replicationcontrollers")
        | ("apps", "deployments" | "replicasets" | "statefulsets" | "daemonsets")
        | ("batch", "jobs") => &["spec", "template"],
        ("batch", "cronjobs") => &["spec", "jobTemplate", "spec", "template"],
        _ => return None,
    };
    attrs.object.at(path)
}

fn format_violations(violations: &[Violation]) -> String {
    let parts = violations.iter().map(|v| match v.detail.as_str() {
        "" => v.reason.to_owned(),
        detail => format!("{} ({detail})", v.reason),
    });
    parts.collect::<Vec<_>>().join(", ")
}

#[derive(Debug)]
pub(super) struct PodSecurity;

#[async_trait]
impl ValidatingPlugin for PodSecurity {
    /// Checks a pod, a workload's pod template, or a namespace's labels.
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if matches!(attrs.request.action, Action::Get { .. }) {
            return Ok(());
        }
        if attrs.is_resource("", "namespaces") {
            return validate_namespace(attrs);
        }

        let is_pod = attrs.resource.group.is_empty() && attrs.resource.plural == "pods";
        let is_relevant = if is_pod {
            let is_relevant =
                matches!(attrs.request.subresource.as_str(), "" | "ephemeralcontainers");
            is_relevant && !attrs.is_spec_unchanged() && is_significant_update(attrs)
        } else {
            attrs.request.subresource.is_empty()
        };

        let subject = if is_pod { Some(&*attrs.object) } else { pod_template(attrs) };
        let Some(subject) = subject.filter(|_| is_relevant) else { return Ok(()) };
        let cache = attrs.storage.cache.resource("namespaces");
        let Some(entry) = cache.get(&attrs.request.namespace) else { return Ok(()) };
        let namespace = entry.parsed();
        let violated = |level, version: &str| {
            check_pod(level, minor_version(version), &subject["metadata"], &subject["spec"])
        };
        let (enforced, version) = namespace_policy(&namespace, "enforce");

        // Only pods are rejected. A workload's template can only cause a warning.
        if is_pod {
            let violated = violated(enforced, &version);
            if !violated.is_empty() {
                return Err(attrs.forbidden(format!(
                    "violates PodSecurity \"{}:{version}\": {}",
                    enforced.name(),
                    format_violations(&violated)
                )));
            }
        }

        let (warn_level, version) = namespace_policy(&namespace, "warn");
        let violated = violated(warn_level, &version);
        if !violated.is_empty() {
            let name = warn_level.name();
            let detail = format_violations(&violated);
            let text = format!("would violate PodSecurity \"{name}:{version}\": {detail}");
            attrs.request.warnings.add([text]);
        }

        Ok(())
    }
}

/// Returns whether this is a create, or an update that changes container names or images.
fn is_significant_update(attrs: &AdmissionAttributes<'_>) -> bool {
    let Some(old) = attrs.old else { return true };
    let container_images = |pod: &Value| {
        ["initContainers", "containers", "ephemeralContainers"].map(|list| {
            let images = pod["spec"][list].items().iter();
            images
                .map(|c| (c["name"].text().to_owned(), c["image"].text().to_owned()))
                .collect::<Vec<_>>()
        })
    };
    container_images(old) != container_images(attrs.object)
}

/// PodSecurity: rejects invalid namespace labels, and warns about existing pods that violate a
/// stricter enforce level.
fn validate_namespace(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if attrs.is_delete() || !attrs.request.subresource.is_empty() {
        return Ok(());
    }

    let errors = label_errors(attrs.object);
    if !errors.is_empty() && attrs.old.is_none_or(|old| label_errors(old) != errors) {
        return Err(ApiError::invalid(
            "",
            "Namespace",
            apimachinery::meta::name(attrs.object),
            errors,
        ));
    }

    let Some(old) = attrs.old else { return Ok(()) };
    let new_policy = namespace_policy(attrs.object, "enforce");
    let old_policy = namespace_policy(old, "enforce");

    // Existing pods need no check if the level stayed the same or became more permissive.
    if new_policy.0 == Level::Privileged
        || new_policy == old_policy
        || (new_policy.1 == old_policy.1 && new_policy.0 < old_policy.0)
    {
        return Ok(());
    }

    let name = apimachinery::meta::name(attrs.object).to_owned();
    let pods = attrs.storage.cache.resource("pods").list(&format!("{name}/"), "");

    // Group pods by their violations, keeping the first pod's name and a count.
    let mut groups: std::collections::BTreeMap<String, (String, usize)> =
        std::collections::BTreeMap::new();
    for (_, entry) in pods.into_iter().take(MAX_PODS_TO_CHECK) {
        let pod = entry.parse();
        let violations =
            check_pod(new_policy.0, minor_version(&new_policy.1), &pod["metadata"], &pod["spec"]);

        if violations.is_empty() {
            continue;
        }

        let reasons: Vec<&str> = violations.iter().map(|v| v.reason).collect();
        let new_group = || (apimachinery::meta::name(&pod).to_owned(), 0);
        groups.entry(reasons.join(", ")).or_insert_with(new_group).1 += 1;
    }

    if groups.is_empty() {
        return Ok(());
    }

    let mut lines: Vec<String> = groups
        .into_iter()
        .map(|(reasons, (pod, count))| match count {
            1 => format!("{pod}: {reasons}"),
            2 => format!("{pod} (and 1 other pod): {reasons}"),
            n => format!("{pod} (and {} other pods): {reasons}", n - 1),
        })
        .collect();
    lines.sort();

    let summary = format!(
        "existing pods in namespace {name:?} violate the new PodSecurity enforce level \"{}:{}\"",
        new_policy.0.name(),
        new_policy.1
    );
    attrs.request.warnings.add(std::iter::once(summary).chain(lines));

    Ok(())
}

fn label_errors(namespace: &Value) -> FieldErrors {
    let mut errors = FieldErrors::new();
    for mode in ["enforce", "audit", "warn"] {
        let key = format!("{LABEL_PREFIX}{mode}");
        if let Some(text) =
            apimachinery::meta::label(namespace, &key).filter(|t| Level::parse(t).is_none())
        {
            let field = format!("metadata.labels[{key}]");
            errors.invalid(field, text, "must be one of privileged, baseline, restricted");
        }

        let key = format!("{key}-version");
        if let Some(text) = apimachinery::meta::label(namespace, &key)
            .filter(|t| pod_security::parse_version(t).is_none())
        {
            let field = format!("metadata.labels[{key}]");
            errors.invalid(field, text, "must be \"latest\" or \"v1.x\"");
        }
    }

    errors
}

/// Returns the minor version of the standards to apply. Defaults to the latest.
fn minor_version(version: &str) -> u32 {
    pod_security::parse_version(version).unwrap_or(pod_security::LATEST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_labels_are_parsed_and_validated() {
        let namespace = apimachinery::codec::json::parse(
            br#"{"metadata":{"labels":{"pod-security.kubernetes.io/enforce":"x",
                "pod-security.kubernetes.io/warn":"baseline","pod-security.kubernetes.io/warn-version":"v1.30"}}}"#,
        )
        .unwrap();
        assert_eq!(namespace_policy(&namespace, "enforce").0, Level::Restricted);
        assert_eq!(namespace_policy(&namespace, "warn"), (Level::Baseline, "v1.30".to_owned()));
        assert_eq!(namespace_policy(&namespace, "audit").0, Level::Privileged);
        assert_eq!(label_errors(&namespace).len(), 1);

        assert_eq!(
            (minor_version("v1.24"), minor_version("latest"), minor_version("1.24")),
            (24, u32::MAX, u32::MAX)
        );
    }
}
