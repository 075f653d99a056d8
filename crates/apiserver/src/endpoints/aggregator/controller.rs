//! Registers APIServices for the local groups, and checks the availability of the remote ones.
//!
//! Upstream: the `autoregister` and `status` controllers of `k8s.io/kube-aggregator`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use api::catalog::Catalog;
use api::resource::{Resource, api_version};
use apimachinery::Subresource;
use apimachinery::error::ApiError;
use apimachinery::json;
use apimachinery::value::Value;
use auth::pki::{CertKeyPair, CertificateAuthority};
use daemon::Context;
use http::Method;
use parking_lot::Mutex;
use storage_format::keys::CRDS_PREFIX;
use tokio::sync::watch;

use crate::controllers::crd;
use crate::controllers::own_objects::{create_or_replace, ensure_exists, new_object};
use crate::endpoints::aggregator::metrics::AvailabilityMetrics;
use crate::endpoints::aggregator::{
    Aggregator, Availability, FrontProxyCerts, ProxyTarget, RemoteApiService,
};
use crate::registry::Registry;
use crate::registry::resources::resource_metrics::METRICS_GROUP;
use crate::storage::etcd::{Precondition, TxnResult, Write};

const GROUP: &str = "apiregistration.k8s.io";

const API_SERVICES_PREFIX: &str = "apiregistration.k8s.io/apiservices";

/// Marks an auto-registered APIService: `onstart` for a built-in group, `true` for one that exists
/// as long as its CRD.
const AUTOMANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";

/// The storage key of the front-proxy CA.
const FRONT_PROXY_CA_KEY: &str = "/registry/ironclad/front-proxy";

/// The interval between availability checks while an APIService is unavailable.
const UNAVAILABLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between availability checks while all APIServices are available.
const AVAILABLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Upstream's `groupPriorityMinimum` and `versionPriority` for each built-in group.
const GROUP_PRIORITIES: [(&str, i64, i64); 21] = [
    ("", 18000, 1),
    ("apps", 17800, 15),
    ("events.k8s.io", 17750, 15),
    ("authentication.k8s.io", 17700, 15),
    ("authorization.k8s.io", 17600, 15),
    ("autoscaling", 17500, 15),
    ("batch", 17400, 15),
    ("certificates.k8s.io", 17300, 15),
    ("networking.k8s.io", 17200, 15),
    ("policy", 17100, 15),
    ("rbac.authorization.k8s.io", 17000, 15),
    ("storage.k8s.io", 16800, 15),
    ("admissionregistration.k8s.io", 16700, 15),
    ("apiextensions.k8s.io", 16700, 15),
    ("scheduling.k8s.io", 16600, 15),
    ("coordination.k8s.io", 16500, 15),
    ("node.k8s.io", 16300, 15),
    ("discovery.k8s.io", 16200, 15),
    ("resource.k8s.io", 16200, 21),
    ("flowcontrol.apiserver.k8s.io", 16100, 21),
    ("storagemigration.k8s.io", 15800, 15),
];

/// Starts the APIService registration and availability controller. `client_ca` is the client CA
/// bundle in PEM.
///
/// Returns a flag that is set after the first pass over the local APIServices.
pub(crate) fn start(
    registry: &Arc<Registry>,
    aggregator: Arc<Aggregator>,
    ctx: &Context,
    client_ca: String,
) -> watch::Receiver<bool> {
    let (has_registered, receiver) = watch::channel(false);
    let registry = registry.clone();
    let ctx = ctx.clone();
    let tasks = ctx.tasks.clone();

    tasks.spawn_critical("api services", async move {
        let mut services = registry.storage.cache.resource(API_SERVICES_PREFIX).subscribe();
        let mut crds = registry.storage.cache.resource(CRDS_PREFIX).subscribe();
        let mut is_initialized = false;
        let metrics = AvailabilityMetrics::new(&ctx.metrics);

        loop {
            let previous = aggregator.remote.load_full();
            let needs_retry = tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                needs_retry = reconcile(&registry, &aggregator, &client_ca, &mut is_initialized, &has_registered) => needs_retry,
            };

            metrics.update(&previous, &aggregator.remote.load());

            let interval = if needs_retry { UNAVAILABLE_CHECK_INTERVAL } else { AVAILABLE_CHECK_INTERVAL };
            let needs_polling = needs_retry || !aggregator.remote_services().is_empty();
            tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                changed = services.changed() => if changed.is_err() { return Ok(()) },
                changed = crds.changed() => if changed.is_err() { return Ok(()) },
                () = tokio::time::sleep(interval), if needs_polling => {}
            }
        }
    });

    receiver
}

