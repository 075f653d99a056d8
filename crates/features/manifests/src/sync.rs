//! Applies manifests with server-side apply, and prunes the objects that are no longer listed.
//!
//! Pruning is cautious. It happens only after a sync without any error, and only to objects that
//! the manifests directory created. Objects that hold data must also opt in.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use apimachinery::meta;
use apimachinery::value::Value;
use client::client::{DeleteOptions, Scope};
use client::{Client, EventType, Key, Kind, Patch, Recorder};
use collect_btree::CollectBTree as _;
use well_known::annotations::CREATED_FROM_MANIFEST;
use well_known::annotations::PRUNE;
use wire::apiserver::ResourceKind;

use super::directory::{Contents, Manifest};
use super::inventory::{self, Inventory, ObjectId};

const NAMESPACE_KIND: &str = "Namespace";
const CRD_KIND: &str = "CustomResourceDefinition";

/// The groups and kinds whose objects hold data that their manifests would not bring back.
const DATA_KINDS: [(&str, &str); 7] = [
    ("", "PersistentVolumeClaim"),
    ("", "PersistentVolume"),
    ("", NAMESPACE_KIND),
    ("apiextensions.k8s.io", CRD_KIND),
    ("helm.cattle.io", "HelmChart"),
    ("snapshot.storage.k8s.io", "VolumeSnapshot"),
    ("snapshot.storage.k8s.io", "VolumeSnapshotContent"),
];

/// How often, and how many times, discovery is read while waiting for a new CRD to be served.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(200);
const DISCOVERY_ATTEMPTS: usize = 10;

/// How many times a sync starts again because another host has updated the inventory.
const CONFLICT_RETRIES: usize = 3;

/// A manifest whose kind the API server serves.
struct DesiredObject<'a> {
    id: ObjectId,
    resource: Kind,
    manifest: &'a Manifest,
}

/// Applies and prunes the objects of one host's manifests directory.
pub(super) struct Syncer {
    client: Client,
    events: Recorder,
    /// The objects that were applied since the directory last changed. A retry skips them.
    applied: BTreeSet<ObjectId>,
}

impl Syncer {
    pub(super) fn new(client: Client, events: Recorder) -> Self {
        Self { client, events, applied: BTreeSet::new() }
    }

    /// Makes the next sync apply every object again.
    pub(super) fn forget_applied(&mut self) {
        self.applied.clear();
    }

    /// Returns whether the inventory has any object for `host`.
    pub(super) async fn has_objects(&self, host: &str) -> anyhow::Result<bool> {
        Ok(!Inventory::load(&self.client, host).await?.own.is_empty())
    }

    /// Applies `contents` and prunes. Returns the errors of individual files and objects.
    ///
    /// # Errors
    ///
    /// Fails if discovery or the inventory is unavailable.
    pub(super) async fn sync(
        &mut self,
        host: &str,
        contents: Contents,
    ) -> anyhow::Result<Vec<String>> {
        let is_conflict = |error: &anyhow::Error| {
            let error = error.downcast_ref::<client::Error>();
            error.is_some_and(|error| error.is_conflict() || error.is_already_exists())
        };

        for _ in 0..CONFLICT_RETRIES {
            match self.sync_once(host, &contents).await {
                Err(error) if is_conflict(&error) => {}
                result => return result,
            }
        }
        self.sync_once(host, &contents).await
    }

    async fn sync_once(&mut self, host: &str, contents: &Contents) -> anyhow::Result<Vec<String>> {
        let mut inventory = Inventory::load(&self.client, host).await?;
        let mut errors = contents.errors.clone();
        let mut listed = BTreeMap::new();

        let (prerequisites, dependents): (Vec<_>, Vec<_>) = contents
            .manifests
            .iter()
            .partition(|manifest| contains_objects(meta::type_meta(&manifest.object).1));

        for stage in [prerequisites, dependents] {
            let discovery = self.discover(&stage).await?;
            let mut desired = Vec::new();
            for manifest in stage {
                let resolved = resolve(&discovery, manifest).and_then(|object| {
                    match listed.insert(object.id.clone(), &manifest.file) {
                        Some(other) => Err(anyhow!("{} is also in {}", object.id, other.display())),
                        None => Ok(object),
                    }
                });

                match resolved {
                    Ok(object) => desired.push(object),
                    Err(error) => errors.push(format!("{}: {error}", manifest.file.display())),
                }
            }

            // Record the objects before creating them, so that a crash cannot orphan one.
            let recorded = inventory.own.iter().chain(listed.keys()).cloned().collect_set();
            inventory.save(&self.client, recorded).await?;

            for object in desired {
                if let Err(error) = self.apply(&object).await {
                    let file = object.manifest.file.display();
                    errors.push(format!("{file}: cannot apply {}: {error:#}", object.id));
                }
            }
        }

        // After an error, an object that seems removed may be in the broken file, or misspelled.
        if errors.is_empty() {
            errors = self.prune(&mut inventory, listed.into_keys().collect_set()).await?;
        }
        Ok(errors.iter().map(|error| error.replace('\n', " ")).collect())
    }

