//! Authorization: `system:masters`, then the Node authorizer, then RBAC.

mod decision;
pub(crate) mod node;
pub(crate) mod node_component;
pub(crate) mod rbac;

use std::sync::Arc;

use apimachinery::error::{ApiError, ResourceName};
use apimachinery::value::Value;
use arc_swap::ArcSwap;
use auth::User;

use crate::storage::cacher::WatchCache;
pub(crate) use decision::{Decision, Verdict};
use node_component::NodeBinding;
use rbac::{Attributes, RbacObjects, RbacPolicy};

const RBAC_RESOURCES: [&str; 4] = ["clusterroles", "roles", "clusterrolebindings", "rolebindings"];

/// Authorizes requests using the RBAC objects in the watch cache.
#[derive(Debug)]
pub(crate) struct Authorizer {
    cache: Arc<WatchCache>,
    policy: ArcSwap<CachedPolicy>,
}

#[derive(Debug, Default)]
struct CachedPolicy {
    /// The revisions of the four RBAC resources that the policy was built from.
    revisions: [i64; 4],
    policy: RbacPolicy,
}

impl Authorizer {
    /// Creates an authorizer that reads from `cache`.
    pub(crate) fn new(cache: Arc<WatchCache>) -> Self {
        Self { cache, policy: ArcSwap::default() }
    }

    /// Calls `inspect` with the current RBAC policy, rebuilding it if any RBAC object changed.
    pub(crate) fn with_policy<T>(&self, inspect: impl FnOnce(&RbacPolicy) -> T) -> T {
        let revisions = RBAC_RESOURCES.map(|name| self.cache.resource(name).last_change_revision());
        let cached = self.policy.load();
        if cached.revisions == revisions {
            return inspect(&cached.policy);
        }

        let read = |name| -> Vec<Value> {
            let resource_cache = self.cache.resource(name);
            resource_cache.list("", "").into_iter().map(|(_, entry)| entry.parse()).collect()
        };

        let [cluster_roles, roles, cluster_role_bindings, role_bindings] = RBAC_RESOURCES.map(read);
        let objects = RbacObjects { cluster_roles, roles, cluster_role_bindings, role_bindings };
        let cached = Arc::new(CachedPolicy { revisions, policy: RbacPolicy::new(&objects) });
        self.policy.store(cached.clone());

        inspect(&cached.policy)
    }

    /// Asks the authorizers in order, until one allows or denies the request.
    #[allow(clippy::unused_async)]
    pub(crate) async fn authorize(&self, user: &User, attributes: &Attributes<'_>) -> Decision {
        if self.is_node_binding_revoked(user, attributes) {
            return Decision::new(Verdict::Deny);
        }

        if user.in_group(auth::identity::MASTERS)
            || user.node().is_some_and(|node| self.node_allows(node, attributes))
        {
            return Decision::new(Verdict::Allow);
        }

        match self.with_policy(|policy| policy.allowing_binding(user, attributes)) {
            Some(binding) => Decision::new(Verdict::Allow).with_reason(binding),
            None => Decision::new(Verdict::NoOpinion),
        }
    }

    /// Returns whether `user` has a permission.
    pub(crate) async fn allows(&self, user: &User, attributes: &Attributes<'_>) -> bool {
        self.authorize(user, attributes).await.is_allowed()
    }

    /// Requires a permission in addition to that for the request itself, such as `impersonate`.
    ///
    /// # Errors
    ///
    /// Returns 403 with upstream's message, or 500 if an authorizer failed.
    pub(crate) async fn require(
        &self,
        user: &User,
        attributes: &Attributes<'_>,
    ) -> Result<(), ApiError> {
        to_result(&self.authorize(user, attributes).await, user, attributes)
    }

    /// Authorizes a request itself. Every REST request and gRPC call is decided here.
    ///
    /// # Errors
    ///
    /// Returns 403 with upstream's message, or 500 if an authorizer failed.
    pub(crate) async fn check(
        &self,
        user: &User,
        attributes: &Attributes<'_>,
    ) -> Result<(), ApiError> {
        let decision = self.authorize(user, attributes).await;
        to_result(&decision, user, attributes)
    }

    /// Like [`Self::check`], for a request that may have a field selector. A selector on
    /// `metadata.name` counts as naming that object.
    pub(crate) async fn check_with_selector(
        &self,
        user: &User,
        attributes: Attributes<'_>,
    ) -> Result<(), ApiError> {
        // Other verbs ignore selectors, so an authorizer must not rely on them.
        if !matches!(attributes.verb, "list" | "watch" | "deletecollection") {
            return self.check(user, &Attributes { fields: "", labels: "", ..attributes }).await;
        }

        let fields = api::field_selector::FieldSelector::parse(attributes.fields).ok();
        let name = match attributes.name {
            "" => fields.as_ref().and_then(|fields| fields.requires_exact_match("metadata.name")),
            name => Some(name),
        };
        self.check(user, &Attributes { name: name.unwrap_or_default(), ..attributes }).await
    }

    /// Returns whether `user` holds a proxy or DNS certificate of a Node that does not exist.
    fn is_node_binding_revoked(&self, user: &User, attributes: &Attributes<'_>) -> bool {
        NodeBinding::for_request(&self.cache, user, attributes)
            .is_some_and(|mut node| !node.is_valid())
    }

    /// The Node authorizer: decides from the node's pods, and falls back to the `system:node`
    /// ClusterRole.
    fn node_allows(&self, node: &str, attributes: &Attributes<'_>) -> bool {
        if let Some(decision) = node::authorize_node(&self.cache, node, attributes) {
            return decision;
        }

        self.with_policy(|policy| {
            let rules = policy.role("", "system:node").unwrap_or_default();
            rules.iter().any(|rule| rule.allows(attributes))
        })
    }
}

/// Converts a decision that does not allow the request to its error.
fn to_result(
    decision: &Decision,
    user: &User,
    attributes: &Attributes<'_>,
) -> Result<(), ApiError> {
    match &decision.error {
        _ if decision.is_allowed() => Ok(()),
        Some(error) => Err(ApiError::Internal(error.to_string())),
        None => Err(forbidden(user, attributes, decision.reason())),
    }
}

/// Builds the 403 error with upstream's message.
fn forbidden(user: &User, attributes: &Attributes<'_>, reason: &str) -> ApiError {
    let reason = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    if attributes.resource.is_empty() {
        return ApiError::ForbiddenPath(format!(
            "User {:?} cannot {} path {:?}{reason}",
            user.name, attributes.verb, attributes.path
        ));
    }

    let slash = if attributes.subresource.is_empty() { "" } else { "/" };
    let scope = if attributes.namespace.is_empty() {
        "at the cluster scope".to_owned()
    } else {
        format!("in the namespace {:?}", attributes.namespace)
    };

    ApiError::Forbidden {
        resource: ResourceName::new(attributes.group, attributes.resource),
        name: attributes.name.to_owned(),
        message: format!(
            "User {:?} cannot {} resource \"{}{slash}{}\" in API group {:?} {scope}{reason}",
            user.name,
            attributes.verb,
            attributes.resource,
            attributes.subresource,
            attributes.group
        ),
        causes: Vec::new(),
    }
}
