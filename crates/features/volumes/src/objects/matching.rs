//! Gives a namespace the objects of a recovery point in place of its own, whose code may not fit the point's data.
//!
//! No right is added, and no volume is deleted.

pub(super) mod records;
mod surplus;

use std::time::Duration;

use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use revival::{Restoration, Stage};
use serde_json::Value;

use super::creation::{restoration, writer};
use super::outcome::Outcome;
use super::text;
use crate::cluster::VolumeClient;
use crate::error::{Error, Result, ResultExt as _};

const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";

/// How long a controller may take to notice that its workload has changed.
const OBSERVATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The objects of a point, and the namespace that gets them.
pub(crate) struct Matching<'a> {
    pub(crate) cluster: &'a VolumeClient,
    pub(crate) author: &'a VolumeClient,
    pub(crate) namespace: &'a str,
    pub(crate) objects: &'a [Value],
}

/// Claims keep their volumes, and pods and Jobs cannot change.
fn is_replaceable(object: &Restoration) -> bool {
    !matches!(
        object.resource(),
        (
            "",
            "namespaces" | "serviceaccounts" | "resourcequotas" | "persistentvolumeclaims" | "pods"
        ) | ("batch", "jobs")
            | ("rbac.authorization.k8s.io", _)
            | (kinds::GROUP, "composereleases")
    )
}

