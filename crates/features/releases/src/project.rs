//! Reads and writes the objects of a project, which labels identify.

use std::collections::BTreeSet;
use std::time::Duration;

use client::client::{DeleteOptions, Scope};
use client::field_ownership::take_over_manifest_fields;
use client::{Client, Key, Kind, Object, Patch};
use collect_btree::CollectBTree as _;
use compose::{Application, Manifest, ManifestKind, labels};
use daemon::Channel;
use futures::future::try_join_all;
use k8s_openapi::api::apps::v1::{ControllerRevision, ReplicaSet};
use k8s_openapi::api::core::v1::{Pod, Service};
use kinds::{ComposeCommand, ComposeRelease};
use serde_json::{Value, json};
use well_known::annotations::{APPLIED_BY, FINISHED_AT, HOST_PORTS};

use crate::drift;
use crate::error::{Error, Result};
use crate::history::History;

/// How often a caller that waits for an object looks again.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long an apply waits for a Service that it has had to delete.
const DELETION_PATIENCE: Duration = Duration::from_secs(60);

/// A project in a namespace, with the rights of one user.
#[derive(Clone)]
pub struct ProjectClient {
    /// For the services other than `Objects`.
    pub channel: Channel,
    /// It writes as [`labels::MANAGER`].
    pub client: Client,
    /// The namespace.
    pub namespace: String,
    /// The project's name.
    pub name: String,
}

/// An object before and after an apply.
#[derive(Debug, Clone)]
pub struct Change {
    /// `None` if it does not exist.
    pub before: Option<Manifest>,
    /// As the API server would store it, or has.
    pub after: Manifest,
    /// What the API server has warned of.
    pub warnings: Vec<String>,
}

impl Change {
    /// Returns whether the apply has any effect. Controllers write the status, so the resource version
    /// says nothing.
    #[must_use]
    pub fn has_effect(&self) -> bool {
        let Some(before) = &self.before else { return true };
        let [old, new] = [before, &self.after].map(Manifest::to_json);
        ["spec", "data"].iter().any(|field| old[field] != new[field])
            || before.annotation(HOST_PORTS.name) != self.after.annotation(HOST_PORTS.name)
    }

    /// Returns `created` or `configured`.
    #[must_use]
    pub fn verb(&self) -> &'static str {
        if self.before.is_none() { "created" } else { "configured" }
    }
}

/// Returns the resource of a kind.
#[must_use]
pub fn resource_of(kind: ManifestKind) -> Kind {
    Kind {
        group: kind.group().to_owned(),
        version: "v1".to_owned(),
        resource: kind.plural().to_owned(),
    }
}

