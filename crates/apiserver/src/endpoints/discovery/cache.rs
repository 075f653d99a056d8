//! Encoded discovery and OpenAPI documents: they are large, seldom change, and every run of kubectl or Helm asks for some.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use api::catalog::Catalog;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::endpoints::aggregator::Served;

/// The documents that were asked for since the catalog last changed, by name.
#[derive(Debug, Default)]
pub(crate) struct Documents(Mutex<HashMap<String, Arc<Document>>>);

#[derive(Debug)]
struct Document {
    catalog: Arc<Catalog>,
    remote: Vec<Arc<Served>>,
    bytes: OnceLock<Bytes>,
}

impl Documents {
    /// The document `name`, which `build` makes of nothing but `catalog` and the aggregated APIs `remote`. Each name takes memory,
    /// so clients must not be free to choose it.
    pub(crate) fn get(
        &self,
        name: &str,
        catalog: &Arc<Catalog>,
        remote: &[Arc<Served>],
        build: impl FnOnce() -> Vec<u8>,
    ) -> Bytes {
        let mut all = self.0.lock();
        all.retain(|_, kept| Arc::ptr_eq(&kept.catalog, catalog));
        let current = all
            .get(name)
            .filter(|kept| kept.remote.iter().map(Arc::as_ptr).eq(remote.iter().map(Arc::as_ptr)));
        let document = current.cloned().unwrap_or_else(|| {
            Arc::new(Document {
                catalog: catalog.clone(),
                remote: remote.to_vec(),
                bytes: OnceLock::new(),
            })
        });
        all.insert(name.to_owned(), document.clone());
        // Building one document does not hold up the others.
        drop(all);
        document.bytes.get_or_init(|| Bytes::from(build().into_boxed_slice())).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_is_built_once_for_each_catalog() {
        let [old, new] = [(); 2].map(|()| Arc::new(Catalog::builtin().with_custom(Vec::new())));
        let documents = Documents::default();
        assert_eq!(documents.get("a", &old, &[], || vec![1])[0], 1);
        assert_eq!(documents.get("b", &old, &[], || vec![2])[0], 2);
        assert_eq!(documents.get("a", &old, &[], || vec![3])[0], 1);
        assert_eq!(documents.get("a", &new, &[], || vec![4])[0], 4);
    }
}
