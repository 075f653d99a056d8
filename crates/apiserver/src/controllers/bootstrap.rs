//! Creates the objects that every cluster needs: system namespaces, default RBAC roles and
//! bindings, PriorityClasses and the `kubernetes` Service.
//!
//! The objects are defined in `deploy/manifests`. `endpoint_reconciler` maintains the Service's
//! endpoints.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use daemon::{Backoff, Context};

use crate::controllers::endpoint_reconciler;
use crate::controllers::own_objects::{
    ensure_exists, internal_request, internal_write_options, new_object, parse_manifest,
    unless_undecodable,
};
use crate::registry::Registry;
use crate::registry::field_tracking::FieldTracking;
use crate::registry::resources::service::repair_allocations;
use crate::registry::update::UpdatedObject;
use crate::storage::etcd::StoreError;

const MANIFESTS: [&str; 3] = [
    include_str!("../../../../deploy/manifests/bootstrap.jsonl"),
    include_str!("../../../../deploy/manifests/rbac.jsonl"),
    include_str!("../../../../deploy/manifests/components.jsonl"),
];

/// The minimum interval between runs of the Service repair loop.
const MIN_REPAIR_INTERVAL: Duration = Duration::from_secs(10);
const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

/// Maximum number of bootstrap objects that are written at once.
const MAX_CONCURRENT_WRITES: usize = 30;

const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Creates missing bootstrap objects and starts publishing this server's endpoint. Waits for the
/// store if it becomes unavailable.
pub(crate) async fn ensure_bootstrap_objects(
    registry: &Arc<Registry>,
    advertised: SocketAddr,
    ctx: &Context,
) -> anyhow::Result<()> {
    retry_during_store_outage(registry, ctx, || create_missing_objects(registry, advertised))
        .await?;

    // Services that Kubernetes stored lack some records, so add them before anything is allocated.
    // A full store must not prevent the start, and the loop tries again.
    if let Err(error) = repair_allocations(registry).await {
        tracing::info!(error = format!("{error:#}"), "failed to repair Service allocations");
    }
    ctx.tasks.spawn_loop(
        "service repair",
        run_service_repair(registry.clone(), default_kubernetes_service(registry, advertised)?),
    );

    let start_reconciler = || endpoint_reconciler::start(registry, advertised, ctx);
    retry_during_store_outage(registry, ctx, start_reconciler).await
}

/// Repeats an idempotent startup step for as long as it fails because the store is unavailable.
///
/// # Errors
///
/// Fails with any other error of the step, or if shutdown begins.
async fn retry_during_store_outage<F>(
    registry: &Registry,
    ctx: &Context,
    step: impl Fn() -> F,
) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut result = step().await;

    while let Err(error) = &result
        && is_store_outage(error)
    {
        tracing::info!(error = format!("{error:#}"), "waiting for the store");
        let delay = ctx.shutdown.run_until_cancelled(tokio::time::sleep(backoff.delay())).await;
        delay.context("stopped while waiting for the store")?;

        // A write whose response was lost may have been committed, so the step must see it.
        result = match registry.storage.wait_until_fresh().await {
            Ok(_revision) => step().await,
            Err(error) => Err(error.into()),
        };
    }

    result
}

fn is_store_outage(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(StoreError::Unavailable(_) | StoreError::Timeout | StoreError::Overloaded)
    ) || matches!(
        error.downcast_ref(),
        Some(
            ApiError::Unavailable(_)
                | ApiError::Timeout { .. }
                | ApiError::TooManyRequests { .. }
                | ApiError::VersionTooLarge { .. }
        )
    )
}

async fn create_missing_objects(
    registry: &Arc<Registry>,
    advertised: SocketAddr,
) -> anyhow::Result<()> {
    // Concurrent writes share the store's transactions. The first file has the namespaces.
    for text in MANIFESTS {
        let lines = Vec::from_iter(text.lines().filter(|line| !line.is_empty()));
        for batch in lines.chunks(MAX_CONCURRENT_WRITES) {
            let writes = batch.iter().map(|line| ensure_manifest(registry, line));
            futures::future::try_join_all(writes).await?;
        }
    }

    ensure_exists(registry, default_service_cidr(registry)).await?;
    ensure_exists(registry, default_kubernetes_service(registry, advertised)?).await?;
    ensure_exists(registry, token_tracking_config_map(registry)).await
}

async fn ensure_manifest(registry: &Arc<Registry>, line: &str) -> anyhow::Result<()> {
    let object = parse_manifest(line)?;
    ensure_exists(registry, object.clone()).await?;
    reconcile_rbac(registry, &object).await
}

/// Recreates the `kubernetes` Service and repairs IPAddress allocations whenever an IPAddress
/// changes.
async fn run_service_repair(registry: Arc<Registry>, kubernetes_service: Value) {
    let mut changes = registry.storage.cache.resource("ipaddresses").subscribe();
    loop {
        changes.mark_unchanged();
        let result = ensure_exists(&registry, kubernetes_service.clone())
            .await
            .and(repair_allocations(&registry).await);
        tokio::time::sleep(MIN_REPAIR_INTERVAL).await;

        match result {
            Ok(()) => drop(changes.changed().await),
            Err(error) => tracing::warn!(
                error = format!("{error:#}"),
                "failed to repair service IP allocations"
            ),
        }
    }
}

