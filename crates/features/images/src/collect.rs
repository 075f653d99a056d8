//! Garbage collection: deletes the manifests that nothing refers to, and then the unused blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::client::{DeleteOptions, Scope};
use client::{Key, Kind};
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ControllerRevision;
use kinds::image::{Image, ImageSpec};
use oci::Digest;
use oci::registry::{PushedImage, REPLICAS, Version};
use well_known::workloads::WORKLOADS;

use crate::inventory::{Inventory, list_images};
use volumes::VolumeClient;

/// How long unused manifests and blobs are kept, so that a push can finish and be deployed.
pub const GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// What a collection has deleted.
#[derive(Debug, Default)]
pub struct Collected {
    /// The number of manifests.
    pub manifests: usize,
    /// The size of the blobs in bytes, summed over the nodes.
    pub bytes: u64,
}

/// A manifest, by its namespace and digest.
type ManifestId = (String, Digest);

/// Deletes what nothing has referred to or used within `grace`.
///
/// # Errors
/// If an API request fails. Nothing is deleted on the basis of an incomplete list.
pub async fn collect(
    cluster: &VolumeClient,
    grace: Duration,
    now: Timestamp,
) -> anyhow::Result<Collected> {
    let mut collected = Collected::default();
    let images = list_images(cluster).await?;

    let specs = Vec::from_iter(
        images.iter().map(|image| (Key::from_meta(&image.metadata), image.spec.clone())),
    );
    let unused = unused_manifests(&specs, manifests_in_use(cluster).await?, now - grace);

    for image in images.iter().filter(|image| unused.contains(&Key::from_meta(&image.metadata))) {
        // A push since the list has changed the version.
        let key = Key::from_meta(&image.metadata);
        let resource_version = image.metadata.resource_version.clone().unwrap_or_default();
        let options = DeleteOptions { resource_version, ..DeleteOptions::default() };

        match cluster.client().delete::<Image>(&key.namespace, &key.name, options).await {
            Err(error) if error.is_conflict() || error.is_not_found() => {}
            deleted => collected.manifests += deleted.map(|()| 1)?,
        }
    }

    let inventory = Inventory::of(cluster, list_images(cluster).await?).await?;
    for (index, node) in inventory.nodes.iter().enumerate() {
        for (blob, bytes) in &node.blobs {
            let earlier_copies =
                inventory.nodes[..index].iter().filter(|earlier| earlier.blobs.contains_key(blob));
            if inventory.needed.contains(blob) && earlier_copies.count() < REPLICAS {
                continue;
            }

            // A push marks each blob as used before it creates the manifest that needs it.
            match blob.on(cluster, &node.name).delete(blob.digest.as_str(), grace.as_secs()).await {
                Ok(is_deleted) => collected.bytes += bytes * u64::from(is_deleted),
                Err(status) => {
                    tracing::info!(%blob, node = node.name, error = status.message(), "failed to delete a blob")
                }
            }
        }
    }
    Ok(collected)
}

/// Returns the objects of the manifests that are older than `cutoff`, and that no tag, workload,
/// index or subject keeps.
fn unused_manifests(
    images: &[(Key, ImageSpec)],
    in_use: BTreeSet<ManifestId>,
    cutoff: Timestamp,
) -> BTreeSet<Key> {
    let id = |key: &Key, digest: &Digest| (key.namespace.clone(), digest.clone());
    let mut pending = Vec::from_iter(in_use);
    let mut keeps: BTreeMap<ManifestId, Vec<ManifestId>> = BTreeMap::new();

    for (key, spec) in images {
        let own = id(key, &spec.manifest.digest);
        keeps
            .entry(own.clone())
            .or_default()
            .extend(spec.children.iter().map(|child| id(key, child)));
        if let Some(referrer) = &spec.referrer {
            keeps.entry(id(key, &referrer.subject)).or_default().push(own.clone());
        }

        if spec.tag.is_some()
            || apimachinery::time::parse(&spec.pushed_at).is_some_and(|time| time > cutoff)
        {
            pending.push(own);
        }
    }

    let mut kept = BTreeSet::new();
    while let Some(manifest) = pending.pop() {
        pending.extend(keeps.remove(&manifest).unwrap_or_default());
        kept.insert(manifest);
    }

    let unused =
        images.iter().filter(|(key, spec)| !kept.contains(&id(key, &spec.manifest.digest)));
    unused.map(|(key, _)| key.clone()).collect_set()
}

/// Returns the pushed images that pods run, or that workloads, revisions and releases name by digest.
async fn manifests_in_use(cluster: &VolumeClient) -> anyhow::Result<BTreeSet<ManifestId>> {
    let workloads = WORKLOADS.iter().map(|workload| {
        let kind = Kind {
            group: workload.group().to_owned(),
            version: "v1".to_owned(),
            resource: workload.plural().to_owned(),
        };
        (kind, workload.path_to(&["spec"]).join("."))
    });
    let records = [
        (Kind::of::<ControllerRevision>(), "data.spec.template.spec".to_owned()),
        (Kind::of::<kinds::ComposeRelease>(), "spec".to_owned()),
    ];
    let kinds = Vec::from_iter(workloads.chain(records));

    let mut in_use = BTreeSet::new();
    for (kind, pod_spec) in kinds {
        let fields = ["containers.image", "initContainers.image", "volumes.image", "images"];
        let mut projection = Vec::from(fields.map(|field| format!("{pod_spec}.{field}")));
        projection.push("status.containerStatuses.imageID".to_owned());

        for object in
            cluster.client().list_raw(&kind, &Scope { projection, ..Scope::default() }).await?.0
        {
            for image in
                String::from_utf8_lossy(&object.json).split('"').filter_map(PushedImage::parse)
            {
                if let Version::Digest(digest) = image.version {
                    in_use.insert((image.repository.namespace, digest));
                }
            }
        }
    }
    Ok(in_use)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn manifest_is_kept_by_tags_workloads_indexes_subjects_and_its_age() {
        let digest = |name: &str| Digest::of(name.as_bytes());
        let image = |name: &str, mut spec: Value| {
            spec["repository"] = "web".into();
            spec["bytes"] = 0.into();
            spec["manifest"] = json!({"digest": digest(name), "size": 0});
            spec["pushedAt"] =
                if name == "new" { "2026-01-03T00:00:00Z" } else { "2026-01-01T00:00:00Z" }.into();
            (Key::new("shop", name), client::json::from_value(spec).unwrap())
        };

        let images = [
            image("index", json!({"tag": "1", "children": [digest("child")]})),
            image("child", json!({})),
            image("signature", json!({"referrer": {"subject": digest("child")}})),
            image("deployed", json!({})),
            image("new", json!({})),
            image("old", json!({})),
            image("old-signature", json!({"referrer": {"subject": digest("old")}})),
        ];
        let in_use = [("shop".to_owned(), digest("deployed")), ("other".to_owned(), digest("old"))];

        let unused =
            unused_manifests(&images, in_use.into(), "2026-01-02T00:00:00Z".parse().unwrap());
        assert_eq!(
            Vec::from_iter(unused.into_iter().map(|key| key.name)),
            ["old", "old-signature"]
        );
    }
}
