//! The CustomResourceDefinition (CRD) controller: keeps the catalog in sync with the CRDs, accepts
//! their names and establishes them, and deletes the custom resources of terminating CRDs.
//!
//! Upstream: the naming, establishing and finalizer controllers in
//! `k8s.io/apiextensions-apiserver`.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api::apiextensions::naming;
use api::resource::Resource;
use apimachinery::Subresource;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use daemon::Context;
use storage_format::keys::CRDS_PREFIX;

use crate::metrics::Metrics;
use crate::registry::Registry;
use crate::request::{
    Action, Body, DeleteOptions, FieldValidation, Format, MANAGER, Request, WriteOptions,
};
use crate::storage::cacher::KeyedEntries;
use crate::storage::cacher::Snapshot;
use crate::storage::cacher::entry::Entry;

const QUEUE: &str = "crdEstablishing";

/// `kubectl apply` repeats the whole CRD in this annotation.
const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Delay before retrying after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How often terminating custom resources are rechecked if no event arrives.
const FINALIZER_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// A parsed CRD. It is reparsed only when it changes, because schemas are large and a cluster can
/// have hundreds.
struct CachedCrd {
    entry: Arc<Entry>,
    /// The CRD without its large fields, such as the schemas in `spec.versions`.
    summary: Value,
    resources: Vec<Resource>,
}

impl CachedCrd {
    fn from_entry(entry: Arc<Entry>) -> Self {
        let mut summary = entry.parse();
        let resources = api::apiextensions::served_resources(&summary);
        summary.remove_at(&["spec", "versions"]);
        summary.remove_at(&["metadata", "managedFields"]);
        summary.remove_at(&["metadata", "annotations", LAST_APPLIED_ANNOTATION]);
        Self { entry, summary, resources }
    }
}

/// Loads the existing CRDs into the catalog and starts the controller.
pub(crate) fn start(registry: &Arc<Registry>, metrics: Metrics, ctx: &Context) {
    let mut crds = refresh_catalog(registry, Vec::new());
    let registry = registry.clone();
    let ctx = ctx.clone();
    let tasks = ctx.tasks.clone();

    tasks.spawn_critical("custom resources", async move {
        let mut changed = registry.storage.cache.resource(CRDS_PREFIX).subscribe();
        let mut finalizing: BTreeSet<String> = BTreeSet::new();
        loop {
            crds = refresh_catalog(&registry, crds);
            metrics.set_queue_depth(QUEUE, 1);

            let succeeded = accept_names(&registry, &crds).await;
            metrics.set_queue_depth(QUEUE, 0);
            finalizing
                .retain(|uid| crds.iter().any(|d| apimachinery::meta::uid(&d.summary) == uid));

            for crd in crds.iter().filter(|d| needs_finalizing(&d.summary)) {
                // Each terminating CRD gets its own finalizer task.
                if finalizing.insert(apimachinery::meta::uid(&crd.summary).to_owned()) {
                    spawn_finalizer(&registry, &ctx, crd.entry.parse());
                }
            }

            tokio::select! {
                () = ctx.shutdown.cancelled() => return Ok(()),
                changed_result = changed.changed() => if changed_result.is_err() { return Ok(()) },
                () = tokio::time::sleep(RETRY_DELAY), if !succeeded => {}
            }
        }
    });
}

/// Returns whether the CRD is terminating and still has the cleanup finalizer.
fn needs_finalizing(crd: &Value) -> bool {
    apimachinery::meta::deletion_timestamp(crd).is_some()
        && apimachinery::meta::finalizers(crd).any(|f| f == naming::CLEANUP_FINALIZER)
}

/// Parses the listed CRDs, reusing those in `previous` that have not changed.
fn parse_changed(entries: KeyedEntries, previous: Vec<CachedCrd>) -> Vec<CachedCrd> {
    let mut previous: HashMap<_, _> =
        previous.into_iter().map(|d| (Arc::as_ptr(&d.entry), d)).collect();
    let crds = entries.into_iter().map(|(_, entry)| {
        previous.remove(&Arc::as_ptr(&entry)).unwrap_or_else(|| CachedCrd::from_entry(entry))
    });
    crds.collect()
}

