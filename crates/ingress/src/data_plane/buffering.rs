//! Buffers bodies, so that a slow client does not occupy a backend that serves few requests at a
//! time. nginx: `proxy_request_buffering` and `proxy_buffering`.
//!
//! What does not fit into the quotas or onto the disk is streamed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Bytes, BytesMut};
use daemon::Context;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use http_body::{Body, Frame};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};

use super::profile::{
    BUFFER_DISK, BUFFER_MEMORY, CLIENT_BODY_TIMEOUT, SMALL_BODY_BYTES, SpaceLimits,
};
use super::request_body::{RequestBody, StoredPart};
use super::response_body::ResponseBody;
use super::spool::{Quota, Reservation, Spool};

pub(super) struct Buffers {
    memory: Arc<Quota>,
    disk: Arc<Quota>,
    /// The number of bodies for which there was no room.
    overflows: AtomicU64,
}

/// What was read of a request's body.
enum Received {
    InMemory(Bytes),
    Stored(StoredPart),
}

impl Buffers {
    pub(super) fn new(memory: SpaceLimits, disk: SpaceLimits) -> Self {
        Self { memory: Quota::new(memory), disk: Quota::new(disk), overflows: AtomicU64::new(0) }
    }

    /// Reads `body` from the client, and keeps up to `memory_bytes` of it in memory. The caller
    /// holds the reservation until it has sent the body.
    ///
    /// # Errors
    /// Fails if the client pauses for too long, or its body is invalid or too large.
    pub(super) async fn buffer_request(
        &self,
        body: &mut RequestBody,
        namespace: &str,
        memory_bytes: u64,
    ) -> io::Result<Option<Reservation>> {
        if body.size_hint().lower() > BUFFER_DISK.body {
            return Ok(None);
        }

        // A small body takes no more than the buffers of a streamed one.
        let memory_bytes = memory_bytes.clamp(SMALL_BODY_BYTES, BUFFER_MEMORY.body);
        let mut reservation = None;
        if !body.fits(SMALL_BODY_BYTES) {
            reservation =
                self.report_overflow(self.memory.reserve(namespace, memory_bytes), namespace);
            if reservation.is_none() {
                return Ok(None);
            }
        }

        match self.receive(body, namespace, memory_bytes).await? {
            Received::InMemory(bytes) => *body = RequestBody::Buffered(bytes),
            Received::Stored(part) => body.put_back(part),
        }
        Ok(reservation)
    }

    async fn receive(
        &self,
        body: &mut (impl Body<Data = Bytes, Error = io::Error> + Unpin),
        namespace: &str,
        memory_bytes: u64,
    ) -> io::Result<Received> {
        let mut memory = BytesMut::new();
        let mut spool = None;
        let mut length = 0;

        let (tail, is_whole_body) = loop {
            // A body with a length cannot have trailers, so they are dropped, as in nginx.
            let frame = tokio::time::timeout(CLIENT_BODY_TIMEOUT, body.frame()).await?;
            let Some(Ok(data)) = frame.transpose()?.map(Frame::into_data) else {
                break (memory.freeze(), true);
            };

            length += data.len() as u64;
            memory.extend_from_slice(&data);
            if memory.len() as u64 > memory_bytes {
                let full = std::mem::take(&mut memory).freeze();
                let stored = self.store(&mut spool, full.clone(), namespace).await;
                if self.report_overflow(stored, namespace).is_none() {
                    break (full, false);
                }
            }
        };

        if is_whole_body && spool.is_none() {
            return Ok(Received::InMemory(tail));
        }
        let in_file = stream::iter(spool.as_ref().map(Spool::contents)).flatten();
        let data = in_file.chain(stream::iter([Ok(tail)])).boxed();
        Ok(Received::Stored(StoredPart { data, length, is_whole_body }))
    }

    async fn store(
        &self,
        spool: &mut Option<Spool>,
        data: Bytes,
        namespace: &str,
    ) -> io::Result<()> {
        let spool = match spool {
            Some(spool) => spool,
            None => spool.insert(Spool::create(&self.disk, namespace).await?),
        };
        spool.append(data).await
    }

    /// Reads a response as fast as the backend sends it, while the client reads at its own speed.
    pub(super) async fn buffer_response(
        &self,
        body: ResponseBody,
        namespace: &str,
        ctx: &Context,
    ) -> ResponseBody {
        if body.size_hint().upper().is_some_and(|length| length <= SMALL_BODY_BYTES) {
            return body;
        }
        let created = Spool::create(&self.disk, namespace).await;
        let Some(spool) = self.report_overflow(created, namespace) else { return body };

        // Dropping the handle cancels the task.
        let stored = spool.contents().map_ok(Frame::data);
        let (task, rest) = fill(spool, body).remote_handle();
        ctx.tasks.spawn(task);
        ResponseBody::Other(StreamBody::new(stored.chain(rest.flatten_stream())).boxed_unsync())
    }

    fn report_overflow<T>(&self, result: io::Result<T>, namespace: &str) -> Option<T> {
        if let Err(error) = &result {
            let count = self.overflows.fetch_add(1, Ordering::Relaxed) + 1;
            if count.is_power_of_two() {
                tracing::warn!(%error, namespace, count, "cannot buffer a body, streaming it");
            }
        }
        result.ok()
    }
}

/// Writes `body` to `spool`, and returns the frames that it could not store.
async fn fill(
    mut spool: Spool,
    mut body: ResponseBody,
) -> BoxStream<'static, io::Result<Frame<Bytes>>> {
    while let Some(frame) = body.frame().await {
        let is_stored = match frame.as_ref().ok().and_then(Frame::data_ref) {
            Some(data) => spool.append(data.clone()).await.is_ok(),
            None => false,
        };
        if !is_stored {
            return stream::iter([frame]).chain(BodyStream::new(body)).boxed();
        }
    }
    stream::empty().boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_plane::profile::BUFFER_FILE_UNIT_BYTES;

    #[tokio::test]
    async fn request_that_exceeds_the_quota_loses_no_byte() {
        let sent = Vec::from_iter((0..=250).cycle().take(3 << 20));

        for disk_bytes in [0, BUFFER_FILE_UNIT_BYTES] {
            let buffers =
                Buffers::new(BUFFER_MEMORY, SpaceLimits { total: disk_bytes, ..BUFFER_DISK });
            let frames = sent.chunks(50_000).map(Bytes::copy_from_slice).map(Frame::data);
            let mut body = StreamBody::new(stream::iter(frames.map(Ok)));

            let Ok(Received::Stored(part)) = buffers.receive(&mut body, "ns", 64 << 10).await
            else {
                panic!("the body is not stored");
            };
            assert!(!part.is_whole_body);

            let parts: Vec<_> =
                part.data.chain(body.into_data_stream()).try_collect().await.unwrap();
            assert!(parts.concat() == sent);
        }
    }
}
