//! Reads the request body before a handler decodes it, within limits on size and time.
//!
//! REST bodies also share a memory budget, and gRPC batches have a limit on their items. Bodies that
//! are streamed to a node, a pod or an extension API server pass through unread.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use auth::identity::UNAUTHENTICATED;
use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, header};
use http_body::Body as _;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Filter, HttpBody, HttpRequest, HttpResponse, Next, reject, request_user};
use crate::endpoints::aggregator::Aggregator;
use crate::endpoints::request_info::{
    GrpcMethodKind, RequestInfo, RequestTarget, RestRequestInfo, Verb,
};

/// The size of the compression flag and the length that precede a gRPC message.
const GRPC_HEADER_BYTES: usize = 5;

/// Maximum size of a gRPC request body. The message limit is gRPC's default.
const MAX_GRPC_BODY_BYTES: usize = GRPC_HEADER_BYTES + (4 << 20);

/// Maximum size of an anonymous user's gRPC request body, which is read before its resource is
/// authorized.
const MAX_ANONYMOUS_GRPC_BODY_BYTES: usize = 16 << 10;

/// Maximum number of items in a gRPC batch.
const MAX_BATCH_ITEMS: usize = 10_000;

/// Maximum size of a REST request body.
const MAX_BODY_BYTES: usize = 3 << 20;

/// How long a client may take to send its body.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// The memory budget for all in-flight REST bodies. A parsed body can be twenty times
/// larger, so this corresponds to slightly more than a gigabyte.
const TOTAL_BUDGET_KIB: usize = 64 << 10;

/// The half of the budget reserved for the first `HEAD_BYTES` of each body, so that a few large
/// stalled bodies cannot starve small ones.
const HEAD_BUDGET_KIB: usize = TOTAL_BUDGET_KIB / 2;
/// How much of each body is charged to `HEAD_BUDGET_KIB`.
const HEAD_BYTES: usize = 64 << 10;

/// Maximum number of bytes drained from the body of a rejected request.
const MAX_DRAIN_BYTES: usize = 256 << 10;
/// Maximum time spent draining the body of a rejected request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The `Retry-After` value when the budget is exhausted.
const RETRY_AFTER_SECONDS: u32 = 1;

/// The complete body of a request, as a request extension.
#[derive(Debug, Clone)]
pub(crate) struct BufferedBody(pub(crate) Bytes);

pub(super) struct BodyLimit {
    aggregator: Arc<Aggregator>,
    budget: BodyBudget,
}

impl Filter for BodyLimit {
    async fn handle(&self, mut request: HttpRequest, next: &Next) -> HttpResponse {
        // The permit is held until the response is ready.
        let mut permit = self.budget.permit();

        let read = match &*RequestInfo::for_request(&request) {
            RequestInfo::Rest(info) if self.is_local_write(info) => {
                permit.read(std::mem::take(request.body_mut())).await
            }
            RequestInfo::Rest(_)
            | RequestInfo::Grpc(GrpcMethodKind::ClientStreaming | GrpcMethodKind::Reflection) => {
                return next.run(request).await;
            }
            RequestInfo::Grpc(method) => read_grpc_body(&mut request, *method).await,
        };

        match read {
            Ok(bytes) => {
                *request.body_mut() = HttpBody::new(Full::new(bytes.clone()));
                request.extensions_mut().insert(BufferedBody(bytes));
                next.run(request).await
            }
            Err(error) => reject(request, error).await,
        }
    }
}

impl BodyLimit {
    pub(super) fn new(aggregator: Arc<Aggregator>) -> Self {
        Self { aggregator, budget: BodyBudget::default() }
    }

    /// Returns whether this server decodes the body, instead of ignoring or proxying it.
    fn is_local_write(&self, info: &RestRequestInfo) -> bool {
        let RequestTarget::Resource(path) = &info.target else { return false };

        info.verb.is_some_and(Verb::has_body)
            && path.streaming_subresource().is_none()
            && self.aggregator.find_for_path(&info.path, &info.target).is_none()
    }
}

