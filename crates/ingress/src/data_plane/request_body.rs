//! A request body that has a size limit, and can be offered to several endpoints.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::Instant;

#[derive(Debug, Clone)]
pub(super) enum RequestBody {
    /// All of the body, which is usually empty.
    Buffered(Bytes),
    /// It can be sent again as long as none of it was read.
    Streaming(Arc<Mutex<Upload>>),
}

#[derive(Debug)]
pub(super) struct Upload {
    body: Incoming,
    last_progress: Instant,
    /// The bytes that the client may still send, or `None` once it has sent more.
    allowance: Option<u64>,
}

impl RequestBody {
    pub(super) const EMPTY: Self = Self::Buffered(Bytes::new());

    fn upload(&self) -> Option<&Mutex<Upload>> {
        match self {
            Self::Buffered(_) => None,
            Self::Streaming(upload) => Some(upload),
        }
    }

    /// Returns when a streaming body last made progress.
    pub(super) fn last_progress(&self) -> Option<Instant> {
        self.upload().map(|upload| upload.lock().last_progress)
    }

    /// Makes the body fail after `bytes`.
    pub(super) fn limit(&self, bytes: u64) {
        if let Some(upload) = self.upload() {
            let mut upload = upload.lock();
            upload.allowance =
                Some(bytes).filter(|bytes| upload.body.size_hint().lower() <= *bytes);
        }
    }

    pub(super) fn exceeds_limit(&self) -> bool {
        self.upload().is_some_and(|upload| upload.lock().allowance.is_none())
    }

    /// Returns whether the length is known to be at most `bytes`.
    pub(super) fn fits(&self, bytes: u64) -> bool {
        self.size_hint().upper().is_some_and(|length| length <= bytes)
    }
}

impl From<Incoming> for RequestBody {
    fn from(body: Incoming) -> Self {
        if body.is_end_stream() {
            return Self::EMPTY;
        }

        let upload = Upload { body, last_progress: Instant::now(), allowance: Some(u64::MAX) };
        Self::Streaming(Arc::new(Mutex::new(upload)))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let mut upload = match self.get_mut() {
            Self::Buffered(bytes) if bytes.is_empty() => return Poll::Ready(None),
            Self::Buffered(bytes) => {
                return Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes)))));
            }
            Self::Streaming(upload) => upload.lock(),
        };

        let frame = std::task::ready!(Pin::new(&mut upload.body).poll_frame(cx))
            .transpose()
            .map_err(io::Error::other)?;
        let length = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
        upload.last_progress = Instant::now();
        upload.allowance = upload.allowance.and_then(|bytes| bytes.checked_sub(length as u64));
        upload.allowance.ok_or_else(|| io::Error::other("the request body is too large"))?;
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Buffered(bytes) => bytes.is_empty(),
            Self::Streaming(upload) => upload.lock().body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Buffered(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Streaming(upload) => upload.lock().body.size_hint(),
        }
    }
}
