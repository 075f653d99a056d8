//! Moves the variables of a workload's template to a Secret without a rollout.
//!
//! The workload is paused, its pods are assigned to the new template, and it is resumed. A controller reads each
//! kind from its own watch, so each step waits until a status shows that it has seen the one before.

use std::time::Duration;

use client::{Client, Patch};
use compose::Manifest;
use k8s_openapi::api::apps::v1::{ControllerRevision, ReplicaSet};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use super::REVISION_LABEL;
use super::secret::VariableSecret;
use crate::error::{Error, Result};
use crate::project::{POLL_INTERVAL, ProjectClient, resource_of};

/// The field manager of these changes. After a crash, it shows that no user has paused the workload.
const MANAGER: &str = "ironclad-upgrade";

const CONTROLLER_PATIENCE: Duration = Duration::from_secs(60);

/// Returns the change of a spec that stops or resumes its rollouts.
fn pause_patch(workload: &Manifest, is_paused: bool) -> Value {
    let strategy = if is_paused { "OnDelete" } else { "RollingUpdate" };
    match workload {
        Manifest::Deployment(_) => json!({"paused": is_paused.then_some(true)}),
        Manifest::DaemonSet(_) => json!({"updateStrategy": {"type": strategy}}),
        _ => json!({"updateStrategy": {"type": strategy, "rollingUpdate": null}}),
    }
}

fn rolls_out(workload: &Manifest) -> bool {
    let spec = &workload.to_json()["spec"];
    spec["paused"] != true && spec["updateStrategy"]["type"] != "OnDelete"
}

/// Returns whether [`conceal`] has paused a workload.
pub(super) fn is_paused(workload: &Manifest) -> bool {
    let entries = workload.metadata().managed_fields.iter().flatten();
    let own = entries.filter(|entry| entry.manager.as_deref() == Some(MANAGER));
    let mut specs = own.filter_map(|entry| entry.fields_v1.as_ref()?.0.get("f:spec"));
    !rolls_out(workload)
        && specs.any(|spec| spec["f:paused"].is_object() || spec["f:updateStrategy"].is_object())
}

/// One workload, as it was last read. Each write fails if another has come between.
struct Conversion<'a> {
    project: &'a ProjectClient,
    client: Client,
    workload: Manifest,
    secret: VariableSecret,
}

/// Conceals the variables of a workload. It can be repeated after a failure at any step.
pub(super) async fn conceal(project: &ProjectClient, workload: Manifest) -> Result<()> {
    let mut secret = VariableSecret::read(project, workload.service().unwrap_or_default()).await?;
    let mut template = workload.template().cloned().unwrap_or_default();
    if !secret.take_from(template.spec.as_mut()) && !is_paused(&workload) {
        return Ok(());
    }

    let id = workload.id();
    match workload {
        Manifest::Deployment(_) | Manifest::StatefulSet(_) | Manifest::DaemonSet(_) => {}
        // Its template is immutable, and the next release runs it again.
        Manifest::Job(_) if workload.job_outcome().is_some() => {
            return project.delete(&workload).await;
        }
        Manifest::Job(_) => return Err(Error::NotConcealed(id)),
        _ => return Ok(()),
    }

    secret.save(project).await?;
    let client = project.client.with_field_manager(MANAGER);
    let conversion = Conversion { project, client, workload, secret }.run(template);
    tokio::time::timeout(CONTROLLER_PATIENCE, conversion).await.or(Err(Error::NotConcealed(id)))?
}

