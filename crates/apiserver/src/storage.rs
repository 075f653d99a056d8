//! The storage layer: the etcd v3 client and the watch cache in front of it.
//!
//! This module defines the key layout and the stored encoding. `Storage` is the handle through
//! which the other modules read objects.

use std::sync::Arc;
use std::time::Duration;

use api::catalog::Catalog;
use api::resource::Resource;
use apimachinery::error::ApiError;
use arc_swap::ArcSwap;
use storage_format::keys::{self, CRDS_PREFIX, cache_key};
use tokio::sync::watch;

mod batch;
pub(crate) mod cacher;
pub(crate) mod compact;
pub(crate) mod etcd;
pub(crate) mod key_rotation;
mod limits;
pub(crate) mod pager;
pub(crate) mod selectable;
pub(crate) mod txn;

use cacher::entry::Entry;
use cacher::reflector::ProgressRequester;
use cacher::{ResourceCache, WatchCache};
use etcd::{Etcd, store_error};

/// Maximum time a request waits for the catalog to catch up with the CRDs.
const CATALOG_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The stored objects, and the catalog of the resources that they belong to.
#[derive(Debug)]
pub(crate) struct Storage {
    pub(crate) catalog: ArcSwap<Catalog>,
    pub(crate) cache: Arc<WatchCache>,
    pub(crate) etcd: Etcd,
    /// The revision up to which the catalog reflects the CRDs.
    catalog_revision: watch::Sender<i64>,
    progress_requester: ProgressRequester,
}

impl Storage {
    /// Creates the handle for a watch cache that a reflector already fills.
    pub(crate) fn new(
        catalog: Catalog,
        cache: Arc<WatchCache>,
        etcd: Etcd,
        progress_requester: ProgressRequester,
    ) -> Self {
        Self {
            catalog: ArcSwap::from_pointee(catalog),
            cache,
            etcd,
            catalog_revision: watch::Sender::new(0),
            progress_requester,
        }
    }

    /// Replaces the custom resources in the catalog with those that the CRDs define at `revision`.
    pub(crate) fn set_custom_resources(&self, resources: Vec<Resource>, revision: i64) {
        let catalog = self.catalog.load().with_custom(resources);
        self.catalog.store(Arc::new(catalog));
        self.catalog_revision.send_replace(revision);
    }

    /// Waits until the catalog reflects every CRD in the watch cache, so that a client can use a
    /// CRD as soon as it sees it established.
    pub(crate) async fn wait_for_catalog(&self) {
        self.wait_for_catalog_revision(self.cache.resource(CRDS_PREFIX).last_change_revision())
            .await;
    }

    /// Waits until the catalog reflects the CRDs at `revision` or later.
    pub(crate) async fn wait_for_catalog_revision(&self, revision: i64) {
        let mut catalog_revision = self.catalog_revision.subscribe();
        let caught_up = catalog_revision.wait_for(|current| *current >= revision);

        // On timeout, serve from the catalog as it is.
        let _timed_out = tokio::time::timeout(CATALOG_WAIT_TIMEOUT, caught_up).await;
    }

    /// Looks up a resource in the current catalog.
    pub(crate) fn find_resource(
        &self,
        group: &str,
        version: &str,
        plural: &str,
    ) -> Option<Arc<Resource>> {
        self.catalog.load().find(group, version, plural).cloned()
    }

    /// Returns the `customresourcedefinitions` resource.
    pub(crate) fn crd_resource(&self) -> Arc<Resource> {
        self.resource("apiextensions.k8s.io", "v1", "customresourcedefinitions")
    }

    /// Returns the watch cache of a resource.
    pub(crate) fn resource_cache(&self, resource: &Resource) -> Arc<ResourceCache> {
        self.cache.resource(&resource.storage_prefix)
    }

    /// Looks up a built-in resource in the current catalog. Panics if there is none.
    pub(crate) fn resource(&self, group: &str, version: &str, plural: &str) -> Arc<Resource> {
        self.find_resource(group, version, plural).unwrap_or_else(|| {
            // Callers pass only resources that every catalog contains.
            panic!("no built-in resource {plural}.{version}.{group}")
        })
    }

    /// Waits until the watch cache reflects every write acknowledged before this call, and returns
    /// that revision.
    pub(crate) async fn wait_until_fresh(&self) -> Result<i64, ApiError> {
        let latest_revision = self.progress_requester.revision().await.map_err(store_error)?;
        if self.cache.wait_for_revision(latest_revision).await {
            self.cache.mark_current();
            return Ok(latest_revision);
        }

        Err(ApiError::Timeout {
            message: "the watch cache is behind the store".into(),
            retry_after_s: Some(1),
        })
    }

    /// Waits until the watch cache reaches a revision. Returns 504 if it does not in time.
    pub(crate) async fn wait_for_revision(&self, requested: i64) -> Result<i64, ApiError> {
        if requested > 0 && !self.cache.wait_for_revision(requested).await {
            let requested = requested.unsigned_abs();
            let current = self.cache.revision().unsigned_abs();
            return Err(ApiError::VersionTooLarge { requested, current });
        }

        Ok(self.cache.revision())
    }

    /// Reads an object with a consistent read from the watch cache.
    pub(crate) async fn get_consistent(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Entry>>, ApiError> {
        self.wait_until_fresh().await?;
        self.check_decodable(resource, namespace, Some(name))?;
        Ok(self.resource_cache(resource).get(&cache_key(resource, namespace, name)))
    }

    /// Fails if the watch cache lacks one of these objects because its value is undecodable. An empty
    /// `namespace` means all of them.
    pub(crate) fn check_decodable(
        &self,
        resource: &Resource,
        namespace: &str,
        name: Option<&str>,
    ) -> Result<(), ApiError> {
        let undecodable = &self.cache.undecodable;
        if undecodable.is_empty() {
            return Ok(());
        }

        let prefix = keys::prefix(resource, namespace);
        match name {
            None => undecodable.check_prefix(&prefix)?,
            Some(name) if resource.namespaced && namespace.is_empty() => {
                undecodable.check_name(&prefix, name)?;
            }
            Some(name) => undecodable.check_key(&format!("{prefix}{name}"))?,
        }
        Ok(())
    }

    /// Reads an object directly from the store.
    pub(crate) async fn get_from_store(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Entry>>, ApiError> {
        let key = keys::object_key(resource, namespace, name);
        let (stored, _) = self.etcd.get(&key).await.map_err(store_error)?;
        let Some(stored) = stored else { return Ok(None) };
        Ok(Some(Entry::from_stored(&self.etcd, &stored).await?))
    }

    /// Returns whether an object is stored with another encryption key than a write would use.
    pub(crate) async fn has_stale_key(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<bool, ApiError> {
        let key = keys::object_key(resource, namespace, name);
        if !self.etcd.encryption.covers(&key) {
            return Ok(false);
        }

        let (stored, _) = self.etcd.get(&key).await.map_err(store_error)?;
        let Some(stored) = stored else { return Ok(false) };
        Ok(self.etcd.decrypt(&key, stored.value).await?.is_stale)
    }
}
