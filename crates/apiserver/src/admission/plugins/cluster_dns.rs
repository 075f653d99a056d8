//! Restricts the DNS server to publishing the `kube-dns` Service and its EndpointSlice.
//!
//! Every node holds the DNS identity. With free write access to even these two objects, one node
//! could redirect the whole cluster's DNS queries, or any address through `externalIPs`. So each
//! part of an object must either stay as it is or take the value that `dns::publish` writes.

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use auth::node_component::DNS_USER;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "kube-dns";
const DNS_PORT: i64 = 53;
const PORTS: [(&str, &str); 2] = [("dns", "UDP"), ("dns-tcp", "TCP")];
const SERVICE_LABELS: [(&str, &str); 3] = [
    ("k8s-app", NAME),
    ("kubernetes.io/cluster-service", "true"),
    ("kubernetes.io/name", "CoreDNS"),
];
const SLICE_LABELS: [(&str, &str); 2] = [
    ("kubernetes.io/service-name", NAME),
    ("endpointslice.kubernetes.io/managed-by", "ironclad-dns"),
];

#[derive(Debug)]
pub(super) struct ClusterDns;

#[async_trait]
impl ValidatingPlugin for ClusterDns {
    /// Checks a write of a Service or EndpointSlice by the DNS identity.
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if attrs.request.user.name != DNS_USER {
            return Ok(());
        }

        let new = &*attrs.object;
        let old = attrs.old.unwrap_or(&Value::Null);
        let is_standard = if attrs.is_resource("", "services") {
            is_standard_service(new, old)
        } else if attrs.is_resource("discovery.k8s.io", "endpointslices") {
            let services = attrs.storage.resource("", "v1", "services");
            let service = attrs.storage.get_consistent(&services, NAMESPACE, NAME).await?;
            service.is_some_and(|service| is_standard_slice(new, old, &service.parse()))
        } else {
            return Ok(());
        };

        if is_standard
            && attrs.request.namespace == NAMESPACE
            && apimachinery::meta::name(new) == NAME
        {
            return Ok(());
        }
        Err(attrs.forbidden(format!(
            "the DNS server can only publish its own address as {NAMESPACE}/{NAME}"
        )))
    }
}

fn is_standard_service(new: &Value, old: &Value) -> bool {
    let spec = &new["spec"];
    let is_unchanged = |field: &str| spec[field] == old["spec"][field];
    let field_is_allowed = |field: &str| match field {
        // Chosen or validated by the API server, and immutable afterwards.
        "clusterIP" | "clusterIPs" | "ipFamilies" if old.is_null() => {
            spec["clusterIP"].text() != "None"
        }
        "type" => spec[field].text() == "ClusterIP",
        "ipFamilyPolicy" => old.is_null() && spec[field].text() == "SingleStack",
        "internalTrafficPolicy" => old.is_null() && spec[field].text() == "Cluster",
        "sessionAffinity" => old.is_null() && spec[field].text() == "None",
        "ports" => {
            let targets_dns = |port: &Value| port["targetPort"].as_int() == Some(DNS_PORT);
            are_dns_ports(&spec[field]) && spec[field].items().iter().all(targets_dns)
        }
        _ => false,
    };

    let mut fields = spec.members().chain(old["spec"].members()).map(|(field, _)| field);
    fields.all(|field| is_unchanged(field) || field_is_allowed(field))
        && is_standard_metadata(new, old, &SERVICE_LABELS)
}

fn is_standard_slice(new: &Value, old: &Value, service: &Value) -> bool {
    // Every node answers at the Service's own address.
    let is_service_address = |endpoint: &Value| {
        endpoint["addresses"].items() == [service["spec"]["clusterIP"].clone()]
            && endpoint["conditions"] == apimachinery::json!({"ready": true})
            && endpoint.members().count() == 2
    };
    let has_standard_endpoint =
        matches!(new["endpoints"].items(), [endpoint] if is_service_address(endpoint));

    (new["endpoints"] == old["endpoints"] || has_standard_endpoint)
        && (new["ports"] == old["ports"] || are_dns_ports(&new["ports"]))
        && is_standard_metadata(new, old, &SLICE_LABELS)
}

fn are_dns_ports(ports: &Value) -> bool {
    let has_port = |(name, protocol): &(&str, &str)| {
        ports.items().iter().any(|port| {
            port["name"].text() == *name
                && port["protocol"].text() == *protocol
                && port["port"].as_int() == Some(DNS_PORT)
        })
    };

    ports.items().len() == PORTS.len() && PORTS.iter().all(has_port)
}

fn is_standard_metadata(new: &Value, old: &Value, labels: &[(&str, &str)]) -> bool {
    let label_is_allowed = |(key, _): (&str, &str)| {
        let value = apimachinery::meta::label(new, key);
        value == apimachinery::meta::label(old, key)
            || value.is_some_and(|v| labels.contains(&(key, v)))
    };
    let is_unchanged = |field: &&str| new["metadata"][*field] == old["metadata"][*field];

    apimachinery::meta::labels(new).chain(apimachinery::meta::labels(old)).all(label_is_allowed)
        && ["annotations", "finalizers", "ownerReferences"].iter().all(is_unchanged)
}