/// Returns `None` for an object that does not exist.
///
/// # Errors
/// For any other error.
pub fn found<T>(result: std::result::Result<T, client::Error>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// Returns the projects of a namespace, or of all if that is empty. A copy has no releases, nor has a
/// project of 0.2.0.
///
/// # Errors
/// If a request fails.
pub async fn find_projects(
    client: &Client,
    namespace: &str,
) -> std::result::Result<BTreeSet<Key>, client::Error> {
    let scope = |labels: String| Scope {
        namespace: namespace.to_owned(),
        labels,
        projection: vec!["metadata".to_owned(), "spec.project".to_owned()],
        ..Scope::default()
    };
    let (releases, _) = client.list::<ComposeRelease>(&scope(String::new())).await?;
    let managed = format!("{},{}={}", labels::PROJECT, labels::MANAGED_BY, labels::MANAGER);
    let (services, _) = client.list::<Service>(&scope(managed)).await?;

    let released = releases.into_iter().map(|own| (own.metadata.namespace, Some(own.spec.project)));
    let running = services.into_iter().map(|Service { metadata, .. }| {
        (metadata.namespace, metadata.labels.unwrap_or_default().remove(labels::PROJECT))
    });
    let keys =
        released.chain(running).filter_map(|(namespace, name)| Some(Key::new(namespace?, name?)));
    Ok(keys.collect_set())
}

/// Returns whether a Service must be deleted before `desired` can take effect.
fn is_in_the_way(live: &Manifest, desired: &Manifest) -> bool {
    let (Manifest::Service(live), Manifest::Service(desired)) = (live, desired) else {
        return false;
    };
    let (Some(live), Some(desired)) = (&live.spec, &desired.spec) else { return false };
    let [was_headless, is_headless] =
        [live, desired].map(|spec| spec.cluster_ip.as_deref() == Some("None"));

    // The API server would keep the node ports that 0.2.0 has opened.
    let keeps_node_ports = live.ports.iter().flatten().any(|port| port.node_port.is_some())
        && desired.allocate_load_balancer_node_ports == Some(false);
    was_headless != is_headless || keeps_node_ports
}

/// Decodes an object without [`APPLIED_BY`], which the user has not asked for, and so is in no diff.
fn read_without_stamp(kind: ManifestKind, json: &[u8]) -> Result<Manifest> {
    let mut object = kind.read(json)?;
    object.metadata_mut().annotations.iter_mut().for_each(|own| drop(own.remove(APPLIED_BY)));
    Ok(object)
}

fn apply_patch(manifest: &Manifest) -> Patch {
    Patch::Apply { body: manifest.to_json(), force: true }
}

/// Returns what the services of `application` no longer have. Claims are never among it.
#[must_use]
pub fn unused_objects(mut existing: Vec<Manifest>, application: &Application) -> Vec<Manifest> {
    let is_applied = |name: &str| application.service(name).is_some();
    let workloads = existing.iter().filter(|object| object.is_workload());
    let running = workloads.map(|workload| workload.name().to_owned()).collect_set();
    let is_whole_project = running.iter().all(|name| is_applied(name));
    let wanted = application.objects().map(Manifest::id).collect_set();

    // A workload of another kind was deleted before its replacement started.
    existing.retain(|object| {
        !object.is_claim() && !object.is_workload() && !wanted.contains(&object.id())
    });
    existing.retain(|object| {
        object.service().map_or(is_whole_project, |name| {
            is_applied(name)
                || (!running.contains(name) && object.kind() != ManifestKind::NetworkPolicy)
        })
    });
    existing
}

impl ProjectClient {
    /// Returns a client for the project `name`.
    #[must_use]
    pub fn new(channel: Channel, namespace: &str, name: &str) -> Self {
        let client = Client::new(channel.clone(), labels::MANAGER);
        Self { channel, client, namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// Returns the key of an object in the project's namespace.
    #[must_use]
    pub fn key(&self, name: &str) -> Key {
        Key::new(&self.namespace, name)
    }

    /// Returns the name of the Lease that lets one client at a time change the project.
    #[must_use]
    pub fn lock_name(&self) -> String {
        format!("{}.compose", self.name)
    }

    /// Selects the project's pods and releases.
    #[must_use]
    pub fn scope(&self) -> Scope {
        let labels = format!("{}={}", labels::PROJECT, self.name);
        Scope { namespace: self.namespace.clone(), labels, ..Scope::default() }
    }

    /// Reads any object of the namespace.
    pub async fn find<T: Object>(&self, name: &str) -> Result<Option<T>> {
        found(self.client.get(&self.namespace, name).await)
    }

    /// Lists the project's pods.
    pub async fn pods(&self) -> Result<Vec<Pod>> {
        Ok(self.client.list(&self.scope()).await?.0)
    }

    /// Lists the project's releases.
    pub async fn history(&self) -> Result<History> {
        let (mut all, _) = self.client.list::<ComposeRelease>(&self.scope()).await?;
        all.retain(|release| release.spec.project == self.name);
        all.sort_by_key(|release| release.spec.number);
        Ok(History(all))
    }

    /// Lists the project's commands, oldest first.
    pub async fn commands(&self) -> Result<Vec<ComposeCommand>> {
        let scope = Scope { labels: String::new(), ..self.scope() };
        let (mut all, _) = self.client.list::<ComposeCommand>(&scope).await?;
        all.retain(|command| command.spec.project == self.name);
        all.sort_by_key(|command| command.metadata.creation_timestamp.clone());
        Ok(all)
    }

    /// Lists the project's objects.
    pub async fn list(&self) -> Result<Vec<Manifest>> {
        self.list_of(ManifestKind::ALL.to_vec()).await
    }

    /// Lists them without Secrets and ConfigMaps. The role `view` may do that.
    pub async fn list_public(&self) -> Result<Vec<Manifest>> {
        let kinds = ManifestKind::ALL.iter().copied();
        self.list_of(kinds.filter(|kind| !kind.is_configuration()).collect()).await
    }

    async fn list_of(&self, kinds: Vec<ManifestKind>) -> Result<Vec<Manifest>> {
        let mut scope = self.scope();
        scope.labels += &format!(",{}={}", labels::MANAGED_BY, labels::MANAGER);
        let resources = Vec::from_iter(kinds.iter().copied().map(resource_of));
        let lists =
            Vec::from_iter(resources.iter().map(|resource| self.client.list_raw(resource, &scope)));

        let mut objects = Vec::new();
        for (kind, (listed, _)) in kinds.into_iter().zip(try_join_all(lists).await?) {
            for object in listed {
                objects.push(kind.read(&object.json)?);
            }
        }
        Ok(objects)
    }

    /// Reads the object that a manifest describes.
    pub async fn get(&self, manifest: &Manifest) -> Result<Option<Manifest>> {
        let kind = manifest.kind();
        let read = self.client.get_raw(&resource_of(kind), &self.namespace, manifest.name()).await;
        let Some(object) = found(read)? else { return Ok(None) };

        let live = read_without_stamp(kind, &object.json)?;
        if live.label(labels::PROJECT) != Some(&self.name)
            || live.label(labels::MANAGED_BY) != Some(labels::MANAGER)
        {
            return Err(Error::Foreign {
                object: manifest.id(),
                namespace: self.namespace.clone(),
            });
        }
        Ok(Some(live))
    }

    async fn send(
        &self,
        client: &Client,
        manifest: &Manifest,
        patch: Patch,
        before: Option<Manifest>,
    ) -> Result<Change> {
        let reply = client
            .patch_raw(&resource_of(manifest.kind()), &self.key(manifest.name()), patch)
            .await;
        let reply = reply.map_err(|cause| Error::Rejected { object: manifest.id(), cause })?;
        Ok(Change {
            before,
            after: read_without_stamp(manifest.kind(), &reply.json)?,
            warnings: reply.warnings,
        })
    }

    /// Returns what an apply would do, and fails if the API server would reject it.
    pub async fn preview(&self, manifest: &Manifest) -> Result<Change> {
        let before = self.get(manifest).await?;
        let unchecked = |after: &Manifest| Change {
            before: before.clone(),
            after: after.clone(),
            warnings: Vec::new(),
        };

        // A claim that exists can only grow, and a release has only the name of a Secret.
        if manifest.is_claim() || manifest.metadata().labels.is_none() {
            match &before {
                Some(live) => return Ok(unchecked(live)),
                None if !manifest.is_claim() => return Err(Error::Missing(manifest.id())),
                None => {}
            }
        }

        let is_recreated = before.as_ref().is_some_and(|live| {
            live.kind() == ManifestKind::Job
                || is_in_the_way(live, manifest)
                || live.claim_templates().len() + manifest.claim_templates().len() > 0
        });
        // The dry run of an apply would keep what others have added, and the real one does not.
        let patch = match before.as_ref().filter(|live| !drift::other_managers(live).is_empty()) {
            Some(live) => drift::replace_spec(live, manifest),
            None => apply_patch(manifest),
        };
        match self.send(&self.client.dry_run(), manifest, patch, before.clone()).await {
            Err(Error::Rejected { cause, .. }) if is_recreated && cause.is_invalid() => {
                Ok(unchecked(manifest))
            }
            result => result,
        }
    }

    /// Creates or updates an object. A workload loses what others have added to its spec.
    pub async fn apply(&self, manifest: &Manifest) -> Result<Change> {
        let mut live = self.get(manifest).await?;
        if let Some(outdated) =
            live.take_if(|own| is_in_the_way(own, manifest) || own.is_terminating())
        {
            self.delete(&outdated).await?;
            let gone =
                tokio::time::timeout(DELETION_PATIENCE, self.wait_until_gone(&outdated)).await;
            gone.map_err(|_| Error::StillTerminating(outdated.id()))??;
        }

        if let Some(workload) = live.as_ref().filter(|object| object.is_workload()) {
            if workload.has_finished() && !manifest.is_stopped() {
                self.merge(workload, json!({"metadata": {"annotations": {FINISHED_AT: null}}}))
                    .await?;
            }
            let resource = resource_of(manifest.kind());
            let current = self.client.get_raw(&resource, &self.namespace, manifest.name()).await?;
            let key = self.key(manifest.name());
            let others = drift::other_managers(workload);
            let others = Vec::from_iter(others.iter().map(String::as_str));
            take_over_manifest_fields(&self.client, &resource, &key, current, &others).await?;
        }
        self.send(&self.client, manifest, apply_patch(manifest), live).await
    }

    /// Changes some fields of an object.
    pub async fn merge(&self, object: &Manifest, patch: Value) -> Result<()> {
        let resource = resource_of(object.kind());
        self.client.patch_raw(&resource, &self.key(object.name()), Patch::Merge(patch)).await?;
        Ok(())
    }

    /// Scales a workload to 0, or suspends it.
    pub async fn stop(&self, workload: &Manifest) -> Result<()> {
        let is_scheduled = workload.kind() == ManifestKind::CronJob;
        let spec = if is_scheduled { json!({"suspend": true}) } else { json!({"replicas": 0}) };
        self.merge(workload, json!({"spec": spec})).await
    }

    /// Begins to delete an object, unless it has another UID by now. A workload outlasts its pods.
    pub async fn delete(&self, object: &Manifest) -> Result<()> {
        let options = DeleteOptions {
            uid: object.metadata().uid.clone().unwrap_or_default(),
            propagation: if object.is_workload() { "Foreground" } else { "Background" },
            ..DeleteOptions::default()
        };
        match self
            .client
            .delete_raw(&resource_of(object.kind()), &self.key(object.name()), options)
            .await
        {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Waits until an object has been deleted.
    pub async fn wait_until_gone(&self, object: &Manifest) -> Result<()> {
        let resource = resource_of(object.kind());
        let uid = object.metadata().uid.as_deref().unwrap_or_default();
        while found(self.client.get_raw(&resource, &self.namespace, object.name()).await)?
            .is_some_and(|live| live.uid == uid)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the unused objects that no rollback of a release or of a workload needs.
    pub(crate) async fn prunable(&self, application: &Application) -> Result<Vec<Manifest>> {
        let mut unused = unused_objects(self.list().await?, application);
        if !unused.iter().any(Manifest::is_configuration) {
            return Ok(unused);
        }

        let mut texts =
            Vec::from_iter(self.history().await?.0.into_iter().map(|own| own.spec.application));
        for resource in [Kind::of::<ReplicaSet>(), Kind::of::<ControllerRevision>()] {
            let (revisions, _) = self.client.list_raw(&resource, &self.scope()).await?;
            texts.extend(
                revisions.iter().map(|own| String::from_utf8_lossy(&own.json).into_owned()),
            );
        }
        unused.retain(|object| {
            !object.is_configuration() || !texts.iter().any(|text| text.contains(object.name()))
        });
        Ok(unused)
    }
}