    /// Reads discovery. Waits briefly for the kinds of `manifests`, whose CRDs may be new.
    async fn discover(&self, manifests: &[&Manifest]) -> anyhow::Result<Vec<ResourceKind>> {
        let mut discovery = self.client.resources().await?;
        for _ in 1..DISCOVERY_ATTEMPTS {
            if manifests.iter().all(|manifest| resolve(&discovery, manifest).is_ok()) {
                break;
            }
            tokio::time::sleep(DISCOVERY_INTERVAL).await;
            discovery = self.client.resources().await?;
        }
        Ok(discovery)
    }

    async fn apply(&mut self, desired: &DesiredObject<'_>) -> anyhow::Result<()> {
        let DesiredObject { id, resource, manifest } = desired;
        if self.applied.contains(id) {
            return Ok(());
        }

        let existing = self.get(resource, id).await?;
        ensure!(
            existing.as_ref().and_then(meta::deletion_timestamp).is_none(),
            "it is being deleted, and will be created again afterwards"
        );

        // A manifest that was exported from a cluster has fields that belong to that cluster.
        let mut object = manifest.object.clone();
        let annotation_path = ["metadata", "annotations", CREATED_FROM_MANIFEST];
        object.remove_at(&annotation_path);
        for field in ["namespace", "resourceVersion", "uid", "managedFields"] {
            object.remove_at(&["metadata", field]);
        }

        if !id.namespace.is_empty() {
            meta::set_field(&mut object, "namespace", id.namespace.as_str());
        }
        if existing.as_ref().is_none_or(was_created_from_manifest) {
            object.set_at(&annotation_path, "true");
        }

        let patch = Patch::Apply { body: serde_json::Value::from(&object), force: true };
        let key = Key::new(&id.namespace, &id.name);
        let applied = self.client.patch_raw(resource, &key, patch).await;
        applied.map_err(|error| hide_secret_values(&id.kind, error))?;

        if existing.is_none() {
            tracing::info!(object = %id, file = %manifest.file.display(), "created object");
        }
        self.applied.insert(id.clone());
        Ok(())
    }

    /// Prunes the objects that no host lists any more, and records that this host lists `listed`.
    /// Returns an error for each object that could not be deleted.
    async fn prune(
        &self,
        inventory: &mut Inventory,
        mut listed: BTreeSet<ObjectId>,
    ) -> anyhow::Result<Vec<String>> {
        let unlisted = inventory.own.difference(&listed);
        let mut removed: Vec<ObjectId> =
            unlisted.filter(|id| !inventory.others.contains(id)).cloned().collect();
        removed.sort_by_key(|id| contains_objects(&id.kind));

        let discovery = self.client.resources().await?;
        let data_owners =
            if removed.is_empty() { BTreeSet::new() } else { self.data_owners(&discovery).await? };

        let mut errors = Vec::new();
        for id in removed {
            // A namespace or CRD may contain the object that could not be deleted.
            if contains_objects(&id.kind) && !errors.is_empty() {
                listed.insert(id);
            } else if let Err(error) = self.prune_object(&discovery, &data_owners, &id).await {
                errors.push(format!("cannot prune {id}: {error:#}"));
                listed.insert(id);
            }
        }

        inventory.save(&self.client, listed).await?;
        Ok(errors)
    }

