//! The objects of a project in the cluster. Labels identify them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use anyhow::{bail, ensure};
use apimachinery::quantity::Quantity;
use client::client::{DeleteOptions, Scope};
use client::field_ownership::take_over_manifest_fields;
use client::{Client, Key, Kind, Patch};
use collect_btree::CollectBTree as _;
use compose::labels;
use daemon::outln;
use futures::future::try_join_all;
use k8s_openapi::api::apps::v1::{ControllerRevision, ReplicaSet};
use k8s_openapi::api::core::v1::{Namespace, Pod, ServiceAccount};
use serde_json::{Value, json};
use well_known::annotations::{FINISHED_AT, HOST_PORTS};
use wire::apiserver::containers_client::ContainersClient;

use crate::cmd::access::confinement::has_confined_label;
use crate::cmd::apply::wait_for_deletion;
use crate::cmd::restore::poll;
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

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);

/// A project in a namespace.
pub(super) struct Deployed {
    pub(super) session: Session,
    pub(super) project: String,
    /// How long to wait for one service, volume or image.
    pub(super) timeout: Duration,
    /// Standard output belongs to the command of a `run`.
    pub(super) keeps_stdout_free: bool,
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
    /// Whether it was created, or its pod template was changed.
    pub(super) has_new_template: bool,
}

/// Returns the kind and name of an object, such as `service/web`.
pub(super) fn id(object: &Value) -> String {
    let kind = object["kind"].as_str().unwrap_or_default().to_lowercase();
    format!("{kind}/{}", object["metadata"]["name"].as_str().unwrap_or_default())
}

/// Returns whether an object is a Secret or a ConfigMap, which never changes under one name.
pub(super) fn is_configuration(object: &Value) -> bool {
    object["kind"] == "Secret" || object["kind"] == "ConfigMap"
}

/// Compares two versions of an object. Controllers write the status, so the resource version says nothing.
pub(super) fn differ(before: &Value, after: &Value) -> bool {
    let addresses = |service: &Value| service["metadata"]["annotations"][HOST_PORTS.name].clone();
    ["kind", "spec", "data"].iter().any(|field| before[field] != after[field])
        || addresses(before) != addresses(after)
}

/// Returns the claims and host paths that a pod's `spec` can write to, each with its mount path.
pub(super) fn writable_mounts(spec: &Value) -> BTreeMap<String, &str> {
    let items = |list| Value::as_array(list).into_iter().flatten();
    let mounts =
        items(&spec["containers"][0]["volumeMounts"]).filter(|mount| mount["readOnly"] != true);

    let with_source = mounts.filter_map(|mount| {
        let volume = items(&spec["volumes"]).find(|volume| volume["name"] == mount["name"])?;
        let source = volume["persistentVolumeClaim"]["claimName"]
            .as_str()
            .or(volume["hostPath"]["path"].as_str());
        let sub_path = mount["subPath"].as_str().map(|path| format!("/{path}")).unwrap_or_default();
        Some((format!("{}{sub_path}", source?), mount["mountPath"].as_str()?))
    });
    with_source.collect_map()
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

    /// Returns whether it was scaled to 0 because its containers had succeeded.
    pub(super) fn has_finished(&self) -> bool {
        self.json["metadata"]["annotations"][FINISHED_AT].is_string()
            && self.json["spec"]["replicas"] == 0
    }

    /// Returns whether a condition is true.
    pub(super) fn has_condition(&self, name: &str) -> bool {
        let mut conditions = self.json["status"]["conditions"].as_array().into_iter().flatten();
        conditions.any(|condition| condition["type"] == name && condition["status"] == "True")
    }

    /// Returns whether it must be deleted before `desired` can take effect.
    fn is_in_the_way_of(&self, desired: &Value) -> bool {
        let is_headless = |service: &Value| service["spec"]["clusterIP"] == "None";
        let claim_templates = |workload: &Value| {
            let templates =
                workload["spec"]["volumeClaimTemplates"].as_array().into_iter().flatten();
            Vec::from_iter(templates.map(|claim| claim["metadata"]["name"].clone()))
        };
        // The API server would keep the node ports that 0.2.0 has opened.
        let keeps_node_ports = self.json["spec"]["ports"][0]["nodePort"].is_number()
            && desired["spec"]["allocateLoadBalancerNodePorts"] == false;

        // As with Docker, a one-shot service that has exited runs again.
        let has_exited = self.json["kind"] == "Job"
            && (self.has_condition("Failed") || self.has_condition("Complete"));
        is_headless(&self.json) != is_headless(desired)
            || claim_templates(&self.json) != claim_templates(desired)
            || keeps_node_ports
            || has_exited
    }
}

