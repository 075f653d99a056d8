//! Admission control, in upstream's order. The mutating phase runs the built-in plugins, then
//! MutatingAdmissionPolicy and mutating webhooks. The validating phase then runs their validating
//! counterparts.
//!
//! Upstream: `k8s.io/apiserver/pkg/admission` and `plugin/pkg/admission`.

use api::resource::Resource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;

use crate::registry::{Api, decode};
use crate::request::{Action, Request};
use plugins::{
    certificates, classes, cluster_dns, dra, limit_ranger, namespace_lifecycle, node_restriction,
    pod_security, pods, rbac_escalation, service_account,
};

mod chain;
mod matching;
pub(crate) mod plugins;
mod policy;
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

/// The write that admission is evaluating. Upstream: `admission.Attributes`.
pub(crate) struct AdmissionAttributes<'a> {
    pub(crate) api: &'a Api,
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
        self.request.subresource.is_empty()
            && self.resource.group == group
            && self.resource.plural == plural
    }

    /// Returns whether this is an update that leaves `spec` unchanged.
    fn is_spec_unchanged(&self) -> bool {
        self.old.is_some_and(|old| old["spec"] == self.object["spec"])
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
    decode::dedup_owner_references(
        attrs.object,
        " after mutating admission happens",
        &attrs.request.warnings,
    );

    Ok(())
}

/// Runs policies and webhooks on the body of a subresource that has its own kind, `resource`: a
/// Binding, an Eviction, a Scale or connect options. The resulting writes to other objects do not
/// pass through them again.
///
/// # Errors
///
/// Returns the first rejection.
pub(crate) async fn admit_subresource(
    api: &Api,
    request: &Request,
    resource: &Resource,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<(), ApiError> {
    let attrs = &mut AdmissionAttributes { api, request, resource, object, old };
    let mut chain = chain::MutationChain::default();
    if chain.run(attrs).await? {
        chain.reinvoke(attrs).await?;
    }

    policy::validate(attrs).await?;
    webhook::validate(attrs).await
}

/// Runs the built-in mutating plugins: NamespaceLifecycle, NodeRestriction, LimitRanger,
/// ServiceAccount, TaintNodesByCondition, Priority, DefaultTolerationSeconds, DefaultStorageClass,
/// DefaultIngressClass, StorageObjectInUseProtection, RuntimeClass and PodTopologyLabels.
async fn run_mutating_plugins(attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
    namespace_lifecycle::admit(attrs).await?;
    node_restriction::admit(attrs)?;
    limit_ranger::mutate(attrs);
    service_account::mutate(attrs).await?;
    pods::taint_new_nodes(attrs);

    let spec_has = |class| attrs.object["spec"].has(class);
    if attrs.is_create_of("", "pods")
        && (spec_has("runtimeClassName") || spec_has("priorityClassName"))
    {
        // The class may have just been created, so wait for the watch cache.
        attrs.api.wait_until_fresh().await?;
    }

    pods::resolve_priority(attrs)?;
    pods::add_default_tolerations(attrs);
    classes::set_default_class(attrs);
    classes::add_protection_finalizer(attrs);
    classes::apply_runtime_class(attrs)?;
    pods::add_topology_labels(attrs);

    Ok(())
}

/// Runs the validating admission phase: the built-in plugins, then ValidatingAdmissionPolicy, then
/// ValidatingAdmissionWebhook.
///
/// # Errors
///
/// Returns the first rejection.
pub(crate) async fn validate(attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if attrs.is_delete() {
        namespace_lifecycle::admit_deletion(attrs)?;
        pods::protect_system_priority_classes(attrs)?;
        node_restriction::admit(attrs)?;

        // Mutating webhooks are called for deletes too.
        chain::MutationChain::default().run(attrs).await?;
        policy::validate(attrs).await?;
        return webhook::validate(attrs).await;
    }

    limit_ranger::validate(attrs)?;
    pod_security::validate(attrs)?;
    pods::validate_single_default_priority(attrs)?;
    classes::validate_claim_resize(attrs)?;
    pods::validate_pod_resize(attrs)?;
    classes::validate_runtime_class(attrs)?;
    certificates::validate(attrs)?;
    cluster_dns::validate(attrs).await?;
    dra::validate(attrs)?;
    rbac_escalation::validate(attrs)?;
    policy::authorize_param_access(attrs).await?;
    policy::validate(attrs).await?;

    webhook::validate(attrs).await
}
