//! A watch as a response: one JSON line an event, or one message of a WebSocket, sent as soon as it happens.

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
use tokio::time::{Interval, Sleep};
use tokio_tungstenite::tungstenite::Message;

use super::negotiation::{Accepted, Form};
use super::query::Query;
use super::response::{self, Include};
use super::{HttpBody, HttpResponse};
use crate::endpoints::streaming::upgrade;
use crate::registry::Api;
use crate::registry::watch::{Event, EventKind, Watcher};
use crate::request::Format;

const CHUNK_BYTES: usize = 48 << 10;
/// What an event has beside its object.
const FRAME_BYTES: usize = 32;
const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
/// How long a watch lasts whose client does not say.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// Starts the stream.
pub(crate) fn answer(
    api: &Arc<Api>,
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
    let mut bookmarks = tokio::time::interval(BOOKMARK_EVERY);
    bookmarks.reset();
    let end = Box::pin(tokio::time::sleep(watcher.timeout.unwrap_or(TIMEOUT)));
    let include = match accepted.form {
        Form::Table { .. } => response::include(query)?,
        _ => Include::Metadata,
    };
    let is_socket = upgrade::is_websocket(parts);
    let chunk_bytes = if is_socket { 0 } else { CHUNK_BYTES };
    let encoder = Encoder { api: api.clone(), accepted, include, chunk_bytes, columns_sent: false };
    let live = Live { watcher, encoder, bookmarks, end, over: false };
    let chunks = futures::stream::unfold(live, async |mut live| Some((live.next().await?, live)));
    let chunks = chunks.take_until(ctx.shutdown.clone().cancelled_owned());
    if is_socket {
        let message = move |event: Bytes| match accepted.format {
            // A message knows its length.
            Format::Protobuf => Message::Binary(event.slice(size_of::<u32>()..)),
            _ => Message::text(String::from_utf8_lossy(&event).into_owned()),
        };
        return upgrade::tell(ctx, parts, |_| chunks.map(message));
    }
    let body = StreamBody::new(chunks.map(Frame::data).map(Ok::<_, std::convert::Infallible>));
    let mut response = http::Response::new(HttpBody::new(body));
    *response.status_mut() = StatusCode::OK;
    let value = http::HeaderValue::from_static(content_type);
    response.headers_mut().insert(http::header::CONTENT_TYPE, value);
    Ok(response)
}

/// A watch that is being answered. The connection asks for the next chunk when it has room for one: a client that reads
/// slowly makes its watcher wait, not the cache, and nothing is queued for it.
struct Live {
    watcher: Watcher,
    encoder: Encoder,
    bookmarks: Interval,
    end: Pin<Box<Sleep>>,
    over: bool,
}

impl Live {
    /// What is sent next; none after the end.
    async fn next(&mut self) -> Option<Bytes> {
        if self.over {
            return None;
        }
        loop {
            let event = tokio::select! {
                biased;
                () = self.end.as_mut() => {
                    self.over = true;
                    let event = self.watcher.bookmark().filter(|_| self.watcher.bookmarks)?;
                    return Some(self.encoder.chunk(&self.watcher, event));
                }
                _ = self.bookmarks.tick(), if self.watcher.bookmarks => {
                    match self.watcher.bookmark() {
                        Some(event) => Ok(event),
                        None => continue,
                    }
                }
                event = self.watcher.next() => event,
            };
            let (chunk, last) = match event {
                Err(error) => (self.encoder.error(&error), true),
                Ok(event) => self.encoder.batch(&mut self.watcher, event),
            };
            self.over = last;
            return Some(chunk);
        }
    }
}

/// The chunks that were put together last. Watchers that are woken by the same writes send the same bytes, and one copy of them
/// stays in the processor's cache.
#[derive(Debug, Default)]
pub(crate) struct Chunks([Mutex<Option<Chunk>>; 8]);

type Chunk = (Format, Vec<Event>, Bytes);

impl Chunks {
    fn slot(&self, events: &[Event]) -> &Mutex<Option<Chunk>> {
        let [low, ..] = events.first().map_or(0, |first| first.entry.revision).to_le_bytes();
        &self.0[usize::from(low) % self.0.len()]
    }

    fn find(&self, format: Format, events: &[Event]) -> Option<Bytes> {
        let slot = self.slot(events).lock();
        let (_, of, bytes) = slot.as_ref().filter(|(of, ..)| *of == format)?;
        let same = |(a, b): (&Event, &Event)| a.kind == b.kind && Arc::ptr_eq(&a.entry, &b.entry);
        (of.len() == events.len() && of.iter().zip(events).all(same)).then(|| bytes.clone())
    }