/// Reads something. An API server that restarts is no reason to undo a release.
async fn patiently<T>(
    read: impl AsyncFn() -> Result<T, client::Error>,
) -> Result<T, client::Error> {
    match read().await {
        Err(error) if error.is_unavailable() => poll(read).await,
        result => result,
    }
}

fn claim_bytes(claim: &Value) -> Option<i64> {
    Some(Quantity::parse(claim["spec"]["resources"]["requests"]["storage"].as_str()?).ok()?.value())
}

impl Deployed {
    pub(super) fn new(session: Session, project: String) -> Self {
        Self { session, project, timeout: DEFAULT_TIMEOUT, keeps_stdout_free: false }
    }

    pub(super) fn client(&self) -> &Client {
        &self.session.client
    }

    pub(super) fn namespace(&self) -> &str {
        &self.session.namespace
    }

    pub(super) fn containers(&self) -> ContainersClient<daemon::Channel> {
        ContainersClient::new(self.session.channel())
    }

    /// Prints a line of progress.
    pub(super) fn say(&self, line: impl Display) {
        if self.keeps_stdout_free { eprintln!("{line}") } else { outln!("{line}") }
    }

    /// A user who may not read a namespace may still deploy to it.
    pub(super) async fn lacks_namespace(&self) -> bool {
        self.client()
            .get::<Namespace>("", self.namespace())
            .await
            .is_err_and(|error| error.is_not_found())
    }

    /// Returns whether `ironclad access grant` has set the namespace up for a deployer.
    pub(super) async fn is_confined(&self) -> anyhow::Result<bool> {
        match self.client().get::<Namespace>("", self.namespace()).await {
            Err(error) if error.is_not_found() => Ok(false),
            found => Ok(has_confined_label(&found?)),
        }
    }

