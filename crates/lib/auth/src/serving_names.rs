//! Location of the ConfigMap that reserves the API servers' names and addresses.
//!
//! API servers write it and the CSR approver reads it. Each value is a comma-separated list.

/// Namespace of the ConfigMap.
pub const CONFIG_MAP_NAMESPACE: &str = "kube-system";

/// Name of the ConfigMap.
pub const CONFIG_MAP_NAME: &str = "ironclad-apiserver-names";
