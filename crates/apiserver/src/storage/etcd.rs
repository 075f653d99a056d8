//! The etcd v3 client: the reads, conditional transactions, leases and compaction that the registry
//! needs. Transactions encrypt the values that the encryption configuration covers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use apimachinery::error::ApiError;
use bytes::Bytes;
use collect_btree::CollectBTree as _;
use daemon::net::channel::FirstServerOnly;
use daemon::{Channel, Context};
use futures::future::BoxFuture;
use storage_format::codec::{self, DecodeFailure, UndecodableValue};
use storage_format::encryption::Encryption;
use storage_format::encryption::transformers::{Decrypted, EncryptError};
use storage_format::keys::is_system_lease;
use tokio_stream::StreamExt as _;
use tokio_util::task::TaskTracker;
use tonic::metadata::MetadataValue;
use tonic::{Code, IntoRequest, Request, Response, Status, Streaming};
use wire::etcdserverpb::cluster_client::ClusterClient;
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::lease_client::LeaseClient;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;
use wire::etcdserverpb::watch_client::WatchClient;
use wire::etcdserverpb::watch_request::RequestUnion;
use wire::etcdserverpb::{
    CompactionRequest, Compare, DefragmentRequest, DeleteRangeRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, MemberListRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    StatusRequest, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse, compare,
    request_op, response_op,
};

use super::batch::TxnBatcher;
use super::limits::{MAX_MESSAGE_BYTES, PAGE_BYTES, with_timeout};

/// The timeout of a defragmentation, which rewrites all of a member's files.
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_secs(1800);

/// Request metadata that asks our store to end a range after this many bytes. etcd ignores it.
const RANGE_BYTES_HEADER: &str = "ironclad-range-bytes";

/// Request metadata that asks our store not to count the keys after a page. etcd ignores it.
const SKIP_COUNT_HEADER: &str = "ironclad-skip-count";

/// Request metadata that makes an etcd member end the watch when it loses its leader.
pub(super) const REQUIRE_LEADER_HEADER: &str = "hasleader";

/// The key on which API servers coordinate compaction. It is the same as upstream's.
const COMPACT_REV_KEY: &[u8] = b"compact_rev_key";

/// Half of etcd's default `--max-txn-ops`, because a transaction and a nested one share that limit.
const MAX_TXN_OPS: usize = 64;

/// Maximum number of writes in one transaction, using one level of nesting.
pub(crate) const MAX_WRITES_PER_TXN: usize = MAX_TXN_OPS * MAX_TXN_OPS;

/// A key-value pair with its modification revision.
#[derive(Debug, Clone)]
pub(crate) struct StoredValue {
    /// The full storage key.
    pub(crate) key: Bytes,
    /// The stored value, which may be encrypted or in Kubernetes' format. See `Etcd::decode`.
    pub(crate) value: Bytes,
    /// The revision of the last write.
    pub(crate) revision: i64,
    /// The lease that the key is attached to, or 0.
    pub(crate) lease: i64,
}

/// One page of a range.
#[derive(Debug)]
pub(crate) struct Page {
    /// The store's revision at which the page was read.
    pub(crate) revision: i64,
    /// The items, in key order.
    pub(crate) items: Vec<StoredValue>,
    /// The number of keys after the last item.
    pub(crate) remaining: i64,
}

/// A failed store request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    /// The requested revision has been compacted.
    #[error("revision compacted")]
    Compacted,
    /// The requested revision does not exist yet.
    #[error("revision in the future")]
    FutureRevision,
    /// The request or response exceeds a size limit.
    #[error("request is too large")]
    TooLarge,
    /// The store's quota or disk space is exhausted.
    #[error("etcdserver: mvcc: database space exceeded")]
    Full,
    /// The store has too many pending writes, and has not run this one.
    #[error("etcdserver: too many requests")]
    Overloaded,
    /// The store did not respond in time.
    #[error("store: request timed out")]
    Timeout,
    /// A value was not written because it could not be encrypted.
    #[error("cannot encrypt the object: {0}")]
    Encrypt(#[from] EncryptError),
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
            Self::FutureRevision
        } else if message.contains("too large") || message.contains("larger than max") {
            // Either the store or its gRPC transport rejected the size.
            Self::TooLarge
        } else if message.contains("space exceeded") {
            Self::Full
        } else if message.contains("too many requests") {
            Self::Overloaded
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
    /// Stores a value. A `lease` of 0 means no lease.
    Put { key: Bytes, value: Bytes, lease: i64 },
    /// Deletes a key.
    Delete { key: Bytes },
}

