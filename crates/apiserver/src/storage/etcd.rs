//! The etcd client: reads and conditional transactions, in the few forms the registry needs.

use std::time::Duration;

use bytes::Bytes;
use daemon::{Channel, Context};
use tokio_util::task::TaskTracker;
use tonic::{Code, IntoRequest, Request, Response, Status};
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::lease_client::LeaseClient;
use wire::etcdserverpb::watch_client::WatchClient;
use wire::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
    RangeResponse, RequestOp, TxnRequest, compare, request_op, response_op,
};

use super::batch::Batches;
use super::pager::PAGE_BYTES;

/// How long the store may take to answer before the client hears of it.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Answers may hold a page of large objects.
pub(super) const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// Request metadata that asks our store to end a range after this many bytes. etcd ignores it.
const RANGE_BYTES_HEADER: &str = "ironclad-range-bytes";
/// The key on which API servers agree who compacts, upstream's.
const COMPACTED: &[u8] = b"compact_rev_key";
/// Half of the operations that etcd allows: a transaction and one within it share them.
const TXN_OPS_MAX: usize = 64;
/// The writes that fit one transaction then.
pub(crate) const WRITES_MAX: usize = TXN_OPS_MAX * TXN_OPS_MAX;

/// A stored value and when it was written.
#[derive(Debug, Clone)]
pub(crate) struct Stored {
    /// The whole key.
    pub(crate) key: Bytes,
    /// The object as it is stored.
    pub(crate) value: Bytes,
    /// The revision that wrote it.
    pub(crate) revision: i64,
}

/// One page of a range.
#[derive(Debug)]
pub(crate) struct Page {
    /// The store's revision at which the page was read.
    pub(crate) revision: i64,
    /// In key order.
    pub(crate) items: Vec<Stored>,
    /// How many keys there are behind the last item.
    pub(crate) more: i64,
}

/// Why the store did not do as asked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    /// The revision asked for is gone.
    #[error("revision compacted")]
    Compacted,
    /// The revision asked for is yet to come.
    #[error("revision in the future")]
    Future,
    /// The object is larger than the store takes.
    #[error("request is too large")]
    TooLarge,
    /// There is no room for anything new.
    #[error("etcdserver: mvcc: database space exceeded")]
    Full,
    /// The store did not respond in time.
    #[error("store: request timed out")]
    Timeout,
    /// Any other failure, such as an unreachable store.
    #[error("store: {0}")]
    Unavailable(String),
}

impl From<Status> for StoreError {
    fn from(status: Status) -> Self {
        let message = status.message();
        if message.contains("has been compacted") {
            Self::Compacted
        } else if message.contains("is a future revision") {
            Self::Future
        } else if message.contains("too large") || message.contains("larger than max") {
            // By the store itself, or by its transport before that.
            Self::TooLarge
        } else if message.contains("space exceeded") {
            Self::Full
        } else if status.code() == Code::DeadlineExceeded {
            Self::Timeout
        } else {
            Self::Unavailable(format!("{:?}: {message}", status.code()))
        }
    }
}

/// A write within a transaction.
#[derive(Debug, Clone)]
pub(crate) enum Write {
    /// Store this value, under a lease if not 0.
    Put { key: Bytes, value: Bytes, lease: i64 },
    /// Remove this key.
    Delete { key: Bytes },
}

/// A condition of a transaction: the key was last written at this revision, 0 for absent. One that ends in a slash stands
/// for all below it: none of them was written after this revision.
#[derive(Debug, Clone)]
pub(crate) struct Expect {
    pub(crate) key: Bytes,
    pub(crate) revision: i64,
}

/// How a transaction ended.
#[derive(Debug)]
pub(crate) enum TxnEnd {
    /// Written at this revision.
    Done(i64),
    /// Some condition failed; the present value of the first key expected.
    Failed(Option<Stored>),
}