/// Reads the body of a gRPC call that has one request message.
///
/// It is not charged to the budget. Any authenticated user can get this far, and must not be able
/// to exhaust something that the cluster's own components need.
async fn read_grpc_body(
    request: &mut HttpRequest,
    method: GrpcMethodKind,
) -> Result<Bytes, ApiError> {
    let is_anonymous = request_user(request.extensions())?.in_group(UNAUTHENTICATED);
    let max_bytes = if is_anonymous { MAX_ANONYMOUS_GRPC_BODY_BYTES } else { MAX_GRPC_BODY_BYTES };
    let body = read_body(std::mem::take(request.body_mut()), max_bytes, |_| Ok(())).await?;

    if method == GrpcMethodKind::Batch {
        check_batch_size(&body)?;
    }
    Ok(body)
}

/// Any batch request, with the contents of its items skipped. Decoding it allocates nothing.
#[derive(prost::Message)]
struct BatchOutline {
    #[prost(message, repeated, tag = "1")]
    items: Vec<()>,
}

/// Counts the items of a batch without decoding them. An empty item takes two bytes on the wire and
/// hundreds in memory.
fn check_batch_size(body: &[u8]) -> Result<(), ApiError> {
    // tonic would also decode any messages after the first.
    let message = body.split_at_checked(GRPC_HEADER_BYTES).and_then(|(header, message)| {
        let length = (&header[1..]).get_u32();
        (u32::try_from(message.len()) == Ok(length)).then_some(message)
    });
    let message = message.ok_or_else(|| ApiError::bad_request("expected exactly one message"))?;

    let batch =
        BatchOutline::decode(message).map_err(|error| ApiError::bad_request(error.to_string()))?;
    if batch.items.len() > MAX_BATCH_ITEMS {
        return Err(ApiError::bad_request(format!("a batch has at most {MAX_BATCH_ITEMS} items")));
    }

    Ok(())
}

/// The memory budget shared by all REST bodies.
#[derive(Debug)]
struct BodyBudget {
    heads: Arc<Semaphore>,
    rest: Arc<Semaphore>,
}

impl Default for BodyBudget {
    fn default() -> Self {
        Self {
            heads: Arc::new(Semaphore::new(HEAD_BUDGET_KIB)),
            rest: Arc::new(Semaphore::new(TOTAL_BUDGET_KIB - HEAD_BUDGET_KIB)),
        }
    }
}

/// One request's share of the budget, held until the request completes.
#[derive(Debug)]
struct BodyPermit<'a> {
    budget: &'a BodyBudget,
    head: Option<OwnedSemaphorePermit>,
    rest: Option<OwnedSemaphorePermit>,
    bytes: usize,
}

impl BodyBudget {
    /// Returns an empty permit for one request.
    fn permit(&self) -> BodyPermit<'_> {
        BodyPermit { budget: self, head: None, rest: None, bytes: 0 }
    }
}

/// Drains the body of a rejected request. Otherwise the connection is closed after the response,
/// and the client's next request on it fails.
pub(crate) async fn drain(headers: &HeaderMap, body: HttpBody) {
    // Reading would ask a client that sent `Expect: 100-continue` for its body.
    if body.is_end_stream() || headers.contains_key(header::EXPECT) {
        return;
    }

    let mut body = Limited::new(body, MAX_DRAIN_BYTES);
    let draining = async { while let Some(Ok(_)) = body.frame().await {} };

    // A body that is too large or too slow still costs the client its connection.
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, draining).await;
}

impl BodyPermit<'_> {
    fn grow(&mut self, bytes: usize) -> Result<(), ApiError> {
        let (semaphore, held) = if self.bytes < HEAD_BYTES {
            (&self.budget.heads, &mut self.head)
        } else {
            (&self.budget.rest, &mut self.rest)
        };
        self.bytes += bytes;

        let kib = u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX);
        let acquired = semaphore.clone().try_acquire_many_owned(kib);
        let acquired = acquired.map_err(|_| ApiError::TooManyRequests {
            message: "too many requests, please try again later".into(),
            retry_after_s: RETRY_AFTER_SECONDS,
        })?;

        match held {
            Some(held) => held.merge(acquired),
            None => *held = Some(acquired),
        }

        Ok(())
    }

    /// Reads a body, charging it to the budget.
    ///
    /// # Errors
    ///
    /// Returns 413 if it is too large, 429 if the budget is exhausted, and 504 on timeout.
    async fn read(&mut self, body: HttpBody) -> Result<Bytes, ApiError> {
        read_body(body, MAX_BODY_BYTES, |bytes| self.grow(bytes)).await
    }
}