/// A transaction precondition: the key was last written at `revision`, or is absent if that is 0.
///
/// A key that ends in a slash is a prefix, and requires that no key under it was written after
/// `revision`.
#[derive(Debug, Clone)]
pub(crate) struct Precondition {
    pub(crate) key: Bytes,
    pub(crate) revision: i64,
}

/// The result of a transaction.
#[derive(Debug)]
pub(crate) enum TxnResult {
    /// Committed at this revision.
    Committed(i64),
    /// A precondition failed. Holds the current value of the first precondition's key.
    Failed(Option<StoredValue>),
}

/// The state after one round of compaction.
#[derive(Debug)]
pub(crate) struct CompactionRound {
    /// The version of the coordination key to pass to the next round.
    pub(crate) next_version: i64,
    /// The store's current revision.
    pub(crate) current_revision: i64,
}

/// A client of the store. Clones share the connection.
#[derive(Clone, Debug)]
pub(crate) struct Etcd {
    kv: KvClient<Channel>,
    watch: WatchClient<Channel>,
    lease: LeaseClient<Channel>,
    channel: Channel,
    pub(crate) encryption: Arc<Encryption>,
    batcher: TxnBatcher,
    /// Tracks the transactions in flight.
    in_flight: TaskTracker,
    /// Whether the last transaction has timed out.
    is_stalled: Arc<AtomicBool>,
}

