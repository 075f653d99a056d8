//! Authorization: `system:masters`, then the Node authorizer, then RBAC.

pub(crate) mod node;
pub(crate) mod node_component;
pub(crate) mod rbac;

use std::sync::Arc;

use apimachinery::error::{ApiError, ResourceName};
use apimachinery::value::Value;
use arc_swap::ArcSwap;
use auth::User;

use crate::storage::cacher::WatchCache;
use node_component::NodeBinding;
use rbac::{Attributes, RbacObjects, RbacPolicy};

const RBAC_RESOURCES: [&str; 4] = ["clusterroles", "roles", "clusterrolebindings", "rolebindings"];

/// Authorizes requests using the RBAC objects in the watch cache.
#[derive(Debug)]
pub(crate) struct Authorizer {
    cache: Arc<WatchCache>,
    policy: ArcSwap<CachedPolicy>,
}

/// The result of an authorization check.
#[derive(Debug)]
pub(crate) struct AccessDecision {
    pub(crate) allowed: bool,
    /// Set if an RBAC binding allows the request.
    pub(crate) reason: Option<String>,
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

    /// Returns whether `user` may perform the request.
    pub(crate) fn allows(&self, user: &User, attributes: &Attributes<'_>) -> bool {
        if self.is_node_binding_revoked(user, attributes) {
            return false;
        }

        user.in_group(auth::identity::MASTERS)
            || user.node().is_some_and(|node| self.node_allows(node, attributes))
            || self.with_policy(|policy| policy.allows(user, attributes))
    }

    /// Returns whether `user` may perform the request, and the reason if an RBAC binding allows it.
    pub(crate) fn explain(&self, user: &User, attributes: &Attributes<'_>) -> AccessDecision {
        if self.is_node_binding_revoked(user, attributes) {
            return AccessDecision { allowed: false, reason: None };
        }

        if user.in_group(auth::identity::MASTERS)
            || user.node().is_some_and(|node| self.node_allows(node, attributes))
        {
            return AccessDecision { allowed: true, reason: None };
        }
        let source = self.with_policy(|policy| policy.allowing_binding(user, attributes));
        AccessDecision {
            allowed: source.is_some(),
            reason: source.map(|source| format!("RBAC: allowed by {source}")),
        }
    }

    /// Authorizes a request.
    ///
    /// # Errors
    ///
    /// Returns 403 with upstream's message.
    pub(crate) fn check(&self, user: &User, attributes: &Attributes<'_>) -> Result<(), ApiError> {
        if self.allows(user, attributes) { Ok(()) } else { Err(forbidden(user, attributes)) }
    }

    /// Authorizes a request that may have a field selector. A selector on `metadata.name` counts as
    /// naming that object.
    pub(crate) fn check_with_selector(
        &self,
        user: &User,
        attributes: Attributes<'_>,
    ) -> Result<(), ApiError> {
        let is_collection = attributes.name.is_empty()
            && matches!(attributes.verb, "list" | "watch" | "deletecollection");
        let fields = is_collection
            .then(|| api::field_selector::FieldSelector::parse(attributes.fields).ok())
            .flatten();

        let name = fields
            .as_ref()
            .and_then(|selector| selector.requires_exact_match("metadata.name"))
            .unwrap_or(attributes.name);
        self.check(user, &Attributes { name, ..attributes })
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

/// Builds the 403 error with upstream's message.
pub(crate) fn forbidden(user: &User, attributes: &Attributes<'_>) -> ApiError {
    if attributes.resource.is_empty() {
        return ApiError::ForbiddenPath(format!(
            "User {:?} cannot {} path {:?}",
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
            "User {:?} cannot {} resource \"{}{slash}{}\" in API group {:?} {scope}",
            user.name,
            attributes.verb,
            attributes.resource,
            attributes.subresource,
            attributes.group
        ),
        causes: Vec::new(),
    }
}
