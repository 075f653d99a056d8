//! The bounded response queue between the apply thread and a client's watch stream.

use crate::error::RequestError;
use crate::watch::WatchSpec;
use parking_lot::Mutex;
use prost::Message as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tonic::Status;
use wire::etcdserverpb::WatchResponse;

/// Maximum bytes of events queued per stream. Watchers on a full stream become unsynced.
const QUEUE_BYTES_MAX: usize = 8 << 20;

/// A queued response and its encoded size in bytes.
type Queued = (Result<WatchResponse, Status>, usize);

/// The outgoing queue of one watch stream, bounded in bytes.
#[derive(Debug)]
pub struct WatchSink {
    pub(crate) queue: UnboundedSender<Queued>,
    queued_bytes: AtomicUsize,
    pub(crate) unsynced: Mutex<Vec<(WatchSpec, i64)>>,
    pub(crate) wake: Notify,
}

impl WatchSink {
    pub(crate) fn new() -> (Arc<Self>, UnboundedReceiver<Queued>) {
        let (queue, receiver) = unbounded_channel();
        let sink = Self {
            queue,
            queued_bytes: AtomicUsize::new(0),
            unsynced: Mutex::default(),
            wake: Notify::new(),
        };
        (Arc::new(sink), receiver)
    }

    /// Queues all fragments of a response. Returns `false`, queuing nothing, if the queue is full.
    pub fn try_send(&self, responses: Vec<WatchResponse>) -> bool {
        if self.queued_bytes.load(Ordering::Relaxed) > QUEUE_BYTES_MAX {
            return false;
        }
        responses.into_iter().for_each(|response| self.send_unbounded(response));
        true
    }

    /// Marks a watcher that missed a response as unsynced. It must replay history from revision
    /// `next`.
    pub fn mark_unsynced(&self, watch: WatchSpec, next: i64) {
        self.unsynced.lock().push((watch, next));
        self.wake.notify_one();
    }

    /// Queues a response regardless of the size limit.
    pub(crate) fn send_unbounded(&self, response: WatchResponse) {
        let bytes = response.encoded_len();
        self.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        // The queue is closed if the client disconnected, which the stream task detects itself.
        drop(self.queue.send((Ok(response), bytes)));
    }

    /// Ends the stream with an error, so that the client reconnects.
    pub(crate) fn close_with_error(&self, error: RequestError) {
        drop(self.queue.send((Err(error.into()), 0)));
    }

    pub(crate) fn has_room(&self) -> bool {
        self.queued_bytes.load(Ordering::Relaxed) < QUEUE_BYTES_MAX / 2
    }

    pub(crate) fn on_dequeued(&self, bytes: usize) {
        let before = self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        if before >= QUEUE_BYTES_MAX / 2 {
            self.wake.notify_one();
        }
    }
}
