//! The PodSecurity admission plugin: enforces, audits or warns about the Pod Security Standards
//! level in a namespace's labels, or else the cluster-wide default. The checks themselves are in
//! `component_helpers::pod_security`.
//!
//! Upstream: `k8s.io/pod-security-admission`. See
//! <https://kubernetes.io/docs/concepts/security/pod-security-admission/>.

use std::collections::BTreeMap;
use std::fmt;

use apimachinery::Subresource;
use apimachinery::error::{ApiError, FieldErrors};
use apimachinery::meta::label;
use apimachinery::names::{validate_dns_label, validate_dns_subdomain};
use apimachinery::value::Value;
use component_helpers::pod_security::{self, Level, Violation, check_pod};
use config_file::null_as_default;
use serde::Deserialize;
use tonic::async_trait;
use well_known::workloads::WORKLOADS;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;
use crate::admission::matching::request_namespace;
use crate::audit;
use crate::config_validation::{InvalidField, check_unique};
use crate::request::Action;

const ENFORCE: Mode = Mode {
    name: "enforce",
    level_label: "pod-security.kubernetes.io/enforce",
    version_label: "pod-security.kubernetes.io/enforce-version",
    level_if_invalid: Level::Restricted,
};
const AUDIT: Mode = Mode {
    name: "audit",
    level_label: "pod-security.kubernetes.io/audit",
    version_label: "pod-security.kubernetes.io/audit-version",
    level_if_invalid: Level::Privileged,
};
const WARN: Mode = Mode {
    name: "warn",
    level_label: "pod-security.kubernetes.io/warn",
    version_label: "pod-security.kubernetes.io/warn-version",
    level_if_invalid: Level::Privileged,
};

const ENFORCE_POLICY_ANNOTATION: &str = "pod-security.kubernetes.io/enforce-policy";
const AUDIT_VIOLATIONS_ANNOTATION: &str = "pod-security.kubernetes.io/audit-violations";
const EXEMPT_ANNOTATION: &str = "pod-security.kubernetes.io/exempt";
const ERROR_ANNOTATION: &str = "pod-security.kubernetes.io/error";

const INVALID_LEVEL: &str = "must be one of privileged, baseline, restricted";
const INVALID_VERSION: &str = "must be \"latest\" or \"v1.x\"";

/// Maximum number of existing pods evaluated when a namespace's enforce level becomes stricter.
const MAX_PODS_TO_CHECK: usize = 3000;

/// One of the ways in which a level applies to a namespace.
struct Mode {
    name: &'static str,
    level_label: &'static str,
    version_label: &'static str,
    level_if_invalid: Level,
}

impl Mode {
    /// Returns the level and version in the namespace's labels, with `default` for a missing label.
    fn read(&self, namespace: &Value, default: LevelVersion) -> LevelVersion {
        let level = label(namespace, self.level_label)
            .map(|text| Level::parse(text).unwrap_or(self.level_if_invalid));
        let minor = label(namespace, self.version_label)
            .map(|text| pod_security::parse_version(text).unwrap_or(pod_security::LATEST));

        LevelVersion {
            level: level.unwrap_or(default.level),
            minor: minor.unwrap_or(default.minor),
        }
    }

    /// Parses this mode's fields of the configuration's `defaults`.
    fn parse_default(&self, level: &str, version: &str) -> Result<LevelVersion, InvalidField> {
        let mut result = LevelVersion::default();
        if !level.is_empty() {
            let invalid = || InvalidField::new(format!("defaults.{}", self.name), INVALID_LEVEL);
            result.level = Level::parse(level).ok_or_else(invalid)?;
        }

        if !version.is_empty() {
            let field = format!("defaults.{}-version", self.name);
            let invalid = || InvalidField::new(field, INVALID_VERSION);
            result.minor = pod_security::parse_version(version).ok_or_else(invalid)?;
        }

        Ok(result)
    }
}

/// A level at one version of the standards. It is displayed as `baseline:v1.30`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LevelVersion {
    level: Level,
    minor: u32,
}

impl Default for LevelVersion {
    fn default() -> Self {
        Self { level: Level::Privileged, minor: pod_security::LATEST }
    }
}

impl fmt::Display for LevelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.minor {
            pod_security::LATEST => write!(f, "{}:latest", self.level.name()),
            minor => write!(f, "{}:v1.{minor}", self.level.name()),
        }
    }
}

impl LevelVersion {
    /// Checks a pod or a pod template.
    fn violations(self, pod: &Value) -> Vec<Violation> {
        check_pod(self.level, self.minor, &pod["metadata"], &pod["spec"])
    }

    /// Describes the violations of a pod or pod template, if there are any.
    fn describe_violations(self, pod: &Value) -> Option<String> {
        let violations = self.violations(pod);
        (!violations.is_empty())
            .then(|| format!("PodSecurity \"{self}\": {}", format_violations(&violations)))
    }

