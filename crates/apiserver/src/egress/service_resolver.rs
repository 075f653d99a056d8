//! Resolves a Service to one of its ready endpoints, so that the API server's host needs no service
//! proxy. Upstream: `--enable-aggregator-routing`.

use std::net::SocketAddr;
use std::sync::Arc;

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use daemon::net::dialer::Dialer;
use rand::seq::SliceRandom as _;

use crate::egress::node_dialer::NodeDialer;
use crate::storage::cacher::WatchCache;

/// A server behind a Service.
#[derive(Debug)]
pub(crate) struct Backend {
    /// Its `host:port`.
    pub(crate) address: String,
    pub(crate) dialer: Dialer,
}

impl Backend {
    /// Returns the backend at `address`, which has one of the IPs of `pod`.
    pub(crate) fn in_pod(dialer: &Arc<NodeDialer>, pod: &Value, address: String) -> Self {
        match address.parse::<SocketAddr>() {
            Ok(socket) => Self { dialer: dialer.pod_dialer(pod, socket), address },
            Err(_) => Self::external(address),
        }
    }

    fn external(address: String) -> Self {
        Self { dialer: Dialer::tcp(address.clone()), address }
    }
}

/// Resolves a Service port to one of its backends.
///
/// # Errors
///
/// Returns 503 if the Service does not exist or has no ready endpoints.
pub(crate) fn resolve_service(
    dialer: &Arc<NodeDialer>,
    namespace: &str,
    name: &str,
    port: i64,
) -> Result<Backend, ApiError> {
    let cache = &dialer.cache;
    let service = cache.resource("services/specs").get(&format!("{namespace}/{name}"));
    let not_found = || ApiError::Unavailable(format!("service {name:?} not found"));
    let service = service.ok_or_else(not_found)?.parsed();
    if service["spec"]["type"].text() == "ExternalName" {
        let host = service["spec"]["externalName"].text();
        return Ok(Backend::external(format!("{host}:{port}")));
    }

    let endpoints = ready_endpoints(cache, &service, &port.to_string())?;
    let endpoint = endpoints.first().ok_or_else(|| no_endpoints(name))?;
    Ok(match endpoint.pod(cache, namespace) {
        Some(pod) => Backend::in_pod(dialer, &pod, endpoint.address()),
        None => Backend::external(endpoint.address()),
    })
}

/// One endpoint of a Service port.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) ip: String,
    port: i64,
    /// The name in the endpoint's `targetRef`, or empty. It may be false.
    target_name: String,
}

impl Endpoint {
    /// Returns `host:port`.
    pub(crate) fn address(&self) -> String {
        join_host_port(&self.ip, self.port)
    }

    /// Returns the pod of `namespace` that the endpoint names, if it really has the endpoint's IP.
    pub(crate) fn pod(&self, cache: &WatchCache, namespace: &str) -> Option<Value> {
        let pod = cache.resource("pods").get(&format!("{namespace}/{}", self.target_name))?.parse();
        let ips = items_at(&pod, &["status", "podIPs"]).iter().map(|entry| entry["ip"].text());
        let has_ip = ips.chain([pod["status"]["podIP"].text()]).any(|ip| ip == self.ip);

        (has_ip && !is_finished(&pod)).then_some(pod)
    }
}

/// A finished pod still shows its IP, which a pod of another namespace may have by now.
pub(crate) fn is_finished(pod: &Value) -> bool {
    matches!(pod["status"]["phase"].text(), "Succeeded" | "Failed")
}

/// Returns the ready endpoints of a port of `service`, given by name or number, in random order.
///
/// # Errors
///
/// Returns 503 if there are none.
pub(crate) fn ready_endpoints(
    cache: &WatchCache,
    service: &Value,
    port: &str,
) -> Result<Vec<Endpoint>, ApiError> {
    let slices = cache.resource("endpointslices");
    let slices = slices.list(&format!("{}/", apimachinery::meta::namespace(service)), "");
    let slices: Vec<Value> = slices.into_iter().map(|(_, entry)| entry.parse()).collect();

    let mut endpoints = service_addresses(service, port, &slices)?;
    endpoints.shuffle(&mut rand::rng());
    Ok(endpoints)
}

pub(crate) fn items_at<'a>(value: &'a Value, path: &[&str]) -> &'a [Value] {
    value.at(path).map(Value::items).unwrap_or_default()
}

pub(crate) fn join_host_port(ip: &str, port: i64) -> String {
    if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }
}

pub(crate) fn no_endpoints(name: &str) -> ApiError {
    ApiError::Unavailable(format!("no endpoints available for service {name:?}"))
}

/// Returns the ready endpoints of a Service port, given by name or number.
fn service_addresses(
    service: &Value,
    port: &str,
    slices: &[Value],
) -> Result<Vec<Endpoint>, ApiError> {
    let name = apimachinery::meta::name(service);
    let mut port_name = port;
    if let Ok(number) = port.parse::<i64>() {
        let ports = items_at(service, &["spec", "ports"]);
        let addresses =
            ports.iter().find(|p| p.int_at(&["port"]) == Some(number)).ok_or_else(|| {
                ApiError::Unavailable(format!(
                    "no service port {number} found for service {name:?}"
                ))
            })?;
        port_name = addresses.str_at(&["name"]).unwrap_or("");
    }

    let mut addresses = Vec::new();
    let service_slices = slices
        .iter()
        .filter(|s| apimachinery::meta::label(s, "kubernetes.io/service-name") == Some(name));

    for slice in service_slices {
        let target_port = items_at(slice, &["ports"])
            .iter()
            .find(|p| p.str_at(&["name"]).unwrap_or("") == port_name)
            .and_then(|p| p.int_at(&["port"]));

        let Some(target_port) = target_port else { continue };
        for endpoint in items_at(slice, &["endpoints"]) {
            if endpoint.bool_at(&["conditions", "ready"]) != Some(false) {
                let first = items_at(endpoint, &["addresses"]).first();
                addresses.extend(first.map(|ip| Endpoint {
                    ip: ip.text().to_owned(),
                    port: target_port,
                    target_name: endpoint["targetRef"]["name"].text().to_owned(),
                }));
            }
        }
    }

    if addresses.is_empty() { Err(no_endpoints(name)) } else { Ok(addresses) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Value {
        apimachinery::codec::json::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn service_resolves_to_ready_endpoints_only() {
        let service =
            value(r#"{"metadata":{"name":"s"},"spec":{"ports":[{"name":"web","port":80}]}}"#);
        let slice = value(
            r#"{"metadata":{"labels":{"kubernetes.io/service-name":"s"}},
            "ports":[{"name":"web","port":8080}],"endpoints":[{"addresses":["10.0.0.1"]},
            {"addresses":["10.0.0.2"],"conditions":{"ready":false}}]}"#,
        );

        let resolve = |port| {
            let endpoints = service_addresses(&service, port, std::slice::from_ref(&slice));
            endpoints.map(|all| all.iter().map(Endpoint::address).collect::<Vec<_>>())
        };
        assert_eq!(resolve("80").unwrap(), ["10.0.0.1:8080"]);
        assert_eq!(resolve("web").unwrap(), ["10.0.0.1:8080"]);
        assert_eq!(resolve("").unwrap_err().status().0, 503);
        assert_eq!(resolve("81").unwrap_err().status().0, 503);
    }
}
