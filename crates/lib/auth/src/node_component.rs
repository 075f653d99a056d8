//! The identities on a node: its own, and those of the proxy and the DNS server.
//!
//! The certificates of a node that has joined with a token carry the ID of that join, which its Host
//! records.
//!
//! All nodes share the user names of the proxy and the DNS server. A certificate that a node
//! requests for one of them also carries a group that names the node, and the API server honours it
//! only while that Node exists. A control-plane host issues its own, which name no node.

use crate::User;

/// User name of the proxy.
pub const PROXY_USER: &str = "system:kube-proxy";

/// User name of the DNS server.
pub const DNS_USER: &str = "system:serviceaccount:kube-system:dns";

/// The ConfigMap in `kube-system` in which release 0.2.0 kept the names of the removed
/// nodes. Such a node may not register, and so gets no rights back, until it joins with a token.
pub const REMOVED_NODES: &str = "ironclad-removed-nodes";

/// The credential ID of the node certificate that a control-plane host issues itself.
pub const CONTROL_PLANE_CREDENTIAL_ID: &str = "control-plane";

/// While `kube-system` has a ConfigMap of this name, a node's certificate without a credential ID needs a
/// Host. A restore creates it if it cannot know which workers of 0.3.0 joined and were removed later.
pub const REQUIRE_CREDENTIAL_IDS: &str = "ironclad-require-credential-ids";

const NODE_GROUP_PREFIX: &str = "ironclad:node-components:";
const CREDENTIAL_GROUP_PREFIX: &str = "ironclad:node-credential:";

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

/// Returns the group that gives a certificate the credential ID `id`.
#[must_use]
pub fn credential_group(id: &str) -> String {
    format!("{CREDENTIAL_GROUP_PREFIX}{id}")
}

/// Returns the credential ID among the `groups` of a certificate.
#[must_use]
pub fn credential_id(groups: &[String]) -> Option<&str> {
    groups.iter().find_map(|group| group.strip_prefix(CREDENTIAL_GROUP_PREFIX))
}
