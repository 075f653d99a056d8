//! Gives a namespace the objects of a recovery point in place of its own, whose code may not fit the point's data.
//!
//! No right is added, and a workload that the point lacks is only stopped.

use std::time::Duration;

use apimachinery::meta;
use client::client::{DeleteOptions, Scope};
use client::{Key, Kind, Patch};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kinds::ComposeRelease;
use revival::{Restoration, Stage};
use serde_json::{Value, json};

use super::creation::{restoration, writer};
use super::outcome::Outcome;
use super::selection::is_original;
use super::text;
use crate::cluster::VolumeClient;
use crate::error::{Result, ResultExt as _};

const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";

/// How long a controller may take to notice that its workload has changed.
const OBSERVATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The API groups whose objects route traffic, give access or run pods, and hold no volume's data.
const PRUNED_GROUPS: [&str; 4] = ["", "apps", "gateway.networking.k8s.io", "networking.k8s.io"];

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
    /// Fails if the API server would reject a replacement, as of a field that is immutable.
    pub(crate) async fn check(&self) -> Result<()> {
        let resources = self.cluster.client.resources().await?;
        let objects = self.objects.iter().map(|object| restoration(&resources, object));

        for object in Vec::from_iter(objects.filter(is_replaceable)) {
            let client = writer(&object, self.cluster, self.author).client.dry_run();
            match object.replace(&client).await {
                Err(error) if error.is_not_found() => {}
                result => drop(result.with_context(|| format!("cannot replace {}", object.name))?),
            }
        }
        Ok(())
    }

    /// Deletes what the namespace has from an older backup, and had lost when the point was taken at `time`.
    pub(crate) async fn prune(&self, time: Timestamp, outcome: &mut Outcome) -> Result<()> {
        let scope = Scope { namespace: self.namespace.to_owned(), ..Scope::default() };
        let resources = self.cluster.client.resources().await?;

        for served in &resources {
            let Some(resource) = served.resource.clone() else { continue };
            let is_pruned = served.namespaced
                && served.verbs.iter().any(|verb| verb == "list")
                && (PRUNED_GROUPS.contains(&resource.group.as_str())
                    || served.kind == "RoleBinding")
                && !matches!(&*served.kind, "Deployment" | "StatefulSet" | "Endpoints" | "Event");
            if !is_pruned {
                continue;
            }

            let kind = Kind {
                group: resource.group,
                version: resource.version,
                resource: resource.resource,
            };
            for listed in self.cluster.client.list_raw(&kind, &scope).await?.0 {
                let live: Value = serde_json::from_slice(&listed.json)?;
                let object = restoration(&resources, &live);
                let created = text(&live["metadata"]["creationTimestamp"]).parse::<Timestamp>();

                let was_deleted = self.find(&served.kind, &listed.name).is_none()
                    && created.is_ok_and(|created| created < time)
                    && is_original(&live);
                if was_deleted && (is_replaceable(&object) || served.kind == "RoleBinding") {
                    let options = DeleteOptions::default();
                    match self.author.client.delete_raw(&kind, &object.key, options).await {
                        Err(error) if !error.is_not_found() => return Err(error.into()),
                        _ => outcome
                            .notes
                            .push(format!("{} is not in the point, and is deleted", object.name)),
                    }
                }
            }
        }
        Ok(())
    }

    /// Does what must precede the creation of the missing objects. Returns whether anything has changed.
    pub(crate) async fn replace_dependencies(&self, outcome: &mut Outcome) -> Result<bool> {
        // A release that is in the point comes back as it was then.
        for release in self.cluster.list::<ComposeRelease>(self.namespace).await? {
            let saved = self.find("ComposeRelease", &Key::from_meta(&release.metadata).name);
            if release.phase().is_finished()
                && saved.is_none_or(|saved| saved["status"]["phase"] != json!(release.status.phase))
            {
                self.cluster.delete::<ComposeRelease>(&release.metadata).await?;
            }
        }
        self.replace(|stage| stage < Stage::Workloads, outcome).await
    }

    /// Does the rest. If `restarts_pods`, those that already run get their configuration again.
    pub(crate) async fn replace_workloads(
        &self,
        restarts_pods: bool,
        outcome: &mut Outcome,
    ) -> Result<()> {
        self.replace(|stage| stage >= Stage::Workloads, outcome).await?;
        self.stop_others("Deployment", Kind::of::<Deployment>(), json!({"replicas": 0}), outcome)
            .await?;
        self.stop_others("StatefulSet", Kind::of::<StatefulSet>(), json!({"replicas": 0}), outcome)
            .await?;
        self.stop_others("CronJob", Kind::of::<CronJob>(), json!({"suspend": true}), outcome)
            .await?;
        self.retire_pods(restarts_pods).await
    }

    fn find(&self, kind: &str, name: &str) -> Option<&Value> {
        self.objects
            .iter()
            .find(|object| object["kind"] == kind && text(&object["metadata"]["name"]) == name)
    }

    async fn replace(&self, is_due: fn(Stage) -> bool, outcome: &mut Outcome) -> Result<bool> {
        let resources = self.cluster.client.resources().await?;
        let mut objects =
            Vec::from_iter(self.objects.iter().map(|object| restoration(&resources, object)));
        objects.retain(|object| is_due(object.stage) && is_replaceable(object));

        let mut has_changed = false;
        for object in objects {
            let client = &writer(&object, self.cluster, self.author).client;
            let is_replaced = match object.replace(client).await {
                Err(error) if error.is_not_found() => false,
                result => result.with_context(|| format!("cannot replace {}", object.name))?,
            };
            if is_replaced {
                has_changed = true;
                outcome.notes.push(format!("{} replaced", object.name));
                tokio::time::timeout(OBSERVATION_TIMEOUT, self.await_controller(&object)).await??;
            }
        }
        Ok(has_changed)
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

    async fn stop_others(
        &self,
        name: &str,
        kind: Kind,
        stopped: Value,
        outcome: &mut Outcome,
    ) -> Result<()> {
        let scope = Scope { namespace: self.namespace.to_owned(), ..Scope::default() };
        for live in self.cluster.client.list_raw(&kind, &scope).await?.0 {
            let object: Value = serde_json::from_slice(&live.json)?;
            if self.find(name, &live.name).is_none() && meta::controller(&object.into()).is_none() {
                let key = Key::new(self.namespace, &live.name);
                self.author
                    .client
                    .patch_raw(&kind, &key, Patch::Merge(json!({"spec": stopped})))
                    .await?;
                outcome.notes.push(format!(
                    "{}/{} is not in the point, and is stopped",
                    name.to_lowercase(),
                    live.name
                ));
            }
        }
        Ok(())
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
            let has_pods = set.spec.as_ref().is_some_and(|spec| spec.replicas != Some(0));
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