    pub(super) async fn ensure_namespace(&self) -> anyhow::Result<()> {
        let name = self.namespace();
        if self.lacks_namespace().await {
            let mut namespace = Namespace::default();
            namespace.metadata.name = Some(name.to_owned());
            match self.client().create(&namespace).await {
                Err(error) if !error.is_already_exists() => return Err(error.into()),
                _ => self.say(format_args!("namespace/{name} created")),
            }
        }

        // No pod is admitted before a controller has created this.
        let deadline = tokio::time::Instant::now() + self.timeout;
        while self
            .client()
            .get::<ServiceAccount>(name, "default")
            .await
            .is_err_and(|error| error.is_not_found())
        {
            ensure!(
                tokio::time::Instant::now() < deadline,
                "namespace {name} gets no ServiceAccount. See 'ironclad status'"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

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
        Ok(patiently(async || self.client().list(&self.pod_scope()).await).await?.0)
    }

    /// Lists the project's objects.
    pub(super) async fn list(&self) -> anyhow::Result<Vec<LiveObject>> {
        self.list_of(WORKLOADS.iter().chain(&OTHER_RESOURCES)).await
    }

    /// Lists those that the role `view` may read.
    pub(super) async fn list_public(&self) -> anyhow::Result<Vec<LiveObject>> {
        self.list_of(WORKLOADS.iter().chain(&OTHER_RESOURCES).filter(|name| **name != "secrets"))
            .await
    }

    async fn list_of(
        &self,
        resources: impl Iterator<Item = &'static &'static str>,
    ) -> anyhow::Result<Vec<LiveObject>> {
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
        Ok(try_join_all(resources.map(list)).await?.concat())
    }

    async fn resource_of(&self, manifest: &Value) -> anyhow::Result<Kind> {
        // A tenant can write a release, and an administrator may roll back to it.
        let resource = kind_of(&self.session.resource_for_object(&manifest.clone().into()).await?);
        let is_known =
            WORKLOADS.iter().chain(&OTHER_RESOURCES).any(|name| *name == resource.to_string());
        ensure!(is_known, "a Compose project cannot have {resource}");
        Ok(resource)
    }

    /// Reads the object that a manifest describes. Fails if it is not the project's.
    pub(super) async fn get(&self, manifest: &Value) -> anyhow::Result<Option<LiveObject>> {
        let resource = self.resource_of(manifest).await?;
        let name = manifest["metadata"]["name"].as_str().unwrap_or_default();
        let live = match patiently(async || {
            self.client().get_raw(&resource, self.namespace(), name).await
        })
        .await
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

    /// Returns an object as it would be after an apply. Fails if the API server would reject the manifest,
    /// or if its name is not free or the project's own.
    pub(super) async fn preview(&self, manifest: &Value) -> anyhow::Result<Value> {
        let mut live = self.get(manifest).await?;
        if let Some(claim) = live.take_if(|object| object.is_claim()) {
            return Ok(claim.json);
        }

        let key = self.key(manifest["metadata"]["name"].as_str().unwrap_or_default());
        let patch = Patch::Apply { body: manifest.clone(), force: true };
        let is_recreated = live.is_some_and(|object| {
            object.json["kind"] == "Job" || object.is_in_the_way_of(manifest)
        });
        match self
            .client()
            .dry_run()
            .patch_raw(&self.resource_of(manifest).await?, &key, patch)
            .await
        {
            Ok(object) => Ok(serde_json::from_slice(&object.json)?),
            // What `rollout undo` has left is removed before the real apply.
            Err(error)
                if is_recreated || error.to_string().contains("may not specify more than") =>
            {
                Ok(manifest.clone())
            }
            Err(error) => {
                bail!("the cluster rejects {}, so nothing was changed: {error}", id(manifest))
            }
        }
    }

    /// Changes some fields of an object.
    pub(super) async fn merge(&self, object: &LiveObject, patch: Value) -> anyhow::Result<()> {
        self.client()
            .patch_raw(&object.resource, &self.key(object.name()), Patch::Merge(patch))
            .await?;
        Ok(())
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
            unused.retain(|object| !is_configuration(&object.json) || !is_named(object.name()));
        }
        Ok(())
    }

    /// Creates or updates an object, and prints what has changed.
    pub(super) async fn apply(&self, manifest: &Value) -> anyhow::Result<Applied> {
        let mut live = self.get(manifest).await?;

        // A release has only the name.
        if is_configuration(manifest) && manifest["metadata"]["labels"].is_null() {
            let Some(object) = live else {
                bail!("{} was deleted. Run 'ironclad compose up'", id(manifest))
            };
            return Ok(Applied { object, has_new_template: false });
        }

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
        if let Some(finished) = live
            .as_ref()
            .filter(|object| object.has_finished() && manifest["spec"]["replicas"] != 0)
        {
            self.merge(finished, json!({"metadata": {"annotations": {FINISHED_AT: null}}})).await?;
        }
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

        let before = live.map(|object| object.json).unwrap_or_default();
        if differ(&before, &object.json) {
            self.say(format_args!(
                "{} {}",
                id(manifest),
                if before.is_null() { "created" } else { "configured" }
            ));
        }
        Ok(Applied {
            has_new_template: before["spec"]["template"] != object.json["spec"]["template"],
            object,
        })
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
            let patch = json!({"spec": {"resources": manifest["spec"]["resources"]}});
            self.session
                .client
                .patch_raw(&claim.resource, &self.key(claim.name()), Patch::Merge(patch))
                .await?;
            self.say(format_args!("{} resized", id(manifest)));
        }
        Ok(Applied { object: claim, has_new_template: false })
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
        self.say(format_args!("{} deleted", id(&object.json)));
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
