//! A request body that can be retried on another endpoint.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A shared request body. It can be sent again as long as none of it was read.
#[derive(Debug, Clone)]
pub(crate) struct ReplayBody(Option<Arc<Mutex<(Incoming, Instant)>>>);

impl ReplayBody {
    /// Returns when the body last made progress, or `None` if it is empty.
    pub(crate) fn last_progress(&self) -> Option<Instant> {
        self.0.as_ref().map(|body| body.lock().1)
    }
}

impl From<Incoming> for ReplayBody {
    fn from(body: Incoming) -> Self {
        Self((!body.is_end_stream()).then(|| Arc::new(Mutex::new((body, Instant::now())))))
    }
}

impl Body for ReplayBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(shared) = &self.0 else { return Poll::Ready(None) };
        let (body, last_progress) = &mut *shared.lock();
        let frame = std::task::ready!(Pin::new(body).poll_frame(cx));
        *last_progress = Instant::now();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|body| body.lock().0.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or(SizeHint::with_exact(0), |body| body.lock().0.size_hint())
    }
}