    fn is_privileged(self) -> bool {
        self.level == Level::Privileged
    }
}

/// The level of each mode.
#[derive(Debug, Clone, Copy, Default)]
struct Policy {
    enforce: LevelVersion,
    audit: LevelVersion,
    warn: LevelVersion,
}

impl Policy {
    /// Returns the policy of a namespace, given that `self` holds the defaults. Upstream:
    /// `PolicyToEvaluate`.
    fn for_namespace(self, namespace: &Value) -> Self {
        let enforce = ENFORCE.read(namespace, self.enforce);
        let mut warn = WARN.read(namespace, self.warn);

        // Only pods are rejected, so without a warning a Deployment would seem to be accepted.
        let has_enforce_label =
            label(namespace, ENFORCE.level_label).and_then(Level::parse).is_some();
        if has_enforce_label
            && label(namespace, WARN.level_label).is_none()
            && enforce.level > warn.level
        {
            warn = WARN.read(namespace, enforce);
        }

        Self { enforce, audit: AUDIT.read(namespace, self.audit), warn }
    }

    fn levels(self) -> [LevelVersion; 3] {
        [self.enforce, self.audit, self.warn]
    }

    fn is_fully_privileged(self) -> bool {
        self.levels().into_iter().all(LevelVersion::is_privileged)
    }

    /// Returns whether both policies accept the same pods in every mode.
    fn is_equivalent(self, other: Self) -> bool {
        let mut pairs = self.levels().into_iter().zip(other.levels());
        pairs.all(|(a, b)| a == b || (a.is_privileged() && b.is_privileged()))
    }
}

/// The `defaults` of a `PodSecurityConfiguration`. Empty means `privileged` or `latest`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(in crate::admission) struct Defaults {
    enforce: String,
    enforce_version: String,
    audit: String,
    audit_version: String,
    warn: String,
    warn_version: String,
}

/// The `exemptions` of a `PodSecurityConfiguration`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(in crate::admission) struct Exemptions {
    #[serde(deserialize_with = "null_as_default")]
    usernames: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    namespaces: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    runtime_classes: Vec<String>,
}

impl Exemptions {
    fn validate(&self) -> Result<(), InvalidField> {
        let check = |list: &str, names: &[String], errors_of: fn(&str) -> Vec<String>| {
            for (i, name) in names.iter().enumerate() {
                if let Some(reason) = errors_of(name).first() {
                    return Err(InvalidField::new(format!("{list}[{i}]"), reason));
                }
            }
            check_unique(list, "", names)
        };

        check("exemptions.namespaces", &self.namespaces, validate_dns_label)?;
        check("exemptions.runtimeClasses", &self.runtime_classes, validate_dns_subdomain)?;
        check("exemptions.usernames", &self.usernames, |name| {
            name.is_empty().then(|| "username must not be empty".to_owned()).into_iter().collect()
        })
    }

    fn covers_runtime_class(&self, pod: &Value) -> bool {
        self.runtime_classes.iter().any(|name| name == pod["spec"]["runtimeClassName"].text())
    }
}

/// Returns the pod template of a workload resource.
fn pod_template<'a>(attrs: &'a AdmissionAttributes<'_>) -> Option<&'a Value> {
    let resource = (attrs.resource.group.as_ref(), attrs.resource.plural.as_ref());
    if resource == ("", "podtemplates") {
        return attrs.object.at(&["template"]);
    }

    let workload = WORKLOADS
        .iter()
        .find(|kind| kind.has_template() && (kind.group(), kind.plural()) == resource)?;
    attrs.object.at(workload.pod_path)
}

fn format_violations(violations: &[Violation]) -> String {
    let parts = violations.iter().map(|v| match v.detail.as_str() {
        "" => v.reason.to_owned(),
        detail => format!("{} ({detail})", v.reason),
    });
    parts.collect::<Vec<_>>().join(", ")
}

#[derive(Debug, Default)]
pub(in crate::admission) struct PodSecurity {
    defaults: Policy,
    exemptions: Exemptions,
}

#[async_trait]
impl ValidatingPlugin for PodSecurity {
    /// Checks a pod, a workload's pod template, or a namespace's labels.
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if matches!(attrs.request.action, Action::Get { .. }) {
            return Ok(());
        }
        if attrs.is_resource("", "namespaces") {
            return self.validate_namespace(attrs);
        }

        let is_pod = attrs.resource.group.is_empty() && attrs.resource.plural == "pods";
        match (attrs.request.subresource, pod_template(attrs)) {
            (None | Some(Subresource::EphemeralContainers), _) if is_pod => {
                return self.validate_pod(attrs);
            }
            (None, Some(template)) => self.validate_template(attrs, template),
            _ => {}
        }

        Ok(())
    }
}

