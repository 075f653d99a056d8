//! Streams watch events over chunked HTTP or a WebSocket, as soon as they occur.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use api::printers;
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use http::StatusCode;
use http::request::Parts;
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use stream_protocols::upgrade;
use tokio::time::{Interval, Sleep};
use tokio_tungstenite::tungstenite::Message;

use super::response::{self, IncludeObject};
use super::{HttpBody, HttpResponse};
use crate::endpoints::negotiation::{Accepted, ResponseTransform};
use crate::endpoints::query::Query;
use crate::endpoints::streaming::session::stream_over_websocket;
use crate::flow_control::WatchMemory;
use crate::registry::watch::{WatchEvent, Watcher};
use crate::request::Format;
use crate::storage::etcd::store_unavailable;

const CHUNK_BYTES: usize = 48 << 10;

/// The approximate encoded size of an event, excluding its object.
const EVENT_OVERHEAD_BYTES: usize = 32;
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);

/// As upstream, only a watch with a longer timeout ends with a bookmark.
const FINAL_BOOKMARK_THRESHOLD: Duration = Duration::from_secs(2);

/// The timeout of a watch that has none set.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3600);

/// Starts a watch response.
pub(crate) fn watch_response(
    encoded_events: &Arc<EncodedEventCache>,
    ctx: &daemon::Context,
    parts: &mut Parts,
    watcher: Watcher,
    accepted: Accepted,
    query: &Query,
) -> Result<HttpResponse, ApiError> {
    let content_type = match accepted.format {
        Format::Json => "application/json",
        Format::Yaml => {
            return Err(ApiError::NotAcceptable(
                "only the following media types are accepted: application/json;stream=watch, \
             application/vnd.kubernetes.protobuf;stream=watch"
                    .into(),
            ));
        }
        Format::Protobuf => "application/vnd.kubernetes.protobuf;stream=watch",
    };

    let mut bookmarks = tokio::time::interval(BOOKMARK_INTERVAL);
    bookmarks.reset();

    let deadline = Box::pin(tokio::time::sleep(watcher.timeout.unwrap_or(DEFAULT_TIMEOUT)));
    let include = match accepted.transform {
        ResponseTransform::Table { beta } => response::parse_include_object(query, beta)?,
        _ => IncludeObject::None,
    };

    let is_websocket = upgrade::is_websocket(parts);
    // A WebSocket carries one event per message, so events are not batched.
    let chunk_bytes = if is_websocket { 0 } else { CHUNK_BYTES };
    let encoder = WatchEncoder {
        encoded_events: encoded_events.clone(),
        clock: ctx.clock.clone(),
        accepted,
        include,
        chunk_bytes,
        columns_sent: false,
    };
    let stream = WatchStream { watcher, encoder, bookmarks, deadline, finished: false };
    let chunks =
        futures::stream::unfold(stream, async |mut stream| Some((stream.next().await?, stream)));
    let chunks = chunks.take_until(ctx.shutdown.clone().cancelled_owned());

    if is_websocket {
        // The session outlives the response, so it must keep the watch's memory charged.
        let memory = parts.extensions.remove::<Arc<WatchMemory>>();
        let to_message = move |event: Bytes| {
            let _memory = &memory;
            match accepted.format {
                // WebSocket messages need no length prefix.
                Format::Protobuf => Message::Binary(event.slice(size_of::<u32>()..)),
                _ => Message::text(String::from_utf8_lossy(&event).into_owned()),
            }
        };
        return stream_over_websocket(ctx, parts, |_| chunks.map(to_message));
    }

    let body = StreamBody::new(chunks.map(Frame::data).map(Ok::<_, std::convert::Infallible>));
    let mut response = http::Response::new(HttpBody::new(body));
    *response.status_mut() = StatusCode::OK;

    let value = http::HeaderValue::from_static(content_type);
    response.headers_mut().insert(http::header::CONTENT_TYPE, value);
    Ok(response)
}