    async fn prune_object(
        &self,
        discovery: &[ResourceKind],
        data_owners: &BTreeSet<String>,
        id: &ObjectId,
    ) -> anyhow::Result<()> {
        // If the kind is not served, the object was deleted with its CRD.
        let Some(resource) = find_kind(discovery, &id.group, &id.kind) else { return Ok(()) };
        let Some(object) = self.get(&resource, id).await? else { return Ok(()) };

        let has_opted_in = PRUNE.is_enabled(&object);
        let reason_to_keep = if !was_created_from_manifest(&object) {
            Some("the manifests directory did not create it".to_owned())
        } else if !has_opted_in
            && (holds_data(id, &object) || data_owners.contains(meta::uid(&object)))
        {
            Some(format!(
                "it may hold data, and lacks the annotation {PRUNE}=true. If it is no \
                 longer needed, delete it yourself"
            ))
        } else {
            let content = self.find_content(discovery, id, &object).await?;
            content.map(|content| format!("deleting it would also delete {content}"))
        };

        if let Some(reason) = reason_to_keep {
            tracing::info!(object = %id, reason, "kept object that left the manifests directory");
            let message = format!("Kept {id}: {reason}");
            self.events.record(
                inventory::event_subject(),
                EventType::Normal,
                "PruneSkipped",
                message,
            );
            return Ok(());
        }

        let options = DeleteOptions {
            uid: meta::uid(&object).to_owned(),
            propagation: "Background",
            ..DeleteOptions::default()
        };
        match self.client.delete_raw(&resource, &Key::new(&id.namespace, &id.name), options).await {
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => {}
        }

        tracing::info!(object = %id, "pruned object");
        Ok(())
    }

    /// Returns the UIDs of the objects whose deletion would make the garbage collector delete one of
    /// the `DATA_KINDS`. The resource of a database operator often owns its claims through a
    /// StatefulSet.
    async fn data_owners(&self, discovery: &[ResourceKind]) -> anyhow::Result<BTreeSet<String>> {
        let projection = ["metadata.namespace", "metadata.ownerReferences"].map(str::to_owned);
        let scope = Scope { projection: projection.into(), ..Scope::default() };

        let mut dependents = Vec::new();
        for (group, kind) in DATA_KINDS {
            let Some(resource) = find_kind(discovery, group, kind) else { continue };
            for item in self.client.list_raw(&resource, &scope).await?.0 {
                dependents.push(parse_json(&item.json)?);
            }
        }

        let mut owners = BTreeSet::new();
        while let Some(dependent) = dependents.pop() {
            for owner in dependent["metadata"]["ownerReferences"].items() {
                if owners.insert(owner["uid"].text().to_owned()) {
                    dependents.extend(self.get_owner(discovery, &dependent, owner).await?);
                }
            }
        }
        Ok(owners)
    }

    /// Reads the object that an owner reference of `dependent` names.
    async fn get_owner(
        &self,
        discovery: &[ResourceKind],
        dependent: &Value,
        owner: &Value,
    ) -> anyhow::Result<Option<Value>> {
        let (api_version, kind) = meta::type_meta(owner);
        let (group, _version) = meta::split_api_version(api_version);
        let served = discovery
            .iter()
            .find(|served| served.kind == kind && resource_of(served).group == group);
        let Some(served) = served else { return Ok(None) };

        let namespace = if served.namespaced { meta::namespace(dependent) } else { "" };
        if served.namespaced && namespace.is_empty() {
            // The garbage collector ignores such a reference.
            return Ok(None);
        }

        let id = ObjectId {
            group: group.to_owned(),
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: owner["name"].text().to_owned(),
        };
        self.get(&resource_of(served), &id).await.with_context(|| format!("cannot read {id}"))
    }

    /// If `object` is a namespace or CRD, describes an object that would be lost with it.
    async fn find_content(
        &self,
        discovery: &[ResourceKind],
        id: &ObjectId,
        object: &Value,
    ) -> anyhow::Result<Option<String>> {
        let is_namespace = id.group.is_empty() && id.kind == NAMESPACE_KIND;
        let is_contained = |served: &&ResourceKind| {
            if is_namespace {
                served.namespaced && served.verbs.iter().any(|verb| verb == "delete")
            } else {
                id.kind == CRD_KIND
                    && object["spec"]["group"].text() == resource_of(served).group
                    && object["spec"]["names"]["kind"].text() == served.kind
            }
        };

        let namespace = if is_namespace { id.name.clone() } else { String::new() };
        let scope =
            Scope { namespace, projection: vec!["metadata".to_owned()], ..Scope::default() };

        for served in discovery.iter().filter(is_contained) {
            for item in self.client.list_raw(&resource_of(served), &scope).await?.0 {
                let content = parse_json(&item.json)?;
                let is_expendable = meta::deletion_timestamp(&content).is_some()
                    || (is_namespace && is_generated(&served.kind, &content));

                if !is_expendable {
                    let key = Key::new(item.namespace, item.name);
                    return Ok(Some(format!("{} {key}", served.kind)));
                }
            }
        }
        Ok(None)
    }

