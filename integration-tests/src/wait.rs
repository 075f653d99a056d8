//! Waits for cluster conditions using a watch-backed cache.

use std::time::Duration;

use anyhow::Context as _;
use client::client::{Object, Scope};
use client::{Cache, Client, InformerSpec, Patch};
use daemon::Context;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    Event, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, Service, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

/// Timeout for any awaited condition.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// A client plus a cache of the commonly used resource kinds.
pub struct ClusterWatcher {
    /// Client for writes and uncached reads.
    pub client: Client,
    /// Cache of the watched objects.
    pub cache: Cache,
    ctx: Context,
}

impl Drop for ClusterWatcher {
    fn drop(&mut self) {
        self.ctx.shutdown.cancel();
    }
}

/// The name of an object.
#[must_use]
pub fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

/// The uid of an object.
#[must_use]
pub fn uid(object: &Value) -> &str {
    object["metadata"]["uid"].as_str().unwrap_or_default()
}

/// Whether a pod is ready.
#[must_use]
pub fn is_ready(pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array();
    conditions.into_iter().flatten().any(|c| c["type"] == "Ready" && c["status"] == "True")
}

/// The status of a container of a pod, init or not; null if there is none.
#[must_use]
pub fn container_status<'a>(pod: &'a Value, name: &str) -> &'a Value {
    let status = &pod["status"];
    let lists = [&status["containerStatuses"], &status["initContainerStatuses"]];
    let statuses = lists.into_iter().filter_map(Value::as_array).flatten();
    statuses.into_iter().find(|c| c["name"] == name).unwrap_or(&Value::Null)
}

impl ClusterWatcher {
    pub(crate) async fn start(client: Client) -> anyhow::Result<Self> {
        let ctx = Context::new(CancellationToken::new());
        let cache = Cache::builder(client.clone())
            .kind::<Pod>(InformerSpec::all())
            .kind::<Service>(InformerSpec::all())
            .kind::<ServiceAccount>(InformerSpec::all())
            .kind::<Node>(InformerSpec::all())
            .kind::<Deployment>(InformerSpec::all())
            .kind::<ReplicaSet>(InformerSpec::all())
            .kind::<Job>(InformerSpec::all())
            .kind::<CronJob>(InformerSpec::all())
            .kind::<HorizontalPodAutoscaler>(InformerSpec::all())
            .kind::<EndpointSlice>(InformerSpec::all())
            .kind::<PersistentVolume>(InformerSpec::all())
            .kind::<PersistentVolumeClaim>(InformerSpec::all())
            .kind::<StorageClass>(InformerSpec::all())
            .kind::<PodDisruptionBudget>(InformerSpec::all())
            .kind::<Lease>(InformerSpec::all())
            .start(&ctx);

        tokio::time::timeout(WAIT_TIMEOUT, cache.wait_for_sync())
            .await
            .context("objects are not listed")?;

        let watcher = Self { client, cache, ctx };
        watcher
            .wait_for("the default service account", |watcher| {
                watcher.get::<ServiceAccount>("default", "default")
            })
            .await?;

        Ok(watcher)
    }

    /// Returns all cached objects of a kind as JSON.
    #[must_use]
    pub fn list<T: Object>(&self) -> Vec<Value> {
        let objects = self.cache.list::<T>();
        objects.iter().filter_map(|object| serde_json::to_value(&**object).ok()).collect()
    }

    /// Returns a cached object as JSON.
    #[must_use]
    pub fn get<T: Object>(&self, namespace: &str, name: &str) -> Option<Value> {
        serde_json::to_value(&*self.cache.get::<T>(namespace, name)?).ok()
    }

    /// The pods with a label `app` of this value that are not being deleted.
    #[must_use]
    pub fn pods(&self, app: &str) -> Vec<Value> {
        let mut pods = self.list::<Pod>();
        pods.retain(|p| p["metadata"]["labels"]["app"] == app);
        pods.retain(|p| p["metadata"]["deletionTimestamp"].is_null());
        pods
    }

    /// Waits until a pod in the `default` namespace has succeeded.
    ///
    /// # Errors
    ///
    /// Fails if the pod fails or on timeout.
    pub async fn wait_for_success(&self, name: &str) -> anyhow::Result<Value> {
        let pod = self
            .wait_for(&format!("pod {name} has terminated"), |watcher| {
                let pod = watcher.get::<Pod>("default", name)?;
                matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
                    .then_some(pod)
            })
            .await?;
        anyhow::ensure!(pod["status"]["phase"] == "Succeeded", "{}", pod["status"]);

        Ok(pod)
    }