impl PodSecurity {
    /// Validates the parts of a `PodSecurityConfiguration`.
    pub(in crate::admission) fn new(
        defaults: &Defaults,
        exemptions: Exemptions,
    ) -> Result<Self, InvalidField> {
        exemptions.validate()?;
        let defaults = Policy {
            enforce: ENFORCE.parse_default(&defaults.enforce, &defaults.enforce_version)?,
            audit: AUDIT.parse_default(&defaults.audit, &defaults.audit_version)?,
            warn: WARN.parse_default(&defaults.warn, &defaults.warn_version)?,
        };

        Ok(Self { defaults, exemptions })
    }

    /// Returns what is enforced in a namespace without labels.
    pub(super) fn default_level(&self) -> Level {
        self.defaults.enforce.level
    }

    fn validate_pod(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let Some(policy) = self.request_policy(attrs) else { return Ok(()) };
        if policy.is_fully_privileged() {
            audit::annotate(ENFORCE_POLICY_ANNOTATION, || "privileged:latest");
            return Ok(());
        }

        if attrs.is_spec_unchanged()
            || !is_significant_update(attrs)
            || self.exempts_runtime_class(attrs.object)
        {
            return Ok(());
        }

        audit::annotate(ENFORCE_POLICY_ANNOTATION, || policy.enforce.to_string());
        audit_violations(policy, attrs.object);
        if let Some(violations) = policy.enforce.describe_violations(attrs.object) {
            return Err(attrs.forbidden(format!("violates {violations}")));
        }

        if policy.warn != policy.enforce {
            warn_of_violations(attrs, policy, attrs.object);
        }
        Ok(())
    }

    /// Audits and warns about a workload's pod template, which is never rejected.
    fn validate_template(&self, attrs: &AdmissionAttributes<'_>, template: &Value) {
        let Some(policy) = self.request_policy(attrs) else { return };
        let is_unchecked = policy.audit.is_privileged() && policy.warn.is_privileged();
        if is_unchecked || self.exempts_runtime_class(template) {
            return;
        }

        audit_violations(policy, template);
        warn_of_violations(attrs, policy, template);
    }

    /// Returns the policy of the request's namespace, or `None` if the namespace or the user is
    /// exempt. The audit log records exemptions and invalid labels.
    fn request_policy(&self, attrs: &AdmissionAttributes<'_>) -> Option<Policy> {
        if self.exemptions.namespaces.contains(&attrs.request.namespace) {
            audit::annotate(EXEMPT_ANNOTATION, || "namespace");
            return None;
        }
        if self.exemptions.usernames.contains(&attrs.request.user.name) {
            audit::annotate(EXEMPT_ANNOTATION, || "user");
            return None;
        }

        let Some(namespace) = request_namespace(attrs) else { return Some(self.defaults) };
        if let Some(error) = label_errors(&namespace).iter().next() {
            let message =
                || format!("Failed to parse policy: {}: {}", error.field, error.message());
            audit::annotate(ERROR_ANNOTATION, message);
        }

        Some(self.defaults.for_namespace(&namespace))
    }

    /// Returns whether the pod's RuntimeClass is exempt, and records that in the audit log.
    fn exempts_runtime_class(&self, pod: &Value) -> bool {
        let is_exempt = self.exemptions.covers_runtime_class(pod);
        if is_exempt {
            audit::annotate(EXEMPT_ANNOTATION, || "runtimeClass");
        }
        is_exempt
    }

    /// Rejects invalid namespace labels, and warns about existing pods that violate a stricter
    /// enforce level.
    fn validate_namespace(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let name = apimachinery::meta::name(attrs.object);
        let errors = label_errors(attrs.object);
        if !errors.is_empty() && attrs.old.is_none_or(|old| label_errors(old) != errors) {
            return Err(ApiError::invalid("", "Namespace", name, errors));
        }

        // Existing pods need no check if the level stayed the same or became more permissive.
        let policy = self.defaults.for_namespace(attrs.object);
        let new = policy.enforce;
        if let Some(old) = attrs.old.map(|old| self.defaults.for_namespace(old).enforce)
            && (new.is_privileged() || (new.minor == old.minor && new.level <= old.level))
        {
            return Ok(());
        }

        if self.exemptions.namespaces.iter().any(|exempt| exempt == name) {
            attrs.request.warnings.add(self.exempt_namespace_warning(attrs.object, policy));
        } else if attrs.old.is_some() {
            attrs.request.warnings.add(self.existing_pod_warnings(attrs, name, new));
        }

        Ok(())
    }

