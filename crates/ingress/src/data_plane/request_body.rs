//! A request body that has a size limit, and can be offered to several endpoints.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::stream::BoxStream;
use http::Version;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::Instant;

#[derive(Clone)]
pub(super) enum RequestBody {
    /// All of the body, which is usually empty.
    Buffered(Bytes),
    /// It can be sent again as long as none of it was read.
    Streaming(Arc<Mutex<Upload>>),
}

pub(super) struct Upload {
    /// It precedes `body`.
    stored: Option<StoredPart>,
    body: Incoming,
    version: Version,
    /// Whether `body` has ended, which a chunked one does not tell.
    is_received: bool,
    last_progress: Instant,
    /// The bytes that the client may still send.
    allowance: Result<u64, UploadError>,
}

/// The start of a body, which has already been read from the client.
pub(super) struct StoredPart {
    pub(super) data: BoxStream<'static, io::Result<Bytes>>,
    /// The bytes that remain in `data`.
    pub(super) length: u64,
    pub(super) is_whole_body: bool,
}

/// A fault of the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum UploadError {
    #[error("the request body is too large")]
    TooLarge,
    #[error("the request body is incomplete or malformed")]
    Malformed,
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
            let may_fit = upload.body.size_hint().lower() <= bytes;
            upload.allowance = if may_fit { Ok(bytes) } else { Err(UploadError::TooLarge) };
        }
    }

    pub(super) fn error(&self) -> Option<UploadError> {
        self.upload()?.lock().allowance.err()
    }

    pub(super) fn exceeds_limit(&self) -> bool {
        self.error() == Some(UploadError::TooLarge)
    }

    /// Returns whether the length is known to be at most `bytes`.
    pub(super) fn fits(&self, bytes: u64) -> bool {
        self.size_hint().upper().is_some_and(|length| length <= bytes)
    }

    /// Returns whether a part of the body has not been passed on.
    pub(super) fn is_unfinished(&self) -> bool {
        self.upload().is_some() && !self.is_end_stream()
    }

    /// Makes a streaming body start again with what was read from it.
    pub(super) fn put_back(&self, part: StoredPart) {
        if let Some(upload) = self.upload() {
            upload.lock().stored = Some(part);
        }
    }

    /// Wraps the body of a client's request, which has this HTTP version.
    pub(super) fn from_client(body: Incoming, version: Version) -> Self {
        if body.is_end_stream() {
            return Self::EMPTY;
        }

        let upload = Upload {
            stored: None,
            body,
            version,
            is_received: false,
            last_progress: Instant::now(),
            allowance: Ok(u64::MAX),
        };
        Self::Streaming(Arc::new(Mutex::new(upload)))
    }
}

impl Upload {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Frame<Bytes>>>> {
        match &mut self.stored {
            Some(stored) if stored.length > 0 => {
                let data = ready!(stored.data.as_mut().poll_next(cx));
                let data = data.ok_or(io::ErrorKind::UnexpectedEof)??;
                stored.length -= data.len() as u64;
                return Poll::Ready(Ok(Some(Frame::data(data))));
            }
            Some(stored) if stored.is_whole_body => return Poll::Ready(Ok(None)),
            _ => self.stored = None,
        }

        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose();

        // hyper reports a stream that the client has reset with NO_ERROR as complete.
        if matches!(frame, Ok(None))
            && self.version == Version::HTTP_2
            && !self.body.is_end_stream()
        {
            self.allowance = Err(UploadError::Malformed);
        }

        self.allowance = self.allowance.and_then(|allowed| {
            let frame = frame.as_ref().map_err(|_| UploadError::Malformed)?;
            let length = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
            allowed.checked_sub(length as u64).ok_or(UploadError::TooLarge)
        });
        self.allowance.map_err(io::Error::other)?;
        self.is_received = matches!(frame, Ok(None));
        Poll::Ready(frame.map_err(io::Error::other))
    }

    fn is_end_stream(&self) -> bool {
        match &self.stored {
            Some(stored) => stored.is_whole_body && stored.length == 0,
            None => self.is_received || self.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        let Some(stored) = &self.stored else { return self.body.size_hint() };
        let unread = if stored.is_whole_body { Some(0) } else { self.body.size_hint().exact() };
        unread.map(|unread| SizeHint::with_exact(stored.length + unread)).unwrap_or_default()
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match self.get_mut() {
            Self::Buffered(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Buffered(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Streaming(upload) => {
                let mut upload = upload.lock();
                let frame = ready!(upload.poll_frame(cx));
                upload.last_progress = Instant::now();
                Poll::Ready(frame.transpose())
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Buffered(bytes) => bytes.is_empty(),
            Self::Streaming(upload) => upload.lock().is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Buffered(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Streaming(upload) => upload.lock().size_hint(),
        }
    }
}