/// A client of the store. Clones share the connection.
#[derive(Clone, Debug)]
pub(crate) struct Etcd {
    kv: KvClient<Channel>,
    watch: WatchClient<Channel>,
    lease: LeaseClient<Channel>,
    batches: Batches,
    /// The transactions that are under way.
    writing: TaskTracker,
}

impl Etcd {
    /// A client over `channel`.
    pub(crate) fn new(channel: Channel, ctx: &Context) -> Self {
        Self {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            lease: LeaseClient::new(channel.clone()),
            batches: Batches::start(channel, ctx),
            writing: TaskTracker::new(),
        }
    }

    /// The watch service.
    pub(crate) fn watch(&self) -> WatchClient<Channel> {
        self.watch.clone()
    }

    async fn range(
        &self,
        request: impl IntoRequest<RangeRequest>,
    ) -> Result<RangeResponse, StoreError> {
        let mut kv = self.kv.clone();
        Ok(Box::pin(within(kv.range(request))).await?)
    }

    /// The value of one key, newest, or `None`; with the store's revision.
    pub(crate) async fn get(&self, key: &Bytes) -> Result<(Option<Stored>, i64), StoreError> {
        let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let answer = self.range(request).await?;
        let revision = answer.header.unwrap_or_default().revision;
        Ok((answer.kvs.into_iter().next().map(stored), revision))
    }

    /// The store's present revision, by a linearizable read.
    pub(crate) async fn revision(&self) -> Result<i64, StoreError> {
        let key = Bytes::from_static(b"/registry/~");
        let request = RangeRequest { key, count_only: true, ..RangeRequest::default() };
        Ok(self.range(request).await?.header.unwrap_or_default().revision)
    }

    /// At most `limit` keys from `start` to `end` (exclusive) at `revision` (0: newest).
    ///
    /// The page may be shorter although more keys follow. Read ranges through [`super::pager::Pager`].
    pub(super) async fn page(
        &self,
        start: Bytes,
        end: Bytes,
        limit: i64,
        revision: i64,
    ) -> Result<Page, StoreError> {
        let request =
            RangeRequest { key: start, range_end: end, limit, revision, ..RangeRequest::default() };
        let mut request = Request::new(request);
        request.metadata_mut().insert(RANGE_BYTES_HEADER, PAGE_BYTES.into());

        let answer = self.range(request).await?;
        let returned = i64::try_from(answer.kvs.len()).unwrap_or(i64::MAX);
        let at = if revision > 0 { revision } else { answer.header.unwrap_or_default().revision };
        Ok(Page {
            revision: at,
            items: answer.kvs.into_iter().map(stored).collect(),
            more: if answer.more { (answer.count - returned).max(1) } else { 0 },
        })
    }

