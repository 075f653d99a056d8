//! A cache of encoded discovery and OpenAPI documents, which are large, rarely change, and are
//! fetched by every run of kubectl or Helm.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use api::catalog::Catalog;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::endpoints::aggregator::RemoteApiService;

/// The documents requested since the catalog last changed, by name.
#[derive(Debug, Default)]
pub(crate) struct DiscoveryCache(Mutex<HashMap<String, Arc<CachedDocument>>>);

#[derive(Debug)]
struct CachedDocument {
    catalog: Arc<Catalog>,
    remote: Vec<Arc<RemoteApiService>>,
    bytes: OnceLock<Bytes>,
}

impl DiscoveryCache {
    /// Returns the document `name`, calling `build` if it is not cached. `build` must depend only
    /// on `catalog` and `remote`. Every name uses memory, so clients must not be able to choose it
    /// freely.
    pub(crate) fn get(
        &self,
        name: &str,
        catalog: &Arc<Catalog>,
        remote: &[Arc<RemoteApiService>],
        build: impl FnOnce() -> Vec<u8>,
    ) -> Bytes {
        let mut cache = self.0.lock();
        cache.retain(|_, cached| Arc::ptr_eq(&cached.catalog, catalog));

        let current = cache.get(name).filter(|cached| {
            cached.remote.iter().map(Arc::as_ptr).eq(remote.iter().map(Arc::as_ptr))
        });

        let document = current.cloned().unwrap_or_else(|| {
            Arc::new(CachedDocument {
                catalog: catalog.clone(),
                remote: remote.to_vec(),
                bytes: OnceLock::new(),
            })
        });
        cache.insert(name.to_owned(), document.clone());

        // Release the lock, so that building one document does not block the others.
        drop(cache);
        document.bytes.get_or_init(|| Bytes::from(build().into_boxed_slice())).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_is_built_once_for_each_catalog() {
        let [old, new] = [(); 2].map(|()| Arc::new(Catalog::builtin().with_custom(Vec::new())));
        let documents = DiscoveryCache::default();
        assert_eq!(documents.get("a", &old, &[], || vec![1])[0], 1);
        assert_eq!(documents.get("b", &old, &[], || vec![2])[0], 2);
        assert_eq!(documents.get("a", &old, &[], || vec![3])[0], 1);
        assert_eq!(documents.get("a", &new, &[], || vec![4])[0], 4);
    }
}
