//! The cluster's image registry: `Image` objects in the store, and blobs on the storage nodes.
//!
//! The API server keeps no data of its own. It passes blobs through to the nodes, so a client may
//! send each request to another API server. `oci_distribution` has the HTTP API, and
//! [`sources`] serves the nodes. See ADR 37.

pub(crate) mod sources;

use std::sync::Arc;
use std::time::Duration;

use api::resource::Resource;
use apimachinery::error::ApiError;
use daemon::Channel;
use daemon::keyed_limiter::{KeyedLimiter, Limits, Permit};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Namespace;
use kinds::image::{self, Image, ImageSpec};
use kinds::{GROUP, VERSION};
use oci::registry::{Repository, Version};
use oci_distribution::{ErrorCode, NamespaceBlobs, NodeChannels, RegistryBackend, RegistryError};
use parking_lot::Mutex;
use serde_json::json;
use well_known::annotations::{Bytes, IMAGE_QUOTA};

use crate::authorization::Authorizer;
use crate::authorization::rbac::Attributes;
use crate::controllers::own_objects::internal_write_options;
use crate::egress::node_client::NodeConnections;
use crate::registry::Registry;
use crate::request::{Action, Body, DeleteOptions, Format, PatchType, Request};
use crate::storage::cacher::entry::Entry;

const DEFAULT_QUOTA: Bytes = Bytes(10 << 30);

/// The most tags and manifests in a namespace.
const MAX_IMAGES: usize = 5000;
/// The most bytes in their objects, which a request for the tags or referrers reads.
const MAX_METADATA_BYTES: usize = 16 << 20;

/// The concurrent requests of each namespace. A rollout makes many nodes pull at once.
const TRANSFER_LIMITS: Limits = Limits {
    running: Limits::UNLIMITED,
    running_per_key: 32,
    waiting_per_key: 1024,
    wait: Duration::from_secs(30),
};

/// In a cluster with more nodes, their order is computed only once in this period.
const MAX_NODES_WITHOUT_CACHE: usize = 50;
const NODE_CACHE_LIFETIME: Duration = Duration::from_secs(10);

/// Returns what RBAC must allow for `verb`, which is `pull`, `push` or `delete`.
pub(crate) fn attributes<'a>(verb: &'a str, namespace: &'a str) -> Attributes<'a> {
    Attributes {
        verb,
        group: GROUP,
        version: VERSION,
        resource: image::DEFINITION.plural,
        namespace,
        ..Attributes::default()
    }
}

/// The registry, as one API server sees it.
#[derive(Debug)]
pub(crate) struct ImageRegistry {
    objects: Arc<Registry>,
    nodes: Arc<NodeConnections>,
    authorizer: Arc<Authorizer>,
    /// When the storage nodes were last listed, on the monotonic clock, and their names.
    storage_nodes: Mutex<(Duration, Arc<[String]>)>,
    transfers: KeyedLimiter,
}

fn spec_of(entry: &Entry) -> Option<ImageSpec> {
    typed_objects::json::from_slice::<Image>(&entry.json()).ok().map(|image| image.spec)
}

impl ImageRegistry {
    pub(crate) fn new(
        objects: Arc<Registry>,
        nodes: Arc<NodeConnections>,
        authorizer: Arc<Authorizer>,
        metrics: &daemon::Metrics,
    ) -> Self {
        Self {
            objects,
            nodes,
            authorizer,
            storage_nodes: Mutex::default(),
            transfers: KeyedLimiter::new(TRANSFER_LIMITS).with_metric("image_transfers", metrics),
        }
    }

    /// Returns the Ready nodes, in the order in which they keep blobs.
    fn storage_nodes(&self) -> Arc<[String]> {
        let nodes = self.objects.storage.cache.resource("minions");
        let now = self.objects.clock.monotonic();
        let mut cached = self.storage_nodes.lock();

        if cached.1.len() <= MAX_NODES_WITHOUT_CACHE || now > cached.0 + NODE_CACHE_LIFETIME {
            let entries = nodes.list("", "").into_iter();
            let nodes = entries
                .filter_map(|(_, entry)| typed_objects::json::from_slice(&entry.json()).ok());
            *cached = (now, oci::registry::storage_nodes(nodes.collect()).into());
        }
        cached.1.clone()
    }

    fn resource(&self) -> Arc<Resource> {
        self.objects.storage.resource(GROUP, VERSION, image::DEFINITION.plural)
    }