/// A watch response in progress. The connection polls for the next chunk only when it can send, so
/// a slow client stalls only its own watcher and nothing is buffered for it.
struct WatchStream {
    watcher: Watcher,
    encoder: WatchEncoder,
    bookmarks: Interval,
    deadline: Pin<Box<Sleep>>,
    finished: bool,
}

impl WatchStream {
    /// Returns the next chunk, or `None` once the watch has ended.
    async fn next(&mut self) -> Option<Bytes> {
        if self.finished {
            return None;
        }

        loop {
            let event = tokio::select! {
                biased;
                () = self.deadline.as_mut() => {
                    self.finished = true;
                    let is_long = self.watcher.timeout.unwrap_or(DEFAULT_TIMEOUT) > FINAL_BOOKMARK_THRESHOLD;
                    let event = self.watcher.bookmark().filter(|_| self.watcher.bookmarks && is_long)?;
                    return Some(self.encoder.encode_one(&self.watcher, event));
                }
                _ = self.bookmarks.tick(), if self.watcher.bookmarks => {
                    match self.watcher.bookmark() {
                        Some(event) => Ok(event),
                        None => continue,
                    }
                }
                event = self.watcher.next() => event,
            };

            let (chunk, is_last) = match event {
                // As upstream, end without an error, so that the client resumes instead of relisting.
                Err(error) if error == store_unavailable() => return None,
                Err(error) => (self.encoder.encode_error(&error), true),
                Ok(event) => self.encoder.encode_batch(&mut self.watcher, event),
            };
            self.finished = is_last;
            return Some(chunk);
        }
    }
}

/// The most recently encoded chunks. Watchers woken by the same writes send identical bytes, and
/// sharing one copy keeps it in the CPU cache.
#[derive(Debug, Default)]
pub(crate) struct EncodedEventCache([Mutex<Option<EncodedChunk>>; 8]);

/// The format, the events, and their encoding.
type EncodedChunk = (Format, Vec<WatchEvent>, Bytes);

impl EncodedEventCache {
    fn slot(&self, events: &[WatchEvent]) -> &Mutex<Option<EncodedChunk>> {
        let [low_byte, ..] = events.first().map_or(0, |first| first.entry.revision).to_le_bytes();
        &self.0[usize::from(low_byte) % self.0.len()]
    }

    fn find(&self, format: Format, events: &[WatchEvent]) -> Option<Bytes> {
        let slot = self.slot(events).lock();
        let (_, cached, bytes) = slot.as_ref().filter(|(cached, ..)| *cached == format)?;
        let is_same_event = |(a, b): (&WatchEvent, &WatchEvent)| {
            a.kind == b.kind && Arc::ptr_eq(&a.entry, &b.entry)
        };

        (cached.len() == events.len() && cached.iter().zip(events).all(is_same_event))
            .then(|| bytes.clone())
    }

    fn insert(&self, format: Format, events: Vec<WatchEvent>, bytes: Bytes) {
        let slot = self.slot(&events);
        *slot.lock() = Some((format, events, bytes));
    }
}

struct WatchEncoder {
    encoded_events: Arc<EncodedEventCache>,
    clock: daemon::Clock,
    accepted: Accepted,
    include: IncludeObject,
    /// Ready events are batched into one chunk until it reaches this size.
    chunk_bytes: usize,
    columns_sent: bool,
}

impl WatchEncoder {
    /// Encodes `first` and any further events that are ready. Also returns whether an error ended
    /// the watch.
    fn encode_batch(&mut self, watcher: &mut Watcher, first: WatchEvent) -> (Bytes, bool) {
        let mut bytes = first.entry.json_bytes() + EVENT_OVERHEAD_BYTES;
        let mut events = vec![first];
        let mut failure = None;

        while bytes < self.chunk_bytes {
            let Ok(Some(event)) = watcher.try_next().map_err(|error| failure = Some(error)) else {
                break;
            };
            bytes += event.entry.json_bytes() + EVENT_OVERHEAD_BYTES;
            events.push(event);
        }

        let is_shared = self.accepted.transform == ResponseTransform::Plain
            && failure.is_none()
            && events.len() > 1;
        let format = self.accepted.format;

        if is_shared && let Some(chunk) = self.encoded_events.find(format, &events) {
            return (chunk, false);
        }

        let mut out = BytesMut::with_capacity(bytes);
        events.iter().for_each(|event| self.write_event(watcher, event, &mut out));
        out.extend(failure.iter().map(|error| self.encode_error(error)));

        let chunk = out.freeze();
        if is_shared {
            self.encoded_events.insert(format, events, chunk.clone());
        }

        (chunk, failure.is_some())
    }