/// Rebuilds the catalog from the CRDs in the watch cache.
fn refresh_catalog(registry: &Registry, previous: Vec<CachedCrd>) -> Vec<CachedCrd> {
    let Snapshot { entries, last_change: revision } =
        registry.storage.cache.resource(CRDS_PREFIX).snapshot("", "");
    let crds = parse_changed(entries, previous);
    let resources: Vec<_> = crds.iter().flat_map(|d| &d.resources).cloned().collect();
    registry.storage.set_custom_resources(resources, revision);

    crds
}

/// Accepts or rejects each CRD's names, oldest first. Returns `false` if a retry is needed. A
/// conflict needs none, because the other write triggers another pass.
async fn accept_names(registry: &Registry, crds: &[CachedCrd]) -> bool {
    let mut by_age: Vec<&CachedCrd> = crds.iter().collect();
    by_age.sort_by_cached_key(|d| d.summary["metadata"]["creationTimestamp"].text().to_owned());

    let mut summaries: Vec<Value> = by_age.iter().map(|d| d.summary.clone()).collect();
    let mut succeeded = true;
    for (i, crd) in by_age.into_iter().enumerate() {
        let Some(new) = naming::reconcile_names(&summaries[i], &summaries, registry.clock.now())
        else {
            continue;
        };
        let mut full_crd = crd.entry.parse();
        full_crd.set("status", new["status"].clone());

        match update_object(
            registry,
            &registry.storage.crd_resource(),
            &full_crd,
            Some(Subresource::Status),
        )
        .await
        {
            Ok(()) => summaries[i] = new,
            Err(ApiError::Conflict { .. } | ApiError::NotFound { .. }) => {}
            Err(error) => {
                tracing::warn!(crd = apimachinery::meta::name(&new), %error, "failed to update CRD status");
                succeeded = false;
            }
        }
    }

    succeeded
}

