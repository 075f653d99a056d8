//! Ties a value's lifetime to that of a streamed response.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use super::{HttpBody, HttpResponse};

/// When a guard is dropped, at the latest with the response body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    AtEnd,
    /// When the body first has nothing to send, as after the initial events of a watch.
    WhenIdle,
}

/// Keeps `guard` alive while the response body is sent.
pub(super) fn attach(
    response: HttpResponse,
    guard: impl Send + Unpin + 'static,
    release: Release,
) -> HttpResponse {
    response.map(|body| HttpBody::new(GuardedBody { body, guard: Some(guard), release }))
}

struct GuardedBody<G> {
    body: HttpBody,
    guard: Option<G>,
    release: Release,
}

impl<G: Unpin> Body for GuardedBody<G> {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if frame.is_pending() && self.release == Release::WhenIdle {
            self.guard.take();
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