impl Etcd {
    /// Creates a client on `channel`.
    pub(crate) fn new(channel: Channel, encryption: Arc<Encryption>, ctx: &Context) -> Self {
        Self {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES),
            lease: LeaseClient::new(channel.clone()),
            channel: channel.clone(),
            encryption,
            batcher: TxnBatcher::start(channel, ctx),
            in_flight: TaskTracker::new(),
            is_stalled: Arc::default(),
        }
    }

    /// Returns a client for the watch service.
    pub(crate) fn watch(&self) -> WatchClient<Channel> {
        self.watch.clone()
    }

    /// Decrypts the stored value of `key`.
    pub(crate) async fn decrypt(
        &self,
        key: &[u8],
        value: Bytes,
    ) -> Result<Decrypted, UndecodableValue> {
        let current = self.encryption.current();
        current.transformers.decrypt(key, value).await.map_err(|error| UndecodableValue {
            key: String::from_utf8_lossy(key).into_owned(),
            cause: DecodeFailure::Encrypted(error),
        })
    }

    /// Returns the stored value of `key` as the watch cache holds it.
    pub(crate) async fn decode(&self, key: &[u8], value: Bytes) -> Result<Bytes, UndecodableValue> {
        codec::decode(key, self.decrypt(key, value).await?.value)
    }

    async fn range(
        &self,
        request: impl IntoRequest<RangeRequest>,
    ) -> Result<RangeResponse, StoreError> {
        let mut kv = self.kv.clone();
        Ok(Box::pin(with_timeout(kv.range(request))).await?)
    }

    /// Returns the current value of a key, if any, and the store's revision.
    pub(crate) async fn get(&self, key: &Bytes) -> Result<(Option<StoredValue>, i64), StoreError> {
        let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let response = self.range(request).await?;
        let revision = response.header.unwrap_or_default().revision;
        Ok((response.kvs.into_iter().next().map(to_stored), revision))
    }

    /// Returns the record that a key had at `revision`, if any.
    pub(crate) async fn record_at(
        &self,
        key: &Bytes,
        revision: i64,
    ) -> Result<Option<wire::mvccpb::KeyValue>, StoreError> {
        let request = RangeRequest { key: key.clone(), revision, ..RangeRequest::default() };
        Ok(self.range(request).await?.kvs.pop())
    }

    /// Returns the value that each key had at its revision. etcd allows 128 in one call.
    pub(crate) async fn values_at(
        &self,
        reads: &[(Bytes, i64)],
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        if reads.is_empty() {
            return Ok(Vec::new());
        }

        let operations = reads.iter().cloned().map(|(key, revision)| {
            let range = RangeRequest { key, revision, ..RangeRequest::default() };
            RequestOp { request: Some(request_op::Request::RequestRange(range)) }
        });
        let request = TxnRequest { success: operations.collect(), ..TxnRequest::default() };
        let response = Box::pin(with_timeout(self.kv.clone().txn(request))).await?;

        let values = response.responses.into_iter().map(|op| match op.response {
            Some(response_op::Response::ResponseRange(mut range)) => Some(range.kvs.pop()?.value),
            _ => None,
        });
        Ok(values.collect())
    }

    /// Watches one key from `start_revision` on. The watch ends if its member loses the leader.
    pub(crate) async fn watch_key(
        &self,
        key: Bytes,
        start_revision: i64,
    ) -> Result<Streaming<WatchResponse>, StoreError> {
        let create = WatchCreateRequest { key, start_revision, ..WatchCreateRequest::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };

        let mut request = Request::new(tokio_stream::once(create).chain(tokio_stream::pending()));
        request.metadata_mut().insert(REQUIRE_LEADER_HEADER, MetadataValue::from_static("true"));

        let mut client = self.watch();
        let call: BoxFuture<'_, _> = Box::pin(client.watch(request));
        Ok(with_timeout(call).await?)
    }

    /// Returns the store's current revision, using a linearizable read.
    pub(crate) async fn revision(&self) -> Result<i64, StoreError> {
        let key = Bytes::from_static(b"/registry/~");
        let request = RangeRequest { key, count_only: true, ..RangeRequest::default() };
        Ok(self.range(request).await?.header.unwrap_or_default().revision)
    }

    /// Reads up to `limit` keys from `start` to `end` (exclusive) at `revision`, or at the latest
    /// one if that is 0.
    ///
    /// The page may be shorter although more keys follow, so read ranges through `Pager`.
    /// `known_count` is the number of keys in the range, if an earlier page has reported it.
    pub(super) async fn page(
        &self,
        start: Bytes,
        end: Bytes,
        limit: i64,
        revision: i64,
        known_count: Option<i64>,
    ) -> Result<Page, StoreError> {
        let request =
            RangeRequest { key: start, range_end: end, limit, revision, ..RangeRequest::default() };
        let mut request = Request::new(request);
        request.metadata_mut().insert(RANGE_BYTES_HEADER, PAGE_BYTES.into());
        if known_count.is_some() {
            request.metadata_mut().insert(SKIP_COUNT_HEADER, 1.into());
        }

        let response = self.range(request).await?;
        let count = known_count.unwrap_or(response.count);
        let returned = i64::try_from(response.kvs.len()).unwrap_or(i64::MAX);
        let page_revision =
            if revision > 0 { revision } else { response.header.unwrap_or_default().revision };
        Ok(Page {
            revision: page_revision,
            items: response.kvs.into_iter().map(to_stored).collect(),
            remaining: if response.more { (count - returned).max(1) } else { 0 },
        })
    }

    /// Returns whether the store accepts writes, but does not complete them in time.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Relaxed)
    }

    /// Commits all writes atomically if every precondition holds.
    pub(crate) async fn txn(
        &self,
        preconditions: &[Precondition],
        mut writes: Vec<Write>,
    ) -> Result<TxnResult, StoreError> {
        let mut write_guard = None;
        for write in &mut writes {
            if let Write::Put { key, value, .. } = write
                && self.encryption.covers(key)
            {
                if write_guard.is_none() {
                    write_guard = Some(self.encryption.begin_write().await);
                }
                *value = self.encryption.current().transformers.encrypt(key, value.clone())?;
            }
        }

        let request = || TxnRequest {
            compare: preconditions.iter().map(to_compare).collect(),
            success: write_ops(&writes),
            failure: preconditions.iter().take(1).map(|e| range_op(&e.key)).collect(),
        };

        let call = async {
            // With nothing else in flight, bypass the batcher and save its task wake-ups.
            let is_alone = self.in_flight.is_empty();
            let _in_flight = self.in_flight.token();

            // A Lease renewal must not wait behind the queue of other writes.
            let is_urgent = preconditions
                .first()
                .is_some_and(|precondition| is_system_lease(&precondition.key));
            match if is_alone || is_urgent { None } else { self.batcher.txn(request()).await } {
                Some(result) => result.map(Response::new),
                None => Box::pin(self.kv.clone().txn(request())).await,
            }
        };

        let response = with_timeout(call).await.map_err(StoreError::from);
        self.is_stalled.store(matches!(response, Err(StoreError::Timeout)), Ordering::Relaxed);

        let response = response?;
        if response.succeeded {
            return Ok(TxnResult::Committed(response.header.unwrap_or_default().revision));
        }

        let current = response.responses.into_iter().find_map(|op| match op.response {
            Some(response_op::Response::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => None,
        });
        Ok(TxnResult::Failed(current.map(to_stored)))
    }

    /// Runs one round of compaction. The API server whose `version` matches that of the
    /// coordination key wins the round and compacts up to `revision`, unless that is 0.
    pub(crate) async fn compact(
        &self,
        version: i64,
        revision: i64,
    ) -> Result<CompactionRound, StoreError> {
        let key = Bytes::from_static(COMPACT_REV_KEY);
        let value = Bytes::from(revision.to_string());
        let put = PutRequest { key: key.clone(), value, ..PutRequest::default() };

        let request = TxnRequest {
            compare: vec![Compare {
                key: key.clone(),
                target: compare::CompareTarget::Version.into(),
                result: compare::CompareResult::Equal.into(),
                target_union: Some(compare::TargetUnion::Version(version)),
                range_end: Bytes::new(),
            }],
            success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }],
            failure: vec![range_op(&key)],
        };

        let mut kv = self.kv.clone();
        let response = with_timeout(kv.txn(request)).await?;
        let current_revision = response.header.unwrap_or_default().revision;

        if !response.succeeded {
            let current = response.responses.into_iter().find_map(|op| match op.response {
                Some(response_op::Response::ResponseRange(range)) => range.kvs.into_iter().next(),
                _ => None,
            });
            return Ok(CompactionRound {
                next_version: current.map_or(0, |kv| kv.version),
                current_revision,
            });
        }

        if revision > 0 {
            let mut kv = self.kv.clone();
            let request = CompactionRequest { revision, physical: false };
            match with_timeout(kv.compact(request)).await.map_err(StoreError::from) {
                // Another client already compacted this revision.
                Ok(_) | Err(StoreError::Compacted) => {}
                Err(error) => return Err(error),
            }
        }

        Ok(CompactionRound { next_version: version + 1, current_revision })
    }

    /// Discards all history, and returns the revision up to which it did.
    pub(crate) async fn compact_all(&self) -> Result<i64, StoreError> {
        let revision = self.revision().await?;
        let request = CompactionRequest { revision, physical: true };

        match with_timeout(self.kv.clone().compact(request)).await.map_err(StoreError::from) {
            Ok(_) | Err(StoreError::Compacted) => Ok(revision),
            Err(error) => Err(error),
        }
    }

    /// Defragments a member, and returns its ID.
    ///
    /// That is the first member of `store.endpoints` if it responds, even after a failover. Each API
    /// server lists its own host's member first, so that together they reach all members.
    pub(crate) async fn defragment(&self) -> Result<u64, StoreError> {
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        let mut status = Request::new(StatusRequest {});
        status.extensions_mut().insert(FirstServerOnly);

        let mut request = Request::new(DefragmentRequest {});
        let member = match with_timeout(maintenance.status(status)).await {
            Ok(first_member) => {
                request.extensions_mut().insert(FirstServerOnly);
                first_member
            }
            Err(_) => with_timeout(maintenance.status(StatusRequest {})).await?,
        };

        let response = tokio::time::timeout(DEFRAGMENT_TIMEOUT, maintenance.defragment(request));
        let response = response.await.map_err(|_| StoreError::Timeout)??.into_inner();

        // etcd leaves this header out.
        Ok(response.header.or(member.header).unwrap_or_default().member_id)
    }

    /// Returns the version of the member that the channel is connected to, such as `3.5.13`.
    pub(crate) async fn version(&self) -> Result<String, StoreError> {
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        Ok(with_timeout(maintenance.status(StatusRequest {})).await?.version)
    }

    /// Returns the first peer URL of each member of the store, by ID.
    pub(crate) async fn members(&self) -> Result<BTreeMap<u64, String>, StoreError> {
        let mut cluster = ClusterClient::new(self.channel.clone());
        let request = MemberListRequest { linearizable: true };
        let members = with_timeout(cluster.member_list(request)).await?.members.into_iter();

        Ok(members
            .map(|member| (member.id, member.peer_ur_ls.into_iter().next().unwrap_or_default()))
            .collect_map())
    }

    /// Extends the lease of `key`, which writes nothing to disk. Returns `false` if the key or its
    /// lease no longer exists.
    pub(crate) async fn keep_alive(&self, key: &Bytes) -> Result<bool, StoreError> {
        let Some(record) = self.record_at(key, 0).await? else { return Ok(false) };

        let mut client = self.lease.clone();
        let call = async move {
            let request = tokio_stream::once(LeaseKeepAliveRequest { id: record.lease });
            let mut responses = client.lease_keep_alive(request).await?.into_inner();
            responses.message().await.map(Response::new)
        };

        Ok(Box::pin(with_timeout(call)).await?.is_some_and(|response| response.ttl > 0))
    }

    /// Grants a lease that expires after `ttl_seconds`.
    pub(crate) async fn grant_lease(&self, ttl_seconds: i64) -> Result<i64, StoreError> {
        let mut lease = self.lease.clone();
        let request = LeaseGrantRequest { ttl: ttl_seconds, id: 0 };
        Ok(Box::pin(with_timeout(lease.lease_grant(request))).await?.id)
    }
}

