//! Reads the request body before a handler decodes it, within limits on size and time.
//!
//! Bodies are charged to the memory of their flow, and gRPC batches have a limit on their items.
//! Bodies that are streamed to a node, a pod or an extension API server pass through unread. A gRPC
//! stream is charged for its largest message, which the decoder buffers.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use auth::identity::UNAUTHENTICATED;
use bytes::{Buf as _, Bytes, BytesMut};
use futures::{FutureExt as _, StreamExt as _};
use http_body_util::{BodyExt as _, BodyStream, Full, LengthLimitError, Limited, StreamBody};
use prost::Message as _;

use super::flow_control::{SharedTicket, Ticket};
use super::{Filter, HttpBody, HttpRequest, HttpResponse, Next, reject, request_user};
use crate::endpoints::aggregator::Aggregator;
use crate::endpoints::errors::to_grpc_status;
use crate::endpoints::request_info::{
    GrpcMethodKind, RequestInfo, RequestTarget, RestRequestInfo, Verb,
};
use crate::flow_control::BodyMemory;

/// The size of the compression flag and the length that precede a gRPC message.
const GRPC_HEADER_BYTES: usize = 5;

/// Maximum size of a gRPC request body. The message limit is gRPC's default.
const MAX_GRPC_BODY_BYTES: usize = GRPC_HEADER_BYTES + (4 << 20);

/// Maximum size of an anonymous user's gRPC request body, which is read before its resource is
/// authorized.
const MAX_ANONYMOUS_GRPC_BODY_BYTES: usize = 16 << 10;

/// A gRPC stream is not charged for messages up to this size, such as those of exec.
const FREE_MESSAGE_BYTES: usize = 64 << 10;

/// Maximum number of items in a gRPC batch.
const MAX_BATCH_ITEMS: usize = 10_000;

/// Maximum size of a REST request body.
const MAX_BODY_BYTES: usize = 3 << 20;

/// How long a client may take to send its body.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// The complete body of a request, as a request extension.
#[derive(Debug, Clone)]
pub(crate) struct BufferedBody(pub(crate) Bytes);

pub(super) struct BodyLimit {
    pub(super) aggregator: Arc<Aggregator>,
}

impl Filter for BodyLimit {
    async fn handle(&self, mut request: HttpRequest, next: &Next) -> HttpResponse {
        let grpc_method = match &*RequestInfo::for_request(&request) {
            RequestInfo::Rest(info) if self.is_local_write(info) => None,
            RequestInfo::Rest(_) => return next.run(request).await,
            RequestInfo::Grpc(GrpcMethodKind::ClientStreaming | GrpcMethodKind::Reflection) => {
                if let Some(ticket) = request.extensions().get::<SharedTicket>().cloned() {
                    let memory = ticket.lock().await.body_memory();
                    request = request.map(|body| charge_messages(body, memory));
                }
                return next.run(request).await;
            }
            RequestInfo::Grpc(method) => Some(*method),
        };

        // The memory stays charged until the response is ready.
        match buffer_body(&mut request, grpc_method).await {
            Ok(_memory) => next.run(request).await,
            Err(error) => reject(request, error).await,
        }
    }
}

impl BodyLimit {
    /// Returns whether this server decodes the body, instead of ignoring or proxying it.
    fn is_local_write(&self, info: &RestRequestInfo) -> bool {
        let RequestTarget::Resource(path) = &info.target else { return false };

        info.verb.is_some_and(Verb::has_body)
            && path.streaming_subresource().is_none()
            && self.aggregator.find_for_path(&info.path, &info.target).is_none()
    }
}

