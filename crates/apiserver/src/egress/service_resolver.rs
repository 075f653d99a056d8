//! Where the API server reaches a Service: at one of its ready pods, so that no proxy has to run on this machine.

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use rand::seq::IndexedRandom as _;

use crate::storage::cacher::Cache;

/// Where a port of a Service is reached, as `host:port`.
///
/// # Errors
/// 503 for a Service that is not there or has nobody behind it.
pub(crate) fn address(
    cache: &Cache,
    namespace: &str,
    name: &str,
    port: i64,
) -> Result<String, ApiError> {
    let found = cache.shelf("services/specs").get(&format!("{namespace}/{name}"));
    let missing = || ApiError::Unavailable(format!("service {name:?} not found"));
    address_of(cache, &found.ok_or_else(missing)?.tree(), &port.to_string())
}

/// The same for a Service that was read, whose port is given by name or number.
///
/// # Errors
/// 503 when nobody is behind it.
pub(crate) fn address_of(cache: &Cache, service: &Value, port: &str) -> Result<String, ApiError> {
    if service["spec"]["type"].text() == "ExternalName" {
        return Ok(format!("{}:{port}", service["spec"]["externalName"].text()));
    }
    let slices = cache.shelf("endpointslices");
    let slices = slices.list(&format!("{}/", apimachinery::meta::namespace(service)), "");
    let slices: Vec<Value> = slices.into_iter().map(|(_, entry)| entry.parse()).collect();
    let all = service_addresses(service, port, &slices)?;
    all.choose(&mut rand::rng())
        .cloned()
        .ok_or_else(|| no_endpoints(apimachinery::meta::name(service)))
}

pub(crate) fn items<'a>(value: &'a Value, path: &[&str]) -> &'a [Value] {
    value.at(path).map(Value::items).unwrap_or_default()
}

pub(crate) fn joined(ip: &str, port: i64) -> String {
    if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }
}

pub(crate) fn no_endpoints(name: &str) -> ApiError {
    ApiError::Unavailable(format!("no endpoints available for service {name:?}"))
}

/// The ready addresses behind a Service's port, which is given by name or number.
fn service_addresses(
    service: &Value,
    port: &str,
    slices: &[Value],
) -> Result<Vec<String>, ApiError> {
    let name = apimachinery::meta::name(service);
    let mut wanted = port;
    if let Ok(number) = port.parse::<i64>() {
        let ports = items(service, &["spec", "ports"]);
        let found =
            ports.iter().find(|p| p.int_at(&["port"]) == Some(number)).ok_or_else(|| {
                ApiError::Unavailable(format!(
                    "no service port {number} found for service {name:?}"
                ))
            })?;
        wanted = found.str_at(&["name"]).unwrap_or("");
    }
    let mut found = Vec::new();
    let own = slices
        .iter()
        .filter(|s| apimachinery::meta::label(s, "kubernetes.io/service-name") == Some(name));
    for slice in own {
        let target = items(slice, &["ports"])
            .iter()
            .find(|p| p.str_at(&["name"]).unwrap_or("") == wanted)
            .and_then(|p| p.int_at(&["port"]));
        let Some(target) = target else { continue };
        for endpoint in items(slice, &["endpoints"]) {
            if endpoint.bool_at(&["conditions", "ready"]) != Some(false) {
                let first = items(endpoint, &["addresses"]).first();
                found.extend(first.map(|ip| joined(ip.text(), target)));
            }
        }
    }
    if found.is_empty() { Err(no_endpoints(name)) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Value {
        apimachinery::codec::json::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn a_service_is_reached_at_its_ready_pods() {
        let service =
            value(r#"{"metadata":{"name":"s"},"spec":{"ports":[{"name":"web","port":80}]}}"#);
        let slice = value(
            r#"{"metadata":{"labels":{"kubernetes.io/service-name":"s"}},
            "ports":[{"name":"web","port":8080}],"endpoints":[{"addresses":["10.0.0.1"]},
            {"addresses":["10.0.0.2"],"conditions":{"ready":false}}]}"#,
        );
        let reach = |port| service_addresses(&service, port, std::slice::from_ref(&slice));
        assert_eq!(reach("80").unwrap(), ["10.0.0.1:8080"]);
        assert_eq!(reach("web").unwrap(), ["10.0.0.1:8080"]);
        assert_eq!(reach("").unwrap_err().status().0, 503);
        assert_eq!(reach("81").unwrap_err().status().0, 503);
    }
}
