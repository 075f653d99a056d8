//! Admission, in upstream's order: built-in plugins may change an object, then policies and webhooks; then all of them may
//! refuse it.

use api::catalog::Resource;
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

/// By what admission and authorization judge requests, as the cache has it: whole groups, and resources of others.
const JUDGING: &[(&str, Option<&str>)] = &[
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

/// Whether other requests are judged by the objects of a resource.
pub(crate) fn judges_by(resource: &Resource) -> bool {
    JUDGING.iter().any(|(group, plural)| {
        *group == resource.group && plural.is_none_or(|plural| plural == resource.plural)
    })
}

/// A write under review.
pub(crate) struct Review<'a> {
    pub(crate) api: &'a Api,
    pub(crate) request: &'a Request,
    pub(crate) resource: &'a Resource,
    /// The object as it would be stored; for a deletion, as it is.
    pub(crate) object: &'a mut Value,
    pub(crate) old: Option<&'a Value>,
}

impl Review<'_> {
    /// Whether a new object of this resource is reviewed (not one of its subresources).
    fn creates(&self, group: &str, plural: &str) -> bool {
        self.old.is_none() && self.is(group, plural)
    }

    /// Whether an object of this resource is reviewed (not one of its subresources).
    fn is(&self, group: &str, plural: &str) -> bool {
        self.request.subresource.is_empty()
            && self.resource.group == group
            && self.resource.plural == plural
    }

    /// Whether an update leaves what is asked for as it was.
    fn keeps_spec(&self) -> bool {
        self.old.is_some_and(|old| old["spec"] == self.object["spec"])
    }

    fn deletes(&self) -> bool {
        matches!(self.request.action, Action::Delete(_) | Action::DeleteCollection { .. })
    }

    /// 403 in the words of admission.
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

/// Lets everyone change the object who may.
///
/// # Errors
/// The first refusal.
pub(crate) async fn mutate(review: &mut Review<'_>) -> Result<(), ApiError> {
    built_in(review).await?;
    let mut chain = chain::Chain::default();
    if chain.run(review).await? {
        built_in(review).await?;
        chain.again(review).await?;
        api::defaults::apply(review.object, review.resource);
    }
    // A patch comes here with what it made of the object.
    decode::owners_once(
        review.object,
        " after mutating admission happens",
        &review.request.warnings,
    );
    Ok(())
}

/// Asks those who were not built in about what is sent to a subresource that has a kind of its own, `resource`: a binding, an
/// eviction, a scale, what a client wants who connects to a pod. What follows from it for other objects, nobody is asked about.
///
/// # Errors
/// The first refusal.
pub(crate) async fn sent(
    api: &Api,
    request: &Request,
    resource: &Resource,
    object: &mut Value,
    old: Option<&Value>,
) -> Result<(), ApiError> {
    let review = &mut Review { api, request, resource, object, old };
    let mut chain = chain::Chain::default();
    if chain.run(review).await? {
        chain.again(review).await?;
    }
    policy::validate(review).await?;
    webhook::validate(review).await
}

/// Runs the plugins that may change the object.
async fn built_in(review: &mut Review<'_>) -> Result<(), ApiError> {
    namespace_lifecycle::admit(review).await?;
    node_restriction::admit(review)?;
    limit_ranger::mutate(review);
    service_account::mutate(review).await?;
    pods::taint_new_nodes(review);
    let names = |class| review.object["spec"].has(class);
    if review.creates("", "pods") && (names("runtimeClassName") || names("priorityClassName")) {
        // It may have been made a moment ago.
        review.api.catch_up().await?;
    }
    pods::priority(review)?;
    pods::default_tolerations(review);
    classes::defaults(review);
    classes::protect(review);
    classes::runtime(review)?;
    pods::topology_labels(review);
    Ok(())
}

/// Lets everyone refuse what is written who may.
///
/// # Errors
/// The first refusal.
pub(crate) async fn validate(review: &mut Review<'_>) -> Result<(), ApiError> {
    if review.deletes() {
        namespace_lifecycle::admit_deletion(review)?;
        pods::keep_system_priorities(review)?;
        node_restriction::admit(review)?;
        // Whoever may change objects hears of deletions, too.
        chain::Chain::default().run(review).await?;
        policy::validate(review).await?;
        return webhook::validate(review).await;
    }
    limit_ranger::validate(review)?;
    pod_security::validate(review)?;
    pods::one_default_priority(review)?;
    classes::validate_resize(review)?;
    pods::validate_resize(review)?;
    classes::validate_runtime(review)?;
    certificates::validate(review)?;
    cluster_dns::validate(review).await?;
    dra::validate(review)?;
    rbac_escalation::validate(review)?;
    policy::author_reads_params(review).await?;
    policy::validate(review).await?;
    webhook::validate(review).await
}
