//! Decides which resolver a pod's `dnsPolicy` selects. Upstream: `getPodDNSType` in
//! `pkg/kubelet/network/dns`.

use k8s_openapi::api::core::v1::PodSpec;

/// The source of a pod's name servers and search domains, to which its `dnsConfig` adds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodDnsType {
    /// The cluster DNS server, with the search domains of the pod's namespace.
    Cluster,
    /// The resolver settings of the node.
    Host,
    /// Only the `dnsConfig`.
    None,
}

impl PodDnsType {
    /// Returns the source for a pod. An absent policy is `ClusterFirst`.
    #[must_use]
    pub fn of(spec: &PodSpec) -> Self {
        match spec.dns_policy.as_deref().unwrap_or("ClusterFirst") {
            "ClusterFirst" if spec.host_network != Some(true) => Self::Cluster,
            "ClusterFirstWithHostNet" => Self::Cluster,
            "None" => Self::None,
            _ => Self::Host,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_network_needs_its_own_policy_to_use_the_cluster_dns() {
        for (policy, host_network, expected) in [
            (None, None, PodDnsType::Cluster),
            (Some("ClusterFirst"), Some(true), PodDnsType::Host),
            (Some("ClusterFirstWithHostNet"), Some(true), PodDnsType::Cluster),
            (Some("Default"), None, PodDnsType::Host),
            (Some("None"), None, PodDnsType::None),
        ] {
            let dns_policy = policy.map(String::from);
            let spec = PodSpec { dns_policy, host_network, ..PodSpec::default() };
            assert_eq!(PodDnsType::of(&spec), expected, "{policy:?}");
        }
    }
}
