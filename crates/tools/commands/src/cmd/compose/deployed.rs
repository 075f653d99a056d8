//! The objects of a project in the cluster. Labels identify them, and nothing else is recorded.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use apimachinery::quantity::Quantity;
use client::client::{DeleteOptions, Scope};
use client::{Key, Kind, Patch};
use compose::labels;
use daemon::outln;
use futures::future::try_join_all;
use k8s_openapi::api::apps::v1::{ControllerRevision, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

use crate::cmd::apply::{take_over_manifest_fields, wait_for_deletion};
use crate::context::{Session, kind_of};

/// The resources that run pods, and the others that a project can have.
const WORKLOADS: [&str; 4] =
    ["deployments.apps", "statefulsets.apps", "daemonsets.apps", "jobs.batch"];
const OTHER_RESOURCES: [&str; 6] = [
    "ingresses.networking.k8s.io",
    "services",
    "networkpolicies.networking.k8s.io",
    "configmaps",
    "secrets",
    "persistentvolumeclaims",
];

const CLAIM_KIND: &str = "PersistentVolumeClaim";

/// A project in a namespace.
pub(super) struct Deployed {
    pub(super) session: Session,
    pub(super) project: String,
}

/// An object as the API server has it.
#[derive(Clone)]
pub(super) struct LiveObject {
    pub(super) resource: Kind,
    pub(super) json: Value,
}

/// An object after an apply.
pub(super) struct Applied {
    pub(super) object: LiveObject,
    /// Whether it was created, or its `spec` was changed.
    pub(super) has_new_spec: bool,
}

/// Returns the kind and name of an object, such as `service/web`.
pub(super) fn id(object: &Value) -> String {
    let kind = object["kind"].as_str().unwrap_or_default().to_lowercase();
    format!("{kind}/{}", object["metadata"]["name"].as_str().unwrap_or_default())
}

/// Returns the claims and host paths that a pod's `spec` can write to, each with its mount path.
pub(super) fn writable_mounts(spec: &Value) -> BTreeMap<&str, &str> {
    let items = |list| Value::as_array(list).into_iter().flatten();
    let mounts =
        items(&spec["containers"][0]["volumeMounts"]).filter(|mount| mount["readOnly"] != true);

    let with_source = mounts.filter_map(|mount| {
        let volume = items(&spec["volumes"]).find(|volume| volume["name"] == mount["name"])?;
        let source = volume["persistentVolumeClaim"]["claimName"]
            .as_str()
            .or(volume["hostPath"]["path"].as_str());
        source.zip(mount["mountPath"].as_str())
    });
    with_source.collect()
}

/// Returns the Compose service of a pod.
pub(super) fn service_of(pod: &Pod) -> &str {
    pod.metadata
        .labels
        .as_ref()
        .and_then(|labels| labels.get(labels::SERVICE))
        .map_or("", String::as_str)
}

impl LiveObject {
    fn parse(resource: Kind, object: &wire::apiserver::Object) -> anyhow::Result<Self> {
        Ok(Self { resource, json: serde_json::from_slice(&object.json)? })
    }

    pub(super) fn name(&self) -> &str {
        self.json["metadata"]["name"].as_str().unwrap_or_default()
    }

    /// Returns the Compose service, or `None` for an object that services share.
    pub(super) fn service(&self) -> Option<&str> {
        self.json["metadata"]["labels"][labels::SERVICE].as_str()
    }

    pub(super) fn is_claim(&self) -> bool {
        self.json["kind"] == CLAIM_KIND
    }

    pub(super) fn is_workload(&self) -> bool {
        WORKLOADS.contains(&self.resource.to_string().as_str())
    }

    /// Returns whether a condition is true.
    pub(super) fn has_condition(&self, name: &str) -> bool {
        let mut conditions = self.json["status"]["conditions"].as_array().into_iter().flatten();
        conditions.any(|condition| condition["type"] == name && condition["status"] == "True")
    }

    /// Returns whether it must be deleted before `desired` can take effect.
    fn is_in_the_way_of(&self, desired: &Value) -> bool {
        let is_headless = |service: &Value| service["spec"]["clusterIP"] == "None";
        is_headless(&self.json) != is_headless(desired)
            || (self.json["kind"] == "Job" && self.has_condition("Failed"))
    }
}

fn claim_bytes(claim: &Value) -> Option<i64> {
    Some(Quantity::parse(claim["spec"]["resources"]["requests"]["storage"].as_str()?).ok()?.value())
}

impl Deployed {
    fn key(&self, name: &str) -> Key {
        Key::new(&self.session.namespace, name)
    }

    fn scope(&self, labels: String) -> Scope {
        Scope { namespace: self.session.namespace.clone(), labels, ..Scope::default() }
    }

    /// Selects the project's pods.
    pub(super) fn pod_scope(&self) -> Scope {
        self.scope(format!("{}={}", labels::PROJECT, self.project))
    }

    pub(super) async fn pods(&self) -> anyhow::Result<Vec<Pod>> {
        Ok(self.session.client.list(&self.pod_scope()).await?.0)
    }

    /// Lists the project's objects.
    pub(super) async fn list(&self) -> anyhow::Result<Vec<LiveObject>> {
        let scope = self.scope(format!(
            "{},{}={}",
            self.pod_scope().labels,
            labels::MANAGED_BY,
            labels::MANAGER
        ));
        let list = async |name: &&str| {
            let resource = kind_of(&self.session.resolve_resource(name).await?);
            let (objects, _) = self.session.client.list_raw(&resource, &scope).await?;
            objects
                .iter()
                .map(|listed| LiveObject::parse(resource.clone(), listed))
                .collect::<anyhow::Result<Vec<_>>>()
        };
        Ok(try_join_all(WORKLOADS.iter().chain(&OTHER_RESOURCES).map(list)).await?.concat())
    }

    async fn resource_of(&self, manifest: &Value) -> anyhow::Result<Kind> {
        Ok(kind_of(&self.session.resource_for_object(&manifest.clone().into()).await?))
    }

    /// Reads the object that a manifest describes. Fails if it is not the project's.
    pub(super) async fn get(&self, manifest: &Value) -> anyhow::Result<Option<LiveObject>> {
        let resource = self.resource_of(manifest).await?;
        let name = manifest["metadata"]["name"].as_str().unwrap_or_default();
        let live = match self.session.client.get_raw(&resource, &self.session.namespace, name).await
        {
            Err(error) if error.is_not_found() => return Ok(None),
            result => LiveObject::parse(resource, &result?)?,
        };

        let own_labels = &live.json["metadata"]["labels"];
        ensure!(
            own_labels[labels::PROJECT] == *self.project
                && own_labels[labels::MANAGED_BY] == labels::MANAGER,
            "{} in namespace {} belongs to something else. Choose another namespace with \
             --namespace, or rename it in the file",
            id(manifest),
            self.session.namespace
        );
        Ok(Some(live))
    }

    /// Fails if the API server would reject a manifest, or if its name is not free or the project's own.
    pub(super) async fn check(&self, manifest: &Value) -> anyhow::Result<()> {
        // These are not updated in place.
        let live = self.get(manifest).await?;
        if live.is_some_and(|object| {
            object.is_claim() || object.json["kind"] == "Job" || object.is_in_the_way_of(manifest)
        }) {
            return Ok(());
        }

        let key = self.key(manifest["metadata"]["name"].as_str().unwrap_or_default());
        let patch = Patch::Apply { body: manifest.clone(), force: true };
        match self
            .session
            .client
            .dry_run()
            .patch_raw(&self.resource_of(manifest).await?, &key, patch)
            .await
        {
            // What a rollback has left is removed before the real apply.
            Err(error) if !error.to_string().contains("may not specify more than") => {
                bail!("the cluster rejects {}, so nothing was changed: {error}", id(manifest))
            }
            _ => Ok(()),
        }
    }

    /// Removes from `unused` the Secrets and ConfigMaps that a revision of a workload names.
    pub(super) async fn keep_for_rollbacks(
        &self,
        unused: &mut Vec<LiveObject>,
    ) -> anyhow::Result<()> {
        for resource in [Kind::of::<ReplicaSet>(), Kind::of::<ControllerRevision>()] {
            let (revisions, _) = self.session.client.list_raw(&resource, &self.pod_scope()).await?;
            let is_named = |name: &str| {
                revisions
                    .iter()
                    .any(|revision| String::from_utf8_lossy(&revision.json).contains(name))
            };
            unused.retain(|object| {
                !matches!(object.json["kind"].as_str(), Some("Secret" | "ConfigMap"))
                    || !is_named(object.name())
            });
        }
        Ok(())
    }

    /// Creates or updates an object, and prints what has changed.
    pub(super) async fn apply(&self, manifest: &Value) -> anyhow::Result<Applied> {
        let mut live = self.get(manifest).await?;

        // A claim that is being deleted would be lost as soon as its pods stop.
        if let Some(live) = live.as_ref().filter(|object| {
            object.is_claim() && object.json["metadata"]["deletionTimestamp"].is_string()
        }) {
            bail!(
                "the volume {} is being deleted. Run 'ironclad compose down' to let that finish",
                live.name()
            );
        }
        if let Some(claim) = live.take_if(|object| object.is_claim()) {
            return self.grow_claim(claim, manifest).await;
        }

        let is_outdated = |object: &mut LiveObject| {
            object.is_in_the_way_of(manifest)
                || object.json["metadata"]["deletionTimestamp"].is_string()
        };
        if let Some(outdated) = live.take_if(is_outdated) {
            self.delete(&outdated).await?;
        }

        let resource = self.resource_of(manifest).await?;
        let key = self.key(manifest["metadata"]["name"].as_str().unwrap_or_default());
        if live.as_ref().is_some_and(LiveObject::is_workload) {
            let current = self.session.client.get_raw(&resource, &key.namespace, &key.name).await?;
            take_over_manifest_fields(&self.session.client, &resource, &key, current).await?;
        }

        let patch = Patch::Apply { body: manifest.clone(), force: true };
        let mut result = self.session.client.patch_raw(&resource, &key, patch.clone()).await;

        // The template of a Job is immutable, so a changed one-shot service runs again as a new Job.
        if result.as_ref().is_err_and(client::Error::is_invalid)
            && let Some(job) = live.take_if(|object| object.json["kind"] == "Job")
        {
            self.delete(&job).await?;
            result = self.session.client.patch_raw(&resource, &key, patch).await;
        }

        let reply = result?;
        reply.warnings.iter().for_each(|warning| eprintln!("Warning: {warning}"));
        let object = LiveObject::parse(resource, &reply)?;

        // Controllers write the status meanwhile, so the resource version says nothing.
        let differs_in = |fields: &[&str]| {
            live.as_ref().is_none_or(|old| {
                fields.iter().any(|field| old.json.pointer(field) != object.json.pointer(field))
            })
        };
        if differs_in(&["/spec", "/data", "/binaryData"]) {
            outln!("{} {}", id(manifest), if live.is_some() { "configured" } else { "created" });
        }
        Ok(Applied { has_new_spec: differs_in(&["/spec"]), object })
    }

    /// A claim can only grow, and somebody may have grown it beyond the file's size.
    async fn grow_claim(&self, claim: LiveObject, manifest: &Value) -> anyhow::Result<Applied> {
        let class = &manifest["spec"]["storageClassName"];
        if class.is_string() && *class != claim.json["spec"]["storageClassName"] {
            eprintln!(
                "warning: the volume {} exists, so its storage class does not change",
                claim.name()
            );
        }

        if claim_bytes(manifest) > claim_bytes(&claim.json) {
            let patch = serde_json::json!({"spec": {"resources": manifest["spec"]["resources"]}});
            self.session
                .client
                .patch_raw(&claim.resource, &self.key(claim.name()), Patch::Merge(patch))
                .await?;
            outln!("{} resized", id(manifest));
        }
        Ok(Applied { object: claim, has_new_spec: false })
    }

    /// Deletes an object, and waits until it and its pods are gone.
    pub(super) async fn delete(&self, object: &LiveObject) -> anyhow::Result<()> {
        let key = self.key(object.name());
        let uid = object.json["metadata"]["uid"].as_str().unwrap_or_default();
        let propagation = if object.is_workload() { "Foreground" } else { "Background" };
        let options =
            DeleteOptions { uid: uid.to_owned(), propagation, ..DeleteOptions::default() };

        match self.session.client.delete_raw(&object.resource, &key, options).await {
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => wait_for_deletion(&self.session, &object.resource, &key, uid, None).await?,
        }
        outln!("{} deleted", id(&object.json));
        Ok(())
    }

    /// Deletes objects. Workloads are first, so that no pod runs without its NetworkPolicies.
    pub(super) async fn delete_all(&self, objects: Vec<LiveObject>) -> anyhow::Result<()> {
        let (workloads, others): (Vec<_>, Vec<_>) =
            objects.iter().partition(|object| object.is_workload());
        for group in [workloads, others] {
            try_join_all(group.into_iter().map(|object| self.delete(object))).await?;
        }
        Ok(())
    }
}