    fn keep(&self, format: Format, events: Vec<Event>, bytes: Bytes) {
        let slot = self.slot(&events);
        *slot.lock() = Some((format, events, bytes));
    }
}

struct Encoder {
    api: Arc<Api>,
    accepted: Accepted,
    include: Include,
    /// Events that are there at once share a chunk until it has so much.
    chunk_bytes: usize,
    columns_sent: bool,
}

impl Encoder {
    /// An event and those that are ready behind it.
    fn batch(&mut self, watcher: &mut Watcher, first: Event) -> (Bytes, bool) {
        let (mut bytes, mut events) = (first.entry.bytes.len() + FRAME_BYTES, vec![first]);
        let mut failure = None;
        while bytes < self.chunk_bytes {
            let Ok(Some(event)) = watcher.try_next().map_err(|error| failure = Some(error)) else {
                break;
            };
            bytes += event.entry.bytes.len() + FRAME_BYTES;
            events.push(event);
        }
        let is_shared = self.accepted.form == Form::Plain && failure.is_none() && events.len() > 1;
        let format = self.accepted.format;
        if is_shared && let Some(chunk) = self.api.chunks.find(format, &events) {
            return (chunk, false);
        }
        let mut out = BytesMut::with_capacity(bytes);
        events.iter().for_each(|event| self.event(watcher, event, &mut out));
        out.extend(failure.iter().map(|error| self.error(error)));
        let chunk = out.freeze();
        if is_shared {
            self.api.chunks.keep(format, events, chunk.clone());
        }
        (chunk, failure.is_some())
    }

    fn chunk(&mut self, watcher: &Watcher, event: Event) -> Bytes {
        let mut out = BytesMut::new();
        self.event(watcher, &event, &mut out);
        out.freeze()
    }

    fn event(&mut self, watcher: &Watcher, event: &Event, out: &mut BytesMut) {
        if self.accepted.format == Format::Protobuf {
            let form = self.accepted.form;
            out.extend_from_slice(&response::protobuf_event(event, &watcher.resource, form));
            return;
        }
        let rendered = match self.accepted.form {
            Form::Plain | Form::Discovery { .. } => None,
            Form::Metadata { beta, .. } => {
                let value = event.entry.parse();
                Some(response::partial(&value, beta).to_bytes())
            }
            Form::Table { beta } => Some(self.table(watcher, event, beta)),
        };
        let object = rendered.as_deref().unwrap_or(&event.entry.bytes);
        out.extend_from_slice(b"{\"type\":\"");
        out.extend_from_slice(event.kind.name().as_bytes());
        out.extend_from_slice(b"\",\"object\":");
        out.extend_from_slice(object);
        out.extend_from_slice(b"}\n");
    }

    fn table(&mut self, watcher: &Watcher, event: &Event, beta: bool) -> Vec<u8> {
        let value = event.entry.parse();
        let resource = &watcher.resource;
        let rows = if event.kind == EventKind::Bookmark {
            Vec::new()
        } else {
            vec![response::row(resource, &value, self.api.clock.now(), self.include)]
        };
        let mut table = response::table_head(beta);
        if let Some(version) = value.at(&["metadata", "resourceVersion"]) {
            table.set_at(&["metadata", "resourceVersion"], version.clone());
        }
        let definitions =
            if self.columns_sent { Value::Null } else { printers::definitions(resource) };
        table.set("columnDefinitions", definitions);
        self.columns_sent = true;
        table.set("rows", Value::Array(rows));
        table.to_bytes()
    }

    fn error(&self, error: &ApiError) -> Bytes {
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
    use crate::storage::cacher::entry::Entry;

    #[test]
    fn a_chunk_is_shared_only_by_those_who_would_send_the_same() {
        let event =
            |kind, entry: &Arc<Entry>| Event { kind, entry: entry.clone(), initial_end: false };
        let [a, b, other_b] = [1, 2, 2].map(|revision| Entry::new(b"{}", revision));
        let events = [event(EventKind::Added, &a), event(EventKind::Modified, &b)];
        let chunks = Chunks::default();
        chunks.keep(Format::Json, events.to_vec(), "both".into());
        assert_eq!(chunks.find(Format::Json, &events), Some("both".into()));
        assert_eq!(chunks.find(Format::Protobuf, &events), None);
        assert_eq!(chunks.find(Format::Json, &events[..1]), None);
        for second in [event(EventKind::Added, &b), event(EventKind::Modified, &other_b)] {
            assert_eq!(chunks.find(Format::Json, &[events[0].clone(), second]), None);
        }
    }
}
