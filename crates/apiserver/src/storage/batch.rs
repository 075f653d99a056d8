//! Batches concurrent transactions into one store call, because a call costs both sides more than a
//! small write does.
//!
//! No write is delayed to fill a batch. A batch is whatever arrived while earlier ones were in
//! flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use daemon::{Channel, Context};
use futures::StreamExt as _;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use wire::etcdserverpb::{TxnRequest, TxnResponse};
use wire::store::batches_client::BatchesClient;
use wire::store::{TxnOutcome, TxnsRequest};

use super::limits::{MAX_MESSAGE_BYTES, with_timeout};

/// Maximum number of batches in flight: one can be syncing to disk while the next is in transit.
const MAX_IN_FLIGHT_BATCHES: usize = 2;

/// The store's limit on transactions per batch.
const MAX_TXNS_PER_BATCH: usize = 128;

/// A batch closes at this size. A transaction this large is sent alone, so that its rejection
/// cannot fail others.
const MAX_BATCH_BYTES: usize = 512 << 10;

/// The queue's capacity. Further writers wait for space.
const QUEUE_CAPACITY: usize = 1024;

type Responder = oneshot::Sender<Result<TxnResponse, Status>>;

#[derive(Debug)]
struct QueuedTxn {
    txn: TxnRequest,
    bytes: usize,
    responder: Responder,
}

/// A handle for submitting transactions to the batcher. Clones share one queue.
#[derive(Clone, Debug)]
pub(super) struct TxnBatcher {
    queue: mpsc::Sender<QueuedTxn>,
    /// Set once the store reports that it does not support batches, as etcd does.
    unsupported: Arc<AtomicBool>,
}

impl TxnBatcher {
    /// Sends batches over `channel` until shutdown, and then flushes the queue.
    pub(super) fn start(channel: Channel, ctx: &Context) -> Self {
        let client = BatchesClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let (queue, queued) = mpsc::channel(QUEUE_CAPACITY);
        let batches = futures::stream::unfold(
            (queued, ctx.shutdown.clone()),
            |(mut queued, shutdown)| async {
                Some((next_batch(&mut queued, &shutdown).await?, (queued, shutdown)))
            },
        );

        let sending = batches.for_each_concurrent(MAX_IN_FLIGHT_BATCHES, move |batch| {
            send_batch(client.clone(), batch)
        });
        ctx.tasks.spawn(sending);

        Self { queue, unsupported: Arc::default() }
    }

    /// Submits a transaction. Returns `None` if it was not executed and the caller must send it on
    /// its own.
    pub(super) async fn txn(&self, txn: TxnRequest) -> Option<Result<TxnResponse, Status>> {
        let bytes = txn.encoded_len();
        if bytes >= MAX_BATCH_BYTES || self.unsupported.load(Ordering::Relaxed) {
            return None;
        }

        let (responder, receiver) = oneshot::channel();
        self.queue.send(QueuedTxn { txn, bytes, responder }).await.ok()?;

        match receiver.await {
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                self.unsupported.store(true, Ordering::Relaxed);
                None
            }
            Ok(result) => Some(result),
            Err(_) => Some(Err(Status::unavailable(
                "the batcher dropped the transaction without a response",
            ))),
        }
    }
}

/// Waits for the next batch. Returns `None` once the queue is closed and drained.
async fn next_batch(
    queued: &mut mpsc::Receiver<QueuedTxn>,
    shutdown: &CancellationToken,
) -> Option<Vec<QueuedTxn>> {
    let first = tokio::select! {
        biased;
        first = queued.recv() => first?,
        () = shutdown.cancelled() => {
            queued.close();
            queued.recv().await?
        }
    };

    // Yield, so that requests that have already arrived can reach their writes.
    tokio::task::yield_now().await;
    let mut bytes = first.bytes;
    let mut batch = vec![first];

    while batch.len() < MAX_TXNS_PER_BATCH
        && bytes < MAX_BATCH_BYTES
        && let Ok(next) = queued.try_recv()
    {
        bytes += next.bytes;
        batch.push(next);
    }

    Some(batch)
}

async fn send_batch(mut client: BatchesClient<Channel>, batch: Vec<QueuedTxn>) {
    // Skip transactions whose callers have gone away.
    let live = batch.into_iter().filter(|queued| !queued.responder.is_closed());
    let (txns, responders): (Vec<_>, Vec<_>) = live.map(|q| (q.txn, q.responder)).unzip();
    let results = match with_timeout(client.txns(TxnsRequest { txns })).await {
        Ok(reply) => reply.outcomes.into_iter().map(outcome_to_result).collect(),
        Err(status) => vec![Err(status); responders.len()],
    };

    for (responder, results) in responders.into_iter().zip(results) {
        let _dropped = responder.send(results);
    }
}

fn outcome_to_result(outcome: TxnOutcome) -> Result<TxnResponse, Status> {
    outcome.response.ok_or_else(|| Status::new(outcome.code.into(), outcome.message))
}