    /// Writes all or nothing, if every expectation holds.
    pub(crate) async fn txn(
        &self,
        expect: &[Expect],
        writes: Vec<Write>,
    ) -> Result<TxnEnd, StoreError> {
        let request = || TxnRequest {
            compare: expect.iter().map(unchanged).collect(),
            success: operations(&writes),
            failure: expect.iter().take(1).map(|e| read(&e.key)).collect(),
        };
        let call = async {
            // One that is alone is spared the way through the task of the batches, and that task's wake-ups.
            let (is_alone, _writing) = (self.writing.is_empty(), self.writing.token());
            match if is_alone { None } else { self.batches.txn(request()).await } {
                Some(said) => said.map(Response::new),
                None => Box::pin(self.kv.clone().txn(request())).await,
            }
        };
        let answer = within(call).await?;
        if answer.succeeded {
            return Ok(TxnEnd::Done(answer.header.unwrap_or_default().revision));
        }
        let present = answer.responses.into_iter().find_map(|op| match op.response {
            Some(response_op::Response::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => None,
        });
        Ok(TxnEnd::Failed(present.map(stored)))
    }

    /// One turn of compacting, of which each interval has one among all API servers: whoever still knows the newest
    /// `turn` takes it and compacts up to `revision` (0: not yet). The turn to know next time, and the store's
    /// revision by now.
    pub(crate) async fn compact(&self, turn: i64, revision: i64) -> Result<(i64, i64), StoreError> {
        let key = Bytes::from_static(COMPACTED);
        let value = Bytes::from(revision.to_string());
        let put = PutRequest { key: key.clone(), value, ..PutRequest::default() };
        let request = TxnRequest {
            compare: vec![Compare {
                key: key.clone(),
                target: compare::CompareTarget::Version.into(),
                result: compare::CompareResult::Equal.into(),
                target_union: Some(compare::TargetUnion::Version(turn)),
                range_end: Bytes::new(),
            }],
            success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }],
            failure: vec![read(&key)],
        };
        let mut kv = self.kv.clone();
        let answer = within(kv.txn(request)).await?;
        let now = answer.header.unwrap_or_default().revision;
        if !answer.succeeded {
            let taken = answer.responses.into_iter().find_map(|op| match op.response {
                Some(response_op::Response::ResponseRange(range)) => range.kvs.into_iter().next(),
                _ => None,
            });
            return Ok((taken.map_or(0, |kv| kv.version), now));
        }
        if revision > 0 {
            let mut kv = self.kv.clone();
            let request = CompactionRequest { revision, physical: false };
            match within(kv.compact(request)).await.map_err(StoreError::from) {
                // Somebody else compacts as well.
                Ok(_) | Err(StoreError::Compacted) => {}
                Err(error) => return Err(error),
            }
        }
        Ok((turn + 1, now))
    }

    /// A lease that ends after `ttl_s` seconds, for keys that should vanish by themselves.
    pub(crate) async fn grant(&self, ttl_s: i64) -> Result<i64, StoreError> {
        let mut lease = self.lease.clone();
        let request = LeaseGrantRequest { ttl: ttl_s, id: 0 };
        Ok(Box::pin(within(lease.lease_grant(request))).await?.id)
    }
}

/// The answer to a call, if it comes in time.
pub(super) async fn within<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    let answer = tokio::time::timeout(TIMEOUT, call).await;
    Ok(answer.map_err(|_| Status::deadline_exceeded("no answer in time"))??.into_inner())
}

fn stored(kv: wire::mvccpb::KeyValue) -> Stored {
    Stored { key: kv.key, value: kv.value, revision: kv.mod_revision }
}

fn unchanged(Expect { key, revision }: &Expect) -> Compare {
    let (result, revision, range_end) = match str::from_utf8(key) {
        Ok(prefix) if prefix.ends_with('/') => {
            (compare::CompareResult::Less, revision + 1, super::keys::end_of(prefix))
        }
        _ => (compare::CompareResult::Equal, *revision, Bytes::new()),
    };
    Compare {
        key: key.clone(),
        target: compare::CompareTarget::Mod.into(),
        result: result.into(),
        target_union: Some(compare::TargetUnion::ModRevision(revision)),
        range_end,
    }
}

fn operations(writes: &[Write]) -> Vec<RequestOp> {
    if writes.len() <= 2 * TXN_OPS_MAX {
        return writes.iter().cloned().map(operation).collect();
    }
    let nested = |some| {
        let txn = TxnRequest { success: operations(some), ..TxnRequest::default() };
        RequestOp { request: Some(request_op::Request::RequestTxn(txn)) }
    };
    writes.chunks(TXN_OPS_MAX).map(nested).collect()
}

fn read(key: &Bytes) -> RequestOp {
    let range = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    RequestOp { request: Some(request_op::Request::RequestRange(range)) }
}

fn operation(write: Write) -> RequestOp {
    RequestOp {
        request: Some(match write {
            Write::Put { key, value, lease } => request_op::Request::RequestPut(PutRequest {
                key,
                value,
                lease,
                ..PutRequest::default()
            }),
            Write::Delete { key } => request_op::Request::RequestDeleteRange(DeleteRangeRequest {
                key,
                ..DeleteRangeRequest::default()
            }),
        }),
    }
}