    fn encode_one(&mut self, watcher: &Watcher, event: WatchEvent) -> Bytes {
        let mut out = BytesMut::new();
        self.write_event(watcher, &event, &mut out);
        out.freeze()
    }

    fn write_event(&mut self, watcher: &Watcher, event: &WatchEvent, out: &mut BytesMut) {
        if self.accepted.format == Format::Protobuf {
            let transform = self.accepted.transform;
            out.extend_from_slice(&response::protobuf_event(event, &watcher.resource, transform));
            return;
        }

        let rendered = match self.accepted.transform {
            ResponseTransform::Plain | ResponseTransform::Discovery { .. } => None,
            ResponseTransform::Metadata { beta, .. } => {
                let value = event.entry.parse();
                Some(response::partial_metadata(&value, beta).to_bytes())
            }
            ResponseTransform::Table { beta } => Some(self.encode_table(watcher, event, beta)),
        };

        let object = rendered.map_or_else(|| event.entry.json(), Into::into);
        out.extend_from_slice(b"{\"type\":\"");
        out.extend_from_slice(event.kind.name().as_bytes());
        out.extend_from_slice(b"\",\"object\":");
        out.extend_from_slice(&object);
        out.extend_from_slice(b"}\n");
    }

    fn encode_table(&mut self, watcher: &Watcher, event: &WatchEvent, beta: bool) -> Vec<u8> {
        let value = event.entry.parse();
        let resource = &watcher.resource;

        // A client recognizes the end of the initial events by an annotation in the row's object.
        let include = match self.include {
            IncludeObject::None if event.initial_end => IncludeObject::Metadata { beta },
            include => include,
        };
        let rows = vec![response::table_row(resource, &value, self.clock.now(), include)];

        let mut table = response::new_table(beta);
        if let Some(version) = value.at(&["metadata", "resourceVersion"]) {
            table.set_at(&["metadata", "resourceVersion"], version.clone());
        }

        let definitions =
            if self.columns_sent { Value::Null } else { printers::column_definitions(resource) };
        table.set("columnDefinitions", definitions);
        self.columns_sent = true;
        table.set("rows", Value::Array(rows));

        table.to_bytes()
    }

    fn encode_error(&self, error: &ApiError) -> Bytes {
        let status = error.to_status();
        if self.accepted.format == Format::Protobuf {
            return response::protobuf_status_event(&status).into();
        }

        let mut out = b"{\"type\":\"ERROR\",\"object\":".to_vec();
        status.write_to(&mut out);
        out.extend_from_slice(b"}\n");
        out.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::watch::EventKind;
    use crate::storage::cacher::entry::Entry;

    #[test]
    fn encoded_chunk_is_reused_only_for_identical_events() {
        let event = |kind, entry: &Arc<Entry>| WatchEvent {
            kind,
            entry: entry.clone(),
            initial_end: false,
        };

        let [a, b, other_b] = [1, 2, 2].map(|revision| Entry::new(b"{}", revision));
        let events = [event(EventKind::Added, &a), event(EventKind::Modified, &b)];
        let chunks = EncodedEventCache::default();
        chunks.insert(Format::Json, events.to_vec(), "both".into());
        assert_eq!(chunks.find(Format::Json, &events), Some("both".into()));
        assert_eq!(chunks.find(Format::Protobuf, &events), None);
        assert_eq!(chunks.find(Format::Json, &events[..1]), None);

        for second in [event(EventKind::Added, &b), event(EventKind::Modified, &other_b)] {
            assert_eq!(chunks.find(Format::Json, &[events[0].clone(), second]), None);
        }
    }
}