    /// Waits until `check` returns `Some`.
    ///
    /// # Errors
    ///
    /// Fails on timeout with a dump of the cluster state.
    pub async fn wait_for<T>(
        &self,
        description: &str,
        mut check: impl FnMut(&Self) -> Option<T>,
    ) -> anyhow::Result<T> {
        let mut changes = self.cache.changes();
        let waiting = async {
            loop {
                changes.mark_unchanged();
                if let Some(found) = check(self) {
                    return anyhow::Ok(found);
                }
                changes.changed().await.context("the watch closed")?;
            }
        };

        match tokio::time::timeout(WAIT_TIMEOUT, waiting).await {
            Ok(found) => found,
            Err(_) => {
                anyhow::bail!("timed out waiting for: {description}\n{}", self.describe().await)
            }
        }
    }

    /// Waits until `app` has exactly `count` pods, all ready.
    ///
    /// # Errors
    ///
    /// Fails on timeout.
    pub async fn wait_for_ready_pods(&self, app: &str, count: usize) -> anyhow::Result<Vec<Value>> {
        let description = format!("{count} ready pods of {app}");
        self.wait_for(&description, |watcher| {
            let pods = watcher.pods(app);
            (pods.len() == count && pods.iter().all(is_ready)).then_some(pods)
        })
        .await
    }

    /// Waits until a Deployment's latest generation is rolled out.
    ///
    /// # Errors
    ///
    /// Fails on timeout.
    pub async fn wait_for_rollout(&self, name: &str) -> anyhow::Result<Value> {
        // Read from the API server, because the cache may lag behind the test's own write.
        let latest_generation =
            self.client.get::<Deployment>("default", name).await?.metadata.generation;
        self.wait_for(&format!("{name} is rolled out"), |watcher| {
            let deployment = watcher.get::<Deployment>("default", name)?;
            let spec = &deployment["spec"];
            let status = &deployment["status"];
            let observed = status["observedGeneration"].as_i64() >= latest_generation;
            let wanted = &spec["replicas"];
            let count_fields = ["replicas", "updatedReplicas", "availableReplicas"];

            (observed && count_fields.iter().all(|count| status[count] == *wanted))
                .then_some(deployment)
        })
        .await
    }

    /// Creates an object from JSON.
    ///
    /// # Errors
    ///
    /// Fails if the API server rejects it.
    pub async fn create<T: Object>(&self, object: Value) -> anyhow::Result<()> {
        let object: T = serde_json::from_value(object).context("the test's own object")?;
        self.client.create(&object).await?;
        Ok(())
    }

    /// Merge-patches an object in the `default` namespace.
    ///
    /// # Errors
    ///
    /// Fails if the API server rejects it.
    pub async fn merge_patch<T: Object>(&self, name: &str, patch: Value) -> anyhow::Result<()> {
        self.client.patch::<T>("default", name, Patch::Merge(patch)).await?;
        Ok(())
    }

    /// Dumps pods, EndpointSlices and events for a failure message.
    async fn describe(&self) -> String {
        let pods = self.list::<Pod>();
        let pods = pods.iter().map(|p| format!("pod {} {}", name(p), p["status"]));
        let endpoint_slices = self.list::<EndpointSlice>();
        let slices =
            endpoint_slices.iter().map(|s| format!("slice {} {}", name(s), s["endpoints"]));
        let namespaces = self.client.list::<Namespace>(&Scope::default()).await;
        let events = self.client.list::<Event>(&Scope::default()).await.unwrap_or_default().0;

        let events = events.iter().map(|e| {
            let reason = e.reason.as_deref();
            let text = e.message.as_deref();
            let object_name = e.involved_object.name.as_deref();
            let [object_name, reason, text] =
                [object_name, reason, text].map(Option::unwrap_or_default);
            format!("event {object_name} {reason} {text}")
        });

        let mut lines: Vec<String> = pods.chain(slices).chain(events).collect();
        if let Err(error) = namespaces {
            lines.push(format!("the API server does not answer: {error}"));
        }

        lines.join("\n")
    }
}
