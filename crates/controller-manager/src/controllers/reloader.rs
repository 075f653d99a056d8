//! Restarts workloads when their ConfigMaps or Secrets change, with the annotations of
//! [Reloader](https://github.com/stakater/Reloader). See kubernetes issue 22368.
//!
//! Each workload records the hashes that its pods were started with, so a change is also noticed
//! after a restart of the controller.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::client::Object;
use client::{Action, Cache, Client, EventType, Executor, InformerSpec, Plan};
use collect_btree::CollectBTree as _;
use daemon::Context;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{ConfigMap, PodSpec, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::sync::Notify;
use well_known::annotations::CONFIG_HASHES;

const DOMAIN: &str = "reloader.stakater.com/";

/// The annotation of the pod template whose change causes the restart.
const RELOADED_ANNOTATION: &str = "reloader.stakater.com/last-reloaded-from";

/// Selects the workloads with any of Reloader's annotations.
const INDEX: &str = "reloader";

/// The key under which a cached ConfigMap or Secret has the hash that replaces its data.
const HASH_KEY: &str = "hash";

/// Changes within this time cause one restart.
const SETTLE_DELAY: Duration = Duration::from_secs(1);

/// The hash of each `configmap/NAME` and `secret/NAME`.
type Hashes = BTreeMap<String, String>;

/// A kind whose pods are replaced when its template changes.
trait Workload: Object {
    fn pod_spec(&self) -> Option<&PodSpec>;
}

macro_rules! workloads {
    ($($kind:ty),*) => {
        $(impl Workload for $kind {
            fn pod_spec(&self) -> Option<&PodSpec> {
                self.spec.template.spec.as_ref()
            }
        })*
    };
}
workloads!(DaemonSet, Deployment, StatefulSet);

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Returns the informer for a workload kind, with the index that this controller needs.
pub(crate) fn informer<T: Object>() -> InformerSpec<T> {
    InformerSpec::all().index(INDEX, |workload: &T| {
        let mut keys = workload.metadata().annotations.iter().flat_map(BTreeMap::keys);
        Vec::from_iter(
            keys.any(|key| key.contains(DOMAIN) || key == CONFIG_HASHES).then(|| INDEX.to_owned()),
        )
    })
}

/// Reduces the metadata to the name and the hash of `data`. Those who can read workloads cannot read
/// the UID of a Secret, so they cannot test guesses of its value.
fn keep_hash(metadata: &mut ObjectMeta, data: &serde_json::Value) {
    let is_ignored = annotation(metadata, &format!("{DOMAIN}ignore")) == Some("true");
    let hash =
        format!("{:.16}", hex::encode(Sha256::digest(json!([metadata.uid, data]).to_string())));

    metadata.annotations = (!is_ignored).then(|| [(HASH_KEY.to_owned(), hash)].into());
    metadata.labels = None;
    metadata.managed_fields = None;
}

/// Returns the `configmap/NAME` and `secret/NAME` that a pod uses.
fn references(pod: &PodSpec) -> BTreeSet<String> {
    let mut config_maps = Vec::new();
    let mut secrets = Vec::new();

    for container in pod.containers.iter().chain(pod.init_containers.iter().flatten()) {
        for source in container.env_from.iter().flatten() {
            config_maps.extend(source.config_map_ref.iter().map(|reference| &reference.name));
            secrets.extend(source.secret_ref.iter().map(|reference| &reference.name));
        }
        for source in
            container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref())
        {
            config_maps.extend(source.config_map_key_ref.iter().map(|selector| &selector.name));
            secrets.extend(source.secret_key_ref.iter().map(|selector| &selector.name));
        }
    }

    for volume in pod.volumes.iter().flatten() {
        config_maps.extend(volume.config_map.iter().map(|source| &source.name));
        secrets.extend(volume.secret.iter().flat_map(|source| &source.secret_name));

        for source in
            volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten())
        {
            config_maps.extend(source.config_map.iter().map(|projection| &projection.name));
            secrets.extend(source.secret.iter().map(|projection| &projection.name));
        }
    }

    let config_maps = config_maps.into_iter().map(|name| format!("configmap/{name}"));
    config_maps.chain(secrets.into_iter().map(|name| format!("secret/{name}"))).collect_set()
}

/// Returns the objects whose changes restart a workload.
fn watched_objects(metadata: &ObjectMeta, pod: &PodSpec) -> BTreeSet<String> {
    let setting = |key: String| annotation(metadata, &key);
    let auto = setting(format!("{DOMAIN}auto"));
    let used = references(pod);
    let mut watched = BTreeSet::new();

    for kind in ["configmap", "secret"] {
        if auto == Some("true") || setting(format!("{kind}.{DOMAIN}auto")) == Some("true") {
            watched.extend(used.iter().filter(|name| name.starts_with(kind)).cloned());
        }

        let named =
            setting(format!("{kind}.{DOMAIN}reload")).into_iter().flat_map(|list| list.split(','));
        watched.extend(named.map(|name| format!("{kind}/{}", name.trim())));
    }

    watched.retain(|_| auto != Some("false"));
    watched
}