fn to_stored(kv: wire::mvccpb::KeyValue) -> StoredValue {
    StoredValue { key: kv.key, value: kv.value, revision: kv.mod_revision, lease: kv.lease }
}

fn to_compare(Precondition { key, revision }: &Precondition) -> Compare {
    let (result, revision, range_end) = match str::from_utf8(key) {
        Ok(prefix) if prefix.ends_with('/') => (
            compare::CompareResult::Less,
            revision + 1,
            storage_format::keys::prefix_range_end(prefix),
        ),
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

/// Converts writes to operations, nesting them if there are too many for one transaction.
fn write_ops(writes: &[Write]) -> Vec<RequestOp> {
    if writes.len() <= 2 * MAX_TXN_OPS {
        return writes.iter().cloned().map(write_op).collect();
    }

    let nested = |chunk| {
        let txn = TxnRequest { success: write_ops(chunk), ..TxnRequest::default() };
        RequestOp { request: Some(request_op::Request::RequestTxn(txn)) }
    };
    writes.chunks(MAX_TXN_OPS).map(nested).collect()
}

fn range_op(key: &Bytes) -> RequestOp {
    let range = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    RequestOp { request: Some(request_op::Request::RequestRange(range)) }
}

fn write_op(write: Write) -> RequestOp {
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

/// Converts a storage error to an API error.
pub(crate) fn store_error(error: StoreError) -> ApiError {
    match error {
        StoreError::Compacted => ApiError::Expired(
            "The provided continue parameter is too old to display a consistent list result. You can start a new \
             list without the continue parameter."
                .into(),
        ),
        StoreError::TooLarge => ApiError::TooLarge("etcdserver: request is too large".into()),
        StoreError::Full => ApiError::Internal(
            "etcdserver: mvcc: database space exceeded: the store's disk is full or its \
                 quota is exhausted. Free up space to resume writes"
                .into(),
        ),
        StoreError::Overloaded => {
            ApiError::TooManyRequests { message: error.to_string(), retry_after_s: 1 }
        }
        StoreError::Encrypt(_) => ApiError::Internal(error.to_string()),
        StoreError::FutureRevision => ApiError::Internal("revision in the future".into()),
        StoreError::Timeout | StoreError::Unavailable(_) => {
            tracing::warn!(%error, "store request failed");
            store_unavailable()
        }
    }
}

/// Returns the error of a server that has lost its store or its quorum. Another may still have them.
pub(crate) fn store_unavailable() -> ApiError {
    ApiError::Unavailable("the store is not available at the moment; try again".into())
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn lease_renewal_overtakes_queued_writes() {
        let ctx = Context::new(CancellationToken::new());
        let catalog = api::catalog::Catalog::builtin();
        let settings = storage_format::config::EncryptionConfig::default();
        let encryption = Encryption::load(&settings, &catalog, ctx.clock.clone()).await.unwrap();

        // The store never finishes a batch, and rejects single transactions at once.
        let store = tower::service_fn(|request: http::Request<tonic::body::Body>| async move {
            if request.uri().path().ends_with("/Txns") {
                std::future::pending::<()>().await;
            }
            Ok::<_, std::convert::Infallible>(Status::out_of_range("too large").into_http())
        });
        let etcd = Etcd::new(daemon::net::channel::in_memory(store, ()), encryption.into(), &ctx);
        let _busy = etcd.in_flight.token();

        let write = async |key: &'static str| {
            etcd.txn(&[Precondition { key: key.into(), revision: 1 }], Vec::new()).await
        };
        tokio::select! {
            _ = write("/registry/pods/default/a") => panic!("the write was not batched"),
            result = write("/registry/leases/kube-system/a") => {
                assert!(matches!(result, Err(StoreError::TooLarge)), "{result:?}");
            }
        }
    }
}