    fn entries(&self, namespace: &str) -> Vec<Arc<Entry>> {
        let resource = self.resource();
        let entries =
            self.objects.storage.resource_cache(&resource).list(&format!("{namespace}/"), "");
        entries.into_iter().map(|(_, entry)| entry).collect()
    }
}

impl RegistryBackend for ImageRegistry {
    fn admit<'a>(&'a self, namespace: &'a str) -> BoxFuture<'a, Result<Permit, RegistryError>> {
        Box::pin(async move {
            self.transfers.acquire(namespace).await.map_err(|_| {
                ErrorCode::TooManyRequests
                    .with("too many image transfers are running in this namespace")
            })
        })
    }

    fn open<'a>(
        &'a self,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<NamespaceBlobs, RegistryError>> {
        Box::pin(async move {
            let storage = &self.objects.storage;
            storage.wait_until_fresh().await?;

            let entry = storage.cache.resource("namespaces").get(namespace);
            let object = entry
                .and_then(|entry| typed_objects::json::from_slice::<Namespace>(&entry.json()).ok());
            let metadata = object.map(|namespace| namespace.metadata).ok_or_else(|| {
                ErrorCode::NameUnknown.with(format!(
                    "namespace {namespace:?} was not found. A repository is named NAMESPACE/NAME"
                ))
            })?;

            let quota = if IMAGE_QUOTA.is_set(&metadata) {
                IMAGE_QUOTA.get(&metadata)
            } else {
                Some(DEFAULT_QUOTA)
            };
            Ok(NamespaceBlobs {
                connections: self.nodes.clone(),
                nodes: self.storage_nodes(),
                store: oci::registry::store_name(&metadata),
                quota_bytes: quota.map(|Bytes(bytes)| bytes),
            })
        })
    }

    fn find(&self, repository: &Repository, version: &Version) -> Option<ImageSpec> {
        let key = format!("{}/{}", repository.namespace, repository.object_name(version));
        spec_of(&*self.objects.storage.resource_cache(&self.resource()).get(&key)?)
    }

    fn list(&self, repository: &Repository) -> Vec<ImageSpec> {
        let specs =
            self.entries(&repository.namespace).into_iter().filter_map(|entry| spec_of(&entry));
        specs.filter(|spec| spec.repository == repository.name).collect()
    }

    fn now(&self) -> String {
        apimachinery::time::format(self.objects.clock.now())
    }

    fn put<'a>(
        &'a self,
        repository: &'a Repository,
        spec: &'a ImageSpec,
    ) -> BoxFuture<'a, Result<(), RegistryError>> {
        Box::pin(async move {
            let version = match &spec.tag {
                Some(tag) => Version::Tag(tag.clone()),
                None => Version::Digest(spec.manifest.digest.clone()),
            };
            let namespace = &repository.namespace;
            if self.find(repository, &version).is_none() {
                let entries = self.entries(namespace);
                let bytes: usize = entries.iter().map(|entry| entry.json().len()).sum();

                if entries.len() >= MAX_IMAGES || bytes > MAX_METADATA_BYTES {
                    let message = "the namespace has too many tags and manifests. Delete some";
                    return Err(ErrorCode::Denied.with(message));
                }
            }

            let name = repository.object_name(&version);
            let object = json!({
                "apiVersion": format!("{GROUP}/v1"), "kind": "Image", "metadata": {"name": name}, "spec": spec,
            });
            let apply = Action::Patch {
                kind: PatchType::Apply,
                body: Body { bytes: object.to_string().into(), format: Format::Yaml },
                force: true,
                options: internal_write_options(),
            };

            let request = Request::internal(self.resource(), None, namespace, &name, apply);
            self.objects.run(&request).await?;
            Ok(())
        })
    }

    fn delete<'a>(
        &'a self,
        repository: &'a Repository,
        version: &'a Version,
    ) -> BoxFuture<'a, Result<(), RegistryError>> {
        Box::pin(async move {
            let name = repository.object_name(version);
            let delete = Action::Delete(DeleteOptions::default());

            let request =
                Request::internal(self.resource(), None, &repository.namespace, &name, delete);
            match self.objects.run(&request).await {
                Ok(_) | Err(ApiError::NotFound { .. }) => Ok(()),
                Err(error) => Err(error.into()),
            }
        })
    }
}

impl NodeChannels for NodeConnections {
    fn shared(&self, node: &str) -> Result<Channel, ApiError> {
        self.channel(node)
    }

    fn dedicated(&self, node: &str) -> Result<Channel, ApiError> {
        self.dedicated_channel(node)
    }
}
