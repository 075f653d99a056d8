//! The nodes on which the built-in Ingress controller serves traffic, and its identity there.
//!
//! It serves on the control-plane hosts and on selected workers. A worker cannot read Secrets, so
//! the control plane copies those that routes name into Secrets of [`SECRET_COPY_TYPE`].

/// The node label that selects a worker, with the value `true`. NodeRestriction keeps a node from
/// setting it.
pub const WORKER_LABEL: &str = "node-restriction.kubernetes.io/ingress";

/// The label of control-plane nodes.
pub const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The namespace of the copies. NetworkPolicies also see the controller as a pod in it.
pub const NAMESPACE: &str = "kube-system";

/// The `type` of the Secrets that selected workers may read.
pub const SECRET_COPY_TYPE: &str = "ironclad.io/ingress";

/// The key and the value of the label by which NetworkPolicies select the controller.
pub const POD_LABEL: (&str, &str) = ("app.kubernetes.io/name", "ironclad-ingress");
