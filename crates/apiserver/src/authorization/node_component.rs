//! Limits on the proxy and DNS identities that RBAC cannot express.
//!
//! Every node holds these credentials, so they must not reveal more than the Node authorizer
//! does. They see only the network-related fields of pods, and stop working with their Node.
//!
//! The Ingress controller of a worker uses the proxy's certificate. It can read routes and their
//! key material only while an administrator has selected its Node.

use std::sync::{Arc, LazyLock};

use api::field_selector::FieldSelector;
use apimachinery::raw_json::FieldFilter;
use apimachinery::value::Value;
use auth::User;
use auth::node_component::{PROXY_USER, bound_node, is_node_component};
use well_known::ingress_nodes;

use super::rbac::Attributes;
use super::redaction::field_filter;
use crate::storage::cacher::entry::Entry;
use crate::storage::cacher::{ResourceCache, WatchCache};

static NODE_BINDING_FIELDS: LazyLock<FieldFilter> =
    LazyLock::new(|| field_filter(&["metadata.deletionTimestamp", "metadata.labels"]));

/// Ties a proxy or DNS certificate to the existence of a Node.
#[derive(Debug)]
pub(crate) struct NodeBinding {
    nodes: Arc<ResourceCache>,
    node_name: String,
    /// Whether the Node must be selected to serve Ingresses.
    needs_ingress_label: bool,
    /// The revision of the Node at the last successful check. A watch checks before every batch of
    /// events.
    valid_revision: Option<i64>,
}

impl NodeBinding {
    /// Returns the binding that a request depends on, if any.
    pub(crate) fn for_request(
        cache: &WatchCache,
        user: &User,
        attributes: &Attributes<'_>,
    ) -> Option<Self> {
        if !is_node_component(&user.name) || is_api_server_discovery(attributes) {
            return None;
        }

        let node_name = bound_node(user)?.to_owned();
        let needs_ingress_label = is_ingress_worker_request(user, attributes);
        Some(Self {
            nodes: cache.resource("minions"),
            node_name,
            needs_ingress_label,
            valid_revision: None,
        })
    }

    /// Returns whether the Node that the certificate belongs to exists now.
    pub(crate) fn is_valid(&mut self) -> bool {
        let Some(node) = self.nodes.get(&self.node_name) else { return false };
        if self.valid_revision != Some(node.revision) {
            self.valid_revision = self.accepts(&node).then_some(node.revision);
        }

        self.valid_revision.is_some()
    }

    /// A node can put a finalizer on its own Node, so deletion counts from its start.
    fn accepts(&self, node: &Entry) -> bool {
        let fields = NODE_BINDING_FIELDS.project(&node.json());
        let node: Option<Value> = apimachinery::codec::json::parse(&fields).ok();
        node.is_some_and(|node| {
            let label = apimachinery::meta::label(&node, ingress_nodes::WORKER_LABEL);
            apimachinery::meta::deletion_timestamp(&node).is_none()
                && (!self.needs_ingress_label || label == Some("true"))
        })
    }
}

/// Returns whether a request is one that a worker's Ingress controller needs, beyond the proxy's
/// roles. It is allowed if its [`NodeBinding`] is valid.
pub(crate) fn is_ingress_worker_request(user: &User, attributes: &Attributes<'_>) -> bool {
    if user.name != PROXY_USER
        || bound_node(user).is_none()
        || !matches!(attributes.verb, "list" | "watch")
        || !attributes.subresource.is_empty()
    {
        return false;
    }

    match (attributes.group, attributes.resource) {
        ("networking.k8s.io", "ingresses" | "ingressclasses")
        | ("gateway.networking.k8s.io", _)
        | (kinds::GROUP, "hostnameclaims")
        | ("apiextensions.k8s.io", "customresourcedefinitions") => true,
        ("", "secrets") => {
            attributes.namespace == ingress_nodes::NAMESPACE
                && FieldSelector::parse(attributes.fields).is_ok_and(|selector| {
                    selector.requires_exact_match("type") == Some(ingress_nodes::SECRET_COPY_TYPE)
                })
        }
        _ => false,
    }
}

/// A worker looks up the API servers' addresses before its Node is registered.
fn is_api_server_discovery(attributes: &Attributes<'_>) -> bool {
    let selects_kubernetes = attributes.fields == "metadata.name=kubernetes";

    matches!(attributes.verb, "list" | "watch")
        && (attributes.group, attributes.resource) == ("discovery.k8s.io", "endpointslices")
        && attributes.namespace == "default"
        && selects_kubernetes
}