    async fn get(&self, resource: &Kind, id: &ObjectId) -> anyhow::Result<Option<Value>> {
        match self.client.get_raw(resource, &id.namespace, &id.name).await {
            Err(error) if error.is_not_found() => Ok(None),
            object => parse_json(&object?.json).map(Some),
        }
    }
}

/// Returns whether objects of this kind contain others. They are applied first and pruned last.
fn contains_objects(kind: &str) -> bool {
    [NAMESPACE_KIND, CRD_KIND].contains(&kind)
}

/// Returns whether deleting `object` can destroy data that its manifest would not bring back.
fn holds_data(id: &ObjectId, object: &Value) -> bool {
    match (id.group.as_str(), id.kind.as_str()) {
        ("apps", "StatefulSet") => {
            object["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"].text() == "Delete"
        }
        group_kind => DATA_KINDS.contains(&group_kind),
    }
}

fn was_created_from_manifest(object: &Value) -> bool {
    meta::annotation(object, CREATED_FROM_MANIFEST) == Some("true")
}

/// Returns whether a controller, rather than a user, put `object` into its namespace.
fn is_generated(kind: &str, object: &Value) -> bool {
    let name = meta::name(object);
    match kind {
        "Event" | "Endpoints" | "Lease" => true,
        "ServiceAccount" if name == "default" => true,
        "ConfigMap" if name == "kube-root-ca.crt" => true,
        _ => !meta::owner_references(object).is_empty(),
    }
}

fn parse_json(json: &[u8]) -> anyhow::Result<Value> {
    apimachinery::codec::json::parse(json).map_err(|error| anyhow!("{error}"))
}

fn resource_of(served: &ResourceKind) -> Kind {
    let resource = served.resource.clone().unwrap_or_default();
    Kind { group: resource.group, version: resource.version, resource: resource.resource }
}

/// Returns the resource that serves a kind, in any version.
fn find_kind(discovery: &[ResourceKind], group: &str, kind: &str) -> Option<Kind> {
    let of_kind = discovery.iter().filter(|served| served.kind == kind);
    of_kind.map(resource_of).find(|resource| resource.group == group)
}

/// Finds the resource of a manifest, and defaults its namespace.
fn resolve<'a>(
    discovery: &[ResourceKind],
    manifest: &'a Manifest,
) -> anyhow::Result<DesiredObject<'a>> {
    let (api_version, kind) = meta::type_meta(&manifest.object);
    let (group, version) = meta::split_api_version(api_version);

    let served = discovery.iter().find(|served| {
        served.kind == kind
            && served.resource.as_ref().is_some_and(|r| r.group == group && r.version == version)
    });
    let served = served
        .with_context(|| format!("no matches for kind {kind:?} in version {api_version:?}"))?;

    let namespace = match meta::namespace(&manifest.object) {
        _ if !served.namespaced => "",
        "" => "default",
        declared => declared,
    };

    let id = ObjectId {
        group: group.to_owned(),
        kind: kind.to_owned(),
        namespace: namespace.to_owned(),
        name: meta::name(&manifest.object).to_owned(),
    };
    Ok(DesiredObject { id, resource: resource_of(served), manifest })
}

/// Drops the API server's message about a Secret, because it may quote the values. The error goes
/// into events, logs and support bundles.
fn hide_secret_values(kind: &str, error: client::Error) -> anyhow::Error {
    match error {
        client::Error::Api { code, .. } if kind == "Secret" && !error.is_not_found() => anyhow!(
            "the API server rejected it with status {code}. 'ironclad apply -f FILE' shows why"
        ),
        error => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_about_secrets_do_not_quote_their_values() {
        let rejection = client::Error::Api {
            code: 500,
            reason: String::new(),
            message: "expected string, got 987654321".to_owned(),
            retry_after: None,
        };

        assert!(hide_secret_values("ConfigMap", rejection.clone()).to_string().contains("98765"));
        assert!(!hide_secret_values("Secret", rejection).to_string().contains("98765"));
    }
}
