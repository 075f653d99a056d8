//! The limits on the size and the duration of a call to the store.

use std::time::Duration;

use tonic::{Response, Status};

/// Target size of a page.
pub(super) const PAGE_BYTES: usize = 8 << 20;

/// The timeout of each store request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a response, which may hold a page of large objects.
pub(super) const MAX_MESSAGE_BYTES: usize = 256 << 20;

/// Awaits a store call with the request timeout.
pub(super) async fn with_timeout<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, call).await;
    Ok(response.map_err(|_| Status::deadline_exceeded("store request timed out"))??.into_inner())
}