/// Reconciles a default role or binding: restores missing rules, subjects, labels and annotations,
/// and keeps user additions. An object annotated `autoupdate: false` is left alone.
async fn reconcile_rbac(registry: &Arc<Registry>, desired: &Value) -> anyhow::Result<()> {
    let request = internal_request(registry, desired)?;
    if request.resource.group != RBAC_GROUP {
        return Ok(());
    }

    let cached = registry.storage.resource_cache(&request.resource).get(&request.key());

    // An object that is not cached has just been created, or is undecodable.
    let Some(current) = cached.map(|entry| entry.parse()) else { return Ok(()) };
    if reconciled_rbac_object(&current, desired) == current {
        return Ok(());
    }

    let change = |old: Option<&Value>| {
        let old = old.ok_or_else(|| request.not_found())?;
        Ok(UpdatedObject::unconditional(reconciled_rbac_object(old, desired)))
    };

    let options = internal_write_options();
    let track = FieldTracking::Update(&options);
    unless_undecodable(registry.guaranteed_update(&request, change, &track, false).await)
        .with_context(|| format!("{} {}", request.resource.kind, request.name))
}

/// Returns `old` with everything in `desired` added.
fn reconciled_rbac_object(old: &Value, desired: &Value) -> Value {
    let mut object = old.clone();
    if apimachinery::meta::annotation(old, "rbac.authorization.kubernetes.io/autoupdate")
        == Some("false")
    {
        return object;
    }

    for field in ["labels", "annotations"] {
        for (key, value) in desired["metadata"][field].members() {
            object.set_at(&["metadata", field, key], value.clone());
        }
    }

    // The rules of an aggregated role belong to the controller.
    let lists =
        if desired.has("aggregationRule") { &["subjects"][..] } else { &["rules", "subjects"] };
    for list in lists {
        let mut items = object[*list].items().to_vec();
        let missing = desired[*list].items().iter().filter(|item| !items.contains(item)).cloned();
        let missing: Vec<Value> = missing.collect();

        if !missing.is_empty() {
            items.extend(missing);
            object.set(list, Value::Array(items));
        }
    }

    object
}

fn default_service_cidr(registry: &Registry) -> Value {
    let mut object = new_object("networking.k8s.io/v1", "ServiceCIDR", "", "kubernetes");
    let cidrs =
        std::iter::once(registry.service_network.primary).chain(registry.service_network.secondary);
    let cidrs = cidrs.map(|range| range.to_string().into()).collect();
    object.set_at(&["spec", "cidrs"], Value::Array(cidrs));
    object
}

/// Builds the ConfigMap that records when tracking of legacy service account tokens began.
/// Upstream's legacy token cleaner reads it.
fn token_tracking_config_map(registry: &Registry) -> Value {
    let name = "kube-apiserver-legacy-service-account-token-tracking";
    let mut object = new_object("v1", "ConfigMap", "kube-system", name);
    object.set_at(&["data", "since"], registry.clock.now().strftime("%Y-%m-%d").to_string());
    object
}

fn default_kubernetes_service(
    registry: &Registry,
    advertised: SocketAddr,
) -> anyhow::Result<Value> {
    let mut object = new_object("v1", "Service", "default", "kubernetes");
    object.set_at(&["metadata", "labels", "component"], "apiserver");
    object.set_at(&["metadata", "labels", "provider"], "kubernetes");
    object.set_at(
        &["spec", "clusterIP"],
        registry.service_network.kubernetes_service_ip().to_string(),
    );

    let port = format!(
        r#"[{{"name":"https","port":443,"protocol":"TCP","targetPort":{}}}]"#,
        advertised.port()
    );
    object.set_at(&["spec", "ports"], parse_manifest(&port)?);

    Ok(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rbac_reconciliation_restores_defaults_and_keeps_additions() {
        let object = |text: &str| parse_manifest(text).unwrap();
        let desired = object(
            r#"{"metadata":{"labels":{"a":"b"}},"rules":[{"verbs":["get"]},{"verbs":["list"]}]}"#,
        );

        let cases = [
            (r#"{"metadata":{},"rules":[{"verbs":["get"]}]}"#, "b", 2),
            (
                r#"{"metadata":{},"rules":[{"verbs":["get"]},{"verbs":["list"]},{"verbs":["*"]}]}"#,
                "b",
                3,
            ),
            (
                r#"{"metadata":{"annotations":{"rbac.authorization.kubernetes.io/autoupdate":"false"}},"rules":[]}"#,
                "",
                0,
            ),
        ];

        for (old, label, rules) in cases {
            let restored = reconciled_rbac_object(&object(old), &desired);
            assert_eq!(restored["metadata"]["labels"]["a"].text(), label, "{old}");
            assert_eq!(restored["rules"].items().len(), rules, "{old}");
        }
    }
}
