//! The body of a request, on its way to one pod or the next.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A request's body, which can be lent again while nothing of it was read.
#[derive(Debug, Clone)]
pub(crate) struct Lent(Option<Arc<Mutex<(Incoming, Instant)>>>);

impl Lent {
    /// When any of it was last passed on; none if it is empty.
    pub(crate) fn moved(&self) -> Option<Instant> {
        self.0.as_ref().map(|body| body.lock().1)
    }
}

impl From<Incoming> for Lent {
    fn from(body: Incoming) -> Self {
        Self((!body.is_end_stream()).then(|| Arc::new(Mutex::new((body, Instant::now())))))
    }
}

impl Body for Lent {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(lent) = &self.0 else { return Poll::Ready(None) };
        let (body, moved) = &mut *lent.lock();
        let frame = std::task::ready!(Pin::new(body).poll_frame(cx));
        *moved = Instant::now();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|body| body.lock().0.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or(SizeHint::with_exact(0), |body| body.lock().0.size_hint())
    }
}