/// Spawns a task that deletes all custom resources of a CRD, waits until they are gone, and removes
/// the CRD's finalizer.
fn spawn_finalizer(registry: &Arc<Registry>, ctx: &Context, crd: Value) {
    let registry = registry.clone();
    let shutdown = ctx.shutdown.clone();
    ctx.tasks.spawn(async move {
        let name = apimachinery::meta::name(&crd).to_owned();
        let work = async {
            while let Err(error) = finalize(&registry, &crd).await {
                tracing::warn!(crd = name, %error, "failed to delete custom resources, retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };

        tokio::select! {
            () = shutdown.cancelled() => {}
            () = work => tracing::info!(crd = name, "deleted all custom resources"),
        }
    });
}

/// Deletes a terminating CRD's custom resources, waits for them to disappear, and removes the
/// cleanup finalizer.
async fn finalize(registry: &Registry, crd: &Value) -> Result<(), ApiError> {
    let key = apimachinery::meta::name(crd).to_owned();
    let in_progress = naming::ConditionState {
        is_true: true,
        reason: "InstanceDeletionInProgress",
        message: "CustomResource deletion is in progress",
    };
    update_crd(registry, &key, Some(Subresource::Status), |new| {
        naming::set_terminating(new, in_progress, registry.clock.now())
    })
    .await?;

    // A CRD that collides with a built-in resource has no objects of its own.
    let resource = api::apiextensions::storage_resource(crd)
        .filter(|resource| !registry.storage.catalog.load().shadows(resource));
    if let Some(resource) = resource.map(Arc::new) {
        let cache = registry.storage.resource_cache(&resource);
        let mut changed = cache.subscribe();
        loop {
            let remaining = cache.list("", "");
            if remaining.is_empty() {
                registry.storage.check_decodable(&resource, "", None)?;
                break;
            }
            for (_, entry) in &remaining {
                delete_object(registry, &resource, &entry.parse()).await?;
            }

            // Objects with finalizers remain until their controllers remove those.
            if !cache.list("", "").is_empty() {
                drop(tokio::time::timeout(FINALIZER_POLL_INTERVAL, changed.changed()).await);
            }
        }
    }

    let completed = naming::ConditionState {
        is_true: false,
        reason: "InstanceDeletionCompleted",
        message: "removed all instances",
    };
    update_crd(registry, &key, Some(Subresource::Status), |new| {
        naming::set_terminating(new, completed, registry.clock.now())
    })
    .await?;

    update_crd(registry, &key, None, |new| {
        let remaining = apimachinery::meta::finalizers(new)
            .filter(|f| *f != naming::CLEANUP_FINALIZER)
            .map(Value::from);
        let remaining: Vec<Value> = remaining.collect();
        apimachinery::meta::set_field(new, "finalizers", remaining);
    })
    .await
}

/// Deletes an object, ignoring one that is already terminating or gone.
pub(crate) async fn delete_object(
    registry: &Registry,
    resource: &Arc<Resource>,
    object: &Value,
) -> Result<(), ApiError> {
    if apimachinery::meta::deletion_timestamp(object).is_some() {
        return Ok(());
    }

    let action = Action::Delete(DeleteOptions::default());
    let namespace = apimachinery::meta::namespace(object);
    let name = apimachinery::meta::name(object);

    match registry.run(&Request::internal(resource.clone(), None, namespace, name, action)).await {
        Ok(_) | Err(ApiError::NotFound { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Applies `mutate` to the current CRD, retrying on conflict. Does nothing if the CRD is gone.
async fn update_crd(
    registry: &Registry,
    name: &str,
    subresource: Option<Subresource>,
    mutate: impl Fn(&mut Value),
) -> Result<(), ApiError> {
    let resource = registry.storage.crd_resource();
    loop {
        let Some(entry) = registry.storage.get_from_store(&resource, "", name).await? else {
            return Ok(());
        };
        let mut new = crate::registry::list::parse_as(&resource, &entry);
        mutate(&mut new);

        match update_object(registry, &resource, &new, subresource).await {
            Err(ApiError::Conflict { .. }) => {}
            Err(ApiError::NotFound { .. }) => return Ok(()),
            done => return done,
        }
    }
}

/// Updates an object or one of its subresources as the API server itself.
pub(crate) async fn update_object(
    registry: &Registry,
    resource: &Arc<Resource>,
    object: &Value,
    subresource: Option<Subresource>,
) -> Result<(), ApiError> {
    let options = WriteOptions {
        manager: MANAGER.into(),
        manager_given: true,
        validation: FieldValidation::Ignore,
        ..WriteOptions::default()
    };

    let body = Body { bytes: object.to_bytes().into(), format: Format::Json };
    let action = Action::Update { body, options };
    let namespace = apimachinery::meta::namespace(object);
    let name = apimachinery::meta::name(object);
    registry
        .run(&Request::internal(resource.clone(), subresource, namespace, name, action))
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_crds_are_reparsed() {
        let entry =
            |at: i64| Entry::new(br#"{"metadata":{},"spec":{"group":"g","versions":[]}}"#, at);
        let mut entries: KeyedEntries =
            ["a", "b", "c"].map(|name| (compact_str::CompactString::from(name), entry(1))).to_vec();
        let mut previous = parse_changed(entries.clone(), Vec::new());

        for crd in &mut previous {
            assert!(crd.summary.at(&["spec", "versions"]).is_none());
            crd.summary.set_at(&["spec", "group"], "kept");
        }

        entries.truncate(2);
        entries[1].1 = entry(2);

        let now = parse_changed(entries, previous);
        let groups: Vec<&str> = now.iter().map(|d| d.summary["spec"]["group"].text()).collect();
        assert_eq!(groups, ["kept", "g"]);
    }
}