fn controller(metadata: &ObjectMeta) -> Option<&OwnerReference> {
    metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

impl Matching<'_> {
    /// Returns a line for each object that would be replaced or stopped. It changes nothing.
    ///
    /// # Errors
    /// If the API server would reject a replacement, as of a field that is immutable.
    pub(crate) async fn preview(&self) -> Result<Vec<String>> {
        let resources = self.cluster.client.resources().await?;
        let objects = self.objects.iter().map(|object| restoration(&resources, object));
        let mut lines = Vec::new();

        for object in Vec::from_iter(objects.filter(is_replaceable)) {
            let client = writer(&object, self.cluster, self.author).client.dry_run();
            let is_replaced = match object.replace(&client).await {
                Err(error) if error.is_not_found() => false,
                result => result.with_context(|| format!("cannot replace {}", object.name))?,
            };
            if is_replaced {
                lines.push(format!("{} would be replaced", object.name));
            }
        }

        lines.extend(self.surplus_workloads().await?.iter().map(|own| own.describe("would be")));
        Ok(lines)
    }

    /// Fails if a StatefulSet would get fewer replicas, and then delete the claims of the others.
    pub(crate) async fn check_keeps_claims(&self) -> Result<()> {
        for live in self.cluster.list::<StatefulSet>(self.namespace).await? {
            let name = live.metadata.name.unwrap_or_default();
            let Some(saved) = self.find("StatefulSet", &name).map(|own| &own["spec"]) else {
                continue;
            };

            let replicas = live.spec.replicas.map(i64::from);
            if saved["persistentVolumeClaimRetentionPolicy"]["whenScaled"] == "Delete"
                && saved["replicas"].as_i64() < replicas
            {
                return Err(Error::ScalingDeletesClaims(name));
            }
        }
        Ok(())
    }

    /// Does what must precede the creation of the missing objects.
    pub(crate) async fn replace_dependencies(&self, outcome: &mut Outcome) -> Result<()> {
        self.delete_outdated_records(outcome).await?;
        self.replace(|stage| stage < Stage::Workloads, outcome).await
    }

    /// Does the rest. If `restarts_pods`, those that already run get their configuration again.
    pub(crate) async fn replace_workloads(
        &self,
        restarts_pods: bool,
        outcome: &mut Outcome,
    ) -> Result<()> {
        self.replace(|stage| stage >= Stage::Workloads, outcome).await?;
        self.stop_surplus_workloads(outcome).await?;
        self.retire_pods(restarts_pods).await?;
        self.record_return(outcome).await
    }

    fn find(&self, kind: &str, name: &str) -> Option<&Value> {
        self.objects
            .iter()
            .find(|object| object["kind"] == kind && text(&object["metadata"]["name"]) == name)
    }

    async fn replace(&self, is_due: fn(Stage) -> bool, outcome: &mut Outcome) -> Result<()> {
        let resources = self.cluster.client.resources().await?;
        let mut objects =
            Vec::from_iter(self.objects.iter().map(|object| restoration(&resources, object)));
        objects.retain(|object| is_due(object.stage) && is_replaceable(object));

        for object in objects {
            let client = &writer(&object, self.cluster, self.author).client;
            let is_replaced = match object.replace(client).await {
                Err(error) if error.is_not_found() => false,
                result => result.with_context(|| format!("cannot replace {}", object.name))?,
            };
            if is_replaced {
                outcome.notes.push(format!("{} replaced", object.name));
                tokio::time::timeout(OBSERVATION_TIMEOUT, self.await_controller(&object)).await??;
            }
        }
        Ok(())
    }

    /// Until then, the controller would replace a deleted pod with another of the old version.
    async fn await_controller(&self, object: &Restoration) -> Result<()> {
        if object.kind.group != "apps" {
            return Ok(());
        }
        loop {
            let live = object.get(&self.cluster.client).await?;
            if live["status"]["observedGeneration"].as_int()
                >= live["metadata"]["generation"].as_int()
            {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// A rollout keeps the old pods until the new ones are ready, so both would start on the data.
    async fn retire_pods(&self, restarts_pods: bool) -> Result<()> {
        let revision = |metadata: &ObjectMeta| {
            let number = client::local_volumes::annotation(metadata, REVISION_ANNOTATION);
            number.and_then(|number| number.parse::<u64>().ok())
        };
        let sets = self.cluster.list::<ReplicaSet>(self.namespace).await?;
        for set in &sets {
            let is_successor = |other: &ReplicaSet| {
                controller(&other.metadata) == controller(&set.metadata)
                    && revision(&other.metadata) > revision(&set.metadata)
            };
            let has_pods = set.spec.replicas != Some(0);
            if has_pods && controller(&set.metadata).is_some() && sets.iter().any(is_successor) {
                self.author.delete::<ReplicaSet>(&set.metadata).await?;
            }
        }

        for pod in self.cluster.active_pods(self.namespace).await? {
            let is_replica =
                controller(&pod.metadata).is_some_and(|owner| owner.api_version == "apps/v1");
            if is_replica && (restarts_pods || self.is_outdated(&pod).await?) {
                self.author.delete::<Pod>(&pod.metadata).await?;
            }
        }
        Ok(())
    }

    /// Returns whether a pod is from an earlier template of its StatefulSet.
    async fn is_outdated(&self, pod: &Pod) -> Result<bool> {
        let Some(owner) = controller(&pod.metadata).filter(|owner| owner.kind == "StatefulSet")
        else {
            return Ok(false);
        };
        let set = self.cluster.find::<StatefulSet>(self.namespace, &owner.name).await?;
        let wanted = set.and_then(|set| set.status?.update_revision);
        let own =
            pod.metadata.labels.as_ref().and_then(|labels| labels.get("controller-revision-hash"));
        Ok(wanted.is_some() && wanted.as_ref() != own)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use testkit::fake_api::FakeApi;

    use super::*;

    fn stateful_set(replicas: i32, when_scaled: &str) -> Value {
        let policy = json!({"whenScaled": when_scaled});
        json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet",
            "metadata": {"namespace": "shop", "name": "db"},
            "spec": {
                "replicas": replicas, "persistentVolumeClaimRetentionPolicy": policy,
                "selector": {}, "template": {},
            },
        })
    }

    #[tokio::test]
    async fn replacement_is_rejected_if_a_stateful_set_would_delete_claims() {
        let api = FakeApi::new();
        let cluster = &VolumeClient::new(api.channel(), api.channel());
        api.put("apps", "statefulsets", stateful_set(2, "Retain"));

        for (replicas, policy, is_rejected) in
            [(1, "Delete", true), (2, "Delete", false), (1, "Retain", false)]
        {
            let objects = &[stateful_set(replicas, policy)];
            let matching = Matching { cluster, author: cluster, namespace: "shop", objects };

            let result = matching.check_keeps_claims().await;
            assert_eq!(
                matches!(result, Err(Error::ScalingDeletesClaims(_))),
                is_rejected,
                "{replicas} {policy}"
            );
        }
    }

    #[tokio::test]
    async fn stateful_set_that_the_point_lacks_stops_and_keeps_its_claims() {
        let api = FakeApi::new();
        let cluster = &VolumeClient::new(api.channel(), api.channel());
        api.put("apps", "statefulsets", stateful_set(2, "Delete"));

        let matching = Matching { cluster, author: cluster, namespace: "shop", objects: &[] };
        matching.replace_workloads(true, &mut Outcome::default()).await.unwrap();
        assert_eq!(api.all("apps", "statefulsets")[0]["spec"], stateful_set(0, "Retain")["spec"]);
    }
}
