//! The order in which objects come back.

use client::Kind;

/// The order of creation. A stage starts only if the earlier ones are complete, so that no pod runs
/// without its NetworkPolicy, and no controller replaces a claim or a Secret with an empty one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The Namespace itself.
    Namespace,
    /// A token Secret is deleted without its ServiceAccount, and a binding is checked against its Role.
    Identities,
    /// What pods need, and what restricts them.
    Dependencies,
    /// They come after the claims, which may exceed a quota that was lowered since their creation.
    Quotas,
    /// What starts pods.
    Workloads,
    /// Operators create the workloads of their objects if those are missing.
    CustomResources,
}

impl Stage {
    /// Returns the stage of the objects of a kind.
    #[must_use]
    pub fn of(kind: &Kind) -> Self {
        match (kind.group.as_str(), kind.resource.as_str()) {
            ("", "namespaces") => Self::Namespace,
            ("", "serviceaccounts") | ("rbac.authorization.k8s.io", "roles") => Self::Identities,
            ("", "resourcequotas") => Self::Quotas,
            ("", "pods" | "replicationcontrollers") | ("apps" | "batch" | "autoscaling", _) => {
                Self::Workloads
            }
            // CNI plugins and service meshes have policies of their own.
            (_, resource) if resource.ends_with("policies") => Self::Dependencies,
            (group, _) if !group.contains('.') || group.ends_with(".k8s.io") => Self::Dependencies,
            _ => Self::CustomResources,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_protects_a_pod_comes_before_it() {
        let stage = |name: &str| {
            let (resource, group) = name.split_once('.').unwrap_or((name, ""));
            Stage::of(&Kind {
                group: group.into(),
                version: "v1".into(),
                resource: resource.into(),
            })
        };
        for protection in [
            "secrets",
            "resourcequotas",
            "networkpolicies.networking.k8s.io",
            "ciliumnetworkpolicies.cilium.io",
        ] {
            for workload in ["pods", "cronjobs.batch", "clusters.postgresql.cnpg.io"] {
                assert!(stage(protection) < stage(workload), "{protection} {workload}");
            }
        }
    }
}
