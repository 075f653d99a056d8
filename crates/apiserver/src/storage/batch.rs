//! Transactions that wait at the same time go to the store in one call: a call costs both sides more than a small write does.
//!
//! Nobody waits for company. A batch is what came while earlier ones were under way.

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

use super::etcd::{MESSAGE_BYTES_MAX, within};

/// Batches under way: one is synced while the other travels.
const CALLS_MAX: usize = 2;
/// What the store takes in one.
const BATCH_TXNS_MAX: usize = 128;
/// A batch that has so much is full, and a transaction that has goes alone: if it is too large, nobody else fails for it.
const FULL_BYTES: usize = 512 << 10;
/// More than these wait for their place in the queue.
const QUEUED_MAX: usize = 1024;

type Answer = oneshot::Sender<Result<TxnResponse, Status>>;

#[derive(Debug)]
struct Queued {
    txn: TxnRequest,
    bytes: usize,
    answer: Answer,
}

/// The way into batches. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct Batches {
    queue: mpsc::Sender<Queued>,
    /// The store has said that it takes none: it is an etcd.
    unknown: Arc<AtomicBool>,
}

impl Batches {
    /// Sends batches over `channel` until shutdown; what is queued then is still sent.
    pub(super) fn start(channel: Channel, ctx: &Context) -> Self {
        let client = BatchesClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let (queue, queued) = mpsc::channel(QUEUED_MAX);
        let batches =
            futures::stream::unfold((queued, ctx.shutdown.clone()), |(mut queued, end)| async {
                Some((gather(&mut queued, &end).await?, (queued, end)))
            });
        let sending =
            batches.for_each_concurrent(CALLS_MAX, move |batch| send(client.clone(), batch));
        ctx.tasks.job(sending);
        Self { queue, unknown: Arc::default() }
    }

    /// What the store says of a transaction; `None` if it was not done and needs a call of its own.
    pub(super) async fn txn(&self, txn: TxnRequest) -> Option<Result<TxnResponse, Status>> {
        let bytes = txn.encoded_len();
        if bytes >= FULL_BYTES || self.unknown.load(Ordering::Relaxed) {
            return None;
        }
        let (answer, answered) = oneshot::channel();
        self.queue.send(Queued { txn, bytes, answer }).await.ok()?;
        match answered.await {
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                self.unknown.store(true, Ordering::Relaxed);
                None
            }
            Ok(said) => Some(said),
            Err(_) => Some(Err(Status::unavailable("no answer for a transaction"))),
        }
    }
}

/// The next batch.
async fn gather(
    queued: &mut mpsc::Receiver<Queued>,
    end: &CancellationToken,
) -> Option<Vec<Queued>> {
    let first = tokio::select! {
        biased;
        first = queued.recv() => first?,
        () = end.cancelled() => {
            queued.close();
            queued.recv().await?
        }
    };
    // Requests that have come already get as far as their writes.
    tokio::task::yield_now().await;
    let (mut bytes, mut batch) = (first.bytes, vec![first]);
    while batch.len() < BATCH_TXNS_MAX
        && bytes < FULL_BYTES
        && let Ok(next) = queued.try_recv()
    {
        bytes += next.bytes;
        batch.push(next);
    }
    Some(batch)
}

async fn send(mut client: BatchesClient<Channel>, batch: Vec<Queued>) {
    // What nobody waits for any more is not begun.
    let wanted = batch.into_iter().filter(|queued| !queued.answer.is_closed());
    let (txns, answers): (Vec<_>, Vec<_>) = wanted.map(|q| (q.txn, q.answer)).unzip();
    let said = match within(client.txns(TxnsRequest { txns })).await {
        Ok(reply) => reply.outcomes.into_iter().map(read).collect(),
        Err(status) => vec![Err(status); answers.len()],
    };
    for (answer, said) in answers.into_iter().zip(said) {
        let _gone = answer.send(said);
    }
}

fn read(outcome: TxnOutcome) -> Result<TxnResponse, Status> {
    outcome.response.ok_or_else(|| Status::new(outcome.code.into(), outcome.message))
}
