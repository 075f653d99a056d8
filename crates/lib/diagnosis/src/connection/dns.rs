//! Resolves a host name to a Service, as a pod's resolver and the cluster DNS server would.

use std::net::IpAddr;
use std::rc::Rc;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, PodSpec, Service, ServiceSpec};
use serde_json::json;

use crate::cluster::{Cluster, Lookup};
use crate::finding::{Assessment, Finding, Health};
use crate::object::{GroupKind, Object, ObjectRef};
use crate::rules::missing;
use crate::rules::template::TemplateOwner;
use crate::text;

/// Maximum number of ExternalName Services that are followed.
const MAX_ALIASES: usize = 8;

pub(super) struct Resolution {
    pub(super) result: Assessment,
    /// `None` if the trace cannot continue.
    pub(super) service: Option<Rc<Object>>,
}

impl Resolution {
    fn failed(host: &str, findings: impl IntoIterator<Item = Finding>) -> Self {
        Self {
            result: Assessment::new(format!("{host} does not resolve"), findings),
            service: None,
        }
    }

    fn unknown(detail: String) -> Self {
        Self { result: Assessment::unknown(detail), service: None }
    }
}

pub(super) fn resolve(cluster: &Cluster, pod: &Object, host: &str) -> Resolution {
    if let Ok(address) = host.parse() {
        return find_cluster_ip(cluster, pod, address);
    }

    let resolver_findings = check_resolver(cluster, pod);
    if !resolver_findings.is_empty() {
        return Resolution::failed(host, resolver_findings);
    }

    let mut name = host.to_lowercase();
    for _ in 0..MAX_ALIASES {
        let Some(reference) = service_of(cluster, &name, pod.namespace()) else {
            return Resolution::unknown(format!(
                "{name} is not the name of a Service in this cluster"
            ));
        };

        let service = match cluster.get(&reference) {
            Lookup::Found(service) => service,
            Lookup::Unreadable => {
                return Resolution::unknown(format!("{reference} cannot be read"));
            }
            Lookup::Missing => return unresolved(cluster, &name, &reference),
        };

        let spec: ServiceSpec = service.spec();
        if let Some(alias) =
            spec.external_name.filter(|_| spec.type_.as_deref() == Some("ExternalName"))
        {
            // The target of a CNAME record is absolute.
            name = format!("{}.", alias.trim_end_matches('.'));
            continue;
        }

        let addresses = match spec.cluster_ip.as_deref() {
            Some("None") => "the addresses of the pods".to_owned(),
            _ => text::list(spec.cluster_ips.iter().flatten()),
        };
        let detail = format!(
            "{host} resolves to {addresses} (Service {}/{})",
            reference.namespace, reference.name
        );
        return Resolution { result: Assessment::healthy(detail), service: Some(service) };
    }

    Resolution::unknown(format!("{host} is in a loop of ExternalName Services"))
}

fn unresolved(cluster: &Cluster, host: &str, service: &ObjectRef) -> Resolution {
    let services = cluster.list_if_allowed(&service.kind, "");
    let namesake = services.iter().find(|other| other.name() == service.name);

    // A name such as `example.com` has the form of a Service in the namespace `com`.
    let namespace = ObjectRef::new::<Namespace>("", &service.namespace);
    if namesake.is_none() && !host.contains(".svc") && cluster.get(&namespace).is_missing() {
        return Resolution::unknown(format!(
            "there is no {namespace}, and names outside the cluster are not traced"
        ));
    }

    let advice = match namesake {
        Some(other) => format!("Connect to {}.{}", other.name(), other.namespace()),
        None => "For a Service in another namespace, connect to NAME.NAMESPACE".to_owned(),
    };
    Resolution::failed(host, [missing::not_found(cluster, service).advice(advice)])
}

/// Applies a pod's search domains, unless the name is absolute.
fn service_of(cluster: &Cluster, host: &str, namespace: &str) -> Option<ObjectRef> {
    let is_absolute = host.ends_with('.');
    let labels: Vec<&str> = host.trim_end_matches('.').splitn(4, '.').collect();

    match labels[..] {
        [name, namespace, "svc", domain]
            if cluster_domain(cluster).is_none_or(|own| own == domain) =>
        {
            Some(ObjectRef::new::<Service>(namespace, name))
        }
        _ if is_absolute => None,
        [name] => Some(ObjectRef::new::<Service>(namespace, name)),
        [name, namespace] | [name, namespace, "svc"] => {
            Some(ObjectRef::new::<Service>(namespace, name))
        }
        _ => None,
    }
}

fn cluster_domain(cluster: &Cluster) -> Option<String> {
    let info = cluster.get(&ObjectRef::new::<ConfigMap>("kube-public", "cluster-info")).found()?;
    info.field(&["data", "clusterDomain"])
}

/// Checks that the pod sends its queries to a working cluster DNS server.
fn check_resolver(cluster: &Cluster, pod: &Object) -> Vec<Finding> {
    let spec: PodSpec = pod.spec();
    let policy = spec.dns_policy.as_deref().unwrap_or("ClusterFirst");
    let uses_host_network = spec.host_network == Some(true);

    let system_services = cluster.list_if_allowed(&GroupKind::of::<Service>(), "kube-system");
    let server = system_services.iter().find(|service| service.name() == "kube-dns");
    let nameservers = spec.dns_config.and_then(|config| config.nameservers).unwrap_or_default();

    let uses_cluster_dns = match policy {
        "Default" => false,
        "ClusterFirst" => !uses_host_network,
        "None" => server.is_none_or(|s| nameservers.contains(&s.field(&["spec", "clusterIP"]))),
        _ => true,
    };
    if uses_cluster_dns {
        let server = server.map(|server| cluster.assess(&server.reference));
        return server
            .filter(|s| s.health == Health::Failing)
            .map(|s| s.findings)
            .unwrap_or_default();
    }

    let owner = TemplateOwner::of(cluster, pod);
    let network = if uses_host_network { " with hostNetwork" } else { "" };
    let wanted = if uses_host_network { "ClusterFirstWithHostNet" } else { "ClusterFirst" };
    let cause =
        format!("The pod does not use the cluster DNS server: its dnsPolicy is {policy}{network}.");
    let fix = owner.patch(format!("Set dnsPolicy to {wanted}"), &json!({"dnsPolicy": wanted}));
    vec![Finding::new("DNSPolicy", &owner.reference, cause).fixes([fix])]
}

fn find_cluster_ip(cluster: &Cluster, pod: &Object, address: IpAddr) -> Resolution {
    let kind = GroupKind::of::<Service>();
    let mut services =
        [pod.namespace(), ""].into_iter().flat_map(|n| cluster.list_if_allowed(&kind, n));
    let has_address = |service: &Rc<Object>| {
        service.field::<Vec<IpAddr>>(&["spec", "clusterIPs"]).contains(&address)
    };

    let Some(service) = services.find(has_address) else {
        return Resolution::unknown(format!(
            "no Service that you can read has the cluster IP {address}"
        ));
    };
    let detail = format!("not needed for the cluster IP of {}", service.reference);
    Resolution { result: Assessment::healthy(detail), service: Some(service) }
}
