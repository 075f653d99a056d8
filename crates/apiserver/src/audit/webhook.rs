//! The webhook backend: buffers events, and posts them in batches as an `EventList`.
//!
//! It never delays a request. Events that do not fit the buffer are dropped and counted.
//!
//! Upstream: `k8s.io/apiserver/plugin/pkg/audit/{webhook,buffered}`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use daemon::{Backoff, Context};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;

use crate::config::AuditWebhookConfig;
use crate::egress::kubeconfig_webhook::KubeconfigWebhook;

/// Maximum size of all buffered events.
const MAX_BUFFER_BYTES: usize = 64 << 20;

/// A batch ends with the event that brings it to this size.
const MAX_BATCH_BYTES: usize = 4 << 20;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// How long a shutdown waits for the requests that are still running, which record events too.
const SHUTDOWN_DELAY: Duration = Duration::from_millis(200);

/// How long a shutdown waits for the remaining events to be sent.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

const LIST_START: &[u8] =
    br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#;

#[derive(Debug)]
pub(super) struct WebhookBackend {
    client: KubeconfigWebhook,
    config: AuditWebhookConfig,
    buffer: Mutex<Buffer>,
    event_added: Notify,
    /// The number of events that were lost.
    errors: Counter,
}

/// Encoded events, oldest first. They stay here until the webhook has accepted them.
#[derive(Debug, Default)]
struct Buffer {
    events: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl WebhookBackend {
    /// Starts the task that sends batches.
    pub(super) fn start(
        client: KubeconfigWebhook,
        config: &AuditWebhookConfig,
        errors: Counter,
        ctx: &Context,
    ) -> Arc<Self> {
        let backend = Arc::new(Self {
            client,
            config: config.clone(),
            buffer: Mutex::default(),
            event_added: Notify::new(),
            errors,
        });

        let sender = backend.clone();
        let shutdown = ctx.shutdown.clone();
        ctx.tasks.spawn(async move {
            shutdown.run_until_cancelled(sender.send_forever()).await;
            tokio::time::sleep(SHUTDOWN_DELAY).await;

            let flush = async { while sender.len() > 0 && sender.send_batch().await {} };
            if tokio::time::timeout(SHUTDOWN_TIMEOUT, flush).await.is_err() || sender.len() > 0 {
                tracing::warn!(events = sender.len(), "audit events were not sent before shutdown");
            }
        });

        backend
    }

    /// Adds an encoded event to the buffer, or drops it if the buffer is full.
    pub(super) fn enqueue(&self, event: Vec<u8>) {
        let mut buffer = self.buffer.lock();
        if buffer.events.len() >= self.config.buffer_size
            || buffer.bytes + event.len() > MAX_BUFFER_BYTES
        {
            self.errors.inc();
            return;
        }

        buffer.bytes += event.len();
        buffer.events.push_back(event);

        if buffer.events.len() == 1 || self.has_full_batch(&buffer) {
            self.event_added.notify_one();
        }
    }

    fn len(&self) -> usize {
        self.buffer.lock().events.len()
    }

    fn has_full_batch(&self, buffer: &Buffer) -> bool {
        buffer.events.len() >= self.config.batch_max_size || buffer.bytes >= MAX_BATCH_BYTES
    }

    async fn send_forever(&self) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);

        loop {
            while self.len() == 0 {
                self.event_added.notified().await;
            }

            let fill_batch = async {
                while !self.has_full_batch(&self.buffer.lock()) {
                    self.event_added.notified().await;
                }
            };
            let max_wait = Duration::from_secs(self.config.batch_max_wait_s);
            let _full_or_due = tokio::time::timeout(max_wait, fill_batch).await;

            while !self.send_batch().await {
                tokio::time::sleep(backoff.delay()).await;
            }
            backoff.reset();
        }
    }

    /// Posts the oldest events. Returns `false` if they should be sent again later.
    async fn send_batch(&self) -> bool {
        let mut body = LIST_START.to_vec();
        let mut count = 0;
        for event in self.buffer.lock().events.iter().take(self.config.batch_max_size) {
            if body.len() >= MAX_BATCH_BYTES {
                break;
            }
            if count > 0 {
                body.push(b',');
            }

            body.extend_from_slice(event);
            count += 1;
        }
        body.extend_from_slice(b"]}");

        match self.client.post(body, REQUEST_TIMEOUT).await {
            Ok(_) => {}
            Err(error) if error.is_transient() => {
                tracing::warn!(%error, buffered = self.len(), "failed to send audit events");
                return false;
            }
            Err(error) => {
                tracing::error!(%error, lost = count, "the audit webhook rejected events");
                self.errors.inc_by(count as u64);
            }
        }

        let mut buffer = self.buffer.lock();
        let sent_bytes: usize = buffer.events.drain(..count).map(|event| event.len()).sum();
        buffer.bytes -= sent_bytes;
        true
    }
}
