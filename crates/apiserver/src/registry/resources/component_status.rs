//! The deprecated ComponentStatus API, which is computed for each request.
//!
//! Upstream (`pkg/registry/core/componentstatus`) probes fixed ports on the API server's own host.
//! Here the scheduler and the controller manager also count as healthy while a replica holds their
//! Lease, because they may run on other hosts or ports.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::{ApiError, ResourceName};
use apimachinery::value::Value;
use daemon::net::http_client::HttpEndpoint;
use daemon::net::tls::ClientTls;
use jiff::Timestamp;

use crate::registry::list::SelectionPredicate;
use crate::registry::{Outcome, Registry};
use crate::request::{Action, List, Request};
use crate::storage::cacher::entry::Entry;
use crate::storage::etcd::StoreError;

const STORE_COMPONENT: &str = "etcd-0";
const COMPONENTS: [&str; 3] = ["controller-manager", "scheduler", STORE_COMPONENT];
const SCHEDULER_HEALTH_URL: &str = "https://127.0.0.1:10259/healthz";
const CONTROLLER_MANAGER_HEALTH_URL: &str = "https://127.0.0.1:10257/healthz";
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a component is unhealthy.
#[derive(Debug, thiserror::Error)]
enum ComponentError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("Get {url:?}: {cause:#}")]
    Unreachable { url: &'static str, cause: anyhow::Error },
    #[error("HTTP probe failed with statuscode: {0}")]
    ProbeFailed(u16),
}

/// Serves `get` and `list`.
pub(crate) async fn serve(registry: &Registry, request: &Request) -> Result<Outcome, ApiError> {
    let Action::List(options) = &request.action else {
        if !COMPONENTS.contains(&request.name.as_str()) {
            let resource = ResourceName::new("", "componentstatus");
            return Err(ApiError::NotFound { resource, name: request.name.clone() });
        }
        return Ok(Outcome::object(component_status(registry, &request.name).await.json()));
    };

    let filter = SelectionPredicate::new(request, options)?;
    let mut items =
        futures::future::join_all(COMPONENTS.map(|name| component_status(registry, name))).await;
    items.retain(|item| filter.matches(item));

    let revision = registry.storage.cache.revision();
    Ok(Outcome::List(List { revision, items, continue_token: String::new(), remaining: None }))
}

async fn component_status(registry: &Registry, name: &str) -> Arc<Entry> {
    let (status, message) = match check_health(registry, name).await {
        Ok(()) => ("True", "ok".to_owned()),
        Err(error) => ("False", error.to_string()),
    };

    let object = apimachinery::json!({
        "apiVersion": "v1", "kind": "ComponentStatus", "metadata": {"name": name},
        "conditions": [{"type": "Healthy", "status": status, "message": message}],
    });
    Entry::from_json(object.to_bytes().into(), 0)
}

async fn check_health(registry: &Registry, name: &str) -> Result<(), ComponentError> {
    let storage = &registry.storage;
    if name == STORE_COMPONENT {
        let read = tokio::time::timeout(PROBE_TIMEOUT, storage.etcd.revision()).await;
        read.unwrap_or(Err(StoreError::Timeout))?;
        return Ok(());
    }

    let key = format!("kube-system/kube-{name}");
    let leases = storage.resource("coordination.k8s.io", "v1", "leases");
    match storage.resource_cache(&leases).get(&key) {
        Some(lease) if is_held(&lease.parse()["spec"], registry.clock.now()) => Ok(()),
        // A control plane with a single host elects no leaders.
        _ if name == "scheduler" => probe(SCHEDULER_HEALTH_URL).await,
        _ => probe(CONTROLLER_MANAGER_HEALTH_URL).await,
    }
}

async fn probe(url: &'static str) -> Result<(), ComponentError> {
    // The components' certificates are self-signed by default. The probe sends no credentials.
    let tls = ClientTls { ca: String::new(), identity: None, server_name: None };
    let endpoint = HttpEndpoint { url, dialer: None, tls: Some(&tls), insecure_skip_verify: true };

    match endpoint.request(http::Method::GET, &[], Vec::new(), PROBE_TIMEOUT).await {
        Ok((status, _)) if status.is_success() => Ok(()),
        Ok((status, _)) => Err(ComponentError::ProbeFailed(status.as_u16())),
        Err(cause) => Err(ComponentError::Unreachable { url, cause }),
    }
}

/// Returns whether the Lease with this `spec` has a holder and has not expired.
fn is_held(spec: &Value, now: Timestamp) -> bool {
    let duration_s = spec.int_at(&["leaseDurationSeconds"]).unwrap_or(0);
    let renewed_at = apimachinery::time::parse(spec["renewTime"].text());

    !spec["holderIdentity"].text().is_empty()
        && renewed_at
            .is_some_and(|renewed_at| now.duration_since(renewed_at).as_secs() < duration_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_or_released_lease_is_not_held() {
        for (holder, now_s, expected) in [("a", 14, true), ("a", 15, false), ("", 1, false)] {
            let spec = apimachinery::json!({
                "holderIdentity": holder, "leaseDurationSeconds": 15, "renewTime": "1970-01-01T00:00:00.000000Z",
            });
            assert_eq!(is_held(&spec, Timestamp::from_second(now_s).unwrap()), expected);
        }
    }
}
