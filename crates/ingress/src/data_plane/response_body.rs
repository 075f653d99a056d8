//! Response bodies, and what can be done to them on the way: timeouts and compression.

use std::io::{self, Write as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::stream;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use tokio::time::Instant;

use super::pool::PooledBody;
use super::stall_timer::StallTimer;
use super::traffic::Counters;

/// A shorter body would not get shorter.
const COMPRESSED_BYTES_MIN: u64 = 256;

pub(super) enum ResponseBody {
    /// A backend's body as it is.
    Backend(PooledBody),
    /// A backend's body that fails if the backend is silent for too long.
    Timed(PooledBody, StallTimer),
    Other(UnsyncBoxBody<Bytes, io::Error>),
}

impl ResponseBody {
    /// A body without a length may be a stream, which every rollout cuts off.
    pub(super) fn count_truncation_in(&mut self, counters: Option<Arc<Counters>>) {
        if let Self::Backend(body) | Self::Timed(body, _) = self
            && body.size_hint().exact().is_some()
        {
            body.route_counters = counters;
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match self.get_mut() {
            Self::Backend(body) => Pin::new(body).poll_frame(cx).map_err(io::Error::other),
            Self::Timed(body, timer) => {
                let frame = ready!(timer.check(Pin::new(body).poll_frame(cx), cx))?;
                Poll::Ready(frame).map_err(io::Error::other)
            }
            Self::Other(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Backend(body) | Self::Timed(body, _) => body.is_end_stream(),
            Self::Other(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Backend(body) | Self::Timed(body, _) => body.size_hint(),
            Self::Other(body) => body.size_hint(),
        }
    }
}

pub(super) fn from_backend(body: PooledBody, idle_timeout: Option<Duration>) -> ResponseBody {
    match idle_timeout {
        None => ResponseBody::Backend(body),
        Some(timeout) => ResponseBody::Timed(body, StallTimer::new(timeout)),
    }
}

pub(super) fn text(text: String) -> ResponseBody {
    ResponseBody::Other(Full::from(text).map_err(io::Error::other).boxed_unsync())
}

/// Keeps `guard` until `body` is dropped.
pub(super) fn holding(body: ResponseBody, guard: impl Send + 'static) -> ResponseBody {
    let body = body.map_err(move |error| {
        let _held = &guard;
        error
    });
    ResponseBody::Other(body.boxed_unsync())
}

/// Makes `body` fail at `deadline`.
pub(super) fn with_deadline(body: ResponseBody, deadline: Instant) -> ResponseBody {
    if body.is_end_stream() {
        return body;
    }

    let frames = stream::try_unfold(body, move |mut body| async move {
        let frame = tokio::time::timeout_at(deadline, body.frame()).await?.transpose()?;
        Ok(frame.map(|frame| (frame, body)))
    });
    ResponseBody::Other(StreamBody::new(frames).boxed_unsync())
}

/// Compresses a response with gzip, if it is text and the request's headers accept that.
pub(super) fn compress(
    request: &HeaderMap,
    mut response: Response<ResponseBody>,
) -> Response<ResponseBody> {
    if !is_compressible(&response) {
        return response;
    }

    let headers = response.headers_mut();
    headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    let is_accepted = list(request, &header::ACCEPT_ENCODING).any(|item| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, ""));
        coding.trim() == "gzip" && weight.trim().trim_start_matches("q=").parse() != Ok(0.0)
    });
    if !is_accepted {
        return response;
    }

    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::ACCEPT_RANGES);
    if let Some(tag) =
        headers.get_mut(header::ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/"))
        && let Ok(weak) = HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat())
    {
        *tag = weak;
    }
    response.map(gzip)
}

fn list<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a str> + use<'a> {
    let lines = headers.get_all(name).iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

fn is_compressible(response: &Response<ResponseBody>) -> bool {
    let headers = response.headers();
    let media_type = list(headers, &header::CONTENT_TYPE).next().unwrap_or_default();
    let media_type = media_type.split(';').next().unwrap_or_default().trim();
    let is_text = (media_type.starts_with("text/") && media_type != "text/event-stream")
        || ["json", "xml", "javascript"].iter().any(|suffix| media_type.ends_with(suffix));

    is_text
        && !media_type.starts_with("application/grpc")
        && response.status() == StatusCode::OK
        && response.body().size_hint().upper().is_none_or(|length| length >= COMPRESSED_BYTES_MIN)
        && !headers.contains_key(header::CONTENT_ENCODING)
        && !list(headers, &header::CACHE_CONTROL).any(|directive| directive == "no-transform")
}

/// Each frame is flushed, so that a streamed response is not held back.
fn gzip(body: ResponseBody) -> ResponseBody {
    let encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let frames = stream::try_unfold(Some((body, encoder)), |state| async move {
        let Some((mut body, mut encoder)) = state else { return Ok(None) };
        let Some(Ok(data)) = body.frame().await.transpose()?.map(Frame::into_data) else {
            return Ok(Some((Frame::data(encoder.finish()?.into()), None)));
        };

        encoder.write_all(&data)?;
        encoder.flush()?;
        let compressed = Bytes::from(std::mem::take(encoder.get_mut()));
        Ok(Some((Frame::data(compressed), Some((body, encoder)))))
    });
    ResponseBody::Other(StreamBody::new(frames).boxed_unsync())
}
