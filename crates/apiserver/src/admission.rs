//! Admission control, in upstream's order. The mutating phase runs the built-in plugins, then
//! MutatingAdmissionPolicy and mutating webhooks. The validating phase then runs their validating
//! counterparts.
//!
//! Upstream: `k8s.io/apiserver/pkg/admission` and `plugin/pkg/admission`.

use std::sync::Arc;

use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use tracing::debug;

use crate::authorization::Authorizer;
use crate::egress::node_dialer::NodeDialer;
use crate::request::{Action, Request, Warnings};
use crate::storage::Storage;
use plugins::{Plugins, ValidatingPlugin};

mod activation;
mod audit_annotations;
mod cel_authorizer;
mod chain;
mod matching;
pub(crate) mod plugins;
mod policy;
mod programs;
mod webhook;

/// The resources that admission and authorization read from the watch cache, as (group, resource).
/// `None` means the whole group.
const POLICY_INPUTS: &[(&str, Option<&str>)] = &[
    ("", Some("limitranges")),
    ("", Some("namespaces")),
    ("", Some("resourcequotas")),
    ("", Some("serviceaccounts")),
    ("admissionregistration.k8s.io", None),
    ("networking.k8s.io", Some("ingressclasses")),
    ("node.k8s.io", None),
    ("rbac.authorization.k8s.io", None),
    ("scheduling.k8s.io", Some("priorityclasses")),
    ("storage.k8s.io", Some("storageclasses")),
];

/// Returns whether objects of this resource affect the admission or authorization of other
/// requests.
pub(crate) fn is_policy_input(resource: &Resource) -> bool {
    POLICY_INPUTS.iter().any(|(group, plural)| {
        *group == resource.group && plural.is_none_or(|plural| plural == resource.plural)
    })
}

/// The storage keys of the objects that configure webhooks and policies.
const ADMISSION_CONFIGURATION_PREFIXES: [&str; 6] = [
    "/registry/mutatingadmissionpolicies/",
    "/registry/mutatingadmissionpolicybindings/",
    "/registry/mutatingwebhookconfigurations/",
    "/registry/validatingadmissionpolicies/",
    "/registry/validatingadmissionpolicybindings/",
    "/registry/validatingwebhookconfigurations/",
];

/// Fails if an object that may restrict the write is undecodable.
fn check_inputs_are_decodable(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    let undecodable = &attrs.storage.cache.undecodable;
    if undecodable.is_empty() || matching::is_exempt(attrs) {
        return Ok(());
    }

    for prefix in ADMISSION_CONFIGURATION_PREFIXES {
        undecodable.check_prefix(prefix)?;
    }

    let namespace = &attrs.request.namespace;
    if attrs.resource.namespaced {
        undecodable.check_key(&format!("/registry/namespaces/{namespace}"))?;
    }
    if attrs.is_create_of("", "pods") || attrs.is_resource("", "persistentvolumeclaims") {
        undecodable.check_prefix(&format!("/registry/limitranges/{namespace}/"))?;
    }
    Ok(())
}

/// The write that admission is evaluating. Upstream: `admission.Attributes`.
pub(crate) struct AdmissionAttributes<'a> {
    pub(crate) plugins: &'a Plugins,
    pub(crate) storage: &'a Storage,
    /// Connects to webhooks.
    pub(crate) dialer: &'a Arc<NodeDialer>,
    pub(crate) authorizer: &'a Arc<Authorizer>,
    pub(crate) request: &'a Request,
    pub(crate) resource: &'a Resource,
    /// The object as it would be stored. For a delete, the existing object.
    pub(crate) object: &'a mut Value,
    pub(crate) old: Option<&'a Value>,
}

