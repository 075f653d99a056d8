//! A cache of encoded discovery and OpenAPI documents, which are large, rarely change, and are
//! fetched by every run of kubectl or Helm.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::catalog::Catalog;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use crate::endpoints::aggregator::RemoteApiService;
use crate::endpoints::message::{HttpResponse, full_response};

/// An unused document is dropped after one to two of these periods. With many CRDs, the OpenAPI
/// documents take tens of megabytes.
const EXPIRY_PERIOD: Duration = Duration::from_secs(120);

/// The documents requested since the catalog last changed, by name.
#[derive(Debug, Default)]
pub(crate) struct DiscoveryCache(Mutex<HashMap<String, Arc<CachedDocument>>>);

#[derive(Debug)]
struct CachedDocument {
    catalog: Arc<Catalog>,
    remote: Vec<Arc<RemoteApiService>>,
    encoded: OnceLock<EncodedDocument>,
    recently_used: AtomicBool,
}

/// A document and its entity tag.
#[derive(Clone, Debug)]
pub(crate) struct EncodedDocument {
    bytes: Bytes,
    etag: HeaderValue,
}

impl EncodedDocument {
    fn new(bytes: Vec<u8>) -> Self {
        let etag =
            HeaderValue::try_from(format!("\"{}\"", hex::encode_upper(Sha256::digest(&bytes))));
        Self { bytes: bytes.into_boxed_slice().into(), etag: etag.expect("hex digits are ASCII") }
    }

    /// Returns a response that clients can cache and revalidate.
    pub(crate) fn response(self, content_type: &'static str) -> HttpResponse {
        let mut response = full_response(StatusCode::OK, content_type, self.bytes);
        response.headers_mut().insert(header::ETAG, self.etag);
        response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
        response
    }
}

/// Turns a response into 304 Not Modified if the request names its entity tag in `If-None-Match`.
pub(crate) fn revalidate(request_headers: &HeaderMap, response: HttpResponse) -> HttpResponse {
    let etag = response.headers().get(header::ETAG);
    if etag.is_none() || etag != request_headers.get(header::IF_NONE_MATCH) {
        return response;
    }

    let mut not_modified = full_response(StatusCode::NOT_MODIFIED, "text/plain", "");
    *not_modified.headers_mut() = response.into_parts().0.headers;
    not_modified
}

impl DiscoveryCache {
    /// Periodically drops the documents that were not requested. Never returns.
    pub(crate) async fn expire_unused(self: Arc<Self>) {
        loop {
            tokio::time::sleep(EXPIRY_PERIOD).await;
            self.0.lock().retain(|_, cached| cached.recently_used.swap(false, Ordering::Relaxed));
        }
    }

    /// Returns the document `name`, calling `build` if it is not cached. `build` must depend only
    /// on `catalog` and `remote`. Every name uses memory, so clients must not be able to choose it
    /// freely.
    pub(crate) fn get(
        &self,
        name: &str,
        catalog: &Arc<Catalog>,
        remote: &[Arc<RemoteApiService>],
        build: impl FnOnce() -> Vec<u8>,
    ) -> EncodedDocument {
        let mut cache = self.0.lock();
        cache.retain(|_, cached| Arc::ptr_eq(&cached.catalog, catalog));

        let current = cache.get(name).filter(|cached| {
            cached.remote.iter().map(Arc::as_ptr).eq(remote.iter().map(Arc::as_ptr))
        });

        let document = current.cloned().unwrap_or_else(|| {
            Arc::new(CachedDocument {
                catalog: catalog.clone(),
                remote: remote.to_vec(),
                encoded: OnceLock::new(),
                recently_used: AtomicBool::default(),
            })
        });
        document.recently_used.store(true, Ordering::Relaxed);
        cache.insert(name.to_owned(), document.clone());

        // Release the lock, so that building one document does not block the others.
        drop(cache);
        document.encoded.get_or_init(|| EncodedDocument::new(build())).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_document_is_not_modified() {
        let headers =
            HeaderMap::from_iter([(header::IF_NONE_MATCH, EncodedDocument::new(vec![1]).etag)]);
        for (content, status) in [(1, StatusCode::NOT_MODIFIED), (2, StatusCode::OK)] {
            let response = EncodedDocument::new(vec![content]).response("application/json");
            assert_eq!(revalidate(&headers, response).status(), status);
        }
    }

    #[test]
    fn a_document_is_built_once_for_each_catalog() {
        let [old, new] = [(); 2].map(|()| Arc::new(Catalog::builtin().with_custom(Vec::new())));
        let documents = DiscoveryCache::default();
        assert_eq!(documents.get("a", &old, &[], || vec![1]).bytes[0], 1);
        assert_eq!(documents.get("b", &old, &[], || vec![2]).bytes[0], 2);
        assert_eq!(documents.get("a", &old, &[], || vec![3]).bytes[0], 1);
        assert_eq!(documents.get("a", &new, &[], || vec![4]).bytes[0], 4);
    }
}