/// Runs one reconciliation. Returns whether anything failed or is unavailable, so that it should be
/// retried soon.
async fn reconcile(
    registry: &Arc<Registry>,
    aggregator: &Aggregator,
    client_ca: &str,
    is_initialized: &mut bool,
    has_registered: &watch::Sender<bool>,
) -> bool {
    let mut needs_retry = false;
    let mut record = |result: anyhow::Result<()>| {
        if let Err(error) = &result {
            tracing::info!(error = format!("{error:#}"), "failed to reconcile APIServices");
        }
        needs_retry |= result.is_err();
        result.is_ok()
    };

    *is_initialized = *is_initialized
        || record(publish_authentication_config(registry, aggregator, client_ca).await);
    record(sync_local_api_services(registry).await);
    has_registered.send_replace(true);

    let remotes = check_remote_api_services(registry, aggregator).await;
    needs_retry |= remotes.iter().any(|remote| remote.resources.is_err());
    aggregator.remote.store(Arc::new(remotes));
    needs_retry
}

/// Publishes the `extension-apiserver-authentication` ConfigMap, which tells extension API servers
/// how to authenticate this server and its clients.
async fn publish_authentication_config(
    registry: &Arc<Registry>,
    aggregator: &Aggregator,
    client_ca: &str,
) -> anyhow::Result<()> {
    let ca = load_or_create_front_proxy_ca(registry).await?;
    let mut config_map =
        new_object("v1", "ConfigMap", "kube-system", "extension-apiserver-authentication");

    for (key, value) in [
        ("client-ca-file", client_ca),
        ("requestheader-allowed-names", r#"["front-proxy-client"]"#),
        ("requestheader-client-ca-file", &ca.pair().cert),
        ("requestheader-extra-headers-prefix", r#"["X-Remote-Extra-"]"#),
        ("requestheader-group-headers", r#"["X-Remote-Group"]"#),
        ("requestheader-uid-headers", r#"["X-Remote-Uid"]"#),
        ("requestheader-username-headers", r#"["X-Remote-User"]"#),
    ] {
        config_map.set_at(&["data", key], value);
    }

    let _already_set = aggregator.front_proxy.set(FrontProxyCerts { ca, pair: Mutex::default() });
    create_or_replace(registry, config_map).await
}

/// Loads the front-proxy CA from the store. The first API server to start creates it.
async fn load_or_create_front_proxy_ca(
    registry: &Registry,
) -> anyhow::Result<CertificateAuthority> {
    let key = bytes::Bytes::from_static(FRONT_PROXY_CA_KEY.as_bytes());
    loop {
        let (stored, _) =
            registry.storage.etcd.get(&key).await.context("failed to read the front-proxy CA")?;
        if let Some(stored) = stored {
            let pair = apimachinery::codec::json::parse(&stored.value)
                .map_err(|e| anyhow::anyhow!("{e}"))?;
            let text = |key: &str| pair[key].text().to_owned();

            return Ok(CertificateAuthority::load(&CertKeyPair {
                cert: text("cert"),
                key: text("key"),
            })?);
        }

        let generated =
            CertificateAuthority::generate("front-proxy-ca", registry.clock.now().as_second())?;
        let CertKeyPair { cert, key: private_key } = generated.pair().clone();
        let value = json!({"cert": cert, "key": private_key}).to_bytes().into();
        let write = Write::Put { key: key.clone(), value, lease: 0 };
        let expect = Precondition { key: key.clone(), revision: 0 };

        if let TxnResult::Committed(_) = registry.storage.etcd.txn(&[expect], vec![write]).await? {
            return Ok(generated);
        }
    }
}

/// Creates an APIService for each locally served group and version, and deletes those of removed
/// CRDs. Upstream: the `autoregister` controller.
async fn sync_local_api_services(registry: &Arc<Registry>) -> anyhow::Result<()> {
    let catalog = registry.storage.catalog.load_full();
    let cache = registry.storage.cache.resource(API_SERVICES_PREFIX);
    for desired in local_api_services(&catalog) {
        let name = apimachinery::meta::name(&desired).to_owned();
        if cache.get(&name).is_none() {
            ensure_exists(registry, desired).await?;
            registry.storage.wait_until_fresh().await?;
        }

        let Some(service) = cache.get(&name).map(|entry| entry.parse()) else { continue };
        if service["spec"]["service"].is_null() {
            let reason = Availability::new("Local", "Local APIServices are always available");
            set_available_condition(registry, service, true, &reason).await?;
        }
    }

    let resource = registry.storage.resource(GROUP, "v1", "apiservices");
    for (_, entry) in cache.list("", "") {
        let service = entry.parsed();
        let group = service["spec"]["group"].text();
        let version = service["spec"]["version"].text();

        if apimachinery::meta::label(&service, AUTOMANAGED_LABEL) == Some("true")
            && !catalog.has_version(group, version)
        {
            crd::delete_object(registry, &resource, &service).await?;
        }
    }

    Ok(())
}

/// Builds the APIServices for the locally served groups.
///
/// The built-in metrics API gets none, so that Helm can create metrics-server's under that name.
/// Requests go to a remote APIService for as long as it exists.
fn local_api_services(catalog: &Catalog) -> Vec<Value> {
    let mut services = Vec::new();
    for group in
        catalog.groups().iter().filter(|group| ![GROUP, METRICS_GROUP].contains(&&*group.name))
    {
        let priorities = GROUP_PRIORITIES.iter().find(|(name, ..)| *name == group.name);
        for (i, version) in group.versions.iter().enumerate() {
            let mut resources = catalog.resources_in_version(&group.name, version);
            let custom = resources.any(|resource: &Arc<Resource>| resource.custom);
            let position = i64::try_from(group.versions.len() - i).unwrap_or(1);

            // A built-in version that is not its group's last gets a fixed higher priority. Other
            // groups rank their versions by position.
            let (group_priority, version_priority) = match priorities {
                Some((_, group_priority, version_priority)) => {
                    (*group_priority, if position > 1 { 30 } else { *version_priority })
                }
                None => (if custom { 1000 } else { 100 }, 99 + position),
            };

            let mut service = new_object(
                &api_version(GROUP, "v1"),
                "APIService",
                "",
                &format!("{version}.{}", group.name),
            );

            service.set_at(
                &["metadata", "labels", AUTOMANAGED_LABEL],
                if custom { "true" } else { "onstart" },
            );

            if !group.name.is_empty() {
                service.set_at(&["spec", "group"], group.name.as_ref());
            }

            service.set_at(&["spec", "version"], version.as_ref());
            service.set_at(&["spec", "groupPriorityMinimum"], group_priority);
            service.set_at(&["spec", "versionPriority"], version_priority);
            services.push(service);
        }
    }

    services
}

/// Checks all remote APIServices concurrently and updates their `Available` conditions.
async fn check_remote_api_services(
    registry: &Arc<Registry>,
    aggregator: &Aggregator,
) -> Vec<Arc<RemoteApiService>> {
    let services = registry.storage.cache.resource(API_SERVICES_PREFIX).list("", "");
    let services = services.into_iter().map(|(_, entry)| entry.parsed());
    let remotes = services.filter(|service| !service["spec"]["service"].is_null());
    futures::future::join_all(
        remotes.map(|service| check_availability(registry, aggregator, service)),
    )
    .await
}

async fn check_availability(
    registry: &Arc<Registry>,
    aggregator: &Aggregator,
    service: Arc<Value>,
) -> Arc<RemoteApiService> {
    let spec_field = |key: &str| service["spec"][key].text().to_owned();
    let group = spec_field("group");
    let version = spec_field("version");
    let resources = discover(aggregator, &service, &format!("/apis/{group}/{version}")).await;

    let reason = match &resources {
        Ok(_) => Availability::new("Passed", "all checks passed"),
        Err(reason) => reason.clone(),
    };

    if let Err(error) =
        set_available_condition(registry, (*service).clone(), resources.is_ok(), &reason).await
    {
        tracing::info!(%error, "failed to update APIService availability");
    }

    Arc::new(RemoteApiService { group, version, service, resources })
}

/// Fetches an extension API server's resource list. The error is the reason and message for the
/// `Available` condition.
async fn discover(
    aggregator: &Aggregator,
    service: &Value,
    path: &str,
) -> Result<Value, Availability> {
    let reference = &service["spec"]["service"];
    let service_key = format!("{}/{}", reference["namespace"].text(), reference["name"].text());
    if aggregator.dialer.cache.resource("services/specs").get(&service_key).is_none() {
        return Err(Availability::new(
            "ServiceNotFound",
            format!(
                "service/{} in {:?} is not present",
                reference["name"].text(),
                reference["namespace"].text()
            ),
        ));
    }

    let target = ProxyTarget::resolve(aggregator, service, path);
    let target = target.map_err(|error| Availability::new("MissingEndpoints", error.message()))?;
    let discovery_failure = |reason: String| {
        let text = format!("failing or missing response from {}: {reason}", target.url);
        Availability::new("FailedDiscoveryCheck", text)
    };

    let headers =
        [("x-remote-user", "system:kube-aggregator"), ("x-remote-group", auth::identity::MASTERS)];
    let response =
        target.http_endpoint().request(Method::GET, &headers, Vec::new(), CHECK_TIMEOUT).await;
    let (status, body) = response.map_err(|error| discovery_failure(format!("{error:#}")))?;

    if !status.is_success() {
        return Err(discovery_failure(format!(
            "bad status from {}: {}",
            target.url,
            status.as_u16()
        )));
    }

    let mut list = apimachinery::codec::json::parse(&body)
        .map_err(|error| discovery_failure(error.message()))?;
    Ok(list.remove("resources").unwrap_or_default())
}

/// Writes the `Available` condition if it changed.
async fn set_available_condition(
    registry: &Arc<Registry>,
    mut service: Value,
    available: bool,
    Availability { reason, message }: &Availability,
) -> Result<(), ApiError> {
    let status = if available { "True" } else { "False" };
    let current = apimachinery::meta::condition(&service, "Available");
    let condition_field = |key: &str| current.map_or("", |current| current[key].text());

    if [condition_field("status"), condition_field("reason"), condition_field("message")]
        == [status, reason, message]
    {
        return Ok(());
    }

    let since = match condition_field("lastTransitionTime") {
        since if condition_field("status") == status => since.to_owned(),
        _ => apimachinery::time::format(registry.clock.now()),
    };

    apimachinery::meta::set_condition(
        &mut service,
        json!({
            "type": "Available", "status": status, "reason": *reason, "message": message.as_str(),
            "lastTransitionTime": since,
        }),
    );

    let resource = registry.storage.resource(GROUP, "v1", "apiservices");
    match crd::update_object(registry, &resource, &service, Some(Subresource::Status)).await {
        // The concurrent change triggers another reconciliation.
        Err(ApiError::Conflict { .. } | ApiError::NotFound { .. }) => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_api_services_use_upstream_priorities() {
        let priorities_of = |name: &str| {
            let all = local_api_services(&Catalog::builtin());
            let stored = all.iter().find(|service| apimachinery::meta::name(service) == name);
            stored.map(|s| {
                [&s["spec"]["groupPriorityMinimum"], &s["spec"]["versionPriority"]]
                    .map(Value::as_int)
            })
        };
        assert_eq!(priorities_of("v1."), Some([Some(18000), Some(1)]));
        assert_eq!(priorities_of("v1.autoscaling"), Some([Some(17500), Some(15)]));
        assert_eq!(priorities_of("v2.autoscaling"), Some([Some(17500), Some(30)]));
        assert_eq!(priorities_of("v1.resource.k8s.io"), Some([Some(16200), Some(21)]));
        assert_eq!(priorities_of("v1.apiregistration.k8s.io"), None);
    }
}
