//! Identities of the proxy and the DNS server, which run on every node.
//!
//! All nodes share the two user names. A certificate that a node requests for one of them also
//! carries a group that names the node, and the API server honours it only while that Node exists.
//! A control-plane host issues its own certificates, which name no node.

use crate::User;

/// User name of the proxy.
pub const PROXY_USER: &str = "system:kube-proxy";

/// User name of the DNS server.
pub const DNS_USER: &str = "system:serviceaccount:kube-system:dns";

/// The ConfigMap in `kube-system` whose keys are the names of the nodes that an administrator has
/// removed. Such a node may not register, and so gets no rights back, until it joins with a token.
pub const REMOVED_NODES: &str = "ironclad-removed-nodes";

const NODE_GROUP_PREFIX: &str = "ironclad:node-components:";

/// Returns whether `user_name` is the proxy or the DNS server.
#[must_use]
pub fn is_node_component(user_name: &str) -> bool {
    matches!(user_name, PROXY_USER | DNS_USER)
}

/// Returns the group that binds a certificate to the Node called `node`.
#[must_use]
pub fn node_group(node: &str) -> String {
    format!("{NODE_GROUP_PREFIX}{node}")
}

/// Returns the name of the Node that the user's certificate is bound to.
#[must_use]
pub fn bound_node(user: &User) -> Option<&str> {
    user.groups.iter().find_map(|group| group.strip_prefix(NODE_GROUP_PREFIX))
}