    /// Returns the warning that the labels of an exempt namespace have no effect.
    fn exempt_namespace_warning(&self, namespace: &Value, policy: Policy) -> Option<String> {
        if policy.is_fully_privileged() || policy.is_equivalent(self.defaults) {
            return None;
        }

        let mut ignored = Vec::new();
        for (mode, level) in [ENFORCE, AUDIT, WARN].into_iter().zip(policy.levels()) {
            let own_label =
                label(namespace, mode.level_label).or(label(namespace, mode.version_label));
            if own_label.is_some() && !level.is_privileged() {
                ignored.push(format!("{}={level}", mode.name));
            }
        }

        Some(format!(
            "namespace {:?} is exempt from Pod Security, and the policy ({}) will be ignored",
            apimachinery::meta::name(namespace),
            ignored.join(", ")
        ))
    }

    /// Returns the warnings about the pods of a namespace that violate `enforce`.
    fn existing_pod_warnings(
        &self,
        attrs: &AdmissionAttributes<'_>,
        namespace: &str,
        enforce: LevelVersion,
    ) -> Vec<String> {
        let pods = attrs.storage.cache.resource("pods").list(&format!("{namespace}/"), "");

        // Group pods by their violations, keeping the first pod's name and a count.
        let mut groups: BTreeMap<String, (String, usize)> = BTreeMap::new();
        for (_, entry) in pods.into_iter().take(MAX_PODS_TO_CHECK) {
            let pod = entry.parse();
            let violations = enforce.violations(&pod);
            if violations.is_empty() || self.exemptions.covers_runtime_class(&pod) {
                continue;
            }

            let reasons: Vec<&str> = violations.iter().map(|v| v.reason).collect();
            let new_group = || (apimachinery::meta::name(&pod).to_owned(), 0);
            groups.entry(reasons.join(", ")).or_insert_with(new_group).1 += 1;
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

        if !lines.is_empty() {
            let summary = format!(
                "existing pods in namespace {namespace:?} violate the new PodSecurity enforce \
                 level \"{enforce}\""
            );
            lines.insert(0, summary);
        }
        lines
    }
}

/// Records the violations of the audit level in the audit log.
fn audit_violations(policy: Policy, pod: &Value) {
    if let Some(violations) = policy.audit.describe_violations(pod) {
        audit::annotate(AUDIT_VIOLATIONS_ANNOTATION, || format!("would violate {violations}"));
    }
}

/// Warns the client about the violations of the warn level.
fn warn_of_violations(attrs: &AdmissionAttributes<'_>, policy: Policy, pod: &Value) {
    let violations = policy.warn.describe_violations(pod);
    attrs.request.warnings.add(violations.map(|text| format!("would violate {text}")));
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

fn label_errors(namespace: &Value) -> FieldErrors {
    let mut errors = FieldErrors::new();
    for Mode { level_label, version_label, .. } in [ENFORCE, AUDIT, WARN] {
        if let Some(text) = label(namespace, level_label).filter(|t| Level::parse(t).is_none()) {
            errors.invalid(format!("metadata.labels[{level_label}]"), text, INVALID_LEVEL);
        }

        let version = label(namespace, version_label);
        if let Some(text) = version.filter(|t| pod_security::parse_version(t).is_none()) {
            errors.invalid(format!("metadata.labels[{version_label}]"), text, INVALID_VERSION);
        }
    }

    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_labels_override_defaults_and_warn_follows_enforce() {
        let defaults = Defaults {
            enforce: "baseline".into(),
            audit: "restricted".into(),
            audit_version: "v1.25".into(),
            ..Defaults::default()
        };
        let defaults = PodSecurity::new(&defaults, Exemptions::default()).unwrap().defaults;

        for (labels, expected, errors) in [
            ("", "baseline:latest restricted:v1.25 privileged:latest", 0),
            ("audit=baseline", "baseline:latest baseline:v1.25 privileged:latest", 0),
            ("enforce=privileged", "privileged:latest restricted:v1.25 privileged:latest", 0),
            (
                "enforce=baseline enforce-version=v1.30",
                "baseline:v1.30 restricted:v1.25 baseline:v1.30",
                0,
            ),
            (
                "enforce=baseline warn-version=v1.24",
                "baseline:latest restricted:v1.25 baseline:v1.24",
                0,
            ),
            (
                "enforce=baseline warn=privileged",
                "baseline:latest restricted:v1.25 privileged:latest",
                0,
            ),
            (
                "enforce=x audit=x audit-version=1.2",
                "restricted:latest privileged:latest privileged:latest",
                3,
            ),
        ] {
            let mut namespace = Value::object();
            for (key, value) in labels.split(' ').filter_map(|pair| pair.split_once('=')) {
                let key = format!("pod-security.kubernetes.io/{key}");
                namespace.set_at(&["metadata", "labels", &key], value);
            }

            let levels = defaults.for_namespace(&namespace).levels().map(|level| level.to_string());
            assert_eq!(levels.join(" "), expected, "{labels}");
            assert_eq!(label_errors(&namespace).len(), errors, "{labels}");
        }
    }
}