impl AdmissionAttributes<'_> {
    /// Returns whether this is a create of the given resource, not of a subresource.
    fn is_create_of(&self, group: &str, plural: &str) -> bool {
        self.old.is_none() && self.is_resource(group, plural)
    }

    /// Returns whether the request targets the given resource, not a subresource.
    fn is_resource(&self, group: &str, plural: &str) -> bool {
        self.request.subresource.is_none()
            && self.resource.group == group
            && self.resource.plural == plural
    }

    /// Returns whether this is an update that leaves `spec` unchanged.
    fn is_spec_unchanged(&self) -> bool {
        self.old.is_some_and(|old| old["spec"] == self.object["spec"])
    }

    /// Returns an object that an earlier dry run would have created, if this one builds on it.
    fn assumed(&self, kind: &str, namespace: &str, name: &str) -> Option<Arc<Value>> {
        let (Action::Create { options, .. } | Action::Patch { options, .. }) = &self.request.action
        else {
            return None;
        };

        let is_wanted = |object: &&Arc<Value>| {
            object["kind"].text() == kind
                && apimachinery::meta::namespace(object) == namespace
                && apimachinery::meta::name(object) == name
        };
        options.assumed.iter().find(is_wanted).cloned()
    }

    fn is_delete(&self) -> bool {
        matches!(self.request.action, Action::Delete(_) | Action::DeleteCollection { .. })
    }

    /// Builds a 403 error in the format of upstream's `admission.NewForbidden`.
    fn forbidden(&self, message: impl Into<String>) -> ApiError {
        let name = match apimachinery::meta::name(self.object) {
            "" => apimachinery::meta::generate_name(self.object),
            name => name,
        };

        ApiError::Forbidden {
            resource: self.resource.resource_name(),
            name: name.to_owned(),
            message: message.into(),
            causes: Vec::new(),
        }
    }
}

/// Runs the mutating admission phase, including reinvocation.
///
/// # Errors
///
/// Returns the first rejection.
pub(crate) async fn mutate(attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
    run_mutating_plugins(attrs).await?;
    let mut chain = chain::MutationChain::default();
    if chain.run(attrs).await? {
        run_mutating_plugins(attrs).await?;
        chain.reinvoke(attrs).await?;
        api::defaults::apply_defaults(attrs.object, attrs.resource);
    }

    // Admission may have added duplicate owner references, and a patched object has not been
    // checked for them yet.
    dedup_owner_references(
        attrs.object,
        " after mutating admission happens",
        &attrs.request.warnings,
    );

    Ok(())
}

/// Runs policies and webhooks on the body of a subresource that has its own kind: a
/// Binding, an Eviction, a Scale or connect options. The resulting writes to other objects do not
/// pass through them again.
///
/// # Errors
///
/// Returns the first rejection.
pub(crate) async fn admit_subresource(attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
    check_inputs_are_decodable(attrs)?;
    plugins::tenancy::check_connect(attrs).await?;

    let mut chain = chain::MutationChain::default();
    if chain.run(attrs).await? {
        chain.reinvoke(attrs).await?;
    }

    policy::validate(attrs).await?;
    webhook::validate(attrs).await
}

async fn run_mutating_plugins(attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
    for plugin in &attrs.plugins.mutating {
        let result = plugin.admit(attrs).await;
        result.inspect_err(|error| debug!(?plugin, %error, "admission rejected the request"))?;
    }

    Ok(())
}

async fn run_validating_plugins(
    plugins: &[Arc<dyn ValidatingPlugin>],
    attrs: &AdmissionAttributes<'_>,
) -> Result<(), ApiError> {
    for plugin in plugins {
        let result = plugin.validate(attrs).await;
        result.inspect_err(|error| debug!(?plugin, %error, "admission rejected the request"))?;
    }

    Ok(())
}

/// Runs the validating admission phase: the built-in plugins, then ValidatingAdmissionPolicy, then
/// ValidatingAdmissionWebhook.
///
/// # Errors
///
/// Returns the first rejection.
pub(crate) async fn validate(attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
    check_inputs_are_decodable(attrs)?;
    if attrs.is_delete() {
        run_validating_plugins(&attrs.plugins.validating_deletes, attrs).await?;

        // Mutating webhooks are called for deletes too.
        chain::MutationChain::default().run(attrs).await?;
        policy::validate(attrs).await?;
        return webhook::validate(attrs).await;
    }

    run_validating_plugins(&attrs.plugins.validating, attrs).await?;
    policy::authorize_param_access(attrs).await?;
    policy::validate(attrs).await?;

    webhook::validate(attrs).await
}

/// Removes duplicate owner references and adds a warning. `phase_suffix` is inserted into it after
/// "entries".
pub(crate) fn dedup_owner_references(object: &mut Value, phase_suffix: &str, warnings: &Warnings) {
    let owners = object.at_mut(&["metadata", "ownerReferences"]).and_then(Value::as_array_mut);
    let Some(owners) = owners.filter(|owners| owners.len() > 1) else { return };
    let mut seen = std::collections::HashSet::new();
    let mut duplicates = Vec::new();

    for owner in owners.extract_if(.., |owner| !seen.insert(owner.to_string())) {
        duplicates.push(owner["uid"].text().to_owned());
    }

    if !duplicates.is_empty() {
        warnings.add([format!(
            ".metadata.ownerReferences contains duplicate entries{phase_suffix}; API server dedups owner references in 1.20+, and may \
             reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
            duplicates.join(", ")
        )]);
    }
}