/// Records the current hashes, and restarts the workload if one that it has recorded differs.
fn reconcile<T: Workload>(workload: &T, hash_of: impl Fn(&str) -> Option<String>) -> Plan {
    let metadata = workload.metadata();
    let Some(pod) = workload.pod_spec() else { return Plan::new() };
    let recorded =
        annotation(metadata, CONFIG_HASHES).and_then(|json| serde_json::from_str(json).ok());
    let recorded: Hashes = recorded.unwrap_or_default();

    // New pods could not start without the object, so its deletion restarts nothing.
    let with_hash =
        |name: String| Some((hash_of(&name).or_else(|| recorded.get(&name).cloned())?, name));
    let current = watched_objects(metadata, pod).into_iter().filter_map(with_hash);
    let current: Hashes = current.map(|(hash, name)| (name, hash)).collect_map();
    if current == recorded {
        return Plan::new();
    }

    let hashes = (!current.is_empty()).then(|| json!(current).to_string());
    let mut patch = json!({"metadata": {"annotations": {CONFIG_HASHES: hashes}}});
    let changed =
        current.iter().find(|(name, hash)| recorded.get(*name).is_some_and(|old| old != *hash));
    let event = changed.map(|(name, hash)| {
        let cause = format!("{name} {hash} generation {}", metadata.generation.unwrap_or_default());
        patch["spec"] =
            json!({"template": {"metadata": {"annotations": {RELOADED_ANNOTATION: cause}}}});
        Action::event(
            workload,
            EventType::Normal,
            "Reloaded",
            format!("Restarting, because {name} has changed"),
        )
    });

    Plan::new().push(Action::merge_if_unchanged(workload, patch)).push_optional(event)
}

fn plans<T: Workload>(workloads: &Cache, configs: &Cache) -> Vec<Plan> {
    let plan = |workload: &Arc<T>| {
        let namespace = workload.metadata().namespace.as_deref().unwrap_or_default();
        reconcile(&**workload, |name| {
            let metadata = match name.split_once('/')? {
                ("secret", name) => configs.get::<Secret>(namespace, name)?.metadata.clone(),
                (_, name) => configs.get::<ConfigMap>(namespace, name)?.metadata.clone(),
            };
            annotation(&metadata, HASH_KEY).map(str::to_owned)
        })
    };
    workloads.by_index::<T>(INDEX, INDEX).iter().map(plan).filter(|plan| !plan.is_empty()).collect()
}

/// Runs the controller until it is dropped. `ctx` ends with the leadership.
pub(crate) async fn run(client: Client, workloads: Cache, executor: Executor, ctx: Context) {
    let changed = Arc::new(Notify::new());
    for kind in ["DaemonSet", "Deployment", "StatefulSet"] {
        let changed = changed.clone();
        workloads.on_change_by_kind(kind, move |_| changed.notify_one());
    }

    // Most clusters never need to watch all ConfigMaps and Secrets.
    let is_used = |cache: &Cache| {
        cache.count_by_index::<DaemonSet>(INDEX, INDEX)
            + cache.count_by_index::<Deployment>(INDEX, INDEX)
            + cache.count_by_index::<StatefulSet>(INDEX, INDEX)
            > 0
    };
    while !workloads.read_synced(is_used).await {
        changed.notified().await;
    }

    let configs = Cache::builder(client)
        .kind(InformerSpec::all().skip_undecodable().trim(|config_map: &mut ConfigMap| {
            keep_hash(
                &mut config_map.metadata,
                &json!([config_map.data.take(), config_map.binary_data.take()]),
            );
        }))
        .kind(InformerSpec::all().skip_undecodable().trim(|secret: &mut Secret| {
            keep_hash(&mut secret.metadata, &json!(secret.data.take()));
        }))
        .start(&ctx);
    configs.wait_for_sync().await;
    let mut config_changes = configs.changes();

    loop {
        config_changes.mark_unchanged();
        let mut all = plans::<DaemonSet>(&workloads, &configs);
        all.extend(plans::<Deployment>(&workloads, &configs));
        all.extend(plans::<StatefulSet>(&workloads, &configs));

        for plan in all {
            if let Some(error) = executor.run(plan).await.error {
                tracing::debug!(%error, "failed to update a workload, will retry");
                changed.notify_one();
            }
        }

        tokio::select! {
            () = changed.notified() => {}
            _ = config_changes.changed() => tokio::time::sleep(SETTLE_DELAY).await,
        }
        tokio::time::sleep(SETTLE_DELAY / 10).await;
    }
}
