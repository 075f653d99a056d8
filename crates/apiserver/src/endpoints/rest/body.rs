//! Reads request bodies with limits on size, on read time, and on the total memory held by all
//! in-flight requests.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use bytes::{Bytes, BytesMut};
use http_body::Body as _;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::HttpBody;

/// Maximum size of one request body.
const MAX_BODY_BYTES: usize = 3 << 20;

/// How long a client may take to send its body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// The memory budget for the bodies of all in-flight requests. A parsed body can be twenty times
/// larger, so this corresponds to slightly more than a gigabyte.
const TOTAL_BUDGET_KIB: usize = 64 << 10;

/// The half of the budget reserved for the first `HEAD_BYTES` of each body, so that a few large
/// stalled bodies cannot starve small ones.
const HEAD_BUDGET_KIB: usize = TOTAL_BUDGET_KIB / 2;
const HEAD_BYTES: usize = 64 << 10;

/// Limits on the bytes and time spent draining the body of a rejected request.
const MAX_DRAIN_BYTES: usize = 256 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The `Retry-After` value when the budget is exhausted.
const RETRY_AFTER_SECONDS: u32 = 1;

/// The memory budget shared by all request bodies.
#[derive(Debug)]
pub(crate) struct BodyBudget {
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
pub(super) struct BodyPermit<'a> {
    budget: &'a BodyBudget,
    head: Option<OwnedSemaphorePermit>,
    rest: Option<OwnedSemaphorePermit>,
    bytes: usize,
}

impl BodyBudget {
    /// Returns an empty permit for one request.
    pub(super) fn permit(&self) -> BodyPermit<'_> {
        BodyPermit { budget: self, head: None, rest: None, bytes: 0 }
    }
}

/// Drains the body of a rejected request. Otherwise the connection is closed after the response,
/// and the client's next request on it fails.
pub(super) async fn drain(body: HttpBody) {
    if body.is_end_stream() {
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
    pub(super) async fn read(&mut self, body: HttpBody) -> Result<Bytes, ApiError> {
        match tokio::time::timeout(BODY_TIMEOUT, self.read_frames(body)).await {
            Ok(read) => read,
            Err(_) => Err(ApiError::Timeout {
                message: "the request body took too long".into(),
                retry_after_s: None,
            }),
        }
    }

    async fn read_frames(&mut self, body: HttpBody) -> Result<Bytes, ApiError> {
        let mut body = Limited::new(body, MAX_BODY_BYTES);
        let mut first = Bytes::new();
        let mut rest = BytesMut::new();

        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| {
                if error.is::<LengthLimitError>() {
                    return ApiError::TooLarge(format!("limit is {MAX_BODY_BYTES}"));
                }
                ApiError::BadRequest(error.to_string())
            })?;

            let Ok(data) = frame.into_data() else { continue };
            self.grow(data.len())?;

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

    #[tokio::test]
    async fn oversized_body_is_rejected() {
        let error =
            BodyBudget::default().permit().read(body(MAX_BODY_BYTES + 1)).await.unwrap_err();
        assert_eq!(error.status().0, 413);
    }
}