/// Reads the whole body into the request, and then waits for the request's seats.
///
/// # Errors
///
/// Returns 413 if the body is too large, 429 if the flow has no memory or seats left, and 504 on
/// timeout.
async fn buffer_body(
    request: &mut HttpRequest,
    grpc_method: Option<GrpcMethodKind>,
) -> Result<BodyMemory, ApiError> {
    let ticket = request.extensions().get::<SharedTicket>().cloned();
    let ticket = ticket.ok_or_else(|| ApiError::Internal("the request has no flow".into()))?;
    let mut ticket = ticket.lock().await;
    let mut memory = ticket.body_memory();

    let is_anonymous = request_user(request.extensions())?.in_group(UNAUTHENTICATED);
    let max_bytes = match grpc_method {
        None => MAX_BODY_BYTES,
        Some(_) if is_anonymous => MAX_ANONYMOUS_GRPC_BODY_BYTES,
        Some(_) => MAX_GRPC_BODY_BYTES,
    };

    let body = std::mem::take(request.body_mut());
    let reading = read_frames(body, max_bytes, |bytes| memory.grow(bytes));
    let bytes = wait_without_seat(&mut ticket, reading).await?;

    if grpc_method == Some(GrpcMethodKind::Batch) {
        check_batch_size(&bytes)?;
    }
    if grpc_method.is_some() && bytes.len() >= GRPC_HEADER_BYTES {
        ticket.classify_grpc_message(request.uri().path(), bytes.slice(GRPC_HEADER_BYTES..));
    }
    ticket.take_seat().await?;

    *request.body_mut() = HttpBody::new(Full::new(bytes.clone()));
    request.extensions_mut().insert(BufferedBody(bytes));
    Ok(memory)
}

/// Charges a stream of gRPC messages to `memory`, and fails it if the flow has none left.
fn charge_messages(body: HttpBody, mut memory: BodyMemory) -> HttpBody {
    let mut framing = MessageFraming::default();
    let mut covered_bytes = FREE_MESSAGE_BYTES;

    let frames = BodyStream::new(body).map(move |frame| {
        let frame = frame?;
        let largest = frame.data_ref().map_or(0, |data| framing.largest_announced(data));

        // The decoder rejects a message that is too large without buffering it.
        if largest > covered_bytes && largest <= MAX_GRPC_BODY_BYTES {
            memory.grow(largest - covered_bytes).map_err(|error| to_grpc_status(&error))?;
            covered_bytes = largest;
        }
        Ok::<_, tonic::Status>(frame)
    });
    HttpBody::new(StreamBody::new(frames))
}

/// Follows the message boundaries of a gRPC stream.
#[derive(Default)]
struct MessageFraming {
    /// The part of the next message's header that has arrived.
    header: Vec<u8>,
    /// The bytes of the current message that are still to come.
    remaining_bytes: usize,
}

impl MessageFraming {
    /// Reads the next part of the stream, and returns the largest size that a header in it states.
    fn largest_announced(&mut self, mut data: &[u8]) -> usize {
        let mut largest = 0;
        loop {
            let skipped = self.remaining_bytes.min(data.len());
            self.remaining_bytes -= skipped;
            let Some((byte, rest)) = data[skipped..].split_first() else { return largest };
            data = rest;

            self.header.push(*byte);
            if self.header.len() == GRPC_HEADER_BYTES {
                self.remaining_bytes = (&self.header[1..]).get_u32() as usize;
                self.header.clear();
                largest = largest.max(self.remaining_bytes);
            }
        }
    }
}

/// Completes `reading`. If the body has not arrived yet, the request leaves its seat to others.
async fn wait_without_seat(
    ticket: &mut Ticket,
    reading: impl Future<Output = Result<Bytes, ApiError>>,
) -> Result<Bytes, ApiError> {
    let mut reading = std::pin::pin!(reading);
    if let Some(result) = reading.as_mut().now_or_never() {
        return result;
    }

    ticket.leave_seat();
    tokio::time::timeout(BODY_TIMEOUT, reading).await.unwrap_or_else(|_| Err(body_timeout_error()))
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

/// Returns the error for a body that did not arrive within [`BODY_TIMEOUT`].
pub(crate) fn body_timeout_error() -> ApiError {
    ApiError::Timeout { message: "the request body took too long".into(), retry_after_s: None }
}

/// Reads a whole body, and calls `charge` with the size in bytes of each frame.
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

    #[test]
    fn message_sizes_are_found_however_the_stream_is_split() {
        let stream = [batch(3), batch(0), batch(500), batch(1)].concat();
        for piece_bytes in [1, 4, 7, stream.len()] {
            let mut framing = MessageFraming::default();
            let sizes = stream.chunks(piece_bytes).map(|piece| framing.largest_announced(piece));
            assert_eq!(sizes.max(), Some(1000));
            assert_eq!((framing.header.len(), framing.remaining_bytes), (0, 0));
        }
    }

    #[tokio::test]
    async fn oversized_body_is_rejected() {
        let error =
            read_frames(body(MAX_BODY_BYTES + 1), MAX_BODY_BYTES, |_| Ok(())).await.unwrap_err();
        assert_eq!(error.status().0, 413);
    }
}