impl Conversion<'_> {
    async fn run(mut self, template: PodTemplateSpec) -> Result<()> {
        if rolls_out(&self.workload) {
            self.change_spec(pause_patch(&self.workload, true)).await?;
        }
        self.change_spec(json!({"template": template})).await?;

        match self.workload {
            Manifest::Deployment(_) => self.convert_replica_sets().await?,
            _ => self.relabel_pods(&template).await?,
        }

        if is_paused(&self.workload) {
            self.change_spec(pause_patch(&self.workload, false)).await?;
        }
        Ok(())
    }

    /// Changes the spec, and waits for the controller to see that.
    async fn change_spec(&mut self, spec: Value) -> Result<()> {
        self.refresh().await?;
        let version = &self.workload.metadata().resource_version;
        let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version}, "spec": spec}));

        let kind = self.workload.kind();
        let key = self.project.key(self.workload.name());
        self.workload =
            kind.read(&self.client.patch_raw(&resource_of(kind), &key, patch).await?.json)?;

        let generation = self.workload.metadata().generation;
        self.await_status(|status| status["observedGeneration"].as_i64() >= generation).await
    }

    /// Reads the workload again, and fails if its spec has changed.
    async fn refresh(&mut self) -> Result<()> {
        let identity = |own: &Manifest| (own.metadata().uid.clone(), own.to_json()["spec"].take());
        let live = self.project.get(&self.workload).await?;
        let live = live.filter(|live| identity(live) == identity(&self.workload));
        self.workload = live.ok_or_else(|| Error::NotConcealed(self.workload.id()))?;
        Ok(())
    }

    async fn await_status(&mut self, is_reached: impl Fn(&Value) -> bool) -> Result<()> {
        while !is_reached(&self.workload.to_json()["status"]) {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.refresh().await?;
        }
        Ok(())
    }

    fn owns(&self, metadata: &ObjectMeta) -> bool {
        let mut owners = metadata.owner_references.iter().flatten();
        owners.any(|owner| Some(&owner.uid) == self.workload.metadata().uid.as_ref())
    }

    /// A Deployment recognizes its ReplicaSet by the template, whatever the hash.
    async fn convert_replica_sets(&mut self) -> Result<()> {
        let (mut sets, _) = self.client.list::<ReplicaSet>(&self.project.scope()).await?;
        sets.retain(|set| self.owns(&set.metadata));

        for mut set in sets {
            let spec = set.spec.template.as_mut().and_then(|template| template.spec.as_mut());
            if self.secret.take_from(spec) {
                self.secret.save(self.project).await?;
                set = self.client.update(&set).await?;
            }

            let name = set.metadata.name.clone().unwrap_or_default();
            while set.status.and_then(|status| status.observed_generation) < set.metadata.generation
            {
                tokio::time::sleep(POLL_INTERVAL).await;
                set = self.client.get(&self.project.namespace, &name).await?;
            }
        }
        Ok(())
    }

    /// A ControllerRevision is immutable. So the pods of the one that had the values get the label of the newest.
    async fn relabel_pods(&mut self, template: &PodTemplateSpec) -> Result<()> {
        let scope = self.project.scope();
        let (mut revisions, _) = self.client.list::<ControllerRevision>(&scope).await?;
        revisions.retain(|revision| self.owns(&revision.metadata));
        revisions.sort_by_key(|revision| revision.revision);

        let mut equivalent = Vec::new();
        for revision in revisions {
            let data = revision.data.0;
            let mut own: PodTemplateSpec =
                serde_json::from_value(data["spec"]["template"].clone())?;

            // These values are not saved: they may be former passwords.
            self.secret.take_from(own.spec.as_mut());
            if own == *template {
                equivalent.push(match self.workload {
                    Manifest::StatefulSet(_) => revision.metadata.name,
                    _ => revision.metadata.labels.unwrap_or_default().remove(REVISION_LABEL),
                });
            }
        }
        let newest = equivalent.last().ok_or_else(|| Error::NotConcealed(self.workload.id()))?;

        let mut updated = 0;
        for pod in self.project.pods().await?.into_iter().filter(|pod| self.owns(&pod.metadata)) {
            let hash = pod.metadata.labels.unwrap_or_default().remove(REVISION_LABEL);
            if equivalent.contains(&hash) && pod.metadata.deletion_timestamp.is_none() {
                let patch = Patch::Merge(json!({"metadata": {"labels": {REVISION_LABEL: newest}}}));
                let name = pod.metadata.name.unwrap_or_default();
                self.client.patch::<Pod>(&self.project.namespace, &name, patch).await?;
                updated += 1;
            }
        }

        self.await_status(|status| {
            let counts = ["updatedReplicas", "updatedNumberScheduled"].iter();
            counts.filter_map(|field| status[field].as_i64()).sum::<i64>() >= updated
        })
        .await
    }
}