/// Returns the error for a body that did not arrive within [`BODY_TIMEOUT`].
pub(crate) fn body_timeout_error() -> ApiError {
    ApiError::Timeout { message: "the request body took too long".into(), retry_after_s: None }
}

/// Reads a whole body, and calls `charge` with the size in bytes of each frame.
async fn read_body(
    body: HttpBody,
    max_bytes: usize,
    charge: impl FnMut(usize) -> Result<(), ApiError>,
) -> Result<Bytes, ApiError> {
    let read = tokio::time::timeout(BODY_TIMEOUT, read_frames(body, max_bytes, charge)).await;
    read.unwrap_or_else(|_| Err(body_timeout_error()))
}

async fn read_frames(
    body: HttpBody,
    max_bytes: usize,
    mut charge: impl FnMut(usize) -> Result<(), ApiError>,
) -> Result<Bytes, ApiError> {
    let mut body = Limited::new(body, max_bytes);
    let mut first = Bytes::new();
    let mut rest = BytesMut::new();

    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| {
            if error.is::<LengthLimitError>() {
                return ApiError::TooLarge(format!("limit is {max_bytes}"));
            }
            ApiError::BadRequest(error.to_string())
        })?;

        let Ok(data) = frame.into_data() else { continue };
        charge(data.len())?;

        // Most bodies arrive in one frame, which needs no copy.
        if first.is_empty() && rest.is_empty() {
            first = data;
        } else {
            rest.extend_from_slice(&std::mem::take(&mut first));
            rest.extend_from_slice(&data);
        }
    }

    Ok(if rest.is_empty() { first } else { rest.freeze() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a body that arrives in several frames.
    fn body(bytes: usize) -> HttpBody {
        const PIECE_BYTES: usize = 16 << 10;
        let pieces = (0..bytes).step_by(PIECE_BYTES).map(move |from| {
            let piece = vec![b'x'; PIECE_BYTES.min(bytes - from)];
            Ok::<_, std::convert::Infallible>(http_body::Frame::data(piece.into()))
        });
        HttpBody::new(http_body_util::StreamBody::new(futures::stream::iter(pieces)))
    }

    #[tokio::test]
    async fn large_bodies_cannot_starve_small_ones() {
        let budget = BodyBudget::default();
        let large = 2 << 20;
        let mut held = Vec::new();

        loop {
            let mut permit = budget.permit();
            match permit.read(body(large)).await {
                Ok(read) => assert_eq!(read.len(), large),
                Err(error) => {
                    assert_eq!(error.status().0, 429);
                    break;
                }
            }

            held.push(permit);
            assert!(held.len() * large <= TOTAL_BUDGET_KIB << 10);
        }

        assert!(budget.permit().read(body(4 << 10)).await.is_ok());
        held.pop();
        assert!(budget.permit().read(body(large)).await.is_ok());
    }

    /// Builds a gRPC message with `items` empty items.
    fn batch(items: usize) -> Vec<u8> {
        let length = u32::try_from(2 * items).unwrap().to_be_bytes();
        [&[0][..], &length, &[0x0a, 0].repeat(items)].concat()
    }

    #[test]
    fn batch_items_are_counted_before_decoding() {
        assert!(check_batch_size(&batch(0)).is_ok());
        assert!(check_batch_size(&batch(MAX_BATCH_ITEMS)).is_ok());
        assert!(check_batch_size(&batch(MAX_BATCH_ITEMS + 1)).is_err());
        assert!(check_batch_size(&[batch(1), batch(MAX_BATCH_ITEMS + 1)].concat()).is_err());
    }

    #[tokio::test]
    async fn oversized_body_is_rejected() {
        let error =
            BodyBudget::default().permit().read(body(MAX_BODY_BYTES + 1)).await.unwrap_err();
        assert_eq!(error.status().0, 413);
    }
}
